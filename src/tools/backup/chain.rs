//! A full backup with the incremental ones that continue it, and the files that have the state at one moment. Pure.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::types::overview::Arrangement;
use quorate_base::types::{ClusterId, Key, KeyRange, Timestamp};

use crate::backup::catalog::{Folder, are_separate};
use crate::backup::definitions;
use crate::backup::keys::BackupKey;
use crate::backup::manifest::{FileEntry, Manifest};

/// Most files that are read at the same time.
const TOGETHER_FILES_MAX: usize = 8;
/// Their size, unless it is a single file.
const TOGETHER_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// A backup and its content.
#[derive(Debug, Clone)]
pub struct Backup {
    /// Its files.
    pub folder: Folder,
    /// What they contain. Only the clear part if the backup [lacks its key](Backup::lacking_key).
    pub manifest: Manifest,
    /// The key that decrypts them.
    pub key: Option<BackupKey>,
}

impl Backup {
    /// The id of the key, if the backup is encrypted with one that the reader does not have.
    pub fn lacking_key(&self) -> Option<&str> {
        self.manifest.key.as_deref().filter(|_| self.key.is_none())
    }
}

/// Backups that have the state at a moment together.
#[derive(Debug, Clone)]
pub struct Chain {
    /// The full backup first. At least one. Each has the changes since the one before it, or since an earlier time.
    pub backups: Vec<Backup>,
    /// The moment whose state is read. Not later than the last backup.
    pub at: Timestamp,
}

/// A data file of a backup. A *full* file has all keys of its range at one timestamp. Any other has the changes in a span of
/// time.
#[derive(Debug, Clone, Copy)]
pub struct DataFile<'a> {
    pub backup: &'a Backup,
    /// What the manifest says about the file.
    pub entry: &'a FileEntry,
}

/// A range of keys, with the full file that has them all.
#[derive(Debug, Clone)]
pub struct Part<'a> {
    pub range: KeyRange,
    /// The newest full file.
    pub full: DataFile<'a>,
}

/// The files that have the keys of a range.
#[derive(Debug, Clone)]
pub struct Files<'a> {
    /// The parts in the order of their keys.
    pub parts: Vec<Part<'a>>,
    /// The changes that were made to them since their full files.
    pub changes: Vec<DataFile<'a>>,
}

impl<'a> Files<'a> {
    /// Size of the full files. One with several parts is read, and counted, for each.
    pub fn full_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.full.entry.bytes).sum()
    }

    /// Every file once.
    pub fn all(&self) -> Vec<DataFile<'a>> {
        let full_files = self.parts.iter().map(|part| part.full);

        let mut by_name = BTreeMap::new();
        for file in full_files.chain(self.changes.iter().copied()) {
            by_name.insert((&file.backup.folder.name, &file.entry.name), file);
        }
        by_name.into_values().collect()
    }
}

/// How many of these files may be read at the same time, from the first one on.
pub fn read_together<'a>(files: impl Iterator<Item = DataFile<'a>>) -> usize {
    let mut count = 0;
    let mut bytes = 0_u64;
    for file in files.take(TOGETHER_FILES_MAX) {
        bytes = bytes.saturating_add(file.entry.bytes);
        if count > 0 && bytes > TOGETHER_BYTES_MAX {
            break;
        }
        count += 1;
    }
    count
}

impl Chain {
    /// Whether these are backups of that cluster.
    pub fn is_of(&self, cluster: ClusterId) -> bool {
        self.last().manifest.cluster == cluster.to_string()
    }

    /// The timestamp after which the first backup has only changes; `None` if the chain is complete.
    pub fn changes_since(&self) -> Option<Timestamp> {
        self.backups[0].manifest.changes_since()
    }

    /// Puts an earlier backup first if the chain can continue it. They must be added from the newest to the oldest, until the
    /// chain is complete. Returns false if no earlier one can complete it, and true also for a backup that was skipped.
    pub fn add(&mut self, mut earlier: Backup) -> bool {
        let last = &self.last().manifest;
        let manifest = &earlier.manifest;
        let at = manifest.timestamp;

        // Skip a backup that cannot belong to the chain.
        let is_of_same_data = manifest.range() == last.range() && !last.is_recovered_since(manifest);
        if !manifest.is_complete() || !is_of_same_data || at > self.at || at == last.timestamp {
            return true;
        }

        // A copy of the cluster can have made it at the same time as one of the chain.
        if are_separate(self.backups[0].manifest.timeline.as_ref(), manifest.timeline.as_ref()) {
            return true;
        }

        // If the oldest backup of the chain continues one that is missing, drop it: the next one may also have its changes.
        while self.backups.len() > 1 && self.changes_since() > Some(at) {
            self.backups.remove(0);
        }
        if self.changes_since() > Some(at) {
            return false;
        }

        // A chain can have hundreds of these tables, and only the newest one is used.
        earlier.manifest.users = None;
        self.backups.insert(0, earlier);
        true
    }

    pub fn last(&self) -> &Backup {
        self.backups.last().expect("a chain has at least one backup")
    }

    /// The moment up to which it has the writes. Earlier than [`Chain::at`] if all keys are older, as in a stopped standby.
    pub fn written_up_to(&self) -> Timestamp {
        let manifest = &self.last().manifest;
        let mut older = manifest.outside.iter().filter(|part| part.may_miss_writes);
        let of_all_keys = older.find(|part| part.start == manifest.start && part.end == manifest.end);
        of_all_keys.map_or(self.at, |part| part.to.min(self.at))
    }

    /// The calls that create the keyspaces, rules and settings of the moment. Between two backups, these are the ones of
    /// the second, and the keyspaces that were deleted meanwhile. The error is a message for the user.
    pub fn definitions(&self) -> Result<Vec<Arrangement>, String> {
        let mut found = definitions::decode(&self.last().manifest.definitions)?;
        if let [.., before, last] = &self.backups[..]
            && self.at < last.manifest.timestamp
        {
            let known = definitions::keyspaces(&found);
            let mut earlier = definitions::decode(&before.manifest.definitions)?;
            earlier.retain(|definition| match definition {
                Arrangement::CreateKeyspace(keyspace) => {
                    known.iter().all(|known| known.keyspace.name != keyspace.name)
                }
                _ => false,
            });
            found.splice(0..0, earlier);
        }
        Ok(found)
    }

    /// The files with the keys of a range. Ranges without a full file are left out.
    pub fn files(&self, range: &KeyRange) -> Files<'_> {
        let mut parts = Vec::new();
        // A file with changes can reach into several parts. It is listed once, in the order of the backups.
        let mut changes = BTreeMap::new();

        for range in self.part_ranges(range) {
            let Some((full_number, full)) = self.newest_full_file(&range) else {
                continue;
            };

            for (number, backup) in self.backups.iter().enumerate().skip(full_number + 1) {
                for entry in backup.manifest.files_in(&range).iter().filter(|entry| !entry.is_full()) {
                    changes.insert((number, &entry.name), DataFile { backup, entry });
                }
            }
            parts.push(Part { range, full });
        }
        Files { parts, changes: changes.into_values().collect() }
    }

    /// Divides a range where a full file begins or ends.
    fn part_ranges(&self, range: &KeyRange) -> Vec<KeyRange> {
        let entries = self.backups.iter().flat_map(|backup| backup.manifest.files_in(range));
        let mut borders: BTreeSet<&Key> = BTreeSet::new();
        for entry in entries.filter(|entry| entry.is_full()) {
            borders.insert(&entry.start);
            borders.extend(&entry.end);
        }

        let mut ranges = Vec::new();
        let mut start = &range.start;
        for border in borders.into_iter().filter(|border| range.has_inside(border)) {
            ranges.push(KeyRange { start: start.clone(), end: Some(border.clone()) });
            start = border;
        }
        ranges.push(KeyRange { start: start.clone(), end: range.end.clone() });
        ranges
    }

    /// The file, and the number of its backup in the chain.
    fn newest_full_file(&self, range: &KeyRange) -> Option<(usize, DataFile<'_>)> {
        for (number, backup) in self.backups.iter().enumerate().rev() {
            if let Some(entry) = backup.manifest.files_in(range).iter().find(|entry| entry.is_full()) {
                return Some((number, DataFile { backup, entry }));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::manifest::FORMAT;

    /// A backup with these files: `a..f` is a full one, and `+a..f` has changes. Each has this size.
    fn backup(name: &str, files: &str, bytes: u64) -> Backup {
        let key = |text: &str| Key::copy_from_slice(text.as_bytes());
        let files = files.split_whitespace().zip(1..).map(|(file, number)| {
            let (start, end) = file.trim_start_matches('+').split_once("..").unwrap();
            FileEntry {
                name: format!("{number}"),
                start: key(start),
                end: (!end.is_empty()).then(|| key(end)),
                from: Timestamp(u64::from(file.starts_with('+'))),
                to: Timestamp(9),
                records: 1,
                bytes,
                longest_key: 1,
                sha256: String::new(),
            }
        });
        let manifest = Manifest {
            format: FORMAT,
            needs: Vec::new(),
            program: String::new(),
            key: None,
            cluster: String::new(),
            recovery: None,
            timeline: None,
            timestamp: Timestamp(9),
            time: String::new(),
            start: Key::new(),
            end: None,
            previous: None,
            files: files.collect(),
            missing: Vec::new(),
            outside: Vec::new(),
            definitions: Vec::new(),
            etcd_keyspaces: Vec::new(),
            definitions_complete: true,
            users: None,
            lacks_users: false,
        };
        let folder = Folder {
            cluster: String::new(),
            name: name.to_owned(),
            files: BTreeMap::new(),
            is_finished: true,
        };
        Backup { folder, manifest, key: None }
    }

    /// Compares the parts with their full files, and the files with changes.
    #[track_caller]
    fn check(range: (&str, Option<&str>), backups: &[&str], expected: &str) {
        let names = ["A", "B", "C", "D"];
        let backups = names.iter().zip(backups).map(|(name, files)| backup(name, files, 1));
        let chain = Chain { backups: backups.collect(), at: Timestamp(9) };
        let key = |text: &str| Key::copy_from_slice(text.as_bytes());
        let files = chain.files(&KeyRange { start: key(range.0), end: range.1.map(key) });
        let shown = |file: &DataFile<'_>| format!("{}{}", file.backup.folder.name, file.entry.name);
        let parts = files.parts.iter();
        let parts = parts.map(|part| format!("{}:{}", part.range.start.escape_ascii(), shown(&part.full)));
        let changes: Vec<String> = files.changes.iter().map(shown).collect();
        assert_eq!(format!("{} + {}", parts.collect::<Vec<_>>().join(" "), changes.join(" ")), expected);
    }

    #[test]
    fn changes_are_added_to_the_newest_full_file() {
        let all = ("", None);
        check(all, &["..f f.."], ":A1 f:A2 + ");
        check(all, &["..f f..", "+..k +k..", "+.."], ":A1 f:A2 + B1 B2 C1");
        // A part of the second backup is a full copy, which replaces all files before it.
        check(all, &["..f f..", "+..c c..k +k..", "+.."], ":A1 c:B2 f:B2 k:A2 + B1 B3 C1");
        check(("g", Some("h")), &["..f f..", "+..k +k..", "+.."], "g:A2 + B1 C1");
        // No replica could be read.
        check(all, &["..f k.."], ":A1 k:A2 + ");
    }

    #[test]
    fn small_files_are_read_together_and_large_ones_alone() {
        for (bytes, expected) in [(1, 3), (TOGETHER_BYTES_MAX / 2, 2), (2 * TOGETHER_BYTES_MAX, 1)] {
            let backup = backup("A", "..c c..f f..", bytes);
            assert_eq!(
                read_together(backup.manifest.files.iter().map(|entry| DataFile { backup: &backup, entry })),
                expected
            );
        }
    }
}
