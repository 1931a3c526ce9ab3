//! Finds contradictions between the log and the engine of a stopped node. Pure: `cli/verify.rs` reads them.
//!
//! The log and the engine are written independently. Each may be intact while they contradict each other:
//! then one of them was lost, or copied from another time or node.

use std::collections::BTreeMap;

use quorate_base::types::{Position, ReplicaId};
use quorate_storage::shard::row::Row;
use quorate_storage::wal;
use quorate_storage::wal::{LogState, LoggedReplica};

use crate::node::replicas::origin::Origin;

/// What to do with a node whose stores contradict each other.
pub const REPLACE_NODE_ADVICE: &str = "move the data directory away and start the node with --join; \
                                 its replicas are then rebuilt from the other nodes";

/// What the engine has of one replica.
#[derive(Debug, Clone)]
pub struct EngineReplica {
    /// The last entry applied.
    pub applied: Option<Position>,
    /// Whether a split has created the replica. Then the log may not have its creation record yet.
    pub is_split_off: bool,
}

impl EngineReplica {
    pub fn of(row: &Row) -> EngineReplica {
        EngineReplica { applied: row.applied.position, is_split_off: row.split_origin.is_some() }
    }
}

/// Returns the contradictions between log and engine. `ended`: replicas whose rows are deleted, while the log
/// has not recorded their removal yet. `initialized`: the node has created its initial replicas.
pub fn contradictions(
    log: &wal::Inspected,
    engine: &BTreeMap<ReplicaId, EngineReplica>,
    ended: &[ReplicaId],
    founded: bool,
) -> Vec<String> {
    let mut found = Vec::new();
    if founded && log.replicas.is_empty() {
        found.push("the log has no replica, but this node had created some: the log was lost".to_owned());
    }
    // A parent without a row is checked by itself.
    let is_present = |parent: ReplicaId| {
        engine.contains_key(&parent)
            || log.replicas.iter().any(|(known, _)| known.id == parent && !known.removed)
    };
    for (known, state) in &log.replicas {
        match engine.get(&known.id) {
            Some(stored) if known.removed => found.push(format!(
                "{} was removed, but the engine has it at entry {}: the engine is older than the log",
                known.id,
                index(stored.applied)
            )),
            Some(stored) => found.extend(check_positions(known.id, state, stored)),
            None if ended.contains(&known.id) => {}
            None => found.extend(without_row(known, state, is_present)),
        }
    }
    for (replica, stored) in engine {
        let is_known = log.replicas.iter().any(|(known, _)| known.id == *replica);
        if !is_known && !stored.is_split_off {
            found
                .push(format!("the engine has {replica}, but the log has no record of it: the log was lost"));
        }
    }
    found
}

/// The log must continue where the engine ends. It may end earlier: a crash after the installation of a
/// snapshot leaves it so.
fn check_positions(replica: ReplicaId, log: &LogState, stored: &EngineReplica) -> Vec<String> {
    let mut found = Vec::new();
    let (applied, purged) = (index(stored.applied), index(log.purged));
    if purged > applied {
        found.push(format!(
            "{replica}: the engine is at entry {applied}, but the log is compacted up to {purged}: the \
             engine was lost"
        ));
    }
    if applied > 1 && log.vote.is_none() {
        found.push(format!("{replica} has applied entries, but the log has no vote of it: the log was lost"));
    }
    found
}

/// A replica with a creation record and without a row. Its first row is written again if the log still has
/// all entries after it. After a split, its parent writes that row, and may have lost its own row too.
fn without_row(
    known: &LoggedReplica,
    log: &LogState,
    is_present: impl Fn(ReplicaId) -> bool,
) -> Option<String> {
    if known.removed {
        return None;
    }
    let replica = known.id;
    let origin = match Origin::decode(replica, &known.description) {
        Ok(origin) => origin,
        Err(error) => return Some(error.to_string()),
    };
    let is_lost = match origin {
        Origin::Placement { .. } | Origin::Shard { .. } | Origin::Empty { .. } | Origin::EmptyPlacement => {
            log.purged.is_some_and(|purged| purged.index > 1)
        }
        Origin::Split(split_origin) => !is_present(split_origin.replica),
    };
    is_lost
        .then(|| format!("the engine does not have {replica}, which was created here: the engine was lost"))
}

fn index(position: Option<Position>) -> u64 {
    position.map_or(0, |position| position.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::ShardId;
    use quorate_base::types::log::Vote;
    use quorate_base::types::shard::SplitOrigin;

    fn at(index: u64) -> Option<Position> {
        if index > 0 { Some(Position { term: 1, index }) } else { None }
    }

    fn log(purged: u64, last: u64, removed: bool) -> wal::Inspected {
        let origin = Origin::Split(SplitOrigin {
            parent: ShardId(1),
            replica: ReplicaId(1),
            position: Position { term: 1, index: 3 },
        });
        let vote = Vote { term: 1, replica: ReplicaId(7), committed: true };
        let known = LoggedReplica { id: ReplicaId(7), description: origin.encode(), removed };
        let state = LogState { purged: at(purged), last: at(last), vote: Some(vote) };
        wal::Inspected { segments: 1, has_incomplete_write: false, replicas: vec![(known, state)] }
    }

    fn engine(applied: u64) -> BTreeMap<ReplicaId, EngineReplica> {
        let stored = EngineReplica { applied: at(applied), is_split_off: false };
        [(ReplicaId(7), stored)].into()
    }

    #[test]
    fn two_splits_after_the_last_checkpoint_are_no_damage() {
        let mut log = log(0, 0, false);
        let (child, state) = log.replicas[0].clone();
        let origin =
            SplitOrigin { parent: ShardId(2), replica: child.id, position: Position { term: 1, index: 2 } };
        let grandchild =
            LoggedReplica { id: ReplicaId(8), description: Origin::Split(origin).encode(), ..child };
        log.replicas.push((grandchild, state));
        let first = [(ReplicaId(1), EngineReplica { applied: at(2), is_split_off: true })].into();
        assert_eq!(contradictions(&log, &first, &[], true), [""; 0]);
        assert!(contradictions(&log, &BTreeMap::new(), &[], true).concat().contains("does not have r7"));
    }

    #[test]
    fn contradictions_between_log_and_engine_are_found() {
        let none = BTreeMap::new();
        let table = [
            (log(5, 9, false), engine(7), ""),
            (log(7, 7, false), engine(7), ""),
            (log(8, 9, false), engine(7), "the engine was lost"),
            (log(0, 6, false), engine(7), ""),
            (log(0, 0, true), engine(7), "older than the log"),
            (log(0, 0, true), none.clone(), ""),
            (log(5, 9, false), none, "does not have r7"),
        ];
        for (log, engine, expected) in table {
            let found = contradictions(&log, &engine, &[], true);
            assert_eq!(found.is_empty(), expected.is_empty(), "{found:?}");
            assert!(found.concat().contains(expected), "{found:?}");
        }
        // The replica was destroyed or absorbed, and the power failed before the log recorded the removal.
        let ended = [ReplicaId(7)];
        let found = contradictions(&log(5, 9, false), &BTreeMap::new(), &ended, true);
        assert_eq!(found, [""; 0]);
        let mut empty = log(0, 0, false);
        empty.replicas.clear();
        assert_eq!(contradictions(&empty, &BTreeMap::new(), &[], false), [""; 0]);
        assert_eq!(contradictions(&empty, &BTreeMap::new(), &[], true).len(), 1);
        assert_eq!(contradictions(&empty, &engine(3), &[], false).len(), 1);
    }
}
