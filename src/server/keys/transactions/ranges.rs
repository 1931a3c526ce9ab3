//! Checks that ranges have no other keys than those that a write names: protects them, and then looks.
//!
//! From its protection until the decision, no other write changes a range. So what the scan has seen still holds at the commit.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::try_join_all;
use tokio::time::{Instant, timeout_at};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{KeyRequest, Page, Scan, ScanMoment, StepRequest};
use quorate_base::types::key::merged;
use quorate_base::types::keyspace::in_etcd_keyspace;
use quorate_base::types::request::{KeyValue, ReadKind, Write, WriteOutcome};
use quorate_base::types::transaction::{Protect, Step, StepOutcome};
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_cluster::node::replicas::replica::Replica;

use crate::host::{ClusterView, Host};
use crate::keys::scan_part;
use crate::keys::transactions::calls::send_intents;
use crate::request::context::Context;
use crate::request::repeat::{Repeatable, repeat};

/// Most parts of the ranges of one write, each in one shard. Each costs two log entries.
const PARTS_MAX: usize = 64;
/// Time limit for looking at the ranges. Meanwhile, writes to them wait.
pub(super) const LOOK_MAX: Duration = Duration::from_secs(1);

/// What the ranges of a write contain.
pub(super) enum Seen {
    /// Only these keys, which the write names. They have no values.
    Named(Vec<KeyValue>),
    /// Another key, so that the write has this result.
    Other(WriteOutcome),
}

/// Refuses a write with ranges that the cluster cannot check.
pub(crate) fn check_ranges(cluster: &ClusterView, write: &Write) -> Result<()> {
    let mut of_etcd = cluster.keyspaces.for_etcd().into_iter().filter(|known| !known.retired);
    let has_range_of_etcd =
        of_etcd.any(|known| write.ranges().any(|(_, range)| known.keyspace.reaches_into(range)));
    if has_range_of_etcd || write.keys().any(|key| in_etcd_keyspace(key).is_some()) {
        let reason = "a write with a range must not include keys of etcd clients, which begin with \\x00etcd/; give the \
                      range a prefix or a later start, or use a transaction of the etcd API";
        return Err(Error::invalid("conditions.no_other_keys", reason));
    }
    Ok(())
}

/// Divides the ranges of a write at the bounds of the shards, as far as they are known. No two parts overlap.
pub(super) fn parts_of(cluster: &ClusterView, write: &Write) -> Result<Vec<KeyRange>> {
    let mut parts = Vec::new();
    for mut rest in merged(write.ranges().map(|(_, range)| range.clone())) {
        let end_of_shard = |key: &Key| cluster.locate_shard(key)?.range.end;
        while let Some((part, behind)) = end_of_shard(&rest.start).and_then(|end| rest.split_at(end)) {
            parts.push(part);
            rest = behind;
        }
        parts.push(rest);
    }
    if parts.len() > PARTS_MAX {
        let reason = format!(
            "the ranges have {} parts in shards, and at most {PARTS_MAX} are allowed; use smaller ranges",
            parts.len()
        );
        return Err(Error::invalid("conditions.no_other_keys", reason));
    }
    Ok(parts)
}

/// Stores range intents in all shards of a range. Returns their highest timestamp; `None` if another write is in the way.
pub(super) async fn protect(
    host: &Host,
    mut protect: Protect,
    mut may_wait: bool,
    until: Instant,
) -> Result<Option<Timestamp>> {
    let mut highest = Timestamp::ZERO;
    loop {
        let step = Step::Protect(protect.clone());
        let (timestamp, rest) = match send_intents(host, StepRequest { step, may_wait }, until).await?.outcome
        {
            StepOutcome::Protected { timestamp, rest } => (timestamp, rest),
            StepOutcome::Blocked => return Ok(None),
            other => return Err(Error::Internal(format!("unexpected outcome of a step: {other:?}"))),
        };
        highest = highest.max(timestamp);
        match rest {
            Some(rest) => (protect.range.start, may_wait) = (rest, false),
            None => return Ok(Some(highest)),
        }
    }
}

/// Scans the `parts` of a write's ranges. The error comes with a key of the shard that has not answered.
pub(super) async fn look(host: &Host, write: &Write, parts: &[KeyRange]) -> Result<Seen, (Error, Key)> {
    let named: BTreeSet<&Key> = write.named_keys().collect();
    let looks: Vec<_> = parts.iter().map(|part| keys_in(host, part.clone(), &named)).collect();
    let keys: Vec<KeyValue> = try_join_all(looks).await?.into_iter().flatten().collect();
    let failed = write.ranges().find_map(|(condition, range)| {
        let other = keys.iter().find(|other| range.contains(&other.key) && !named.contains(&other.key))?;
        Some(WriteOutcome::ConditionFailed { condition, actual: other.versioned.version })
    });
    Ok(failed.map_or(Seen::Named(keys), Seen::Other))
}

/// The keys in a range, at least up to the first one that is not named.
async fn keys_in(
    host: &Host,
    range: KeyRange,
    named: &BTreeSet<&Key>,
) -> Result<Vec<KeyValue>, (Error, Key)> {
    let mut keys = Vec::new();
    let mut rest = Some(range);
    let mut has_many_deleted = false;
    let until = Instant::now() + LOOK_MAX;
    while let Some(range) = rest.filter(|range| !range.is_empty()) {
        let (start, keys_max) =
            (range.start.clone(), named.iter().filter(|key| range.contains(key)).count() + 1);
        let page = match first_keys(host, range, keys_max, until).await {
            Ok(page) => page,
            Err(_) if has_many_deleted && Instant::now() >= until => {
                return Err((too_many_deleted(), start));
            }
            Err(error) => return Err((error, start)),
        };
        let has_other = page.items.iter().any(|item| !named.contains(&item.key));
        keys.extend(page.items);
        if has_other {
            break;
        }
        // The page has ended within its shard, although it is not full.
        has_many_deleted = page.rest_snapshot.is_some();
        rest = page.rest;
    }
    Ok(keys)
}

fn too_many_deleted() -> Error {
    let reason = "the range has too many recently deleted keys to be checked in time; use a smaller range, or wait 10 minutes";
    Error::invalid("conditions.no_other_keys", reason)
}

/// Reads one page of keys at the leader of their shard.
pub(super) async fn first_keys(
    host: &Host,
    range: KeyRange,
    keys_max: usize,
    until: Instant,
) -> Result<Page> {
    let scan = Scan {
        range,
        keys_max: u32::try_from(keys_max).unwrap_or(u32::MAX),
        bytes_max: u32::MAX,
        reverse: false,
        keys_only: true,
        read: ReadKind::Linearizable,
        snapshot: None,
        moment: ScanMoment::PerShard,
        skips_etcd: false,
    };
    let (scan, context) = (&scan, Context::of_node(&host.cluster.access, until));
    let here = |replica: Replica| async move {
        replica.group().leading()?;
        let shard = scan_part::range_with(replica.reader().descriptor(), &scan.range.start)?;
        let part = scan_part::part_in_shard(scan, &shard);
        let page = replica.scan(part.clone()).await?;
        Ok(scan_part::combined_page(scan, &part, page))
    };
    let attempt = || host.answer(&scan.range.start, || KeyRequest::scan(scan.clone()), context, here);
    let asked = repeat(Repeatable::Read, context, pending(), attempt).boxed();
    let late = |_| Err(Error::unavailable("a shard of the write", "it has not answered a scan in time"));
    timeout_at(until, asked).await.unwrap_or_else(late)
}
