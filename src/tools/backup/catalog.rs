//! The backups in a storage, by the names of their files, and which of them may be deleted. Pure.
//!
//! Names sort in the order in which the backups began. A name is usually the time of its backup. After a recovery or a change
//! of the clocks, the time can be lower than before. Then the name is `EARLIER_OWN`, where `EARLIER` is the last name before that.

use std::collections::{BTreeMap, HashMap};
use std::time::UNIX_EPOCH;

use quorate_base::types::timeline::Timeline;
use quorate_base::types::{ClusterId, KeyRange, Timestamp};

use crate::backup::manifest::{MANIFEST, Manifest};

/// An unfinished backup is deleted when a later complete one is this much newer, unless it shows that it still runs.
pub(super) const UNFINISHED_MS_MIN: u64 = 3_600_000;
/// Joins the name of an earlier backup and the usual name.
const AFTER: char = '_';

/// A file in a listing of the storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredFile {
    /// Its name in the storage.
    pub name: String,
    /// Its length, if the storage says it.
    pub bytes: Option<u64>,
}

/// The part of a storage that is listed. The default is all of it.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    /// What the names of the files begin with.
    pub prefix: String,
    /// The names of the files sort after this text.
    pub after: String,
}

impl Scope {
    pub fn of_cluster(cluster: &str) -> Scope {
        Scope { prefix: format!("{cluster}/"), after: String::new() }
    }

    pub fn of_backup(cluster: &str, name: &str) -> Scope {
        Scope { prefix: path(cluster, name, ""), after: String::new() }
    }

    /// A backup and the later ones of its cluster.
    pub fn from_backup(cluster: &str, name: &str) -> Scope {
        // SeaweedFS skips a whole folder if the listing starts after its exact name.
        let mut after = format!("{cluster}/{name}");
        after.pop();
        Scope { after, ..Scope::of_cluster(cluster) }
    }

    /// Only the later ones.
    pub fn after_backup(cluster: &str, name: &str) -> Scope {
        // `0` is the character after `/`.
        Scope { after: format!("{cluster}/{name}0"), ..Scope::of_cluster(cluster) }
    }

    /// Whether it has a file, or the folder of a backup with a slash at its end.
    pub fn contains(&self, path: &str) -> bool {
        path.starts_with(&self.prefix) && *path > *self.after
    }
}

/// A folder with the files of one backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Folder {
    pub cluster: String,
    /// The name of the backup, which has its time.
    pub name: String,
    /// The names of the files in it, with their lengths as far as they are known.
    pub files: BTreeMap<String, Option<u64>>,
    /// Whether it has a manifest, which is written last.
    pub is_finished: bool,
}

impl Folder {
    /// The name of a file in the storage.
    pub fn path(&self, file: &str) -> String {
        path(&self.cluster, &self.name, file)
    }

    pub fn has(&self, file: &str) -> bool {
        self.files.contains_key(file)
    }

    /// Fails unless the manifest was written for this folder. Otherwise a backup that was moved or renamed would pass for that
    /// of another cluster or time. The error is a message for the user.
    pub fn check_is_home_of(&self, manifest: &Manifest) -> Result<(), String> {
        if manifest.cluster == self.cluster && time_in(&self.name) == Some(manifest.timestamp.wall_ms()) {
            return Ok(());
        }
        let (cluster, name) = (&manifest.cluster, name_of(manifest.timestamp, 0));
        Err(format!(
            "its {MANIFEST} is that of another cluster or time, and belongs in a folder such as {cluster}/{name}"
        ))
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

/// Changes a name from [`name_of`] so that it sorts after the finished backups of its cluster, which are given oldest first.
/// They must have been listed before its timestamp was selected, so that it really is the newer one.
pub fn name_after(name: String, folders: &[Folder]) -> String {
    let Some(Folder { name: last, .. }) = folders.iter().rfind(|folder| folder.is_finished) else {
        return name;
    };
    // Backups of the same millisecond have no order.
    let is_late_enough =
        |name: &String| name > last || name.len() == last.len() && time_in(name) == time_in(last);
    let longer = last.match_indices(AFTER).map(|(end, _)| format!("{}{AFTER}{name}", &last[..end]));
    let shortest = [name.clone()].into_iter().chain(longer).find(is_late_enough);
    shortest.unwrap_or_else(|| format!("{last}{AFTER}{name}"))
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
pub fn folders(files: Vec<StoredFile>) -> Vec<Folder> {
    let mut folders: BTreeMap<(&str, &str), Folder> = BTreeMap::new();
    for file in &files {
        let mut parts = file.name.split('/');
        let (Some(cluster), Some(name), Some(last), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            continue;
        };
        if !folders.contains_key(&(name, cluster)) && (time_in(name).is_none() || cluster.len() != 32) {
            continue;
        }
        let folder = folders.entry((name, cluster)).or_insert_with(|| Folder {
            cluster: cluster.to_owned(),
            name: name.to_owned(),
            files: BTreeMap::new(),
            is_finished: false,
        });
        folder.is_finished |= last == MANIFEST;
        folder.files.insert(last.to_owned(), file.bytes);
    }
    folders.into_values().collect()
}

/// What `prune` must know of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The backup.
    pub folder: Folder,
    pub finding: Finding,
}

/// The result of reading the manifest of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    Read(Content),
    /// The backup is unfinished, or this program cannot decode the manifest.
    Unusable,
    /// The manifest cannot be fetched, or belongs in another folder. The backup may be a good one, so it is never deleted.
    Unknown(String),
}

impl Candidate {
    pub fn content(&self) -> Option<&Content> {
        match &self.finding {
            Finding::Read(content) => Some(content),
            Finding::Unusable | Finding::Unknown(_) => None,
        }
    }
}

/// What a backup contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Content {
    /// The keys that it covers.
    pub range: KeyRange,
    pub at: Timestamp,
    /// See [`Manifest::changes_since`].
    pub changes_since: Option<Timestamp>,
    /// Whether it has all data of one moment, and still has its files.
    pub is_complete: bool,
    /// Length of its data files.
    pub bytes: u64,
    pub timeline: Option<Timeline>,
}

impl Content {
    pub fn of(manifest: &Manifest, has_files: bool) -> Content {
        Content {
            range: manifest.range(),
            at: manifest.timestamp,
            changes_since: manifest.changes_since(),
            is_complete: manifest.is_complete() && has_files,
            bytes: manifest.bytes(),
            timeline: manifest.timeline.clone(),
        }
    }

    /// Whether it can be restored without an earlier one.
    pub fn is_full(&self) -> bool {
        self.changes_since.is_none()
    }
}

/// Whether backups with these timelines are known to be of different copies of a cluster.
pub fn are_separate(one: Option<&Timeline>, other: Option<&Timeline>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one.contradicts(other))
}

/// The latest moment that can be restored, for each key range of one cluster.
#[derive(Debug, Default)]
pub struct Moments(HashMap<KeyRange, Timestamp>);

impl Moments {
    /// Must be called for the oldest backup first. Returns false if an earlier backup that this one needs is not there.
    pub fn add(&mut self, content: &Content) -> bool {
        let latest = self.0.get(&content.range).copied();
        let is_connected = content.changes_since <= latest;
        if is_connected && content.is_complete {
            self.0.insert(content.range.clone(), content.at.max(latest.unwrap_or_default()));
        }
        is_connected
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
    let mut full: HashMap<&KeyRange, Vec<(&str, &Content)>> = HashMap::new();
    for backup @ Candidate { folder, .. } in own() {
        if let Some(content) = backup.content().filter(|content| content.is_complete) {
            newest_ms = time_in(&folder.name).unwrap_or(newest_ms);
            let full = full.entry(&content.range).or_default();
            if content.is_full() {
                full.push((folder.name.as_str(), content));
                continue;
            }

            // The full backups of a copy of the cluster do not replace the one that this backup needs.
            while full
                .last()
                .is_some_and(|(_, it)| are_separate(it.timeline.as_ref(), content.timeline.as_ref()))
            {
                full.pop();
            }
        }
    }
    let oldest_kept = |range: &KeyRange| {
        let mut names = full.get(range).into_iter().flatten();
        names.nth_back(keep.max(1) - 1).map(|(name, _)| *name).unwrap_or_default()
    };
    let oldest_of_all = full.keys().map(|range| oldest_kept(range)).min().unwrap_or_default();
    let is_deletable = |backup: &&Candidate| match &backup.finding {
        // Incomplete ones are kept as long as the complete ones around them.
        Finding::Read(content) => *backup.folder.name < *oldest_kept(&content.range),
        // It can have any keys.
        Finding::Unusable if backup.folder.is_finished => *backup.folder.name < *oldest_of_all,
        Finding::Unusable => {
            time_in(&backup.folder.name).is_some_and(|time| time + UNFINISHED_MS_MIN < newest_ms)
        }
        Finding::Unknown(_) => false,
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
    fn names_keep_their_order_when_the_time_falls() {
        let hours = [5, 3, 4, 1, 2, 2, 6];
        for kept in [1, hours.len()] {
            let mut folders: Vec<Folder> = Vec::new();
            for hour in hours {
                let name = name_after(name_of(at(hour), 1), &folders[folders.len().saturating_sub(kept)..]);
                assert_eq!(time_in(&name), Some(at(hour).wall_ms()));
                folders.push(Folder {
                    cluster: String::new(),
                    name,
                    files: BTreeMap::new(),
                    is_finished: true,
                });
            }
            assert!(folders.is_sorted_by_key(|folder| &folder.name), "{folders:?}");
            let parts: Vec<usize> = folders.iter().map(|folder| folder.name.split(AFTER).count()).collect();
            assert_eq!(parts, [1, 2, 2, 3, 3, 3, 1]);
        }
    }

    /// Each letter is a backup, one per hour: full, incremental, partial, damaged (`x`), unknown (`?`), unfinished, or a
    /// full one of a copy of the cluster. Capital letters are backups of one prefix.
    fn candidates(backups: &str, cluster: ClusterId) -> Vec<Candidate> {
        let backups = backups.chars().zip(0..).map(|(kind, hour)| {
            let range = if kind.is_uppercase() { KeyRange::of_prefix(b"config/") } else { KeyRange::ALL };
            let kind = kind.to_ascii_lowercase();
            let (is_complete, changes_since) = (kind != 'p', (kind == 'i').then(|| at(0)));
            let timeline = format!("{}:1", if kind == 'c' { 2 } else { 1 }).parse().ok();
            Candidate {
                folder: Folder {
                    cluster: cluster.to_string(),
                    name: name_of(at(hour), 1),
                    files: BTreeMap::new(),
                    is_finished: kind != 'u',
                },
                finding: match kind {
                    'x' | 'u' => Finding::Unusable,
                    '?' => Finding::Unknown(String::new()),
                    _ => Finding::Read(Content {
                        range,
                        at: at(hour),
                        changes_since,
                        is_complete,
                        bytes: 0,
                        timeline,
                    }),
                },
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
    fn the_backups_of_a_copy_do_not_replace_those_of_the_original() {
        check("ffcici", 1, &[0]);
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
        check("?ff?", 1, &[1]);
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
