//! Serves the stream `Kv.Requests`. The sender of the Rust library is in `wire/client_streams`.
//!
//! Each request goes through the function of its call. One task reads the stream, and starts a task for the requests of each
//! message. So one stream can use all cores.

use std::collections::HashMap;
use std::future::ready;
use std::mem;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{AbortHandle, AbortRegistration, Abortable, BoxFuture};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, TryFutureExt, stream};
use prost::Message as _;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status, Streaming};

use quorate_api::error::Error;
use quorate_api::wire::batch::{Encoded, EncodedRequest, RequestBatch};
use quorate_api::wire::codec::decode;
use quorate_api::wire::proto::v1::AnswerBatch;
use quorate_api::wire::proto::v1::numbered_answer::Kind as Answer;
use quorate_api::wire::status::to_failure;
use quorate_api::wire::trace::Parent;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn;
use quorate_base::telemetry::metrics;

use crate::memory::budget::Claim;
use crate::ports::endpoint::CallContext;
use crate::ports::grpc::key_calls::KeyCalls;
use crate::ports::grpc::stream_answers::{Answers, stream_full};
use crate::ports::request_budget::RequestBudget;

/// Requests in progress in one stream, without those of watches. Full: further ones get `OVERLOADED`.
pub const REQUESTS_MAX: usize = 1_024;
/// Requests that share a task.
const REQUESTS_PER_TASK_MAX: usize = 64;
/// Reading is throttled to one refusal per this time. A refusal costs nearly as much as an answer, and sending a
/// request costs a flood almost nothing.
const REFUSAL_TIME: Duration = Duration::from_micros(500);
/// The refusals of this time cause no pause, so that all requests in progress can fail at once, as during an election.
const REFUSALS_BURST: Duration = Duration::from_secs(1);
/// The buffer of a message up to this size is not taken from the budget. Each connection has buffers of that size.
const BUFFER_BYTES_FREE: usize = 16 * 1024;
/// After `closing`, the node waits this long for the client to close the stream. Until then, requests that are on their way are
/// refused, instead of having an unknown outcome.
const CLOSING_MAX: Duration = Duration::from_millis(500);

/// The answers to the requests of one stream. Dropping them ends the requests.
pub(super) fn serve(
    calls: Arc<KeyCalls>,
    caller: CallContext,
    budget: RequestBudget,
    batches: Streaming<RequestBatch>,
) -> BoxStream<'static, Result<AnswerBatch, Status>> {
    let answers = Answers::new(Arc::clone(budget.budgets()));
    let shared =
        Arc::new(StreamState { answers, in_progress: Mutex::default(), refusals: AtomicU32::new(0) });
    let reader = Reader {
        closing: calls.closing.child_token(),
        calls,
        caller,
        budget,
        buffer: None,
        refused_until: Instant::now(),
        shared: Arc::clone(&shared),
        ready: Vec::new(),
        tasks: JoinSet::new(),
    };
    let reading = AbortOnDropHandle::new(spawn(reader.run(batches)));

    let messages = stream::poll_fn(move |context| {
        // The stream owns the handle, so dropping the stream aborts the reader.
        let _reading = &reading;
        shared.answers.poll_message(context)
    });
    messages.boxed()
}

/// What the tasks of a stream share.
struct StreamState {
    answers: Answers,
    in_progress: Mutex<RequestTable>,
    /// The refusals that the reader has not counted yet.
    refusals: AtomicU32,
}

impl StreamState {
    /// All watches of a node can fail at once, so they do not count as refusals.
    fn answer(&self, number: u64, answer: Answer, is_watch: bool) {
        if let Answer::Failure(failure) = &answer
            && matches!(Code::from(failure.code), Code::ResourceExhausted | Code::Unavailable)
            && !is_watch
        {
            self.refusals.fetch_add(1, Ordering::Relaxed);
        }
        self.answers.push(number, answer);
    }
}

/// The requests without an answer.
#[derive(Default)]
struct RequestTable {
    by_number: HashMap<u64, RequestHandle>,
    watches: usize,
}

struct RequestHandle {
    is_watch: bool,
    /// `None` for a write: it may be applied in any case, so it keeps its permit.
    cancel: Option<AbortHandle>,
}

impl RequestTable {
    /// Registers a request. Returns the abort registration of a read, or the refusal to send as the answer.
    fn add(&mut self, number: u64, kind: &Encoded) -> Result<Option<AbortRegistration>, Box<Answer>> {
        if self.by_number.contains_key(&number) {
            let reason = format!("{number} belongs to an earlier request, which is still in progress");
            return Err(failed(&Error::invalid("number", reason).into()).into());
        }

        let is_watch = matches!(kind, Encoded::Follow(_));
        if !is_watch && self.by_number.len() - self.watches >= REQUESTS_MAX {
            return Err(stream_full("the list of requests in progress in this stream").into());
        }

        let is_read = is_watch || matches!(kind, Encoded::Get(_) | Encoded::BatchGet(_));
        let (cancel, cancelled) = if is_read {
            let (handle, registration) = AbortHandle::new_pair();
            (Some(handle), Some(registration))
        } else {
            (None, None)
        };
        self.by_number.insert(number, RequestHandle { is_watch, cancel });
        self.watches += usize::from(is_watch);
        Ok(cancelled)
    }

    fn cancel(&self, number: u64) {
        if let Some(request) = self.by_number.get(&number)
            && let Some(cancel) = &request.cancel
        {
            cancel.abort();
        }
    }

    /// Returns whether it was a watch.
    fn remove(&mut self, number: u64) -> bool {
        let is_watch = self.by_number.remove(&number).is_some_and(|running| running.is_watch);
        self.watches -= usize::from(is_watch);
        is_watch
    }
}

/// A request that has its permits.
struct AcceptedRequest {
    number: u64,
    answering: BoxFuture<'static, Result<Answer, Status>>,
    cancelled: Option<AbortRegistration>,
    /// Its bytes and its permit in the budget of the port.
    permits: (Claim, OwnedSemaphorePermit),
}

impl AcceptedRequest {
    async fn run(self, shared: &StreamState) {
        let answer = match self.cancelled {
            None => self.answering.await,
            Some(cancelled) => Abortable::new(self.answering, cancelled)
                .await
                .unwrap_or_else(|_| Err(Status::cancelled("the client has cancelled the request"))),
        };

        drop(self.permits);
        let is_watch = shared.in_progress.locked().remove(self.number);
        shared.answer(self.number, answer.unwrap_or_else(|status| failed(&status)), is_watch);
    }
}

/// Reads the requests of a stream.
struct Reader {
    calls: Arc<KeyCalls>,
    caller: CallContext,
    budget: RequestBudget,
    /// The bytes of the largest message so far, if it was large.
    buffer: Option<Claim>,
    /// Each refusal advances this by `REFUSAL_TIME`. Reading pauses while it is more than `REFUSALS_BURST` ahead.
    refused_until: Instant,
    /// Cancelled when the stream takes no more requests.
    closing: CancellationToken,
    shared: Arc<StreamState>,
    /// The requests for the next task.
    ready: Vec<AcceptedRequest>,
    tasks: JoinSet<()>,
}

impl Reader {
    async fn run(mut self, batches: Streaming<RequestBatch>) {
        let shared = Arc::clone(&self.shared);
        let status = tokio::select! {
            biased;
            served = self.answer_all(batches) => served.err(),
            status = shared.answers.wait_until_unread() => Some(status),
        };
        shared.answers.end(status);
    }

    async fn answer_all(&mut self, batches: Streaming<RequestBatch>) -> Result<(), Status> {
        self.read_until_closing(batches).await?;
        while let Some(ended) = self.tasks.join_next().await {
            ended.map_err(task_failed)?;
        }
        self.shared.answers.wait_until_taken().await;
        Ok(())
    }

    async fn read_until_closing(&mut self, batches: Streaming<RequestBatch>) -> Result<(), Status> {
        let closing = self.closing.clone();
        let shared = Arc::clone(&self.shared);
        let mut reading = pin!(self.read(batches));
        if let Some(read) = closing.run_until_cancelled(&mut reading).await {
            return read;
        }

        // Announce the end, and keep reading to refuse the requests that are already on their way.
        shared.answers.send_message(true);
        timeout(CLOSING_MAX, reading).await.unwrap_or(Ok(()))
    }

    /// Returns when the client has closed its side. Every accepted request has a task at each await.
    async fn read(&mut self, mut batches: Streaming<RequestBatch>) -> Result<(), Status> {
        while let Some(batch) = batches.message().await? {
            let requests = &batch.requests;
            if requests.is_empty() {
                self.shared.answers.send_message(false);
            }

            let mut bytes = self.budget.take(requests.iter().map(Bytes::len).sum()).map_err(Status::from);
            for chunk in requests.chunks(REQUESTS_PER_TASK_MAX) {
                debug_assert!(self.ready.is_empty(), "an accepted request has no task");
                self.maybe_pause().await?;

                let is_closing = self.closing.is_cancelled();
                for request in chunk {
                    let permit =
                        if is_closing { Err(closing()) } else { split_permit(&mut bytes, request.len()) };
                    self.take(request, permit)?;
                }
                self.start_task()?;
            }

            self.count_buffer(batch.encoded_len());
        }
        Ok(())
    }

    /// Waits while many answers are unread, and after many refusals. Fails if the node has no memory for what arrives meanwhile.
    async fn maybe_pause(&mut self) -> Result<(), Status> {
        if !self.shared.answers.has_room() {
            let _window = self.budget.take_window()?;
            self.shared.answers.wait_for_room().await;
        }

        let refusals = self.shared.refusals.swap(0, Ordering::Relaxed);
        if refusals == 0 {
            return Ok(());
        }

        let now = Instant::now();
        self.refused_until = self.refused_until.max(now) + refusals * REFUSAL_TIME;
        if self.refused_until > now + REFUSALS_BURST {
            let _window = self.budget.take_window()?;
            sleep_until(self.refused_until - REFUSALS_BURST).await;
        }
        Ok(())
    }

    /// tonic keeps the buffer of the largest message until the stream ends. Closes the stream if the port has no room for it.
    fn count_buffer(&mut self, bytes: usize) {
        if bytes <= self.buffer.as_ref().map_or(BUFFER_BYTES_FREE, Claim::bytes) {
            return;
        }

        drop(self.buffer.take());
        self.buffer = self.budget.take_for_stream(bytes).ok();
        if self.buffer.is_none() {
            self.closing.cancel();
        }
    }

    /// Accepts, refuses or cancels a request. An error ends the stream.
    fn take(&mut self, encoded: &[u8], bytes: Result<Claim, Status>) -> Result<(), Status> {
        // A copy, so that a slow request does not keep its whole message in memory.
        let request = EncodedRequest::decode(Bytes::copy_from_slice(encoded))
            .map_err(|error| Status::invalid_argument(format!("decode a request of the stream: {error}")))?;

        let number = request.number;
        let is_watch = matches!(request.kind, Some(Encoded::Follow(_)));
        if let Some(Encoded::Cancel(_)) = request.kind {
            self.shared.in_progress.locked().cancel(number);
            return Ok(());
        }

        match self.accept(request, bytes) {
            Ok(accepted) => self.ready.push(accepted),
            Err(refusal) => self.shared.answer(number, *refusal, is_watch),
        }
        Ok(())
    }

    fn accept(
        &self,
        EncodedRequest { number, timeout_ms, traceparent, kind }: EncodedRequest,
        bytes: Result<Claim, Status>,
    ) -> Result<AcceptedRequest, Box<Answer>> {
        let refused = |status: Status| Box::new(failed(&status));
        let kind = kind.ok_or_else(|| refused(unknown_kind()))?;
        let permits = (bytes.map_err(refused)?, self.budget.open_call().map_err(refused)?);
        let cancelled = self.shared.in_progress.locked().add(number, &kind)?;

        let traceparent = if traceparent.is_empty() { None } else { Some(&traceparent[..]) };
        let caller = CallContext {
            deadline: if timeout_ms > 0 { Some(Duration::from_millis(timeout_ms.into())) } else { None },
            trace: Parent::of_header(traceparent, self.calls.endpoint.is_for_clients()),
            ..self.caller.clone()
        };
        Ok(AcceptedRequest {
            number,
            answering: answer(Arc::clone(&self.calls), caller, kind),
            cancelled,
            permits,
        })
    }

    fn start_task(&mut self) -> Result<(), Status> {
        while let Some(ended) = self.tasks.try_join_next() {
            ended.map_err(task_failed)?;
        }

        let accepted = mem::take(&mut self.ready);
        let shared = Arc::clone(&self.shared);
        if !accepted.is_empty() {
            metrics::stream_requests(accepted.len());
            self.tasks.spawn(async move {
                let mut running: FuturesUnordered<_> =
                    accepted.into_iter().map(|it| it.run(&shared)).collect();
                while running.next().await.is_some() {}
            });
        }
        Ok(())
    }
}

impl Drop for Reader {
    /// Ends the stream after a panic, so that the client does not wait for answers.
    fn drop(&mut self) {
        self.shared.answers.end(Some(Error::Internal("the task of the stream has ended".to_owned()).into()));
    }
}

/// Decodes a request, and makes its call. Each kind has its own box, so that a waiting watch is not as large as a write.
fn answer(
    calls: Arc<KeyCalls>,
    caller: CallContext,
    kind: Encoded,
) -> BoxFuture<'static, Result<Answer, Status>> {
    match kind {
        Encoded::Get(get) => async move { calls.get(caller, decode(get)?).await.map(Answer::Get) }.boxed(),
        Encoded::BatchGet(get) => {
            async move { calls.batch_get(caller, decode(get)?).await.map(Answer::BatchGet) }.boxed()
        }
        Encoded::Put(put) => async move { calls.put(caller, decode(put)?).await.map(Answer::Put) }.boxed(),
        Encoded::Delete(delete) => {
            async move { calls.delete(caller, decode(delete)?).await.map(Answer::Delete) }.boxed()
        }
        Encoded::Write(write) => {
            async move { calls.write(caller, decode(write)?).await.map(Answer::Write) }.boxed()
        }
        Encoded::Follow(follow) => match decode(follow).and_then(|follow| calls.follow(caller, follow)) {
            Ok(followed) => followed.map_ok(Answer::Follow).boxed(),
            Err(status) => ready(Err(status)).boxed(),
        },
        Encoded::Cancel(_) => ready(Err(unknown_kind())).boxed(),
    }
}

/// The bytes of one request, out of those of its message.
fn split_permit(message: &mut Result<Claim, Status>, bytes: usize) -> Result<Claim, Status> {
    let message = message.as_mut().map_err(|status| status.clone())?;
    Ok(message.split(bytes))
}

fn failed(status: &Status) -> Answer {
    Answer::Failure(to_failure(status))
}

fn closing() -> Status {
    Error::unavailable("the stream", "the node is closing it").into()
}

fn unknown_kind() -> Status {
    Error::invalid("kind", "is not set, or this node does not know it").into()
}

fn task_failed(error: JoinError) -> Status {
    Error::Internal(format!("answer a request: {error}")).into()
}
