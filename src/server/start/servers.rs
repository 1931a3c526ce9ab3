//! The second stage of a start: the ports answer, so that the node can form a cluster and tell clients why it is not ready.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tracing::warn;

use quorate_api::wire::trace::Exporter;
use quorate_api::wire::trace::settings::TraceSettings;
use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Randomness;
use quorate_base::env::tasks::TaskSet;
use quorate_base::types::RequestId;

use crate::access::certificates;
use crate::etcd::EtcdApis;
use crate::health::readiness_state::Readiness;
use crate::host_cell::HostCell;
use crate::ports::GrpcServer;
use crate::start::listeners::{
    Ports, address, serve_api, serve_clients, serve_etcd, serve_http, serve_nodes,
};
use crate::start::options::Options;
use crate::start::process::Process;
use crate::start::start_error::StartError;

/// The servers on the ports of a node.
pub(super) struct Servers {
    pub(super) client_address: SocketAddr,
    pub(super) node_address: SocketAddr,
    pub(super) http_address: SocketAddr,
    /// Answers their requests.
    pub(super) node: HostCell,
    pub(super) readiness: Readiness,
    pub(super) listeners: TaskSet,
    grpc: GrpcServer,
    /// Served only when the node is open.
    etcd: Option<TcpListener>,
}

impl Servers {
    /// Opens all ports, and serves all but that of the etcd API.
    pub(super) async fn start(process: &Process) -> Result<Servers, StartError> {
        let Process { options, tls, .. } = process;
        let Ports { clients, nodes, http, api, etcd } = Ports::open(options).await?;
        let client_address = address(&clients)?;
        let node_address = address(&nodes)?;
        let http_address = address(&http)?;
        let api_port = api.as_ref().map(address).transpose()?.map(|address| address.port());

        let node =
            HostCell::logging_slow_requests(options.log_slow_requests).with_budgets(process.sizes.budgets);
        let mut listeners = TaskSet::new();
        export_traces(options, &mut listeners)?;
        serve_http((http, tls.clone()), options.host_names(), api_port, &node, &mut listeners);

        let grpc = GrpcServer::new(Arc::new(node.clone()), new_request_id)
            .with_tls(tls.clone())
            .with_client_connections(options.client_connections_max)
            .with_client_ports(1 + usize::from(api.is_some()) + usize::from(etcd.is_some()))
            .with_budgets(Arc::clone(&node.budgets))
            .answering_in(Handle::current());
        let readiness = Readiness::default();
        let grace = options.drain_timeout;

        let identity = &process.identity;
        process
            .consensus
            .enter(|| serve_nodes(nodes, &grpc, identity, (readiness.watch(), grace), &mut listeners));
        serve_clients(clients, &grpc, (readiness.watch(), grace), &mut listeners);
        if let Some(api) = api {
            serve_api(api, &grpc, identity, options, &mut listeners);
        }
        certificates::watch(tls.clone(), process.machine.clock.clone(), &mut listeners);

        Ok(Servers { client_address, node_address, http_address, node, readiness, listeners, grpc, etcd })
    }

    /// Serves the etcd API, if it has a port. The node must be open.
    pub(super) fn start_etcd_api(&mut self, process: &Process, tasks: &mut TaskSet) {
        let options = &process.options;
        let (Some(listener), Some(url)) = (self.etcd.take(), options.etcd_url()) else {
            return;
        };

        let clock = process.machine.clock.clone();
        let domain = options.etcd_domain.clone();
        let apis = EtcdApis::new(self.node.clone(), clock, url, domain, options.etcd_version.clone());
        tasks.spawn("etcd addresses", |stop| apis.clone().publish(stop));
        serve_etcd(listener, &self.grpc, (apis, options.drain_timeout), &mut self.listeners);
    }
}

pub(super) fn export_traces(options: &Options, listeners: &mut TaskSet) -> Result<(), StartError> {
    let (settings, ignored) =
        TraceSettings::read(options.traces.as_deref(), &|name| std::env::var(name).ok());
    ignored.iter().for_each(|reason| warn!(reason, "variable for traces ignored"));
    let Some(settings) = settings else {
        return Ok(());
    };
    let exporter = match Exporter::install(settings, &options.name, options.traces_one_in as u64) {
        Ok(exporter) => exporter,
        Err(reason) if options.traces.is_some() => return Err(StartError::Traces(reason)),
        // The variables may be meant for other programs.
        Err(reason) => {
            warn!(reason, "the collector in the variables of OpenTelemetry cannot be used; traces are off");
            return Ok(());
        }
    };
    listeners.spawn("traces", |stop| async move {
        exporter.run(stop).await;
        Ok(())
    });
    Ok(())
}

/// The id of a request that came without one. It only covers the retries of this node.
fn new_request_id() -> RequestId {
    RequestId::new(Clock::system().wall_ms(), Randomness.bytes())
}
