//! A standby under writers, while nodes, the link and `standby run` fail.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::join_all;
use quorate::client::Kv;
use quorate::client::kv::{ReadOptions, ScanOptions, WriteOptions};
use quorate::standby::target::Target;
use quorate::standby_record::{OWNER_KEY, PROGRESS_KEY, Progress, is_copied};
use quorate::testkit::processes::{Options, Processes};
use quorate::types::keyspace::in_etcd_keyspace;
use quorate::types::request::{Condition, Operation, ReadKind};
use quorate::types::standby::OWN_STATE;
use quorate::types::{Key, KeyRange, Timestamp, Ttl, Value};
use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::watch_client::WatchClient;
use quorate::wire::proto::etcd::watch_request::RequestUnion;
use quorate::wire::proto::etcd::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Child;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tonic::{Code, Streaming};

use crate::support::{self, READY, Rig, run, try_run, until};

/// The connections from `standby run` to the source.
#[derive(Clone, Default)]
struct Link {
    is_cut: Arc<AtomicBool>,
    connections: Arc<Mutex<JoinSet<()>>>,
}

impl Link {
    /// Returns the address that leads to a node.
    fn to(&self, node: String) -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let (address, link) = (listener.local_addr().unwrap(), self.clone());
        let listener = TcpListener::from_std(listener).unwrap();
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                if let (Ok(mut far), false) =
                    (TcpStream::connect(&node).await, link.is_cut.load(Ordering::SeqCst))
                {
                    let copying = async move { drop(copy_bidirectional(&mut near, &mut far).await) };
                    link.connections.lock().unwrap().spawn(copying);
                }
            }
        });
        address
    }

    fn cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::SeqCst);
        self.connections.lock().unwrap().abort_all();
    }
}

/// A source of three nodes, and a standby of one.
struct Pair {
    standby: Processes,
    source: Rig,
    link: Link,
    through_link: String,
    _directory: tempfile::TempDir,
}

impl Pair {
    async fn start() -> Pair {
        let (link, mut through_link) = (Link::default(), Vec::new());
        let source = Rig::start_with(3, &[], |options| {
            let mut nodes = Processes::new(options).unwrap();
            for node in 0..3 {
                let (far, etcd) = (link.to(nodes.client_address(node)).to_string(), nodes.etcd_address(node));
                nodes.set_arguments(node, &["--advertise-client", &far, "--listen-etcd", &etcd]);
                through_link.push(far);
            }
            nodes
        });
        let (source, directory) = (source.await, tempfile::tempdir().unwrap());
        let standby = single_node(directory.path()).await;
        Pair { standby, source, link, through_link: through_link.join(","), _directory: directory }
    }

    fn standby(&self) -> String {
        self.standby.client_address(0)
    }

    fn copy(&self) -> Child {
        let mut command =
            support::command(&self.standby(), &format!("standby run --source {}", self.through_link));
        command.stdout(Stdio::null()).spawn().unwrap()
    }

    async fn progress(&self) -> Progress {
        let found =
            Kv::new(support::client_of(vec![self.standby()])).get(PROGRESS_KEY, ReadOptions::default()).await;
        found.unwrap().found.map(|found| Progress::decode(&found.value).unwrap()).unwrap_or_default()
    }

    /// The command for a planned promotion. It reaches the source past the link.
    fn switch(&self, wait: &str) -> String {
        format!("standby promote --planned --close-source --source {} --wait {wait}", self.source.endpoints())
    }

    /// Writes to the standby as its last run would.
    async fn put_as_run(&self, key: Key, value: Value) {
        let target = Target::new(support::client_of(vec![self.standby()]));
        let owned = Condition::Version { key: OWNER_KEY, version: target.stored().await.unwrap().claimed };
        target
            .kv
            .write(vec![owned], vec![Operation::Put { key, value }], WriteOptions::default())
            .await
            .unwrap();
    }

    async fn two_more_rounds(&self) {
        let before = self.progress().await.rounds;
        until("two rounds", async || self.progress().await.rounds >= before + 2).await;
    }

    /// Puts rising numbers, and deletes some of them.
    fn write(&self, stop: &Arc<AtomicBool>) -> JoinHandle<()> {
        let (kv, stop) = (Kv::new(self.source.client(&[0, 1, 2])), Arc::clone(stop));
        tokio::spawn(async move {
            for number in (0_u64..).take_while(|_| !stop.load(Ordering::SeqCst)) {
                let key = Key::from(format!("job/{:02}", number % 40));
                match number % 7 {
                    0 => kv.delete(key, WriteOptions::default()).await.unwrap(),
                    _ => kv.put(key, number.to_string().into(), WriteOptions::default()).await.unwrap(),
                };
                sleep(Duration::from_millis(5)).await;
            }
        })
    }

    async fn assert_equal_at(&self, read: ReadKind) {
        let source = keys(&Kv::new(self.source.client(&[0, 1, 2])), read).await;
        assert!(source.len() > 20);
        assert_eq!(
            keys(&Kv::new(support::client_of(vec![self.standby()])), ReadKind::Linearizable).await,
            source
        );
    }
}

async fn single_node(directory: &Path) -> Processes {
    let binary = PathBuf::from(env!("CARGO_BIN_EXE_quorate"));
    let mut node =
        Processes::new(Options { binary, nodes: 1, dir: directory.into(), arguments: Vec::new() }).unwrap();
    node.set_arguments(0, &["--listen-etcd", &node.etcd_address(0)]);
    node.start(0).unwrap();
    run(&node.client_address(0), "status --wait 60").await;
    node
}

async fn keys(kv: &Kv, read: ReadKind) -> BTreeMap<Key, (Option<Value>, Option<Ttl>)> {
    let scan =
        ScanOptions { options: ReadOptions { read, deadline: None }, ..ScanOptions::of(KeyRange::ALL) };
    let pages: Vec<_> = kv.scan(scan).try_collect().await.unwrap();
    let versions = pages.into_iter().flat_map(|mut page| page.take_versions());
    let native = versions.filter(|one| is_copied(&one.key) && in_etcd_keyspace(&one.key).is_none());
    native.map(|one| (one.key, (one.value, one.ttl.map(|ttl| ttl.copied(one.version).in_full())))).collect()
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_raw(child.id().unwrap() as i32).unwrap(), signal).unwrap();
}

/// Waits until a command fails as unavailable with this text. On a busy machine, its short deadline can pass first.
async fn expect_refusal(endpoints: &str, words: &str, text: &str) {
    until(words, async || {
        let (code, error) = try_run(endpoints, &format!("{words} --timeout 1s")).await.unwrap_err();
        code == 2 && error.contains(text)
    })
    .await;
}

/// Checks that a node refuses a put and a get of an etcd client.
async fn expect_no_etcd_leader(address: String) {
    let mut client = KvClient::connect(format!("http://{address}")).await.unwrap();
    let put = client.put(PutRequest { key: "e".into(), ..Default::default() }).await.unwrap_err();
    let get = client.range(RangeRequest { key: "e".into(), ..Default::default() }).await.unwrap_err();
    assert_eq!([put.message(), get.message()], ["etcdserver: no leader"; 2]);
}

/// A watch that requires no leader, as by default in etcd's libraries.
async fn etcd_watch(address: String) -> Streaming<WatchResponse> {
    let mut client = WatchClient::connect(format!("http://{address}")).await.unwrap();
    let create = RequestUnion::CreateRequest(WatchCreateRequest { key: "e".into(), ..Default::default() });
    let request = WatchRequest { request_union: Some(create) };
    client.watch(futures::stream::iter([request])).await.unwrap().into_inner()
}

async fn etcd_put(address: String, value: &'static str) -> i64 {
    let mut client = KvClient::connect(format!("http://{address}")).await.unwrap();
    let put = PutRequest { key: "e".into(), value: value.into(), ..Default::default() };
    client.put(put).await.unwrap().into_inner().header.unwrap().revision
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_promotion_loses_nothing() {
    let mut pair = Pair::start().await;
    let (source, standby, stop) = (&pair.source.endpoints(), &pair.standby(), Arc::default());
    run(source, "put session 1 --ttl 1h").await;
    etcd_put(pair.source.processes.etcd_address(0), "first").await;
    let (writer, mut paused) = (pair.write(&stop), pair.copy());
    pair.two_more_rounds().await;
    run(source, "keyspace create orders --hash --parts 2").await;
    run(source, "put --keyspace orders 1 paid").await;
    run(source, "shard split --at job/20").await;
    run(standby, "shard split --at job/10").await;
    let revision = etcd_put(pair.source.processes.etcd_address(0), "second").await;

    pair.source.processes.kill(0).unwrap();
    pair.two_more_rounds().await;
    pair.source.processes.start(0).unwrap();
    pair.standby.kill(0).unwrap();
    pair.standby.start(0).unwrap();
    pair.link.cut(true);
    let (code, error) = try_run(standby, &pair.switch("1s")).await.unwrap_err();
    assert!(code == 1 && error.contains("nothing was changed"), "{error}");
    pair.link.cut(false);
    pair.two_more_rounds().await;
    let (code, error) = try_run(standby, "standby promote --wait 30s").await.unwrap_err();
    assert!(code == 1 && error.contains("the source still runs"), "{error}");
    let (code, error) = try_run(standby, "standby promote --planned").await.unwrap_err();
    assert!(code == 3 && error.contains("--close-source") && error.contains("--drill"), "{error}");
    assert_eq!(try_run(standby, "standby promote --planned --force").await.unwrap_err().0, 3);

    signal(&paused, Signal::STOP);
    let mut second = pair.copy();
    pair.two_more_rounds().await;
    signal(&paused, Signal::CONT);
    assert_eq!(timeout(READY, paused.wait()).await.unwrap().unwrap().code(), Some(1));

    stop.store(true, Ordering::SeqCst);
    writer.await.unwrap();
    run(source, "put last write").await;
    let mut watch = etcd_watch(pair.source.processes.etcd_address(0)).await;
    assert!(watch.message().await.unwrap().unwrap().created);
    assert!(run(standby, &pair.switch("30s")).await.contains("it has all writes"));
    pair.assert_equal_at(OWN_STATE).await;
    assert!(timeout(READY, second.wait()).await.unwrap().unwrap().success());
    assert_eq!(run(standby, "get --keyspace orders 1").await, "paid");
    let mut etcd = KvClient::connect(format!("http://{}", pair.standby.etcd_address(0))).await.unwrap();
    let found =
        etcd.range(RangeRequest { key: "e".into(), ..Default::default() }).await.unwrap().into_inner();
    assert_eq!(found.kvs[0].value, "second");
    assert!(etcd_put(pair.standby.etcd_address(0), "third").await > revision);
    let (code, error) = try_run(standby, &format!("standby run --source {source}")).await.unwrap_err();
    assert!(code == 3 && error.contains("has been promoted"), "{error}");
    run(standby, "put after promotion").await;
    assert!(!run(standby, "scan --limit 0 --keys-only").await.contains("standby"));
    assert!(run(standby, "standby status").await.starts_with("promoted"));
    assert!(run(standby, "standby promote").await.starts_with("promoted"));

    join_all(["put late 1", "get last"].map(|words| expect_refusal(source, words, "it is closed"))).await;
    expect_no_etcd_leader(pair.source.processes.etcd_address(0)).await;
    for mut watch in [watch, etcd_watch(pair.source.processes.etcd_address(0)).await] {
        assert_eq!(timeout(READY, watch.message()).await.unwrap().unwrap_err().code(), Code::Unavailable);
    }
    assert!(run(standby, &pair.switch("30s")).await.contains("it has all writes"));
    assert!(run(source, "status --wait 60").await.contains("standby reopen"));
    support::doctor::wait_first(source, "", "cluster_closed", "has been promoted").await;
    let directory = tempfile::tempdir().unwrap();
    let (code, error) =
        try_run(source, &format!("backup create {}", directory.path().display())).await.unwrap_err();
    assert_eq!(code, 6, "{error}");
    assert!(try_run(source, "standby reopen").await.unwrap_err().1.contains("--force"));
    run(source, "standby reopen --force").await;
    run(source, "put late 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_the_loss_of_the_source_the_standby_has_its_state_at_the_printed_time() {
    let pair = Pair::start().await;
    let (source, standby, stop) = (&pair.source.endpoints(), &pair.standby(), Arc::default());
    run(standby, "put own key").await;
    let (code, error) = try_run(standby, &format!("standby run --source {source}")).await.unwrap_err();
    assert!(code == 3 && error.contains("must be empty"), "{error}");
    run(standby, "delete own").await;
    let (writer, mut first) = (pair.write(&stop), pair.copy());
    pair.two_more_rounds().await;

    // As if the run had been away for longer than the history: a deletion and its trace are gone.
    first.kill().await.unwrap();
    let progress = pair.progress().await;
    let complete = Timestamp::from_wall(progress.complete.wall_ms() - 3_600_000);
    pair.put_as_run(PROGRESS_KEY, Progress { complete, ..progress }.encode()).await;
    pair.put_as_run("deleted".into(), "long-ago".into()).await;
    let mut second = pair.copy();
    pair.two_more_rounds().await;

    // As if --source were a copy of the cluster that the standby has followed.
    second.kill().await.unwrap();
    let progress = pair.progress().await;
    let source_mark = Some("2:1".parse().unwrap());
    pair.put_as_run(PROGRESS_KEY, Progress { source_mark, ..progress.clone() }.encode()).await;
    let (code, error) = try_run(standby, &pair.switch("30s")).await.unwrap_err();
    assert!(code == 3 && error.contains("--source is a copy"), "{error}");
    pair.put_as_run(PROGRESS_KEY, progress.encode()).await;

    // As if a recovery of the standby had lost the deletion of a key.
    let own_recovery = Some("earlier".to_owned());
    pair.put_as_run(PROGRESS_KEY, Progress { own_recovery, ..pair.progress().await }.encode()).await;
    pair.put_as_run("returned".into(), "in-a-recovery".into()).await;
    let _third = pair.copy();
    pair.two_more_rounds().await;

    pair.link.cut(true);
    let promoted = run(standby, "standby promote --wait 3s -o json").await;
    let promoted: serde_json::Value = serde_json::from_str(&promoted).unwrap();
    assert_eq!((&promoted["caught_up"], &promoted["has_later_writes"]), (&false.into(), &false.into()));
    stop.store(true, Ordering::SeqCst);
    writer.await.unwrap();
    pair.assert_equal_at(ReadKind::At(Timestamp(promoted["timestamp"].as_str().unwrap().parse().unwrap())))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_takes_all_that_its_source_has_and_nothing_else() {
    let mut pair = Pair::start().await;
    let (source, standby) = (&pair.source.endpoints(), &pair.standby());
    run(source, "put kept 1").await;
    run(source, "keyspace create orders --hash --parts 1").await;
    run(source, "keyspace create jobs --hash --parts 1").await;
    let mut first = pair.copy();
    pair.two_more_rounds().await;
    first.kill().await.unwrap();
    pair.standby.kill(0).unwrap();
    pair.standby.start(0).unwrap();
    let mistakes = [
        "put kept 2",
        "delete --prefix k",
        "put --keyspace orders 1 paid",
        "keyspace create other",
        "keyspace delete jobs",
        "get kept",
        "get kept --max-staleness 1h",
        "get kept --after 1",
        "scan",
    ];
    join_all(mistakes.map(|mistake| expect_refusal(standby, mistake, "is a standby"))).await;
    expect_no_etcd_leader(pair.standby.etcd_address(0)).await;
    assert_eq!(run(standby, "get kept --follower").await, "1");
    assert!(run(standby, "status --wait 60").await.contains("a standby of cluster"));

    run(source, "cas orders/lock held --expect-absent").await;
    run(source, "keyspace delete jobs").await;
    until("the prefix is free", async || try_run(source, "put jobs/plain 1").await.is_ok()).await;
    let _second = pair.copy();
    pair.two_more_rounds().await;
    run(standby, "standby promote --planned --drill --wait 30s").await;
    let (code, error) = try_run(standby, &pair.switch("30s")).await.unwrap_err();
    assert!(code == 1 && error.contains("a drill") && error.contains("nothing was changed"), "{error}");
    run(source, "put still open").await;
    for (key, value) in [("kept", "1"), ("orders/lock", "held"), ("jobs/plain", "1")] {
        assert_eq!(run(standby, &format!("get {key}")).await, value);
    }
    run(standby, "put jobs/plain 2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_a_standby_has_a_whole_round_and_the_revisions_of_the_source() {
    let (pair, directory) = (Pair::start().await, tempfile::tempdir().unwrap());
    let (source, standby) = (&pair.source.endpoints(), &pair.standby());
    let backups = directory.path().join("backups").display().to_string();
    // After a restore, the revisions of the source are far above those of its keys.
    let earlier = single_node(&directory.path().join("earlier")).await;
    etcd_put(earlier.etcd_address(0), "first").await;
    run(&earlier.client_address(0), &format!("backup create {backups}-earlier")).await;
    drop(earlier);
    run(source, &format!("restore {backups}-earlier")).await;
    let revision = etcd_put(pair.source.processes.etcd_address(0), "second").await;
    run(source, "put account 100").await;
    let mut copying = pair.copy();
    pair.two_more_rounds().await;
    pair.two_more_rounds().await;

    // The run ends in the middle of a round.
    copying.kill().await.unwrap();
    pair.put_as_run(PROGRESS_KEY, Progress { has_later: true, ..pair.progress().await }.encode()).await;
    pair.put_as_run("account".into(), "half".into()).await;
    let exported = run(standby, "export --without-etcd").await;
    assert_eq!(exported.trim_end(), r#"{"key":"account","value":"100"}"#);
    run(standby, &format!("backup create {backups}")).await;

    let restored = single_node(&directory.path().join("restored")).await;
    let node = &restored.client_address(0);
    run(node, &format!("restore {backups}")).await;
    assert_eq!(run(node, "export --without-etcd").await, exported);
    assert!(etcd_put(restored.etcd_address(0), "third").await > revision + 1_000_000_000);
    assert_eq!(try_run(node, "standby status").await.unwrap_err().0, 4);

    // As if the run had stopped between two rounds, long ago.
    let complete = Timestamp::from_wall(1_000_000_000_000);
    let stopped = Progress { complete, has_later: false, ..pair.progress().await };
    pair.put_as_run(PROGRESS_KEY, stopped.encode()).await;
    let (code, error) = try_run(standby, &format!("backup create {backups}-stopped")).await.unwrap_err();
    assert!(code == 6 && error.contains("only up to 2001-09-09T"), "{error}");
    let plan = run(node, &format!("restore {backups}-stopped --dry-run -o json")).await;
    assert!(plan.contains(r#""time":"2001-09-09T"#), "{plan}");
}
