//! Workers that compete for a lock with a time to live. They renew it for a while, and never release it. No two may hold it
//! at once.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::{Expiring, Outcome, WriteOptions};
use quorate::env::rng::Randomness;
use quorate::testkit::mix::Target;
use quorate::types::request::Condition;
use quorate::types::{Key, Timestamp, Ttl};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::copies;

/// In the shards of the bank, which are split and merged.
pub const KEY: Key = Key::from_static(b"bank/3/lock");
const WORKERS: usize = 2;
const TTL_S: u32 = 2;
/// Mean pause of a worker.
const PAUSE_MS: u64 = 200;

/// Running workers. Dropping it stops them.
pub struct Locks {
    _workers: JoinSet<()>,
    held: Arc<Mutex<Held>>,
}

#[derive(Default)]
struct Held {
    /// The last holder, and until when it may use the lock.
    last: Option<(usize, Instant)>,
    taken: u64,
    violations: Vec<String>,
}

impl Locks {
    pub fn start(target: &Target) -> Locks {
        let (mut workers, held) = (JoinSet::new(), Arc::<Mutex<Held>>::default());
        for worker in 0..WORKERS {
            workers.spawn(work(worker, Kv::new(copies::sender(target, worker)), Arc::clone(&held)));
        }
        Locks { _workers: workers, held }
    }

    /// How often a worker has taken the free lock.
    pub fn taken(&self) -> u64 {
        lock(&self.held).taken
    }

    /// Stops the workers and returns all overlaps.
    pub fn stop(self) -> Vec<String> {
        std::mem::take(&mut lock(&self.held).violations)
    }
}

fn lock(held: &Mutex<Held>) -> MutexGuard<'_, Held> {
    held.lock().expect("nothing panics under this lock")
}

async fn work(worker: usize, kv: Kv, held: Arc<Mutex<Held>>) {
    let (ttl, mut version) = (Ttl::from_seconds(TTL_S).expect("it is not 0"), Timestamp::ZERO);
    loop {
        sleep(Duration::from_millis(1 + Randomness.below(2 * PAUSE_MS))).await;
        let (expected, value) = (std::mem::take(&mut version), worker.to_string().into());
        let condition = Condition::Version { key: KEY, version: expected };
        let answer = kv.put_with_ttl(vec![condition], (KEY, value), ttl, WriteOptions::default()).await;
        let Ok(Expiring { written, until }) = answer else { continue };
        let (Outcome::Done { version: own, .. }, true) = (written.outcome, Instant::now() < until) else {
            continue;
        };
        let mut held = lock(&held);
        if let Some((other, end)) = held.last.filter(|(other, end)| *other != worker && *end > Instant::now())
        {
            let early = end - Instant::now();
            held.violations
                .push(format!("worker {worker} has got the lock of worker {other} {early:?} too early"));
        }
        held.last = Some((worker, until));
        held.taken += u64::from(expected == Timestamp::ZERO);
        if Randomness.below(3) > 0 {
            version = own;
        }
    }
}
