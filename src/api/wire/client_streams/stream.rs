//! One stream `Kv.Requests` of a client, from its opening to its end.

use std::future::{pending, ready};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status, Streaming};

use quorate_base::env::tasks::spawn;

use crate::error::{Error, Result};
use crate::wire::batch::RequestBatch;
use crate::wire::client_streams::schedule::Ending;
use crate::wire::connector::MESSAGE_BYTES_MAX;
use crate::wire::proto::v1::kv_client::KvClient;
use crate::wire::proto::v1::numbered_answer::Kind as Answer;
use crate::wire::proto::v1::numbered_request::{Cancel, Kind};
use crate::wire::proto::v1::{AnswerBatch, NumberedRequest};
use crate::wire::status::SentCall;
use crate::wire::streams::exchange::{Exchange, Numbered};
use crate::wire::streams::outbox::WaitingFrames;
use crate::wire::streams::{StreamConnection, StreamTarget};

/// A stream without requests is closed after one to two of these intervals, because an open one causes pings.
const IDLE: Duration = Duration::from_secs(1);

impl Numbered for NumberedRequest {
    fn number(&self) -> u64 {
        self.number
    }

    fn cancel(number: u64) -> NumberedRequest {
        NumberedRequest { number, kind: Some(Kind::Cancel(Cancel {})), ..NumberedRequest::default() }
    }
}

/// A stream that is being opened, is open, or has ended. Dropping it ends the call.
pub(super) struct RequestStream {
    pub(super) began: Instant,
    state: Arc<StreamState>,
    _task: AbortOnDropHandle<()>,
}

/// The state that the callers share with the task of the stream.
struct StreamState {
    exchange: Exchange<NumberedRequest, Answer>,
    /// Set when a message has passed in both directions.
    connection: OnceLock<StreamConnection>,
    ended: OnceLock<(Ending, Instant)>,
    /// Cancelled when `connection` or `ended` is set.
    opening: CancellationToken,
    batches_received: AtomicU64,
}

impl RequestStream {
    /// Opens a stream in the background.
    pub(super) fn open(target: StreamTarget) -> RequestStream {
        let (exchange, frames) = Exchange::new();
        let state = Arc::new(StreamState {
            exchange,
            connection: OnceLock::new(),
            ended: OnceLock::new(),
            opening: CancellationToken::new(),
            batches_received: AtomicU64::new(0),
        });

        let receiver = Receiver { state: Arc::clone(&state), what: Arc::clone(&target.what) };
        let _task = AbortOnDropHandle::new(spawn(receiver.run(target, frames)));
        RequestStream { began: Instant::now(), state, _task }
    }

    /// Takes no more requests. Those in flight still get their answers.
    pub(super) fn retire(&self) {
        self.state.end(Ending::Retired);
    }

    /// Why and since when it takes no more requests.
    pub(super) fn ended(&self) -> Option<(Ending, Instant)> {
        if self.state.connection.get().is_some_and(|connection| !connection.is_current()) {
            self.state.end(Ending::Retired);
        }
        self.state.ended.get().copied()
    }

    /// Whether the stream was opened and its queue is not full.
    pub(super) fn has_room(&self) -> bool {
        self.state.connection.get().is_some() && !self.state.exchange.is_full()
    }

    /// Waits until the stream is open or has ended, at most until this time. Cancel-safe.
    pub(super) async fn wait_opened(&self, until: Instant) {
        let _ = timeout_at(until, self.state.opening.cancelled()).await;
    }

    /// Like [`Exchange::ask`].
    pub(super) async fn ask(
        &self,
        request: NumberedRequest,
        sent: SentCall<'_>,
        deadline: Instant,
    ) -> Result<Option<Answer>> {
        let state = &*self.state;
        let _guard = SilenceGuard {
            state,
            deadline,
            batches_received: state.batches_received.load(Ordering::Relaxed),
        };
        state.exchange.ask(|number| NumberedRequest { number, ..request }, sent, deadline).await
    }

    /// Discards the connection if this answer comes from the wrong node.
    pub(super) fn check(&self, status: &Status) {
        if let Some(connection) = self.state.connection.get() {
            connection.check(status);
        }
    }
}

impl StreamState {
    /// Stops accepting requests. Only the first reason is recorded.
    fn end(&self, ending: Ending) {
        self.ended.get_or_init(|| (ending, Instant::now()));
        self.exchange.close();
        self.opening.cancel();
    }

    fn deliver(&self, batch: AnswerBatch) {
        self.batches_received.fetch_add(1, Ordering::Relaxed);
        if batch.closing {
            self.end(Ending::NodeAway);
        }
        self.exchange.answer(batch.answers.into_iter().map(|answer| (answer.number, answer.kind)));
    }

    /// Retires the stream after an interval without requests. Never returns, so that the task keeps receiving answers.
    async fn end_when_idle(&self) -> ! {
        loop {
            let before = self.exchange.count_if_idle();
            sleep(IDLE).await;
            if before.is_some() && before == self.exchange.count_if_idle() {
                break;
            }
        }
        self.end(Ending::Retired);
        pending().await
    }
}

/// Retires a stream in which nothing has arrived during a whole attempt. A proxy can answer pings for a stream that it has lost.
/// The check runs on drop, because the caller may notice the deadline first.
struct SilenceGuard<'a> {
    state: &'a StreamState,
    deadline: Instant,
    batches_received: u64,
}

impl Drop for SilenceGuard<'_> {
    fn drop(&mut self) {
        if self.state.batches_received.load(Ordering::Relaxed) == self.batches_received
            && Instant::now() >= self.deadline
        {
            self.state.end(Ending::Retired);
        }
    }
}

/// The task of a stream.
struct Receiver {
    state: Arc<StreamState>,
    what: Arc<str>,
}

impl Receiver {
    async fn run(self, target: StreamTarget, frames: WaitingFrames<NumberedRequest>) {
        let state = &self.state;
        let Ok(connection) = target.connect().await else { return state.end(Ending::NodeAway) };
        let answers = match connection.accepted(open(&connection, frames)).await {
            Ok(Some(answers)) => answers,
            Ok(None) => return state.end(Ending::Unsupported),
            Err(_) => return state.end(Ending::Failed),
        };

        let connection = state.connection.get_or_init(|| connection);
        state.opening.cancel();

        let error = tokio::select! {
            biased;
            error = connection.receive(answers, |batch| state.deliver(batch)) => error,
            never = state.end_when_idle() => match never {},
        };

        // If the stream was retired or the node has announced its stop, that reason stays.
        state.end(Ending::Failed);
        state.exchange.fail(&error);
    }
}

impl Drop for Receiver {
    /// The runtime of this task may stop while other runtimes use the client.
    fn drop(&mut self) {
        self.state.end(Ending::Retired);
        self.state.exchange.fail(&Error::unavailable(&self.what, "the task of its stream has ended"));
    }
}

/// Makes the call, and waits for the answer to an empty batch. `None`: the receiver does not know the call.
async fn open(
    connection: &StreamConnection,
    frames: WaitingFrames<NumberedRequest>,
) -> Result<Option<Streaming<AnswerBatch>>, Status> {
    let batches = stream::once(ready(RequestBatch::default())).chain(frames.map(RequestBatch::of));
    let mut client = KvClient::new(connection.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let mut answers = match client.requests(connection.request(batches)).await {
        Err(status) if status.code() == Code::Unimplemented => return Ok(None),
        accepted => accepted?.into_inner(),
    };

    match answers.message().await? {
        Some(first) if !first.closing => Ok(Some(answers)),
        Some(_) | None => Err(Status::unavailable("it closed the stream")),
    }
}
