//! Removes versions and outcomes that are older than the history kept, in small batches between the applied
//! entries, and clears the data that removed replicas have left behind.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use quorate_base::env::tasks::{TaskResult, background};
use quorate_storage::machine::MachineError;
use quorate_storage::shard::Slots;

use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::Replica;
use crate::node::replicas::sweep::Sweep;

/// The pause between two rounds over all replicas.
const ROUND: Duration = Duration::from_secs(1);
/// Most steps of a round, for collection and for clearing, so that neither has to wait long for the other.
const COLLECTION_STEPS_MAX: usize = 512;
const CLEARING_STEPS_MAX: usize = 64;
/// Batches that one step writes.
const BATCHES: usize = 16;
/// The first steps of clearing write only one batch each. That is enough for a small replica.
const SHORT_CLEARING_STEPS: usize = 16;
/// How often idle shards with expired versions are searched for.
const ROUNDS_PER_IDLE_SEARCH: u64 = 30;
/// Fewer expired versions keep no copy from fitting on a disk, and are not worth waking a shard.
const EXPIRED_BYTES_MIN: u64 = 1024 * 1024;

/// Runs until `stop`. A failure ends the node, since the engine is poisoned then.
pub async fn run(
    registry: Arc<Registry>,
    slots: Arc<Slots>,
    collectors: usize,
    stop: CancellationToken,
) -> TaskResult {
    let (mut sweep, mut rounds) = (Sweep::default(), 0_u64);
    while stop.run_until_cancelled(sleep(ROUND)).await.is_some() {
        rounds += 1;
        if rounds.is_multiple_of(ROUNDS_PER_IDLE_SEARCH) {
            stop.run_until_cancelled(raise_idle(&registry)).await;
        }
        // Only applied entries raise the floors of a shard.
        let replicas = sweep.next(&registry);
        let shares =
            (0..collectors).map(|first| replicas.iter().skip(first).step_by(collectors).cloned().collect());
        // All steps complete, also after a failure: the engine is closed only after this task has ended.
        let collections: Vec<_> = shares.map(|share| collect_in_steps(share, &stop)).collect();
        drop(replicas);
        for unfinished in join_all(collections).await {
            unfinished?.iter().for_each(|replica| sweep.keep(replica));
        }
        clear(&slots, &stop).await?;
    }
    Ok(())
}

/// Proposes an empty entry in the shards that would otherwise keep expired versions until their next write. These take disk
/// space, and a new replica would need space for them too. A failure is repeated at the next search.
async fn raise_idle(registry: &Registry) {
    let idle = registry.shards_where(|replica| {
        replica.leads() && (keeps_old_deletion(replica) || keeps_many_expired_versions(replica))
    });
    let _ = timeout(ROUND, join_all(idle.iter().map(Replica::raise_timestamp))).await;
}

/// Each range deletion stores an outcome. The empty entry stores none, so one is enough.
fn keeps_old_deletion(replica: &Replica) -> bool {
    let row = replica.reader().row();
    let is_idle = row.last_timestamp < replica.time_ago(Duration::from_millis(row.history_retention_ms));
    is_idle && row.floors.history < row.last_outcome
}

/// Each entry drops the expired versions, so a shard with writes has few.
fn keeps_many_expired_versions(replica: &Replica) -> bool {
    let row = replica.reader().row();
    let held = row.holds.oldest(replica.time_ago(Duration::ZERO));
    let floor = replica.time_ago(Duration::from_millis(row.history_retention_ms)).min(held);
    replica.reader().old_version_bytes_up_to(floor) >= EXPIRED_BYTES_MIN
}

/// One round of a collector. Returns the replicas that may have more.
async fn collect_in_steps(
    mut replicas: VecDeque<Replica>,
    stop: &CancellationToken,
) -> Result<VecDeque<Replica>, MachineError> {
    for _ in 0..COLLECTION_STEPS_MAX {
        if replicas.is_empty() || stop.is_cancelled() {
            break;
        }
        replicas = background(move || collect(replicas)).await?;
    }
    Ok(replicas)
}

/// Collects some batches, one from each replica in turn, and returns the replicas that may have more. Blocks. A replica can
/// apply entries between two of its batches.
fn collect(mut replicas: VecDeque<Replica>) -> Result<VecDeque<Replica>, MachineError> {
    let mut batches = 0;
    while batches < BATCHES
        && let Some(replica) = replicas.pop_front()
    {
        if replica.group().collect()? {
            replicas.push_back(replica);
            batches += 1;
        }
    }
    Ok(replicas)
}

/// Clears slots at low priority. A busy node pauses after each step, so a large replica would take many minutes with one batch
/// in each step.
async fn clear(slots: &Arc<Slots>, stop: &CancellationToken) -> Result<(), MachineError> {
    for step in 0..CLEARING_STEPS_MAX {
        let (slots, batches) = (Arc::clone(slots), if step < SHORT_CLEARING_STEPS { 1 } else { BATCHES });
        // A step always completes: the engine is closed only after this task has ended.
        if stop.is_cancelled() || !background(move || clear_batches(&slots, batches)).await? {
            return Ok(());
        }
    }
    Ok(())
}

/// Returns true if there may be more to clear. Blocks.
fn clear_batches(slots: &Slots, batches: usize) -> Result<bool, MachineError> {
    for _ in 0..batches {
        if !slots.clear()? {
            return Ok(false);
        }
    }
    Ok(true)
}
