//! Tenants of the etcd API: the clients of each have a keyspace of their own, which they choose by the name of a host.

#![allow(clippy::unwrap_used)]

use std::process::Command;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use quorate::client::Kv;
use quorate::client::kv::ScanOptions;
use quorate::testkit::processes::{Options, Processes};
use quorate::types::Key;
use quorate::types::keyspace::Keyspace;
use quorate::wire::proto::etcd::cluster_client::ClusterClient;
use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::lease_client::LeaseClient;
use quorate::wire::proto::etcd::maintenance_client::MaintenanceClient;
use quorate::wire::proto::etcd::watch_client::WatchClient;
use quorate::wire::proto::etcd::watch_request::RequestUnion;
use quorate::wire::proto::etcd::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, Member, MemberListRequest, PutRequest,
    RangeRequest, StatusRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::support;
use crate::support::{READY, Rig};
use crate::tls::text;

const DOMAIN: &str = "etcd.test";
/// The clients of the keyspace `etcd` connect to another name.
const TENANTS: [&str; 3] = ["acme.etcd.test", "blue.etcd.test", "localhost"];

async fn start() -> Rig {
    let make = |options: Options| {
        let mut processes = Processes::new(options).unwrap();
        for node in 0..3 {
            let address = processes.etcd_address(node);
            processes.set_arguments(node, &["--listen-etcd", &address, "--etcd-domain", DOMAIN]);
        }
        processes
    };
    let rig = Rig::start_with(3, support::SMALL_LOG, make).await;
    for tenant in ["acme", "blue"] {
        quorate(&rig, &["keyspace", "create", tenant, "--etcd"]);
    }
    rig
}

#[track_caller]
fn quorate(rig: &Rig, words: &[&str]) -> String {
    let addresses: Vec<String> = (0..3).map(|node| rig.processes.client_address(node)).collect();
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let output = command.args(words).args(["--endpoints", &addresses.join(",")]).output().unwrap();
    assert!(output.status.success(), "{words:?}: {}", text(&output));
    text(&output)
}

/// A connection to a node by the name of a host.
fn connect(rig: &Rig, node: usize, host: &str) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", rig.processes.etcd_address(node))).unwrap();
    endpoint.origin(format!("http://{host}:2379").parse().unwrap()).connect_lazy()
}

fn all() -> (Key, Key) {
    (Key::from_static(b"\0"), Key::from_static(b"\0"))
}

fn put(key: &'static str, value: &str, lease: i64) -> PutRequest {
    PutRequest { key: key.into(), value: value.to_owned().into(), lease, ..Default::default() }
}

/// Puts a key. Repeats it while there is no leader. Returns its revision.
async fn put_until_done(channel: &Channel, put: PutRequest) -> i64 {
    let end = Instant::now() + READY;
    loop {
        match KvClient::new(channel.clone()).put(put.clone()).await {
            Ok(done) => return done.into_inner().header.unwrap().revision,
            Err(status) => assert!(Instant::now() < end, "{status}"),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

async fn values(channel: &Channel) -> Vec<(Key, Key)> {
    let (key, range_end) = all();
    let range = RangeRequest { key, range_end, ..Default::default() };
    let read = KvClient::new(channel.clone()).range(range).await.unwrap().into_inner();
    read.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect()
}

async fn watch(channel: &Channel) -> Streaming<WatchResponse> {
    let (key, range_end) = all();
    let create = WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([create]).chain(stream::pending());
    WatchClient::new(channel.clone()).watch(requests).await.unwrap().into_inner()
}

/// The values of the next events.
async fn watched(responses: &mut Streaming<WatchResponse>, count: usize) -> Vec<Key> {
    let mut values = Vec::new();
    while values.len() < count {
        let response = timeout(READY, responses.message()).await.unwrap().unwrap().unwrap();
        values.extend(response.events.into_iter().map(|event| event.kv.unwrap().value));
    }
    values
}

/// The body and the status of a page.
fn page(rig: &Rig, host: &str, path: &str) -> String {
    let mut command = Command::new("curl");
    command.args(["-s", "-w", " %{http_code}", "-H", &format!("host: {host}")]);
    text(&command.arg(format!("http://{}{path}", rig.processes.etcd_address(0))).output().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_with_equal_keys_see_only_their_own() {
    let mut rig = start().await;
    let channels: Vec<Channel> =
        TENANTS.iter().enumerate().map(|(node, host)| connect(&rig, node, host)).collect();
    for (channel, tenant) in channels.iter().zip(TENANTS) {
        let grant = LeaseGrantRequest { ttl: 600, id: 7 };
        LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap();
        assert_eq!(put_until_done(channel, put("a", tenant, 7)).await, 2, "{tenant}");
    }
    let mut watches = Vec::new();
    for (channel, tenant) in channels.iter().zip(TENANTS) {
        assert_eq!(values(channel).await, [("a".into(), tenant.into())]);
        watches.push(watch(channel).await);
    }
    let revoke = LeaseRevokeRequest { id: 7 };
    LeaseClient::new(channels[0].clone()).lease_revoke(revoke).await.unwrap();
    assert_eq!(values(&channels[0]).await, []);
    assert_eq!(values(&channels[1]).await.len(), 1, "the lease of another tenant has ended");
    for (index, tenant) in TENANTS.iter().enumerate() {
        let revoked = index == 0;
        let revision = put_until_done(&channels[index], put("b", tenant, 0)).await;
        assert_eq!(revision, if revoked { 4 } else { 3 }, "{tenant}");
        let put = Key::from(*tenant);
        let expected = if revoked { vec![put.clone(), Key::new(), put] } else { vec![put.clone(), put] };
        assert_eq!(watched(&mut watches[index], expected.len()).await, expected);
    }
    check_pages_and_members(&rig, &channels[0]).await;
    check_unknown(&rig).await;

    let leader = leader(&channels[0]).await;
    rig.processes.kill(leader).unwrap();
    for tenant in TENANTS {
        let channel = connect(&rig, (leader + 1) % 3, tenant);
        put_until_done(&channel, put("b", "after", 0)).await;
        let (_, value) = values(&channel).await.pop().unwrap();
        assert_eq!(value, "after", "{tenant}");
    }
    rig.processes.start(leader).unwrap();
    rig.ready(&[0, 1, 2]).await;
    check_deletion(&rig).await;
    check_node_without_domain(&mut rig).await;
}

/// Without the domain, a node must not take the clients of a tenant for those of the keyspace `etcd`.
async fn check_node_without_domain(rig: &mut Rig) {
    rig.processes.kill(0).unwrap();
    let address = rig.processes.etcd_address(0);
    rig.processes.set_arguments(0, &["--listen-etcd", &address]);
    rig.processes.start(0).unwrap();
    rig.ready(&[0]).await;
    let refused = page(rig, "acme.etcd.test", "/health");
    assert!(refused.contains("--etcd-domain") && refused.ends_with(" 503"), "{refused}");
    assert!(page(rig, "localhost", "/health").ends_with(" 200"));
}

async fn members(channel: &Channel) -> Vec<Member> {
    let listed = ClusterClient::new(channel.clone()).member_list(MemberListRequest::default()).await;
    listed.unwrap().into_inner().members
}

/// The node that leads the keyspace.
async fn leader(channel: &Channel) -> usize {
    let status = MaintenanceClient::new(channel.clone()).status(StatusRequest::default()).await.unwrap();
    let leader = status.into_inner().leader;
    let leader = members(channel).await.into_iter().find(|member| member.id == leader).unwrap();
    leader.name[1..].parse::<usize>().unwrap() - 1
}

async fn check_pages_and_members(rig: &Rig, channel: &Channel) {
    assert_eq!(page(rig, "acme.etcd.test", "/health"), r#"{"health":"true","reason":""} 200"#);
    let metrics = page(rig, "ACME.etcd.test:2379", "/metrics");
    assert!(metrics.contains("\netcd_debugging_mvcc_current_revision 4\n"), "{metrics}");
    assert!(page(rig, "localhost", "/metrics").contains("quorate_"));
    let mut urls: Vec<String> = (0..3)
        .map(|node| {
            let address = rig.processes.etcd_address(node);
            format!("http://acme.etcd.test:{}", address.rsplit_once(':').unwrap().1)
        })
        .collect();
    urls.sort();
    let end = Instant::now() + READY;
    loop {
        let listed = members(channel).await.into_iter();
        let mut found: Vec<String> = listed.flat_map(|member| member.client_ur_ls).collect();
        found.sort();
        if found == urls {
            return;
        }
        assert!(Instant::now() < end, "{found:?} is not {urls:?}");
        sleep(Duration::from_millis(100)).await;
    }
}

#[track_caller]
fn assert_unknown(answer: Result<impl Sized, Status>, tenant: &str) {
    let status = answer.err().unwrap();
    assert_eq!(status.code(), Code::NotFound, "{status}");
    assert!(status.message().contains(&format!("there is no keyspace {tenant}; nothing was changed")));
}

async fn check_unknown(rig: &Rig) {
    let unknown = connect(rig, 0, "ghost.etcd.test");
    assert_unknown(KvClient::new(unknown.clone()).put(put("a", "1", 0)).await, "ghost");
    let grant = LeaseGrantRequest { ttl: 600, id: 7 };
    assert_unknown(LeaseClient::new(unknown).lease_grant(grant).await, "ghost");
    assert!(page(rig, "ghost.etcd.test", "/health").ends_with(" 404"));
    let listed = quorate(rig, &["keyspace", "list", "--deleted"]);
    assert!(listed.contains("acme") && !listed.contains("ghost"), "{listed}");
}

/// A keyspace is deleted with everything that it has, and its watches end.
async fn check_deletion(rig: &Rig) {
    let channel = connect(rig, 0, "blue.etcd.test");
    let mut responses = watch(&channel).await;
    let (key, range_end) = all();
    let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
    KvClient::new(channel.clone()).delete_range(delete).await.unwrap();
    quorate(rig, &["keyspace", "delete", "blue"]);
    let ended = async {
        loop {
            match responses.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the watch has ended without a reason"),
                Err(status) => return status,
            }
        }
    };
    assert_eq!(timeout(READY, ended).await.unwrap().code(), Code::NotFound);
    assert_unknown(KvClient::new(channel).put(put("a", "1", 0)).await, "blue");
    let kv = Kv::new(rig.client(&[0, 1, 2]));
    let stored = Keyspace::for_etcd("blue".parse().unwrap()).range();
    let end = Instant::now() + READY;
    while kv.scan(ScanOptions::of(stored.clone())).any(async |page| !page.unwrap().items.is_empty()).await {
        assert!(Instant::now() < end, "stored keys of a deleted keyspace remain");
        sleep(Duration::from_millis(100)).await;
    }
}
