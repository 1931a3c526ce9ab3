//! Tells a backup that still runs from one that was interrupted.
//!
//! A running backup renews a mark in its folder. The mark has the time of its machine, and another machine may read it. So
//! it is only a hint: a backup also looks for its files before it writes the manifest.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use quorate_base::env::clock::Clock;
use quorate_base::types::KeyRange;

use crate::backup::catalog::Folder;
use crate::backup::store::{Store, StoreError};

/// The name of the mark's file.
pub const MARK: &str = "running.json";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// A full copy with an older mark does not keep another one from starting. Longer than the retries of an upload.
const COPYING_MS_MAX: u64 = 60_000;
/// A backup with an older mark may be deleted. Long, since a mistake costs the whole backup.
const KEPT_MS_MAX: u64 = 3_600_000;

#[derive(Serialize, Deserialize)]
struct Mark {
    /// Milliseconds since the Unix epoch.
    renewed_ms: u64,
    /// The range of a full copy, as text; `None` for an incremental backup.
    full_copy_of: Option<String>,
}

/// Keeps a mark at `path` until `backup` ends. The backup continues if the storage refuses that.
pub async fn during<T>(
    store: &Store,
    path: &str,
    full_copy_of: Option<&KeyRange>,
    clock: &Clock,
    backup: impl Future<Output = T>,
) -> T {
    let (end, mut ended) = oneshot::channel::<()>();
    let backup = async move {
        let result = backup.await;
        drop(end);
        result
    };
    // A write is never cancelled, or it could land after the deletion.
    let renewals = async move {
        // Most incremental backups end before they need a mark.
        let mut pause = if full_copy_of.is_some() { Duration::ZERO } else { RENEWAL_INTERVAL };
        let mut is_marked = false;
        while timeout(pause, &mut ended).await.is_err() {
            let mark =
                Mark { renewed_ms: clock.wall_ms(), full_copy_of: full_copy_of.map(KeyRange::to_string) };
            let content = serde_json::to_vec(&mark).expect("the fields are plain values");
            let _ = store.write(path, content.into()).await;
            (pause, is_marked) = (RENEWAL_INTERVAL, true);
        }
        if is_marked {
            let _ = store.delete(path).await;
        }
    };
    tokio::join!(backup, renewals).0
}

/// Whether a backup may still be running, so that its files must stay.
pub async fn may_be_running(store: &Store, folder: &Folder, now_ms: u64) -> Result<bool, StoreError> {
    Ok(mark_of(store, folder).await?.is_some_and(|mark| mark.renewed_ms.abs_diff(now_ms) <= KEPT_MS_MAX))
}

/// The name of a backup that is copying all keys of this range.
pub async fn full_copy_of(
    store: &Store,
    folders: &[Folder],
    range: &KeyRange,
    now_ms: u64,
) -> Result<Option<String>, StoreError> {
    for folder in folders {
        if let Some(mark) = mark_of(store, folder).await?
            && mark.full_copy_of == Some(range.to_string())
            && mark.renewed_ms.abs_diff(now_ms) <= COPYING_MS_MAX
        {
            return Ok(Some(folder.name.clone()));
        }
    }
    Ok(None)
}

async fn mark_of(store: &Store, folder: &Folder) -> Result<Option<Mark>, StoreError> {
    if folder.is_finished || !folder.has(MARK) {
        return Ok(None);
    }
    Ok(store
        .read_if_possible(&folder.path(MARK))
        .await?
        .and_then(|content| serde_json::from_slice(&content).ok()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::catalog;
    use quorate_base::types::Timestamp;

    #[tokio::test]
    async fn a_backup_counts_as_running_while_its_mark_is_recent() {
        let place = tempfile::tempdir().unwrap();
        let store = Store::open(place.path().to_str().unwrap(), &|_| None).unwrap();
        let name = catalog::name_of(Timestamp::from_wall(1_766_188_803_120), 1);
        let (path, all) = (catalog::path(&"0".repeat(32), &name, MARK), KeyRange::ALL);
        let backup = async {
            while store.read(&path).await.unwrap().is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let folders = store.folders(&catalog::Scope::default()).await.unwrap();
            for (range, now_ms, is_found) in [
                (all.clone(), 59_000, true),
                (all.clone(), 61_000, false),
                (KeyRange::of_prefix(b"a"), 0, false),
            ] {
                let found = full_copy_of(&store, &folders, &range, now_ms).await.unwrap();
                assert_eq!(found, is_found.then(|| name.clone()), "{range} after {now_ms} ms");
            }
            assert!(may_be_running(&store, &folders[0], KEPT_MS_MAX).await.unwrap());
            assert!(!may_be_running(&store, &folders[0], KEPT_MS_MAX + 1).await.unwrap());
        };
        during(&store, &path, Some(&all), &Clock::manual(0), backup).await;
        assert_eq!(store.list().await.unwrap(), Vec::<String>::new());
    }
}
