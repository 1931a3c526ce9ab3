//! Converts between the keys of a keyspace and stored keys, in requests and responses. Pure.

use std::collections::BTreeMap;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{BatchGet, CheckRanges, Get, Page, Scan, Unordered};
use quorate_base::types::bucket_scan::BucketScan;
use quorate_base::types::key::{KEY_BYTES_MAX, REQUEST_BYTES_MAX};
use quorate_base::types::keyspace::{Keyspace, Layout};
use quorate_base::types::read::{HistoryPage, KeyHistory, WatchShard, WatchedShard};
use quorate_base::types::request::{
    Answered, KeyCondition, KeyValue, KeyVersion, Mutation, Requirement, WriteKind,
};
use quorate_base::types::{Key, KeyRange, Timestamp, Ttl};

/// Converts requests and responses of one keyspace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyMapper<'a>(pub &'a Keyspace);

impl KeyMapper<'_> {
    pub(crate) fn get(&self, get: Get) -> Result<Get> {
        Ok(Get { key: self.stored_key("key", &get.key)?, ..get })
    }

    pub(crate) fn key_history(&self, wanted: KeyHistory) -> Result<KeyHistory> {
        Ok(KeyHistory { key: self.stored_key("key", &wanted.key)?, ..wanted })
    }

    pub(crate) fn history_page(&self, mut page: HistoryPage) -> HistoryPage {
        page.versions.iter_mut().for_each(|version| version.key = self.own_key(version.key.clone()));
        page
    }

    pub(crate) fn batch_get(&self, get: BatchGet) -> Result<BatchGet> {
        let keys = get.keys.iter().map(|key| self.stored_key("keys", key));
        let keys = keys.collect::<Result<Vec<_>>>()?;
        check_size(keys.iter().map(Key::len).sum())?;
        Ok(BatchGet { keys, ..get })
    }

    pub(crate) fn check_ranges(&self, mut check: CheckRanges) -> Result<CheckRanges> {
        self.check_ordered("ranges")?;
        for read in &mut check.ranges {
            self.check_range(&read.range)?;
            read.range = self.0.stored_range(&read.range);
        }
        Ok(check)
    }

    pub(crate) fn write(
        &self,
        conditions: Vec<KeyCondition>,
        operations: Vec<Mutation>,
    ) -> Result<WriteKind> {
        let conditions = conditions.into_iter().map(|it| self.condition(it));
        let conditions = conditions.collect::<Result<Vec<_>>>()?;
        let operations = operations.into_iter().map(|it| self.operation(it));
        let operations = operations.collect::<Result<Vec<_>>>()?;
        let sizes = conditions.iter().map(KeyCondition::bytes);
        check_size(sizes.chain(operations.iter().map(Mutation::bytes)).sum())?;
        Ok(WriteKind::Keys { conditions, operations })
    }

    pub(crate) fn with_ranges(
        &self,
        requirements: Vec<Requirement>,
        operations: Vec<Mutation>,
    ) -> Result<WriteKind> {
        self.check_ordered("conditions.no_other_keys")?;
        let requirements = requirements.into_iter().map(|requirement| match requirement {
            Requirement::Key(condition) => self.condition(condition).map(Requirement::Key),
            Requirement::NoOtherKeys(range) => {
                // The prefix itself can be a stored key, but is no key of the keyspace.
                let range = KeyRange { start: range.start.max(Key::from_static(&[0])), end: range.end };
                self.check_range(&range).map(|()| Requirement::NoOtherKeys(self.0.stored_range(&range)))
            }
        });
        let requirements = requirements.collect::<Result<Vec<_>>>()?;
        let operations = operations.into_iter().map(|it| self.operation(it)).collect::<Result<Vec<_>>>()?;
        check_size(
            requirements.iter().map(Requirement::bytes).chain(operations.iter().map(Mutation::bytes)).sum(),
        )?;
        Ok(WriteKind::WithRanges { requirements, operations })
    }

    fn check_ordered(&self, field: &str) -> Result<()> {
        if self.0.layout == Layout::Ordered {
            return Ok(());
        }
        let reason = format!(
            "the keys of a range are in all buckets of the hash keyspace {}; check single keys, or use an ordered keyspace",
            self.0.name
        );
        Err(Error::invalid(field, reason))
    }

    fn condition(&self, condition: KeyCondition) -> Result<KeyCondition> {
        let stored = self.stored_key("conditions.key", condition.key())?;
        Ok(condition.with_key(stored))
    }

    fn operation(&self, operation: Mutation) -> Result<Mutation> {
        let stored = self.stored_key("operations.key", operation.key())?;
        Ok(match operation {
            Mutation::Put { value, .. } => Mutation::Put { key: stored, value },
            Mutation::PutWithTtl { value, ttl, .. } => Mutation::PutWithTtl { key: stored, value, ttl },
            Mutation::Delete { .. } => Mutation::Delete { key: stored },
            Mutation::Add { amount, .. } => Mutation::Add { key: stored, amount },
            Mutation::AddWithTtl { amount, ttl, .. } => Mutation::AddWithTtl { key: stored, amount, ttl },
        })
    }

    /// Rejects a range whose bounds would be too long as stored keys.
    pub(crate) fn check_range(&self, range: &KeyRange) -> Result<()> {
        let bounds = [Some(&range.start), range.end.as_ref()];
        // The bound after the longest key is one byte longer than a key.
        let lengths = bounds.into_iter().flatten().map(|bound| bound.len());
        let longest = lengths.max().unwrap_or(0);
        self.check_length("range", longest, KEY_BYTES_MAX + 1)
    }

    /// In a hash keyspace, a range of several keys has some in every bucket. So all keys of the part are followed.
    pub(crate) fn follow(&self, follow: &WatchShard) -> Result<WatchShard> {
        self.check_range(&follow.range)?;
        let keys = match self.0.layout {
            Layout::Ordered => follow.keys(),
            Layout::Hash(_) => follow.part.clone(),
        };
        let range = self.0.stored_range(&keys);
        let only = follow.range.is_of_key().then(|| self.0.stored_key(&follow.range.start));
        let range = only.filter(|key| range.contains(key)).map_or(range, |key| KeyRange::of_key(&key));
        Ok(WatchShard { range, part: KeyRange::ALL, ..follow.clone() })
    }

    pub(crate) fn followed(&self, range: &KeyRange, followed: WatchedShard) -> WatchedShard {
        let versions = followed.versions.into_iter().filter_map(|one| {
            let key = self.0.user_key(&one.key).filter(|key| range.contains(key))?;
            Some(KeyVersion { key, ..one })
        });
        let end = followed.end.and_then(|end| self.0.strip_prefix(&end));
        WatchedShard { versions: versions.collect(), end, ..followed }
    }

    fn stored_key(&self, field: &str, key: &Key) -> Result<Key> {
        self.check_length(field, key.len(), KEY_BYTES_MAX)?;
        Ok(self.0.stored_key(key))
    }

    fn check_length(&self, field: &str, length: usize, max: usize) -> Result<()> {
        let overhead = self.0.overhead();
        if length + overhead <= max {
            return Ok(());
        }
        let reason = format!(
            "{length} bytes and {overhead} bytes for keyspace {} exceed the limit of {max}",
            self.0.name
        );
        Err(Error::invalid(field, reason))
    }

    pub(crate) fn error(&self, error: Error) -> Error {
        match error {
            Error::Spanning { request, key } => Error::Spanning { request, key: self.own_key(key) },
            Error::NoSum { key, reason } => Error::NoSum { key: self.own_key(key), reason },
            other => other,
        }
    }

    fn own_key(&self, stored: Key) -> Key {
        self.0.user_key(&stored).unwrap_or(stored)
    }

    /// `None` for keys that were written without the keyspace and do not fit its layout.
    fn item(&self, item: KeyValue) -> Option<KeyValue> {
        let key = self.0.user_key(&item.key)?;
        Some(KeyValue { key, ..item })
    }

    fn items(&self, items: Vec<KeyValue>) -> Vec<KeyValue> {
        items.into_iter().filter_map(|it| self.item(it)).collect()
    }

    fn ttls(&self, ttls: BTreeMap<Key, Ttl>) -> BTreeMap<Key, Ttl> {
        ttls.into_iter().filter_map(|(key, ttl)| Some((self.0.user_key(&key)?, ttl))).collect()
    }

    /// Converts a page of an ordered keyspace.
    pub(crate) fn ordered(&self, page: Page) -> Page {
        Page {
            items: self.items(page.items),
            ttls: self.ttls(page.ttls),
            rest: page.rest.map(|rest| self.0.user_range(&rest)),
            ..page
        }
    }

    /// Converts a page of a scan over all keys of a hash keyspace.
    pub(crate) fn whole(&self, walk: &BucketScan<'_>, page: Page) -> Page {
        let resume = page.rest.as_ref().and_then(|rest| walk.cursor_of_rest(rest));
        Page {
            items: self.items(page.items),
            ttls: self.ttls(page.ttls),
            rest: resume.as_ref().map(|_| KeyRange::ALL),
            rest_snapshot: page.rest_snapshot.filter(|_| resume.is_some()),
            unordered: Some(Unordered { resume }),
            ..page
        }
    }
}

fn check_size(bytes: usize) -> Result<()> {
    if bytes <= REQUEST_BYTES_MAX {
        return Ok(());
    }
    let reason = format!("{bytes} bytes of stored keys and values exceed the limit of {REQUEST_BYTES_MAX}");
    Err(Error::invalid("request", reason))
}

/// Where a delete of a range continues, after a span has been deleted up to `left_from` or completely. `None`
/// if everything has been deleted.
pub(crate) fn resume_of(walk: &BucketScan<'_>, span: &KeyRange, left_from: Option<&Key>) -> Option<Key> {
    let rest = left_from.map(|key| KeyRange { start: key.clone(), end: None });
    let cursor = match rest {
        Some(rest) => walk.cursor_of_rest(&rest),
        None => walk.cursor_after(span),
    }?;
    let is_more = !walk.spans(Some(&cursor), 1).is_empty();
    is_more.then_some(cursor)
}

/// Builds a page from the same key range in several buckets.
#[derive(Debug)]
pub(crate) struct BucketPage<'a> {
    mapper: KeyMapper<'a>,
    walk: &'a BucketScan<'a>,
    keys_max: usize,
    bytes_max: usize,
    items: Vec<KeyValue>,
    /// By stored key.
    ttls: BTreeMap<Key, Ttl>,
    bytes: usize,
    /// Where the scan continues. `None` at its beginning.
    cursor: Option<Key>,
    state: BucketPageState,
    /// From the page with the highest timestamp, and the lowest timestamp of all pages.
    answered: Option<(Answered, Timestamp)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BucketPageState {
    /// More items fit.
    Open,
    /// No more items fit.
    Full,
    /// There are no more items.
    Done,
}

impl<'a> BucketPage<'a> {
    /// Starts at `cursor`, with the limits of the requested scan.
    pub(crate) fn new(
        mapper: KeyMapper<'a>,
        walk: &'a BucketScan<'a>,
        asked: &Scan,
        cursor: Option<Key>,
    ) -> BucketPage<'a> {
        BucketPage {
            mapper,
            walk,
            keys_max: asked.keys_max as usize,
            bytes_max: asked.bytes_max as usize,
            items: Vec::new(),
            ttls: BTreeMap::new(),
            bytes: 0,
            cursor,
            state: BucketPageState::Open,
            answered: None,
        }
    }

    /// The next spans to read, at most `count`. Empty if the page is complete.
    pub(crate) fn spans(&self, count: usize) -> Vec<KeyRange> {
        match self.state {
            BucketPageState::Open => self.walk.spans(self.cursor.as_ref(), count),
            BucketPageState::Full | BucketPageState::Done => Vec::new(),
        }
    }

    /// Adds the page of the next span. Returns whether the page of the following span can be added too.
    pub(crate) fn take(&mut self, span: &KeyRange, page: Page) -> bool {
        let (earlier, as_of) = self.answered.unwrap_or((page.answered, page.as_of));
        let answered = if earlier.as_of > page.answered.as_of { earlier } else { page.answered };
        self.answered = Some((answered, as_of.min(page.as_of)));

        for item in page.items {
            let bytes = item.key.len() + item.versioned.value.len();
            let is_full = self.items.len() >= self.keys_max || self.bytes + bytes > self.bytes_max;
            if is_full && !self.items.is_empty() {
                self.state = BucketPageState::Full;
                return false;
            }
            self.bytes += bytes;
            self.cursor = self.walk.cursor_after_key(&item.key);
            self.ttls.extend(page.ttls.get(&item.key).map(|ttl| (item.key.clone(), *ttl)));
            self.items.extend(self.mapper.item(item));
        }
        let cursor = match &page.rest {
            Some(rest) => self.walk.cursor_of_rest(rest),
            None => self.walk.cursor_after(span),
        };
        match cursor {
            Some(cursor) => self.cursor = Some(cursor),
            None => self.state = BucketPageState::Done,
        }
        if self.state == BucketPageState::Open && self.items.len() >= self.keys_max {
            self.state = BucketPageState::Full;
        }
        page.rest.is_none() && self.state == BucketPageState::Open
    }

    /// Whether the page contains any items.
    pub(crate) fn has_items(&self) -> bool {
        !self.items.is_empty()
    }

    /// The complete page. `None` if nothing was read.
    pub(crate) fn end(self, range: &KeyRange) -> Option<Page> {
        let (answered, as_of) = self.answered?;
        let is_done =
            self.state == BucketPageState::Done || self.walk.spans(self.cursor.as_ref(), 1).is_empty();
        let resume = self.cursor.filter(|_| !is_done);
        Some(Page {
            items: self.items,
            ttls: self.mapper.ttls(self.ttls),
            rest: resume.as_ref().map(|_| range.clone()),
            as_of,
            rest_snapshot: None,
            answered,
            unordered: Some(Unordered { resume }),
        })
    }
}
