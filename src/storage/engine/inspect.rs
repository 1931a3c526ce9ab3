//! Checks sled's files for damage before sled opens them, without changing them. `format.rs` explains the
//! checks.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{io, iter, thread};

use rustix::fs::{Advice, fadvise};
use tracing::info;

use crate::engine::disk::DATABASE;
use crate::engine::format;
use crate::engine::format::{HEADER_BYTES, Pages, Segment};

/// Each thread holds a segment in memory.
const THREADS_MAX: usize = 8;
/// The progress is logged for each GiB.
const SEGMENTS_PER_REPORT: usize = 128;

/// The result of the check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inspected {
    /// The number of segments with a part of sled's log.
    pub segments: u64,
    /// How many of these segments sled reads at a start. They were checked.
    pub replayed: u64,
    /// The damage found, each with file, offset and description.
    pub damage: Vec<String>,
}

/// Checks the data that sled will read when it opens the database in a directory. Missing files are not
/// reported as damage. Blocks on the disk. sled then finds that data in the page cache.
pub fn inspect(directory: &Path, segment_bytes: usize) -> io::Result<Inspected> {
    let mut inspected = Inspected::default();
    let Some(from) = inspected.summary(directory)? else {
        return Ok(inspected);
    };
    let path = directory.join(DATABASE);
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(inspected),
        Err(error) => return Err(error),
    };
    // The kernel then reads further ahead, which takes about half the time. An error only means that it does not.
    let _ = fadvise(&file, 0, None, Advice::Sequential);
    let database = Database::of(file, segment_bytes as u64, from, |start, header| {
        match header {
            Segment::Unused => {}
            Segment::Damaged => inspected.add(&path, start, "the header of a segment"),
            Segment::Used { .. } => inspected.segments += 1,
        };
    })?;
    inspected.replayed = database.confirmed().count() as u64;
    let suspects = database.suspects()?;
    if suspects.is_empty() {
        return Ok(inspected);
    }
    let complete = database.complete_pages()?;
    for Suspect { number, pages, offset } in suspects {
        if !pages.may_be_freed(number, &complete) {
            inspected.add(&path, offset, "a message");
        }
    }
    Ok(inspected)
}

/// A segment with an unreadable message in its flushed part. That is damage, unless sled has freed the segment.
struct Suspect {
    number: u64,
    pages: Pages,
    /// The position of the message in the file.
    offset: u64,
}

/// The file with sled's log, and the segments in it that sled reads at a start.
struct Database {
    file: File,
    length: u64,
    segment_bytes: u64,
    /// The offset of each segment by its number. The number is the lsn divided by the length of a segment.
    segments: BTreeMap<u64, u64>,
    /// The highest lsn up to which a header confirms that the log was flushed.
    stable: u64,
}

impl Database {
    /// Reads all headers. Keeps the segments from the lsn `from` on, because sled reads its log from there.
    fn of(
        file: File,
        segment_bytes: u64,
        from: i64,
        mut seen: impl FnMut(u64, Segment),
    ) -> io::Result<Database> {
        let number = |lsn: i64| u64::try_from(lsn).unwrap_or_default() / segment_bytes;
        let first = number(from);
        let mut database = Database {
            length: file.metadata()?.len(),
            file,
            segment_bytes,
            segments: BTreeMap::new(),
            stable: first * segment_bytes,
        };
        for start in (0..database.length).step_by(segment_bytes as usize) {
            let mut header = [0; HEADER_BYTES];
            if database.length - start < HEADER_BYTES as u64 {
                break;
            }
            database.file.read_exact_at(&mut header, start)?;
            let header = Segment::of(&header);
            seen(start, header);
            let Segment::Used { lsn, stable } = header else {
                continue;
            };
            if number(lsn) >= first {
                database.segments.insert(number(lsn), start);
                let stable = u64::try_from(stable).unwrap_or_default();
                database.stable = database.stable.max(stable);
            }
        }
        Ok(database)
    }

    /// The last segment that was confirmed as flushed, at least in part.
    fn last(&self) -> u64 {
        self.stable / self.segment_bytes
    }

    /// Number and offset of the segments that were confirmed as flushed, the last one perhaps only in part.
    fn confirmed(&self) -> impl Iterator<Item = (u64, u64)> {
        let confirmed = self.segments.range(..=self.last());
        confirmed.map(|(number, start)| (*number, *start))
    }

    /// Checks the confirmed segments on several threads, in the order of the file.
    fn suspects(&self) -> io::Result<Vec<Suspect>> {
        let mut segments: Vec<(u64, u64)> = self.confirmed().collect();
        segments.sort_unstable_by_key(|(_, start)| *start);
        let (taken, total) = (AtomicUsize::new(0), segments.len());
        let next = || {
            let index = taken.fetch_add(1, Ordering::Relaxed);
            if (1..total).contains(&index) && index.is_multiple_of(SEGMENTS_PER_REPORT) {
                info!(percent = 100 * index / total, "checking the engine's files");
            }
            segments.get(index).copied()
        };
        let check = || self.suspects_among(iter::from_fn(next));
        let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX).min(total);
        let found: io::Result<Vec<_>> = thread::scope(|scope| {
            let threads: Vec<_> = (0..threads).map(|_| scope.spawn(check)).collect();
            threads.into_iter().map(|thread| thread.join().expect("the check does not panic")).collect()
        });
        let mut suspects: Vec<Suspect> = found?.into_iter().flatten().collect();
        suspects.sort_unstable_by_key(|suspect| suspect.number);
        Ok(suspects)
    }

    fn suspects_among(&self, segments: impl Iterator<Item = (u64, u64)>) -> io::Result<Vec<Suspect>> {
        let mut suspects = Vec::new();
        // Used for all segments: getting new memory for each would take longer than the check.
        let mut segment = Vec::new();
        for (number, start) in segments {
            self.read(start, &mut segment)?;
            let damage = format::damage_in(&segment, number);
            if let Some(offset) = damage.filter(|offset| *offset < self.flushed(number)) {
                let pages = Pages::of(&segment, number, Some(offset));
                suspects.push(Suspect { number, pages, offset: start + offset as u64 });
            }
        }
        Ok(suspects)
    }

    /// How many bytes of a confirmed segment were flushed.
    fn flushed(&self, number: u64) -> usize {
        let flushed = self.stable - number * self.segment_bytes;
        usize::try_from(flushed).unwrap_or(usize::MAX)
    }

    /// Replaces the content of `bytes` by that of a segment.
    fn read(&self, start: u64, bytes: &mut Vec<u8>) -> io::Result<()> {
        let length = self.segment_bytes.min(self.length - start) as usize;
        if bytes.len() < length {
            *bytes = vec![0; length];
        }
        bytes.truncate(length);
        self.file.read_exact_at(bytes, start)
    }

    /// For each page, the last segment that contains it completely. Includes all segments that sled will
    /// read: the confirmed ones, and those that follow without a gap or an unreadable message.
    fn complete_pages(&self) -> io::Result<BTreeMap<u64, u64>> {
        let mut complete = BTreeMap::new();
        let mut segment = Vec::new();
        let mut add = |pages: Pages, number: u64| {
            complete.extend(pages.complete.into_iter().map(|page| (page, number)));
        };
        for (number, start) in self.confirmed() {
            self.read(start, &mut segment)?;
            add(Pages::of(&segment, number, None), number);
        }
        let mut number = self.last();
        while let Some(start) = self.segments.get(&number) {
            self.read(*start, &mut segment)?;
            let end = format::end_of(&segment, number);
            let readable = &segment[..end.unwrap_or(segment.len())];
            add(Pages::of(readable, number, None), number);
            if end.is_some() {
                break;
            }
            number += 1;
        }
        Ok(complete)
    }
}

impl Inspected {
    /// The lsn at the end of the newest summary; 0 if there is no summary, `None` if it is damaged.
    fn summary(&mut self, directory: &Path) -> io::Result<Option<i64>> {
        let mut newest = None;
        for entry in directory.read_dir()? {
            let name = entry?.file_name();
            let name = name.to_string_lossy().into_owned();
            if name.starts_with("snap.") && !name.ends_with(".generating") {
                newest = newest.max(Some(name));
            }
        }
        let Some(path) = newest.map(|name| directory.join(name)) else {
            return Ok(Some(0));
        };
        match format::summarized(&std::fs::read(&path)?) {
            Ok(lsn) => Ok(Some(lsn)),
            Err(reason) => {
                self.damage.push(format!("{}: {reason}", path.display()));
                Ok(None)
            }
        }
    }

    fn add(&mut self, path: &Path, offset: u64, what: &str) {
        let text = format!("{} at offset {offset}: {what} is damaged", path.display());
        self.damage.push(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::format::tests::{SEGMENT_BYTES, header, message};

    const NODE: u8 = 8;
    const LINK: u8 = 10;

    /// Three segments in the order of the log, each with one message for each of 13 pages. The header of the
    /// last one confirms that the other two were flushed. In the second and third segment, the message of
    /// page 4 has the given kind.
    fn database(kind: u8) -> Vec<u8> {
        let length = SEGMENT_BYTES as i64;
        let mut file = Vec::new();
        for number in 0..3u8 {
            let lsn = i64::from(number) * length;
            let stable = if number == 2 { lsn - 1 } else { -1 };
            file.extend(header(lsn, stable));
            for page in 1..=13 {
                let kind = if number > 0 && page == 4 { kind } else { NODE };
                file.extend(message(kind, number, page));
            }
            file.resize((usize::from(number) + 1) * SEGMENT_BYTES, 0);
        }
        file
    }

    fn damage(file: &[u8]) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(DATABASE), file).unwrap();
        let inspected = inspect(directory.path(), SEGMENT_BYTES).unwrap();
        inspected.damage
    }

    /// Overwrites the middle of a segment, as if it contained a fragment of a later message.
    fn overwritten(mut file: Vec<u8>, segment: usize) -> Vec<u8> {
        let start = segment * SEGMENT_BYTES;
        file[start + 1_000..start + 3_000].fill(0x55);
        file
    }

    #[test]
    fn a_freed_segment_that_was_partly_overwritten_is_not_damage() {
        assert_eq!(damage(&database(NODE)), [""; 0]);
        assert_eq!(damage(&overwritten(database(NODE), 0)), [""; 0]);
    }

    /// Four segments in the order of the log. Segment `rewriting` contains the pages of the first one again.
    /// Headers confirm the flush of the first segment only.
    fn unconfirmed(rewriting: usize) -> Vec<u8> {
        let length = SEGMENT_BYTES as i64;
        let mut file = Vec::new();
        for number in 0..4u8 {
            let lsn = i64::from(number) * length;
            file.extend(header(lsn, if number == 3 { length } else { -1 }));
            let replaces = number == 0 || usize::from(number) == rewriting;
            let first = if replaces { 1 } else { 100 + 20 * number };
            for page in first..first + 13 {
                file.extend(message(NODE, number, page));
            }
            file.resize((usize::from(number) + 1) * SEGMENT_BYTES, 0);
        }
        file
    }

    /// The header that would have confirmed the flush of the later segment was lost: it was the new header of
    /// the freed segment.
    #[test]
    fn a_freed_segment_is_not_damage_if_sled_can_read_the_segment_that_replaced_it() {
        for rewriting in [2, 3] {
            assert_eq!(damage(&unconfirmed(rewriting)), [""; 0]);
            assert_eq!(damage(&overwritten(unconfirmed(rewriting), 0)), [""; 0]);
        }
        // sled does not read segments after an unreadable message or a gap.
        assert_eq!(damage(&overwritten(overwritten(unconfirmed(2), 0), 2)).len(), 1);
        assert_eq!(damage(&overwritten(overwritten(unconfirmed(3), 0), 2)).len(), 1);
        let mut gap = overwritten(unconfirmed(3), 0);
        gap[2 * SEGMENT_BYTES..3 * SEGMENT_BYTES].fill(0);
        assert_eq!(damage(&gap).len(), 1);
    }

    #[test]
    fn an_unreadable_message_that_is_still_needed_is_damage() {
        // The third segment has the same pages, but sled does not read it after an unreadable message in the
        // second.
        assert_eq!(damage(&overwritten(database(NODE), 1)).len(), 1);
        // Later segments contain only a part of page 4, so its first message is still needed.
        assert_eq!(damage(&overwritten(database(LINK), 0)).len(), 1);
        let mut flipped = database(LINK);
        for page in 0..13 {
            // The byte is in the body of a message in the first segment.
            let at = HEADER_BYTES + page * 309 + 100;
            flipped[at] ^= 0x10;
            assert_eq!(damage(&flipped).len(), 1, "page {}", page + 1);
            flipped[at] ^= 0x10;
        }
        // No header confirms the flush of the last segment, so this may be an incomplete write.
        assert_eq!(damage(&overwritten(database(NODE), 2)), [""; 0]);
    }
}
