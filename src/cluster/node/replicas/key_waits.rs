//! Lets writes wait for their keys, in the order that `reservations.rs` explains.

use std::time::Duration;

use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_base::injected::is_injected;
use quorate_base::types::request::Write;
use quorate_base::types::transaction::{Attempt, Part, Protect, Step, StepOutcome};
use quorate_base::types::{Key, RequestId};

use crate::node::replicas::decided::DECISION_MAX;
use crate::node::replicas::replica::Replica;
use crate::node::replicas::reservations::{Claim, Reserved};

/// How long a part of a write waits for other writes. Then its coordinator repeats it.
const PREPARE_WAIT: Duration = Duration::from_millis(400);
/// How long its keys stay reserved for that repetition.
const RETURN_MAX: Duration = Duration::from_millis(500);
/// An intent of this age waits for a shard without a leader. Requests behind it reserve nothing, or it would block their
/// other keys too.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// How long a read can delay a write.
pub const HOLD_MAX: Duration = Duration::from_secs(1);
/// The reason in the error of a request that has found an intent in its way.
pub(super) const UNDECIDED: &str =
    "a write to several shards uses one of the keys and is not decided yet; retry";

/// Whether a step was refused because of an intent that is not expected to be decided soon. The step has stored nothing.
pub fn is_undecided(error: &Error) -> bool {
    matches!(error, Error::Unavailable { reason, .. } if reason == UNDECIDED)
}

/// What keeps a part of a write from storing its intents.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    /// Only intents of younger writes.
    Younger,
    /// An intent or a reservation of an older request, or an intent of another attempt of the same one.
    Older,
}

impl Replica {
    /// Reserves keys, unless an intent on one of them is not expected to be decided soon.
    pub fn maybe_reserve(&self, claim: &Claim) -> Option<Reserved> {
        (!self.is_stuck(claim)).then(|| self.reservations().reserve(claim))
    }

    /// Returns a test of whether a change of a key would now wait for an intent that is not expected to be decided soon.
    pub fn stuck_keys(&self) -> impl Fn(&Key) -> bool + use<> {
        let row = self.reader().row();
        let stuck_before = self.time_ago(STUCK_AFTER);
        move |key| row.undecided.against_change(key).any(|intent| intent.timestamp < stuck_before)
    }

    /// Waits until no intent prevents a write in this shard. Cancel-safe.
    ///
    /// # Errors
    /// `Unavailable` if that takes too long.
    pub(super) async fn wait_free(&self, claim: &Claim) -> Result<()> {
        self.wait_until(DECISION_MAX, || self.is_free(claim)).await
    }

    /// Waits until a write to several shards can begin an attempt here: no intent and no older request is in the way.
    /// Cancel-safe.
    ///
    /// # Errors
    /// `Unavailable` if that takes too long.
    pub async fn wait_for_keys(&self, claim: &Claim) -> Result<()> {
        self.wait_until(DECISION_MAX, || self.may_begin(claim)).await
    }

    /// Whether [`Replica::wait_for_keys`] would return at once.
    pub fn may_begin(&self, claim: &Claim) -> bool {
        // A request releases its keys after it has stored its intents. So look in this order.
        !self.reservations().has_older(claim) && self.is_free(claim)
    }

    /// Applies a step. One that stores intents first waits for its keys. With `may_wait`, the attempt has no intents elsewhere
    /// and waits for older requests too. Not cancel-safe: a dropped call may have taken effect.
    pub async fn step_after_key_wait(
        &self,
        step: Step,
        may_wait: bool,
        until: Instant,
    ) -> Result<StepOutcome> {
        let (claim, attempt) = match &step {
            Step::Prepare(prepare) | Step::PrepareKeepingHistory(prepare) => {
                (Claim::of_prepare(prepare), prepare.attempt)
            }
            Step::Protect(protect) => (Claim::of_protect(protect), protect.attempt),
            Step::Commit(_) | Step::Finish(_) | Step::Forget(_) => return self.step(step).await,
        };
        if self.has_delays() {
            self.refuse_once_if_delayed(&claim)?;
            self.wait_for_delays(&claim, until).await;
        }

        // A repetition of a large step costs more than a longer wait, which blocks no other shard with `may_wait`.
        let is_costly = may_wait && step.is_large();
        let wait_max = if is_costly { half_left(until) } else { PREPARE_WAIT.min(half_left(until)) };
        let wait_end = Instant::now() + wait_max;
        // Other writes wait for a stuck intent at their coordinator, without a place in its queue and without intents elsewhere.
        let stuck_wait_max =
            if is_costly || is_injected("stuck-write-keeps-place") { wait_max } else { Duration::ZERO };
        self.wait_until(stuck_wait_max, || !self.is_stuck(&claim)).await?;
        let reserved = self.reservations().reserve(&claim);
        let must_wait = |obstacle| obstacle == Obstacle::Younger || may_wait;
        loop {
            match self.obstacle(&claim, &step, attempt) {
                None => match self.step_until(step.clone(), Some(until)).await? {
                    // Another prepare was on its way through the log.
                    StepOutcome::Blocked if Instant::now() < wait_end => continue,
                    StepOutcome::Blocked => break,
                    outcome => {
                        self.end_unnamed_delays(&claim);
                        return Ok(outcome);
                    }
                },
                Some(obstacle) if must_wait(obstacle) => {}
                Some(_) => return Ok(StepOutcome::Blocked),
            }
            let is_over = || !self.obstacle(&claim, &step, attempt).is_some_and(must_wait);
            if self.wait_until(wait_end.saturating_duration_since(Instant::now()), is_over).await.is_err() {
                break;
            }
        }
        reserved.keep_for(RETURN_MAX);
        Ok(StepOutcome::Blocked)
    }

    /// Delays later writes of these keys for [`HOLD_MAX`], or ends that.
    pub fn hold(&self, read: RequestId, keys: Vec<Key>, is_release: bool) {
        // It replaces an earlier reservation of the read.
        let reserved = self.reservations().reserve(&Claim::of_read(read, keys));
        if !is_release {
            reserved.keep_for(HOLD_MAX);
        }
    }

    /// Waits for the reads that hold keys of a write now. Reads that begin later do not delay it. Cancel-safe.
    pub(super) async fn wait_for_reads(&self, write: &Write) {
        let claim = Claim::of_write(write);
        let now = RequestId::new(self.time_ago(Duration::ZERO).wall_ms(), [u8::MAX; 10]);
        // After that time the write goes ahead, and the read tries again.
        let _ = self.wait_until(HOLD_MAX, || !self.reservations().is_held(&claim, now)).await;
    }

    fn is_stuck(&self, claim: &Claim) -> bool {
        let (row, stuck_before) = (self.reader().row(), self.time_ago(STUCK_AFTER));
        claim.rivals(&row.undecided).any(|intent| intent.timestamp < stuck_before)
    }

    fn is_free(&self, claim: &Claim) -> bool {
        let row = self.reader().row();
        claim.rivals(&row.undecided).next().is_none()
    }

    fn obstacle(&self, claim: &Claim, step: &Step, attempt: Attempt) -> Option<Obstacle> {
        let mut has_older = self.reservations().has_older(claim);
        let row = self.reader().row();
        let has_own = |key: &Key| row.undecided.of_key(key).iter().any(|intent| intent.attempt == attempt);
        let is_repeated = if let Step::Protect(Protect { range, .. }) = step {
            has_older |= !row.undecided.has_room_for_range();
            row.undecided.range_at(&range.start, attempt).is_some()
        } else {
            step.part().into_iter().flat_map(Part::keys).all(has_own)
        };
        if is_repeated {
            return None;
        }
        let rivals = claim.rivals(&row.undecided).filter(|intent| intent.attempt != attempt);
        let oldest = rivals.map(|intent| intent.request).min();
        match has_older || oldest.is_some_and(|oldest| oldest <= claim.request) {
            true => Some(Obstacle::Older),
            false => oldest.map(|_| Obstacle::Younger),
        }
    }
}

/// Leaves time to answer.
fn half_left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now()) / 2
}
