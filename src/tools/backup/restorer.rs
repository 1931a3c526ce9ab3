//! The conditional writer of a restore and of a revert. Newer data is never overwritten: every write has the condition that its
//! keys are as they were read.
//!
//! A restore expects its keys to be absent, so a repeated one skips what an interrupted one has stored.

use std::collections::VecDeque;
use std::ops::AddAssign;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_base::injected::is_injected;
use quorate_base::types::request::{Condition, KeyVersion};
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::{Outcome, ScanOptions, WriteOptions};

/// Time limit of a request, for all attempts. Longer than any failover.
pub const WAIT: Duration = Duration::from_secs(60);
/// Keys in one step of a range deletion. Other writes of the shard wait while a step is applied.
pub const DELETION_STEP_KEYS: u32 = 1_000;
/// The pause before a write to a full keyspace is repeated. Nodes report sizes every second.
const FULL_PAUSE: Duration = Duration::from_millis(500);
/// Most records in one write.
const BATCH_RECORDS_MAX: usize = 256;
/// Most bytes of keys and values in one write, unless it has a single record.
const BATCH_BYTES_MAX: usize = 512 * 1024;
/// Concurrent writes of one call. A restore and a revert make eight calls at once, which fills a link with 100 ms round trip.
const WRITES_AT_ONCE: usize = 8;

/// What happened to some records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stored {
    /// Records that were stored.
    pub stored: u64,
    /// Records whose key existed.
    pub skipped: u64,
}

impl AddAssign for Stored {
    fn add_assign(&mut self, more: Stored) {
        self.stored += more.stored;
        self.skipped += more.skipped;
    }
}

/// A put or a deletion that is made only if its key is as expected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replacement {
    pub record: KeyVersion,
    /// The version that the key must have; `ZERO` if it must be absent.
    pub expected: Timestamp,
}

/// Makes replacements in concurrent writes. They must be in key order. Returns the keys that were not as expected.
/// Each write to a full keyspace is repeated for `space_wait`.
pub async fn replace(kv: &Kv, replacements: Vec<Replacement>, space_wait: Duration) -> Result<Vec<Key>> {
    let writes = stream::iter(batches(kv, replacements)).map(|batch| store(kv, batch, space_wait));
    writes.buffer_unordered(WRITES_AT_ONCE).try_concat().await
}

/// Like [`replace`], usually in one write.
async fn store(kv: &Kv, replacements: Vec<Replacement>, space_wait: Duration) -> Result<Vec<Key>> {
    let began = Instant::now();
    let mut skipped = Vec::new();
    let mut waiting = VecDeque::from([replacements]);
    while let Some(mut batch) = waiting.pop_front() {
        match store_batch(kv, &batch).await {
            Ok(Outcome::Done { .. }) => {}
            // A client has changed at least one of the keys since it was read.
            Ok(Outcome::ConditionFailed { .. }) => {
                skipped.extend(take_changed(kv, &mut batch, WAIT).await?);
                waiting.extend((!batch.is_empty()).then_some(batch));
            }
            // The shard was split, or its range was not known.
            Err(Error::Spanning { key, .. }) if batch.len() > 1 => {
                let at = batch.iter().position(|it| it.record.key == key).unwrap_or(batch.len() / 2).max(1);
                waiting.push_front(batch.split_off(at));
                waiting.push_front(batch);
            }
            Err(Error::KeyspaceFull { .. }) if began.elapsed() < space_wait => {
                sleep(FULL_PAUSE).await;
                waiting.push_front(batch);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(skipped)
}

/// Divides replacements into writes that probably concern one shard each.
fn batches(kv: &Kv, replacements: Vec<Replacement>) -> Vec<Vec<Replacement>> {
    let mut batches: Vec<Vec<Replacement>> = Vec::new();
    let (mut bytes, mut shard) = (0, None);
    for replacement in replacements {
        let record = &replacement.record;
        let is_inside = shard.as_ref().is_none_or(|range: &KeyRange| range.contains(&record.key));
        let is_fitting = bytes + record.bytes() <= BATCH_BYTES_MAX;
        match batches.last_mut().filter(|last| is_inside && is_fitting && last.len() < BATCH_RECORDS_MAX) {
            Some(last) => {
                bytes += record.bytes();
                last.push(replacement);
            }
            None => {
                bytes = record.bytes();
                shard = kv.shard_range(&record.key);
                batches.push(vec![replacement]);
            }
        }
    }
    batches
}

async fn store_batch(kv: &Kv, batch: &[Replacement]) -> Result<Outcome> {
    let checked = if is_injected("revert-overwrites") { &[] } else { batch };
    let conditions = checked
        .iter()
        .map(|it| Condition::Version { key: it.record.key.clone(), version: it.expected })
        .collect();
    let operations = batch.iter().map(|it| it.record.clone().into_operation()).collect();
    let options = WriteOptions { id: None, deadline: Some(WAIT) };
    match kv.write(Vec::clone(&conditions), Vec::clone(&operations), options).await {
        // Another attempt with the same id returns its outcome, or completes it.
        Err(Error::Unknown { request, .. }) => {
            let options = WriteOptions { id: Some(request), ..options };
            kv.write(conditions, operations, options).await.map(|written| written.outcome)
        }
        written => written.map(|written| written.outcome),
    }
}

/// The records whose keys do not exist. Each request has the time limit `deadline`.
pub async fn absent(kv: &Kv, records: Vec<KeyVersion>, deadline: Duration) -> Result<Vec<Replacement>> {
    let mut batch =
        records.into_iter().map(|record| Replacement { record, expected: Timestamp::ZERO }).collect();
    take_changed(kv, &mut batch, deadline).await?;
    Ok(batch)
}

/// Removes the replacements whose keys are not as expected, and returns these keys.
async fn take_changed(kv: &Kv, batch: &mut Vec<Replacement>, deadline: Duration) -> Result<Vec<Key>> {
    let (Some(first), Some(last)) = (batch.first(), batch.last()) else {
        return Ok(Vec::new());
    };
    let range = KeyRange { start: first.record.key.clone(), end: KeyRange::of_key(&last.record.key).end };
    let mut options = ScanOptions { keys_only: true, ..ScanOptions::of(range) };
    options.options.deadline = Some(deadline);
    let (mut pages, mut versions) = (kv.per_shard().scan(options), vec![Timestamp::ZERO; batch.len()]);
    while let Some(page) = pages.try_next().await? {
        for item in page.items {
            if let Ok(index) = batch.binary_search_by(|it| it.record.key.cmp(&item.key)) {
                versions[index] = item.versioned.version;
            }
        }
    }
    let mut versions = versions.into_iter();
    Ok(batch.extract_if(.., |it| versions.next() != Some(it.expected)).map(|it| it.record.key).collect())
}
