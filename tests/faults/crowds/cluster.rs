//! Three nodes with data, of which the first runs in a container. The others have no limit, so they do not protect it.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use rand::{Rng as _, SeedableRng as _};
use serde_json::Value as Json;
use tokio::time::sleep;

use quorate::client::{Kv, Sender};
use quorate::testkit::processes::{Namespace, Options, Processes, free_ports};
use quorate::types::Timestamp;
use quorate::wire::proto::etcd;
use quorate::wire::proto::v1::{self, kv_client::KvClient};

use crate::support::{self, Rig};

/// The node has replicas of the keys with the first prefix, and none of those with the second one.
pub(super) const SIDES: [&str; 2] = ["near", "far"];
pub(super) const LARGE_BYTES: usize = 1_000_000;
pub(super) const MEDIUM_BYTES: usize = 100_000;
/// The changes of each side that late watches have missed, in four shards.
pub(super) const CHANGES: usize = 2_000;
const CHANGE_BYTES: usize = 1_000;
/// The keys of each shard that is copied. With these, the node has more data than cache.
const COPIED_KEYS: usize = 150;
/// It is empty. The node uses the program and the libraries of this machine.
const IMAGE: &str = "quorate-test-empty";

pub(super) struct Cluster {
    /// Those of the node in the container.
    pub addresses: Addresses,
    pub before_changes: Timestamp,
    // Dropped before the directory of its node.
    container: Container,
    rig: Rig,
    /// The node's process, as this machine numbers it.
    pid: u32,
}

pub(super) struct Addresses {
    pub clients: String,
    pub api: String,
    pub etcd: String,
}

/// Dropping it removes the container with this name.
struct Container(String);

/// Why the tests cannot run on this machine.
pub(super) fn cannot_run() -> Option<String> {
    let limits = docker(&["info", "--format", "{{.MemoryLimit}}"]);
    (limits.as_deref() != Some("true"))
        .then(|| "`docker info` fails, or reports no support for memory limits".to_owned())
}

/// A client of our library that knows no other node.
pub(super) fn client_of_one(address: &str) -> Arc<Sender> {
    support::client_through(&support::connect::connect(&[address.to_owned()]))
}

pub(super) fn medium_key(side: &str, number: usize) -> Bytes {
    format!("{side}/medium/{number:03}").into()
}

impl Cluster {
    pub(super) async fn start(limit_mib: u64) -> Cluster {
        create_image();
        let container = Container(format!("quorate-test-crowds-{}-{limit_mib}", std::process::id()));
        let api = format!("127.0.0.1:{}", free_ports(1).unwrap()[0]);
        let make = |options: Options| {
            let limited =
                Namespace { before: container.command(limit_mib, &options), ..Namespace::default() };
            let mut processes =
                Processes::at(vec![limited, Namespace::default(), Namespace::default()], options).unwrap();
            processes.set_arguments(0, &["--listen-api", &api, "--listen-etcd", &processes.etcd_address(0)]);
            processes
        };
        let rig = Rig::start_with(3, &[], make).await;

        let pid = docker(&["inspect", "--format", "{{.State.Pid}}", &container.0]).unwrap().parse().unwrap();
        let addresses =
            Addresses { clients: rig.processes.client_address(0), api, etcd: rig.processes.etcd_address(0) };
        let mut cluster = Cluster { addresses, before_changes: Timestamp::ZERO, container, rig, pid };
        cluster.fill_for_etcd().await;
        cluster.arrange().await;
        cluster.before_changes = cluster.fill().await;
        cluster
    }

    /// `None` after the node has ended.
    pub(super) fn resident_kib(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse().ok())
    }

    /// Returns when the node has ended. Records its highest memory until then.
    pub(super) async fn ended(&self, peak_mib: &AtomicU64) {
        while let Some(kib) = self.resident_kib() {
            peak_mib.fetch_max(kib / 1_024, Ordering::Relaxed);
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub(super) async fn back_up(&self) {
        let place = tempfile::tempdir().unwrap();
        self.run(&format!("backup create --prefix near/ {}", place.path().display())).await;
    }

    /// The node receives one shard and sends another one.
    pub(super) async fn copy_in_and_out(&self) {
        let incoming = format!("shard add-replica {} --node n1", self.shard_at("in/").await);
        let outgoing = format!("shard add-replica {} --node n3", self.shard_at("out/").await);
        tokio::join!(self.run(&incoming), self.run(&outgoing));
    }

    /// No claim outlives its client.
    pub(super) async fn check_budgets_are_empty(&self) {
        for budget in ["requests", "large_answers", "forwarded_answers", "stream_buffers"] {
            let metric = format!("quorate_budget_used_bytes{{budget=\"{budget}\"}}");
            let is_empty = async || support::counter(&self.rig.processes.http_address(0), &metric).await == 0;
            support::until(&format!("{metric} is 0"), is_empty).await;
        }

        let closed =
            support::counter(&self.rig.processes.http_address(0), "quorate_readers_closed_total").await;
        assert!(closed > 0, "{} has closed no connection", self.container.0);
    }

    async fn arrange(&self) {
        support::pause_placement(&self.rig.nodes).await;
        let mut far = vec!["far/".to_owned()];
        far.extend((1..4).map(|part| format!("far/changed/{part}")));
        let near = (1..4).map(|part| format!("near/changed/{part}"));
        for start in far.iter().cloned().chain(near).chain(["in/", "near/", "out/", "p"].map(str::to_owned)) {
            self.run(&format!("shard split --at {start}")).await;
        }

        for start in far.iter().map(String::as_str).chain(["in/"]) {
            self.lead_and_remove(start, "n2", "n1").await;
        }
        self.lead_and_remove("out/", "n1", "n3").await;
    }

    async fn lead_and_remove(&self, start: &str, leader: &str, removed: &str) {
        let shard = self.shard_at(start).await;
        self.run(&format!("shard transfer-leader {shard} --to {leader}")).await;
        self.run(&format!("shard remove-replica {shard} --node {removed}")).await;
    }

    /// Returns a timestamp before the changes for late watches.
    async fn fill(&self) -> Timestamp {
        let kv = Kv::new(support::client_of(vec![self.addresses.clients.clone()]));
        let put = |key: Bytes, bytes: usize| -> BoxFuture<'_, Timestamp> {
            kv.put(key, random(bytes), Default::default())
                .map(|written| written.unwrap().answered.as_of)
                .boxed()
        };

        let mut puts = Vec::new();
        for side in SIDES {
            puts.push(put(format!("{side}/large").into(), LARGE_BYTES));
            puts.extend((0..50).map(|number| put(medium_key(side, number), MEDIUM_BYTES)));
        }
        for side in ["in", "out", "near/other"] {
            puts.extend((0..COPIED_KEYS).map(|number| put(medium_key(side, number), MEDIUM_BYTES)));
        }
        let versions: Vec<Timestamp> = stream::iter(puts).buffer_unordered(8).collect().await;

        // Versions of different shards are ordered only by the clock, so let it advance.
        sleep(Duration::from_millis(10)).await;
        self.change().await;
        versions.into_iter().max().unwrap()
    }

    async fn change(&self) {
        let mut client = KvClient::connect(format!("http://{}", self.addresses.clients)).await.unwrap();
        let numbers: Vec<usize> = (0..CHANGES).collect();
        for (side, (index, write)) in
            SIDES.iter().flat_map(|side| numbers.chunks(20).enumerate().map(move |it| (side, it)))
        {
            let put = |number| {
                let key = format!("{side}/changed/{}/{number}", index % 4).into();
                let put = v1::operation::Put { key, value: random(CHANGE_BYTES) };
                v1::Operation { kind: Some(v1::operation::Kind::Put(put)) }
            };
            client
                .write(v1::WriteRequest { operations: write.iter().map(put).collect(), ..Default::default() })
                .await
                .unwrap();
        }
    }

    async fn fill_for_etcd(&self) {
        let connect = || etcd::kv_client::KvClient::connect(format!("http://{}", self.addresses.etcd));
        support::until("the etcd API answers", async || connect().await.is_ok()).await;

        let mut client = connect().await.unwrap();
        for number in 0..100 {
            let put = etcd::PutRequest {
                key: format!("/pods/{number}").into(),
                value: random(MEDIUM_BYTES / 2),
                ..Default::default()
            };
            support::until("an etcd put succeeds", async || client.put(put.clone()).await.is_ok()).await;
        }
    }

    async fn shard_at(&self, start: &str) -> String {
        let list: Json = serde_json::from_str(&self.run("shard list --output json").await).unwrap();
        let shard = list["shards"].as_array().unwrap().iter().find(|shard| shard["start"] == start);
        shard.unwrap_or_else(|| panic!("no shard begins at {start}: {list}"))["shard"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    async fn run(&self, words: &str) -> String {
        support::run(&self.rig.endpoints(), &format!("--timeout 60s {words}")).await
    }
}

impl Container {
    /// The words before the program.
    fn command(&self, limit_mib: u64, options: &Options) -> Vec<String> {
        let user = rustix::process::getuid().as_raw();
        let words = format!(
            "docker run --rm --interactive --name {} --network host --memory {limit_mib}m --memory-swap {limit_mib}m \
             --ulimit nofile=16384 --user {user} --env QUORATE_INJECTED --env QUORATE_ENGINE",
            self.0
        );
        let mut words: Vec<String> = words.split(' ').map(str::to_owned).collect();

        let libraries = ["/lib", "/lib64"].map(std::path::Path::new).into_iter().filter(|path| path.exists());
        let read_only =
            libraries.chain([&*options.binary]).map(|path| format!("--volume={0}:{0}:ro", path.display()));
        words.extend(read_only);
        words.extend([format!("--volume={0}:{0}", options.dir.display()), IMAGE.to_owned()]);
        words
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        docker(&["rm", "--force", &self.0]);
    }
}

fn create_image() {
    // An empty archive consists of zeros.
    let archive = tempfile::NamedTempFile::new().unwrap();
    archive.as_file().set_len(1_024).unwrap();
    docker(&["import", archive.path().to_str().unwrap(), IMAGE]).expect("`docker import` has failed");
}

/// The output of a command. `None` if it has failed.
fn docker(arguments: &[&str]) -> Option<String> {
    let output = Command::new("docker").args(arguments).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// A value that no engine can compress.
fn random(bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    rand::rngs::SmallRng::seed_from_u64(1).fill_bytes(&mut value);
    value.into()
}
