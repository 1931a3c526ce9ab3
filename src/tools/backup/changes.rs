//! Reads the newest change of each key in many files with changes, in key order and with limited memory.
//!
//! The files overlap. So the keys are read in *spans*: each has the lowest remaining keys, as many as fit into memory. A file
//! that reaches into several spans is read once for each.

use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;

use futures::future::try_join_all;

use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::backup::chain::{DataFile, read_together};
use crate::backup::contents::OpenFile;
use crate::backup::reader::ReadError;
use crate::backup::store::Store;

/// Memory for the changes of one span. Small in unit tests, so that they have many spans.
const SPAN_BYTES_MAX: usize = if cfg!(test) { 4 * 1024 } else { 48 * 1024 * 1024 };
/// Memory for a change besides its key and value.
const CHANGE_BYTES: usize = 256;

/// The changes in a range up to a moment.
pub(super) struct Changes<'a> {
    store: &'a Store,
    range: KeyRange,
    at: Timestamp,
    /// The files that may have keys after the current span.
    unread: Vec<UnreadFile<'a>>,
    /// The changes of the current span that were not taken yet.
    span: Peekable<btree_map::IntoValues<Key, KeyVersion>>,
}

/// A file, and the keys in it that later spans may need.
struct UnreadFile<'a> {
    file: DataFile<'a>,
    keys: KeyRange,
}

/// The newest changes of all keys before `end`, among the files that were read.
struct Span {
    changes: BTreeMap<Key, KeyVersion>,
    /// The memory of the changes.
    bytes: usize,
    /// Falls when the changes exceed their memory.
    end: Option<Key>,
}

impl<'a> Changes<'a> {
    pub(super) fn new(
        store: &'a Store,
        files: &[DataFile<'a>],
        range: KeyRange,
        at: Timestamp,
    ) -> Changes<'a> {
        let unread_file =
            |&file: &DataFile<'a>| UnreadFile { file, keys: file.entry.range().intersect(&range) };
        let unread = files.iter().map(unread_file).collect();
        Changes { store, range, at, unread, span: BTreeMap::new().into_values().peekable() }
    }

    /// The next change, if its key is wanted.
    pub(super) async fn next_if(
        &mut self,
        is_wanted: impl FnOnce(&Key) -> bool,
    ) -> Result<Option<KeyVersion>, ReadError> {
        while self.span.peek().is_none() && !self.unread.is_empty() {
            let span = self.read_span().await?;
            self.keep_unread_from(span.end.as_ref());
            self.span = span.changes.into_values().peekable();
        }
        Ok(self.span.next_if(|change| is_wanted(&change.key)))
    }

    /// Reads the files that reach into the next span, a few at a time.
    async fn read_span(&mut self) -> Result<Span, ReadError> {
        let store = self.store;
        let mut span = Span { changes: BTreeMap::new(), bytes: 0, end: self.range.end.clone() };

        // In this order, the end of the span falls early, and most files begin behind it.
        self.unread.sort_by(|one, other| one.keys.start.cmp(&other.keys.start));

        let mut first = 0;
        loop {
            let needed = self.unread[first..].iter().take_while(|unread| span.reaches(&unread.keys.start));
            let count = read_together(needed.map(|unread| unread.file));
            if count == 0 {
                return Ok(span);
            }

            let group = &mut self.unread[first..first + count];
            let opened = try_join_all(group.iter().map(|unread| unread.file.open(store))).await?;
            for (unread, file) in group.iter_mut().zip(opened) {
                unread.read_into(&mut span, file, self.at).await?;
            }
            first += count;
        }
    }

    /// Forgets the keys before the end of a span, and the files that have no others.
    fn keep_unread_from(&mut self, span_end: Option<&Key>) {
        let Some(span_end) = span_end else {
            self.unread.clear();
            return;
        };

        for unread in &mut self.unread {
            if unread.keys.start < *span_end {
                unread.keys.start = span_end.clone();
            }
        }
        self.unread.retain(|unread| !unread.keys.is_empty());
    }
}

impl UnreadFile<'_> {
    /// Adds the changes up to `at` to the span. Also narrows `keys` to those that the file really has, so that fewer spans
    /// read it again.
    async fn read_into(
        &mut self,
        span: &mut Span,
        mut file: OpenFile<'_>,
        at: Timestamp,
    ) -> Result<(), ReadError> {
        let wanted = self.keys.clone();
        let mut last_key: Option<Key> = None;

        while let Some(changes) = file.next_records().await? {
            for change in changes {
                if change.version > at || !wanted.contains(&change.key) {
                    continue;
                }
                if last_key.is_none() {
                    self.keys.start = change.key.clone();
                }
                if !span.reaches(&change.key) {
                    return Ok(());
                }

                last_key = Some(change.key.clone());
                span.add(change);
            }
        }

        self.keys.end = match last_key {
            Some(last_key) => KeyRange::of_key(&last_key).end,
            // No key is left.
            None => Some(wanted.start),
        };
        Ok(())
    }
}

impl Span {
    fn reaches(&self, key: &Key) -> bool {
        self.end.as_ref().is_none_or(|end| key < end)
    }

    /// Keeps a change, unless the span has a newer one of its key.
    fn add(&mut self, change: KeyVersion) {
        if self.changes.get(&change.key).is_some_and(|known| known.version >= change.version) {
            return;
        }

        self.bytes += memory_of(&change);
        if let Some(older) = self.changes.insert(change.key.clone(), change) {
            self.bytes -= memory_of(&older);
        }

        // Leave the highest keys to the next span.
        while self.bytes > SPAN_BYTES_MAX && self.changes.len() > 1 {
            let (key, dropped) = self.changes.pop_last().expect("there are several changes");
            self.bytes -= memory_of(&dropped);
            self.end = Some(key);
        }
    }
}

fn memory_of(change: &KeyVersion) -> usize {
    change.bytes() + CHANGE_BYTES
}
