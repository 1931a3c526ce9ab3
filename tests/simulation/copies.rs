//! Copies all keys at one timestamp after the other during the faults, as a backup does. Each copy is read from the
//! replicas of two nodes, the second time at a past timestamp. A third one is made of the copy before and the changes since
//! then. The checks come after the run.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt;
use quorate::client::kv::{ReadOptions, ScanOptions};
use quorate::client::{Admin, Kv, RequestIds, Sender, Snapshots, sender};
use quorate::env::rng::Randomness;
use quorate::error::Result;
use quorate::testkit::mix::Target;
use quorate::testkit::mix::copies::KeysAt;
use quorate::types::request::{KeyVersion, ReadKind, Versioned};
use quorate::types::{Key, KeyRange, Timestamp};
use quorate::wire::request::ReadChanges;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Pause before each copy.
const PAUSE: Duration = Duration::from_millis(400);

/// Time limit of a request. Faults usually end earlier.
const READ_MAX: Duration = Duration::from_secs(6);

/// Running copies.
pub struct Copies {
    finished: Arc<Mutex<Vec<KeysAt>>>,
    task: JoinHandle<()>,
}

impl Copies {
    /// Starts with the first copy.
    pub fn start(target: &Target) -> Copies {
        let finished = Arc::<Mutex<Vec<KeysAt>>>::default();
        let readers = (0..target.addresses.len()).map(|first| reader(target, first)).collect();
        let task = tokio::spawn(copy_repeatedly(target.clone(), readers, Arc::clone(&finished)));
        Copies { finished, task }
    }

    /// Stops at once. Returns the finished copies.
    pub fn stop(self) -> Vec<KeysAt> {
        self.task.abort();
        std::mem::take(&mut self.finished.lock().expect("nothing panics under this lock"))
    }
}

/// Reads the replicas of one node as long as it answers.
struct Reader {
    snapshots: Snapshots,
    admin: Admin,
}

/// A client that begins at the node with this index.
pub fn sender(target: &Target, first: usize) -> Arc<Sender> {
    let wall = target.wall.clone();
    let ids = RequestIds::new(move || wall.wall_ms(), || Randomness.bytes());
    let options = sender::Options { deadline: READ_MAX, first, ..sender::Options::default() };
    let sender = Sender::new(Arc::clone(&target.channel), target.addresses.clone(), Arc::new(ids), options);
    Arc::new(sender.expect("there are addresses"))
}

fn reader(target: &Target, first: usize) -> Reader {
    let sender = sender(target, first);
    let admin = Admin::new(Arc::clone(&sender));
    Reader { snapshots: Snapshots::new(Kv::new(sender), admin.clone()), admin }
}

async fn copy_repeatedly(target: Target, readers: Vec<Reader>, finished: Arc<Mutex<Vec<KeysAt>>>) {
    let mut before: Option<KeysAt> = None;
    for (first, second) in readers.iter().zip(readers.iter().cycle().skip(1)).cycle() {
        sleep(PAUSE).await;
        let requested = target.moment();
        // A shard without a leader or with a wrong clock has no common timestamp with the others.
        let Ok(at) = first.snapshots.now(&KeyRange::ALL).await else {
            continue;
        };
        let mut copies = vec![first.keys(at).await, second.keys(at).await];
        if let Some(before) = before.take().filter(|_| copies.iter().any(Result::is_ok)) {
            copies.push(first.keys_after(before, at).await);
        }
        let copies = copies.into_iter().flatten().map(|keys| KeysAt { requested, at, keys });
        let copies: Vec<KeysAt> = copies.collect();
        before = copies.first().cloned();
        finished.lock().expect("nothing panics under this lock").extend(copies);
    }
}

impl Reader {
    async fn keys(&self, at: Timestamp) -> Result<BTreeMap<Key, Versioned>> {
        let mut scan = ScanOptions { page_keys: 20, ..ScanOptions::of(KeyRange::ALL) };
        scan.options = ReadOptions { read: ReadKind::Follower, deadline: None };
        let pages: Vec<_> = self.snapshots.scan(scan, at).try_collect().await?;
        let items = pages.into_iter().flat_map(|page| page.items);
        Ok(items.map(|item| (item.key, item.versioned)).collect())
    }

    /// Reads only what has changed since another copy.
    async fn keys_after(&self, before: KeysAt, at: Timestamp) -> Result<BTreeMap<Key, Versioned>> {
        let (after, mut keys, mut versions) = (before.at, before.keys, Vec::new());
        let mut next = Some(ReadChanges { range: KeyRange::ALL, after, up_to: at, below: None });
        while let Some(wanted) = next {
            let page = self.admin.read_changes(wanted, None).await?;
            versions.extend(page.versions);
            next = page.rest.map(|range| ReadChanges { range, after, up_to: at, below: page.rest_below });
        }
        versions.sort_by_key(|one| one.version);
        for KeyVersion { key, value, version, .. } in versions {
            match value {
                Some(value) => drop(keys.insert(key, Versioned { value, version })),
                None => drop(keys.remove(&key)),
            }
        }
        Ok(keys)
    }
}
