//! Finds out whether a write will fail, before it blocks any key.
//!
//! Intents cost log entries, and other writes wait for them. So a write first reads what its conditions name. A linearizable
//! read that contradicts a condition is enough for a failure, which changes nothing. It proves no success: the intents do that.
//! The reads also show that the shards of the ranges have a majority.

use std::collections::BTreeMap;

use futures::FutureExt as _;
use futures::future::{join, join_all};
use tokio::time::{Instant, timeout_at};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{BatchGet, KeyRequest};
use quorate_base::types::request::{ReadKind, Write, WriteOutcome};
use quorate_base::types::transaction::Part;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_cluster::node::replicas::replica::Replica;
use quorate_storage::shard::transaction::Divided;

use crate::host::Host;
use crate::keys::transactions::ranges::{self, Seen};
use crate::request::context::Context;

/// Refuses a write if one of its shards is known to have no majority.
pub(crate) fn check_majorities(host: &Host, write: &Write) -> Result<()> {
    write.keys().try_for_each(|key| host.readiness.check_majority(key))?;
    write.ranges().try_for_each(|(_, range)| host.readiness.check_majority_in(range))
}

/// The result of the write if a condition does not hold now. `ranges` are the parts of its ranges. The error comes with a key
/// of the shard that has not answered.
pub(super) async fn failure(
    host: &Host,
    write: &Write,
    divided: &Divided,
    ranges: &[KeyRange],
) -> Result<Option<WriteOutcome>, (Error, Key)> {
    let is_in_range = |key: &Key| ranges.iter().any(|range| range.contains(key));
    let outside = |part: &Part| -> Vec<Key> {
        let keys = part.conditions.iter().filter(|(_, it)| !it.needs_value()).map(|(_, it)| it.key());
        keys.filter(|key| !is_in_range(key)).cloned().collect()
    };
    let parts = [&divided.first].into_iter().chain(&divided.others);
    let reads: Vec<_> = parts.map(|part| read_versions(host, outside(part))).collect();
    let (seen, read) = join(ranges::look(host, write, ranges), join_all(reads)).await;
    let scanned = match seen? {
        Seen::Named(keys) => keys.into_iter().map(|item| (item.key, item.versioned.version)),
        Seen::Other(failed) => return Ok(Some(failed)),
    };
    let versions: BTreeMap<Key, Timestamp> = scanned.chain(read.into_iter().flatten()).collect();
    Ok(first_failed(write, |key| versions.get(key).copied().or(is_in_range(key).then_some(Timestamp::ZERO))))
}

/// The versions of keys in one shard. Empty if the read fails, for example because the values are too large.
async fn read_versions(host: &Host, keys: Vec<Key>) -> Vec<(Key, Timestamp)> {
    let Some(first) = keys.first() else {
        return Vec::new();
    };
    let context = Context::of_node(&host.cluster.access, Instant::now() + ranges::LOOK_MAX);
    let get = &BatchGet::new(keys.clone(), ReadKind::Linearizable);
    let here = |replica: Replica| async move {
        replica.batch_get(get.clone()).await.map(|(found, answered)| (found, vec![answered]))
    };
    let read = host.answer(first, || KeyRequest::batch_get(get.clone()), context, here).boxed();
    let Ok(Ok((found, _))) = timeout_at(context.until, read).await else {
        return Vec::new();
    };
    let versions = found.into_iter().map(|found| found.map_or(Timestamp::ZERO, |found| found.version));
    keys.into_iter().zip(versions).collect()
}

/// The first condition on a key that does not hold. `None` also if the versions do not decide an earlier one.
fn first_failed(write: &Write, version_of: impl Fn(&Key) -> Option<Timestamp>) -> Option<WriteOutcome> {
    for (number, condition) in write.conditions() {
        let actual = version_of(condition.key()).filter(|_| !condition.needs_value())?;
        if !condition.holds(actual, None) {
            return Some(WriteOutcome::ConditionFailed { condition: number, actual });
        }
    }
    None
}
