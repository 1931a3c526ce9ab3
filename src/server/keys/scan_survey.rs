//! The questions of a scan to its shards: their last timestamps, and whether the keys that it has read have changed.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use tokio::time::timeout;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{KeyRequest, RaiseTimestamp, ReadRange, ReadableShard};
use quorate_base::types::key::merged;
use quorate_base::types::keyspace::outside_etcd;
use quorate_base::types::read::{WatchShard, WatchedShard};
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::host::Host;
use crate::keys::key_requests::ask_keys;
use crate::keys::range_checks;
use crate::keys::scan_cut::{CutPart, PartRead};
use crate::request::context::Context;
use crate::request::repeat::{Repeatable, repeat};

/// Concurrent requests to shards.
const SHARDS_AT_ONCE: usize = 64;

/// The answers of some shards.
#[derive(Default)]
pub(super) struct Survey {
    /// Those before the first shard that has not answered.
    pub(super) parts: Vec<CutPart>,
    /// The highest timestamp in any answer.
    pub(super) highest: Timestamp,
    /// From the first to the last shard that has not answered.
    pub(super) unanswered: Option<KeyRange>,
}

/// Asks the shards of ranges for their last timestamps, all at once. The first `needed` ones must answer. The others are left
/// out if they have lost their majority, or when no answer has come for the time `patience`.
pub(super) async fn ask(
    host: &Host,
    ranges: Vec<KeyRange>,
    needed: usize,
    patience: Duration,
    context: Context<'_>,
) -> Result<Survey> {
    let questions = stream::iter(ranges.clone().into_iter().enumerate())
        .map(|(index, range)| ask_range(host, range, context).map(move |answer| (index, answer)).boxed());
    let mut questions = questions.buffer_unordered(SHARDS_AT_ONCE).boxed();

    let mut answers = vec![None; ranges.len()];
    loop {
        let next = if answers.iter().take(needed).all(Option::is_some) {
            timeout(patience.min(context.left() / 2), questions.next()).await.unwrap_or(None)
        } else {
            questions.next().await
        };

        match next {
            Some((index, Err(Error::Unavailable { .. }))) if index >= needed => {}
            Some((index, answer)) => answers[index] = Some(answer?),
            None => return Ok(Survey::of(ranges, answers)),
        }
    }
}

/// The same if all must answer.
pub(super) async fn ask_all(
    host: &Host,
    ranges: Vec<KeyRange>,
    context: Context<'_>,
) -> Result<Vec<CutPart>> {
    Ok(ask(host, ranges, usize::MAX, Duration::ZERO, context).await?.parts)
}

/// Later timestamps for parts that were asked before. Does not wait for undecided writes, which takes seconds in a whole
/// overloaded shard; a read waits for those of its own keys. Leaves out a part that was split meanwhile.
pub(super) async fn ask_leaders(
    host: &Host,
    ranges: Vec<KeyRange>,
    context: Context<'_>,
) -> Result<Vec<CutPart>> {
    let keys = ranges.iter().map(|range| range.start.clone()).collect();
    let shards = raise_shards(host, keys, Timestamp::ZERO, context).await?;

    let whole = ranges.into_iter().zip(shards).filter(|(range, shard)| shard.shard.range.covers(range));
    Ok(whole.map(|(range, shard)| CutPart { range, last: shard.last }).collect())
}

impl Survey {
    fn of(ranges: Vec<KeyRange>, answers: Vec<Option<Vec<CutPart>>>) -> Survey {
        let mut survey = Survey::default();
        for (range, answer) in ranges.into_iter().zip(answers) {
            let Some(parts) = answer else {
                survey.unanswered = Some(range.hull(survey.unanswered.as_ref().unwrap_or(&range)));
                continue;
            };

            survey.highest = parts.iter().map(|part| part.last).fold(survey.highest, Timestamp::max);
            if survey.unanswered.is_none() {
                survey.parts.extend(parts);
            }
        }
        survey
    }
}

/// A range has several parts if this node has missed a split.
async fn ask_range(host: &Host, mut range: KeyRange, context: Context<'_>) -> Result<Vec<CutPart>> {
    let mut parts = Vec::new();
    loop {
        let WatchedShard { up_to: last, end, .. } = begin_watch(host, &range, context).await?;
        let Some((part, rest)) = end.and_then(|end| range.split_at(end)) else {
            parts.push(CutPart { range, last });
            return Ok(parts);
        };
        parts.push(CutPart { range: part, last });
        range = rest;
    }
}

/// The start of a watch is what a [`CutPart`] needs. Any replica answers it, and the right to read is enough.
async fn begin_watch(host: &Host, range: &KeyRange, context: Context<'_>) -> Result<WatchedShard> {
    let watch = WatchShard {
        range: range.clone(),
        part: KeyRange::ALL,
        after: None,
        wait: Duration::ZERO,
        age_max: Duration::from_secs(60),
        bytes_max: 1,
    };

    let has_majority = || host.readiness.check_majority(&range.start);
    has_majority()?;
    let attempt = || ask_keys(host, KeyRequest::watch_shard(watch.clone()), context);
    repeat(Repeatable::Read, context, host.readiness.majority_lost(has_majority), attempt).await
}

/// Whether any of these ranges may have changed after its timestamp. The internal keys of etcd clients do not count: their
/// writes stay within one shard, and cannot be delayed.
pub(super) async fn has_changed(host: &Host, ranges: Vec<ReadRange>, context: Context<'_>) -> Result<bool> {
    let mut checked = Vec::new();
    for ReadRange { range, as_of } in ranges {
        checked.extend(outside_etcd(&range).into_iter().map(|range| ReadRange { range, as_of }));
    }
    Ok(range_checks::find_changed(host, &checked, context).await?.is_some())
}

/// The parts in which some of these reads may have changed.
pub(super) async fn changed_parts(
    host: &Host,
    reads: Vec<PartRead>,
    context: Context<'_>,
) -> Result<Vec<KeyRange>> {
    let mut checks = Vec::new();
    for reads in reads.chunk_by(|one, other| one.part == other.part) {
        let part = reads[0].part.clone();
        let ranges = reads.iter().map(|read| read.read.clone()).collect();
        checks.push(has_changed(host, ranges, context).map_ok(|changed| changed.then_some(part)).boxed());
    }

    let changed: Vec<_> = stream::iter(checks).buffer_unordered(SHARDS_AT_ONCE).try_collect().boxed().await?;
    Ok(changed.into_iter().flatten().collect())
}

/// Raises the parts that were read below a timestamp to it, all at once. Returns whether the reads have all writes up to it.
pub(super) async fn raise(
    host: &Host,
    reads: &[PartRead],
    at_least: Timestamp,
    context: Context<'_>,
) -> Result<bool> {
    let behind: Vec<&PartRead> = reads.iter().filter(|read| read.read.as_of < at_least).collect();
    if behind.is_empty() {
        return Ok(true);
    }

    let parts = behind.chunk_by(|one, other| one.part == other.part);
    let keys = parts.map(|reads| reads[0].span.start.clone()).collect();
    let raised = raise_shards(host, keys, at_least, context).await?;

    // A shard may have been split since it was asked.
    let shards = merged(raised.into_iter().map(|raised| raised.shard.range));
    if !behind.iter().all(|read| shards.iter().any(|shard| shard.covers(&read.read.range))) {
        return Ok(false);
    }
    let ranges = behind.iter().map(|read| read.read.clone()).collect();
    Ok(!has_changed(host, ranges, context).await?)
}

/// Raises the shard of each key, if it is below the timestamp. The answers are in the order of the keys.
async fn raise_shards(
    host: &Host,
    keys: Vec<Key>,
    at_least: Timestamp,
    context: Context<'_>,
) -> Result<Vec<ReadableShard>> {
    let of_node = Context::of_node(&host.cluster.access, context.until);
    let mut raises = Vec::new();
    for key in keys {
        let raise = RaiseTimestamp { key, at_least, skip_undecided: true };
        raises
            .push(ask_keys(host, KeyRequest::raise_timestamp(raise), of_node).map_ok(|shard| *shard).boxed());
    }
    stream::iter(raises).buffered(SHARDS_AT_ONCE).try_collect().boxed().await
}
