//! Reduces a history without an order to a small subset that also has none. Pure.
//!
//! Leaving out calls must not turn a linearizable history into one that is not. Take a valid order and remove
//! a call. Its requirements disappear, which is always allowed. Its effects disappear too, so every
//! requirement that these effects may have met must also be removed: the version, the value, and the
//! existence of the key, or its absence in the case of a delete. The rest of the order remains valid.
//! Therefore, if the reduced history has no order, the whole history has none.
//!
//! First, calls are left out in smaller and smaller groups, as long as the rest has no order (delta
//! debugging: Zeller and Hildebrandt, Simplifying and Isolating Failure-Inducing Input). Then single
//! requirements are left out. In the result each call is necessary, although a different subset may be
//! smaller.

use crate::linear::call::{Call, Effect, Need};
use crate::linear::part::{Creator, Part};
use crate::linear::search::{Limits, Outcome, Search};

/// Reduces a part that has no order. An attempt that reaches the limits counts as ordered.
pub(super) fn shrink(part: &Part, limits: Limits) -> Part {
    let keep_if_unordered = |calls: Vec<Call>| {
        let part = Part::new(part.names.clone(), calls);
        let no_order = Search::new(&part, limits).run() == Outcome::NoOrder;
        if no_order { Some(part.calls) } else { None }
    };

    let calls = shortest_prefix(part, &keep_if_unordered);
    let calls = leave_out_calls(calls, part, &keep_if_unordered);
    let calls = leave_out_needs(calls, &keep_if_unordered);
    Part::new(part.names.clone(), calls)
}

/// The calls around one of them, up to `count` on either side, with the writes that created the versions they
/// read. If this subset has no order, the whole part has none.
pub(super) fn window(part: &Part, around: usize, count: usize) -> Part {
    let span = around.saturating_sub(count)..around.saturating_add(count).min(part.calls.len());
    let mut is_kept = vec![false; part.calls.len()];
    for number in span {
        is_kept[number] = true;
        let needed = part.calls[number].needs.iter().filter_map(|(_, need)| need.slot());
        for slot in needed {
            if let Creator::One(creator) = part.creators[slot as usize] {
                is_kept[creator] = true;
            }
        }
    }

    let left_out = (0..part.calls.len()).filter(|number| !is_kept[*number]);
    let removed = Removed::of(left_out.map(|number| &part.calls[number]), part);
    let kept = (0..part.calls.len()).filter(|number| is_kept[*number]);
    let kept = kept.map(|number| removed.weaken(&part.calls[number], part));
    Part::new(part.names.clone(), kept.collect())
}

/// The shortest prefix that has no order.
fn shortest_prefix(part: &Part, keep_if_unordered: &impl Fn(Vec<Call>) -> Option<Vec<Call>>) -> Vec<Call> {
    let mut no_order = part.calls.clone();
    let mut ordered = 0;
    let mut end = no_order.len();

    while end - ordered > 1 {
        let middle = ordered + (end - ordered) / 2;
        match keep_if_unordered(without(&part.calls, middle..part.calls.len(), part)) {
            Some(calls) => {
                no_order = calls;
                end = middle;
            }
            None => ordered = middle,
        }
    }
    no_order
}

fn leave_out_calls(
    mut calls: Vec<Call>,
    part: &Part,
    keep_if_unordered: &impl Fn(Vec<Call>) -> Option<Vec<Call>>,
) -> Vec<Call> {
    let mut size = calls.len().div_ceil(2);
    loop {
        let before = calls.len();
        // Goes backwards, so that the indexes of the remaining groups stay valid.
        let mut end = calls.len();
        while end > 0 {
            let begin = end.saturating_sub(size);
            if let Some(fewer) = keep_if_unordered(without(&calls, begin..end, part)) {
                calls = fewer;
            }
            end = begin.min(calls.len());
        }

        if size == 1 && calls.len() == before {
            return calls;
        }
        size = size.div_ceil(2);
    }
}

fn leave_out_needs(
    mut calls: Vec<Call>,
    keep_if_unordered: &impl Fn(Vec<Call>) -> Option<Vec<Call>>,
) -> Vec<Call> {
    for number in 0..calls.len() {
        let mut size = calls[number].needs.len().div_ceil(2);
        while size > 0 {
            let mut end = calls[number].needs.len();
            while end > 0 {
                let begin = end.saturating_sub(size);
                let mut fewer = calls.clone();
                fewer[number].needs.drain(begin..end);
                // The number of calls must stay the same, so that their indexes stay valid.
                if let Some(fewer) = keep_if_unordered(fewer)
                    && fewer.len() == calls.len()
                {
                    calls = fewer;
                }
                end = begin;
            }
            size /= 2;
        }
    }
    calls
}

/// Removes some calls and all requirements that their effects may have met.
fn without(calls: &[Call], left_out: std::ops::Range<usize>, part: &Part) -> Vec<Call> {
    let removed = Removed::of(calls[left_out.clone()].iter(), part);
    let kept = calls[..left_out.start].iter().chain(&calls[left_out.end..]);
    kept.map(|call| removed.weaken(call, part)).collect()
}

/// The effects of the removed calls.
struct Removed {
    /// For each key, the values put there, with their versions if known.
    puts: Vec<Vec<(u32, Option<u32>)>>,
    /// For each key, whether a removed call may have deleted it.
    deleted: Vec<bool>,
    has_deletes: bool,
}

impl Removed {
    fn of<'a>(calls: impl Iterator<Item = &'a Call>, part: &Part) -> Removed {
        let keys = part.names.keys.len();
        let mut removed =
            Removed { puts: vec![Vec::new(); keys], deleted: vec![false; keys], has_deletes: false };
        for call in calls {
            for (key, effect) in &call.effects {
                match *effect {
                    Effect::Put { value, slot } => removed.puts[*key].push((value, slot)),
                    Effect::Delete => removed.deleted[*key] = true,
                }
            }
            for key in call.range_delete.iter().flat_map(|range_delete| &range_delete.keys) {
                removed.deleted[*key] = true;
            }
        }

        removed.has_deletes = removed.deleted.contains(&true);
        removed
    }

    /// Returns the call without the requirements that the removed calls may have met.
    fn weaken(&self, call: &Call, part: &Part) -> Call {
        let mut call = call.clone();
        call.needs.retain(|(key, need)| !self.may_have_met(*key, *need, part));
        call.count = call.count.filter(|count| {
            let mut keys = count.keys.iter();
            keys.all(|key| self.puts[*key].is_empty() && !self.deleted[*key])
        });

        // Keys that are no longer deleted may come before those that the range delete removed.
        if self.has_deletes
            && let Some(range_delete) = &mut call.range_delete
        {
            range_delete.limit = u32::MAX;
        }
        call
    }

    /// Whether a removed call may have met the requirement.
    fn may_have_met(&self, key: usize, need: Need, part: &Part) -> bool {
        if need == Need::Absent {
            return self.deleted[key];
        }

        // If a read returned the version of a removed put with a different value, or its value with a version
        // that no write reported, the requirement stays: it shows the contradiction.
        self.puts[key].iter().any(|(value, slot)| match need.slot() {
            None => need.allows_value(*value),
            Some(needed) if part.is_unattributed(needed) => need.allows_value(*value),
            Some(needed) => *slot == Some(needed),
        })
    }
}
