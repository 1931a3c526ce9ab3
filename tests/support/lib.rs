//! Shared parts of the tests with real processes: a cluster of child processes, and workloads.

#![allow(clippy::unwrap_used)]

pub mod browser;
pub mod connect;
pub mod counters;
pub mod disk;
pub mod doctor;
pub mod machine;
pub mod manual;
pub mod requests;
pub mod s3;
pub mod site;
pub mod tls;
pub mod workload;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::join_all;
use quorate::client::kv::{ReadOptions, ScanOptions};
use quorate::client::{Kv, RequestIds, Sender, sender};
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::testkit::mix;
use quorate::testkit::processes::{Nodes, Options, Processes};
use quorate::types::overview::Arrangement;
use quorate::types::request::{ReadKind, Versioned};
use quorate::types::{GroupId, Key, KeyRange, RequestId};
use quorate::wire::channel::GrpcChannel;
use quorate::wire::request::{AdminRequest, Call, Channel, GroupStatus, NodeStatus, Page, Request};
use tokio::time::{Instant, sleep};

use self::workload::{Answers, Through, Workload};

/// Time limit for forming a cluster or electing a leader after a fault. A healthy cluster needs a second, but
/// a debug build on a busy machine is slow.
pub const READY: Duration = Duration::from_secs(60);

/// Limits the node logs that are shown after a failure to relevant messages.
const QUIET: &[&str] = &["--log=info,openraft=warn"];

/// Frequent checkpoints and small segments, so that log compaction and new segments occur within a short
/// test.
pub const SMALL_LOG: &[&str] =
    &["--checkpoint-interval=1s", "--log-entries-kept=50", "--log-segment-bytes=8MiB"];

/// The flags for each storage engine.
pub const SLED: &str = "--engine=sled";
pub const FJALL: &str = "--engine=fjall";

/// A cluster of child processes with connections to its nodes. Prints the last lines of all logs if the test
/// fails.
pub struct Rig {
    pub processes: Processes,
    pub nodes: Nodes,
    // Dropped in this order: the processes must end before their directory is deleted.
    _dir: Option<tempfile::TempDir>,
    _permit: machine::Permits,
}

impl Rig {
    /// Starts three nodes in a temporary directory and waits until they are ready.
    pub async fn start(arguments: &[&str]) -> Rig {
        Rig::start_nodes(3, arguments).await
    }

    /// Starts `count` nodes in a temporary directory and waits until they are ready.
    pub async fn start_nodes(count: usize, arguments: &[&str]) -> Rig {
        Rig::start_with(count, arguments, |options| Processes::new(options).unwrap()).await
    }

    /// Like [`Rig::start_nodes`], with processes created by `make`.
    pub async fn start_with(
        count: usize,
        arguments: &[&str],
        make: impl FnOnce(Options) -> Processes,
    ) -> Rig {
        let dir = tempfile::tempdir().unwrap();
        let binary = program();
        let mut rig = Rig::of(count, &binary, dir.path(), arguments, make);
        rig._dir = Some(dir);
        rig.processes.start_all().unwrap();
        rig.ready(&(0..count).collect::<Vec<_>>()).await;
        rig
    }

    /// Prepares three nodes in `dir` without starting them.
    pub fn new(binary: &Path, dir: &Path, arguments: &[&str]) -> Rig {
        let make = |options| Processes::new(options).unwrap();
        Rig::of(3, binary, dir, arguments, make)
    }

    /// Lets a node rewrite its engine, and returns when that has begun.
    pub async fn begin_rewrite(&self, node: usize) {
        let begun = || self.processes.log(node).matches("rewriting the engine").count();
        let before = begun();
        let mut defrag =
            command(&self.processes.client_address(node), &format!("node defrag n{} --force", node + 1));
        let _defrag = defrag.stdout(std::process::Stdio::null()).spawn().unwrap();

        let deadline = Instant::now() + READY;
        while begun() == before {
            assert!(Instant::now() < deadline, "no rewrite has begun");
            sleep(Duration::from_millis(2)).await;
        }
    }

    /// Adds a node that will join the cluster with `token`. Returns its number. Starts nothing.
    pub fn add(&mut self, token: &str) -> usize {
        let added = self.processes.add(token).unwrap();
        let address = self.processes.client_address(added);
        self.nodes.extend(connect::connect(&[address]));
        added
    }

    /// Prepares nodes in `dir` without starting them.
    pub fn of(
        count: usize,
        binary: &Path,
        dir: &Path,
        arguments: &[&str],
        make: impl FnOnce(Options) -> Processes,
    ) -> Rig {
        let permit = machine::take_permit();
        let processes = make(Options {
            binary: binary.to_owned(),
            nodes: count,
            dir: dir.to_owned(),
            arguments: [QUIET, arguments].concat().iter().map(ToString::to_string).collect(),
        });
        let addresses: Vec<String> = (0..count).map(|node| processes.client_address(node)).collect();
        Rig { processes, nodes: connect::connect(&addresses), _dir: None, _permit: permit }
    }

    /// Waits until these nodes are ready.
    pub async fn ready(&mut self, nodes: &[usize]) -> Vec<NodeStatus> {
        let ready = self.processes.wait_ready(nodes, &self.nodes, READY).await;
        ready.unwrap_or_else(|error| panic!("{error}"))
    }

    /// A client that initially knows only these nodes, tries the first one first, and has a long timeout.
    pub fn client(&self, nodes: &[usize]) -> Arc<Sender> {
        client_of(nodes.iter().map(|node| self.processes.client_address(*node)).collect())
    }

    /// The client addresses of all nodes, for `--endpoints`.
    pub fn endpoints(&self) -> String {
        let addresses = (0..self.processes.count()).map(|node| self.processes.client_address(node));
        addresses.collect::<Vec<_>>().join(",")
    }

    /// Waits until further requests have arrived in streams `Kv.Requests`. No node may stop meanwhile.
    pub async fn wait_stream_used(&self) {
        let count = async || {
            let nodes =
                (0..self.processes.count()).map(|node| stream_requests(self.processes.http_address(node)));
            join_all(nodes).await.into_iter().sum::<u64>()
        };
        let before = count().await;
        until("requests arrive in streams", async || count().await > before).await;
    }

    /// The leader of the shard.
    pub async fn leader(&mut self) -> usize {
        for _ in 0..100 {
            for status in self.ready(&[0, 1, 2]).await {
                if shard(&status).role == "leader" {
                    return number(&status);
                }
            }
        }
        panic!("every node reports a leader, but no node is the leader");
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.processes.logs());
        }
    }
}

/// The address of the HTTP API. It takes the port of the etcd API, which these tests do not use.
pub fn api_address(processes: &Processes, node: usize) -> String {
    processes.etcd_address(node)
}

/// Starts nodes that offer the HTTP API.
pub async fn start_with_api(count: usize) -> Rig {
    let make = |options| {
        let mut processes = Processes::new(options).unwrap();
        for node in 0..count {
            let address = api_address(&processes, node);
            processes.set_arguments(node, &["--listen-api", &address]);
        }
        processes
    };
    Rig::start_with(count, &[], make).await
}

/// The path of `quorate`. Cargo tells it only to test programs, which it puts below the folder `build` beside it.
fn program() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    test.ancestors().find(|folder| folder.ends_with("build")).unwrap().with_file_name("quorate")
}

/// The program with these words as arguments, as a client of some nodes.
pub fn command(endpoints: &str, words: &str) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(program());
    command.args(words.split(' ')).env("QUORATE_ENDPOINTS", endpoints).kill_on_drop(true);
    command
}

/// Runs a command. Returns its output, or its exit code and its errors.
pub async fn try_run(endpoints: &str, words: &str) -> Result<String, (i32, String)> {
    let output = command(endpoints, words).stdin(std::process::Stdio::null()).output().await.unwrap();
    match output.status.code().unwrap() {
        0 => Ok(String::from_utf8(output.stdout).unwrap()),
        code => Err((code, String::from_utf8(output.stderr).unwrap())),
    }
}

/// Runs a command that must succeed, and returns its output.
pub async fn run(endpoints: &str, words: &str) -> String {
    try_run(endpoints, words).await.unwrap_or_else(|error| panic!("quorate {words}: {error:?}"))
}

/// Waits until a condition holds.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + READY;
    while !holds().await {
        assert!(Instant::now() < end, "waited in vain: {what}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// The requests that a node has received in streams `Kv.Requests` since its start. 0 if the node does not answer.
pub async fn stream_requests(http_address: String) -> u64 {
    counter(&http_address, "quorate_stream_requests_total").await
}

/// The value of a metric without labels. 0 if the node does not answer.
pub async fn counter(http_address: &str, name: &str) -> u64 {
    let mut curl = tokio::process::Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "--max-time", "10"]).arg(format!("http://{http_address}/metrics"));
    let page = String::from_utf8(curl.output().await.unwrap().stdout).unwrap();
    let count = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    count.and_then(|count| count.parse().ok()).unwrap_or(0)
}

/// A client that tries these addresses in order, and has a long timeout.
pub fn client_of(addresses: Vec<String>) -> Arc<Sender> {
    sender_of(Arc::new(GrpcChannel::of_client()), addresses)
}

/// A client that reaches only these nodes, and has a long timeout.
pub fn client_through(nodes: &Nodes) -> Arc<Sender> {
    sender_of(Arc::new(Through(nodes.clone())), workload::addresses(nodes))
}

fn sender_of(channel: Arc<dyn Channel>, addresses: Vec<String>) -> Arc<Sender> {
    let ids = RequestIds::new(|| Clock::system().wall_ms(), || Randomness.bytes());
    let options = sender::Options { deadline: READY, ..Default::default() };
    Arc::new(Sender::new(channel, addresses, Arc::new(ids), options).unwrap())
}

/// Kills a node while its engine needs a file of the buffer, and returns the path of this file. The cluster must be
/// receiving writes.
pub async fn kill_with_buffer_file(rig: &mut Rig, node: usize) -> PathBuf {
    let data = rig.processes.data(node).to_owned();
    let deadline = Instant::now() + READY;
    loop {
        // Of several files, all but the last one are complete.
        while buffer_files(&data).len() < 2 {
            assert!(Instant::now() < deadline, "no file of the buffer is in use");
            sleep(Duration::from_millis(5)).await;
        }
        rig.processes.kill(node).unwrap();
        if let Some(needed) = buffer_files(&data).into_iter().find(|file| is_needed(&data, file)) {
            return needed;
        }
        rig.processes.start(node).unwrap();
        rig.ready(&(0..rig.nodes.len()).collect::<Vec<_>>()).await;
    }
}

/// The files with buffered changes, the oldest first.
fn buffer_files(data: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join("engine.buffer")).unwrap();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|end| end == "changes"));
    paths.sort();
    paths
}

/// Whether `quorate verify` misses the file when it is gone.
fn is_needed(data: &Path, file: &Path) -> bool {
    let moved = data.with_extension("moved");
    fs::rename(file, &moved).unwrap();
    let verified = Command::new(program()).arg("verify").arg(data).output().unwrap();
    fs::rename(&moved, file).unwrap();
    !verified.status.success()
}

/// The status of the only shard.
pub fn shard(status: &NodeStatus) -> &GroupStatus {
    let mut groups = status.groups.iter();
    groups.find(|group| matches!(group.group, GroupId::Shard(_))).unwrap()
}

/// The number of a node in its cluster, which is 0 for `n1`.
pub fn number(status: &NodeStatus) -> usize {
    let name = &status.member.name;
    name[1..].parse::<usize>().unwrap() - 1
}

/// Pauses placement for tests that change replicas themselves.
pub async fn pause_placement(nodes: &Nodes) {
    let end = Instant::now() + READY;
    for node in nodes.iter().cycle() {
        let call = Call {
            request: Request::Admin(AdminRequest::Arrange(Arrangement::SetPaused(true))),
            deadline: Duration::from_secs(5),
            forwarded: false,
            cluster: None,
        };
        match node.call(call).await {
            Ok(_) => return,
            Err(error) if Instant::now() > end => panic!("{error}"),
            Err(_) => {}
        }
    }
}

/// A request id with the current time.
pub fn new_id() -> RequestId {
    RequestId(uuid::Uuid::now_v7().into_bytes())
}

/// Options for eight clients that use keys below `prefix`.
pub fn clients(prefix: &str, seed: u64) -> mix::Options {
    mix::Options { prefix: prefix.to_owned(), seed, value_bytes: 300, ..mix::Options::default() }
}

/// Starts a workload with the options of [`clients`].
pub fn write(nodes: &Nodes, prefix: &str, seed: u64) -> Workload {
    Workload::start(nodes, &clients(prefix, seed))
}

/// Waits until `count` more writes are acknowledged.
pub async fn wait_acknowledged(workload: &Workload, count: u64, what: &str) {
    let reached = workload.wait_acknowledged(count, READY).await;
    assert!(reached, "{what}: fewer than {count} writes in {READY:?}");
}

/// Stops the clients and compares the data on these nodes with their answers.
pub async fn stop_and_verify(workload: Workload, nodes: &Nodes) -> Answers {
    let answers = workload.stop().await;
    answers.check(nodes).await.unwrap_or_else(|why| panic!("{why}"));
    answers
}

/// All keys of a range with their newest versions, read through these nodes.
pub async fn scan(nodes: &Nodes, range: KeyRange, read: ReadKind) -> BTreeMap<Key, Versioned> {
    let kv = Kv::new(client_through(nodes));
    let options = ReadOptions { read, ..ReadOptions::default() };
    let pages: Vec<Page> =
        kv.scan(ScanOptions { options, ..ScanOptions::of(range) }).try_collect().await.unwrap();
    let items = pages.into_iter().flat_map(|page| page.items);
    items.map(|item| (item.key, item.versioned)).collect()
}

/// How often a test repeats a fault: `few` if `QUORATE_FEW_ROUNDS` is 1, as `tests/all` sets it for most groups.
pub fn rounds<T>(all: T, few: T) -> T {
    if std::env::var("QUORATE_FEW_ROUNDS").is_ok_and(|value| value == "1") { few } else { all }
}

/// Reports that a test is skipped. `tests/all` and the gate fail then.
pub fn skip(test: &str, why: &str) {
    // The test runner would capture the output of `println!`.
    let line = format!("\n!!! SKIPPED {test}: {why}\n\n");
    let _ = std::io::stderr().write_all(line.as_bytes());
}
