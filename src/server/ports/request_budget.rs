//! Limits the memory and the number of calls in progress at a listener.
//!
//! tonic allocates memory as soon as a client announces the length of a message, and waits for the message
//! without a time limit. One connection can have a thousand such calls. Therefore the announced length is
//! taken from a budget before tonic reads it, and returned after the answer. A message must arrive within a
//! time limit.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{AUTHORIZATION, CONTENT_TYPE};
use tonic::codegen::http::{Request, Response, Version};
use tonic::codegen::{Body as HttpBody, Service};
use tonic::server::NamedService;

use quorate_api::error::Error;
use quorate_api::wire::request::Service as Node;
use quorate_api::wire::status::to_status;
use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics::{Port, RequestKind};
use quorate_base::types::access::Level;
use quorate_base::types::caller::Credentials;

use crate::access::{audit, callers};
use crate::etcd::answer_budget::UnsentAnswer;
use crate::ports::accept::Peer;
use crate::ports::endpoint::overloaded;

/// Calls in progress at one listener, including idle streams and slow readers. Full: rejected with
/// `RESOURCE_EXHAUSTED`; nothing was changed.
pub const CALLS_OPEN_MAX: usize = 16 * 1024;
/// Bytes of requests that are arriving or in progress at one listener: 4 of the largest messages between
/// nodes, or 64 of the largest client requests. Full: rejected with `RESOURCE_EXHAUSTED`; nothing was
/// changed.
pub const BYTES_MAX: usize = 256 * 1024 * 1024;
/// The lowest budget for clients: the longest message that their ports read.
pub const BYTES_MIN: usize = 8 * 1024 * 1024;
/// Health checks in progress at one listener. Full: rejected with `RESOURCE_EXHAUSTED`.
const HEALTH_CALLS_MAX: usize = 256;
/// Bytes of health checks. Their requests contain only a name.
const HEALTH_BYTES_MAX: usize = 256 * 1024;
/// Time limit for receiving a message. The largest one needs 140 KiB/s.
pub(super) const ARRIVAL_MAX: Duration = Duration::from_secs(30);
/// How long a refused call waits for the rest of its request.
const REFUSAL_MAX: Duration = Duration::from_millis(100);
/// When to retry after a rejection.
const RETRY: Duration = Duration::from_millis(100);

/// The unread answers and large buffers of all streams of a listener can have this part of its bytes in addition. Full: large
/// answers to reads are refused (`stream_answers.rs`), and a stream is closed after a large message.
const STREAM_BYTES_DIVISOR: usize = 4;

/// The stream that carries requests. A full budget must not end it, so its reading pauses.
const REQUESTS: &str = "/quorate.v1.Kv/Requests";

/// Requests that are streams, which may be idle between two messages. All others consist of one message.
const STREAMS: [&str; 8] = [
    REQUESTS,
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/quorate.v1.Transport/Append",
    "/quorate.v1.Transport/Forward",
    "/quorate.v1.Transport/Snapshot",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// Health probes, which are answered on connections over the limit too.
const PROBES: [&str; 3] =
    ["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/List", "/quorate.v1.Cluster/Status"];

/// The prefix of a gRPC message: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// The budget of one listener.
#[derive(Clone)]
pub struct RequestBudget {
    bytes: Arc<Semaphore>,
    /// The services refuse longer messages without reading them.
    message_bytes_max: usize,
    calls: Arc<Semaphore>,
    stream_bytes: Arc<Semaphore>,
    /// Decides which callers are known. `None`: every caller with credentials.
    node: Option<Arc<dyn Node>>,
}

impl RequestBudget {
    /// Creates a budget with the default limits.
    pub fn new() -> RequestBudget {
        RequestBudget::of(BYTES_MAX, CALLS_OPEN_MAX)
    }

    /// Creates a budget for a port of clients, with at least [`BYTES_MIN`].
    pub fn of_clients(bytes: usize) -> RequestBudget {
        RequestBudget {
            message_bytes_max: BYTES_MIN,
            ..RequestBudget::of(bytes.max(BYTES_MIN), CALLS_OPEN_MAX)
        }
    }

    /// Creates a budget for health checks and other calls that need no credentials, so that they do not use up the
    /// calls of others.
    pub fn of_health() -> RequestBudget {
        RequestBudget::of(HEALTH_BYTES_MAX, HEALTH_CALLS_MAX)
    }

    fn of(bytes: usize, calls: usize) -> RequestBudget {
        let stream_bytes = Arc::new(Semaphore::new(bytes / STREAM_BYTES_DIVISOR));
        let (bytes, calls) = (Arc::new(Semaphore::new(bytes)), Arc::new(Semaphore::new(calls)));
        RequestBudget { bytes, message_bytes_max: BYTES_MAX, calls, stream_bytes, node: None }
    }

    /// Only admits callers that `node` knows.
    pub fn checked_by(self, node: Arc<dyn Node>) -> RequestBudget {
        RequestBudget { node: Some(node), ..self }
    }

    /// Takes bytes until the result is dropped.
    pub(super) fn take(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.bytes.clone().try_acquire_many_owned(bytes).map_err(|_| full("bytes of requests in progress"))
    }

    /// Takes bytes for an unread answer or the buffer of a stream, until the result is dropped.
    pub(super) fn take_for_stream(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.stream_bytes.clone().try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }

    /// Takes a permit for a call until the result is dropped.
    pub(super) fn open_call(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.calls.clone().try_acquire_owned().map_err(|_| full("calls in progress"))
    }

    /// Wraps a service so that its calls use this budget.
    pub fn limited<S>(&self, service: S) -> Bounded<S> {
        Bounded { service, budget: self.clone() }
    }
}

impl Default for RequestBudget {
    fn default() -> RequestBudget {
        RequestBudget::new()
    }
}

/// A service whose calls use a [`RequestBudget`].
#[derive(Clone)]
pub struct Bounded<S> {
    service: S,
    budget: RequestBudget,
}

impl<S: NamedService> NamedService for Bounded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Bounded<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // First, so that callers without credentials take nothing from the others.
        let admitted = check_caller(&mut request, self.budget.node.as_deref());
        if let Err(status) = admitted.and_then(|()| check_limit(&request)) {
            return refuse(status, request.into_body()).boxed();
        }
        let open = match self.budget.open_call() {
            Ok(open) => open,
            Err(status) => return std::future::ready(Ok(status.into_http())).boxed(),
        };
        let (head, body) = request.into_parts();
        let held = Arc::new(HeldBytes::default());
        let is_stream = STREAMS.contains(&head.uri.path());
        let incoming_body = IncomingBody {
            pauses: head.uri.path() == REQUESTS,
            ..IncomingBody::new(body, &self.budget, held.clone(), is_stream)
        };
        let answering = self.service.call(Request::from_parts(head, Body::new(incoming_body)));
        let answered = async move {
            let response = answering.await?;
            // The request is no longer in memory.
            drop(held);
            let unsent = response.extensions().get().cloned();
            Ok(response.map(|body| Body::new(OutgoingBody { body, unsent, _open: open })))
        };
        answered.boxed()
    }
}

/// Answers when the request has arrived, or after a moment. Some clients lose an answer that ends the call earlier.
async fn refuse(status: Status, mut body: Body) -> Result<Response<Body>, Infallible> {
    let arrived =
        async { while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {} };
    let _ = timeout(REFUSAL_MAX, arrived).await;
    Ok(status.into_http())
}

/// Determines the [`Caller`] of a call and passes it on as an extension.
fn check_caller(request: &mut Request<Body>, node: Option<&dyn Node>) -> Result<(), Status> {
    let Some(peer) = request.extensions().get::<Peer>() else {
        let error = Error::Internal("the connection of the call is not known".to_owned());
        return Err(to_status(&error, None));
    };
    if request.version() != Version::HTTP_2 {
        // A web page could send such a call, also to a port on the machine of its reader.
        let error = Error::invalid("version", "gRPC calls need HTTP/2");
        return Err(to_status(&error, None));
    }
    let headers = request.headers();
    let is_grpc = headers.get(CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
    if peer.caller.credentials != Credentials::Plaintext && !is_grpc {
        // Otherwise a web page could send calls with the certificate of the browser.
        let error = Error::invalid("content-type", "must be application/grpc");
        return Err(to_status(&error, None));
    }
    let authorization = headers.get(AUTHORIZATION).map(|header| header.as_bytes());
    let caller = callers::identify(&peer.caller, authorization, request.uri().path());
    audit::refusal(&peer.caller, RequestKind::Control, &caller);
    let caller = caller.map_err(|error| to_status(&error, None))?;
    // Calls without credentials are public.
    if let Some(node) = node.filter(|_| caller.credentials != Credentials::Missing) {
        node.admit(&caller, Level::None).map_err(|error| to_status(&error, None))?;
    }
    request.extensions_mut().insert(caller);
    Ok(())
}

pub(super) fn check_limit<B>(request: &Request<B>) -> Result<(), Status> {
    limit_over(request).map_or(Ok(()), |limit| Err(full(&limit)))
}

/// The connection limit because of which a call is rejected.
fn limit_over<B>(request: &Request<B>) -> Option<String> {
    let limit = request.extensions().get::<Peer>()?.exceeded_limit?;
    let connections = limit.connections;
    (!PROBES.contains(&request.uri().path())).then(|| match limit.port {
        Port::Clients => {
            format!(
                "the node's limit of {connections} client connections (--client-connections-max, ulimit -n)"
            )
        }
        Port::Nodes | Port::Http => {
            format!("the node's limit of {connections} connections of other nodes")
        }
        Port::Etcd => format!("the node's limit of {connections} connections to the etcd API"),
        Port::Api => format!("the node's limit of {connections} connections to the HTTP API"),
    })
}

/// The bytes that a call has taken from the budget. Returned when the last reference is dropped.
#[derive(Debug, Default)]
struct HeldBytes(Mutex<Option<OwnedSemaphorePermit>>);

impl HeldBytes {
    fn add(&self, more: OwnedSemaphorePermit) {
        let mut held = self.0.locked();
        match held.as_mut() {
            Some(held) => held.merge(more),
            None => *held = Some(more),
        }
    }

    fn give_back(&self) {
        self.0.locked().take();
    }
}

/// A request body that takes its bytes from the budget.
struct IncomingBody {
    body: Body,
    budget_bytes: Arc<Semaphore>,
    message_bytes_max: usize,
    held: Arc<HeldBytes>,
    is_stream: bool,
    /// Whether a message waits for a full budget, instead of ending the call.
    pauses: bool,
    /// The length of the message that waits, and the time of its next try.
    paused: Option<(u32, Pin<Box<Sleep>>)>,
    message: Message,
    /// Runs while a message is expected.
    time_limit: Option<Pin<Box<Sleep>>>,
}

/// The position in the sequence of messages.
#[derive(Debug, Default)]
struct Message {
    prefix: [u8; PREFIX_BYTES],
    /// Received bytes of the prefix.
    known: usize,
    /// Missing bytes of the message.
    missing: usize,
}

impl Message {
    fn is_between(&self) -> bool {
        self.known == 0
    }

    /// Consumes bytes up to the next event.
    fn step(&mut self, bytes: &mut &[u8]) -> Step {
        if self.known < PREFIX_BYTES {
            let taken = bytes.len().min(PREFIX_BYTES - self.known);
            let (head, rest) = bytes.split_at(taken);
            self.prefix[self.known..self.known + taken].copy_from_slice(head);
            self.known += taken;
            *bytes = rest;
            if self.known < PREFIX_BYTES {
                return Step::Nothing;
            }
            let [_, length @ ..] = self.prefix;
            let length = u32::from_be_bytes(length);
            self.missing = length as usize;
            return Step::Begins(length);
        }
        let taken = bytes.len().min(self.missing);
        *bytes = &bytes[taken..];
        self.missing -= taken;
        if self.missing > 0 {
            return Step::Nothing;
        }
        self.known = 0;
        Step::Ends
    }
}

enum Step {
    Nothing,
    Begins(u32),
    Ends,
}

impl IncomingBody {
    fn new(body: Body, budget: &RequestBudget, held: Arc<HeldBytes>, is_stream: bool) -> IncomingBody {
        IncomingBody {
            body,
            budget_bytes: budget.bytes.clone(),
            message_bytes_max: budget.message_bytes_max,
            held,
            is_stream,
            pauses: false,
            paused: None,
            message: Message::default(),
            time_limit: None,
        }
    }

    fn take(&mut self, mut bytes: &[u8]) -> Result<(), Status> {
        // An empty message ends without further bytes.
        while !bytes.is_empty() || (self.message.known == PREFIX_BYTES && self.message.missing == 0) {
            match self.message.step(&mut bytes) {
                Step::Nothing => {}
                Step::Begins(length) => {
                    // Leave messages that are too long for the listener to tonic: its error does not ask the
                    // client to retry.
                    if length as usize > self.message_bytes_max {
                        return Ok(());
                    }
                    self.take_bytes(length)?;
                }
                Step::Ends if self.is_stream => {
                    self.paused = None;
                    self.held.give_back();
                    self.time_limit = None;
                }
                Step::Ends => {}
            }
        }
        Ok(())
    }

    fn take_bytes(&mut self, length: u32) -> Result<(), Status> {
        match self.budget_bytes.clone().try_acquire_many_owned(length) {
            Ok(bytes) => self.held.add(bytes),
            Err(_) if self.pauses => self.paused = Some((length, Box::pin(tokio::time::sleep(RETRY)))),
            Err(_) => return Err(full("bytes of requests in progress")),
        }
        Ok(())
    }

    /// Ready when the current message has its bytes. It does not wait in the queue of the semaphore, where it would keep
    /// free bytes from smaller messages.
    fn poll_pause(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        while let Some((length, retry)) = &mut self.paused {
            let length = *length;
            ready!(retry.poll_unpin(context));
            (self.paused, self.time_limit) = (None, None);
            self.take_bytes(length)?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_time_limit(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        if self.is_stream && self.message.is_between() {
            return Poll::Pending;
        }
        let sleep = || Box::pin(tokio::time::sleep(ARRIVAL_MAX));
        let time_limit = self.time_limit.get_or_insert_with(sleep);
        time_limit.poll_unpin(context).map(|()| {
            let error = Error::Timeout { what: "receiving the request".to_owned(), after: ARRIVAL_MAX };
            to_status(&error, None)
        })
    }
}

impl HttpBody for IncomingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Status>>> {
        ready!(self.poll_pause(context))?;
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            return self.poll_time_limit(context).map(|status| Some(Err(status)));
        };
        let taken = match frame.as_ref() {
            Some(Ok(frame)) => frame.data_ref().map_or(Ok(()), |bytes| self.take(bytes)),
            Some(Err(_)) | None => Ok(()),
        };
        Poll::Ready(match taken {
            Ok(()) => frame,
            Err(status) => Some(Err(status)),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// A response body. The call counts as in progress until it is dropped.
struct OutgoingBody {
    body: Body,
    unsent: Option<UnsentAnswer>,
    _open: OwnedSemaphorePermit,
}

impl HttpBody for OutgoingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        polled.map_ok(|frame| frame.map_data(|bytes| UnsentAnswer::attach(self.unsent.as_ref(), bytes)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

fn full(queue: &str) -> Status {
    to_status(&overloaded(queue, RETRY), None)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::future::poll_fn;

    use tokio::time::timeout;
    use tonic::Code;

    use super::*;

    /// A body that delivers these bytes and then never ends.
    struct Sent(VecDeque<Bytes>);

    impl HttpBody for Sent {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _context: &mut Context<'_>,
        ) -> Poll<Option<Result<http_body::Frame<Bytes>, Status>>> {
            let next = self.0.pop_front();
            next.map_or(Poll::Pending, |bytes| Poll::Ready(Some(Ok(http_body::Frame::data(bytes)))))
        }
    }

    fn incoming_body(pieces: &[&'static [u8]], budget: &RequestBudget, is_stream: bool) -> IncomingBody {
        let pieces = pieces.iter().map(|piece| Bytes::from_static(piece));
        let body = Body::new(Sent(pieces.collect()));
        IncomingBody::new(body, budget, Arc::default(), is_stream)
    }

    async fn next(incoming_body: &mut IncomingBody) -> Result<Bytes, Code> {
        let frame = poll_fn(|context| Pin::new(&mut *incoming_body).poll_frame(context)).await;
        let frame = frame.expect("the test body never ends");
        let data = frame.map_err(|status| status.code())?.into_data();
        Ok(data.unwrap_or_default())
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_messages_time_out_and_idle_streams_do_not() {
        let budget = RequestBudget::of(100, 1);
        let mut half = incoming_body(&[b"\0\0\0\0\x09abc"], &budget, false);
        assert_eq!(next(&mut half).await.unwrap().len(), 8);
        assert_eq!(next(&mut half).await, Err(Code::DeadlineExceeded));
        let mut nothing = incoming_body(&[], &budget, false);
        assert_eq!(next(&mut nothing).await, Err(Code::DeadlineExceeded));
        let mut idle = incoming_body(&[b"\0\0\0\0\x03abc"], &budget, true);
        next(&mut idle).await.unwrap();
        let waited = timeout(10 * ARRIVAL_MAX, next(&mut idle)).await;
        assert!(waited.is_err(), "{waited:?}");
        let mut late = incoming_body(&[b"\0\0\0\0\x03abc\0"], &budget, true);
        next(&mut late).await.unwrap();
        assert_eq!(next(&mut late).await, Err(Code::DeadlineExceeded));
    }

    #[tokio::test]
    async fn a_message_uses_the_budget_from_its_prefix_until_its_answer() {
        let budget = RequestBudget::of(10, 1);
        let left = || budget.bytes.available_permits();
        // The prefix itself arrives in two parts.
        let mut one = incoming_body(&[b"\0\0\0", b"\0\x06ab", b"cdef"], &budget, false);
        next(&mut one).await.unwrap();
        assert_eq!(left(), 10);
        next(&mut one).await.unwrap();
        assert_eq!(left(), 4);
        let mut other = incoming_body(&[b"\0\0\0\0\x06"], &budget, false);
        assert_eq!(next(&mut other).await, Err(Code::ResourceExhausted));
        next(&mut one).await.unwrap();
        assert_eq!(left(), 4, "the request is in progress");
        drop(one);
        assert_eq!(left(), 10);
        // Each message of a stream returns its bytes, empty ones too.
        let two = b"\0\0\0\0\x06abcdef\0\0\0\0\0\0\0\0\0\x06abcdef";
        let mut stream = incoming_body(&[two], &budget, true);
        next(&mut stream).await.unwrap();
        assert_eq!(left(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_budget_pauses_a_stream_of_requests_instead_of_ending_it() {
        let budget = RequestBudget::of(10, 1);
        let other = budget.take(8).unwrap();
        let stream = incoming_body(&[b"\0\0\0\0\x06ab", b"cd"], &budget, true);
        let mut stream = IncomingBody { pauses: true, ..stream };
        next(&mut stream).await.unwrap();
        let waited = timeout(2 * ARRIVAL_MAX, next(&mut stream)).await;
        assert!(waited.is_err(), "{waited:?}");
        drop(other);
        assert_eq!(next(&mut stream).await.unwrap(), "cd");
        assert_eq!(budget.bytes.available_permits(), 4);
    }

    #[tokio::test]
    async fn a_small_budget_does_not_ask_to_retry_a_message_that_is_too_long() {
        let budget = RequestBudget::of_clients(BYTES_MIN);
        let mut longest = incoming_body(&[b"\0\0\x80\0\0"], &budget, false);
        next(&mut longest).await.unwrap();
        let mut short = incoming_body(&[b"\0\0\0\0\x01"], &budget, false);
        assert_eq!(next(&mut short).await, Err(Code::ResourceExhausted));
        let mut too_long = incoming_body(&[b"\0\0\x80\0\x01"], &budget, false);
        assert_eq!(next(&mut too_long).await.map(|prefix| prefix.len()), Ok(PREFIX_BYTES));
    }
}
