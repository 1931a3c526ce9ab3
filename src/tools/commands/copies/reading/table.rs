//! Reads the rows of a table with commas, semicolons or tabs.

use std::io;
use std::io::Read;

use csv::{ByteRecord, Reader, Terminator};

use crate::commands::common::records::Record;
use crate::commands::copies::reading::cells::{self, Quotes, is_line_end};
use crate::commands::copies::reading::format::RowFormat;
use crate::commands::copies::reading::header::{self, Candidate, Header, line_end_at, without_line_ends};
use crate::commands::copies::reading::lines::BYTE_ORDER_MARK;
use crate::commands::copies::reading::quoting::{Meaning, Quoting};
use crate::commands::copies::reading::summary::TableSummary;
use crate::commands::copies::reading::window::{ROW_BYTES_MAX, Window};

/// The header must end within so many bytes.
const HEAD_BYTES_MAX: usize = 1024 * 1024;
const UNKNOWN_ESCAPE: &str =
    "a cell has a backslash that begins no escape of `mysql -e` or of the COPY of PostgreSQL";
const ZERO_BYTE: &str = "the table has a zero byte (NUL), so the file is probably damaged, as after a crash or an \
     incomplete download; get a new copy; if the data is binary, import it as JSON Lines with key_base64 or value_base64";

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
    quoting: Quoting,
    /// The line in which the window begins.
    line: u64,
    /// The last line of the header, or of the latest row that is not empty.
    filled_line: u64,
    has_rows: bool,
    summary: TableSummary,
}

impl Table {
    /// Reads up to the end of the header.
    pub(super) fn open(source: Box<dyn Read + Send>, format: RowFormat) -> io::Result<Table> {
        let mut window = Window::new(source);
        let row = read_header(&mut window, &format)?;

        let head = window.ahead();
        let line_end = line_end_at(&head[row.end..]);
        check_no_zero_byte(&head[..row.end], 1, line_end)?;

        let line = format.header_line.unwrap_or(1 + count_lines(&head[..row.start], line_end));
        if format.header_line.is_none() && header::has_row_above(head, &row, line_end) {
            let reason = "the line above this header looks like a row; move the header to the top";
            return Err(invalid(
                line,
                &format!("{reason}, or skip all lines above it with --header-line {line}"),
            ));
        }

        let meaning = match format.quotes {
            Some(quotes) => Meaning::Given(quotes),
            None if row.separator != b'\t' => Meaning::Usual,
            None if row.has_enclosed_cell => Meaning::Shown(Quotes::Enclose, line),
            None => Meaning::Open,
        };
        let header = Header::new(&row, line, format).map_err(|reason| invalid(line, &reason))?;
        let quoting = Quoting::new(meaning, row.separator, header.width_min(), line_end);
        let summary = TableSummary {
            header_line: line,
            columns: header.width_min(),
            are_spaces_removed: header.has_spaces(),
            ..TableSummary::default()
        };

        let header_text = head[row.start..row.end].to_vec();
        let line = line + count_lines(&header_text, line_end);
        window.advance(row.end);
        Ok(Table {
            reader: reader(window, row.separator, quoting.quotes(), line_end),
            cells: ByteRecord::new(),
            header,
            header_text,
            separator: row.separator,
            line_end,
            quoting,
            line,
            filled_line: line,
            has_rows: false,
            summary,
        })
    }

    /// The next row. After an error, further ones cannot be found.
    pub(super) fn next(&mut self) -> io::Result<Option<Row>> {
        let mut bytes = 0;
        while let Some(length) = self.read_cells()? {
            let read = &self.reader.get_ref().ahead()[..length];
            check_no_zero_byte(read, self.line, self.line_end)?;
            let (line, text) = row_in(read, self.line, self.line_end);
            if self.cells.as_slice().trim_ascii().is_empty() {
                bytes += self.advance(length);
                continue;
            }

            let is_header = self.is_header(line, text).map_err(|reason| invalid(line, &reason))?;
            if !is_header {
                let quotes = self.quoting.quotes();
                self.quoting.check(line, text, &self.cells).map_err(|reason| invalid(line, &reason))?;
                if self.quoting.quotes() != quotes {
                    self.rewind();
                    continue;
                }
            }

            self.summary.empty_lines += line.saturating_sub(self.filled_line + 1);
            self.filled_line = line + count_lines(text, self.line_end);
            self.summary.may_be_cut_off =
                !is_header && !read.last().is_some_and(is_line_end) && self.header.stores_last_cell();
            bytes += self.advance(length);
            if !is_header {
                return Ok(Some(Row { line, bytes, record: self.record(line) }));
            }
            self.summary.repeated_headers += 1;
        }
        Ok(None)
    }

    /// Call it after the last row.
    pub(super) fn summary(&self) -> TableSummary {
        let end_line = self.line + count_lines(self.reader.get_ref().ahead(), self.line_end);
        TableSummary {
            empty_lines: self.summary.empty_lines + end_line.saturating_sub(self.filled_line + 1),
            quotes: self.quoting.guess(),
            ..self.summary.clone()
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
        let (line, text) = row_in(&self.reader.get_ref().ahead()[..ROW_BYTES_MAX], self.line, self.line_end);
        check_no_zero_byte(text, line, self.line_end)?;

        let too_long = format!("the row has more than {} MiB", ROW_BYTES_MAX >> 20);
        if !text.iter().any(is_line_end) {
            return Err(invalid(line, &too_long));
        }

        let unclosed =
            |advice| invalid(line, &format!("{too_long}, so probably a quote is never closed; {advice}"));
        self.quoting.check_unclosed(line, text).map_err(unclosed)?;
        self.rewind();
        self.read_cells()
    }

    /// Lets the current row be read again, with another meaning of quotes.
    fn rewind(&mut self) {
        let window = self.reader.get_mut().take_rewound();
        self.reader = reader(window, self.separator, self.quoting.quotes(), self.line_end);
    }

    fn is_header(&self, line: u64, text: &[u8]) -> Result<bool, String> {
        // With one column, the same text can also be a row.
        if self.header.width() > 1 && text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text) == self.header_text {
            return Ok(true);
        }
        self.header.is_repeated(line, text, &self.cells, !self.has_rows)
    }

    /// Also adds the current row to the summary.
    fn record(&mut self, line: u64) -> Result<Record, String> {
        self.has_rows = true;
        if self.quoting.quotes() == Quotes::Database {
            self.cells =
                self.cells.iter().map(cells::unescaped).collect::<Option<_>>().ok_or(UNKNOWN_ESCAPE)?;
        } else {
            self.unify_line_breaks();
        }

        let multiline = self.cells.iter().filter(|cell| cell.iter().any(is_line_end)).count();
        self.summary.multiline_cells.add(multiline, line);
        self.summary.padded_keys.add(usize::from(self.header.has_padded_key(&self.cells)), line);
        self.summary.rows_of_totals.add(usize::from(self.header.may_be_totals(&self.cells)), line);
        self.summary.is_first_column_left_out |= self.header.leaves_out_first_cell(&self.cells);
        self.header.record(&self.cells)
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

    /// Ends the current row, and returns its length.
    fn advance(&mut self, length: usize) -> u64 {
        self.line += count_lines(&self.reader.get_ref().ahead()[..length], self.line_end);
        self.reader.get_mut().advance(length);
        length as u64
    }
}

fn reader(window: Window, separator: u8, quotes: Quotes, line_end: &str) -> Reader<Window> {
    let mut builder = cells::reader_builder(separator, quotes);
    // MySQL does not escape a CR in a cell.
    if quotes == Quotes::Database && line_end == "\n" {
        builder.terminator(Terminator::Any(b'\n'));
    }
    builder.from_reader(window)
}

/// The line and the text of the row in `read`, which begins in `line`, perhaps with empty lines.
fn row_in<'a>(read: &'a [u8], line: u64, line_end: &str) -> (u64, &'a [u8]) {
    let (before, text) = read.split_at(read.iter().take_while(|byte| is_line_end(byte)).count());
    (line + count_lines(before, line_end), without_line_ends(text))
}

/// Also reads the line end of the header.
fn read_header(window: &mut Window, format: &RowFormat) -> io::Result<Candidate> {
    loop {
        let is_last = !window.fill()? || window.ahead().len() >= HEAD_BYTES_MAX;
        let head = window.ahead();
        match header::find(head, format) {
            Some(row) if is_last || head[row.end..].iter().any(|byte| *byte != b'\r') => return Ok(row),
            None if is_last => {
                let first_end = head.iter().position(is_line_end).unwrap_or(head.len());
                check_no_zero_byte(head, 1, line_end_at(&head[first_end..]))?;
                return Err(io::Error::new(io::ErrorKind::InvalidData, header::not_found(head, format)));
            }
            Some(_) | None => {}
        }
    }
}

/// A block of zero bytes replaces whole rows, and can join its neighbors to a valid one. `text` begins in `line`.
fn check_no_zero_byte(text: &[u8], line: u64, line_end: &str) -> io::Result<()> {
    match text.iter().position(|byte| *byte == 0) {
        Some(at) => Err(invalid(line + count_lines(&text[..at], line_end), ZERO_BYTE)),
        None => Ok(()),
    }
}

fn has_whole_line(text: &[u8]) -> bool {
    text.iter().skip_while(|byte| is_line_end(byte)).any(is_line_end)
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
