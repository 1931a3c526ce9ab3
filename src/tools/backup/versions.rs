//! Reads the versions of one key in a backup, and joins those of several sources into one history.

use std::cmp::Reverse;

use futures::StreamExt;

use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::backup::catalog::{Folder, time_in};
use crate::backup::chain::Backup;
use crate::backup::manifest::FileEntry;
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
        let gap = self.since.filter(|since| period.up_to.plus(1) < *since);
        let gap = gap.map(|before| Entry::Gap { after: period.up_to, before });
        let since = self.since.unwrap_or(Timestamp::MAX);
        period.versions.retain(|it| it.version < since);
        self.since = Some(since.min(period.since));
        self.oldest = period.versions.last().map(|it| it.version).or(self.oldest);
        gap.into_iter().chain(period.versions.into_iter().map(Entry::Version)).collect()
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
    let (manifest, range) = (&backup.manifest, KeyRange::of_key(key));
    if !manifest.range().contains(key) {
        return Ok(None);
    }
    backup.check_key()?;
    // Several files have the key if it has many versions. They have the same span of time.
    let files = manifest.files_in(&range);
    let Some(first) = files.first().filter(|file| known.needs(file)) else {
        return Ok(None);
    };
    let mut versions = Vec::new();
    for file in files {
        versions.extend(read_file(store, backup, file, key).await?);
    }
    versions.sort_by_key(|it| Reverse(it.version));
    // If a shard loses its history between two versions of a key, the backup continues with a full file after that key.
    let is_cut = manifest.files.iter().any(|file| file.is_full() && Some(&file.start) == range.end.as_ref());
    let since = if first.is_full() || is_cut {
        versions.last().map_or(first.to.plus(1), |oldest| oldest.version)
    } else {
        first.from.plus(1)
    };
    Ok(Some(Period { since, up_to: first.to, versions }))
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
    while let Some((_, backup)) = backups.next().await {
        if let Ok(backup) = backup
            && let Ok(Some(period)) = read(store, &backup, key, Timeline::default()).await
            && period.up_to >= at
            && !period.versions.is_empty()
        {
            // If all are newer, later backups cannot have the wanted one either.
            return period.versions.into_iter().find(|it| it.version <= at).map(|version| (backup, version));
        }
    }
    None
}

async fn read_file(
    store: &Store,
    backup: &Backup,
    file: &FileEntry,
    key: &Key,
) -> Result<Vec<KeyVersion>, ReadError> {
    let (mut reader, mut versions) = (backup.file(store, file).await?, Vec::new());
    while let Some(batch) = backup.next_batch(file, &mut reader).await? {
        let is_passed = batch.last().is_some_and(|last| last.key > key);
        versions.extend(batch.into_iter().filter(|record| record.key == key));
        if is_passed {
            break;
        }
    }
    Ok(versions)
}
