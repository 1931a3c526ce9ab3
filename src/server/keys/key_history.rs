//! Answers a request for the versions of one key.

use std::time::Duration;

use tokio::time::sleep;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Get, KeyRequest, RaiseTimestamp, ReadChanges, ReadableShard};
use quorate_base::types::keyspace::in_etcd_keyspace;
use quorate_base::types::read::{HistoryPage, KeyHistory};
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::access::rights;
use crate::host::Host;
use crate::keys::key_requests::ask_keys;
use crate::request::context::Context;

/// At the end of the usual history, the oldest readable timestamp rises with each write. A page ends this far above it.
const FLOOR_MARGIN_MS: u64 = 10_000;
/// The pause before a page is read again, after the shard has dropped a part of its history.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// One page for a stored key, if the caller may read that key.
pub(crate) async fn serve(host: &Host, wanted: KeyHistory, context: Context<'_>) -> Result<HistoryPage> {
    rights::check_keys(context.subject, &KeyRequest::KeyHistory(wanted.clone()))?;
    if in_etcd_keyspace(&wanted.key).is_some() {
        return Err(of_etcd_clients());
    }
    // The timestamps of a shard need a level that a reader may lack.
    let context = Context::of_node(&host.cluster.access, context.until);
    loop {
        match read(host, &wanted, context).await {
            // The floor jumps at a merge, at the end of a hold, and at the first write after a pause.
            Err(error) if error.is_history_lost() && context.left() > RETRY_PAUSE => sleep(RETRY_PAUSE).await,
            page => return page,
        }
    }
}

pub(crate) fn of_etcd_clients() -> Error {
    Error::invalid("key", "keys of etcd clients have revisions instead; read those with `etcdctl get --rev`")
}

async fn read(host: &Host, wanted: &KeyHistory, context: Context<'_>) -> Result<HistoryPage> {
    let KeyHistory { key, below, limit } = wanted.clone();
    if below.is_none() {
        // Waits for an undecided write of this key, which may be acknowledged already. Other keys must not delay the page.
        let latest = Get { key: key.clone(), read: ReadKind::Linearizable };
        ask_keys(host, KeyRequest::get(latest), context).await?;
    }

    let raise = RaiseTimestamp { key: key.clone(), at_least: Timestamp::ZERO, skip_undecided: true };
    let shard = ask_keys(host, KeyRequest::raise_timestamp(raise), context).await?;
    let floor = floor_of(&shard);
    if let Some(below) = below.filter(|below| *below <= floor) {
        return Ok(HistoryPage::new(Vec::new(), below, None));
    }
    let changes = ReadChanges { range: KeyRange::of_key(&key), after: floor, up_to: shard.last, below };
    let page = ask_keys(host, KeyRequest::read_changes(changes), context).await?.page;
    let mut versions = page.versions;
    if page.rest.is_none() {
        versions.extend(value_at(host, key, floor, context).await?);
    }
    let limit = limit.map_or(usize::MAX, |limit| limit.get() as usize);
    let has_more = page.rest.is_some() || versions.len() > limit;
    versions.truncate(limit);
    Ok(match versions.last().map(|oldest| oldest.version) {
        Some(oldest) if has_more => HistoryPage::new(versions, oldest, Some(oldest)),
        Some(oldest) if oldest <= floor => HistoryPage::new(versions, oldest, None),
        Some(_) | None => HistoryPage::new(versions, floor.plus(1), None),
    })
}

/// The timestamp down to which a page can be read. A history that has begun recently needs no margin.
fn floor_of(shard: &ReadableShard) -> Timestamp {
    let usual_ms = shard.last.wall_ms().saturating_sub(shard.history_ms);
    let with_margin = Timestamp::from_wall(shard.oldest.wall_ms().min(usual_ms) + FLOOR_MARGIN_MS);
    with_margin.max(shard.oldest).min(shard.last)
}

async fn value_at(host: &Host, key: Key, at: Timestamp, context: Context<'_>) -> Result<Option<KeyVersion>> {
    // The shard has never been written.
    if at == Timestamp::ZERO {
        return Ok(None);
    }
    let (found, _) =
        ask_keys(host, KeyRequest::get(Get { key: key.clone(), read: ReadKind::At(at) }), context).await?;
    Ok(found.map(|found| KeyVersion {
        key,
        value: Some(found.value),
        version: found.version,
        ttl: found.ttl,
    }))
}
