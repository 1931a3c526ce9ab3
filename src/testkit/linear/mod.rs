//! The linearizability checker. Pure.
//!
//! # Definition
//!
//! A history is *linearizable* if its requests can be ordered so that each request takes effect between its
//! start and its end, and each answer is what a single map from keys to versioned values would have returned
//! (Herlihy and Wing, Linearizability: A Correctness KeyCondition for Concurrent Objects). A write without a
//! final answer may take effect at any time after its start, even after its client stopped waiting, or never.
//! A rejected write never takes effect. A write whose condition failed is a read: the conditions before the
//! failed one held, this one did not, and the key had the reported version.
//!
//! A write that requires a range to have no other keys reads each key of the range that none of its conditions
//! names, and finds it absent. If a write with ranges fails, the conditions before the failed one need not hold.
//! A failed range implies nothing, because the answer does not say which key was there.
//!
//! Versions are part of the data: reads return them, conditions compare them, and the version reported for a
//! write belongs to that write. But versions do not determine the order. They only decide what the search
//! tries first, so that it orders a linearizable history almost without backtracking. Rising versions of a
//! key are checked separately (see [`Violation::contradictions`]). A write with an unknown outcome has the
//! version that later reads return. This version is the same for all keys of the write, and no other write
//! may have reported it.
//!
//! Counters, lists and sets need no rules of their own: they use reads and conditional writes. A lost or
//! duplicated element is a value that no order explains. The same holds for a write that was applied twice:
//! its value returns after another write replaced it.
//!
//! # Algorithm
//!
//! Linearizability is local (the same paper): a history is linearizable if its parts for single keys are
//! (Horn and Kroening, Faster Linearizability Checking via P-Compositionality). Writes of several keys, range
//! deletes and scans connect their keys. `groups` therefore splits a history into one part for each group of
//! connected keys.
//!
//! Each part is searched with the algorithm of Wing and Gong (Testing and Verifying Concurrent Objects):
//! place a request that may come first, continue, and backtrack. Failed configurations are remembered, as in
//! Lowe, Testing for Linearizability. A configuration consists of the placed requests and the state of the
//! keys, without state that no later request reads. See `search` and `configuration` for how the number of
//! configurations stays small.
//!
//! If a part is not ordered quickly, smaller subsets are searched first: the requests around the place where
//! the search failed, then each key alone. If a subset has no order, the part has none. This is found faster
//! and the result is easier to read.
//!
//! # Steps
//!
//! The input is a list of requests with their answers, as `observed.rs` defines them. [`check`] runs these steps:
//!
//! 1. `contradictions` merges the attempts of each write, and finds answers that are wrong in any order.
//! 2. `follower` checks the reads from followers.
//! 3. `compile` converts each request into a `call`: requirements and effects on keys.
//! 4. `groups` splits the calls into parts, and `part` builds the lookup tables of each part.
//! 5. `search` looks for an order of each part. `configuration` holds the state of the current attempt.
//! 6. If a part has no order, `shrink` reduces it to a few requests, and `show` formats them.
//!
//! # Result
//!
//! The checker reports the smallest subset of requests found that has no order, as a timeline, and why the
//! longest attempted orders could not continue. `shrink` explains which requests may be left out. The search
//! is limited; at the limit the result is [`CheckResult::Inconclusive`].
//!
//! Follower reads are not part of the order. [`check_followers`] checks them, and its findings are included
//! in the result.

use std::fmt;

use quorate_base::types::Key;

use crate::linear::part::Part;
use crate::linear::search::{Limits, Outcome, Search};
use crate::observed::{Answer, Observed};

mod call;
mod part;
mod links;
mod configuration;
mod search;
mod groups;
mod compile;
mod show;
mod contradictions;
mod follower;
mod shrink;
pub mod sample;
#[cfg(test)]
mod tests;

pub use follower::check_followers;

/// The limit of the search.
#[derive(Debug, Clone)]
pub struct Options {
    /// How often the search may place a request, for each part of the history.
    pub placements_max: u64,
}

impl Default for Options {
    /// A part that reaches this limit takes up to a minute.
    fn default() -> Options {
        Options { placements_max: 30_000_000 }
    }
}

impl Options {
    fn limits(&self) -> Limits {
        Limits { placements: self.placements_max, backtracks: u64::MAX }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckResult {
    /// An order exists in which every answer is correct.
    Linearizable(Counts),
    /// No such order exists, or answers contradict each other.
    Violated(Violation),
    /// The search reached its limit and no contradiction was found.
    Inconclusive {
        /// The size of the history.
        counts: Counts,
        /// The first key of each part without a result.
        keys: Vec<Key>,
    },
}

/// The size of a history, and the work of the search.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    pub requests: usize,
    /// Requests without an answer.
    pub unknown: usize,
    /// Parts without common keys.
    pub parts: usize,
    /// How often a request was placed.
    pub placements: u64,
}

/// The violations found in a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The size of the history.
    pub counts: Counts,
    /// Answers that are wrong in any order.
    pub contradictions: Vec<String>,
    /// Requests that cannot be ordered, at most [`UNORDERED_MAX`] sets of them.
    pub unordered: Vec<Unordered>,
    /// How many parts cannot be ordered.
    pub unordered_parts: usize,
}

/// Number of parts that are shrunk and shown.
pub const UNORDERED_MAX: usize = 3;

/// Number of contradictions that are shown.
const CONTRADICTIONS_MAX: usize = 20;

/// A small set of requests that has no order. Therefore the whole history has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unordered {
    /// The requests by start time. Without any one of them, the rest can be ordered.
    pub requests: Vec<Observed>,
    /// One line of text per request. Scans show only relevant keys.
    pub lines: Vec<String>,
    /// Why the longest attempted orders could not continue.
    pub why: Vec<String>,
}

/// Checks a history. Its requests may be in any order.
pub fn check(history: &[Observed], options: &Options) -> CheckResult {
    let mut contradictions = Vec::new();
    let history = contradictions::merge_attempts(history, &mut contradictions);
    contradictions::check(&history, &mut contradictions);
    contradictions.extend(check_followers(&history));

    let mut counts = Counts {
        requests: history.len(),
        unknown: history.iter().filter(|observed| observed.answer == Answer::Unknown).count(),
        ..Counts::default()
    };
    let mut no_order = Vec::new();
    let mut undecided = Vec::new();
    for part in compile::parts(&history) {
        counts.parts += 1;
        match check_part(part, options, &mut counts) {
            PartResult::Ordered => {}
            PartResult::NoOrder(part) => no_order.push(part),
            PartResult::LimitReached(part) => undecided.push(part.names.keys[0].clone()),
        }
    }

    if !no_order.is_empty() || !contradictions.is_empty() {
        let shown = no_order.iter().take(UNORDERED_MAX);
        return CheckResult::Violated(Violation {
            counts,
            contradictions,
            unordered: shown.map(|part| explain(part, &history, options)).collect(),
            unordered_parts: no_order.len(),
        });
    }
    if !undecided.is_empty() {
        return CheckResult::Inconclusive { counts, keys: undecided };
    }
    CheckResult::Linearizable(counts)
}

enum PartResult {
    Ordered,
    /// The part, or a subset of it.
    NoOrder(Part),
    LimitReached(Part),
}

/// Number of backtracks after which subsets of a part are searched first.
const BACKTRACKS_MAX: u64 = 1_000;

/// Requests before and after the failure that are searched as a subset. The window starts small and grows.
const WINDOW_MIN: usize = 128;
const WINDOW_MAX: usize = 8_192;

/// Searches one part for an order, and adds the placements to `counts`.
fn check_part(part: Part, options: &Options, counts: &mut Counts) -> PartResult {
    let full_limits = options.limits();
    let quick_limits = Limits { backtracks: BACKTRACKS_MAX, ..full_limits };

    // A linearizable part needs almost no backtracking, so a quick search usually decides.
    let quick = run_search(&part, quick_limits, counts);
    match quick.outcome {
        Outcome::Ordered => return PartResult::Ordered,
        Outcome::NoOrder => return PartResult::NoOrder(part),
        Outcome::LimitReached => {}
    }

    if let Some(subset) = find_unordered_subset(&part, quick.obstacle, quick_limits, counts) {
        return PartResult::NoOrder(subset);
    }

    match run_search(&part, full_limits, counts).outcome {
        Outcome::Ordered => PartResult::Ordered,
        Outcome::NoOrder => PartResult::NoOrder(part),
        Outcome::LimitReached => PartResult::LimitReached(part),
    }
}

/// Searches growing windows around the call `obstacle`, then each key alone. A subset without an order proves
/// that the part has none.
fn find_unordered_subset(part: &Part, obstacle: usize, limits: Limits, counts: &mut Counts) -> Option<Part> {
    let mut size = WINDOW_MIN;
    while size <= WINDOW_MAX.min(part.calls.len()) {
        let window = shrink::window(part, obstacle, size);
        if run_search(&window, limits, counts).outcome == Outcome::NoOrder {
            return Some(window);
        }
        size *= 4;
    }

    for key in 0..part.names.keys.len() {
        let single_key = part.of_key(key);
        if run_search(&single_key, limits, counts).outcome == Outcome::NoOrder {
            return Some(single_key);
        }
    }
    None
}

struct SearchResult {
    outcome: Outcome,
    /// The call that the search could not get past.
    obstacle: usize,
}

fn run_search(part: &Part, limits: Limits, counts: &mut Counts) -> SearchResult {
    let mut search = Search::new(part, limits);
    let outcome = search.run();
    counts.placements += search.placements;
    SearchResult { outcome, obstacle: search.obstacle() }
}

/// Number of failed orders that are explained.
const DEAD_ENDS_MAX: usize = 3;

/// Shrinks a part that has no order, and searches it again to record the longest failed orders.
fn explain(part: &Part, history: &[Observed], options: &Options) -> Unordered {
    let part = shrink::shrink(part, options.limits());
    let mut search = Search::new(&part, options.limits());
    search.dead_ends = Some(Vec::new());
    let outcome = search.run();
    assert!(outcome == Outcome::NoOrder, "a shrunk part has no order");

    let mut dead_ends = search.dead_ends.unwrap_or_default();
    dead_ends.sort_by_key(|dead_end| std::cmp::Reverse(dead_end.order.len()));
    dead_ends.truncate(DEAD_ENDS_MAX);

    let calls = part.calls.iter();
    Unordered {
        requests: calls.clone().map(|call| history[call.source].clone()).collect(),
        lines: calls.map(|call| show::line_of(&history[call.source], call, &part)).collect(),
        why: dead_ends.iter().map(|dead_end| show::dead_end(dead_end, &part, history)).collect(),
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts { requests, unknown, parts, placements } = self;
        write!(f, "{requests} requests ({unknown} unknown) in {parts} parts, {placements} placements")
    }
}

impl fmt::Display for CheckResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CheckResult::Linearizable(counts) => write!(f, "linearizable: {counts}"),
            CheckResult::Violated(violation) => violation.fmt(f),
            CheckResult::Inconclusive { counts, keys } => {
                let keys: Vec<String> = keys.iter().map(crate::observed::show).collect();
                write!(f, "undecided for {}: {counts}", keys.join(", "))
            }
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "not linearizable: {}", self.counts)?;
        for contradiction in self.contradictions.iter().take(CONTRADICTIONS_MAX) {
            writeln!(f, "{contradiction}")?;
        }
        if self.contradictions.len() > CONTRADICTIONS_MAX {
            writeln!(f, "and {} more", self.contradictions.len() - CONTRADICTIONS_MAX)?;
        }

        for unordered in &self.unordered {
            writeln!(f, "no order of these requests explains their answers:")?;
            for line in &unordered.lines {
                writeln!(f, "    {line}")?;
            }
            for why in &unordered.why {
                writeln!(f, "  {why}")?;
            }
        }
        if self.unordered_parts > self.unordered.len() {
            let more = self.unordered_parts - self.unordered.len();
            writeln!(f, "and {more} more groups of keys without an order")?;
        }
        Ok(())
    }
}
