//! Finds the backup that a new incremental one continues, and the key with which the backups are encrypted.

use futures::stream::TryStreamExt;

use quorate_base::types::timeline::Timeline;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::snapshot::Survey;

use crate::backup::catalog::{self, Folder};
use crate::backup::chain::Backup;
use crate::backup::choice::{Links, chain_of};
use crate::backup::keys::BackupKey;
use crate::backup::reader::{ReadError, readable};
use crate::backup::recovery::Recovery;
use crate::backup::store::Store;

/// The key of the newest backup of a range, among the backups of one cluster. If the range has none yet, any key of another
/// range. `None`: a new backup without encryption is no surprise.
pub async fn key_in_use(
    store: &Store,
    folders: &[Folder],
    range: &KeyRange,
) -> Result<Option<String>, ReadError> {
    let mut key = None;
    let mut backups = readable(store, folders.iter().rev().collect());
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
    #[error(
        "backup {0} is of another copy of this cluster, or the cluster was put back to a snapshot from before it"
    )]
    OtherTimeline(String),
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
        if is_whole(store, &backup, range).await? {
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
    timeline: Option<&Timeline>,
) -> Result<Result<Backup, NotContinued>, ReadError> {
    let Some(recovery) = recovery else {
        return Ok(Err(NotContinued::UnknownRecovery));
    };

    // A tenth of the history is left as time for the hold.
    let usual = Timestamp::from_wall(survey.at.wall_ms().saturating_sub(survey.history_ms / 10 * 9));
    let oldest = survey.shards.iter().map(|shard| shard.oldest).max().unwrap_or(usual);
    // Older changes would have to be replaced by a copy of all keys. The hold of a long backup keeps more than usual.
    let since = usual.min(oldest);
    let known_since = usual.max(oldest);

    let is_recent = |folder: &&Folder| catalog::time_in(&folder.name) >= Some(since.wall_ms());
    let mut backups = readable(store, folders.iter().rev().filter(is_recent).collect());
    let mut found: Option<Backup> = None;
    while let Some(backup) = backups.try_next().await? {
        if !is_whole(store, &backup, range).await? {
            continue;
        }

        if !recovery.continues(backup.manifest.recovery.as_ref()) {
            return Ok(found.ok_or(match backup.manifest.recovery {
                Some(_) => NotContinued::Recovered(backup.folder.name),
                None => NotContinued::MaybeRecovered(backup.folder.name),
            }));
        }

        if timeline.zip(backup.manifest.timeline.as_ref()).is_some_and(|(now, then)| !now.continues(then)) {
            return Ok(found.ok_or(NotContinued::OtherTimeline(backup.folder.name)));
        }

        // An old key is needed only for the moments before the first backup with the new one.
        let has_other_key = backup.manifest.key.as_deref() != store.keys().newest().map(BackupKey::id);
        if backup.lacking_key().is_some() || has_other_key && found.is_none() {
            return Ok(found.ok_or(NotContinued::OtherKey(backup.folder.name)));
        }

        let timestamp = backup.manifest.timestamp;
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

/// Whether a backup is a complete one of exactly this range, and has its files.
async fn is_whole(store: &Store, backup: &Backup, range: &KeyRange) -> Result<bool, ReadError> {
    let manifest = &backup.manifest;
    Ok(manifest.is_complete() && manifest.range() == *range && backup.has_files(store).await?)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::backup::choice::{Wanted, WantedKeys, open};
    use crate::backup::manifest::{FORMAT, FileEntry, MANIFEST, Manifest};
    use crate::backup::reader::candidates;
    use quorate_base::types::{ClusterId, Key};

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
            to_continue(store, &folders, &KeyRange::ALL, &survey, recovery.as_ref(), None).await.unwrap();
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
            lacks_users: false,
            recovery,
            timeline: None,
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

    #[tokio::test]
    async fn backups_behind_a_gap_are_not_named_as_the_nearest_ones() {
        let place = tempfile::tempdir().unwrap();
        let store = store_in(&place);
        for second in [10, 20, 30, 40, 50, 60] {
            back_up(&store, second, Some("")).await.ok();
        }
        let mut folders = folders_in(&store).await;
        folders.remove(2);

        let wanted = Wanted { cluster: None, name: None, at: Some(at(55)), keys: WantedKeys::All };
        let message = open(&store, &folders, &wanted, &drop).await.err().unwrap().to_string();
        let nearest = format!("the nearest ones: {} (--to {})", folders[1].name, at(20).0);
        assert!(message.ends_with(&nearest), "{message}");
    }
}
