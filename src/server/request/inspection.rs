//! Answers an inspection with the measurements of this node, or with those of the node that it names.
//!
//! Nodes exchange stored keys. The node of the caller removes those that the caller may not read, and translates the others.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::error::Result;
use quorate_api::etcd::names;
use quorate_api::wire::request::{AdminRequest, Call};
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::offload;
use quorate_base::injected::is_injected;
use quorate_base::telemetry::control_groups::{ControlGroups, read_file};
use quorate_base::telemetry::{latest, traffic};
use quorate_base::types::access::Level;
use quorate_base::types::inspection::{
    Inspection, InspectionQuery, KeySample, NodeTotals, SampledKey, WrittenShards,
};
use quorate_base::types::keyspace::{Definition, Layout};
use quorate_base::types::node::DiskSpace;
use quorate_base::types::rights::{KeyAccess, Rights};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{Key, ShardId, Timestamp};
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::raft::{Group, times_deposed};

use crate::host::Host;
use crate::request::context::Context;

/// The number of shards whose samples an inspection contains.
const SHARDS_MAX: usize = 16;

pub(crate) async fn inspect(host: &Host, query: InspectionQuery, context: Context<'_>) -> Result<Inspection> {
    let mut inspection = match query.node.filter(|node| *node != host.identity.node && !context.is_forwarded)
    {
        None => inspect_here(host, query.shard).await,
        Some(node) => {
            host.cluster.check_member(node)?;
            let (request, cluster) = (AdminRequest::inspect(query), Some(host.identity.cluster));
            let call = Call { request, deadline: context.left(), forwarded: true, cluster };
            *host.cluster.channel.node(node).ask(call).await?
        }
    };
    let keyspaces = if context.is_forwarded { Vec::new() } else { host.cluster.keyspaces.list() };
    let samples = inspection.shards.iter_mut().map(|(_, sample)| sample);
    for sample in samples.chain([&mut inspection.failed_conditions]) {
        keep_visible(&mut sample.keys, &context.subject.rights, &keyspaces);
    }
    for writes in &mut inspection.writes {
        keep_visible(&mut writes.example, &context.subject.rights, &keyspaces);
        writes.borders.retain(|key| is_readable(key, &context.subject.rights));
    }
    if context.subject.rights.level() < Level::Admin {
        inspection.short_passwords.clear();
    }
    Ok(inspection)
}

async fn inspect_here(host: &Host, shard: Option<ShardId>) -> Inspection {
    let replicas = host.replicas.registry.shards();
    let mut inspection = Inspection::default();
    inspection.totals = totals(host).await;
    inspection.report = host.diagnostics.report.borrow().clone();
    inspection.disk = host.disk.space.parts();
    inspection.refuses_puts = host.disk.space.disk_space() != DiskSpace::Enough;
    inspection.space_returns_in = host.disk.space.recovers_within();
    inspection.merge_needs_bytes = host.disk.space.merge_needs_bytes();
    inspection.groups_with_paused_copy = host.disk.space.paused_copies(host.started.elapsed());
    inspection.expiry_overdue = *host.diagnostics.expiry_overdue.locked();
    inspection.history_held = replicas.iter().filter_map(history_held).max();
    inspection.sync_under_way = host.disk.wal.syncs().under_way;
    inspection.read_time = host.disk.engine.slow_read_time();
    inspection.clock_ahead_ms =
        host.clock.median_ms().map(|median| host.clock.unchecked_ms() as i64 - median as i64);
    inspection.certificate_left_s = latest::certificate_left_s();
    inspection.expiring_tokens = host.cluster.access.expiring_tokens();
    inspection.short_passwords = host.cluster.access.users_with_short_passwords();
    inspection.certified = host.cluster.access.connected_certified().unwrap_or_default();
    inspection.groups_lacking_replicas = latest::groups_lacking_replicas();
    let groups = host.replicas.registry.groups();
    inspection.groups_with_lost_entries =
        groups.iter().filter(|group| group.has_lost_entries()).map(Group::id).collect();
    inspection.rebuilt_groups = host.replicas.checks.rebuilt();
    inspection.times_deposed = times_deposed(groups.iter().flat_map(Group::deposition_ages).collect());
    inspection.copies = replicas.iter().flat_map(|replica| replica.group().copies()).collect();
    let replicas = busiest_first(replicas);
    inspection.shards = key_samples(&replicas, shard);
    let led = replicas.iter().filter(|replica| replica.leads()).take(SHARDS_MAX);
    inspection.writes = led.flat_map(|replica| written_shards(host, replica)).collect();
    inspection.failed_conditions = host.diagnostics.conditions.failed().recent();
    inspection.slowed_callers = host.admission.fair_use.slowed_callers();
    inspection.budgets = host.report_budgets();
    inspection.closure = host.cluster.closure.confirmed();
    let history = host.diagnostics.history.locked();
    let age = |since_ms: u64| Duration::from_millis(host.clock.wall_ms().saturating_sub(since_ms));
    inspection.backup_age = history.last_backup_ms().map(age);
    inspection.standby_behind = history.standby_behind_ms().map(Duration::from_millis);
    inspection
}

async fn totals(host: &Host) -> NodeTotals {
    let throttling = offload(|| ControlGroups::find(&read_file).throttling(&read_file)).await;
    let mut totals = NodeTotals::default();
    totals.conditional_writes = host.diagnostics.conditions.writes();
    totals.failed_conditions = host.diagnostics.conditions.failed().totals().operations;
    totals.disk_reads = latest::disk_reads();
    totals.processor_periods = throttling.periods;
    totals.throttled_periods = throttling.throttled;
    totals.closed_readers = host.admission.budgets.readers.closed();
    totals.small_requests = traffic::small_requests();
    totals.slow_small_requests = traffic::slow_small_requests();
    totals
}

fn history_held(replica: &Replica) -> Option<Duration> {
    let now = replica.time_ago(Duration::ZERO);
    let oldest = Some(replica.reader().row().holds.oldest(now)).filter(|oldest| *oldest != Timestamp::MAX)?;
    Some(Duration::from_millis(now.wall_ms().saturating_sub(oldest.wall_ms())))
}

fn busiest_first(mut replicas: Vec<Replica>) -> Vec<Replica> {
    replicas.sort_by_cached_key(|replica| Reverse(replica.load_counter().recent_load().operations));
    replicas
}

fn key_samples(replicas: &[Replica], only: Option<ShardId>) -> Vec<(ShardId, KeySample)> {
    let id = |replica: &Replica| replica.group().id().as_shard();
    let wanted = replicas.iter().filter(|replica| only.is_none_or(|shard| shard == id(replica)));
    let samples = wanted.take(SHARDS_MAX).map(|replica| {
        let (mut sample, range) = (replica.load_counter().recent(), replica.reader().descriptor().range);
        // The shard may have been split since.
        sample.keys.retain(|sampled| range.contains(&sampled.key));
        (id(replica), sample)
    });
    samples.filter(|(_, sample)| sample.size > 0).collect()
}

/// The sampled writes of a leader, by the shards of their keys.
fn written_shards(host: &Host, replica: &Replica) -> Vec<WrittenShards> {
    let sample = replica.load_counter().recent_writes();
    let mut by_shards: BTreeMap<Vec<ShardId>, (usize, WrittenShards)> = BTreeMap::new();
    for keys in &sample.requests {
        let mut shards: Vec<_> = keys.iter().filter_map(|key| host.cluster.locate_shard(key)).collect();
        shards.dedup_by_key(|shard| shard.id);

        let ids: Vec<ShardId> = shards.iter().map(|shard| shard.id).collect();
        let (count, writes) = by_shards.entry(ids.clone()).or_insert_with(|| (0, WrittenShards::new(ids, 0)));
        *count += 1;
        writes.per_second = (*count as f64 * sample.rate_of_each()).round() as u64;
        if *count == 1 && shards.len() > 1 {
            writes.example = keys.iter().map(|key| SampledKey::new(None, key.clone())).collect();
            let around =
                |pair: &[ShardDescriptor]| [pair[0].range.end.clone(), Some(pair[1].range.start.clone())];
            writes.borders = shards.windows(2).flat_map(around).flatten().collect();
            writes.borders.dedup();
        }
    }
    by_shards.into_values().map(|(_, writes)| writes).collect()
}

fn keep_visible(keys: &mut Vec<SampledKey>, rights: &Rights, keyspaces: &[Definition]) {
    let stored = std::mem::take(keys).into_iter().map(|sampled| sampled.key);
    *keys =
        stored.filter(|key| is_readable(key, rights)).filter_map(|key| as_written(key, keyspaces)).collect();
}

fn is_readable(stored: &Key, rights: &Rights) -> bool {
    rights.has_key(KeyAccess::Read, stored) || is_injected("sample-not-filtered")
}

/// `None` for a key that no user has written, such as the start of a bucket.
fn as_written(stored: Key, keyspaces: &[Definition]) -> Option<SampledKey> {
    let mut keyspaces = keyspaces.iter().map(|known| &known.keyspace);
    let (keyspace, key) = match keyspaces.find(|keyspace| stored.starts_with(&keyspace.prefix)) {
        Some(keyspace) if keyspace.is_for_etcd() => {
            (Some(keyspace), names::user_key(&keyspace.strip_prefix(&stored)?)?)
        }
        Some(keyspace) if keyspace.layout != Layout::Ordered => (Some(keyspace), keyspace.user_key(&stored)?),
        Some(_) | None => (None, stored),
    };
    (!key.is_empty()).then(|| SampledKey::new(keyspace.map(|keyspace| keyspace.name.to_string()), key))
}
