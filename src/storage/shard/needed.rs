//! Which older versions the readers of a node can still request. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_base::codec::layout;
use quorate_base::codec::layout::{KeyParts, Slot};
use quorate_base::types::{KeyRange, Timestamp};

use crate::engine::{EndedSpan, Engine};
use crate::machine::MachineError;
use crate::shard::row::{Row, SlotRange};
use crate::shard::slots::{InUse, Slots, UnfinishedSlots, whole};

/// The floors of all replicas on a node, those that are not open too.
#[derive(Default)]
pub struct NeededHistory {
    floors: BTreeMap<Slot, Vec<(KeyRange, Timestamp)>>,
    unfinished: UnfinishedSlots,
    pinned: Vec<Slot>,
    /// The engine moves needed versions out of its files. If their slot range had been cleared meanwhile, they would stay forever.
    _in_use: Option<InUse>,
    /// The engine should give up its files with versions that ended up to this timestamp. It then moves the needed ones
    /// elsewhere, which costs more than the writes did. So a slow reader, such as a snapshot, holds this limit back, until the
    /// files have twice the usual history.
    pub forget_up_to: Timestamp,
}

impl NeededHistory {
    /// Reads the rows of the replicas. Slow readers hold their floors back.
    pub fn read(engine: &dyn Engine, slots: &Arc<Slots>) -> Result<NeededHistory, MachineError> {
        // Before the rows, since a snapshot may be installed in between.
        let mut needed = NeededHistory { unfinished: slots.unfinished(), ..NeededHistory::default() };
        let mut lowest_pinned = Timestamp::MAX;
        let mut overdue = Timestamp::ZERO;
        let (start, end) = layout::rows();
        // Twice, since one scan can miss keys that a split or a merge passes to another row meanwhile.
        for pair in (0..2).flat_map(|_| engine.scan(&start, &end, false)) {
            let row = Row::decode(&pair?.1)?;
            let floor = row.floors.history;
            needed.forget_up_to = needed.forget_up_to.max(floor);
            overdue =
                overdue.max(Timestamp::from_wall(floor.wall_ms().saturating_sub(row.history_retention_ms)));

            for slot_range in row.slot_ranges {
                let pinned = slots.held(&slot_range).map_or(Timestamp::MAX, |held| held.history);
                lowest_pinned = lowest_pinned.min(pinned);
                needed.floors.entry(slot_range.slot).or_default().push((slot_range.range, pinned.min(floor)));
            }
        }
        needed._in_use = Some(slots.hold(&needed.slot_ranges()));
        needed.pinned = slots.pinned();
        needed.forget_up_to = lowest_pinned.clamp(overdue, needed.forget_up_to);

        // Otherwise an empty node would keep the versions of an aborted snapshot forever.
        if needed.floors.is_empty() && needed.unfinished.in_use.is_empty() {
            needed.forget_up_to = Timestamp::MAX;
        }
        Ok(needed)
    }

    /// Those of the replicas, and those that snapshots are filling.
    fn slot_ranges(&self) -> Vec<SlotRange> {
        let of_replicas = self.floors.iter().flat_map(|(slot, ranges)| {
            ranges.iter().map(|(range, _)| SlotRange { range: range.clone(), slot: *slot })
        });
        let filling = self.unfinished.in_use.iter().filter(|slot| !self.floors.contains_key(slot));
        of_replicas.chain(filling.copied().map(whole)).collect()
    }

    /// Whether a replica, a reader or a snapshot uses the slot.
    pub fn has_slot(&self, slot: Slot) -> bool {
        self.floors.contains_key(&slot) || self.pinned.contains(&slot) || self.unfinished.contains(slot)
    }

    /// Whether a reader may request any of these versions.
    pub fn has_any(&self, span: &EndedSpan) -> bool {
        let (Ok(slot), Ok(first), Ok(last)) =
            (layout::slot_of(&span.first), KeyParts::of(&span.first), KeyParts::of(&span.last))
        else {
            return true;
        };
        let overlaps = |range: &KeyRange| {
            range.start <= last.key && range.end.as_ref().is_none_or(|end| *end > first.key)
        };
        let Some(ranges) = self.floors.get(&slot) else {
            return self.unfinished.contains(slot);
        };
        ranges.iter().any(|(range, floor)| span.up_to > *floor && overlaps(range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::Key;

    #[test]
    fn versions_are_needed_if_a_shard_among_their_keys_has_a_lower_floor() {
        let range =
            |start: u8, end: u8| KeyRange { start: Key::from(vec![start]), end: Some(Key::from(vec![end])) };
        let ranges =
            vec![(range(0, 3), Timestamp(20)), (range(3, 5), Timestamp(5)), (range(5, 9), Timestamp(20))];
        let unfinished = UnfinishedSlots { in_use: Vec::new(), next: Slot(3) };
        let needed =
            NeededHistory { floors: [(Slot(1), ranges)].into(), unfinished, ..NeededHistory::default() };
        let has_any = |slot, keys: [u8; 2], up_to| {
            let [first, last] = keys.map(|key| layout::ended(Slot(slot), &[key], Timestamp(1), Timestamp(2)));
            needed.has_any(&EndedSpan { first, last, up_to: Timestamp(up_to) })
        };
        assert!(!has_any(1, [0, 2], 20) && !has_any(1, [5, 8], 20) && !has_any(1, [0, 8], 5));
        assert!(has_any(1, [0, 2], 21));
        assert!(has_any(1, [0, 3], 20) && has_any(1, [4, 8], 20) && has_any(1, [0, 8], 6));
        assert!(!has_any(2, [0, 8], 30), "a slot without a replica");
    }
}
