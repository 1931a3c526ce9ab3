//! Reads the numbered lines of an import, one at a time. In an array, or with objects over several lines, each object counts as a line.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use serde::de::IgnoredAny;
use tokio::sync::mpsc;

use quorate_api::standby_record::etcd_keyspace_of;
use quorate_base::types::keyspace::{Keyspace, KeyspaceName};

use crate::commands::common::records::{Dialect, Line, Record};
use crate::commands::common::{input, records};
use crate::commands::copies::keyspace_map::KeyspaceMap;
use crate::commands::copies::objects::{self, Objects};

const BAD_LINES_SHOWN_MAX: usize = 10;
/// How far to look for the end of the next line. Longer lines gain little from being sent together.
const LOOK_AHEAD_BYTES: usize = 4 * 1024;
/// How much of a line that is too long is read to find the next one, as for `--from-line`.
const SKIPPED_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// The longest valid line, with CR and LF.
const BUFFER_BYTES_MAX: usize = records::LINE_BYTES_MAX + 2;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// A line that is not blank.
#[derive(Debug)]
pub struct Item<T> {
    /// Line number, from 1.
    pub line: u64,
    /// Length, including the line end.
    pub bytes: u64,
    /// The parsed content.
    pub content: T,
}

/// The result of checking a file before its import.
#[derive(Debug, Default)]
pub struct Found {
    /// Length of all lines that are not blank.
    pub bytes: u64,
    /// The first invalid lines, each with the reason.
    pub bad: Vec<(u64, String)>,
    /// Lines that require a keyspace: definitions, and the first record of each hash keyspace.
    pub about_keyspaces: Vec<(u64, Line)>,
    /// The keyspaces of etcd clients.
    pub etcd_keyspaces: BTreeSet<KeyspaceName>,
}

/// How the lines are read.
#[derive(Debug, Clone, Copy)]
pub struct Reading {
    pub from_line: u64,
    pub dialect: Dialect,
}

/// Checks all lines of a file. `within` is the keyspace given with `--keyspace`. Blocks while it reads.
pub fn check_file(path: &Path, reading: Reading, within: Option<&Keyspace>) -> io::Result<Found> {
    let mut items = Items::new(File::open(path)?, reading)?;
    let mut found = Found::default();
    let mut seen = BTreeSet::new();
    while let Some(item) = items.next()? {
        found.bytes += item.bytes;
        let line = item.line;
        match item.content {
            Ok(Line::Keyspace(keyspace)) => {
                found.about_keyspaces.push((line, Line::Keyspace(keyspace)));
            }
            Ok(Line::Record(record)) => match &record.hash_keyspace {
                Some(name) if within.is_none() => {
                    if seen.insert(name.clone()) {
                        found.about_keyspaces.push((line, Line::Record(record)));
                    }
                }
                _ => match KeyspaceMap::default().stored(record, within) {
                    Ok(record) => {
                        found.etcd_keyspaces.extend(etcd_keyspace_of(&record.key).map(|(name, _)| name))
                    }
                    Err(reason) => found.bad.push((line, reason)),
                },
            },
            Err(reason) => found.bad.push((line, reason)),
        }
        let may_be_endless =
            matches!(&items.parts, Parts::Lines(lines) if lines.is_cut) && !found.bad.is_empty();
        if items.is_other_format || may_be_endless || found.bad.len() == BAD_LINES_SHOWN_MAX {
            break;
        }
    }
    Ok(found)
}

/// Sends the lines of a source until its end, an invalid line, or a closed channel. Needs a thread of its
/// own.
///
/// The lines of one read are sent together, since waking a thread costs more than parsing a line. No line waits for the
/// next read, which can block or fail.
pub fn read_items(
    source: impl Read + Send + 'static,
    reading: Reading,
    sender: &mpsc::Sender<Vec<Item<Result<Line, String>>>>,
) -> io::Result<()> {
    let mut items = Items::new(source, reading)?;
    let mut group = Vec::new();
    while let Some(item) = items.next()? {
        let is_bad = item.content.is_err();
        // Before `from_line`, the next line may be skipped.
        let has_next = item.line >= reading.from_line && items.parts.has_buffered_object();
        group.push(item);
        if has_next && !is_bad {
            continue;
        }
        if sender.blocking_send(std::mem::take(&mut group)).is_err() || is_bad {
            break;
        }
    }
    Ok(())
}

/// Visits the valid records of a source, in any dialect. Blocks while it reads.
pub fn for_each_record(source: impl Read + Send + 'static, mut visit: impl FnMut(Record)) -> io::Result<()> {
    let mut parts = Parts::of(source)?;
    while let Some((_, _, text)) = parts.next()? {
        if let Ok(Line::Record(record)) =
            records::parse(text).or_else(|_| records::parse_as(text, Dialect::Consul))
        {
            visit(record);
        }
    }
    Ok(())
}

/// The texts of the records of a source.
enum Parts {
    Lines(Lines<Box<dyn Read + Send>>),
    Objects(Objects<Box<dyn Read + Send>>),
}

impl Parts {
    fn of(source: impl Read + Send + 'static) -> io::Result<Parts> {
        let (source, has_objects) = objects::inspect(input::text(source)?)?;
        Ok(if has_objects { Parts::Objects(Objects::new(source)) } else { Parts::Lines(Lines::new(source)) })
    }

    fn next(&mut self) -> io::Result<Option<(u64, u64, &[u8])>> {
        match self {
            Parts::Lines(lines) => lines.next(),
            Parts::Objects(objects) => objects.next(),
        }
    }

    fn has_buffered_object(&self) -> bool {
        match self {
            Parts::Lines(lines) => lines.has_buffered_object(),
            Parts::Objects(objects) => objects.has_buffered_object(),
        }
    }
}

struct Items {
    parts: Parts,
    reading: Reading,
    is_first: bool,
    /// The first line shows that the whole file has another format.
    is_other_format: bool,
}

impl Items {
    fn new(source: impl Read + Send + 'static, reading: Reading) -> io::Result<Items> {
        Ok(Items { parts: Parts::of(source)?, reading, is_first: true, is_other_format: false })
    }

    /// The next line that is not blank, parsed or with the reason why it is invalid.
    fn next(&mut self) -> io::Result<Option<Item<Result<Line, String>>>> {
        while let Some((line, bytes, text)) = self.parts.next()? {
            if text.is_empty() {
                continue;
            }
            let mut content = records::parse_as(text, self.reading.dialect);
            if line < self.reading.from_line && !is_of_etcd(&content) {
                continue;
            }
            if self.is_first
                && content.is_err()
                && let Some(reason) = records::other_format(text)
            {
                self.is_other_format = true;
                content = Err(reason.to_owned());
            }
            self.is_other_format |= content.as_ref().is_err_and(|reason| reason == records::OF_CONSUL);
            if matches!(self.parts, Parts::Objects(_)) && !self.is_other_format {
                content = content
                    .map_err(|reason| format!("{reason} (in this input, each record counts as a line)"));
            }
            self.is_first = false;
            return Ok(Some(Item { line, bytes, content }));
        }
        Ok(None)
    }
}

/// An interrupted import repeats these records: all of a keyspace are needed for its revisions.
fn is_of_etcd(content: &Result<Line, String>) -> bool {
    matches!(content, Ok(Line::Record(record)) if etcd_keyspace_of(&record.key).is_some())
}

/// Numbered lines that end with LF, CR LF or CR. Holds one line in memory, and of that no more than a valid line can have.
struct Lines<R> {
    source: BufReader<R>,
    line: u64,
    buffer: Vec<u8>,
    /// Whether the last line has filled the buffer, and its rest is not read yet.
    is_cut: bool,
}

impl<R: Read> Lines<R> {
    fn new(source: R) -> Lines<R> {
        Lines {
            source: BufReader::with_capacity(256 * 1024, source),
            line: 0,
            buffer: Vec::new(),
            is_cut: false,
        }
    }

    /// Number, length including the line end, and text without surrounding white space.
    fn next(&mut self) -> io::Result<Option<(u64, u64, &[u8])>> {
        self.skip_rest()?;
        self.buffer.clear();
        let (mut length, end) = self.read_until(is_line_end)?;
        if length == 0 {
            return Ok(None);
        }
        if end == Some(b'\r') && (self.source.fill_buf()?.starts_with(b"\n") || is_open_object(self.text())) {
            length += self.read_until(|byte| byte == b'\n')?.0;
        }
        self.line += 1;
        Ok(Some((self.line, length, self.text())))
    }

    /// Reads to the end of a line that was cut.
    fn skip_rest(&mut self) -> io::Result<()> {
        let mut skipped_bytes = 0;
        while self.is_cut {
            if skipped_bytes > SKIPPED_BYTES_MAX {
                let reason = format!("line {} has more than {} MiB", self.line, SKIPPED_BYTES_MAX >> 20);
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
            }

            self.buffer.clear();
            let (length, end) = self.read_until(is_line_end)?;
            skipped_bytes += length;
            if end == Some(b'\r') && self.source.fill_buf()?.starts_with(b"\n") {
                self.source.consume(1);
            }
        }
        Ok(())
    }

    /// Whether a line that is not blank can be returned without reading the source.
    fn has_buffered_object(&self) -> bool {
        let buffered = self.source.buffer();
        let ahead = buffered[..buffered.len().min(LOOK_AHEAD_BYTES)].trim_ascii_start();
        ahead.starts_with(b"{") && ahead.contains(&b'\n')
    }

    /// Each of several joined files can begin with a byte-order mark.
    fn text(&self) -> &[u8] {
        let mut text = self.buffer.as_slice();
        while let Some(rest) = text.strip_prefix(BYTE_ORDER_MARK) {
            text = rest;
        }
        text.trim_ascii()
    }

    /// Adds to the buffer what fits, and stops when it is full. Returns the number of bytes read, and the end that was found.
    fn read_until(&mut self, is_end: impl Fn(u8) -> bool) -> io::Result<(u64, Option<u8>)> {
        let mut length = 0;
        loop {
            let bytes = self.source.fill_buf()?;
            let at = bytes.iter().position(|byte| is_end(*byte));
            let (count, end) = at.map_or((bytes.len(), None), |at| (at + 1, Some(bytes[at])));
            let room = BUFFER_BYTES_MAX - self.buffer.len();
            self.buffer.extend_from_slice(&bytes[..count.min(room)]);
            self.source.consume(count);
            length += count as u64;
            self.is_cut = end.is_none() && count > room;
            if end.is_some() || count == 0 || self.is_cut {
                return Ok((length, end));
            }
        }
    }
}

fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// Within an object, CR is white space. A script leaves one there if it takes a number from a file of Windows.
fn is_open_object(text: &[u8]) -> bool {
    text.starts_with(b"{") && serde_json::from_slice::<IgnoredAny>(text).is_err_and(|error| error.is_eof())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &[u8]) -> Vec<(u64, u64, String)> {
        let mut lines = Lines::new(text);
        let mut all = Vec::new();
        while let Some((line, bytes, text)) = lines.next().unwrap() {
            all.push((line, bytes, String::from_utf8_lossy(text).into_owned()));
        }
        all
    }

    #[test]
    fn line_numbers_start_at_one_and_lengths_include_line_ends() {
        let seen = lines(b"a\r\n\n  b \nc");
        let expected = [(1, 3, "a"), (2, 1, ""), (3, 5, "b"), (4, 1, "c")];
        assert_eq!(seen, expected.map(|(n, b, t)| (n, b, t.to_string())));
    }

    #[test]
    fn all_line_ends_and_the_marks_of_joined_files_are_read_alike() {
        let texts = |text: &str| lines(text.as_bytes()).into_iter().map(|line| line.2).collect::<Vec<_>>();
        for end in ["\n", "\r\n", "\r"] {
            assert_eq!(texts(&["{}", "", "\u{feff}{ }", ""].join(end)), ["{}", "", "{ }"], "{end:?}");
        }
        assert_eq!(texts("{\"value\":5\r}\n{}"), ["{\"value\":5\r}", "{}"]);
    }

    #[test]
    fn lines_are_sent_together_but_do_not_wait_for_the_next_read() {
        struct Broken;
        impl Read for Broken {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::ErrorKind::BrokenPipe.into())
            }
        }
        let text = "{\"key\":\"a\",\"value\":\"b\"}\n\n".repeat(1_000) + "{";
        let (sender, mut groups) = mpsc::channel(1_000);
        let error = read_items(
            io::Cursor::new(text).chain(Broken),
            Reading { from_line: 1, dialect: Dialect::Quorate },
            &sender,
        )
        .unwrap_err();
        let sizes: Vec<usize> =
            std::iter::from_fn(|| groups.try_recv().ok()).map(|group| group.len()).collect();
        assert_eq!((error.kind(), sizes.iter().sum::<usize>()), (io::ErrorKind::BrokenPipe, 1_000));
        assert!(sizes.len() <= 3, "{sizes:?}");
    }

    #[test]
    fn overlong_lines_are_truncated_and_the_next_line_is_read() {
        let mut text = vec![b'x'; records::LINE_BYTES_MAX + 1_000_000];
        text.extend(b"\r\nnext\n");
        let seen = lines(&text);
        assert!(records::parse(seen[0].2.as_bytes()).unwrap_err().contains("more than"));
        assert_eq!(seen[1], (2, 5, "next".to_owned()));
    }
}
