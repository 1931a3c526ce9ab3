//! Splits a shard at a key. `agent/stepper.rs` or the server's `host/leading.rs` requests the split.
//!
//! 1. The leader checks the key, and estimates the size of the left half unless the caller knows it. It measures that half
//!    only for a keyspace. The server's `keys/sizes.rs` later makes both sizes exact.
//! 2. Placement allocates ids for the new shard and its replicas.
//! 3. The leader proposes the split. Every replica then applies it: see `shard/split.rs` in `storage`.

use quorate_api::error::{Error, Result};
use quorate_base::env::tasks::offload;
use quorate_base::types::shard::{ShardDescriptor, Size};
use quorate_base::types::{Key, ReplicaId, ShardId, keyspace, shard};
use quorate_storage::shard::command::{Split, SplitOutcome};

use crate::node::placement::client::PlacementClient;
use crate::node::replicas::replica::{Replica, merge_in_progress};
use crate::node::routing::keyspaces::Keyspaces;

/// The keys that an estimate reads on each side of the split key. It is exact for a smaller half, such as the newest keys of a log.
const ESTIMATE_KEYS_MAX: u64 = 50_000;

/// Splits the shard of a replica that is the leader, and returns both halves. Fails if the shard has changed
/// since it was read here. `left_size` is the size below `at`, if it is known.
///
/// Not cancel-safe: a dropped call may have taken effect.
pub async fn split(
    replica: &Replica,
    placement: &PlacementClient,
    keyspaces: &Keyspaces,
    at: Key,
    left_size: Option<Size>,
) -> Result<(ShardDescriptor, ShardDescriptor)> {
    let group = replica.group();
    group.leading()?;
    let planned = replica.reader().descriptor();
    check_split_key(&planned, &at)?;

    let reader = replica.reader().clone();
    let key = at.clone();
    let must_be_exact = keyspaces.needs_exact_split(&planned.range, &at);
    let measure = move || match left_size {
        Some(size) => Ok(size),
        None if must_be_exact => reader.size_below(&key),
        None => reader.estimate_size_below(&key, ESTIMATE_KEYS_MAX),
    };
    let measured = offload(measure).await;
    let left_size = measured.map_err(|error| Error::Internal(format!("measure {}: {error}", group.id())))?;

    // One id for the new shard, then one for each of its replicas. The ids of a failed split stay unused.
    let first_id = placement.take_ids(1 + planned.replicas.len() as u64).await?;
    let split = Split {
        at: at.clone(),
        child: ShardId(first_id),
        left: left_size,
        replicas: child_replicas(&planned, first_id + 1),
    };

    match replica.split(planned.epoch, split).await? {
        SplitOutcome::Done { left, right } => Ok((left, right)),
        SplitOutcome::Stale { current } => {
            Err(Error::StaleEpoch { group: group.id(), current: vec![current] })
        }
        SplitOutcome::Joint => Err(Error::unavailable(group.id(), "its membership is being changed")),
        SplitOutcome::Merging => Err(merge_in_progress(group)),
        SplitOutcome::StaleTimestamp => Err(Error::unavailable(group.id(), "its leader has changed")),
        SplitOutcome::Refused { reason } => Err(Error::invalid("at", reason)),
    }
}

/// Checks that both halves get a range that is not empty, and that no etcd keyspace is divided.
fn check_split_key(planned: &ShardDescriptor, at: &Key) -> Result<()> {
    if keyspace::is_inside_whole(at) {
        let reason = "a keyspace of the etcd API stays in one shard; choose a key outside of it";
        return Err(Error::invalid("at", reason));
    }

    if !planned.range.contains(at) || planned.range.start == *at {
        let key = at.escape_ascii().to_string();
        let reason =
            format!("{key:?} is not a valid split point of {}, whose range is {}", planned.id, planned.range);
        return Err(Error::invalid("at", reason));
    }
    Ok(())
}

/// The replicas of the new shard: one for each replica of the parent, on the same node and of the same kind.
fn child_replicas(planned: &ShardDescriptor, first_id: u64) -> Vec<shard::Replica> {
    let replicas = planned.replicas.iter().zip(first_id..);
    replicas
        .map(|(parent, number)| shard::Replica { id: ReplicaId::new(number, parent.id.kind()), ..*parent })
        .collect()
}
