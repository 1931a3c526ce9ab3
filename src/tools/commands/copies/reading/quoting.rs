//! Finds out what the quotes and backslashes of a table mean, and refuses a row that can be read in two ways. Pure.
//!
//! With tabs, spreadsheets enclose cells in quotes, and other programs write quotes as text. Databases also escape with backslashes,
//! and so does Spark within quotes. The first cell that fits only one meaning decides for the whole table. Backslashes never
//! escape without `--quotes`, since every such cell can also be text.

use csv::ByteRecord;

use crate::commands::copies::reading::cells::{self, Quotes, is_line_end};

/// With fewer commas or semicolons, the lines of a cell can be as wide as rows by chance.
const SUSPICIOUS_SEPARATORS: usize = 4;
const IF_TEXT: &str = "if the quotes of this file are text, add --quotes text";
const IF_ENCLOSING: &str = "if quotes enclose cells as in a spreadsheet, add --quotes enclose";
const IF_ESCAPED: &str = "if backslashes escape within quotes, as Spark writes them, add --quotes escaped";
const IF_DATABASE: &str = "if the file is from `mysql -e` or the COPY of PostgreSQL, add --quotes database";
const UNCLOSED: &str =
    "a cell begins with a quote, but does not end with the quote that closes it, or the file is incomplete";

/// What the rows so far have shown.
pub(super) struct Quoting {
    separator: u8,
    /// The fewest cells that a row can have.
    width_min: usize,
    has_windows_line_ends: bool,
    meaning: Meaning,
    /// No cell has had a backslash that a database would not write.
    may_be_of_database: bool,
    /// No enclosed cell has had a doubled quote or a single backslash.
    may_be_escaped: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Meaning {
    Given(Quotes),
    /// Quotes enclose cells, as always with commas and semicolons.
    Usual,
    /// The table has tabs, and no quote so far.
    Open,
    /// A quote in this line has shown it.
    Shown(Quotes, u64),
}

impl Quoting {
    pub(super) fn new(meaning: Meaning, separator: u8, width_min: usize, line_end: &str) -> Quoting {
        Quoting {
            separator,
            width_min,
            has_windows_line_ends: line_end == "\r\n",
            meaning,
            may_be_of_database: separator == b'\t',
            may_be_escaped: true,
        }
    }

    /// How the next row must be read.
    pub(super) fn quotes(&self) -> Quotes {
        match self.meaning {
            Meaning::Given(quotes) | Meaning::Shown(quotes, _) => quotes,
            Meaning::Usual | Meaning::Open => Quotes::Enclose,
        }
    }

    /// The meaning that was guessed, and the line that has shown it.
    pub(super) fn guess(&self) -> Option<(Quotes, u64)> {
        match self.meaning {
            Meaning::Shown(quotes, line) => Some((quotes, line)),
            Meaning::Given(_) | Meaning::Usual | Meaning::Open => None,
        }
    }

    /// Takes a row with its text. If [`Quoting::quotes`] changes, the row must be read and checked again.
    pub(super) fn check(&mut self, line: u64, text: &[u8], cells: &ByteRecord) -> Result<(), String> {
        if let Meaning::Given(quotes) = self.meaning {
            return self.check_given(text, cells, quotes);
        }

        if text.contains(&b'"') && self.quotes().enclose() {
            self.check_as_enclosing(line, text, cells)?;
            // This row is read again, or the table is not from a database.
            return Ok(());
        }
        if let Meaning::Shown(Quotes::Text, shown) = self.meaning {
            self.check_no_escaped_quote(text)?;
            if cells.iter().any(cells::looks_enclosed) {
                return Err(self.both_kinds(line, shown));
            }
        }
        self.check_backslashes(text, cells)
    }

    /// Takes the beginning of a row that is too long because a quote is not closed. If this succeeds, it must be read again.
    pub(super) fn check_unclosed(&mut self, line: u64, text: &[u8]) -> Result<(), String> {
        if self.meaning != Meaning::Open {
            return Err(self.advice_for_unclosed(text));
        }
        self.meaning = Meaning::Shown(Quotes::Text, line);
        Ok(())
    }

    fn check_given(&self, text: &[u8], cells: &ByteRecord, quotes: Quotes) -> Result<(), String> {
        if !quotes.enclose() || !text.contains(&b'"') || cells::quotes_of(text, cells, quotes).is_some() {
            return Ok(());
        }
        if quotes == Quotes::Escaped {
            return Err(format!("{UNCLOSED}, or a backslash in it has no quote or backslash after it"));
        }
        Err(format!("{UNCLOSED}; {}", self.advice_for_unclosed(text)))
    }

    fn check_as_enclosing(&mut self, line: u64, text: &[u8], cells: &ByteRecord) -> Result<(), String> {
        let found = cells::quotes_of(text, cells, Quotes::Enclose);
        if found.as_ref().is_none_or(|found| found.has_bare_quote) {
            self.check_no_escaped_quote(text)?;
            match self.meaning {
                Meaning::Open => {
                    self.meaning = Meaning::Shown(Quotes::Text, line);
                    return Ok(());
                }
                Meaning::Shown(_, shown) => return Err(self.both_kinds(shown, line)),
                Meaning::Given(_) | Meaning::Usual => {}
            }
        }
        let enclosed = found.ok_or_else(|| format!("{UNCLOSED}; {IF_TEXT}"))?.enclosed;

        if self.swallows_rows(text, &enclosed) {
            let reason = "a cell in quotes has several lines that look like rows";
            return Err(format!("{reason}; {}; {IF_ENCLOSING}", self.if_not_enclosing()));
        }
        if self.meaning == Meaning::Open {
            if !enclosed.iter().any(|cell| self.needs_quotes(cell)) {
                let reason = "a cell has quotes around it, which may be a part of its text";
                return Err(format!("{reason}; {}; {IF_ENCLOSING}; {IF_ESCAPED}", self.if_not_enclosing()));
            }
            self.meaning = Meaning::Shown(Quotes::Enclose, line);
        }
        self.check_enclosed_backslashes(&enclosed)
    }

    /// Whether a spreadsheet would enclose this cell between tabs. Excel also does so for a comma.
    fn needs_quotes(&self, cell: &[u8]) -> bool {
        let special: &[u8] = if self.has_windows_line_ends { b"\t\r\n\",;" } else { b"\t\r\n\"" };
        cell.iter().any(|byte| special.contains(byte))
    }

    /// Whether the lines of a row would be rows if its quotes were text, as with `"Best lamp` above `pipe 5"`.
    fn swallows_rows(&self, text: &[u8], enclosed: &[&[u8]]) -> bool {
        if !text.iter().any(is_line_end) || !enclosed.iter().any(|cell| cell.contains(&self.separator)) {
            return false;
        }

        let lines = text.split(is_line_end).filter(|line| !line.is_empty());
        let rows: Vec<ByteRecord> =
            lines.map(|line| line.split(|byte| *byte == self.separator).collect()).collect();
        let is_complete = |row: &ByteRecord| row.len() >= self.width_min;
        if self.separator == b'\t' {
            return rows[1..].iter().any(is_complete);
        }
        (rows.len() - 1) * (self.width_min - 1) >= SUSPICIOUS_SEPARATORS
            && rows.iter().all(|row| is_complete(row) && !cells::is_prose(row))
    }

    fn check_enclosed_backslashes(&mut self, enclosed: &[&[u8]]) -> Result<(), String> {
        if !self.may_be_escaped {
            return Ok(());
        }

        let has_backslash = |cell: &&[u8]| cell.contains(&b'\\');
        let is_plain =
            |cell: &&[u8]| cell.contains(&b'"') || has_backslash(cell) && !cells::has_only_pairs(cell, b'\\');
        self.may_be_escaped = !enclosed.iter().any(is_plain);
        if self.may_be_escaped && enclosed.iter().any(has_backslash) {
            let reason = "a cell in quotes has two backslashes, which may stand for one";
            return Err(format!("{reason}; {IF_ESCAPED}; {IF_ENCLOSING}"));
        }
        Ok(())
    }

    fn check_backslashes(&mut self, text: &[u8], cells: &ByteRecord) -> Result<(), String> {
        let has_enclosed_cells = matches!(self.meaning, Meaning::Shown(Quotes::Enclose, _));
        if !self.may_be_of_database || has_enclosed_cells || !text.contains(&b'\\') {
            return Ok(());
        }

        // The OUTFILE of MySQL has a backslash before a tab or a line break in a cell.
        let may_be_escaped = |cell: &[u8]| {
            cells::unescaped(cell).or_else(|| cells::unescaped(cell.strip_suffix(b"\\")?)).is_some()
        };
        self.may_be_of_database = cells.iter().all(may_be_escaped);
        if self.may_be_of_database {
            let reason = "a cell has a backslash that may begin an escape, such as \\n, \\\\ or \\N";
            return Err(format!("{reason}; {IF_DATABASE}; {IF_TEXT}; {IF_ENCLOSING}"));
        }
        Ok(())
    }

    fn check_no_escaped_quote(&self, text: &[u8]) -> Result<(), String> {
        if self.has_escaped_quote(text) {
            let reason = "a cell in quotes has a backslash before a quote";
            return Err(format!("{reason}; {IF_ESCAPED}; {}; {IF_ENCLOSING}", self.if_not_enclosing()));
        }
        Ok(())
    }

    fn has_escaped_quote(&self, text: &[u8]) -> bool {
        let has = |pair: [u8; 2]| text.windows(2).any(|window| window == pair);
        has(*b"\\\"") && (text.starts_with(b"\"") || has([self.separator, b'"']))
    }

    fn both_kinds(&self, enclosing: u64, as_text: u64) -> String {
        let reason = format!("quotes enclose a cell in line {enclosing}, but are text in line {as_text}");
        format!("{reason}; {}; {IF_ENCLOSING}", self.if_not_enclosing())
    }

    fn advice_for_unclosed(&self, text: &[u8]) -> String {
        if self.has_escaped_quote(text) { IF_ESCAPED.to_owned() } else { self.if_not_enclosing() }
    }

    fn if_not_enclosing(&self) -> String {
        if self.may_be_of_database { format!("{IF_DATABASE}; {IF_TEXT}") } else { IF_TEXT.to_owned() }
    }
}
