//! Opens the ports of a node, and starts a server on each.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::warn;

use quorate_api::wire::identity::IdentityCell;
use quorate_api::wire::tls::directory::NodeTls;
use quorate_base::env::tasks::TaskSet;

use crate::etcd::EtcdApis;
use crate::host_cell::HostCell;
use crate::ports::{GrpcServer, Stop, monitoring};
use crate::readiness;
use crate::start::options::Options;
use crate::start::start_error::StartError;

/// At boot, a machine can get its address after the node has started. A longer wait would hide a mistyped address.
const MISSING_ADDRESS_MAX: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The open ports of a node.
pub(crate) struct Ports {
    pub(crate) clients: TcpListener,
    pub(crate) nodes: TcpListener,
    pub(crate) http: TcpListener,
    pub(crate) api: Option<TcpListener>,
    pub(crate) etcd: Option<TcpListener>,
}

impl Ports {
    /// Opens all ports. While it waits for one, the others are closed, so that callers try another node at once.
    pub(crate) async fn open(options: &Options) -> Result<Ports, StartError> {
        let (began, mut logged) = (Instant::now(), None);
        loop {
            let opened = Ports::try_open(options).await;
            let Err(StartError::Listen { address, flag, source }) = &opened else {
                return opened;
            };
            if !is_worth_waiting(source.kind(), began.elapsed(), options.wait_for_addresses) {
                return opened;
            }
            let cause = (*address, source.kind());
            if logged.replace(cause) != Some(cause) {
                warn!(%address, flag, error = %source, "cannot listen yet; waiting for the address");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn try_open(options: &Options) -> Result<Ports, StartError> {
        Ok(Ports {
            clients: listen(options.listen_client, "--listen-client").await?,
            nodes: listen(options.listen_node, "--listen-node").await?,
            http: listen(options.listen_http, "--listen-http").await?,
            api: maybe_listen(options.listen_api, "--listen-api").await?,
            etcd: maybe_listen(options.listen_etcd, "--listen-etcd").await?,
        })
    }
}

fn is_worth_waiting(error: ErrorKind, waited: Duration, is_unlimited: bool) -> bool {
    match error {
        ErrorKind::AddrNotAvailable => is_unlimited || waited < MISSING_ADDRESS_MAX,
        ErrorKind::AddrInUse => is_unlimited,
        _ => false,
    }
}

async fn listen(address: SocketAddr, flag: &'static str) -> Result<TcpListener, StartError> {
    let bound = TcpListener::bind(address).await;
    bound.map_err(|source| StartError::Listen { address, flag, source })
}

async fn maybe_listen(
    address: Option<SocketAddr>,
    flag: &'static str,
) -> Result<Option<TcpListener>, StartError> {
    match address {
        Some(address) => listen(address, flag).await.map(Some),
        None => Ok(None),
    }
}

pub(crate) fn address(listener: &TcpListener) -> Result<SocketAddr, StartError> {
    listener.local_addr().map_err(|error| StartError::Internal(format!("get a listener's address: {error}")))
}

pub(crate) fn serve_http(
    (listener, tls): (TcpListener, Option<NodeTls>),
    allowed_hosts: Vec<String>,
    api_port: Option<u16>,
    node: &HostCell,
    listeners: &mut TaskSet,
) {
    let checked = node.clone();
    let checks = Arc::new(move || readiness::driver::checks(&checked));
    let node = node.clone();
    listeners.spawn("http", |stop| async move {
        monitoring::serve(listener, tls, allowed_hosts, api_port, checks, node, stop.cancelled_owned())
            .await?;
        Ok(())
    });
}

pub(crate) fn serve_nodes(
    listener: TcpListener,
    grpc: &GrpcServer,
    identity: &IdentityCell,
    (ready, grace): (watch::Receiver<bool>, Duration),
    listeners: &mut TaskSet,
) {
    let (grpc, identity) = (grpc.clone(), identity.clone());
    listeners.spawn("nodes", move |token| async move {
        Ok(grpc.serve_nodes(listener, identity, ready, Stop { token, grace }).await?)
    });
}

pub(crate) fn serve_clients(
    listener: TcpListener,
    grpc: &GrpcServer,
    (ready, grace): (watch::Receiver<bool>, Duration),
    listeners: &mut TaskSet,
) {
    let grpc = grpc.clone();
    listeners.spawn("clients", move |token| async move {
        Ok(grpc.serve_clients(listener, ready, Stop { token, grace }).await?)
    });
}

pub(crate) fn serve_api(
    listener: TcpListener,
    grpc: &GrpcServer,
    identity: &IdentityCell,
    options: &Options,
    listeners: &mut TaskSet,
) {
    let grpc = grpc.clone();
    let identity = identity.clone();
    let allowed_hosts = options.host_names();
    let grace = options.drain_timeout;
    listeners.spawn("api", move |token| async move {
        Ok(grpc.serve_api(listener, identity, allowed_hosts, Stop { token, grace }).await?)
    });
}

pub(crate) fn serve_etcd(
    listener: TcpListener,
    grpc: &GrpcServer,
    (apis, grace): (EtcdApis, Duration),
    listeners: &mut TaskSet,
) {
    let grpc = grpc.clone();
    listeners.spawn("etcd", move |token| async move {
        Ok(grpc.serve_etcd(listener, apis, Stop { token, grace }).await?)
    });
}
