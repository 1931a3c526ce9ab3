//! The members that have just joined, and may still be starting. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_base::types::NodeId;

/// The time that a node has for its first report.
const NEW_FOR: Duration = Duration::from_secs(30);

/// The members of the first update are not new: they have joined under an earlier leader.
#[derive(Debug, Default)]
pub(super) struct NewMembers {
    known: BTreeSet<NodeId>,
    joined_at: BTreeMap<NodeId, Duration>,
}

impl NewMembers {
    pub(super) fn update(&mut self, members: BTreeSet<NodeId>, now: Duration) {
        if !self.known.is_empty() {
            self.joined_at.extend(members.difference(&self.known).map(|id| (*id, now)));
        }
        self.joined_at.retain(|_, joined_at| now < *joined_at + NEW_FOR);
        self.known = members;
    }

    pub(super) fn contains(&self, id: NodeId) -> bool {
        self.joined_at.contains_key(&id)
    }
}
