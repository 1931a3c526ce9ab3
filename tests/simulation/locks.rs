//! Workers that compete for a lock with a time to live. No two may hold it at once. Some renew it by hand for a
//! while and never release it, and one uses `Kv::lock`.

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
    /// The version with which the lock was last taken.
    fence: Timestamp,
    taken: u64,
    violations: Vec<String>,
}

impl Locks {
    pub fn start(target: &Target) -> Locks {
        let (mut workers, held) = (JoinSet::new(), Arc::<Mutex<Held>>::default());
        for worker in 0..WORKERS {
            workers.spawn(work(worker, Kv::new(copies::sender(target, worker)), Arc::clone(&held)));
        }
        workers.spawn(work_with_lock(WORKERS, Kv::new(copies::sender(target, WORKERS)), Arc::clone(&held)));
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
        lock(&held).record(worker, until, (expected == Timestamp::ZERO).then_some(own));
        if Randomness.below(3) > 0 {
            version = own;
        }
    }
}

async fn work_with_lock(worker: usize, kv: Kv, held: Arc<Mutex<Held>>) {
    let ttl = Ttl::from_seconds(TTL_S).expect("it is not 0");
    loop {
        sleep(Duration::from_millis(1 + Randomness.below(10 * PAUSE_MS))).await;
        let Ok(Some(mut own)) = kv.lock(KEY, ttl, Some(4 * ttl.duration())).await else { continue };
        let (end, mut fence) = (Instant::now() + ttl.duration(), Some(own.fence()));
        while own.is_held() && Instant::now() < end {
            lock(&held).record(worker, own.until(), fence.take());
            own.changed().await;
        }
        lock(&held).last.take_if(|(holder, _)| *holder == worker);
        let _ = own.release().await;
    }
}

impl Held {
    /// `fence` is set if the worker has just taken the free lock.
    fn record(&mut self, worker: usize, until: Instant, fence: Option<Timestamp>) {
        if let Some((other, end)) = self.last.filter(|(other, end)| *other != worker && *end > Instant::now())
        {
            let early = end - Instant::now();
            self.violations
                .push(format!("worker {worker} has got the lock of worker {other} {early:?} too early"));
        }
        self.last = Some((worker, until));
        let Some(fence) = fence else { return };
        if fence <= self.fence {
            self.violations.push(format!("worker {worker} has the fence {fence} after {}", self.fence));
        }
        (self.fence, self.taken) = (fence, self.taken + 1);
    }
}
