//! The state with which placement continues after the loss of its majority. Pure.
//!
//! The surviving replica may lack changes that nodes have received from the lost ones. Members, shards, keyspaces and users
//! are taken from the survivors. Rules and settings stay as the replica has them.

use quorate_api::wire::request::PlacementTakeover;
use quorate_base::types::ReplicaId;

use crate::placement::state::PlacementState;

/// Ids that are skipped, because lost replicas may have allocated them for changes that no survivor has seen.
const IDS_SKIPPED: u64 = 10_000;
/// Numbers of changes that are skipped. A node requests only changes above the last number that it has received.
const CHANGES_SKIPPED: u64 = 1_000_000_000;

impl PlacementState {
    /// Adds what the survivors know, and allocates the id of the replica that continues.
    pub fn recover(&mut self, found: PlacementTakeover) -> ReplicaId {
        for member in found.members {
            if member.is_removed() || self.recorded_member(member.id).is_none() {
                self.record_member(member);
            }
        }
        for shard in found.shards {
            self.record_shard(shard);
        }
        for definition in found.keyspaces {
            let name = definition.keyspace.name.clone();
            self.create_keyspace(definition.keyspace);
            if definition.retired {
                self.retire_keyspace(name);
            }
        }
        if found.access.number > self.access.number {
            self.access = found.access;
        }
        self.operators.clear();
        self.renumber_changes();
        self.next_id = self.next_id.max(found.highest_id.saturating_add(1)).saturating_add(IDS_SKIPPED);
        ReplicaId(self.allocate_ids(1))
    }

    /// The next id, if it has risen as much since `earlier` as a recovery raises it.
    pub fn next_id_after_recovery(&self, earlier: u64) -> Option<u64> {
        (self.next_id.saturating_sub(earlier) >= IDS_SKIPPED).then_some(self.next_id)
    }

    /// Makes every record new for every node.
    fn renumber_changes(&mut self) {
        self.changes += CHANGES_SKIPPED;
        let members = self.members.iter_mut().map(|known| &mut known.change);
        let shards = self.shards.iter_mut().map(|known| &mut known.change);
        let keyspaces = self.keyspaces.iter_mut().map(|known| &mut known.change);
        for change in members.chain(shards).chain(keyspaces) {
            self.changes += 1;
            *change = self.changes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::state::members::tests::add;
    use crate::placement::state::tests::part;
    use quorate_base::types::access::StoredAccess;
    use quorate_base::types::keyspace::{Definition, Keyspace};
    use quorate_base::types::node::Member;
    use quorate_base::types::shard::Replica;
    use quorate_base::types::{Incarnation, NodeId};

    #[test]
    fn an_outdated_replica_gets_what_the_survivors_have_received() {
        let mut state = PlacementState::formed(Vec::new(), vec![part(1, 1, "", "")], 50);
        add(&mut state, 1, "lost");
        let lost = Member::removed(NodeId(50), Incarnation([1; 16]));
        let joined = Member { name: "joined".into(), ..Member::removed(NodeId(60), Incarnation([2; 16])) };
        let deleted = Definition { keyspace: Keyspace::for_etcd("a".parse().unwrap()), retired: true };
        let found = PlacementTakeover {
            source: Replica { id: ReplicaId(1), node: NodeId(1) },
            members: vec![lost, joined],
            shards: vec![part(1, 2, "", "m"), part(70, 2, "m", "")],
            keyspaces: vec![deleted],
            access: StoredAccess { number: 4, table: "users".into() },
            highest_id: 70,
        };
        assert_eq!(state.recover(found.clone()), ReplicaId(10_071));
        assert_eq!(*state.access(), found.access);
        let received = state.changes_since(5_000);
        assert_eq!(received.members, found.members);
        assert_eq!(received.shards, found.shards);
        assert_eq!(received.keyspaces, found.keyspaces);
    }
}
