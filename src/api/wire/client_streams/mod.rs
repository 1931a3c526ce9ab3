//! Sends the small requests of a client through the stream `Kv.Requests`. The receiver is in `server/ports/grpc/request_stream.rs`.
//!
//! Requests use a stream only while it is open, and are sent as separate gRPC calls otherwise. So they also work with a
//! proxy that does not pass the stream. Watches have a stream of their own, because their answers can be large.

mod schedule;
mod stream;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use prost::Message as _;
use tokio::time::Instant;

use quorate_base::env::sync::Locked;

use crate::error::{Error, Result};
use crate::wire::client_connectors::SMALL_BYTES_MAX;
use crate::wire::client_streams::schedule::Schedule;
use crate::wire::client_streams::stream::RequestStream;
use crate::wire::convert::kv;
use crate::wire::proto::v1;
use crate::wire::proto::v1::numbered_answer::Kind as Answer;
use crate::wire::proto::v1::numbered_request::Kind;
use crate::wire::request::{Call, KeyRequest, KeyResponse, Request};
use crate::wire::retry_hint::CallFailure;
use crate::wire::status::{SentCall, of_failure};
use crate::wire::streams::StreamTarget;
use crate::wire::token::UserToken;
use crate::wire::trace::Span;

/// Reads are sent as separate calls for this time after a large answer, because all answers behind it in the stream have to wait.
const LARGE_READ_PAUSE: Duration = Duration::from_secs(1);
/// A watch waits this long for a stream that is being opened. As a call it would take more memory, and for a long time.
const WATCH_OPENING_MAX: Duration = Duration::from_millis(200);

/// The streams to one address.
pub(super) struct ClientStreams {
    requests: StreamSlot,
    watches: StreamSlot,
    /// Reads bypass the stream until this time.
    large_reads_until: Mutex<Option<Instant>>,
}

impl ClientStreams {
    pub(super) fn new(
        requests: StreamTarget,
        watches: StreamTarget,
        token: Option<UserToken>,
    ) -> ClientStreams {
        ClientStreams {
            requests: StreamSlot::new(requests, token.clone()),
            watches: StreamSlot::new(watches, token),
            large_reads_until: Mutex::default(),
        }
    }

    /// Sends a request and waits for its response. `None`: nothing was changed, and it must be sent as a call. Cancel-safe,
    /// but a dropped write may have taken effect.
    pub(super) async fn call(
        &self,
        call: &Call,
        span: Option<&Span>,
        sent: SentCall<'_>,
        deadline: Instant,
    ) -> Result<Option<KeyResponse>, CallFailure> {
        let Some((request, keyspace)) = key_request(call) else { return Ok(None) };
        let Some(stream) = self.stream_for(request, deadline).await else { return Ok(None) };

        let left_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
        let numbered = v1::NumberedRequest {
            // The stream assigns the number.
            number: 0,
            timeout_ms: u32::try_from(left_ms).unwrap_or(u32::MAX).max(1),
            traceparent: span.map(Span::traceparent).unwrap_or_default(),
            kind: encode_request(request, keyspace.to_owned(), call),
        };
        if numbered.kind.is_none() || numbered.encoded_len() > SMALL_BYTES_MAX {
            return Ok(None);
        }

        let Some(answer) = stream.ask(numbered, sent, deadline).await? else { return Ok(None) };
        if is_large_read(request, &answer) {
            *self.large_reads_until.locked() = Some(Instant::now() + LARGE_READ_PAUSE);
        }

        match answer {
            Answer::Failure(failure) if failure.stream_full => Ok(None),
            Answer::Failure(failure) => {
                let status = of_failure(failure);
                stream.check(&status);
                Err(sent.failed_with_hint(&status))
            }
            answer => {
                decode_response(request, answer).map(Some).map_err(|error| sent.unreadable(&error).into())
            }
        }
    }

    /// The open stream for this request. Cancel-safe.
    async fn stream_for(&self, request: &KeyRequest, deadline: Instant) -> Option<Arc<RequestStream>> {
        let stream = match request {
            KeyRequest::Get(_) | KeyRequest::BatchGet(_) if self.has_large_reads() => return None,
            KeyRequest::Get(_) | KeyRequest::BatchGet(_) | KeyRequest::Write(_) => self.requests.get()?,
            KeyRequest::WatchShard(_) => {
                let stream = self.watches.get()?;
                if !stream.has_room() {
                    Box::pin(stream.wait_opened(deadline.min(stream.began + WATCH_OPENING_MAX))).await;
                }
                stream
            }
            KeyRequest::Scan(_)
            | KeyRequest::ReadChanges(_)
            | KeyRequest::CheckRanges(_)
            | KeyRequest::KeyHistory(_)
            | KeyRequest::RaiseTimestamp(_)
            | KeyRequest::HoldHistory(_)
            | KeyRequest::BeginHistory(_) => return None,
        };

        if stream.has_room() { Some(stream) } else { None }
    }

    fn has_large_reads(&self) -> bool {
        let mut until = self.large_reads_until.locked();
        until.take_if(|until| Instant::now() >= *until);
        until.is_some()
    }
}

/// Holds the current stream, if any. The [`Schedule`] decides when the next one is opened.
struct StreamSlot {
    target: StreamTarget,
    token: Option<UserToken>,
    started: Instant,
    state: Mutex<SlotState>,
}

#[derive(Default)]
struct SlotState {
    current: Option<Arc<RequestStream>>,
    /// The generation of the token with which `current` was opened.
    opened_with: Option<u64>,
    schedule: Schedule,
}

impl StreamSlot {
    fn new(target: StreamTarget, token: Option<UserToken>) -> StreamSlot {
        StreamSlot { target, token, started: Instant::now(), state: Mutex::default() }
    }

    /// The stream for one more request. It may not be open yet.
    fn get(&self) -> Option<Arc<RequestStream>> {
        let SlotState { current, opened_with, schedule } = &mut *self.state.locked();
        // All requests in a stream have the token with which it was opened.
        let generation = self.token.as_ref().map(UserToken::generation);
        if let Some(stream) = current.as_ref()
            && generation != *opened_with
        {
            stream.retire();
        }

        if let Some(stream) = current
            && let Some((ending, at)) = stream.ended()
        {
            schedule.end(ending, stream.began - self.started, at - self.started);
            // Requests in flight hold their own references to the stream, so they can still complete.
            *current = None;
        }

        if current.is_none() && schedule.count(self.started.elapsed()) {
            let headers = self.token.as_ref().map(UserToken::headers).unwrap_or_default();
            *current = Some(Arc::new(RequestStream::open(StreamTarget { headers, ..self.target.clone() })));
            *opened_with = generation;
        }
        current.clone()
    }
}

/// The request for keys with its keyspace.
fn key_request(call: &Call) -> Option<(&KeyRequest, &str)> {
    match &call.request {
        Request::Keys(request) => Some((request, "")),
        Request::Keyspace(within) => Some((&within.request, within.keyspace.as_str())),
        Request::Admin(_) | Request::Routing(_) | Request::Raft(..) | Request::Internal(_) => None,
    }
}

/// `None`: the stream does not support this kind of request.
fn encode_request(request: &KeyRequest, keyspace: String, call: &Call) -> Option<Kind> {
    match request.clone() {
        KeyRequest::Get(get) => {
            Some(Kind::Get(v1::GetRequest { keyspace, ..kv::encode_get(get, call.cluster) }))
        }
        KeyRequest::BatchGet(get) => {
            Some(Kind::BatchGet(v1::BatchGetRequest { keyspace, ..kv::encode_batch_get(get, call.cluster) }))
        }
        KeyRequest::Write(write) => match kv::encode_write(write, call.cluster) {
            kv::WriteOut::Keys(write) => Some(Kind::Write(v1::WriteRequest { keyspace, ..write })),
            kv::WriteOut::Range(_) => None,
        },
        KeyRequest::WatchShard(follow) => {
            Some(Kind::Follow(v1::FollowRequest { keyspace, ..kv::encode_watch_shard(follow, call.cluster) }))
        }
        KeyRequest::Scan(_)
        | KeyRequest::ReadChanges(_)
        | KeyRequest::CheckRanges(_)
        | KeyRequest::KeyHistory(_)
        | KeyRequest::RaiseTimestamp(_)
        | KeyRequest::HoldHistory(_)
        | KeyRequest::BeginHistory(_) => None,
    }
}

fn is_large_read(request: &KeyRequest, answer: &Answer) -> bool {
    let is_full = matches!(answer, Answer::Failure(failure) if failure.stream_full);
    matches!(request, KeyRequest::Get(_) | KeyRequest::BatchGet(_))
        && (is_full || answer.encoded_len() > SMALL_BYTES_MAX)
}

fn decode_response(request: &KeyRequest, answer: Answer) -> Result<KeyResponse> {
    match (request, answer) {
        (KeyRequest::Get(_), Answer::Get(response)) => {
            kv::decode_get_response(response).map(|(found, answered)| KeyResponse::Get(found, answered))
        }
        (KeyRequest::BatchGet(get), Answer::BatchGet(response)) => {
            kv::decode_batch_get_response(response, get.keys.len())
                .map(|(found, answered)| KeyResponse::BatchGet(found, answered))
        }
        (KeyRequest::Write(_), Answer::Write(response)) => kv::decode_write_response(response)
            .map(|(outcome, answered)| KeyResponse::Write(outcome, answered)),
        (KeyRequest::WatchShard(_), Answer::Follow(response)) => {
            kv::decode_watch_shard_response(response).map(KeyResponse::WatchShard)
        }
        _ => Err(Error::invalid("answer", "belongs to another kind of request")),
    }
}
