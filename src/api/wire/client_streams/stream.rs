//! One stream `Kv.Requests` of a client, from its opening to its end.

use std::convert::Infallible;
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

/// A stream without requests is closed after one to two such times, because an open one causes pings.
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
    shared: Arc<Shared>,
    _running: AbortOnDropHandle<()>,
}

struct Shared {
    exchange: Exchange<NumberedRequest, Answer>,
    /// Set when a message has passed in both directions.
    connection: OnceLock<StreamConnection>,
    ended: OnceLock<(Ending, Instant)>,
    /// Cancelled when one of the two is set.
    opening: CancellationToken,
    messages: AtomicU64,
}

impl RequestStream {
    /// Opens a stream in the background.
    pub(super) fn open(target: StreamTarget) -> RequestStream {
        let (exchange, frames) = Exchange::new();
        let shared = Arc::new(Shared {
            exchange,
            connection: OnceLock::new(),
            ended: OnceLock::new(),
            opening: CancellationToken::new(),
            messages: AtomicU64::new(0),
        });
        let receiver = Receiver { shared: Arc::clone(&shared), what: Arc::clone(&target.what) };
        let _running = AbortOnDropHandle::new(spawn(receiver.run(target, frames)));
        RequestStream { began: Instant::now(), shared, _running }
    }

    /// Why and since when it takes no more requests.
    pub(super) fn ended(&self) -> Option<(Ending, Instant)> {
        if self.shared.connection.get().is_some_and(|connection| !connection.is_current()) {
            self.shared.end(Ending::Retired);
        }
        self.shared.ended.get().copied()
    }

    pub(super) fn has_room(&self) -> bool {
        self.shared.connection.get().is_some() && !self.shared.exchange.is_full()
    }

    /// Waits until the stream is open or has ended, at most until this time. Cancel-safe.
    pub(super) async fn wait_opened(&self, until: Instant) {
        let _ = timeout_at(until, self.shared.opening.cancelled()).await;
    }

    /// Like [`Exchange::ask`].
    pub(super) async fn ask(
        &self,
        request: NumberedRequest,
        sent: SentCall<'_>,
        deadline: Instant,
    ) -> Result<Option<Answer>> {
        let shared = &*self.shared;
        let _attempt = Attempt { shared, deadline, messages: shared.messages.load(Ordering::Relaxed) };
        shared.exchange.ask(|number| NumberedRequest { number, ..request }, sent, deadline).await
    }

    /// Discards the connection if this answer comes from the wrong node.
    pub(super) fn check(&self, status: &Status) {
        self.shared.connection.get().inspect(|connection| connection.check(status));
    }
}

impl Shared {
    /// Takes no more requests. The first reason counts.
    fn end(&self, ending: Ending) {
        self.ended.get_or_init(|| (ending, Instant::now()));
        self.exchange.close();
        self.opening.cancel();
    }

    fn take(&self, batch: AnswerBatch) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        if batch.closing {
            self.end(Ending::NodeAway);
        }
        self.exchange.answer(batch.answers.into_iter().map(|answer| (answer.number, answer.kind)));
    }

    async fn end_when_idle(&self) -> Infallible {
        loop {
            let before = self.exchange.count_if_idle();
            sleep(IDLE).await;
            if before.is_some() && before == self.exchange.count_if_idle() {
                self.end(Ending::Retired);
                return pending().await;
            }
        }
    }
}

/// Retires a stream in which nothing has arrived during a whole attempt. A proxy can answer pings for a stream that it has lost.
/// It acts when it is dropped, because the caller may notice the deadline first.
struct Attempt<'a> {
    shared: &'a Shared,
    deadline: Instant,
    messages: u64,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.shared.messages.load(Ordering::Relaxed) == self.messages && Instant::now() >= self.deadline {
            self.shared.end(Ending::Retired);
        }
    }
}

/// The task of a stream.
struct Receiver {
    shared: Arc<Shared>,
    what: Arc<str>,
}

impl Receiver {
    async fn run(self, target: StreamTarget, frames: WaitingFrames<NumberedRequest>) {
        let shared = &self.shared;
        let Ok(connection) = target.connect().await else { return shared.end(Ending::NodeAway) };
        let answers = match connection.accepted(open(&connection, frames)).await {
            Ok(Some(answers)) => answers,
            Ok(None) => return shared.end(Ending::Unsupported),
            Err(_) => return shared.end(Ending::Failed),
        };
        let connection = shared.connection.get_or_init(|| connection);
        shared.opening.cancel();
        let error = tokio::select! {
            biased;
            error = connection.receive(answers, |batch| shared.take(batch)) => error,
            never = shared.end_when_idle() => match never {},
        };
        shared.end(Ending::Failed);
        shared.exchange.fail(&error);
    }
}

impl Drop for Receiver {
    /// The runtime of this task may stop while other runtimes use the client.
    fn drop(&mut self) {
        self.shared.end(Ending::Retired);
        self.shared.exchange.fail(&Error::unavailable(&self.what, "the task of its stream has ended"));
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
