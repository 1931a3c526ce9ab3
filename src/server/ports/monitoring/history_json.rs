//! Converts the history to the JSON that the web console reads. Pure.

use serde_json::{Value as Json, json};

use quorate_api::standby_record::Progress;
use quorate_base::types::samples::Answers;
use quorate_base::types::{Key, NodeId, ShardId, Timestamp};

use crate::diagnostics::samples::{ClusterSample, History, SAMPLE_MS};

/// The sums that end after `after_ms`, and the current facts. `locate` returns the shard that has a key now.
pub(super) fn history_json(
    history: &History,
    after_ms: u64,
    members: &[NodeId],
    locate: impl Fn(&Key) -> Option<ShardId>,
) -> Json {
    let sums = history.sums(after_ms, members, locate);
    json!({
        "sample_ms": SAMPLE_MS,
        "end_ms": history.complete_ms,
        "samples": sums.iter().map(|(end_ms, sum)| sample(*end_ms, sum)).collect::<Json>(),
        "nodes": members.iter().map(|id| node(history, *id)).collect::<Json>(),
        "last_backup_ms": history.last_backup_ms(),
        "standby": history.standby.as_ref().map(|(progress, _)| standby(progress, history.standby_behind_ms())),
    })
}

fn sample(end_ms: u64, sum: &ClusterSample) -> Json {
    let loads = sum.loads.iter().map(|(shard, load)| json!([shard.0, load.operations, load.bytes]));
    json!({
        "end_ms": end_ms,
        "reads": answers(&sum.traffic.reads),
        "writes": answers(&sum.traffic.writes),
        "large_writes": answers(&sum.traffic.large_writes),
        "large_write_wait": {
            "median_us": sum.traffic.large_write_waits.percentile_us(50),
            "p99_us": sum.traffic.large_write_waits.percentile_us(99),
        },
        "rejected": sum.traffic.rejected,
        "failed_conditions": sum.traffic.failed_conditions,
        "crossing_writes": sum.traffic.crossing_writes,
        "loads": loads.collect::<Json>(),
        "newest_shard": sum.newest_shard.0,
        "missing": sum.missing.iter().map(|node| node.0).collect::<Json>(),
    })
}

fn answers(answers: &Answers) -> Json {
    json!({
        "count": answers.latencies.count(),
        "failed": answers.failed,
        "median_us": answers.latencies.percentile_us(50),
        "p99_us": answers.latencies.percentile_us(99),
        "slowest_us": answers.latencies.percentile_us(100),
    })
}

fn node(history: &History, id: NodeId) -> Json {
    let facts = history.facts.get(&id);
    json!({
        "id": id.0,
        "has_samples": history.has_samples_of(id),
        "version": facts.map(|facts| &facts.version),
        "engine": facts.and_then(|facts| facts.engine.as_ref()),
        "memory_bytes": facts.and_then(|facts| facts.memory_bytes),
        "watches": facts.and_then(|facts| facts.watches),
        "disk": facts.and_then(|facts| facts.disk).map(|disk| Json::from_iter(disk.named())),
    })
}

fn standby(progress: &Progress, behind_ms: Option<u64>) -> Json {
    let complete_ms = (progress.complete != Timestamp::ZERO).then(|| progress.complete.wall_ms());
    json!({
        "source": progress.source,
        "complete_ms": complete_ms,
        "behind_ms": behind_ms,
    })
}
