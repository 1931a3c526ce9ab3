//! A full backup with the incremental ones that continue it, and the files that have the state at one moment. Pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::backup::catalog::Folder;
use crate::backup::definitions;
use crate::backup::manifest::{FileEntry, Manifest};
use crate::types::overview::Arrangement;
use crate::types::{Key, KeyRange, Timestamp};

/// Size of the files with changes that are read together, unless a single part needs more. The newest version of each of
/// their keys is kept in memory.
const CHANGES_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// A backup and its content.
#[derive(Debug, Clone)]
pub struct Backup {
    /// Its files.
    pub folder: Folder,
    /// What they contain.
    pub manifest: Manifest,
}

/// Backups that have the state at a moment together.
#[derive(Debug, Clone)]
pub struct Chain {
    /// The full backup first. At least one. Each has the changes since the one before it, or since an earlier time.
    pub backups: Vec<Backup>,
    /// The moment whose state is read. Not later than the last backup.
    pub at: Timestamp,
}

pub type FileOf<'a> = (&'a Backup, &'a FileEntry);
/// The number of a backup in its chain, and the name of its file.
pub type FileName<'a> = (usize, &'a str);

/// A range of keys, with the full file that has them all.
#[derive(Debug, Clone)]
pub struct Part<'a> {
    pub range: KeyRange,
    /// The newest full file.
    pub full: FileOf<'a>,
}

/// Parts in the order of their keys, and all changes that were made to them since their full files.
#[derive(Debug, Clone, Default)]
pub struct Section<'a> {
    /// The parts. At least one.
    pub parts: Vec<Part<'a>>,
    pub changes: BTreeMap<FileName<'a>, FileOf<'a>>,
    changes_bytes: u64,
}

impl Chain {
    /// The timestamp after which the first backup has only changes; `None` if the chain is complete.
    pub fn changes_since(&self) -> Option<Timestamp> {
        self.backups[0].manifest.changes_since()
    }

    /// Puts an earlier backup first if the chain can continue it. They must be added from the newest to the oldest, until the
    /// chain is complete. Returns false if no earlier one can complete it.
    pub fn add(&mut self, earlier: Backup) -> bool {
        let (manifest, last) = (&earlier.manifest, &self.last().manifest);
        let at = manifest.timestamp;
        let is_of_same_data = manifest.range() == last.range() && !last.is_recovered_since(manifest);
        if !manifest.is_complete() || !is_of_same_data || at > self.at || at == last.timestamp {
            return true;
        }
        // Nothing has the state that the first ones continue. A later one can also have the changes of their time.
        while self.backups.len() > 1 && self.changes_since() > Some(at) {
            self.backups.remove(0);
        }
        let is_continued = self.changes_since() <= Some(at);
        if is_continued {
            self.backups.insert(0, earlier);
        }
        is_continued
    }

    pub fn last(&self) -> &Backup {
        self.backups.last().expect("a chain has at least one backup")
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
    pub fn sections(&self, range: &KeyRange) -> Vec<Section<'_>> {
        let mut sections: Vec<Section<'_>> = Vec::new();
        for range in self.ranges(range) {
            let Some((number, full)) = self.newest_full_file(&range) else {
                continue;
            };
            let part = Part { range, full };
            let changes = self.changes_after(number, &part.range);
            match sections.last_mut().filter(|section| section.bytes_with(&changes) <= CHANGES_BYTES_MAX) {
                Some(section) => section.add(part, changes),
                None => {
                    let mut section = Section::default();
                    section.add(part, changes);
                    sections.push(section);
                }
            }
        }
        sections
    }

    /// Divides a range where a full file begins or ends.
    fn ranges(&self, range: &KeyRange) -> Vec<KeyRange> {
        let files = self.backups.iter().flat_map(|backup| backup.manifest.files_in(range));
        let bounds =
            files.filter(|file| file.is_full()).flat_map(|file| [Some(&file.start), file.end.as_ref()]);
        let inside = bounds.flatten().filter(|bound| range.has_inside(bound));
        let starts: BTreeSet<&Key> = inside.chain([&range.start]).collect();
        let ends = starts.iter().skip(1).map(|end| Some((*end).clone())).chain([range.end.clone()]);
        starts.iter().zip(ends).map(|(start, end)| KeyRange { start: (*start).clone(), end }).collect()
    }

    fn newest_full_file(&self, range: &KeyRange) -> Option<(usize, FileOf<'_>)> {
        let mut backups = self.backups.iter().enumerate().rev();
        backups.find_map(|(number, backup)| {
            let file = backup.manifest.files_in(range).iter().find(|file| file.is_full())?;
            Some((number, (backup, file)))
        })
    }

    /// The files with changes in the backups after one.
    fn changes_after(&self, number: usize, range: &KeyRange) -> Vec<(FileName<'_>, FileOf<'_>)> {
        let later = self.backups.iter().enumerate().skip(number + 1);
        let files = later.flat_map(|(number, backup)| {
            let files = backup.manifest.files_in(range).iter().filter(|file| !file.is_full());
            files.map(move |file| ((number, file.name.as_str()), (backup, file)))
        });
        files.collect()
    }
}

impl<'a> Section<'a> {
    fn bytes_with(&self, more: &[(FileName<'a>, FileOf<'a>)]) -> u64 {
        let more = more.iter().filter(|(name, _)| !self.changes.contains_key(name));
        self.changes_bytes + more.map(|(_, (_, file))| file.bytes).sum::<u64>()
    }

    fn add(&mut self, part: Part<'a>, changes: Vec<(FileName<'a>, FileOf<'a>)>) {
        self.changes_bytes = self.bytes_with(&changes);
        self.changes.extend(changes);
        self.parts.push(part);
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
            cluster: String::new(),
            recovery: None,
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
        };
        let folder =
            Folder { cluster: String::new(), name: name.to_owned(), files: Vec::new(), is_finished: true };
        Backup { folder, manifest }
    }

    /// Each section on one line: its parts with their full files, and the files with changes.
    #[track_caller]
    fn check(bytes: u64, range: (&str, Option<&str>), backups: &[&str], expected: &[&str]) {
        let names = ["A", "B", "C", "D"];
        let backups = names.iter().zip(backups).map(|(name, files)| backup(name, files, bytes));
        let chain = Chain { backups: backups.collect(), at: Timestamp(9) };
        let key = |text: &str| Key::copy_from_slice(text.as_bytes());
        let range = KeyRange { start: key(range.0), end: range.1.map(key) };
        let shown = |(backup, file): &FileOf<'_>| format!("{}{}", backup.folder.name, file.name);
        let sections = chain.sections(&range).into_iter().map(|section| {
            let parts = section.parts.iter();
            let parts =
                parts.map(|part| format!("{}:{}", part.range.start.escape_ascii(), shown(&part.full)));
            let changes = section.changes.values().map(shown);
            format!("{} + {}", parts.collect::<Vec<_>>().join(" "), changes.collect::<Vec<_>>().join(" "))
        });
        assert_eq!(sections.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn changes_are_added_to_the_newest_full_file() {
        let all = ("", None);
        check(1, all, &["..f f.."], &[":A1 f:A2 + "]);
        check(1, all, &["..f f..", "+..k +k..", "+.."], &[":A1 f:A2 + B1 B2 C1"]);
        // A part of the second backup is a full copy, which replaces all files before it.
        check(1, all, &["..f f..", "+..c c..k +k..", "+.."], &[":A1 c:B2 f:B2 k:A2 + B1 B3 C1"]);
        check(1, ("g", Some("h")), &["..f f..", "+..k +k..", "+.."], &["g:A2 + B1 C1"]);
        // No replica could be read.
        check(1, all, &["..f k.."], &[":A1 k:A2 + "]);
    }

    #[test]
    fn many_changes_are_divided() {
        let half = CHANGES_BYTES_MAX / 2;
        let files = ["..c c..f f..k k..", "+..c +c..k +k.."];
        check(half, ("", None), &files, &[":A1 c:A2 f:A3 + B1 B2", "k:A4 + B3"]);
    }
}
