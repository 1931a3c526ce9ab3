//! Reads the newest change of each key in many files with changes, in key order and with limited memory.
//!
//! The files overlap. So the keys are read in *spans*: each has the lowest remaining keys, as many as fit into memory. A file
//! that reaches into several spans is read once for each.

use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;

use futures::future::try_join_all;

use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::backup::chain::{FileOf, read_together};
use crate::backup::file::FileReader;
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
    unread: Vec<Unread<'a>>,
    span: Peekable<btree_map::IntoValues<Key, KeyVersion>>,
}

/// A file, and the keys in it that later spans may need.
struct Unread<'a> {
    file: FileOf<'a>,
    keys: KeyRange,
}

impl<'a> Changes<'a> {
    pub(super) fn new(store: &'a Store, files: &[FileOf<'a>], range: KeyRange, at: Timestamp) -> Changes<'a> {
        let unread = files.iter().map(|&file| Unread { file, keys: file.1.range().intersect(&range) });
        let unread = unread.collect();
        Changes { store, range, at, unread, span: BTreeMap::new().into_values().peekable() }
    }

    /// The next change, if its key is wanted.
    pub(super) async fn next_if(
        &mut self,
        is_wanted: impl FnOnce(&Key) -> bool,
    ) -> Result<Option<KeyVersion>, ReadError> {
        while self.span.peek().is_none() && !self.unread.is_empty() {
            self.read_span().await?;
        }
        Ok(self.span.next_if(|change| is_wanted(&change.key)))
    }

    async fn read_span(&mut self) -> Result<(), ReadError> {
        let mut span = Span { changes: BTreeMap::new(), bytes: 0, end: self.range.end.clone() };
        // In this order, the end of the span falls early, and most files begin behind it.
        self.unread.sort_by(|one, other| one.keys.start.cmp(&other.keys.start));
        let mut rest = &mut self.unread[..];
        loop {
            let needed = rest.iter().take_while(|unread| span.reaches(&unread.keys.start));
            let count = read_together(needed.map(|unread| unread.file));
            if count == 0 {
                break;
            }
            let files;
            (files, rest) = rest.split_at_mut(count);
            let opening =
                files.iter().map(|Unread { file: (backup, file), .. }| backup.file(self.store, file));
            for (reader, unread) in try_join_all(opening).await?.into_iter().zip(files) {
                unread.read(reader, self.at, &mut span).await?;
            }
        }
        self.unread.retain_mut(|unread| {
            span.end.as_ref().is_some_and(|end| {
                unread.keys.start = end.max(&unread.keys.start).clone();
                !unread.keys.is_empty()
            })
        });
        self.span = span.changes.into_values().peekable();
        Ok(())
    }
}

impl Unread<'_> {
    /// Adds the changes of the file to the span, and narrows its keys to those that it really has.
    async fn read(
        &mut self,
        mut reader: FileReader,
        at: Timestamp,
        span: &mut Span,
    ) -> Result<(), ReadError> {
        let ((backup, file), wanted) = (self.file, self.keys.clone());
        let mut last: Option<Key> = None;
        while let Some(batch) = backup.next_batch(file, &mut reader).await? {
            for change in
                batch.into_iter().filter(|change| change.version <= at && wanted.contains(&change.key))
            {
                if last.replace(change.key.clone()).is_none() {
                    self.keys.start = change.key.clone();
                }
                if !span.reaches(&change.key) {
                    return Ok(());
                }
                span.add(change);
            }
        }
        self.keys.end = last.map_or(Some(wanted.start), |last| KeyRange::of_key(&last).end);
        Ok(())
    }
}

/// The newest changes of all keys before `end` in the files that were read.
struct Span {
    changes: BTreeMap<Key, KeyVersion>,
    bytes: usize,
    end: Option<Key>,
}

impl Span {
    fn reaches(&self, key: &Key) -> bool {
        self.end.as_ref().is_none_or(|end| key < end)
    }

    fn add(&mut self, change: KeyVersion) {
        if self.changes.get(&change.key).is_some_and(|known| known.version >= change.version) {
            return;
        }
        let bytes = |change: &KeyVersion| change.bytes() + CHANGE_BYTES;
        self.bytes += bytes(&change);
        self.bytes -= self.changes.insert(change.key.clone(), change).as_ref().map_or(0, bytes);
        while self.bytes > SPAN_BYTES_MAX && self.changes.len() > 1 {
            let (key, dropped) = self.changes.pop_last().expect("there are several changes");
            self.bytes -= bytes(&dropped);
            self.end = Some(key);
        }
    }
}
