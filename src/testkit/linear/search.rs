//! Searches for an order of the calls of a part in which every answer is correct. Pure.
//!
//! This is a depth-first search that remembers failed configurations. Three rules avoid orders that differ
//! only in irrelevant ways:
//!
//! - A read whose requirements are met is placed immediately. It changes nothing, so this excludes no order.
//! - A write of one key with an unknown outcome is tried only when a current call requires its effect. In any
//!   order, such a write can be moved to just before the call that needs it, and can be left out if none
//!   does.
//! - After a choice failed, the search only tries calls whose order matters for the failed one, directly or
//!   through other calls (a persistent set: Godefroid, Partial-Order Methods for the Verification of
//!   Concurrent Systems). All others can just as well be placed later.
//!
//! To *place* a call is to append it to the order; `configuration` does that. A write with an unknown outcome is
//! *optional*; all other calls are *required*. The *first return* is the unplaced required call that ended first, and its
//! end is the *horizon*. An unplaced call is *current*, and may be next, if it started at or before the horizon.

use std::collections::HashSet;

use quorate_base::types::Timestamp;

use crate::linear::call::{Call, Effect, NEVER, Need};
use crate::linear::configuration::{Blocked, Configuration, UndoPoint};
use crate::linear::part::Part;

/// The result of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// An order exists.
    Ordered,
    /// No order exists.
    NoOrder,
    /// The limit was reached first.
    LimitReached,
}

/// The limits of a search.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) placements: u64,
    pub(super) backtracks: u64,
}

/// An order that could not continue.
#[derive(Debug, Clone)]
pub(super) struct DeadEnd {
    /// The placed calls in their order.
    pub(super) order: Vec<usize>,
    /// The calls that could have been next, and why they were not possible.
    pub(super) blocked: Vec<Obstacle>,
}

/// Why a call could not be placed.
#[derive(Debug, Clone)]
pub(super) struct Obstacle {
    pub(super) number: usize,
    pub(super) blocked: Blocked,
    /// The calls that must still read the state that this call would change.
    pub(super) readers: Vec<usize>,
}

/// A search for an order of one part.
pub(super) struct Search<'p> {
    part: &'p Part,
    configuration: Configuration<'p>,
    /// The order so far.
    path: Vec<Placed>,
    /// The fingerprints of configurations that cannot be completed.
    failed: HashSet<u128>,
    /// How often a call was placed.
    pub(super) placements: u64,
    /// How often the search returned to a choice.
    backtracks: u64,
    limits: Limits,
    /// The highest number of placed returns so far.
    furthest: usize,
    /// Orders that could not continue. Only recorded if set.
    pub(super) dead_ends: Option<Vec<DeadEnd>>,
}

/// A placed call.
struct Placed {
    number: usize,
    undo_point: UndoPoint,
    /// `None` if the call was placed without a choice.
    choice: Option<Choice>,
}

/// What was tried in one configuration.
struct Choice {
    last: Candidate,
    /// Calls worth trying after the first one failed. `None` until then.
    related: Option<HashSet<usize>>,
}

/// A call that may be next. Candidates are tried in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    hint: Timestamp,
    number: usize,
    /// The number of keys that a range delete with an unknown outcome removes.
    cleared: u32,
}

impl<'p> Search<'p> {
    pub(super) fn new(part: &'p Part, limits: Limits) -> Search<'p> {
        Search {
            part,
            configuration: Configuration::new(part),
            path: Vec::new(),
            failed: HashSet::new(),
            placements: 0,
            backtracks: 0,
            limits,
            furthest: 0,
            dead_ends: None,
        }
    }

    /// Searches until there is a result. May be called only once.
    pub(super) fn run(&mut self) -> Outcome {
        // Set after backtracking. `None` when the search has just entered a configuration.
        let mut tried = None;
        loop {
            if tried.is_none() {
                self.place_settled_reads();
                if self.configuration.is_complete() {
                    return Outcome::Ordered;
                }
            }
            if self.placements > self.limits.placements || self.backtracks > self.limits.backtracks {
                return Outcome::LimitReached;
            }

            let failed_before = tried.is_none() && self.failed.contains(&self.configuration.fingerprint());
            if !failed_before {
                let is_placed = self.place_next(tried.take());
                if is_placed {
                    continue;
                }
            }

            match self.backtrack() {
                Some(choice) => tried = Some(choice),
                None => return Outcome::NoOrder,
            }
        }
    }

    /// The next call that had to return at the point where the search came furthest.
    pub(super) fn obstacle(&self) -> usize {
        self.part.returns.get(self.furthest).copied().unwrap_or(0)
    }

    /// Places current reads whose requirements are met. Each one may allow further calls to start.
    fn place_settled_reads(&mut self) {
        loop {
            let reads =
                self.configuration.current().filter(|number| self.configuration.is_settled_read(*number));
            let reads: Vec<usize> = reads.collect();
            if reads.is_empty() {
                return;
            }

            for number in reads {
                let placed = self.place(number, 0);
                assert!(placed.is_ok(), "a read whose requirements are met can be placed");
            }
        }
    }

    fn place(&mut self, number: usize, cleared: u32) -> Result<(), Blocked> {
        let undo_point = self.configuration.place(number, cleared)?;
        self.placements += 1;
        self.path.push(Placed { number, undo_point, choice: None });
        Ok(())
    }

    /// Places the first candidate that was not tried in this configuration. Returns false if there is none.
    fn place_next(&mut self, tried: Option<Choice>) -> bool {
        let mut candidates = Candidates::of(self.part, &self.configuration);
        if let Some(tried) = &tried {
            let related = tried.related.as_ref().expect("set after the first candidate failed");
            candidates.retain(|next| *next > tried.last && related.contains(&next.number));
        }
        candidates.sort_unstable();

        let is_first = tried.is_none();
        let related = tried.and_then(|tried| tried.related);
        for next in candidates {
            // If a candidate cannot be placed, others may still be possible.
            if self.place(next.number, next.cleared).is_ok() {
                let placed = self.path.last_mut().expect("the call was just placed");
                placed.choice = Some(Choice { last: next, related });
                return true;
            }
        }

        if is_first {
            self.note_dead_end();
        }
        self.failed.insert(self.configuration.fingerprint());
        false
    }

    /// Returns to the last configuration with a choice.
    fn backtrack(&mut self) -> Option<Choice> {
        while let Some(placed) = self.path.pop() {
            self.configuration.take_back(placed.number, placed.undo_point);
            if let Some(mut choice) = placed.choice {
                self.backtracks += 1;
                if choice.related.is_none() {
                    choice.related = Some(persistent_set(self.part, &self.configuration, placed.number));
                }
                return Some(choice);
            }
        }
        None
    }

    fn note_dead_end(&mut self) {
        self.furthest = self.furthest.max(self.configuration.returned());
        let Some(dead_ends) = &mut self.dead_ends else {
            return;
        };

        let current: Vec<usize> = self.configuration.current().collect();
        let mut blocked = Vec::new();
        for number in current {
            match self.configuration.place(number, 0) {
                Ok(undo_point) => self.configuration.take_back(number, undo_point),
                Err(reason) => {
                    let readers = match reason {
                        Blocked::Overwrites { key, .. } => self.configuration.readers(key, number),
                        Blocked::Unmet { .. } | Blocked::Miscounted { .. } => Vec::new(),
                    };
                    blocked.push(Obstacle { number, blocked: reason, readers });
                }
            }
        }

        dead_ends.push(DeadEnd { order: self.path.iter().map(|placed| placed.number).collect(), blocked });
    }
}

/// A set of calls that contains the first call of some valid order, if one exists. It consists of the start
/// and of all calls that may come before a member and whose order relative to it matters.
fn persistent_set(part: &Part, configuration: &Configuration<'_>, start: usize) -> HashSet<usize> {
    let first_return = configuration.first_return();
    let mut members = HashSet::from([start]);
    let mut unvisited = vec![start];

    while let Some(member) = unvisited.pop() {
        if part.calls[member].ended == NEVER && members.insert(first_return) {
            unvisited.push(first_return);
        }

        let conflicts = find_conflicts(part, configuration, member, &members);
        for number in conflicts.current {
            if members.insert(number) {
                unvisited.push(number);
            }
        }
        // A call beyond the horizon must follow `first_return`, which therefore represents it in the set.
        if conflicts.is_any_later && members.insert(first_return) {
            unvisited.push(first_return);
        }
    }
    members
}

/// The remaining calls that may come before one call, and whose order relative to that call matters.
#[derive(Default)]
struct Conflicts {
    /// The calls that may be next.
    current: Vec<usize>,
    /// Whether a call beyond the horizon was found.
    is_any_later: bool,
}

fn find_conflicts(
    part: &Part,
    configuration: &Configuration<'_>,
    member: usize,
    members: &HashSet<usize>,
) -> Conflicts {
    let horizon = configuration.horizon();
    let ended = part.calls[member].ended;
    let may_come_before = |number: &usize| part.calls[*number].began <= ended;
    let mut conflicts = Conflicts::default();

    for number in configuration.required().take_while(may_come_before) {
        // A call that reads a version that `member` created cannot come before `member`.
        let may_matter = part.conflict(member, number) && !part.sees(number, member);
        if part.calls[number].began > horizon {
            conflicts.is_any_later |= may_matter;
            // One call beyond the horizon is enough, since all of them wait for the first return.
            if conflicts.is_any_later || members.contains(&configuration.first_return()) {
                break;
            }
        } else if may_matter {
            conflicts.current.push(number);
        }
    }

    for number in configuration.optional().take_while(may_come_before) {
        if !part.conflict(member, number) {
            continue;
        }
        if part.calls[number].began > horizon {
            conflicts.is_any_later = true;
        } else {
            conflicts.current.push(number);
        }
    }
    conflicts
}

/// Collects the calls that may be next in a configuration.
struct Candidates<'b, 'p> {
    part: &'p Part,
    configuration: &'b Configuration<'p>,
    found: Vec<Candidate>,
    /// Optional calls that were already considered.
    seen: Vec<usize>,
    /// Optional multi-key calls whose effect a current call requires, with the priority of that call.
    enabling: Vec<(usize, Timestamp)>,
}

impl<'p> Candidates<'_, 'p> {
    fn of(part: &'p Part, configuration: &Configuration<'p>) -> Vec<Candidate> {
        let mut candidates =
            Candidates { part, configuration, found: Vec::new(), seen: Vec::new(), enabling: Vec::new() };
        let horizon = configuration.horizon();
        let is_current = |number: &usize| part.calls[*number].began <= horizon;

        for number in configuration.required().take_while(is_current) {
            candidates.add_required(number);
        }
        for number in part.optional_multi_key.iter().copied().take_while(is_current) {
            if !configuration.is_placed(number) {
                candidates.add_multi_key(number);
            }
        }
        candidates.found
    }

    fn add_required(&mut self, number: usize) {
        let call = &self.part.calls[number];
        if self.configuration.fits(number) {
            self.found.push(Candidate { hint: call.hint, number, cleared: 0 });
        }
        if !self.has_optional() {
            return;
        }

        self.add_enabling(call, call.hint);
        if let Some(count) = &call.count
            && !self.configuration.count_matches(call)
        {
            // A put or a delete of any counted key may correct the count.
            for key in &count.keys {
                self.add_optional(*key, None, call.hint);
            }
        }
    }

    fn has_optional(&self) -> bool {
        self.configuration.optional().next().is_some()
    }

    fn add_multi_key(&mut self, number: usize) {
        let call = &self.part.calls[number];
        self.add_enabling(call, Timestamp::MAX);
        for key in call.range_delete.iter().flat_map(|range_delete| range_delete.limited_by()) {
            self.add_optional(*key, Some(Need::Absent), Timestamp::MAX);
        }
        if !self.configuration.fits(number) {
            return;
        }

        let hint = if call.hint == Timestamp::MAX {
            let needed_by = self.enabling.iter().filter(|(enabler, _)| *enabler == number);
            needed_by.map(|(_, hint)| *hint).min().unwrap_or(Timestamp::MAX)
        } else {
            call.hint
        };

        // A range delete may have stopped after any number of keys, so each number is a candidate.
        let cleared_counts = match &call.range_delete {
            Some(range_delete) => {
                1..=self.configuration.count_existing(&range_delete.keys).min(range_delete.limit)
            }
            None => 0..=0,
        };
        self.found.extend(cleared_counts.map(|cleared| Candidate { hint, number, cleared }));
    }

    /// Adds writes with an unknown outcome whose effect the call requires.
    fn add_enabling(&mut self, call: &'p Call, hint: Timestamp) {
        let configuration = self.configuration;
        for (key, need) in configuration.unsettled(call) {
            let version = need.slot().map(|slot| self.part.names.slots[slot as usize]);
            let hint = version.unwrap_or(hint);
            self.add_optional(key, Some(need), hint);

            for number in &self.part.optional_multi_key {
                if can_enable(self.part, &self.part.calls[*number], key, need) {
                    self.enabling.push((*number, hint));
                }
            }
        }
    }

    /// Adds the optional single-key writes of `key` that can meet `need`, or all of them if `need` is `None`.
    fn add_optional(&mut self, key: usize, need: Option<Need>, hint: Timestamp) {
        let part = self.part;
        for number in part.optional_on[key].iter().copied() {
            let call = &part.calls[number];
            if call.began > self.configuration.horizon() {
                return;
            }
            let is_useful = need.is_none_or(|need| can_meet(part, call.effects[0].1, need));
            if !is_useful || self.configuration.is_placed(number) || self.seen.contains(&number) {
                continue;
            }

            self.seen.push(number);
            if self.configuration.fits(number) {
                self.found.push(Candidate {
                    // The version that was read is a better estimate than the call that needs the write.
                    hint: if call.hint == Timestamp::MAX { hint } else { call.hint },
                    number,
                    cleared: 0,
                });
            }
            self.add_enabling(call, hint);
        }
    }
}

/// Whether `key` can meet the requirement as a result of this optional call.
fn can_enable(part: &Part, call: &Call, key: usize, need: Need) -> bool {
    if need == Need::Absent
        && let Some(range_delete) = &call.range_delete
        && range_delete.keys.contains(&key)
    {
        return true;
    }
    call.effects.iter().any(|(at, effect)| *at == key && can_meet(part, *effect, need))
}

/// Whether a key can meet the requirement after this effect of an optional call.
fn can_meet(part: &Part, effect: Effect, need: Need) -> bool {
    match effect {
        Effect::Delete => need == Need::Absent,
        Effect::Put { value, .. } => {
            need.allows_value(value) && need.slot().is_none_or(|slot| part.is_unattributed(slot))
        }
    }
}
