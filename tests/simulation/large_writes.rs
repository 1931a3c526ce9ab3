//! Large writes in all shards, whose entries are applied slowly. So the reads of other clients pass entries, and their writes pass
//! these writes. They delete absent keys, which leaves nothing that other checks would have to know.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::WriteOptions;
use quorate::env::rng::Randomness;
use quorate::testkit::mix::Target;
use quorate::types::Key;
use quorate::types::request::Operation;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::copies;
use super::fault::FIRST_SEAT;
use super::run::key_of;

/// The time for applying each full KiB of an entry. One write has a little more than that in each of its shards.
pub const KIB_APPLY_MS: u64 = 20;
const KEYS_PER_SHARD: usize = 40;
/// Mean pause between two writes.
const PAUSE_MS: u64 = 300;

/// A running client. Dropping it stops it.
pub struct LargeWrites {
    _client: JoinSet<()>,
    done: Arc<AtomicU64>,
}

impl LargeWrites {
    pub fn start(target: &Target) -> LargeWrites {
        let mut client = JoinSet::new();
        let done = Arc::<AtomicU64>::default();
        client.spawn(run(Kv::new(copies::sender(target, 0)), Arc::clone(&done)));
        LargeWrites { _client: client, done }
    }

    /// Stops the client and returns its violation.
    pub fn stop(self) -> Option<String> {
        let has_succeeded = self.done.load(Ordering::Relaxed) > 0;
        if has_succeeded { None } else { Some("no large write has succeeded".to_owned()) }
    }
}

/// Enough deletions of absent keys next to `key` to make a write large.
pub fn padding(key: &[u8]) -> impl Iterator<Item = Operation> {
    let absent = move |number| format!("{}/absent-neighbor/{number:03}", key.escape_ascii());
    (0..KEYS_PER_SHARD).map(move |number| Operation::Delete { key: absent(number).into() })
}

async fn run(kv: Kv, done: Arc<AtomicU64>) {
    loop {
        sleep(Duration::from_millis(Randomness.below(2 * PAUSE_MS))).await;

        let places: Vec<Key> =
            (0..=Randomness.below(2)).map(|_| key_of(Randomness.below(FIRST_SEAT))).collect();
        let operations = places.iter().flat_map(|key| padding(key)).collect();
        if kv.write(Vec::new(), operations, WriteOptions::default()).await.is_ok() {
            done.fetch_add(1, Ordering::Relaxed);
        }
    }
}
