//! Writes with a condition on a range that meet a crash, a split or a cluster that must refuse them, in simulated time.

use std::time::Duration;

use futures::TryStreamExt as _;
use quorate::client::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::env::clock::Clock;
use quorate::error::{Error, Result};
use quorate::standby_record::Progress;
use quorate::types::keyspace::{Buckets, Keyspace, Layout};
use quorate::types::overview::Arrangement;
use quorate::types::request::{Mutation, Requirement};
use quorate::types::standby::{OWN_STATE, PROGRESS_KEY, SOURCE_SETTING};
use quorate::types::transaction::{Attempt, Finish, Part, Prepare, Step, StepOutcome};
use quorate::types::{Key, KeyRange, NodeId, RequestId, ShardId, Timestamp};
use tokio::time::{Instant, sleep, timeout};

use crate::contention::{SETTLED, leader_of, slow_down, three_shards};
use crate::levels::simulated;
use crate::simulation::cluster::{Cluster, EPOCH_MS};
use crate::time_limits::{FAILOVER_MAX, IsReached, NODES, PATIENCE, clients, kill, let_lead, wait};

/// Lies in the first two of the three shards.
const RANGE: KeyRange = KeyRange { start: Key::from_static(b"b"), end: Some(Key::from_static(b"s")) };
/// The leader of the first shard.
const COORDINATOR: NodeId = NODES[0];

#[test]
fn a_write_whose_coordinator_is_killed_is_atomic_and_soon_frees_its_range() {
    let steps: [(&str, IsReached); 5] = [
        ("protected in the first shard", |cluster| is_protected(cluster, "c")),
        ("protected in both shards", |cluster| is_protected(cluster, "c") && is_protected(cluster, "n")),
        ("prepared", |cluster| has_intent(cluster, "n")),
        ("committed", has_commit_record),
        ("finished", |cluster| has_commit_record(cluster) && !has_intent(cluster, "n")),
    ];
    for (step, is_reached) in steps {
        simulated(async |cluster| {
            let (kv, _, id) = with_known_leaders(cluster).await;
            slow_down(cluster, 4);
            let writing = tokio::spawn(fill_empty(kv.clone(), RANGE, &["c", "n"], Some(id)));
            wait(PATIENCE, || is_reached(cluster)).await;
            let was_committed = has_commit_record(cluster);
            // The client must not repeat the write, or a new coordinator could hide that nothing frees the range.
            writing.abort();
            kill(cluster, COORDINATOR);
            let began = Instant::now();
            for key in ["d", "o"] {
                insert(kv.clone(), key).await;
            }
            assert!(began.elapsed() < FAILOVER_MAX, "killed when {step}: {:?}", began.elapsed());

            let (first, second) = (version(&kv, "c").await, version(&kv, "n").await);
            assert_eq!(first, second, "killed when {step}");
            assert!(first.is_some() || !was_committed, "killed when {step}: the commit is lost");
            let repeated = fill_empty(kv.clone(), RANGE, &["c", "n"], Some(id)).await.unwrap();
            assert_eq!(version_of(repeated), first, "repeated after it was killed when {step}");
        });
    }
}

#[test]
fn a_split_and_a_restart_between_the_look_and_the_commit_let_no_insertion_through() {
    // The leader of the shard that is split, and one of its followers.
    for restarted in [NODES[1], NODES[2]] {
        simulated(async |cluster| {
            let (kv, admin, id) = with_known_leaders(cluster).await;
            let (divided, last) = (leader_of(cluster, "n").1, leader_of(cluster, "z").1);
            // The prepare of `z` waits for this intent of a younger write, which delays the commit.
            let attempt = Attempt { shard: ShardId(1), term: 1, number: u64::MAX };
            let part = Part { conditions: Vec::new(), operations: puts(&["z"]) };
            let younger = Prepare { attempt, first_key: "a".into(), request: RequestId([0xff; 16]), part };
            let prepared = last.step(Step::PrepareKeepingHistory(younger)).await.unwrap();
            assert!(matches!(prepared, StepOutcome::Prepared { .. }), "{prepared:?}");
            let writing = tokio::spawn(fill_empty(kv.clone(), RANGE, &["c", "n", "z"], Some(id)));
            wait(PATIENCE, || has_intent(cluster, "n")).await;

            admin.split_shard(divided.reader().descriptor().id, "p".into(), None).await.unwrap();
            assert!(!writing.is_finished(), "the split must come before the commit");
            kill(cluster, restarted);
            cluster.start(restarted);
            let mut inserting = tokio::spawn(insert(kv.clone(), "q"));
            // An insertion that nothing blocks gets ahead of the commit in this time.
            let early = timeout(Duration::from_millis(100), &mut inserting).await;
            let range = KeyRange::of_key(&Key::from("z"));
            last.step(Step::Finish(Finish { attempt, range, committed: None })).await.unwrap();
            let inserted = match early {
                Ok(inserted) => inserted.unwrap(),
                Err(_) => inserting.await.unwrap(),
            };

            // If the attempt has timed out, the next one finds the new key.
            let committed = version_of(writing.await.unwrap().unwrap());
            assert!(committed < Some(inserted), "{restarted}: committed {committed:?}, inserted {inserted}");
            for key in ["c", "n", "z"] {
                assert_eq!(version(&kv, key).await, committed, "{key} after a restart of {restarted}");
            }
        });
    }
}

#[test]
fn a_repeated_write_with_a_range_gets_its_first_result() {
    simulated(async |cluster| {
        let (kv, _, id) = with_known_leaders(cluster).await;
        let fill = |id| fill_empty(kv.clone(), RANGE, &["c", "n"], Some(id));
        let done = fill(id).await.unwrap();
        assert!(matches!(done, Outcome::Done { .. }), "{done:?}");
        assert_eq!(fill(id).await.unwrap(), done, "its own keys must not fail the condition");

        let other = RequestId::new(id.wall_ms(), [2; 10]);
        let failed = Outcome::ConditionFailed { condition: 0, actual: version_of(done).unwrap() };
        assert_eq!(fill(other).await.unwrap(), failed);
        for key in ["c", "n"] {
            kv.delete(key.into(), WriteOptions::default()).await.unwrap();
        }
        assert_eq!(fill(other).await.unwrap(), failed, "although the range is empty now");
        assert_eq!((version(&kv, "c").await, version(&kv, "n").await), (None, None));
    });
}

#[test]
fn a_write_with_a_range_is_refused_in_a_hash_keyspace_and_over_keys_of_etcd_clients() {
    simulated(async |cluster| {
        let (kv, admin) = started(cluster).await;
        let layout = Layout::Hash(Buckets::of(Some(2), Some(1)));
        let hashed = Keyspace::new("hashed".parse().unwrap(), None, layout).unwrap();
        let of_etcd = Keyspace::for_etcd("tenant".parse().unwrap());
        for keyspace in [&hashed, &of_etcd] {
            admin.arrange(Arrangement::CreateKeyspace(keyspace.clone()), None).await.unwrap();
        }
        sleep(SETTLED).await;
        let cases: [(Kv, KeyRange, &'static [&'static str], &str); 3] = [
            (kv.within(hashed.name), RANGE, &["c"], "use an ordered keyspace"),
            (kv.clone(), KeyRange::ALL, &["c"], "the etcd API"),
            (kv.clone(), RANGE, &["c", "\0etcd/tenant/key"], "the etcd API"),
        ];
        for (kv, range, keys, advice) in cases {
            let error = refusal(cluster, &kv, range, keys).await;
            let Error::Invalid { field, reason } = &error else { panic!("{error}") };
            assert!(field == "conditions.no_other_keys" && reason.contains(advice), "{error}");
        }
    });
}

#[test]
fn a_standby_refuses_a_write_with_a_range() {
    simulated(async |cluster| {
        let (kv, admin) = started(cluster).await;
        let progress = Progress { source: "source".to_owned(), ..Progress::default() };
        kv.put(PROGRESS_KEY, progress.encode(), WriteOptions::default()).await.unwrap();
        let mark = Arrangement::SetSetting { name: SOURCE_SETTING.to_owned(), value: Some(progress.source) };
        admin.arrange(mark, None).await.unwrap();
        sleep(SETTLED).await;
        let error = refusal(cluster, &kv, RANGE, &["c"]).await;
        assert!(error.to_string().contains("unavailable: it is a standby"), "{error}");
    });
}

/// Clients of a cluster with one shard.
async fn started(cluster: &Cluster) -> (Kv, Admin) {
    let clock = Clock::virtual_from(EPOCH_MS, 0);
    sleep(SETTLED).await;
    clients(cluster, &clock)
}

/// Clients of three shards, and a request id. The coordinator leads the outer shards, and n2 the middle one.
async fn with_known_leaders(cluster: &Cluster) -> (Kv, Admin, RequestId) {
    let clock = three_shards(cluster).await;
    let (kv, admin) = clients(cluster, &clock);
    for (key, node) in [("c", COORDINATOR), ("n", NODES[1]), ("z", COORDINATOR)] {
        let_lead(cluster, &admin, key, node).await;
    }
    (kv, admin, RequestId::new(clock.wall_ms(), [1; 10]))
}

fn puts(keys: &[&'static str]) -> Vec<Mutation> {
    keys.iter().map(|key| Mutation::Put { key: Key::from(*key), value: "1".into() }).collect()
}

/// Stores the keys if the range is empty.
async fn fill_empty(
    kv: Kv,
    range: KeyRange,
    keys: &'static [&'static str],
    id: Option<RequestId>,
) -> Result<Outcome> {
    let (empty, options) = (vec![Requirement::NoOtherKeys(range)], WriteOptions { id, deadline: None });
    Ok(kv.mutate(empty, puts(keys), options).await?.0.outcome)
}

/// The error of a write that must leave no key and no intent.
async fn refusal(cluster: &Cluster, kv: &Kv, range: KeyRange, keys: &'static [&'static str]) -> Error {
    let error = fill_empty(kv.clone(), range, keys, None).await.unwrap_err();
    for (node, opened) in cluster.open() {
        let mut replicas = opened.registry.shards().into_iter();
        assert!(replicas.all(|replica| replica.reader().row().undecided.is_empty()), "{node} after: {error}");
    }
    let options = ReadOptions { read: OWN_STATE, deadline: None };
    let pages: Vec<_> =
        kv.scan(ScanOptions { options, ..ScanOptions::of(RANGE) }).try_collect().await.unwrap();
    assert!(pages.iter().all(|page| page.items.is_empty()), "a key was stored: {error}");
    error
}

async fn insert(kv: Kv, key: &'static str) -> Timestamp {
    version_of(kv.put(key.into(), "1".into(), WriteOptions::default()).await.unwrap().outcome).unwrap()
}

async fn version(kv: &Kv, key: &'static str) -> Option<Timestamp> {
    kv.get(key.into(), ReadOptions::default()).await.unwrap().found.map(|found| found.version)
}

fn version_of(outcome: Outcome) -> Option<Timestamp> {
    match outcome {
        Outcome::Done { version, .. } => Some(version),
        Outcome::ConditionFailed { .. } => None,
    }
}

fn is_protected(cluster: &Cluster, key: &'static str) -> bool {
    leader_of(cluster, key).1.reader().row().undecided.ranges().count() > 0
}

fn has_intent(cluster: &Cluster, key: &'static str) -> bool {
    !leader_of(cluster, key).1.reader().row().undecided.of_key(&Key::from(key)).is_empty()
}

fn has_commit_record(cluster: &Cluster) -> bool {
    leader_of(cluster, "c").1.reader().row().undecided.commits().count() > 0
}
