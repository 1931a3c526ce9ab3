//! Declarations of all metrics: name, kind, unit and help text.

use metrics::Unit;

pub(super) const REQUESTS: &str = "quorate_requests_total";
pub(super) const USER_REQUESTS: &str = "quorate_user_requests_total";
pub(super) const REQUEST_DURATION: &str = "quorate_request_duration_seconds";
pub(super) const LOG_SYNC_DURATION: &str = "quorate_log_sync_duration_seconds";
pub(super) const LOG_BATCH_RECORDS: &str = "quorate_log_batch_records";
pub(super) const LOG_BATCH_BYTES: &str = "quorate_log_batch_bytes";
pub(super) const ENTRY_REQUESTS: &str = "quorate_entry_requests";
pub(super) const LARGE_WRITE_WAIT: &str = "quorate_large_write_wait_seconds";
pub(super) const PROPOSALS: &str = "quorate_proposals_total";
pub(super) const APPLY_BATCH_ENTRIES: &str = "quorate_apply_batch_entries";
pub(super) const APPLY_LAG: &str = "quorate_apply_lag_entries";
pub(super) const GROUPS: &str = "quorate_groups";
pub(super) const LEADERS: &str = "quorate_leaders";
pub(super) const GROUPS_FAILED: &str = "quorate_groups_failed";
pub(super) const WITHOUT_LEADER: &str = "quorate_groups_without_leader";
pub(super) const WITHOUT_LEADER_TIME: &str = "quorate_without_leader_seconds";
pub(super) const NODES_SILENT: &str = "quorate_nodes_silent";
pub(super) const LACKING_REPLICAS: &str = "quorate_groups_lacking_replicas";
pub(super) const LACKING_READ_REPLICAS: &str = "quorate_groups_lacking_read_replicas";
pub(super) const READ_REPLICA_LAG: &str = "quorate_read_replica_lag_entries";
pub(super) const REPLICATION_LAG: &str = "quorate_replication_lag_entries";
pub(super) const LEADER_CHANGES: &str = "quorate_leader_changes_total";
pub(super) const SNAPSHOTS: &str = "quorate_snapshots_total";
pub(super) const CHECKPOINT_AGE: &str = "quorate_checkpoint_age_seconds";
pub(super) const CHECKPOINT_DURATION: &str = "quorate_checkpoint_duration_seconds";
pub(super) const QUEUE_DEPTH: &str = "quorate_queue_depth_items";
pub(super) const REPLICAS_COMPARED: &str = "quorate_replica_comparisons_total";
pub(super) const REPLICAS_DIFFER: &str = "quorate_replica_differences_total";
pub(super) const REPLICAS_QUARANTINED: &str = "quorate_replicas_quarantined";
pub(super) const QUARANTINES: &str = "quorate_quarantines_total";
pub(super) const REBUILDS_STUCK: &str = "quorate_rebuilds_stuck";
pub(super) const SCRUBBED: &str = "quorate_scrubbed_bytes_total";
pub(super) const SCRUB_AGE: &str = "quorate_scrub_age_seconds";
pub(super) const FREE_SPACE: &str = "quorate_free_space_bytes";
pub(super) const DISK_USED: &str = "quorate_disk_used_bytes";
pub(super) const FAILED_CONDITIONS: &str = "quorate_failed_conditions_total";
pub(super) const CROSSING_WRITES: &str = "quorate_crossing_writes_total";
pub(super) const EXPIRY_OVERDUE: &str = "quorate_expiry_overdue_seconds";
pub(super) const CONNECTIONS: &str = "quorate_connections";
pub(super) const CONNECTIONS_REFUSED: &str = "quorate_connections_refused_total";
pub(super) const CALLS_REFUSED: &str = "quorate_calls_refused_total";
pub(super) const BUDGET_LIMIT: &str = "quorate_budget_limit_bytes";
pub(super) const BUDGET_USED: &str = "quorate_budget_used_bytes";
pub(super) const BUDGET_WAITS: &str = "quorate_budget_waits_total";
pub(super) const BUDGET_REFUSALS: &str = "quorate_budget_refusals_total";
pub(super) const READERS_CLOSED: &str = "quorate_readers_closed_total";
pub(super) const STREAM_REQUESTS: &str = "quorate_stream_requests_total";
pub(super) const SLOW_DISK_READS: &str = "quorate_slow_disk_reads_total";
pub(super) const ETCD_KEYS_COUNTED: &str = "quorate_etcd_keys_counted_total";
pub(super) const CERTIFICATE_EXPIRES: &str = "quorate_certificate_expires_seconds";
pub(super) const CERTIFICATE_DUE: &str = "quorate_certificate_renewal_due";
pub(super) const TOKENS_DUE: &str = "quorate_token_renewals_due";
pub(super) const LOG_LINES_DROPPED: &str = "quorate_log_lines_dropped_total";
pub(super) const BUILD_INFO: &str = "quorate_build_info";

#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram(&'static [f64]),
}

/// From 0.1 ms, which is less than a local sync, to 10 s, which is more than any deadline.
const SECONDS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const COUNTS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0];
const BYTES: &[f64] = &[512.0, 2048.0, 8192.0, 32768.0, 131_072.0, 524_288.0, 2_097_152.0, 8_388_608.0];

pub(super) struct Declared(
    pub(super) &'static str,
    pub(super) Kind,
    pub(super) Unit,
    pub(super) &'static str,
);

pub(super) const DECLARED: &[Declared] = &[
    Declared(REQUESTS, Kind::Counter, Unit::Count, "Completed requests, by kind and outcome."),
    Declared(
        REQUEST_DURATION,
        Kind::Histogram(SECONDS),
        Unit::Seconds,
        "Time from the arrival of a request to its response, by kind.",
    ),
    Declared(
        LOG_SYNC_DURATION,
        Kind::Histogram(SECONDS),
        Unit::Seconds,
        "Duration of a sync of the write-ahead log.",
    ),
    Declared(
        LOG_BATCH_RECORDS,
        Kind::Histogram(COUNTS),
        Unit::Count,
        "Records in one sync of the write-ahead log.",
    ),
    Declared(
        LOG_BATCH_BYTES,
        Kind::Histogram(BYTES),
        Unit::Bytes,
        "Bytes in one sync of the write-ahead log.",
    ),
    Declared(ENTRY_REQUESTS, Kind::Histogram(COUNTS), Unit::Count, "Client writes in one log entry."),
    Declared(
        LARGE_WRITE_WAIT,
        Kind::Histogram(SECONDS),
        Unit::Seconds,
        "Time that a large write has waited at its leader before it got a log entry. Small writes pass it meanwhile.",
    ),
    Declared(
        PROPOSALS,
        Kind::Counter,
        Unit::Count,
        "Log entries proposed by leaders on this node, by outcome.",
    ),
    Declared(APPLY_BATCH_ENTRIES, Kind::Histogram(COUNTS), Unit::Count, "Log entries applied in one batch."),
    Declared(
        APPLY_LAG,
        Kind::Gauge,
        Unit::Count,
        "Log entries not yet applied, in the group that lags most.",
    ),
    Declared(GROUPS, Kind::Gauge, Unit::Count, "Groups with a replica on this node."),
    Declared(LEADERS, Kind::Gauge, Unit::Count, "Groups led by this node."),
    Declared(
        GROUPS_FAILED,
        Kind::Gauge,
        Unit::Count,
        "Groups whose replica on this node has failed. Alert when it is above 0: the log has the reason.",
    ),
    Declared(
        WITHOUT_LEADER,
        Kind::Gauge,
        Unit::Count,
        "Groups with a replica on this node that have had no leader for longer than an election takes. Their keys cannot \
         be written.",
    ),
    Declared(
        WITHOUT_LEADER_TIME,
        Kind::Gauge,
        Unit::Seconds,
        "The longest time for which one of the groups in quorate_groups_without_leader has had no leader. Alert above 10 \
         seconds.",
    ),
    Declared(
        NODES_SILENT,
        Kind::Gauge,
        Unit::Count,
        "Members of the cluster that do not report to placement. Always 0 on nodes that do not lead placement.",
    ),
    Declared(
        LACKING_REPLICAS,
        Kind::Gauge,
        Unit::Count,
        "Groups with fewer voters on reporting nodes than their rule requires. Always 0 on nodes that do not lead \
         placement, and in a cluster of one node.",
    ),
    Declared(
        LACKING_READ_REPLICAS,
        Kind::Gauge,
        Unit::Count,
        "Groups with fewer working read replicas than their rule asks for. Always 0 on nodes that do not lead placement.",
    ),
    Declared(
        READ_REPLICA_LAG,
        Kind::Gauge,
        Unit::Count,
        "Log entries that the slowest read replica lacks. Always 0 on nodes that do not lead placement.",
    ),
    Declared(
        REPLICATION_LAG,
        Kind::Gauge,
        Unit::Count,
        "Log entries that a follower lacks, in the group led by this node whose follower lacks most.",
    ),
    Declared(
        LEADER_CHANGES,
        Kind::Counter,
        Unit::Count,
        "Leader changes observed by the replicas on this node.",
    ),
    Declared(SNAPSHOTS, Kind::Counter, Unit::Count, "Snapshots sent and installed, by direction."),
    Declared(CHECKPOINT_AGE, Kind::Gauge, Unit::Seconds, "Time since the last checkpoint of the engine."),
    Declared(
        CHECKPOINT_DURATION,
        Kind::Histogram(SECONDS),
        Unit::Seconds,
        "Duration of a checkpoint of the engine.",
    ),
    Declared(QUEUE_DEPTH, Kind::Gauge, Unit::Count, "Waiting items, by queue."),
    Declared(
        REPLICAS_COMPARED,
        Kind::Counter,
        Unit::Count,
        "Comparisons of the replicas of shards led by this node.",
    ),
    Declared(
        REPLICAS_DIFFER,
        Kind::Counter,
        Unit::Count,
        "Replicas that differed from the others of their shard. Alert when it rises: the log names them.",
    ),
    Declared(
        QUARANTINES,
        Kind::Counter,
        Unit::Count,
        "Replicas of this node that were quarantined because they differed. Alert when it rises.",
    ),
    Declared(
        REPLICAS_QUARANTINED,
        Kind::Gauge,
        Unit::Count,
        "Quarantined replicas of this node that are not rebuilt yet. Alert when it stays above 0.",
    ),
    Declared(
        REBUILDS_STUCK,
        Kind::Gauge,
        Unit::Count,
        "Quarantined replicas of this node that repeatedly failed to be rebuilt. Alert when it is above 0: \
         the log has the reason.",
    ),
    Declared(
        SCRUBBED,
        Kind::Counter,
        Unit::Bytes,
        "Bytes of stored data that this node has read to compare replicas.",
    ),
    Declared(
        SCRUB_AGE,
        Kind::Gauge,
        Unit::Seconds,
        "Time since this node last completed a comparison of the stored data of all shards that it leads, or since \
         it began the first one. 0 if it leads none.",
    ),
    Declared(
        FREE_SPACE,
        Kind::Gauge,
        Unit::Bytes,
        "Free disk space for the data directory, including the part of --free-space-reserve-bytes that the \
         node has allocated.",
    ),
    Declared(
        DISK_USED,
        Kind::Gauge,
        Unit::Bytes,
        "Allocated bytes in the data directory, by part: engine, versions (recent changes and the versions that they have \
         replaced), log, reserve, other.",
    ),
    Declared(
        FAILED_CONDITIONS,
        Kind::Counter,
        Unit::Count,
        "Writes of this node's clients that changed nothing because of a condition, and transactions of etcd clients whose \
         comparisons failed.",
    ),
    Declared(
        CROSSING_WRITES,
        Kind::Counter,
        Unit::Count,
        "Writes with keys in several shards that this node has coordinated. Each costs about three times as much as in one shard.",
    ),
    Declared(
        EXPIRY_OVERDUE,
        Kind::Gauge,
        Unit::Seconds,
        "How long the earliest expired key in the shards that this node leads has waited for its deletion. Usually below a second.",
    ),
    Declared(CONNECTIONS, Kind::Gauge, Unit::Count, "Open connections, by port."),
    Declared(
        CONNECTIONS_REFUSED,
        Kind::Counter,
        Unit::Count,
        "Connections above the limit of their port. They were refused, or at the HTTP port an idle \
         connection was closed instead.",
    ),
    Declared(
        USER_REQUESTS,
        Kind::Counter,
        Unit::Count,
        "Requests for keys that each user has sent to this node.",
    ),
    Declared(
        CALLS_REFUSED,
        Kind::Counter,
        Unit::Count,
        "Calls refused because a limit of the node was reached. The error of the call names the limit.",
    ),
    Declared(BUDGET_LIMIT, Kind::Gauge, Unit::Bytes, "Size of each budget of memory."),
    Declared(BUDGET_USED, Kind::Gauge, Unit::Bytes, "Memory that each budget holds."),
    Declared(BUDGET_WAITS, Kind::Counter, Unit::Count, "Requests that have waited for a budget of memory."),
    Declared(
        BUDGET_REFUSALS,
        Kind::Counter,
        Unit::Count,
        "Requests refused because a budget of memory was full.",
    ),
    Declared(
        READERS_CLOSED,
        Kind::Counter,
        Unit::Count,
        "Connections closed because they took no answer while a budget of memory was full.",
    ),
    Declared(
        STREAM_REQUESTS,
        Kind::Counter,
        Unit::Count,
        "Requests of clients that arrived in a stream, and not as calls.",
    ),
    Declared(
        SLOW_DISK_READS,
        Kind::Counter,
        Unit::Count,
        "Keys that were read on threads of their own, because the disk was slow.",
    ),
    Declared(
        ETCD_KEYS_COUNTED,
        Kind::Counter,
        Unit::Count,
        "Keys that were read only to count them for etcd clients.",
    ),
    Declared(
        CERTIFICATE_EXPIRES,
        Kind::Gauge,
        Unit::Seconds,
        "Time until a certificate of the node or its CA expires, whichever is first, with --tls-dir.",
    ),
    Declared(
        CERTIFICATE_DUE,
        Kind::Gauge,
        Unit::Count,
        "1 if a certificate of the node or its CA has at most a fifth of its lifetime left, and at most 180 days.",
    ),
    Declared(
        TOKENS_DUE,
        Kind::Gauge,
        Unit::Count,
        "Users whose last token expires soon or has expired within the last day, with --tls-dir.",
    ),
    Declared(
        LOG_LINES_DROPPED,
        Kind::Counter,
        Unit::Count,
        "Log lines dropped because standard error was not read.",
    ),
    Declared(
        BUILD_INFO,
        Kind::Gauge,
        Unit::Count,
        "Always 1. The label contains the version of the program.",
    ),
];
