//! Forwards frequent, small requests to another node, as frames of one gRPC stream. The receiver is in
//! `server/ports/grpc/forwards.rs`.
//!
//! A frame costs a fraction of a gRPC call. `exchange.rs` finds the caller of each response.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::metadata::MetadataMap;

use quorate_base::types::request::WriteKind;

use crate::error::{Error, Result};
use crate::wire::allowance::Allowance;
use crate::wire::connector::Connector;
use crate::wire::convert::{kv, required, transactions, transport};
use crate::wire::origin::Origin;
use crate::wire::proto::v1;
use crate::wire::proto::v1::forward_request::frame::Body;
use crate::wire::proto::v1::forward_request::{Cancel, Frame};
use crate::wire::proto::v1::forward_response::frame::Body as Answer;
use crate::wire::request::{InternalRequest, InternalResponse, KeyRequest, KeyResponse, Request, Response};
use crate::wire::status;
use crate::wire::status::SentCall;
use crate::wire::streams::exchange::{Exchange, Numbered};
use crate::wire::streams::{Breakable, KeptStream, StreamConnection};

/// Larger writes are sent as calls, because they would delay the frames behind them.
const WRITE_BYTES_MAX: usize = 64 * 1024;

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
pub struct ForwardStreams(KeptStream<ForwardStream>);

impl ForwardStreams {
    /// Returns the stream to the node. After an error, nothing was sent. Cancel-safe.
    pub async fn open(
        &self,
        connector: &Arc<Connector>,
        what: &Arc<str>,
        headers: impl FnOnce() -> MetadataMap,
    ) -> Result<Arc<ForwardStream>> {
        self.0.get(connector, what, headers, ForwardStream::open).await
    }
}

impl Numbered for Frame {
    fn number(&self) -> u64 {
        self.number
    }

    fn cancel(number: u64) -> Frame {
        Frame { number, body: Some(Body::Cancel(Cancel {})), ..Frame::default() }
    }
}

/// An open stream of forwarded requests.
pub struct ForwardStream {
    exchange: Arc<Exchange<Frame, Answer>>,
    _task: AbortOnDropHandle<()>,
}

impl Breakable for ForwardStream {
    fn is_open(&self) -> bool {
        !self.exchange.has_failed()
    }
}

impl ForwardStream {
    async fn open(connection: StreamConnection) -> Result<ForwardStream> {
        let (exchange, frames) = Exchange::new();
        let frames = frames.map(|frames| v1::ForwardRequest { frames });
        let mut client = connection.client();
        let answers = connection.accepted(client.forward(connection.request(frames))).await?;
        let answers = answers.into_inner();

        // The task delivers answers until the stream ends, and then fails the requests that still wait.
        let exchange = Arc::new(exchange);
        let task_exchange = Arc::clone(&exchange);
        let receiving = async move {
            let deliver = |message: v1::ForwardResponse| {
                task_exchange.answer(message.frames.into_iter().map(|frame| (frame.number, frame.body)));
            };
            task_exchange.fail(&connection.receive(answers, deliver).await);
        };
        let _task = AbortOnDropHandle::new(tokio::spawn(receiving));

        Ok(ForwardStream { exchange, _task })
    }

    /// Sends a request for which [`is_framed`] is true, and waits for its response. Cancel-safe, but a dropped write
    /// may have taken effect.
    ///
    /// # Errors
    /// `Overloaded` if the connection is too slow for the waiting requests.
    pub async fn call(&self, request: Request, sent: SentCall<'_>, deadline: Instant) -> Result<Response> {
        if self.exchange.is_full() {
            let queue = format!("requests waiting for {}", sent.what);
            return Err(Error::Overloaded { queue, retry_after: Duration::from_millis(50) });
        }

        let body = Some(encode_request(request)?);
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout_us = u64::try_from(left.as_micros()).unwrap_or(u64::MAX).max(1);
        let answer_bytes_max = Allowance::current().to_field();
        let frame =
            |number| Frame { number, timeout_us, origin: Origin::current().0, answer_bytes_max, body };

        let answer = self.exchange.ask(frame, sent, deadline).await?;
        let answer = answer.ok_or_else(|| Error::unavailable(sent.what, "its stream has failed"))?;
        decode_response(answer, sent)
    }
}

impl Drop for ForwardStream {
    fn drop(&mut self) {
        self.exchange.close();
    }
}

fn encode_request(request: Request) -> Result<Body> {
    match request {
        Request::Keys(KeyRequest::Get(get)) => Ok(Body::Get(kv::encode_get(get, None))),
        Request::Keys(KeyRequest::Write(write)) => match kv::encode_write(write, None) {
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

fn decode_response(answer: Answer, sent: SentCall<'_>) -> Result<Response> {
    let response = match answer {
        Answer::Get(response) => kv::decode_get_response(response)
            .map(|(found, answered)| Response::Keys(KeyResponse::Get(found, answered))),
        Answer::Write(response) => kv::decode_write_response(response)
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
