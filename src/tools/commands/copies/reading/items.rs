//! Reads the numbered records of an import, one at a time. In an array, or with objects over several lines, each object counts as a line.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::io::Read;
use std::path::Path;

use tokio::sync::mpsc;

use quorate_api::standby_record::etcd_keyspace_of;
use quorate_base::types::keyspace::{Keyspace, KeyspaceName};

use crate::commands::common::records::{Dialect, Line, Record};
use crate::commands::common::{input, records};
use crate::commands::copies::keyspace_map::KeyspaceMap;
use crate::commands::copies::reading::advice::Advisor;
use crate::commands::copies::reading::contents::Contents;
use crate::commands::copies::reading::format::Format;
use crate::commands::copies::reading::lines::Lines;
use crate::commands::copies::reading::objects::{self, Objects, Shape};
use crate::commands::copies::reading::summary::TableSummary;
use crate::commands::copies::reading::table::{Row, Table};

const BAD_LINES_SHOWN_MAX: usize = 10;
/// The values of rows repeat the names of the columns, so the rows of one read can need much memory.
const GROUP_BYTES_MAX: usize = 1024 * 1024;
/// How much of input that is no JSON is read to recognize it.
const SAMPLE_LINES_MAX: usize = 20;
const SAMPLE_BYTES_MAX: usize = 64 * 1024;

/// A line that is not blank.
#[derive(Debug)]
pub struct Item<T> {
    /// Line number, from 1.
    pub line: u64,
    /// Length, including the line end.
    pub bytes: u64,
    /// That of all records up to this line.
    pub checksum: u64,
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
    pub contents: Contents,
}

/// How the input is read.
#[derive(Debug, Clone)]
pub struct Reading {
    pub from_line: u64,
    /// That of a line before `from_line`, as the interrupted import has read it.
    pub checksum: Option<u64>,
    pub format: Format,
    pub advisor: Advisor,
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
        let may_be_endless = items.parts.is_cut() && !found.bad.is_empty();
        if items.is_other_format || may_be_endless || found.bad.len() == BAD_LINES_SHOWN_MAX {
            break;
        }
    }
    Ok(Found { contents: items.contents, ..found })
}

/// Sends the lines of a source until its end, an invalid line, or a closed channel. Needs a thread of its
/// own. At the end of a table, it returns its summary.
///
/// The lines of one read are sent together, since waking a thread costs more than parsing a line. No line waits for the
/// next read, which can block or fail.
pub fn read_items(
    source: impl Read + Send + 'static,
    reading: Reading,
    sender: &mpsc::Sender<Vec<Item<Result<Line, String>>>>,
) -> io::Result<Option<TableSummary>> {
    let mut items = Items::new(source, reading)?;
    let mut group = Vec::new();
    let mut group_bytes = 0;
    let result = loop {
        let item = match items.next() {
            Ok(Some(item)) => item,
            ended => break ended.map(|_| items.parts.summary()),
        };

        let is_bad = item.content.is_err();
        // Before `from_line`, the next line may be skipped.
        let has_next = item.line >= items.reading.from_line && items.parts.has_buffered_record();
        if let Ok(Line::Record(record)) = &item.content {
            group_bytes += record.key.len() + record.value.len();
        }
        group.push(item);
        if has_next && !is_bad && group_bytes < GROUP_BYTES_MAX {
            continue;
        }

        group_bytes = 0;
        if sender.blocking_send(std::mem::take(&mut group)).is_err() || is_bad {
            return Ok(None);
        }
    };

    // A second header, or a second meaning of quotes, puts the rows before it in doubt.
    let is_in_doubt = result.is_err() && matches!(items.parts, Parts::Table(_));
    if !group.is_empty() && !is_in_doubt {
        // Without a receiver, the import has ended.
        let _ = sender.blocking_send(group);
    }
    result
}

/// Divides a source into its records.
enum Parts {
    Lines(Lines<Box<dyn Read + Send>>),
    Objects(Objects<Box<dyn Read + Send>>),
    Table(Box<Table>),
}

enum Part<'a> {
    Json(&'a [u8]),
    Row(Result<Record, String>),
}

impl Parts {
    fn of(source: impl Read + Send + 'static, format: &Format) -> io::Result<Parts> {
        let (source, shape) = objects::inspect(input::text(source)?)?;
        Ok(match (shape, format) {
            (Shape::Objects, _) => Parts::Objects(Objects::new(source)),
            (Shape::Other, Format::Rows(format)) => {
                Parts::Table(Box::new(Table::open(source, format.clone())?))
            }
            (Shape::Lines, _) | (Shape::Other, Format::Records(_)) => Parts::Lines(Lines::new(source)),
        })
    }

    fn next(&mut self) -> io::Result<Option<Item<Part<'_>>>> {
        let json = match self {
            Parts::Lines(lines) => lines.next()?,
            Parts::Objects(objects) => objects.next()?,
            Parts::Table(table) => {
                let item = |Row { line, bytes, record }| Item {
                    line,
                    bytes,
                    checksum: 0,
                    content: Part::Row(record),
                };
                return Ok(table.next()?.map(item));
            }
        };
        Ok(json.map(|(line, bytes, text)| Item { line, bytes, checksum: 0, content: Part::Json(text) }))
    }

    fn has_buffered_record(&self) -> bool {
        match self {
            Parts::Lines(lines) => lines.has_buffered_object(),
            Parts::Objects(objects) => objects.has_buffered_object(),
            Parts::Table(table) => table.has_buffered_row(),
        }
    }

    /// Whether the last line is too long, and its rest is not read yet.
    fn is_cut(&self) -> bool {
        matches!(self, Parts::Lines(lines) if lines.is_cut)
    }

    fn summary(&self) -> Option<TableSummary> {
        match self {
            Parts::Table(table) => Some(table.summary()),
            Parts::Lines(_) | Parts::Objects(_) => None,
        }
    }
}

fn parse(text: &[u8], format: &Format) -> Result<Line, String> {
    match format {
        Format::Records(dialect) => records::parse_as(text, *dialect),
        Format::Rows(format) => format.record_of_object(text).map(Line::Record),
    }
}

struct Items {
    parts: Parts,
    reading: Reading,
    is_first: bool,
    /// The last line shows that the whole file has another format.
    is_other_format: bool,
    /// That of the first record from Consul.
    namespace: Option<String>,
    contents: Contents,
}

impl Items {
    fn new(source: impl Read + Send + 'static, reading: Reading) -> io::Result<Items> {
        let parts = Parts::of(source, &reading.format)?;
        Ok(Items {
            parts,
            reading,
            is_first: true,
            is_other_format: false,
            namespace: None,
            contents: Contents::default(),
        })
    }

    /// The next line that is not blank, parsed or with the reason why it is invalid.
    fn next(&mut self) -> io::Result<Option<Item<Result<Line, String>>>> {
        while let Some(Item { line, bytes, content, .. }) = self.parts.next()? {
            let (mut content, text) = match content {
                Part::Json([]) => continue,
                Part::Json(text) => (parse(text, &self.reading.format), text),
                Part::Row(record) => (record.map(Line::Record), &[][..]),
            };
            if matches!(self.reading.format, Format::Records(Dialect::Consul)) && content.is_ok() {
                content = check_namespace(&mut self.namespace, text).and(content);
            }
            if line >= self.reading.from_line {
                check_skipped(&self.reading)?;
            }
            if let Ok(Line::Record(record)) = &content {
                self.contents.add(line, record);
                self.reading.checksum.take_if(|expected| *expected == self.contents.checksum);
            }
            if line < self.reading.from_line && !is_of_etcd(&content) {
                continue;
            }

            if let Err(reason) = content {
                let text = text.to_vec();
                content = Err(self.explain(reason, text));
            }
            self.is_first = false;
            return Ok(Some(Item { line, bytes, checksum: self.contents.checksum, content }));
        }
        check_skipped(&self.reading).map(|()| None)
    }

    fn explain(&mut self, reason: String, text: Vec<u8>) -> String {
        let advice = match self.reading.format {
            Format::Records(Dialect::Quorate) if reason == records::OF_CONSUL => Some(reason.clone()),
            Format::Records(Dialect::Quorate) if text.starts_with(b"{") => {
                self.reading.advisor.for_object(&text)
            }
            Format::Records(Dialect::Quorate) if self.is_first => self.advise_on_text(text),
            Format::Records(_) | Format::Rows(_) => None,
        };
        self.is_other_format |= advice.is_some();
        match advice {
            Some(advice) => advice,
            None if matches!(self.parts, Parts::Objects(_)) => {
                format!("{reason} (in this input, each record counts as a line)")
            }
            None => reason,
        }
    }

    /// Reads further lines, so the input ends here.
    fn advise_on_text(&mut self, first: Vec<u8>) -> Option<String> {
        self.is_other_format = true;
        let mut lines = vec![first];
        while lines.len() < SAMPLE_LINES_MAX
            && lines.iter().map(Vec::len).sum::<usize>() < SAMPLE_BYTES_MAX
            && let Ok(Some(Item { content: Part::Json(text), .. })) = self.parts.next()
        {
            lines.push(text.to_vec());
        }
        self.reading.advisor.for_text(&lines)
    }
}

/// Fails unless the skipped lines have had the expected checksum. A continuation would mix two inputs.
fn check_skipped(reading: &Reading) -> io::Result<()> {
    if reading.checksum.is_none() {
        return Ok(());
    }
    let reason = format!(
        "the input before line {} has changed since the interrupted import; to import all of it, leave out --checksum and \
         --from-line",
        reading.from_line
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, reason))
}

/// Keys of several namespaces would overwrite each other.
fn check_namespace(first: &mut Option<String>, text: &[u8]) -> Result<(), String> {
    let namespace = records::consul_namespace(text);
    let first = first.get_or_insert_with(|| namespace.clone());
    if *first == namespace {
        return Ok(());
    }
    Err(format!("the export has the namespaces {first:?} and {namespace:?}; export and import one at a time"))
}

/// An interrupted import repeats these records: all of a keyspace are needed for its revisions.
fn is_of_etcd(content: &Result<Line, String>) -> bool {
    matches!(content, Ok(Line::Record(record)) if etcd_keyspace_of(&record.key).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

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
            Reading {
                from_line: 1,
                checksum: None,
                format: Format::Records(Dialect::Quorate),
                advisor: Advisor::default(),
            },
            &sender,
        )
        .unwrap_err();
        let sizes: Vec<usize> =
            std::iter::from_fn(|| groups.try_recv().ok()).map(|group| group.len()).collect();
        assert_eq!((error.kind(), sizes.iter().sum::<usize>()), (io::ErrorKind::BrokenPipe, 1_000));
        assert!(sizes.len() <= 3, "{sizes:?}");
    }
}
