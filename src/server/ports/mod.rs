//! The ports on which a node receives requests: gRPC for clients, for other nodes and for etcd clients, and HTTP. Each port
//! checks a request, passes it to the node's [`Service`] and converts the answer. The files in this folder have what the
//! ports share.

pub mod gathering;
pub mod accept;
pub mod message_streams;
mod answer_body;
pub mod request_budget;
pub mod endpoint;
pub mod monitoring;
pub mod grpc;
pub mod http_api;
mod etcd_json;

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::{self, http};
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tracing::debug;

use quorate_api::error::{Error, Result};
use quorate_api::wire::connector::{
    CONNECTION_WINDOW_BYTES, MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES, sentence,
};
use quorate_api::wire::identity::IdentityCell;
use quorate_api::wire::proto::v1::administration_server::AdministrationServer;
use quorate_api::wire::proto::v1::cluster_server::ClusterServer;
use quorate_api::wire::proto::v1::kv_server::KvServer;
use quorate_api::wire::proto::v1::placement_server::PlacementServer;
use quorate_api::wire::proto::v1::transport_server;
use quorate_api::wire::proto::v1::transport_server::TransportServer;
use quorate_api::wire::proto::{DESCRIPTORS, ERROR_DETAIL_DESCRIPTORS};
use quorate_api::wire::request::Service;
use quorate_api::wire::status::to_status;
use quorate_api::wire::tls::directory::NodeTls;
use quorate_base::telemetry::metrics::Port;
use quorate_base::types::RequestId;

use crate::memory::budgets::Budgets;
use crate::ports::accept::{Accepted, Limit, Sockets};
use crate::ports::endpoint::{Endpoint, Guard};
use crate::ports::grpc::forwards::ForwardEndpoint;
use crate::ports::grpc::{admin, cluster, kv, placement, transport};
use crate::ports::request_budget::RequestBudget;

pub use crate::admission::fair_use::REQUESTS_IN_FLIGHT_MAX;

/// Open scans per listener, so that clients with many open scans do not block other nodes. Full: rejected with `RESOURCE_EXHAUSTED`
/// and a retry time.
pub const SCANS_OPEN_MAX: usize = 256;

/// Open watches and waiting reads of changes per listener, so that some of its calls are left for other requests. Full:
/// rejected with `RESOURCE_EXHAUSTED` and a retry time.
pub const WATCHES_OPEN_MAX: usize = 12_000;

/// Default limit of client connections. Full: calls on further connections are rejected with an error that
/// names the limit.
pub const CLIENT_CONNECTIONS_MAX: usize = 4_096;

/// Calls in progress on one client connection. Full: the client's gRPC library delays further ones.
const CALLS_PER_CLIENT_MAX: u32 = 1_024;
/// One connection between nodes may carry the calls of all the other node's clients. The same limit applies to the
/// requests of one stream of forwarded requests. Full: they are rejected with `RESOURCE_EXHAUSTED`.
const CALLS_PER_NODE_MAX: u32 = 8_192;

/// The flow-control window of a connection, in those of its streams.
const WINDOWS_PER_CONNECTION: u32 = CONNECTION_WINDOW_BYTES / STREAM_WINDOW_BYTES;

/// Longest HTTP/2 frame from another node. A frame costs a write to the socket, and 16 KiB, the default, are a small part
/// of a message with log entries.
const NODE_FRAME_BYTES_MAX: u32 = 1024 * 1024;

/// More than the 4 MiB allowed for a request, so that slightly larger requests get our own error message.
const CLIENT_MESSAGE_BYTES_MAX: usize = request_budget::BYTES_MIN;

/// A lost client is detected within the interval and the timeout together.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Behind a proxy, a ping waits behind the data for a reader that pauses. nginx gives that reader 60 s.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(70);
const NODE_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Closed connections end at once. The limit prevents a bug from blocking the shutdown.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(1);

/// The names for health checks. The empty name stands for the whole server.
const HEALTH_NAMES: [&str; 5] =
    ["", "quorate.v1.Kv", "quorate.v1.Cluster", "quorate.v1.Administration", "quorate.v1.Placement"];

/// Serves clients and other nodes.
#[derive(Clone)]
pub struct GrpcServer {
    service: Arc<dyn Service>,
    new_request_id: Arc<dyn Fn() -> RequestId + Send + Sync>,
    in_flight: Arc<Semaphore>,
    client_connections_max: usize,
    client_ports: usize,
    budgets: Arc<Budgets>,
    /// Shared by gRPC and the HTTP API.
    clients_budget: RequestBudget,
    /// `None`: without TLS.
    tls: Option<NodeTls>,
    /// Where the requests are answered that other nodes forward. `None`: where they arrive.
    runtime: Option<Handle>,
}

/// How a listener stops: it accepts no more connections and requests, waits up to `grace` for requests in
/// progress, and then closes their connections.
#[derive(Debug, Clone)]
pub struct Stop {
    /// Cancelled when the listener is to stop.
    pub token: CancellationToken,
    /// The time limit for requests in progress.
    pub grace: Duration,
}

impl GrpcServer {
    /// Creates a server for `service`. `new_request_id` creates ids for writes without one.
    pub fn new(
        service: Arc<dyn Service>,
        new_request_id: impl Fn() -> RequestId + Send + Sync + 'static,
    ) -> GrpcServer {
        GrpcServer::with_limit(service, new_request_id, REQUESTS_IN_FLIGHT_MAX)
    }

    /// As [`GrpcServer::new`], with another limit than [`REQUESTS_IN_FLIGHT_MAX`].
    pub fn with_limit(
        service: Arc<dyn Service>,
        new_request_id: impl Fn() -> RequestId + Send + Sync + 'static,
        requests_in_work_max: usize,
    ) -> GrpcServer {
        let budgets = Arc::default();
        GrpcServer {
            service,
            new_request_id: Arc::new(new_request_id),
            in_flight: Arc::new(Semaphore::new(requests_in_work_max)),
            client_connections_max: CLIENT_CONNECTIONS_MAX,
            client_ports: 1,
            clients_budget: RequestBudget::of_clients(&budgets),
            budgets,
            tls: None,
            runtime: None,
        }
    }

    /// Sets another limit than [`CLIENT_CONNECTIONS_MAX`].
    pub fn with_client_connections(self, client_connections_max: usize) -> GrpcServer {
        GrpcServer { client_connections_max, ..self }
    }

    /// Sets how many ports share the open files that are left for clients: gRPC, the HTTP API and the etcd API.
    pub fn with_client_ports(self, client_ports: usize) -> GrpcServer {
        GrpcServer { client_ports, ..self }
    }

    /// Uses the budgets of a node instead of its own. That for requests also limits what this node forwards and replicates.
    pub fn with_budgets(self, budgets: Arc<Budgets>) -> GrpcServer {
        GrpcServer { clients_budget: RequestBudget::of_clients(&budgets), budgets, ..self }
    }

    /// Answers the requests that other nodes forward in this runtime, because they may wait for the disk. Their messages
    /// for replication are answered where they arrive.
    pub fn answering_in(self, runtime: Handle) -> GrpcServer {
        GrpcServer { runtime: Some(runtime), ..self }
    }

    pub fn with_tls(self, tls: Option<NodeTls>) -> GrpcServer {
        GrpcServer { tls, ..self }
    }

    /// Serves Kv, Cluster, Administration, Placement, health checks and reflection. Health reports `SERVING`
    /// while `ready` is true. Returns after `stop`. If the future is dropped, no more connections are
    /// accepted and the open ones continue.
    pub async fn serve_clients(
        &self,
        listener: TcpListener,
        ready: watch::Receiver<bool>,
        stop: Stop,
    ) -> Result<()> {
        let endpoint = Arc::new(self.endpoint(Guard::Clients));
        let budget = self.clients_budget.clone().checked_by(self.service.clone());
        let (reporter, health) = tonic_health::server::health_reporter();
        let server = server(CALLS_PER_CLIENT_MAX, self.client_window());
        let routes = Routes::new(OtherPort)
            .add_service(
                budget.limited(
                    KvServer::new(kv::KvService::new(endpoint.clone(), budget.clone(), stop.token.clone()))
                        .max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX),
                ),
            )
            .add_service(budget.limited(ClusterServer::new(cluster::ClusterService::new(endpoint.clone()))))
            .add_service(
                budget.limited(AdministrationServer::new(admin::AdminService::new(endpoint.clone()))),
            )
            .add_service(budget.limited(PlacementServer::new(placement::PlacementService::new(
                endpoint,
                stop.token.clone(),
            ))))
            .add_service(RequestBudget::of_health(&self.budgets).limited(health))
            .add_service(budget.limited(reflection().build_v1().map_err(failed)?))
            .add_service(budget.limited(reflection().build_v1alpha().map_err(failed)?));
        let limit = Limit::of_clients(Port::Clients, self.client_connections_max, self.client_ports);
        tokio::select! {
            biased;
            served = self.serve(server, routes, listener, stop, limit) => served,
            never = follow_readiness(reporter, ready) => match never {},
        }
    }

    /// Serves Transport, the client services for requests forwarded by other nodes, and health checks. Until
    /// `identity` is set, only Form, Join and health checks are answered. Returns after `stop`. If the future is
    /// dropped, no more connections are accepted and the open ones continue.
    pub async fn serve_nodes(
        &self,
        listener: TcpListener,
        identity: IdentityCell,
        ready: watch::Receiver<bool>,
        stop: Stop,
    ) -> Result<()> {
        let endpoint = self.endpoint(Guard::Nodes(identity.clone())).answering_in(self.runtime.clone());
        let endpoint = Arc::new(endpoint);
        // The task that receives forwarded requests runs where they are answered.
        // Separate budgets, so that forwarded requests do not delay replication.
        let transport_budget = RequestBudget::of_nodes(&self.budgets, &self.budgets.replication);
        let budget = RequestBudget::of_nodes(&self.budgets, &self.budgets.forwarded_requests);
        let forwards = ForwardEndpoint {
            budget: budget.clone(),
            endpoint: Arc::new(self.endpoint(Guard::Nodes(identity))),
            runtime: self.runtime.clone(),
        };
        let transport = transport::TransportService::new(endpoint.clone(), forwards, stop.token.clone());
        let (reporter, health) = tonic_health::server::health_reporter();
        let server = server(CALLS_PER_NODE_MAX, STREAM_WINDOW_BYTES)
            .http2_keepalive_timeout(Some(NODE_KEEPALIVE_TIMEOUT))
            .max_frame_size(NODE_FRAME_BYTES_MAX);
        let routes = Routes::new(RequestBudget::of_health(&self.budgets).limited(health))
            .add_service(
                transport_budget
                    .limited(TransportServer::new(transport).max_decoding_message_size(MESSAGE_BYTES_MAX)),
            )
            .add_service(
                budget.limited(
                    KvServer::new(kv::KvService::new(endpoint.clone(), budget.clone(), stop.token.clone()))
                        .max_decoding_message_size(MESSAGE_BYTES_MAX),
                ),
            )
            .add_service(budget.limited(ClusterServer::new(cluster::ClusterService::new(endpoint.clone()))))
            .add_service(
                budget.limited(AdministrationServer::new(admin::AdminService::new(endpoint.clone()))),
            )
            .add_service(budget.limited(PlacementServer::new(placement::PlacementService::new(
                endpoint,
                stop.token.clone(),
            ))));
        let limit = Limit::of_nodes();
        tokio::select! {
            biased;
            served = self.serve(server, routes, listener, stop, limit) => served,
            never = follow_readiness(reporter, ready) => match never {},
        }
    }

    /// What a client may send on one stream before the node reads it.
    fn client_window(&self) -> u32 {
        u32::try_from(self.budgets.sizes.stream_window).unwrap_or(STREAM_WINDOW_BYTES)
    }

    async fn serve(
        &self,
        server: Server,
        routes: Routes,
        listener: TcpListener,
        stop: Stop,
        limit: Limit,
    ) -> Result<()> {
        let sockets = Sockets::with_limit(limit, Arc::clone(&self.budgets.readers));
        let incoming = accept::incoming(listener, sockets.clone(), self.tls.clone());
        let routes = routes.prepare();
        let serve = move |accepted, closing| serve_one(server.clone(), routes.clone(), accepted, closing);
        serve_until(accept::serve_each(incoming, stop.token.clone(), serve), sockets, stop).await
    }

    fn endpoint(&self, guard: Guard) -> Endpoint {
        Endpoint::new(self.service.clone(), self.new_request_id.clone(), self.in_flight.clone(), guard)
    }
}

/// Answers calls of other nodes on the port for clients, so that a node with a wrong address in `--join` ends at once.
#[derive(Clone)]
struct OtherPort;

impl NamedService for OtherPort {
    const NAME: &'static str = transport_server::SERVICE_NAME;
}

impl<T> codegen::Service<http::Request<T>> for OtherPort {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<T>) -> Self::Future {
        let reason = "this is the port for clients; use the one for other nodes, 7401 by default";
        ready(Ok(to_status(&Error::invalid("address", reason), None).into_http()))
    }
}

fn server(calls_max: u32, window_bytes: u32) -> Server {
    Server::builder()
        .max_concurrent_streams(calls_max)
        // After a pause of this process, many calls may have been cancelled at once. They must not close the
        // connection.
        .http2_max_pending_accept_reset_streams(Some(calls_max as usize))
        .initial_stream_window_size(window_bytes)
        .initial_connection_window_size(WINDOWS_PER_CONNECTION * window_bytes)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(ERROR_DETAIL_DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

/// Serves one connection. After `closing`, it takes no new calls.
async fn serve_one(server: Server, routes: Routes, accepted: Accepted, closing: CancellationToken) {
    // tonic would close the connection at the end of this stream. It returns only after `closing`.
    let incoming = stream::iter([Ok::<_, Infallible>(accepted)]).chain(stream::pending());
    if let Err(error) = server.serve_with_incoming_shutdown(routes, incoming, closing.cancelled_owned()).await
    {
        debug!(%error, "a connection was not served");
    }
}

/// Runs a server that ends by itself after `stop`. Closes its connections if that takes too long.
async fn serve_until(serving: impl Future<Output = ()>, sockets: Sockets, stop: Stop) -> Result<()> {
    tokio::pin!(serving);
    let grace_over = async {
        stop.token.cancelled().await;
        tokio::time::sleep(stop.grace).await;
    };
    tokio::select! {
        biased;
        () = &mut serving => return Ok(()),
        () = grace_over => sockets.cut_off(),
    }
    match timeout(CUT_OFF_TIMEOUT, serving).await {
        Ok(()) => Ok(()),
        Err(_elapsed) => {
            Err(Error::Internal("connections did not end after their sockets were closed".to_owned()))
        }
    }
}

async fn follow_readiness(reporter: HealthReporter, mut ready: watch::Receiver<bool>) -> Infallible {
    loop {
        let status = match *ready.borrow_and_update() {
            true => ServingStatus::Serving,
            false => ServingStatus::NotServing,
        };
        for name in HEALTH_NAMES {
            reporter.set_service_status(name, status).await;
        }
        if ready.changed().await.is_err() {
            // The sender was dropped. Keep the last status.
            std::future::pending::<()>().await;
        }
    }
}

fn failed(error: impl std::error::Error) -> Error {
    Error::Internal(format!("serve gRPC: {}", sentence(&error)))
}
