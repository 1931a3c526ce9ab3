//! Applies the protection of key ranges. Pure.
//!
//! A *range intent* keeps other writes from changing any key in its range, until its attempt is decided. So a coordinator can
//! look at the range with an ordinary scan. `apply` never scans for that: replicas have different tombstones, so no limit
//! could count them. The rules here, each with what would happen without it:
//!
//! - **An undecided change in the range prevents a range intent.** Otherwise the key could appear after the scan.
//! - **A split cuts a range intent in two.** Otherwise the right shard would lose it at its next start.
//! - **The commit removes those of the first shard.** Later writes there get higher timestamps anyway, so this saves a step.

use quorate_base::types::transaction::{Attempt, Protect, StepOutcome};
use quorate_base::types::{KeyRange, Timestamp};

use crate::machine::MachineError;
use crate::mvcc::intent::{RangeIntent, RecordAddress};
use crate::shard::apply::Applier;
use crate::shard::row::Row;
use crate::shard::undecided::KeyIntent;

impl Applier<'_> {
    /// Protects the part of the range that this shard has.
    pub(super) fn protect(
        &mut self,
        protect: &Protect,
        timestamp: Timestamp,
    ) -> Result<StepOutcome, MachineError> {
        let Protect { attempt, first_key, request, range } = protect;
        let Some(slot) = self.row.slot_of(&range.start) else {
            return Ok(StepOutcome::Outdated);
        };
        let protected = |part: &KeyRange, timestamp| {
            let rest = part.end.clone().filter(|end| range.has_inside(end));
            StepOutcome::Protected { timestamp, rest }
        };
        let undecided = &self.row.undecided;
        if let Some((part, earlier)) = undecided.range_at(&range.start, *attempt) {
            return Ok(protected(part, earlier.timestamp));
        }
        let part = range.intersect(&self.row.descriptor.range);
        // A late copy after a merge. A split could give both intents the same record.
        if undecided.ranges().any(|(other, intent)| intent.attempt == *attempt && other.overlaps(&part)) {
            return Ok(StepOutcome::Outdated);
        }
        let is_changed = undecided.intents(&part).any(|(_, it)| it.is_change && it.attempt != *attempt);
        if is_changed || !undecided.has_room_for_range() {
            return Ok(StepOutcome::Blocked);
        }
        let intent =
            RangeIntent { timestamp, first_key: first_key.clone(), request: *request, end: part.end.clone() };
        RecordAddress::of_range(slot, &part.start, *attempt).put_range(&mut self.overlay, &intent);
        self.row.undecided.add_range(part.clone(), KeyIntent::of_range(*attempt, &intent));
        Ok(protected(&part, timestamp))
    }

    /// Removes the range intents of an attempt that begin in a range.
    pub(super) fn release_ranges(&mut self, attempt: Attempt, within: &KeyRange) -> Result<(), MachineError> {
        let own = self.row.undecided.ranges().filter(|(_, intent)| intent.attempt == attempt);
        let starts: Vec<_> =
            own.map(|(range, _)| range.start.clone()).filter(|start| within.contains(start)).collect();
        for start in starts {
            RecordAddress::of_range(self.slot(&start)?, &start, attempt).remove(&mut self.overlay)?;
            self.row.undecided.remove_range(&start, attempt);
        }
        Ok(())
    }

    /// Replaces the records of the range intents that a split divides. `whole` is the row before it. `right` is `None` if this
    /// entry does not create a replica of the right half.
    pub(super) fn cut_ranges(&mut self, whole: &Row, right: Option<&Row>) -> Result<(), MachineError> {
        let left = self.row.descriptor.range.clone();
        let is_divided = |range: &KeyRange| left.end.as_ref().is_some_and(|at| range.has_inside(at));
        for (range, intent) in whole.undecided.ranges().filter(|(range, _)| is_divided(range)) {
            RecordAddress::of_range(self.slot(&range.start)?, &range.start, intent.attempt)
                .remove(&mut self.overlay)?;
            for half in [&left].into_iter().chain(right.map(|right| &right.descriptor.range)) {
                let KeyRange { start, end } = range.intersect(half);
                let KeyIntent { attempt, timestamp, first_key, request, .. } = intent.clone();
                let slot = whole
                    .slot_of(&start)
                    .ok_or_else(|| MachineError(format!("{range} is not in the shard")))?;
                let record = RangeIntent { timestamp, first_key, request, end };
                RecordAddress::of_range(slot, &start, attempt).put_range(&mut self.overlay, &record);
            }
        }
        Ok(())
    }
}
