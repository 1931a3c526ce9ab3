//! Starts a cluster of child processes for a benchmark.

// Each benchmark uses only a part of this file.
#![allow(dead_code, unreachable_pub)]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use quorate::client::{RequestIds, Sender, sender};
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::testkit::processes::Nodes;
use quorate::testkit::processes::{Options, Processes, TOKEN, ready_status};
use quorate::wire::channel::GrpcChannel;
use quorate::wire::request::{Channel as _, NodeStatus};
use quorate::wire::tls::directory::ClientTls;
use tokio::time::Instant;

/// Time limit for starting a cluster and for all changes by placement.
pub const CHANGE_MAX: Duration = Duration::from_secs(3_600);

/// The unit of processor time in `/proc`: ticks in a second, the same on every Linux.
const TICKS: f64 = 100.0;

pub const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate");

pub type Failed = Box<dyn std::error::Error + Send + Sync>;

/// Running nodes. Dropping the value stops them.
pub struct Cluster {
    pub processes: Processes,
    /// The certificate for clients; `None` without TLS.
    pub tls: Option<ClientTls>,
    nodes: Nodes,
}

impl Cluster {
    /// Starts `nodes` nodes with their data below `dir`, and waits until they are ready.
    pub async fn start(dir: PathBuf, nodes: usize) -> Result<Cluster, Failed> {
        Cluster::start_with(dir, nodes, Vec::new()).await
    }

    /// The same, with further arguments for each node.
    pub async fn start_with(dir: PathBuf, nodes: usize, arguments: Vec<String>) -> Result<Cluster, Failed> {
        Cluster::new(dir, nodes, arguments)?.launch().await
    }

    /// Like [`Cluster::start`], with TLS on all ports. Each node has its name as the label `node`.
    pub async fn start_with_tls(dir: PathBuf, nodes: usize) -> Result<Cluster, Failed> {
        let certs = dir.join("certs");
        let mut cluster = Cluster::new(dir, nodes, Vec::new())?;
        for node in 0..nodes {
            let name = format!("n{}", node + 1);
            create_certificate(&certs, "node", &name)?;
            let (tls_dir, label) = (certs.join(&name).display().to_string(), format!("node={name}"));
            cluster.processes.set_arguments(node, &["--tls-dir", &tls_dir, "--labels", &label]);
        }
        create_certificate(&certs, "client", "bench")?;
        cluster.tls = Some(ClientTls::new(&certs.join("bench")));
        cluster.launch().await
    }

    /// Like [`Cluster::start`], with the etcd API and this build of the program.
    pub async fn start_with_etcd(program: &Path, dir: PathBuf, nodes: usize) -> Result<Cluster, Failed> {
        let mut cluster = Cluster::new(dir, nodes, Vec::new())?;
        cluster.processes.use_binary(program);
        for node in 0..nodes {
            let address = cluster.processes.etcd_address(node);
            cluster.processes.set_arguments(node, &["--listen-etcd", &address]);
        }
        cluster.launch().await
    }

    /// Like [`Cluster::start`], with this build of the program.
    pub async fn start_build(program: &Path, dir: PathBuf, nodes: usize) -> Result<Cluster, Failed> {
        let mut cluster = Cluster::new(dir, nodes, Vec::new())?;
        cluster.processes.use_binary(program);
        cluster.launch().await
    }

    /// Prepares the nodes without starting them.
    fn new(dir: PathBuf, nodes: usize, arguments: Vec<String>) -> Result<Cluster, Failed> {
        let processes = Processes::new(Options { binary: PathBuf::from(PROGRAM), nodes, dir, arguments })?;
        Ok(Cluster { nodes: Nodes::new(), tls: None, processes })
    }

    async fn launch(mut self) -> Result<Cluster, Failed> {
        self.processes.start_all()?;
        self.ready().await?;
        Ok(self)
    }

    /// Starts `count` further nodes, which join the cluster.
    pub async fn join(&mut self, count: usize) -> Result<(), Failed> {
        for _ in 0..count {
            let node = self.processes.add(TOKEN)?;
            self.processes.start(node)?;
        }
        self.ready().await
    }

    /// The processes of the running nodes.
    pub fn pids(&self) -> Vec<u32> {
        (0..self.processes.count()).filter_map(|node| self.processes.pid(node)).collect()
    }

    /// Kills all nodes at once and starts them again. Returns the time until all are ready.
    pub async fn restart(&mut self) -> Result<Duration, Failed> {
        self.processes.kill_all()?;
        let began = Instant::now();
        self.processes.start_all()?;
        self.ready().await?;
        Ok(began.elapsed())
    }

    async fn ready(&mut self) -> Result<(), Failed> {
        let channel = self.channel();
        let addresses = self.addresses();
        self.nodes = addresses.iter().map(|address| channel.address(address)).collect();
        let all: Vec<usize> = (0..self.processes.count()).collect();
        let ready = self.processes.wait_ready(&all, &self.nodes, CHANGE_MAX);
        ready.await?;
        Ok(())
    }

    /// The status of a node, if it is ready and has a leader for every group.
    pub async fn ready_status(&self, node: usize) -> Result<NodeStatus, Failed> {
        Ok(ready_status(&self.nodes[node]).await?)
    }

    fn channel(&self) -> GrpcChannel {
        match &self.tls {
            None => GrpcChannel::of_client(),
            Some(tls) => GrpcChannel::of_client_with_tls(tls.clone()),
        }
    }

    fn addresses(&self) -> Vec<String> {
        let nodes = 0..self.processes.count();
        nodes.map(|node| self.processes.client_address(node)).collect()
    }

    /// A client of the cluster.
    pub fn sender(&self) -> Arc<Sender> {
        let ids = Arc::new(RequestIds::new(|| Clock::system().wall_ms(), || Randomness.bytes()));
        let channel = Arc::new(self.channel());
        let options = sender::Options::default();
        let sender = Sender::new(channel, self.addresses(), ids, options);
        Arc::new(sender.expect("the addresses are those of nodes"))
    }
}

/// Creates a certificate as an administrator does.
pub fn create_certificate(certs: &Path, holder: &str, name: &str) -> Result<(), Failed> {
    let created = Command::new(PROGRAM).args(["cert", holder, name, "--dir"]).arg(certs).output()?;
    match created.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&created.stderr).into()),
    }
}

/// Processor time that a process has used, in seconds.
pub fn cpu_seconds(pid: u32) -> Result<f64, Failed> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // After the name, which may contain anything, fields 12 and 13 are the time in the program and in the
    // kernel.
    let (_, fields) = stat.rsplit_once(')').ok_or("an unknown format of /proc/PID/stat")?;
    let fields = fields.split_whitespace().skip(11).take(2);
    let ticks = fields.map(str::parse::<u64>).sum::<Result<u64, _>>()?;
    Ok(ticks as f64 / TICKS)
}

/// Memory that a process uses now.
pub fn memory_bytes(pid: u32) -> Result<u64, Failed> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")).ok_or("a process without memory")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? * 1024)
}
