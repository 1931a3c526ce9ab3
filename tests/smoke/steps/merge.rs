//! Merges two shards with a crash at every step.
//!
//! A first run counts all changes to the disk and the engine, from the start
//! of the merge until all nodes have a single shard and a checkpoint covers it. Then each further run stops a
//! node just before one of these steps, as a killed process or with a power failure, and restarts it
//! immediately or later. While the node is down, the others must serve all keys, whether the merge completes
//! or is cancelled. At the end, the merge must be complete, every node must have one shard and have recorded
//! the end of the other, no answered write may be lost or applied twice, and the replicas must be equal.

use std::collections::BTreeSet;

use quorate::error::{Effect, Error};
use quorate::node::changes::merge::MergePlan;
use quorate::node::replicas::replica::Replica;
use quorate::shard::command::{Split, SplitOutcome};
use quorate::shard::row::Merge;
use quorate::types::request::{ReadKind, Write};
use quorate::types::{Key, KeyRange, NodeId, ReplicaId, ShardId, shard};
use quorate::wire::request::{
    InternalRequest, InternalResponse, KeyRequest, KeyResponse, MembershipStatus, ReplicaName, Request,
    Response, Scan, ScanMoment,
};

use super::cases::{CrashScenario, crash_at_every_step, run_test};
use super::cluster::{EVERYTHING, NODES, SHARD, TestCluster, eventually};
use super::write_history::{WriteHistory, first_writes, late_write, second_writes};
use crate::simulation::fault::Crash;

/// The prefixes of the keys in both halves. The shard was split at the second one.
const HALVES: [&str; 2] = ["a", "m"];
/// The id of the right half.
const RIGHT: ShardId = ShardId(50);

/// A cluster with a split shard that will be merged.
struct MergeScenario {
    cluster: TestCluster,
    write_history: WriteHistory,
    /// Writes sent while a node may be down, and repeated until they are answered.
    late: Vec<Write>,
    /// Writes sent after the checkpoint.
    last: Vec<Write>,
}

impl CrashScenario for MergeScenario {
    /// Prepares all kinds of keys in both halves: some from before the split, some flushed, all equal on
    /// every node.
    async fn prepare() -> MergeScenario {
        let mut scenario = MergeScenario {
            cluster: TestCluster::start().await,
            write_history: WriteHistory::default(),
            late: HALVES.map(late_write).into(),
            last: HALVES.map(late_write).into(),
        };
        let first = HALVES.map(first_writes).concat();
        scenario.write_history.write(&scenario.cluster, &first).await;
        scenario.split().await;
        scenario.cluster.wait_equal(&[SHARD, RIGHT]).await;
        scenario.cluster.purge().await;
        let second = HALVES.map(second_writes).concat();
        scenario.write_history.write(&scenario.cluster, &second).await;
        scenario.cluster.wait_equal(&[SHARD, RIGHT]).await;
        scenario
    }

    /// Merges the shards and completes all related work.
    async fn execute(&mut self) {
        self.merge().await;
        self.check_availability().await;
        self.cluster.purge().await;
        // The next entry makes the log compaction durable.
        self.write_history.write(&self.cluster, &self.last).await;
    }

    /// Checks that the running nodes serve all keys, as one shard or as two.
    async fn check_availability(&mut self) {
        self.write_history.write(&self.cluster, &self.late).await;
        for node in self.cluster.living() {
            for half in HALVES {
                let what = format!("{half} on n{}", node + 1);
                eventually(&what, async || self.reads(node, half).await).await;
            }
        }
    }

    /// Checks the state after the merge with all nodes running.
    async fn check(&mut self) {
        self.merge().await;
        self.check_availability().await;
        self.write_history.write(&self.cluster, &self.last).await;
        self.write_history.repeat(&self.cluster).await;
        self.check_availability().await;
        self.cluster.wait_equal(&[SHARD]).await;
        for node in NODES {
            self.check_node(node).await;
        }
    }

    fn cluster(&mut self) -> &mut TestCluster {
        &mut self.cluster
    }
}

impl MergeScenario {
    async fn split(&self) {
        eventually("the shard is split", async || {
            let leader = self.cluster.leader(SHARD)?;
            let replica = self.cluster.replica(leader, SHARD)?;
            let outcome = self.cluster.on(leader, split(replica)).await;
            outcome.unwrap_or_else(|| Err(format!("n{} has ended", leader + 1)))
        })
        .await;
    }

    /// Merges the shards unless that is done, like placement after a request without an answer.
    async fn merge(&self) {
        eventually("the shards are one", async || self.merge_once().await).await;
    }

    async fn merge_once(&self) -> Result<(), String> {
        let leader = self.cluster.leader(SHARD)?;
        let left = self.cluster.replica(leader, SHARD)?;
        let merges = self.cluster.merges(leader);
        let right = self.cluster.registry(leader).shard(RIGHT);
        let attempt = async move {
            confirmed(&left).await?;
            let descriptor = left.reader().descriptor();
            if descriptor.range == KeyRange::ALL {
                return Ok(());
            }
            let right = right.map_err(|error| error.to_string())?;
            let wanted = MergePlan {
                left: SHARD,
                left_epoch: descriptor.epoch,
                right: RIGHT,
                right_epoch: right.reader().descriptor().epoch,
            };
            let merged = merges.merge(wanted).await;
            merged.map(drop).map_err(|error| error.to_string())
        };
        let outcome = self.cluster.on(leader, attempt).await;
        outcome.unwrap_or_else(|| Err(format!("n{} has ended", leader + 1)))
    }

    fn is_merged(&self, node: usize) -> Result<(), String> {
        let range = self.cluster.replica(node, SHARD)?.reader().descriptor().range;
        match range == KeyRange::ALL {
            true => Ok(()),
            false => Err(format!("{SHARD} has {range:?} on n{}", node + 1)),
        }
    }

    async fn reads(&self, node: usize, half: &str) -> Result<(), String> {
        self.cluster.check(node);
        let key = Key::from(format!("{half}/value"));
        let replica = self.cluster.registry(node).shard_of(&key);
        let replica = replica.map_err(|error| error.to_string())?;
        self.write_history.read(&self.cluster, node, replica, key).await
    }

    async fn check_node(&self, node: usize) {
        let shards = self.cluster.registry(node).shards();
        let descriptors = shards.iter().map(|shard| shard.reader().descriptor());
        let descriptors: Vec<_> = descriptors.collect();
        assert_eq!(descriptors.len(), 1, "n{}: {descriptors:?}", node + 1);
        assert_eq!(descriptors[0].id, SHARD);
        assert_eq!(descriptors[0].range, KeyRange::ALL);
        let row = shards[0].reader().row();
        assert_eq!(row.merge.absorbed, [RIGHT], "n{}", node + 1);
        let checked = self.write_history.check(shards[0].reader());
        assert_eq!(checked, Ok(()), "n{}", node + 1);
        let here = NodeId(node as u64 + 1);
        let left = BTreeSet::from([descriptors[0].replica_on(here).unwrap().id]);
        let right = BTreeSet::from([right_replica(here)]);
        assert_eq!(self.cluster.rows(node), left, "in rows of n{}", node + 1);
        eventually("the right half has ended", async || match self.cluster.ended(node) == right {
            true => Ok(()),
            false => Err(format!("not in the log of n{}", node + 1)),
        })
        .await;
        assert_eq!(self.cluster.created_replicas(node), &left | &right, "n{}", node + 1);
        self.cluster.check(node);
    }
}

fn right_replica(node: NodeId) -> ReplicaId {
    ReplicaId(RIGHT.0 + node.0)
}

/// Waits until all entries committed by earlier leaders are applied, so that the shard's state is current.
async fn confirmed(replica: &Replica) -> Result<(), String> {
    let failed = |error: Error| error.to_string();
    let position = replica.read_position().await.map_err(failed)?;
    replica.group().wait_applied(position).await.map_err(failed)
}

/// Tries to split the shard once, on the leader.
async fn split(replica: Replica) -> Result<(), String> {
    confirmed(&replica).await?;
    let planned = replica.reader().descriptor();
    if planned.range.end.is_some() {
        return Ok(());
    }
    let child =
        |parent: &shard::Replica| shard::Replica { id: right_replica(parent.node), node: parent.node };
    let command = Split {
        at: Key::from_static(HALVES[1].as_bytes()),
        child: RIGHT,
        left: shard::Size::default(),
        replicas: planned.replicas.iter().map(child).collect(),
    };
    match replica.split(planned.epoch, command).await {
        Ok(SplitOutcome::Done { .. }) => Ok(()),
        outcome => Err(format!("{outcome:?}")),
    }
}

#[test]
fn a_crash_at_any_step_of_a_merge_loses_nothing() {
    crash_at_every_step::<MergeScenario>();
}

/// No shard is frozen while one of its replicas could not follow.
#[test]
fn a_merge_does_not_start_while_a_replica_is_down() {
    run_test(async {
        let mut scenario = MergeScenario::prepare().await;
        let leader = scenario.leader().await;
        let away = (leader + 1) % NODES.len();
        scenario.cluster.crash(&[away], Crash::Kill { kept: EVERYTHING });
        scenario.check_availability().await;
        let refused = scenario.merge_once().await.unwrap_err();
        let is_away = ["connection refused", "does not answer"];
        assert!(is_away.iter().any(|why| refused.contains(why)), "{refused}");
        let here = scenario.cluster.registry(leader);
        let row = |id| here.shard(id).unwrap().reader().row();
        assert!(row(RIGHT).frozen().is_none());
        assert_eq!(row(SHARD).merge, Merge::default());
        scenario.cluster.open(away).await;
        scenario.check().await;
    });
}

/// A node deletes its replica because of this answer, but another leader may have added the replica
/// meanwhile.
#[test]
fn a_leader_without_a_majority_does_not_report_the_members_of_its_shard() {
    run_test(async {
        let mut scenario = MergeScenario::prepare().await;
        let leader = scenario.leader().await;
        let question = Request::Internal(InternalRequest::Membership(ReplicaName {
            shard: SHARD,
            replica: ReplicaId(99),
        }));
        let answer = scenario.cluster.ask_node(leader, question.clone()).await;
        let answer = answer.unwrap();
        assert!(
            matches!(
                answer,
                Response::Internal(InternalResponse::Membership(MembershipStatus::NonMember, _))
            ),
            "{answer:?}"
        );
        let others = NODES.into_iter().filter(|node| *node != leader);
        let others: Vec<usize> = others.collect();
        scenario.cluster.crash(&others, Crash::Kill { kept: EVERYTHING });
        let refused = scenario.cluster.ask_node(leader, question).await.unwrap_err();
        assert_eq!(refused.effect(), Effect::None, "{refused}");
    });
}

/// The replica has applied neither the merge nor the freeze. Its own log contains both.
#[test]
fn the_last_replica_to_merge_first_applies_the_freeze_of_the_right_half() {
    run_test(async {
        let mut scenario = MergeScenario::prepare().await;
        let late = (scenario.leader().await + 1) % NODES.len();
        scenario.cluster.block_entries(late, SHARD);
        scenario.merge().await;
        assert_eq!(scenario.cluster.registry(late).shards().len(), 2);
        scenario.write_history.write(&scenario.cluster, &scenario.late).await;
        scenario.cluster.unblock_entries();
        scenario.check().await;
    });
}

/// The missed entries were removed by log compaction, so the replica receives the merged shard as a snapshot,
/// which also ends the right half.
#[test]
fn a_replica_that_was_down_for_long_receives_the_merged_shard_as_a_snapshot() {
    run_test(async {
        let mut scenario = MergeScenario::prepare().await;
        let late = (scenario.leader().await + 1) % NODES.len();
        scenario.cluster.block_entries(late, SHARD);
        scenario.merge().await;
        scenario.cluster.crash(&[late], Crash::Kill { kept: EVERYTHING });
        scenario.cluster.unblock_entries();
        scenario.check_availability().await;
        scenario.cluster.purge().await;
        scenario.cluster.open(late).await;
        scenario.check().await;
    });
}

/// The left half was idle, so the timestamp of its consistent snapshot is below that of earlier writes to the
/// right half.
#[test]
fn a_scan_during_a_merge_returns_all_earlier_writes() {
    run_test(async {
        let mut scenario = MergeScenario::prepare().await;
        let right = vec![late_write(HALVES[1])];
        scenario.write_history.write(&scenario.cluster, &right).await;
        let leader = scenario.leader().await;
        let scan = |range: KeyRange, snapshot| Scan {
            range,
            keys_max: 2,
            bytes_max: 1 << 20,
            reverse: false,
            keys_only: true,
            read: ReadKind::Linearizable,
            snapshot,
            moment: ScanMoment::PerShard,
            skips_etcd: false,
        };
        let left = scenario.cluster.replica(leader, SHARD).unwrap();
        let range = left.reader().descriptor().range;
        let first = scenario.cluster.on(leader, async move { left.scan(scan(range, None)).await });
        let first = first.await.unwrap().unwrap();
        assert!(first.rest_snapshot.is_some());
        scenario.merge().await;
        // All state in memory is lost.
        scenario.cluster.crash(&NODES, Crash::Kill { kept: EVERYTHING });
        for node in NODES {
            scenario.cluster.open(node).await;
        }
        // A node that has not merged yet would end the consistent snapshot at the end of its own shard.
        for node in NODES {
            eventually("the shards are one", async || scenario.is_merged(node)).await;
        }
        // Continues like a client: with the remaining range and the reported consistent snapshot.
        let mut rest = Some((first.rest.unwrap().start, first.rest_snapshot));
        let mut keys = Vec::new();
        while let Some((start, snapshot)) = rest {
            let range = KeyRange { start, end: None };
            let Response::Keys(KeyResponse::Scan(page)) =
                scenario.cluster.ask(Request::Keys(KeyRequest::Scan(scan(range, snapshot)))).await
            else {
                unreachable!("a scan returns a scan response");
            };
            keys.extend(page.items.into_iter().map(|item| item.key));
            rest = page.rest.map(|rest| (rest.start, page.rest_snapshot));
        }
        let late = Key::from(format!("{}/late", HALVES[1]));
        assert!(keys.contains(&late), "{keys:?}");
    });
}
