//! A cluster of etcd processes, and the few messages of its API that the comparison needs.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use quorate::testkit::processes::free_ports;
use tokio::time::{Instant, sleep};

use crate::cluster::Failed;
use crate::connection::Connection;

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const START_MAX: Duration = Duration::from_secs(30);
/// The default of 2 GiB is too little for some benchmarks.
const QUOTA_BYTES: &str = "17179869184";
/// The default of etcd 3.6. etcd 3.5 keeps ten times as many log entries in memory, and three nodes cannot load ten million
/// keys within 24 GiB.
const SNAPSHOT_COUNT: &str = "10000";

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Header {
    #[prost(uint64, tag = "2")]
    pub(crate) member: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) revision: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PutResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<Header>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub(crate) limit: i64,
    #[prost(bool, tag = "7")]
    pub(crate) serializable: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Pair {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pub(crate) pairs: Vec<Pair>,
}

/// Compares the revision of the last change of a key: target 2, result 0 for "equal".
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Compare {
    #[prost(int32, tag = "1")]
    result: i32,
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(uint64, tag = "6")]
    revision: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Change {
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<Change>,
}

impl TxnRequest {
    #[allow(dead_code)]
    pub(crate) fn puts(pairs: Vec<(Bytes, Bytes)>) -> TxnRequest {
        let put = |(key, value)| Change { put: Some(PutRequest { key, value }) };
        TxnRequest { compare: Vec::new(), success: pairs.into_iter().map(put).collect() }
    }

    pub(crate) fn compare_and_set(keys: &[(Bytes, u64)], value: &Bytes) -> TxnRequest {
        let compare = |(key, revision): &(Bytes, u64)| {
            let (key, revision) = (key.clone(), *revision);
            Compare { result: 0, target: 2, key, revision }
        };
        let put = |(key, _): &(Bytes, u64)| {
            let put = PutRequest { key: key.clone(), value: value.clone() };
            Change { put: Some(put) }
        };
        TxnRequest { compare: keys.iter().map(compare).collect(), success: keys.iter().map(put).collect() }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TxnResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<Header>,
    #[prost(bool, tag = "2")]
    pub(crate) succeeded: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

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
        let members =
            ports.iter().enumerate().map(|(node, (_, peers))| format!("n{node}=http://127.0.0.1:{peers}"));
        let members = members.collect::<Vec<_>>().join(",");
        let mut etcd = Etcd(Vec::new());
        for (node, (clients, peers)) in ports.iter().enumerate() {
            let mut command = Command::new(program);
            command
                .args(["--quota-backend-bytes", QUOTA_BYTES])
                .env("ETCD_SNAPSHOT_COUNT", SNAPSHOT_COUNT)
                .args(["--log-level", "error", "--initial-cluster", &members])
                .args(["--name", &format!("n{node}")])
                .arg("--data-dir")
                .arg(directory.join(format!("n{node}")))
                .args(["--listen-peer-urls", &format!("http://127.0.0.1:{peers}")])
                .args(["--initial-advertise-peer-urls", &format!("http://127.0.0.1:{peers}")])
                .args(["--listen-client-urls", &format!("http://127.0.0.1:{clients}")])
                .args(["--advertise-client-urls", &format!("http://127.0.0.1:{clients}")])
                .stdout(Stdio::null());
            let process = command.spawn().map_err(|error| format!("start {}: {error}", program.display()))?;
            etcd.0.push(Node { process, command, address: format!("127.0.0.1:{clients}") });
        }
        let end = Instant::now() + START_MAX;
        while let Err(error) = etcd.leader().await {
            if Instant::now() > end {
                return Err(error);
            }
            sleep(Duration::from_millis(200)).await;
        }
        Ok(etcd)
    }

    /// Kills all nodes at once and starts them again.
    #[allow(dead_code)]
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

    pub(crate) async fn leader(&self) -> Result<String, Failed> {
        let addresses = self.addresses();
        Ok(addresses[leader_among(&addresses).await?].clone())
    }
}

/// The place of the leader among nodes with the etcd API.
pub(crate) async fn leader_among(addresses: &[String]) -> Result<usize, Failed> {
    for (place, address) in addresses.iter().enumerate() {
        let status: StatusResponse = Connection::open(address, None).await?.call(STATUS, &()).await?;
        if status.leader != 0 && status.leader == status.header.unwrap_or_default().member {
            return Ok(place);
        }
    }
    Err("there is no leader".into())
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
