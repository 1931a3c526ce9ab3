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
use quorate_base::types::job::JobTag;
use quorate_base::types::read::ReadChanges;
use quorate_base::types::request::{DELETE_RANGE_KEYS_MAX, KeyVersion};
use quorate_base::types::{Key, Timestamp};

use crate::engine::ChangedKeys;
use crate::engine::overlay::View;
use crate::machine::MachineError;
use crate::mvcc::history;
use crate::mvcc::history::{GroupHistory, Span};
use crate::mvcc::read::read_chunks;
use crate::mvcc::version::{Content, Header, Version};

/// Most bytes that are searched for one page, so that few changes in much data do not take seconds.
const SEARCHED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A get takes about as long as passing so many keys in a scan.
const KEYS_PER_GET: usize = 16;
/// Beginning a scan takes about as long as so many gets.
const GETS_PER_SCAN: usize = 8;

/// The size of a page.
#[derive(Debug, Clone, Copy)]
pub struct PageLimits {
    pub versions: usize,
    /// Of keys and values. One version is returned even if it is longer.
    pub bytes: usize,
}

/// Where the next page begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rest {
    /// Its first key.
    pub start: Key,
    /// Only the versions of this key below the timestamp are left; `None`: all.
    pub below: Option<Timestamp>,
}

/// The versions of one page, which can be in several slots.
#[derive(Debug)]
pub struct ChangedVersions {
    /// Keys rise, and the versions of a key fall.
    pub versions: Vec<KeyVersion>,
    /// One for each version.
    pub tags: Vec<JobTag>,
    limits: PageLimits,
    bytes: usize,
    searched_bytes: usize,
}

/// The newest versions of changed keys. All are read before their history.
#[derive(Default)]
struct Group {
    newest: Vec<(Key, Vec<u8>)>,
    bytes: usize,
    /// The engine key at which the next group begins.
    rest: Option<Vec<u8>>,
}

impl Group {
    fn add_if_changed(
        &mut self,
        location: &[u8],
        record: Vec<u8>,
        after: Timestamp,
    ) -> Result<(), MachineError> {
        let header = Header::of(&record)?;
        if header.author.timestamp > after {
            let key = Key::from(KeyParts::of(location)?.key);
            self.bytes += key.len() + header.value_bytes(&record)? as usize;
            self.newest.push((key, record));
        }
        Ok(())
    }

    fn fills(&self, limits: PageLimits) -> bool {
        self.newest.len() >= limits.versions || self.bytes >= limits.bytes
    }
}

impl ChangedVersions {
    pub fn new(limits: PageLimits) -> ChangedVersions {
        ChangedVersions { versions: Vec::new(), tags: Vec::new(), limits, bytes: 0, searched_bytes: 0 }
    }

    /// Adds the versions of the wanted keys in a slot. Returns where to continue if the page ends within them. `known` must
    /// include the first keys of the range that have changed.
    pub fn read<V: View + ?Sized>(
        &mut self,
        view: &V,
        slot: Slot,
        wanted: &ReadChanges,
        known: Option<ChangedKeys>,
    ) -> Result<Option<Rest>, MachineError> {
        let group = match known {
            Some(known) => self.read_known(view, known, wanted.after)?,
            None => self.search(view, slot, wanted)?,
        };

        let span = Span { after: wanted.after, up_to: wanted.up_to };
        let mut history = GroupHistory::of(view, slot, group.newest.iter().map(|(key, _)| key), span);
        for (key, newest) in group.newest {
            if let Some(next) = self.add_key(view, slot, wanted, &key, newest, &mut history)? {
                return Ok(Some(Rest { start: key, below: Some(next.plus(1)) }));
            }
        }

        let Some(rest) = group.rest else { return Ok(None) };
        Ok(Some(Rest { start: KeyParts::of(&rest)?.key.into(), below: None }))
    }

    /// Finds the next group among all keys.
    fn search<V: View + ?Sized>(
        &mut self,
        view: &V,
        slot: Slot,
        wanted: &ReadChanges,
    ) -> Result<Group, MachineError> {
        let mut group = Group::default();
        let (start, end) = layout::family(slot, Family::Newest, &wanted.range);
        for pair in view.scan(&start, &end, false) {
            let (location, record) = pair?;
            if group.fills(self.limits) || self.searched_bytes > SEARCHED_BYTES_MAX {
                return Ok(Group { rest: Some(location), ..group });
            }

            self.searched_bytes += location.len() + record.len();
            group.add_if_changed(&location, record, wanted.after)?;
        }
        Ok(group)
    }

    /// Reads the next group with a scan while its keys are close together, and then with gets.
    fn read_known<V: View + ?Sized>(
        &self,
        view: &V,
        known: ChangedKeys,
        after: Timestamp,
    ) -> Result<Group, MachineError> {
        let mut group = Group::default();
        let scanned = self.scan_known(view, &known.keys, after, &mut group)?;

        for location in known.keys.into_iter().skip(scanned) {
            if group.fills(self.limits) {
                return Ok(Group { rest: Some(location), ..group });
            }
            if let Some(record) = view.get(&location)? {
                group.add_if_changed(&location, record, after)?;
            }
        }
        Ok(Group { rest: known.rest, ..group })
    }

    /// Adds the first keys to the group, as long as a scan is faster than gets. Returns their number.
    fn scan_known<V: View + ?Sized>(
        &self,
        view: &V,
        keys: &[Vec<u8>],
        after: Timestamp,
        group: &mut Group,
    ) -> Result<usize, MachineError> {
        if keys.len() <= GETS_PER_SCAN {
            return Ok(0);
        }

        // The range excludes the last key, so `found` stays within the list.
        let mut found = 0;
        for (passed, pair) in view.scan(&keys[0], &keys[keys.len() - 1], false).enumerate() {
            let (location, record) = pair?;
            if group.fills(self.limits) || passed > (found + GETS_PER_SCAN) * KEYS_PER_GET {
                break;
            }
            if location == keys[found] {
                group.add_if_changed(&location, record, after)?;
                found += 1;
            }
        }
        Ok(found)
    }

    /// Adds the wanted versions of a key. Returns the next one if the page is full.
    fn add_key<V: View + ?Sized>(
        &mut self,
        view: &V,
        slot: Slot,
        wanted: &ReadChanges,
        key: &Key,
        newest: Vec<u8>,
        history: &mut GroupHistory<'_, V>,
    ) -> Result<Option<Timestamp>, MachineError> {
        let below = wanted.below.filter(|_| *key == wanted.range.start);
        let up_to = below.map_or(wanted.up_to, |below| wanted.up_to.min(before(below)));
        let newest_at = Header::of(&newest)?.author.timestamp;
        if newest_at <= up_to && !self.add(view, slot, key, newest)? {
            return Ok(Some(newest_at));
        }

        history.seek(key, up_to.min(before(newest_at)))?;
        while let Some(older) = history.next_version()? {
            let timestamp = Header::of(&older)?.author.timestamp;
            if timestamp <= wanted.after {
                break;
            }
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
        let header = Header::of(&record)?;
        let bytes = key.len() + header.value_bytes(&record)? as usize;
        let is_full = self.bytes + bytes > self.limits.bytes || self.versions.len() >= self.limits.versions;
        if is_full && !self.versions.is_empty() {
            return Ok(false);
        }
        self.bytes += bytes;
        self.tags.push(JobTag::of(header.author.request));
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
            Some(value.ok_or_else(|| MachineError::Failed(missing()))?)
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
    use quorate_base::types::{KeyRange, RequestId};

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
            let mut page = ChangedVersions::new(PageLimits { versions: 10_000, bytes: 1024 * 1024 });
            let rest = page.read(engine, SLOT, &wanted, None).unwrap();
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
        for (key, at) in [("a", 6), ("a", 4), ("a", 1), ("b", 8), ("b", 5), ("b", 2), ("d", 7)] {
            first.add(Timestamp(at), || key.into());
        }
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
