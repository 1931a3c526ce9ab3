//! Reads numbered lines, one at a time.

use std::io;
use std::io::{BufRead, BufReader, Read};

use serde::de::IgnoredAny;

use crate::commands::common::records;

/// How far to look for the end of the next line. Longer lines gain little from being sent together.
const LOOK_AHEAD_BYTES: usize = 4 * 1024;
/// How much of a line that is too long is read to find the next one, as for `--from-line`.
const SKIPPED_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// The longest valid line, with CR and LF.
const BUFFER_BYTES_MAX: usize = records::LINE_BYTES_MAX + 2;
pub(super) const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Numbered lines that end with LF, CR LF or CR. Holds one line in memory, and of that no more than a valid line can have.
pub(super) struct Lines<R> {
    source: BufReader<R>,
    line: u64,
    buffer: Vec<u8>,
    /// Whether the last line has filled the buffer, and its rest is not read yet.
    pub(super) is_cut: bool,
}

impl<R: Read> Lines<R> {
    pub(super) fn new(source: R) -> Lines<R> {
        Lines {
            source: BufReader::with_capacity(256 * 1024, source),
            line: 0,
            buffer: Vec::new(),
            is_cut: false,
        }
    }

    /// Number, length including the line end, and text without surrounding white space.
    pub(super) fn next(&mut self) -> io::Result<Option<(u64, u64, &[u8])>> {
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
    pub(super) fn has_buffered_object(&self) -> bool {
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
    fn overlong_lines_are_truncated_and_the_next_line_is_read() {
        let mut text = vec![b'x'; records::LINE_BYTES_MAX + 1_000_000];
        text.extend(b"\r\nnext\n");
        let seen = lines(&text);
        assert!(records::parse(seen[0].2.as_bytes()).unwrap_err().contains("more than"));
        assert_eq!(seen[1], (2, 5, "next".to_owned()));
    }
}
