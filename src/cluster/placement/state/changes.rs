//! Numbered changes, from which nodes fetch what is new. Pure.

use serde::{Deserialize, Serialize};

use quorate_base::types::placement::Changes;

use crate::placement::state::PlacementState;

/// Limit of records in one answer to [`PlacementState::changes_since`]: some hundred kilobytes.
const CHANGES_MAX: usize = 1_000;

/// A record and the number of its last change. No two records have the same number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recorded<T> {
    pub(super) item: T,
    pub(super) change: u64,
}

impl PlacementState {
    /// The records that have changed after the change numbered `since`; 0 returns all of them. If there are
    /// too many for one message, `more` is set and `upto` says where to continue.
    pub fn changes_since(&self, since: u64) -> Changes {
        // This replica may lag behind the one that answered the previous request.
        if since >= self.changes {
            return Changes { upto: since, ..Changes::default() };
        }

        let members = self.members.iter().map(|known| known.change);
        let shards = self.shards.iter().map(|known| known.change);
        let keyspaces = self.keyspaces.iter().map(|known| known.change);
        let mut behind: Vec<u64> =
            members.chain(shards).chain(keyspaces).filter(|change| *change > since).collect();
        behind.sort_unstable();
        let more = behind.len() > CHANGES_MAX;
        let upto = if more { behind[CHANGES_MAX - 1] } else { self.changes };
        Changes {
            upto,
            more,
            members: between(&self.members, since, upto),
            shards: between(&self.shards, since, upto),
            keyspaces: between(&self.keyspaces, since, upto),
        }
    }
}

/// Inserts or replaces a record in a list that is sorted by id.
pub(super) fn put<T, Id: Ord>(records: &mut Vec<Recorded<T>>, item: T, change: u64, id: impl Fn(&T) -> Id) {
    let index = records.binary_search_by_key(&id(&item), |known| id(&known.item));
    let record = Recorded { item, change };
    match index {
        Ok(at) => records[at] = record,
        Err(at) => records.insert(at, record),
    }
}

fn between<T: Clone>(records: &[Recorded<T>], since: u64, upto: u64) -> Vec<T> {
    let changed = records.iter().filter(|known| known.change > since && known.change <= upto);
    changed.map(|known| known.item.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::state::members::tests::add;
    use crate::placement::state::tests::shard;
    use quorate_base::types::placement::PlacementCommand;

    #[test]
    fn a_changed_record_is_returned_once_in_its_latest_state() {
        let mut state = PlacementState::formed(Vec::new(), vec![shard(1, 1, 1)], 0);
        let first = state.changes_since(0);
        assert_eq!(first.shards, [shard(1, 1, 1)]);
        assert_eq!(state.changes_since(first.upto).shards, []);
        state.apply(PlacementCommand::RecordShard(shard(1, 1, 2)));
        state.apply(PlacementCommand::RecordShard(shard(1, 1, 3)));
        add(&mut state, 2, "n2");
        add(&mut state, 2, "n2");
        let next = state.changes_since(first.upto);
        assert_eq!(next.shards, [shard(1, 1, 3)]);
        assert_eq!(next.members.len(), 1);
        assert_eq!(state.changes_since(next.upto), Changes { upto: next.upto, ..Changes::default() });
    }

    #[test]
    fn many_changes_are_returned_in_pages_without_gaps() {
        let count = CHANGES_MAX as u64 * 2 + 5;
        let shards = (1..=count).map(|id| shard(id, 1, 1)).collect();
        let state = PlacementState::formed(Vec::new(), shards, 0);
        let (mut since, mut received, mut pages) = (0, Vec::new(), 0);
        loop {
            let changes = state.changes_since(since);
            assert!(changes.shards.len() <= CHANGES_MAX);
            received.extend(changes.shards.into_iter().map(|shard| shard.id.0));
            since = changes.upto;
            pages += 1;
            if !changes.more {
                break;
            }
        }
        assert_eq!((pages, received), (3, (1..=count).collect::<Vec<u64>>()));
    }
}
