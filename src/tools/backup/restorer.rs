//! Stores records that a cluster lacks. Newer data is never overwritten: every write has the condition that its
//! keys are absent.
//!
//! A repeated restore therefore skips what an interrupted one has stored.

use std::collections::{HashSet, VecDeque};
use std::ops::AddAssign;
use std::time::Duration;

use futures::TryStreamExt;
use futures::stream::FuturesUnordered;

use quorate_api::error::{Error, Result};
use quorate_base::types::request::{Condition, KeyVersion};
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::{Outcome, ScanOptions, WriteOptions};

use crate::backup::window::Window;

/// Time limit of a request, for all attempts. Longer than any failover.
const WAIT: Duration = Duration::from_secs(60);
/// Most records in one write.
const BATCH_RECORDS_MAX: usize = 256;
/// Most bytes of keys and values in one write, unless it has a single record.
const BATCH_BYTES_MAX: usize = 512 * 1024;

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

/// Stores the records whose keys are absent, in concurrent writes. The records must be in key order.
pub async fn store_absent(kv: &Kv, window: &Window, records: Vec<KeyVersion>) -> Result<Stored> {
    let total = records.len() as u64;
    let batches = batches(kv, absent(kv, records, WAIT).await?).into_iter();
    let mut writes: FuturesUnordered<_> = batches.map(|batch| window.run(store(kv, batch))).collect();
    let mut stored = 0;
    while let Some(more) = writes.try_next().await? {
        stored += more;
    }
    Ok(Stored { stored, skipped: total - stored })
}

/// Stores records that were found to be absent, usually in one write. Returns how many were still absent.
async fn store(kv: &Kv, records: Vec<KeyVersion>) -> Result<u64> {
    let mut stored = 0;
    let mut waiting = VecDeque::from([records]);
    while let Some(mut batch) = waiting.pop_front() {
        match store_batch(kv, &batch).await {
            Ok(Outcome::Done { .. }) => stored += batch.len() as u64,
            // A client has stored one of the keys since it was found to be absent.
            Ok(Outcome::ConditionFailed { .. }) => {
                let left = absent(kv, batch, WAIT).await?;
                waiting.extend((!left.is_empty()).then_some(left));
            }
            // The shard was split, or its range was not known.
            Err(Error::Spanning { key, .. }) if batch.len() > 1 => {
                let at = batch.iter().position(|record| record.key == key).unwrap_or(batch.len() / 2).max(1);
                waiting.push_front(batch.split_off(at));
                waiting.push_front(batch);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(stored)
}

/// Divides records into writes that probably concern one shard each.
fn batches(kv: &Kv, records: Vec<KeyVersion>) -> Vec<Vec<KeyVersion>> {
    let mut batches: Vec<Vec<KeyVersion>> = Vec::new();
    let (mut bytes, mut shard) = (0, None);
    for record in records {
        let is_inside = shard.as_ref().is_none_or(|range: &KeyRange| range.contains(&record.key));
        let is_fitting = bytes + record.bytes() <= BATCH_BYTES_MAX;
        match batches.last_mut().filter(|last| is_inside && is_fitting && last.len() < BATCH_RECORDS_MAX) {
            Some(last) => {
                bytes += record.bytes();
                last.push(record);
            }
            None => {
                bytes = record.bytes();
                shard = kv.shard_range(&record.key);
                batches.push(vec![record]);
            }
        }
    }
    batches
}

async fn store_batch(kv: &Kv, batch: &[KeyVersion]) -> Result<Outcome> {
    let conditions = batch
        .iter()
        .map(|record| Condition::Version { key: record.key.clone(), version: Timestamp::ZERO })
        .collect();
    let operations = batch.iter().cloned().map(KeyVersion::into_operation).collect();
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
pub async fn absent(kv: &Kv, mut batch: Vec<KeyVersion>, deadline: Duration) -> Result<Vec<KeyVersion>> {
    let (Some(first), Some(last)) = (batch.first(), batch.last()) else {
        return Ok(batch);
    };
    let range = KeyRange { start: first.key.clone(), end: KeyRange::of_key(&last.key).end };
    let mut options = ScanOptions { keys_only: true, ..ScanOptions::of(range) };
    options.options.deadline = Some(deadline);
    let mut pages = kv.scan(options);
    while let Some(page) = pages.try_next().await? {
        let there: HashSet<Key> = page.items.into_iter().map(|item| item.key).collect();
        batch.retain(|record| !there.contains(&record.key));
    }
    Ok(batch)
}
