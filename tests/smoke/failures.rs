//! Clients write while nodes fail and shards change. Each test compares all responses with the data at its end.

use std::fs;

use quorate::testkit::processes::TOKEN;

use crate::run;
use crate::support::{self, Rig};

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_loses_no_write() {
    let mut rig = Rig::start(&[]).await;
    let writers = support::write(&rig.nodes, "kill/", 1);
    support::wait_acknowledged(&writers, 20, "before the kill").await;
    let leader = rig.leader().await;
    rig.processes.kill(leader).unwrap();
    support::wait_acknowledged(&writers, 20, "without the leader").await;
    rig.processes.start(leader).unwrap();
    rig.ready(&[0, 1, 2]).await;
    support::stop_and_verify(writers, &rig.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_loses_no_write() {
    let mut rig = Rig::start(&[]).await;
    let writers = support::write(&rig.nodes, "split/", 2);
    support::wait_acknowledged(&writers, 20, "before the split").await;
    run(&rig.endpoints(), "shard split --at split/r").await;
    support::wait_acknowledged(&writers, 20, "after the split").await;
    support::stop_and_verify(writers, &rig.nodes).await;
    let has_both = async || rig.ready(&[0, 1, 2]).await.iter().all(|status| status.groups.len() == 3);
    support::until("each node has placement and two shards", has_both).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moved_replica_has_all_writes() {
    let mut rig = Rig::start_nodes(1, &[]).await;
    let first = rig.endpoints();
    run(&first, "placement pause").await;
    let added = rig.add(TOKEN);
    rig.processes.start(added).unwrap();
    rig.ready(&[added]).await;
    let writers = support::write(&rig.nodes, "move/", 3);
    support::wait_acknowledged(&writers, 20, "before the move").await;
    run(&first, "shard add-replica s1 --node n2").await;
    run(&first, "shard remove-replica s1 --node n1").await;
    support::wait_acknowledged(&writers, 20, "after the move").await;
    let status = rig.ready(&[added]).await.remove(0);
    assert_eq!(support::shard(&status).shard.as_ref().unwrap().replicas.len(), 1, "{status:?}");
    support::stop_and_verify(writers, &rig.nodes).await;
}

/// Only the format number is old. `tests/upgrade` opens directories that an earlier release has written.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_accepts_the_oldest_format_number_and_raises_it() {
    let mut rig = Rig::start_nodes(1, support::SMALL_LOG).await;
    let writers = support::write(&rig.nodes, "old/", 4);
    support::wait_acknowledged(&writers, 50, "before the kill").await;
    let answers = writers.stop().await;
    rig.processes.kill(0).unwrap();
    let path = rig.processes.data(0).join("identity");
    let present = fs::read_to_string(&path).unwrap();
    fs::write(&path, with_format(&present, 3)).unwrap();
    rig.processes.start(0).unwrap();
    rig.ready(&[0]).await;
    answers.check(&rig.nodes).await.unwrap();
    assert_eq!(fs::read_to_string(&path).unwrap().lines().next(), present.lines().next());
}

/// An identity file with another format number.
fn with_format(identity: &str, format: u32) -> String {
    let (_, rest) = identity.strip_prefix("quorate identity format ").unwrap().split_once(' ').unwrap();
    let (rest, _) = rest.rsplit_once("crc32c ").unwrap();
    let text = format!("quorate identity format {format} {rest}");
    format!("{text}crc32c {:08x}\n", crc32c::crc32c(text.as_bytes()))
}
