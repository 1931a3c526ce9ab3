//! Finds backups and reads their manifests.
//!
//! Other users, lifecycle rules and persons change a place. So a backup that cannot be used is an error only if it is the
//! wanted one, and its manifest counts only in its own folder and with its files.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures::future::ready;
use futures::stream;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};

use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::{ClusterId, KeyRange, Timestamp};
use quorate_client::snapshot::Survey;

use crate::backup::catalog::{Candidate, Content, Finding, Folder};
use crate::backup::chain::{Backup, Chain};
use crate::backup::keys::BackupKey;
use crate::backup::manifest::{FileEntry, MANIFEST, Manifest};
use crate::backup::recovery::Recovery;
use crate::backup::store::{Store, StoreError};
use crate::backup::{catalog, definitions, envelope};

/// Manifests that are read at the same time.
const MANIFESTS_AT_ONCE: usize = 16;
/// Most searches end within this number of manifests, so these are read one after the other.
const MANIFESTS_ALONE: usize = 2;

/// Why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// There is no such backup.
    #[error("{0}")]
    NotFound(String),
    /// There are backups of different data, and only the user knows which one is wanted.
    #[error("{0}")]
    Ambiguous(String),
    /// The backup is damaged, or a later program has written it.
    #[error("backup {backup}: {reason}")]
    Damaged {
        backup: String,
        /// What is wrong.
        reason: String,
    },
    /// The storage does not return the manifest.
    #[error("backup {backup} cannot be read: {reason}")]
    Unreadable { backup: String, reason: String },
    /// The manifest was written for another folder.
    #[error("backup {backup}: {reason}")]
    Misplaced { backup: String, reason: String },
    /// The backup is encrypted with a key that the reader does not have.
    #[error("backup {backup} needs key {key}")]
    NeedsKey {
        backup: String,
        /// The id of the key.
        key: String,
    },
    /// The storage failed.
    #[error("read the backups: {0}")]
    Storage(#[from] StoreError),
}

impl ReadError {
    /// Whether one backup is bad, so that others may still be used.
    pub fn is_of_bad_backup(&self) -> bool {
        matches!(self, ReadError::Damaged { .. } | ReadError::Unreadable { .. } | ReadError::Misplaced { .. })
    }
}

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
    let mut backups = backups(store, newest_first);
    while let Some((_, backup)) = backups.next().await {
        let backup = backup?;
        if backup.manifest.range().covers(&range) {
            let (Folder { cluster, name, .. }, at) = (&backup.folder, backup.manifest.timestamp);
            // It may also have lost its manifest, for example in an interrupted copy of the place.
            let unfinished = all.iter().rfind(|other| !other.is_finished && other.cluster == *cluster);
            if let Some(newer) = unfinished.filter(|other| wanted.name.is_none() && other.name > *name) {
                let reason = "it is newer, but unfinished".to_owned();
                skip(ReadError::Damaged { backup: newer.name.clone(), reason });
            }
            return chain(store, &folders, backup, at).await;
        }
    }
    Err(ReadError::NotFound(match &wanted.name {
        Some(name) => format!("backup {name} does not have all keys {range}"),
        None => format!("no backup has all keys {range}"),
    }))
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
    let (mut newest_of, mut first_bad): (Vec<(KeyRange, String)>, _) = (Vec::new(), None);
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
    let (mut backups, mut unreadable) = (backups(store, newest_first.to_vec()), None);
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
    let time = |folder: &Folder| catalog::time_in(&folder.name);
    let is_before = |folder: &&Folder| time(folder) < Some(at.wall_ms());
    let rising: Vec<&[Folder]> = folders.chunk_by(|one, next| time(one) <= time(next)).collect();
    let begun = rising.into_iter().rev().filter(|part| time(&part[0]) <= Some(at.wall_ms()));
    let later: Vec<&Folder> = begun.flatten().filter(|folder| !is_before(folder)).collect();
    let (mut later, mut lacking_files) = (backups(store, later), None);
    while let Some((_, later)) = later.next().await {
        let opened = match later {
            Ok(later) if !later.manifest.has_moment(at) || !later.manifest.range().covers(range) => continue,
            Ok(later) => chain(store, folders, later, at).await,
            Err(error) => Err(error),
        };
        // Another one can have the same moment.
        match opened {
            Err(error) if error.is_of_bad_backup() => skip(error),
            Err(error) => return Err(error),
            Ok(opened) => {
                if opened.last().has_files(store).await? {
                    lacking_files.iter().for_each(|first: &Chain| skip(first.last().without_files()));
                    return Ok(opened);
                }
                lacking_files.get_or_insert(opened);
            }
        }
    }
    if let Some(opened) = lacking_files {
        return Ok(opened);
    }
    let (mut before, mut after): (Vec<&Folder>, Vec<&Folder>) = folders.iter().partition(is_before);
    before.sort_by_key(|folder| Reverse(time(folder)));
    after.sort_by_key(|folder| time(folder));
    let nearest = [first_complete(store, before, range).await?, first_complete(store, after, range).await?];
    let nearest: Vec<String> = nearest.into_iter().flatten().collect();
    let nearest = match nearest.is_empty() {
        true => String::new(),
        false => format!("; the nearest ones: {}", nearest.join(" and ")),
    };
    Err(ReadError::NotFound(format!("no complete backup has the state at {}{nearest}", catalog::time_of(at))))
}

/// The name and the moment of the first of these backups that is complete and has all keys of a range.
async fn first_complete(
    store: &Store,
    folders: Vec<&Folder>,
    range: &KeyRange,
) -> Result<Option<String>, ReadError> {
    let mut backups = readable(store, folders);
    while let Some(Backup { folder, manifest, .. }) = backups.try_next().await? {
        if manifest.is_complete() && manifest.range().covers(range) {
            return Ok(Some(format!("{} (--to {})", folder.name, manifest.timestamp.0)));
        }
    }
    Ok(None)
}

/// Which earlier backups a chain may have.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Links {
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

async fn chain_of(
    links: Links,
    store: &Store,
    folders: &[Folder],
    last: Backup,
    at: Timestamp,
) -> Result<Chain, ReadError> {
    let earlier = folders.iter().rev().filter(|folder| folder.is_finished && folder.name < last.folder.name);
    let mut earlier = backups(store, earlier.collect());
    let (mut chain, mut causes) = (Chain { backups: vec![last], at }, BTreeMap::new());
    while chain.changes_since().is_some() {
        let may_complete = match earlier.next().await {
            None => false,
            Some((folder, Err(error))) if error.is_of_bad_backup() => {
                causes.insert(folder.name.as_str(), error);
                true
            }
            Some((_, backup)) => {
                let backup = backup?;
                let is_skipped = links == Links::WithAllFiles && !backup.has_files(store).await?;
                is_skipped || chain.add(backup)
            }
        };
        if !may_complete {
            let Backup { folder, manifest, .. } = &chain.backups[0];
            let previous = manifest.previous.as_deref().unwrap_or_default();
            let cause = causes.get(previous).map(|error| format!(": {error}")).unwrap_or_default();
            let reason = format!("backup {previous}, which it continues, is missing or damaged{cause}");
            return Err(ReadError::Damaged { backup: folder.name.clone(), reason });
        }
    }
    Ok(chain)
}

/// Reads the manifests of backups in the given order.
pub fn backups<'a>(
    store: &'a Store,
    mut folders: Vec<&'a Folder>,
) -> BoxStream<'a, (&'a Folder, Result<Backup, ReadError>)> {
    let read = move |folder: &'a Folder| async move { (folder, backup(store, folder).await) };
    let rest = folders.split_off(MANIFESTS_ALONE.min(folders.len()));
    stream::iter(folders).then(read).chain(stream::iter(rest).map(read).buffered(MANIFESTS_AT_ONCE)).boxed()
}

/// Leaves out the bad ones.
fn readable<'a>(store: &'a Store, folders: Vec<&'a Folder>) -> BoxStream<'a, Result<Backup, ReadError>> {
    let backups = backups(store, folders).filter_map(|(_, backup)| {
        ready(Some(backup).filter(|backup| !backup.as_ref().is_err_and(ReadError::is_of_bad_backup)))
    });
    backups.boxed()
}

async fn backup(store: &Store, folder: &Folder) -> Result<Backup, ReadError> {
    let damaged = |reason| ReadError::Damaged { backup: folder.name.clone(), reason };
    if !folder.is_finished {
        return Err(damaged("it is unfinished".to_owned()));
    }
    let content = match store.read(&folder.path(MANIFEST)).await {
        Err(error) if error.concerns_one_file() => {
            return Err(ReadError::Unreadable { backup: folder.name.clone(), reason: error.to_string() });
        }
        content => content?.ok_or_else(|| damaged(format!("{MANIFEST} is missing")))?,
    };
    let (manifest, key) = envelope::decode(&content, store.keys()).map_err(damaged)?;
    let misplaced = |reason| ReadError::Misplaced { backup: folder.name.clone(), reason };
    folder.check_is_home_of(&manifest).map_err(misplaced)?;
    Ok(Backup { folder: folder.clone(), manifest, key })
}

/// What `prune` must know of these backups. A manifest in `known` is read again only if the listing of its folder has changed.
/// Both are of one cluster, in the order of their names.
pub async fn candidates(
    store: &Store,
    folders: Vec<Folder>,
    known: &[&Candidate],
) -> Result<Vec<Candidate>, ReadError> {
    let candidates = stream::iter(folders).map(|folder| async move {
        let index = known.binary_search_by_key(&&folder.name, |known| &known.folder.name).ok();
        let same = index.map(|index| known[index]).filter(|known| known.folder == folder);
        let finding = match same.and_then(Candidate::content) {
            Some(content) => Finding::Read(content.clone()),
            None => match backup(store, &folder).await {
                Ok(backup) => Finding::Read(Content::of(&backup.manifest, backup.has_files(store).await?)),
                Err(ReadError::Damaged { .. }) => Finding::Unusable,
                Err(error) if error.is_of_bad_backup() => Finding::Unknown(error.to_string()),
                Err(error) => return Err(error),
            },
        };
        Ok(Candidate { folder, finding })
    });
    candidates.buffered(MANIFESTS_AT_ONCE).try_collect().await
}

/// The key of the newest backup of a range, among the backups of one cluster. If the range has none yet, any key of another
/// range. `None`: a new backup without encryption is no surprise.
pub async fn key_in_use(
    store: &Store,
    folders: &[Folder],
    range: &KeyRange,
) -> Result<Option<String>, ReadError> {
    let (mut backups, mut key) = (readable(store, folders.iter().rev().collect()), None);
    while let Some(Backup { manifest, .. }) = backups.try_next().await? {
        if manifest.range() == *range {
            return Ok(manifest.key);
        }
        key = key.or(manifest.key);
    }
    Ok(key)
}

/// Why a backup that should be incremental is a full copy.
#[derive(Debug, thiserror::Error)]
pub enum NotContinued {
    #[error("no complete backup of these keys is recent enough to continue it")]
    NoneIsRecent,
    #[error("the cluster was recovered after backup {0}")]
    Recovered(String),
    #[error("the cluster was recovered, and backup {0} does not say whether it was made before that")]
    MaybeRecovered(String),
    #[error("placement did not say whether the cluster was recovered since the last backup")]
    UnknownRecovery,
    #[error("backup {0} has another encryption")]
    OtherKey(String),
    #[error("backup {0} needs an earlier one that is missing or damaged")]
    Broken(String),
}

/// Whether the newest complete backup of a range can be restored, among the backups of one cluster. Otherwise, one that continues
/// it would be useless too. Reads the manifests of its whole chain.
pub async fn check_chain(
    store: &Store,
    folders: &[Folder],
    range: &KeyRange,
) -> Result<Result<(), NotContinued>, ReadError> {
    let mut backups = readable(store, folders.iter().rev().collect());
    while let Some(backup) = backups.try_next().await? {
        if backup.manifest.is_complete()
            && backup.manifest.range() == *range
            && backup.has_files(store).await?
        {
            let at = backup.manifest.timestamp;
            return match chain_of(Links::WithAllFiles, store, folders, backup, at).await {
                Err(ReadError::Damaged { backup, .. }) => Ok(Err(NotContinued::Broken(backup))),
                opened => opened.map(|_| Ok(())),
            };
        }
    }
    Ok(Ok(()))
}

/// The backup at which the changes of the next incremental one begin, among the backups of the cluster. That is the newest
/// one, but if it is full, its moment has no connection to the time before it. Then the changes begin at an earlier one,
/// so that every moment in between can be restored.
pub async fn to_continue(
    store: &Store,
    folders: &[Folder],
    range: &KeyRange,
    survey: &Survey,
    recovery: Option<&Recovery>,
) -> Result<Result<Backup, NotContinued>, ReadError> {
    let Some(recovery) = recovery else {
        return Ok(Err(NotContinued::UnknownRecovery));
    };
    // A tenth of the history is left as time for the hold.
    let usual = Timestamp::from_wall(survey.at.wall_ms().saturating_sub(survey.history_ms / 10 * 9));
    let oldest = survey.shards.iter().map(|shard| shard.oldest).max().unwrap_or(usual);
    // Older changes would have to be replaced by a copy of all keys. The hold of a long backup keeps more than usual.
    let (since, known_since) = (usual.min(oldest), usual.max(oldest));
    let is_recent = |folder: &&Folder| catalog::time_in(&folder.name) >= Some(since.wall_ms());
    let mut backups = readable(store, folders.iter().rev().filter(is_recent).collect());
    let mut found: Option<Backup> = None;
    while let Some(backup) = backups.try_next().await? {
        let Manifest { timestamp, .. } = backup.manifest;
        if !backup.manifest.is_complete()
            || backup.manifest.range() != *range
            || !backup.has_files(store).await?
        {
            continue;
        }
        if !recovery.continues(backup.manifest.recovery.as_ref()) {
            return Ok(found.ok_or(match backup.manifest.recovery {
                Some(_) => NotContinued::Recovered(backup.folder.name),
                None => NotContinued::MaybeRecovered(backup.folder.name),
            }));
        }
        // An old key is needed only for the moments before the first backup with the new one.
        let has_other_key = backup.manifest.key.as_deref() != store.keys().newest().map(BackupKey::id);
        if backup.lacking_key().is_some() || has_other_key && found.is_none() {
            return Ok(found.ok_or(NotContinued::OtherKey(backup.folder.name)));
        }
        if timestamp >= survey.at {
            continue;
        }
        if found.is_some() && timestamp < known_since {
            break;
        }
        let is_connected = backup.manifest.changes_since().is_some();
        found = Some(backup);
        if is_connected {
            break;
        }
    }
    Ok(found.ok_or(NotContinued::NoneIsRecent))
}

impl Backup {
    /// An error about this backup.
    pub fn damaged(&self, file: &FileEntry, reason: impl ToString) -> ReadError {
        let reason = format!("{}: {}", file.name, reason.to_string());
        ReadError::Damaged { backup: self.folder.name.clone(), reason }
    }

    /// Whether the folder has all data files, with the right lengths. Reads only those about which the listing disagrees, since
    /// it can be older than the manifest.
    pub async fn has_files(&self, store: &Store) -> Result<bool, StoreError> {
        for file in &self.manifest.files {
            let listed = self.folder.files.get(&file.name);
            if listed.is_some_and(|bytes| bytes.is_none_or(|bytes| bytes == file.bytes)) {
                continue;
            }
            let content = store.read_if_possible(&self.folder.path(&file.name)).await?;
            if content.is_none_or(|content| content.len() as u64 != file.bytes) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The error of a backup that does not [have its files](Backup::has_files).
    pub fn without_files(&self) -> ReadError {
        let reason = "a data file is missing or has the wrong length".to_owned();
        ReadError::Damaged { backup: self.folder.name.clone(), reason }
    }

    /// Fails if the backup lacks its key.
    pub fn check_key(&self) -> Result<(), ReadError> {
        let needs = |key: &str| ReadError::NeedsKey { backup: self.folder.name.clone(), key: key.to_owned() };
        self.lacking_key().map(needs).map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::backup::manifest::FORMAT;
    use quorate_base::types::Key;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn at(second: u64) -> Timestamp {
        Timestamp::from_wall(1_766_188_800_000 + second * 1_000)
    }

    fn store_in(place: &tempfile::TempDir) -> Store {
        Store::open(place.path().to_str().unwrap(), &|_| None).unwrap()
    }

    async fn folders_in(store: &Store) -> Vec<Folder> {
        store.folders(&catalog::Scope::default()).await.unwrap()
    }

    /// Writes the manifest of `backup create --incremental`. Without `recovery`, it is not complete.
    async fn back_up(store: &Store, second: u64, recovery: Option<&str>) -> Result<Backup, NotContinued> {
        let (at, cluster) = (at(second), CLUSTER.to_string());
        let recovery = recovery.map(|id| Recovery(id.to_owned()));
        let survey =
            Survey { at, shards: Vec::new(), ahead: Vec::new(), silent: Vec::new(), history_ms: 600_000 };
        let folders = folders_in(store).await;
        let previous =
            to_continue(store, &folders, &KeyRange::ALL, &survey, recovery.as_ref()).await.unwrap();
        let name = catalog::name_after(catalog::name_of(at, 1), &folders);
        store.write(&catalog::path(&cluster, &name, "data"), Bytes::new()).await.unwrap();
        let path = catalog::path(&cluster, &name, MANIFEST);
        let file = FileEntry {
            name: "data".to_owned(),
            start: Key::new(),
            end: None,
            from: previous.as_ref().map_or(Timestamp::ZERO, |previous| previous.manifest.timestamp),
            to: at,
            records: 0,
            bytes: 0,
            longest_key: 0,
            sha256: String::new(),
        };
        let manifest = Manifest {
            format: FORMAT,
            needs: Vec::new(),
            program: String::new(),
            key: None,
            cluster,
            definitions_complete: recovery.is_some(),
            users: None,
            recovery,
            timestamp: at,
            time: String::new(),
            start: Key::new(),
            end: None,
            previous: None,
            files: vec![file],
            missing: Vec::new(),
            outside: Vec::new(),
            definitions: Vec::new(),
            etcd_keyspaces: Vec::new(),
        };
        store.write(&path, manifest.encode()).await.unwrap();
        previous
    }

    /// The timestamps of the backups that a restore reads.
    async fn opened(store: &Store, second: Option<u64>) -> Result<Vec<Timestamp>, ReadError> {
        let wanted = Wanted { cluster: None, name: None, at: second.map(at), keys: WantedKeys::All };
        let chain = open(store, &folders_in(store).await, &wanted, &|warning| panic!("{warning}")).await?;
        Ok(chain.backups.iter().map(|backup| backup.manifest.timestamp).collect())
    }

    #[tokio::test]
    async fn backups_after_a_recovery_begin_anew_and_are_the_newest_despite_lower_timestamps() {
        let place = tempfile::tempdir().unwrap();
        let store = store_in(&place);
        assert!(matches!(back_up(&store, 10, Some("")).await, Err(NotContinued::NoneIsRecent)));
        assert_eq!(back_up(&store, 50, Some("")).await.unwrap().manifest.timestamp, at(10));
        assert!(matches!(back_up(&store, 20, Some("7")).await, Err(NotContinued::Recovered(_))));
        assert_eq!(opened(&store, None).await.unwrap(), [at(20)]);
        assert_eq!(back_up(&store, 30, Some("7")).await.unwrap().manifest.timestamp, at(20));
        assert_eq!(opened(&store, Some(40)).await.unwrap(), [10, 50].map(at));
        assert_eq!(back_up(&store, 60, Some("7")).await.unwrap().manifest.timestamp, at(30));
        assert_eq!(opened(&store, None).await.unwrap(), [20, 30, 60].map(at));
        assert_eq!(opened(&store, Some(25)).await.unwrap(), [20, 30].map(at));
        assert_eq!(opened(&store, Some(15)).await.unwrap(), [10, 50].map(at));

        let all = candidates(&store, folders_in(&store).await, &[]).await.unwrap();
        let deleted = catalog::deletable(&all, CLUSTER, 1).into_iter().map(|folder| folder.name.clone());
        assert_eq!(deleted.collect::<Vec<_>>(), [10, 50].map(|second| catalog::name_of(at(second), 1)));
    }

    #[tokio::test]
    async fn only_complete_backups_are_named_as_the_nearest_ones() {
        let place = tempfile::tempdir().unwrap();
        let store = store_in(&place);
        for (second, recovery) in [(10, Some("")), (20, None), (40, None)] {
            back_up(&store, second, recovery).await.unwrap_err();
        }
        let message = opened(&store, Some(30)).await.unwrap_err().to_string();
        assert!(
            message.ends_with(&format!(
                "the nearest ones: {} (--to {})",
                catalog::name_of(at(10), 1),
                at(10).0
            )),
            "{message}"
        );
    }
}
