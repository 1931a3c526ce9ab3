//! Measures the shards that this node leads. Placement and the limits of keyspaces need their exact sizes.
//!
//! - **A split divides the size as it was measured before,** so writes in between are counted in the wrong half. The leader
//!   therefore measures a shard after each change of its range, and proposes a correction. Then it measures again, since a
//!   correction may be ignored, or be made by two leaders.
//! - **A keyspace of etcd clients stores its history as keys.** Each revision has one, which lists its changes. These *revision
//!   lists* do not count for the limit of the keyspace.
//! - **The size of old versions is not stored.** The leader measures it once too, since a move must count them.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use quorate_api::error::Result;
use quorate_api::etcd::names;
use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::{KeyRange, ReplicaId, ShardId};
use quorate_cluster::node::replicas::read_error::read_failed;
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::node::replicas::sweep::Sweep;
use quorate_storage::shard::command::SizeCorrection;
use quorate_storage::shard::measure::Measured;
use quorate_storage::shard::{ReadError, ShardReader};

use crate::host::Host;
use crate::host_cell::HostCell;

/// The pause between two searches for shards to measure.
const TICK: Duration = Duration::from_secs(1);
/// The most shards that are measured after one search.
const MEASURED_MAX: usize = 16;
/// The pause after a shard was measured, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 9;

/// A replica with the epoch of its shard's bounds, which rises with each split and merge.
type Bounds = (ReplicaId, u64);

/// Corrects the sizes of shards until the node stops.
pub(crate) async fn correct(node: HostCell, stop: CancellationToken) -> TaskResult {
    let mut exact = BTreeMap::new();
    let mut sweep = Sweep::default();
    let rounds = async {
        loop {
            sleep(TICK).await;
            if let Ok(host) = node.get() {
                correct_some(host, &mut exact, &mut sweep).await;
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
    Ok(())
}

/// `exact` has the replicas whose recorded size was right, each with the epoch of its bounds at that time.
async fn correct_some(host: &Host, exact: &mut BTreeMap<ReplicaId, u64>, sweep: &mut Sweep) {
    if host.disk.space.disk_space() == DiskSpace::Full {
        return;
    }
    let is_exact = |replica: &Replica| {
        exact.get(&replica.group().replica()) == Some(&replica.reader().row().descriptor.epoch.bounds)
    };
    let mut replicas = sweep.next(&host.replicas.registry);
    replicas.retain(|replica| replica.leads() && !is_exact(replica));
    replicas.iter().for_each(|replica| sweep.keep(replica));
    if !replicas.is_empty() {
        exact.retain(|replica, _| !host.replicas.registry.is_retired(*replica));
    }

    // Recently written shards come first. Otherwise a new split would wait for all idle shards after a start of the node.
    replicas.sort_by_cached_key(|replica| replica.reader().last_timestamp());
    for replica in replicas.iter().rev().take(MEASURED_MAX) {
        match correct_shard(replica).await {
            Ok(bounds) => exact.extend(bounds),
            Err(error) => debug!(group = %replica.group().id(), %error, "size not checked; this is repeated"),
        }
    }
}

/// Measures a shard. Returns its bounds if the recorded size is right, and otherwise proposes a correction.
async fn correct_shard(replica: &Replica) -> Result<Option<Bounds>> {
    let group = replica.group();
    let reader = replica.reader().clone();
    let row = reader.row();
    let epoch = row.descriptor.epoch;
    let recorded = row.size;

    let began = Instant::now();
    let measured = offload(move || reader.measure_at(&row, &row.descriptor.range)).await;
    let pause = began.elapsed() * PAUSE_FACTOR;

    let exact = match measured.map_err(|error| read_failed(error, group.id()))? {
        Some(Measured { size, .. }) if size == recorded => Some((group.replica(), epoch.bounds)),
        Some(Measured { size: measured, .. }) => {
            info!(group = %group.id(), recorded = recorded.bytes, measured = measured.bytes, "correcting the size");
            replica.correct_size(epoch, SizeCorrection { recorded, measured }).await?;
            None
        }
        None => None,
    };
    sleep(pause).await;
    Ok(exact)
}

/// Measures old versions until the node stops. They can be many times the size of a shard, so this is a task of its own.
pub(crate) async fn measure_old_versions(node: HostCell, stop: CancellationToken) -> TaskResult {
    let mut sweep = Sweep::default();
    let rounds = async {
        loop {
            sleep(TICK).await;
            let Ok(host) = node.get() else { continue };
            for replica in sweep.next(&host.replicas.registry) {
                maybe_measure_old_versions(replica).await;
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
    Ok(())
}

async fn maybe_measure_old_versions(replica: Replica) {
    if !replica.leads() || replica.reader().knows_old_versions() {
        return;
    }

    let began = Instant::now();
    let reader = replica.reader().clone();
    if let Err(error) = offload(move || reader.measure_old_versions()).await {
        debug!(group = %replica.group().id(), %error, "old versions not measured; this is repeated");
    }
    sleep(began.elapsed() * PAUSE_FACTOR).await;
}

/// For each led shard with the history of an etcd keyspace, sends its size without that history. Runs until the node stops.
pub(crate) async fn count_without_history(
    node: HostCell,
    counted_bytes: watch::Sender<BTreeMap<ShardId, u64>>,
    stop: CancellationToken,
) -> TaskResult {
    let mut histories: BTreeMap<(KeyspaceName, Bounds), Measured> = BTreeMap::new();
    while stop.run_until_cancelled(sleep(TICK)).await.is_some() {
        let Ok(host) = node.get() else { continue };
        let mut earlier_histories = std::mem::take(&mut histories);
        let mut counted = BTreeMap::new();

        let keyspaces = host.cluster.keyspaces.for_etcd().into_iter().filter(|it| !it.retired);
        for keyspace in keyspaces.map(|it| it.keyspace) {
            let range = keyspace.stored_range(&names::revisions_from(0));
            let Some(replica) = host.replicas.registry.shard_of(&range.start).ok().filter(Replica::leads)
            else {
                continue;
            };

            let reader = replica.reader().clone();
            let shard = reader.descriptor();
            let cache_key = (keyspace.name, (replica.group().replica(), shard.epoch.bounds));
            let earlier = earlier_histories.remove(&cache_key).unwrap_or_default();
            match offload(move || measure_history(&reader, &range, earlier)).await {
                Ok(Some(EtcdSizes { history, other_bytes })) => {
                    counted.insert(shard.id, other_bytes);
                    histories.insert(cache_key, history);
                }
                Ok(None) => {}
                Err(error) => debug!(shard = %shard.id, %error, "history not measured; this is repeated"),
            }
        }
        counted_bytes.send_replace(counted);
    }
    Ok(())
}

/// The two parts of a shard with a keyspace of etcd clients.
struct EtcdSizes {
    /// The revision lists.
    history: Measured,
    /// The size of all other keys and values.
    other_bytes: u64,
}

/// Measures the revision lists in `range`. Such a list never changes, and a compaction removes the oldest ones. So while the first
/// list of the `earlier` measurement exists, only the lists after its last one are read.
fn measure_history(
    reader: &ShardReader,
    range: &KeyRange,
    earlier: Measured,
) -> Result<Option<EtcdSizes>, ReadError> {
    let row = reader.row();
    let first = earlier.first.as_ref().map(|first| reader.measure_at(&row, &KeyRange::of_key(first)));
    let is_still_valid = first.transpose()?.flatten().is_some_and(|first| first.size.keys > 0);
    let earlier = if is_still_valid { earlier } else { Measured::default() };

    let after_last = earlier.last.as_ref().and_then(|last| KeyRange::of_key(last).end);
    let unread =
        KeyRange { start: after_last.unwrap_or_else(|| range.start.clone()), end: range.end.clone() };
    let Some(new) = reader.measure_at(&row, &unread)? else { return Ok(None) };

    let size = earlier.size.with(new.size);
    let history = Measured { size, first: earlier.first.or(new.first), last: new.last.or(earlier.last) };
    Ok(Some(EtcdSizes { history, other_bytes: row.size.without(size).bytes }))
}
