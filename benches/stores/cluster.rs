//! A cluster of Quorate processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quorate::client::{Admin, Sender};
use quorate::testkit::processes::{Nodes, Options, Processes, TOKEN, ready_status};
use quorate::testkit::relay::Relay;
use quorate::wire::request::{Channel as _, NodeStatus};
use quorate::wire::tls::directory::ClientTls;
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use super::limit::Limit;
use crate::Failed;
use crate::client::library;

/// Time limit for starting a cluster and for all changes by placement.
pub(crate) const CHANGE_MAX: Duration = Duration::from_secs(3_600);

const STATUS_MAX: Duration = Duration::from_secs(10);

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate");

/// How a cluster is started. The default is three nodes of this build.
pub(crate) struct Setup {
    pub(crate) program: PathBuf,
    pub(crate) nodes: usize,
    /// Further arguments for each node.
    pub(crate) arguments: Vec<String>,
    /// TLS on all ports, with the certificates in `certs` beside the data of the nodes.
    pub(crate) has_tls: bool,
    /// The clients use the etcd API.
    pub(crate) has_etcd_api: bool,
    /// The nodes compare the stored data of their replicas, as by default: soon after their start, and then each hour.
    pub(crate) compares_replicas: bool,
    /// The label `region` of the initial nodes.
    pub(crate) region: Option<&'static str>,
    /// The nodes reach each other through this process, which can delay their messages.
    pub(crate) has_relay: bool,
    /// The share of a core for each node. It applies from the start, when a node looks for its limits.
    pub(crate) processor_percent: Option<u64>,
}

impl Default for Setup {
    fn default() -> Setup {
        Setup {
            program: PROGRAM.into(),
            nodes: 3,
            arguments: Vec::new(),
            has_tls: false,
            has_etcd_api: false,
            compares_replicas: true,
            region: None,
            has_relay: false,
            processor_percent: None,
        }
    }
}

/// Running nodes. Dropping the value stops them.
pub(crate) struct Cluster {
    pub(crate) processes: Processes,
    /// The certificate for clients; `None` without TLS.
    pub(super) tls: Option<ClientTls>,
    pub(super) has_etcd_api: bool,
    nodes: Nodes,
    program: PathBuf,
    processor_percent: Option<u64>,
    // Declared after `processes`: the nodes must end before their control groups are removed.
    limits: Vec<Limit>,
}

impl Cluster {
    /// Starts nodes and waits until they are ready. Each initial node has its name as the label `node`.
    pub(crate) async fn start(directory: &Path, setup: &Setup) -> Result<Cluster, Failed> {
        let mut arguments = setup.arguments.clone();
        if !setup.compares_replicas {
            arguments.push("--scrub-bytes-per-second=0".to_owned());
        }

        let binary = setup.program.clone();
        let options = Options { binary, nodes: setup.nodes, dir: directory.to_owned(), arguments };
        let mut processes = if setup.has_relay {
            with_relay_thread(|| Processes::behind(Relay::new(1), options))?
        } else {
            Processes::new(options)?
        };
        processes.use_default_cache();

        let certs = directory.join("certs");
        for node in 0..setup.nodes {
            let name = format!("n{}", node + 1);
            let mut arguments = vec![format!(
                "--labels=node={name}{}",
                setup.region.map_or(String::new(), |it| format!(",region={it}"))
            )];
            if setup.has_tls {
                arguments.push(format!("--tls-dir={}", create_certificate(&certs, "node", &name)?.display()));
            }
            if setup.has_etcd_api {
                arguments.push(format!("--listen-etcd={}", processes.etcd_address(node)));
            }
            processes.set_arguments(node, &arguments.iter().map(String::as_str).collect::<Vec<_>>());
        }

        let certificate = setup.has_tls.then(|| create_certificate(&certs, "client", "bench")).transpose()?;
        let tls = certificate.as_deref().map(ClientTls::new);
        let mut cluster = Cluster {
            processes,
            tls,
            has_etcd_api: setup.has_etcd_api,
            nodes: Nodes::new(),
            program: setup.program.clone(),
            processor_percent: setup.processor_percent,
            limits: Vec::new(),
        };
        (0..setup.nodes).try_for_each(|node| cluster.start_node(node))?;
        cluster.ready().await?;
        Ok(cluster)
    }

    /// Starts `count` further nodes, which join the cluster.
    pub(crate) async fn join(&mut self, count: usize) -> Result<(), Failed> {
        for _ in 0..count {
            let node = self.processes.add(TOKEN)?;
            self.start_node(node)?;
        }
        self.ready().await
    }

    /// The same for nodes with the label `region`. With `data`, their data directories are below that one.
    pub(crate) async fn join_in(
        &mut self,
        region: &str,
        count: usize,
        data: Option<&Path>,
    ) -> Result<(), Failed> {
        for _ in 0..count {
            let node = with_relay_thread(|| self.processes.add(TOKEN))?;
            if let Some(data) = data {
                std::fs::remove_dir(self.processes.data(node))?;
                std::os::unix::fs::symlink(tempfile::tempdir_in(data)?.keep(), self.processes.data(node))?;
            }
            self.processes.set_arguments(node, &[&format!("--labels=region={region}")]);
            self.start_node(node)?;
        }
        self.ready().await
    }

    /// The processes of the running nodes.
    pub(crate) fn pids(&self) -> Vec<u32> {
        (0..self.processes.count()).filter_map(|node| self.processes.pid(node)).collect()
    }

    /// The addresses of Quorate's own API.
    pub(crate) fn addresses(&self) -> Vec<String> {
        (0..self.processes.count()).map(|node| self.processes.client_address(node)).collect()
    }

    /// A client of the cluster.
    pub(crate) fn sender(&self) -> Arc<Sender> {
        library::sender_of(library::channel(self.tls.clone()), self.addresses())
    }

    /// The program with these arguments, as a client of this cluster.
    pub(crate) fn command(&self, arguments: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(&self.program);
        command.args(arguments).args(["--endpoints", &self.addresses().join(",")]);
        command
    }

    /// The status of a node, also while a group has no leader.
    pub(crate) async fn status(&self, node: usize) -> Result<NodeStatus, Failed> {
        Ok(Admin::new(self.sender()).status_of(&self.processes.client_address(node), STATUS_MAX).await?)
    }

    /// The status of a node, if it is ready and has a leader for every group.
    pub(crate) async fn ready_status(&self, node: usize) -> Result<NodeStatus, Failed> {
        Ok(ready_status(&self.nodes[node]).await?)
    }

    /// Kills all nodes at once and starts them again. Returns the time until all are ready.
    pub(crate) async fn restart(&mut self) -> Result<Duration, Failed> {
        self.processes.kill_all()?;
        let began = Instant::now();
        self.processes.start_all()?;
        self.ready().await?;
        Ok(began.elapsed())
    }

    fn start_node(&mut self, node: usize) -> Result<(), Failed> {
        self.processes.start(node)?;
        if let (Some(percent), Some(pid)) = (self.processor_percent, self.processes.pid(node)) {
            self.limits.push(Limit::new(pid, percent)?);
        }
        Ok(())
    }

    /// Waits until all nodes are ready.
    pub(crate) async fn ready(&mut self) -> Result<(), Failed> {
        let channel = library::channel(self.tls.clone());
        self.nodes = self.addresses().iter().map(|address| channel.address(address)).collect();
        let all: Vec<usize> = (0..self.processes.count()).collect();
        self.processes.wait_ready(&all, &self.nodes, CHANGE_MAX).await?;
        Ok(())
    }
}

/// Gives the relays that `start` creates a thread of their own. On that of the clients, they would delay these.
fn with_relay_thread<T>(start: impl FnOnce() -> T) -> T {
    static RELAYS: LazyLock<Runtime> = LazyLock::new(|| {
        Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a thread can be started")
    });
    let _entered = RELAYS.enter();
    start()
}

/// Creates a certificate as an administrator does. Returns its directory.
pub(crate) fn create_certificate(certs: &Path, holder: &str, name: &str) -> Result<PathBuf, Failed> {
    let created = Command::new(PROGRAM).args(["cert", holder, name, "--dir"]).arg(certs).output()?;
    match created.status.success() {
        true => Ok(certs.join(name)),
        false => Err(String::from_utf8_lossy(&created.stderr).into()),
    }
}

/// Runs a command that must succeed, and returns its duration.
pub(crate) async fn timed(mut command: tokio::process::Command) -> Result<Duration, Failed> {
    let began = Instant::now();
    let output = command.output().await?;
    match output.status.success() {
        true => Ok(began.elapsed()),
        false => Err(format!("{:?}: {}", command.as_std(), String::from_utf8_lossy(&output.stderr)).into()),
    }
}
