//! Serves requests that name a keyspace, by sending requests for stored keys.

use futures::stream::FuturesOrdered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::etcd::native::{ChangesEtcdKeys, may_touch, stop_before};
use quorate_api::wire::allowance::Allowance;
use quorate_api::wire::request::{KeyRequest, KeyResponse, KeyspaceRequest, Page, Scan, ScanMoment};
use quorate_base::types::bucket_scan::BucketScan;
use quorate_base::types::keyspace::{Definition, Keyspace, Layout};
use quorate_base::types::overview::Arrangement;
use quorate_base::types::request::{
    Answered, KeyCondition, Mutation, ReadKind, Write, WriteAnswer, WriteKind,
};
use quorate_base::types::rights::KeyAccess;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_cluster::node::members::access::Subject;

use crate::access::rights::check_range;
use crate::host::{ClusterView, Host};
use crate::keys::key_requests::{ask_keys, serve_keys};
use crate::keys::keyspace::{BucketPage, KeyMapper, resume_of};
use crate::keys::scan_cut::{Cut, Reading};
use crate::keys::scan_driver::{Plan, read_part, read_shard, with_remedy};
use crate::keys::scan_start::ScanStart;
use crate::keys::standby::is_copied_keyspace;
use crate::keys::{key_history, range_checks, scan_driver};
use crate::request::context::Context;

/// Buckets that one scan reads concurrently.
const BUCKETS_AT_ONCE: usize = 16;

/// Serves a request for the keys of a keyspace.
pub(crate) async fn serve(host: &Host, within: KeyspaceRequest, context: Context<'_>) -> Result<KeyResponse> {
    let found = host.cluster.keyspaces.find(&within.keyspace, &host.cluster.placement, context.until);
    let keyspace = found.await?;
    check_whole_ranges(&keyspace, &within.request, context.subject)?;
    if keyspace.stays_whole() {
        let is_history = matches!(within.request, KeyRequest::KeyHistory(_));
        return Err(if is_history { key_history::of_etcd_clients() } else { written_by_etcd_clients() });
    }
    let mapper = KeyMapper(&keyspace);
    let ask = |request| serve_keys(host, request, context);
    let answer = match within.request {
        KeyRequest::Get(get) => ask(KeyRequest::Get(mapper.get(get)?)).await,
        KeyRequest::BatchGet(get) => ask(KeyRequest::BatchGet(mapper.batch_get(get)?)).await,
        KeyRequest::Scan(scan) => {
            let page = match keyspace.layout {
                Layout::Ordered => scan_ordered(host, mapper, scan, within.resume, context).await,
                Layout::Hash(_) => scan_hash(host, mapper, scan, within.resume, context).await,
            };
            page.map(KeyResponse::Scan)
        }
        KeyRequest::CheckRanges(check) => {
            let changed = range_checks::serve(host, mapper.check_ranges(check)?, context).boxed().await;
            changed.map(KeyResponse::CheckRanges)
        }
        KeyRequest::Write(write) => {
            let ClusterView { keyspaces, placement, .. } = &host.cluster;
            let _admitted = keyspaces.admit_write(&keyspace.name, placement, context.until).await?;
            let written = write_keys(host, mapper, write, within.resume, context).await;
            written.map(|(outcome, answered)| KeyResponse::Write(outcome, answered))
        }
        KeyRequest::KeyHistory(wanted) => {
            let page = key_history::serve(host, mapper.key_history(wanted)?, context).boxed().await;
            page.map(|page| KeyResponse::KeyHistory(mapper.history_page(page)))
        }
        KeyRequest::WatchShard(follow) => {
            let followed = ask_keys(host, KeyRequest::watch_shard(mapper.follow(&follow)?), context).await;
            followed.map(|followed| KeyResponse::WatchShard(mapper.followed(&follow.range, followed)))
        }
        KeyRequest::ReadChanges(_)
        | KeyRequest::RaiseTimestamp(_)
        | KeyRequest::HoldHistory(_)
        | KeyRequest::BeginHistory(_) => {
            return Err(Error::invalid("keyspace", "the request has stored keys"));
        }
    };
    answer.map_err(|error| mapper.error(error))
}

/// A range of a hash keyspace has a part in every bucket, and one page reads only some of them. So the right on the
/// whole keyspace is needed from the first page on. In a keyspace for etcd, every request needs it.
fn check_whole_ranges(keyspace: &Keyspace, request: &KeyRequest, subject: &Subject) -> Result<()> {
    let (access, is_range) = match request {
        KeyRequest::Get(_)
        | KeyRequest::BatchGet(_)
        | KeyRequest::CheckRanges(_)
        | KeyRequest::KeyHistory(_)
        | KeyRequest::RaiseTimestamp(_)
        | KeyRequest::HoldHistory(_)
        | KeyRequest::BeginHistory(_) => (KeyAccess::Read, false),
        KeyRequest::Scan(_) | KeyRequest::ReadChanges(_) | KeyRequest::WatchShard(_) => {
            (KeyAccess::Read, true)
        }
        KeyRequest::Write(Write { kind: WriteKind::Keys { .. } | WriteKind::WithRanges { .. }, .. }) => {
            (KeyAccess::Write, false)
        }
        KeyRequest::Write(Write { kind: WriteKind::Range { .. }, .. }) => (KeyAccess::Write, true),
    };
    let is_whole = match keyspace.layout {
        Layout::Hash(_) => is_range,
        Layout::Ordered => keyspace.stays_whole(),
    };
    match is_whole {
        true => check_range(subject, access, &keyspace.range()),
        false => Ok(()),
    }
}

/// The error for keys in a keyspace for etcd. They are stored by revision, so reads would not find them, and no watch
/// would see a write without a revision.
pub(crate) fn written_by_etcd_clients() -> Error {
    Error::invalid("key", "keys of etcd clients are read and changed through the etcd API only")
}

/// Rejects native writes to keyspaces of etcd clients, except before their first revision. Returns where a range
/// deletion continues behind them.
pub(crate) async fn protect_etcd_keyspaces(
    host: &Host,
    request: &mut KeyRequest,
    until: Instant,
) -> Result<Option<Key>> {
    let KeyRequest::Write(write) = request else {
        return Ok(None);
    };
    if !may_touch(&write.kind) {
        return Ok(None);
    }
    let existing = host.cluster.keyspaces.for_etcd().into_iter().filter(|known| !known.retired);
    let existing: Vec<Keyspace> = existing.map(|known| known.keyspace).collect();
    let ChangesEtcdKeys(touched) = match stop_before(&mut write.kind, &existing) {
        Ok(behind) => return Ok(behind),
        Err(inside) => inside,
    };
    let context = Context::of_node(&host.cluster.access, until);
    for keyspace in touched {
        if has_keys(host, keyspace.stored_range(&names::revisions_from(0)), context).boxed().await? {
            return Err(written_by_etcd_clients());
        }
    }
    Ok(None)
}

/// Refuses a native write that no read in a hash keyspace would find.
pub(crate) fn check_buckets(cluster: &ClusterView, write: &Write) -> Result<()> {
    for key in write.operations().iter().filter(|it| it.leaves_value()).map(Mutation::key) {
        let Some(keyspace) = cluster.keyspaces.misplacing(key) else {
            continue;
        };
        // Backups of earlier releases can contain such keys, and a restore must not fail because of them.
        let absent = KeyCondition::Version { key: key.clone(), version: Timestamp::ZERO };
        if write.conditions().all(|(_, condition)| *condition != absent) {
            return Err(misplaced(&keyspace, key));
        }
    }
    Ok(())
}

fn misplaced(keyspace: &Keyspace, stored: &Key) -> Error {
    let name = &keyspace.name;
    if let Some(key) = keyspace.key_with_other_buckets(stored) {
        let reason = format!(
            "{} is in the form for another number of buckets than the hash keyspace {name} has; export and import \
             with --keyspace {name}",
            key.escape_ascii()
        );
        return Error::invalid("key", reason);
    }
    let key = keyspace.strip_prefix(stored).unwrap_or_default();
    let reason = format!(
        "{} would not be found in the hash keyspace {name}; use --keyspace {name} {}",
        stored.escape_ascii(),
        key.escape_ascii()
    );
    Error::invalid("key", reason)
}

async fn write_keys(
    host: &Host,
    mapper: KeyMapper<'_>,
    write: Write,
    resume: Option<Key>,
    context: Context<'_>,
) -> Result<(WriteAnswer, Answered)> {
    let Write { id, kind } = write;
    let (range, limit) = match kind {
        WriteKind::Keys { conditions, operations } => {
            let kind = mapper.write(conditions, operations)?;
            return send_write(host, Write { id, kind }, context).await;
        }
        WriteKind::WithRanges { requirements, operations } => {
            let kind = mapper.with_ranges(requirements, operations)?;
            return send_write(host, Write { id, kind }, context).await;
        }
        WriteKind::Range { range, limit } => (range, limit),
    };
    mapper.check_range(&range)?;
    let keyspace = mapper.0;
    let Some(walk) = BucketScan::new(keyspace, &range, false) else {
        let range = keyspace.stored_range(&remaining_range(range.clone(), resume)?);
        let kind = WriteKind::Range { range, limit };
        let (outcome, answered) = send_write(host, Write { id, kind }, context).await?;
        let strip_prefix = |stored: Key| keyspace.strip_prefix(&stored);
        return Ok((with_resume(outcome, |left| left.and_then(strip_prefix)), answered));
    };
    let span = next_span(keyspace, &walk, resume.as_ref());
    let range = span.clone();
    let kind = WriteKind::Range { range, limit };
    let (outcome, answered) = send_write(host, Write { id, kind }, context).await?;
    let resume = |left: Option<Key>| resume_of(&walk, &span, left.as_ref());
    Ok((with_resume(outcome, resume), answered))
}

/// The part of a range that begins at a resume key.
fn remaining_range(range: KeyRange, resume: Option<Key>) -> Result<KeyRange> {
    let Some(start) = resume else {
        return Ok(range);
    };
    match range.contains(&start) {
        true => Ok(KeyRange { start, ..range }),
        false => Err(Error::invalid("resume_key", "must be inside the range")),
    }
}

fn with_resume(outcome: WriteAnswer, resume: impl FnOnce(Option<Key>) -> Option<Key>) -> WriteAnswer {
    match outcome {
        WriteAnswer::Done { version, deleted, resume: left, numbers, waited } => {
            WriteAnswer::Done { version, deleted, resume: resume(left), numbers, waited }
        }
        other => other,
    }
}

async fn send_write(host: &Host, write: Write, context: Context<'_>) -> Result<(WriteAnswer, Answered)> {
    ask_keys(host, KeyRequest::write(write), context).await
}

async fn scan_ordered(
    host: &Host,
    mapper: KeyMapper<'_>,
    scan: Scan,
    resume: Option<Key>,
    context: Context<'_>,
) -> Result<Page> {
    if resume.is_some() {
        let reason = "only allowed for hash keyspaces; send the rest as range instead";
        return Err(Error::invalid("resume_key", reason));
    }
    mapper.check_range(&scan.range)?;
    let range = mapper.0.stored_range(&scan.range);
    let page = scan_driver::serve(host, Scan { range, ..scan }, context).await?;
    Ok(mapper.ordered(page))
}

async fn scan_hash(
    host: &Host,
    mapper: KeyMapper<'_>,
    scan: Scan,
    resume: Option<Key>,
    context: Context<'_>,
) -> Result<Page> {
    mapper.check_range(&scan.range)?;
    let (keyspace, requested) = (mapper.0, scan.range.clone());
    let Some(walk) = BucketScan::new(keyspace, &requested, scan.reverse) else {
        return Err(Error::Internal("an ordered keyspace has no buckets".to_owned()));
    };
    let range = next_span(keyspace, &walk, resume.as_ref());
    if walk.is_whole() || range.is_empty() {
        let page = scan_driver::serve(host, Scan { range, ..scan }, context).await?;
        return Ok(mapper.whole(&walk, page));
    }

    let scan = &scan;
    let walk = &walk;
    let resume = &resume;
    let read = |cut: Option<Cut>| {
        let bucket_page = BucketPage::new(mapper, walk, scan, resume.clone());
        async move { read_buckets(host, bucket_page, scan, cut.as_ref(), context).await }.boxed()
    };
    let read_in_cut = |cut| read(Some(cut));

    // Every remaining shard of the keyspace has some of the keys.
    let whole = keyspace.range();
    let remaining = if scan.reverse {
        KeyRange { start: whole.start, end: range.end }
    } else {
        KeyRange { start: range.start, end: whole.end }
    };
    let stored = Scan { range: remaining, ..scan.clone() };
    match Plan::of(host, &stored) {
        Plan::Begin => {
            let start = ScanStart::new(host, &stored, context, &read_in_cut);
            start.in_all_shards().boxed().await.map_err(with_remedy)
        }
        Plan::Continue(moment) => {
            scan_driver::resume(host, &stored, moment, context, &read_in_cut).boxed().await
        }
        Plan::PerShard if scan.snapshot.is_none() => Ok(read(None).await?.page),
        Plan::PerShard => {
            let reason = "a scan of a key range in a hash keyspace cannot continue the snapshot of one shard; start a new scan";
            Err(Error::invalid("as_of", reason))
        }
    }
}

/// Reads the same key range in several buckets at a time, until the page is full, the cut ends, or half of the time is over.
async fn read_buckets(
    host: &Host,
    mut bucket_page: BucketPage<'_>,
    scan: &Scan,
    cut: Option<&Cut>,
    context: Context<'_>,
) -> Result<Reading> {
    let enough = Instant::now() + context.left() / 2;
    let mut reads = Vec::new();
    let is_cut_short = 'page: loop {
        let mut spans = bucket_page.spans(BUCKETS_AT_ONCE);
        let is_complete = spans.is_empty();
        spans.retain(|span| cut.is_none_or(|cut| cut.overlaps(span)));
        if spans.is_empty() {
            break !is_complete;
        }

        // Dropped when the page is full, so that the other buckets take no memory.
        let mut parts = FuturesOrdered::new();
        for span in &spans {
            parts.push_back(read_bucket(host, Scan { range: span.clone(), ..scan.clone() }, cut, context));
        }
        for span in &spans {
            let part = match parts.next().await.expect("each span has a read") {
                Ok(part) => part,
                // The items read so far are returned, and the next page continues after them.
                Err(error) if bucket_page.has_items() && !is_cured_by_rereading(&error) => break 'page false,
                Err(error) => return Err(error),
            };
            reads.extend(part.reads);
            if !bucket_page.take(span, part.page) {
                break;
            }
        }
        if Instant::now() >= enough {
            break false;
        }
    };

    let page =
        bucket_page.end(&scan.range).ok_or_else(|| Error::Internal("no bucket was read".to_owned()))?;
    Ok(Reading { page, reads, is_cut_short })
}

/// A shorter page would turn a scan of one page into one of several, which depends on the clocks.
fn is_cured_by_rereading(error: &Error) -> bool {
    error.is_history_lost() || Allowance::is_exceeded(error)
}

async fn read_bucket(host: &Host, scan: Scan, cut: Option<&Cut>, context: Context<'_>) -> Result<Reading> {
    let Some(cut) = cut else {
        let page = read_shard(host, scan, context).await?;
        return Ok(Reading { page, reads: Vec::new(), is_cut_short: false });
    };
    read_part(host, scan, cut, context).await
}

/// Where a scan continues. After its end this is an empty range, which any shard can answer.
fn next_span(keyspace: &Keyspace, walk: &BucketScan<'_>, resume: Option<&Key>) -> KeyRange {
    let next = walk.spans(resume, 1).into_iter().next();
    next.unwrap_or_else(|| {
        let start = keyspace.range().start;
        KeyRange { end: Some(start.clone()), start }
    })
}

/// Sends an administrator's change to placement. Checks first whether a new keyspace would have keys, which placement cannot do.
pub(crate) async fn arrange(host: &Host, arrangement: Arrangement, context: Context<'_>) -> Result<()> {
    let until = context.until;
    let ClusterView { keyspaces, placement, .. } = &host.cluster;
    let Arrangement::CreateKeyspace(keyspace) = &arrangement else {
        return placement.arrange(arrangement, until).await;
    };

    let definitions = keyspaces.refresh(placement, until).await?;
    if keyspace.is_for_etcd() || !is_copied_keyspace(host, &keyspace.name, until).await? {
        check_creation(host, keyspace, &definitions, context).await?;
    }
    placement.arrange(arrangement, until).await?;

    // The change is stored. If the refresh fails, the node receives the change within a second.
    let _ = keyspaces.refresh(placement, until).await;
    Ok(())
}

/// Existing keys would be in the wrong buckets.
async fn check_creation(
    host: &Host,
    keyspace: &Keyspace,
    definitions: &[Definition],
    context: Context<'_>,
) -> Result<()> {
    let is_repeat = definitions.iter().any(|definition| definition.keyspace == *keyspace);
    if keyspace.layout == Layout::Ordered || is_repeat {
        return Ok(());
    }
    if has_keys(host, keyspace.range(), context).await? {
        let prefix = keyspace.prefix.escape_ascii();
        let reason =
            format!("keys with the prefix {prefix} exist already; choose another prefix or delete them");
        return Err(Error::invalid("create_keyspace", reason));
    }
    Ok(())
}

/// Whether a stored range has any key. Searches from its end: the newest revision of a keyspace for etcd is always there,
/// while millions of older ones may have been removed.
pub(crate) async fn has_keys(host: &Host, range: KeyRange, context: Context<'_>) -> Result<bool> {
    let mut left = Some(range);
    while let Some(range) = left.take() {
        let scan = Scan {
            range,
            keys_max: 1,
            bytes_max: u32::MAX,
            reverse: true,
            keys_only: true,
            read: ReadKind::Linearizable,
            snapshot: None,
            moment: ScanMoment::PerShard,
            skips_etcd: false,
        };
        let page = read_shard(host, scan, context).await?;
        if !page.items.is_empty() {
            return Ok(true);
        }
        left = page.rest;
    }
    Ok(false)
}
