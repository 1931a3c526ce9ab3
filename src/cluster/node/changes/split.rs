//! Splits a shard at a key: allocates ids for the new shard and proposes the split.

use quorate_api::error::{Error, Result};
use quorate_base::env::tasks::offload;
use quorate_base::types::shard::{ShardDescriptor, Size};
use quorate_base::types::{Key, ReplicaId, ShardId, keyspace, shard};
use quorate_storage::shard::command::{Split, SplitOutcome};

use crate::node::placement::client::PlacementClient;
use crate::node::replicas::replica::{Replica, merge_in_progress};

/// Splits the shard of a replica that is the leader, and returns both halves. Fails if the shard has changed
/// since it was read here. `left` is the size below `at`, if it is known. Not cancel-safe: a dropped call may have taken effect.
pub async fn split(
    replica: &Replica,
    placement: &PlacementClient,
    at: Key,
    left: Option<Size>,
) -> Result<(ShardDescriptor, ShardDescriptor)> {
    let group = replica.group();
    group.leading()?;
    let planned = replica.reader().descriptor();
    check(&planned, &at)?;
    let (reader, key) = (replica.reader().clone(), at.clone());
    let left = offload(move || left.map_or_else(|| reader.size_below(&key), Ok)).await;
    let left = left.map_err(|error| Error::Internal(format!("measure {}: {error}", group.id())))?;
    // The ids of a failed split stay unused.
    let first = placement.take_ids(1 + planned.replicas.len() as u64).await?;
    let split =
        Split { at: at.clone(), child: ShardId(first), left, replicas: children(&planned, first + 1) };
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

/// Checks that the key leaves both halves a range.
fn check(planned: &ShardDescriptor, at: &Key) -> Result<()> {
    if keyspace::is_inside_whole(at) {
        let reason = "a keyspace of the etcd API stays in one shard; choose a key outside of it";
        return Err(Error::invalid("at", reason));
    }
    match planned.range.contains(at) && planned.range.start != *at {
        true => Ok(()),
        false => Err(Error::invalid(
            "at",
            format!(
                "{:?} is not a valid split point of {}, whose range is {}",
                at.escape_ascii().to_string(),
                planned.id,
                planned.range
            ),
        )),
    }
}

/// One replica of the new shard on each node of the parent, and of the same kind.
fn children(planned: &ShardDescriptor, first: u64) -> Vec<shard::Replica> {
    let replicas = planned.replicas.iter().zip(first..);
    replicas
        .map(|(parent, number)| shard::Replica { id: ReplicaId::new(number, parent.id.kind()), ..*parent })
        .collect()
}
