//! Decides whether, where and when a failed request is repeated. Pure: the remaining time and the random
//! number are arguments, and [`sender`](super::sender) sends the requests.
//!
//! The node says whether and where to retry, with a [`RetryHint`].
//!
//! All attempts of a write have the same id, unless the cluster rejects its time before any attempt can have been
//! applied. If one attempt may have been applied, only a result from the shard is reliable: a later rejection means
//! only that *that attempt* changed nothing.

use std::time::Duration;

use quorate_api::error::{Advice, Effect, Error};
use quorate_api::wire::retry_hint::RetryHint;
use quorate_base::types::{NodeId, RequestId};

/// Redirects that are followed without a wait. After more than these in a row, the nodes do not agree on the
/// leader yet.
const REDIRECTS_AT_ONCE: u32 = 3;
const BACKOFF_FIRST: Duration = Duration::from_millis(10);
/// A new leader is usually elected within a second. A longer wait would prolong the outage for the client.
const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// A node that asks for such a wait cannot serve the request for some time. Elections and full queues take less.
const WAIT_LONG: Duration = Duration::from_secs(1);
/// With a shorter wait, a node has rate budget for the request. With this one, its budget is used up.
const WAIT_OVERBOOKED: Duration = Duration::from_secs(5);
/// A longer overload needs an administrator, who must get an error. It is also shorter than the retry window.
const OVERLOAD_MAX: Duration = Duration::from_secs(4 * 60);

/// The state of a request after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AttemptState {
    /// Number of attempts so far; at least 1.
    pub attempts: u32,
    /// Whether there is a known node that was not tried since the last wait.
    pub untried: bool,
    /// Time until the deadline of the request.
    pub left: Duration,
    /// Random number from 0 to below 1.
    pub jitter: f64,
}

/// The node for the next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The same node.
    Same,
    /// Any other node.
    Other,
    /// This node.
    Node(NodeId),
}

/// What to do after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Repeat the request with the same id.
    Again {
        /// The node.
        target: Target,
        /// Wait this long before. The wait ends before the deadline.
        after: Duration,
    },
    /// Return the error.
    GiveUp,
}

/// Stands in for the hint if no node has answered, or a node of 0.11.0 or before.
pub(super) fn default_hint(error: &Error) -> RetryHint {
    match error {
        // Those releases mark their limit of connections only by this name.
        Error::Overloaded { queue, retry_after } if queue.contains("client connections") => {
            RetryHint::Elsewhere(*retry_after)
        }
        _ => RetryHint::of(error),
    }
}

/// Decides what to do after a failed attempt.
pub fn next(error: &Error, hint: RetryHint, situation: AttemptState) -> Next {
    let (target, after) = match (hint, error.advice()) {
        (RetryHint::Never, _) => return Next::GiveUp,
        (RetryHint::Here(pause), _) => (Target::Same, pause + backoff(situation)),
        (RetryHint::Elsewhere(Duration::ZERO), Advice::Redirect(node)) => {
            (node.map_or(Target::Other, Target::Node), redirect_wait(situation))
        }
        (RetryHint::Elsewhere(_), _) if situation.untried => (Target::Other, Duration::ZERO),
        (RetryHint::Elsewhere(pause), _) => (Target::Other, pause + backoff(situation)),
    };
    if after >= situation.left {
        return Next::GiveUp;
    }
    Next::Again { target, after }
}

/// What refuses requests for some time, so that one request is enough to retry it, and that time.
pub fn long_unavailable(error: &Error) -> Option<(&str, Duration)> {
    match error {
        Error::Overloaded { queue, retry_after } if *retry_after >= WAIT_OVERBOOKED => {
            Some((queue, *retry_after))
        }
        Error::Unavailable { what, retry_after, .. } if *retry_after >= WAIT_LONG => {
            Some((what, *retry_after))
        }
        _ => None,
    }
}

/// The wait before the next attempt of a request that outlasts overload, and has this age. `None`: the error is no overload that
/// passes while the client waits, or that has lasted too long.
pub(super) fn overload_wait(
    error: &Error,
    hint: RetryHint,
    situation: AttemptState,
    age: Duration,
) -> Option<Duration> {
    match (error, hint) {
        (Error::Overloaded { .. }, RetryHint::Here(pause)) if age < OVERLOAD_MAX => {
            Some(pause + backoff(situation))
        }
        _ => None,
    }
}

/// The next attempt of a request that has waited for others.
pub fn at_once(hint: RetryHint) -> Next {
    match hint {
        RetryHint::Here(_) => Next::Again { target: Target::Same, after: Duration::ZERO },
        RetryHint::Elsewhere(_) => Next::Again { target: Target::Other, after: Duration::ZERO },
        RetryHint::Never => Next::GiveUp,
    }
}

/// How long a request that is given up waits before it returns its error. A program that floods a node would otherwise send
/// the next request at once, although the node has asked it to wait.
pub fn wait_before_error(error: &Error, left: Duration) -> Duration {
    match error {
        Error::Overloaded { retry_after, .. } if *retry_after >= WAIT_LONG => left.min(*retry_after),
        _ => Duration::ZERO,
    }
}

/// Whether a write that failed with this error may still be applied. Unlike [`Error::effect`], this includes
/// timeouts, because a write may be applied after a timeout.
pub fn may_have_happened(error: &Error) -> bool {
    matches!(error, Error::Timeout { .. }) || error.effect() == Effect::Unknown
}

/// An id with the cluster's time, for a write that was rejected because of the time in its id. Use it only
/// for an id that this client has created, and only if no attempt can have been applied.
pub fn replacement(error: &Error, id: RequestId) -> Option<RequestId> {
    let milliseconds = |wait: &Duration| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    match error {
        Error::ClockAhead { wait } => Some(id.at(id.wall_ms().saturating_sub(milliseconds(wait)))),
        Error::ClockBehind { by, .. } => Some(id.at(id.wall_ms().saturating_add(milliseconds(by)))),
        _ => None,
    }
}

/// The error that the caller of a write receives. If an attempt may have been applied, the rejection of a
/// later attempt is not the result of the write.
pub fn final_error(error: Error, request: RequestId, may_be_applied: bool) -> Error {
    match error {
        // The shard of the first key has checked for earlier attempts.
        Error::Spanning { .. } | Error::NoSum { .. } => error,
        // The id belongs to another write, or no node accepts it.
        Error::Invalid { ref field, .. } if field == "request_id" => error,
        Error::Unknown { .. } | Error::TooLateToKnow { .. } => error,
        Error::ClockBehind { retry_window, .. } if may_be_applied => {
            Error::TooLateToKnow { request, retry_window }
        }
        // The text of a rejection often says that nothing was changed, which is true only of the last attempt.
        _ if may_be_applied => Error::Unknown {
            request,
            reason: format!("an attempt may have been applied before this error: {error}"),
        },
        _ => error,
    }
}

/// The error that the caller of a read receives. If the deadline passed, an earlier error of a node is more
/// useful than the timeout, unless it was a redirect.
pub fn final_error_of_read(error: Error, earlier: Option<Error>) -> Error {
    match (error, earlier) {
        (Error::Timeout { .. }, Some(earlier @ (Error::Unavailable { .. } | Error::Overloaded { .. }))) => {
            earlier
        }
        (error, _) => error,
    }
}

fn redirect_wait(situation: AttemptState) -> Duration {
    if situation.attempts <= REDIRECTS_AT_ONCE { Duration::ZERO } else { backoff(situation) }
}

/// Doubles with each attempt up to [`BACKOFF_MAX`]. The jitter reduces it by up to half.
fn backoff(situation: AttemptState) -> Duration {
    let doublings = situation.attempts.saturating_sub(1).min(10);
    let full = BACKOFF_FIRST.saturating_mul(1 << doublings).min(BACKOFF_MAX);
    full.mul_f64(1.0 - situation.jitter.clamp(0.0, 1.0) / 2.0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use quorate_base::types::number::NoSum;
    use quorate_base::types::{ClusterId, GroupId, Incarnation};

    const ID: RequestId = RequestId([7; 16]);

    fn not_leader(leader: Option<NodeId>) -> Error {
        Error::NotLeader { group: GroupId::Placement, leader }
    }

    fn overloaded(ms: u64) -> Error {
        Error::Overloaded { queue: "proposals".into(), retry_after: Duration::from_millis(ms) }
    }

    fn unknown() -> Error {
        Error::Unknown { request: ID, reason: "cut off".into() }
    }

    fn timeout() -> Error {
        Error::Timeout { what: "get".into(), after: Duration::from_secs(1) }
    }

    fn every_error() -> Vec<Error> {
        vec![
            Error::invalid("key", "is empty"),
            not_leader(None),
            not_leader(Some(NodeId(2))),
            Error::unavailable("n1", "refused"),
            overloaded(20),
            Error::NoSpace { free_bytes: 1 },
            unknown(),
            timeout(),
            Error::ClockAhead { wait: Duration::from_millis(5) },
            Error::ClockBehind { by: Duration::from_secs(7_200), retry_window: Duration::from_secs(300) },
            Error::TooLateToKnow { request: ID, retry_window: Duration::from_secs(300) },
            Error::StaleEpoch { group: GroupId::Placement, current: Vec::new() },
            Error::Spanning { request: ID, key: "k".into() },
            Error::NoSum { key: "k".into(), reason: NoSum::NotANumber },
            Error::WrongCluster { expected: ClusterId([1; 16]), actual: ClusterId([2; 16]) },
            Error::WrongNode {
                expected: NodeId(1),
                expected_incarnation: Incarnation([1; 16]),
                actual: NodeId(2),
                actual_incarnation: Incarnation([2; 16]),
            },
            Error::NotFound { what: "s9".into() },
            Error::NoKeyspace { name: "a".into() },
            Error::Unauthenticated { reason: "no token".into() },
            Error::PermissionDenied { user: "a".into(), reason: "no right".into() },
            Error::Internal("broken".into()),
        ]
    }

    /// Arguments: error, attempts, whether there are untried nodes, remaining milliseconds, and the expected
    /// decision.
    fn check(error: Error, attempts: u32, untried: bool, left_ms: u64, expected: &str) {
        let next = next(
            &error,
            default_hint(&error),
            AttemptState { attempts, untried, left: Duration::from_millis(left_ms), jitter: 0.0 },
        );
        let shown = match next {
            Next::GiveUp => "give up".to_string(),
            Next::Again { target, after } => {
                let target = match target {
                    Target::Same => "same".to_string(),
                    Target::Other => "other".to_string(),
                    Target::Node(node) => node.to_string(),
                };
                format!("{target} after {}", after.as_millis())
            }
        };
        assert_eq!(shown, expected, "{error}");
    }

    #[test]
    fn the_error_determines_node_and_time_of_the_next_attempt() {
        check(not_leader(Some(NodeId(2))), 1, false, 900, "n2 after 0");
        check(not_leader(Some(NodeId(2))), 4, false, 900, "n2 after 80");
        check(not_leader(None), 1, true, 900, "other after 0");
        check(Error::unavailable("n1", "down"), 1, true, 900, "other after 0");
        check(Error::unavailable("n1", "down"), 3, false, 900, "other after 90");
        check(Error::unavailable("n1", "down"), 90, false, 900, "other after 300");
        check(overloaded(20), 1, true, 900, "same after 30");
        check(overloaded(20), 1, true, 25, "give up");
        check(unknown(), 1, true, 900, "other after 0");
        check(timeout(), 1, false, 900, "other after 60");
        check(Error::invalid("key", "is empty"), 1, true, 900, "give up");
        check(Error::NoSpace { free_bytes: 0 }, 1, true, 900, "give up");
        check(Error::Internal("broken".into()), 1, true, 900, "give up");
        let wait = Duration::from_millis(300);
        check(Error::ClockAhead { wait }, 1, true, 900, "same after 310");
        check(Error::ClockAhead { wait }, 1, true, 200, "give up");
    }

    #[test]
    fn a_rejection_after_an_uncertain_attempt_is_not_the_result() {
        for error in every_error() {
            let after_uncertain = final_error(error.clone(), ID, true);
            let expected = match error {
                // A final result: the shard has checked for earlier attempts.
                Error::Spanning { .. } | Error::NoSum { .. } => Effect::None,
                _ => Effect::Unknown,
            };
            assert_eq!(after_uncertain.effect(), expected, "{error}");
            assert_eq!(final_error(error.clone(), ID, false), error);
        }
    }

    #[test]
    fn an_unknown_outcome_says_that_a_rejection_came_after_an_attempt() {
        let error = final_error(Error::invalid("key", "is empty"), ID, true);
        assert_eq!(
            error.to_string(),
            "the result of the write is unknown: an attempt may have been applied before this error: \
             key: is empty; nothing was changed; retry with the same request id"
        );
    }

    #[test]
    fn a_read_returns_the_error_before_the_timeout() {
        let earlier = Error::unavailable("keyspace a", "placement does not respond");
        let outcome = final_error_of_read(timeout(), Some(earlier.clone()));
        assert_eq!(outcome, earlier);
        let outcome = final_error_of_read(overloaded(1), Some(earlier));
        assert_eq!(outcome, overloaded(1));
        for earlier in [None, Some(not_leader(Some(NodeId(2)))), Some(timeout())] {
            assert_eq!(final_error_of_read(timeout(), earlier), timeout());
        }
    }

    #[test]
    fn a_write_may_be_applied_after_a_timeout() {
        assert!(may_have_happened(&timeout()) && may_have_happened(&unknown()));
        assert!(!may_have_happened(&overloaded(1)) && !may_have_happened(&not_leader(None)));
    }

    proptest! {
        #[test]
        fn waits_end_before_the_deadline_and_are_as_long_as_requested(
            case in 0..every_error().len(),
            attempts in 1u32..100,
            untried: bool,
            left_ms in 0u64..2_000,
            jitter in 0.0f64..1.0,
        ) {
            let error = &every_error()[case];
            let left = Duration::from_millis(left_ms);
            let Next::Again { target, after } =
                next(error, default_hint(error), AttemptState { attempts, untried, left, jitter })
            else {
                return Ok(());
            };
            prop_assert!(after < left);
            match error.advice() {
                Advice::Fix | Advice::Stop => prop_assert!(false, "sent again: {error}"),
                Advice::Redirect(Some(node)) => prop_assert_eq!(target, Target::Node(node)),
                Advice::Redirect(None) => prop_assert_eq!(target, Target::Other),
                Advice::RetryAfter(wait) => {
                    prop_assert!(after >= wait || (untried && target == Target::Other));
                    prop_assert!(after <= wait + BACKOFF_MAX);
                }
            }
        }
    }

    #[test]
    fn a_load_outlasts_neither_a_long_overload_nor_a_full_port() {
        let state = AttemptState { attempts: 1, untried: false, left: Duration::ZERO, jitter: 0.0 };
        let pause = Duration::from_millis(100);
        let wait = |hint, age| overload_wait(&overloaded(100), hint, state, age);
        assert!(wait(RetryHint::Here(pause), OVERLOAD_MAX / 2).is_some());
        assert_eq!(wait(RetryHint::Here(pause), OVERLOAD_MAX), None);
        assert_eq!(wait(RetryHint::Elsewhere(pause), Duration::ZERO), None);
    }
}
