//! Writes and changes that wait for the proposer, and the answers to their callers.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::oneshot;

use quorate_api::error::{Effect, Error, Result};
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::ProposalOutcome;
use quorate_base::types::request::{Write, WriteOutcome};
use quorate_base::types::shard::Epoch;
use quorate_base::types::transaction::{Step, StepOutcome};
use quorate_base::types::{RequestId, Timestamp};
use quorate_storage::shard::command::{Answer, Body};

use crate::node::replicas::batcher::{StepItem, WriteItem};

/// A write that waits for its outcome.
pub(super) struct PendingWrite {
    pub(super) write: Write,
    /// The bounds epoch for which the caller has found all keys in the shard.
    pub(super) bounds: Option<u64>,
    /// Receives the outcome.
    pub(super) outcome: oneshot::Sender<Result<WriteOutcome>>,
}

impl PendingWrite {
    pub(super) fn answer(self, outcome: Result<WriteOutcome>) {
        // A caller that has given up retries with the same request id.
        let _ = self.outcome.send(outcome);
    }
}

impl WriteItem for PendingWrite {
    fn cost(&self) -> usize {
        self.write.cost()
    }
}

/// A change of the shard, such as a split or a step of a merge, that waits for its outcome.
pub(super) struct PendingChange {
    /// The shard's epoch when the change was planned.
    pub(super) planned: Epoch,
    /// The change.
    pub(super) body: Body,
    /// Lets the shard's history begin at this timestamp, unless it is `ZERO`.
    pub(super) ceiling: Timestamp,
    /// Receives the outcome.
    pub(super) outcome: oneshot::Sender<Result<Answer>>,
}

impl PendingChange {
    pub(super) fn of_step(step: Step, outcome: oneshot::Sender<Result<Answer>>) -> PendingChange {
        // Each step has the epoch for which it is valid.
        PendingChange {
            planned: Epoch::default(),
            body: Body::Steps(vec![step]),
            ceiling: Timestamp::ZERO,
            outcome,
        }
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

impl StepItem for PendingChange {
    fn only_forgets(&self) -> bool {
        let Body::Steps(steps) = &self.body else { return false };
        steps.iter().all(|step| matches!(step, Step::Forget(_)))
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

/// The error for work whose proposer has ended without an answer.
pub(super) fn stopping(request: RequestId) -> Error {
    Error::Unknown { request, reason: "the node is stopping".to_string() }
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
