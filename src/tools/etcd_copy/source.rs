//! The keys of an etcd below a prefix, in pages.
//!
//! For each page, etcd counts all keys up to the end of the requested range. So the keys are read only once as a whole, which
//! divides them into short **parts**. All later requests are for one part.

use futures::stream::BoxStream;

use quorate_api::wire::etcd_source::{EtcdSource, SourceError};
use quorate_api::wire::proto::etcd::{Event, KeyValue, RangeRequest, WatchCreateRequest};
use quorate_base::types::{Key, KeyRange};

/// Most keys in a page, as for Kubernetes. etcd limits pages by keys only, so pages of large values get fewer.
const PAGE_KEYS_MAX: i64 = 10_000;
/// Keys in the first page, and after a page that was too long. So many of etcd's largest values fit into a response.
const PAGE_KEYS_SAFE: i64 = 32;
/// The size at which pages stop growing.
const PAGE_BYTES: usize = 16 * 1024 * 1024;
/// A part ends with the key that reaches one of these limits.
const PART_KEYS: usize = 1_000;
const PART_BYTES: usize = 2 * 1024 * 1024;
/// In the etcd API, the first key, and as the end of a range: no end.
const ZERO: Key = Key::from_static(b"\0");

/// The keys that are copied.
pub struct Source {
    client: EtcdSource,
    prefix: Key,
    /// In order. Together they have all keys, also those without the prefix.
    parts: Vec<Part>,
}

/// A range that had few keys when the source was divided.
pub(super) struct Part {
    pub(super) range: KeyRange,
    keys: usize,
}

pub(super) struct Page {
    pub(super) kvs: Vec<KeyValue>,
    /// Where the next page begins; `None` in the last one.
    pub(super) next: Option<Key>,
}

/// Reads page after page. There is at least one.
pub(super) struct Pages<'a> {
    client: &'a EtcdSource,
    /// For the next page; `None` after the last one.
    request: Option<RangeRequest>,
}

impl Part {
    const ALL: Part = Part { range: KeyRange::ALL, keys: 0 };
}

impl Source {
    /// An empty prefix selects all keys.
    pub fn new(client: EtcdSource, prefix: Key) -> Source {
        Source { client, prefix, parts: vec![Part::ALL] }
    }

    pub(super) fn has_prefix(&self) -> bool {
        !self.prefix.is_empty()
    }

    /// For the keys of a range that have the prefix.
    fn request(&self, range: &KeyRange) -> RangeRequest {
        let KeyRange { start, end } = KeyRange::of_prefix(&self.prefix).intersect(range);
        let key = if start.is_empty() { ZERO } else { start };
        RangeRequest { key, range_end: end.unwrap_or(ZERO), ..Default::default() }
    }

    /// The newest revision, and the number of keys in it.
    pub(super) async fn head(&self) -> Result<(i64, u64), SourceError> {
        let counted =
            self.client.range(&RangeRequest { count_only: true, ..self.request(&KeyRange::ALL) }).await?;
        Ok((counted.header.unwrap_or_default().revision, counted.count.unsigned_abs()))
    }

    /// Reads and checks all keys, and divides them into parts. Each page is of the newest revision at its time, so that no
    /// compaction interferes.
    pub(super) async fn divide<E: From<SourceError>>(
        &mut self,
        check: impl Fn(&KeyValue) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut parts, mut last, mut bytes) = (Vec::new(), Part::ALL, 0);
        let mut pages = self.pages(&Part::ALL, 0, false);
        while let Some(page) = pages.next().await? {
            for kv in &page.kvs {
                check(kv)?;
                if last.keys >= PART_KEYS || bytes >= PART_BYTES {
                    // A slice of the page would keep all its values in memory.
                    let border = Key::copy_from_slice(&kv.key);
                    let start = std::mem::replace(&mut last.range.start, border.clone());
                    parts.push(Part { range: KeyRange { start, end: Some(border) }, keys: last.keys });
                    (last.keys, bytes) = (0, 0);
                }
                last.keys += 1;
                bytes += kv.key.len() + kv.value.len();
            }
        }
        parts.push(last);
        self.parts = parts;
        Ok(())
    }

    pub(super) fn parts(&self) -> &[Part] {
        &self.parts
    }

    /// The keys of a part at a revision; 0 is the newest one at the time of each page.
    pub(super) fn pages(&self, part: &Part, revision: i64, keys_only: bool) -> Pages<'_> {
        // One page is enough, unless the part has grown.
        let limit = PAGE_KEYS_SAFE + part.keys as i64;
        let request = RangeRequest { revision, keys_only, limit, ..self.request(&part.range) };
        Pages { client: &self.client, request: Some(request) }
    }

    /// Whether a client has changed keys since a revision, in which `unleased` keys had no lease. Deleted keys with a lease do
    /// not count, since leases end by themselves.
    pub(super) async fn is_written_since(&self, revision: i64, unleased: u64) -> Result<bool, SourceError> {
        let mut unleased_now = 0;
        for part in &self.parts {
            let mut pages = self.pages(part, 0, true);
            while let Some(page) = pages.next().await? {
                if page.kvs.iter().any(|kv| kv.mod_revision > revision) {
                    return Ok(true);
                }
                unleased_now += page.kvs.iter().filter(|kv| kv.lease == 0).count() as u64;
            }
        }
        Ok(unleased_now != unleased)
    }

    pub(super) async fn events_after(
        &self,
        revision: i64,
    ) -> Result<BoxStream<'static, Result<Vec<Event>, SourceError>>, SourceError> {
        let RangeRequest { key, range_end, .. } = self.request(&KeyRange::ALL);
        let start_revision = revision + 1;
        self.client.watch(WatchCreateRequest { key, range_end, start_revision, ..Default::default() }).await
    }

    /// The leases that are copied even without keys. With a prefix there are none: they may belong to other clients.
    pub(super) async fn own_leases(&self) -> Result<Vec<i64>, SourceError> {
        if self.prefix.is_empty() { self.client.leases().await } else { Ok(Vec::new()) }
    }

    pub(super) async fn granted_ttl_s(&self, lease: i64) -> Result<Option<i64>, SourceError> {
        self.client.granted_ttl_s(lease).await
    }
}

impl Pages<'_> {
    pub(super) async fn next(&mut self) -> Result<Option<Page>, SourceError> {
        let Some(mut request) = self.request.take() else { return Ok(None) };
        let response = loop {
            match self.client.range(&request).await {
                Err(SourceError::TooLong) if request.limit > 1 => {
                    request.limit = PAGE_KEYS_SAFE.min(request.limit / 2);
                }
                response => break response?,
            }
        };
        let last = response.kvs.last().filter(|_| response.more);
        let next = last.and_then(|last| KeyRange::of_key(&last.key).end);
        let bytes = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let limit = next_limit(request.limit, bytes);
        self.request = next.clone().map(|key| RangeRequest { key, limit, ..request });
        Ok(Some(Page { kvs: response.kvs, next }))
    }
}

/// The limit of the page after one with this limit and size.
fn next_limit(limit: i64, bytes: usize) -> i64 {
    let next = if bytes < PAGE_BYTES { limit * 2 } else { limit / 2 };
    next.clamp(1, PAGE_KEYS_MAX)
}
