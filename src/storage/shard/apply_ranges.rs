//! Applies the protection of key ranges. Pure.
//!
//! A *range intent* keeps other writes from changing any key in its range, until its attempt is decided. So a
//! coordinator can check the range with an ordinary scan. `apply` never does that scan: replicas have
//! different tombstones, so a limit on the records read would end it at different keys.
//!
//! The rules, each with its reason:
//!
//! - **An undecided change in the range prevents a range intent.** Otherwise the key could appear after the scan.
//! - **A split cuts a range intent in two.** Otherwise the right shard would lose it at its next start.
//! - **The commit removes the range intents of the first shard.** Later writes there get higher timestamps
//!   anyway, so this saves a step.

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

        // A repeated step gets the same answer.
        let undecided = &self.row.undecided;
        if let Some((part, earlier)) = undecided.range_at(&range.start, *attempt) {
            return Ok(protected(range, part, earlier.timestamp));
        }

        // After a merge, a late copy of a step can overlap another range intent of its attempt. A split could
        // then give both intents the same record.
        let part = range.intersect(&self.row.descriptor.range);
        if undecided.ranges().any(|(other, intent)| intent.attempt == *attempt && other.overlaps(&part)) {
            return Ok(StepOutcome::Outdated);
        }

        let is_changed_by_other =
            undecided.intents(&part).any(|(_, intent)| intent.is_change && intent.attempt != *attempt);
        if is_changed_by_other || !undecided.has_room_for_range() {
            return Ok(StepOutcome::Blocked);
        }

        let intent =
            RangeIntent { timestamp, first_key: first_key.clone(), request: *request, end: part.end.clone() };
        RecordAddress::of_range(slot, &part.start, *attempt).put_range(&mut self.overlay, &intent);
        self.row.undecided.add_range(part.clone(), KeyIntent::of_range(*attempt, &intent));
        Ok(protected(range, &part, timestamp))
    }

    /// Removes the range intents of an attempt that begin in a range.
    pub(super) fn release_ranges(&mut self, attempt: Attempt, within: &KeyRange) -> Result<(), MachineError> {
        let mut starts = Vec::new();
        for (range, intent) in self.row.undecided.ranges() {
            if intent.attempt == attempt && within.contains(&range.start) {
                starts.push(range.start.clone());
            }
        }

        for start in starts {
            RecordAddress::of_range(self.slot(&start)?, &start, attempt).remove(&mut self.overlay)?;
            self.row.undecided.remove_range(&start, attempt);
        }
        Ok(())
    }

    /// Replaces the records of the range intents that a split divides. `whole` is the row before the split.
    /// `right` is `None` if this entry does not create a replica of the right half.
    pub(super) fn cut_ranges(&mut self, whole: &Row, right: Option<&Row>) -> Result<(), MachineError> {
        let left = self.row.descriptor.range.clone();
        let is_divided = |range: &KeyRange| left.end.as_ref().is_some_and(|at| range.has_inside(at));

        for (range, intent) in whole.undecided.ranges().filter(|(range, _)| is_divided(range)) {
            let slot = self.slot(&range.start)?;
            RecordAddress::of_range(slot, &range.start, intent.attempt).remove(&mut self.overlay)?;

            self.store_half(whole, range, intent, &left)?;
            if let Some(right) = right {
                self.store_half(whole, range, intent, &right.descriptor.range)?;
            }
        }
        Ok(())
    }

    /// Stores the part of a range intent that lies in one half of a split.
    fn store_half(
        &mut self,
        whole: &Row,
        range: &KeyRange,
        intent: &KeyIntent,
        half: &KeyRange,
    ) -> Result<(), MachineError> {
        let KeyRange { start, end } = range.intersect(half);
        let Some(slot) = whole.slot_of(&start) else {
            return Err(MachineError::Failed(format!("{range} is not in the shard")));
        };

        let KeyIntent { attempt, timestamp, first_key, request, .. } = intent.clone();
        let record = RangeIntent { timestamp, first_key, request, end };
        RecordAddress::of_range(slot, &start, attempt).put_range(&mut self.overlay, &record);
        Ok(())
    }
}

/// The outcome for a protected `part`. It tells the coordinator where the `requested` range continues.
fn protected(requested: &KeyRange, part: &KeyRange, timestamp: Timestamp) -> StepOutcome {
    let rest = part.end.clone().filter(|end| requested.has_inside(end));
    StepOutcome::Protected { timestamp, rest }
}
