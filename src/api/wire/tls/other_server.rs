//! TLS for gRPC to a server that is no node, such as an etcd. Its certificate must have the host of its address.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use quorate_base::env::input;

use crate::wire::tls::configs;
use crate::wire::tls::files::{AUTHORITIES_FILE, CERTIFICATE_FILE, KEY_FILE, OwnFiles, TlsFiles};

/// The files for connections to the server.
#[derive(Debug, Clone)]
pub struct TlsPaths {
    /// The CAs that are trusted.
    pub authorities: PathBuf,
    /// The certificate of the client and its private key.
    pub own: Option<(PathBuf, PathBuf)>,
}

/// Connects and completes the handshake.
#[derive(Clone)]
pub struct OtherServerTls(Arc<ClientConfig>);

impl OtherServerTls {
    /// Reads the files. The error is a reason for messages.
    pub fn read(paths: &TlsPaths) -> Result<OtherServerTls, String> {
        let own = match &paths.own {
            Some((certificate, key)) => Some(OwnFiles { certificate: read(certificate)?, key: read(key)? }),
            None => None,
        };
        let files = TlsFiles { own, authorities: read(&paths.authorities)? };
        configs::of_client(&files).map(OtherServerTls).map_err(|reason| with_paths(&reason, paths))
    }
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    input::read_bytes(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// Replaces the names that the files have in a `--tls-dir`.
fn with_paths(reason: &str, paths: &TlsPaths) -> String {
    let path_of = |word: &str| match (word, &paths.own) {
        (AUTHORITIES_FILE, _) => paths.authorities.display().to_string(),
        (CERTIFICATE_FILE, Some((certificate, _))) => certificate.display().to_string(),
        (KEY_FILE, Some((_, key))) => key.display().to_string(),
        _other => word.to_owned(),
    };
    reason.split(' ').map(path_of).collect::<Vec<_>>().join(" ")
}

impl Service<Uri> for OtherServerTls {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connector = TlsConnector::from(Arc::clone(&self.0));
        async move {
            let host = server.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
            let socket = TcpStream::connect((host.as_str(), server.port_u16().unwrap_or_default())).await?;
            socket.set_nodelay(true)?;
            let name = ServerName::try_from(host).map_err(io::Error::other)?;
            connector.connect(name, socket).await.map(TokioIo::new)
        }
        .boxed()
    }
}
