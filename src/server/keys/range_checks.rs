//! Finds out whether ranges in several shards have changed since they were read, and delays their writes.
//!
//! Each range is compared with the timestamp of its own shard, so clocks do not matter. If no range has changed, all results were
//! current together between the end of the last read and the start of the check.
//!
//! Ranges that change all the time would never pass. So their reader can ask the leaders for a delay, and read again.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::time::{Instant, timeout_at};

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::KEYS_MAX;
use quorate_api::wire::request::{CheckRanges, KeyRequest, RangeAction, ReadRange};
use quorate_base::env::rng::Randomness;
use quorate_base::injected::is_injected;
use quorate_base::types::report::AFTER_0_11_FEATURE_LEVEL;
use quorate_base::types::{Key, KeyRange};

use crate::access::rights;
use crate::host::Host;
use crate::keys::key_requests::attempt;
use crate::request::context::Context;
use crate::request::repeat::{Repeatable, repeat};

/// Concurrent requests to shards.
const SHARDS_AT_ONCE: usize = 64;
/// How long the leaders have to begin or end a delay.
const DELAY_WAIT_MAX: Duration = Duration::from_secs(1);

/// The writes in some ranges wait until this is ended, or for a short time.
pub(crate) struct RangeDelay {
    ranges: Vec<KeyRange>,
    id: NonZeroU64,
}

/// Parts of the ranges of a request that are in one shard.
#[derive(Debug, Default, PartialEq, Eq)]
struct ShardRanges {
    parts: Vec<ReadRange>,
    /// For each part, the index of its range in the request.
    indexes: Vec<usize>,
}

/// Whether all nodes can check ranges. A new cluster knows no level yet.
pub(crate) fn is_available(host: &Host) -> bool {
    !(1..AFTER_0_11_FEATURE_LEVEL).contains(&host.cluster.members.feature_level())
}

/// Answers the request of a client for stored keys, if it has the rights.
pub(crate) async fn serve(host: &Host, check: CheckRanges, context: Context<'_>) -> Result<Option<usize>> {
    rights::check_keys(context.subject, &KeyRequest::CheckRanges(check.clone()))?;
    if !is_available(host) {
        return Err(Error::invalid(CheckRanges::CALL, "a node does not support it; upgrade all nodes"));
    }

    match check.action {
        RangeAction::Check => find_changed(host, &check.ranges, context).await,
        RangeAction::BeginDelay(_) | RangeAction::EndDelay(_) => {
            change_delay(host, check, context).await;
            Ok(None)
        }
    }
}

/// The index of a range that a write may have changed after its timestamp. Includes every write that was acknowledged before
/// this call, and those that are not decided yet. Checks no rights.
pub(crate) async fn find_changed(
    host: &Host,
    ranges: &[ReadRange],
    context: Context<'_>,
) -> Result<Option<usize>> {
    if is_injected("ranges-not-checked") {
        return Ok(None);
    }

    let has_majorities =
        || ranges.iter().try_for_each(|read| host.readiness.check_majority(&read.range.start));
    has_majorities()?;

    let lost = host.readiness.majority_lost(has_majorities);
    repeat(Repeatable::Read, context, lost, || check_once(host, ranges, context).boxed()).await
}

/// Delays all writes in these ranges. Returns when those in progress have ended. A leader may miss the request, so the caller
/// must still check what it reads. Checks no rights.
pub(crate) async fn delay_writes(host: &Host, ranges: Vec<KeyRange>, context: Context<'_>) -> RangeDelay {
    let id = NonZeroU64::MIN.saturating_add(u64::from_le_bytes(Randomness.bytes()));
    change_delay(host, CheckRanges::of_delay(&ranges, RangeAction::BeginDelay(id)), context).await;
    RangeDelay { ranges, id }
}

impl RangeDelay {
    /// Lets the delayed writes continue.
    pub(crate) async fn end(self, host: &Host, context: Context<'_>) {
        change_delay(host, CheckRanges::of_delay(&self.ranges, RangeAction::EndDelay(self.id)), context)
            .await;
    }
}

/// Looks up the shards each time: a refusal corrects the routes after a split.
async fn check_once(host: &Host, ranges: &[ReadRange], context: Context<'_>) -> Result<Option<usize>> {
    let checks = stream::iter(by_shard(host, ranges))
        .map(|shard| ask_shard(host, shard, RangeAction::Check, context).boxed());
    let mut checks = checks.buffer_unordered(SHARDS_AT_ONCE).boxed();

    while let Some(changed) = checks.next().await {
        if let Some(index) = changed? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// After a failure, the reader may need another attempt, or the delay ends by itself.
async fn change_delay(host: &Host, check: CheckRanges, context: Context<'_>) {
    if is_injected("busy-range-not-delayed") {
        return;
    }

    let until = Instant::now() + DELAY_WAIT_MAX.min(context.left() / 2);
    let context = Context::of_node(&host.cluster.access, until);
    let changes = stream::iter(by_shard(host, &check.ranges))
        .map(|shard| ask_shard(host, shard, check.action, context).boxed());
    let _ = timeout_at(until, changes.buffer_unordered(SHARDS_AT_ONCE).count().boxed()).await;
}

async fn ask_shard(
    host: &Host,
    shard: ShardRanges,
    action: RangeAction,
    context: Context<'_>,
) -> Result<Option<usize>> {
    let (request, answer_of) = KeyRequest::check_ranges(CheckRanges { ranges: shard.parts, action }).split();
    let changed = answer_of(attempt(host, &request, context).await?)?;
    Ok(changed.map(|part| shard.indexes[part]))
}

fn by_shard(host: &Host, ranges: &[ReadRange]) -> Vec<ShardRanges> {
    divide(ranges, |key| host.cluster.locate_shard(key).map(|shard| shard.range))
}

/// Divides ranges into requests for one shard each. `locate` returns the range of the shard with a key, and may be outdated.
fn divide(ranges: &[ReadRange], locate: impl Fn(&Key) -> Option<KeyRange>) -> Vec<ShardRanges> {
    let mut shards: BTreeMap<Key, Vec<ShardRanges>> = BTreeMap::new();
    for (index, read) in ranges.iter().enumerate() {
        let mut rest = Some(read.range.clone());
        while let Some(range) = rest.take().filter(|range| !range.is_empty()) {
            let shard = locate(&range.start).unwrap_or_else(|| range.clone());
            let part = range.intersect(&shard);
            rest = shard.end.and_then(|end| range.split_at(end)).map(|(_, behind)| behind);

            let requests = shards.entry(shard.start).or_default();
            if requests.last().is_none_or(|request| request.parts.len() == KEYS_MAX) {
                requests.push(ShardRanges::default());
            }
            let request = requests.last_mut().expect("one was just added");
            request.parts.push(ReadRange { range: part, as_of: read.as_of });
            request.indexes.push(index);
        }
    }
    shards.into_values().flatten().collect()
}

#[cfg(test)]
mod tests {
    use quorate_base::types::Timestamp;

    use super::*;

    fn read(start: &'static str, end: &'static str, as_of: u64) -> ReadRange {
        ReadRange { range: KeyRange { start: start.into(), end: Some(end.into()) }, as_of: Timestamp(as_of) }
    }

    #[test]
    fn the_parts_of_a_divided_range_keep_its_timestamp_and_index() {
        let known = [read("", "d", 0).range, read("d", "m", 0).range];
        let locate = |key: &Key| known.iter().find(|shard| shard.contains(key)).cloned();
        let ranges = [read("a", "b", 1), read("c", "c", 2), read("c", "x", 3)];
        let expected = [
            ShardRanges { parts: vec![read("a", "b", 1), read("c", "d", 3)], indexes: vec![0, 2] },
            ShardRanges { parts: vec![read("d", "m", 3)], indexes: vec![2] },
            ShardRanges { parts: vec![read("m", "x", 3)], indexes: vec![2] },
        ];
        assert_eq!(divide(&ranges, locate), expected);
    }
}
