//! Three voters in one region, and read replicas in another.

use std::time::Duration;

use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::testkit::processes::Processes;
use quorate::testkit::relay::{Link, Relay, Rule};
use quorate::types::read::WatchShard;
use quorate::types::request::ReadKind;
use quorate::types::{KeyRange, NodeId};
use quorate::wire::request::{Get, GroupStatus, KeyRequest};
use tokio::time::sleep;

use super::DELAY;
use crate::support::manual::{READ_REPLICAS, Shell};
use crate::support::{self, READY, Rig, run, try_run, until};

const HOME: [usize; 3] = [0, 1, 2];

async fn start(far: &[usize], arguments: &[&str]) -> Rig {
    Rig::start_with(HOME.len() + far.len(), arguments, |options| {
        let mut nodes = Processes::behind(Relay::new(1), options).unwrap();
        nodes.relay().unwrap().set(&Link::between(&HOME, far), Rule::late(DELAY, Duration::ZERO));
        HOME.iter().for_each(|node| nodes.set_arguments(*node, &["--labels", "region=us"]));
        far.iter().for_each(|node| nodes.set_arguments(*node, &["--labels", "region=eu"]));
        nodes
    })
    .await
}

/// Waits until the shard has this many read replicas and placement has one, and all other replicas are at home.
async fn wait_placed(rig: &Rig, count: usize) {
    let admin = Admin::new(rig.client(&HOME));
    until("the read replicas are placed", async || {
        let Ok(cluster) = admin.cluster(READY).await else { return false };
        let far: Vec<&GroupStatus> =
            cluster.nodes.range(NodeId(4)..).flat_map(|(_, node)| &node.groups).collect();
        far.len() == count + 1 && far.iter().all(|it| it.replica.is_read_replica() && it.applied_index > 0)
    })
    .await;
}

async fn shard_on(rig: &Rig, node: usize) -> GroupStatus {
    let status = Admin::new(rig.client(&[node])).status_of(&rig.processes.client_address(node), READY).await;
    support::shard(&status.unwrap()).clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_far_region_reads_locally_never_votes_and_can_continue_alone() {
    const FAR: [usize; 3] = [3, 4, 5];
    let _alone = support::machine::take_all_permits();
    let mut rig = start(&FAR, &[]).await;
    let address = |node| rig.processes.client_address(node);
    let shell = Shell::new(vec![("n1:7400".to_owned(), address(0)), ("n4:7400".to_owned(), address(3))]);
    let run_example = |skipped| tokio::task::block_in_place(|| shell.run_blocks(READ_REPLICAS, skipped, 1));
    assert_eq!(run_example(0), [""; 0]);
    wait_placed(&rig, 2).await;
    assert_eq!(run_example(1), [""; 0]);

    let shard = Admin::new(rig.client(&HOME)).shards(READY).await.unwrap().remove(0).shard;
    let (with, without): (Vec<usize>, Vec<usize>) =
        FAR.iter().partition(|node| shard.replica_on(NodeId(**node as u64 + 1)).is_some());
    check_watch_at_nearest(&rig, without[0]).await;
    // This deletes the rule for a moment. Nodes learn of its return with their next report, long before the client returns.
    check_restore(&rig.processes.client_address(0)).await;
    check_client_returns(&mut rig, with[0]).await;

    // A node that has only read replicas does not count for the timeouts.
    rig.processes.kill(0).unwrap();
    rig.processes.start(0).unwrap();
    rig.ready(&HOME).await;
    let log = rig.processes.log(0);
    let chosen = log.lines().rfind(|line| line.contains("timeouts chosen")).unwrap();
    assert!(chosen.contains(r#""election_timeout_min_ms":300"#), "{chosen}");

    // The leader reaches both read replicas, which would be a majority of five.
    let (leader, near) = (rig.leader().await, rig.processes.client_address(with[0]));
    let followers: Vec<usize> = HOME.into_iter().filter(|node| *node != leader).collect();
    assert_eq!(run(&near, "get greeting --max-staleness 10m").await, "hello");
    wait_fresh(&rig, with[0]).await;
    rig.processes.kill_these(&followers).unwrap();
    for address in [&rig.processes.client_address(leader), &near] {
        try_run(address, "get greeting --timeout 2s").await.unwrap_err();
        try_run(address, "put other 1 --timeout 2s").await.unwrap_err();
    }
    rig.processes.kill(leader).unwrap();
    assert_eq!(run(&near, "get greeting --max-staleness 10m").await, "hello");
    check_recovery(&near).await;
}

/// Waits until the node's own replica answers a read with a bound. Just after an election, another replica may answer it.
async fn wait_fresh(rig: &Rig, node: usize) {
    let (sender, address) = (rig.client(&[node]), rig.processes.client_address(node));
    let own = shard_on(rig, node).await.replica;
    until("the read replica answers by itself", async || {
        let get = Get { key: "greeting".into(), read: ReadKind::MaxStaleness(Duration::from_secs(600)) };
        let answer = sender.ask(&address, KeyRequest::get(get), READY).await;
        answer.is_ok_and(|(_, answered)| answered.replica == own)
    })
    .await;
}

/// A node without a replica, and without a connection to the leader, still gets changes.
async fn check_watch_at_nearest(rig: &Rig, node: usize) {
    let (relay, links) = (rig.processes.relay().unwrap(), Link::between(&HOME, &[node]));
    let (sender, address) = (rig.client(&[node]), rig.processes.client_address(node));
    let sender = sender.with_attempt(READY).unwrap();
    let watch = async |after| {
        let wanted = WatchShard {
            range: KeyRange::ALL,
            part: KeyRange::ALL,
            after,
            wait: READY / 4,
            age_max: READY,
            bytes_max: WatchShard::BYTES_MAX,
        };
        sender.ask(&address, KeyRequest::watch_shard(wanted), READY).await.unwrap()
    };
    let after = Some(watch(None).await.up_to);
    relay.set(&links, Rule::STALLED);
    let put = async {
        // Longer than other forwarded reads wait.
        sleep(Duration::from_secs(1)).await;
        run(&rig.processes.client_address(0), "put watched 1").await
    };
    let (changes, _) = tokio::join!(watch(after), put);
    assert_eq!(changes.versions[0].key, "watched");
    relay.set(&links, Rule::late(DELAY, Duration::ZERO));
}

async fn check_client_returns(rig: &mut Rig, node: usize) {
    let kv = Kv::new(rig.client(&[node]));
    let options = ReadOptions { read: ReadKind::Follower, deadline: None };
    let answering = async || kv.get("greeting".into(), options).await.unwrap().answered.replica;
    // With its second request, the client learns the other nodes.
    let (given, _) = (answering().await, answering().await);
    rig.processes.kill(node).unwrap();
    assert_ne!(answering().await, given);
    rig.processes.start(node).unwrap();
    until("the client returns to its endpoint", async || answering().await == given).await;
}

/// A restore creates read replicas with their rule, and adds none to a rule that exists.
async fn check_restore(address: &str) {
    let place = tempfile::tempdir().unwrap();
    let restore = format!("restore {} --without-etcd --again", place.path().display());
    let has_read_replicas = async || run(address, "rule list").await.contains("2:region=eu");
    run(address, &format!("backup create {}", place.path().display())).await;
    run(address, "placement pause").await;
    run(address, "rule set  --require region=us").await;
    run(address, &restore).await;
    assert!(!has_read_replicas().await);
    run(address, "rule delete ").await;
    run(address, &restore).await;
    assert!(has_read_replicas().await);
    run(address, "placement resume").await;
}

async fn check_recovery(survivor: &str) {
    let plan = run(survivor, "recover --lost n1,n2,n3 -o json").await;
    let plan: serde_json::Value = serde_json::from_str(&plan).unwrap();
    let words = format!("recover --lost n1,n2,n3 --plan {}", plan["plan"].as_str().unwrap());
    let output = support::command(survivor, &words).output().await.unwrap();
    let warning = "rule for every key allows no voter on any surviving node";
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains(warning),
        "{output:?}"
    );
    assert_eq!(run(survivor, "get greeting --timeout 60s").await, "hello");
    run(survivor, "rule set  --timeout 60s").await;
    let admin = Admin::new(support::client_of(vec![survivor.to_owned()]));
    until("all survivors vote", async || {
        let Ok(cluster) = admin.cluster(READY).await else { return false };
        let groups = cluster.nodes.values().flat_map(|node| &node.groups);
        groups.filter(|it| ["leader", "follower"].contains(&it.role.as_str())).count() == 6
    })
    .await;
    run(survivor, "put greeting again").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_or_stopped_read_replica_cannot_hold_the_log() {
    const FAR: usize = 3;
    let mut rig = start(&[FAR], support::SMALL_LOG).await;
    run(&rig.endpoints(), "rule set  --require region=us --read-replicas 1:region=eu").await;
    wait_placed(&rig, 1).await;
    let (kv, leader) = (Kv::new(rig.client(&HOME)), rig.leader().await);
    let write = async |count, bytes| {
        for _ in 0..count {
            kv.put("large".into(), vec![7; bytes].into(), WriteOptions::default()).await.unwrap();
        }
    };
    let is_compacted = async |index| shard_on(&rig, leader).await.purged_index > index;

    rig.processes.pause(FAR).unwrap();
    let held = shard_on(&rig, leader).await.last_index;
    write(100, 100).await;
    until("the log is compacted behind a stopped read replica", async || is_compacted(held).await).await;
    rig.processes.resume(FAR).unwrap();
    until("it has caught up", async || shard_on(&rig, FAR).await.applied_index >= held + 100).await;

    let (relay, links) = (rig.processes.relay().unwrap(), Link::across(&HOME, &[FAR]));
    relay.set(&links, Rule { bytes_per_second: Some(20_000), ..Rule::default() });
    // Until then, the log after the last snapshot is kept in any case.
    sleep(Duration::from_secs(30)).await;
    write(100, 50_000).await;
    let streamed = shard_on(&rig, leader).await.last_index - 60;
    until("the log is compacted behind a slow stream", async || is_compacted(streamed).await).await;
    let in_snapshot = shard_on(&rig, leader).await.last_index;
    write(100, 900_000).await;
    until("the log is compacted behind a slow snapshot", async || is_compacted(in_snapshot).await).await;

    kv.put("latest".into(), "1".into(), WriteOptions::default()).await.unwrap();
    let get = KeyRequest::get(Get { key: "latest".into(), read: ReadKind::Linearizable });
    let sender = rig.client(&[FAR]).with_attempt(READY).unwrap();
    let (found, answered) = sender.ask(&rig.processes.client_address(FAR), get, READY).await.unwrap();
    assert!(found.is_some() && answered.leader, "a read replica that lags leaves the read to the leader");
    relay.heal();
    until("it has caught up again", async || shard_on(&rig, FAR).await.applied_index > in_snapshot + 100)
        .await;
}
