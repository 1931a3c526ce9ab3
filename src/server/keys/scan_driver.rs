//! Reads all shards of a linearizable scan at one moment. Only the node that a client has asked does this.
//!
//! | the scan | costs |
//! |---|---|
//! | ends in its first shard | the read of that shard |
//! | fits into one page | also two questions to the shards that it reaches, or a short delay of their writes: see `scan_start.rs` |
//! | has more pages | one question to all shards of its range, and a log entry in those that it reads and that have no recent write |

use futures::FutureExt as _;
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{KeyRequest, Page, ReadRange, Scan, ScanMoment};
use quorate_base::injected::is_injected;
use quorate_base::types::report::SCAN_MOMENT_FEATURE_LEVEL;
use quorate_base::types::request::ReadKind;
use quorate_base::types::rights::KeyAccess;

use crate::access::rights::check_range;
use crate::host::Host;
use crate::keys::key_requests::ask_keys;
use crate::keys::scan_cut::{Cut, Reading};
use crate::keys::scan_moment::Moment;
use crate::keys::scan_start::{ReadPage, ScanStart};
use crate::keys::{scan_cut, scan_part, scan_start, scan_survey};
use crate::request::context::Context;

const REMEDY: &str = "to read each shard at its own moment instead, use the option per shard (--per-shard, per_shard, PerShard)";

/// At which moment a request reads its shards.
pub(crate) enum Plan {
    PerShard,
    /// At a new one.
    Begin,
    /// At that of the earlier pages.
    Continue(Moment),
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
            Some(snapshot) => Moment::of(snapshot, &scan.range).map_or(Plan::PerShard, Plan::Continue),
            None if has_older_nodes => Plan::PerShard,
            None => Plan::Begin,
        }
    }
}

/// One page of stored keys, if the caller may read the whole range.
pub(crate) async fn serve(host: &Host, scan: Scan, context: Context<'_>) -> Result<Page> {
    let scan = &scan;
    let read = |cut: Cut| async move { read_shards(host, scan, &cut, context).await }.boxed();
    match Plan::of(host, scan) {
        Plan::PerShard => return read_shard(host, scan.clone(), context).await,
        Plan::Continue(moment) => return resume(host, scan, moment, context, &read).boxed().await,
        Plan::Begin => {}
    }

    let first = read_shard(host, scan.clone(), context).await?;
    if let Some(moment) = first.rest_snapshot.as_ref().and_then(|it| Moment::of(it, &scan.range)) {
        return Ok(moment.stamp(first));
    }
    if scan_cut::is_last(scan, &first) {
        return Ok(first);
    }
    ScanStart::new(host, scan, context, &read).after(first).boxed().await.map_err(with_remedy)
}

/// A further page of a moment. The range of `scan` has the stored keys that remain.
pub(crate) async fn resume(
    host: &Host,
    scan: &Scan,
    mut moment: Moment,
    context: Context<'_>,
    read: &ReadPage<'_>,
) -> Result<Page> {
    check_range(context.subject, KeyAccess::Read, &scan.range)?;

    // A later version in a shard that did not answer may have been acknowledged before the scan began.
    if moment.readable(scan).is_empty()
        && let Some(range) = moment.unanswered.take()
    {
        let unanswered = vec![ReadRange { range, as_of: moment.at }];
        if scan_survey::has_changed(host, unanswered, context).await.map_err(with_remedy)? {
            let reason = format!(
                "a shard was unavailable when the scan began, and has newer writes; begin the scan again, or {REMEDY}"
            );
            return Err(Error::invalid("as_of", reason));
        }
    }
    scan_start::read_at(&moment, scan, read).await.map_err(with_remedy)
}

/// A page from the first shard of a scan, as the scan says.
pub(crate) async fn read_shard(host: &Host, scan: Scan, context: Context<'_>) -> Result<Page> {
    let scan = Scan { moment: ScanMoment::PerShard, ..scan };
    let page = ask_keys(host, KeyRequest::scan(scan.clone()), context).await?;
    Ok(page.maybe_skip_etcd(&scan))
}

/// A page from the first shard of a scan, in a cut.
pub(crate) async fn read_part(host: &Host, scan: Scan, cut: &Cut, context: Context<'_>) -> Result<Reading> {
    let part =
        cut.first_part(&scan).ok_or_else(|| Error::Internal("a scan has left its shards".to_owned()))?;
    let request = part.request(&scan);
    let page = ask_keys(host, KeyRequest::scan(request.clone()), context).await?;

    let reads = vec![part.read(&request, &page)];
    let page = scan_part::combined_page(&scan, &request, page).maybe_skip_etcd(&scan);
    Ok(Reading { page, reads, is_cut_short: false })
}

/// Reads one shard after the other, until the page is full, the cut ends, or half of the time is over.
async fn read_shards(host: &Host, scan: &Scan, cut: &Cut, context: Context<'_>) -> Result<Reading> {
    let enough = Instant::now() + context.left() / 2;
    let mut reading = read_part(host, scan.clone(), cut, context).await?;

    while let Some(filling) = scan_cut::filling(scan, &reading.page)
        && Instant::now() < enough
    {
        if !cut.overlaps(&filling.range) {
            reading.is_cut_short = true;
            break;
        }

        let next = read_part(host, filling.clone(), cut, context).await?;
        reading.reads.extend(next.reads);
        if !scan_cut::append(&mut reading.page, &filling, next.page) {
            break;
        }
    }
    Ok(reading)
}

/// Names the option in the errors that a common moment can cause.
pub(crate) fn with_remedy(error: Error) -> Error {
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
        Error::Unavailable { what, reason, retry_after } => {
            Error::Unavailable { what, reason: format!("{reason}; {REMEDY}"), retry_after }
        }
        other => other,
    }
}
