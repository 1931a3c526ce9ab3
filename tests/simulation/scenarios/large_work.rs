//! Small requests beside large writes and beside entries that are applied slowly, in simulated time.

use std::time::Duration;

use futures::future::join_all;
use quorate::client::Kv;
use quorate::client::kv::{Outcome, ReadOptions, WriteOptions};
use quorate::error::Error;
use quorate::node::replicas::replica::Replica;
use quorate::node::replicas::writes::Turn;
use quorate::types::request::{Mutation, Operation, ReadKind, Write, WriteKind};
use quorate::types::{Key, KeyRange, NodeId, RequestId, Timestamp, Value};
use quorate::wire::request::Get;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::contention::{SETTLED, client, leader_of, three_shards};
use crate::levels::simulated_with;
use crate::simulation::cluster::Cluster;
use crate::time_limits::{NODES, PATIENCE, clients, let_lead};

const FOLLOWER: NodeId = NodeId(3);

/// Each node applies a KiB in a millisecond.
fn with_large_entries(test: impl AsyncFnOnce(&mut Cluster)) {
    simulated_with(|plan| (plan.sizes.segment_bytes, plan.sizes.kib_apply_ms) = (4 << 20, 1), test);
}

async fn write(kv: &Kv, operations: Vec<Operation>) -> Timestamp {
    let written = kv.write(Vec::new(), operations, WriteOptions::default()).await.unwrap();
    let Outcome::Done { version, .. } = written.outcome else { panic!("{written:?}") };
    version
}

fn put(key: &'static str, value: &'static str) -> Operation {
    Operation::Put { key: key.into(), value: value.into() }
}

/// The value and `as_of` from this replica. `None`: it leaves the read to its leader.
async fn get(replica: &Replica, key: &'static str) -> Option<(Option<Value>, Timestamp)> {
    let (found, answered) = replica.get(Get { key: key.into(), read: ReadKind::Linearizable }).await.ok()?;
    Some((found.map(|found| found.value), answered.as_of))
}

#[test]
fn a_read_passes_only_entries_that_cannot_change_its_answer() {
    with_large_entries(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        let_lead(cluster, &admin, "a", NodeId(1)).await;
        let_lead(cluster, &admin, "m", NodeId(2)).await;
        let follower = cluster.opened(FOLLOWER).unwrap().registry.shard_of(b"m").unwrap();
        cluster.slow_apply(FOLLOWER, 300);

        for change in ["put", "deletion of a range", "prepare", "commit", "split"] {
            write(&kv, vec![put("m", "old"), put("p", "other")]).await;
            sleep(SETTLED).await;
            let before = follower.reader().last_timestamp();
            match change {
                "put" => drop(write(&kv, vec![put("m", "new")]).await),
                "prepare" => drop(write(&kv, vec![put("a", "new"), put("m", "new")]).await),
                "commit" => drop(write(&kv, vec![put("m", "new"), put("a", "new")]).await),
                "split" => {
                    admin.split_shard(follower.reader().descriptor().id, "l".into(), None).await.unwrap();
                    write(&kv, vec![put("m", "new")]).await;
                }
                _ => drop(kv.delete_range(KeyRange::of_key(b"m"), 1, WriteOptions::default()).await.unwrap()),
            }

            // The follower learns that it is slow.
            sleep(Duration::from_millis(120)).await;
            if change != "split" {
                let acknowledged = leader_of(cluster, "p").1.reader().last_timestamp();
                let (value, as_of) = get(&follower, "p").await.expect("the read has waited");
                assert!(
                    follower.reader().last_timestamp() < acknowledged,
                    "the read has waited for a {change}"
                );
                assert!(value == Some("other".into()) && as_of >= acknowledged && as_of > before, "{change}");
            }
            let value = get(&follower, "m").await.and_then(|(value, _)| value);
            assert_ne!(value, Some("old".into()), "a read has overlooked a {change}");
        }
    });
}

/// Each write adds 1 to the counter of its writer.
async fn write_large(kv: Kv, writer: usize, rounds: usize) {
    let value = Value::from(vec![b'v'; 20_000]);
    for _ in 0..rounds {
        let add = Operation::Add { key: format!("n/count/{writer}").into(), amount: 1 };
        write(&kv, vec![add, Operation::Put { key: "n/large".into(), value: value.clone() }]).await;
    }
}

#[test]
fn small_puts_pass_a_crowd_of_large_writes_and_none_of_these_fails() {
    const WRITERS: usize = 200;
    const ROUNDS: usize = 2;
    with_large_entries(async |cluster| {
        let clock = three_shards(cluster).await;
        let kv = Kv::new(client(&NODES, cluster, &clock));
        write(&kv, vec![put("m", "small")]).await;

        // Each waits for twice as long as its first attempt may take.
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            writers.spawn(write_large(Kv::new(client(&NODES, cluster, &clock)), writer, ROUNDS));
        }

        for _ in 0..20 {
            sleep(Duration::from_millis(100)).await;
            let written = timeout(Duration::from_millis(400), write(&kv, vec![put("m", "small")])).await;
            written.expect("a small put has waited for large writes");
        }

        writers.join_all().await;
        for writer in 0..WRITERS {
            let count = kv.get(Key::from(format!("n/count/{writer}")), ReadOptions::default()).await.unwrap();
            assert_eq!(count.found.unwrap().value, ROUNDS.to_string());
        }
    });
}

#[test]
fn repetitions_of_a_large_write_share_its_entry() {
    with_large_entries(async |cluster| {
        let clock = three_shards(cluster).await;
        let leader = leader_of(cluster, "m").1;
        let entries_before = leader.group().view().last_index;

        // Two of them are in flight, and the others wait.
        let writes = [1, 2, 3, 4].map(|number| {
            let operations = vec![Mutation::put("m".into(), vec![number; 300_000].into(), None)];
            let kind = WriteKind::Keys { conditions: Vec::new(), operations };
            Write { id: RequestId::new(clock.wall_ms() - 1_000, [number; 10]), kind }
        });
        let attempt = async |after_ms| {
            sleep(Duration::from_millis(after_ms)).await;
            let turn = Turn::Until(Instant::now() + PATIENCE);
            let answers = join_all(writes.iter().map(|write| leader.write(write, None, turn))).await;
            answers.into_iter().map(|answer| answer.unwrap().0).collect::<Vec<_>>()
        };

        let answers = join_all([0, 50, 100].map(attempt)).await;
        assert!(answers[0] == answers[1] && answers[1] == answers[2], "{answers:?}");
        assert_eq!(leader.group().view().last_index - entries_before, 4, "a repetition was logged again");
    });
}

/// A client would repeat the write at a leader that calls itself overloaded.
#[test]
fn a_leader_that_is_cut_off_calls_no_large_write_overloaded() {
    with_large_entries(async |cluster| {
        let clock = three_shards(cluster).await;
        let (node, leader) = leader_of(cluster, "m");
        let others = NODES.into_iter().filter(|other| *other != node);
        cluster.net.change(|state| state.cut.extend(others.flat_map(|other| [(node, other), (other, node)])));
        sleep(leader.group().lease()).await;

        let operations = vec![Mutation::put("m".into(), vec![1; 20_000].into(), None)];
        let kind = WriteKind::Keys { conditions: Vec::new(), operations };
        let write = Write { id: RequestId::new(clock.wall_ms() - 1_000, [1; 10]), kind };
        let refused = leader.write(&write, None, Turn::Until(Instant::now() + Duration::from_secs(1))).await;
        assert!(matches!(refused, Err(Error::Unavailable { .. })), "{refused:?}");
    });
}
