//! Copies all keys at one timestamp after the other during the faults. Each copy is read from the replicas of two nodes, the
//! second time at a past timestamp, and sometimes as a full backup. A third one is the copy before with the files of an
//! incremental backup. Backups divide their ranges after a few keys. The checks come after the run.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt;
use quorate::backup::catalog;
use quorate::backup::copier::{Copier, Node};
use quorate::backup::dividing::DivisionSizes;
use quorate::backup::file::FileReader;
use quorate::backup::keys::Keys;
use quorate::backup::manifest::FileEntry;
use quorate::backup::recovery::Recovery;
use quorate::backup::store::Store;
use quorate::client::kv::{ReadOptions, ScanOptions};
use quorate::client::snapshot::Survey;
use quorate::client::{Admin, Kv, RequestIds, Sender, Snapshots, sender};
use quorate::env::rng::Randomness;
use quorate::error::Result;
use quorate::testkit::mix::Target;
use quorate::testkit::mix::copies::KeysAt;
use quorate::types::request::{KeyVersion, ReadKind, Versioned};
use quorate::types::{Key, KeyRange, Timestamp};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::claims::Claim;

/// Pause before each copy.
const PAUSE: Duration = Duration::from_millis(400);

/// Time limit of a request. Faults usually end earlier.
const READ_MAX: Duration = Duration::from_secs(6);

/// Time limit for asking placement. Copies that are no backups continue without it.
const RECOVERY_WAIT: Duration = Duration::from_millis(500);

/// One round in so many has a full backup. Its many files take longer than a scan.
const ROUNDS_PER_FULL_BACKUP: usize = 5;

/// A backup divides a range only while it has fewer than two for each of its connections.
const BACKUP_CONNECTIONS: usize = 3;

/// The copies, and what the incremental backups claim to contain.
type Finished = (Vec<KeysAt>, Vec<Claim>);

/// Running copies.
pub struct Copies {
    finished: Arc<Mutex<Finished>>,
    task: JoinHandle<()>,
}

impl Copies {
    /// Starts with the first copy. The backups are encrypted if there are keys.
    pub fn start(target: &Target, backup_keys: &Keys) -> Copies {
        let finished = Arc::<Mutex<Finished>>::default();
        let with_keys = |first| Reader { backup_keys: backup_keys.clone(), ..reader(target, first) };
        let readers = (0..target.addresses.len()).map(with_keys).collect();
        let task = tokio::spawn(copy_repeatedly(target.clone(), readers, Arc::clone(&finished)));
        Copies { finished, task }
    }

    /// Stops at once. Returns the finished copies.
    pub fn stop(self) -> Finished {
        self.task.abort();
        std::mem::take(&mut self.finished.lock().expect("nothing panics under this lock"))
    }
}

/// Reads the replicas of one node as long as it answers.
pub struct Reader {
    pub snapshots: Snapshots,
    address: String,
    sender: Arc<Sender>,
    backup_keys: Keys,
}

/// A new key for backups. The seed determines it, and the salts of the files.
pub fn new_key() -> Keys {
    Keys::parse(&Keys::default().another().line()).expect("the line has a key")
}

/// A client that begins at the node with this index.
pub fn sender(target: &Target, first: usize) -> Arc<Sender> {
    let wall = target.wall.clone();
    let ids = RequestIds::new(move || wall.wall_ms(), || Randomness.bytes());
    let options = sender::Options { deadline: READ_MAX, first, ..sender::Options::default() };
    let sender = Sender::new(Arc::clone(&target.channel), target.addresses.clone(), Arc::new(ids), options);
    Arc::new(sender.expect("there are addresses"))
}

/// Begins at the node with this index. Its backups are not encrypted.
pub fn reader(target: &Target, first: usize) -> Reader {
    let sender = sender(target, first);
    let snapshots = Snapshots::new(Kv::new(Arc::clone(&sender)), Admin::new(Arc::clone(&sender)));
    Reader { snapshots, address: target.addresses[first].clone(), sender, backup_keys: Keys::default() }
}

async fn copy_repeatedly(target: Target, readers: Vec<Reader>, finished: Arc<Mutex<Finished>>) {
    let mut before: Option<(Recovery, KeysAt)> = None;
    for (round, (first, second)) in readers.iter().zip(readers.iter().cycle().skip(1)).cycle().enumerate() {
        sleep(PAUSE).await;
        let recovery = first.recovery().await;
        let requested = target.moment();
        // A shard without a leader or with a wrong clock has no common timestamp with the others.
        let survey = first.snapshots.survey(&KeyRange::ALL).await.ok();
        let Some(survey) = survey.filter(|survey| survey.silent.is_empty() && survey.ahead.is_empty()) else {
            continue;
        };
        let at = survey.at;
        // The runs are too short to need it, but replicas must stay equal with it.
        let _ = first.snapshots.hold_history(&KeyRange::ALL, at).await;
        let mut copies: Vec<_> = first.keys(at).await.into_iter().collect();
        if round.is_multiple_of(ROUNDS_PER_FULL_BACKUP)
            && let Some(recovery) = &recovery
        {
            let files = second.back_up(recovery, survey.clone(), None).await;
            copies.extend(files.map(|files| restored(BTreeMap::new(), files)));
        } else {
            copies.extend(second.keys(at).await.ok());
        }
        let mut claims = Vec::new();
        if let Some((recorded, before)) =
            before.take().filter(|(_, before)| !copies.is_empty() && before.at < at)
            && let Some(recovery) = &recovery
            && let Some(files) = first.back_up(recovery, survey, Some((&recorded, before.at))).await
        {
            claims.extend(claim_of(&files, (before.at, at)));
            copies.push(restored(before.keys, files));
        }
        let copies: Vec<KeysAt> = copies.into_iter().map(|keys| KeysAt { requested, at, keys }).collect();
        before = recovery.zip(copies.first().cloned());
        let mut finished = finished.lock().expect("nothing panics under this lock");
        finished.0.extend(copies);
        finished.1.extend(claims);
    }
}

/// The files of a backup with their records.
pub type Files = Vec<(FileEntry, Vec<KeyVersion>)>;

/// `None` if some keys were copied in full, because their history was gone.
fn claim_of(files: &Files, span: (Timestamp, Timestamp)) -> Option<Claim> {
    let versions: Vec<KeyVersion> = files.iter().flat_map(|(_, versions)| versions.clone()).collect();
    let has_only_changes = files.iter().all(|(file, _)| !file.is_full());
    has_only_changes.then(|| Claim::new("an incremental backup", KeyRange::ALL, span, &versions))
}

/// The keys of a backup, with the files of the next one.
pub fn restored(mut keys: BTreeMap<Key, Versioned>, files: Files) -> BTreeMap<Key, Versioned> {
    for (file, mut versions) in files {
        keys.retain(|key, _| !file.is_full() || !file.range().contains(key));
        versions.sort_by_key(|one| one.version);
        for KeyVersion { key, value, version, .. } in versions {
            match value {
                Some(value) => drop(keys.insert(key, Versioned { value, version })),
                None => drop(keys.remove(&key)),
            }
        }
    }
    keys
}

impl Reader {
    async fn keys(&self, at: Timestamp) -> Result<BTreeMap<Key, Versioned>> {
        let mut scan = ScanOptions { page_keys: 20, ..ScanOptions::of(KeyRange::ALL) };
        scan.options = ReadOptions { read: ReadKind::Follower, deadline: None };
        let pages: Vec<_> = self.snapshots.scan(scan, at).try_collect().await?;
        let items = pages.into_iter().flat_map(|page| page.items);
        Ok(items.map(|item| (item.key, item.versioned)).collect())
    }

    fn node(&self) -> Node {
        Node {
            address: self.address.clone(),
            kv: Kv::new(Arc::clone(&self.sender)),
            admin: Admin::new(Arc::clone(&self.sender)),
        }
    }

    /// The last recovery of the cluster, if placement answers.
    pub async fn recovery(&self) -> Option<Recovery> {
        Recovery::last(&Admin::new(Arc::clone(&self.sender)), Some(RECOVERY_WAIT)).await.ok()
    }

    /// Makes a backup as `backup create --incremental` does, and reads its files. `recovery` must have been read before the
    /// survey. `previous` has that and the timestamp of the last backup. `None` if it has failed, or is not complete.
    pub async fn back_up(
        &self,
        recovery: &Recovery,
        survey: Survey,
        previous: Option<(&Recovery, Timestamp)>,
    ) -> Option<Files> {
        let continued =
            previous.filter(|&(recorded, at)| recovery.continues(Some(recorded)) && at < survey.at);
        let after = continued.map_or(Timestamp::ZERO, |(_, at)| at);
        let directory = tempfile::tempdir().expect("there is a directory for temporary files");
        let store = Store::open(&directory.path().to_string_lossy(), &|_| None).expect("it is a path");
        let store = store.with_keys(self.backup_keys.clone());
        let copier = Copier {
            nodes: (0..BACKUP_CONNECTIONS).map(|_| self.node()).collect(),
            survey,
            after,
            store: store.clone(),
            folder: ("cluster".to_owned(), "backup".to_owned()),
            throttle: Default::default(),
            ranges_max: 2 * BACKUP_CONNECTIONS,
            division: DivisionSizes::TINY,
            last_file: 0.into(),
        };
        let copied = copier.copy(&KeyRange::ALL, |_| {}).await.ok();
        let copied = copied.filter(|copied| copied.missing.is_empty() && copied.outside.is_empty())?;
        if self.recovery().await? != *recovery {
            return None;
        }
        let mut files = Vec::new();
        for file in copied.files {
            let bytes = store.read(&catalog::path("cluster", "backup", &file.name)).await;
            let mut bytes = bytes.ok().flatten().expect("the file was written");
            if let Some(key) = self.backup_keys.newest() {
                bytes = key.open(bytes.into(), b"").expect("the file is encrypted with the key").into();
            }
            let mut reader =
                FileReader::open(bytes, file.range(), file.to, !file.is_full()).expect("it is whole");
            let batches = std::iter::from_fn(|| reader.batch().expect("it is whole"));
            files.push((file, batches.flatten().collect()));
        }
        Some(files)
    }
}
