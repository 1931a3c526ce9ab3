//! Keeps the text of the row that the crate `csv` is reading, so that it can be checked and read again. Also limits its length.

use std::io;
use std::io::{BufRead, BufReader, Read};

/// The longest row of a table. It has room for the longest value and for further columns.
pub(super) const ROW_BYTES_MAX: usize = 4 * 1024 * 1024;
const CHUNK_BYTES: usize = 256 * 1024;

/// A source, with its bytes from the current row on.
pub(super) struct Window {
    source: BufReader<Box<dyn Read + Send>>,
    bytes: Vec<u8>,
    /// Where the current row begins in `bytes`.
    start: usize,
    /// The end of the bytes that the reader has got.
    given: usize,
}

impl Window {
    pub(super) fn new(source: Box<dyn Read + Send>) -> Window {
        Window {
            source: BufReader::with_capacity(CHUNK_BYTES, source),
            bytes: Vec::new(),
            start: 0,
            given: 0,
        }
    }

    /// The bytes in memory, from the current row on.
    pub(super) fn ahead(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// Whether the current row is too long to read more of it.
    pub(super) fn is_full(&self) -> bool {
        self.ahead().len() > ROW_BYTES_MAX
    }

    /// Reads once from the source. Returns false at its end.
    pub(super) fn fill(&mut self) -> io::Result<bool> {
        self.bytes.drain(..self.start);
        self.given -= std::mem::take(&mut self.start);

        let read = self.source.fill_buf()?;
        let length = read.len();
        self.bytes.extend_from_slice(read);
        self.source.consume(length);
        Ok(length > 0)
    }

    /// Ends the current row after this many bytes.
    pub(super) fn advance(&mut self, length: usize) {
        self.start += length;
        self.given = self.given.max(self.start);
    }

    /// Takes the source for a new reader, which begins with the current row.
    pub(super) fn take_rewound(&mut self) -> Window {
        let window = std::mem::replace(self, Window::new(Box::new(io::empty())));
        Window { given: window.start, ..window }
    }
}

impl Read for Window {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        if self.given == self.bytes.len() {
            if self.is_full() {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            self.fill()?;
        }

        let length = (&self.bytes[self.given..]).read(target)?;
        self.given += length;
        Ok(length)
    }
}
