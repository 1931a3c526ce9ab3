//! Many tasks of one client that add to counters. No request may fail, and each addition must count exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::types::Key;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::until;

const TASKS: u64 = 64;
/// Leaves processor time for a node that starts.
const PAUSE: Duration = Duration::from_millis(50);

/// Running tasks, each with its own counter.
pub struct Counters {
    tasks: JoinSet<()>,
    additions: Arc<AtomicU64>,
    stop: CancellationToken,
}

impl Counters {
    /// Starts the tasks. No key may exist below `prefix`.
    pub fn start(kv: &Kv, prefix: &str) -> Counters {
        let (additions, stop) = (Arc::new(AtomicU64::new(0)), CancellationToken::new());
        let task =
            |task| count(kv.clone(), format!("{prefix}{task}").into(), additions.clone(), stop.clone());
        let tasks = (0..TASKS).map(task).collect();
        Counters { tasks, additions, stop }
    }

    /// Waits until the tasks have made two further additions on average.
    pub async fn wait_added(&self) {
        let goal = self.additions.load(Ordering::Relaxed) + 2 * TASKS;
        until("additions are acknowledged", async || self.additions.load(Ordering::Relaxed) >= goal).await;
    }

    /// Stops the tasks. Fails if one of them has failed.
    pub async fn stop(self) {
        self.stop.cancel();
        self.tasks.join_all().await;
    }
}

async fn count(kv: Kv, key: Key, additions: Arc<AtomicU64>, stop: CancellationToken) {
    let mut expected = 0_i64;
    while !stop.is_cancelled() {
        expected += 1;
        let added = kv.add(key.clone(), 1, WriteOptions::default()).await.unwrap();
        assert_eq!(added.number, expected, "{key:?}");
        let found = kv.get(key.clone(), ReadOptions::default()).await.unwrap().found.unwrap();
        assert_eq!(found.value, expected.to_string(), "{key:?}");
        additions.fetch_add(1, Ordering::Relaxed);
        sleep(PAUSE).await;
    }
}
