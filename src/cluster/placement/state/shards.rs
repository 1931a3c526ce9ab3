//! The recorded shards. Pure.
//!
//! The authority over a shard is its own group; placement records the latest report. Reports arrive late and
//! out of order. After a split, one half may be reported before the other, so ranges may overlap or leave
//! gaps for a while. No shard is lost by that, since shards are recorded by id and only later epochs replace
//! earlier ones.
//!
//! A shard that was merged into its left neighbour sends no more reports. Its end follows from the
//! neighbour's report. A shard keeps its first key until it is merged, and the shard that has a key next has
//! higher bounds. So a shard no longer exists if another one contains its first key and has higher bounds.
//! Late reports of it are ignored.

use quorate_base::types::ShardId;
use quorate_base::types::placement::PlacementAnswer;
use quorate_base::types::shard::ShardDescriptor;

use crate::placement::state::PlacementState;
use crate::placement::state::changes::put;

impl PlacementState {
    pub fn shards(&self) -> impl Iterator<Item = &ShardDescriptor> {
        self.shards.iter().map(|known| &known.item)
    }

    /// The latest descriptor of a shard.
    pub fn shard(&self, id: ShardId) -> Option<&ShardDescriptor> {
        let index = self.shards.binary_search_by_key(&id, |known| known.item.id);
        Some(&self.shards[index.ok()?].item)
    }

    /// Whether a report of this shard would change the state.
    pub fn would_record(&self, shard: &ShardDescriptor) -> bool {
        let known = self.shard(shard.id);
        let is_new = known.is_none_or(|it| it != shard && !shard.epoch.is_before(it.epoch));
        is_new && !self.is_merged(shard)
    }

    fn is_merged(&self, shard: &ShardDescriptor) -> bool {
        self.shards().any(|other| is_merged_into(shard, other))
    }

    pub(super) fn record_shard(&mut self, shard: ShardDescriptor) -> PlacementAnswer {
        match self.shard(shard.id) {
            Some(known) if shard.epoch.is_before(known.epoch) => {
                return PlacementAnswer::Outdated;
            }
            Some(known) if *known == shard => return PlacementAnswer::Recorded,
            Some(_) | None if self.is_merged(&shard) => return PlacementAnswer::Outdated,
            Some(_) | None => {}
        }
        self.shards.retain(|known| !is_merged_into(&known.item, &shard));
        self.changes += 1;
        put(&mut self.shards, shard, self.changes, |shard| shard.id);
        PlacementAnswer::Recorded
    }
}

/// Whether a shard was merged into another one, directly or through a shard that was merged itself.
fn is_merged_into(shard: &ShardDescriptor, other: &ShardDescriptor) -> bool {
    other.id != shard.id
        && other.epoch.bounds > shard.epoch.bounds
        && other.range.contains(&shard.range.start)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::state::tests::{part, shard};
    use quorate_base::types::KeyRange;
    use quorate_base::types::placement::PlacementCommand;

    fn record(state: &mut PlacementState, shard: ShardDescriptor) -> PlacementAnswer {
        state.apply(PlacementCommand::RecordShard(shard))
    }

    #[test]
    fn a_late_report_is_ignored() {
        let mut state = PlacementState::formed(Vec::new(), vec![shard(1, 2, 2)], 0);
        for late in [shard(1, 1, 2), shard(1, 2, 1)] {
            assert!(!state.would_record(&late));
            assert_eq!(record(&mut state, late), PlacementAnswer::Outdated);
        }
        assert!(state.would_record(&shard(1, 3, 2)));
        assert_eq!(record(&mut state, shard(1, 3, 2)), PlacementAnswer::Recorded);
        assert!(!state.would_record(&shard(1, 3, 2)));
        assert_eq!(state.shard(ShardId(1)), Some(&shard(1, 3, 2)));
    }

    #[test]
    fn no_shard_is_lost_when_reports_overlap_or_leave_gaps() {
        let part = |id, bounds, start: &'static str, end: Option<&'static str>| ShardDescriptor {
            range: KeyRange { start: start.into(), end: end.map(Into::into) },
            ..shard(id, 1, bounds)
        };
        // The child's report arrives before its parent's, and the grandchild's before both.
        let reports = [
            part(3, 3, "t", None),
            part(2, 2, "m", None),
            part(2, 3, "m", Some("t")),
            part(1, 2, "", Some("m")),
            part(2, 2, "m", None),
        ];
        let mut state = PlacementState::formed(Vec::new(), vec![shard(1, 1, 1)], 0);
        for report in reports.clone() {
            record(&mut state, report);
        }
        let known: Vec<ShardDescriptor> = state.shards().cloned().collect();
        assert_eq!(known, [&reports[3], &reports[2], &reports[0]].map(Clone::clone));
    }

    fn ids(state: &PlacementState) -> Vec<u64> {
        state.shards().map(|shard| shard.id.0).collect()
    }

    #[test]
    fn a_merged_shard_is_removed_and_late_reports_of_it_are_ignored() {
        let parts = vec![part(1, 2, "", "g"), part(2, 5, "g", "m"), part(3, 5, "m", "")];
        let mut state = PlacementState::formed(Vec::new(), parts.clone(), 9);
        assert_eq!(record(&mut state, part(1, 6, "", "m")), PlacementAnswer::Recorded);
        assert_eq!(ids(&state), [1, 3]);
        let late = &parts[1];
        assert!(!state.would_record(late));
        assert_eq!(record(&mut state, late.clone()), PlacementAnswer::Outdated);
        // A shard that is split off there later is another one.
        record(&mut state, part(4, 7, "g", "m"));
        record(&mut state, part(1, 7, "", "g"));
        assert!(!state.would_record(late));
        assert_eq!(ids(&state), [1, 3, 4]);
        // One report covers two merges.
        record(&mut state, part(1, 9, "", ""));
        assert_eq!(ids(&state), [1]);
    }

    #[test]
    fn reports_of_splits_and_merges_may_arrive_in_any_order() {
        // 1 splits off 2, absorbs it, and splits off 3 there.
        let reports = [
            part(1, 1, "", ""),
            part(1, 2, "", "m"),
            part(2, 2, "m", ""),
            part(1, 3, "", ""),
            part(1, 4, "", "p"),
            part(3, 4, "p", ""),
        ];
        let known = |order: &[usize]| {
            let mut state = PlacementState::formed(Vec::new(), Vec::new(), 9);
            for at in order {
                record(&mut state, reports[*at].clone());
            }
            ids(&state)
        };
        assert_eq!(known(&[0, 1, 2]), [1, 2]);
        assert_eq!(known(&[2, 0, 1]), [1, 2], "a late report of the parent does not remove the child");
        assert_eq!(known(&[0, 1, 2, 3]), [1]);
        assert_eq!(known(&[3, 2, 1]), [1]);
        assert_eq!(known(&[2, 5, 4, 3]), [1, 3]);
        assert_eq!(known(&[5, 2, 4]), [1, 3], "the report of s1 shows that s2 was merged");
    }
}
