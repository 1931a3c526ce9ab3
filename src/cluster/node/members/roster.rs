//! The nodes that belonged to the cluster after its last recovery.
//!
//! A recovery can miss nodes that joined while all survivors were down. Together they can have the majority of a shard whose
//! keys now belong to another one, so they must stop before they vote. The roster answers their introductions at once, also
//! while this node opens its stores or placement has no leader.
//!
//! It has its own copy of the ids. If it relied on the member list, a damaged list would make it stop real members.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use tracing::warn;

use quorate_base::env::files::Files;
use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;
use quorate_base::types::NodeId;

use crate::node::members::saved_list::SavedList;
use crate::placement::PlacementState;

const FILE: &str = "roster";

pub struct Roster {
    saved: SavedList,
    known: Mutex<Enrolled>,
}

/// Of the ids below `next_id`, only `nodes` belong to members.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Enrolled {
    next_id: u64,
    nodes: Vec<NodeId>,
}

impl Roster {
    /// Blocks on the disk.
    pub(super) fn open(files: Arc<dyn Files>, directory: &Path) -> io::Result<Roster> {
        let saved = SavedList::new(files, directory, FILE);
        let known = Mutex::new(saved.read()?.pop().unwrap_or_default());
        Ok(Roster { saved, known })
    }

    /// Whether the node joined before the last recovery, and was no member after it.
    pub fn excludes(&self, node: NodeId) -> bool {
        let known = self.known.locked();
        node.0 < known.next_id && !known.nodes.contains(&node) && !is_injected("missed-node-accepted")
    }

    /// Takes the members from this node's replica of placement, if a recovery may have happened since the last time. That
    /// replica may lag: a node gets its id and its record in one entry. Cancel-safe.
    pub async fn learn(&self, state: &PlacementState) {
        let Some(next_id) = state.next_id_after_recovery(self.known.locked().next_id) else { return };
        let enrolled = Enrolled { next_id, nodes: state.members().map(|member| member.id).collect() };
        match self.saved.write(|| vec![enrolled.clone()]).await {
            Ok(()) => *self.known.locked() = enrolled,
            Err(error) => warn!(%error, "members after the recovery not saved; retrying"),
        }
    }
}
