//! A node together with a service manager, load balancer and log collector.
//!
//! Readiness reflects whether the node can serve reads, a stop can be announced in advance, requests for a shard without
//! a majority do not wait, other users cannot read the data, and a blocked log reader does not block the node.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::{READY, Rig};
use bytes::Bytes;
use quorate::testkit::processes::{TOKEN, free_ports};
use quorate::wire::proto::v1;
use quorate::wire::proto::v1::kv_client::KvClient;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// A lost majority is detected after 2 s. A debug build on a busy machine may take longer, but not the 40 s
/// after which idle connections are closed.
const UNREADY_WITHIN: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(50);

/// Readiness according to `/readyz`, gRPC health on both ports, and `quorate health`.
async fn readiness(rig: &Rig, node: usize) -> [bool; 4] {
    let (clients, http) = (rig.processes.client_address(node), rig.processes.http_address(node));
    let mut quorate = tokio::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    quorate.args(["--endpoints", &clients, "health"]);
    let quorate = quorate.output().await.unwrap();
    [
        readyz(&http).await.starts_with("HTTP/1.1 200"),
        is_serving(&clients).await,
        is_serving(&rig.processes.node_address(node)).await,
        quorate.status.success(),
    ]
}

async fn is_serving(address: &str) -> bool {
    let channel = Channel::from_shared(format!("http://{address}")).unwrap();
    let mut health = HealthClient::new(channel.connect().await.unwrap());
    let health = health.check(HealthCheckRequest::default()).await.unwrap();
    health.into_inner().status == ServingStatus::Serving as i32
}

/// Waits until all interfaces report this readiness.
async fn wait_readiness(rig: &Rig, node: usize, ready: bool, within: Duration) {
    let begun = Instant::now();
    loop {
        let text = readiness(rig, node).await;
        if text == [ready; 4] {
            break;
        }
        assert!(begun.elapsed() < within, "{text:?}, not {ready}");
        sleep(POLL).await;
    }
    println!("ready: {ready}, after {:?}", begun.elapsed());
}

async fn readyz(address: &str) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let request = b"GET /readyz HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    socket.write_all(request).await.unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).await.unwrap();
    answer
}

async fn put(address: &str, key: &str) -> Result<(), tonic::Status> {
    let kv = KvClient::connect(format!("http://{address}")).await;
    let put = v1::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::from_static(b"value"),
        ..Default::default()
    };
    let mut put = tonic::Request::new(put);
    put.set_timeout(READY);
    kv.unwrap().put(put).await.map(drop)
}

/// Files and directories that users other than the owner can access.
fn readable_by_others(path: &Path) -> Vec<String> {
    let metadata = match fs::symlink_metadata(path) {
        // The node runs, and renames or removes files.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Vec::new(),
        metadata => metadata.unwrap(),
    };
    let mode = metadata.permissions().mode();
    let mut found = Vec::new();
    if mode & 0o077 != 0 {
        found.push(format!("{} {mode:o}", path.display()));
    }
    if metadata.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        found.extend(entries.flat_map(|entry| readable_by_others(&entry.unwrap().path())));
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_ready_while_it_can_serve_reads_and_is_not_stopping() {
    let mut rig = Rig::start(&["--shutdown-delay=4s"]).await;
    let made = fs::read_dir(rig.processes.data(0)).unwrap();
    let open = made.flat_map(|entry| readable_by_others(&entry.unwrap().path()));
    assert_eq!(open.collect::<Vec<_>>(), Vec::<String>::new());

    // Two of three nodes are a majority.
    rig.processes.kill(0).unwrap();
    put(&rig.processes.client_address(2), "a").await.unwrap();
    assert_eq!(readiness(&rig, 2).await, [true; 4]);

    rig.processes.kill(1).unwrap();
    let lost = Instant::now();
    let address = rig.processes.client_address(2);
    let waiting = tokio::spawn(async move { put(&address, "sent before the loss was noticed").await });
    while readiness(&rig, 2).await != [false; 4] {
        assert!(lost.elapsed() < UNREADY_WITHIN, "{:?}", readiness(&rig, 2).await);
        sleep(POLL).await;
    }
    println!("not ready {:?} after the majority was lost", lost.elapsed());
    // Otherwise requests for one shard would take the permits of all others until their deadlines.
    waiting.await.unwrap().unwrap_err();
    let refused = put(&rig.processes.client_address(2), "sent after it").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "it had no effect: {refused}");
    assert!(lost.elapsed() < READY / 2, "requests waited for {:?}", lost.elapsed());

    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    wait_readiness(&rig, 2, true, READY).await;

    // The node still serves requests, so that a load balancer has time to react.
    let (clients, http) = (rig.processes.client_address(2), rig.processes.http_address(2));
    let announced = async {
        while readyz(&http).await.starts_with("HTTP/1.1 200") {
            sleep(POLL).await;
        }
        put(&clients, "b").await
    };
    let (stopped, served) = tokio::join!(rig.processes.terminate(2, READY), announced);
    served.unwrap();
    assert!(stopped.unwrap().success());
}

/// The node drops its route to the shard after a few failed attempts.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_also_refuses_requests_for_a_lost_shard() {
    let mut rig = Rig::start(&[]).await;
    let address = rig.processes.client_address(0);
    support::run(&address, "placement pause").await;
    let joined = rig.add(TOKEN);
    rig.processes.start(joined).unwrap();
    rig.ready(&[joined]).await;
    let address = rig.processes.client_address(joined);
    put(&address, "a").await.unwrap();
    rig.processes.kill_these(&[0, 1, 2]).unwrap();
    let refused = futures::future::join_all([(); 8].map(|()| put(&address, "b"))).await;
    assert!(refused.iter().all(Result::is_err));
    let refused = put(&address, "c").await.unwrap_err();
    assert!(refused.message().contains("no majority"), "{refused}");
    rig.processes.start_all().unwrap();
    support::until("the shard is found again", async || put(&address, "d").await.is_ok()).await;
}

#[test]
fn a_node_tells_its_service_manager_that_it_is_ready_and_ignores_sighup() {
    let _permit = support::machine::take_permit();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(READY)).unwrap();
    let mut node = Command::new(env!("CARGO_BIN_EXE_quorate"));
    node.args(["serve", "--stop-on-stdin-close", "--data-dir"])
        .arg(dir.path().join("n1"))
        .args(["--listen-client=127.0.0.1:0", "--listen-node=127.0.0.1:0", "--listen-http=127.0.0.1:0"])
        .env("NOTIFY_SOCKET", &path)
        .stdin(Stdio::piped());
    let mut node = node.spawn().unwrap();
    // `Child::wait` would close it.
    let _stdin = node.stdin.take();
    let mut message = [0; 64];
    let length = manager.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1");
    let pid = Pid::from_child(&node);
    kill_process(pid, Signal::HUP).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    assert_eq!(node.wait().unwrap().code(), Some(0));
}

/// A single node and its log.
struct LoggingNode {
    process: tokio::process::Child,
    log: tokio::io::Lines<tokio::io::BufReader<tokio::process::ChildStderr>>,
}

impl LoggingNode {
    fn start(data: &Path, http: &str, arguments: &[&str]) -> LoggingNode {
        let mut node = tokio::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
        node.args(["serve", "--insecure", "--log-format=json", "--listen-http", http, "--data-dir"])
            .arg(data)
            .args(["--listen-client=127.0.0.1:0", "--listen-node=127.0.0.1:0"])
            .args(arguments);
        let mut process = node.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let log = tokio::io::BufReader::new(process.stderr.take().unwrap()).lines();
        LoggingNode { process, log }
    }

    /// The next line of the log that has this text.
    async fn line_with(&mut self, text: &str) -> String {
        loop {
            let line = timeout(READY, self.log.next_line()).await.expect("the node logs nothing");
            let line = line.unwrap().unwrap_or_else(|| panic!("the node has ended without {text:?}"));
            if line.contains(text) {
                return line;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_waits_for_a_missing_address_and_on_request_for_a_used_port() {
    let _permit = support::machine::take_permit();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("n1");

    // This address is reserved for documentation.
    let mut node = LoggingNode::start(&data, "203.0.113.1:7402", &[]);
    assert!(node.line_with("waiting for the address").await.contains("203.0.113.1:7402"));
    let pid = Pid::from_raw(node.process.id().unwrap().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    assert_eq!(node.process.wait().await.unwrap().code(), Some(0));

    let address = format!("127.0.0.1:{}", free_ports(1).unwrap()[0]);
    let other_program = std::net::TcpListener::bind(&address).unwrap();
    let mut node = LoggingNode::start(&data, &address, &[]);
    node.line_with("choose another address with --listen-http").await;
    assert_eq!(node.process.wait().await.unwrap().code(), Some(3));

    let mut node = LoggingNode::start(&data, &address, &["--wait-for-addresses"]);
    node.line_with("waiting for the address").await;
    drop(other_program);
    node.line_with("node started").await;
    support::until("the node is ready", async || readyz(&address).await.starts_with("HTTP/1.1 200")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_log_output_is_blocked_serves_and_stops() {
    let _permit = support::machine::take_permit();
    let dir = tempfile::tempdir().unwrap();
    let mut node = Command::new(env!("CARGO_BIN_EXE_quorate"));
    node.args(["serve", "--log=debug", "--log-format=json", "--data-dir"])
        .arg(dir.path().join("n1"))
        .args(["--listen-client=127.0.0.1:0", "--listen-node=127.0.0.1:0"])
        .arg("--listen-http=127.0.0.1:0")
        .stderr(Stdio::piped());
    let mut node = node.spawn().unwrap();
    let mut log = BufReader::new(node.stderr.take().unwrap());
    let client = loop {
        let mut line = String::new();
        assert!(log.read_line(&mut line).unwrap() > 0, "the node has ended");
        let line: serde_json::Value = serde_json::from_str(&line).unwrap();
        if line["message"] == "running" {
            break line["client"].as_str().unwrap().to_owned();
        }
    };
    for number in 0..1_000 {
        put(&client, &format!("k{number}")).await.unwrap();
    }
    let pid = Pid::from_child(&node);
    kill_process(pid, Signal::TERM).unwrap();
    let begun = Instant::now();
    let ended = loop {
        match node.try_wait().unwrap() {
            Some(ended) => break ended,
            None if begun.elapsed() > READY => {
                node.kill().unwrap();
                panic!("it does not stop");
            }
            None => sleep(POLL).await,
        }
    };
    assert!(ended.success(), "{ended}");
    let mut unread = Vec::new();
    log.read_to_end(&mut unread).unwrap();
    // A full pipe has 16 pages of 4 KiB. A line that does not fit on the rest of a page begins the next one.
    assert!(unread.len() >= 48 * 1024, "the pipe was not full: {}", unread.len());
}
