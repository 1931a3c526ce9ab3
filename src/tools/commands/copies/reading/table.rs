//! Reads the rows of a table with commas, semicolons or tabs.
//!
//! With tabs, many programs write quotes as text, and spreadsheets enclose cells in them. So the first quote that fits only one of
//! these meanings decides for the whole table. A table that has both kinds is refused.

use std::io;
use std::io::Read;

use csv::{ByteRecord, Reader};

use crate::commands::common::records::Record;
use crate::commands::copies::reading::cells::{self, Quotes};
use crate::commands::copies::reading::format::RowFormat;
use crate::commands::copies::reading::header::{self, Candidate, Header, is_line_end, without_line_ends};
use crate::commands::copies::reading::lines::BYTE_ORDER_MARK;
use crate::commands::copies::reading::window::{ROW_BYTES_MAX, Window};

/// The header must end within so many bytes.
const HEAD_BYTES_MAX: usize = 1024 * 1024;
const IF_TEXT: &str = "if the quotes of this file are text, add --quotes text";
const IF_ENCLOSING: &str = "if they enclose cells, add --quotes enclose";
const ROW_ABOVE_HEADER: &str = "the line above this header looks like a row; move the header to the top, or put an empty \
     line below the title";

/// How the input has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    AfterRecord,
    /// The last row of a table has no line end, so its last cell may be cut off.
    InStoredCell,
    /// The same, but that cell is no part of the record.
    InIgnoredCell,
}

/// A row that is not empty.
pub(super) struct Row {
    /// The number of its first line.
    pub(super) line: u64,
    /// Its length, including what was skipped before it.
    pub(super) bytes: u64,
    pub(super) record: Result<Record, String>,
}

pub(super) struct Table {
    reader: Reader<Window>,
    cells: ByteRecord,
    header: Header,
    /// Each of several joined files has it.
    header_text: Vec<u8>,
    separator: u8,
    line_end: &'static str,
    meaning: Meaning,
    /// The line in which the window begins.
    line: u64,
    /// Whether the last row has no line end, as in a file that is cut off.
    is_unended: bool,
}

/// What is known about the quotes of a table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Meaning {
    Given(Quotes),
    /// They enclose cells, as always with commas and semicolons.
    Usual,
    /// The table has tabs, and no quote so far.
    Open,
    /// A quote in this line has shown it.
    Shown(Quotes, u64),
}

impl Meaning {
    fn quotes(self) -> Quotes {
        match self {
            Meaning::Given(quotes) | Meaning::Shown(quotes, _) => quotes,
            Meaning::Usual | Meaning::Open => Quotes::Enclose,
        }
    }
}

impl Table {
    /// Reads up to the end of the header.
    pub(super) fn open(source: Box<dyn Read + Send>, format: RowFormat) -> io::Result<Table> {
        let mut window = Window::new(source);
        let row = read_header(&mut window, &format)?;

        let head = window.ahead();
        let line_end = line_end_at(&head[row.end..]);
        let line = 1 + count_lines(&head[..row.start], line_end);
        if header::has_row_above(head, &row, line_end) {
            return Err(invalid(line, ROW_ABOVE_HEADER));
        }

        let meaning = match format.quotes {
            Some(quotes) => Meaning::Given(quotes),
            None if row.separator != b'\t' => Meaning::Usual,
            None if row.has_enclosed_cell => Meaning::Shown(Quotes::Enclose, line),
            None => Meaning::Open,
        };
        let header = Header::new(&row, format).map_err(|reason| invalid(line, &reason))?;

        let header_text = head[row.start..row.end].to_vec();
        window.advance(row.end);
        Ok(Table {
            reader: cells::reader(window, row.separator, meaning.quotes()),
            cells: ByteRecord::new(),
            header,
            line: line + count_lines(&header_text, line_end),
            header_text,
            separator: row.separator,
            line_end,
            meaning,
            is_unended: false,
        })
    }

    /// The next row. After an error, further ones cannot be found.
    pub(super) fn next(&mut self) -> io::Result<Option<Row>> {
        let mut bytes = 0;
        while let Some(length) = self.read_cells()? {
            let (line, text) = self.current(length);
            let is_header = self.header.width() > 1
                && text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text) == self.header_text;
            let is_skipped = is_header || self.cells.as_slice().trim_ascii().is_empty();

            if !is_skipped && text.contains(&b'"') {
                let meaning = self.check_quotes(line, text)?;
                if self.learn(meaning) {
                    continue;
                }
                self.unify_line_breaks();
            }

            self.advance(length);
            bytes += length as u64;
            if !is_skipped {
                return Ok(Some(Row { line, bytes, record: self.header.record(&self.cells) }));
            }
        }
        Ok(None)
    }

    /// Call it after the last row.
    pub(super) fn ending(&self) -> Ending {
        if !self.is_unended {
            Ending::AfterRecord
        } else if self.header.stores_last_cell() {
            Ending::InStoredCell
        } else {
            Ending::InIgnoredCell
        }
    }

    /// Whether the next row can probably be returned without reading the source.
    pub(super) fn has_buffered_row(&self) -> bool {
        has_whole_line(self.reader.get_ref().ahead())
    }

    /// Returns the number of bytes up to the end of the row.
    fn read_cells(&mut self) -> io::Result<Option<usize>> {
        let start = self.reader.position().byte();
        match self.reader.read_byte_record(&mut self.cells) {
            Ok(has_row) => Ok(has_row.then(|| (self.reader.position().byte() - start) as usize)),
            Err(_) if self.reader.get_ref().is_full() => self.read_long_row(),
            Err(error) => match error.into_kind() {
                csv::ErrorKind::Io(error) => Err(error),
                other => Err(io::Error::other(format!("{other:?}"))),
            },
        }
    }

    /// A row that is too long can be many rows after a quote that is text.
    fn read_long_row(&mut self) -> io::Result<Option<usize>> {
        let (line, text) = self.current(ROW_BYTES_MAX);
        let too_long = format!("the row has more than {} MiB", ROW_BYTES_MAX >> 20);
        if !text.iter().any(is_line_end) {
            return Err(invalid(line, &too_long));
        }
        if self.meaning != Meaning::Open {
            return Err(invalid(
                line,
                &format!("{too_long}, so probably a quote is never closed; {IF_TEXT}"),
            ));
        }

        self.learn(Meaning::Shown(Quotes::Text, line));
        self.read_cells()
    }

    /// The line and the text of the row that ends after `length` bytes.
    fn current(&self, length: usize) -> (u64, &[u8]) {
        let read = &self.reader.get_ref().ahead()[..length];
        let (before, text) = read.split_at(read.iter().take_while(|byte| is_line_end(byte)).count());
        (self.line + count_lines(before, self.line_end), without_line_ends(text))
    }

    /// Returns what is known after this row.
    fn check_quotes(&self, line: u64, text: &[u8]) -> io::Result<Meaning> {
        let both = |enclosing: u64, as_text: u64| {
            let reason = format!("quotes enclose a cell in line {enclosing}, but are text in line {as_text}");
            Err(invalid(line, &format!("{reason}; {IF_TEXT}; {IF_ENCLOSING}")))
        };
        match self.meaning {
            Meaning::Shown(Quotes::Text, shown) if self.cells.iter().any(cells::looks_enclosed) => {
                return both(line, shown);
            }
            meaning if meaning.quotes() == Quotes::Text => return Ok(meaning),
            _ => {}
        }

        let found = cells::quotes_of(text, &self.cells);
        let has_text = found.is_none_or(|found| found.has_bare_quote);
        match self.meaning {
            Meaning::Open if has_text => Ok(Meaning::Shown(Quotes::Text, line)),
            Meaning::Shown(_, shown) if has_text => both(shown, line),
            _ if found.is_none() => {
                let reason = "a cell begins with a quote, but does not end with the quote that closes it";
                Err(invalid(line, &format!("{reason}, or the file is incomplete; {IF_TEXT}")))
            }
            Meaning::Given(_) => Ok(self.meaning),
            _ if cells::looks_like_rows(text, self.separator, self.header.width()) => {
                let reason = "a cell in quotes has several lines, but each of them looks like a row";
                Err(invalid(line, &format!("{reason}; {IF_TEXT}; {IF_ENCLOSING}")))
            }
            Meaning::Open => Ok(Meaning::Shown(Quotes::Enclose, line)),
            Meaning::Usual | Meaning::Shown(..) => Ok(self.meaning),
        }
    }

    /// Returns whether the current row must be read again.
    fn learn(&mut self, meaning: Meaning) -> bool {
        let has_changed = std::mem::replace(&mut self.meaning, meaning).quotes() != meaning.quotes();
        if has_changed {
            self.reader =
                cells::reader(self.reader.get_mut().take_rewound(), self.separator, meaning.quotes());
        }
        has_changed
    }

    /// A program that changes the line ends of a file also changes those in its cells.
    fn unify_line_breaks(&mut self) {
        if self.line_end == "\n" || !self.cells.as_slice().contains(&b'\r') {
            return;
        }
        let unified = |cell: &[u8]| match std::str::from_utf8(cell) {
            Ok(text) => text.replace(self.line_end, "\n").into_bytes(),
            Err(_) => cell.to_vec(),
        };
        self.cells = self.cells.iter().map(unified).collect();
    }

    fn advance(&mut self, length: usize) {
        let read = &self.reader.get_ref().ahead()[..length];
        self.line += count_lines(read, self.line_end);
        self.is_unended = !read.last().is_some_and(is_line_end);
        self.reader.get_mut().advance(length);
    }
}

/// Also reads the line end of the header. Below a title, it reads the next line too.
fn read_header(window: &mut Window, format: &RowFormat) -> io::Result<Candidate> {
    loop {
        let is_last = !window.fill()? || window.ahead().len() >= HEAD_BYTES_MAX;
        let head = window.ahead();
        match header::find(head, format) {
            Some(row) if is_last || is_enough_after(&row, &head[row.end..]) => return Ok(row),
            None if is_last => {
                return Err(io::Error::new(io::ErrorKind::InvalidData, header::not_found(head, format)));
            }
            Some(_) | None => {}
        }
    }
}

fn is_enough_after(header: &Candidate, after: &[u8]) -> bool {
    if header.start <= BYTE_ORDER_MARK.len() {
        return after.iter().any(|byte| *byte != b'\r');
    }
    has_whole_line(after)
}

fn has_whole_line(text: &[u8]) -> bool {
    text.iter().skip_while(|byte| is_line_end(byte)).any(is_line_end)
}

fn line_end_at(text: &[u8]) -> &'static str {
    match text {
        // Python on Windows can add a second CR.
        [b'\r', b'\n', ..] | [b'\r', b'\r', b'\n', ..] => "\r\n",
        [b'\r', ..] => "\r",
        _ => "\n",
    }
}

fn count_lines(text: &[u8], line_end: &str) -> u64 {
    let last = line_end.as_bytes().last();
    text.iter().filter(|byte| Some(*byte) == last).count() as u64
}

fn invalid(line: u64, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {line}: {reason}"))
}

#[cfg(test)]
mod tests;
