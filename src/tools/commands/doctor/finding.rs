//! A problem, with its evidence and a next step. Pure.

use std::time::Duration;

use quorate_base::types::NodeId;

/// The kinds of problems, the worst first. A cause stands before its effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    ClusterClosed,
    LostEntries,
    NoMajority,
    StalledDisk,
    UnreachableNodePort,
    NoLeader,
    DiskFull,
    PausedCopy,
    SilentNode,
    FailedReplica,
    RebuiltReplica,
    TooFewReplicas,
    UnfinishedRestore,
    SlowDisk,
    SlowDisks,
    SlowLink,
    UnstableLeader,
    DiskFilling,
    KeyspaceNearLimit,
    FullBudget,
    LargeWrites,
    FloodingCaller,
    LimitedCaller,
    CompetingWrites,
    CrossingWrites,
    HotKey,
    HotShard,
    LaggingReplica,
    SlowReads,
    ExpiryBacklog,
    WrongClock,
    ShardAhead,
    CertificateExpires,
    TokenExpires,
    ShortPassword,
    BusyProcessors,
    PlacementPaused,
    StandbyLags,
    OldBackup,
    MixedVersions,
    LargeSled,
    TooManyShards,
}

impl Kind {
    /// The name in JSON, which never changes.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Kind::ClusterClosed => "cluster_closed",
            Kind::LostEntries => "lost_entries",
            Kind::NoMajority => "no_majority",
            Kind::StalledDisk => "stalled_disk",
            Kind::UnreachableNodePort => "unreachable_node_port",
            Kind::NoLeader => "no_leader",
            Kind::DiskFull => "disk_full",
            Kind::PausedCopy => "paused_copy",
            Kind::SilentNode => "silent_node",
            Kind::FailedReplica => "failed_replica",
            Kind::RebuiltReplica => "rebuilt_replica",
            Kind::TooFewReplicas => "too_few_replicas",
            Kind::UnfinishedRestore => "unfinished_restore",
            Kind::SlowDisk => "slow_disk",
            Kind::SlowDisks => "slow_disks",
            Kind::SlowLink => "slow_link",
            Kind::UnstableLeader => "unstable_leader",
            Kind::DiskFilling => "disk_filling",
            Kind::KeyspaceNearLimit => "keyspace_near_limit",
            Kind::FullBudget => "full_budget",
            Kind::LargeWrites => "large_writes",
            Kind::FloodingCaller => "flooding_caller",
            Kind::LimitedCaller => "limited_caller",
            Kind::CompetingWrites => "competing_writes",
            Kind::CrossingWrites => "crossing_writes",
            Kind::HotKey => "hot_key",
            Kind::HotShard => "hot_shard",
            Kind::LaggingReplica => "lagging_replica",
            Kind::SlowReads => "slow_reads",
            Kind::ExpiryBacklog => "expiry_backlog",
            Kind::WrongClock => "wrong_clock",
            Kind::ShardAhead => "shard_ahead",
            Kind::CertificateExpires => "certificate_expires",
            Kind::TokenExpires => "token_expires",
            Kind::ShortPassword => "short_password",
            Kind::BusyProcessors => "busy_processors",
            Kind::PlacementPaused => "placement_paused",
            Kind::StandbyLags => "standby_lags",
            Kind::OldBackup => "old_backup",
            Kind::MixedVersions => "mixed_versions",
            Kind::LargeSled => "large_sled",
            Kind::TooManyShards => "too_many_shards",
        }
    }
}

/// The texts are sentences. Commands can follow the next step, one on each line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) kind: Kind,
    /// The nodes that have the problem, if it is not one of the whole cluster.
    pub(super) nodes: Vec<NodeId>,
    pub(super) summary: String,
    pub(super) evidence: String,
    pub(super) next_step: String,
}

/// Such as `180 ms` or `0.4 ms`.
pub(super) fn millis(time: Duration) -> String {
    let time_ms = time.as_secs_f64() * 1_000.0;
    if time_ms < 10.0 { format!("{time_ms:.1} ms") } else { format!("{time_ms:.0} ms") }
}

/// In its largest unit that gives at least 2, such as `90 seconds` or `3 days`.
pub(super) fn rough(time: Duration) -> String {
    let units = [(86_400, "day"), (3_600, "hour"), (60, "minute")];
    let (seconds, unit) =
        units.into_iter().find(|(seconds, _)| time.as_secs() >= 2 * seconds).unwrap_or((1, "second"));
    crate::commands::common::render::counted(time.as_secs() / seconds, unit)
}

pub(super) fn bytes(bytes: u64) -> String {
    indicatif::HumanBytes(bytes).to_string()
}

pub(super) fn percent(part: u64, all: u64) -> u64 {
    part.saturating_mul(100).checked_div(all).unwrap_or(0)
}
