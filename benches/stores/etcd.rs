//! A cluster of etcd processes.

use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use futures::future::try_join_all;
use quorate::testkit::processes::free_ports;
use quorate::types::Key;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::cluster::timed;
use crate::Failed;
use crate::client::etcd::{RANGE, RangeRequest, RangeResponse, leader_among};
use crate::client::{Api, Client};

/// etcd reads all keys at its start.
const START_MAX: Duration = Duration::from_secs(300);
/// etcd accepts a new member only after its nodes were connected for 5 seconds.
pub(crate) const MEMBER_DELAY: Duration = Duration::from_secs(6);
const POLL: Duration = Duration::from_millis(100);
/// The default of 2 GiB is too little for some benchmarks.
const QUOTA_BYTES: &str = "17179869184";
/// The default of etcd 3.6. etcd 3.5 keeps ten times as many log entries in memory, and three nodes cannot load ten million
/// keys within 24 GiB.
const SNAPSHOT_COUNT: &str = "10000";

/// Nodes that run until it is dropped.
pub(crate) struct Etcd {
    program: PathBuf,
    directory: PathBuf,
    nodes: Vec<Node>,
    /// The nodes behind this number have joined later.
    initial_count: usize,
}

struct Node {
    name: String,
    address: String,
    peer_url: String,
    process: Option<Child>,
}

impl Etcd {
    /// With `snapshot`, each node begins with the data of that file.
    pub(crate) async fn start(
        program: &Path,
        directory: &Path,
        count: usize,
        snapshot: Option<&Path>,
    ) -> Result<Etcd, Failed> {
        let ports = free_ports(2 * count)?;
        let nodes = ports
            .as_chunks::<2>()
            .0
            .iter()
            .enumerate()
            .map(|(index, ports)| Node::new(index, ports))
            .collect();
        let mut etcd = Etcd {
            program: program.to_owned(),
            directory: directory.to_owned(),
            nodes,
            initial_count: count,
        };

        if let Some(snapshot) = snapshot {
            try_join_all((0..count).map(|node| etcd.restore(node, snapshot))).await?;
        }
        (0..count).try_for_each(|node| etcd.start_node(node))?;
        repeat(async || leader_among(&etcd.addresses()).await.map(drop)).await?;
        Ok(etcd)
    }

    /// Starts a further node that does not vote. Returns its index.
    pub(crate) async fn add_learner(&mut self) -> Result<usize, Failed> {
        let index = self.nodes.len();
        let node = Node::new(index, &free_ports(2)?);
        timed(self.command(&["member", "add", &node.name, "--learner", "--peer-urls", &node.peer_url])?)
            .await?;

        self.nodes.push(node);
        self.start_node(index)?;
        Ok(index)
    }

    pub(crate) fn start_node(&mut self, index: usize) -> Result<(), Failed> {
        let node = &self.nodes[index];
        let state = if index < self.initial_count { "new" } else { "existing" };
        let client_url = format!("http://{}", node.address);

        let process = std::process::Command::new(&self.program)
            .args(self.identity(index))
            .args(["--initial-cluster-state", state])
            .args(["--quota-backend-bytes", QUOTA_BYTES])
            .args(["--snapshot-count", SNAPSHOT_COUNT])
            .args(["--log-level", "error"])
            .args(["--listen-peer-urls", &node.peer_url])
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            .stdout(Stdio::null())
            .spawn()
            .map_err(|error| format!("start {}: {error}", self.program.display()))?;
        self.nodes[index].process = Some(process);
        Ok(())
    }

    /// Waits until a node has a key in its own data.
    pub(crate) async fn wait_for_key(&self, node: usize, key: &Key) -> Result<(), Failed> {
        let request = RangeRequest { key: key.clone(), serializable: true, ..Default::default() };
        let read = async || {
            let mut client = Client::open(Api::Etcd, &self.nodes[node].address, None).await?;
            let answer: RangeResponse = client.call(RANGE, &request).await?;
            if answer.pairs.is_empty() { Err("a stored key was not found".into()) } else { Ok(()) }
        };
        repeat(read).await
    }

    /// etcdctl with these arguments, as a client of the first node.
    pub(crate) fn command(&self, arguments: &[&str]) -> Result<Command, Failed> {
        let mut command = etcdctl(&self.program)?;
        command.args(["--endpoints", &self.nodes[0].address]).args(arguments);
        Ok(command)
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// The processes of the running nodes.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| node.process.as_ref().map(Child::id)).collect()
    }

    pub(crate) fn kill(&mut self, node: usize) -> Result<(), Failed> {
        if let Some(mut process) = self.nodes[node].process.take() {
            process.kill()?;
            process.wait()?;
        }
        Ok(())
    }

    async fn restore(&self, node: usize, snapshot: &Path) -> Result<Duration, Failed> {
        let mut command = etcdctl(&self.program)?;
        command.args(["snapshot", "restore"]).arg(snapshot).args(self.identity(node));
        timed(command).await
    }

    /// The arguments that a node and the restore of its data have in common.
    fn identity(&self, index: usize) -> [String; 4] {
        let node = &self.nodes[index];
        let members: Vec<_> =
            self.nodes.iter().map(|node| format!("{}={}", node.name, node.peer_url)).collect();
        [
            format!("--name={}", node.name),
            format!("--data-dir={}", self.directory.join(&node.name).display()),
            format!("--initial-cluster={}", members.join(",")),
            format!("--initial-advertise-peer-urls={}", node.peer_url),
        ]
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for node in 0..self.nodes.len() {
            // A node that has already ended needs no signal.
            let _ = self.kill(node);
        }
    }
}

impl Node {
    /// `ports` are those for clients and for peers.
    fn new(index: usize, ports: &[u16]) -> Node {
        Node {
            name: format!("n{}", index + 1),
            address: format!("127.0.0.1:{}", ports[0]),
            peer_url: format!("http://127.0.0.1:{}", ports[1]),
            process: None,
        }
    }
}

/// The etcdctl in the directory of the etcd program, whose path can be a link.
pub(crate) fn etcdctl(program: &Path) -> Result<Command, Failed> {
    Ok(Command::new(program.canonicalize()?.with_file_name("etcdctl")))
}

/// Repeats a request to starting nodes until it succeeds.
async fn repeat(attempt: impl AsyncFn() -> Result<(), Failed>) -> Result<(), Failed> {
    let end = Instant::now() + START_MAX;
    while let Err(error) = attempt().await {
        if Instant::now() > end {
            return Err(error);
        }
        sleep(POLL).await;
    }
    Ok(())
}
