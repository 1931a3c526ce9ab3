//! Chooses the backup that a command wants, and the earlier ones that it continues.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures::stream::{StreamExt, TryStreamExt};

use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::{ClusterId, KeyRange, Timestamp};

use crate::backup::catalog::Folder;
use crate::backup::chain::{Backup, Chain};
use crate::backup::reader::{ReadError, backups, readable};
use crate::backup::store::Store;
use crate::backup::{catalog, definitions};

/// Selects a backup.
#[derive(Debug, Clone)]
pub struct Wanted {
    /// Its cluster. It may be missing if the storage has backups of one cluster only.
    pub cluster: Option<ClusterId>,
    pub name: Option<String>,
    /// A moment whose state it has. Otherwise, the newest backup is taken.
    pub at: Option<Timestamp>,
    /// The keys that it covers.
    pub keys: WantedKeys,
}

/// The keys that a backup must cover.
#[derive(Debug, Clone)]
pub enum WantedKeys {
    /// All keys of which there are backups.
    All,
    Range(KeyRange),
    /// The keys of a keyspace.
    Keyspace(KeyspaceName),
}

/// Opens one of these backups, with the earlier ones that it needs. They may [lack their keys](Backup::lacking_key). `warn` gets
/// the first backup that was skipped although it may be the wanted one.
pub async fn open(
    store: &Store,
    all: &[Folder],
    wanted: &Wanted,
    warn: &dyn Fn(String),
) -> Result<Chain, ReadError> {
    let warn = Cell::new(Some(warn));
    let skip = |error: ReadError| {
        if let Some(warn) = warn.take() {
            warn(format!("warning: skipped {error}"));
        }
    };

    let folders = of_one_cluster(all.to_vec(), wanted)?;
    let is_named = |folder: &&Folder| wanted.name.as_ref().is_none_or(|name| folder.name == *name);
    let newest_first: Vec<&Folder> = folders.iter().rev().filter(is_named).collect();

    let range = match &wanted.keys {
        WantedKeys::All => widest_range(store, &newest_first, &skip).await?,
        WantedKeys::Range(range) => range.clone(),
        WantedKeys::Keyspace(name) => range_of_keyspace(store, &newest_first, name).await?,
    };
    if let Some(at) = wanted.at {
        return open_at(store, &folders, &range, at, &skip).await;
    }

    let Some(backup) = first_covering(store, newest_first, &range).await? else {
        return Err(ReadError::NotFound(match &wanted.name {
            Some(name) => format!("backup {name} does not have all keys {range}"),
            None => format!("no backup has all keys {range}"),
        }));
    };

    // An unfinished one may also have lost its manifest, for example in an interrupted copy of the place.
    let unfinished = all.iter().rfind(|other| !other.is_finished && other.cluster == backup.folder.cluster);
    if let Some(newer) = unfinished.filter(|other| wanted.name.is_none() && other.name > backup.folder.name) {
        let reason = "it is newer, but unfinished".to_owned();
        skip(ReadError::Damaged { backup: newer.name.clone(), reason });
    }

    let at = backup.manifest.timestamp;
    chain(store, &folders, backup, at).await
}

/// The first of these backups that covers a range. A bad one before it is an error, since it may be the wanted one.
async fn first_covering(
    store: &Store,
    folders: Vec<&Folder>,
    range: &KeyRange,
) -> Result<Option<Backup>, ReadError> {
    let mut backups = backups(store, folders);
    while let Some((_, backup)) = backups.next().await {
        let backup = backup?;
        if backup.manifest.range().covers(range) {
            return Ok(Some(backup));
        }
    }
    Ok(None)
}

/// The finished backups of the wanted cluster, oldest first.
fn of_one_cluster(mut folders: Vec<Folder>, wanted: &Wanted) -> Result<Vec<Folder>, ReadError> {
    let cluster = wanted.cluster.map(|cluster| cluster.to_string());
    folders.retain(|folder| cluster.as_ref().is_none_or(|cluster| folder.cluster == *cluster));
    let named =
        || folders.iter().filter(|folder| wanted.name.as_ref().is_none_or(|name| folder.name == *name));
    let mut names_of: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for folder in named().filter(|folder| folder.is_finished) {
        names_of.entry(&folder.cluster).or_default().push(&folder.name);
    }

    if names_of.len() > 1 {
        let lines = names_of.iter().map(|(cluster, names)| {
            format!("\n  {cluster}  oldest backup: {}, newest: {}", names[0], names[names.len() - 1])
        });
        return Err(ReadError::Ambiguous(format!(
            "there are backups of {} clusters; nothing was changed; choose one with --from-cluster:{}",
            names_of.len(),
            lines.collect::<String>()
        )));
    }

    let Some(cluster) = names_of.into_keys().next().map(str::to_owned) else {
        let of_cluster = wanted.cluster.map(|cluster| format!(" of cluster {cluster}"));
        let with_name = wanted.name.as_ref().map(|name| format!(" with the name {name}"));
        let selected: String = [of_cluster, with_name].into_iter().flatten().collect();
        return Err(ReadError::NotFound(match named().next() {
            None => format!("there is no backup{selected}"),
            Some(_) => format!("there is no finished backup{selected}; it was interrupted"),
        }));
    };

    folders.retain(|folder| folder.is_finished && folder.cluster == cluster);
    Ok(folders)
}

/// The range that contains the ranges of all backups.
async fn widest_range(
    store: &Store,
    newest_first: &[&Folder],
    skip: &dyn Fn(ReadError),
) -> Result<KeyRange, ReadError> {
    // Each range, with the name of its newest backup.
    let mut newest_of: Vec<(KeyRange, String)> = Vec::new();
    let mut first_bad = None;

    let mut backups = backups(store, newest_first.to_vec());
    while let Some((_, backup)) = backups.next().await {
        let Backup { folder, manifest, .. } = match backup {
            Err(error) if error.is_of_bad_backup() => {
                first_bad.get_or_insert(error);
                continue;
            }
            backup => backup?,
        };
        let range = manifest.range();
        if range == KeyRange::ALL {
            return Ok(range);
        }
        if newest_of.iter().all(|(known, _)| *known != range) {
            newest_of.push((range, folder.name));
        }
    }

    let is_widest = |range: &KeyRange| newest_of.iter().all(|(other, _)| range.covers(other));
    if let Some((range, _)) = newest_of.iter().find(|(range, _)| is_widest(range)) {
        // It may have more keys.
        first_bad.into_iter().for_each(skip);
        return Ok(range.clone());
    }
    if newest_of.is_empty() {
        // No manifest can be read. The caller reports the error of the newest one.
        return Ok(KeyRange::ALL);
    }

    let lines = newest_of.iter().map(|(range, name)| format!("\n  {name}  keys {range}"));
    Err(ReadError::Ambiguous(format!(
        "no backup has all keys; nothing was changed; choose one with --backup. The newest of each key range:{}",
        lines.collect::<String>()
    )))
}

/// The range of a keyspace. Its name is never used for another one.
async fn range_of_keyspace(
    store: &Store,
    newest_first: &[&Folder],
    name: &KeyspaceName,
) -> Result<KeyRange, ReadError> {
    let mut unreadable = None;
    let mut backups = backups(store, newest_first.to_vec());
    while let Some((_, backup)) = backups.next().await {
        let backup = match backup.and_then(|backup| backup.check_key().map(|()| backup)) {
            Err(error) if error.is_of_bad_backup() || matches!(error, ReadError::NeedsKey { .. }) => {
                unreadable.get_or_insert(error);
                continue;
            }
            backup => backup?,
        };
        let defined = definitions::decode(&backup.manifest.definitions).unwrap_or_default();
        let keyspaces = definitions::keyspaces(&defined).into_iter();
        if let Some(found) = keyspaces.map(|known| known.keyspace).find(|keyspace| keyspace.name == *name) {
            return Ok(found.range());
        }
    }
    Err(unreadable.unwrap_or_else(|| ReadError::NotFound(format!("no backup has the keyspace {name}"))))
}

/// Opens the backups that have the state at a moment: a backup of this moment, or a later one with all changes since an
/// earlier one. If the time fell in a recovery, a moment can exist twice. Then it is the one after the recovery.
async fn open_at(
    store: &Store,
    folders: &[Folder],
    range: &KeyRange,
    at: Timestamp,
    skip: &dyn Fn(ReadError),
) -> Result<Chain, ReadError> {
    // The first chain with this moment that lacks files. It is the last resort: the wanted keys may be in its other files.
    let mut lacking_files: Option<Chain> = None;

    let mut candidates = backups(store, backups_since(folders, at));
    while let Some((_, candidate)) = candidates.next().await {
        let opened = match candidate {
            Ok(backup) if !backup.manifest.has_moment(at) || !backup.manifest.range().covers(range) => {
                continue;
            }
            Ok(backup) => chain(store, folders, backup, at).await,
            Err(error) => Err(error),
        };

        // After a bad backup, another one can have the same moment.
        let opened = match opened {
            Ok(opened) => opened,
            Err(error) if error.is_of_bad_backup() => {
                skip(error);
                continue;
            }
            Err(error) => return Err(error),
        };

        if opened.last().has_files(store).await? {
            if let Some(skipped) = &lacking_files {
                skip(skipped.last().without_files());
            }
            return Ok(opened);
        }
        lacking_files.get_or_insert(opened);
    }

    match lacking_files {
        Some(opened) => Ok(opened),
        None => Err(ReadError::NotFound(explain_missing_moment(store, folders, range, at).await?)),
    }
}

fn time_of(folder: &Folder) -> Option<u64> {
    catalog::time_in(&folder.name)
}

fn is_before(folder: &Folder, at: Timestamp) -> bool {
    time_of(folder) < Some(at.wall_ms())
}

/// The backups that may have a moment, the best one first. Time can fall in a recovery. So the backups form series with rising
/// times, and the newest series is preferred among those that began before the moment.
fn backups_since(folders: &[Folder], at: Timestamp) -> Vec<&Folder> {
    let series: Vec<&[Folder]> = folders.chunk_by(|one, next| time_of(one) <= time_of(next)).collect();
    let begun = series.into_iter().rev().filter(|series| time_of(&series[0]) <= Some(at.wall_ms()));
    begun.flatten().filter(|folder| !is_before(folder, at)).collect()
}

/// Says that no backup has a moment, and names the nearest ones.
async fn explain_missing_moment(
    store: &Store,
    folders: &[Folder],
    range: &KeyRange,
    at: Timestamp,
) -> Result<String, ReadError> {
    let (mut before, mut after): (Vec<&Folder>, Vec<&Folder>) =
        folders.iter().partition(|folder| is_before(folder, at));
    before.sort_by_key(|folder| Reverse(time_of(folder)));
    after.sort_by_key(|folder| time_of(folder));

    let mut nearest = Vec::new();
    nearest.extend(first_restorable(store, folders, before, range).await?);
    nearest.extend(first_restorable(store, folders, after, range).await?);

    let mut message = format!("no complete backup has the state at {}", catalog::time_of(at));
    if !nearest.is_empty() {
        message.push_str(&format!("; the nearest ones: {}", nearest.join(" and ")));
    }
    Ok(message)
}

/// The name and the moment of the first candidate that is complete, has all keys of a range, and lacks no earlier backup.
async fn first_restorable(
    store: &Store,
    folders: &[Folder],
    candidates: Vec<&Folder>,
    range: &KeyRange,
) -> Result<Option<String>, ReadError> {
    // The first backup behind a gap. Without it, each incremental one that follows would be traced back to the same gap.
    let mut broken: Option<String> = None;

    let mut candidates = readable(store, candidates);
    while let Some(backup) = candidates.try_next().await? {
        let Backup { folder, manifest, .. } = &backup;
        let is_behind_gap =
            manifest.changes_since().is_some() && broken.as_ref().is_some_and(|first| *first <= folder.name);
        if is_behind_gap || !manifest.is_complete() || !manifest.range().covers(range) {
            continue;
        }

        let (at, shown) = (manifest.timestamp, format!("{} (--to {})", folder.name, manifest.timestamp.0));
        match chain_of(Links::Any, store, folders, backup, at).await {
            Err(ReadError::Damaged { backup, .. }) => broken = Some(backup),
            opened => return opened.map(|_| Some(shown)),
        }
    }
    Ok(None)
}

/// Which earlier backups a chain may have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Links {
    WithAllFiles,
    Any,
}

/// Adds the earlier backups that `last` needs. They lack files only if there is no other way: the wanted keys may be in the rest.
async fn chain(store: &Store, folders: &[Folder], last: Backup, at: Timestamp) -> Result<Chain, ReadError> {
    match chain_of(Links::WithAllFiles, store, folders, last.clone(), at).await {
        Err(ReadError::Damaged { .. }) => chain_of(Links::Any, store, folders, last, at).await,
        opened => opened,
    }
}

pub(super) async fn chain_of(
    links: Links,
    store: &Store,
    folders: &[Folder],
    last: Backup,
    at: Timestamp,
) -> Result<Chain, ReadError> {
    let earlier = folders.iter().rev().filter(|folder| folder.is_finished && folder.name < last.folder.name);
    let mut earlier = backups(store, earlier.collect());
    let mut chain = Chain { backups: vec![last], at };
    // The errors of bad backups, by their names.
    let mut causes = BTreeMap::new();

    while chain.changes_since().is_some() {
        let backup = match earlier.next().await {
            None => return Err(broken_chain(&chain, &causes)),
            Some((folder, Err(error))) if error.is_of_bad_backup() => {
                causes.insert(folder.name.as_str(), error);
                continue;
            }
            Some((_, backup)) => backup?,
        };

        if links == Links::WithAllFiles && !backup.has_files(store).await? {
            continue;
        }
        if !chain.add(backup) {
            return Err(broken_chain(&chain, &causes));
        }
    }
    Ok(chain)
}

/// The error of a chain whose first backup continues one that cannot be used.
fn broken_chain(chain: &Chain, causes: &BTreeMap<&str, ReadError>) -> ReadError {
    let Backup { folder, manifest, .. } = &chain.backups[0];
    let previous = manifest.previous.as_deref().unwrap_or_default();
    let cause = causes.get(previous).map(|error| format!(": {error}")).unwrap_or_default();

    let reason = format!("backup {previous}, which it continues, is missing or damaged{cause}");
    ReadError::Damaged { backup: folder.name.clone(), reason }
}
