//! Reads all shards of a linearizable scan at one moment. Only the node that a client has asked does this.
//!
//! | the scan | costs |
//! |---|---|
//! | ends in its first shard | the read of that shard |
//! | fits into one page | also two or more questions to the shards that it reaches, all at once: see `scan_cut.rs` |
//! | has more pages | one question to all shards of its range, and a log entry in those that have no recent write |
//!
//! In the last case, the timestamp returns with each further request as a snapshot without a border. So any node can continue
//! the scan, and splits and merges do not matter.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{ConsistentSnapshot, KeyRequest, Page, RaiseTimestamp, Scan, ScanMoment};
use quorate_base::injected::is_injected;
use quorate_base::types::read::{WatchShard, WatchedShard};
use quorate_base::types::report::SCAN_MOMENT_FEATURE_LEVEL;
use quorate_base::types::request::ReadKind;
use quorate_base::types::{KeyRange, Timestamp};

use crate::host::Host;
use crate::keys::key_requests::ask_keys;
use crate::keys::scan_cut::{Cut, CutPart};
use crate::keys::{scan_cut, scan_part};
use crate::request::context::Context;
use crate::request::repeat::{Repeatable, repeat};

/// Concurrent requests to shards.
const SHARDS_AT_ONCE: usize = 64;
/// If shards keep changing, their timestamps are raised after so many questions.
const CONFIRMATIONS_MAX: usize = 3;
/// A scan that reaches further than expected begins again with so many times the shards.
const WINDOW_GROWTH: usize = 4;
/// A caller with smaller pages often stops after the first. So its shards get their log entry only when they are read.
const FULL_PAGE_KEYS: u32 = 1_000;
/// The most by which the moment of several pages is behind the clock. An older one could leave the history with the next write.
/// The clock itself would make leaders wait whose clocks are a little behind.
const MOMENT_AGE_MS_MAX: u64 = 250;

const REMEDY: &str = "to read each shard at its own moment instead, use the option per shard (--per-shard, per_shard, PerShard)";

/// At which moment a request reads its shards.
pub(crate) enum Plan {
    PerShard,
    /// At a new one.
    Begin,
    /// At that of the earlier pages.
    Continue(Timestamp),
}

impl Plan {
    pub(crate) fn of(host: &Host, scan: &Scan) -> Plan {
        let is_wanted = scan.moment != ScanMoment::PerShard && scan.read == ReadKind::Linearizable;
        if !is_wanted || scan.range.is_empty() || is_injected("scan-reads-each-shard-alone") {
            return Plan::PerShard;
        }

        // The next page may be requested from a node that cannot continue the moment. A new cluster knows no level yet.
        let has_older_nodes = (1..SCAN_MOMENT_FEATURE_LEVEL).contains(&host.cluster.members.feature_level());
        match &scan.snapshot {
            Some(snapshot) if scan_cut::spans(snapshot, &scan.range) => Plan::Continue(snapshot.as_of),
            None if !has_older_nodes => Plan::Begin,
            Some(_) | None => Plan::PerShard,
        }
    }
}

/// One page of stored keys, if the caller may read the whole range.
pub(crate) async fn serve(host: &Host, scan: Scan, context: Context<'_>) -> Result<Page> {
    let scan = &scan;
    let read = |cut: Cut| async move { read_shards(host, scan, &cut, context).await }.boxed();
    match Plan::of(host, scan) {
        Plan::PerShard => return read_shard(host, scan.clone(), None, context).await,
        Plan::Continue(at) => return read_lasting(at, read).await,
        Plan::Begin => {}
    }

    let first = read_shard(host, scan.clone(), None, context).await?;
    if first.rest_snapshot.as_ref().is_some_and(|snapshot| scan_cut::spans(snapshot, &scan.range)) {
        return Ok(Page { rest_snapshot: Some(ConsistentSnapshot::at(first.as_of)), ..first });
    }
    if scan_cut::is_last(scan, &first) {
        return Ok(first);
    }

    let window = if scan.moment == ScanMoment::OneUpToLimit { 2 } else { SHARDS_AT_ONCE };
    let window = scan_cut::filling(scan, &first).map(|_| window);
    drop(first);
    begin(host, scan, window, context, read).boxed().await
}

/// Chooses a moment for the range of a scan, and returns the first page that `read` finds at it. `window` is the number of
/// shards in which the scan probably ends; `None` if it certainly has more pages.
pub(crate) async fn begin<Read: Future<Output = Result<Page>>>(
    host: &Host,
    scan: &Scan,
    mut window: Option<usize>,
    context: Context<'_>,
    read: impl Fn(Cut) -> Read,
) -> Result<Page> {
    let shards = || scan_cut::divide(scan, |key| host.cluster.locate_shard(key).map(|shard| shard.range));

    while let Some(count) = window.take() {
        let ranges: Vec<KeyRange> = shards().take(count).collect();
        let has_more_shards = ranges.len() == count;
        let cut = confirmed_cut(host, ranges, context).await.map_err(with_remedy)?;
        let page = match read(cut.clone()).await {
            // The first write after a long pause ends the history of the last timestamp before it.
            Err(error) if error.is_history_lost() => break,
            page => page.map_err(with_remedy)?,
        };

        if scan_cut::is_last(scan, &page) {
            return Ok(scan_cut::of_moment(page, cut.at));
        }
        let needs_more_shards = has_more_shards && page.rest.is_some_and(|rest| !cut.overlaps(&rest));
        if needs_more_shards && page.items.len() < scan.keys_max as usize {
            window = Some(count.saturating_mul(WINDOW_GROWTH));
        }
    }

    let ranges: Vec<KeyRange> = shards().collect();
    let mut parts = survey(host, ranges, context).await?;
    let recent = Timestamp::from_wall(host.clock.wall_ms().saturating_sub(MOMENT_AGE_MS_MAX));
    let at = parts.iter().map(|part| part.last).fold(recent, Timestamp::max);

    if scan.keys_max >= FULL_PAGE_KEYS {
        parts.truncate(SHARDS_AT_ONCE);
        let behind = parts.into_iter().filter(|part| part.last < at).map(|part| part.range).collect();
        raise(host, behind, at, context).await.map_err(with_remedy)?;
    }
    read_lasting(at, read).await
}

/// A page at a timestamp with which later requests continue. A shard that has not reached it is raised when it is read.
pub(crate) async fn read_lasting<Read: Future<Output = Result<Page>>>(
    at: Timestamp,
    read: impl Fn(Cut) -> Read,
) -> Result<Page> {
    let page = scan_cut::of_moment(read(Cut::at(at)).await.map_err(with_remedy)?, at);
    Ok(Page { rest_snapshot: page.rest.as_ref().map(|_| ConsistentSnapshot::at(at)), ..page })
}

/// A page from the first shard of a scan: in a cut, or without one as the scan says.
pub(crate) async fn read_shard(
    host: &Host,
    scan: Scan,
    cut: Option<&Cut>,
    context: Context<'_>,
) -> Result<Page> {
    let Some(cut) = cut else {
        return ask_keys(host, KeyRequest::scan(Scan { moment: ScanMoment::PerShard, ..scan }), context)
            .await;
    };

    let part =
        cut.first_read(&scan).ok_or_else(|| Error::Internal("a scan has left its shards".to_owned()))?;
    let page = ask_keys(host, KeyRequest::scan(part.clone()), context).await?;
    Ok(scan_part::combined_page(&scan, &part, page))
}

/// Reads one shard after the other, until the page is full, the cut ends, or half of the time is over.
async fn read_shards(host: &Host, scan: &Scan, cut: &Cut, context: Context<'_>) -> Result<Page> {
    let enough = Instant::now() + context.left() / 2;
    let mut page = read_shard(host, scan.clone(), Some(cut), context).await?;

    while let Some(filling) = scan_cut::filling(scan, &page)
        && cut.overlaps(&filling.range)
        && Instant::now() < enough
    {
        let next = read_shard(host, filling.clone(), Some(cut), context).await?;
        if !scan_cut::append(&mut page, &filling, next) {
            break;
        }
    }
    Ok(page)
}

/// One moment of these ranges, with every write that was acknowledged before this call.
async fn confirmed_cut(host: &Host, ranges: Vec<KeyRange>, context: Context<'_>) -> Result<Cut> {
    let mut cut = Cut::of(survey(host, ranges, context).await?);
    for _ in 0..CONFIRMATIONS_MAX {
        let again = survey(host, cut.behind(), context).await?;
        if cut.confirm(again) {
            return Ok(cut);
        }
    }

    raise(host, cut.behind(), cut.at, context).await?;
    Ok(cut.into_even())
}

/// Asks the shards of all ranges for their last timestamps. The parts have the order of the ranges.
async fn survey(host: &Host, ranges: Vec<KeyRange>, context: Context<'_>) -> Result<Vec<CutPart>> {
    let answers = stream::iter(ranges).map(|range| survey_range(host, range, context).boxed());
    answers.buffered(SHARDS_AT_ONCE).try_concat().boxed().await
}

/// A range has several parts if this node has missed a split.
async fn survey_range(host: &Host, mut range: KeyRange, context: Context<'_>) -> Result<Vec<CutPart>> {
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
    let lost = host.readiness.majority_lost(|| host.readiness.check_majority(&range.start));
    let attempt = || ask_keys(host, KeyRequest::watch_shard(watch.clone()), context);
    repeat(Repeatable::Read, context, lost, attempt).await
}

/// Raises the first shard of each range to a timestamp, all at once.
async fn raise(host: &Host, ranges: Vec<KeyRange>, at_least: Timestamp, context: Context<'_>) -> Result<()> {
    let context = Context::of_node(&host.cluster.access, context.until);
    let raised = stream::iter(ranges).map(|range| {
        let raise = RaiseTimestamp { key: range.start, at_least, skip_undecided: true };
        ask_keys(host, KeyRequest::raise_timestamp(raise), context).boxed()
    });
    raised.buffer_unordered(SHARDS_AT_ONCE).map_ok(drop).try_collect().boxed().await
}

/// Names the option in the errors that only a common moment causes.
fn with_remedy(error: Error) -> Error {
    let unavailable = |reason| Error::unavailable("one moment of all shards", format!("{reason}; {REMEDY}"));
    match error {
        Error::Invalid { field, reason } if field == "as_of" => {
            let reason = format!("the scan has outlasted the history: {reason}; begin it again, or {REMEDY}");
            Error::invalid(field, reason)
        }
        Error::Invalid { field, reason } if field == "at" || field == "at_least" => {
            unavailable(format!("its timestamp {reason}"))
        }
        Error::NoSpace { .. } => unavailable("it needs a log entry, but a disk is full".to_owned()),
        other => other,
    }
}
