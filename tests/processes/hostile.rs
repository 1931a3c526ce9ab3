//! Limits of a node against faulty or malicious clients.
//!
//! Whatever clients send to any port, the node keeps running, serves a correct client meanwhile, stays within
//! its limits for memory and file handles, and releases both afterwards.
//!
//! | input | limit |
//! |---|---|
//! | incomplete requests | `request_budget::BYTES_MAX` |
//! | scans whose client does not read | `SCANS_OPEN_MAX`, times two pages |
//! | idle connections | `--client-connections-max`, each with two handles |
//! | invalid protocol bytes, floods of frames | what one connection may allocate |
//! | unknown ids and names, invalid lengths | the checks of the request handlers |

#![allow(clippy::unwrap_used)]

use crate::support;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fs, io};

use bytes::{Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream, client};
use http::Request;
use prost::Message;
use quorate::env::open_files;
use quorate::server::ports::{SCANS_OPEN_MAX, request_budget};
use quorate::testkit::processes::{Namespace, Processes};
use quorate::wire::proto::v1;
use quorate::wire::proto::v1::kv_client::KvClient;
use quorate::wire::proto::v1::transport_client::TransportClient;
use quorate::wire::retry_hint::RetryHint;
use quorate::wire::status::hint_of;
use rustix::process::{Resource, getrlimit};
use support::Rig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tonic::Code;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

const MIB: usize = 1024 * 1024;
/// Memory that a node uses in addition to what the limits allow: buffers of sockets and of the allocator.
const SLACK: usize = 96 * MIB;
/// A correct request is answered within this time, also while the node is under load.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Resources are released within this time: the longest time limit of a listener, with some reserve.
const RELEASED_WITHIN: Duration = Duration::from_secs(45);

const PUT: &str = "/quorate.v1.Kv/Put";
const SCAN: &str = "/quorate.v1.Kv/Scan";

/// A single-node cluster, and a correct client that connected before the others.
struct TestNode {
    rig: Rig,
    correct_client: KvClient<Channel>,
    pid: u32,
    /// Ids that another node sends with its requests.
    headers: Headers,
    memory: usize,
    handles: usize,
}

type Headers = Vec<(&'static str, String)>;

impl TestNode {
    async fn start() -> TestNode {
        TestNode::start_with(&[]).await
    }

    async fn start_with(arguments: &[&str]) -> TestNode {
        open_files::raise_limit();
        // With more open files, the port for nodes would accept more than 1,024 connections.
        let files = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX).min(16_384);
        let namespace =
            Namespace { before: vec!["prlimit".into(), format!("--nofile={files}")], ..Namespace::default() };
        let mut rig =
            Rig::start_with(1, arguments, |options| Processes::at(vec![namespace], options).unwrap()).await;

        let address = format!("http://{}", rig.processes.client_address(0));
        let pid = rig.processes.pid(0).unwrap();
        let status = rig.ready(&[0]).await.remove(0);
        let headers = vec![
            ("quorate-cluster", status.cluster.to_string()),
            ("quorate-to", status.member.id.0.to_string()),
            ("quorate-incarnation", status.member.incarnation.to_string()),
            ("quorate-from", "1".to_owned()),
        ];
        let mut test_node = TestNode {
            correct_client: KvClient::connect(address).await.unwrap(),
            rig,
            pid,
            headers,
            memory: 0,
            handles: 0,
        };
        test_node.serves("at first").await;
        test_node.memory = test_node.resident();
        test_node.handles = test_node.open_handles();
        test_node
    }

    fn clients(&self) -> String {
        self.rig.processes.client_address(0)
    }

    fn nodes(&self) -> String {
        self.rig.processes.node_address(0)
    }

    /// Writes and reads with the correct client.
    async fn serves(&mut self, when: &str) {
        let (key, value) = (Bytes::from_static(b"honest"), Bytes::from(when.to_owned()));
        let put = v1::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        let put = timeout(ANSWER_WITHIN, self.correct_client.put(put)).await;
        put.unwrap_or_else(|_| panic!("no write {when}")).unwrap();
        let get = v1::GetRequest { key, ..Default::default() };
        let got = timeout(ANSWER_WITHIN, self.correct_client.get(get)).await;
        let got = got.unwrap_or_else(|_| panic!("no read {when}")).unwrap();
        assert_eq!(got.into_inner().found.unwrap().value, value, "{when}");
    }

    /// Returns whether a write was done. The only error accepted is one that allows a retry.
    async fn answers(&mut self, when: &str) -> bool {
        let put = v1::PutRequest { key: Bytes::from_static(b"honest"), ..Default::default() };
        let put = timeout(ANSWER_WITHIN, self.correct_client.put(put)).await;
        let put = put.unwrap_or_else(|_| panic!("no answer {when}"));
        let Err(refused) = put else {
            return true;
        };
        assert_eq!(refused.code(), Code::ResourceExhausted, "{when}: {refused}");
        false
    }

    fn status(&self, field: &str) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid));
        let status = status.expect("the node is dead");
        let line = status.lines().find(|line| line.starts_with(field)).unwrap();
        let kib = line.split_whitespace().nth(1).unwrap();
        kib.parse::<usize>().unwrap() * 1024
    }

    fn resident(&self) -> usize {
        self.status("VmRSS:")
    }

    fn open_handles(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.pid)).expect("the node is dead").count()
    }

    /// Asserts that the node's peak memory is at most `bound` above what it used before.
    fn held_at_most(&self, bound: usize, during: &str) {
        let peak = self.status("VmHWM:");
        let grown = peak.saturating_sub(self.memory);
        println!(
            "{during}: {} MiB before, {} MiB more at the most, bound {} MiB",
            self.memory / MIB,
            grown / MIB,
            (bound + SLACK) / MIB
        );
        assert!(grown <= bound + SLACK, "{during}: {grown} bytes more");
    }

    /// Checks after the load that all handles are released, no task has panicked and the node serves
    /// requests.
    async fn recovers(&mut self, after: &str) {
        let begun = Instant::now();
        while self.open_handles() > self.handles + 8 {
            let open = self.open_handles();
            assert!(begun.elapsed() < RELEASED_WITHIN, "{after}: {open} handles");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        // The requests of a connection end a moment after its socket is closed.
        while !self.answers(after).await {
            assert!(begun.elapsed() < RELEASED_WITHIN, "{after}: memory was not released");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        self.serves(after).await;
        let log = fs::read_to_string(self.rig.processes.data(0).with_extension("log")).unwrap();
        let panic = log.lines().find(|line| line.contains("panicked"));
        assert_eq!(panic, None, "{after}");
    }
}

/// A socket that can stop reading, like a client that does not take its data.
struct PausableSocket {
    socket: TcpStream,
    is_deaf: Arc<AtomicBool>,
}

impl AsyncRead for PausableSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_deaf.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for PausableSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

/// An HTTP/2 connection without gRPC. Its task ends with it.
struct RawConnection {
    send: SendRequest<Bytes>,
    pings: h2::PingPong,
    address: String,
    /// Sent with every request.
    headers: Headers,
    is_deaf: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for RawConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl RawConnection {
    async fn connect(address: &str) -> RawConnection {
        let is_deaf = Arc::new(AtomicBool::new(false));
        let socket =
            PausableSocket { socket: TcpStream::connect(address).await.unwrap(), is_deaf: is_deaf.clone() };
        let (send, mut connection) = client::Builder::new()
            .initial_window_size(1 << 30)
            .initial_connection_window_size(1 << 30)
            .handshake::<_, Bytes>(socket)
            .await
            .unwrap();
        let pings = connection.ping_pong().unwrap();
        let task = tokio::spawn(async move {
            let _ = connection.await;
        });
        RawConnection { send, pings, address: address.to_owned(), headers: Headers::new(), is_deaf, task }
    }

    /// Waits until the node has received everything sent so far: it answers a ping only after that.
    async fn wait_received(&mut self) {
        let pong = self.pings.ping(h2::Ping::opaque());
        timeout(ANSWER_WITHIN, pong).await.unwrap().unwrap();
    }

    /// Begins a request.
    async fn call(&mut self, path: &str) -> (ResponseFuture, SendStream<Bytes>) {
        let mut request = Request::post(format!("http://{}{path}", self.address))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(()).unwrap();
        self.send = self.send.clone().ready().await.unwrap();
        self.send.send_request(request, false).unwrap()
    }
}

/// A message in gRPC's framing.
fn framed(declared: usize, content: &[u8]) -> Bytes {
    let mut frame = BytesMut::from(&[0][..]);
    frame.extend_from_slice(&u32::try_from(declared).unwrap().to_be_bytes());
    frame.extend_from_slice(content);
    frame.freeze()
}

/// The status of a request, from its headers or trailers.
async fn status_of(response: ResponseFuture) -> Result<i32, String> {
    let response = timeout(ANSWER_WITHIN, response).await;
    let response = response.map_err(|_| "no answer".to_owned())?;
    let response = response.map_err(|error| error.to_string())?;
    let number = |headers: &http::HeaderMap| {
        let status = headers.get("grpc-status")?;
        status.to_str().ok()?.parse::<i32>().ok()
    };
    if let Some(status) = number(response.headers()) {
        return Ok(status);
    }
    let mut body: RecvStream = response.into_body();
    while let Some(data) = body.data().await {
        let data = data.map_err(|error| error.to_string())?;
        let _ = body.flow_control().release_capacity(data.len());
    }
    let trailers = body.trailers().await.map_err(|error| error.to_string())?;
    let status = trailers.as_ref().and_then(number);
    status.ok_or_else(|| "an answer without a status".to_owned())
}

fn put_message(value: usize) -> Vec<u8> {
    let put = v1::PutRequest {
        key: Bytes::from_static(b"half"),
        value: vec![7; value].into(),
        ..Default::default()
    };
    put.encode_to_vec()
}

/// Requests that never end: each declares its length and sends one MiB.
async fn send_incomplete_requests(
    (address, headers): (&str, &Headers),
    path: &str,
    declared: usize,
    content: &[u8],
) -> Vec<RawConnection> {
    let content = framed(declared, content);
    let mut connections = Vec::new();
    for _ in 0..4 {
        let mut raw = RawConnection::connect(address).await;
        raw.headers = headers.clone();
        for _ in 0..150 {
            let (response, mut body) = raw.call(path).await;
            // Send as fast as flow control allows. Rejected data is ignored.
            let _ = body.send_data(content.clone(), false);
            tokio::spawn(async move {
                let _keep = body;
                let _ = response.await;
                std::future::pending::<()>().await;
            });
        }
        connections.push(raw);
    }
    connections
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_requests_stay_within_the_memory_budget() {
    let _alone = support::machine::take_all_permits();
    let mut test_node = TestNode::start().await;
    let half = vec![7; MIB];
    let whole = put_message(MIB - 64);
    for (what, address, path, declared, content) in [
        ("half messages", test_node.clients(), PUT, 8 * MIB, &half),
        ("whole messages", test_node.clients(), PUT, whole.len(), &whole),
        ("half frames of a log", test_node.nodes(), "/quorate.v1.Transport/Append", 8 * MIB, &half),
    ] {
        let to = (&address[..], &test_node.headers.clone());
        let attackers = send_incomplete_requests(to, path, declared, content).await;
        test_node.answers(what).await;
        // There is no signal that the last bytes have arrived, so watch the memory for a while.
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_millis(50)).await;
            test_node.answers(what).await;
        }
        test_node.held_at_most(request_budget::BYTES_MAX, what);
        drop(attackers);
        test_node.recovers(what).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_above_the_memory_budget_are_rejected_and_may_be_retried() {
    let _alone = support::machine::take_all_permits();
    let mut test_node = TestNode::start().await;
    let mut raw = RawConnection::connect(&test_node.clients()).await;
    let mut open = Vec::new();
    let mut refused = Vec::new();
    let declared = 8 * MIB;
    let room_for = request_budget::BYTES_MAX / declared;
    for number in 0..room_for + 3 {
        let (response, mut body) = raw.call(PUT).await;
        body.send_data(framed(declared, b"x"), false).unwrap();
        if number < room_for {
            open.push((response, body));
            // Ensure that this request has reserved its memory before the next one begins.
            raw.wait_received().await;
        } else {
            refused.push(status_of(response).await);
        }
    }
    let exhausted = Ok(Code::ResourceExhausted as i32);
    assert_eq!(refused, [exhausted.clone(), exhausted.clone(), exhausted]);
    drop(open);
    drop(raw);
    test_node.recovers("a full memory budget").await;
    // A message above the maximum length is rejected for its length, not for lack of memory.
    let mut raw = RawConnection::connect(&test_node.clients()).await;
    for declared in [9 * MIB, u32::MAX as usize] {
        let (response, mut body) = raw.call(PUT).await;
        body.send_data(framed(declared, b"x"), false).unwrap();
        assert_eq!(status_of(response).await, Ok(Code::OutOfRange as i32));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_whose_client_does_not_read_use_limited_memory() {
    let _alone = support::machine::take_all_permits();
    let mut test_node = TestNode::start().await;
    for number in 0..32 {
        let put = v1::PutRequest {
            key: format!("big/{number:03}").into(),
            value: vec![7; MIB / 2].into(),
            ..Default::default()
        };
        test_node.correct_client.put(put).await.unwrap();
    }
    test_node.memory = test_node.resident();
    let scan = framed(0, &[]);
    let mut attackers = Vec::new();
    for _ in 0..2 {
        let mut raw = RawConnection::connect(&test_node.clients()).await;
        let mut answers = Vec::new();
        for _ in 0..500 {
            let (response, mut body) = raw.call(SCAN).await;
            body.send_data(scan.clone(), true).unwrap();
            answers.push(response);
        }
        raw.is_deaf.store(true, Ordering::Relaxed);
        attackers.push((raw, answers));
    }
    for _ in 0..40 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        test_node.serves("deaf readers").await;
    }
    // One encoded page, and what the HTTP/2 library buffers for a stream.
    test_node.held_at_most(SCANS_OPEN_MAX * (2 * MIB + MIB / 2), "deaf readers");
    drop(attackers);
    test_node.recovers("deaf readers").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_are_limited_and_closed() {
    let mut test_node = TestNode::start_with(&["--client-connections-max=1024"]).await;
    let mut silent = Vec::new();
    for (address, count) in [
        (test_node.clients(), 1_500),
        (test_node.nodes(), 1_500),
        (test_node.rig.processes.http_address(0), 200),
    ] {
        for number in 0..count {
            let mut socket = TcpStream::connect(&address).await.unwrap();
            if number % 2 == 1 {
                let _ = socket.write_all(b"PRI * HT").await;
            }
            silent.push(socket);
        }
    }
    test_node.serves("silent connections").await;
    let open = test_node.open_handles();
    // Some of the connections above the limit receive an error response.
    let bound = test_node.handles + 2 * (1_024 + 1_024 + 2 * 128) + 64 + 16;
    println!("silent connections: {open} handles, bound {bound}");
    assert!(open <= bound, "{open}");
    test_node.held_at_most(0, "silent connections");
    // The client side is still open: the node has closed the connections.
    test_node.recovers("silent connections").await;
    drop(silent);
}

/// Idle connections of clients and browsers reach the limit. A further client receives the reason for its
/// rejection, and health checks are still answered.
#[tokio::test(flavor = "multi_thread")]
async fn clients_above_the_limit_get_an_error_and_health_checks_succeed() {
    let test_node = TestNode::start_with(&["--client-connections-max=20"]).await;
    let (clients, http) = (test_node.clients(), test_node.rig.processes.http_address(0));
    let mut idle = Vec::new();
    for _ in 0..20 {
        let mut raw = RawConnection::connect(&clients).await;
        raw.wait_received().await;
        idle.push(raw);
    }
    let mut pages = Vec::new();
    for _ in 0..100 {
        pages.push(TcpStream::connect(&http).await.unwrap());
    }
    let address = format!("http://{clients}");
    let mut further = KvClient::connect(address.clone()).await.unwrap();
    let get = v1::GetRequest { key: Bytes::from_static(b"honest"), ..Default::default() };
    let refused = further.get(get.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    let limit = "limit of 20 client connections (--client-connections-max, ulimit -n)";
    assert!(refused.message().contains(limit), "{refused}");
    assert!(matches!(hint_of(&refused), Some(RetryHint::Elsewhere(_))), "{refused}");
    let channel = Channel::from_shared(address).unwrap().connect().await;
    let mut probe = HealthClient::new(channel.unwrap());
    let health = probe.check(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(health.into_inner().status, ServingStatus::Serving as i32);
    assert!(self::get(&http, "/readyz").await.ends_with("ok\n"));
    let metrics = self::get(&http, "/metrics").await;
    let counted = |port: &str| {
        let name = format!("quorate_connections_refused_total{{port=\"{port}\"}} ");
        let mut lines = metrics.lines();
        let count = lines.find_map(|line| line.strip_prefix(&name)).unwrap();
        count.parse::<u64>().unwrap()
    };
    assert!(counted("clients") >= 2 && counted("http") >= 36, "{metrics}");
    assert!(test_node.rig.processes.log(0).contains("connection limit reached"));
    drop(idle);
    let begun = Instant::now();
    while let Err(refused) = further.get(get.clone()).await {
        assert!(begun.elapsed() < RELEASED_WITHIN, "{refused}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_protocol_bytes_do_not_affect_other_clients() {
    let mut test_node = TestNode::start().await;
    let http = test_node.rig.processes.http_address(0);
    let preface: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let settings: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    let started = [preface, settings].concat();
    let noise: Vec<u8> = (0..256 * 1024u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    let ping = [&[0, 0, 8, 6, 0, 0, 0, 0, 0][..], &[1; 8]].concat();
    // Headers that continue without end, in frames of maximum length.
    let mut endless = vec![0, 0x40, 0, 1, 0, 0, 0, 0, 1];
    endless.resize(9 + 16_384, 0x40);
    let mut more = vec![0, 0x40, 0, 9, 0, 0, 0, 0, 1];
    more.resize(9 + 16_384, 0x40);
    let attacks: Vec<(&str, Vec<u8>)> = vec![
        ("noise", noise.clone()),
        ("zeros", vec![0; 256 * 1024]),
        ("TLS", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec()),
        ("HTTP/1", b"GET / HTTP/1.1\r\nHost: a\r\n\r\n".to_vec()),
        ("noise after the preface", [&started[..], &noise].concat()),
        ("a frame of 16 MiB", [&started[..], &[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1]].concat()),
        ("settings", [preface, &settings.repeat(50_000)].concat()),
        ("pings", [&started[..], &ping.repeat(50_000)].concat()),
        ("endless headers", [&started[..], &endless, &more.repeat(200)].concat()),
        ("a long line", [&b"GET /"[..], &b"a".repeat(4 * MIB)].concat()),
        (
            "huge headers",
            [&b"GET /livez HTTP/1.1\r\n"[..], &b"X-A: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaa\r\n".repeat(100_000)]
                .concat(),
        ),
        (
            "a body of any length",
            [&b"POST /livez HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999999\r\n\r\n"[..], &noise].concat(),
        ),
    ];
    for (what, bytes) in &attacks {
        for address in [test_node.clients(), test_node.nodes(), http.clone()] {
            for _ in 0..3 {
                send_bytes(&address, bytes).await;
            }
        }
        test_node.serves(what).await;
    }
    test_node.held_at_most(0, "no protocol");
    assert!(get(&http, "/livez").await.ends_with("ok\n"));
    test_node.recovers("no protocol").await;
}

/// Sends as much as the node accepts, and reads the beginning of its answer.
async fn send_bytes(address: &str, bytes: &[u8]) {
    let Ok(mut socket) = TcpStream::connect(address).await else {
        return;
    };
    let _ = timeout(Duration::from_secs(2), socket.write_all(bytes)).await;
    let mut answer = [0; 1024];
    let _ = timeout(Duration::from_millis(100), socket.read(&mut answer)).await;
}

async fn get(address: &str, path: &str) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_that_are_reset_at_once_are_released() {
    let mut test_node = TestNode::start().await;
    for _ in 0..20 {
        let mut raw = RawConnection::connect(&test_node.clients()).await;
        for _ in 0..500 {
            let request = Request::post(format!("http://{}{PUT}", raw.address)).body(());
            let Ok(ready) = raw.send.clone().ready().await else {
                break;
            };
            raw.send = ready;
            let Ok((_response, mut body)) = raw.send.send_request(request.unwrap(), false) else {
                break;
            };
            body.send_reset(h2::Reason::CANCEL);
        }
    }
    test_node.serves("resets").await;
    test_node.held_at_most(0, "resets");
    test_node.recovers("resets").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_empty_fields_are_rejected_before_allocation() {
    let mut test_node = TestNode::start().await;
    let mut raw = RawConnection::connect(&test_node.clients()).await;
    // Four million empty operations.
    let fields = [0x12, 0].repeat(4 * MIB - 64);
    let message = framed(fields.len(), &fields);
    let mut answers = Vec::new();
    for _ in 0..8 {
        let (response, mut body) = raw.call("/quorate.v1.Kv/Write").await;
        body.send_data(message.clone(), true).unwrap();
        answers.push(response);
    }
    for answer in answers {
        assert_eq!(status_of(answer).await, Ok(Code::InvalidArgument as i32));
    }
    test_node.held_at_most(8 * message.len(), "empty fields");
    drop(raw);
    test_node.recovers("empty fields").await;
}

async fn code<T>(call: impl Future<Output = Result<T, tonic::Status>>) -> Code {
    let ended = timeout(ANSWER_WITHIN, call).await.expect("it is answered");
    ended.err().map_or(Code::Ok, |status| status.code())
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_names_are_rejected_and_named_in_the_error() {
    let mut test_node = TestNode::start().await;
    let put = |change: fn(&mut v1::PutRequest)| {
        let mut put = v1::PutRequest { key: Bytes::from_static(b"k"), ..Default::default() };
        change(&mut put);
        put
    };
    let mut kv = test_node.correct_client.clone();
    for (request, expected) in [
        (put(|put| put.request_id = vec![0; 16].into()), Code::InvalidArgument),
        (put(|put| put.request_id = vec![0xff; 16].into()), Code::InvalidArgument),
        (put(|put| put.request_id = vec![7; 15].into()), Code::InvalidArgument),
        (put(|put| put.request_id = vec![7; 4_000_000].into()), Code::InvalidArgument),
        (put(|put| put.cluster_id = vec![9; 16].into()), Code::FailedPrecondition),
        (put(|put| put.cluster_id = vec![9; 3].into()), Code::InvalidArgument),
        (put(|put| put.key = Bytes::new()), Code::InvalidArgument),
        (put(|put| put.key = vec![7; 2_049].into()), Code::InvalidArgument),
        (put(|put| put.value = vec![7; MIB + 1].into()), Code::InvalidArgument),
    ] {
        assert_eq!(code(kv.put(request)).await, expected);
    }
    let node = format!("http://{}", test_node.nodes());
    let mut transport = TransportClient::connect(node).await.unwrap();
    // Requests between nodes must name the receiving node.
    for headers in [
        vec![],
        vec![("quorate-cluster", "0".repeat(32))],
        vec![("quorate-cluster", "z".repeat(32)), ("quorate-to", "1".to_owned())],
        vec![
            ("quorate-cluster", "f".repeat(32)),
            ("quorate-to", u64::MAX.to_string()),
            ("quorate-incarnation", "0".repeat(32)),
            ("quorate-from", "0".to_owned()),
        ],
        vec![("quorate-from", "9".repeat(4_000))],
    ] {
        let mut request =
            tonic::Request::new(v1::ReadPositionRequest { group: u64::MAX, confirmation: None });
        for (name, value) in headers {
            request.metadata_mut().insert(name, value.parse().unwrap());
        }
        let refused = code(transport.read_position(request)).await;
        let known = [Code::InvalidArgument, Code::FailedPrecondition];
        assert!(known.contains(&refused), "{refused:?}");
    }
    // Repeated requests to form a cluster or to join, without a valid token.
    for _ in 0..200 {
        let form = v1::FormRequest {
            token: "another".repeat(100),
            list: vec![1; 16].into(),
            confirmed: vec![2; 16].into(),
            ..Default::default()
        };
        code(transport.form(form)).await;
        code(transport.join(v1::JoinRequest::default())).await;
    }
    test_node.held_at_most(0, "names that do not exist");
    test_node.recovers("names that do not exist").await;
}
