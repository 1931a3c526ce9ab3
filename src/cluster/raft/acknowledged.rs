//! What each follower has acknowledged to this leader, so that the follower can be told of a loss (`lost_entries.rs`).
//!
//! openraft forgets that position as soon as the follower rejects an append, and its later heartbeats prove nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use quorate_api::wire::request::AppendRequest;
use quorate_base::env::sync::Locked;
use quorate_base::types::log::{Acknowledgement, Vote};
use quorate_base::types::{NodeId, Position, ReplicaId};

use crate::raft::Group;

/// Of all followers. It outlives openraft's senders, which are replaced at each change of members.
#[derive(Default)]
pub(super) struct Acknowledgements(Mutex<BTreeMap<(NodeId, ReplicaId), Arc<Acknowledged>>>);

impl Acknowledgements {
    pub(super) fn of(&self, node: NodeId, follower: ReplicaId) -> Arc<Acknowledged> {
        Arc::clone(self.0.locked().entry((node, follower)).or_default())
    }
}

impl Group {
    /// What the replicas of a node have acknowledged to this one, also if it leads no more.
    pub fn acknowledged_by(&self, node: NodeId) -> Vec<Acknowledgement> {
        let all = self.inner.network.acknowledgements.0.locked();
        let of_node = all.iter().filter(|((host, _), _)| *host == node);
        let known = of_node.filter_map(|(&(_, replica), acknowledged)| {
            let (term, position) = (*acknowledged.0.locked())?;
            Some(Acknowledgement { replica, term, position })
        });
        known.collect()
    }
}

/// The last term in which one follower has acknowledged entries, and the highest position in that term.
#[derive(Default)]
pub(super) struct Acknowledged(Mutex<Option<(u64, Position)>>);

impl Acknowledged {
    pub(super) fn record(&self, leader: Vote, matched: Option<Position>) {
        let mut known = self.0.locked();
        *known = known.max(matched.map(|matched| (leader.term, matched)));
    }

    /// A heartbeat that the follower rejects only if it has lost entries. `None` if it has acknowledged none in this term.
    pub(super) fn heartbeat(&self, leader: Vote) -> Option<AppendRequest> {
        let (_, position) = self.0.locked().filter(|(term, _)| *term == leader.term)?;
        Some(AppendRequest {
            vote: leader,
            previous: Some(position),
            entries: Vec::new(),
            committed: None,
            purged_index: 0,
        })
    }
}
