//! The ways in which programs write the cells of a table. Pure.
//!
//! The crate `csv` accepts any text. It drops the quotes of `"Best" lamp`, and a quote that is never closed takes all later rows
//! into its cell. So each row with a quote is compared with its text here.

use clap::ValueEnum;
use csv::{ByteRecord, ReaderBuilder};

pub(super) const SEPARATORS: [u8; 3] = *b",;\t";

/// What the quotes and backslashes of a table mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Quotes {
    /// Quotes enclose cells, and are doubled in them, as in CSV
    Enclose,
    /// Quotes enclose cells, and have a backslash before them in a cell, as Spark writes them
    Escaped,
    /// Quotes and backslashes are text
    Text,
    /// Quotes are text, and backslashes escape, as `mysql -e` and the COPY of PostgreSQL write them. NULL as \N becomes an empty cell
    Database,
}

impl Quotes {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Quotes::Enclose => "enclose",
            Quotes::Escaped => "escaped",
            Quotes::Text => "text",
            Quotes::Database => "database",
        }
    }

    pub(super) fn enclose(self) -> bool {
        matches!(self, Quotes::Enclose | Quotes::Escaped)
    }
}

/// The quotes of a row that was read with quotes that enclose cells.
#[derive(Debug, Default)]
pub(super) struct RowQuotes<'a> {
    pub(super) enclosed: Vec<&'a [u8]>,
    /// A cell has a quote, but does not begin with one.
    pub(super) has_bare_quote: bool,
}

pub(super) fn reader_builder(separator: u8, quotes: Quotes) -> ReaderBuilder {
    let mut builder = ReaderBuilder::new();
    builder.has_headers(false).flexible(true).delimiter(separator).quoting(quotes.enclose());
    if quotes == Quotes::Escaped {
        builder.escape(Some(b'\\')).double_quote(false);
    }
    builder
}

/// `None`: a cell begins with a quote, but does not end with the one that closes it, or has an unknown escape.
pub(super) fn quotes_of<'a>(mut text: &[u8], cells: &'a ByteRecord, quotes: Quotes) -> Option<RowQuotes<'a>> {
    let after_cell = if quotes == Quotes::Escaped { after_escaped } else { after_enclosed };
    let mut found = RowQuotes::default();
    for cell in cells {
        if text.starts_with(b"\"") {
            text = after_cell(text, cell)?;
            found.enclosed.push(cell);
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

/// The crate `csv` drops any backslash, so it would make `n` of `\n`.
fn after_escaped<'a>(text: &'a [u8], cell: &[u8]) -> Option<&'a [u8]> {
    let mut text = text.strip_prefix(b"\"")?;
    for byte in cell {
        if matches!(byte, b'"' | b'\\') {
            text = text.strip_prefix(b"\\")?;
        }
        text = text.strip_prefix(&[*byte])?;
    }
    text.strip_prefix(b"\"")
}

/// Whether a cell that was read with [`Quotes::Text`] could also be an enclosed one.
pub(super) fn looks_enclosed(cell: &[u8]) -> bool {
    let inner = cell.strip_prefix(b"\"").and_then(|cell| cell.strip_suffix(b"\""));
    inner.is_some_and(|inner| has_only_pairs(inner, b'"'))
}

/// Whether the byte is doubled wherever it occurs.
pub(super) fn has_only_pairs(text: &[u8], doubled: u8) -> bool {
    text.split(|byte| *byte != doubled).all(|run| run.len() % 2 == 0)
}

/// The text of a cell for [`Quotes::Database`]. `None`: it has a backslash that these databases do not write.
pub(super) fn unescaped(cell: &[u8]) -> Option<Vec<u8>> {
    if cell == b"\\N" {
        return Some(Vec::new());
    }

    let mut text = Vec::with_capacity(cell.len());
    let mut bytes = cell.iter();
    while let Some(&byte) = bytes.next() {
        if byte != b'\\' {
            text.push(byte);
            continue;
        }
        text.push(match bytes.next()? {
            b'\\' => b'\\',
            b'0' => 0,
            b'b' => 0x08,
            b't' => b'\t',
            b'n' => b'\n',
            b'v' => 0x0b,
            b'f' => 0x0c,
            b'r' => b'\r',
            _ => return None,
        });
    }
    Some(text)
}

/// Whether a separator has a space after it, as in a sentence.
pub(super) fn is_prose(row: &ByteRecord) -> bool {
    row.iter().skip(1).any(|cell| cell.starts_with(b" "))
}

pub(super) fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}
