//! What the separators and quotes of a table mean. Pure.
//!
//! The crate `csv` accepts any text. It drops the quotes of `"Best" lamp`, and a quote that is never closed takes all later rows
//! into its cell. So each row with a quote is compared with its text here.

use std::io::Read;

use clap::ValueEnum;
use csv::{ByteRecord, Reader, ReaderBuilder};

pub(super) const SEPARATORS: [u8; 3] = *b",;\t";
/// With fewer commas or semicolons, the lines of a cell can be as wide as rows by chance. One tab is enough.
const SUSPICIOUS_SEPARATORS: usize = 4;

/// What a quote at the beginning of a cell means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Quotes {
    /// It encloses the cell, as in CSV
    Enclose,
    /// It is a part of the text
    Text,
}

impl Quotes {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Quotes::Enclose => "enclose",
            Quotes::Text => "text",
        }
    }
}

/// The quotes of a row that was read with [`Quotes::Enclose`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RowQuotes {
    pub(super) has_enclosed_cell: bool,
    /// A cell has a quote, but does not begin with one.
    pub(super) has_bare_quote: bool,
}

pub(super) fn reader<R: Read>(source: R, separator: u8, quotes: Quotes) -> Reader<R> {
    let mut builder = ReaderBuilder::new();
    builder.has_headers(false).flexible(true).delimiter(separator).quoting(quotes == Quotes::Enclose);
    builder.from_reader(source)
}

/// `None`: a cell begins with a quote, but does not end with the one that closes it.
pub(super) fn quotes_of(mut text: &[u8], cells: &ByteRecord) -> Option<RowQuotes> {
    let mut found = RowQuotes::default();
    for cell in cells {
        if text.starts_with(b"\"") {
            text = after_enclosed(text, cell)?;
            found.has_enclosed_cell = true;
        } else {
            text = text.strip_prefix(cell)?;
            found.has_bare_quote |= cell.contains(&b'"');
        }
        text = text.get(1..).unwrap_or_default();
    }
    Some(found)
}

fn after_enclosed<'a>(mut text: &'a [u8], cell: &[u8]) -> Option<&'a [u8]> {
    for piece in cell.split(|byte| *byte == b'"') {
        text = text.strip_prefix(b"\"")?.strip_prefix(piece)?.strip_prefix(b"\"")?;
    }
    Some(text)
}

/// Whether a cell that was read with [`Quotes::Text`] could also be an enclosed one.
pub(super) fn looks_enclosed(cell: &[u8]) -> bool {
    let inner = cell.strip_prefix(b"\"").and_then(|cell| cell.strip_suffix(b"\""));
    inner.is_some_and(|inner| inner.split(|byte| *byte != b'"').all(|quotes| quotes.len() % 2 == 0))
}

/// Whether each line of a row would be a whole row if its quotes were text, as with `"Best lamp` above `pipe 5"`.
pub(super) fn looks_like_rows(text: &[u8], separator: u8, width: usize) -> bool {
    let lines = text.split(|byte| b"\r\n".contains(byte)).filter(|line| !line.is_empty());
    let mut rows = Vec::new();
    for line in lines {
        let row: ByteRecord = line.split(|byte| *byte == separator).collect();
        if row.len() != width {
            return false;
        }
        rows.push(row);
    }

    let enclosed_separators = rows.len().saturating_sub(1) * (width - 1);
    if separator == b'\t' || enclosed_separators == 0 {
        return enclosed_separators > 0;
    }
    !rows.iter().any(is_prose)
        && (enclosed_separators >= SUSPICIOUS_SEPARATORS || are_alike(&rows[0], &rows[1]))
}

/// Whether a separator has a space after it, as in a sentence.
pub(super) fn is_prose(row: &ByteRecord) -> bool {
    row.iter().skip(1).any(|cell| cell.starts_with(b" "))
}

/// Whether two rows have cells of one form in a column, such as `A-17` and `BC-2`.
pub(super) fn are_alike(one: &ByteRecord, other: &ByteRecord) -> bool {
    one.iter().zip(other).any(|(one, other)| !one.is_empty() && form(one) == form(other))
}

/// The cell with `0` for each number, and `a` for each word.
fn form(cell: &[u8]) -> Vec<u8> {
    let class = |byte: &u8| match byte {
        b'0'..=b'9' => b'0',
        b'a'..=b'z' | b'A'..=b'Z' | 0x80.. => b'a',
        other => *other,
    };
    let mut form: Vec<u8> = cell.iter().map(class).collect();
    form.dedup();
    form
}
