//! The byte format of sled's files, checked more strictly than sled does. Pure.
//!
//! sled stores its log in one file, in segments of equal length. A segment begins with a header, and messages
//! with checksums follow. A position in the log (*lsn*) is never reused. The header contains the lsn of the
//! segment, and so determines which part of the log the segment contains. When sled has freed a segment, it
//! reuses the segment for a later part. At a start, sled reads a summary of the log up to some lsn (a `snap`
//! file with a checksum), and then all messages after that lsn.
//!
//! **sled treats an unreadable message after the summary as the end of its segment**, and continues with the
//! next segment. Flushed updates are then lost without an error, and sled serves older values. This module
//! finds such damage before sled opens the file.
//!
//! **A power cut can also leave unreadable messages**, in a freed segment that was being reused. Any of the
//! disk pages that were not flushed can be missing. For example, the first page with the new header is
//! missing, but a later page was written. That page contains a message of a later part of the log, or a
//! fragment of one, which looks like damage. To distinguish the two cases, this module determines the pages
//! of sled's tree that the segment has messages of:
//!
//! - sled frees a segment only after it has written all pages of the segment again, completely, in later
//!   segments, and has flushed these.
//! - Those later segments are the ones that sled will read: segments whose flush a header confirms, and
//!   segments that follow them without a gap or an unreadable message. A confirming header alone is not
//!   required, because the power cut may have lost it.
//! - If a page was not written again there, the segment cannot have been freed. It was flushed before the
//!   segments after it, so an unreadable message is **damage**.
//! - If all pages were written again, the segment is not needed any more. An unreadable message loses no data
//!   and is ignored.
//!
//! Not checked here:
//!
//! - Messages before the end of the summary. sled checks a message when it reads the page, and returns an
//!   error.
//! - The last segments, whose flush no later header confirms. An unreadable message there is an incomplete
//!   write or damage, which cannot be distinguished. sled truncates its log at this message. The node then
//!   applies the lost entries again from its own log. If that log no longer has them, the replica is not
//!   opened (`node/replicas/opener.rs`).

use std::collections::{BTreeMap, BTreeSet};

/// Length of a segment's header.
pub(crate) const HEADER_BYTES: usize = 20;
/// No message begins in this many bytes at the end of a segment.
const MESSAGE_HEADER_BYTES_MAX: usize = 32;
// Kinds of messages.
const CORRUPTED: u8 = 0;
const CAP: u8 = 2;
/// The first kind that belongs to a page.
const FREE: u8 = 4;
/// The first kind that changes a part of a page. Lower kinds write the complete page.
const LINK: u8 = 10;
const KIND_MAX: u8 = 11;
/// A disk writes this many bytes atomically.
const SECTOR_BYTES: usize = 512;

/// The header of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Segment {
    /// The segment was never used, or was erased.
    Unused,
    /// The segment is in use, or was freed and not reused yet.
    Used {
        /// The position of the segment in the log.
        lsn: i64,
        /// The log was flushed up to this position when the header was written.
        stable: i64,
    },
    /// The checksum of the header is wrong.
    Damaged,
}

impl Segment {
    /// Decodes a header.
    pub fn of(header: &[u8; HEADER_BYTES]) -> Segment {
        const MASK: i64 = i64::MAX;
        if header.iter().all(|byte| *byte == CORRUPTED) {
            return Segment::Unused;
        }
        if u32::from_le_bytes(part(header, 0)) ^ u32::MAX != crc32fast::hash(&header[4..]) {
            return Segment::Damaged;
        }
        Segment::Used {
            lsn: i64::from_le_bytes(part(header, 4)) ^ MASK,
            stable: i64::from_le_bytes(part(header, 12)) ^ MASK,
        }
    }
}

/// The lsn at the end of a summary. The error describes the damage.
pub fn summarized(file: &[u8]) -> Result<i64, String> {
    let (body, rest) = file
        .len()
        .checked_sub(12)
        .filter(|body| *body >= 8)
        .map(|body| file.split_at(body))
        .ok_or("it is too short")?;
    if u32::from_le_bytes(part(rest, 8)) != crc32fast::hash(body) {
        return Err("its checksum is wrong".to_owned());
    }
    let stored = i64::from_le_bytes(part(body, 0));
    Ok(if stored > 0 { stored - 1 } else { stored })
}

/// The offset of the first damaged message in a segment. `number` is the segment's lsn divided by the length
/// of a segment.
pub fn damage_in(segment: &[u8], number: u64) -> Option<usize> {
    end_of(segment, number).filter(|offset| !is_reused(segment, *offset, number))
}

/// The offset of the first unreadable message in a segment; `None` if the segment is complete.
pub(super) fn end_of(segment: &[u8], number: u64) -> Option<usize> {
    let mut offset = HEADER_BYTES;
    while offset + MESSAGE_HEADER_BYTES_MAX <= segment.len() {
        match Message::at(segment, offset).filter(|message| message.number == number) {
            Some(message) if message.kind == CAP => return None,
            Some(message) => offset = message.end,
            None => return Some(offset),
        }
    }
    None
}

/// Whether a message of a later part of the log follows.
fn is_reused(segment: &[u8], from: usize, number: u64) -> bool {
    let last = segment.len().saturating_sub(MESSAGE_HEADER_BYTES_MAX);
    let mut messages = (from..=last).filter_map(|offset| Message::at(segment, offset));
    messages.any(|message| message.number > number)
}

/// The pages that a segment has messages of.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Pages {
    /// All pages.
    pub(super) all: BTreeSet<u64>,
    /// Pages that the segment contains completely.
    pub(super) complete: BTreeSet<u64>,
}

impl Pages {
    /// Collects the pages of all messages of this part of the log. This includes messages after the first
    /// unreadable one, which begins at `unreadable`.
    pub(super) fn of(segment: &[u8], number: u64, unreadable: Option<usize>) -> Pages {
        let mut pages = Pages::default();
        let header = unreadable.and_then(|offset| MessageHeader::in_readable_sector(segment, offset));
        if let Some(header) = header.filter(|header| header.number == number) {
            pages.add(header.kind, header.page);
        }
        let mut offset = HEADER_BYTES;
        while offset + MESSAGE_HEADER_BYTES_MAX <= segment.len() {
            match Message::at(segment, offset).filter(|message| message.number == number) {
                Some(message) => {
                    pages.add(message.kind, message.page);
                    offset = message.end;
                }
                None => offset += 1,
            }
        }
        pages
    }

    fn add(&mut self, kind: u8, page: u64) {
        if kind < FREE {
            return;
        }
        self.all.insert(page);
        if kind < LINK {
            self.complete.insert(page);
        }
    }

    /// Whether the segment with these pages may have been freed. `complete` maps each page to the last
    /// segment that contains the page completely.
    pub(super) fn may_be_freed(&self, number: u64, complete: &BTreeMap<u64, u64>) -> bool {
        let is_replaced = |page: &u64| complete.get(page).is_some_and(|by| *by > number);
        self.all.iter().all(is_replaced)
    }
}

/// The part of a message before its body.
struct MessageHeader {
    kind: u8,
    /// The number of the segment that the message was written for.
    number: u64,
    page: u64,
    /// Start and end of the body, relative to the message.
    body: (usize, usize),
}

impl MessageHeader {
    fn decode(bytes: &[u8]) -> Option<MessageHeader> {
        let kind = *bytes.get(4)?;
        if kind == CORRUPTED || kind > KIND_MAX {
            return None;
        }
        let mut at = 5;
        let mut next = || {
            let (number, used) = number(bytes.get(at..)?)?;
            at += used;
            Some(number)
        };
        let (length, number, page) = (next()?, next()?, next()?);
        let end = at.checked_add(usize::try_from(length).ok()?)?;
        Some(MessageHeader { kind, number, page, body: (at, end) })
    }

    /// The header of an unreadable message that follows readable data. The header is valid only if it is in
    /// the same sector as that data, because the disk has written that sector.
    fn in_readable_sector(segment: &[u8], offset: usize) -> Option<MessageHeader> {
        let header = MessageHeader::decode(&segment[offset..])?;
        let last = offset + header.body.0 - 1;
        ((offset - 1) / SECTOR_BYTES == last / SECTOR_BYTES).then_some(header)
    }
}

/// A message with a correct checksum.
struct Message {
    kind: u8,
    number: u64,
    page: u64,
    end: usize,
}

impl Message {
    fn at(segment: &[u8], offset: usize) -> Option<Message> {
        let bytes = &segment[offset..];
        let header = MessageHeader::decode(bytes)?;
        let (begin, end) = header.body;
        let body = bytes.get(begin..end)?;
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(body);
        checksum.update(&bytes[4..begin]);
        let stored = u32::from_le_bytes(part(bytes, 0));
        (checksum.finalize() ^ u32::MAX == stored).then_some(Message {
            kind: header.kind,
            number: header.number,
            page: header.page,
            end: offset + end,
        })
    }
}

/// Decodes a number in sled's format. Returns the number and its encoded length.
fn number(bytes: &[u8]) -> Option<(u64, usize)> {
    let first = *bytes.first()?;
    let byte = |at: usize| bytes.get(at).map(|byte| u64::from(*byte));
    match first {
        0..=240 => Some((u64::from(first), 1)),
        241..=248 => Some((240 + 256 * (u64::from(first) - 241) + byte(1)?, 2)),
        249 => Some((2_288 + 256 * byte(1)? + byte(2)?, 3)),
        250..=255 => {
            let length = usize::from(first) - 247;
            let mut whole = [0; 8];
            whole[..length].copy_from_slice(bytes.get(1..=length)?);
            Some((u64::from_le_bytes(whole), length + 1))
        }
    }
}

fn part<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("the caller has checked the length")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const MESSAGE_BYTES: usize = 4 + 5 + 300;
    /// The space after the last message is too short for another message.
    pub(in crate::engine) const SEGMENT_BYTES: usize = HEADER_BYTES + 13 * MESSAGE_BYTES + 20;

    /// A segment with one message per segment number. Each body has 300 bytes.
    fn segment(numbers: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0xee; HEADER_BYTES];
        for number in numbers {
            // `241, 60` encodes 300.
            let head = [8, 241, 60, *number, 7];
            let body = vec![*number; 300];
            let mut checksum = crc32fast::Hasher::new();
            checksum.update(&body);
            checksum.update(&head);
            bytes.extend((checksum.finalize() ^ u32::MAX).to_le_bytes());
            bytes.extend(head);
            bytes.extend(body);
        }
        bytes.resize(SEGMENT_BYTES, 0);
        bytes
    }

    /// The numbers of a full segment.
    const FULL: [u8; 13] = [5; 13];

    #[test]
    fn a_damaged_byte_is_reported_at_the_start_of_its_message() {
        assert_eq!(damage_in(&segment(&FULL), 5), None);
        let third = HEADER_BYTES + 2 * MESSAGE_BYTES;
        for at in third..third + MESSAGE_BYTES {
            let mut flipped = segment(&FULL);
            flipped[at] ^= 0x10;
            assert_eq!(damage_in(&flipped, 5), Some(third), "byte {at}");
        }
    }

    #[test]
    fn messages_overwritten_by_a_later_part_of_the_log_are_not_damage() {
        let mut reused = segment(&[5, 5, 5, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9]);
        assert_eq!(damage_in(&reused, 5), None);
        // An incomplete message is between the old and the new messages.
        reused[HEADER_BYTES + 3 * MESSAGE_BYTES + 50] ^= 1;
        assert_eq!(damage_in(&reused, 5), None);
        // Messages of an earlier part of the log did not overwrite anything.
        let old = segment(&[5, 5, 5, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2]);
        assert_eq!(damage_in(&old, 5), Some(HEADER_BYTES + 3 * MESSAGE_BYTES));
    }

    /// A message of a segment and a page.
    pub(in crate::engine) fn message(kind: u8, number: u8, page: u8) -> Vec<u8> {
        let head = [kind, 241, 60, number, page];
        let body = vec![number; 300];
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&body);
        checksum.update(&head);
        let checksum = (checksum.finalize() ^ u32::MAX).to_le_bytes();
        [&checksum[..], &head, &body].concat()
    }

    #[test]
    fn a_segment_may_be_freed_only_if_all_its_pages_were_written_again() {
        let (node, link) = (8, 10);
        let messages: Vec<Vec<u8>> = (1..=12).map(|page| message(node, 5, page)).collect();
        let mut overwritten = vec![0xee; HEADER_BYTES];
        overwritten.extend(messages.concat());
        // A fragment of a later message covers messages 4 and 5, and parts of 3 and 6.
        let (from, to) = (HEADER_BYTES + 2 * MESSAGE_BYTES + 100, HEADER_BYTES + 5 * MESSAGE_BYTES + 9);
        overwritten[from..to].fill(0x55);
        let offset = damage_in(&overwritten, 5);
        assert_eq!(offset, Some(HEADER_BYTES + 2 * MESSAGE_BYTES));
        let pages = Pages::of(&overwritten, 5, offset);
        let seen = [1, 2, 3, 7, 8, 9, 10, 11, 12];
        assert_eq!(pages.all, seen.into(), "page 3 is known from the header of its message");

        let mut complete: BTreeMap<u64, u64> = (1..=12).map(|page| (page, 7)).collect();
        assert!(pages.may_be_freed(5, &complete));
        // A single page that is still needed prevents it, before, at and after the unreadable message.
        for page in seen {
            let by = complete.insert(page, 5);
            assert!(!pages.may_be_freed(5, &complete), "page {page}");
            complete.remove(&page);
            assert!(!pages.may_be_freed(5, &complete), "page {page}");
            complete.extend(by.map(|by| (page, by)));
        }

        // Page 2 is changed only in part. The last message is of a kind without a page.
        let mut later = vec![0xee; HEADER_BYTES];
        later.extend([message(node, 7, 1), message(link, 7, 2), message(4, 7, 3)].concat());
        later.extend(message(1, 7, 9));
        later.resize(SEGMENT_BYTES, 0);
        let pages = Pages::of(&later, 7, None);
        assert_eq!((pages.all, pages.complete), ([1, 2, 3].into(), [1, 3].into()));
    }

    #[test]
    fn the_header_of_an_unreadable_message_is_used_only_in_a_readable_sector() {
        let mut segment = vec![0xee; HEADER_BYTES];
        segment.extend(message(8, 5, 1));
        segment.resize(SECTOR_BYTES - 3, 0);
        let offset = segment.len();
        segment.extend(message(8, 5, 2));
        assert!(MessageHeader::in_readable_sector(&segment, offset).is_none());
        assert!(MessageHeader::in_readable_sector(&segment, HEADER_BYTES).is_some());
    }

    /// The header of a segment.
    pub(in crate::engine) fn header(lsn: i64, stable: i64) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[4..12].copy_from_slice(&(lsn ^ i64::MAX).to_le_bytes());
        header[12..].copy_from_slice(&(stable ^ i64::MAX).to_le_bytes());
        let checksum = crc32fast::hash(&header[4..]) ^ u32::MAX;
        header[..4].copy_from_slice(&checksum.to_le_bytes());
        header
    }

    #[test]
    fn every_damaged_byte_in_a_segment_header_is_detected() {
        let mut header = [0; HEADER_BYTES];
        assert_eq!(Segment::of(&header), Segment::Unused);
        let (lsn, stable) = (8_192, 77);
        header = self::header(lsn, stable);
        assert_eq!(Segment::of(&header), Segment::Used { lsn, stable });
        for at in 0..HEADER_BYTES {
            let mut flipped = header;
            flipped[at] ^= 1;
            assert_eq!(Segment::of(&flipped), Segment::Damaged, "byte {at}");
        }
    }

    #[test]
    fn every_damaged_byte_in_a_summary_is_detected() {
        let body = 4_097i64.to_le_bytes().to_vec();
        let mut file = body.clone();
        file.extend([0; 8]);
        file.extend(crc32fast::hash(&body).to_le_bytes());
        assert_eq!(summarized(&file), Ok(4_096));
        for at in (0..8).chain(16..20) {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            assert!(summarized(&flipped).is_err(), "byte {at}");
        }
        assert!(summarized(&file[..10]).is_err());
    }
}
