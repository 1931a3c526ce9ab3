//! The etcd API of real nodes: answers like etcd, complete histories and leases after the death of the leader.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use quorate::testkit::etcd_model::EtcdModel;
use quorate::testkit::etcd_requests::{EtcdCall, EtcdRequests};
use quorate::testkit::processes::{Options, Processes};
use quorate::wire::proto::etcd::compare::TargetUnion;
use quorate::wire::proto::etcd::event::EventType;
use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::lease_client::LeaseClient;
use quorate::wire::proto::etcd::request_op::Request;
use quorate::wire::proto::etcd::response_op::Response;
use quorate::wire::proto::etcd::watch_client::WatchClient;
use quorate::wire::proto::etcd::watch_request::RequestUnion;
use quorate::wire::proto::etcd::{
    Compare, Event, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use quorate::wire::proto::etcd_election::LeaderRequest;
use quorate::wire::proto::etcd_election::election_client::ElectionClient;
use quorate::wire::request::{EtcdCommand, EtcdResponse};
use support::{READY, Rig};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// Random requests whose answers are compared.
const REQUESTS: usize = 3_000;
const WRITERS: usize = 6;
/// Consecutive events that must arrive without a delay.
const PROMPT_EVENTS: u32 = 20;

pub(crate) async fn start(nodes: usize) -> Rig {
    start_with(nodes, |options| Processes::new(options).unwrap()).await
}

/// Starts nodes that serve the etcd API, with processes created by `make`.
pub(crate) async fn start_with(nodes: usize, make: impl FnOnce(Options) -> Processes) -> Rig {
    let make = |options: Options| {
        let mut processes = make(options);
        for node in 0..nodes {
            let address = processes.etcd_address(node);
            processes.set_arguments(node, &["--listen-etcd", &address]);
        }
        processes
    };
    Rig::start_with(nodes, support::SMALL_LOG, make).await
}

pub(crate) async fn connect(address: &str) -> Channel {
    let until = Instant::now() + READY;
    loop {
        let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
        match endpoint.connect().await {
            Ok(channel) => return channel,
            Err(error) => assert!(Instant::now() < until, "{address}: {error}"),
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// The answer to a request, without the ids and terms of a server. An error is its text.
#[derive(Debug, PartialEq)]
enum Answer {
    Range(RangeResponse),
    Command(EtcdResponse),
    Refused(String),
}

fn plain(header: Option<ResponseHeader>) -> Option<ResponseHeader> {
    header.map(|header| ResponseHeader { revision: header.revision, ..Default::default() })
}

/// The headers of nested responses have revisions only, in etcd and here.
fn plain_txn(mut txn: TxnResponse) -> TxnResponse {
    txn.header = plain(txn.header);
    txn
}

async fn ask(kv: &mut KvClient<Channel>, call: EtcdCall) -> Answer {
    let answered: Result<Answer, Status> = async {
        Ok(Answer::Command(match call {
            EtcdCall::Range(range) => {
                let mut read = kv.range(range).await?.into_inner();
                read.header = plain(read.header);
                return Ok(Answer::Range(read));
            }
            EtcdCall::Command(EtcdCommand::Put(put)) => {
                let mut done = kv.put(put).await?.into_inner();
                done.header = plain(done.header);
                EtcdResponse::Put(done)
            }
            EtcdCall::Command(EtcdCommand::DeleteRange(delete)) => {
                let mut done = kv.delete_range(delete).await?.into_inner();
                done.header = plain(done.header);
                EtcdResponse::DeleteRange(done)
            }
            EtcdCall::Command(EtcdCommand::Txn(txn)) => {
                EtcdResponse::Txn(plain_txn(kv.txn(txn).await?.into_inner()))
            }
            EtcdCall::Command(EtcdCommand::Compact(compact)) => {
                let mut done = kv.compact(compact).await?.into_inner();
                done.header = plain(done.header);
                EtcdResponse::Compact(done)
            }
            other => unreachable!("not a random request: {other:?}"),
        }))
    }
    .await;
    answered.unwrap_or_else(|status| Answer::Refused(status.message().to_owned()))
}

fn model_answer(model: &mut EtcdModel, call: &EtcdCall) -> Answer {
    use quorate::etcd::check;
    let answer = match call {
        EtcdCall::Range(range) => check::range(range).and_then(|()| model.range(range)).map(Answer::Range),
        EtcdCall::Command(command) => {
            let checked = match command {
                EtcdCommand::Put(put) => check::put(put),
                EtcdCommand::DeleteRange(delete) => check::delete_range(delete),
                EtcdCommand::Txn(txn) => check::txn(txn),
                _unchecked => Ok(()),
            };
            checked.and_then(|()| model.answer(command)).map(Answer::Command)
        }
    };
    answer.unwrap_or_else(|refusal| Answer::Refused(refusal.to_string()))
}

/// With `QUORATE_ETCD`, the path of an etcd server, its answers are compared too.
#[tokio::test(flavor = "multi_thread")]
async fn random_requests_have_the_answers_of_the_model_and_of_etcd() {
    let rig = start(1).await;
    let mut quorate = KvClient::new(connect(&rig.processes.etcd_address(0)).await);
    let etcd = Etcd::start();
    let mut original = match &etcd {
        Some(etcd) => Some(KvClient::new(connect(&etcd.address).await)),
        None => None,
    };
    let (mut model, mut requests) = (EtcdModel::default(), EtcdRequests::new(3));
    for number in 0..REQUESTS {
        let call = requests.next_call();
        let expected = model_answer(&mut model, &call);
        if let Some(original) = &mut original {
            assert_eq!(ask(original, call.clone()).await, expected, "etcd: request {number}: {call:#?}");
        }
        assert_eq!(ask(&mut quorate, call.clone()).await, expected, "request {number}: {call:#?}");
        requests.revision = model.revision();
    }
    println!("{REQUESTS} equal answers, {} revisions", model.revision());
}

/// A server of etcd with its data in a temporary directory.
pub(crate) struct Etcd {
    pub(crate) address: String,
    child: Child,
    _data: tempfile::TempDir,
}

impl Etcd {
    pub(crate) fn start() -> Option<Etcd> {
        Etcd::start_with("http", &[])
    }

    /// With this scheme for clients, and further arguments.
    pub(crate) fn start_with(scheme: &str, arguments: &[String]) -> Option<Etcd> {
        let Ok(program) = std::env::var("QUORATE_ETCD") else {
            support::skip("the comparison with etcd", "QUORATE_ETCD names no program");
            return None;
        };
        let data = tempfile::tempdir().unwrap();
        let free = || std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let (clients, peers) = (free().to_string(), format!("http://{}", free()));
        let child = Command::new(program)
            .arg("--data-dir")
            .arg(data.path())
            .args(["--listen-client-urls", &format!("{scheme}://{clients}")])
            .args(["--advertise-client-urls", &format!("{scheme}://{clients}")])
            .args(arguments)
            .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
            .args(["--initial-cluster", &format!("default={peers}")])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Some(Etcd { address: clients, child, _data: data })
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A write that puts a key only if it does not exist, so that a repetition would be noticed.
fn create(key: &str) -> TxnRequest {
    let put = PutRequest { key: key.to_owned().into(), value: "1".into(), ..Default::default() };
    TxnRequest {
        compare: vec![Compare {
            key: key.to_owned().into(),
            target_union: Some(TargetUnion::Version(0)),
            ..Default::default()
        }],
        success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
        failure: Vec::new(),
    }
}

/// Creates keys at one node until it is told to stop. Returns the acknowledged ones.
pub(crate) async fn write(address: String, writer: usize, stop: Arc<AtomicBool>) -> Vec<(Bytes, i64)> {
    let mut acknowledged = Vec::new();
    let mut kv = KvClient::new(connect(&address).await);
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("w{writer}/{number:06}");
        match timeout(Duration::from_secs(10), kv.txn(create(&key))).await {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                assert!(response.succeeded, "{key} existed before its first put was answered");
                let Some(Response::ResponsePut(put)) = response.responses[0].response.clone() else {
                    panic!("{response:?}");
                };
                acknowledged.push((key.into(), put.header.unwrap().revision));
            }
            Ok(Err(_)) | Err(_) => sleep(Duration::from_millis(50)).await,
        }
    }
    acknowledged
}

/// Opens a watch on all keys at one node.
pub(crate) async fn open_watch(
    address: &str,
    start_revision: i64,
) -> Result<Streaming<WatchResponse>, Status> {
    let create = WatchCreateRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        start_revision,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut watch = WatchClient::new(connect(address).await);
    Ok(watch.watch(requests).await?.into_inner())
}

/// The revision of the last event.
pub(crate) fn newest(events: &[Event]) -> i64 {
    events.last().map_or(0, |event| event.kv.as_ref().unwrap().mod_revision)
}

/// All events from the first revision up to `last`, from one node.
async fn watch_all(address: &str, last: i64) -> Vec<Event> {
    let mut responses = open_watch(address, 1).await.unwrap();
    let mut events: Vec<Event> = Vec::new();
    while newest(&events) < last {
        let response = timeout(READY, responses.message()).await;
        let response = response.expect("the watch reports all revisions").unwrap().unwrap();
        assert!(!response.canceled, "{response:?}");
        events.extend(response.events);
    }
    events
}

/// The status and the body of a page that etcd serves beside gRPC.
fn page(address: &str, path: &str) -> String {
    let mut command = Command::new("curl");
    let output = command.args(["-s", "-w", " %{http_code}", &format!("http://{address}{path}")]).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_that_is_not_renewed_deletes_its_keys_after_its_time() {
    let _alone = support::machine::take_all_permits();
    let rig = start(1).await;
    let channel = connect(&rig.processes.etcd_address(0)).await;
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel));
    let id = leases.lease_grant(LeaseGrantRequest { ttl: 2, id: 0 }).await.unwrap().into_inner().id;
    let put = PutRequest { key: "leased".into(), lease: id, ..Default::default() };
    kv.put(put.clone()).await.unwrap();
    // Each renewal gives the lease its full time again.
    for _ in 0..3 {
        sleep(Duration::from_secs(1)).await;
        let renewal = stream::iter([LeaseKeepAliveRequest { id }]);
        let mut renewed = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 2);
    }
    let renewed = Instant::now();
    let events = watch_all(&rig.processes.etcd_address(0), 3).await;
    let lived = renewed.elapsed();
    assert_eq!(events[1].r#type(), EventType::Delete);
    assert!((Duration::from_secs(2)..Duration::from_secs(10)).contains(&lived), "{lived:?}");
    let refused = kv.put(put).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: requested lease not found");
}

/// Like etcd's client for Go, it sends a frame for each renewal, and all of them at once.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_renews_15_000_leases_at_once_at_each_node_with_little_memory() {
    const RENEWALS: usize = 15_000;
    const LEASES: i64 = 100;
    let limited = |options: Options| {
        let arguments = [options.arguments.clone(), vec!["--memory-bytes=1GiB".to_owned()]].concat();
        Processes::new(Options { arguments, ..options }).unwrap()
    };
    let rig = start_with(3, limited).await;
    let mut leases = LeaseClient::new(connect(&rig.processes.etcd_address(0)).await);
    for id in 1..=LEASES {
        let grant = LeaseGrantRequest { id, ttl: 600 + id };
        support::until("a lease is granted", async || leases.lease_grant(grant).await.is_ok()).await;
    }

    for node in 0..3 {
        let ids = || (1..=LEASES).cycle().take(RENEWALS);
        let address = rig.processes.etcd_address(node);
        let socket = tokio::net::TcpStream::connect(&address).await.unwrap();
        let (mut sender, connection) = h2::client::handshake(socket).await.unwrap();
        let request = http::Request::post(format!("http://{address}/etcdserverpb.Lease/LeaseKeepAlive"));
        let request = request.header("content-type", "application/grpc").body(()).unwrap();
        let (response, mut renewals) = sender.send_request(request, false).unwrap();
        for id in ids() {
            renewals.send_data(vec![0, 0, 0, 0, 2, 8, id as u8].into(), false).unwrap();
        }
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

        let mut body = response.await.unwrap().into_body();
        let mut unread = BytesMut::new();
        let mut answers = BTreeMap::<i64, usize>::new();
        for _ in 0..RENEWALS {
            while unread.len() < 5 || unread.len() < 5 + usize::from(unread[4]) {
                let part = body.data().await.expect("the stream continues").unwrap();
                body.flow_control().release_capacity(part.len()).unwrap();
                unread.extend_from_slice(&part);
            }
            let message = unread.split_to(5 + usize::from(unread[4]));
            let renewed = LeaseKeepAliveResponse::decode(&message[5..]).unwrap();
            assert_eq!(renewed.ttl, 600 + renewed.id);
            *answers.entry(renewed.id).or_default() += 1;
        }
        assert_eq!(answers.into_values().collect::<Vec<_>>(), [RENEWALS / LEASES as usize; LEASES as usize]);
    }
}

/// A keyspace gets a shard of its own after its creation. Watches that are open since then must not miss the signals of
/// the new shard: without them, each event would be a second late.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_hears_of_changes_at_once_after_the_keyspace_has_moved_to_another_shard() {
    let mut rig = start(1).await;
    let address = rig.processes.etcd_address(0);
    let mut kv = KvClient::new(connect(&address).await);
    let put = PutRequest { key: "watched".into(), ..Default::default() };
    let first = kv.put(put.clone()).await.unwrap().into_inner().header.unwrap();
    let mut watch = open_watch(&address, 0).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created);
    // Those of placement, of the keyspace, and of the keys before and behind it.
    while rig.ready(&[0]).await[0].groups.len() < 4 {
        sleep(Duration::from_millis(50)).await;
    }

    // A busy machine delays some events, but missing signals delay all of them.
    let deadline = Instant::now() + READY;
    let mut prompt_events = 0;
    while prompt_events < PROMPT_EVENTS {
        let began = Instant::now();
        assert!(began < deadline, "the events arrive late");
        let header = kv.put(put.clone()).await.unwrap().into_inner().header.unwrap();
        // The new shard has begun again at the first term. Patroni refuses a server whose term is lower than before.
        assert_eq!(header.raft_term, first.raft_term);
        assert_eq!(watch.message().await.unwrap().unwrap().events.len(), 1);
        prompt_events = if began.elapsed() < Duration::from_millis(500) { prompt_events + 1 } else { 0 };
    }
}

/// Clients of etcd continue at another node after this error only. An end without an error is final for them.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_ends_its_streams_at_once_with_an_error_that_clients_repeat() {
    let _alone = support::machine::take_all_permits();
    let mut rig = start(1).await;
    let address = rig.processes.etcd_address(0);
    let channel = connect(&address).await;
    let mut watch = open_watch(&address, 0).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created);
    let mut leases = LeaseClient::new(channel.clone());
    leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 7 }).await.unwrap();
    let renewals = stream::iter([LeaseKeepAliveRequest { id: 7 }]).chain(stream::pending());
    let mut renewed = leases.lease_keep_alive(renewals).await.unwrap().into_inner();
    assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 60);
    let election = LeaderRequest { name: "job".into() };
    let mut leaders = ElectionClient::new(channel.clone()).observe(election).await.unwrap().into_inner();
    let health = HealthCheckRequest::default();
    let mut health = HealthClient::new(channel).watch(health).await.unwrap().into_inner();
    assert_eq!(health.message().await.unwrap().unwrap().status(), ServingStatus::Serving);

    let began = Instant::now();
    let stopped = rig.processes.terminate(0, READY);
    let (stopped, watch, renewed, leaders) =
        tokio::join!(stopped, watch.message(), renewed.message(), leaders.message());
    assert!(stopped.unwrap().success());
    for end in [watch.map(drop), renewed.map(drop), leaders.map(drop)] {
        let status = end.unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: server stopped"));
    }
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn revisions_have_no_gaps_and_leases_hold_when_leaders_are_killed() {
    let mut rig = start(3).await;
    let addresses: Vec<String> = (0..3).map(|node| rig.processes.etcd_address(node)).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let writers = (0..WRITERS).map(|writer| write(addresses[writer % 3].clone(), writer, stop.clone()));
    let writing = tokio::spawn(join_all(writers.collect::<Vec<_>>()));
    let mut leases = LeaseClient::new(connect(&addresses[0]).await);
    let grant = LeaseGrantRequest { ttl: 20, id: 77 };
    leases.lease_grant(grant).await.unwrap();
    for _ in 0..2 {
        sleep(Duration::from_millis(1_500)).await;
        let leader = rig.leader().await;
        rig.processes.kill(leader).unwrap();
        sleep(Duration::from_millis(1_500)).await;
        rig.processes.start(leader).unwrap();
        rig.ready(&[0, 1, 2]).await;
        let mut leases = LeaseClient::new(connect(&addresses[0]).await);
        let renewal = stream::iter([LeaseKeepAliveRequest { id: 77 }]);
        let mut renewed = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 20, "the lease has ended early");
    }
    stop.store(true, Ordering::Relaxed);
    let acknowledged: Vec<(Bytes, i64)> = writing.await.unwrap().into_iter().flatten().collect();
    assert!(acknowledged.len() > 100, "{} writes", acknowledged.len());
    check_history(&addresses, &acknowledged).await;
    check_pages(&mut rig, &addresses[0]).await;
}

/// The pages are there for HTTP/1.1, and the health depends on a majority.
async fn check_pages(rig: &mut Rig, address: &str) {
    assert_eq!(page(address, "/health"), r#"{"health":"true","reason":""} 200"#);
    assert!(page(address, "/version").contains(r#""etcdserver":"3.5"#));
    assert_eq!((page(address, "/livez"), page(address, "/readyz")), ("ok\n 200".into(), "ok\n 200".into()));
    assert_eq!(page(address, "/"), "Not Found\n 404");
    let metrics = page(address, "/metrics");
    for line in [
        "quorate_requests_total{",
        "etcd_server_has_leader 1\n",
        "etcd_server_leader_changes_seen_total ",
        "etcd_mvcc_db_total_size_in_bytes ",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=",
        r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary"} "#,
    ] {
        assert!(metrics.contains(&format!("\n{line}")), "{line} is not in\n{metrics}");
    }
    let mut kv = KvClient::new(connect(address).await);
    kv.txn(create("counted")).await.unwrap();
    kv.range(RangeRequest { key: "counted".into(), ..Default::default() }).await.unwrap();
    let metrics = page(address, "/metrics");
    for kind in ["etcd_txn", "etcd_range"] {
        let name = format!(r#"quorate_requests_total{{kind="{kind}",outcome="done"}} "#);
        let count = metrics.lines().find_map(|line| line.strip_prefix(&name));
        assert!(count.is_some_and(|count| count != "0"), "{kind} is not counted in\n{metrics}");
    }
    rig.processes.kill(1).unwrap();
    rig.processes.kill(2).unwrap();
    let until = Instant::now() + READY;
    while page(address, "/health") != r#"{"health":"false","reason":"RAFT NO LEADER"} 503"# {
        assert!(Instant::now() < until, "{}", page(address, "/health"));
    }
    assert_eq!(page(address, "/health?serializable=true"), r#"{"health":"true","reason":""} 200"#);
    assert_eq!(page(address, "/livez"), "ok\n 200");
    assert!(page(address, "/readyz").ends_with("not ready\n 503"));
    assert!(page(address, "/metrics").contains("\netcd_server_has_leader 0\n"));
}

/// Every node reports each revision once and in order, with all acknowledged keys at their revisions.
async fn check_history(addresses: &[String], acknowledged: &[(Bytes, i64)]) {
    let all = RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        ..Default::default()
    };
    let mut kv = KvClient::new(connect(&addresses[0]).await);
    let read = kv.range(all).await.unwrap().into_inner();
    let stored: BTreeSet<(Bytes, i64)> =
        read.kvs.iter().map(|kv| (kv.key.clone(), kv.mod_revision)).collect();
    let lost: Vec<_> = acknowledged.iter().filter(|write| !stored.contains(write)).collect();
    assert!(lost.is_empty(), "lost: {lost:?}");
    let last = read.header.unwrap().revision;
    for address in addresses {
        let events = watch_all(address, last).await;
        let revisions: Vec<i64> =
            events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect();
        assert_eq!(revisions, (2..=last).collect::<Vec<_>>(), "{address}");
    }
    println!("{} acknowledged writes, {last} revisions without gaps", acknowledged.len());
}
