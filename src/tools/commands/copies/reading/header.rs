//! Finds the header of a table, and makes records of the rows below it. Pure.
//!
//! The header is the first line that has the named columns. That settles the separator, and skips a title or Excel's `sep=`.

use std::collections::BTreeSet;

use csv::ByteRecord;

use crate::commands::common::records::Record;
use crate::commands::common::render::counted;
use crate::commands::copies::reading::cells::{self, Quotes, SEPARATORS};
use crate::commands::copies::reading::columns;
use crate::commands::copies::reading::format::RowFormat;
use crate::commands::copies::reading::lines::BYTE_ORDER_MARK;

/// The header must be among so many lines that are not empty.
const SEARCHED_LINES: usize = 100;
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
        let mut reader = cells::reader(&head[start..], separator, quotes);
        let mut cells = ByteRecord::new();
        reader.read_byte_record(&mut cells).ok()?;

        let text = without_line_ends(&head[start..][..reader.position().byte() as usize]);
        let has_enclosed_cell =
            quotes == Quotes::Enclose && cells::quotes_of(text, &cells)?.has_enclosed_cell;
        Some(Candidate { separator, has_enclosed_cell, start, end: start + text.len(), cells })
    }

    fn names(&self) -> Vec<String> {
        self.cells
            .iter()
            .map(|cell| columns::trimmed(&String::from_utf8_lossy(cell)).replace("\r\n", "\n"))
            .collect()
    }

    fn has_columns(&self, format: &RowFormat) -> bool {
        let names = self.names();
        format.columns().all(|wanted| names.iter().any(|name| columns::is_alike(name, wanted)))
    }
}

/// The header in the first bytes of a table.
pub(super) fn find(head: &[u8], format: &RowFormat) -> Option<Candidate> {
    line_starts(head).find_map(|start| {
        let candidates = candidates(head, start, format.quotes.unwrap_or(Quotes::Enclose));
        candidates.filter(|row| row.has_columns(format)).max_by_key(|row| row.cells.len())
    })
}

/// Whether the line directly above the header is no title, as in a sheet that was sorted together with its header.
pub(super) fn has_row_above(head: &[u8], header: &Candidate, line_end: &str) -> bool {
    let row_at = |start| Candidate::read(head, start, header.separator, Quotes::Text);
    let above = line_starts(head).take_while(|start| *start < header.start).last().and_then(row_at);
    let Some(above) = above.filter(|above| above.end + line_end.len() == header.start) else {
        return false;
    };

    let cells = Candidate::read(head, above.start, header.separator, Quotes::Enclose).unwrap_or(above).cells;
    let filled = cells.iter().filter(|cell| !cell.is_empty()).count();
    if cells.len() != header.cells.len() || filled <= (cells.len() / 2).max(1) || cells::is_prose(&cells) {
        return false;
    }

    let below = line_starts(head).find(|start| *start > header.end).and_then(row_at);
    below.is_none_or(|below| cells::are_alike(&cells, &below.cells))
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
    format!("none of the first {SEARCHED_LINES} lines is a header with {wanted}; {seen}")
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

pub(super) fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

/// The text without the line ends after it.
pub(super) fn without_line_ends(text: &[u8]) -> &[u8] {
    &text[..text.len() - text.iter().rev().take_while(|byte| is_line_end(byte)).count()]
}

/// The columns of a table.
pub(super) struct Header {
    format: RowFormat,
    /// Each name as the beginning of a JSON member; `None` for a column without a name.
    members: Vec<Option<String>>,
    /// Spreadsheets add empty columns at the end, which other programs leave out in some rows.
    width_min: usize,
    key_columns: Vec<usize>,
    value_column: Option<usize>,
    /// Each separator has a space after it, which is then no part of a cell.
    has_spaces: bool,
}

impl Header {
    pub(super) fn new(row: &Candidate, format: RowFormat) -> Result<Header, String> {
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
        let has_spaces = row.cells.iter().skip(1).all(|cell| cell.starts_with(b" "));
        Ok(Header { format, members, width_min, key_columns, value_column, has_spaces })
    }

    pub(super) fn width(&self) -> usize {
        self.members.len()
    }

    /// Whether a row's last cell is a part of its key or value.
    pub(super) fn stores_last_cell(&self) -> bool {
        let last = self.width_min - 1;
        self.value_column.is_none_or(|column| column == last) || self.key_columns.contains(&last)
    }

    pub(super) fn record(&self, cells: &ByteRecord) -> Result<Record, String> {
        if !(self.width_min..=self.width()).contains(&cells.len()) {
            let cells = counted(cells.len() as u64, "cell");
            return Err(format!("the row has {cells}, but the header has {}", self.width()));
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
                None if cell.trim().is_empty() => {}
                None => return Err(format!("column {} has text, but no name in the header", index + 1)),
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
