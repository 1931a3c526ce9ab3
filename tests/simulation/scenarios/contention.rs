//! Writes and reads of several shards that meet each other, a wrong clock or a lost majority, in simulated time.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use quorate::backup::copier::{Copier, Node};
use quorate::backup::dividing::DivisionSizes;
use quorate::backup::store::Store;
use quorate::client::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions};
use quorate::client::transaction::TransactionError;
use quorate::client::{Admin, Kv, RequestIds, Sender, Snapshots, sender};
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::env::throttle::SnapshotThrottle;
use quorate::error::Error;
use quorate::node::replicas::replica::Replica;
use quorate::types::overview::Arrangement;
use quorate::types::request::{Condition, Mutation, Operation, ReadKind, Requirement};
use quorate::types::transaction::{Attempt, Commit, Elsewhere, Part, Prepare, Step, StepOutcome};
use quorate::types::{Key, KeyRange, NodeId, RequestId, ShardId, Timestamp};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::levels::simulated;
use crate::simulation::cluster::{Cluster, EPOCH_MS};
use crate::simulation::fault::Crash;
use crate::simulation::net::{CLIENTS, Slow};
use crate::time_limits::kill;

/// One key in each shard of [`three_shards`].
const KEYS: [&str; 3] = ["a", "m", "z"];
/// In this time all nodes know the feature level and the routes.
pub(crate) const SETTLED: Duration = Duration::from_secs(5);

/// Splits the keys into three shards that stay as they are. Returns a clock with the true time.
pub(crate) async fn three_shards(cluster: &Cluster) -> Clock {
    let clock = Clock::virtual_from(EPOCH_MS, 0);
    sleep(SETTLED).await;
    let admin = Admin::new(client(&cluster.ids(), cluster, &clock));
    admin.arrange(Arrangement::SetPaused(true), None).await.unwrap();
    for at in ["g", "t"] {
        let shard = leader_of(cluster, at).1.reader().descriptor().id;
        admin.split_shard(shard, at.into(), None).await.unwrap();
        sleep(SETTLED).await;
    }
    clock
}

/// A client with the default time limit.
pub(crate) fn client(nodes: &[NodeId], cluster: &Cluster, clock: &Clock) -> Arc<Sender> {
    let (addresses, clock) = (nodes.iter().map(NodeId::to_string).collect(), clock.clone());
    let ids = Arc::new(RequestIds::new(move || clock.wall_ms(), || Randomness.bytes()));
    Arc::new(Sender::new(cluster.net.channel(CLIENTS), addresses, ids, sender::Options::default()).unwrap())
}

fn kv(cluster: &Cluster, clock: &Clock) -> Kv {
    Kv::new(client(&cluster.ids(), cluster, clock))
}

pub(crate) fn leader_of(cluster: &Cluster, key: &'static str) -> (NodeId, Replica) {
    let open = cluster.open().into_iter();
    let mut replicas =
        open.filter_map(|(node, opened)| Some((node, opened.registry.shard_of(&Key::from(key)).ok()?)));
    replicas.find(|(_, replica)| replica.leads()).unwrap()
}

/// Delays each message between nodes by up to this time.
pub(crate) fn slow_down(cluster: &Cluster, delay_ms: u64) {
    let slow = cluster.ids().into_iter().map(|node| (node, Slow { delay_ms, clients: false })).collect();
    cluster.net.change(|links| links.slow = slow);
}

/// Adds 1 to the keys, if the keys in `checked` exist. The write must succeed.
async fn count(kv: &Kv, checked: &[&'static str], keys: impl IntoIterator<Item = impl Into<Key>>) {
    let conditions = checked.iter().map(|key| Condition::Exists { key: Key::from(*key) }).collect();
    let operations = keys.into_iter().map(|key| Operation::Add { key: key.into(), amount: 1 }).collect();
    let written = kv.write(conditions, operations, WriteOptions::default()).await.unwrap();
    assert!(matches!(written.outcome, Outcome::Done { .. }), "{written:?}");
}

async fn numbers(kv: &Kv, keys: &[&'static str]) -> Vec<u64> {
    let keys = keys.iter().map(|key| Key::from(*key)).collect();
    let found = kv.batch_get(keys, ReadOptions::default()).await.unwrap().found.into_iter();
    found.map(|found| String::from_utf8_lossy(&found.unwrap().value).parse().unwrap()).collect()
}

#[test]
fn every_write_of_48_clients_with_the_same_keys_in_opposite_orders_succeeds() {
    const CLIENT_COUNT: u64 = 48;
    const ROUNDS: u64 = 4;
    for keys in [&KEYS[..2], &KEYS[..]] {
        simulated(async |cluster| {
            let clock = three_shards(cluster).await;
            slow_down(cluster, 4);
            let clients = (0..CLIENT_COUNT).map(|number| {
                let (kv, mut keys) = (kv(cluster, &clock), keys.to_vec());
                if number % 2 == 1 {
                    keys.reverse();
                }
                async move {
                    for _ in 0..ROUNDS {
                        count(&kv, &[], keys.clone()).await;
                    }
                }
            });
            join_all(clients).await;
            assert_eq!(numbers(&kv(cluster, &clock), keys).await, vec![CLIENT_COUNT * ROUNDS; keys.len()]);
        });
    }
}

#[test]
fn a_key_that_is_checked_all_the_time_can_be_changed() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let changing = kv(cluster, &clock);
        count(&changing, &[], ["z"]).await;
        slow_down(cluster, 30);
        let mut checking = JoinSet::new();
        for number in 0..16 {
            let kv = kv(cluster, &clock);
            checking.spawn(async move {
                loop {
                    count(&kv, &["z"], [format!("a/{number}")]).await;
                }
            });
        }
        for keys in [&["z", "m"][..], &["m", "z"], &["a", "m", "z"], &["z"]] {
            sleep(Duration::from_millis(500)).await;
            count(&changing, &[], keys.to_vec()).await;
        }
        assert!(checking.try_join_next().is_none(), "a write that checks the key has failed");
    });
}

#[test]
fn a_read_of_several_shards_ends_while_its_keys_change_all_the_time() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let reading = kv(cluster, &clock);
        count(&reading, &[], KEYS).await;
        slow_down(cluster, 10);
        let mut writing = JoinSet::new();
        for key in KEYS.repeat(6) {
            let kv = kv(cluster, &clock);
            writing.spawn(async move {
                loop {
                    count(&kv, &[], [key]).await;
                }
            });
        }
        let mut before = vec![1; KEYS.len()];
        for _ in 0..3 {
            sleep(Duration::from_millis(200)).await;
            let began = Instant::now();
            let now = numbers(&reading, &KEYS).await;
            assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
            assert!(now.iter().zip(&before).all(|(now, before)| now > before), "writes wait: {now:?}");
            before = now;
        }
        assert!(writing.try_join_next().is_none(), "a write has failed");
    });
}

/// The keys in [`busy_range`], which lies in two shards.
const BUSY_KEYS: [&str; 3] = ["a", "b", "m"];

fn busy_range() -> KeyRange {
    KeyRange { start: "a".into(), end: Some("n".into()) }
}

/// Starts 32 clients that overwrite [`BUSY_KEYS`] all the time, until the token is cancelled.
async fn overwrite_range(cluster: &Cluster, clock: &Clock) -> (JoinSet<()>, CancellationToken) {
    count(&kv(cluster, clock), &[], BUSY_KEYS).await;
    slow_down(cluster, 10);
    let (mut writing, stop) = (JoinSet::new(), CancellationToken::new());
    for keys in [&["a"][..], &["b"], &["m"], &["m", "a"]].repeat(8) {
        let (kv, stop) = (kv(cluster, clock), stop.clone());
        writing.spawn(async move {
            while !stop.is_cancelled() {
                count(&kv, &[], keys.to_vec()).await;
            }
        });
    }
    sleep(Duration::from_millis(200)).await;
    (writing, stop)
}

/// Stops these clients. Panics if one of their writes has failed.
async fn check_writers((writing, stop): (JoinSet<()>, CancellationToken)) {
    stop.cancel();
    writing.join_all().await;
}

#[test]
fn a_transaction_that_scans_a_busy_range_ends_by_its_deadline_and_no_writer_fails() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let (scanning, writing) = (kv(cluster, &clock), overwrite_range(cluster, &clock).await);
        let began = Instant::now();
        let ended = scanning.transact(|txn| async move {
            let found = txn.scan(ScanOptions::of(busy_range())).await?;
            txn.put("z", found.len().to_string());
            Ok(())
        });
        let expected = match ended.await {
            Ok(_) => Some(BUSY_KEYS.len().to_string()),
            Err(TransactionError::Request(Error::Unavailable { .. })) => None,
            Err(error) => panic!("{error}"),
        };
        // The last write gets a second even at the deadline.
        let limit = sender::Options::default().deadline + Duration::from_secs(1);
        assert!(began.elapsed() <= limit, "{:?}", began.elapsed());
        let stored = scanning.get("z".into(), ReadOptions::default()).await.unwrap().found;
        assert_eq!(stored.map(|found| String::from_utf8_lossy(&found.value).into_owned()), expected);
        check_writers(writing).await;
    });
}

#[test]
fn a_write_with_a_range_commits_while_others_overwrite_the_keys_that_it_names() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let (checking, writing) = (kv(cluster, &clock), overwrite_range(cluster, &clock).await);
        // The first shard is outside of the range, and then each of its two shards.
        for key in ["z", "a", "m"] {
            let exist = BUSY_KEYS.map(|key| Requirement::from(Condition::Exists { key: key.into() }));
            let requirements = exist.into_iter().chain([Requirement::NoOtherKeys(busy_range())]).collect();
            let add = vec![Mutation::Add { key: key.into(), amount: 1 }];
            let (written, _) = checking.mutate(requirements, add, WriteOptions::default()).await.unwrap();
            assert!(matches!(written.outcome, Outcome::Done { .. }), "{key}: {written:?}");
        }
        check_writers(writing).await;
    });
}

#[test]
fn a_write_to_several_shards_is_load_in_each_of_them() {
    simulated(async |cluster| {
        let kv = kv(cluster, &three_shards(cluster).await);
        let operations = || KEYS.map(|key| leader_of(cluster, key).1.load_counter().totals().operations);
        let before = operations();
        let puts = KEYS.map(|key| Operation::Put { key: key.into(), value: "1".into() });
        kv.write(Vec::new(), puts.to_vec(), WriteOptions::default()).await.unwrap();
        assert_eq!(operations(), before.map(|count| count + 1));
    });
}

#[test]
fn writes_to_several_shards_work_while_the_clock_of_a_leader_is_an_hour_wrong_and_afterwards() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let (kv, leader) = (kv(cluster, &clock), leader_of(cluster, "a").0);
        for offset_ms in [3_600_000, 0, -3_600_000, 0] {
            cluster.clock(leader).set_offset_ms(offset_ms);
            for _ in 0..3 {
                count(&kv, &[], ["a"]).await;
                count(&kv, &[], KEYS).await;
                let last = leader_of(cluster, "a").1.reader().last_timestamp();
                assert!(last.wall_ms().abs_diff(clock.wall_ms()) < 1_000, "{last} with {offset_ms}");
                sleep(Duration::from_secs(1)).await;
            }
        }
    });
}

/// A coordinator lets such an id pass if its node has just started with a wrong clock.
#[test]
fn a_commit_whose_id_is_an_hour_ahead_does_not_move_the_shard_ahead() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let leader = leader_of(cluster, "a").1;
        let shard = leader.reader().descriptor();
        let put = Mutation::Put { key: "a".into(), value: "early".into() };
        let commit = Commit {
            attempt: Attempt { shard: shard.id, term: leader.group().leading().unwrap(), number: 1 },
            bounds: shard.epoch.bounds,
            request: RequestId::new(clock.wall_ms() + 3_600_000, Randomness.bytes()),
            part: Part { conditions: Vec::new(), operations: vec![put] },
            elsewhere: Elsewhere::Prepared { above: Timestamp::ZERO, deleted: 0, changed: Vec::new() },
        };

        let outcome = leader.step(Step::Commit(commit)).await;
        assert!(matches!(outcome, Err(Error::ClockAhead { .. })), "{outcome:?}");

        count(&kv(cluster, &clock), &[], KEYS).await;
        assert!(leader.reader().last_timestamp().wall_ms().abs_diff(clock.wall_ms()) < 1_000);
    });
}

/// Stores intents that the first shard must decide. Returns their timestamp.
async fn store_intents(replica: &Replica, keys: impl IntoIterator<Item = Key>) -> Timestamp {
    let operations = keys.into_iter().map(|key| Mutation::Put { key, value: "undecided".into() }).collect();
    let prepare = Prepare {
        attempt: Attempt { shard: ShardId(1), term: 1, number: 1 },
        first_key: "a".into(),
        request: RequestId::default(),
        part: Part { conditions: Vec::new(), operations },
    };
    let outcome = replica.step(Step::PrepareKeepingHistory(prepare)).await.unwrap();
    let StepOutcome::Prepared { timestamp, .. } = outcome else { panic!("{outcome:?}") };
    timestamp
}

/// Takes the majority of the first shard only: it keeps two voters, and one of them crashes. Returns that node.
async fn lose_first_shard(cluster: &mut Cluster, clock: &Clock) -> NodeId {
    let leader = leader_of(cluster, "z").0;
    let lost = cluster.ids().into_iter().find(|node| *node != leader).unwrap();
    let first = leader_of(cluster, "a").1.reader().descriptor();
    let admin = Admin::new(client(&[leader], cluster, clock));
    admin.remove_replica(first.id, first.replica_on(leader).unwrap().id, None).await.unwrap();
    kill(cluster, lost);
    sleep(SETTLED).await;
    lost
}

#[test]
fn writes_that_wait_for_the_intents_of_a_lost_shard_delay_no_other_writes() {
    /// Several times the places of a node.
    const WAITING: usize = 400;
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        lose_first_shard(cluster, &clock).await;
        let keys = |number: usize| ["m", "z"].map(|prefix| Key::from(format!("{prefix}/{number}")));
        store_intents(&leader_of(cluster, "z").1, (0..WAITING).map(|number| keys(number)[1].clone())).await;
        sleep(SETTLED).await;

        let coordinator = [leader_of(cluster, "m").0];
        let crowd = Kv::new(client(&coordinator, cluster, &clock));
        let mut waiting = JoinSet::new();
        for number in 0..WAITING {
            let kv = crowd.clone();
            let puts = keys(number).map(|key| Operation::Put { key, value: "1".into() });
            waiting.spawn(async move { kv.write(Vec::new(), puts.into(), WriteOptions::default()).await });
            sleep(Duration::from_millis(2)).await;
        }

        let other = Kv::new(client(&coordinator, cluster, &clock));
        for number in WAITING..WAITING + 10 {
            let written = timeout(Duration::from_millis(250), count(&other, &[], keys(number))).await;
            written.expect("waiting writes have all places");
            sleep(Duration::from_millis(200)).await;
        }
    });
}

#[test]
fn an_undecided_write_delays_only_reads_of_the_past_of_its_own_keys() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        count(&kv(cluster, &clock), &[], ["y", "z"]).await;
        let lost = lose_first_shard(cluster, &clock).await;
        store_intents(&leader_of(cluster, "z").1, ["z".into()]).await;

        for node in cluster.ids().into_iter().filter(|node| *node != lost) {
            for (key, is_readable) in [("z", false), ("y", true)] {
                let kv = Kv::new(client(&[node], cluster, &clock));
                let history = kv.history(key.into(), None).next().await.unwrap();
                let read = ReadKind::At(Timestamp::from_wall(clock.wall_ms()));
                let found = kv.get(key.into(), ReadOptions { read, deadline: None }).await;
                assert_eq!(
                    [history.is_ok(), found.is_ok()],
                    [is_readable; 2],
                    "{key} at {node}: {history:?} {found:?}"
                );
            }
        }
    });
}

/// Stores an intent on `z`, and then ends the two nodes that do not lead its shard. Returns the remaining node and the
/// timestamp of the intent.
async fn lose_majority_with_intent(cluster: &mut Cluster) -> (NodeId, Timestamp) {
    let (survivor, replica) = leader_of(cluster, "z");
    let timestamp = store_intents(&replica, ["z".into()]).await;
    let lost: Vec<NodeId> = cluster.ids().into_iter().filter(|node| *node != survivor).collect();
    cluster.crash(&lost, Crash::Kill { kept: u64::MAX }, None, Duration::from_secs(3_600));
    assert_eq!(cluster.collect_ended().nodes, lost);
    (survivor, timestamp)
}

#[test]
fn a_backup_without_a_majority_copies_a_shard_as_of_before_its_undecided_write() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().to_str().unwrap(), &|_| None).unwrap();
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        count(&kv(cluster, &clock), &[], KEYS).await;
        sleep(SETTLED).await;
        let (survivor, undecided) = lose_majority_with_intent(cluster).await;
        let sender = client(&[survivor], cluster, &clock);
        let (kv, admin) = (Kv::new(Arc::clone(&sender)), Admin::new(sender));
        let survey = Snapshots::new(kv.clone(), admin.clone()).survey(&KeyRange::ALL).await.unwrap();
        let copier = Copier {
            nodes: vec![Node { address: survivor.to_string(), kv, admin }],
            survey,
            after: Timestamp::ZERO,
            store,
            folder: ("cluster".to_owned(), "backup".to_owned()),
            throttle: SnapshotThrottle::default(),
            ranges_max: 2,
            division: DivisionSizes::default(),
            last_file: 0.into(),
        };
        let copied = copier.copy(&KeyRange::ALL, |_| {}).await.unwrap();
        assert_eq!(copied.files.iter().map(|file| file.records).sum::<u64>(), 3);
        let last = copied.outside.last().unwrap();
        assert_eq!((&last.start[..], last.to.plus(1), last.may_miss_writes), (&b"t"[..], undecided, true));
    });
}
