//! Compares an earlier state of some keys with the present one.

use std::{io, vec};

use futures::future::try_join;
use futures::{Stream, TryStreamExt};

use quorate_api::error::Error;
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::{ReadOptions, ScanOptions};

use crate::backup::restorer::WAIT;
use crate::revert::difference::{Difference, Rules};
use crate::revert::plan::Plan;

/// Further short-lived keys are only counted.
const NAMED_MAX: usize = 20;

/// The differences between two states.
pub struct Comparison {
    pub plan: Plan,
    pub short_lived: ShortLived,
    /// Whether the earlier state has any key.
    pub has_earlier_keys: bool,
}

/// The keys that differ but stay, because they may be locks.
#[derive(Default)]
pub struct ShortLived {
    pub count: u64,
    /// The first ones.
    pub named: Vec<Key>,
}

/// The keys of a range at one timestamp, page by page. Needs only the right to read them.
pub fn state_at(
    kv: &Kv,
    range: KeyRange,
    at: Timestamp,
) -> impl Stream<Item = Result<Vec<KeyVersion>, Error>> + Unpin + use<> {
    let options = ReadOptions { read: ReadKind::At(at), deadline: Some(WAIT) };
    kv.scan(ScanOptions { options, ..ScanOptions::of(range) }).map_ok(|mut page| page.take_versions())
}

/// Adds the differences to an empty plan. Both streams have batches of records in key order.
pub async fn compare<E: From<io::Error>>(
    earlier: impl Stream<Item = Result<Vec<KeyVersion>, E>> + Unpin,
    present: impl Stream<Item = Result<Vec<KeyVersion>, E>> + Unpin,
    rules: Rules,
    mut plan: Plan,
) -> Result<Comparison, E> {
    let (mut earlier, mut present, mut short_lived) =
        (Records::of(earlier), Records::of(present), ShortLived::default());
    let has_earlier_keys = earlier.next_key().await?.is_some();
    loop {
        let next = try_join(earlier.next_key(), present.next_key()).await?;
        let Some(key) = next.0.into_iter().chain(next.1).min() else {
            return Ok(Comparison { plan, short_lived, has_earlier_keys });
        };
        match rules.difference(earlier.take(&key), present.take(&key)) {
            Difference::None => {}
            Difference::MayBeLock => {
                short_lived.count += 1;
                short_lived.named.extend((short_lived.named.len() < NAMED_MAX).then_some(key));
            }
            Difference::Replace(replacement) => plan.add(replacement)?,
        }
    }
}

struct Records<S> {
    /// `None` after its end.
    batches: Option<S>,
    batch: vec::IntoIter<KeyVersion>,
}

impl<E, S: Stream<Item = Result<Vec<KeyVersion>, E>> + Unpin> Records<S> {
    fn of(batches: S) -> Records<S> {
        Records { batches: Some(batches), batch: Vec::new().into_iter() }
    }

    async fn next_key(&mut self) -> Result<Option<Key>, E> {
        while self.batch.as_slice().is_empty()
            && let Some(batches) = &mut self.batches
        {
            match batches.try_next().await? {
                Some(batch) => self.batch = batch.into_iter(),
                None => self.batches = None,
            }
        }
        Ok(self.batch.as_slice().first().map(|record| record.key.clone()))
    }

    /// The next record, if it has this key.
    fn take(&mut self, key: &Key) -> Option<KeyVersion> {
        if self.batch.as_slice().first()?.key == key { self.batch.next() } else { None }
    }
}
