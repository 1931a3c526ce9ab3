//! The rules for disks that fill, and for keyspaces that near their limit. Pure.

use std::time::Duration;

use quorate_base::types::inspection::{DiskParts, Inspection};
use quorate_base::types::limits::KeyspaceUsage;
use quorate_base::types::node_condition::NodeCondition;
use quorate_base::types::{NodeId, ShardId};

use crate::commands::admin::busiest::listed;
use crate::commands::admin::cluster::groups::named;
use crate::commands::admin::inspections::condition_of;
use crate::commands::common::render::counted;
use crate::commands::doctor::finding::{Finding, Kind, bytes, percent, rough};
use crate::commands::doctor::observations::Observations;

/// As in the alert `QuorateDiskFullSoon`.
const FORECAST_MAX: Duration = Duration::from_secs(4 * 86_400);
/// Replaced versions are kept for this time, so a rate of writes fills the disk only if it does so sooner.
const HISTORY: Duration = Duration::from_secs(600);
/// The files of the buffer come and go in steps that are smaller than this.
const GROWTH_BYTES_MIN: u64 = 32 * 1024 * 1024;
/// An engine needs less than this multiple of the keys and values that it stores.
const ENGINE_FACTOR_MAX: u64 = 8;
/// The disk space to plan, as in `docs/sizing.md`: a multiple of the keys and values, and a fixed part.
const PLANNED_FACTOR: u64 = 4;
const PLANNED_BYTES: u64 = 1 << 30;
/// The room for the copy of a shard, which that page adds: another multiple, up to a limit.
const COPY_FACTOR: u64 = 3;
const COPY_BYTES_MAX: u64 = 12 << 30;
const KEYSPACE_PERCENT_MAX: u64 = 90;

pub(super) fn findings(seen: &Observations) -> Vec<Finding> {
    let disks = seen.nodes().into_iter().filter_map(|node| disk(seen, node));
    let usage = seen.placement().into_iter().flat_map(|placement| &placement.usage);
    let copies = seen.nodes().into_iter().filter_map(|node| paused_copies(seen, node));
    disks.chain(copies).chain(usage.filter_map(keyspace)).collect()
}

fn paused_copies(seen: &Observations, node: NodeId) -> Option<Finding> {
    let groups = &seen.last().inspections.get(&node)?.groups_with_paused_copy;
    if groups.is_empty() {
        return None;
    }

    Some(Finding {
        kind: Kind::PausedCopy,
        nodes: vec![node],
        summary: format!(
            "{} cannot catch up in {}, because a copy has not fit on its disk.",
            seen.name(node),
            named(groups.iter().map(ToString::to_string).collect())
        ),
        evidence: "A copy needs free space for its shard with the old versions, and up to three times that with sled."
            .to_owned(),
        next_step: "Stop no other node. Enlarge the disk or remove other files; the copy then begins again by itself."
            .to_owned(),
    })
}

fn disk(seen: &Observations, node: NodeId) -> Option<Finding> {
    let (inspection, name) = (seen.inspections().get(&node).copied(), seen.name(node));
    let report = *seen.reports().get(&node).filter(|report| report.capacity_bytes > 0)?;
    let used = percent(report.used_bytes, report.capacity_bytes);
    let free_bytes = report.capacity_bytes.saturating_sub(report.used_bytes);
    let (kind, summary) = match full_in(seen, node, free_bytes) {
        _ if condition_of(node, &seen.last().cluster, inspection) == NodeCondition::RefusesPuts => {
            (Kind::DiskFull, format!("The disk of {name} is full, so the node refuses puts."))
        }
        Some(time) => (
            Kind::DiskFilling,
            format!("At the present rate, the disk of {name} is full in {}.", rough(time)),
        ),
        None if used >= seen.policy.full_percent => (
            Kind::DiskFilling,
            format!("The disk of {name} is {used} % full, so the node gets no further replicas."),
        ),
        None => return None,
    };
    let mut evidence = format!("{} of {} are free.", bytes(free_bytes), bytes(report.capacity_bytes));
    let mut next_step = "Enlarge the disk, or add a node.".to_owned();
    if let Some((inspection, parts)) = inspection.and_then(|it| Some((it, it.disk?))) {
        let current = seen.placement().and_then(|it| Some(it.overview.shares().get(&node)?.bytes));
        evidence += &content(&parts, current, report.used_bytes);
        if foreign_bytes(&parts, report.used_bytes) > report.used_bytes / 2 {
            next_step = "Remove files of other programs, enlarge the disk, or add a node.".to_owned();
        } else if has_mostly_old_versions(&parts, current) {
            evidence += &source_of_versions(seen, node, inspection);
            next_step = "Overwritten and deleted values are kept for 10 minutes. Write fewer bytes, or enlarge the disk.".to_owned();
        }
        if let Some(needed) = inspection.merge_needs_bytes {
            evidence += &format!(
                " Its engine must merge its newest files, which needs {} of free space.",
                bytes(needed)
            );
            next_step =
                format!("Free {} on the disk, or enlarge it.", bytes(needed.saturating_sub(free_bytes)));
        } else if inspection.refuses_puts {
            evidence += " Puts need more free space than the reserve of --free-space-reserve-bytes.";
            let has_foreign_files = foreign_bytes(&parts, report.used_bytes) > report.used_bytes / 2;
            next_step = match inspection.space_returns_in {
                Some(wait) => advice_to_wait(wait),
                None if has_no_shards(seen, node) => {
                    "No shard needs the node at present. Remove other files, or enlarge the disk.".to_owned()
                }
                None => advice_to_add_space(seen, current.unwrap_or(parts.engine), has_foreign_files),
            };
        }
    }
    Some(Finding { kind, nodes: vec![node], summary, evidence, next_step })
}

fn has_no_shards(seen: &Observations, node: NodeId) -> bool {
    seen.placement().is_some_and(|placement| {
        placement.overview.shards.iter().all(|it| it.shard.replica_on(node).is_none())
    })
}

fn advice_to_wait(wait: Duration) -> String {
    format!(
        "Overwritten and deleted values are kept for 10 minutes. The node returns their space by itself within {}. Write fewer \
         bytes afterward, or enlarge the disk.",
        rough(wait)
    )
}

/// Each full node needs another one that can take all its replicas.
fn advice_to_add_space(seen: &Observations, current_bytes: u64, has_foreign_files: bool) -> String {
    let full = seen.inspections().into_values().filter(|it| it.refuses_puts && it.space_returns_in.is_none());
    format!(
        "{} the disk, or add {} in total, with {} of free disk space per node. Placement moves replicas to nodes that have \
         room. Deleting helps only if almost no keys stay, since the node must copy the rest.",
        if has_foreign_files { "Remove files of other programs, enlarge" } else { "Enlarge" },
        counted(full.count() as u64, "node"),
        bytes(planned_disk_bytes(current_bytes))
    )
}

fn planned_disk_bytes(current_bytes: u64) -> u64 {
    let copy_bytes = (COPY_FACTOR * current_bytes).min(COPY_BYTES_MAX);
    PLANNED_FACTOR * current_bytes + PLANNED_BYTES + copy_bytes
}

/// The time until the disk is full, if that is soon: by the node's growth now, or by its forecast.
fn full_in(seen: &Observations, node: NodeId, free_bytes: u64) -> Option<Duration> {
    let stored = |it: &Inspection| it.disk.map_or(0, |parts| parts.engine + parts.versions);
    let spans = seen.spans();
    let growing =
        spans.get(&node).filter(|span| span.first.disk.is_some() && span.rise(stored) >= GROWTH_BYTES_MIN);
    let by_growth =
        growing.map(|span| Duration::from_secs((free_bytes as f64 / span.per_second(stored)) as u64));
    let forecast = seen.last().cluster.nodes.get(&node).and_then(|status| status.disk_full_in_s);
    by_growth
        .filter(|time| *time < HISTORY)
        .or(forecast.map(Duration::from_secs).filter(|time| *time < FORECAST_MAX))
}

/// The old versions of large values are in the engine.
fn has_mostly_old_versions(parts: &DiskParts, current_bytes: Option<u64>) -> bool {
    parts.versions > parts.engine
        || current_bytes.is_some_and(|current| parts.engine / ENGINE_FACTOR_MAX > current)
}

/// Divides the used space. The engine and its buffer count together, since each has both current and old versions.
fn content(parts: &DiskParts, current_bytes: Option<u64>, used_bytes: u64) -> String {
    let stored = parts.engine + parts.versions;
    let data = match current_bytes.filter(|current| *current <= stored) {
        Some(current) => format!(
            "{} of current keys and values, {} of replaced versions and engine overhead",
            bytes(current),
            bytes(stored - current)
        ),
        None => format!("{} of keys, values and replaced versions", bytes(stored)),
    };
    format!(
        " The node has {data}, and {} of log. Other files and reserved space take {}.",
        bytes(parts.log),
        bytes(used_bytes.saturating_sub(stored + parts.log))
    )
}

/// A lower bound: the node counts most of its reserve as free.
fn foreign_bytes(parts: &DiskParts, used_bytes: u64) -> u64 {
    used_bytes.saturating_sub(parts.engine + parts.versions + parts.log + parts.reserve)
}

/// Only the leader of a shard samples its writes, so the samples of all nodes count.
fn source_of_versions(seen: &Observations, node: NodeId, inspection: &Inspection) -> String {
    let (mut source, last) = (String::new(), seen.last());
    let is_here = |shard: &ShardId| {
        last.groups.get(&shard.group()).is_some_and(|view| view.replicas.iter().any(|(on, _)| *on == node))
    };
    let rate = |shard: ShardId| last.samples(shard).map(|sample| sample.load.bytes).sum::<u64>();
    if let Some(shard) = seen.sampled_shards().into_iter().filter(is_here).max_by_key(|shard| rate(*shard)) {
        source += &format!(" The requests to {shard} have {} per second.", bytes(rate(shard)));
        source
            .extend(listed(&seen.busiest_in(shard).keys()).map(|keys| format!(" Its busiest keys: {keys}.")));
    }
    if let Some(held) = inspection.history_held.filter(|held| *held > HISTORY) {
        source +=
            &format!(" A backup, an export or a standby holds the history of the last {}.", rough(held));
    }
    source
}

fn keyspace(usage: &KeyspaceUsage) -> Option<Finding> {
    let (limit, name) = (usage.limit_bytes?, &usage.name);
    let used = percent(usage.bytes, limit);
    (used >= KEYSPACE_PERCENT_MAX).then(|| Finding {
        kind: Kind::KeyspaceNearLimit,
        nodes: Vec::new(),
        summary: format!("Keyspace {name} uses {used} % of its limit. At the limit, its puts are refused."),
        evidence: format!("It has {} of {}.", bytes(usage.bytes), bytes(limit)),
        next_step: format!(
            "Delete keys, or raise the limit with `quorate keyspace limit {name} --bytes SIZE`."
        ),
    })
}
