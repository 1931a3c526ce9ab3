//! Encodes the messages of a gRPC stream, each time into a new buffer.
//!
//! tonic keeps the buffer of the longest message until the stream ends, which is a mebibyte for a watch that is idle for hours. Its
//! services cannot return a body. So they return an empty stream with `respond`, and the port exchanges it with [`into_messages`].

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use http_body::Frame;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Response, Status};

use quorate_base::env::sync::Locked;

use crate::memory::readers::PIECE_BYTES;

/// The prefix of a gRPC message: a compression flag and the length.
pub(super) const PREFIX_BYTES: usize = 5;

/// The extension of a response. Extensions must be cloneable.
#[derive(Clone)]
struct Replacement(Arc<Mutex<Option<Body>>>);

struct EncodedMessages<M> {
    state: State<M>,
}

enum State<M> {
    Open(BoxStream<'static, Result<M, Status>>),
    /// The trailers are next.
    Ending(Status),
    Ended,
}

/// The response of a service that sends these messages.
pub(super) fn respond<M: Message + 'static>(
    messages: BoxStream<'static, Result<M, Status>>,
) -> Response<BoxStream<'static, Result<M, Status>>> {
    let body = Body::new(EncodedMessages { state: State::Open(messages) });
    let mut response = Response::new(stream::empty().boxed());
    response.extensions_mut().insert(Replacement(Arc::new(Mutex::new(Some(body)))));
    response
}

/// Gives a response its messages, if a service has made it with `respond`.
pub fn into_messages(mut response: http::Response<Body>) -> http::Response<Body> {
    let replacement = response.extensions_mut().remove::<Replacement>();
    if let Some(body) = replacement.and_then(|Replacement(body)| body.locked().take()) {
        *response.body_mut() = body;
    }
    response
}

impl<M: Message> http_body::Body for EncodedMessages<M> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // Short messages that are ready share a frame.
        let mut frame = Vec::new();
        while frame.len() < PIECE_BYTES / 2
            && let State::Open(messages) = &mut self.state
            && let Poll::Ready(message) = messages.poll_next_unpin(context)
        {
            match message {
                Some(Ok(message)) => append(&message, &mut frame),
                Some(Err(status)) => self.state = State::Ending(status),
                None => self.state = State::Ending(Status::ok("")),
            }
        }
        if !frame.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(frame.into()))));
        }

        let trailers = match &self.state {
            State::Open(_) => return Poll::Pending,
            State::Ending(status) => trailers_of(status),
            State::Ended => return Poll::Ready(None),
        };
        self.state = State::Ended;
        Poll::Ready(Some(trailers))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.state, State::Ended)
    }
}

fn append(message: &impl Message, frame: &mut Vec<u8>) {
    let length = message.encoded_len();
    frame.reserve(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).expect("no message has 4 GiB"));
    message.encode(frame).expect("a vector grows");
}

fn trailers_of(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = http::HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}
