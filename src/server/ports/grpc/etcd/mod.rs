//! The gRPC services of the etcd API. They convert nothing: its messages are the data model of the API.

mod auth;
mod cluster;
mod kv;
mod renewals;
mod lease;
mod maintenance;
mod watch;
mod session;
mod lock;
mod election;
mod calls;
mod hosts;

use std::convert::Infallible;
use std::future::{pending, ready};
use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use quorate_api::error::Result;
use quorate_api::etcd::rights::Need;
use quorate_api::wire::connector::CONNECTION_WINDOW_BYTES;
use quorate_api::wire::convert::etcd::{error_status, invalid_token, refusal_status, stopped};
use quorate_api::wire::proto::etcd::auth_server::AuthServer;
use quorate_api::wire::proto::etcd::cluster_server::ClusterServer;
use quorate_api::wire::proto::etcd::kv_server::KvServer;
use quorate_api::wire::proto::etcd::lease_server::LeaseServer;
use quorate_api::wire::proto::etcd::maintenance_server::MaintenanceServer;
use quorate_api::wire::proto::etcd::watch_server::WatchServer;
use quorate_api::wire::proto::etcd_election::election_server::ElectionServer;
use quorate_api::wire::proto::etcd_lock::lock_server::LockServer;
use quorate_api::wire::request::{EtcdAnswer, EtcdCommand, EtcdRefusal, Service, TypedRequest};
use quorate_base::telemetry::metrics::Port;
use quorate_base::types::caller::Caller;
use quorate_base::types::rights::KeyAccess;

use crate::admission::fair_use::Admitted;
use crate::etcd::{EtcdApi, EtcdApis};
use crate::ports::accept::Limit;
use crate::ports::endpoint::{caller_of, deadline_of};
use crate::ports::etcd_json::add_pages;
use crate::ports::etcd_json::routes::add_json;
use crate::ports::etcd_json::translation::JsonApi;
use crate::ports::request_budget::RequestBudget;
use crate::ports::{GrpcServer, HEALTH_NAMES, Stop, follow_readiness, server};

pub(in crate::ports) use calls::Calls;

/// Connections. Kubernetes opens one for each kind of object, so they must not take the connections of other
/// clients.
const CONNECTIONS_MAX: usize = 8_192;
/// Calls in progress on one connection, watches included.
const CALLS_MAX: u32 = 8_192;
/// The window of a connection, in those of its streams. h2 counts each unread frame as 256 bytes, and closes the connection when
/// they exceed half of its window. Clients send a frame for each of their leases at once; with the smallest window, 34,000 fit.
const WINDOWS_PER_CONNECTION: u32 = 16;
/// Longest request. As in etcd, 1.5 MiB and some overhead.
pub(in crate::ports) const MESSAGE_BYTES_MAX: usize = 1_536 * 1024 + 512 * 1024;

impl GrpcServer {
    /// Serves the etcd API, its JSON form, and its pages for HTTP/1.1. Returns after `stop`.
    pub async fn serve_etcd(&self, listener: TcpListener, apis: EtcdApis, stop: Stop) -> Result<()> {
        let services = Services {
            node: self.service.clone(),
            budget: RequestBudget::of_clients(&self.budgets),
            public_budget: RequestBudget::of_health(&self.budgets),
            health: HealthReporter::new(),
            closing: stop.token.clone(),
        };
        let follow = follow_readiness(services.health.clone(), apis.ready()?);
        let forget = forget_health(services.health.clone(), stop.token.clone());
        let routes = services.by_host(apis);
        let connection_window = CONNECTION_WINDOW_BYTES.min(WINDOWS_PER_CONNECTION * self.client_window());
        let server = server(CALLS_MAX, self.client_window())
            .initial_connection_window_size(connection_window)
            .accept_http1(true);
        let limit = Limit::of_clients(Port::Etcd, CONNECTIONS_MAX, self.client_ports);
        tokio::select! {
            biased;
            served = self.serve(server, routes, listener, stop, limit) => served,
            never = follow => match never {},
            never = forget => match never {},
        }
    }
}

/// What the services of all keyspaces have in common: the limits of the port.
#[derive(Clone)]
struct Services {
    /// Checks callers.
    node: Arc<dyn Service>,
    budget: RequestBudget,
    /// For calls that need no credentials.
    public_budget: RequestBudget,
    /// For the health checks of gRPC.
    health: HealthReporter,
    closing: CancellationToken,
}

/// Ends the streams of health checks when the node stops. They would delay it.
async fn forget_health(mut health: HealthReporter, closing: CancellationToken) -> Infallible {
    closing.cancelled().await;
    for name in HEALTH_NAMES {
        health.clear_service_status(name).await;
    }
    pending().await
}

impl Services {
    /// The services and pages of one keyspace.
    fn of_keyspace(&self, api: EtcdApi) -> Routes {
        let service = EtcdService {
            api,
            closing: self.closing.clone(),
            renewals: Arc::new(Semaphore::new(lease::RENEWALS_MAX)),
            waiting_leases: Arc::new(Semaphore::new(renewals::WAITING_LEASES_MAX)),
        };
        let (calls, budget) = (Calls::default(), &self.budget);
        let kv = KvServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let health = HealthServer::new(HealthService::from_health_reporter(self.health.clone()));
        let services = Routes::new(calls.counted(budget.limited(kv)))
            .add_service(calls.counted(budget.limited(WatchServer::new(service.clone()))))
            .add_service(calls.counted(budget.limited(LeaseServer::new(service.clone()))))
            .add_service(calls.counted(budget.limited(ClusterServer::new(service.clone()))))
            .add_service(calls.counted(budget.limited(MaintenanceServer::new(service.clone()))))
            .add_service(calls.counted(budget.limited(LockServer::new(service.clone()))))
            .add_service(calls.counted(budget.limited(ElectionServer::new(service.clone()))))
            .add_service(calls.counted(self.public_budget.limited(AuthServer::new(service.clone()))))
            .add_service(self.public_budget.limited(health))
            .prepare();
        let json = JsonApi::new(services.clone(), budget.clone(), self.public_budget.clone());
        let pages = add_pages(services.into_axum_router(), (service.api, calls), self.node.clone());
        add_json(pages, json).into()
    }
}

/// Implements all services.
#[derive(Clone)]
pub(super) struct EtcdService {
    api: EtcdApi,
    /// Ends the watches when the node stops.
    closing: CancellationToken,
    /// The renewals of leases in progress.
    renewals: Arc<Semaphore>,
    /// The leases whose renewals are read and not started.
    waiting_leases: Arc<Semaphore>,
}

impl EtcdService {
    /// Checks that the caller has some right in the keyspace.
    fn may_use<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.check(&caller_of(request), || None)
    }

    /// Checks that the caller may read all keys.
    fn may_read_all<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.check(&caller_of(request), || Some(Need::Whole(KeyAccess::Read)))
    }

    fn check<N: IntoIterator<Item = Need>>(
        &self,
        caller: &Caller,
        needs: impl FnOnce() -> N,
    ) -> Result<(), Status> {
        self.api.check_needs(caller, needs).map(drop).map_err(|error| error_status(&error))
    }

    /// The messages of a stream, until the node stops. Clients of etcd then continue at another node. An end without an
    /// error would be final for them.
    fn until_stopped<T: Send + 'static>(
        &self,
        messages: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<T, Status>> {
        let closing = self.closing.clone();
        let end = stream::once(async move { closing.is_cancelled().then(|| Err(stopped())) });
        let end = end.filter_map(ready);
        messages.take_until(self.closing.clone().cancelled_owned()).chain(end).boxed()
    }

    /// Executes a command. Rejected if too many requests are in progress.
    async fn command<T, A>(
        &self,
        request: &Request<T>,
        command: TypedRequest<A, EtcdCommand>,
    ) -> Result<A, Status> {
        let caller = caller_of(request);
        let foreign =
            self.api.check_command(&caller, &command.request).map_err(|error| error_status(&error))?;
        let (_permit, until) = self.admit(request, operations(&command.request)).await?;
        let (command, answer_of) = command.split();
        let audited = self.api.begin_audit(&caller, &command);
        let answer = self.api.command(TypedRequest::from(command), foreign, until).await;
        if let Some(audited) = audited {
            audited.end(&answer);
        }
        answer_of(self.answered(&caller, answer)?).map_err(|error| error_status(&error))
    }

    fn answered<A>(&self, caller: &Caller, answer: Result<EtcdAnswer<A>>) -> Result<A, Status> {
        if let Ok(Err(EtcdRefusal::PermissionDenied)) = answer {
            self.api.log_foreign_lease(caller);
        }
        answer.map_err(|error| error_status(&error))?.map_err(refusal_status)
    }

    /// Waits until a request is admitted. Returns its permit, and when the request ends.
    async fn admit<T>(
        &self,
        request: &Request<T>,
        operations: usize,
    ) -> Result<(Admitted<'_>, Instant), Status> {
        let (caller, until) = (caller_of(request), self.api.until(deadline_of(request.metadata())));
        let permit = self.api.admit(&caller, operations, until).await;
        Ok((permit.map_err(|error| error_status(&error))?, until))
    }
}

/// What a command counts for fair use. A transaction counts its longer branch.
fn operations(command: &EtcdCommand) -> usize {
    match command {
        EtcdCommand::Txn(txn) => txn.success.len().max(txn.failure.len()).max(1),
        _other => 1,
    }
}

/// The refusal of a caller whose stream is open. Its token may have been replaced meanwhile. Clients then open another
/// stream with a new token, while any other code would be final for them.
fn in_open_stream(refusal: Status) -> Status {
    match refusal.code() {
        Code::Unauthenticated => Status::unavailable(invalid_token().message()),
        _ => refusal,
    }
}

fn refused<T>(refusal: EtcdRefusal) -> Result<Response<T>, Status> {
    Err(refusal_status(refusal))
}

/// The answer to a call that is not offered.
fn not_offered(call: &str, instead: &str) -> Status {
    Status::unimplemented(format!("{call} is not offered by Quorate; {instead}"))
}
