//! What `backup run` remembers of its place, so that the cost of a backup does not grow with the number of earlier ones.
//!
//! New names sort after the old ones. So a look lists only the end of the place, and keeps what it knew of the rest.

use std::cell::RefCell;
use std::rc::Rc;

use tokio::sync::Semaphore;

use quorate_base::types::ClusterId;

use crate::backup::catalog::{Candidate, Content, Folder, Scope};
use crate::backup::manifest::MANIFEST;
use crate::backup::reader::ReadError;
use crate::backup::running::MARK;
use crate::backup::schedule::Stock;
use crate::backup::store::{Store, StoreError};
use crate::backup::{catalog, reader};

/// The first file of a backup can appear after those of a later one, but not this long after the time in its name.
const OVERLAP_MS: u64 = 600_000;
/// Older backups whose end a look checks, at most. Each needs a request.
const RUNNING_MAX: usize = 4;

/// How much of the place a look lists. The first one lists all backups of the cluster.
#[derive(Debug, Clone, Copy)]
pub enum Depth<'a> {
    /// What can have been added since the last look.
    Recent,
    /// Also this backup and all later ones.
    From(&'a str),
    /// Also the newest full backup and all later ones.
    Chain,
    /// All backups of the cluster. The manifests of full ones are read again, because deletions rely on them.
    All,
}

/// The result of the looks so far. Several can be in progress, so that a long one delays no backup.
pub struct Inventory {
    known: RefCell<Option<Rc<Stock>>>,
    /// One permit: other looks wait for the first one instead of reading all manifests too.
    first_look: Semaphore,
}

impl Default for Inventory {
    fn default() -> Inventory {
        Inventory { known: RefCell::default(), first_look: Semaphore::new(1) }
    }
}

impl Inventory {
    /// The backups of a cluster. `now_ms` is the time of the cluster. Cancel-safe: it changes the inventory only at its end.
    pub async fn look(
        &self,
        store: &Store,
        cluster: ClusterId,
        now_ms: u64,
        depth: Depth<'_>,
    ) -> Result<Rc<Stock>, ReadError> {
        let _permit = match self.known(cluster) {
            Some(_) => None,
            None => Some(self.first_look.acquire().await),
        };
        let known =
            self.known(cluster).unwrap_or_else(|| Rc::new(Stock { cluster, now_ms, backups: Vec::new() }));
        let scope = scope(&known, now_ms, depth);
        let mut folders = finished_outside(&scope, store, &known).await?;
        folders.extend(store.folders(&scope).await?);
        let is_trusted = |backup: &&Candidate| {
            !matches!(depth, Depth::All) || !backup.content().is_some_and(Content::is_full)
        };
        let trusted: Vec<&Candidate> = known.backups.iter().filter(is_trusted).collect();
        let found = reader::candidates(store, folders, &trusted).await?;
        // Another look may have ended meanwhile.
        let latest = self.known(cluster).unwrap_or_else(|| Rc::clone(&known));
        let stock = Rc::new(Stock { cluster, now_ms, backups: merged(&latest.backups, &scope, found) });
        self.known.replace(Some(Rc::clone(&stock)));
        Ok(stock)
    }

    /// Forgets backups that were deleted, which are given oldest first.
    pub fn forget(&self, deleted: &[&Folder]) {
        if let Some(known) = &mut *self.known.borrow_mut() {
            let is_kept = |backup: &Candidate| {
                deleted.binary_search_by_key(&&backup.folder.name, |folder| &folder.name).is_err()
            };
            Rc::make_mut(known).backups.retain(is_kept);
        }
    }

    fn known(&self, cluster: ClusterId) -> Option<Rc<Stock>> {
        self.known.borrow().clone().filter(|known| known.cluster == cluster)
    }
}

fn scope(known: &Stock, now_ms: u64, depth: Depth<'_>) -> Scope {
    let cluster = known.cluster.to_string();
    let settled_ms = known.now_ms.min(now_ms).saturating_sub(OVERLAP_MS);
    let mut names = known.backups.iter().map(|backup| backup.folder.name.as_str());
    let Some(settled) = names.rfind(|name| catalog::time_in(name) <= Some(settled_ms)) else {
        return Scope::of_cluster(&cluster);
    };
    let from = match depth {
        Depth::Recent => None,
        Depth::From(name) => Some(name),
        Depth::Chain => known.start_of_chain().map(|folder| folder.name.as_str()),
        Depth::All => return Scope::of_cluster(&cluster),
    };
    match from.filter(|from| *from <= settled) {
        Some(from) => Scope::from_backup(&cluster, from),
        None => Scope::after_backup(&cluster, settled),
    }
}

/// The backups before a scope that were running, and have a manifest now. Oldest first.
async fn finished_outside(scope: &Scope, store: &Store, known: &Stock) -> Result<Vec<Folder>, StoreError> {
    let was_running =
        |folder: &&Folder| !folder.is_finished && folder.has(MARK) && !scope.contains(&folder.path(""));
    let mut finished = Vec::new();
    for folder in
        known.backups.iter().rev().map(|backup| &backup.folder).filter(was_running).take(RUNNING_MAX)
    {
        if store.read_if_possible(&folder.path(MANIFEST)).await?.is_some() {
            finished.extend(store.folders(&Scope::of_backup(&folder.cluster, &folder.name)).await?);
        }
    }
    finished.reverse();
    Ok(finished)
}

/// The backups that were found, and the other known ones outside of the scope.
fn merged(known: &[Candidate], scope: &Scope, mut found: Vec<Candidate>) -> Vec<Candidate> {
    found.extend(known.iter().filter(|backup| !scope.contains(&backup.folder.path(""))).cloned());
    // The sort is stable, so a backup that was found replaces the known one.
    found.sort_by(|one, other| one.folder.name.cmp(&other.folder.name));
    found.dedup_by(|one, other| one.folder.name == other.folder.name);
    found
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use quorate_base::types::Timestamp;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn time_ms(minute: u64) -> u64 {
        1_766_188_800_000 + minute * 60_000
    }

    #[tokio::test]
    async fn a_look_finds_backups_that_begin_or_end_after_later_ones() {
        let (place, inventory) = (tempfile::tempdir().unwrap(), Inventory::default());
        let store = Store::open(place.path().to_str().unwrap(), &|_| None).unwrap();
        let name = |minute| catalog::name_of(Timestamp::from_wall(time_ms(minute)), 1);
        let path = |minute, file: &str| catalog::path(&CLUSTER.to_string(), &name(minute), file);
        let finished = async |minute: u64, depth: Depth<'static>| -> Vec<String> {
            let stock = inventory.look(&store, CLUSTER, time_ms(minute), depth).await.unwrap();
            let folders = stock.backups.iter().map(|backup| &backup.folder);
            folders.filter(|folder| folder.is_finished).map(|folder| folder.name.clone()).collect()
        };
        for (minute, file) in [(0, MANIFEST), (1, MARK), (5, MANIFEST), (60, MANIFEST)] {
            store.write(&path(minute, file), Bytes::new()).await.unwrap();
        }
        assert_eq!(finished(60, Depth::Recent).await, [0, 5, 60].map(name));
        for minute in [1, 59, 65] {
            store.write(&path(minute, MANIFEST), Bytes::new()).await.unwrap();
        }
        store.delete(&path(0, MANIFEST)).await.unwrap();
        assert_eq!(finished(200, Depth::Recent).await, [0, 1, 5, 59, 60, 65].map(name));
        assert_eq!(finished(200, Depth::All).await, [1, 5, 59, 60, 65].map(name));
    }
}
