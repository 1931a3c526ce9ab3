//! Forwards frequent, small requests to another node, as frames of one gRPC stream. The receiver is in
//! `server/grpc/forwards.rs`.
//!
//! A frame costs a fraction of a gRPC call. Many requests are in progress at once, each with its number, and the
//! responses arrive in any order. If the stream fails, requests that were not written to it had no effect, and
//! other writes have an unknown outcome.
//!
//! A node of an earlier version does not have the stream. It gets calls instead, until it reconnects.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;
use tonic::metadata::MetadataMap;

use crate::env::sync::Locked;
use crate::error::{Error, Result};
use crate::types::request::WriteKind;
use crate::wire::connector::Connector;
use crate::wire::convert::{kv, required, transactions, transport};
use crate::wire::origin::Origin;
use crate::wire::outbox::{Discarded, Outbox, WaitingFrames};
use crate::wire::proto::v1;
use crate::wire::proto::v1::forward_request::frame::Body;
use crate::wire::proto::v1::forward_request::{Cancel, Frame};
use crate::wire::proto::v1::forward_response;
use crate::wire::proto::v1::forward_response::frame::Body as Answer;
use crate::wire::request::{InternalRequest, InternalResponse, KeyRequest, KeyResponse, Request, Response};
use crate::wire::status;
use crate::wire::status::SentCall;
use crate::wire::streams::{Breakable, KeptStream, StreamConnection};

/// Larger writes are sent as calls, because they would delay the frames behind them.
const WRITE_BYTES_MAX: usize = 64 * 1024;
/// A node accepts the stream with this header if it takes steps of writes to several shards as frames.
pub const STEPS_HEADER: &str = "quorate-steps";

/// Whether a request is sent as a frame.
pub fn is_framed(request: &Request) -> bool {
    match request {
        Request::Keys(KeyRequest::Get(_)) | Request::Internal(InternalRequest::ReadPosition(..)) => true,
        Request::Keys(KeyRequest::Write(write)) => {
            matches!(write.kind, WriteKind::Keys { .. }) && write.bytes() <= WRITE_BYTES_MAX
        }
        Request::Internal(InternalRequest::ApplyStep(request)) => request.step.bytes() <= WRITE_BYTES_MAX,
        Request::Keys(_)
        | Request::Keyspace(_)
        | Request::Admin(_)
        | Request::Routing(_)
        | Request::Raft(..)
        | Request::Internal(_) => false,
    }
}

/// Keeps the stream of forwarded requests to one node.
#[derive(Default)]
pub struct ForwardStreams(KeptStream<Forwarding>);

impl ForwardStreams {
    /// Returns the way to the node. After an error, nothing was sent. Cancel-safe.
    pub async fn open(
        &self,
        connector: &Arc<Connector>,
        what: &Arc<str>,
        headers: impl FnOnce() -> MetadataMap,
    ) -> Result<Arc<Forwarding>> {
        self.0.get(connector, what, headers, Forwarding::open).await
    }
}

/// How a node accepts forwarded requests.
pub enum Forwarding {
    Frames(ForwardStream),
    /// As calls, because its version does not have the stream. It may have another version after it reconnects.
    Calls(StreamConnection),
}

impl Breakable for Forwarding {
    fn is_open(&self) -> bool {
        match self {
            Forwarding::Frames(stream) => stream.callers.0.locked().is_ok(),
            Forwarding::Calls(connection) => connection.is_current(),
        }
    }
}

impl Forwarding {
    async fn open(connection: StreamConnection) -> Result<Forwarding> {
        let outbox = Arc::new(Outbox::default());
        let frames = WaitingFrames::of(outbox.clone()).map(|frames| v1::ForwardRequest { frames });
        let mut client = connection.client();
        let accepting = client.forward(connection.request(frames)).map(|accepted| match accepted {
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            accepted => accepted.map(Some),
        });
        let Some(answers) = connection.accepted(accepting).await? else {
            return Ok(Forwarding::Calls(connection));
        };
        let takes_steps = answers.metadata().contains_key(STEPS_HEADER);
        let (answers, callers) = (answers.into_inner(), Arc::new(Callers::default()));
        let (answered, unsent) = (callers.clone(), outbox.clone());
        let receiving = async move {
            let take = |message: v1::ForwardResponse| answered.answer(message.frames);
            let error = connection.receive(answers, take).await;
            // First, because from here on no frame is sent.
            let unsent = unsent.clear();
            answered.fail(&error, unsent.map(|frame| frame.number));
        };
        let _receiving = AbortOnDropHandle::new(tokio::spawn(receiving));
        Ok(Forwarding::Frames(ForwardStream {
            outbox,
            callers,
            numbers: AtomicU64::new(1),
            takes_steps,
            _receiving,
        }))
    }
}

/// An open stream of forwarded requests.
pub struct ForwardStream {
    outbox: Arc<Outbox<Frame>>,
    callers: Arc<Callers>,
    numbers: AtomicU64,
    takes_steps: bool,
    _receiving: AbortOnDropHandle<()>,
}

impl ForwardStream {
    /// Whether the release of the receiver knows the frame for this request.
    pub fn accepts(&self, request: &Request) -> bool {
        self.takes_steps || !matches!(request, Request::Internal(InternalRequest::ApplyStep(_)))
    }

    /// Sends a request for which [`is_framed`] is true, and waits for its response. Cancel-safe, but a dropped write
    /// may have taken effect.
    ///
    /// # Errors
    /// `Overloaded` if the connection is too slow for the waiting requests.
    pub async fn call(&self, request: Request, sent: SentCall<'_>, deadline: Instant) -> Result<Response> {
        if self.outbox.is_full() {
            let queue = format!("requests waiting for {}", sent.what);
            return Err(Error::Overloaded { queue, retry_after: Duration::from_millis(50) });
        }
        let body = Some(body_of(request)?);
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let reply = self.callers.open(number)?;
        let mut caller = Caller { stream: self, number, reply, is_waiting: true };
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout_us = u64::try_from(left.as_micros()).unwrap_or(u64::MAX).max(1);
        self.outbox.push(Frame { number, timeout_us, origin: Origin::current().0, body }).map_err(
            |discarded| match discarded {
                Discarded::TooLarge => Error::invalid("request", "too large"),
                Discarded::Closed => Error::unavailable(sent.what, "its stream has failed"),
            },
        )?;
        let Ok(reply) = timeout_at(deadline, &mut caller.reply).await else {
            return Err(match caller.cancel() {
                true => sent.timed_out(),
                false => Error::unavailable(sent.what, "could not send the request in time"),
            });
        };
        caller.is_waiting = false;
        let unknown = |_| sent.unreadable(&Error::invalid("frame", "has no known response"));
        response_of(reply.map_err(unknown)?, sent)
    }
}

impl Drop for ForwardStream {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

/// A request that waits for its response. Dropping it cancels the request.
struct Caller<'a> {
    stream: &'a ForwardStream,
    number: u64,
    reply: oneshot::Receiver<Reply>,
    is_waiting: bool,
}

impl Caller<'_> {
    /// Cancels the request. Returns whether it may have been sent.
    fn cancel(&mut self) -> bool {
        self.is_waiting = false;
        let number = self.number;
        if !self.stream.callers.remove(number) {
            return true;
        }
        let was_sent = !self.stream.outbox.take_back(|frame| frame.number == number);
        if was_sent {
            let body = Some(Body::Cancel(Cancel {}));
            // If the stream has failed, the receiver has ended its requests.
            let _ = self.stream.outbox.push(Frame { number, body, ..Frame::default() });
        }
        was_sent
    }
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        if self.is_waiting {
            self.cancel();
        }
    }
}

/// What a caller gets.
enum Reply {
    Answer(Answer),
    /// The stream has failed, after or before the request was sent.
    Interrupted(Error),
    NotSent(Error),
}

/// The callers that wait for responses, by the number of the request. The reason if the stream has failed.
struct Callers(Mutex<Result<HashMap<u64, oneshot::Sender<Reply>>>>);

impl Default for Callers {
    fn default() -> Callers {
        Callers(Mutex::new(Ok(HashMap::new())))
    }
}

impl Callers {
    fn open(&self, number: u64) -> Result<oneshot::Receiver<Reply>> {
        let (caller, reply) = oneshot::channel();
        let mut waiting = self.0.locked();
        let waiting = waiting.as_mut().map_err(|error| error.clone())?;
        waiting.insert(number, caller);
        Ok(reply)
    }

    /// Returns whether the caller was waiting.
    fn remove(&self, number: u64) -> bool {
        self.0.locked().as_mut().is_ok_and(|waiting| waiting.remove(&number).is_some())
    }

    /// Responses to cancelled requests are ignored.
    fn answer(&self, frames: Vec<forward_response::Frame>) {
        let mut waiting = self.0.locked();
        let Ok(waiting) = &mut *waiting else { return };
        for frame in frames {
            // Without a known response, the caller is dropped and reports it.
            if let (Some(caller), Some(answer)) = (waiting.remove(&frame.number), frame.body) {
                let _ = caller.send(Reply::Answer(answer));
            }
        }
    }

    fn fail(&self, error: &Error, unsent: impl Iterator<Item = u64>) {
        let waiting = std::mem::replace(&mut *self.0.locked(), Err(error.clone()));
        let mut waiting = waiting.unwrap_or_default();
        for caller in unsent.filter_map(|number| waiting.remove(&number)) {
            let _ = caller.send(Reply::NotSent(error.clone()));
        }
        for caller in waiting.into_values() {
            let _ = caller.send(Reply::Interrupted(error.clone()));
        }
    }
}

fn body_of(request: Request) -> Result<Body> {
    match request {
        Request::Keys(KeyRequest::Get(get)) => Ok(Body::Get(kv::get_out(get, None))),
        Request::Keys(KeyRequest::Write(write)) => match kv::write_out(write, None) {
            kv::WriteOut::Keys(write) => Ok(Body::Write(write)),
            kv::WriteOut::Range(_) => Err(not_framed()),
        },
        Request::Internal(InternalRequest::ReadPosition(group, confirmation)) => {
            Ok(Body::ReadPosition(transport::read_position_out(group, confirmation)))
        }
        Request::Internal(InternalRequest::ApplyStep(step)) => {
            Ok(Body::ApplyStep(transactions::step_out(*step)))
        }
        _ => Err(not_framed()),
    }
}

fn not_framed() -> Error {
    Error::Internal("it is sent as a call, not as a frame".to_owned())
}

fn response_of(reply: Reply, sent: SentCall<'_>) -> Result<Response> {
    let answer = match reply {
        Reply::Answer(answer) => answer,
        Reply::Interrupted(error) => return Err(sent.interrupted(error)),
        Reply::NotSent(error) => return Err(error),
    };
    let response = match answer {
        Answer::Get(response) => {
            kv::got_of(response).map(|(found, answered)| Response::Keys(KeyResponse::Get(found, answered)))
        }
        Answer::Write(response) => kv::written_of(response)
            .map(|(outcome, answered)| Response::Keys(KeyResponse::Write(outcome, answered))),
        Answer::ReadPosition(response) => required("position", response.position)
            .map(transport::position_of)
            .map(|position| Response::Internal(InternalResponse::ReadPosition(position))),
        Answer::ApplyStep(response) => transactions::outcome_of(response)
            .map(|outcome| Response::Internal(InternalResponse::ApplyStep(outcome))),
        Answer::Failed(detail) => {
            let error = status::from_detail(detail);
            return Err(error.unwrap_or_else(|| sent.unreadable(&Error::invalid("failed", "is unknown"))));
        }
    };
    response.map_err(|error| sent.unreadable(&error))
}
