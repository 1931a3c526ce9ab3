//! The HTTP API and the client library behind nginx, with the blocks of the manual.

#![allow(clippy::unwrap_used)]

use std::cell::Cell;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;
use quorate::client::Kv;
use quorate::testkit::processes::{Options, Processes, free_ports};
use serde_json::Value as Json;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::support::connect::connect;
use crate::support::counters::Counters;
use crate::support::manual::{blocks, read};
use crate::support::{READY, Rig, api_address, client_through, skip, until};

/// Debian's folder for nginx is only in the `PATH` of root.
const PROGRAMS: [&str; 2] = ["nginx", "/usr/sbin/nginx"];
/// The name in the manual.
const HOST: &str = "kv.example.com";
/// Enough that some writes are in progress at the node that is killed.
const WRITERS: usize = 24;

/// Everything around the block: one process, whose files are all in its own folder.
const SETTINGS: &str = "daemon off; master_process off; pid pid; events {}
http {
access_log off; client_body_temp_path body; proxy_temp_path proxy;
fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
";

struct Nginx {
    address: String,
    _process: Child,
    dir: TempDir,
}

impl Nginx {
    async fn for_http(program: &str, nodes: &Processes) -> Nginx {
        let mut block = blocks(&read("docs/http.md"), "nginx")[0].to_owned();
        for node in 0..3 {
            block = replaced(&block, &format!("10.0.0.{}:7404", node + 1), &api_address(nodes, node));
        }
        Nginx::start(program, &block, "listen 8080").await
    }

    /// `body_max` is the value of `client_max_body_size`.
    async fn for_grpc(program: &str, nodes: &Processes, body_max: &str) -> Nginx {
        let (page, limit) = (read("docs/clients.md"), format!("client_max_body_size {body_max};"));
        let mut block = replaced(blocks(&page, "nginx")[0], "client_max_body_size 0;", &limit);
        for node in 0..3 {
            block = replaced(&block, &format!("127.0.0.1:74{node}0"), &nodes.client_address(node));
        }
        Nginx::start(program, &block, "listen 8400").await
    }

    async fn start(program: &str, block: &str, listen: &str) -> Nginx {
        let dir = tempfile::tempdir().unwrap();
        let address = format!("127.0.0.1:{}", free_ports(1).unwrap()[0]);
        let block = replaced(block, listen, &format!("listen {address}"));
        fs::write(dir.path().join("nginx.conf"), [SETTINGS, block.as_str(), "}"].concat()).unwrap();
        let mut command = Command::new(program);
        command.arg("-p").arg(dir.path()).args(["-e", "error.log", "-c", "nginx.conf"]);
        let mut process = command.stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        until("nginx listens", async || {
            assert_eq!(process.try_wait().unwrap(), None, "nginx has ended");
            TcpStream::connect(&address).await.is_ok()
        })
        .await;
        Nginx { address, _process: process, dir }
    }

    /// A client that sends all requests to the proxy, whatever addresses it learns.
    fn client(&self) -> Kv {
        Kv::new(client_through(&connect(std::slice::from_ref(&self.address))))
    }

    fn has_ended_stream(&self) -> bool {
        fs::read_to_string(self.dir.path().join("error.log")).unwrap().contains("intended to send too large")
    }
}

fn replaced(block: &str, documented: &str, real: &str) -> String {
    assert!(block.contains(documented), "the block of the manual has no {documented}");
    block.replace(documented, real)
}

fn with_api_and_host(options: Options) -> Processes {
    let mut processes = Processes::new(options).unwrap();
    for node in 0..processes.count() {
        let address = api_address(&processes, node);
        processes.set_arguments(node, &["--listen-api", &address, "--allowed-hosts", HOST]);
    }
    processes
}

/// Sends a line such as `PUT /v1/keys/a`. Each header ends with a line end. With HTTP/1.0, the answer has no chunks.
async fn open(address: &str, line: &str, headers: &str, body: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let request =
        format!("{line} HTTP/1.0\r\nHost: {HOST}\r\nContent-Length: {}\r\n{headers}\r\n{body}", body.len());
    socket.write_all(request.as_bytes()).await.unwrap();
    socket
}

/// Like [`open`]. Returns the status and the body of the answer.
async fn send(address: &str, line: &str, headers: &str, body: &str) -> (u16, String) {
    let mut answer = String::new();
    open(address, line, headers, body).await.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// The body of an answer that must be a success.
async fn succeed(address: &str, line: &str, body: &str) -> String {
    let (status, answer) = send(address, line, "", body).await;
    assert_eq!(status, 200, "{line}: {answer}");
    answer
}

async fn next_line(watch: &mut Lines<BufReader<TcpStream>>) -> String {
    let line = timeout(READY, watch.next_line()).await.expect("the watch is silent");
    line.unwrap().expect("the watch has ended")
}

async fn odd_keys_arrive_unchanged(proxy: &str) {
    for (target, key) in [
        ("/k//b", "k//b"),
        ("/k%2F%2Fc", "k//c"),
        ("/k/../d%20%3F%25+", "k/../d ?%+"),
        ("?key=k//e", "k//e"),
        ("?key=../../../f%00%2B%26", "../../../f\0+&"),
    ] {
        let written = succeed(proxy, &format!("PUT /v1/keys{target}"), target).await;
        assert_eq!(serde_json::from_str::<Json>(&written).unwrap()["key"], key);
        assert_eq!(succeed(proxy, &format!("GET /v1/keys{target}"), "").await, target);
        let deleted = succeed(proxy, &format!("DELETE /v1/keys{target}"), "").await;
        assert_eq!(serde_json::from_str::<Json>(&deleted).unwrap()["deleted"], 1);
    }
}

async fn a_quiet_watch_delivers_a_change_and_stays_alive(proxy: &str) {
    let socket = open(proxy, "GET /v1/watch?key=quiet&progress_ms=3600000", "", "").await;
    let mut watch = BufReader::new(socket).lines();
    assert_eq!(next_line(&mut watch).await, "HTTP/1.1 200 OK");
    while !next_line(&mut watch).await.is_empty() {}
    let mut resolved = next_line(&mut watch).await;
    succeed(proxy, "PUT /v1/keys/quiet", "hello").await;
    let mut values = Vec::new();
    // Only the line that keeps the watch alive repeats a timestamp.
    loop {
        let line = next_line(&mut watch).await;
        let object: Json = serde_json::from_str(&line).unwrap();
        match object["value"].as_str() {
            Some(value) => values.push(value.to_owned()),
            None if line == resolved && !values.is_empty() => break,
            None => resolved = line,
        }
    }
    assert_eq!(values, ["hello"]);
}

/// Creates keys until all writers together have stored `goal`. Returns the keys of answers that deny an effect.
async fn create_keys(proxy: &str, writer: usize, stored: &Cell<usize>, goal: &Cell<usize>) -> Vec<String> {
    let (mut denied, mut number) = (Vec::new(), 0);
    while stored.get() < goal.get() {
        number += 1;
        let key = format!("new/{writer}/{number}");
        let (status, answer) = send(proxy, &format!("PUT /v1/keys/{key}"), "If-None-Match: *\r\n", "v").await;
        if status == 200 {
            stored.set(stored.get() + 1);
            continue;
        }
        if answer.contains(r#""effect":"none""#) {
            denied.push(key);
        }
        sleep(Duration::from_millis(100)).await;
    }
    denied
}

async fn no_stored_write_is_denied_when_a_node_is_killed(proxy: &str, rig: &mut Rig) {
    // The leader continues, and applies the writes that the killed node has forwarded.
    let leader = rig.leader().await;
    let (stored, goal) = (Cell::new(0), Cell::new(usize::MAX));
    let writers = join_all((0..WRITERS).map(|writer| create_keys(proxy, writer, &stored, &goal)));
    let kill = async {
        until("keys are stored", async || stored.get() > WRITERS).await;
        rig.processes.kill((leader + 1) % 3).unwrap();
        goal.set(stored.get() + 4 * WRITERS);
    };
    let (denied, ()) = tokio::join!(timeout(READY * 2, writers), kill);
    let survivor = api_address(&rig.processes, leader);
    for key in denied.expect("writes fail although a majority runs").concat() {
        let (line, mut status) = (format!("GET /v1/keys/{key}"), 0);
        until("the key can be read", async || {
            status = send(&survivor, &line, "", "").await.0;
            status < 500
        })
        .await;
        assert_eq!(status, 404, "{key} is stored, although its answer denied that");
    }
}

async fn the_library_uses_its_stream(program: &str, rig: &Rig) {
    let nginx = Nginx::for_grpc(program, &rig.processes, "0").await;
    let counters = Counters::start(&nginx.client(), "unlimited/");
    rig.wait_stream_used().await;
    counters.wait_added().await;
    counters.stop().await;
    assert!(!nginx.has_ended_stream());
}

/// A proxy answers a ping only after the data before it, and waits for a reader that pauses.
async fn a_client_may_answer_pings_late(address: &str) {
    let socket = TcpStream::connect(address).await.unwrap();
    let (_sender, mut connection) = h2::client::handshake(socket).await.unwrap();
    let second = Duration::from_secs(1);
    assert!(timeout(second, &mut connection).await.is_err(), "the connection has ended");

    sleep(30 * second).await;
    assert!(timeout(second, &mut connection).await.is_err(), "the node has closed the connection");
}

async fn no_request_fails_when_nginx_ends_streams(program: &str, rig: &Rig) {
    // Enough for one request of each task, so that the stream ends while writes are in progress.
    let nginx = Nginx::for_grpc(program, &rig.processes, "16k").await;
    let counters = Counters::start(&nginx.client(), "limited/");
    until("nginx ends a stream", async || nginx.has_ended_stream()).await;
    counters.wait_added().await;
    counters.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nginx_with_the_blocks_of_the_manual_passes_streams_keys_watches_and_true_answers() {
    let is_installed = |program: &&str| std::process::Command::new(*program).arg("-v").output().is_ok();
    let Some(program) = PROGRAMS.into_iter().find(is_installed) else {
        return skip("the proxy", "nginx is not installed");
    };
    let mut rig = Rig::start_with(3, &[], with_api_and_host).await;
    the_library_uses_its_stream(program, &rig).await;
    no_request_fails_when_nginx_ends_streams(program, &rig).await;
    let nginx = Nginx::for_http(program, &rig.processes).await;
    odd_keys_arrive_unchanged(&nginx.address).await;
    let node = rig.processes.client_address(0);
    tokio::join!(
        a_quiet_watch_delivers_a_change_and_stays_alive(&nginx.address),
        a_client_may_answer_pings_late(&node)
    );
    no_stored_write_is_denied_when_a_node_is_killed(&nginx.address, &mut rig).await;
}
