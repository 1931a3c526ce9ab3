//! Runs the steps of a replica's catch-ups for the watches that need them, and removes the catch-ups afterwards.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::sleep;

use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::{background, offload, spawn};
use quorate_base::types::{KeyRange, Timestamp};
use quorate_storage::shard::catch_up::CatchUps;
use quorate_storage::shard::watch::NextVersions;
use quorate_storage::shard::{ReadError, ShardReader};

/// How often unused catch-ups are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct CatchUpDriver {
    /// One step at a time, so that many late watches do not take all threads.
    turn: Semaphore,
    /// Locked only on threads for blocking work.
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    catch_ups: CatchUps,
    /// Whether the task that removes them runs.
    is_expiring: bool,
}

impl CatchUpDriver {
    pub(super) fn new() -> CatchUpDriver {
        CatchUpDriver { turn: Semaphore::new(1), shared: Arc::default() }
    }

    /// The next page for a late watch. Cancel-safe: a later call continues the work.
    pub(super) async fn next_page(
        &self,
        reader: &ShardReader,
        range: &KeyRange,
        after: Timestamp,
    ) -> Result<NextVersions, ReadError> {
        let mut is_long = false;
        loop {
            let _turn = self.turn.acquire().await;
            let shared = Arc::clone(&self.shared);
            let reader = reader.clone();
            let range = range.clone();
            let work = move || step(&shared, &reader, &range, after);

            // Long work leaves a busy node to its writers.
            let page = if is_long { background(work).await } else { offload(work).await };
            if let Some(page) = page? {
                return Ok(page);
            }
            is_long = true;
        }
    }
}

/// Also starts the expiry, since the caller may be cancelled during the step.
fn step(
    shared: &Arc<Mutex<Shared>>,
    reader: &ShardReader,
    range: &KeyRange,
    after: Timestamp,
) -> Result<Option<NextVersions>, ReadError> {
    let mut locked = shared.locked();
    let page = locked.catch_ups.step(reader, range, after);

    if !locked.is_expiring && !locked.catch_ups.is_empty() {
        locked.is_expiring = true;
        spawn(expire_all(Arc::downgrade(shared)));
    }
    page
}

/// Runs until no catch-up is left, or the replica is gone.
async fn expire_all(shared: Weak<Mutex<Shared>>) {
    loop {
        sleep(EXPIRY_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };

        let has_more = offload(move || {
            let mut shared = shared.locked();
            shared.catch_ups.expire(EXPIRY_INTERVAL);
            shared.is_expiring = !shared.catch_ups.is_empty();
            shared.is_expiring
        });
        if !has_more.await {
            return;
        }
    }
}
