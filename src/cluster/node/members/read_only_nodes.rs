//! The nodes that may have only read replicas, as placement names them.
//!
//! They are part of no majority. So they count neither for the timeouts of Raft nor for the time of the cluster. The list is
//! saved, because a start needs both before it reaches placement.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use tracing::warn;

use quorate_base::env::files::Files;
use quorate_base::env::sync::Locked;
use quorate_base::types::NodeId;

use crate::node::members::saved_list::SavedList;

const FILE: &str = "read-only-nodes";

pub struct ReadOnlyNodes {
    saved: SavedList,
    known: Mutex<Vec<NodeId>>,
}

impl ReadOnlyNodes {
    /// Blocks on the disk.
    pub(super) fn open(files: Arc<dyn Files>, directory: &Path) -> io::Result<ReadOnlyNodes> {
        let saved = SavedList::new(files, directory, FILE);
        let known = Mutex::new(saved.read()?);
        Ok(ReadOnlyNodes { saved, known })
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.known.locked().contains(&node)
    }

    /// Replaces the list. Cancel-safe.
    pub async fn learn(&self, nodes: Vec<NodeId>) {
        if *self.known.locked() == nodes {
            return;
        }
        match self.saved.write(|| nodes.clone()).await {
            Ok(()) => *self.known.locked() = nodes,
            Err(error) => warn!(%error, "nodes with only read replicas not saved; retrying"),
        }
    }
}
