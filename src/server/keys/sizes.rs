//! Measures the shards that this node leads. Placement and the limits of keyspaces need their exact sizes.
//!
//! - **A split divides the size inexactly.** The leader therefore measures each half, and proposes a correction. Then it measures
//!   again, since a correction may be ignored, or be made by two leaders.
//! - **The leader confirms an exact size in the log,** so that no later leader reads the shard again. The confirmation is part of
//!   the row: it outlasts restarts and snapshots, and the merge of two confirmed shards.
//! - **A keyspace of etcd clients stores its history as keys.** Each revision has one, which lists its changes. These *revision
//!   lists* do not count for the limit of the keyspace.
//! - **The size of old versions is not stored.** A move must count them, so the leader measures them if its replica has not
//!   seen the whole history. That reads the writes of that time, not the current keys.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use quorate_api::error::Result;
use quorate_api::etcd::names;
use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::report::AFTER_0_11_FEATURE_LEVEL;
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
/// Measuring a shard with fewer keys costs less than waking its group for a confirmation.
const CONFIRMED_KEYS_MIN: u64 = 1_000;
/// A shard without a majority delays the others by at most this time.
const CONFIRMATION_MAX: Duration = Duration::from_secs(2);

/// A replica with the epoch of its shard's bounds, which rises with each split and merge.
type Bounds = (ReplicaId, u64);

/// Corrects the sizes of shards until the node stops.
pub(crate) async fn correct(
    node: HostCell,
    confirms_small_shards: bool,
    stop: CancellationToken,
) -> TaskResult {
    let confirmed_keys_min = if confirms_small_shards { 0 } else { CONFIRMED_KEYS_MIN };
    let mut exact = BTreeMap::new();
    let mut sweep = Sweep::default();
    let rounds = async {
        loop {
            sleep(TICK).await;
            if let Ok(host) = node.get() {
                correct_some(host, confirmed_keys_min, &mut exact, &mut sweep).await;
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
    Ok(())
}

/// `exact` has the replicas whose recorded size was right, each with the epoch of its bounds at that time.
async fn correct_some(
    host: &Host,
    confirmed_keys_min: u64,
    exact: &mut BTreeMap<ReplicaId, u64>,
    sweep: &mut Sweep,
) {
    if host.disk.space.disk_space() == DiskSpace::Full {
        return;
    }

    let can_confirm = host.cluster.members.all_support(AFTER_0_11_FEATURE_LEVEL);
    let mut unmeasured = Vec::new();
    let mut unconfirmed = Vec::new();
    for replica in sweep.next(&host.replicas.registry) {
        let row = replica.reader().row();
        if !replica.leads() || row.is_size_confirmed {
            continue;
        }
        if exact.get(&replica.group().replica()) != Some(&row.descriptor.epoch.bounds) {
            sweep.keep(&replica);
            unmeasured.push(replica);
        } else if can_confirm && row.size.keys >= confirmed_keys_min && row.frozen().is_none() {
            unconfirmed.push((replica, row.descriptor.epoch));
        }
    }
    if !unmeasured.is_empty() {
        exact.retain(|replica, _| !host.replicas.registry.is_retired(*replica));
    }

    for (replica, epoch) in unconfirmed {
        if let Ok(Err(error)) = timeout(CONFIRMATION_MAX, replica.confirm_size(epoch)).await {
            debug!(group = %replica.group().id(), %error, "size not confirmed; this is repeated");
        }
    }

    // Recently written shards come first. Otherwise a new split would wait for all idle shards after a start of the node.
    unmeasured.sort_by_cached_key(|replica| replica.reader().last_timestamp());
    let mut pause = Duration::ZERO;
    for replica in unmeasured.iter().rev().take(MEASURED_MAX) {
        match correct_shard(replica, &mut pause).await {
            Ok(Some((id, bounds))) => {
                exact.insert(id, bounds);
                sleep(std::mem::take(&mut pause)).await;
            }
            // The pause comes later, since the other half of a split has a wrong size too.
            Ok(None) => {}
            Err(error) => debug!(group = %replica.group().id(), %error, "size not checked; this is repeated"),
        }
    }
    if !pause.is_zero() {
        sleep(pause).await;
    }
}

/// Measures a shard, and adds to the `pause` for that. Returns its bounds if the recorded size is right, and otherwise proposes
/// a correction.
async fn correct_shard(replica: &Replica, pause: &mut Duration) -> Result<Option<Bounds>> {
    let group = replica.group();
    let term = group.leading()?;
    let reader = replica.reader().clone();
    let row = reader.row();
    let epoch = row.descriptor.epoch;
    let recorded = row.size;

    // A correction by an earlier leader could still change the size.
    if row.applied.position.is_none_or(|position| position.term < term) {
        return Ok(None);
    }

    let began = Instant::now();
    let measured = offload(move || reader.measure_at(&row, &row.descriptor.range)).await;
    *pause += began.elapsed() * PAUSE_FACTOR;

    match measured.map_err(|error| read_failed(error, group.id()))? {
        Some(Measured { size, .. }) if size == recorded => Ok(Some((group.replica(), epoch.bounds))),
        Some(Measured { size: measured, .. }) => {
            info!(group = %group.id(), recorded = recorded.bytes, measured = measured.bytes, "correcting the size");
            replica.correct_size(epoch, SizeCorrection { recorded, measured }).await?;
            Ok(None)
        }
        None => Ok(None),
    }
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
