//! A writer counts up, and readers at all nodes check the promises of reads that are not linearizable.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::{Outcome, ReadOptions, WriteOptions};
use quorate::env::rng::Randomness;
use quorate::testkit::mix::Target;
use quorate::types::request::ReadKind;
use quorate::types::{Key, Timestamp};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::copies;

/// In the shards of the bank, which are split and merged.
pub const KEY: Key = Key::from_static(b"bank/5/count");
const STALENESS: Duration = Duration::from_millis(800);
/// Mean pause of a client.
const PAUSE_MS: u64 = 100;

/// Running clients. Dropping it stops them.
pub struct WeakReads {
    _clients: JoinSet<()>,
    found: Arc<Mutex<Found>>,
}

#[derive(Default)]
struct Found {
    /// The versions of the key, and when they were acknowledged.
    acknowledged: Vec<(Instant, Timestamp)>,
    /// The version that the last read of the session has returned.
    session: Timestamp,
    checked: u64,
    violations: Vec<String>,
}

impl WeakReads {
    pub fn start(target: &Target) -> WeakReads {
        let (mut clients, found) = (JoinSet::new(), Arc::<Mutex<Found>>::default());
        let session = Kv::new(copies::sender(target, 0)).session();
        let at_nodes = (0..target.addresses.len()).map(|first| Kv::new(copies::sender(target, first)));
        clients.spawn(write(session, Arc::clone(&found)));
        clients.spawn(read(at_nodes.collect(), Arc::clone(&found)));
        WeakReads { _clients: clients, found }
    }

    /// Stops the clients and returns all violations.
    pub fn stop(self) -> Vec<String> {
        let mut found = lock(&self.found);
        let unchecked = (found.checked == 0).then(|| "no weak read has succeeded".to_owned());
        found.violations.drain(..).chain(unchecked).collect()
    }
}

fn lock(found: &Mutex<Found>) -> MutexGuard<'_, Found> {
    found.lock().expect("nothing panics under this lock")
}

async fn pause() {
    sleep(Duration::from_millis(1 + Randomness.below(2 * PAUSE_MS))).await;
}

async fn write(session: Kv, found: Arc<Mutex<Found>>) {
    loop {
        pause().await;
        let written = session.put(KEY, "".into(), WriteOptions::default()).await;
        if let Ok(Outcome::Done { version, .. }) = written.map(|written| written.outcome) {
            let mut found = lock(&found);
            found.acknowledged.push((Instant::now(), version));
            found.session = version;
        }
        let seen = lock(&found).session;
        if let Some(version) = check(&session, ReadKind::Follower, seen, &found).await {
            lock(&found).session = version;
        }
    }
}

async fn read(nodes: Vec<Kv>, found: Arc<Mutex<Found>>) {
    loop {
        pause().await;
        let kv = &nodes[Randomness.below(nodes.len() as u64) as usize];
        let before = |age: Duration| {
            let found = lock(&found);
            let old_enough = found.acknowledged.iter().rev().find(|(at, _)| at.elapsed() >= age);
            old_enough.map_or(Timestamp::ZERO, |(_, version)| *version)
        };
        let (last, earlier) = (before(Duration::ZERO), before(STALENESS));
        match Randomness.below(4) {
            0 => check(kv, ReadKind::After(last), last, &found).await,
            1 => check(kv, ReadKind::At(earlier), earlier, &found).await,
            _ => check(kv, ReadKind::MaxStaleness(STALENESS), earlier, &found).await,
        };
    }
}

/// Returns the version that was read.
async fn check(kv: &Kv, read: ReadKind, least: Timestamp, found: &Mutex<Found>) -> Option<Timestamp> {
    let answer = kv.get(KEY, ReadOptions { read, deadline: None }).await.ok()?;
    let version = answer.found.map_or(Timestamp::ZERO, |found| found.version);
    let mut found = lock(found);
    found.checked += 1;
    if version < least || read.at().is_some_and(|at| version > at) {
        found
            .violations
            .push(format!("a read of the kind {read:?} has returned {version} instead of {least}"));
    }
    Some(version)
}
