//! The traits [`Service`] and [`Channel`], through which all requests between nodes and clients go. Pure.
//!
//! Three types implement [`Service`]: the node itself (`server/handler.rs`), the gRPC client for a remote
//! node (`wire/channel.rs`), and the simulated network of the tests. A [`Channel`] gives the [`Service`] of a
//! node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use quorate_base::types::access::Level;
use quorate_base::types::caller::Caller;
use quorate_base::types::log::Vote;
use quorate_base::types::node::{DiskSpace, Member};
use quorate_base::types::{ClusterId, NodeId};

use crate::error::Result;
use crate::wire::request::{
    AdminRequest, AppendRequest, AppendResponse, Audience, Request, Response, Route, SnapshotHeader,
    StatusQuery, TypedRequest,
};
use crate::wire::retry_hint::CallFailure;

/// The requests that a node answers.
pub trait Service: Send + Sync + 'static {
    /// Answers one request, with an error at its deadline. Cancel-safe, but a dropped call may have taken effect.
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>>;

    /// Like [`Service::call`], and an error comes with the node's hint for a retry. By default there is none, so a service that
    /// wraps another one must pass this call on.
    fn call_with_hint(&self, call: Call) -> BoxFuture<'static, Result<Response, CallFailure>> {
        self.call(call).map(|answer| answer.map_err(CallFailure::from)).boxed()
    }

    /// Checks whether a caller is known and has a level, before its request is read. By default, every caller is
    /// accepted.
    fn admit(&self, _caller: &Caller, _level: Level) -> Result<()> {
        Ok(())
    }

    /// Like [`Service::call`], for a caller outside the cluster: a node refuses what the caller has no right to.
    /// By default the caller is not checked here, but by the receiver of the call.
    fn call_as(&self, _caller: Caller, call: Call) -> BoxFuture<'static, Result<Response>> {
        self.call(call)
    }

    /// Whether the node is ready. By default, its status says so, which only known callers may read.
    fn is_ready(&self, deadline: Duration) -> BoxFuture<'static, Result<bool>> {
        let (request, status_in) = AdminRequest::status(StatusQuery::default()).into_parts();
        let response = self.call(Call { request, deadline, forwarded: false, cluster: None });
        response.map(move |response| Ok(status_in(response?)?.ready)).boxed()
    }

    /// Appends log entries to one replica, pipelined. Responses come in the order of the requests. The first
    /// error ends the stream. At most [`APPENDS_IN_FLIGHT_MAX`] requests are taken from `requests` before
    /// their responses are returned.
    fn append(
        &self,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>>;

    /// Sends a snapshot to one replica. Returns after the replica has installed or rejected it.
    fn snapshot(
        &self,
        snapshot: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>>;

    /// The node's free disk space, which it reports with its responses to appends. `None`: unknown.
    fn disk_space(&self) -> Option<DiskSpace> {
        None
    }

    /// The names of the nodes that have too little disk space for puts, as far as this node knows.
    fn full_nodes(&self) -> Vec<String> {
        Vec::new()
    }
}

impl dyn Service {
    /// Sends a request and returns its answer. Cancel-safe, but a dropped request may have taken effect.
    pub fn ask<A, Q: Audience>(
        &self,
        call: Call<TypedRequest<A, Q>>,
    ) -> impl Future<Output = Result<A>> + Send + use<A, Q> {
        let Call { request, deadline, forwarded, cluster } = call;
        let (request, answer_of) = request.into_parts();
        let response = self.call(Call { request, deadline, forwarded, cluster });
        response.map(move |response| answer_of(response?))
    }
}

/// Appends to one replica that may wait for a response. Full: no further request is taken from the sender.
pub const APPENDS_IN_FLIGHT_MAX: usize = 64;

/// Finds the [`Service`] of a node.
pub trait Channel: Send + Sync + 'static {
    /// The node with this id. Calls fail with `Unavailable` until its address is known.
    fn node(&self, id: NodeId) -> Arc<dyn Service>;

    /// The node that listens at `host:port`. For callers that do not know the node's id.
    fn address(&self, address: &str) -> Arc<dyn Service>;

    /// Like [`Channel::address`], with connections that are closed when the result is dropped.
    fn address_once(&self, address: &str) -> Arc<dyn Service> {
        self.address(address)
    }

    /// Stores the current addresses of a node.
    fn learn(&self, member: Member);

    /// The free disk space in a node's last response to a heartbeat or an append. `None`: unknown, or the connection has
    /// failed since then.
    fn disk_space(&self, _node: NodeId) -> Option<DiskSpace> {
        None
    }
}

/// A request with its deadline and destination.
#[derive(Debug, Clone)]
pub struct Call<Q = Request> {
    pub request: Q,
    /// Time limit for the response.
    pub deadline: Duration,
    /// Whether another node forwarded the request. A node does not forward such a request again.
    pub forwarded: bool,
    /// The expected cluster. A node of another cluster rejects the request. `None`: not checked.
    pub cluster: Option<ClusterId>,
}
