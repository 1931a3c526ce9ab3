//! Writes and changes that wait for the proposer: their sizes, how long they may wait, and the answers to their callers.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::Instant;

use quorate_api::error::{Effect, Error, Result};
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::ProposalOutcome;
use quorate_base::types::request::{Write, WriteKind, WriteOutcome};
use quorate_base::types::shard::Epoch;
use quorate_base::types::transaction::{Commit, Prepare, Step, StepOutcome};
use quorate_base::types::{RequestId, Timestamp};
use quorate_storage::shard::command::{Answer, Body};

use crate::node::replicas::batcher::{ENTRY_BYTES_MAX, Item, LargeItem, StepItem};

/// Bytes counted for each operation or condition besides its key and value, for its cost in the log and when
/// applied.
const ITEM_BYTES: usize = 64;
/// A write or step of at least this size is refused if it waits too long for its entry.
const LARGE_WRITE_BYTES: usize = 16 * 1024;
/// Longer than a full queue takes to drain, so small writes cannot starve a large one with a short time limit.
const LARGE_WRITE_WAIT_MIN: Duration = Duration::from_secs(4);

/// A write that waits for its outcome.
pub struct PendingWrite {
    pub write: Write,
    /// The bounds epoch for which the caller has found all keys in the shard.
    pub bounds: Option<u64>,
    /// If the write still waits for its entry at this time, it is rejected as Overloaded.
    pub too_late: Option<Instant>,
    /// Receives the outcome.
    pub outcome: oneshot::Sender<Result<WriteOutcome>>,
}

impl PendingWrite {
    pub(super) fn answer(self, outcome: Result<WriteOutcome>) {
        // A caller that has given up retries with the same request id.
        let _ = self.outcome.send(outcome);
    }
}

impl Item for PendingWrite {
    fn bytes(&self) -> usize {
        match &self.write.kind {
            WriteKind::Keys { conditions, operations } => {
                self.write.bytes() + ITEM_BYTES * (conditions.len() + operations.len())
            }
            // As much work as a full entry, so it gets its own entry.
            WriteKind::Range { .. } | WriteKind::WithRanges { .. } => ENTRY_BYTES_MAX,
        }
    }
}

/// A change of the shard, such as a split or a step of a merge, that waits for its outcome.
pub struct PendingChange {
    /// The shard's epoch when the change was planned.
    pub planned: Epoch,
    /// The change.
    pub body: Body,
    /// Lets the shard's history begin at this timestamp, unless it is `ZERO`.
    pub ceiling: Timestamp,
    /// Set if the change is a large step.
    pub large: Option<LargeStep>,
    /// Receives the outcome.
    pub outcome: oneshot::Sender<Result<Answer>>,
}

impl PendingChange {
    /// Whether this is a large step that has waited too long, or whose caller has given up.
    pub(super) fn is_late(&self, now: Instant) -> bool {
        self.large.is_some_and(|large| self.outcome.is_closed() || large.too_late <= now)
    }

    /// The id of the write that this change would decide.
    pub(super) fn decided_request(&self) -> Option<RequestId> {
        let Body::Steps(steps) = &self.body else { return None };
        let [Step::Commit(commit)] = &steps[..] else { return None };
        Some(commit.request)
    }

    pub(super) fn refuse(self, error: Error) {
        let _ = self.outcome.send(Err(error));
    }

    /// Answers a commit that is not proposed.
    pub(super) fn decline(self, outcome: WriteOutcome) {
        let _ =
            self.outcome.send(Ok(Answer::Steps(vec![StepOutcome::Decided { outcome, committed: false }])));
    }
}

impl Item for PendingChange {
    fn bytes(&self) -> usize {
        let Body::Steps(steps) = &self.body else { return 0 };
        steps.iter().map(|step| ITEM_BYTES + step.bytes()).sum()
    }
}

impl StepItem for PendingChange {
    fn large(&self) -> Option<LargeItem> {
        self.large.map(|large| LargeItem { request: large.request, bytes: large.bytes })
    }

    fn only_forgets(&self) -> bool {
        let Body::Steps(steps) = &self.body else { return false };
        steps.iter().all(|step| matches!(step, Step::Forget(_)))
    }
}

/// A step of a write to several shards that may have to wait long for its entry.
#[derive(Clone, Copy)]
pub struct LargeStep {
    request: RequestId,
    bytes: usize,
    /// If the step still waits at this time, it is rejected as Overloaded.
    too_late: Instant,
}

impl LargeStep {
    /// `None` for a small step. The caller waits until `until`, and a third of that time is left for the entry.
    pub(super) fn of(step: &Step, until: Instant) -> Option<LargeStep> {
        let request = match step {
            Step::Prepare(Prepare { request, .. })
            | Step::PrepareKeepingHistory(Prepare { request, .. })
            | Step::Commit(Commit { request, .. }) => *request,
            Step::Protect(_) | Step::Finish(_) | Step::Forget(_) => return None,
        };

        let bytes = step.bytes() + ITEM_BYTES * step.operations().len();
        let now = Instant::now();
        let too_late = now + until.saturating_duration_since(now) / 3 * 2;
        if bytes >= LARGE_WRITE_BYTES { Some(LargeStep { request, bytes, too_late }) } else { None }
    }
}

/// The caller of a write that was proposed.
pub(super) struct WriteCaller {
    pub(super) request: RequestId,
    pub(super) outcome: oneshot::Sender<Result<WriteOutcome>>,
}

/// The caller of consecutive steps in an entry that was proposed.
pub(super) struct StepCaller {
    pub(super) step_count: usize,
    pub(super) outcome: oneshot::Sender<Result<Answer>>,
}

/// The error for a write that finds too many others before it.
pub(super) fn writes_overloaded() -> Error {
    Error::Overloaded {
        queue: "the shard's queue of writes".to_string(),
        retry_after: Duration::from_millis(100),
    }
}

pub fn is_large(write: &Write) -> bool {
    write.bytes() + ITEM_BYTES * write.operations().len() >= LARGE_WRITE_BYTES
}

/// When a large write that still waits for its entry is refused, if its caller waits until `until`. `None` for a small write.
///
/// A few hundred large writes are more work than a shard does within their time limit. A refusal tells the caller that
/// the write had no effect, while a timeout would leave the outcome unknown.
pub(super) fn too_late(write: &Write, until: Instant) -> Option<Instant> {
    if !is_large(write) {
        return None;
    }

    let now = Instant::now();
    let time_left = until.saturating_duration_since(now);
    Some(now + (time_left / 2).max(LARGE_WRITE_WAIT_MIN))
}

/// Waits for an entry's outcome and answers its writes.
pub(super) async fn finish_writes(callers: Vec<WriteCaller>, answer: BoxFuture<'static, Result<Bytes>>) {
    let outcomes = match answer.await {
        Ok(answer) => match Answer::decode(&answer) {
            Ok(Answer::Writes(outcomes)) => Ok(outcomes),
            Ok(Answer::Split(_) | Answer::Merge(_) | Answer::Steps(_)) => {
                Err(Error::Internal("the answer belongs to another command".to_owned()))
            }
            Err(error) => Err(Error::Internal(error.to_string())),
        },
        Err(error) => Err(error),
    };

    metrics::proposal_done(match &outcomes {
        Ok(_) => ProposalOutcome::Applied,
        Err(error) => match error.effect() {
            Effect::None => ProposalOutcome::Refused,
            Effect::Unknown => ProposalOutcome::Unknown,
        },
    });

    match outcomes {
        Ok(outcomes) if outcomes.len() == callers.len() => {
            for (caller, outcome) in callers.into_iter().zip(outcomes) {
                // A caller that has given up retries with the same request id.
                let _ = caller.outcome.send(Ok(outcome));
            }
        }
        Ok(_) => fail_writes(
            callers,
            &Error::Internal(
                "the number of outcomes differs from the number of writes in an entry".to_string(),
            ),
        ),
        Err(error) => fail_writes(callers, &error),
    }
}

/// Gives each caller of an entry with steps the outcomes of its own steps.
pub(super) fn finish_steps(callers: Vec<StepCaller>, answer: Result<Answer>) {
    let mut outcomes = match answer {
        Ok(Answer::Steps(outcomes)) => Ok(outcomes.into_iter()),
        Ok(_) => Err(Error::Internal("the answer belongs to another command".to_owned())),
        Err(error) => Err(error),
    };

    for caller in callers {
        let own = outcomes.as_mut().map(|outcomes| outcomes.by_ref().take(caller.step_count).collect());
        let _ = caller.outcome.send(own.map(Answer::Steps).map_err(|error| error.clone()));
    }
}

/// Answers all writes of an entry with an error. An unknown outcome names the request id of each caller.
pub(super) fn fail_writes(callers: Vec<WriteCaller>, error: &Error) {
    for WriteCaller { request, outcome } in callers {
        let error = match error {
            Error::Unknown { reason, .. } => Error::Unknown { request, reason: reason.clone() },
            other => other.clone(),
        };
        let _ = outcome.send(Err(error));
    }
}
