//! Decides the verdict of a chaos run from the findings of `driver.rs` and the result of `check.rs`. Pure.
//!
//! The first rule that applies gives the verdict:
//!
//! 1. **Inconsistent** (`violated_guarantees`): the history is not linearizable, an acknowledged write is lost, the
//!    driver recorded a violation, or a key could not be read at the end. So a crashed node or a cluster that does
//!    not recover gets this verdict even if all responses were correct.
//! 2. **Inconclusive** (`missing_evidence`): the run failed, the checker could not decide, no fault was injected, too few
//!    writes were acknowledged, or no read succeeded.
//! 3. **Consistent** otherwise.
//!
//! Periods without writes, failed splits and moves, skipped faults, late timers and an early stop are only reported.
//! Next, `report/mod.rs` shows the verdict, and `src/cli/chaos/mod.rs` turns it into the exit code.

use std::time::Duration;

use quorate_base::types::request::WriteAnswer;

use crate::chaos::gaps;
use crate::chaos::gaps::{Effect, InjectedFault, KindSummary, Writes};
use crate::mix::layout::Layout;
use crate::mix::lost;
use crate::mix::lost::Lost;
use crate::observed::{Answer, Asked, Moment, Observed};

/// With fewer acknowledged writes, a run is inconclusive.
const WRITES_MIN: usize = 100;
/// With fewer acknowledged writes per second, a run is inconclusive.
const WRITES_PER_SECOND_MIN: f64 = 5.0;

/// A change of a shard's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderChange {
    /// When the change was observed.
    pub at: Moment,
    pub shard: String,
    /// The new leader. `None`: no leader was known.
    pub node: Option<usize>,
}

/// A split or move that the run requested, with its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecutedChange {
    /// When it was requested.
    pub at: Moment,
    /// The request, as text.
    pub what: String,
    /// Why it failed. `None`: it succeeded.
    pub refused: Option<String>,
}

/// Everything that was observed in a run.
#[derive(Debug, Clone)]
pub struct Findings {
    /// The seed of the schedule.
    pub seed: u64,
    /// The names of the nodes.
    pub nodes: Vec<String>,
    /// The planned duration of the fault phase.
    pub duration: Duration,
    /// The prefix of all keys.
    pub prefix: String,
    /// The requests of the clients, by start time.
    pub history: Vec<Observed>,
    /// The reads after the cluster had recovered.
    pub finals: Vec<Observed>,
    /// The faults, by start time.
    pub faults: Vec<InjectedFault>,
    /// The requested splits and moves, by time.
    pub changes: Vec<ExecutedChange>,
    /// The changes of leaders, by time.
    pub leaders: Vec<LeaderChange>,
    /// When the last fault had ended.
    pub healed: Moment,
    /// When the clients were stopped.
    pub ended: Moment,
    /// Violations besides those that clients observed, each as a sentence: nodes that ended unexpectedly, and
    /// replicas that did not recover or differ.
    pub violations: Vec<String>,
    /// Why the run ended early: a fault could not be injected or ended. The nodes are not to blame for that.
    pub failure: Option<String>,
    /// Whether a user stopped the run early.
    pub interrupted: bool,
    /// The longest delay of a timer of the run itself. On an overloaded machine, nodes may consider each
    /// other failed.
    pub late: Duration,
    /// Planned faults that were left out, because the earlier ones and the recovery from them took all the time.
    pub skipped_faults: usize,
}

/// Whether the history is linearizable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Linearizability {
    Linearizable,
    /// Contains the contradictory answers and up to three small sets of requests without an order, as lines of text.
    Violated(Vec<String>),
    /// The checker could not decide. Contains the reason.
    Undecided(String),
}

/// The verdict of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunOutcome {
    /// No violation was found.
    Consistent,
    /// At least one guarantee was violated.
    Inconsistent,
    /// No violation was found, but the run tested too little or the checker could not decide.
    Inconclusive,
}

/// Numbers of requests by result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    pub requests: usize,
    /// Reads and scans with an answer.
    pub reads: usize,
    /// Acknowledged writes.
    pub acknowledged: usize,
    /// Writes whose condition failed.
    pub conditions_failed: usize,
    /// Writes with an unknown outcome.
    pub unknown: usize,
    /// Rejected writes.
    pub refused: usize,
    /// Reads without an answer.
    pub reads_failed: usize,
}

/// The verdict of a run with its reasons and measurements.
#[derive(Debug, Clone)]
pub struct Evaluation {
    /// The verdict.
    pub outcome: RunOutcome,
    /// The violated guarantees, then the missing evidence. Empty if the run is consistent.
    pub reasons: Vec<String>,
    /// Whether the history is linearizable.
    pub linearizability: Linearizability,
    /// Acknowledged writes that are missing.
    pub lost: Lost,
    /// Numbers of requests by result.
    pub counts: Counts,
    /// The effect of each fault.
    pub effects: Vec<Effect>,
    /// The effects by kind of fault.
    pub kinds: Vec<KindSummary>,
}

/// Evaluates a run, given the result of the linearizability checker.
pub fn evaluate(findings: &Findings, linearizability: Linearizability) -> Evaluation {
    let counts = Counts::of(&findings.history);
    let layout = Layout::new(&findings.prefix);
    let lost = lost::lost(&findings.history, &findings.finals, &layout);

    let writes = Writes::of(&findings.history);
    let effects = gaps::effects(&findings.faults, &writes, findings.ended);
    let kinds = gaps::by_kind(&findings.faults, &effects);

    let violated_guarantees = violated_guarantees(findings, &linearizability, &lost);
    let missing_evidence = missing_evidence(findings, &linearizability, &counts);
    let outcome = if !violated_guarantees.is_empty() {
        RunOutcome::Inconsistent
    } else if !missing_evidence.is_empty() {
        RunOutcome::Inconclusive
    } else {
        RunOutcome::Consistent
    };

    Evaluation {
        outcome,
        reasons: violated_guarantees.into_iter().chain(missing_evidence).collect(),
        linearizability,
        lost,
        counts,
        effects,
        kinds,
    }
}

/// The reasons to call the run inconsistent.
fn violated_guarantees(findings: &Findings, linearizability: &Linearizability, lost: &Lost) -> Vec<String> {
    let mut reasons = Vec::new();
    if let Linearizability::Violated(_) = linearizability {
        reasons.push("the responses are not linearizable".to_owned());
    }
    if lost.writes > 0 {
        reasons.push(format!("{} acknowledged writes are lost", lost.writes));
    }
    reasons.extend(findings.violations.iter().cloned());

    let unreadable = findings.finals.iter().filter(|read| !matches!(read.answer, Answer::Found(..))).count();
    if unreadable > 0 {
        reasons.push(format!("{unreadable} keys could not be read at the end"));
    }
    reasons
}

/// The reasons to call the run inconclusive, unless it violated a guarantee.
fn missing_evidence(findings: &Findings, linearizability: &Linearizability, counts: &Counts) -> Vec<String> {
    let mut reasons = Vec::new();
    if let Some(failure) = &findings.failure {
        reasons.push(format!("the run failed: {failure}"));
    }
    if let Linearizability::Undecided(why) = linearizability {
        reasons.push(format!("it is unknown whether the responses are linearizable: {why}"));
    }
    if findings.faults.is_empty() {
        reasons.push("no fault was injected".to_owned());
    }

    let seconds = findings.ended.0 as f64 / 1_000_000.0;
    let writes_per_second = counts.acknowledged as f64 / seconds.max(0.001);
    if counts.acknowledged < WRITES_MIN || writes_per_second < WRITES_PER_SECOND_MIN {
        let count = counts.acknowledged;
        reasons.push(format!("{count} acknowledged writes in {seconds:.0} s are too few for a result"));
    }
    if counts.reads == 0 {
        reasons.push("no read succeeded".to_owned());
    }
    reasons
}

impl Counts {
    /// Counts the requests of a history.
    pub fn of(history: &[Observed]) -> Counts {
        let mut counts = Counts::default();
        for observed in history {
            counts.requests += 1;

            let is_write = matches!(observed.asked, Asked::Write(_));
            let counter = match &observed.answer {
                Answer::Found(..) | Answer::Scanned { .. } => &mut counts.reads,
                Answer::Wrote(WriteAnswer::Done { .. }, _) => &mut counts.acknowledged,
                Answer::Wrote(..) => &mut counts.conditions_failed,
                Answer::Unknown if is_write => &mut counts.unknown,
                Answer::Unknown => &mut counts.reads_failed,
                Answer::Refused if is_write => &mut counts.refused,
                Answer::Refused => &mut counts.reads_failed,
            };
            *counter += 1;
        }
        counts
    }
}

impl RunOutcome {
    /// The verdict as a sentence, for the terminal and the report.
    pub fn sentence(self) -> &'static str {
        match self {
            RunOutcome::Consistent => "Linearizable, and no acknowledged write is lost",
            RunOutcome::Inconsistent => "The cluster violated a guarantee",
            RunOutcome::Inconclusive => "No result: the run tested too little",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::sample::findings;
    use crate::mix::model::StoreFault;

    #[tokio::test(start_paused = true)]
    async fn a_run_on_a_correct_store_is_consistent() {
        let evaluation = evaluate(&findings(StoreFault::None, 1).await, Linearizability::Linearizable);
        assert_eq!(evaluation.reasons, Vec::<String>::new());
        assert_eq!(evaluation.outcome, RunOutcome::Consistent);
        assert_eq!((evaluation.lost.writes, evaluation.kinds.len()), (0, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn each_violated_guarantee_makes_the_run_inconsistent() {
        let findings = findings(StoreFault::None, 1).await;
        let violated = Linearizability::Violated(vec!["c1 read the past".to_owned()]);
        assert_eq!(evaluate(&findings, violated).outcome, RunOutcome::Inconsistent);
        let mut ended = findings.clone();
        ended.violations.push("n2 ended unexpectedly".to_owned());
        assert_eq!(evaluate(&ended, Linearizability::Linearizable).outcome, RunOutcome::Inconsistent);
        let mut unreadable = findings;
        unreadable.finals[0].answer = Answer::Unknown;
        assert_eq!(evaluate(&unreadable, Linearizability::Linearizable).outcome, RunOutcome::Inconsistent);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_run_is_inconclusive_unless_it_has_found_a_violation() {
        let mut failed = findings(StoreFault::None, 1).await;
        failed.failure = Some("docker has ended".to_owned());
        let evaluation = evaluate(&failed, Linearizability::Linearizable);
        assert_eq!(evaluation.outcome, RunOutcome::Inconclusive);
        assert_eq!(evaluation.reasons, ["the run failed: docker has ended"]);

        failed.violations.push("n2 ended unexpectedly".to_owned());
        assert_eq!(evaluate(&failed, Linearizability::Linearizable).outcome, RunOutcome::Inconsistent);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_write_makes_the_run_inconsistent_even_if_it_is_linearizable() {
        let findings = findings(StoreFault::LosesWrites, 3).await;
        let evaluation = evaluate(&findings, Linearizability::Linearizable);
        assert_eq!(evaluation.outcome, RunOutcome::Inconsistent);
        assert!(evaluation.reasons[0].contains("acknowledged writes are lost"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_with_too_few_requests_is_inconclusive() {
        let findings = findings(StoreFault::None, 1).await;
        let mut few = findings.clone();
        few.history.truncate(100);
        let evaluation = evaluate(&few, Linearizability::Linearizable);
        // The final reads then return values that no known write explains.
        assert_eq!(evaluation.outcome, RunOutcome::Inconsistent);
        few.finals.clear();
        let evaluation = evaluate(&few, Linearizability::Linearizable);
        assert_eq!(evaluation.outcome, RunOutcome::Inconclusive);
        assert!(evaluation.reasons[0].contains("too few"), "{:?}", evaluation.reasons);
        let mut calm = findings.clone();
        calm.faults.clear();
        assert_eq!(evaluate(&calm, Linearizability::Linearizable).outcome, RunOutcome::Inconclusive);
        let open = Linearizability::Undecided("it took too long".to_owned());
        assert_eq!(evaluate(&findings, open).outcome, RunOutcome::Inconclusive);
    }
}
