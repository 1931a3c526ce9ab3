//! What the failed attempts of one request have shown, and what follows for the next one. Pure: times are ages of the request.

use std::time::Duration;

use quorate_api::error::Error;
use quorate_api::wire::request::Request;
use quorate_api::wire::retry_hint::{CallFailure, RetryHint};
use quorate_base::types::{ClusterId, RequestId};

use crate::attempts::Attempts;
use crate::patience::{Patience, write_of};
use crate::permits::reserve_of;
use crate::retry::{self, AttemptState};

/// How often a rejected request id is replaced. A rejection contains the cluster's time, so the next
/// id is usually right. But leaders whose clocks differ by hours could reject the ids alternately.
const REPLACEMENTS_MAX: u32 = 7;

/// The failed attempts of one request.
pub(super) struct Retries {
    deadline: Duration,
    /// The age at which the request ends.
    end: Duration,
    /// For a watch: how long it is repeated after its first failure. It must learn of an outage, and then repeats the
    /// request itself.
    outage_max: Option<Duration>,
    is_write: bool,
    /// The age at the first failure.
    first_failure: Option<Duration>,
    attempts: u32,
    queued: Duration,
    replacements: u32,
    tried_since_wait: usize,
    may_be_applied: bool,
    /// The only cluster that may get the request: that of its position, or the one that may have applied a write. No other
    /// one would recognize the id of that write.
    pub(super) bound_cluster: Option<ClusterId>,
    previous_error: Option<Error>,
    patience: Patience,
    /// The nodes that were tried, for the final error.
    pub(super) tried: Attempts,
}

/// An attempt that has failed.
pub(super) struct FailedAttempt {
    pub(super) address: String,
    pub(super) error: Error,
    pub(super) hint: RetryHint,
    pub(super) took: Duration,
}

impl FailedAttempt {
    pub(super) fn new(address: String, failure: CallFailure, took: Duration) -> FailedAttempt {
        let CallFailure { error, hint } = failure;
        let hint = hint.unwrap_or_else(|| retry::default_hint(&error));
        FailedAttempt { address, error, hint, took }
    }
}

impl Retries {
    /// `attempt` is the time for the first attempt of a small request.
    pub(super) fn new(request: &Request, deadline: Duration, attempt: Duration) -> Retries {
        let is_watch = request.wait() > attempt;
        Retries {
            deadline,
            end: deadline,
            outage_max: if is_watch { Some(attempt) } else { None },
            is_write: write_of(request).is_some(),
            first_failure: None,
            attempts: 0,
            queued: Duration::ZERO,
            replacements: 0,
            tried_since_wait: 0,
            may_be_applied: false,
            bound_cluster: None,
            previous_error: None,
            patience: Patience::new(attempt, request),
            tried: Attempts::new(deadline),
        }
    }

    /// The age at which the request ends.
    pub(super) fn end(&self) -> Duration {
        self.end
    }

    /// The age from which the request is no longer repeated.
    pub(super) fn retries_end(&self) -> Duration {
        match (self.first_failure, self.outage_max) {
            (Some(first_failure), Some(outage_max)) => self.end.min(first_failure + outage_max),
            _ => self.end,
        }
    }

    /// The time limit of the next attempt.
    pub(super) fn attempt_limit(&self) -> Duration {
        self.patience.limit()
    }

    /// The time of the attempts that a node has refused for overload.
    pub(super) fn queued(&self) -> Duration {
        self.queued
    }

    pub(super) fn note_failure(&mut self, failed: &FailedAttempt) {
        if matches!(failed.error, Error::Overloaded { .. }) {
            self.queued += failed.took;
        }
        self.attempts += 1;
        self.tried_since_wait += 1;
        self.may_be_applied |= retry::may_have_happened(&failed.error);
        self.tried.note(&failed.address, &failed.error);
    }

    /// Another id for a write that was rejected for the time in its id. There is none if an attempt can have been applied,
    /// since the write could then be applied twice.
    pub(super) fn replacement(&mut self, error: &Error, id: RequestId) -> Option<RequestId> {
        if self.may_be_applied || self.replacements >= REPLACEMENTS_MAX {
            return None;
        }

        let replacement = retry::replacement(error, id)?;
        self.replacements += 1;
        Some(replacement)
    }

    /// Adapts the time limit of the next attempt, and returns what [`retry`] needs for its decision. The client knows
    /// `address_count` addresses.
    pub(super) fn prepare_next(
        &mut self,
        failed: &FailedAttempt,
        age: Duration,
        address_count: usize,
        jitter: f64,
    ) -> AttemptState {
        self.first_failure.get_or_insert(age);
        self.patience.note(&failed.address, &failed.error, failed.took, address_count);

        let mut left = self.retries_end().saturating_sub(age);
        if self.is_write && matches!(failed.error, Error::Overloaded { .. }) {
            // The node may begin the write late in the attempt, and with less time its outcome would be unknown.
            left = left.saturating_sub(reserve_of(self.deadline));
        }

        AttemptState { attempts: self.attempts, untried: self.tried_since_wait < address_count, left, jitter }
    }

    /// The request has waited for an overload to end, and gets its whole deadline again.
    pub(super) fn restart(&mut self, age: Duration) {
        self.end = age + self.deadline;
        self.tried_since_wait = 0;
    }

    /// The request is repeated after this error and this wait.
    pub(super) fn note_retry(&mut self, error: Error, wait: Duration) {
        self.previous_error = Some(error);
        if !wait.is_zero() {
            self.tried_since_wait = 0;
        }
    }

    /// The error for the caller if the next attempt cannot be sent.
    pub(super) fn error_before_attempt(&self, error: Error, write_id: Option<RequestId>) -> Error {
        match write_id {
            Some(id) => retry::final_error(error, id, self.may_be_applied),
            None => error,
        }
    }

    /// The error for the caller after the last attempt.
    pub(super) fn into_error(self, error: Error, write_id: Option<RequestId>) -> Error {
        let error = match write_id {
            Some(id) => retry::final_error(error, id, self.may_be_applied),
            None => retry::final_error_of_read(error, self.previous_error),
        };
        self.tried.explain(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_api::wire::request::{AdminRequest, KeyRequest, StatusQuery};
    use quorate_base::types::request::{Mutation, Write, WriteKind};

    #[test]
    fn a_write_is_not_repeated_at_an_overloaded_node_in_its_last_two_seconds() {
        let is_repeated = |value_bytes: usize, age_ms| {
            let operations = vec![Mutation::Put { key: "k".into(), value: vec![0_u8; value_bytes].into() }];
            let kind = WriteKind::Keys { conditions: Vec::new(), operations };
            let request = Request::Keys(KeyRequest::Write(Write { id: RequestId([7; 16]), kind }));
            let mut retries = Retries::new(&request, Duration::from_secs(10), Duration::from_secs(2));

            let error = Error::Overloaded { queue: "s1".to_owned(), retry_after: Duration::ZERO };
            let failed = FailedAttempt::new("n1".to_owned(), error.into(), Duration::ZERO);
            let state = retries.prepare_next(&failed, Duration::from_millis(age_ms), 1, 0.0);
            retry::next(&failed.error, failed.hint, state) != retry::Next::GiveUp
        };
        assert!(is_repeated(60_000, 7_900) && is_repeated(100, 7_900));
        assert!(!is_repeated(60_000, 8_100) && !is_repeated(100, 8_100));
    }

    /// A new cluster refuses ids from before its start.
    #[test]
    fn a_write_that_has_waited_for_its_cluster_gets_a_new_id() {
        let second = Duration::from_secs(1);
        let (request, _) = AdminRequest::status(StatusQuery::default()).into_parts();
        let mut retries = Retries::new(&request, 10 * second, second);
        for _ in 0..20 {
            let error = Error::unavailable("n1", "connection refused");
            retries.note_failure(&FailedAttempt::new("n1".to_owned(), error.into(), Duration::ZERO));
        }

        let too_old = Error::ClockBehind { by: 2 * second, retry_window: 300 * second };
        let id = RequestId::new(1_000, Default::default());
        let ids: Vec<RequestId> = std::iter::from_fn(|| retries.replacement(&too_old, id)).collect();
        assert_eq!(ids, [id.at(3_000); REPLACEMENTS_MAX as usize]);
    }
}
