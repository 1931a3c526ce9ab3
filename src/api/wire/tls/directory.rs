//! Directories of certificates, whose files may be replaced while the process runs.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::UnixTime;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use quorate_base::env::clock::Clock;
use quorate_base::env::tasks::offload;
use quorate_base::telemetry::metrics::Port;
use quorate_base::types::caller::Credentials;

use crate::error::Error;
use crate::wire::tls::certificate::Certificate;
use crate::wire::tls::clients::{Client, OpenClient, OpenClients};
use crate::wire::tls::configs;
use crate::wire::tls::files::TlsFiles;
use crate::wire::tls::name::TlsName;
use crate::wire::tls::node_configs::{CheckedFiles, NodeConfigs};
use crate::wire::tls::refusals::Refusals;
use crate::wire::tls::stream::Stream;

/// How often the files are read.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// One of the directories of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Directory {
    Cluster,
    External,
}

impl Directory {
    /// The option that names it.
    pub fn option(self) -> &'static str {
        match self {
            Directory::Cluster => "--tls-dir",
            Directory::External => "--external-tls-dir",
        }
    }
}

/// Why a directory cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} {}: {reason}", directory.option(), dir.display())]
pub struct TlsError {
    directory: Directory,
    dir: PathBuf,
    reason: String,
}

impl TlsError {
    /// The error of a call that needs a connection. A retry does not help.
    pub(crate) fn of_call(self) -> Error {
        Error::invalid(format!("--tls-dir {}", self.dir.display()), self.reason)
    }
}

/// The options of a node.
#[derive(Debug, Clone)]
pub struct NodeTlsOptions {
    pub dir: PathBuf,
    pub external_dir: Option<PathBuf>,
    /// The name of node certificates, if the CA in `dir` also serves other programs.
    pub name: Option<TlsName>,
}

/// The directories of a node. Clones share the current certificates.
#[derive(Clone)]
pub struct NodeTls(Arc<NodeDirectories>);

struct NodeDirectories {
    options: NodeTlsOptions,
    clock: Clock,
    current: RwLock<Arc<NodeConfigs>>,
    refusals: Refusals,
    clients: Arc<OpenClients>,
}

impl NodeTls {
    /// Like [`NodeTls::open_with`], for a node that knows only the CA of its cluster.
    pub fn open(dir: &Path, clock: Clock) -> Result<NodeTls, TlsError> {
        NodeTls::open_with(NodeTlsOptions { dir: dir.to_owned(), external_dir: None, name: None }, clock)
    }

    /// Reads and checks the directories. Blocks.
    pub fn open_with(options: NodeTlsOptions, clock: Clock) -> Result<NodeTls, TlsError> {
        let name = options.name.as_ref();
        let configs = TlsFiles::read(&options.dir)
            .and_then(|files| CheckedFiles::of_cluster(files, name, time_of(&clock)))
            .and_then(|checked| NodeConfigs::new(Arc::new(checked), None, name))
            .map_err(|reason| TlsError { directory: Directory::Cluster, dir: options.dir.clone(), reason })?;

        let current = RwLock::new(Arc::new(configs));
        let tls = NodeTls(Arc::new(NodeDirectories {
            options,
            clock,
            current,
            refusals: Refusals::default(),
            clients: Arc::default(),
        }));
        tls.reload(Directory::External)?;
        Ok(tls)
    }

    pub fn options(&self) -> &NodeTlsOptions {
        &self.0.options
    }

    /// Reads a directory again. Returns its certificate if the files have changed. New connections use the new files, or after an
    /// error the former ones. The other directory is not checked, so that its faults prevent no renewal. Blocks, and only one call
    /// may run at a time.
    pub fn reload(&self, directory: Directory) -> Result<Option<Certificate>, TlsError> {
        let dir = match (directory, &self.options().external_dir) {
            (Directory::Cluster, _) => &self.options().dir,
            (Directory::External, Some(dir)) => dir,
            (Directory::External, None) => return Ok(None),
        };
        self.replace(directory, dir).map_err(|reason| TlsError { directory, dir: dir.clone(), reason })
    }

    /// The certificate of a directory, or a CA that it needs and that expires earlier. `None` without that directory.
    pub fn first_to_expire(&self, directory: Directory) -> Option<Certificate> {
        self.checked(directory).map(|checked| checked.first_to_expire.clone())
    }

    /// Logs why the handshake with a client failed, unless the client has only closed the connection.
    pub fn log_refusal(&self, port: Port, address: SocketAddr, error: &io::Error) {
        self.0.refusals.log(port, address, error);
    }

    /// Includes a connection in [`NodeTls::check_clients`], which cancels `refused`. `None` if it has no certificate.
    pub fn add_client<T>(
        &self,
        port: Port,
        address: SocketAddr,
        stream: &Stream<T>,
        credentials: &Credentials,
        refused: &CancellationToken,
    ) -> Option<OpenClient> {
        Some(self.0.clients.add(Client {
            port,
            address,
            chain: stream.chain()?.to_vec(),
            credentials: credentials.clone(),
            connected_at: UnixTime::now(),
            refused: refused.clone(),
            verified: Mutex::default(),
        }))
    }

    /// Refuses the open connections whose certificates the current files do not accept any more. Blocks.
    pub fn check_clients(&self) {
        let configs = self.configs();
        let now = time_of(&self.0.clock);
        for client in self.0.clients.accepted() {
            if let Err(reason) = client.check(&configs, now) {
                self.0.refusals.log_closing(client.port, client.address, &client.credentials, &reason);
                client.refused.cancel();
            }
        }
    }

    pub fn clients(&self) -> Arc<OpenClients> {
        Arc::clone(&self.0.clients)
    }

    pub(super) fn configs(&self) -> Arc<NodeConfigs> {
        self.0.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn checked(&self, directory: Directory) -> Option<Arc<CheckedFiles>> {
        match directory {
            Directory::Cluster => Some(self.configs().cluster.clone()),
            Directory::External => self.configs().external.clone(),
        }
    }

    fn replace(&self, directory: Directory, dir: &Path) -> Result<Option<Certificate>, String> {
        let files = match directory {
            Directory::Cluster => TlsFiles::read(dir)?,
            Directory::External => TlsFiles::read_external(dir)?,
        };
        if self.checked(directory).is_some_and(|former| former.files == files) {
            return Ok(None);
        }

        let name = self.options().name.as_ref();
        let now = time_of(&self.0.clock);
        let mut cluster = self.configs().cluster.clone();
        let mut external = self.configs().external.clone();
        match directory {
            Directory::Cluster => cluster = Arc::new(CheckedFiles::of_cluster(files, name, now)?),
            Directory::External => external = Some(Arc::new(CheckedFiles::of_external(files, now)?)),
        }

        let configs = Arc::new(NodeConfigs::new(cluster, external, name)?);
        *self.0.current.write().unwrap_or_else(PoisonError::into_inner) = configs;
        Ok(self.checked(directory).map(|checked| checked.certificate.clone()))
    }
}

fn time_of(clock: &Clock) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(clock.wall_ms()))
}

/// The directory of a client, which is read when it connects. Clones share the current certificates. A client
/// needs only `ca.crt`; without a certificate, it is anonymous.
#[derive(Clone)]
pub struct ClientTls(Arc<ClientDirectory>);

struct ClientDirectory {
    /// `None`: the default name.
    name: Option<TlsName>,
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
        ClientTls::of(dir, None)
    }

    /// The same for nodes whose certificates have another name.
    pub fn with_name(dir: &Path, name: TlsName) -> ClientTls {
        ClientTls::of(dir, Some(name))
    }

    /// The same with an optional name.
    pub fn of(dir: &Path, name: Option<TlsName>) -> ClientTls {
        ClientTls(Arc::new(ClientDirectory { name, dir: dir.to_owned(), current: RwLock::default() }))
    }

    /// `None` without a directory. The error says what is wrong with the name.
    pub fn of_options(dir: Option<&Path>, name: Option<&str>) -> Result<Option<ClientTls>, String> {
        match (dir, name) {
            (Some(dir), Some(name)) => Ok(Some(ClientTls::with_name(dir, name.parse()?))),
            (None, Some(_)) => Err("needs TLS; name a directory with ca.crt (--tls-dir)".to_owned()),
            (dir, None) => Ok(dir.map(ClientTls::new)),
        }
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
            (Err(reason), None) => {
                Err(TlsError { directory: Directory::Cluster, dir: self.0.dir.clone(), reason })
            }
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
    /// The name for which the certificate of a node is verified.
    pub(super) fn name(&self) -> TlsName {
        match self {
            OutgoingTls::Node(node) => node.configs().name.clone(),
            OutgoingTls::Client(client) => client.0.name.clone().unwrap_or_default(),
        }
    }

    /// The name that calls have as `:authority` instead of the address. A proxy that ends TLS selects its server by it.
    pub(crate) fn authority(&self) -> Option<&TlsName> {
        match self {
            OutgoingTls::Node(_) => None,
            OutgoingTls::Client(client) => client.0.name.as_ref(),
        }
    }

    /// The current settings. The error does not go away by a retry.
    pub(crate) async fn config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        match self {
            OutgoingTls::Node(node) => Ok(node.configs().outgoing.clone()),
            OutgoingTls::Client(client) => client.config().await,
        }
    }
}
