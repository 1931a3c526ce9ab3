//! The rules for slow disks, links and replicas. A slow node is one that placement would call slow. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::types::log::RaftRole;
use quorate_base::types::outliers::{BUSY_PERCENT, are_near, is_slow, median};
use quorate_base::types::{GroupId, NodeId};

use crate::commands::common::render::counted;
use crate::commands::doctor::finding::{Finding, Kind, millis, rough};
use crate::commands::doctor::observations::{Observations, Round, Span};

/// A read from the cache takes some microseconds, and one from a solid-state disk a tenth of this.
const READ_TIME_MAX: Duration = Duration::from_millis(1);
/// A node leaves heartbeats unanswered after a second, and an election follows.
const SYNC_TIME_MAX: Duration = Duration::from_secs(2);
/// One or two elections can have any cause.
const TIMES_DEPOSED_MIN: u32 = 3;
/// Fewer requests per second show nothing about the speed of a cluster.
pub(super) const REQUESTS_MIN: u64 = 10;

pub(super) fn findings(seen: &Observations) -> Vec<Finding> {
    let mut findings = stalled_disks(seen).map_or_else(|| slow_disks(seen), |stalled| vec![stalled]);
    findings.extend(slow_links(seen));
    findings.extend(unstable_leaders(seen));
    findings.extend(lagging_replicas(seen));
    findings.extend(seen.spans().iter().filter_map(|(node, span)| slow_reads(seen, *node, span)));
    findings
}

/// The reports of nodes show a stall only after some seconds, or not at all if it has stopped placement.
fn stalled_disks(seen: &Observations) -> Option<Finding> {
    let inspections = seen.recent().iter().flat_map(|round| &round.inspections);
    let syncs = inspections.filter_map(|(node, it)| Some((*node, it.sync_under_way?)));
    let stalled: BTreeMap<NodeId, Duration> = syncs.filter(|(_, time)| *time >= SYNC_TIME_MAX).collect();
    let (longest, nodes) = (*stalled.values().max()?, Vec::from_iter(stalled.into_keys()));
    Some(Finding {
        kind: Kind::StalledDisk,
        summary: format!("Writes to the disk have stalled on {}.", seen.names(&nodes)),
        evidence: format!(
            "A sync has not ended after {}. Meanwhile such a node cannot store entries or vote.",
            rough(longest)
        ),
        next_step: "Check the disks, the log of the kernel, and what else uses the disks.".to_owned(),
        nodes,
    })
}

fn slow_disks(seen: &Observations) -> Vec<Finding> {
    let syncs = seen.typical(|report| report.sync);
    let others = |node: NodeId| syncs.iter().filter(move |(other, _)| **other != node).map(|(_, time)| *time);
    let of_most = most_disks_slow(seen, &syncs);
    // Where most disks are slow, a single fast one is no measure.
    let compared = |node| others(node).chain(of_most.as_ref().map(|_| syncs[&node]));
    let slow = syncs.iter().filter(|(node, time)| is_slow(**time, compared(**node), &seen.policy));
    let findings = slow.map(|(node, time)| Finding {
        kind: Kind::SlowDisk,
        nodes: vec![*node],
        summary: format!("The disk of {} is slow, and so are the writes that wait for it.", seen.name(*node)),
        evidence: format!(
            "A sync takes {} there, and {} on the other nodes. {}.",
            millis(*time),
            millis(median(others(*node)).unwrap_or_default()),
            seen.leaders_on(*node)
        ),
        next_step: match seen.led_by(*node) {
            0 => "Check the disk, and what else uses it.".to_owned(),
            1.. => format!(
                "Move its leaders with `quorate node drain {}`. Check the disk, and what else uses it.",
                seen.members.arguments(&[*node])
            ),
        },
    });
    findings.chain(of_most.clone()).collect()
}

fn most_disks_slow(seen: &Observations, syncs: &BTreeMap<NodeId, Duration>) -> Option<Finding> {
    let limit = seen.policy.slow_min;
    let typical = median(syncs.values().copied()).filter(|time| *time > limit)?;
    let nodes: Vec<NodeId> = syncs.iter().filter(|(_, time)| **time > limit).map(|(node, _)| *node).collect();
    Some(Finding {
        kind: Kind::SlowDisks,
        summary: "Writes are slow, because most disks are slow.".to_owned(),
        evidence: format!(
            "A sync takes about {} on {}; the limit is {}.",
            millis(typical),
            seen.names(&nodes),
            millis(limit)
        ),
        next_step:
            "Every write waits for the syncs of a majority. Use faster disks, and check what else uses them."
                .to_owned(),
        nodes,
    })
}

fn slow_links(seen: &Observations) -> Vec<Finding> {
    let (round_trips, reports) = (seen.typical(|report| report.round_trip), seen.reports());

    // Saturated nodes delay messages too. Only placement knows whether they or other programs use the processors.
    let is_any_busy = reports.values().any(|report| report.processor_percent >= Some(BUSY_PERCENT));
    let is_explained =
        |node: NodeId| is_any_busy && seen.last().reporting(node).is_some_and(|it| it.health == "up");

    let slow = round_trips.iter().filter(|(node, _)| !is_explained(**node)).filter_map(|(node, time)| {
        let is_near = |other: &NodeId| other != node && are_near(&reports[node].labels, &reports[other].labels);
        let others = || round_trips.iter().filter(|(other, _)| is_near(other)).map(|(_, time)| *time);
        is_slow(*time, others(), &seen.policy).then(|| Finding {
            kind: Kind::SlowLink,
            nodes: vec![*node],
            summary: format!("Messages between {} and the other nodes are slow.", seen.name(*node)),
            evidence: format!(
                "A round trip takes {} from there, and {} between the others. {}.",
                millis(*time),
                millis(median(others()).unwrap_or_default()),
                seen.leaders_on(*node)
            ),
            next_step: "Check its network and its processors. If it is in another region, give all nodes the label region."
                .to_owned(),
        })
    });
    slow.collect()
}

/// Short stalls pass between two rounds, but each costs the node its leaderships.
fn unstable_leaders(seen: &Observations) -> Vec<Finding> {
    let inspections = seen.recent().iter().flat_map(|round| &round.inspections);
    let times: BTreeMap<NodeId, u32> = inspections.map(|(node, it)| (*node, it.times_deposed)).collect();

    let unstable = times.into_iter().filter(|(_, times)| *times >= TIMES_DEPOSED_MIN);
    let findings = unstable.map(|(node, times)| Finding {
        kind: Kind::UnstableLeader,
        nodes: vec![node],
        summary: format!("{} repeatedly loses its leaderships, and writes wait each time.", seen.name(node)),
        evidence: format!(
            "In the last 5 minutes, other nodes have missed it and elected new leaders {times} times. {}.",
            seen.leaders_on(node)
        ),
        next_step: format!(
            "Check its network, disk and processors for short stalls. `quorate node drain {}` keeps leaders off it.",
            seen.members.arguments(&[node])
        ),
    });
    findings.collect()
}

/// The entries that a replica has not applied, and those that its leader keeps.
#[derive(Debug, Clone, Copy)]
struct Lag {
    entries: u64,
    kept: u64,
}

/// The replicas that answer, have been filled, and lack more than the limit. Nodes answer at different moments, so their
/// positions are not compared with each other.
fn lags(round: &Round, lag_max: u64) -> BTreeMap<(NodeId, GroupId), Lag> {
    let reports =
        round.placement.iter().flat_map(|it| &it.overview.shards).filter_map(|shard| shard.report.as_ref());
    let unsent: BTreeMap<_, _> = reports.flat_map(|report| report.lags.iter().copied()).collect();
    let mut lags = BTreeMap::new();
    for (group, view) in &round.groups {
        let leader = view.replicas.iter().find(|(node, _)| Some(*node) == view.leader());
        let kept = leader.map_or(0, |(_, leader)| leader.last_index.saturating_sub(leader.purged_index));
        for (node, replica) in view
            .replicas
            .iter()
            .filter(|(_, it)| !it.has_role(RaftRole::Learner) || it.replica.is_read_replica())
        {
            let unapplied = replica.last_index.saturating_sub(replica.applied_index);
            let entries = unapplied.max(unsent.get(&replica.replica).copied().unwrap_or(0));
            lags.extend(
                (entries > lag_max && replica.applied_index > 0)
                    .then_some(((*node, *group), Lag { entries, kept })),
            );
        }
    }
    lags
}

fn lagging_replicas(seen: &Observations) -> Vec<Finding> {
    let rounds: Vec<_> = seen.rounds.iter().map(|round| lags(round, seen.policy.lag_max)).collect();
    let last = rounds.last().expect("there is at least one round");
    let lagging = |node: NodeId| {
        let lasting = last
            .iter()
            .filter(|(replica, _)| replica.0 == node && rounds.iter().all(|it| it.contains_key(replica)));
        let (replica, lag) = lasting.clone().max_by_key(|(_, lag)| lag.entries)?;
        Some(Finding {
            kind: Kind::LaggingReplica,
            nodes: vec![node],
            summary: format!("{} is behind in {}.", seen.name(node), counted(lasting.count(), "group")),
            evidence: format!(
                "Its replica of {} lacks {} log entries; at first it lacked {}. The leader keeps {} entries.",
                replica.1, lag.entries, rounds[0][replica].entries, lag.kept
            ),
            next_step: "Stop no other node until it has caught up. If it does not, check its disk, processors and network."
                .to_owned(),
        })
    };
    seen.nodes().into_iter().filter_map(lagging).collect()
}

fn slow_reads(seen: &Observations, node: NodeId, span: &Span<'_>) -> Option<Finding> {
    let time = span.first.read_time.min(span.last.read_time).filter(|time| *time >= READ_TIME_MAX)?;
    let rate = span.per_second(|it| it.totals.disk_reads) as u64;
    (rate >= REQUESTS_MIN).then(|| Finding {
        kind: Kind::SlowReads,
        nodes: vec![node],
        summary: format!("Reads on {} wait for its disk.", seen.name(node)),
        evidence: format!(
            "{rate} keys per second are not in memory, and each takes at least {}.",
            millis(time)
        ),
        next_step: "Give the node more memory or a faster disk.".to_owned(),
    })
}
