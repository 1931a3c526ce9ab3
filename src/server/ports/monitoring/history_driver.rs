//! Takes a sample of this node every 10 seconds, and copies the samples of the other nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use quorate_api::wire::request::{Call, InternalRequest};
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::TaskResult;
use quorate_base::telemetry::{process, traffic};
use quorate_base::types::report::Load;
use quorate_base::types::samples::{HistoryPart, LAST_BACKUP_SETTING, NodeFacts, Sample};
use quorate_base::types::{NodeId, ShardId};
use quorate_cluster::node::replicas::replica::Replica;

use crate::diagnostics::samples::{SAMPLE_MS, busiest};
use crate::host::Host;
use crate::host_cell::HostCell;
use crate::keys::standby;

/// The pause between taking this node's sample and asking the other nodes for theirs: their clocks may be behind.
const COPY_DELAY: Duration = Duration::from_secs(1);
/// Time limit for an answer. A round waits for up to four answers in a row, and must end before the next sample.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Keeps the history until the node stops. `engine` is the name of its storage engine.
pub(crate) async fn run(node: HostCell, engine: &'static str, stop: CancellationToken) -> TaskResult {
    let host = node.get()?;
    let rounds = async {
        let mut totals = BTreeMap::new();
        let mut end_ms = host.clock.wall_ms() / SAMPLE_MS * SAMPLE_MS;
        let facts_only = HistoryPart { facts: facts(host, engine), ..HistoryPart::default() };
        host.diagnostics.history.locked().add(host.identity.node, facts_only);

        loop {
            copy_samples(host, end_ms).await;
            read_standby(host).await;

            end_ms = wait_for_sample_end(host, end_ms).await;
            let measured = measure(host, engine, end_ms, &mut totals);
            host.diagnostics.history.locked().add(host.identity.node, measured);

            host.diagnostics.conditions.failed().maybe_renew();
            host.diagnostics.deletions.log_paused();
            sleep(COPY_DELAY).await;
        }
    };

    stop.run_until_cancelled(rounds).await;
    Ok(())
}

/// Waits until the latest multiple of `SAMPLE_MS` on the wall clock differs from `last_end_ms`, and returns that
/// multiple. It is the end of the next sample.
async fn wait_for_sample_end(host: &Host, last_end_ms: u64) -> u64 {
    loop {
        let now_ms = host.clock.wall_ms();
        let passed_ms = now_ms % SAMPLE_MS;
        let end_ms = now_ms - passed_ms;
        if end_ms != last_end_ms {
            return end_ms;
        }
        sleep(Duration::from_millis(SAMPLE_MS - passed_ms)).await;
    }
}

/// Takes this node's sample. `totals` keeps the counters of the shards from one sample to the next.
fn measure(host: &Host, engine: &str, end_ms: u64, totals: &mut BTreeMap<ShardId, Load>) -> HistoryPart {
    let replicas = host.replicas.registry.shards().into_iter();
    let replicas: BTreeMap<ShardId, Replica> =
        replicas.map(|replica| (replica.group().id().as_shard(), replica)).collect();
    for replica in replicas.values() {
        replica.load_counter().maybe_renew();
    }

    // A shard's load is the rate at which its counters have grown since the previous sample.
    let current_totals = replicas.iter().map(|(shard, replica)| (*shard, replica.load_counter().totals()));
    let previous_totals = std::mem::replace(totals, current_totals.collect());
    let led_totals =
        totals.iter().map(|(shard, total)| (*shard, *total)).filter(|(shard, _)| replicas[shard].leads());
    let loads = busiest(led_totals, &previous_totals, host.cluster.members.list().len());

    let starts = loads.iter().map(|(shard, _)| (*shard, replicas[shard].reader().descriptor().range.start));
    let shard_starts = starts.collect();
    let newest_shard = replicas.keys().max().copied().unwrap_or_default();

    let sample = Sample { node: host.identity.node, end_ms, traffic: traffic::take(), loads, newest_shard };
    HistoryPart { facts: facts(host, engine), samples: vec![sample], shard_starts }
}

fn facts(host: &Host, engine: &str) -> NodeFacts {
    let placement = host.replicas.registry.placement().map(|reader| reader.state());
    NodeFacts {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        engine: Some(engine.to_owned()),
        memory_bytes: process::memory_bytes(),
        watches: Some(traffic::watches()),
        last_backup_ms: placement.and_then(|state| state.settings().get(LAST_BACKUP_SETTING)?.parse().ok()),
        disk: host.disk.space.used_parts(),
    }
}

/// Asks all other nodes for their own samples. Then asks one node, in rotation, for its copies of other nodes'
/// samples. The copies supply the samples of a lost node, or all samples after a restart of this node. If every node
/// were asked for copies, each sample would arrive many times.
async fn copy_samples(host: &Host, end_ms: u64) {
    let others = host.cluster.members.list().into_iter().map(|member| member.id);
    let others = others.filter(|node| *node != host.identity.node);
    let calls = others.map(async |node| {
        let has_answered = copy_own_samples(host, node).await;
        if has_answered { Some(node) } else { None }
    });
    let answering: Vec<NodeId> = join_all(calls).await.into_iter().flatten().collect();

    if !answering.is_empty() {
        let round = (end_ms / SAMPLE_MS) as usize;
        copy_from(host, answering[round % answering.len()], true).await;
    }

    host.diagnostics.history.locked().complete(end_ms);
}

/// Returns whether the node has sent its history.
async fn copy_own_samples(host: &Host, node: NodeId) -> bool {
    if copy_from(host, node, false).await {
        return true;
    }

    host.diagnostics.history.locked().add_silence(node);
    false
}

/// Returns whether the node has answered. Errors are not logged: placement reports silent nodes, and the console shows whose
/// samples are missing.
async fn copy_from(host: &Host, node: NodeId, with_copies: bool) -> bool {
    let request = InternalRequest::history(host.diagnostics.history.locked().query(node, with_copies));
    let call = Call { request, deadline: ANSWER_MAX, forwarded: true, cluster: Some(host.identity.cluster) };
    let Ok(Ok(part)) = timeout(ANSWER_MAX, host.cluster.channel.node(node).ask(call)).await else {
        return false;
    };

    host.diagnostics.history.locked().add(node, *part);
    true
}

/// Records the progress of a standby cluster in the history. After an error, the earlier progress stays.
async fn read_standby(host: &Host) {
    let reading = standby::progress(host, Instant::now() + ANSWER_MAX);
    if let Ok(Ok(progress)) = timeout(ANSWER_MAX, reading).await {
        host.diagnostics.history.locked().standby = progress.map(|progress| (progress, host.clock.wall_ms()));
    }
}
