//! Checks that the reads of a run without changes were current together.
//!
//! A second read of the keys from gets is atomic, and is the moment of the run. After it, each page of a scan must be unchanged
//! since the timestamp of its own shard. So the result does not depend on clocks.

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::KEYS_MAX;
use quorate_api::wire::request::{CheckRanges, RangeAction};
use quorate_base::types::Key;
use quorate_base::types::request::{ReadKind, Versioned};

use super::{Run, read_options_until};
use crate::kv::{Kv, ReadOptions, ScanOptions};
use crate::read_set::Conflict;

impl Run {
    /// The first key or range that another write has changed since it was read. One consistent snapshot needs no check.
    pub(super) async fn first_outdated(&self, kv: &Kv, until: Instant) -> Result<Option<Conflict>> {
        if self.read.snapshots <= 1 {
            return Ok(None);
        }

        let current = read_keys(kv, self.read.asked_keys().to_vec(), read_options_until(until)).await?;
        if let Some(conflict) = self.read.outdated_asked(&current) {
            return Ok(Some(conflict));
        }

        match self.first_changed_range(kv, until).await {
            Err(Error::Invalid { field, .. }) if field == CheckRanges::CALL => {
                Box::pin(self.first_outdated_at_newest(kv, until)).await
            }
            changed => changed,
        }
    }

    async fn first_changed_range(&self, kv: &Kv, until: Instant) -> Result<Option<Conflict>> {
        for parts in self.read.parts_to_check().chunks(KEYS_MAX) {
            let check = CheckRanges { ranges: parts.to_vec(), action: RangeAction::Check };
            if let Some(index) = kv.check_ranges(check, read_options_until(until).deadline).await? {
                return Ok(Some(self.read.conflict_in(&parts[index])));
            }
        }
        Ok(None)
    }

    /// For a cluster with nodes of 0.11.0. One timestamp shows each write whole, but its order of writes depends on the clocks.
    async fn first_outdated_at_newest(&self, kv: &Kv, until: Instant) -> Result<Option<Conflict>> {
        let options = ReadOptions { read: ReadKind::At(self.read.newest), ..read_options_until(until) };
        match self.read_again(kv, options).await {
            Ok(current) => Ok(self.read.outdated(&current)),
            // All shards were idle for so long that the next write has ended the history of that timestamp.
            Err(error) if error.is_history_lost() => Ok(Some(Conflict::Unknown)),
            Err(error) => Err(error),
        }
    }

    /// Reads all keys and ranges of the read set again, and returns the keys that exist.
    pub(super) async fn read_again(&self, kv: &Kv, options: ReadOptions) -> Result<BTreeMap<Key, Versioned>> {
        let mut current = read_keys(kv, self.read.single_keys(), options).await?;

        for range in self.read.ranges() {
            // One key more than before already proves that the range has changed.
            let known_keys = self.read.keys().filter(|key| range.contains(key)).count();
            let limit = Some(known_keys as u64 + 1);
            let mut pages = kv.per_shard().scan(ScanOptions {
                limit,
                keys_only: true,
                options,
                ..ScanOptions::of(range.clone())
            });
            while let Some(page) = pages.try_next().await? {
                current.extend(page.items.into_iter().map(|item| (item.key, item.versioned)));
            }
        }
        Ok(current)
    }
}

/// Those of the keys that exist, at one moment.
async fn read_keys(kv: &Kv, keys: Vec<Key>, options: ReadOptions) -> Result<BTreeMap<Key, Versioned>> {
    if keys.is_empty() {
        return Ok(BTreeMap::new());
    }

    let found = kv.batch_get(keys.clone(), options).await?.found;
    Ok(keys.into_iter().zip(found).filter_map(|(key, found)| Some((key, found?))).collect())
}
