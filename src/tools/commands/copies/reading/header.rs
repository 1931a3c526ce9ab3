//! Finds the header of a table, and makes records of the rows below it. Pure.
//!
//! The header is the first line that has the named columns. That settles the separator, and skips a title or Excel's `sep=`.
//! A title can have these names too, so a further line with them is an error, unless it repeats the header.

use std::collections::BTreeSet;

use csv::ByteRecord;

use crate::commands::common::records::Record;
use crate::commands::common::render::counted;
use crate::commands::copies::reading::cells::{self, Quotes, SEPARATORS, is_line_end};
use crate::commands::copies::reading::columns;
use crate::commands::copies::reading::format::RowFormat;
use crate::commands::copies::reading::lines::BYTE_ORDER_MARK;

/// The header must be among so many lines that are not empty.
const SEARCHED_LINES: usize = 100;
const WORDS_OF_TOTALS: [&str; 5] = ["total", "totals", "subtotal", "grand total", "sum"];
const NOT_UTF_8: &str = "the text is not UTF-8; save the file as UTF-8, which Excel calls \"CSV UTF-8\"";

/// A row at the beginning of a table, as it reads with one of the separators.
pub(super) struct Candidate {
    pub(super) separator: u8,
    pub(super) has_enclosed_cell: bool,
    /// Its position in the text, without the line end.
    pub(super) start: usize,
    pub(super) end: usize,
    cells: ByteRecord,
}

impl Candidate {
    /// `None` if its quotes are wrong.
    fn read(head: &[u8], mut start: usize, separator: u8, quotes: Quotes) -> Option<Candidate> {
        while head[start..].starts_with(BYTE_ORDER_MARK) {
            start += BYTE_ORDER_MARK.len();
        }
        let mut reader = cells::reader_builder(separator, quotes).from_reader(&head[start..]);
        let mut cells = ByteRecord::new();
        reader.read_byte_record(&mut cells).ok()?;

        let text = without_line_ends(&head[start..][..reader.position().byte() as usize]);
        let has_enclosed_cell =
            quotes.enclose() && !cells::quotes_of(text, &cells, quotes)?.enclosed.is_empty();
        Some(Candidate { separator, has_enclosed_cell, start, end: start + text.len(), cells })
    }

    fn names(&self) -> Vec<String> {
        names_of(&self.cells)
    }
}

fn names_of(cells: &ByteRecord) -> Vec<String> {
    cells.iter().map(|cell| columns::trimmed(&String::from_utf8_lossy(cell)).replace("\r\n", "\n")).collect()
}

fn has_columns(cells: &ByteRecord, format: &RowFormat) -> bool {
    format.columns().all(|wanted| cells.iter().any(|cell| is_name(&String::from_utf8_lossy(cell), wanted)))
}

/// In the header of a joined file, the byte-order mark makes the first quotes text.
fn is_name(cell: &str, name: &str) -> bool {
    let after_mark = cell.strip_prefix('\u{feff}').map_or(cell, |cell| cell.trim_matches('"'));
    columns::is_alike(after_mark, name)
}

/// The header in the first bytes of a table.
pub(super) fn find(head: &[u8], format: &RowFormat) -> Option<Candidate> {
    match format.header_line {
        Some(line) => find_at(head, start_of_line(head, line)?, format),
        None => line_starts(head).find_map(|start| find_at(head, start, format)),
    }
}

fn find_at(head: &[u8], start: usize, format: &RowFormat) -> Option<Candidate> {
    let candidates = candidates(head, start, format.quotes.unwrap_or(Quotes::Enclose));
    candidates.filter(|row| has_columns(&row.cells, format)).max_by_key(|row| row.cells.len())
}

/// `None` if that line is empty or missing.
fn start_of_line(head: &[u8], line: u64) -> Option<usize> {
    let line_end = line_end_at(&head[head.iter().position(is_line_end).unwrap_or(head.len())..]);
    let lines = head.split_inclusive(|byte| line_end.as_bytes().last() == Some(byte));
    let start = lines.take(usize::try_from(line - 1).ok()?).map(<[u8]>::len).sum();
    (!is_line_end(head.get(start)?)).then_some(start)
}

/// Whether the line directly above the header is a complete row, as in a sheet that was sorted together with its header.
pub(super) fn has_row_above(head: &[u8], header: &Candidate, line_end: &str) -> bool {
    let start = line_starts(head).take_while(|start| *start < header.start).last();
    let read = |quotes| Candidate::read(head, start?, header.separator, quotes);
    let Some(above) = read(Quotes::Enclose).or_else(|| read(Quotes::Text)) else {
        return false;
    };

    let filled = above.cells.iter().filter(|cell| !cell.is_empty()).count();
    above.end + line_end.len() == header.start
        && above.cells.len() == header.cells.len()
        && filled > (above.cells.len() / 2).max(1)
        && !cells::is_prose(&above.cells)
}

/// Why [`find`] has found nothing.
pub(super) fn not_found(head: &[u8], format: &RowFormat) -> String {
    // The last character may be incomplete.
    if std::str::from_utf8(head).is_err_and(|error| error.error_len().is_some()) {
        return NOT_UTF_8.to_owned();
    }

    let wanted = columns::listed(&format.columns().collect::<Vec<_>>());
    let seen = match guess_names(head) {
        Some(names) => {
            format!(
                "the table seems to have {}",
                columns::listed(&names.iter().map(String::as_str).collect::<Vec<_>>())
            )
        }
        None => "a table needs a header whose names are separated by commas, semicolons or tabs".to_owned(),
    };
    match format.header_line {
        Some(line) => format!("line {line} is no header with {wanted}; {seen}"),
        None => format!("none of the first {SEARCHED_LINES} lines is a header with {wanted}; {seen}"),
    }
}

/// For advice: the first row with several names that is as wide as the next one.
pub(super) fn guess_names(head: &[u8]) -> Option<Vec<String>> {
    let is_header = |row: &Candidate| {
        let next = line_starts(head).find(|start| *start > row.end);
        let next = next.and_then(|start| Candidate::read(head, start, row.separator, Quotes::Enclose));
        row.cells.iter().filter(|cell| !cell.trim_ascii().is_empty()).count() > 1
            && next.is_none_or(|next| next.cells.len() == row.cells.len())
    };
    let header = line_starts(head).find_map(|start| {
        candidates(head, start, Quotes::Enclose).filter(is_header).max_by_key(|row| row.cells.len())
    });
    Some(header?.names().into_iter().filter(|name| !name.is_empty()).collect())
}

fn candidates(head: &[u8], start: usize, quotes: Quotes) -> impl Iterator<Item = Candidate> {
    // Of equally wide ones the last counts, so a single column has commas.
    SEPARATORS.into_iter().rev().filter_map(move |separator| Candidate::read(head, start, separator, quotes))
}

fn line_starts(head: &[u8]) -> impl Iterator<Item = usize> {
    let is_start = |at: &usize| !is_line_end(&head[*at]) && (*at == 0 || is_line_end(&head[at - 1]));
    (0..head.len()).filter(is_start).take(SEARCHED_LINES)
}

/// The line end with which the text begins.
pub(super) fn line_end_at(text: &[u8]) -> &'static str {
    match text {
        // Python on Windows can add a second CR.
        [b'\r', b'\n', ..] | [b'\r', b'\r', b'\n', ..] => "\r\n",
        [b'\r', ..] => "\r",
        _ => "\n",
    }
}

/// The text without the line ends after it.
pub(super) fn without_line_ends(text: &[u8]) -> &[u8] {
    &text[..text.len() - text.iter().rev().take_while(|byte| is_line_end(byte)).count()]
}

/// The columns of a table.
pub(super) struct Header {
    format: RowFormat,
    line: u64,
    separator: u8,
    /// Up to the last column that has one.
    names: Vec<String>,
    /// Each name as the beginning of a JSON member; `None` for a column without a name.
    members: Vec<Option<String>>,
    key_columns: Vec<usize>,
    value_column: Option<usize>,
    /// Each separator has a space after it, which is then no part of a cell.
    has_spaces: bool,
}

impl Header {
    pub(super) fn new(row: &Candidate, line: u64, format: RowFormat) -> Result<Header, String> {
        if row.cells.iter().any(|cell| std::str::from_utf8(cell).is_err()) {
            return Err(NOT_UTF_8.to_owned());
        }
        let names = row.names();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();

        let position = |wanted: &String| columns::position(&names, wanted);
        let key_columns = format.key.columns().iter().map(position).collect::<Result<_, _>>()?;
        let value_column = format.value.as_ref().map(position).transpose()?;
        if value_column.is_none()
            && let Some(name) = repeated_name(&names)
        {
            return Err(format!("two columns have the name {}; rename one", columns::quoted(name)));
        }

        let member = |name: &&str| (!name.is_empty()).then(|| format!("{}:", serde_json::Value::from(*name)));
        let members: Vec<Option<String>> = names.iter().map(member).collect();
        let width_min = members.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        let names = names[..width_min].iter().map(|name| (*name).to_owned()).collect();
        let has_spaces = row.cells.len() > 1 && row.cells.iter().skip(1).all(|cell| cell.starts_with(b" "));
        Ok(Header {
            format,
            line,
            separator: row.separator,
            names,
            members,
            key_columns,
            value_column,
            has_spaces,
        })
    }

    pub(super) fn width(&self) -> usize {
        self.members.len()
    }

    /// Spreadsheets add empty columns at the end, which other programs leave out in some rows.
    pub(super) fn width_min(&self) -> usize {
        self.names.len()
    }

    pub(super) fn has_spaces(&self) -> bool {
        self.has_spaces
    }

    /// Whether a line below the header repeats it. Fails if the line may be another header. Lines with another separator are
    /// recognized only if they have one cell, or follow the header directly.
    pub(super) fn is_repeated(
        &self,
        line: u64,
        text: &[u8],
        cells: &ByteRecord,
        is_first: bool,
    ) -> Result<bool, String> {
        let is_given = self.format.header_line.is_some();
        if !has_columns(cells, &self.format) {
            let is_other =
                !is_given && (is_first || cells.len() == 1) && self.has_other_separator(text, cells);
            if is_other {
                return Err(self.two_headers(line));
            }
            if !is_given && self.has_names_as_key(cells) {
                return Err(format!(
                    "its key cells repeat the names in line {first}, so it may be a header with other columns; if files \
                     were joined, import them one at a time; if line {line} is a row, add --header-line {first}",
                    first = self.line
                ));
            }
            return Ok(false);
        }

        let mut names: Vec<_> = cells.iter().map(String::from_utf8_lossy).collect();
        while names.pop_if(|name| name.trim().is_empty()).is_some() {}
        let is_same = |cell: &str, name: &str| is_name(&cell.replace("\r\n", "\n"), name);
        let has_all = self.names.len() > 1
            && names.len() == self.names.len()
            && self.names.iter().all(|name| names.iter().any(|cell| is_same(cell, name)));
        if !has_all {
            return if is_given { Ok(false) } else { Err(self.two_headers(line)) };
        }

        if names.iter().zip(&self.names).all(|(cell, name)| is_same(cell, name)) {
            return Ok(true);
        }
        Err(format!(
            "it has the columns of line {first} in another order; if files were joined, import them one at a time; if \
             line {first} is a title, add --header-line {line}",
            first = self.line
        ))
    }

    /// The header of a joined file can have another name for the column of the value.
    fn has_names_as_key(&self, cells: &ByteRecord) -> bool {
        self.key_columns.iter().all(|index| {
            cells.get(*index).is_some_and(|cell| is_name(&String::from_utf8_lossy(cell), &self.names[*index]))
        })
    }

    fn has_other_separator(&self, text: &[u8], cells: &ByteRecord) -> bool {
        text.iter().any(|byte| *byte != self.separator && SEPARATORS.contains(byte))
            && find_at(text, 0, &self.format).is_some_and(|row| row.cells.len() >= cells.len())
    }

    fn two_headers(&self, line: u64) -> String {
        format!(
            "both this line and line {first} have {}, so either can be the header; if line {first} is a title, add \
             --header-line {line}; if line {line} is a row, add --header-line {first}; if files were joined, import them \
             one at a time",
            columns::listed(&self.format.columns().collect::<Vec<_>>()),
            first = self.line
        )
    }

    /// Whether the value lacks the text of this row's first cell. pandas and R write row numbers there, without a name.
    pub(super) fn leaves_out_first_cell(&self, cells: &ByteRecord) -> bool {
        self.value_column.is_none() && self.members[0].is_none() && !cells[0].trim_ascii().is_empty()
    }

    /// Whether the key of a row gets white space from the beginning or the end of a cell.
    pub(super) fn has_padded_key(&self, cells: &ByteRecord) -> bool {
        self.key_columns.iter().any(|index| {
            let cell = String::from_utf8_lossy(cells.get(*index).unwrap_or_default());
            let cell = cell.strip_prefix(' ').filter(|_| self.has_spaces && *index > 0).unwrap_or(&cell);
            columns::trimmed(cell) != cell
        })
    }

    /// Such a row is still stored, since `total` can also be a real key.
    pub(super) fn may_be_totals(&self, cells: &ByteRecord) -> bool {
        let cell = cells.get(self.key_columns[0]).unwrap_or_default().trim_ascii();
        let cell = cell.strip_suffix(b":").unwrap_or(cell);
        WORDS_OF_TOTALS.iter().any(|word| cell.eq_ignore_ascii_case(word.as_bytes()))
    }

    /// Whether a row's last cell is a part of its key or value.
    pub(super) fn stores_last_cell(&self) -> bool {
        let last = self.width_min() - 1;
        self.value_column.is_none_or(|column| column == last) || self.key_columns.contains(&last)
    }

    pub(super) fn record(&self, cells: &ByteRecord) -> Result<Record, String> {
        if !(self.width_min()..=self.width()).contains(&cells.len()) {
            let cells = counted(cells.len() as u64, "cell");
            return Err(format!(
                "the row has {cells}, but the header in line {} has {}",
                self.line,
                self.width()
            ));
        }
        let mut cells =
            cells.iter().map(std::str::from_utf8).collect::<Result<Vec<&str>, _>>().map_err(|_| NOT_UTF_8)?;
        if self.has_spaces {
            remove_first_spaces(&mut cells[1..])?;
        }

        let key = self.format.key.key(self.key_columns.iter().map(|index| cells[*index]))?;
        let value = match self.value_column {
            Some(index) => cells[index].as_bytes().to_vec(),
            None => self.object(&cells)?,
        };
        Record::checked(key, value.into())
    }

    fn object(&self, cells: &[&str]) -> Result<Vec<u8>, String> {
        let members_bytes: usize = self.members.iter().flatten().map(|member| member.len() + 3).sum();
        let mut object =
            Vec::with_capacity(1 + members_bytes + cells.iter().map(|cell| cell.len()).sum::<usize>());
        for (index, (member, cell)) in self.members.iter().zip(cells).enumerate() {
            match member {
                Some(member) => {
                    object.push(if object.is_empty() { b'{' } else { b',' });
                    object.extend_from_slice(member.as_bytes());
                    serde_json::to_writer(&mut object, cell).expect("text can be written to memory");
                }
                None if index == 0 || cell.trim().is_empty() => {}
                None => {
                    let column = index + 1;
                    return Err(format!(
                        "column {column} has text, but no name in the header; give it one, or use --value"
                    ));
                }
            }
        }
        object.push(b'}');
        Ok(object)
    }
}

fn remove_first_spaces(cells: &mut [&str]) -> Result<(), String> {
    for cell in cells {
        let Some(rest) = cell.strip_prefix(' ') else { continue };
        if cells::looks_enclosed(rest.as_bytes()) {
            return Err(
                "a cell in quotes has a space before it; remove the spaces after the separators".to_owned()
            );
        }
        *cell = rest;
    }
    Ok(())
}

fn repeated_name<'a>(names: &[&'a str]) -> Option<&'a str> {
    let mut seen = BTreeSet::new();
    names.iter().copied().find(|name| !name.is_empty() && !seen.insert(*name))
}
