//! Reads the versions of one key in a backup, and joins those of several sources into one history.

use std::cmp::Reverse;

use futures::StreamExt;

use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::backup::catalog::{Folder, time_in};
use crate::backup::chain::{Backup, DataFile};
use crate::backup::manifest::{FileEntry, Manifest};
use crate::backup::reader;
use crate::backup::reader::ReadError;
use crate::backup::store::Store;

/// All versions that a key got in a span of time, the newest first. Both bounds are included.
#[derive(Debug)]
pub struct Period {
    pub since: Timestamp,
    pub up_to: Timestamp,
    pub versions: Vec<KeyVersion>,
}

/// A line of a history.
#[derive(Debug, PartialEq, Eq)]
pub enum Entry {
    Version(KeyVersion),
    /// No source has the versions between these two timestamps.
    Gap {
        after: Timestamp,
        before: Timestamp,
    },
}

/// Joins periods that can overlap. They must be added from the newest to the oldest.
#[derive(Debug, Default, Clone, Copy)]
pub struct Timeline {
    /// The entries from this timestamp on were returned.
    since: Option<Timestamp>,
    /// The oldest version among them.
    oldest: Option<Timestamp>,
}

impl Timeline {
    /// Where the history begins; `None` without a period.
    pub fn since(&self) -> Option<Timestamp> {
        self.since
    }

    /// Returns the entries that no earlier period had.
    pub fn add(&mut self, mut period: Period) -> Vec<Entry> {
        let mut entries = Vec::new();
        if let Some(since) = self.since
            && period.up_to.plus(1) < since
        {
            entries.push(Entry::Gap { after: period.up_to, before: since });
        }

        let known_since = self.since.unwrap_or(Timestamp::MAX);
        period.versions.retain(|it| it.version < known_since);
        self.since = Some(known_since.min(period.since));
        if let Some(oldest) = period.versions.last() {
            self.oldest = Some(oldest.version);
        }

        entries.extend(period.versions.into_iter().map(Entry::Version));
        entries
    }

    /// Whether a file can add anything.
    fn needs(&self, file: &FileEntry) -> bool {
        if file.is_full() {
            self.oldest.is_none_or(|oldest| file.to < oldest)
        } else {
            self.since.is_none_or(|since| file.from.plus(1) < since)
        }
    }
}

/// What a backup has of a stored key. `None`: it does not cover the key, or has nothing that `known` lacks.
pub async fn read(
    store: &Store,
    backup: &Backup,
    key: &Key,
    known: Timeline,
) -> Result<Option<Period>, ReadError> {
    let manifest = &backup.manifest;
    if !manifest.range().contains(key) {
        return Ok(None);
    }
    backup.check_key()?;

    // Several files have the key if it has many versions. They have the same span of time.
    let entries = manifest.files_in(&KeyRange::of_key(key));
    let Some(first) = entries.first().filter(|entry| known.needs(entry)) else {
        return Ok(None);
    };

    let mut versions = Vec::new();
    for entry in entries {
        versions.extend(read_file(store, DataFile { backup, entry }, key).await?);
    }
    versions.sort_by_key(|it| Reverse(it.version));

    let has_all_changes = !first.is_full() && !is_cut_after(manifest, key);
    let since = match versions.last() {
        _ if has_all_changes => first.from.plus(1),
        Some(oldest) => oldest.version,
        // The backup shows only that the key was absent at its end.
        None => first.to.plus(1),
    };
    Ok(Some(Period { since, up_to: first.to, versions }))
}

/// Whether older versions of a key may be missing. If a shard loses its history between two versions of a key, the backup
/// continues with a full file after that key.
fn is_cut_after(manifest: &Manifest, key: &Key) -> bool {
    let next_key = KeyRange::of_key(key).end;
    manifest.files.iter().any(|entry| entry.is_full() && Some(&entry.start) == next_key.as_ref())
}

/// The last version of a key up to a moment, with the later backup that has it. A recovery between the moment and that backup
/// can have lost a newer one. `folders` are those of one cluster, oldest first.
pub async fn find(
    store: &Store,
    folders: &[Folder],
    key: &Key,
    at: Timestamp,
) -> Option<(Backup, KeyVersion)> {
    let later = folders.iter().filter(|folder| time_in(&folder.name) >= Some(at.wall_ms()));
    let mut backups = reader::backups(store, later.collect());

    // A backup that cannot be read is skipped, since the next one may have the version too.
    while let Some((_, backup)) = backups.next().await {
        let Ok(backup) = backup else {
            continue;
        };
        let Ok(Some(period)) = read(store, &backup, key, Timeline::default()).await else {
            continue;
        };
        if period.up_to < at || period.versions.is_empty() {
            continue;
        }

        // If all versions are newer, later backups cannot have the wanted one either.
        let version = period.versions.into_iter().find(|it| it.version <= at)?;
        return Some((backup, version));
    }
    None
}

async fn read_file(store: &Store, file: DataFile<'_>, key: &Key) -> Result<Vec<KeyVersion>, ReadError> {
    let mut file = file.open(store).await?;
    let mut versions = Vec::new();

    while let Some(records) = file.next_records().await? {
        let has_passed_key = records.last().is_some_and(|last| last.key > key);
        versions.extend(records.into_iter().filter(|record| record.key == key));
        if has_passed_key {
            break;
        }
    }
    Ok(versions)
}
