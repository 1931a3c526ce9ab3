//! The answers of one stream `Kv.Requests` that the connection has not taken yet.
//!
//! A read of 20 bytes can return 1 MiB, so the limits for requests do not bound their answers. Answers have a limit in
//! each stream, and count in the node's budget for answers. They keep nothing of the budget for requests, so that a client that does not read
//! takes nothing that others need.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tonic::Status;

use quorate_api::wire::proto::v1::numbered_answer::{Failure, Kind};
use quorate_api::wire::proto::v1::{AnswerBatch, NumberedAnswer};
use quorate_api::wire::status::{to_failure, to_status};
use quorate_base::env::sync::Locked;
use quorate_base::env::turn::wake_after_turn;

use crate::memory::budget::Claim;
use crate::memory::budgets::{Budgets, Receiver};
use crate::ports::endpoint::{OVERLOADED_RETRY, overloaded};

/// Bytes of unread answers in one stream. Full: a read whose answer does not fit gets `OVERLOADED`.
pub const UNREAD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// With this many unread answers, or half of the bytes, the node reads no further requests.
const UNREAD_ANSWERS_ENOUGH: usize = 1_024;
/// A larger answer gets a message of its own, and smaller ones pass it.
const SMALL_BYTES_MAX: usize = 64 * 1024;
/// A message gets no further answers above this size.
const MESSAGE_BYTES_ENOUGH: usize = 256 * 1024;
/// The stream ends if answers wait and the connection takes none for this time.
const UNREAD_MAX: Duration = Duration::from_secs(30);

/// The unread answers of a stream.
pub(super) struct Answers {
    budgets: Arc<Budgets>,
    queues: Mutex<Queues>,
}

#[derive(Default)]
struct Queues {
    small: VecDeque<Unread>,
    large: VecDeque<Unread>,
    /// The two queues take turns.
    is_large_next: bool,
    bytes: usize,
    /// When the connection last took a message, or the first answer was added. `None`: no answer waits.
    waiting_since: Option<Instant>,
    /// A message is sent even without answers.
    is_message_due: bool,
    is_closing: bool,
    /// The status is `None` for a normal end, and after it was sent.
    end: Option<Option<Status>>,
    writer: Option<Waker>,
    reader: Option<Waker>,
}

struct Unread {
    answer: NumberedAnswer,
    bytes: usize,
    _claim: Claim,
}

impl Answers {
    pub(super) fn new(budgets: Arc<Budgets>) -> Answers {
        Answers { budgets, queues: Mutex::default() }
    }

    /// Adds an answer. The connection gets it at the end of this pass. Failures and answers to writes are small, and always fit.
    pub(super) fn push(&self, number: u64, kind: Kind) {
        let bytes = kind.encoded_len();
        let is_read = matches!(kind, Kind::Get(_) | Kind::BatchGet(_) | Kind::Follow(_));
        let mut queues = self.queues.locked();
        if is_read
            && (queues.bytes + bytes > UNREAD_BYTES_MAX || self.budgets.check_unread(queues.bytes).is_err())
        {
            drop(queues);
            return self.push(number, stream_full("the buffer for unread answers in streams"));
        }

        let _claim = self.budgets.count_answer(Receiver::Client, bytes);
        let answer = NumberedAnswer { number, kind: Some(kind) };
        queues.add(Unread { answer, bytes, _claim });
        // The waker stays, so that an answer does not wait for the pass of another thread.
        let writer = queues.writer.clone();
        drop(queues);
        writer.iter().for_each(wake_after_turn);
    }

    /// Sends a message, even if there is no answer. `is_closing` tells the client that the stream takes no more requests.
    pub(super) fn send_message(&self, is_closing: bool) {
        self.change(|queues| {
            queues.is_message_due = true;
            queues.is_closing |= is_closing;
        });
    }

    /// Ends the stream and drops its answers. The first status counts.
    pub(super) fn end(&self, status: Option<Status>) {
        self.change(|queues| {
            let end = queues.end.take().or(Some(status));
            *queues = Queues { end, writer: queues.writer.take(), ..Queues::default() };
        });
    }

    /// Whether the node may read further requests.
    pub(super) fn has_room(&self) -> bool {
        self.queues.locked().has_room()
    }

    /// Waits until the node may read further requests. For one task only. Cancel-safe.
    pub(super) async fn wait_for_room(&self) {
        self.wait_until(Queues::has_room).await;
    }

    /// Waits until the connection has taken all messages. For the same task. Cancel-safe.
    pub(super) async fn wait_until_taken(&self) {
        self.wait_until(|queues| queues.count() == 0 && !queues.is_message_due).await;
    }

    /// Returns when the client has stopped reading, with the status for the stream. Cancel-safe.
    pub(super) async fn wait_until_unread(&self) -> Status {
        loop {
            let (since, now) = (self.queues.locked().waiting_since, Instant::now());
            let limit = since.unwrap_or(now) + UNREAD_MAX;
            if limit <= now {
                let seconds = UNREAD_MAX.as_secs();
                return Status::deadline_exceeded(format!("the client has read no answer for {seconds} s"));
            }
            sleep_until(limit).await;
        }
    }

    /// The next message for the connection.
    pub(super) fn poll_message(&self, context: &Context<'_>) -> Poll<Option<Result<AnswerBatch, Status>>> {
        let mut queues = self.queues.locked();
        if let Some(status) = &mut queues.end {
            return Poll::Ready(status.take().map(Err));
        }
        if queues.count() == 0 && !queues.is_message_due {
            queues.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let (taken, closing, reader) = (queues.take(), queues.is_closing, queues.reader.take());
        drop(queues);
        reader.into_iter().for_each(Waker::wake);
        let answers = taken.into_iter().map(|unread| unread.answer).collect();
        Poll::Ready(Some(Ok(AnswerBatch { answers, closing })))
    }

    fn change(&self, change: impl FnOnce(&mut Queues)) {
        let mut queues = self.queues.locked();
        change(&mut queues);
        let writer = queues.writer.take();
        drop(queues);
        writer.into_iter().for_each(Waker::wake);
    }

    async fn wait_until(&self, holds: impl Fn(&Queues) -> bool) {
        poll_fn(|context| {
            let mut queues = self.queues.locked();
            if holds(&queues) {
                return Poll::Ready(());
            }
            queues.reader = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

impl Queues {
    fn count(&self) -> usize {
        self.small.len() + self.large.len()
    }

    fn has_room(&self) -> bool {
        self.count() < UNREAD_ANSWERS_ENOUGH && self.bytes < UNREAD_BYTES_MAX / 2
    }

    fn add(&mut self, unread: Unread) {
        if self.end.is_some() {
            return;
        }
        self.waiting_since.get_or_insert_with(Instant::now);
        self.bytes += unread.bytes;
        let queue = if unread.bytes > SMALL_BYTES_MAX { &mut self.large } else { &mut self.small };
        queue.push_back(unread);
    }

    /// Takes the answers of one message.
    fn take(&mut self) -> Vec<Unread> {
        let is_large = !self.large.is_empty() && (self.is_large_next || self.small.is_empty());
        let (queue, enough) =
            if is_large { (&mut self.large, 1) } else { (&mut self.small, MESSAGE_BYTES_ENOUGH) };
        let (mut taken, mut bytes) = (Vec::with_capacity(queue.len()), 0);
        while bytes < enough
            && let Some(unread) = queue.pop_front()
        {
            bytes += unread.bytes;
            taken.push(unread);
        }
        self.bytes -= bytes;
        self.waiting_since = (self.count() > 0).then(Instant::now);
        (self.is_large_next, self.is_message_due, self.writer) = (!is_large, false, None);
        taken
    }
}

/// The answer to a request for which only this stream has no room.
pub(super) fn stream_full(limit: &str) -> Kind {
    let status = to_status(&overloaded(limit, OVERLOADED_RETRY), None);
    Kind::Failure(Failure { stream_full: true, ..to_failure(&status) })
}
