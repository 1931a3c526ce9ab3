//! Times to live that meet splits, merges, undecided writes and overload.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Bounds, Kv, WatchOptions};
use quorate::node::changes::merge::MergePlan;
use quorate::types::request::Operation;
use quorate::types::transaction::{Attempt, Protect, Step};
use quorate::types::ttl::RESTARTED_MAX;
use quorate::types::{Key, KeyRange, RequestId, Ttl};
use tokio::time::{Instant, sleep, sleep_until};

use crate::contention::{leader_of, three_shards};
use crate::levels::{simulated, simulated_with};
use crate::simulation::cluster::Cluster;
use crate::time_limits::{NODES, clients, kill, let_lead};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn splits_and_a_merge_do_not_begin_a_time_to_live_again() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        let shard_of = |key| leader_of(cluster, key).1.reader().descriptor();
        let end = Instant::now() + 20 * SECOND;
        put(&kv, "z".into(), 20).await;

        for at in ["u", "v"] {
            sleep(5 * SECOND).await;
            admin.split_shard(shard_of("z").id, at.into(), None).await.unwrap();
        }
        sleep(5 * SECOND).await;
        let [left, right] = ["u", "z"].map(shard_of);
        let plan =
            MergePlan { left: left.id, left_epoch: left.epoch, right: right.id, right_epoch: right.epoch };
        cluster.opened(leader_of(cluster, "u").0).unwrap().merges.merge(plan).await.unwrap();

        sleep_until(end).await;
        assert!(exists(&kv, "z").await, "the key has expired early");
        sleep(3 * SECOND).await;
        assert!(!exists(&kv, "z").await, "the time has begun again");
    });
}

#[test]
fn transfers_and_a_failover_do_not_begin_a_time_to_live_again() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        let end = Instant::now() + 20 * SECOND;
        put(&kv, "z".into(), 20).await;

        for node in NODES.into_iter().cycle().take(5) {
            sleep(SECOND).await;
            let_lead(cluster, &admin, "z", node).await;
        }
        kill(cluster, leader_of(cluster, "z").0);

        sleep_until(end).await;
        assert!(exists(&kv, "z").await, "the key has expired early");
        sleep(3 * SECOND).await;
        assert!(!exists(&kv, "z").await, "the time has begun again");
    });
}

#[test]
fn a_follower_counts_no_time_without_a_majority() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        let_lead(cluster, &admin, "z", NODES[0]).await;
        put(&kv, "z".into(), 10).await;
        sleep(2 * SECOND).await;

        // The followers still hear the leader, but reach no node.
        let links = NODES[1..].iter().flat_map(|from| NODES.map(|to| (*from, to)));
        cluster.net.change(|state| state.cut.extend(links));
        sleep(60 * SECOND).await;
        kill(cluster, NODES[0]);
        cluster.net.change(|state| state.cut.clear());

        sleep(5 * SECOND).await;
        assert!(exists(&kv, "z").await, "the outage has counted");
        sleep(8 * SECOND).await;
        assert!(!exists(&kv, "z").await, "the key does not expire");
    });
}

#[test]
fn keys_in_a_protected_range_do_not_keep_others_from_expiring() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        join_all((0..1_000).map(|number| put(&kv, format!("a/{number}").into(), 3))).await;

        // The shard that decides the write does not answer.
        let shard = leader_of(cluster, "z").1.reader().descriptor().id;
        for node in NODES {
            cluster.opened(node).unwrap().registry.shard(shard).unwrap().group().stop().await;
        }
        let protect = Protect {
            attempt: Attempt { shard, term: 1, number: 1 },
            first_key: "z".into(),
            request: RequestId([1; 16]),
            range: KeyRange::of_prefix(b"a/"),
        };
        leader_of(cluster, "a").1.step(Step::Protect(protect)).await.unwrap();

        put(&kv, "b".into(), 5).await;
        sleep(7 * SECOND).await;
        assert!(exists(&kv, "a/1").await, "the range is not protected");
        assert!(!exists(&kv, "b").await, "the key waits for the protected ones");
    });
}

#[test]
fn keys_that_expire_together_share_a_write_and_a_replaced_one_stays() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let ttl = Ttl::from_seconds(3).unwrap();
        let cached =
            |number| Operation::PutWithTtl { key: format!("a/{number}").into(), value: "1".into(), ttl };
        kv.write(Vec::new(), (0..200).map(cached).collect(), WriteOptions::default()).await.unwrap();
        sleep(2 * SECOND).await;
        kv.put("a/7".into(), "permanent".into(), WriteOptions::default()).await.unwrap();

        let mut batches = kv.watch(WatchOptions::of(KeyRange::of_prefix(b"a/")));
        let mut versions = Vec::new();
        while versions.len() < 199 {
            versions
                .extend(batches.next().await.unwrap().unwrap().changes.iter().map(|change| change.version));
        }
        versions.dedup();
        assert_eq!(versions.len(), 1);
        assert!(exists(&kv, "a/7").await);
    });
}

/// A node applies a KiB in a millisecond, and a deletion has its long key twice. So the cache could add keys faster than they end.
#[test]
fn expiry_keeps_up_with_small_writes_and_large_renewals_pass() {
    let test = async |cluster: &mut Cluster| {
        let clock = three_shards(cluster).await;
        let (cache, _) = clients(cluster, &clock);
        let (kv, _) = clients(cluster, &clock);
        let end = Instant::now() + 32 * SECOND;
        let lease = ("b/lease".into(), vec![b'v'; 20_000].into());
        let ttl = Ttl::from_seconds(10).unwrap();
        kv.put_with_ttl(Vec::new(), lease, ttl, WriteOptions::default()).await.unwrap();

        let writing = join_all((0..48).map(|writer| fill_cache(&cache, writer, end)));
        let renewing = async {
            while Instant::now() < end {
                sleep(SECOND).await;
                assert!(kv.renew("b/lease".into(), None).await.unwrap(), "a renewal has waited for expiry");
            }
        };
        let expiring = async {
            sleep(18 * SECOND).await;
            put(&kv, "b/basket".into(), 1).await;
            sleep(12 * SECOND).await;
            assert!(!exists(&kv, "b/basket").await, "small writes have starved expiry");
        };
        tokio::join!(writing, renewing, expiring);
    };
    simulated_with(|plan| (plan.sizes.segment_bytes, plan.sizes.kib_apply_ms) = (4 << 20, 1), test);
}

/// Each write is just below the size of a large one, and must succeed.
async fn fill_cache(kv: &Kv, writer: usize, end: Instant) {
    let ttl = Ttl::from_seconds(1).unwrap();
    for round in (0_u32..).take_while(|_| Instant::now() < end) {
        let cached = |number: u32| {
            let key = format!("a/{writer}/{round}/{number:01000}").into();
            Operation::PutWithTtl { key, value: "1".into(), ttl }
        };
        kv.write(Vec::new(), (0..6).map(cached).collect(), WriteOptions::default()).await.unwrap();
    }
}

#[test]
fn a_counter_in_a_transaction_limits_the_orders_of_its_time() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let order = async || {
            let ordered = kv.transact(async |txn| {
                txn.add("a/orders", 1)?;
                txn.add_with_ttl("z/rate", 1, Ttl::from_seconds(10).unwrap(), Bounds::at_most(4))?;
                Ok(txn.add("z/rate", 1)?)
            });
            let ordered = ordered.await.map_err(|error| error.out_of_bounds().cloned());
            ordered.map(|done| done.numbers.into_values().collect::<Vec<i64>>())
        };

        assert_eq!(order().await, Ok(vec![1, 2]));
        sleep(6 * SECOND).await;
        assert_eq!(order().await, Ok(vec![2, 4]));
        assert_eq!(order().await, Err(Some("z/rate".into())));
        sleep(6 * SECOND).await;
        assert_eq!(order().await, Ok(vec![3, 2]));
    });
}

#[test]
fn a_former_owner_does_not_renew_the_lease_of_the_next_one() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        put(&kv, "a".into(), 10).await;
        put(&kv, "b".into(), 10).await;

        sleep(6 * SECOND).await;
        assert!(kv.renew_if("a".into(), "held".into(), None).await.unwrap());
        assert!(!kv.renew_if("b".into(), "former".into(), None).await.unwrap());
        sleep(6 * SECOND).await;
        assert_eq!([exists(&kv, "a").await, exists(&kv, "b").await], [true, false]);
    });
}

#[test]
fn a_copy_ends_with_its_original_unless_it_is_renewed_or_added_to() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let ttl = Ttl::from_seconds(60).unwrap().older_by(55 * SECOND);
        let keys = ["a/copy", "a/renewed", "z/added", "z/copy"];
        let copies = keys.map(|key| Operation::PutWithTtl { key: key.into(), value: "1".into(), ttl });
        kv.write(Vec::new(), copies.into(), WriteOptions::default()).await.unwrap();
        assert!(kv.renew("a/renewed".into(), None).await.unwrap());
        kv.add("z/added".into(), 1, WriteOptions::default()).await.unwrap();

        sleep(4 * SECOND).await;
        assert_eq!(join_all(keys.map(|key| exists(&kv, key))).await, [true; 4]);
        sleep(4 * SECOND).await;
        assert_eq!(join_all(keys.map(|key| exists(&kv, key))).await, [false, true, true, false]);
    });
}

#[test]
fn clocks_that_were_ahead_when_a_leader_began_end_no_key() {
    const YEAR_MS: i64 = 365 * 24 * 3_600_000;
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        let_lead(cluster, &admin, "z", NODES[0]).await;
        put(&kv, "z".into(), 30 * 24 * 3_600).await;

        NODES.iter().for_each(|node| cluster.clock(*node).set_offset_ms(YEAR_MS));
        sleep(30 * SECOND).await;
        let_lead(cluster, &admin, "z", NODES[1]).await;
        sleep(5 * SECOND).await;
        NODES.iter().for_each(|node| cluster.clock(*node).set_offset_ms(0));

        sleep(RESTARTED_MAX + 5 * SECOND).await;
        assert!(exists(&kv, "z").await, "a corrected clock has ended the key");
    });
}

async fn put(kv: &Kv, key: Key, ttl_s: u32) {
    let ttl = Ttl::from_seconds(ttl_s).unwrap();
    kv.put_with_ttl(Vec::new(), (key, "held".into()), ttl, WriteOptions::default()).await.unwrap();
}

async fn exists(kv: &Kv, key: &'static str) -> bool {
    kv.get(key.into(), ReadOptions::default()).await.unwrap().found.is_some()
}
