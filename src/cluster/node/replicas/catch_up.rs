//! Runs the steps of a replica's catch-ups for the watches that need them, and removes the catch-ups afterwards.

use std::future::pending;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout_at};

use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::{background, offload, spawn};
use quorate_base::types::{KeyRange, Timestamp};
use quorate_storage::shard::catch_up::CatchUps;
use quorate_storage::shard::watch::NextVersions;
use quorate_storage::shard::{ReadError, ShardReader};

/// How often unused catch-ups are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// After this wait for its turn, a watch searches the list of recent changes. That costs more than a short step.
const SEARCH_AFTER: Duration = Duration::from_millis(50);

pub(super) struct CatchUpDriver {
    /// One step at a time, so that many late watches do not take all threads.
    turn: Semaphore,
    /// The steps of all replicas of the node, which limit their memory.
    node_turns: Arc<Semaphore>,
    /// One search at a time.
    search_turn: Semaphore,
    /// Locked only on threads for blocking work.
    shared: Arc<Mutex<Shared>>,
}

/// The right to take a step.
struct Turn<'a> {
    _of_replica: SemaphorePermit<'a>,
    of_node: OwnedSemaphorePermit,
}

#[derive(Default)]
struct Shared {
    catch_ups: CatchUps,
    /// Whether the task that removes them runs.
    is_expiring: bool,
}

impl CatchUpDriver {
    pub(super) fn new(node_turns: Arc<Semaphore>) -> CatchUpDriver {
        CatchUpDriver {
            turn: Semaphore::new(1),
            node_turns,
            search_turn: Semaphore::new(1),
            shared: Arc::default(),
        }
    }

    /// The next page for a late watch. `None`: the time is over. Cancel-safe: a later call continues the work.
    ///
    /// A step that has begun is awaited. In a long queue, every watch gets its turn just before `until`, and would lose its page.
    pub(super) async fn next_page(
        &self,
        reader: &ShardReader,
        range: &KeyRange,
        after: Timestamp,
        bytes_max: usize,
        until: Instant,
    ) -> Result<Option<NextVersions>, ReadError> {
        let mut is_long = false;
        loop {
            // Both are cancel-safe.
            let turn = tokio::select! {
                biased;
                turn = timeout_at(until, self.take_turn()) => turn,
                page = self.search(reader, range, after, bytes_max), if !is_long => return page.map(Some),
            };
            let Ok(Turn { _of_replica, of_node }) = turn else { return Ok(None) };

            let shared = Arc::clone(&self.shared);
            let reader = reader.clone();
            let range = range.clone();
            let work = move || {
                // The step goes on if the caller is cancelled.
                let _of_node = of_node;
                step(&shared, &reader, &range, after, bytes_max)
            };

            // Long work leaves a busy node to its writers.
            let page = if is_long { background(work).await? } else { offload(work).await? };
            if page.is_some() || Instant::now() >= until {
                return Ok(page);
            }
            is_long = true;
        }
    }

    async fn take_turn(&self) -> Turn<'_> {
        let _of_replica = self.turn.acquire().await.expect("it is never closed");
        let of_node = Arc::clone(&self.node_turns).acquire_owned().await.expect("it is never closed");
        Turn { _of_replica, of_node }
    }

    /// Serves a watch that is behind only because other keys have changed, while the steps of others take long. Otherwise it never
    /// returns.
    async fn search(
        &self,
        reader: &ShardReader,
        range: &KeyRange,
        after: Timestamp,
        bytes_max: usize,
    ) -> Result<NextVersions, ReadError> {
        sleep(SEARCH_AFTER).await;
        let turn = self.search_turn.acquire().await;
        let reader = reader.clone();
        let range = range.clone();
        let found = offload(move || reader.few_next_versions(&range, after, bytes_max)).await;
        drop(turn);

        match found.transpose() {
            Some(found) => found,
            None => pending().await,
        }
    }
}

/// Also starts the expiry, since the caller may be cancelled during the step.
fn step(
    shared: &Arc<Mutex<Shared>>,
    reader: &ShardReader,
    range: &KeyRange,
    after: Timestamp,
    bytes_max: usize,
) -> Result<Option<NextVersions>, ReadError> {
    let mut locked = shared.locked();
    let page = locked.catch_ups.step(reader, range, after, bytes_max);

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

#[cfg(test)]
mod tests {
    use quorate_base::types::shard::{Epoch, ShardDescriptor};
    use quorate_base::types::{ReplicaId, ShardId};
    use quorate_storage::engine::{Engine, MemoryEngine};
    use quorate_storage::shard::{ShardMachine, Slots, empty};

    use super::*;

    #[tokio::test]
    async fn the_time_limit_ends_the_wait_for_a_turn_but_not_a_step() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let slots = Slots::open(Arc::clone(&engine)).unwrap();
        let range = KeyRange::ALL;
        let shard = ShardDescriptor {
            id: ShardId(1),
            range: KeyRange::ALL,
            epoch: Epoch::default(),
            replicas: Vec::new(),
        };
        empty(&engine, &slots, ReplicaId(1), shard).unwrap();
        let machine = ShardMachine::open(engine, slots, ReplicaId(1), Arc::new(|_| false));
        let reader = machine.unwrap().unwrap().reader();

        let driver = CatchUpDriver::new(Arc::new(Semaphore::new(1)));
        let until = Instant::now();
        let turn = driver.turn.acquire().await;
        assert_eq!(driver.next_page(&reader, &range, Timestamp::ZERO, 1, until).await.unwrap(), None);

        drop(turn);
        let page = driver.next_page(&reader, &range, Timestamp::ZERO, 1, until).await.unwrap();
        assert_eq!(page, Some(NextVersions { versions: Vec::new(), up_to: Timestamp::ZERO }));
    }
}
