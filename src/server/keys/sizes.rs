//! Keeps the sizes right that limits of keyspaces and placement rely on, in the shards that this node leads.
//!
//! - **A split divides the size as it was measured before,** so writes in between are counted in the wrong half. The leader
//!   measures each shard once for each of its ranges, and proposes the difference. It measures again after that, since a
//!   correction may be ignored, or be made by two leaders.
//! - **A keyspace of etcd clients stores its history as keys,** one list for each revision. They do not count for its limit.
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

/// Between two looks at the shards.
const TICK: Duration = Duration::from_secs(1);
/// Shards that are measured after one look.
const MEASURED_MAX: usize = 16;
/// The pause after a shard was measured, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 9;

/// A replica, and the epoch of its range.
type Bounds = (ReplicaId, u64);

/// Corrects the sizes of shards until the node stops.
pub(crate) async fn correct(node: HostCell, stop: CancellationToken) -> TaskResult {
    let (mut exact, mut sweep) = (BTreeMap::new(), Sweep::default());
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

/// `exact` has the bounds epoch in which the size of each replica was found to be exact.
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
    // After a start, the halves of a new split do not wait for all idle shards.
    replicas.sort_by_cached_key(|replica| replica.reader().last_timestamp());
    for replica in replicas.iter().rev().take(MEASURED_MAX) {
        match correct_shard(replica).await {
            Ok(bounds) => exact.extend(bounds),
            Err(error) => debug!(group = %replica.group().id(), %error, "size not checked; this is repeated"),
        }
    }
}

/// Returns the range in which the size was found to be exact.
async fn correct_shard(replica: &Replica) -> Result<Option<Bounds>> {
    let (group, began) = (replica.group(), Instant::now());
    let (reader, row) = (replica.reader().clone(), replica.reader().row());
    let (epoch, recorded) = (row.descriptor.epoch, row.size);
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

/// Measures old versions until the node stops. They can be many times the size of a shard, so no correction waits for this.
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

/// Until the node stops, sends the sizes of its shards with keyspaces of etcd clients, without their history.
pub(crate) async fn count_without_history(
    node: HostCell,
    counted_bytes: watch::Sender<BTreeMap<ShardId, u64>>,
    stop: CancellationToken,
) -> TaskResult {
    let mut known: BTreeMap<(KeyspaceName, Bounds), Measured> = BTreeMap::new();
    while stop.run_until_cancelled(sleep(TICK)).await.is_some() {
        let Ok(host) = node.get() else { continue };
        let (mut before, mut counted) = (std::mem::take(&mut known), BTreeMap::new());
        for keyspace in
            host.cluster.keyspaces.for_etcd().into_iter().filter(|it| !it.retired).map(|it| it.keyspace)
        {
            let range = keyspace.stored_range(&names::revisions_from(0));
            let Some(replica) = host.replicas.registry.shard_of(&range.start).ok().filter(Replica::leads)
            else {
                continue;
            };
            let (reader, shard) = (replica.reader().clone(), replica.reader().descriptor());
            let cache_key = (keyspace.name, (replica.group().replica(), shard.epoch.bounds));
            let earlier = before.remove(&cache_key).unwrap_or_default();
            match offload(move || without_lists(&reader, &range, earlier)).await {
                Ok(Some((bytes, lists))) => {
                    counted.insert(shard.id, bytes);
                    known.insert(cache_key, lists);
                }
                Ok(None) => {}
                Err(error) => debug!(shard = %shard.id, %error, "history not measured; this is repeated"),
            }
        }
        counted_bytes.send_replace(counted);
    }
    Ok(())
}

/// The bytes of a shard without the lists in a range, and these lists. A list never changes, and a compaction removes the
/// first ones. So while the first of the `earlier` ones exists, only new lists are read.
fn without_lists(
    reader: &ShardReader,
    range: &KeyRange,
    earlier: Measured,
) -> Result<Option<(u64, Measured)>, ReadError> {
    let row = reader.row();
    let first = earlier.first.as_ref().map(|first| reader.measure_at(&row, &KeyRange::of_key(first)));
    let is_complete = first.transpose()?.flatten().is_some_and(|first| first.size.keys > 0);
    let earlier = if is_complete { earlier } else { Measured::default() };
    let behind = earlier.last.as_ref().and_then(|last| KeyRange::of_key(last).end);
    let unread = KeyRange { start: behind.unwrap_or_else(|| range.start.clone()), end: range.end.clone() };
    Ok(reader.measure_at(&row, &unread)?.map(|new| {
        let size = earlier.size.with(new.size);
        let lists = Measured { size, first: earlier.first.or(new.first), last: new.last.or(earlier.last) };
        (row.size.without(size).bytes, lists)
    }))
}
