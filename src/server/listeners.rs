//! Opens the ports of a node, and starts a server on each.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::env::tasks::TaskSet;
use crate::server::etcd::EtcdApis;
use crate::server::grpc::{GrpcServer, Stop};
use crate::server::host_cell::HostCell;
use crate::server::http::console;
use crate::server::start_error::StartError;
use crate::server::{http, readiness_driver};
use crate::wire::identity::IdentityCell;
use crate::wire::tls::directory::NodeTls;

pub(super) async fn listen(address: SocketAddr, flag: &'static str) -> Result<TcpListener, StartError> {
    let bound = TcpListener::bind(address).await;
    bound.map_err(|source| StartError::Listen { address, flag, source })
}

pub(super) fn address(listener: &TcpListener) -> Result<SocketAddr, StartError> {
    listener.local_addr().map_err(|error| StartError::Internal(format!("get a listener's address: {error}")))
}

pub(super) fn serve_http(
    (listener, tls): (TcpListener, Option<NodeTls>),
    node: &HostCell,
    listeners: &mut TaskSet,
) {
    let checked = node.clone();
    let checks = Arc::new(move || readiness_driver::checks(&checked));
    let identified = node.clone();
    let console = console::Source {
        service: Arc::new(node.clone()),
        identity: Arc::new(move || {
            let identity = identified.get().ok()?.identity;
            Some((identity.cluster, identity.node))
        }),
    };
    listeners.spawn("http", |stop| async move {
        http::serve(listener, tls, checks, console, stop.cancelled_owned()).await?;
        Ok(())
    });
}

pub(super) fn serve_nodes(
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

pub(super) fn serve_clients(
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

pub(super) fn serve_etcd(
    listener: TcpListener,
    grpc: &GrpcServer,
    (apis, grace): (EtcdApis, Duration),
    (listeners, tasks): (&mut TaskSet, &mut TaskSet),
) {
    let (grpc, published) = (grpc.clone(), apis.clone());
    tasks.spawn("etcd addresses", |stop| published.publish(stop));
    listeners.spawn("etcd", move |token| async move {
        Ok(grpc.serve_etcd(listener, apis, Stop { token, grace }).await?)
    });
}
