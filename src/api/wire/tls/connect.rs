//! The client's part of TLS handshakes, as a connector for tonic and for HTTP/1.1.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::AsyncBufReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use crate::wire::sockets::Sockets;
use crate::wire::tls::certificate::Certificate;
use crate::wire::tls::directory::{ClientTls, OutgoingTls};
use crate::wire::tls::failure::explain;

/// Time limit for a handshake. Longer than for the connection itself, because a busy node needs processor time.
const HANDSHAKE_MAX: Duration = Duration::from_secs(3);

/// Connects and completes the handshake.
#[derive(Clone)]
pub(crate) struct TlsTransport {
    tls: OutgoingTls,
    sockets: Sockets,
}

impl TlsTransport {
    pub(in crate::wire) fn new(tls: OutgoingTls, sockets: Sockets) -> TlsTransport {
        TlsTransport { tls, sockets }
    }
}

impl Service<Uri> for TlsTransport {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.sockets.poll_ready(context).map_err(io::Error::other)
    }

    fn call(&mut self, address: Uri) -> Self::Future {
        let connecting = self.sockets.call(address);
        let tls = self.tls.clone();
        async move {
            let socket = connecting.await.map_err(io::Error::other)?.into_inner();
            let shaken = timeout(HANDSHAKE_MAX, handshake(&tls, socket)).await;
            let late = || io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake took too long");
            Ok(TokioIo::new(shaken.map_err(|_elapsed| late())??))
        }
        .boxed()
    }
}

/// Opens a connection for HTTP/1.1.
pub async fn open_http(tls: &ClientTls, address: SocketAddr) -> io::Result<TlsStream<TcpStream>> {
    let tls = OutgoingTls::Client(tls.clone());
    let config = tls.config().await.map_err(io::Error::other)?;
    let mut config = ClientConfig::clone(&config);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let config = Arc::new(config);
    let socket = TcpStream::connect(address).await?;
    let connected = TlsConnector::from(Arc::clone(&config)).connect(tls.name().server_name(), socket).await;
    connected.map_err(|error| io::Error::new(error.kind(), explain(&error, &config)))
}

/// Completes the handshake on a connected socket, for HTTP/2.
pub async fn handshake(tls: &OutgoingTls, socket: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let config = tls.config().await.map_err(io::Error::other)?;
    let explained = |error: io::Error| io::Error::new(error.kind(), explain(&error, &config));
    let connected = TlsConnector::from(Arc::clone(&config)).connect(tls.name().server_name(), socket).await;
    let mut stream = connected.map_err(explained)?;
    if matches!(tls, OutgoingTls::Node(_)) {
        check_exact_name(&stream, tls.name().as_str())?;
    }

    // With TLS 1.3, the handshake ends here before the node has checked this side's certificate. A node sends
    // first, so its first bytes show that it has accepted the certificate.
    match stream.fill_buf().await.map_err(explained)? {
        [] => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the node closed the connection")),
        _ => Ok(stream),
    }
}

/// The handshake also accepts a wildcard, whose holder must not receive the data of nodes.
fn check_exact_name(stream: &TlsStream<TcpStream>, name: &str) -> io::Result<()> {
    let first = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if first
        .is_some_and(|first| Certificate::parse(first).is_ok_and(|certificate| certificate.has_host(name)))
    {
        return Ok(());
    }
    let reason = format!(
        "the certificate at this address is not a node certificate, since it lacks the exact name {name}"
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, reason))
}
