//! A new replica of the largest shard on a new node, and its removal. etcd gets a new member.

use std::time::Duration;

use quorate::client::Admin;
use quorate::types::shard::Size;
use quorate::types::{ReplicaId, ShardId};
use tokio::time::{Instant, sleep};

use super::args::{Args, Part};
use super::report::print;
use crate::Failed;
use crate::measure::requests::Data;
use crate::stores::Store;
use crate::stores::cluster::{CHANGE_MAX, Cluster};
use crate::stores::etcd::MEMBER_DELAY;
use crate::stores::usage::cpu_seconds;

/// Time limit for the removal of the keys.
const REMOVAL_MAX: Duration = Duration::from_secs(180);
/// A node without replicas removes no keys if it uses less than this share of a core in each step of the quiet time. That
/// time is longer than the pauses of the removal.
const IDLE_SHARE: f64 = 0.03;
const STEP: Duration = Duration::from_secs(1);
const QUIET: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(100);

/// The only replica on the last node.
struct NewReplica {
    shard: ShardId,
    id: ReplicaId,
    size: Size,
}

/// Placement stays paused, so that the new node gets nothing else.
pub(super) async fn measure(store: &mut Store, args: &Args) -> Result<(), Failed> {
    store.wait_at_rest().await?;
    if let Some(etcd) = store.etcd_mut() {
        sleep(MEMBER_DELAY).await;
        let began = Instant::now();
        let node = etcd.add_learner().await?;
        etcd.wait_for_key(node, &Data::key(args.keys - 1)).await?;
        print_speed(store, args.keys, began.elapsed());
        return Ok(());
    }

    store.cluster()?.set_paused(true).await?;
    store.cluster_mut()?.join(1).await?;
    let node = store.cluster()?.processes.count() - 1;
    let replica = add(store, node).await?;
    if !args.has(Part::Removal) {
        return Ok(());
    }
    let removed = remove(store, node, &replica).await;
    if removed.is_err() {
        // It would take processor time from the following parts.
        store.cluster_mut()?.processes.kill(node)?;
    }
    removed
}

async fn add(store: &Store, node: usize) -> Result<NewReplica, Failed> {
    let cluster = store.cluster()?;
    let shards = cluster.overview().await?.shards;
    let sizes = shards.iter().filter_map(|shard| Some((shard.report.as_ref()?.size, shard.shard.id)));
    let (size, shard) = sizes.max_by_key(|(size, _)| size.bytes).ok_or("no shard has reported its size")?;
    let node = cluster.ready_status(node).await?.member.id;
    let began = Instant::now();
    let descriptor = Admin::new(cluster.sender()).add_replica(shard, node, Some(CHANGE_MAX)).await?;
    print_speed(store, size.keys, began.elapsed());
    let id = descriptor.replica_on(node).ok_or("the shard does not have the new replica")?.id;
    Ok(NewReplica { shard, id, size })
}

fn print_speed(store: &Store, keys: u64, time: Duration) {
    let speed = keys as f64 / time.as_secs_f64();
    print(store, "a new replica", format!("{speed:.0} keys per second, for {keys} keys"));
}

/// A node does not report when the keys are gone. But it has no other work, so its processor time shows the end.
async fn remove(store: &Store, node: usize, replica: &NewReplica) -> Result<(), Failed> {
    let (cluster, keys) = (store.cluster()?, replica.size.keys);
    store.wait_idle().await?;
    let began = Instant::now();
    Admin::new(cluster.sender()).remove_replica(replica.shard, replica.id, Some(CHANGE_MAX)).await?;
    while cluster.status(node).await?.groups.iter().any(|group| group.replica == replica.id) {
        if began.elapsed() > REMOVAL_MAX {
            return Err(format!("the node still has the replica after {REMOVAL_MAX:?}").into());
        }
        sleep(POLL).await;
    }
    let ended = end_of_work(cluster, node, began + REMOVAL_MAX).await?;
    let ended = ended.ok_or_else(|| format!("{keys} keys are not removed after {REMOVAL_MAX:?}"))?;
    let seconds = (ended - began).as_secs_f64();
    print(store, "removal of that replica, until its node is idle", format!("{keys} keys in {seconds:.0} s"));
    Ok(())
}

/// Waits until a node is idle, and returns when it was last busy. `None`: it is still busy after `limit`.
async fn end_of_work(cluster: &Cluster, node: usize, limit: Instant) -> Result<Option<Instant>, Failed> {
    let (pid, mut busy) = (cluster.processes.pid(node).ok_or("the new node has ended")?, Instant::now());
    while busy.elapsed() < QUIET && busy < limit {
        let before = cpu_seconds(pid)?;
        sleep(STEP).await;
        if cpu_seconds(pid)? - before > IDLE_SHARE * STEP.as_secs_f64() {
            busy = Instant::now();
        }
    }
    Ok((busy < limit).then_some(busy))
}
