//! Passes writes and steps to the proposer of a replica, and turns their outcomes into answers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names::sampled_key;
use quorate_api::wire::trace::{Kind, Span};
use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;
use quorate_base::types::request::{Answered, Write, WriteAnswer, WriteOutcome};
use quorate_base::types::transaction::{Step, StepOutcome};
use quorate_base::types::{RequestId, Timestamp};
use quorate_storage::shard::command::Answer;
use quorate_storage::shard::expiry::LateTtls;

use crate::node::replicas::large_work::{Job, Work, large_writes_overloaded, reason_of_wait};
use crate::node::replicas::pending::{PendingChange, PendingWrite, stopping, writes_overloaded};
use crate::node::replicas::replica::{Replica, merge_in_progress, undecided};
use crate::node::replicas::reservations::Claim;

/// How a write waits for its entry if it is large.
#[derive(Debug, Clone, Copy)]
pub enum Turn {
    /// Small writes pass it. It is refused as Overloaded in time before this deadline.
    Until(Instant),
    /// Small writes pass it, but it goes before other large ones.
    Urgent,
    /// It keeps its order with small writes.
    InOrder,
}

impl Replica {
    /// Writes, if this replica is the leader. Waits for other writes that use the keys and are not decided yet. `bounds`
    /// is the bounds epoch for which the caller has found all keys in the shard. The write is refused if that epoch has
    /// changed. Not cancel-safe: a dropped call may have taken effect.
    pub async fn write(
        &self,
        write: &Write,
        bounds: Option<u64>,
        turn: Turn,
    ) -> Result<(WriteAnswer, Answered)> {
        if !self.reservations().is_empty() {
            Box::pin(self.wait_for_reads(write)).await;
        }

        let mut _reserved = None;
        loop {
            match self.try_write(write.clone(), bounds, turn).await? {
                WriteOutcome::Blocked => {
                    let claim = Claim::of_write(write);
                    _reserved = self.maybe_reserve(&claim);
                    Box::pin(self.wait_free(&claim)).await?;
                }
                outcome => return self.answer_to(write.id, outcome),
            }
        }
    }

    /// Whether [`Replica::wait_for_expiry`] may wait.
    pub fn is_expiry_late(&self) -> bool {
        self.proposer().is_expiry_late.load(Ordering::Relaxed)
    }

    /// Waits until a write may add its keys with a late time to live: see `expiry_brake.rs`. Cancel-safe.
    ///
    /// # Errors
    /// `Overloaded` after half of the time, or `Unavailable` if the leader is cut off. The write has had no effect.
    pub async fn wait_for_expiry(&self, write: &Write, until: Instant) -> Result<()> {
        let turn = self.expiry_brake().locked().enter(write);
        let Some(turn) = turn.filter(|_| !is_injected("expiry-not-braked")) else {
            return Ok(());
        };

        match timeout(until.saturating_duration_since(Instant::now()) / 2, turn).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(reason_of_wait(self.group(), expiry_overloaded())),
        }
    }

    /// Sets the times to live whose writes wait.
    pub fn set_late_ttls(&self, late: LateTtls) {
        self.proposer().is_expiry_late.store(!late.is_empty(), Ordering::Relaxed);
        self.expiry_brake().locked().set_late(late);
    }

    /// Gives the waiting writes their share of the keys that are no longer due.
    pub fn record_expiry_round(&self, deleted_keys: usize) {
        self.expiry_brake().locked().record_round(deleted_keys);
    }

    async fn try_write(&self, write: Write, bounds: Option<u64>, turn: Turn) -> Result<WriteOutcome> {
        self.check_serves()?;
        if write.has_ranges() {
            return Err(Error::Internal("a write with ranges needs a coordinator".to_owned()));
        }

        let request = write.id;
        self.load_counter().count_write(sampled_key(&write), write.operations().len(), write.bytes());
        let _span = Span::child("replicate and apply", Kind::Internal);

        if !write.is_large() || matches!(turn, Turn::InOrder) || is_injected("large-write-not-queued") {
            let (outcome, answer) = oneshot::channel();
            let pending = PendingWrite { write, bounds, outcome };
            self.proposer().writes.try_send(pending).map_err(|_| writes_overloaded())?;
            return answer.await.map_err(|_| stopping(request))?;
        }

        let (outcome, answer) = oneshot::channel();
        let until = if let Turn::Until(until) = turn { Some(until) } else { None };
        self.send_large(Job::new(
            Work::Write { write, bounds },
            matches!(turn, Turn::Urgent),
            until,
            outcome,
        ))?;
        let outcome = match answer.await.map_err(|_| stopping(request))?? {
            Answer::Writes(mut outcomes) => outcomes.pop(),
            Answer::Steps(_) | Answer::Split(_) | Answer::Merge(_) => None,
        };
        outcome.ok_or_else(|| Error::Internal("the answer belongs to another command".to_owned()))
    }

    fn send_large(&self, job: Job) -> Result<()> {
        self.check_serves()?;
        self.proposer().large_jobs.try_send(job).map_err(|_| large_writes_overloaded())
    }

    /// The answer to a write with this outcome.
    pub fn answer_to(&self, request: RequestId, outcome: WriteOutcome) -> Result<(WriteAnswer, Answered)> {
        // The outcome of the write may depend on the damaged data of this replica.
        if self.reader().is_quarantined() {
            return Err(unreadable(request));
        }
        let answer = match outcome {
            WriteOutcome::Done { version, deleted, resume } => WriteAnswer::done(version, deleted, resume),
            WriteOutcome::ConditionFailed { condition, actual } => {
                WriteAnswer::ConditionFailed { condition, actual }
            }
            WriteOutcome::Unreadable => return Err(unreadable(request)),
            WriteOutcome::StaleEpoch => {
                let current = vec![self.reader().descriptor()];
                return Err(Error::StaleEpoch { group: self.group().id(), current });
            }
            WriteOutcome::Spanning { key } => return Err(Error::Spanning { request, key }),
            WriteOutcome::NoSum { key, reason } => return Err(Error::NoSum { key, reason }),
            WriteOutcome::StaleTimestamp => {
                return Err(Error::unavailable(self.group().id(), "its leader has changed"));
            }
            WriteOutcome::Frozen => return Err(merge_in_progress(self.group())),
            WriteOutcome::ClockAhead { wait_ms } => {
                return Err(Error::ClockAhead { wait: Duration::from_millis(wait_ms) });
            }
            WriteOutcome::TooLateToKnow { retry_window_ms } => {
                let now_ms = self.answered(Timestamp::ZERO).timestamp.wall_ms();
                return Err(Error::ClockBehind {
                    by: Duration::from_millis(now_ms.saturating_sub(request.wall_ms())),
                    retry_window: Duration::from_millis(retry_window_ms),
                });
            }
            WriteOutcome::Blocked => return Err(undecided(self.group())),
        };
        Ok((answer, self.answered(self.reader().last_timestamp())))
    }

    /// Applies a step of a write to several shards, if this replica is the leader. Not cancel-safe: a dropped call may
    /// have taken effect.
    pub async fn step(&self, step: Step) -> Result<StepOutcome> {
        self.step_until(step, None).await
    }

    /// As [`Replica::step`]. A large step that has to wait is refused in time before `until`.
    pub async fn step_until(&self, step: Step, until: Option<Instant>) -> Result<StepOutcome> {
        if let Some(part) = step.part()
            && let Some(key) = part.keys().next()
        {
            self.load_counter().count_write(key, part.operations.len(), step.bytes());
        }

        let (outcome, answer) = oneshot::channel();
        if step.is_large() {
            // The intents of a commit block keys in other shards.
            let is_urgent = matches!(step, Step::Commit(_));
            self.send_large(Job::new(Work::Step(step), is_urgent, until, outcome))?;
        } else {
            self.send_change(PendingChange::of_step(step, outcome))?;
        }

        let answer = answer.await.map_err(|_| stopping(RequestId::default()))??;
        let outcome = match answer {
            Answer::Steps(outcomes) => outcomes.into_iter().next(),
            Answer::Writes(_) | Answer::Split(_) | Answer::Merge(_) => None,
        };
        match outcome {
            // The outcome may depend on the damaged data of this replica.
            _ if self.reader().is_quarantined() => Err(unreadable(RequestId::default())),
            None | Some(StepOutcome::Unreadable) => Err(unreadable(RequestId::default())),
            Some(StepOutcome::Outdated) => {
                Err(Error::StaleEpoch { group: self.group().id(), current: vec![self.reader().descriptor()] })
            }
            Some(StepOutcome::StaleTimestamp) => {
                Err(Error::unavailable(self.group().id(), "its leader has changed"))
            }
            Some(StepOutcome::Frozen) => Err(merge_in_progress(self.group())),
            Some(outcome) => Ok(outcome),
        }
    }
}

fn expiry_overloaded() -> Error {
    Error::Overloaded {
        queue: "the shard's queue of writes that wait for the deletion of expired keys".to_string(),
        retry_after: Duration::from_millis(100),
    }
}

/// The next leader has the outcome of the write.
fn unreadable(request: RequestId) -> Error {
    Error::Unknown { request, reason: "the leader cannot read its stored data".to_string() }
}
