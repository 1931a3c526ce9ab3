//! Splits a shard with a crash at every step.
//!
//! A first run counts all changes to the disk and the engine, from the
//! proposal of the split until both halves are available on every node and a checkpoint covers them. Then
//! each further run stops a node just before one of these steps, as a killed process or with a power failure,
//! and restarts it immediately or later. At the end, every node must have both halves, no answered write may
//! be lost or applied twice, and the replicas must be equal.

use std::collections::BTreeSet;

use quorate::error::Error;
use quorate::node::replicas::origin::INITIAL_POSITION;
use quorate::node::replicas::replica::Replica;
use quorate::shard::command::{Split, SplitOutcome};
use quorate::types::request::Write;
use quorate::types::{Key, NodeId, ReplicaId, ShardId, shard};

use super::cases::{CrashScenario, crash_at_every_step, run_test};
use super::cluster::{EVERYTHING, NODES, SHARD, TestCluster, eventually};
use super::write_history::{WriteHistory, first_writes, late_write, second_writes};
use crate::simulation::fault::Crash;

/// The prefixes of the keys in both halves. The shard is split at the second one.
const HALVES: [&str; 2] = ["a", "m"];
/// A cluster with a shard that will be split.
struct SplitScenario {
    cluster: TestCluster,
    write_history: WriteHistory,
    /// Writes sent after the split, and repeated until they are answered.
    late: Vec<Write>,
    /// Writes sent after the checkpoint.
    last: Vec<Write>,
    attempts: u64,
}

impl CrashScenario for SplitScenario {
    /// Prepares all kinds of keys in both halves: some flushed, all equal on every node.
    async fn prepare() -> SplitScenario {
        let mut scenario = SplitScenario {
            cluster: TestCluster::start().await,
            write_history: WriteHistory::default(),
            late: HALVES.map(late_write).into(),
            last: HALVES.map(late_write).into(),
            attempts: 0,
        };
        let first = HALVES.map(first_writes).concat();
        scenario.write_history.write(&scenario.cluster, &first).await;
        scenario.cluster.wait_equal(&[SHARD]).await;
        scenario.cluster.purge().await;
        let second = HALVES.map(second_writes).concat();
        scenario.write_history.write(&scenario.cluster, &second).await;
        scenario.cluster.wait_equal(&[SHARD]).await;
        scenario
    }

    /// Splits the shard and completes all related work.
    async fn execute(&mut self) {
        self.check_availability().await;
        self.cluster.purge().await;
        // The next entry makes the log compaction durable.
        self.write_history.write(&self.cluster, &self.last).await;
    }

    /// Splits the shard on the running nodes and checks that both halves are available.
    async fn check_availability(&mut self) {
        self.split().await;
        self.write_history.write(&self.cluster, &self.late).await;
        for node in self.cluster.living() {
            for half in HALVES {
                let what = format!("{half} on n{}", node + 1);
                eventually(&what, async || self.reads(node, half).await).await;
            }
        }
    }

    /// Checks the state after the split with all nodes running.
    async fn check(&mut self) {
        self.check_availability().await;
        self.write_history.write(&self.cluster, &self.last).await;
        self.write_history.repeat(&self.cluster).await;
        self.check_availability().await;
        let [left, right] = HALVES.map(|half| self.half(0, half).unwrap());
        let shards = [left, right].map(|half| half.reader().descriptor().id);
        assert_eq!(shards[0], SHARD);
        self.cluster.wait_equal(&shards).await;
        for node in NODES {
            self.check_node(node, shards[1]);
        }
    }

    fn cluster(&mut self) -> &mut TestCluster {
        &mut self.cluster
    }
}

impl SplitScenario {
    /// Splits the shard unless that is done, like an administrator after a request without an answer.
    async fn split(&mut self) {
        eventually("the shard is split", async || {
            let leader = self.cluster.leader(SHARD)?;
            let replica = self.cluster.replica(leader, SHARD)?;
            self.attempts += 1;
            let attempt = split(replica, 100 * self.attempts);
            let outcome = self.cluster.on(leader, attempt).await;
            outcome.unwrap_or_else(|| Err(format!("n{} has ended", leader + 1)))
        })
        .await;
    }

    async fn reads(&self, node: usize, half: &str) -> Result<(), String> {
        let key = Key::from(format!("{half}/value"));
        let replica = self.half(node, half)?;
        self.write_history.read(&self.cluster, node, replica, key).await
    }

    /// The replica of a half on a node. An error if the node has not split the shard yet.
    fn half(&self, node: usize, half: &str) -> Result<Replica, String> {
        self.cluster.check(node);
        let registry = self.cluster.registry(node);
        let found = registry.shard_of(half.as_bytes());
        let found = found.map_err(|error| error.to_string())?;
        match found.reader().descriptor().range.contains(other(half)) {
            false => Ok(found),
            true => Err("the shard is not split on this node".to_owned()),
        }
    }

    fn check_node(&self, node: usize, child: ShardId) {
        let shards = self.cluster.registry(node).shards();
        let descriptors = shards.iter().map(|shard| shard.reader().descriptor());
        let descriptors: Vec<_> = descriptors.collect();
        assert_eq!(descriptors.len(), 2, "n{}: {descriptors:?}", node + 1);
        assert_eq!(descriptors[0].range.start, Key::new());
        assert_eq!(descriptors[0].range.end.as_ref(), Some(&descriptors[1].range.start));
        assert_eq!(descriptors[1].range.end, None);
        assert_eq!(descriptors[1].id, child);
        for shard in &shards {
            let checked = self.write_history.check(shard.reader());
            assert_eq!(checked, Ok(()), "n{}", node + 1);
            // All replicas start in this term, so no election may take place in it.
            let term = shard.group().view().term;
            assert!(term > INITIAL_POSITION.term, "{term} on n{}", node + 1);
        }
        let here = |descriptor: &shard::ShardDescriptor| {
            let replica = descriptor.replica_on(NodeId(node as u64 + 1));
            replica.unwrap().id
        };
        let replicas: BTreeSet<ReplicaId> = descriptors.iter().map(here).collect();
        assert_eq!(self.cluster.created_replicas(node), replicas, "created on n{}", node + 1);
        assert_eq!(self.cluster.rows(node), replicas, "in rows of n{}", node + 1);
        self.cluster.check(node);
    }
}

fn other(half: &str) -> &[u8] {
    let other = HALVES.into_iter().find(|other| *other != half);
    other.unwrap().as_bytes()
}

/// Tries to split the shard once, on the leader. New ids start with `first`.
async fn split(replica: Replica, first: u64) -> Result<(), String> {
    let failed = |error: Error| error.to_string();
    // All entries committed by earlier leaders must be applied, so that the shard's state is current.
    let position = replica.read_position().await.map_err(failed)?;
    replica.group().wait_applied(position).await.unwrap();
    let planned = replica.reader().descriptor();
    if planned.range.end.is_some() {
        return Ok(());
    }
    let child =
        |parent: &shard::Replica| shard::Replica { id: ReplicaId(first + parent.node.0), node: parent.node };
    let command = Split {
        at: Key::from_static(HALVES[1].as_bytes()),
        child: ShardId(first),
        left: shard::Size::default(),
        replicas: planned.replicas.iter().map(child).collect(),
    };
    match replica.split(planned.epoch, command).await.map_err(failed)? {
        SplitOutcome::Done { .. } => Ok(()),
        outcome => Err(format!("{outcome:?}")),
    }
}

#[test]
fn a_crash_at_any_step_of_a_split_loses_nothing() {
    crash_at_every_step::<SplitScenario>();
}

#[test]
fn a_replica_that_was_down_splits_after_its_restart() {
    run_test(async {
        let mut scenario = SplitScenario::prepare().await;
        let away = (scenario.leader().await + 1) % NODES.len();
        scenario.cluster.crash(&[away], Crash::Kill { kept: EVERYTHING });
        scenario.check_availability().await;
        scenario.cluster.open(away).await;
        scenario.check().await;
    });
}

/// Meanwhile, the other nodes try to reach the missing replica of the new shard.
#[test]
fn the_last_replica_to_split_joins_the_group_of_the_new_shard() {
    run_test(async {
        let mut scenario = SplitScenario::prepare().await;
        let late = (scenario.leader().await + 1) % NODES.len();
        scenario.cluster.block_entries(late, SHARD);
        scenario.split().await;
        scenario.write_history.write(&scenario.cluster, &scenario.late).await;
        assert_eq!(scenario.cluster.registry(late).shards().len(), 1);
        scenario.cluster.unblock_entries();
        scenario.check().await;
    });
}

/// The followers commit the split without the leader's disk. The leader must not apply it before its own log
/// is synced, or its engine could be ahead of its log after a power failure.
#[test]
fn a_leader_does_not_apply_a_split_before_its_log_is_synced() {
    run_test(async {
        let mut scenario = SplitScenario::prepare().await;
        let leader = scenario.leader().await;
        let followers = NODES.into_iter().filter(|node| *node != leader);
        let registries: Vec<_> = followers.map(|node| scenario.cluster.registry(node)).collect();
        let here = scenario.cluster.registry(leader);
        scenario.cluster.hold_syncs(leader);
        let split = async || match registries.iter().all(|others| others.shards().len() == 2) {
            true => Ok(()),
            false => Err("not on all followers".to_owned()),
        };
        tokio::select! {
            () = scenario.split() => panic!("the leader split before its log was synced"),
            () = eventually("the followers split", split) => {}
        }
        assert_eq!(here.shards().len(), 1);
        scenario.cluster.crash(&[leader], Crash::PowerCut { seed: 1, kept: EVERYTHING });
        scenario.cluster.open(leader).await;
        scenario.check().await;
    });
}

/// The missed entries were removed by log compaction. The replica receives the left half as a snapshot, and
/// the leader of the right half creates the missing replica.
#[test]
fn a_node_that_was_down_for_long_gets_a_replica_of_the_right_half() {
    run_test(async {
        let mut scenario = SplitScenario::prepare().await;
        let away = (scenario.leader().await + 1) % NODES.len();
        scenario.cluster.crash(&[away], Crash::Kill { kept: EVERYTHING });
        scenario.check_availability().await;
        scenario.cluster.purge().await;
        scenario.cluster.open(away).await;
        scenario.check().await;
    });
}
