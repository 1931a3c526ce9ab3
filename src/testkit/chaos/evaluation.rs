//! The findings of a chaos run and their evaluation. Pure.

use std::time::Duration;

use quorate_base::types::request::WriteAnswer;

use crate::chaos::gaps;
use crate::chaos::gaps::{Effect, InjectedFault, KindSummary, Writes};
use crate::mix::layout::Layout;
use crate::mix::lost;
use crate::mix::lost::Lost;
use crate::observed::{Answer, Asked, Moment, Observed};

/// With fewer acknowledged writes, a run has no result.
const WRITES_MIN: usize = 100;
/// With fewer acknowledged writes per second, a run has no result.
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
    /// It is not. Contains the smallest set of requests that shows this, as lines of text.
    Violated(Vec<String>),
    /// This could not be determined, with the reason.
    Undecided(String),
}

/// The result of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunOutcome {
    /// No violation was found.
    Consistent,
    /// At least one guarantee was violated.
    Inconsistent,
    /// No violation was found, but the run tested too little.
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

/// The result of a run with its reasons.
#[derive(Debug, Clone)]
pub struct Evaluation {
    /// The result.
    pub outcome: RunOutcome,
    /// The reasons for the result. Empty if it is good.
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
    let outcome = match (violated_guarantees.is_empty(), missing_evidence.is_empty()) {
        (false, _) => RunOutcome::Inconsistent,
        (true, false) => RunOutcome::Inconclusive,
        (true, true) => RunOutcome::Consistent,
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

fn violated_guarantees(findings: &Findings, linearizability: &Linearizability, lost: &Lost) -> Vec<String> {
    let mut violated_guarantees = Vec::new();
    if let Linearizability::Violated(_) = linearizability {
        violated_guarantees.push("the responses are not linearizable".to_owned());
    }
    if lost.writes > 0 {
        violated_guarantees.push(format!("{} acknowledged writes are lost", lost.writes));
    }
    violated_guarantees.extend(findings.violations.iter().cloned());
    let unread = findings.finals.iter().filter(|read| !matches!(read.answer, Answer::Found(..))).count();
    if unread > 0 {
        violated_guarantees.push(format!("{unread} keys could not be read at the end"));
    }
    violated_guarantees
}

/// The reasons why the run has no result although no violation was found.
fn missing_evidence(findings: &Findings, linearizability: &Linearizability, counts: &Counts) -> Vec<String> {
    let mut missing_evidence = Vec::new();
    if let Linearizability::Undecided(why) = linearizability {
        missing_evidence.push(format!("it is unknown whether the responses are linearizable: {why}"));
    }
    if findings.faults.is_empty() {
        missing_evidence.push("no fault was injected".to_owned());
    }
    let seconds = findings.ended.0 as f64 / 1_000_000.0;
    let rate = counts.acknowledged as f64 / seconds.max(0.001);
    if counts.acknowledged < WRITES_MIN || rate < WRITES_PER_SECOND_MIN {
        let count = counts.acknowledged;
        missing_evidence
            .push(format!("{count} acknowledged writes in {seconds:.0} s are too few for a result"));
    }
    if counts.reads == 0 {
        missing_evidence.push("no read succeeded".to_owned());
    }
    missing_evidence
}

impl Counts {
    /// Counts the requests of a history.
    pub fn of(history: &[Observed]) -> Counts {
        let mut counts = Counts::default();
        for observed in history {
            counts.requests += 1;
            let is_write = matches!(observed.asked, Asked::Write(_));
            let counted = match &observed.answer {
                Answer::Found(..) | Answer::Scanned { .. } => &mut counts.reads,
                Answer::Wrote(WriteAnswer::Done { .. }, _) => &mut counts.acknowledged,
                Answer::Wrote(..) => &mut counts.conditions_failed,
                Answer::Unknown if is_write => &mut counts.unknown,
                Answer::Unknown => &mut counts.reads_failed,
                Answer::Refused if is_write => &mut counts.refused,
                Answer::Refused => &mut counts.reads_failed,
            };
            *counted += 1;
        }
        counts
    }
}

impl RunOutcome {
    /// The result as a sentence.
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
        let violated_guarantees = Linearizability::Violated(vec!["c1 read the past".to_owned()]);
        assert_eq!(evaluate(&findings, violated_guarantees).outcome, RunOutcome::Inconsistent);
        let mut ended = findings.clone();
        ended.violations.push("n2 ended unexpectedly".to_owned());
        assert_eq!(evaluate(&ended, Linearizability::Linearizable).outcome, RunOutcome::Inconsistent);
        let mut unread = findings;
        unread.finals[0].answer = Answer::Unknown;
        assert_eq!(evaluate(&unread, Linearizability::Linearizable).outcome, RunOutcome::Inconsistent);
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
