//! Stops nodes at every step of an operation.

use super::cluster::{EVERYTHING, NODES, SHARD, TestCluster, eventually};
use crate::simulation::fault::Crash;
use crate::simulation::run::in_virtual_time;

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

/// Runs a test in simulated time. All runs are equal up to their first crash.
pub fn run_test<T>(story: impl Future<Output = T>) -> T {
    in_virtual_time(1, story)
}

/// The kinds of crashes at a step. Half of the nodes restart immediately, half later.
fn kinds(step: u64) -> [(Crash, Back); 4] {
    let crashes = [
        Crash::Kill { kept: EVERYTHING },
        Crash::Kill { kept: 0 },
        Crash::PowerCut { seed: step, kept: 0 },
        Crash::PowerCut { seed: step + 1_000, kept: EVERYTHING },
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

/// Counts the steps of an operation, then runs test cases for all of them. The last printed case is the one that has failed.
pub fn crash_at_every_step<T: CrashScenario>() {
    let steps = run_test(run::<T>(None)).steps;
    for case in cases(steps) {
        println!("{case:?}");
        let is_after_last = case.step == steps[usize::from(case.victim == Victim::Follower)];
        assert!(run_test(run::<T>(Some(case))).reached || is_after_last, "the step was not reached");
    }
}
