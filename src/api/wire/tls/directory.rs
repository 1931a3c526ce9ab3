//! A `--tls-dir` whose files may be replaced while the process runs.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::{ClientConfig, ServerConfig};
use tokio::time::Instant;

use quorate_base::env::clock::Clock;
use quorate_base::env::tasks::offload;
use quorate_base::telemetry::metrics::Port;

use crate::error::Error;
use crate::wire::tls::certificate::Certificate;
use crate::wire::tls::configs;
use crate::wire::tls::configs::NodeConfigs;
use crate::wire::tls::files::TlsFiles;
use crate::wire::tls::refusals::Refusals;

/// How often the files are read.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// Why a directory cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("--tls-dir {}: {reason}", dir.display())]
pub struct TlsError {
    dir: PathBuf,
    reason: String,
}

impl TlsError {
    /// The error of a call that needs a connection. A retry does not help.
    pub(crate) fn of_call(self) -> Error {
        Error::invalid(format!("--tls-dir {}", self.dir.display()), self.reason)
    }
}

/// The directory of a node. Clones share the current certificates.
#[derive(Clone)]
pub struct NodeTls(Arc<NodeDirectory>);

struct NodeDirectory {
    dir: PathBuf,
    clock: Clock,
    current: RwLock<(TlsFiles, Arc<NodeConfigs>)>,
    refusals: Refusals,
}

impl NodeTls {
    /// Reads and checks the directory. Blocks.
    pub fn open(dir: &Path, clock: Clock) -> Result<NodeTls, TlsError> {
        let current = RwLock::new(check(dir, read(dir)?, &clock)?);
        Ok(NodeTls(Arc::new(NodeDirectory {
            dir: dir.to_owned(),
            clock,
            current,
            refusals: Refusals::default(),
        })))
    }

    /// Reads the directory again. Returns whether the files have changed. New connections use the new
    /// certificates. After an error, they use the former ones. Blocks.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let NodeDirectory { dir, clock, current, .. } = &*self.0;
        let files = read(dir)?;
        if files == current.read().unwrap_or_else(PoisonError::into_inner).0 {
            return Ok(false);
        }
        let checked = check(dir, files, clock)?;
        *current.write().unwrap_or_else(PoisonError::into_inner) = checked;
        Ok(true)
    }

    /// The node's current certificate.
    pub fn certificate(&self) -> Certificate {
        self.configs().certificate.clone()
    }

    /// The node's certificate, or a CA that it needs and that expires earlier.
    pub fn first_to_expire(&self) -> Certificate {
        self.configs().first_to_expire.clone()
    }

    /// Logs why the handshake with a client failed, unless the client has only closed the connection.
    pub fn log_refusal(&self, port: Port, address: SocketAddr, error: &io::Error) {
        self.0.refusals.log(port, address, error);
    }

    pub(super) fn incoming(&self, port: Port) -> Arc<ServerConfig> {
        self.configs().incoming(port).clone()
    }

    fn configs(&self) -> Arc<NodeConfigs> {
        self.0.current.read().unwrap_or_else(PoisonError::into_inner).1.clone()
    }
}

fn read(dir: &Path) -> Result<TlsFiles, TlsError> {
    TlsFiles::read(dir).map_err(|reason| TlsError { dir: dir.to_owned(), reason })
}

fn check(dir: &Path, files: TlsFiles, clock: &Clock) -> Result<(TlsFiles, Arc<NodeConfigs>), TlsError> {
    let now = UnixTime::since_unix_epoch(Duration::from_millis(clock.wall_ms()));
    match NodeConfigs::new(&files, now) {
        Ok(configs) => Ok((files, Arc::new(configs))),
        Err(reason) => Err(TlsError { dir: dir.to_owned(), reason }),
    }
}

/// The directory of a client, which is read when it connects. Clones share the current certificates. A client
/// needs only `ca.crt`; without a certificate, it is anonymous.
#[derive(Clone)]
pub struct ClientTls(Arc<ClientDirectory>);

struct ClientDirectory {
    dir: PathBuf,
    current: RwLock<Option<ClientFiles>>,
}

struct ClientFiles {
    read_at: Instant,
    config: Arc<ClientConfig>,
}

impl ClientTls {
    /// Uses a directory. Errors are returned by the calls that need a connection.
    pub fn new(dir: &Path) -> ClientTls {
        ClientTls(Arc::new(ClientDirectory { dir: dir.to_owned(), current: RwLock::default() }))
    }

    async fn config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        if let Some(current) = &*self.0.current.read().unwrap_or_else(PoisonError::into_inner)
            && current.read_at.elapsed() < RELOAD_INTERVAL
        {
            return Ok(current.config.clone());
        }
        let dir = self.0.dir.clone();
        let loaded = offload(move || TlsFiles::read(&dir).and_then(|files| configs::of_client(&files))).await;
        let mut current = self.0.current.write().unwrap_or_else(PoisonError::into_inner);
        match (loaded, &*current) {
            (Ok(config), _) => {
                *current = Some(ClientFiles { read_at: Instant::now(), config: config.clone() });
                Ok(config)
            }
            // The files are being replaced.
            (Err(_), Some(former)) => Ok(former.config.clone()),
            (Err(reason), None) => Err(TlsError { dir: self.0.dir.clone(), reason }),
        }
    }
}

/// Certificates for outgoing connections.
#[derive(Clone)]
pub enum OutgoingTls {
    /// To other nodes.
    Node(NodeTls),
    Client(ClientTls),
}

impl OutgoingTls {
    /// The current settings. The error does not go away by a retry.
    pub(crate) async fn config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        match self {
            OutgoingTls::Node(node) => Ok(node.configs().outgoing.clone()),
            OutgoingTls::Client(client) => client.config().await,
        }
    }
}
