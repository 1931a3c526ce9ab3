//! Repeats requests on this node until their deadline, so that an election or a split causes a delay and not an error.

use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;
use tracing::debug;

use quorate_api::error::{Advice, Effect, Error, Result};
use quorate_base::types::RequestId;
use quorate_client::retry;

use crate::request::context::Context;

/// Pause between two attempts if the error contains no retry time.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Maximum pause between two attempts, so that a new leader is found quickly.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// A write is not repeated in this last part of its time, or in the last eighth if that is less. Even a quick refusal could arrive
/// too late, and the outcome would be unknown.
const WRITE_RESERVE_MAX: Duration = Duration::from_millis(250);

/// What another attempt would mean.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Repeatable {
    /// An attempt changes nothing.
    Read,
    /// An attempt that may have had an effect is repeated: the id ensures that the write is applied at most once, and
    /// the next leader knows its outcome.
    Write(RequestId),
    /// An attempt that may have had an effect is not repeated, and its answer is awaited.
    Change,
}

/// Repeats attempts until one succeeds, the deadline has passed, or `lost` returns the error for a shard without a
/// majority. A forwarded request has one attempt.
pub(crate) async fn repeat<T, Attempt>(
    request: Repeatable,
    context: Context<'_>,
    lost: impl Future<Output = Error>,
    mut attempt: impl FnMut() -> Attempt,
) -> Result<T>
where
    Attempt: Future<Output = Result<T>>,
{
    let reserve = match request {
        Repeatable::Write(_) => WRITE_RESERVE_MAX.min(context.left() / 8),
        Repeatable::Read | Repeatable::Change => Duration::ZERO,
    };

    let mut lost = pin!(lost);
    let mut may_have_happened = false;
    loop {
        let answer = tokio::select! {
            biased;
            answer = attempt() => answer,
            // The attempt may still take effect.
            error = &mut lost, if !matches!(request, Repeatable::Change) => {
                return Err(final_error(request, error, true));
            }
        };
        let error = match answer {
            Ok(done) => return Ok(done),
            Err(error) if context.is_forwarded => return Err(error),
            Err(error) => error,
        };
        may_have_happened |= retry::may_have_happened(&error);
        let is_repeatable = matches!(request, Repeatable::Write(_)) || error.effect() == Effect::None;
        // Without time for another attempt, the error is more specific than a timeout.
        let pause = pause_after(&error).filter(|pause| is_repeatable && *pause + reserve < context.left());
        let Some(pause) = pause else {
            return Err(final_error(request, error, may_have_happened));
        };
        debug!(%error, ?pause, "request repeated after a pause");
        tokio::select! {
            biased;
            () = sleep(pause) => {}
            error = &mut lost => return Err(final_error(request, error, may_have_happened)),
        }
    }
}

/// After a write's attempt with an unknown outcome, a later rejection does not mean that nothing happened.
fn final_error(request: Repeatable, error: Error, may_have_happened: bool) -> Error {
    match request {
        Repeatable::Write(id) => retry::final_error(error, id, may_have_happened),
        Repeatable::Read | Repeatable::Change => error,
    }
}

/// The pause before another attempt. After overload and clock errors, it is the caller who must wait.
fn pause_after(error: &Error) -> Option<Duration> {
    match error.advice() {
        _ if matches!(error, Error::Overloaded { .. } | Error::ClockAhead { .. }) => None,
        Advice::Redirect(_) => Some(PAUSE_MIN),
        Advice::RetryAfter(pause) => Some(pause.clamp(PAUSE_MIN, PAUSE_MAX)),
        Advice::Fix | Advice::Stop => None,
    }
}
