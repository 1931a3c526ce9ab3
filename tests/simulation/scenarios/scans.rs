//! Scans of several shards beside writers, wrong clocks and lost shards, in simulated time.

use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use quorate::client::kv::{ReadOptions, ScanOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::env::clock::Clock;
use quorate::types::keyspace::{Buckets, Keyspace, Layout};
use quorate::types::overview::Arrangement;
use quorate::types::request::{Operation, ReadKind};
use quorate::types::{Key, KeyRange, Timestamp};
use quorate::wire::request::{Call, KeyRequest, Page, Scan, ScanMoment};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::contention::{SETTLED, client, leader_of, slow_down, three_shards};
use crate::levels::simulated_with;
use crate::simulation::cluster::Cluster;
use crate::simulation::net::{CLIENTS, Slow};
use crate::time_limits::{NODES, clients, kill, let_lead};

/// With enough memory for answers, so that no read begins again for lack of it.
fn simulated(test: impl AsyncFnOnce(&mut Cluster)) {
    simulated_with(|plan| plan.sizes.has_tiny_lists = false, test);
}

fn all() -> ScanOptions {
    ScanOptions::of(KeyRange { start: "a".into(), end: None })
}

async fn only_page(kv: &Kv, scan: ScanOptions) -> Page {
    let mut pages: Vec<Page> = kv.scan(scan).try_collect().await.expect("a scan starves");
    assert_eq!(pages.len(), 1, "{pages:?}");
    pages.remove(0)
}

async fn put(kv: &Kv, key: impl Into<Key>, number: u64) {
    kv.put(key.into(), number.to_string().into(), WriteOptions::default()).await.unwrap();
}

fn number(page: &Page, key: &str) -> i64 {
    let item = page.items.iter().find(|item| item.key == key);
    item.map_or(0, |item| std::str::from_utf8(&item.versioned.value).unwrap().parse().unwrap())
}

fn last_timestamp(cluster: &Cluster, key: &'static str) -> Timestamp {
    leader_of(cluster, key).1.reader().last_timestamp()
}

fn last_index(cluster: &Cluster, key: &'static str) -> u64 {
    leader_of(cluster, key).1.reader().applied().position.unwrap().index
}

/// Lets the timestamps of one shard be 4 s ahead of all clocks. They then lose a tenth of the time that passes.
async fn move_ahead(cluster: &Cluster, kv: &Kv, key: &'static str) {
    for offset_ms in [4_000, 0] {
        NODES.into_iter().for_each(|node| cluster.clock(node).set_offset_ms(offset_ms));
        sleep(Duration::from_secs(2)).await;
        put(kv, key, 0).await;
    }
}

#[test]
fn a_page_never_shows_a_write_without_an_earlier_one_in_a_shard_that_is_ahead() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let new_client = || Kv::new(client(&NODES, cluster, &clock));
        let data = new_client();
        let pointer = new_client();
        let reader = new_client();
        move_ahead(cluster, &data, "a").await;

        let mut writers = JoinSet::new();
        writers.spawn(async move {
            for number in 1..=u64::MAX {
                put(&data, "a", number).await;
                put(&pointer, "z", number).await;
            }
        });
        // The replicas of the reader's node are slow to answer, so that both writes fit between two answers.
        let slow = [(NODES[2], Slow { delay_ms: 30, clients: false })];
        cluster.net.change(|links| links.slow = slow.into_iter().collect());
        let slow_reader = Kv::new(client(&NODES[2..], cluster, &clock));

        for round in 0..150 {
            let kv = if round % 3 == 0 { &reader } else { &slow_reader };
            let page = only_page(kv, ScanOptions { reverse: round % 2 == 0, ..all() }).await;
            let data = number(&page, "a");
            let pointer = number(&page, "z");
            assert!((0..=1).contains(&(data - pointer)), "a page shows {data} and {pointer} together");
        }
        assert!(writers.try_join_next().is_none(), "the writer has failed");
    });
}

#[test]
fn a_write_in_a_shard_that_is_ahead_is_below_later_writes_in_its_other_shards() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        move_ahead(cluster, &kv, "a").await;
        slow_down(cluster, 30);

        let puts = ["a", "z"].map(|key| Operation::Put { key: key.into(), value: "".into() });
        kv.write(Vec::new(), puts.into(), WriteOptions::default()).await.unwrap();
        let reached = last_timestamp(cluster, "z");

        let version = kv.get("a".into(), ReadOptions::default()).await.unwrap().found.unwrap().version;
        assert!(reached >= version, "the next write could get a lower version");
    });
}

/// Each writer appends a job and removes its oldest one, in one write to the shards of both prefixes.
fn keep_queue_busy(kv: &Kv, writers: &mut JoinSet<()>) {
    for writer in 0..4 {
        let kv = kv.clone();
        writers.spawn(async move {
            for job in 1_000..=u64::MAX {
                let key = |prefix: &str, job: u64| Key::from(format!("{prefix}/{job}/{writer}"));
                let step = |prefix: &str| {
                    [
                        Operation::Put { key: key(prefix, job), value: "".into() },
                        Operation::Delete { key: key(prefix, job - 1) },
                    ]
                };
                kv.write(Vec::new(), [step("a"), step("z")].concat(), WriteOptions::default()).await.unwrap();
            }
        });
    }
}

/// Creates a hash keyspace with eight buckets in each of two shards.
async fn hash_keyspace(cluster: &Cluster, kv: &Kv, admin: &Admin) -> Kv {
    let layout = Layout::Hash(Buckets::of(Some(16), Some(1)));
    let keyspace = Keyspace::new("hashed".parse().unwrap(), None, layout).unwrap();
    admin.arrange(Arrangement::CreateKeyspace(keyspace.clone()), None).await.unwrap();
    sleep(SETTLED).await;

    let shard = leader_of(cluster, "hashed/").1.reader().descriptor().id;
    admin.split_shard(shard, "hashed/\0\x08".into(), None).await.unwrap();
    sleep(SETTLED).await;
    kv.within(keyspace.name)
}

#[test]
fn concurrent_pages_end_beside_queues_that_change_all_the_time() {
    simulated(async |cluster| {
        let (ordered, admin) = clients(cluster, &three_shards(cluster).await);
        let hashed = hash_keyspace(cluster, &ordered, &admin).await;

        for (kv, delay_ms) in [(&ordered, 0), (&ordered, 60), (&hashed, 0)] {
            slow_down(cluster, delay_ms);
            let mut writers = JoinSet::new();
            keep_queue_busy(kv, &mut writers);

            let scans = [None, None, Some(6)].map(|limit| async move {
                for _ in 0..3 {
                    let page = only_page(kv, ScanOptions { limit, ..all() }).await;
                    let jobs = |prefix: u8| page.items.iter().filter(move |item| item.key[0] == prefix);
                    let job_names = |prefix: u8| {
                        let mut names: Vec<Key> = jobs(prefix).map(|item| item.key.slice(1..)).collect();
                        names.sort();
                        names
                    };
                    assert!(limit.is_some() || job_names(b'a') == job_names(b'z'), "a page tears a write");
                }
            });
            join_all(scans).await;
            assert!(writers.try_join_next().is_none(), "a writer has failed");
        }
    });
}

#[test]
fn a_page_names_a_timestamp_that_all_its_shards_have_reached_and_a_session_gets_the_highest() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        for (pause, behind_max) in
            [(SETTLED, 3 * SETTLED), (Duration::from_secs(65), Duration::from_secs(61))]
        {
            put(&kv, "m", 1).await;
            put(&kv, "z", 1).await;
            sleep(pause).await;
            put(&kv, "a", 1).await;

            let page = only_page(&kv, all()).await;
            let newest = last_timestamp(cluster, "a");
            assert!(page.as_of <= last_timestamp(cluster, "m").min(last_timestamp(cluster, "z")));
            assert_eq!(page.answered.as_of, newest);
            // A watch can begin there.
            assert!(Duration::from_millis(newest.wall_ms() - page.as_of.wall_ms()) <= behind_max);
        }
    });
}

#[test]
fn a_scan_that_skips_the_keys_of_etcd_clients_is_one_page() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        for key in ["\0\0job", "\0etcd/other/key", "a", "z"] {
            put(&kv, key, 1).await;
        }

        for (reverse, limit, expected) in [
            (false, None, vec!["\0\0job", "a", "z"]),
            (false, Some(2), vec!["\0\0job", "a"]),
            (true, Some(3), vec!["z", "a", "\0\0job"]),
        ] {
            let page = only_page(
                &kv.skipping_etcd(),
                ScanOptions { reverse, limit, ..ScanOptions::of(KeyRange::ALL) },
            )
            .await;
            assert_eq!(page.items.iter().map(|item| &item.key).collect::<Vec<_>>(), expected);
        }
    });
}

#[test]
fn a_read_waits_for_undecided_writes_as_long_as_one_after_the_other_is_decided() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        for (key, node) in ["a", "m", "z"].into_iter().zip(NODES) {
            let_lead(cluster, &admin, key, node).await;
        }

        // The shard of the first key decides a write. The other one has an intent until then.
        let mut writers = JoinSet::new();
        for (first, node, decision_ms) in [("m", NODES[1], 700), ("z", NODES[2], 1_400)] {
            cluster.slow_apply(node, decision_ms);
            let puts = [first.to_owned(), format!("a{first}")]
                .map(|key| Operation::Put { key: key.into(), value: "".into() });
            let kv = kv.clone();
            writers.spawn(async move { kv.write(Vec::new(), puts.into(), WriteOptions::default()).await });
            sleep(Duration::from_millis(50)).await;
        }

        // This is the question of a scan to its shards. A second attempt would also wait for newer writes.
        let began = Instant::now();
        let (_, replica) = leader_of(cluster, "a");
        replica.begin_watch(&KeyRange::of_prefix(b"a")).await.expect("the read has given up");
        assert!(began.elapsed() > Duration::from_secs(1), "{:?}", began.elapsed());
    });
}

#[test]
fn the_first_page_of_a_hash_keyspace_is_read_once() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        let hashed = hash_keyspace(cluster, &kv, &admin).await;
        join_all((0..100).map(|number| put(&hashed, format!("k{number}"), number))).await;
        sleep(SETTLED).await;

        let reads = || {
            let replicas =
                cluster.open().into_iter().map(|(_, node)| node.registry.shard_of(b"hashed/").unwrap());
            replicas.map(|replica| replica.load_counter().totals().operations).sum::<u64>()
        };
        let before = reads();
        let mut pages =
            hashed.scan(ScanOptions { page_keys: 80, ..ScanOptions::of(KeyRange::of_prefix(b"k")) });
        assert_eq!(pages.try_next().await.unwrap().unwrap().items.len(), 80);
        assert_eq!(reads() - before, 8, "one read for each bucket in the shard");

        put(&hashed, "k-later", 1).await;
        assert_eq!(pages.map_ok(|page| page.items).try_concat().await.unwrap().len(), 20);
    });
}

#[test]
fn a_first_page_adds_log_entries_only_to_the_shards_that_it_reads() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        put(&kv, "a", 1).await;
        put(&kv, "z", 1).await;
        join_all((0..20).map(|number| put(&kv, format!("m{number}"), number))).await;
        sleep(SETTLED).await;

        let [first, second, third] = ["a", "m", "z"].map(|key| last_index(cluster, key));
        kv.scan(ScanOptions { page_keys: 10, ..all() }).try_next().await.unwrap();
        assert_eq!(["a", "m", "z"].map(|key| last_index(cluster, key)), [first + 1, second + 1, third]);
    });
}

#[test]
fn a_scan_does_not_wait_at_a_node_whose_clock_is_ahead() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let (kv, admin) = clients(cluster, &clock);
        for key in ["a", "b"] {
            let_lead(cluster, &admin, key, NODES[1]).await;
            put(&kv, key, 1).await;
        }
        cluster.clock(NODES[0]).set_offset_ms(4_500);
        sleep(SETTLED).await;

        // A client of the library would go to the leader.
        let began = Instant::now();
        let page = first_key_at_first_node(cluster).await;
        assert!(page.rest_snapshot.is_some() && began.elapsed() < Duration::from_millis(200));
    });
}

async fn first_key_at_first_node(cluster: &Cluster) -> Page {
    let request = KeyRequest::scan(Scan {
        range: all().range,
        keys_max: 1,
        bytes_max: 1_024,
        reverse: false,
        keys_only: false,
        read: ReadKind::Linearizable,
        snapshot: None,
        moment: ScanMoment::One,
        skips_etcd: false,
    });
    let call = Call { request, deadline: 2 * SETTLED, forwarded: false, cluster: None };
    cluster.net.channel(CLIENTS).node(NODES[0]).ask(call).await.unwrap()
}

/// Gives each shard a key, and the second shard only a replica on the last node.
async fn with_fragile_shard(cluster: &Cluster, clock: &Clock) -> Kv {
    let (kv, admin) = clients(cluster, clock);
    for (key, node) in [("a", NODES[0]), ("m", NODES[2]), ("z", NODES[0])] {
        let_lead(cluster, &admin, key, node).await;
        put(&kv, key, 1).await;
    }

    let shard = leader_of(cluster, "m").1.reader().descriptor();
    for replica in shard.replicas.iter().filter(|replica| replica.node != NODES[2]) {
        admin.remove_replica(shard.id, replica.id, None).await.unwrap();
    }
    sleep(SETTLED).await;
    kv
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Outage {
    Lasts,
    Ends,
    /// The shard then has a version above the moment of the scan.
    EndsWithWrite,
}

#[test]
fn a_lost_shard_fails_a_scan_only_when_it_is_reached() {
    for outage in [Outage::Lasts, Outage::Ends, Outage::EndsWithWrite] {
        simulated(async |cluster| {
            let clock = three_shards(cluster).await;
            let kv = with_fragile_shard(cluster, &clock).await;
            kill(cluster, NODES[2]);
            sleep(2 * SETTLED).await;

            let began = Instant::now();
            assert!(kv.scan(ScanOptions { page_keys: 1, ..all() }).try_next().await.unwrap().is_some());
            assert!(began.elapsed() <= Duration::from_millis(1_200), "{:?}", began.elapsed());

            // This page ends early.
            let mut pages = kv.scan(all());
            assert_eq!(number(&pages.try_next().await.unwrap().unwrap(), "a"), 1);

            put(&kv, "z", 2).await;
            if outage != Outage::Lasts {
                cluster.start(NODES[2]);
                sleep(2 * SETTLED).await;
            }
            if outage == Outage::EndsWithWrite {
                put(&kv, "m", 2).await;
            }

            match pages.next().await.unwrap() {
                Ok(page) => {
                    assert_eq!((outage, number(&page, "m"), number(&page, "z")), (Outage::Ends, 1, 1))
                }
                Err(error) => {
                    assert!(
                        outage != Outage::Ends && error.to_string().contains("--per-shard"),
                        "{outage:?}: {error}"
                    );
                }
            }
        });
    }
}
