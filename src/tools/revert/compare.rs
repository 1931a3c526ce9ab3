//! Compares an earlier state of some keys with the present one.

use std::collections::BTreeMap;
use std::{io, vec};

use futures::future::try_join;
use futures::{Stream, TryStreamExt};

use quorate_api::error::Error;
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::{ReadOptions, ScanOptions};

use crate::backup::restorer::WAIT;
use crate::revert::difference::{Difference, Omission};
use crate::revert::plan::Plan;

/// Further keys that are left out for the same reason are only counted.
const NAMED_MAX: usize = 20;

/// The differences between two states.
pub struct Comparison {
    pub plan: Plan,
    pub left_out: BTreeMap<Omission, LeftOut>,
    /// Whether the earlier state has any key.
    pub has_earlier_keys: bool,
}

impl Comparison {
    pub(super) fn new(plan: Plan, has_earlier_keys: bool) -> Comparison {
        Comparison { plan, left_out: BTreeMap::new(), has_earlier_keys }
    }

    pub(super) fn add(&mut self, key: Key, difference: Difference) -> io::Result<()> {
        match difference {
            Difference::None => {}
            Difference::LeftOut(omission) => {
                let left_out = self.left_out.entry(omission).or_default();
                left_out.count += 1;
                if left_out.named.len() < NAMED_MAX {
                    left_out.named.push(key);
                }
            }
            Difference::Replace(planned) => self.plan.add(planned)?,
        }
        Ok(())
    }
}

/// Keys that differ but stay.
#[derive(Default)]
pub struct LeftOut {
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

/// Adds the differences to an empty plan. Both streams have batches of records in key order. `difference` gets both states of
/// each key.
pub async fn compare<E: From<io::Error>>(
    earlier: impl Stream<Item = Result<Vec<KeyVersion>, E>> + Unpin,
    present: impl Stream<Item = Result<Vec<KeyVersion>, E>> + Unpin,
    mut difference: impl FnMut(Option<KeyVersion>, Option<KeyVersion>) -> Difference,
    plan: Plan,
) -> Result<Comparison, E> {
    let mut earlier = Records::of(earlier);
    let mut present = Records::of(present);
    let mut comparison = Comparison::new(plan, earlier.next_key().await?.is_some());

    loop {
        let next = try_join(earlier.next_key(), present.next_key()).await?;
        let Some(key) = next.0.into_iter().chain(next.1).min() else {
            return Ok(comparison);
        };
        let difference = difference(earlier.take(&key), present.take(&key));
        comparison.add(key, difference)?;
    }
}

/// Reads batches of records in key order, one record at a time.
pub struct Records<S> {
    /// `None` after its end.
    batches: Option<S>,
    batch: vec::IntoIter<KeyVersion>,
}

impl<E, S: Stream<Item = Result<Vec<KeyVersion>, E>> + Unpin> Records<S> {
    pub fn of(batches: S) -> Records<S> {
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

    /// Whether [`Records::seek`] needs no further batch for this key.
    pub fn has_read_up_to(&self, key: &Key) -> bool {
        self.batches.is_none() || self.batch.as_slice().last().is_some_and(|last| last.key >= key)
    }

    /// Drops the records of lower keys, and takes the next one of this key.
    pub async fn seek(&mut self, key: &Key) -> Result<Option<KeyVersion>, E> {
        while self.next_key().await?.is_some_and(|next| next < key) {
            self.batch.next();
        }
        Ok(self.take(key))
    }

    /// The next record, if it has this key.
    fn take(&mut self, key: &Key) -> Option<KeyVersion> {
        if self.batch.as_slice().first()?.key == key { self.batch.next() } else { None }
    }
}
