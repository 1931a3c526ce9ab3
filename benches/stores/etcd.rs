//! A cluster of etcd processes.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use quorate::testkit::processes::free_ports;
use tokio::time::{Instant, sleep};

use crate::Failed;
use crate::client::etcd::leader_among;

const START_MAX: Duration = Duration::from_secs(30);
/// The default of 2 GiB is too little for some benchmarks.
const QUOTA_BYTES: &str = "17179869184";
/// The default of etcd 3.6. etcd 3.5 keeps ten times as many log entries in memory, and three nodes cannot load ten million
/// keys within 24 GiB.
const SNAPSHOT_COUNT: &str = "10000";

struct Node {
    process: Child,
    command: Command,
    address: String,
}

/// Nodes that run until it is dropped.
pub(crate) struct Etcd(Vec<Node>);

impl Etcd {
    pub(crate) async fn start(program: &Path, directory: &Path, nodes: usize) -> Result<Etcd, Failed> {
        let ports: Vec<(u16, u16)> =
            free_ports(2 * nodes)?.chunks_exact(2).map(|pair| (pair[0], pair[1])).collect();
        let members = ports
            .iter()
            .enumerate()
            .map(|(node, (_, peers))| format!("n{}=http://127.0.0.1:{peers}", node + 1));
        let members = members.collect::<Vec<_>>().join(",");
        let mut etcd = Etcd(Vec::new());
        for (node, (clients, peers)) in ports.iter().enumerate() {
            let (name, mut command) = (format!("n{}", node + 1), Command::new(program));
            command
                .args(["--quota-backend-bytes", QUOTA_BYTES])
                .env("ETCD_SNAPSHOT_COUNT", SNAPSHOT_COUNT)
                .args(["--log-level", "error", "--initial-cluster", &members])
                .args(["--name", &name])
                .arg("--data-dir")
                .arg(directory.join(&name))
                .args(["--listen-peer-urls", &format!("http://127.0.0.1:{peers}")])
                .args(["--initial-advertise-peer-urls", &format!("http://127.0.0.1:{peers}")])
                .args(["--listen-client-urls", &format!("http://127.0.0.1:{clients}")])
                .args(["--advertise-client-urls", &format!("http://127.0.0.1:{clients}")])
                .stdout(Stdio::null());
            let process = command.spawn().map_err(|error| format!("start {}: {error}", program.display()))?;
            etcd.0.push(Node { process, command, address: format!("127.0.0.1:{clients}") });
        }
        let end = Instant::now() + START_MAX;
        while let Err(error) = leader_among(&etcd.addresses()).await {
            if Instant::now() > end {
                return Err(error);
            }
            sleep(Duration::from_millis(200)).await;
        }
        Ok(etcd)
    }

    /// Kills all nodes at once and starts them again.
    pub(crate) fn kill_and_start(&mut self) -> Result<(), Failed> {
        for node in &mut self.0 {
            node.process.kill()?;
        }
        for node in &mut self.0 {
            node.process.wait()?;
            node.process = node.command.spawn()?;
        }
        Ok(())
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.0.iter().map(|node| node.address.clone()).collect()
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.0.iter().map(|node| node.process.id()).collect()
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for node in &mut self.0 {
            // A node that has already ended needs no signal.
            let _ = node.process.kill();
            let _ = node.process.wait();
        }
    }
}
