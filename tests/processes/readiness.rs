//! When a node is ready, the next one may be stopped: after a restart, and after it has got an empty disk.

#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use quorate::client::Kv;
use quorate::types::request::ReadKind;
use quorate::types::{Key, KeyRange};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::support::{self, READY, Rig, run, try_run, until};

/// The response of a node's HTTP port; empty while the port is closed.
async fn page(rig: &Rig, node: usize, path: &str) -> String {
    let mut answer = String::new();
    if let Ok(mut socket) = TcpStream::connect(rig.processes.http_address(node)).await {
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        socket.read_to_string(&mut answer).await.unwrap();
    }
    answer
}

async fn is_ready(rig: &Rig, node: usize) -> bool {
    page(rig, node, "/readyz").await.starts_with("HTTP/1.1 200")
}

/// Waits until a node is not ready for this reason. It must not be ready before.
async fn wait_reason(rig: &Rig, node: usize, reason: &str) {
    until(reason, async || {
        let answer = page(rig, node, "/readyz").await;
        assert!(!answer.starts_with("HTTP/1.1 200"), "ready instead of: {reason}");
        answer.contains(reason)
    })
    .await;
}

/// Waits until one of the nodes exports this line.
async fn wait_metric(rig: &Rig, line: &str) {
    until(line, async || {
        let pages = join_all((0..3).map(|node| page(rig, node, "/metrics"))).await;
        pages.iter().any(|page| page.lines().any(|exported| exported == line))
    })
    .await;
}

/// Puts new keys until `stop`, and returns them. No put may fail.
async fn put_until(kv: &Kv, prefix: &str, stop: &AtomicBool) -> Vec<Key> {
    let mut keys = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let key = Key::from(format!("{prefix}/{:06}", keys.len()));
        kv.put(key.clone(), key.clone(), Default::default()).await.unwrap();
        keys.push(key);
        sleep(Duration::from_millis(20)).await;
    }
    keys
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_get_empty_disks_one_after_the_other_and_no_write_fails_or_is_lost() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    run(&rig.endpoints(), "shard split --at b --at c --at d").await;
    let (kv, stop) = (Kv::new(rig.client(&[0, 1, 2])), AtomicBool::new(false));
    let writers = join_all(["a", "b", "c", "d"].map(|prefix| put_until(&kv, prefix, &stop)));
    let replacements = async {
        for node in 0..3 {
            rig.processes.kill(node).unwrap();
            rig.processes.replace_disk(node).unwrap();
            rig.processes.start(node).unwrap();
            until("the new node is ready", async || is_ready(&rig, node).await).await;
        }
        stop.store(true, Ordering::Relaxed);
    };
    let (written, ()) = tokio::join!(writers, replacements);

    assert!(written.iter().all(|keys| keys.len() > 10), "a shard had too few writes");
    let stored = support::scan(&rig.nodes, KeyRange::ALL, ReadKind::Linearizable).await;
    assert!(stored.iter().all(|(key, found)| *key == found.value));
    assert_eq!(stored.into_keys().collect::<Vec<Key>>(), written.concat());
    for status in rig.ready(&[0, 1, 2]).await {
        assert_eq!(status.groups.len(), 5, "four shards and placement: {status:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_node_shows_in_metrics_and_its_replacement_says_what_it_waits_for() {
    let mut rig = Rig::start(&[]).await;
    let first = rig.processes.client_address(0);
    run(&first, "placement pause").await;
    rig.processes.kill(2).unwrap();
    wait_metric(&rig, "quorate_nodes_silent 1").await;
    wait_metric(&rig, "quorate_groups_lacking_replicas 2").await;

    rig.processes.replace_disk(2).unwrap();
    rig.processes.start(2).unwrap();
    wait_reason(&rig, 2, "waiting for the repair of placement, s1; placement is paused").await;
    run(&first, "placement resume").await;
    assert_eq!(rig.ready(&[2]).await[0].groups.len(), 2);
    until("the old member is removed", async || rig.ready(&[0]).await[0].members.len() == 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_missed_writes_and_a_split_is_ready_when_the_next_one_may_stop() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    let first = rig.processes.client_address(0);
    run(&first, "placement set snapshot_bytes_per_second 1MiB").await;
    rig.processes.terminate(2, READY).await.unwrap();
    run(&first, "shard split --at m").await;
    let kv = Kv::new(rig.client(&[0, 1]));
    for number in 0..200 {
        for (prefix, bytes) in [("a", 1), ("z", 20_000)] {
            let key = Key::from(format!("{prefix}/{number}"));
            kv.put(key, vec![7; bytes].into(), Default::default()).await.unwrap();
        }
    }
    let mut written = Vec::new();
    until("the logs are compacted", async || {
        let statuses = rig.ready(&[0, 1]).await;
        let shards = statuses.into_iter().flat_map(|status| status.groups).filter(|it| it.shard.is_some());
        written = shards.collect();
        written.iter().all(|shard| shard.purged_index > 100)
    })
    .await;

    rig.processes.start(2).unwrap();
    let returned = rig.ready(&[2]).await.remove(0);
    for shard in written {
        let mut groups = returned.groups.iter();
        let has_all = groups.any(|own| own.group == shard.group && own.applied_index >= shard.applied_index);
        assert!(has_all, "ready without {shard:?}: {returned:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_no_other_node_can_reach_is_not_ready() {
    let mut rig = Rig::start(&[]).await;
    rig.processes.terminate(2, READY).await.unwrap();
    rig.processes.make_unreachable(2).unwrap();
    rig.processes.start(2).unwrap();
    wait_reason(&rig, 2, "no leader can be reached").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_becomes_ready_beside_shards_without_a_majority_also_if_it_has_missed_its_removal() {
    let mut rig = Rig::start(&[]).await;
    let first = rig.processes.client_address(0);
    run(&first, "placement pause").await;
    run(&first, "shard split --at m --at t").await;
    // A node that has not applied the splits could not vote in the new shards.
    for node in 0..3 {
        until("the splits are applied", async || rig.ready(&[node]).await[0].groups.len() == 4).await;
    }
    let mut shards = rig.ready(&[0]).await.remove(0).groups.into_iter().filter_map(|group| group.shard);
    let middle = shards.find(|shard| shard.range.contains(b"m")).unwrap().id;
    run(&first, "shard remove-replica s1 --node n2").await;
    until("the replica is destroyed", async || rig.ready(&[1]).await[0].groups.len() == 3).await;
    rig.processes.kill(1).unwrap();
    run(&first, &format!("shard remove-replica {middle} --node n2")).await;
    // Placement may not have recorded the removals yet.
    for node in [0, 2] {
        rig.processes.kill(node).unwrap();
    }
    for node in [0, 1] {
        rig.processes.start(node).unwrap();
    }
    until("both nodes are ready", async || is_ready(&rig, 0).await && is_ready(&rig, 1).await).await;
    run(&first, "put z 1").await;
    for key in ["a", "m"] {
        try_run(&first, &format!("put {key} 1 --timeout 2s")).await.unwrap_err();
    }
    rig.processes.start(2).unwrap();
    until("the removed replicas end", async || rig.ready(&[1]).await[0].groups.len() == 2).await;
}
