//! Opens the ports of a node, and starts a server on each.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::watch;

use quorate_api::wire::identity::IdentityCell;
use quorate_api::wire::tls::directory::NodeTls;
use quorate_base::env::tasks::TaskSet;

use crate::etcd::EtcdApis;
use crate::host_cell::HostCell;
use crate::http;
use crate::ports::{GrpcServer, Stop};
use crate::readiness_driver;
use crate::start::start_error::StartError;

pub(crate) async fn listen(address: SocketAddr, flag: &'static str) -> Result<TcpListener, StartError> {
    let bound = TcpListener::bind(address).await;
    bound.map_err(|source| StartError::Listen { address, flag, source })
}

pub(crate) async fn maybe_listen(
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
    node: &HostCell,
    listeners: &mut TaskSet,
) {
    let checked = node.clone();
    let checks = Arc::new(move || readiness_driver::checks(&checked));
    let node = node.clone();
    listeners.spawn("http", |stop| async move {
        http::serve(listener, tls, allowed_hosts, checks, node, stop.cancelled_owned()).await?;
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
    (allowed_hosts, grace): (Vec<String>, Duration),
    listeners: &mut TaskSet,
) {
    let grpc = grpc.clone();
    listeners.spawn("api", move |token| async move {
        Ok(grpc.serve_api(listener, allowed_hosts, Stop { token, grace }).await?)
    });
}

pub(crate) fn serve_etcd(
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
