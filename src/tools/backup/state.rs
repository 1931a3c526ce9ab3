//! Reads the keys of a chain of backups at one moment, in key order.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound;
use std::vec;

use futures::stream;
use futures::stream::{StreamExt, TryStreamExt};

use crate::backup::chain::{Chain, FileOf, Part, Section};
use crate::backup::file::FileReader;
use crate::backup::reader::ReadError;
use crate::backup::store::Store;
use crate::types::request::KeyVersion;
use crate::types::{Key, KeyRange};

/// Files with changes that are read at the same time.
const FILES_AT_ONCE: usize = 8;

/// The newest change of each key in a section, up to the moment of the chain.
pub type Changes = BTreeMap<Key, KeyVersion>;

/// Reads all files with changes of a section.
pub async fn changes(store: &Store, chain: &Chain, section: &Section<'_>) -> Result<Changes, ReadError> {
    let (Some(first), Some(last)) = (section.parts.first(), section.parts.last()) else {
        return Ok(Changes::new());
    };
    let range = KeyRange { start: first.range.start.clone(), end: last.range.end.clone() };
    let files = section.changes.values().map(|file| changes_in(store, chain, file, &range));
    let files = stream::iter(files).buffer_unordered(FILES_AT_ONCE);
    files
        .try_fold(Changes::new(), async |mut all, file| {
            file.into_values().for_each(|change| keep_newest(&mut all, change));
            Ok(all)
        })
        .await
}

async fn changes_in(
    store: &Store,
    chain: &Chain,
    (backup, file): &FileOf<'_>,
    range: &KeyRange,
) -> Result<Changes, ReadError> {
    let mut reader = backup.file(store, file).await?;
    let mut newest = Changes::new();
    while let Some(batch) = reader.batch().map_err(|reason| backup.damaged(file, reason))? {
        let wanted = |change: &KeyVersion| change.version <= chain.at && range.contains(&change.key);
        batch.into_iter().filter(wanted).for_each(|change| keep_newest(&mut newest, change));
    }
    Ok(newest)
}

fn keep_newest(changes: &mut Changes, change: KeyVersion) {
    if changes.get(&change.key).is_none_or(|known| known.version < change.version) {
        changes.insert(change.key.clone(), change);
    }
}

/// Reads the keys of one part.
pub struct PartReader<'a> {
    part: &'a Part<'a>,
    full: FileReader,
    changes: Peekable<vec::IntoIter<&'a KeyVersion>>,
}

impl<'a> PartReader<'a> {
    /// Opens the full file. `changes` are the changes in the section.
    pub async fn open(
        store: &Store,
        part: &'a Part<'a>,
        changes: &'a Changes,
    ) -> Result<PartReader<'a>, ReadError> {
        let (backup, file) = part.full;
        let KeyRange { start, end } = &part.range;
        let end = end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let changes = changes.range::<Key, _>((Bound::Included(start), end)).map(|(_, change)| change);
        // The full file has the earlier ones.
        let changes: Vec<&KeyVersion> = changes.filter(|change| change.version > file.to).collect();
        let full = backup.file(store, file).await?;
        Ok(PartReader { part, full, changes: changes.into_iter().peekable() })
    }

    /// The next keys; `None` at the end.
    pub fn batch(&mut self) -> Result<Option<Vec<KeyVersion>>, ReadError> {
        let (backup, file) = self.part.full;
        let mut found = Vec::new();
        let Some(batch) = self.full.batch().map_err(|reason| backup.damaged(file, reason))? else {
            let is_end = self.changes.peek().is_none();
            found.extend(self.changes.by_ref().cloned().filter_map(existing));
            return Ok((!is_end).then_some(found));
        };
        for record in batch.into_iter().filter(|record| self.part.range.contains(&record.key)) {
            while let Some(change) = self.changes.next_if(|change| change.key < record.key) {
                found.extend(existing(change.clone()));
            }
            let change = self.changes.next_if(|change| change.key == record.key);
            found.extend(existing(change.cloned().unwrap_or(record)));
        }
        Ok(Some(found))
    }
}

/// The version, unless it is a deletion.
fn existing(version: KeyVersion) -> Option<KeyVersion> {
    version.value.is_some().then_some(version)
}
