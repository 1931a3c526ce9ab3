//! An inspection in which every field has a value of its own.

use std::time::Duration;

use quorate::types::inspection::{
    DiskParts, Inspection, InspectionQuery, KeySample, MemoryBudget, SampledKey, SlowedCaller, WrittenShards,
};
use quorate::types::report::{Load, NodeReport};
use quorate::types::token_ends::ExpiringToken;
use quorate::types::{NodeId, ShardId};

pub fn query() -> InspectionQuery {
    InspectionQuery::new(Some(NodeId(2)), Some(ShardId(5)))
}

pub fn inspection() -> Inspection {
    let (mut all, mut disk, mut caller) =
        (Inspection::default(), DiskParts::default(), SlowedCaller::default());
    (disk.engine, disk.versions, disk.log, disk.reserve, disk.other) = (1, 2, 3, 4, 5);
    (caller.name, caller.limited, caller.refused) = ("user ann".to_owned(), 6, 7);
    (caller.large_writes, caller.large_cost) = (33, 34);
    (all.totals.small_requests, all.totals.slow_small_requests) = (35, 36);
    let keys =
        vec![SampledKey::new(None, "a".into()), SampledKey::new(Some("orders".to_owned()), "b".into())];
    let sample = |size| KeySample::new(Load { operations: 8, bytes: 9 }, size, keys.clone());
    let time = |millis| Some(Duration::from_millis(millis));
    all.report = Some(NodeReport { node: NodeId(2), ..NodeReport::default() });
    (all.disk, all.refuses_puts, all.groups_lacking_replicas) = (Some(disk), true, 10);
    (all.history_held, all.read_time, all.backup_age, all.standby_behind) =
        (time(11), time(12), time(13), time(14));
    all.closure = Some("closed".to_owned());
    all.sync_under_way = time(30);
    all.space_returns_in = time(31);
    all.short_passwords = vec!["ann".to_owned()];
    all.expiring_tokens = vec![ExpiringToken { left_s: -32, user: "shop".to_owned() }];
    all.certified = vec![vec!["spiffe://a/shop".to_owned(), "shop".to_owned()]];
    (all.clock_ahead_ms, all.certificate_left_s) = (Some(-15), Some(-16));
    (all.totals.conditional_writes, all.totals.failed_conditions, all.totals.disk_reads) = (17, 18, 19);
    (all.totals.processor_periods, all.totals.throttled_periods) = (20, 21);
    (all.shards, all.failed_conditions, all.slowed_callers) =
        (vec![(ShardId(5), sample(3))], sample(4), vec![caller]);
    let mut budget = MemoryBudget::new("requests", 22, 23);
    (budget.waited, budget.refused, all.totals.closed_readers) = (24, 25, 26);
    all.budgets = vec![budget];
    let mut writes = WrittenShards::new(vec![ShardId(5), ShardId(6)], 27);
    writes.example = keys;
    writes.borders = vec!["b".into()];
    all.writes = vec![writes];
    all.groups_with_paused_copy = vec![ShardId(8).group()];
    all.rebuilt_groups = vec![ShardId(7).group()];
    all.groups_with_lost_entries = vec![quorate::types::GroupId::Placement, ShardId(6).group()];
    all.expiry_overdue = Some((ShardId(6), Duration::from_millis(28)));
    all.merge_needs_bytes = Some(29);
    all
}
