//! Watches all keys from the beginning, during the faults. Now and then it continues at another node. At some resolved
//! timestamps, the keys that result from the changes are compared with the writes of all clients, like the copies.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::StreamExt;
use quorate::client::{Kv, WatchOptions};
use quorate::env::rng::Randomness;
use quorate::error::Error;
use quorate::testkit::mix::Target;
use quorate::testkit::mix::copies::KeysAt;
use quorate::testkit::observed::Moment;
use quorate::types::read::WatchStart;
use quorate::types::request::{KeyVersion, Versioned};
use quorate::types::{Key, KeyRange, Timestamp};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use super::claims::Claim;
use super::copies;

/// How often the resolved timestamp rises.
const PROGRESS_MS: u64 = 300;
const PROGRESS: Duration = Duration::from_millis(PROGRESS_MS);
/// Between two compared states.
const KEPT_INTERVAL: Duration = Duration::from_secs(1);
/// Most time at one node.
const STAY_MAX_MS: u64 = 6_000;

/// A running watch.
pub struct Watcher {
    found: Arc<Mutex<Found>>,
    task: JoinHandle<()>,
}

/// What a watch has returned.
#[derive(Default)]
pub struct Found {
    pub states: Vec<KeysAt>,
    pub claims: Vec<Claim>,
    pub violations: Vec<String>,
    pub changes: u64,
}

impl Watcher {
    /// Must return before the clients write.
    pub async fn start(target: &Target) -> Watcher {
        let found = Arc::<Mutex<Found>>::default();
        let clients = (0..target.addresses.len()).map(|first| Kv::new(copies::sender(target, first)));
        let watched = Watched { found: Arc::clone(&found), ..Watched::default() };
        let task = tokio::spawn(watched.follow(clients.collect()));
        while lock(&found).states.is_empty() {
            sleep(PROGRESS).await;
        }
        Watcher { found, task }
    }

    /// Number of changes so far. `None`: the watch has ended, because the history was gone.
    pub fn changes(&self) -> Option<u64> {
        (!self.task.is_finished()).then(|| lock(&self.found).changes)
    }

    /// Stops at once.
    pub fn stop(self) -> Found {
        self.task.abort();
        std::mem::take(&mut lock(&self.found))
    }
}

fn lock(found: &Mutex<Found>) -> MutexGuard<'_, Found> {
    found.lock().expect("nothing panics under this lock")
}

#[derive(Default)]
struct Watched {
    found: Arc<Mutex<Found>>,
    /// The keys at the resolved timestamp.
    keys: BTreeMap<Key, Versioned>,
    resolved: Timestamp,
    /// Changes above it.
    later: Vec<KeyVersion>,
    kept: Option<Instant>,
}

impl Watched {
    async fn follow(mut self, clients: Vec<Kv>) {
        for client in clients.iter().cycle() {
            let start = match self.resolved {
                Timestamp::ZERO => WatchStart::Now,
                resolved => WatchStart::After(resolved),
            };
            // They are sent again.
            self.later.clear();
            let options = WatchOptions { progress: PROGRESS, ..WatchOptions::of(KeyRange::ALL).from(start) };
            let mut batches = client.watch(options);
            let until = Instant::now() + Duration::from_millis(PROGRESS_MS + Randomness.below(STAY_MAX_MS));
            while let Ok(Some(batch)) = timeout_at(until, batches.next()).await {
                match batch {
                    Ok(batch) => {
                        self.add(batch.changes);
                        batch.resolved.into_iter().for_each(|at| self.resolve(at));
                    }
                    // After a jump of a clock, the history is gone.
                    Err(Error::Invalid { field, .. }) if field == "after" => return,
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
            }
        }
    }

    fn add(&mut self, changes: Vec<KeyVersion>) {
        let mut found = lock(&self.found);
        found.changes += changes.len() as u64;
        for change in changes {
            let is_same = |before: &&KeyVersion| before.key == change.key;
            let before = self.later.iter().rev().find(is_same).map(|before| before.version);
            if change.version <= before.unwrap_or(self.resolved) {
                let key = change.key.escape_ascii();
                let (version, resolved) = (change.version, self.resolved);
                found.violations.push(format!(
                    "the watch returned version {version} of {key} after {before:?}, resolved up to {resolved}"
                ));
            }
            self.later.push(change);
        }
    }

    fn resolve(&mut self, at: Timestamp) {
        self.later.sort_by_key(|change| change.version);
        let count = self.later.partition_point(|change| change.version <= at);
        if self.resolved != Timestamp::ZERO {
            let claim = Claim::new("the watch", KeyRange::ALL, (self.resolved, at), &self.later[..count]);
            lock(&self.found).claims.push(claim);
        }
        for KeyVersion { key, value, version, .. } in self.later.drain(..count) {
            match value {
                Some(value) => drop(self.keys.insert(key, Versioned { value, version })),
                None => drop(self.keys.remove(&key)),
            }
        }
        self.resolved = at;
        if self.kept.is_none_or(|kept| kept.elapsed() >= KEPT_INTERVAL) {
            self.kept = Some(Instant::now());
            let keys = self.keys.clone();
            lock(&self.found).states.push(KeysAt { requested: Moment(0), at, keys });
        }
    }
}
