//! All metrics, and the functions that update them.
//!
//! Names are `quorate_<what>_<unit>`. The values of labels come from the enums in `labels.rs`. Keys, shards,
//! nodes and addresses are never labels, because the number of time series would grow with the data. Before
//! [`install`], updates have no effect and cost almost nothing.

#[cfg_attr(not(feature = "output"), allow(dead_code))]
mod declarations;
#[cfg(feature = "output")]
mod exporter;
#[cfg(feature = "output")]
mod keyspaces;
mod labels;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};

use crate::telemetry::metrics::declarations::*;
use crate::telemetry::{latest, traffic};
use crate::types::inspection::{DiskParts, MemoryBudget};

#[cfg(feature = "output")]
pub use exporter::{install, render, render_log_syncs, upkeep};
#[cfg(feature = "output")]
pub use keyspaces::limited_keyspaces;
pub use labels::{Outcome, Port, ProposalOutcome, Queue, RequestKind, SnapshotWay};

/// Metrics that were looked up once, so that updates need no search.
struct Handles {
    requests: Vec<Vec<Counter>>,
    request_duration: Vec<Histogram>,
    log_sync_duration: Histogram,
    log_batch_records: Histogram,
    log_batch_bytes: Histogram,
    entry_requests: Histogram,
    large_write_wait: Histogram,
    proposals: Vec<Counter>,
    apply_batch_entries: Histogram,
    leader_changes: Counter,
    snapshots: Vec<Counter>,
    checkpoint_duration: Histogram,
    replicas_compared: Counter,
    replicas_differ: Counter,
    quarantines: Counter,
    scrubbed: Counter,
    queue_depth: Vec<Gauge>,
    connections: Vec<Gauge>,
    connections_refused: Vec<Counter>,
    calls_refused: Counter,
    stream_requests: Counter,
    disk_reads: Counter,
    keys_counted: Counter,
    failed_conditions: Counter,
    crossing_writes: Counter,
    log_lines_dropped: Counter,
}

static HANDLES: LazyLock<Handles> = LazyLock::new(|| Handles {
    requests: RequestKind::ALL.iter().map(|kind| of_outcomes(*kind)).collect(),
    request_duration: RequestKind::ALL
        .iter()
        .map(|kind| metrics::histogram!(REQUEST_DURATION, "kind" => kind.as_str()))
        .collect(),
    log_sync_duration: metrics::histogram!(LOG_SYNC_DURATION),
    log_batch_records: metrics::histogram!(LOG_BATCH_RECORDS),
    log_batch_bytes: metrics::histogram!(LOG_BATCH_BYTES),
    entry_requests: metrics::histogram!(ENTRY_REQUESTS),
    large_write_wait: metrics::histogram!(LARGE_WRITE_WAIT),
    proposals: ProposalOutcome::ALL
        .iter()
        .map(|outcome| metrics::counter!(PROPOSALS, "outcome" => outcome.as_str()))
        .collect(),
    apply_batch_entries: metrics::histogram!(APPLY_BATCH_ENTRIES),
    leader_changes: metrics::counter!(LEADER_CHANGES),
    snapshots: SnapshotWay::ALL
        .iter()
        .map(|way| metrics::counter!(SNAPSHOTS, "way" => way.as_str()))
        .collect(),
    checkpoint_duration: metrics::histogram!(CHECKPOINT_DURATION),
    replicas_compared: metrics::counter!(REPLICAS_COMPARED),
    replicas_differ: metrics::counter!(REPLICAS_DIFFER),
    quarantines: metrics::counter!(QUARANTINES),
    scrubbed: metrics::counter!(SCRUBBED),
    queue_depth: Queue::ALL
        .iter()
        .map(|queue| metrics::gauge!(QUEUE_DEPTH, "queue" => queue.as_str()))
        .collect(),
    connections: Port::ALL.iter().map(|port| metrics::gauge!(CONNECTIONS, "port" => port.as_str())).collect(),
    connections_refused: Port::ALL
        .iter()
        .map(|port| metrics::counter!(CONNECTIONS_REFUSED, "port" => port.as_str()))
        .collect(),
    calls_refused: metrics::counter!(CALLS_REFUSED),
    stream_requests: metrics::counter!(STREAM_REQUESTS),
    disk_reads: metrics::counter!(SLOW_DISK_READS),
    keys_counted: metrics::counter!(ETCD_KEYS_COUNTED),
    failed_conditions: metrics::counter!(FAILED_CONDITIONS),
    crossing_writes: metrics::counter!(CROSSING_WRITES),
    log_lines_dropped: metrics::counter!(LOG_LINES_DROPPED),
});

fn of_outcomes(kind: RequestKind) -> Vec<Counter> {
    let counter = |outcome: &Outcome| metrics::counter!(REQUESTS, "kind" => kind.as_str(), "outcome" => outcome.as_str());
    Outcome::ALL.iter().map(counter).collect()
}

static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

/// The metrics; `None` before [`install`], because metrics that are looked up before it never record
/// anything.
fn handles() -> Option<&'static Handles> {
    IS_INSTALLED.load(Ordering::Acquire).then(|| &*HANDLES)
}

/// Records a completed request.
pub fn request_done(kind: RequestKind, outcome: Outcome, took: Duration) {
    let Some(handles) = handles() else { return };
    handles.requests[kind as usize][outcome as usize].increment(1);
    handles.request_duration[kind as usize].record(took);
}

/// Records a request for keys that a user has sent to this node.
pub fn user_request(user: &str) {
    metrics::counter!(USER_REQUESTS, "user" => user.to_owned()).increment(1);
}

/// Records a request that was refused because of its caller.
pub fn request_refused(kind: RequestKind) {
    let Some(handles) = handles() else { return };
    handles.requests[kind as usize][Outcome::Denied as usize].increment(1);
}

/// Records a write of a client of this node that changed nothing because of a condition.
pub fn condition_failed() {
    let Some(handles) = handles() else { return };
    handles.failed_conditions.increment(1);
}

/// Records a write with keys in several shards that this node has coordinated.
pub fn write_crossed() {
    let Some(handles) = handles() else { return };
    handles.crossing_writes.increment(1);
}

/// Records a sync of the log.
pub fn log_synced(took: Duration, records: usize, bytes: usize) {
    let Some(handles) = handles() else { return };
    handles.log_sync_duration.record(took);
    handles.log_batch_records.record(records as f64);
    handles.log_batch_bytes.record(bytes as f64);
}

/// Records the number of client writes in a log entry.
pub fn entry_proposed(requests: usize) {
    let Some(handles) = handles() else { return };
    handles.entry_requests.record(requests as f64);
}

/// Records how long a large write or step has waited before it got a log entry.
pub fn large_write_waited(waited: Duration) {
    traffic::large_write_waited(waited);
    let Some(handles) = handles() else { return };
    handles.large_write_wait.record(waited);
}

/// Records the result of a proposal.
pub fn proposal_done(outcome: ProposalOutcome) {
    let Some(handles) = handles() else { return };
    handles.proposals[outcome as usize].increment(1);
}

/// Records the number of log entries that were applied in one batch.
pub fn applied(entries: usize) {
    let Some(handles) = handles() else { return };
    handles.apply_batch_entries.record(entries as f64);
}

/// Records that a replica of this node has observed a new leader.
pub fn leader_changed() {
    let Some(handles) = handles() else { return };
    handles.leader_changes.increment(1);
}

/// Records a snapshot that was sent or installed.
pub fn snapshot_done(way: SnapshotWay) {
    let Some(handles) = handles() else { return };
    handles.snapshots[way as usize].increment(1);
}

/// Records a checkpoint of the engine.
pub fn checkpoint_done(took: Duration) {
    let Some(handles) = handles() else { return };
    handles.checkpoint_duration.record(took);
}

/// Records a comparison of the replicas of a shard.
pub fn replicas_compared() {
    let Some(handles) = handles() else { return };
    handles.replicas_compared.increment(1);
}

/// Records that a replica on any node differs from the others of its shard.
pub fn replicas_differ() {
    let Some(handles) = handles() else { return };
    handles.replicas_differ.increment(1);
}

/// Records that a replica of this node was quarantined.
pub fn replica_quarantined() {
    let Some(handles) = handles() else { return };
    handles.quarantines.increment(1);
}

/// Sets the number of quarantined replicas of this node.
pub fn replicas_quarantined(count: usize) {
    metrics::gauge!(REPLICAS_QUARANTINED).set(count as f64);
}

/// Sets the number of replicas whose last rebuilds have failed.
pub fn rebuilds_stuck(count: usize) {
    metrics::gauge!(REBUILDS_STUCK).set(count as f64);
}

/// Records bytes that were read to compare replicas.
pub fn scrubbed(bytes: u64) {
    let Some(handles) = handles() else { return };
    handles.scrubbed.increment(bytes);
}

/// Sets the time since the last comparison of all stored data.
pub fn scrub_age(age: Duration) {
    metrics::gauge!(SCRUB_AGE).set(age);
}

/// Sets the time since the last checkpoint.
pub fn checkpoint_age(age: Duration) {
    metrics::gauge!(CHECKPOINT_AGE).set(age);
}

/// Sets the number of groups with a replica on this node, how many it leads, and how many have failed.
pub fn groups(all: usize, leading: usize, failed: usize) {
    metrics::gauge!(GROUPS).set(all as f64);
    metrics::gauge!(LEADERS).set(leading as f64);
    metrics::gauge!(GROUPS_FAILED).set(failed as f64);
}

/// Sets the number of groups with a replica on this node that have no leader, and the longest time for which one has had none.
pub fn groups_without_leader(count: usize, longest: Duration) {
    metrics::gauge!(WITHOUT_LEADER).set(count as f64);
    metrics::gauge!(WITHOUT_LEADER_TIME).set(longest);
}

/// Sets the number of members that do not report, and of groups that lack replicas.
pub fn cluster_shortage(silent_nodes: usize, groups_lacking_replicas: usize) {
    metrics::gauge!(NODES_SILENT).set(silent_nodes as f64);
    metrics::gauge!(LACKING_REPLICAS).set(groups_lacking_replicas as f64);
    latest::GROUPS_LACKING_REPLICAS.store(groups_lacking_replicas as u64, Ordering::Relaxed);
}

/// Sets the number of groups that lack read replicas, and of the log entries that the slowest read replica lacks.
pub fn read_replicas(groups_lacking: usize, lag_entries: u64) {
    metrics::gauge!(LACKING_READ_REPLICAS).set(groups_lacking as f64);
    metrics::gauge!(READ_REPLICA_LAG).set(lag_entries as f64);
}

/// Sets the number of log entries that the slowest follower of this node's leaders lacks.
pub fn replication_lag(entries: u64) {
    metrics::gauge!(REPLICATION_LAG).set(entries as f64);
}

/// Sets the number of unapplied log entries of the group that lags most.
pub fn apply_lag(entries: u64) {
    metrics::gauge!(APPLY_LAG).set(entries as f64);
}

/// Sets the length of a queue.
pub fn queue_depth(queue: Queue, items: usize) {
    let Some(handles) = handles() else { return };
    handles.queue_depth[queue as usize].set(items as f64);
}

/// Sets the number of open connections of a port.
pub fn connections(port: Port, open: usize) {
    let Some(handles) = handles() else { return };
    handles.connections[port as usize].set(open as f64);
}

/// Records a connection that was refused, or closed for another one, because of the port's limit.
pub fn connection_refused(port: Port) {
    let Some(handles) = handles() else { return };
    handles.connections_refused[port as usize].increment(1);
}

/// Records a call that was refused because of a limit.
pub fn call_refused() {
    let Some(handles) = handles() else { return };
    handles.calls_refused.increment(1);
}

/// Records requests that were accepted from a stream `Kv.Requests`.
pub fn stream_requests(count: usize) {
    let Some(handles) = handles() else { return };
    handles.stream_requests.increment(count as u64);
}

/// Records keys that are read on threads of their own.
pub fn disk_reads(count: usize) {
    let Some(handles) = handles() else { return };
    handles.disk_reads.increment(count as u64);
    latest::DISK_READS.fetch_add(count as u64, Ordering::Relaxed);
}

/// Records keys that were read only to count them for an etcd client.
pub fn keys_counted(count: usize) {
    let Some(handles) = handles() else { return };
    handles.keys_counted.increment(count as u64);
}

/// Records a dropped log line.
pub fn log_line_dropped() {
    let Some(handles) = handles() else { return };
    handles.log_lines_dropped.increment(1);
}

/// Sets the time until the first certificate of the node expires; negative afterwards. `due_s` is the same for those that need renewal.
pub fn certificate_expires(left_s: i64, due_s: Option<i64>) {
    metrics::gauge!(CERTIFICATE_EXPIRES).set(left_s as f64);
    metrics::gauge!(CERTIFICATE_DUE).set(u8::from(due_s.is_some()));
    latest::CERTIFICATE_LEFT_S.store(due_s.unwrap_or(latest::NOT_SOON), Ordering::Relaxed);
}

/// Sets the number of users that need a new token.
pub fn token_renewals_due(users: usize) {
    metrics::gauge!(TOKENS_DUE).set(users as f64);
}

/// Sets how long the earliest expired key has waited for its deletion.
pub fn expiry_overdue(overdue: Duration) {
    metrics::gauge!(EXPIRY_OVERDUE).set(overdue.as_secs_f64());
}

/// Sets the free disk space.
pub fn free_space(bytes: u64) {
    metrics::gauge!(FREE_SPACE).set(bytes as f64);
}

/// Sets the sizes of the parts of the data directory.
pub fn disk_parts(parts: &DiskParts) {
    for (part, bytes) in parts.named() {
        metrics::gauge!(DISK_USED, "part" => part).set(bytes as f64);
    }
}

/// Records the state of the budgets, and the number of connections that were closed for them.
pub fn memory_budgets(budgets: &[MemoryBudget], closed_readers: u64) {
    for budget in budgets {
        let label = [("budget", budget.name.clone())];
        metrics::gauge!(BUDGET_LIMIT, &label).set(budget.limit_bytes as f64);
        metrics::gauge!(BUDGET_USED, &label).set(budget.used_bytes as f64);
        metrics::counter!(BUDGET_WAITS, &label).absolute(budget.waited);
        metrics::counter!(BUDGET_REFUSALS, &label).absolute(budget.refused);
    }
    metrics::counter!(READERS_CLOSED).absolute(closed_readers);
}

#[cfg(test)]
#[cfg(feature = "output")]
mod tests {
    use super::*;
    use crate::telemetry::process;

    #[test]
    fn metrics_are_rendered_with_their_help() {
        install();
        install();
        request_done(RequestKind::Get, Outcome::Done, Duration::from_millis(3));
        log_synced(Duration::from_micros(90), 5, 4096);
        queue_depth(Queue::Writes, 12);
        groups(2, 1, 0);
        let text = render();
        for line in [
            "# HELP quorate_requests_total Completed requests, by kind and outcome.",
            "quorate_requests_total{kind=\"get\",outcome=\"done\"} 1",
            "quorate_request_duration_seconds_bucket{kind=\"get\",le=\"0.005\"} 1",
            "quorate_queue_depth_items{queue=\"writes\"} 12",
            "quorate_groups 2",
            "# TYPE process_cpu_seconds_total counter",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn alert_rules_and_dashboard_use_metrics_that_exist() {
        let process = process::render();
        let files = ["alerts.yaml", "alerts-test.yaml", "dashboard.json"];
        for file in files.map(|file| format!("../../deploy/monitoring/{file}")) {
            let text = std::fs::read_to_string(&file).unwrap();
            let words = text.split(|letter: char| !letter.is_ascii_lowercase() && letter != '_');
            let mut used = 0;
            for word in words.filter(|word| word.starts_with("quorate_") || word.starts_with("process_")) {
                let name = word.strip_suffix("_bucket").unwrap_or(word);
                let is_declared = DECLARED.iter().any(|Declared(declared, ..)| *declared == name);
                // A later package declares these, so `tests/processes/docs.rs` checks them.
                let is_of_backups = name.starts_with("quorate_backup_");
                let is_of_process = process.contains(&format!("\n{name} "));
                assert!(is_declared || is_of_backups || is_of_process, "{file}: {word}");
                used += 1;
            }
            assert!(used > 2, "{file}");
        }
    }

    #[test]
    fn metric_names_are_unique_and_end_with_a_unit() {
        let units = ["total", "seconds", "records", "bytes", "requests", "entries", "items", "info"];
        // These metrics count what their names say.
        let counts = [
            CERTIFICATE_DUE,
            TOKENS_DUE,
            CONNECTIONS,
            GROUPS,
            LEADERS,
            GROUPS_FAILED,
            WITHOUT_LEADER,
            NODES_SILENT,
            LACKING_REPLICAS,
            LACKING_READ_REPLICAS,
            REPLICAS_QUARANTINED,
            REBUILDS_STUCK,
        ];
        for (index, Declared(name, _, _, help)) in DECLARED.iter().enumerate() {
            assert!(
                counts.contains(name) || units.iter().any(|unit| name.ends_with(&format!("_{unit}"))),
                "{name}"
            );
            assert!(help.ends_with('.'), "{name}: {help}");
            assert!(DECLARED[..index].iter().all(|Declared(other, ..)| other != name), "{name}");
        }
    }
}
