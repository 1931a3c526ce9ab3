//! Reads a range page by page.

use std::collections::BTreeMap;
use std::fmt;

use futures::stream::{BoxStream, StreamExt, TryStreamExt};

use quorate_api::error::{Error, Result};
use quorate_api::wire::cursor;
use quorate_api::wire::request::{ConsistentSnapshot, KeyRequest, Page, Scan, ScanMoment};
use quorate_base::types::request::KeyValue;
use quorate_base::types::{Key, KeyRange, Timestamp, Ttl};

use super::{Kv, ReadOptions};

/// The number of keys in a [`KeyPage`] of a scan without a limit.
const PAGE_KEYS_DEFAULT: u64 = 100;

/// Options of a scan.
#[derive(Debug, Clone)]
pub struct ScanOptions {
    /// The range to read.
    pub range: KeyRange,
    /// Most keys to return in total; `None` for all keys of the range.
    pub limit: Option<u64>,
    /// Start at the end of the range.
    pub reverse: bool,
    /// Return no values.
    pub keys_only: bool,
    /// Most keys in one page; at least 1.
    pub page_keys: u32,
    /// Most bytes of keys and values in one page.
    pub page_bytes: u32,
    /// The consistency, and the time limit for **one** page.
    pub options: ReadOptions,
}

impl ScanOptions {
    /// Reads a whole range forwards, with values.
    pub fn of(range: KeyRange) -> ScanOptions {
        ScanOptions {
            range,
            limit: None,
            reverse: false,
            keys_only: false,
            page_keys: 1_000,
            page_bytes: 1024 * 1024,
            options: ReadOptions::default(),
        }
    }
}

/// One page of a list that a user reads, see [`Kv::page`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyPage {
    /// The keys, with their values.
    pub items: Vec<KeyValue>,
    /// The times to live of those that have one.
    pub ttls: BTreeMap<Key, Ttl>,
    /// The cursor for the next page, which can be empty. `None` at the end of the range.
    pub cursor: Option<String>,
}

/// Where a scan continues. For the commands. Any release can change it.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct Cursor {
    pub rest: KeyRange,
    /// The position in a hash keyspace.
    pub resume: Option<Key>,
}

impl Cursor {
    /// Refuses a cursor that would lead out of the range.
    pub fn decode(text: &str, range: &KeyRange) -> Result<Cursor> {
        let decoded = cursor::Cursor::decode(text, std::slice::from_ref(range))?;
        let (rest, resume) = decoded.rest().ok_or_else(cursor::Cursor::invalid)?;
        Ok(Cursor { rest, resume })
    }

    /// `None` if this page is the last one of its range.
    pub fn after(page: &Page) -> Option<Cursor> {
        let rest = page.rest.clone().filter(|rest| !rest.is_empty())?;
        Some(Cursor { rest, resume: page.unordered.as_ref().and_then(|it| it.resume.clone()) })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&cursor::Cursor::at(&self.rest, self.resume.clone()).encode())
    }
}

impl Kv {
    /// Reads a range in key order, page by page. A page is requested after the previous one was consumed, so
    /// memory contains only one. A linearizable scan reads all shards at one moment, and fails with [`Error::is_history_lost`] if it
    /// takes longer than they keep their history: see [`Kv::per_shard`]. A key that exists during the whole scan is returned exactly
    /// once, even if shards are split meanwhile. After an error the stream ends, and all keys before it have been returned. In a
    /// hash keyspace, keys are returned bucket by bucket ([`Page::unordered`]).
    pub fn scan(&self, scan: ScanOptions) -> BoxStream<'static, Result<Page>> {
        self.scan_from(scan, None, None, None)
    }

    /// Like [`Kv::scan`], but reads all shards at the timestamp `at`. Their last timestamps must have reached
    /// it: [`Snapshots`](crate::Snapshots) ensures that.
    pub fn scan_at(&self, scan: ScanOptions, at: Timestamp) -> BoxStream<'static, Result<Page>> {
        self.scan_from(scan, Some(at), Some(ConsistentSnapshot::at(at)), None)
    }

    /// Like [`Kv::scan`], from the position of a [`Cursor`] in a hash keyspace. For the commands. Any release can change it.
    #[doc(hidden)]
    pub fn scan_resuming(&self, scan: ScanOptions, resume: Option<Key>) -> BoxStream<'static, Result<Page>> {
        self.scan_from(scan, None, None, resume)
    }

    /// Like [`Kv::scan`], in the snapshot of an earlier page of the same range. For the commands. Any release can change it.
    #[doc(hidden)]
    pub fn scan_continuing(
        &self,
        scan: ScanOptions,
        snapshot: Option<ConsistentSnapshot>,
    ) -> BoxStream<'static, Result<Page>> {
        self.scan_from(scan, None, snapshot, None)
    }

    /// Reads [`ScanOptions::limit`] keys, or 100, from the start of the range or from the cursor of the page before.
    /// A cursor is safe in a URL, and never expires. So each page is from one moment, but not from that of the page before. A key that
    /// exists all the time is on exactly one page. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a cursor that is damaged, or would lead out of the range.
    pub async fn page(&self, mut scan: ScanOptions, cursor: Option<&str>) -> Result<KeyPage> {
        let mut resume = None;
        if let Some(text) = cursor {
            Cursor { rest: scan.range, resume } = Cursor::decode(text, &scan.range)?;
        }
        if *scan.limit.get_or_insert(PAGE_KEYS_DEFAULT) == 0 {
            return Err(Error::invalid("limit", "must be at least 1"));
        }

        let mut all = KeyPage::default();
        let mut pages = self.scan_resuming(scan, resume);
        while let Some(page) = pages.try_next().await? {
            all.cursor = Cursor::after(&page).map(|cursor| cursor.to_string());
            all.items.extend(page.items);
            all.ttls.extend(page.ttls);
        }
        Ok(all)
    }

    /// The number of keys in a range. It scans them all, without their values. Cancel-safe.
    pub async fn count(&self, range: KeyRange, options: ReadOptions) -> Result<u64> {
        let pages = self.scan(ScanOptions { keys_only: true, options, ..ScanOptions::of(range) });
        pages.try_fold(0, |count, page| async move { Ok(count + page.items.len() as u64) }).await
    }

    fn scan_from(
        &self,
        scan: ScanOptions,
        at: Option<Timestamp>,
        snapshot: Option<ConsistentSnapshot>,
        resume: Option<Key>,
    ) -> BoxStream<'static, Result<Page>> {
        let state = Some(ScanState {
            kv: self.for_one_cluster(),
            keys_left: scan.limit,
            range: scan.range.clone(),
            at,
            snapshot,
            resume,
            scan,
        });

        futures::stream::unfold(state, |state| async {
            let mut state = state?;
            match state.next_page().await {
                Ok(Some((page, true))) => Some((Ok(page), Some(state))),
                Ok(Some((page, false))) => Some((Ok(page), None)),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
        .boxed()
    }
}

/// The position of a scan between two pages.
struct ScanState {
    kv: Kv,
    scan: ScanOptions,
    /// The part of the range that is still to be read.
    range: KeyRange,
    /// `None`: the scan has no limit.
    keys_left: Option<u64>,
    /// The timestamp for all shards, if the caller has chosen it.
    at: Option<Timestamp>,
    snapshot: Option<ConsistentSnapshot>,
    resume: Option<Key>,
}

impl ScanState {
    /// The next page, and whether there may be another one; `None` if nothing is left.
    async fn next_page(&mut self) -> Result<Option<(Page, bool)>> {
        if self.keys_left == Some(0) {
            return Ok(None);
        }

        let keys_max = self.keys_left.map_or(self.scan.page_keys, |left| {
            u32::try_from(left).map_or(self.scan.page_keys, |left| left.min(self.scan.page_keys))
        });
        let scan = Scan {
            range: self.range.clone(),
            keys_max,
            bytes_max: self.scan.page_bytes,
            reverse: self.scan.reverse,
            keys_only: self.scan.keys_only,
            read: self.kv.read_kind(self.scan.options.read),
            snapshot: self.snapshot.take(),
            moment: self.moment(),
            skips_etcd: self.kv.scans_skip_etcd,
        };
        let request = KeyRequest::scan(scan.clone()).within(self.kv.keyspace_position(self.resume.take()));
        let page = self.kv.sender.send(request, self.scan.options.deadline).await?.maybe_skip_etcd(&scan);
        self.kv.observe_answer(page.answered.as_of.max(page.as_of));

        // A snapshot of all shards has no border: each shard had reached its timestamp before any merge.
        self.snapshot = self.at.map(ConsistentSnapshot::at).or(page.rest_snapshot.clone());
        self.resume = page.unordered.as_ref().and_then(|it| it.resume.clone());
        if let Some(left) = &mut self.keys_left {
            *left = left.saturating_sub(page.items.len() as u64);
        }

        let has_more = match &page.rest {
            Some(rest) => {
                self.range = rest.clone();
                !rest.is_empty() && self.keys_left != Some(0)
            }
            None => false,
        };
        Ok(Some((page, has_more)))
    }

    fn moment(&self) -> ScanMoment {
        if self.kv.scans_per_shard || self.at.is_some() {
            ScanMoment::PerShard
        } else if self.keys_left.is_some_and(|left| left <= self.scan.page_keys.into()) {
            ScanMoment::OneUpToLimit
        } else {
            ScanMoment::One
        }
    }
}
