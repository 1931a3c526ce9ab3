//! The backups in a storage, by the names of their files, and which of them may be deleted. Pure.
//!
//! Names sort in the order in which the backups began. A name is usually the time of its backup. After a recovery the time
//! can be lower than before, and then the name is `EARLIER_OWN`, where `EARLIER` is the last name before the recovery.

use std::collections::{BTreeMap, HashMap};
use std::time::UNIX_EPOCH;

use quorate_base::types::{ClusterId, KeyRange, Timestamp};

use crate::backup::manifest::{MANIFEST, Manifest};

/// An unfinished backup is deleted when a later complete one is this much newer, unless it shows that it still runs.
pub(super) const UNFINISHED_MS_MIN: u64 = 3_600_000;
/// Joins the name of an earlier backup and the usual name.
const AFTER: char = '_';

/// A folder with the files of one backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Folder {
    pub cluster: String,
    /// The name of the backup, which has its time.
    pub name: String,
    /// The names of its files in the storage.
    pub files: Vec<String>,
    /// Whether it has a manifest, which is written last.
    pub is_finished: bool,
}

impl Folder {
    /// The name of a file in the storage.
    pub fn path(&self, file: &str) -> String {
        path(&self.cluster, &self.name, file)
    }
}

/// The name of a backup's file in the storage.
pub fn path(cluster: &str, backup: &str, file: &str) -> String {
    format!("{cluster}/{backup}/{file}")
}

/// The name of a backup. `random` separates backups that begin at the same time.
pub fn name_of(at: Timestamp, random: u32) -> String {
    let time: String = time_of(at).chars().filter(|letter| !"-:".contains(*letter)).collect();
    format!("{time}-{random:010}")
}

/// Changes a name from [`name_of`] so that it sorts after all backups before the last recovery. `higher` has the names that
/// sort after it, each with whether the cluster was recovered since that backup.
pub fn name_after_recovery(name: String, higher: &[(&str, bool)]) -> String {
    // The backups before the recovery may have been deleted. Then only the names of later ones tell of them.
    let before_recovery = higher.iter().filter_map(|&(other, is_recovered)| match is_recovered {
        true => Some(other),
        false => other.rsplit_once(AFTER).map(|(earlier, _)| earlier),
    });
    match before_recovery.max() {
        Some(earlier) => format!("{earlier}{AFTER}{name}"),
        None => name,
    }
}

/// A timestamp as a date, such as `2026-12-20T02:00:03.120Z`.
pub fn time_of(at: Timestamp) -> String {
    at.date()
}

/// Milliseconds since the Unix epoch in the name of a backup.
pub fn time_in(name: &str) -> Option<u64> {
    let name = name.rsplit_once(AFTER).map_or(name, |(_, own)| own);
    let digits = name.get(..19).filter(|time| time.is_ascii() && name.get(19..21) == Some("Z-"))?;
    let (date, time) = digits.split_once('T')?;
    let part = |text: &str, from: usize, to: usize| text.get(from..to).map(str::to_owned);
    let text = format!(
        "{}-{}-{}T{}:{}:{}Z",
        part(date, 0, 4)?,
        part(date, 4, 6)?,
        part(date, 6, 8)?,
        part(time, 0, 2)?,
        part(time, 2, 4)?,
        part(time, 4, 10)?
    );
    let time = humantime::parse_rfc3339(&text).ok()?;
    u64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
}

/// The backups in a storage, oldest first. Other files are ignored.
pub fn folders(files: Vec<String>) -> Vec<Folder> {
    let mut folders: BTreeMap<(String, String), Folder> = BTreeMap::new();
    for file in files {
        let mut parts = file.split('/');
        let (Some(cluster), Some(name), Some(last), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            continue;
        };
        if time_in(name).is_none() || cluster.len() != 32 {
            continue;
        }
        let (cluster, name) = (cluster.to_owned(), name.to_owned());
        let is_finished = last == MANIFEST;
        let folder = folders.entry((name.clone(), cluster.clone())).or_insert(Folder {
            cluster,
            name,
            files: Vec::new(),
            is_finished: false,
        });
        folder.is_finished |= is_finished;
        folder.files.push(file);
    }
    folders.into_values().collect()
}

/// What `prune` must know of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The backup.
    pub folder: Folder,
    /// What its manifest says; `None` if the backup is unfinished, or if this program cannot read the manifest.
    pub content: Option<Content>,
}

/// What a backup contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Content {
    /// The keys that it covers.
    pub range: KeyRange,
    /// Whether it has all data of one moment.
    pub is_complete: bool,
    /// Whether it can be restored without an earlier one.
    pub is_full: bool,
    /// Length of its data files.
    pub bytes: u64,
}

impl Content {
    pub fn of(manifest: &Manifest) -> Content {
        Content {
            range: manifest.range(),
            is_complete: manifest.is_complete(),
            is_full: manifest.changes_since().is_none(),
            bytes: manifest.bytes(),
        }
    }
}

/// The backups of a cluster that may be deleted, oldest first, if the newest `keep` complete full ones of each key range
/// are kept. Age does not count, so a wrong clock or weeks without a complete backup delete nothing that is still needed.
/// Incremental backups after a kept full one can be restored without anything before it: see
/// [`crate::backup::chain::Chain::add`].
pub fn deletable(backups: &[Candidate], cluster: ClusterId, keep: usize) -> Vec<&Folder> {
    let cluster = cluster.to_string();
    let own = || backups.iter().filter(|backup| backup.folder.cluster == cluster);
    let mut newest_ms = 0;
    let mut full: HashMap<&KeyRange, Vec<&str>> = HashMap::new();
    for Candidate { folder, content } in own() {
        if let Some(content) = content.as_ref().filter(|content| content.is_complete) {
            newest_ms = time_in(&folder.name).unwrap_or(newest_ms);
            full.entry(&content.range).or_default().extend(content.is_full.then_some(&*folder.name));
        }
    }
    let oldest_kept = |range: &KeyRange| {
        let mut names = full.get(range).into_iter().flatten();
        names.nth_back(keep.max(1) - 1).copied().unwrap_or_default()
    };
    let oldest_of_all = full.keys().map(|range| oldest_kept(range)).min().unwrap_or_default();
    let is_deletable = |backup: &&Candidate| match &backup.content {
        // Incomplete ones are kept as long as the complete ones around them.
        Some(content) => *backup.folder.name < *oldest_kept(&content.range),
        // It can have any keys.
        None if backup.folder.is_finished => *backup.folder.name < *oldest_of_all,
        None => time_in(&backup.folder.name).is_some_and(|time| time + UNFINISHED_MS_MIN < newest_ms),
    };
    own().filter(is_deletable).map(|backup| &backup.folder).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn at(hour: u64) -> Timestamp {
        Timestamp::from_wall(1_766_188_803_120 + hour * 3_600_000)
    }

    #[test]
    fn the_name_of_a_backup_has_its_time() {
        let name = name_of(at(0), 42);
        assert_eq!(name, "20251220T000003.120Z-0000000042");
        assert_eq!(time_in(&name), Some(at(0).wall_ms()));
        assert_eq!(time_of(at(0)), "2025-12-20T00:00:03.120Z");
        for other in
            ["", "lost+found", "20251220T000003.120", "20251320T000003.120Z-0000000042", "ääääääääääääää"]
        {
            assert_eq!(time_in(other), None, "{other}");
        }
    }

    #[test]
    fn names_keep_their_order_when_the_time_falls_in_a_recovery() {
        // The hour of each backup, and the number of recoveries before it.
        let backups = [(5, 0), (3, 1), (4, 1), (1, 2), (2, 2), (6, 2)];
        for kept in [1, backups.len()] {
            let mut names: Vec<(String, u32)> = Vec::new();
            for (hour, recoveries) in backups {
                let usual = name_of(at(hour), 1);
                let higher = names.iter().rev().take(kept).filter(|(name, _)| *name > usual);
                let higher: Vec<_> =
                    higher.map(|(name, before)| (name.as_str(), *before != recoveries)).collect();
                let name = name_after_recovery(usual, &higher);
                assert_eq!(time_in(&name), Some(at(hour).wall_ms()));
                names.push((name, recoveries));
            }
            assert!(names.is_sorted(), "{names:?}");
            assert_eq!(names[5].0, name_of(at(6), 1));
        }
    }

    /// Each letter is a backup, one per hour: full, incremental, partial, unreadable or unfinished. Capital letters are
    /// backups of one prefix.
    fn candidates(backups: &str, cluster: ClusterId) -> Vec<Candidate> {
        let backups = backups.chars().zip(0..).map(|(kind, hour)| {
            let range = if kind.is_uppercase() { KeyRange::of_prefix(b"config/") } else { KeyRange::ALL };
            let kind = kind.to_ascii_lowercase();
            let (is_complete, is_full) = (kind != 'p', kind != 'i');
            Candidate {
                folder: Folder {
                    cluster: cluster.to_string(),
                    name: name_of(at(hour), 1),
                    files: Vec::new(),
                    is_finished: kind != 'u',
                },
                content: "fip".contains(kind).then_some(Content { range, is_complete, is_full, bytes: 0 }),
            }
        });
        backups.collect()
    }

    fn check(backups: &str, keep: usize, expected: &[u64]) {
        let clusters = [CLUSTER, ClusterId([8; 16])];
        let mut backups = clusters.map(|cluster| candidates(backups, cluster)).concat();
        backups.sort_by(|one, other| one.folder.name.cmp(&other.folder.name));
        let deleted = deletable(&backups, CLUSTER, keep);
        assert!(deleted.iter().all(|folder| folder.cluster == CLUSTER.to_string()));
        let names: Vec<&String> = deleted.iter().map(|folder| &folder.name).collect();
        let expected: Vec<String> = expected.iter().map(|hour| name_of(at(*hour), 1)).collect();
        assert_eq!(names, expected.iter().collect::<Vec<_>>());
    }

    #[test]
    fn the_newest_complete_backups_are_never_deleted() {
        check("fffff", 2, &[0, 1, 2]);
        check("fffff", 9, &[]);
        check("fffpp", 1, &[0, 1]);
        check("pfpfp", 1, &[0, 1, 2]);
        check("ppppp", 1, &[]);
        check("uuuuu", 1, &[]);
        check("fu", 1, &[]);
        check("uff", 5, &[0]);
        check("fuf", 5, &[]);
        check("f", 0, &[]);
        check("", 1, &[]);
    }

    #[test]
    fn incremental_backups_are_deleted_with_the_full_one_before_them() {
        check("fiifi", 1, &[0, 1, 2]);
        check("fiifi", 2, &[]);
        check("iifi", 1, &[0, 1]);
        check("iii", 1, &[]);
    }

    #[test]
    fn the_backups_of_each_key_range_are_counted_separately() {
        check("fFFF", 1, &[1, 2]);
        check("fFfFI", 1, &[0, 1]);
        check("FfffP", 2, &[1]);
        // A backup that cannot be read can have any keys.
        check("xfxFxf", 1, &[0, 1, 2]);
        check("FxfxF", 2, &[]);
    }
}
