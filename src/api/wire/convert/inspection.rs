//! Converts the messages of `Administration.Inspect`. Pure.

use std::time::Duration;

use quorate_base::types::inspection::{
    CopyProgress, DiskParts, Inspection, InspectionQuery, KeySample, MemoryBudget, NodeTotals, SampledKey,
    SlowedCaller, WrittenShards,
};
use quorate_base::types::report::Load;
use quorate_base::types::token_ends::ExpiringToken;
use quorate_base::types::{ClusterId, NodeId, ShardId};

use crate::error::{Error, Result};
use crate::wire::convert::admin::{decode_node_report, encode_node_report};
use crate::wire::convert::kv::ForCluster;
use crate::wire::convert::{cluster_bytes, decode_cluster_id, decode_node_id, group_number, group_of};
use crate::wire::proto::v1;

pub fn query_out(query: InspectionQuery, cluster: Option<ClusterId>) -> v1::InspectRequest {
    v1::InspectRequest {
        cluster_id: cluster_bytes(cluster),
        node: query.node.map_or(0, |node| node.0),
        shard: query.shard.map_or(0, |shard| shard.0),
    }
}

pub fn query_of(request: v1::InspectRequest) -> Result<ForCluster<InspectionQuery>> {
    let shard = (request.shard != 0).then_some(ShardId(request.shard));
    Ok((InspectionQuery::new(decode_node_id(request.node), shard), decode_cluster_id(&request.cluster_id)?))
}

pub fn inspection_out(inspection: Inspection) -> v1::InspectResponse {
    let millis = |time: Option<Duration>| time.map(|time| time.as_millis() as u64);
    let shards = inspection.shards.into_iter();
    let callers = inspection.slowed_callers.into_iter();
    let caller_out = |it: SlowedCaller| v1::SlowedCaller {
        name: it.name,
        limited: it.limited,
        refused: it.refused,
        large_writes: it.large_writes,
        large_cost: it.large_cost,
    };
    v1::InspectResponse {
        report: inspection.report.map(encode_node_report),
        disk: inspection.disk.map(encode_disk),
        refuses_puts: inspection.refuses_puts,
        space_returns_in_ms: millis(inspection.space_returns_in),
        history_held_ms: millis(inspection.history_held),
        sync_under_way_ms: millis(inspection.sync_under_way),
        read_time_us: inspection.read_time.map(|time| time.as_micros() as u64),
        clock_ahead_ms: inspection.clock_ahead_ms,
        certificate_left_s: inspection.certificate_left_s,
        expiring_tokens: inspection.expiring_tokens.into_iter().map(encode_token).collect(),
        short_passwords: inspection.short_passwords,
        certified: inspection.certified.into_iter().map(|names| v1::CertificateNames { names }).collect(),
        backup_age_ms: millis(inspection.backup_age),
        standby_behind_ms: millis(inspection.standby_behind),
        closure: inspection.closure,
        groups_lacking_replicas: inspection.groups_lacking_replicas,
        times_deposed: inspection.times_deposed,
        conditional_writes: inspection.totals.conditional_writes,
        failed_conditions: inspection.totals.failed_conditions,
        disk_reads: inspection.totals.disk_reads,
        processor_periods: inspection.totals.processor_periods,
        throttled_periods: inspection.totals.throttled_periods,
        shards: shards
            .map(|(shard, sample)| v1::KeySample { shard: shard.0, ..encode_sample(sample) })
            .collect(),
        failed_condition_keys: Some(encode_sample(inspection.failed_conditions)),
        slowed_callers: callers.map(caller_out).collect(),
        budgets: inspection.budgets.into_iter().map(encode_budget).collect(),
        closed_readers: inspection.totals.closed_readers,
        small_requests: inspection.totals.small_requests,
        slow_small_requests: inspection.totals.slow_small_requests,
        copies: inspection.copies.into_iter().map(encode_copy).collect(),
        writes: inspection.writes.into_iter().map(encode_writes).collect(),
        expiry_overdue_shard: inspection.expiry_overdue.map_or(0, |(shard, _)| shard.0),
        expiry_overdue_ms: inspection.expiry_overdue.map_or(0, |(_, time)| time.as_millis() as u64),
        merge_needs_bytes: inspection.merge_needs_bytes,
        shards_with_paused_copy: inspection.groups_with_paused_copy.into_iter().map(group_number).collect(),
        rebuilt_shards: inspection.rebuilt_groups.into_iter().map(group_number).collect(),
        shards_with_lost_entries: inspection.groups_with_lost_entries.into_iter().map(group_number).collect(),
    }
}

pub fn inspection_of(message: v1::InspectResponse) -> Result<Inspection> {
    let mut inspection = Inspection::default();
    inspection.totals = decode_totals(&message);
    inspection.report = message.report.map(decode_node_report).transpose()?;
    inspection.disk = message.disk.map(decode_disk);
    inspection.refuses_puts = message.refuses_puts;
    inspection.space_returns_in = message.space_returns_in_ms.map(Duration::from_millis);
    inspection.history_held = message.history_held_ms.map(Duration::from_millis);
    inspection.sync_under_way = message.sync_under_way_ms.map(Duration::from_millis);
    inspection.read_time = message.read_time_us.map(Duration::from_micros);
    inspection.clock_ahead_ms = message.clock_ahead_ms;
    inspection.certificate_left_s = message.certificate_left_s;
    inspection.expiring_tokens = message.expiring_tokens.into_iter().map(decode_token).collect();
    inspection.short_passwords = message.short_passwords;
    inspection.certified = message.certified.into_iter().map(|certificate| certificate.names).collect();
    inspection.backup_age = message.backup_age_ms.map(Duration::from_millis);
    inspection.standby_behind = message.standby_behind_ms.map(Duration::from_millis);
    inspection.closure = message.closure;
    inspection.groups_lacking_replicas = message.groups_lacking_replicas;
    inspection.times_deposed = message.times_deposed;
    let shards = message.shards.into_iter().map(|sample| Ok((ShardId(sample.shard), decode_sample(sample)?)));
    inspection.shards = shards.collect::<Result<_>>()?;
    inspection.failed_conditions = decode_sample(message.failed_condition_keys.unwrap_or_default())?;
    inspection.slowed_callers = message.slowed_callers.into_iter().map(decode_caller).collect();
    inspection.budgets = message.budgets.into_iter().map(decode_budget).collect();
    inspection.copies = message.copies.into_iter().map(decode_copy).collect();
    inspection.writes = message.writes.into_iter().map(decode_writes).collect();
    inspection.merge_needs_bytes = message.merge_needs_bytes;
    inspection.groups_with_paused_copy = message.shards_with_paused_copy.into_iter().map(group_of).collect();
    inspection.rebuilt_groups = message.rebuilt_shards.into_iter().map(group_of).collect();
    inspection.groups_with_lost_entries =
        message.shards_with_lost_entries.into_iter().map(group_of).collect();
    if message.expiry_overdue_shard != 0 {
        let overdue = Duration::from_millis(message.expiry_overdue_ms);
        inspection.expiry_overdue = Some((ShardId(message.expiry_overdue_shard), overdue));
    }
    Ok(inspection)
}

fn encode_writes(writes: WrittenShards) -> v1::WrittenShards {
    v1::WrittenShards {
        shards: writes.shards.into_iter().map(|shard| shard.0).collect(),
        per_second: writes.per_second,
        example: writes.example.into_iter().map(encode_key).collect(),
        borders: writes.borders,
    }
}

fn decode_writes(message: v1::WrittenShards) -> WrittenShards {
    let mut writes =
        WrittenShards::new(message.shards.into_iter().map(ShardId).collect(), message.per_second);
    writes.example = message.example.into_iter().map(decode_key).collect();
    writes.borders = message.borders;
    writes
}

fn encode_copy(copy: CopyProgress) -> v1::CopyProgress {
    v1::CopyProgress {
        shard: copy.shard.0,
        node: copy.node.0,
        sent_bytes: copy.sent_bytes,
        total_bytes: copy.total_bytes,
        time_left_ms: copy.time_left.map(|time| time.as_millis() as u64),
    }
}

fn decode_copy(message: v1::CopyProgress) -> CopyProgress {
    let mut copy = CopyProgress::new(ShardId(message.shard), NodeId(message.node), message.total_bytes);
    copy.sent_bytes = message.sent_bytes;
    copy.time_left = message.time_left_ms.map(Duration::from_millis);
    copy
}

pub(super) fn encode_disk(disk: DiskParts) -> v1::DiskParts {
    v1::DiskParts {
        engine_bytes: disk.engine,
        versions_bytes: disk.versions,
        log_bytes: disk.log,
        reserve_bytes: disk.reserve,
        other_bytes: disk.other,
    }
}

pub(super) fn decode_disk(message: v1::DiskParts) -> DiskParts {
    let mut disk = DiskParts::default();
    disk.engine = message.engine_bytes;
    disk.versions = message.versions_bytes;
    disk.log = message.log_bytes;
    disk.reserve = message.reserve_bytes;
    disk.other = message.other_bytes;
    disk
}

fn decode_totals(message: &v1::InspectResponse) -> NodeTotals {
    let mut totals = NodeTotals::default();
    totals.conditional_writes = message.conditional_writes;
    totals.failed_conditions = message.failed_conditions;
    totals.disk_reads = message.disk_reads;
    totals.processor_periods = message.processor_periods;
    totals.throttled_periods = message.throttled_periods;
    totals.closed_readers = message.closed_readers;
    totals.small_requests = message.small_requests;
    totals.slow_small_requests = message.slow_small_requests;
    totals
}

fn encode_budget(budget: MemoryBudget) -> v1::MemoryBudget {
    let MemoryBudget { name, limit_bytes, used_bytes, waited, refused, .. } = budget;
    v1::MemoryBudget { name, limit_bytes, used_bytes, waited, refused }
}

fn decode_budget(message: v1::MemoryBudget) -> MemoryBudget {
    let mut budget = MemoryBudget::new(&message.name, message.limit_bytes, message.used_bytes);
    budget.waited = message.waited;
    budget.refused = message.refused;
    budget
}

fn encode_token(token: ExpiringToken) -> v1::ExpiringToken {
    v1::ExpiringToken { user: token.user, left_s: token.left_s }
}

fn decode_token(message: v1::ExpiringToken) -> ExpiringToken {
    ExpiringToken { left_s: message.left_s, user: message.user }
}

fn decode_caller(message: v1::SlowedCaller) -> SlowedCaller {
    let mut caller = SlowedCaller::default();
    (caller.name, caller.limited, caller.refused) = (message.name, message.limited, message.refused);
    caller.large_writes = message.large_writes;
    caller.large_cost = message.large_cost;
    caller
}

fn encode_sample(sample: KeySample) -> v1::KeySample {
    v1::KeySample {
        shard: 0,
        operations: sample.load.operations,
        bytes: sample.load.bytes,
        size: sample.size,
        keys: sample.keys.into_iter().map(encode_key).collect(),
    }
}

fn decode_sample(message: v1::KeySample) -> Result<KeySample> {
    if message.keys.len() > message.size as usize {
        return Err(Error::invalid("size", "must count all keys of the sample"));
    }
    let load = Load { operations: message.operations, bytes: message.bytes };
    Ok(KeySample::new(load, message.size, message.keys.into_iter().map(decode_key).collect()))
}

fn encode_key(key: SampledKey) -> v1::SampledKey {
    v1::SampledKey { keyspace: key.keyspace.unwrap_or_default(), key: key.key }
}

fn decode_key(message: v1::SampledKey) -> SampledKey {
    SampledKey::new(Some(message.keyspace).filter(|name| !name.is_empty()), message.key)
}
