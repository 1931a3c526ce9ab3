//! Checks that apply to all gRPC calls: the caller's identity, deadlines and the limit of requests.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::metadata::MetadataMap;

use quorate_api::error::{Error, Result};
use quorate_api::wire::allowance::Allowance;
use quorate_api::wire::convert::kv;
use quorate_api::wire::convert::kv::ForCluster;
use quorate_api::wire::identity;
use quorate_api::wire::identity::{FORWARDED_HEADER, IdentityCell};
use quorate_api::wire::origin::Origin;
use quorate_api::wire::request::{Audience, Call, InternalRequest, Request, Response, Service, TypedRequest};
use quorate_api::wire::trace::{Kind, Parent, Span};
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn_on;
use quorate_base::telemetry::metrics::Queue;
use quorate_base::telemetry::{metrics, traffic};
use quorate_base::types::caller::{Caller, Credentials};
use quorate_base::types::{ClusterId, RequestId};

use crate::diagnostics::request_kind::request_kind;
use crate::ports::REQUESTS_IN_FLIGHT_MAX;

/// For calls without a deadline.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(10);
/// Longer deadlines are shortened to this, which also keeps calculations with times in range.
const DEADLINE_MAX: Duration = Duration::from_secs(3_600);
/// A timeout is reported this long before the caller's deadline, so that the caller receives the error with
/// the request id. For short deadlines, an eighth of them.
const MARGIN_MAX: Duration = Duration::from_millis(200);
/// When to retry after an overload. Several hundred requests finish in this time.
pub(super) const OVERLOADED_RETRY: Duration = Duration::from_millis(25);
/// Distinct rejected calls of other nodes that are logged. Full: further ones are not logged.
const REFUSALS_LOGGED_MAX: usize = 256;

/// Which callers are accepted.
pub enum Guard {
    /// Every client that the listener has identified. The node checks its rights.
    Clients,
    /// Nodes of the same cluster that address this node.
    Nodes(IdentityCell),
}

/// Checks and forwards the calls of one listener.
pub struct Endpoint {
    pub service: Arc<dyn Service>,
    new_request_id: Arc<dyn Fn() -> RequestId + Send + Sync>,
    in_flight: Arc<Semaphore>,
    guard: Guard,
    /// Where requests are answered, except for Raft requests. `None`: where they arrive.
    runtime: Option<Handle>,
    logged_refusals: Mutex<HashSet<String>>,
}

/// Properties of an accepted call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallContext {
    /// Its caller. The node checks its rights.
    pub caller: Caller,
    /// Whether another node has forwarded the call.
    pub forwarded: bool,
    /// The client on whose behalf the call was forwarded.
    pub origin: Origin,
    /// The longest answer for which the node that has forwarded a read has memory.
    pub allowance: Allowance,
    /// The caller's time limit. `None` if the call has no deadline.
    pub deadline: Option<Duration>,
    /// The span of the caller, if the call is traced.
    pub trace: Option<Parent>,
}

impl Endpoint {
    /// Creates an endpoint for `service`.
    pub fn new(
        service: Arc<dyn Service>,
        new_request_id: Arc<dyn Fn() -> RequestId + Send + Sync>,
        in_flight: Arc<Semaphore>,
        guard: Guard,
    ) -> Endpoint {
        Endpoint {
            service,
            new_request_id,
            in_flight,
            guard,
            runtime: None,
            logged_refusals: Mutex::default(),
        }
    }

    /// Answers requests in this runtime, except for Raft requests.
    pub fn answering_in(self, runtime: Option<Handle>) -> Endpoint {
        Endpoint { runtime, ..self }
    }

    /// Returns the caller and the deadline of a call, and checks the identity of a calling node. `request_budget.rs` has already
    /// authenticated a client.
    pub fn admit<T>(&self, request: &tonic::Request<T>) -> Result<CallContext, Status> {
        let headers = request.metadata();
        let caller = match &self.guard {
            Guard::Clients => caller_of(request),
            Guard::Nodes(identity) => {
                self.check_identity(headers, identity)?;
                // The node that forwards a call has checked its caller.
                Caller::NODE
            }
        };

        // Only nodes forward calls, so the header means nothing if a client sends it.
        let forwarded = !self.is_for_clients() && headers.contains_key(FORWARDED_HEADER);
        let trace = Parent::of_call(headers, self.is_for_clients());
        let origin = if forwarded { Origin::of_call(headers) } else { Origin::NODE };
        let allowance = if forwarded { Allowance::of_call(headers) } else { Allowance::UNLIMITED };
        Ok(CallContext { caller, forwarded, origin, allowance, deadline: deadline_of(headers), trace })
    }

    /// Accepts a call from a node that does not know this node's identity yet.
    pub fn admit_unidentified(&self, headers: &MetadataMap) -> CallContext {
        CallContext {
            caller: Caller::NODE,
            forwarded: false,
            origin: Origin::NODE,
            allowance: Allowance::UNLIMITED,
            deadline: deadline_of(headers),
            trace: None,
        }
    }

    fn check_identity(&self, headers: &MetadataMap, identity: &IdentityCell) -> Result<()> {
        let Some(me) = identity.get() else {
            return Err(Error::unavailable("the node", "its cluster is still being formed"));
        };

        identity::check(headers, &me)
            .and_then(|sender| identity.check_start(headers, sender))
            .inspect_err(|error| self.log_once(headers, error))
    }

    fn log_once(&self, headers: &MetadataMap, error: &Error) {
        // A call without a sender comes from a client at the wrong port, or asks for the release of this node.
        let Ok(sender) = identity::sender(headers) else { return };

        let mut logged = self.logged_refusals.locked();
        if logged.len() < REFUSALS_LOGGED_MAX && logged.insert(format!("{sender} {error}")) {
            tracing::warn!(%sender, %error, "rejected a call for another node or cluster");
        }
    }

    /// The id of a write: the client's id, or a new one.
    pub fn request_id(&self, bytes: &[u8]) -> Result<RequestId, Status> {
        Ok(kv::decode_request_id(bytes, &*self.new_request_id)?)
    }

    /// Answers a call: reads its message, asks the node, and writes the answer.
    pub async fn serve<M, W, A, Q: Audience, T>(
        &self,
        request: tonic::Request<M>,
        read: impl FnOnce(M) -> Result<ForCluster<W>>,
        ask: impl FnOnce(W) -> TypedRequest<A, Q>,
        write: impl FnOnce(A) -> T,
    ) -> Result<tonic::Response<T>, Status> {
        let caller = self.admit(&request)?;
        let (wanted, cluster) = read(request.into_inner())?;
        let answer = self.ask(caller, ask(wanted), cluster).await?;
        Ok(tonic::Response::new(write(answer)))
    }

    /// Takes a permit for a client's request. Rejected if too many requests are in progress.
    pub fn begin(&self) -> Result<SemaphorePermit<'_>> {
        let taken = REQUESTS_IN_FLIGHT_MAX.saturating_sub(self.in_flight.available_permits());
        metrics::queue_depth(Queue::Requests, taken);

        let permit = self.in_flight.try_acquire();
        if permit.is_err() && self.is_for_clients() {
            traffic::request_rejected();
        }
        permit.map_err(|_full| overloaded("requests in progress", OVERLOADED_RETRY))
    }

    /// Whether the calls come from clients, and not from other nodes.
    pub fn is_for_clients(&self) -> bool {
        matches!(self.guard, Guard::Clients)
    }

    /// Sends a client's request to the node.
    pub async fn ask_as_client<A, Q: Audience>(
        &self,
        caller: CallContext,
        request: TypedRequest<A, Q>,
        cluster: Option<ClusterId>,
    ) -> Result<A> {
        let _in_flight = self.begin()?;
        self.ask(caller, request, cluster).await
    }

    /// Passes a request to `handler.rs`, which answers before the caller's deadline. Not an `async fn`, whose future would
    /// contain the request and be copied several times.
    pub fn ask<A, Q: Audience>(
        &self,
        caller: CallContext,
        request: TypedRequest<A, Q>,
        cluster: Option<ClusterId>,
    ) -> impl Future<Output = Result<A>> + use<A, Q> {
        let (request, answer_of) = request.into_parts();
        let deadline = caller.deadline.unwrap_or(DEADLINE_DEFAULT).min(DEADLINE_MAX);
        let margin = (deadline / 8).min(MARGIN_MAX);
        let call = Call { request, deadline: deadline - margin, forwarded: caller.forwarded, cluster };

        let is_raft_message = matches!(
            call.request,
            Request::Raft(..)
                | Request::Internal(
                    InternalRequest::QuietHeartbeats(_)
                        | InternalRequest::Terms(_)
                        | InternalRequest::Fitness(_)
                        | InternalRequest::ReadPositions(_)
                )
        );

        let span = caller
            .trace
            .map(|parent| Span::begin(request_kind(&call.request).as_str(), Kind::Server, parent));
        let mut answering = self.service.call_as(caller.caller, call);
        if caller.origin != Origin::NODE {
            answering = caller.origin.around(answering).boxed();
        }
        if caller.allowance != Allowance::UNLIMITED {
            answering = caller.allowance.around(answering).boxed();
        }
        if let Some(span) = span {
            answering = span.around(answering).boxed();
        }

        let answering = match &self.runtime {
            Some(runtime) if !is_raft_message => answer_in(runtime, answering),
            Some(_) | None => answering,
        };
        answering.map(move |response| answer_of(response?))
    }
}

fn answer_in(
    runtime: &Handle,
    answering: BoxFuture<'static, Result<Response>>,
) -> BoxFuture<'static, Result<Response>> {
    let answering = AbortOnDropHandle::new(spawn_on(runtime, answering));
    let failed = |error| Err(Error::Internal(format!("answer a request: {error}")));
    async move { answering.await.unwrap_or_else(failed) }.boxed()
}

/// The caller that the listener has identified. Without one, the call has no credentials.
pub(super) fn caller_of<T>(request: &tonic::Request<T>) -> Caller {
    let caller = request.extensions().get::<Caller>().cloned();
    caller.unwrap_or(Caller { credentials: Credentials::Missing, address: None })
}

/// The error for a call over a limit. Counted in the metrics.
pub(super) fn overloaded(limit: &str, retry_after: Duration) -> Error {
    metrics::call_refused();
    Error::Overloaded { queue: limit.to_owned(), retry_after }
}

/// Parses the `grpc-timeout` header: up to eight digits and a unit. Invalid values are ignored.
pub(super) fn deadline_of(headers: &MetadataMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u64 = digits.parse().ok().filter(|_| digits.len() <= 8)?;

    match unit {
        "H" => Some(Duration::from_secs(count * 3_600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _unknown => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_deadlines_are_parsed() {
        let read = |text: &'static str| {
            let mut headers = MetadataMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            deadline_of(&headers)
        };
        assert_eq!(read("250m"), Some(Duration::from_millis(250)));
        assert_eq!(read("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        assert_eq!(read("2000000u"), Some(Duration::from_secs(2)));
        for invalid in ["", "m", "5", "5x", "999999999S", "-1S"] {
            assert_eq!(read(invalid), None, "{invalid}");
        }
    }
}
