//! Numbered requests in one gRPC stream, and the callers that wait for their answers.
//!
//! Many requests are in progress at once, and the answers arrive in any order. If the stream fails, requests that were not
//! written to it had no effect, and other writes have an unknown outcome.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use quorate_base::env::sync::Locked;

use crate::error::{Error, Result};
use crate::wire::status::SentCall;
use crate::wire::streams::outbox::{Discarded, Outbox, WaitingFrames};

/// A frame with a request.
pub(in crate::wire) trait Numbered: Message {
    /// The number of its request.
    fn number(&self) -> u64;

    /// The frame that cancels a request.
    fn cancel(number: u64) -> Self;
}

/// Sends frames `F`, and passes the answers `A` to their callers.
pub(in crate::wire) struct Exchange<F, A> {
    outbox: Arc<Outbox<F>>,
    /// By the number of the request. `None`: the stream has failed.
    callers: Mutex<Option<HashMap<u64, oneshot::Sender<Reply<A>>>>>,
    numbers: AtomicU64,
}

/// What a caller gets.
enum Reply<A> {
    Answer(A),
    /// The stream has failed, after or before the request was sent.
    Interrupted(Error),
    NotSent(Error),
}

impl<F: Numbered, A> Exchange<F, A> {
    /// Also returns the frames for the stream.
    pub(in crate::wire) fn new() -> (Exchange<F, A>, WaitingFrames<F>) {
        let (outbox, callers) = (Arc::new(Outbox::default()), Mutex::new(Some(HashMap::new())));
        let frames = WaitingFrames::of(Arc::clone(&outbox));
        (Exchange { outbox, callers, numbers: AtomicU64::new(0) }, frames)
    }

    pub(in crate::wire) fn has_failed(&self) -> bool {
        self.callers.locked().is_none()
    }

    /// Whether the connection is too slow for the waiting requests.
    pub(in crate::wire) fn is_full(&self) -> bool {
        self.outbox.is_full()
    }

    /// The number of requests so far. `None` while one is in progress.
    pub(in crate::wire) fn count_if_idle(&self) -> Option<u64> {
        let is_idle = self.callers.locked().as_ref().is_none_or(HashMap::is_empty);
        is_idle.then(|| self.numbers.load(Ordering::Relaxed))
    }

    /// Sends the frame for the next number, and waits for its answer. `None`: the stream takes no more requests, and nothing
    /// was sent. Cancel-safe, but a dropped write may have taken effect.
    pub(in crate::wire) async fn ask(
        &self,
        frame: impl FnOnce(u64) -> F,
        sent: SentCall<'_>,
        deadline: Instant,
    ) -> Result<Option<A>> {
        let Some(mut caller) = self.add_caller() else { return Ok(None) };
        match self.outbox.push(frame(caller.number)) {
            Ok(()) => {}
            Err(Discarded::TooLarge) => return Err(Error::invalid("request", "too large")),
            Err(Discarded::Closed) => return Ok(None),
        }
        let Ok(reply) = timeout_at(deadline, &mut caller.reply).await else {
            return Err(match caller.cancel() {
                true => sent.timed_out(),
                false => Error::unavailable(sent.what, "could not send the request in time"),
            });
        };
        caller.is_waiting = false;
        match reply {
            Ok(Reply::Answer(answer)) => Ok(Some(answer)),
            Ok(Reply::Interrupted(error)) => Err(sent.interrupted(error)),
            Ok(Reply::NotSent(error)) => Err(error),
            Err(_dropped) => Err(sent.unreadable(&Error::invalid("frame", "has no known response"))),
        }
    }

    /// Wakes the callers of these numbers. Answers to cancelled requests are ignored. `None` is an answer of an unknown kind.
    pub(in crate::wire) fn answer(&self, answers: impl Iterator<Item = (u64, Option<A>)>) {
        let mut callers = self.callers.locked();
        let Some(callers) = &mut *callers else { return };
        for (number, answer) in answers {
            if let (Some(caller), Some(answer)) = (callers.remove(&number), answer) {
                let _ = caller.send(Reply::Answer(answer));
            }
        }
    }

    /// Takes no more requests, and closes this side of the stream after the waiting frames. Answers can still arrive.
    pub(in crate::wire) fn close(&self) {
        self.outbox.close();
    }

    /// Ends all requests, because the stream has ended.
    pub(in crate::wire) fn fail(&self, error: &Error) {
        // First, because from here on no frame is sent.
        let unsent = self.outbox.clear();
        let mut callers = self.callers.locked().take().unwrap_or_default();
        for caller in unsent.filter_map(|frame| callers.remove(&frame.number())) {
            let _ = caller.send(Reply::NotSent(error.clone()));
        }
        for caller in callers.into_values() {
            let _ = caller.send(Reply::Interrupted(error.clone()));
        }
    }

    fn add_caller(&self) -> Option<Caller<'_, F, A>> {
        let number = self.numbers.fetch_add(1, Ordering::Relaxed) + 1;
        let (caller, reply) = oneshot::channel();
        self.callers.locked().as_mut()?.insert(number, caller);
        Some(Caller { exchange: self, number, reply, is_waiting: true })
    }
}

/// A request that waits for its answer. Dropping it cancels the request.
struct Caller<'a, F: Numbered, A> {
    exchange: &'a Exchange<F, A>,
    number: u64,
    reply: oneshot::Receiver<Reply<A>>,
    is_waiting: bool,
}

impl<F: Numbered, A> Caller<'_, F, A> {
    /// Cancels the request. Returns whether it may have been sent.
    fn cancel(&mut self) -> bool {
        self.is_waiting = false;
        let (Exchange { outbox, callers, .. }, number) = (self.exchange, self.number);
        if callers.locked().as_mut().and_then(|callers| callers.remove(&number)).is_none() {
            return true;
        }
        let was_sent = !outbox.take_back(|frame| frame.number() == number);
        if was_sent {
            // If the stream has failed, the receiver has ended its requests.
            let _ = outbox.push(F::cancel(number));
        }
        was_sent
    }
}

impl<F: Numbered, A> Drop for Caller<'_, F, A> {
    fn drop(&mut self) {
        if self.is_waiting {
            self.cancel();
        }
    }
}
