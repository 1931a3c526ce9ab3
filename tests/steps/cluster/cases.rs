//! Stops nodes at every step of an operation.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, PoisonError};

use quorate::env::tasks::panic_message;
use tokio::time::Instant;

use crate::cluster::{Crash, Kept, NODES, SHARD, TestCluster, eventually};

/// Number of concurrent test cases.
const SIDE_BY_SIDE: usize = 6;
/// Number of failures that are printed.
const SHOWN_MAX: usize = 5;

/// The nodes that are stopped at the step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// The leader of the shard at the start.
    Leader,
    /// A follower.
    Follower,
    /// All nodes, when the leader reaches the step.
    All,
}

/// When the stopped nodes restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Back {
    /// Before the others notice the failure.
    AtOnce,
    /// After the others have continued.
    Late,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    victim: Victim,
    step: u64,
    crash: Crash,
    back: Back,
}

/// The result of a test case.
struct Ran {
    /// Whether a node was stopped at the step.
    reached: bool,
    /// Number of steps of each node, starting with the leader.
    steps: [u64; 3],
}

/// Runs a test on this thread. The nodes have their own threads.
pub fn run_test<T>(story: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.enable_all().build().unwrap();
    runtime.block_on(story)
}

/// The kinds of crashes at a step. Half of the nodes restart immediately, half later.
fn kinds(step: u64) -> [(Crash, Back); 4] {
    let crashes = [
        Crash::Kill { kept: Kept::Everything },
        Crash::Kill { kept: Kept::Nothing },
        Crash::PowerCut { seed: step, kept: Kept::Nothing },
        Crash::PowerCut { seed: step + 1_000, kept: Kept::Everything },
    ];
    let mut count = step;
    crashes.map(|crash| {
        count += 1;
        let backs = [Back::AtOnce, Back::Late];
        (crash, backs[(count % 2) as usize])
    })
}

/// For every step of the leader and of a follower, two of the four kinds of crashes in turn. Also a power
/// failure of all nodes at every step of the leader.
fn cases(steps: [u64; 3]) -> Vec<Case> {
    let mut cases = Vec::new();
    for (victim, count) in [(Victim::Leader, steps[0]), (Victim::Follower, steps[1])] {
        for step in 0..=count {
            let kinds = kinds(step).into_iter().skip((step / 2 % 2) as usize);
            cases.extend(kinds.step_by(2).map(|(crash, back)| Case { victim, step, crash, back }));
        }
    }
    cases.extend((0..=steps[0]).map(|step| Case {
        victim: Victim::All,
        step,
        crash: kinds(step)[2].0,
        back: Back::AtOnce,
    }));
    cases
}

/// An operation of three nodes that is interrupted by a crash at each of its steps.
pub trait CrashScenario: Sized {
    /// Creates a cluster that is ready for the operation.
    async fn prepare() -> Self;

    /// The cluster.
    fn cluster(&mut self) -> &mut TestCluster;

    /// Executes the operation and completes all related work.
    async fn execute(&mut self);

    /// Checks that the running nodes serve all keys.
    async fn check_availability(&mut self);

    /// Checks the state after the operation with all nodes running.
    async fn check(&mut self);

    /// The leader of the first shard.
    async fn leader(&mut self) -> usize {
        let cluster = self.cluster();
        eventually("a leader", async || cluster.leader(SHARD)).await
    }
}

/// Runs one test case. Without a case, it only counts the steps.
async fn run<T: CrashScenario>(case: Option<Case>) -> Ran {
    let mut scenario = T::prepare().await;
    let leader = scenario.leader().await;
    let order = [0, 1, 2].map(|index| (leader + index) % NODES.len());
    let (at, victims) = match case.map(|case| case.victim) {
        Some(Victim::Leader) => (order[0], vec![order[0]]),
        Some(Victim::Follower) => (order[1], vec![order[1]]),
        Some(Victim::All) => (order[0], NODES.into()),
        None => (order[0], Vec::new()),
    };
    for node in NODES {
        let last = case.filter(|_| node == at).map(|case| case.step);
        scenario.cluster().steps(node).count_until(last);
    }
    let ended = scenario.cluster().steps(at).ended();
    tokio::select! {
        biased;
        () = ended.cancelled() => {}
        () = scenario.execute() => {}
    }
    let reached = ended.is_cancelled();
    let steps = order.map(|node| scenario.cluster().steps(node).done());
    if let Some(case) = case {
        scenario.cluster().crash(&victims, case.crash);
        if case.back == Back::Late {
            scenario.check_availability().await;
        }
        for node in victims {
            scenario.cluster().open(node).await;
        }
    }
    scenario.check().await;
    Ran { reached, steps }
}

/// Runs all cases concurrently. Returns the number of cases that reached their step, and the failures.
fn run_all<T: CrashScenario>(cases: &[Case]) -> (usize, Vec<String>) {
    let (rest, done) = (Mutex::new(cases.iter()), Mutex::new((0, Vec::new())));
    std::thread::scope(|scope| {
        for _ in 0..SIDE_BY_SIDE {
            scope.spawn(|| {
                loop {
                    let Some(case) = rest.lock().unwrap().next() else {
                        return;
                    };
                    let ran = catch_unwind(AssertUnwindSafe(|| run_test(run::<T>(Some(*case)))));
                    let mut done = done.lock().unwrap();
                    match ran {
                        Ok(ran) => done.0 += usize::from(ran.reached),
                        Err(panic) => done.1.push(format!("{case:?}: {}", panic_message(&*panic))),
                    }
                }
            });
        }
    });
    done.into_inner().unwrap()
}

/// Counts the steps of an operation, then runs test cases for all of them. Fails if any case fails.
pub fn crash_at_every_step<T: CrashScenario>(what: &str) {
    // Only one operation at a time, so that the nodes have enough CPU time.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let began = Instant::now();
    // The number of steps varies with the batching of writes and with elections, so the median is used.
    let counted = [(); 3].map(|()| run_test(run::<T>(None)).steps);
    let steps = [0, 1, 2].map(|index| {
        let mut steps = counted.map(|steps| steps[index]);
        steps.sort_unstable();
        steps[1]
    });
    let cases = cases(steps);
    let (reached, failed) = run_all::<T>(&cases);
    println!(
        "{what}: {steps:?} steps on leader and followers, {} cases, {reached} reached their step, {} failed, {} s",
        cases.len(),
        failed.len(),
        began.elapsed().as_secs()
    );
    let shown = failed.iter().take(SHOWN_MAX).cloned().collect::<Vec<_>>();
    assert!(failed.is_empty(), "{}", shown.join("\n"));
    // If most crashes came after the last step, the test would prove little.
    assert!(reached * 4 >= cases.len() * 3, "too few cases reached their step");
}
