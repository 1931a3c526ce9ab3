//! Tells the administrator when `--rewrite-engine` would return much disk space.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::types::shard::Size;
use quorate_cluster::node::replicas::registry::Registry;
use quorate_storage::engine::disk::EngineKind;

const CHECK_INTERVAL: Duration = Duration::from_secs(3_600);
/// What sled stores for a key besides the key and its value.
const RECORD_BYTES: u64 = 80;
/// sled cleans a segment when half of it is unused, so twice the data is normal.
const NORMAL_FACTOR: u64 = 2;
/// Less is not worth a restart.
const UNUSED_BYTES_MIN: u64 = 1024 * 1024 * 1024;

pub(crate) async fn run(engine: PathBuf, registry: Arc<Registry>, stop: CancellationToken) -> TaskResult {
    while stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await.is_some() {
        let directory = engine.clone();
        let Some(engine_bytes) = offload(move || EngineKind::unreturned_bytes(&directory)).await else {
            continue;
        };
        let sizes = registry.shards().into_iter().map(|replica| replica.reader().row().size);
        if let Some(unused_bytes) = much_unused(engine_bytes, sizes.fold(Size::default(), Size::with)) {
            warn!(engine_bytes, unused_bytes, "a start with --rewrite-engine would return disk space");
        }
    }
    Ok(())
}

/// The bytes that a rewrite would return, if they are at least a third of the engine.
fn much_unused(engine_bytes: u64, data: Size) -> Option<u64> {
    let unused = engine_bytes.saturating_sub(NORMAL_FACTOR * (data.bytes + data.keys * RECORD_BYTES));
    (unused >= UNUSED_BYTES_MIN.max(engine_bytes / 3)).then_some(unused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deletion_of_half_of_the_keys_is_worth_a_rewrite_of_a_large_engine() {
        let data = |keys| Size { keys, bytes: keys * 270 };
        assert_eq!(much_unused(6_000_000_000, data(10_000_000)), None);
        assert_eq!(much_unused(6_000_000_000, data(5_000_000)), Some(2_500_000_000));
        assert_eq!(much_unused(600_000_000, data(0)), None);
    }
}
