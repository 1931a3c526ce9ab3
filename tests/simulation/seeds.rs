//! Runs many seeds in two threads. A run fails if it does not end in time, or if any of its tasks panics,
//! even if the panic was caught.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::ops::ControlFlow;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Mutex, Once, mpsc};
use std::time::Duration;
use std::{fmt, panic};

use super::fault::{FIRST_OF_BANK, FIRST_OF_LIVENESS, Plan};
use super::run;
use super::run::Outcome;

/// Number of concurrent runs.
const THREADS: usize = 2;
/// Interval of progress lines.
const SEEDS_BETWEEN_LINES: u64 = 500;
/// Maximum real time of a run. Long, because other tests may leave it little of the processor.
const RUN_MAX: Duration = Duration::from_secs(1_800);
/// Shorter traces would be equal for lack of events.
const TRACE_LINES_MIN: u64 = 100;

thread_local! {
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// From now on, panics of this thread are recorded for [`panics`] instead of printed.
pub fn record_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| match IS_SIMULATED.get() {
            true => PANICS.with_borrow_mut(|panics| panics.push(panic.to_string())),
            false => print(panic),
        }));
    });
    IS_SIMULATED.set(true);
}

/// The panics of this thread since the last call.
pub fn panics() -> Vec<String> {
    PANICS.take()
}

/// The sum of all runs.
#[derive(Default)]
pub struct Total {
    pub passed: u64,
    pub failed: u64,
    acknowledged: u64,
    transfers: u64,
    terms: usize,
    entries: usize,
    states_compared: u64,
    splits: u64,
    snapshots: u64,
    moves: u64,
    merges: usize,
    /// The longest time that a shard was frozen, with the seed.
    frozen_max: (Duration, u64),
    crashes: u64,
    copies: u64,
    operators: usize,
    read_replicas: usize,
    /// All recoveries, their interruptions, and the recoveries with keys that had no replica.
    recoveries: [u64; 3],
    virtual_time: Duration,
    /// [`Outcome::trace`] of each seed.
    traces: BTreeMap<u64, (u64, u32)>,
}

impl Total {
    fn add(&mut self, seed: u64, outcome: &Outcome) {
        match outcome.violations.is_empty() {
            true => self.passed += 1,
            false => self.failed += 1,
        }
        self.acknowledged += outcome.acknowledged;
        self.transfers += outcome.transfers;
        self.terms += outcome.statistics.terms;
        self.entries += outcome.statistics.entries;
        self.states_compared += outcome.statistics.states_compared;
        self.snapshots += outcome.statistics.snapshots;
        self.splits += outcome.statistics.splits;
        self.moves += outcome.statistics.moves;
        self.merges += outcome.statistics.merges;
        self.frozen_max = self.frozen_max.max((outcome.statistics.frozen_max, seed));
        self.crashes += outcome.statistics.crashes;
        self.copies += outcome.statistics.copies;
        self.operators += outcome.statistics.operators;
        self.read_replicas += outcome.statistics.read_replicas;
        self.recoveries[0] += outcome.statistics.recoveries;
        self.recoveries[1] += outcome.statistics.interrupted_recoveries;
        self.recoveries[2] += outcome.statistics.lost_ranges;
        self.virtual_time += outcome.lasted;
        self.traces.insert(seed, outcome.trace);
    }
}

/// With this number of seeds, every event must happen at least once.
const SEEDS_WITH_ALL: u64 = 100;
/// The same for the mixed workload. `tests/all` runs at least that many at once.
const MIXED_SEEDS_WITH_ALL: u64 = 26;

impl Total {
    /// Events that never happened.
    pub fn missing(&self) -> Vec<&'static str> {
        let counts = [
            ("a transfer between shards", self.transfers),
            ("a crash", self.crashes),
            ("a copy at one timestamp, or a recovery", self.copies + self.recoveries[0]),
            ("a split", self.splits),
            ("a move", self.moves),
            ("a merge", self.merges as u64),
            ("an operator of placement", self.operators as u64),
            ("a read replica", self.read_replicas as u64),
            ("a snapshot", self.snapshots),
            ("a comparison of two states", self.states_compared),
        ];
        counts.into_iter().filter(|(_, count)| *count == 0).map(|(what, _)| what).collect()
    }

    /// Whether there were so many runs that no event may be missing.
    pub fn must_have_all_events(&self) -> bool {
        let mixed = self.traces.range(..FIRST_OF_BANK).count() as u64;
        // Runs that check only progress make no copies, and have no read replicas.
        let with_all_events = self.traces.range(..FIRST_OF_LIVENESS).count() as u64;
        mixed >= MIXED_SEEDS_WITH_ALL || with_all_events >= SEEDS_WITH_ALL
    }

    /// Runs the first seed again, in another thread, and compares all events.
    pub fn is_deterministic(&self) -> bool {
        let (&seed, &first) = self.traces.first_key_value().expect("a seed has run");
        let second = run(seed, 1).traces[&seed];

        let is_same = first == second && first.0 >= TRACE_LINES_MIN;
        if !is_same {
            println!(
                "seed {seed}: not deterministic: traces {first:?} and {second:?}; compare two outputs of"
            );
            println!("  cargo test --test simulation -- --seed {seed} --trace");
        }
        is_same
    }
}

impl fmt::Display for Total {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} seeds, {} s of virtual time: {} writes acknowledged, {} transfers between shards, {} terms led, {} committed entries seen, \
             {} states compared, {} crashes, {} splits, {} merges (shards frozen for at most {} ms, in seed {}), {} moves, {} copies at one timestamp, {} operators of placement, {} read replicas, {} snapshots",
            self.passed + self.failed,
            self.virtual_time.as_secs(),
            self.acknowledged,
            self.transfers,
            self.terms,
            self.entries,
            self.states_compared,
            self.crashes,
            self.splits,
            self.merges,
            self.frozen_max.0.as_millis(),
            self.frozen_max.1,
            self.moves,
            self.copies,
            self.operators,
            self.read_replicas,
            self.snapshots
        )?;
        match self.recoveries {
            [0, ..] => Ok(()),
            [all, interruptions, lost] => {
                write!(f, ", {all} recoveries ({interruptions} interruptions, {lost} with lost keys)")
            }
        }
    }
}

/// Runs `count` seeds starting with `first`.
pub fn run(first: u64, count: u64) -> Total {
    let next = Mutex::new(first..first + count);
    let (done, outcomes) = mpsc::channel();
    let mut total = Total::default();
    std::thread::scope(|threads| {
        for _ in 0..THREADS {
            let (next, done) = (&next, done.clone());
            threads.spawn(move || {
                while let Some(seed) = take(next) {
                    let _ = done.send((seed, None));
                    let outcome = run::run(seed, &Plan::of(seed), false);
                    let _ = done.send((seed, Some(outcome)));
                }
            });
        }
        drop(done);
        collect(&outcomes, &mut total);
    });
    total
}

/// Runs `count` seeds starting with `first`, and returns how many of them have a violation or a panic.
pub fn count_failures(first: u64, count: u64) -> usize {
    let next = Mutex::new(first..first + count);
    let passes = |seed: u64| {
        let outcome = panic::catch_unwind(|| run::passes(seed));
        panics().is_empty() && outcome.unwrap_or(false)
    };
    let count = || std::iter::from_fn(|| take(&next)).filter(|seed| !passes(*seed)).count();
    std::thread::scope(|threads| {
        let counting = [(); THREADS].map(|()| threads.spawn(count));
        counting.into_iter().map(|thread| thread.join().expect("panics are caught")).sum()
    })
}

fn take(next: &Mutex<std::ops::Range<u64>>) -> Option<u64> {
    next.lock().expect("nothing panics under this lock").next()
}

fn collect(outcomes: &mpsc::Receiver<(u64, Option<Outcome>)>, total: &mut Total) {
    let mut unfinished = BTreeSet::new();
    while let ControlFlow::Continue(()) = collect_one(outcomes, &mut unfinished, total) {}
}

fn collect_one(
    outcomes: &mpsc::Receiver<(u64, Option<Outcome>)>,
    unfinished: &mut BTreeSet<u64>,
    total: &mut Total,
) -> ControlFlow<()> {
    match outcomes.recv_timeout(RUN_MAX) {
        Ok((seed, None)) => {
            unfinished.insert(seed);
        }
        Ok((seed, Some(outcome))) => {
            unfinished.remove(&seed);
            total.add(seed, &outcome);
            if (total.passed + total.failed).is_multiple_of(SEEDS_BETWEEN_LINES) {
                eprintln!("{total}");
            }
            if !outcome.violations.is_empty() {
                println!("{}", report(seed, &outcome));
                println!("  cargo test --test simulation -- --seed {seed}");
            }
        }
        Err(RecvTimeoutError::Disconnected) => return ControlFlow::Break(()),
        Err(RecvTimeoutError::Timeout) => {
            // Not `println!`: a test runner would keep it until the end.
            let what = format!("no run has ended within {RUN_MAX:?}; unfinished seeds: {unfinished:?}\n");
            let _ = std::io::stderr().write_all(what.as_bytes());
            std::process::exit(1);
        }
    }
    ControlFlow::Continue(())
}

/// One run in a line, and its violations.
pub fn report(seed: u64, outcome: &Outcome) -> String {
    let mut report = format!(
        "seed {seed}: {} writes acknowledged, {} transfers, {} shards, {} merges that froze shards for at most {:?}, groups without a leader for at most {:?}, {:?}, trace of {} lines {:08x}",
        outcome.acknowledged,
        outcome.transfers,
        outcome.shards,
        outcome.statistics.merges,
        outcome.statistics.frozen_max,
        outcome.statistics.leaderless_max,
        outcome.lasted,
        outcome.trace.0,
        outcome.trace.1
    );
    for violation in &outcome.violations {
        report.push_str("\n  ");
        report.push_str(violation);
    }
    report
}
