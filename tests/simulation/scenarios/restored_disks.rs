//! A node whose machine is put back to a snapshot, so that it lacks entries which it has acknowledged.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryStreamExt;
use quorate::client::kv::{ReadOptions, ScanOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::env::rng::Randomness;
use quorate::node::changes::merge::MergePlan;
use quorate::raft::Group;
use quorate::types::keyspace::{Keyspace, Layout};
use quorate::types::overview::Arrangement;
use quorate::types::recovery::RecoveryReport;
use quorate::types::request::ReadKind;
use quorate::types::{GroupId, KeyRange, NodeId, Timestamp, Value};
use quorate::wire::request::{AdminRequest, Call, Get};
use tokio::time::{Instant, sleep, timeout};

use crate::contention::{SETTLED, leader_of, three_shards};
use crate::levels::{simulated, simulated_with};
use crate::simulation::bank;
use crate::simulation::cluster::Cluster;
use crate::simulation::fault::Plan;
use crate::simulation::ledger::Ledger;
use crate::simulation::net::CLIENTS;
use crate::simulation::run::in_virtual_time;
use crate::time_limits::{FAILOVER_MAX, NODES, PATIENCE, clients, kill, target, wait};

const LEADER: NodeId = NODES[0];
/// It misses the writes that only the other two acknowledge.
const ABSENT: NodeId = NODES[1];
const RESTORED: NodeId = NODES[2];
const SEEDS: u64 = 12;

#[test]
fn no_write_is_lost_if_a_disk_is_put_back_while_the_leader_runs() {
    for seed in 1..=SEEDS {
        // Without a kept log, the node needs snapshots.
        let change = |plan: &mut Plan| plan.sizes.entries_kept = [0, 10_000][seed as usize % 2];
        let violations =
            in_virtual_time(seed, async { restore_under_load(&mut Cluster::started(change, |_| {})).await });
        assert!(violations.is_empty(), "seed {seed}: an acknowledged write is lost: {violations:?}");
    }
}

async fn restore_under_load(cluster: &mut Cluster) -> Vec<String> {
    let clock = three_shards(cluster).await;
    let (kv, admin) = clients(cluster, &clock);
    let shard = leader_of(cluster, "b").1.reader().descriptor().id;
    admin.split_shard(shard, bank::borders()[1].clone(), None).await.unwrap();
    sleep(SETTLED).await;
    lead_all(cluster, &admin).await;
    let ledger = Ledger::start(&target(cluster, &clock));

    sleep_up_to(2_000).await;
    let image = cluster.image(RESTORED);
    sleep_up_to(3_000).await;
    kill(cluster, ABSENT);
    sleep_up_to(5_000).await;
    kill(cluster, RESTORED);
    sleep_up_to(1_000).await;

    // The leader fails before it has sent the lost entries again.
    cluster.net.change(|links| links.narrow.extend([(RESTORED, 2_000)]));
    cluster.put_back(RESTORED, image);
    cluster.start(RESTORED);
    let count = groups(cluster, LEADER).len();
    wait(PATIENCE, || groups(cluster, RESTORED).iter().filter(|it| it.has_heard_leader()).count() == count)
        .await;
    sleep(Duration::from_millis(50)).await;
    sleep_up_to(500).await;
    kill(cluster, LEADER);
    cluster.net.change(|links| links.narrow.clear());
    cluster.start(ABSENT);
    sleep(SETTLED).await;

    // The node gets its entries back, and votes again.
    cluster.start(LEADER);
    sleep(SETTLED).await;
    wait(PATIENCE, || !groups(cluster, RESTORED).iter().any(Group::has_lost_entries)).await;
    let writes = ledger.stop().await;
    sleep(SETTLED).await;
    kill(cluster, LEADER);

    let pages: Vec<_> = kv.scan(ScanOptions::of(KeyRange::ALL)).try_collect().await.unwrap();
    let items = pages.into_iter().flat_map(|page| page.items);
    let found: BTreeMap<_, _> = items.map(|item| (item.key, item.versioned.version)).collect();
    writes.violations(&found, &RecoveryReport::default(), Timestamp::ZERO)
}

/// The leader has no majority, so it pauses its heartbeats. A split makes the followers lack a whole replica too.
#[test]
fn two_restored_followers_learn_of_their_loss_before_they_vote() {
    for seed in 1..=SEEDS {
        in_virtual_time(seed, async {
            let cluster = &mut Cluster::started(|_| {}, |_| {});
            cluster.introduce_nodes();
            restart(cluster, LEADER);
            let (kv, admin) = clients(cluster, &three_shards(cluster).await);
            lead_all(cluster, &admin).await;
            put(&kv, "old").await;

            let images = [ABSENT, RESTORED].map(|node| (node, cluster.image(node)));
            admin
                .split_shard(leader_of(cluster, "a").1.reader().descriptor().id, "c".into(), None)
                .await
                .unwrap();
            kv.put("d".into(), "new".into(), WriteOptions::default()).await.unwrap();
            put(&kv, "new").await;
            sleep(FAILOVER_MAX).await;
            for (node, image) in images {
                kill(cluster, node);
                cluster.put_back(node, image);
            }
            sleep(SETTLED * 4).await;
            sleep_up_to(5_000).await;

            // The leader answers the introductions, and is then silent for longer than an election takes.
            [ABSENT, RESTORED].into_iter().for_each(|node| cluster.start(node));
            wait(FAILOVER_MAX, || cluster.open().len() == NODES.len()).await;
            cluster.pause(LEADER, true);
            sleep(SETTLED).await;
            cluster.pause(LEADER, false);

            sleep(SETTLED).await;
            for key in ["a", "d"] {
                assert_eq!(
                    get(&kv, key).await.unwrap_or_default(),
                    "new",
                    "seed {seed}: an acknowledged write is lost"
                );
            }
        });
    }
}

#[test]
fn a_restored_voter_elects_the_restarted_leader_that_has_its_lost_entries() {
    simulated(async |cluster| {
        cluster.introduce_nodes();
        restart(cluster, LEADER);
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        lead_all(cluster, &admin).await;
        let image = cluster.image(RESTORED);
        kill(cluster, ABSENT);
        put(&kv, "new").await;

        kill(cluster, RESTORED);
        cluster.put_back(RESTORED, image);
        cluster.start(RESTORED);
        wait(PATIENCE, || cluster.opened(RESTORED).is_some()).await;
        kill(cluster, LEADER);
        sleep(SETTLED).await;
        assert!(groups(cluster, RESTORED).iter().any(Group::has_lost_entries));

        cluster.start(LEADER);
        sleep(SETTLED * 2).await;
        assert_eq!(get(&kv, "a").await.unwrap(), "new");
    });
}

/// No running node knows of the write, so the other two continue without it.
#[test]
fn a_replica_with_entries_that_the_group_has_lost_answers_no_read() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        lead_all(cluster, &admin).await;
        put(&kv, "old").await;
        let former = leader_of(cluster, "a").1;

        let image = cluster.image(RESTORED);
        kill(cluster, ABSENT);
        for _ in 0..5 {
            put(&kv, "lost").await;
        }
        kill(cluster, RESTORED);
        let links = [ABSENT, RESTORED].into_iter().flat_map(|other| [(LEADER, other), (other, LEADER)]);
        cluster.net.change(|state| state.cut.extend(links));
        cluster.put_back(RESTORED, image);
        cluster.start(RESTORED);
        cluster.start(ABSENT);
        sleep(SETTLED).await;

        cluster.net.change(|state| state.cut.clear());
        let end = Instant::now() + SETTLED;
        while Instant::now() < end {
            let read =
                timeout(FAILOVER_MAX, former.get(Get { key: "a".into(), read: ReadKind::Linearizable }))
                    .await;
            assert!(!matches!(read, Ok(Ok(_))), "a diverged replica has answered: {read:?}");
            kv.put("b".into(), "other".into(), WriteOptions::default()).await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }

        let is_rebuilt =
            |group: &Group| group.id() == former.group().id() && group.replica() != former.group().replica();
        wait(PATIENCE, || groups(cluster, LEADER).iter().any(is_rebuilt)).await;
    });
}

/// If the same leader uses the term of the lost entries again, only a comparison of the states shows the difference.
#[test]
fn a_replica_of_placement_with_changes_that_the_group_has_lost_is_rebuilt() {
    // The leaders of the term of the image, and of the next one with the lost entries. `RESTORED` leads afterwards.
    for (first, second) in [(LEADER, LEADER), (RESTORED, LEADER), (LEADER, RESTORED)] {
        // A snapshot would replace the state.
        let keep_log = |plan: &mut Plan| plan.sizes.entries_kept = 10_000;
        simulated_with(keep_log, async |cluster| {
            let (_, admin) = clients(cluster, &three_shards(cluster).await);
            let placement =
                |cluster: &Cluster| cluster.opened(LEADER)?.registry.group(GroupId::Placement).ok();
            admin.transfer_leader(GroupId::Placement, Some(first), None).await.unwrap();
            sleep(FAILOVER_MAX).await;
            let former = placement(cluster).unwrap().replica();

            kill(cluster, ABSENT);
            add_entries(&admin, 1).await;
            let image = cluster.image(RESTORED);
            admin.transfer_leader(GroupId::Placement, Some(second), None).await.unwrap();
            sleep(FAILOVER_MAX).await;
            add_entries(&admin, 12).await;
            // Until a checkpoint has the changes.
            sleep(SETTLED).await;
            [RESTORED, LEADER].into_iter().for_each(|node| kill(cluster, node));
            cluster.put_back(RESTORED, image);
            [ABSENT, RESTORED].into_iter().for_each(|node| cluster.start(node));
            sleep(SETTLED).await;
            admin.arrange(Arrangement::CreateKeyspace(later()), None).await.unwrap();
            add_entries(&admin, if first == second { 0 } else { 30 }).await;

            cluster.start(LEADER);
            wait(PATIENCE, || placement(cluster).is_some_and(|group| group.replica() != former)).await;
            sleep(SETTLED).await;
            admin.transfer_leader(GroupId::Placement, Some(LEADER), None).await.unwrap();
            wait(PATIENCE, || placement(cluster).is_some_and(|group| group.leading().is_ok())).await;
            assert!(admin.keyspaces(None).await.unwrap().iter().any(|known| known.keyspace == later()));

            let inspect = Call {
                request: AdminRequest::inspect(Default::default()),
                deadline: PATIENCE,
                forwarded: false,
                cluster: None,
            };
            let inspection = cluster.net.channel(CLIENTS).node(LEADER).ask(inspect).await.unwrap();
            assert_eq!(inspection.rebuilt_groups, [GroupId::Placement]);
        });
    }
}

fn later() -> Keyspace {
    Keyspace::new("later".parse().unwrap(), None, Layout::Ordered).unwrap()
}

/// Adds entries to the log of placement.
async fn add_entries(admin: &Admin, count: usize) {
    for _ in 0..count {
        admin.arrange(Arrangement::SetPaused(true), None).await.unwrap();
    }
}

/// The leader of the absorbed shard has ended, so it cannot send the lost entries again.
#[test]
fn a_replica_that_has_lost_the_end_of_an_absorbed_shard_is_rebuilt() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        lead_all(cluster, &admin).await;
        let image = cluster.image(RESTORED);
        kv.put("m".into(), "new".into(), WriteOptions::default()).await.unwrap();

        let [left, right] = ["a", "m"].map(|key| leader_of(cluster, key).1.reader().descriptor());
        let plan =
            MergePlan { left: left.id, left_epoch: left.epoch, right: right.id, right_epoch: right.epoch };
        cluster.opened(LEADER).unwrap().merges.merge(plan).await.unwrap();
        sleep(FAILOVER_MAX).await;

        kill(cluster, RESTORED);
        cluster.put_back(RESTORED, image);
        cluster.start(RESTORED);
        let merged = || {
            let replica = cluster.opened(RESTORED)?.registry.shard_of(b"m").ok()?;
            Some(replica).filter(|replica| replica.group().id() == left.id.group())
        };
        wait(PATIENCE, || merged().is_some()).await;

        let get = Get { key: "m".into(), read: ReadKind::Follower };
        let (found, _) = merged().unwrap().get(get).await.unwrap();
        assert_eq!(found.unwrap().value, "new");
    });
}

async fn lead_all(cluster: &Cluster, admin: &Admin) {
    for group in groups(cluster, LEADER).iter().filter(|group| group.leading().is_err()) {
        admin.transfer_leader(group.id(), Some(LEADER), None).await.unwrap();
    }
    sleep(FAILOVER_MAX).await;
}

fn groups(cluster: &Cluster, node: NodeId) -> Vec<Group> {
    cluster.opened(node).map(|opened| opened.registry.groups()).unwrap_or_default()
}

async fn sleep_up_to(limit_ms: u64) {
    sleep(Duration::from_millis(Randomness.below(limit_ms))).await;
}

async fn put(kv: &Kv, value: &'static str) {
    kv.put("a".into(), value.into(), WriteOptions::default()).await.unwrap();
}

async fn get(kv: &Kv, key: &'static str) -> Option<Value> {
    kv.get(key.into(), ReadOptions::default()).await.unwrap().found.map(|found| found.value)
}

fn restart(cluster: &mut Cluster, node: NodeId) {
    kill(cluster, node);
    cluster.start(node);
}
