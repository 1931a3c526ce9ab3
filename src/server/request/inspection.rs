//! Answers an inspection with the measurements of this node, or with those of the node that it names.
//!
//! Nodes exchange stored keys. The node of the caller removes those that the caller may not read, and translates the others.

use std::cmp::Reverse;
use std::time::Duration;

use quorate_api::error::Result;
use quorate_api::etcd::names;
use quorate_api::wire::request::{AdminRequest, Call};
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::offload;
use quorate_base::injected::is_injected;
use quorate_base::telemetry::control_groups::{ControlGroups, read_file};
use quorate_base::telemetry::latest;
use quorate_base::types::inspection::{Inspection, InspectionQuery, KeySample, NodeTotals, SampledKey};
use quorate_base::types::keyspace::{Definition, Layout};
use quorate_base::types::node::DiskSpace;
use quorate_base::types::rights::{KeyAccess, Rights};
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
        keep_visible(sample, &context.subject.rights, &keyspaces);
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
    inspection.history_held = replicas.iter().filter_map(history_held).max();
    inspection.sync_under_way = host.disk.wal.syncs().under_way;
    inspection.read_time = host.disk.engine.slow_read_time();
    inspection.clock_ahead_ms =
        host.clock.median_ms().map(|median| host.clock.unchecked_ms() as i64 - median as i64);
    inspection.certificate_left_s = latest::certificate_left_s();
    inspection.expiring_tokens = host.cluster.access.expiring_tokens();
    inspection.groups_lacking_replicas = latest::groups_lacking_replicas();
    inspection.times_deposed =
        times_deposed(host.replicas.registry.groups().iter().flat_map(Group::deposition_ages).collect());
    inspection.copies = replicas.iter().flat_map(|replica| replica.group().copies()).collect();
    inspection.shards = busiest(replicas, shard);
    inspection.failed_conditions = host.diagnostics.conditions.failed().recent();
    inspection.slowed_callers = host.admission.fair_use.slowed_callers();
    inspection.budgets = host.report_budgets();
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
    totals
}

fn history_held(replica: &Replica) -> Option<Duration> {
    let now = replica.time_ago(Duration::ZERO);
    let oldest = Some(replica.reader().row().holds.oldest(now)).filter(|oldest| *oldest != Timestamp::MAX)?;
    Some(Duration::from_millis(now.wall_ms().saturating_sub(oldest.wall_ms())))
}

fn busiest(mut replicas: Vec<Replica>, only: Option<ShardId>) -> Vec<(ShardId, KeySample)> {
    let id = |replica: &Replica| replica.group().id().as_shard();
    replicas.retain(|replica| only.is_none_or(|shard| shard == id(replica)));
    replicas.sort_by_cached_key(|replica| Reverse(replica.load_counter().recent_load().operations));
    let samples = replicas.iter().take(SHARDS_MAX).map(|replica| {
        let (mut sample, range) = (replica.load_counter().recent(), replica.reader().descriptor().range);
        // The shard may have been split since.
        sample.keys.retain(|sampled| range.contains(&sampled.key));
        (id(replica), sample)
    });
    samples.filter(|(_, sample)| sample.size > 0).collect()
}

fn keep_visible(sample: &mut KeySample, rights: &Rights, keyspaces: &[Definition]) {
    let stored = std::mem::take(&mut sample.keys).into_iter().map(|sampled| sampled.key);
    let readable =
        stored.filter(|key| rights.has_key(KeyAccess::Read, key) || is_injected("sample-not-filtered"));
    sample.keys = readable.filter_map(|key| as_written(key, keyspaces)).collect();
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
