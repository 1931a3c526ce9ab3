//! Logs the advice to change from sled to fjall, at most once after each start.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::info;

use quorate_base::env::tasks::TaskResult;
use quorate_base::types::engine_advice;
use quorate_cluster::node::replicas::registry::Registry;
use quorate_storage::engine::disk::EngineKind;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) async fn run(kind: EngineKind, registry: Arc<Registry>, stop: CancellationToken) -> TaskResult {
    while stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await.is_some() {
        let data_bytes: u64 = registry.shards().iter().map(|replica| replica.reader().row().size.bytes).sum();
        if engine_advice::applies(kind.name(), data_bytes) {
            // Not a warning, because alerts are often based on those.
            info!(data_bytes, "{}", engine_advice::text("this node"));
            break;
        }
    }
    Ok(())
}
