//! Reads all versions that were made in a span of time, deletions too. Pure.
//!
//! A key that has changed after a timestamp has a newest version above it: the tombstone of a deleted key stays as long
//! as the history of that time. So only the newest versions are searched, and the history of the changed keys is read.
//! As in [`crate::mvcc::read`], batches can be written meanwhile, and the caller must check the floor afterwards.
//!
//! The caller often knows which keys have changed. Then nothing is searched.

use std::collections::BinaryHeap;

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, KeyParts, Slot};
use quorate_base::types::read::ReadChanges;
use quorate_base::types::request::{DELETE_RANGE_KEYS_MAX, KeyVersion};
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::engine::overlay::View;
use crate::machine::MachineError;
use crate::mvcc::history;
use crate::mvcc::read::read_chunks;
use crate::mvcc::version::{Content, Header, Version};

/// Most versions in one page.
const VERSIONS_MAX: usize = 10_000;
/// Most bytes of keys and values in one page. One version is returned even if it is longer.
const BYTES_MAX: usize = 1024 * 1024;
/// Most bytes that are searched for one page, so that few changes in much data do not take seconds.
const SEARCHED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Where the next page begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rest {
    /// Its first key.
    pub start: Key,
    /// Only the versions of this key below the timestamp are left; `None`: all.
    pub below: Option<Timestamp>,
}

/// The versions of one page, which can be in several slots.
#[derive(Debug, Default)]
pub struct ChangedVersions {
    /// Keys rise, and the versions of a key fall.
    pub versions: Vec<KeyVersion>,
    bytes: usize,
    searched_bytes: usize,
}

impl ChangedVersions {
    /// Adds the versions of the wanted keys in a slot. Returns where to continue if the page is full.
    pub fn read<V: View + ?Sized>(
        &mut self,
        view: &V,
        slot: Slot,
        wanted: &ReadChanges,
    ) -> Result<Option<Rest>, MachineError> {
        let (start, end) = layout::family(slot, Family::Newest, &wanted.range);
        for pair in view.scan(&start, &end, false) {
            let (location, newest) = pair?;
            let has_changed = Header::of(&newest)?.author.timestamp > wanted.after;
            let is_full = self.searched_bytes > SEARCHED_BYTES_MAX;
            self.searched_bytes += location.len() + newest.len();
            if !has_changed && !is_full {
                continue;
            }
            let key = Key::from(KeyParts::of(&location)?.key);
            if is_full {
                return Ok(Some(Rest { start: key, below: None }));
            }
            if let Some(rest) = self.read_changed(view, slot, wanted, key, newest)? {
                return Ok(Some(rest));
            }
        }
        Ok(None)
    }

    /// Like [`ChangedVersions::read`], for keys that have changed in the span of time. They must rise and be in the range.
    pub fn read_keys<V: View + ?Sized>(
        &mut self,
        view: &V,
        slot: Slot,
        wanted: &ReadChanges,
        keys: impl Iterator<Item = Key>,
    ) -> Result<Option<Rest>, MachineError> {
        for key in keys {
            if let Some(newest) = view.get(&layout::newest(slot, &key))?
                && let Some(rest) = self.read_changed(view, slot, wanted, key, newest)?
            {
                return Ok(Some(rest));
            }
        }
        Ok(None)
    }

    fn read_changed<V: View + ?Sized>(
        &mut self,
        view: &V,
        slot: Slot,
        wanted: &ReadChanges,
        key: Key,
        newest: Vec<u8>,
    ) -> Result<Option<Rest>, MachineError> {
        let below = wanted.below.filter(|_| key == wanted.range.start);
        let up_to = below.map_or(wanted.up_to, |below| wanted.up_to.min(before(below)));
        let left = self.read_key(view, slot, &key, newest, (wanted.after, up_to))?;
        Ok(left.map(|left| Rest { start: key, below: Some(left.plus(1)) }))
    }

    /// Adds the versions of a key above the first timestamp, up to the second one. Returns the next one if the page is
    /// full.
    fn read_key<V: View + ?Sized>(
        &mut self,
        view: &V,
        slot: Slot,
        key: &Key,
        newest: Vec<u8>,
        (after, up_to): (Timestamp, Timestamp),
    ) -> Result<Option<Timestamp>, MachineError> {
        let newest_at = Header::of(&newest)?.author.timestamp;
        if newest_at <= up_to && !self.add(view, slot, key, newest)? {
            return Ok(Some(newest_at));
        }
        let (start, _) = layout::history_from(slot, key, up_to.min(before(newest_at)));
        let end = layout::history(slot, key, after);
        for pair in history::between(view, (&start, &end), after, true) {
            let older = pair?.1;
            let timestamp = Header::of(&older)?.author.timestamp;
            if !self.add(view, slot, key, older)? {
                return Ok(Some(timestamp));
            }
        }
        Ok(None)
    }

    /// Adds a version. Returns false if the page is full.
    fn add<V: View + ?Sized>(
        &mut self,
        view: &V,
        slot: Slot,
        key: &Key,
        record: Vec<u8>,
    ) -> Result<bool, MachineError> {
        let bytes = key.len() + Header::of(&record)?.value_bytes(&record)? as usize;
        let is_full = self.bytes + bytes > BYTES_MAX || self.versions.len() >= VERSIONS_MAX;
        if is_full && !self.versions.is_empty() {
            return Ok(false);
        }
        self.bytes += bytes;
        self.versions.push(decoded(view, slot, key, record)?);
        Ok(true)
    }
}

/// The version of a key with exactly this timestamp. `None`: it was collected, or there was none.
pub fn version_at<V: View + ?Sized>(
    view: &V,
    slot: Slot,
    key: &Key,
    at: Timestamp,
) -> Result<Option<KeyVersion>, MachineError> {
    let is_wanted = |record: &[u8]| Ok::<_, MachineError>(Header::of(record)?.author.timestamp == at);
    if let Some(newest) = view.get(&layout::newest(slot, key))?
        && is_wanted(&newest)?
    {
        return decoded(view, slot, key, newest).map(Some);
    }
    let (start, end) = layout::history_from(slot, key, at);
    match history::between(view, (&start, &end), at, true).next().transpose()? {
        Some((_, older)) if is_wanted(&older)? => decoded(view, slot, key, older).map(Some),
        Some(_) | None => Ok(None),
    }
}

fn decoded<V: View + ?Sized>(
    view: &V,
    slot: Slot,
    key: &Key,
    record: Vec<u8>,
) -> Result<KeyVersion, MachineError> {
    let Version { author, content, ttl } = Version::decode(record.into())?;
    let version = author.timestamp;
    let value = match content {
        Content::Tombstone => None,
        Content::Value(value) => Some(value),
        Content::Chunked { chunks, bytes } => {
            let value = read_chunks(view, slot, key, version, chunks, bytes as usize)?;
            // It was collected meanwhile, or the engine is damaged. The caller finds out.
            let missing = || format!("a chunk of version {version} of key {} is missing", key.escape_ascii());
            Some(value.ok_or_else(|| MachineError(missing()))?)
        }
    };
    Ok(KeyVersion { key: key.clone(), value, version, ttl })
}

/// The first versions after a timestamp, by their timestamps, without their values.
#[derive(Debug)]
pub struct FirstVersions {
    found: BinaryHeap<(Timestamp, Key)>,
    after: Timestamp,
    up_to: Timestamp,
}

impl FirstVersions {
    /// Most versions. One write has fewer.
    const VERSIONS_MAX: usize = 2 * DELETE_RANGE_KEYS_MAX as usize;

    /// For versions above the first timestamp, up to the second one.
    pub fn new(after: Timestamp, up_to: Timestamp) -> FirstVersions {
        FirstVersions { found: BinaryHeap::new(), after, up_to }
    }

    /// Adds a version if it is one of the first.
    pub fn add(&mut self, at: Timestamp, key: impl FnOnce() -> Key) {
        if at <= self.after || at > self.up_to {
            return;
        }
        self.found.push((at, key()));
        if self.found.len() > FirstVersions::VERSIONS_MAX
            && let Some((last, _)) = self.found.pop()
        {
            // All versions of a write have the same timestamp, and belong together.
            self.up_to = before(last);
            while self.found.peek().is_some_and(|(at, _)| *at > self.up_to) {
                self.found.pop();
            }
        }
    }

    /// Searches the newest versions of a slot, and the history of the changed keys.
    pub fn search<V: View + ?Sized>(
        &mut self,
        view: &V,
        slot: Slot,
        range: &KeyRange,
    ) -> Result<(), MachineError> {
        let (start, end) = layout::family(slot, Family::Newest, range);
        for pair in view.scan(&start, &end, false) {
            let (location, newest) = pair?;
            let newest_at = Header::of(&newest)?.author.timestamp;
            if newest_at <= self.after {
                continue;
            }
            let key = Key::from(KeyParts::of(&location)?.key);
            let (start, _) = layout::history_from(slot, &key, self.up_to.min(before(newest_at)));
            let end = layout::history(slot, &key, self.after);
            for older in history::between(view, (&start, &end), self.after, true) {
                self.add(Header::of(&older?.1)?.author.timestamp, || key.clone());
            }
            self.add(newest_at, || key);
        }
        Ok(())
    }

    /// The versions in their order, and the timestamp up to which they are complete.
    pub fn into_sorted(self) -> (Vec<(Timestamp, Key)>, Timestamp) {
        (self.found.into_sorted_vec(), self.up_to)
    }
}

fn before(timestamp: Timestamp) -> Timestamp {
    Timestamp(timestamp.0.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::{Engine, MemoryEngine, Overlay};
    use crate::mvcc::Author;
    use crate::mvcc::write::Current;
    use quorate_base::types::RequestId;

    const SLOT: Slot = Slot(1);

    /// Puts values of this length, or deletes keys: `a@5` and `-a@7`.
    fn engine(writes: &str, value_bytes: usize) -> MemoryEngine {
        let engine = MemoryEngine::new();
        for write in writes.split_whitespace() {
            let (key, at) = write.split_once('@').unwrap();
            let timestamp = Timestamp(at.parse().unwrap());
            let author = Author { timestamp, command: timestamp, request: RequestId([0; 16]) };
            let mut overlay = Overlay::new(&engine);
            match key.strip_prefix('-') {
                Some(key) => {
                    let current = Current::of(&overlay, SLOT, key.as_bytes()).unwrap();
                    current.delete(&mut overlay, author);
                }
                None => {
                    let current = Current::of(&overlay, SLOT, key.as_bytes()).unwrap();
                    current.put(&mut overlay, author, &Bytes::from(vec![b'v'; value_bytes]), None);
                }
            }
            let batch = overlay.take_batch();
            engine.write(batch).unwrap();
        }
        engine
    }

    /// All pages, separated by `|`.
    fn read(engine: &MemoryEngine, after: u64, up_to: u64) -> String {
        let (after, up_to) = (Timestamp(after), Timestamp(up_to));
        let mut wanted = ReadChanges { range: KeyRange::ALL, after, up_to, below: None };
        let mut pages = Vec::new();
        loop {
            let mut page = ChangedVersions::default();
            let rest = page.read(engine, SLOT, &wanted).unwrap();
            let versions = page.versions.iter().map(|KeyVersion { key, value, version, .. }| {
                let sign = if value.is_some() { "" } else { "-" };
                format!("{sign}{}@{}", key.escape_ascii(), version.0)
            });
            pages.push(versions.collect::<Vec<_>>().join(" "));
            let Some(Rest { start, below }) = rest else {
                return pages.join(" | ");
            };
            wanted = ReadChanges { range: KeyRange { start, end: None }, below, ..wanted };
        }
    }

    #[test]
    fn every_version_in_the_span_is_read() {
        let engine = engine("a@1 b@2 c@3 a@4 -b@5 a@6 d@7 b@8 -a@9", 10);
        assert_eq!(read(&engine, 0, 9), "-a@9 a@6 a@4 a@1 b@8 -b@5 b@2 c@3 d@7");
        assert_eq!(read(&engine, 3, 6), "a@6 a@4 -b@5");
        assert_eq!(read(&engine, 6, 7), "d@7");
        assert_eq!(read(&engine, 9, 20), "");
    }

    #[test]
    fn a_page_can_end_between_the_versions_of_a_key() {
        // Long values are stored in chunks.
        let engine = engine("a@1 a@2 b@3 a@4 a@5 b@6", 400_000);
        assert_eq!(read(&engine, 0, 9), "a@5 a@4 | a@2 a@1 | b@6 b@3");
        assert_eq!(read(&engine, 1, 4), "a@4 a@2 | b@3");
    }

    #[test]
    fn the_first_versions_are_found_by_their_timestamps() {
        let engine = engine("a@1 b@2 a@4 -b@5 a@6 d@7 b@8", 10);
        let mut first = FirstVersions::new(Timestamp(2), Timestamp(7));
        first.search(&engine, SLOT, &KeyRange::ALL).unwrap();
        let (found, up_to) = first.into_sorted();
        let versions = found.iter().map(|(at, key)| version_at(&engine, SLOT, key, *at).unwrap().unwrap());
        let shown = versions.map(|one| format!("{}@{}", one.key.escape_ascii(), one.version.0));
        assert_eq!(shown.collect::<Vec<_>>().join(" "), "a@4 b@5 a@6 d@7");
        assert_eq!(up_to, Timestamp(7));
        assert_eq!(version_at(&engine, SLOT, &"a".into(), Timestamp(5)).unwrap(), None);
    }

    #[test]
    fn a_write_is_among_the_first_versions_completely_or_not_at_all() {
        let mut first = FirstVersions::new(Timestamp(0), Timestamp(9));
        let half = FirstVersions::VERSIONS_MAX / 2;
        for (at, keys) in [(3, half), (1, half - 5), (2, 10)] {
            (0..keys).for_each(|number| first.add(Timestamp(at), || number.to_string().into()));
        }
        let (found, up_to) = first.into_sorted();
        assert_eq!((found.len(), up_to), (half + 5, Timestamp(2)));
    }

    #[test]
    fn unchanged_data_does_not_delay_other_requests() {
        let writes: Vec<String> = (1..=5_000).map(|at| format!("k{at:04}@{at}")).collect();
        let engine = engine(&writes.join(" "), 4_000);
        assert_eq!(read(&engine, 4_999, 5_000), " | k5000@5000");
    }
}
