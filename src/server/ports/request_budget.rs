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
use quorate_api::wire::retry_hint::RetryHint;
use quorate_api::wire::status::{to_status, to_status_with_hint};
use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics::{Port, RequestKind};
use quorate_base::types::access::Level;
use quorate_base::types::caller::Credentials;

use crate::access::{audit, callers};
use crate::memory::budget::{Budget, Claim};
use crate::memory::budgets::{Budgets, Receiver, SMALL_REQUESTS_BYTES};
use crate::memory::readers::Interruption;
use crate::ports::accept::Peer;
use crate::ports::answer_body::Destination;
use crate::ports::endpoint::overloaded;
use crate::ports::message_streams::{PREFIX_BYTES, into_messages};

/// Calls in progress at one listener, including idle streams and slow readers. Full: rejected with
/// `RESOURCE_EXHAUSTED`; nothing was changed.
pub const CALLS_OPEN_MAX: usize = 16 * 1024;
/// The usual budget for requests that are arriving or in progress: 4 of the largest messages between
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

/// A request of this length may use the last bytes of a budget.
const SMALL_BYTES_MAX: usize = 16 * 1024;

/// The stream that carries requests. A full budget pauses its reading, if there is memory for what still arrives.
const REQUESTS: &str = "/quorate.v1.Kv/Requests";

/// Requests that are streams, which may be idle between two messages. All others consist of one message.
const STREAMS: [&str; 8] = [
    REQUESTS,
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    APPEND,
    "/quorate.v1.Transport/Forward",
    "/quorate.v1.Transport/Snapshot",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// Health probes, which are answered on connections over the limit too.
const PROBES: [&str; 3] =
    ["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/List", "/quorate.v1.Cluster/Status"];

/// Its answers are short, and must not wait for those of other calls.
const APPEND: &str = "/quorate.v1.Transport/Append";

/// The budget of one listener.
#[derive(Clone)]
pub struct RequestBudget {
    budgets: Arc<Budgets>,
    bytes: Budget,
    /// The part of `bytes` that only small requests get.
    small_bytes: usize,
    /// The services refuse longer messages without reading them.
    message_bytes_max: usize,
    calls: Arc<Semaphore>,
    receiver: Receiver,
    /// Decides which callers are known. `None`: every caller with credentials.
    node: Option<Arc<dyn Node>>,
}

impl RequestBudget {
    /// Creates a budget for a port of clients. These ports share their bytes.
    pub fn of_clients(budgets: &Arc<Budgets>) -> RequestBudget {
        RequestBudget { message_bytes_max: BYTES_MIN, ..RequestBudget::of(budgets, &budgets.requests) }
    }

    /// Creates a budget for calls of other nodes.
    pub(super) fn of_nodes(budgets: &Arc<Budgets>, bytes: &Budget) -> RequestBudget {
        RequestBudget { receiver: Receiver::Node, ..RequestBudget::of(budgets, bytes) }
    }

    /// Creates a budget for health checks and other calls that need no credentials, so that they do not use up the
    /// calls of others.
    pub(super) fn of_health(budgets: &Arc<Budgets>) -> RequestBudget {
        RequestBudget {
            small_bytes: 0,
            calls: Arc::new(Semaphore::new(HEALTH_CALLS_MAX)),
            ..RequestBudget::of(budgets, &Budget::new("health", HEALTH_BYTES_MAX))
        }
    }

    fn of(budgets: &Arc<Budgets>, bytes: &Budget) -> RequestBudget {
        RequestBudget {
            budgets: Arc::clone(budgets),
            bytes: bytes.clone(),
            small_bytes: SMALL_REQUESTS_BYTES,
            message_bytes_max: BYTES_MAX,
            calls: Arc::new(Semaphore::new(CALLS_OPEN_MAX)),
            receiver: Receiver::Client,
            node: None,
        }
    }

    /// Only admits callers that `node` knows.
    pub fn checked_by(self, node: Arc<dyn Node>) -> RequestBudget {
        RequestBudget { node: Some(node), ..self }
    }

    /// All budgets of the node.
    pub(super) fn budgets(&self) -> &Arc<Budgets> {
        &self.budgets
    }

    /// Takes the bytes of a request until the result is dropped.
    pub(super) fn take(&self, bytes: usize) -> Result<Claim, Error> {
        self.take_part(bytes, bytes)
    }

    /// The same for a part of a request, which has so many bytes with that part.
    pub(super) fn take_part(&self, bytes: usize, request_bytes: usize) -> Result<Claim, Error> {
        self.try_take(bytes, request_bytes).ok_or_else(|| {
            self.bytes.count_refusal();
            overloaded("bytes of requests in progress", RETRY)
        })
    }

    /// Takes bytes for the buffer of a stream, until the result is dropped.
    pub(super) fn take_for_stream(&self, bytes: usize) -> Result<Claim, Status> {
        let buffers = &self.budgets.stream_buffers;
        buffers.try_take(bytes, 0).ok_or_else(|| {
            buffers.count_refusal();
            full("the memory for streams of requests")
        })
    }

    /// Takes what a client can still send to a stream that the node does not read.
    pub(super) fn take_window(&self) -> Result<Claim, Status> {
        self.take_for_stream(self.budgets.sizes.stream_window)
    }

    /// Takes a permit for a call until the result is dropped.
    pub(super) fn open_call(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.calls.clone().try_acquire_owned().map_err(|_| full("calls in progress"))
    }

    /// Refuses a call on a connection over the limit, or on one of a client that leaves too many answers unread.
    pub(super) fn check_connection<B>(&self, request: &Request<B>) -> Result<(), Status> {
        if let Some(limit) = limit_over(request) {
            // The connections stay open, however long this client waits.
            return Err(to_status_with_hint(&overloaded(&limit, RETRY), RetryHint::Elsewhere(RETRY)));
        }

        let client = request.extensions().get::<Peer>().filter(|_| self.receiver == Receiver::Client);
        Ok(client.map_or(Ok(()), |peer| self.budgets.check_unread(peer.connection.unsent_bytes()))?)
    }

    /// Where the answers to a call of a path go.
    pub(super) fn destination(&self, peer: &Peer, path: &str) -> Destination {
        let is_watch = ["/Watch", "/WatchShard", "/watch"].into_iter().any(|end| path.ends_with(end));
        let is_costly = is_watch || self.receiver == Receiver::Node;
        Destination {
            budgets: Arc::clone(&self.budgets),
            receiver: if is_watch && self.receiver == Receiver::Client {
                Receiver::Watch
            } else {
                self.receiver
            },
            connection: Arc::clone(&peer.connection),
            interruption: if is_costly { Interruption::Costly } else { Interruption::Cheap },
        }
    }

    /// Wraps a service so that its calls use this budget.
    pub fn limited<S>(&self, service: S) -> Bounded<S> {
        Bounded { service, budget: Arc::new(self.clone()) }
    }

    fn try_take(&self, bytes: usize, request_bytes: usize) -> Option<Claim> {
        self.bytes.try_take(bytes, if request_bytes <= SMALL_BYTES_MAX { 0 } else { self.small_bytes })
    }
}

/// A service whose calls use a [`RequestBudget`].
#[derive(Clone)]
pub struct Bounded<S> {
    service: S,
    budget: Arc<RequestBudget>,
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
        if let Err(status) = admitted.and_then(|()| self.budget.check_connection(&request)) {
            return refuse(status, request.into_body()).boxed();
        }
        let open = match self.budget.open_call() {
            Ok(open) => open,
            Err(status) => return std::future::ready(Ok(status.into_http())).boxed(),
        };
        let (head, body) = request.into_parts();
        let peer = head.extensions.get::<Peer>().filter(|_| head.uri.path() != APPEND);
        let destination = peer.map(|peer| self.budget.destination(peer, head.uri.path()));
        let held = Arc::new(HeldBytes::default());
        let is_stream = STREAMS.contains(&head.uri.path());
        let incoming_body = IncomingBody {
            pauses: head.uri.path() == REQUESTS,
            ..IncomingBody::new(body, &self.budget, held.clone(), is_stream)
        };
        let answering = self.service.call(Request::from_parts(head, Body::new(incoming_body)));
        let answered = async move {
            let response = into_messages(answering.await?);
            // The request is no longer in memory.
            drop(held);
            let Some(destination) = destination else { return Ok(response) };
            let exemption = response.extensions().get().cloned();
            Ok(response.map(|body| Body::new(destination.count(body, exemption).keeping(open))))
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
#[derive(Default)]
struct HeldBytes(Mutex<Option<Claim>>);

impl HeldBytes {
    fn add(&self, more: Claim) {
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
    budget: Arc<RequestBudget>,
    held: Arc<HeldBytes>,
    is_stream: bool,
    /// Whether a message waits for a full budget, instead of ending the call.
    pauses: bool,
    paused: Option<Pause>,
    message: Message,
    /// Runs while a message is expected.
    time_limit: Option<Pin<Box<Sleep>>>,
}

/// A message that waits for its bytes.
struct Pause {
    length: usize,
    next_try: Pin<Box<Sleep>>,
    _window: Claim,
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
    fn new(body: Body, budget: &Arc<RequestBudget>, held: Arc<HeldBytes>, is_stream: bool) -> IncomingBody {
        IncomingBody {
            body,
            budget: Arc::clone(budget),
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
                    if length as usize > self.budget.message_bytes_max {
                        return Ok(());
                    }
                    self.take_bytes(length as usize)?;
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

    fn take_bytes(&mut self, length: usize) -> Result<(), Status> {
        if !self.pauses {
            self.held.add(self.budget.take(length)?);
        } else if let Some(bytes) = self.budget.try_take(length, length) {
            self.held.add(bytes);
        } else {
            let next_try = Box::pin(tokio::time::sleep(RETRY));
            self.paused = Some(Pause { length, next_try, _window: self.budget.take_window()? });
        }
        Ok(())
    }

    /// Ready when the current message has its bytes. It does not wait in a queue, where it would keep free bytes from smaller
    /// messages.
    fn poll_pause(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        while let Some(pause) = &mut self.paused {
            let length = pause.length;
            ready!(pause.next_try.poll_unpin(context));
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
    use crate::memory::budgets::BudgetSizes;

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

    fn budget_of(bytes: usize) -> Arc<RequestBudget> {
        Arc::new(RequestBudget::of(&Arc::default(), &Budget::new("test", bytes)))
    }

    fn incoming_body(pieces: &[&'static [u8]], budget: &Arc<RequestBudget>, is_stream: bool) -> IncomingBody {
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
        let budget = budget_of(100);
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
        let budget = budget_of(10);
        let left = || 10 - budget.bytes.used_bytes();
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
        let budget = budget_of(10);
        let other = budget.take(8).unwrap();
        let stream = incoming_body(&[b"\0\0\0\0\x06ab", b"cd"], &budget, true);
        let mut stream = IncomingBody { pauses: true, ..stream };
        next(&mut stream).await.unwrap();
        let waited = timeout(2 * ARRIVAL_MAX, next(&mut stream)).await;
        assert!(waited.is_err(), "{waited:?}");
        drop(other);
        assert_eq!(next(&mut stream).await.unwrap(), "cd");
        assert_eq!(budget.bytes.used_bytes(), 6);
    }

    #[tokio::test]
    async fn a_full_budget_takes_small_messages_and_does_not_ask_to_retry_one_that_is_too_long() {
        let budgets = Budgets::new(BudgetSizes { requests: BYTES_MIN, ..BudgetSizes::default() });
        let budget = Arc::new(RequestBudget::of_clients(&Arc::new(budgets)));
        let mut longest = incoming_body(&[b"\0\0\x80\0\0"], &budget, false);
        next(&mut longest).await.unwrap();
        let mut large = incoming_body(&[b"\0\0\x01\0\0"], &budget, false);
        assert_eq!(next(&mut large).await, Err(Code::ResourceExhausted));
        let mut small = incoming_body(&[b"\0\0\0\0\x01"], &budget, false);
        next(&mut small).await.unwrap();
        let mut too_long = incoming_body(&[b"\0\0\x80\0\x01"], &budget, false);
        assert_eq!(next(&mut too_long).await.map(|prefix| prefix.len()), Ok(PREFIX_BYTES));
    }
}
