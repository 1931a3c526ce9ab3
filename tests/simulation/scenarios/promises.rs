//! The shortest sequence that would break each basic promise. `tests/injected` shows that these tests can fail.

use std::time::Duration;

use futures::StreamExt;
use quorate::client::Kv;
use quorate::client::kv::{Outcome, ReadOptions, WriteOptions};
use quorate::client::watch::WatchOptions;
use quorate::types::request::{Condition, Operation, ReadKind};
use quorate::types::{KeyRange, NodeId, RequestId, Timestamp, Ttl, Value};
use quorate::wire::request::{Confirmation, Get};
use tokio::time::sleep;

use crate::contention::{SETTLED, leader_of, three_shards};
use crate::levels::simulated;
use crate::simulation::cluster::{Cluster, FOREVER};
use crate::simulation::fault::Crash;
use crate::time_limits::{NODES, PATIENCE, clients, let_lead, wait};

const LEADER: NodeId = NODES[0];
const FOLLOWER: NodeId = NODES[2];

#[test]
fn a_write_to_an_isolated_leader_is_not_lost() {
    simulated(async |cluster| {
        let kv = with_known_leader(cluster).await;
        isolate_leader(cluster);
        put(&kv, "a", "new").await;
        sleep(SETTLED).await;
        assert_eq!(get(&kv, "a").await, Some("new".into()), "an acknowledged write is lost");
    });
}

#[test]
fn a_replaced_leader_serves_no_read() {
    simulated(async |cluster| {
        let kv = with_known_leader(cluster).await;
        let replaced = leader_of(cluster, "a").1;
        isolate_leader(cluster);
        sleep(SETTLED).await;
        put(&kv, "a", "new").await;
        let read = replaced.get(Get { key: "a".into(), read: ReadKind::Linearizable }).await;
        assert!(read.is_err(), "a replaced leader has served a read: {read:?}");
    });
}

/// openraft sends a commit before it publishes it. So a follower may have served any entry that the leader has.
#[test]
fn a_read_position_without_a_round_includes_the_whole_log() {
    simulated(async |cluster| {
        let kv = with_known_leader(cluster).await;
        let [leader, follower] =
            [0, 1].map(|index| cluster.open()[index].1.registry.shard_of(b"a").unwrap().group().clone());
        let asking = Confirmation { replica: follower.replica(), term: follower.term().unwrap() };
        let at_rest = leader.read_position_at_once(asking).unwrap();
        isolate_leader(cluster);
        tokio::spawn(async move { put(&kv, "a", "new").await });
        wait(PATIENCE, || leader.view().last_index > at_rest.index).await;
        assert_ne!(leader.read_position_at_once(asking), Some(at_rest), "the position lacks an entry");
    });
}

#[test]
fn a_vote_survives_a_power_cut() {
    simulated(async |cluster| {
        sleep(SETTLED).await;
        let term = leader_of(cluster, "a").1.group().view().term;
        cluster.crash(&NODES, Crash::PowerCut { seed: 1, kept: 0 }, None, FOREVER);
        cluster.collect_ended();
        cluster.start(FOLLOWER);
        wait(PATIENCE, || !cluster.open().is_empty()).await;
        let replica = cluster.open()[0].1.registry.shard_of(b"a").unwrap();
        assert_eq!(replica.group().term(), Ok(term), "the vote is forgotten");
    });
}

#[test]
fn only_one_of_two_writes_with_the_same_condition_succeeds() {
    simulated(async |cluster| {
        let kv = with_known_leader(cluster).await;
        let version = put(&kv, "a", "free").await;
        for owner in ["first", "second"] {
            let unchanged = Condition::Version { key: "a".into(), version };
            let take = Operation::Put { key: "a".into(), value: owner.into() };
            kv.write(vec![unchanged], vec![take], WriteOptions::default()).await.unwrap();
        }
        assert_eq!(get(&kv, "a").await.unwrap(), "first", "a write has ignored its condition");
    });
}

#[test]
fn the_next_leader_does_not_apply_a_repeated_write() {
    simulated(async |cluster| {
        let kv = with_known_leader(cluster).await;
        let id = RequestId::new(cluster.clock(LEADER).wall_ms(), [1; 10]);
        let options = WriteOptions { id: Some(id), ..WriteOptions::default() };
        let add = || kv.write(Vec::new(), vec![Operation::Add { key: "b".into(), amount: 1 }], options);
        add().await.unwrap();
        isolate_leader(cluster);
        add().await.unwrap();
        assert_eq!(get(&kv, "b").await.unwrap(), "1", "a write was applied twice");
    });
}

#[test]
fn a_watch_resolves_no_timestamp_before_its_start() {
    simulated(async |cluster| {
        let kv = with_known_leader(cluster).await;
        sleep(SETTLED).await;
        let before = put(&kv, "z", "before the watch").await;
        let first = kv.watch(WatchOptions::of(KeyRange::ALL)).next().await.unwrap().unwrap();
        assert!(first.resolved >= Some(before), "a resumed watch would return an older change: {first:?}");
    });
}

#[test]
fn a_key_stays_for_its_whole_time_to_live() {
    simulated(async |cluster| {
        let (kv, ttl) = (with_known_leader(cluster).await, Ttl::from_seconds(10).unwrap());
        kv.put_with_ttl(Vec::new(), ("a".into(), "held".into()), ttl, WriteOptions::default()).await.unwrap();
        sleep(ttl.duration().mul_f64(0.99)).await;
        assert!(get(&kv, "a").await.is_some(), "the key has expired early");
        sleep(SETTLED).await;
        assert_eq!(get(&kv, "a").await, None);
    });
}

/// Its holder cannot renew it meanwhile.
#[test]
fn the_time_of_a_key_stops_while_the_syncs_of_all_followers_stall() {
    simulated(async |cluster| {
        let (kv, ttl) = (with_known_leader(cluster).await, Ttl::from_seconds(20).unwrap());
        kv.put_with_ttl(Vec::new(), ("a".into(), "held".into()), ttl, WriteOptions::default()).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        NODES[1..].iter().for_each(|node| cluster.slow_disk(*node, 1_000_000_000));
        let writer = kv.clone();
        tokio::spawn(async move { writer.put("b".into(), "waits".into(), WriteOptions::default()).await });
        sleep(2 * ttl.duration()).await;
        cluster.crash(&[FOLLOWER], Crash::Kill { kept: u64::MAX }, None, FOREVER);
        cluster.collect_ended();
        cluster.slow_disk(FOLLOWER, 0);
        cluster.start(FOLLOWER);
        put(&kv, "b", "committed").await;
        assert!(get(&kv, "a").await.is_some(), "the key has expired without a majority");
    });
}

#[test]
fn a_slow_voter_does_not_keep_the_log_of_its_leader() {
    const PAUSE: Duration = Duration::from_millis(50);
    simulated(async |cluster| {
        let kv = with_known_leader(cluster).await;
        let leader = leader_of(cluster, "a").1;
        cluster.slow_disk(FOLLOWER, 12_000);
        let write_for = async |seconds| {
            for _ in 0..Duration::from_secs(seconds).div_duration_f64(PAUSE) as u64 {
                put(&kv, "a", vec![1; 500]).await;
                sleep(PAUSE).await;
            }
        };
        write_for(20).await;
        let written = leader.group().view().last_index;
        write_for(40).await;
        let view = leader.group().view();
        assert!(view.purged_index >= written, "the log grows without a limit: {view:?}");
    });
}

/// Three shards. [`LEADER`] leads the one with the key `a`, which the client has just written.
async fn with_known_leader(cluster: &Cluster) -> Kv {
    let (kv, admin) = clients(cluster, &three_shards(cluster).await);
    let_lead(cluster, &admin, "a", LEADER).await;
    put(&kv, "a", "old").await;
    kv
}

/// Clients still reach it.
fn isolate_leader(cluster: &Cluster) {
    let links = NODES[1..].iter().flat_map(|other| [(LEADER, *other), (*other, LEADER)]);
    cluster.net.change(|state| state.cut.extend(links));
}

async fn put(kv: &Kv, key: &'static str, value: impl Into<Value>) -> Timestamp {
    let written = kv.put(key.into(), value.into(), WriteOptions::default()).await.unwrap();
    let Outcome::Done { version, .. } = written.outcome else { panic!("{written:?}") };
    version
}

async fn get(kv: &Kv, key: &'static str) -> Option<Value> {
    kv.get(key.into(), ReadOptions::default()).await.unwrap().found.map(|found| found.value)
}
