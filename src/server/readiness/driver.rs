//! Checks regularly whether the node is ready, with the rules of `server/health/readiness.rs`. The result is used by
//! `/readyz`, gRPC health and `quorate health`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join, join_all};
use tokio::time::{Instant, interval};
use tokio_util::sync::CancellationToken;

use quorate_base::env::tasks::TaskResult;
use quorate_base::telemetry::metrics;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, NodeId};
use quorate_cluster::raft::Group;
use quorate_storage::machine::Membership;

use crate::health::readiness::{
    Abilities, Availability, AvailabilityTracker, Fault, Report, has_majority, prevents_readiness, reads_here,
};
use crate::health::readiness_state::Phase;
use crate::host::Host;
use crate::host_cell::HostCell;
use crate::ports::monitoring::Check;
use crate::readiness::newest_voters::NewestVoters;

/// How often the replicas are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The checks for `/readyz`. All of them pass exactly if the node is ready.
pub(crate) fn checks(node: &HostCell) -> Vec<Check> {
    let host = match node.get() {
        Ok(host) => host,
        Err(error) => return vec![Check { name: "stores".into(), ok: false, detail: error.to_string() }],
    };
    let report = host.readiness.report();
    let groups = host.registry.groups();
    let mut checks: Vec<Check> =
        groups.iter().map(|group| group_check(group, report.faults.get(&group.id()).copied())).collect();
    checks.push(Check {
        name: "reads".into(),
        ok: report.reads,
        detail: match report.reads {
            true => "shards can be read",
            false => "no shard can be read: too few nodes answer, or the node is starting",
        }
        .into(),
    });
    let is_stopping = host.readiness.is_stopping();
    checks.push(Check {
        name: "running".into(),
        ok: !is_stopping,
        detail: if is_stopping { "stopping" } else { "not stopping" }.into(),
    });
    checks.push(startup_check(host));
    checks.push(disk_check(host));
    if !host.access.is_ready() {
        let detail = "this node has not received the list of users from placement yet".into();
        checks.push(Check { name: "users".into(), ok: false, detail });
    }
    checks
}

fn group_check(group: &Group, fault: Option<Fault>) -> Check {
    let view = group.view();
    let leader = view.leader.map(|leader| format!("leader {}", leader.node));
    let leader = leader.unwrap_or_else(|| "no leader known".to_string());
    let why = match fault {
        None | Some(Fault::Failed) => "",
        Some(Fault::NoLeader) => "; no leader can be reached",
        Some(Fault::NoMajority | Fault::NoNewerMajority) => {
            "; no majority of its nodes answers, so no node can read it"
        }
    };
    Check {
        name: group.id().to_string(),
        ok: !fault.is_some_and(|fault| prevents_readiness(group.id(), fault)),
        detail: format!("{}, {leader}{why}", view.role),
    }
}

fn startup_check(host: &Host) -> Check {
    let (ok, detail) = match host.readiness.phase() {
        Phase::Started => (true, "the replicas have caught up since the start".to_owned()),
        Phase::Starting(waits) if waits.is_empty() => (false, "the replicas are not checked yet".to_owned()),
        Phase::Starting(waits) => {
            (false, waits.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
        }
    };
    Check { name: "startup".into(), ok, detail }
}

/// For information only: a node that is low on disk space still serves reads.
fn disk_check(host: &Host) -> Check {
    let rejected = match host.space.disk_space() {
        DiskSpace::Enough => "",
        DiskSpace::Low | DiskSpace::Full => "; puts are rejected",
    };
    Check {
        name: "disk".into(),
        ok: true,
        detail: format!("{} bytes free{rejected}", host.space.free_bytes()),
    }
}

/// Checks until `stop`. A leader without messages for `leader_timeout` counts as unreachable.
pub(crate) async fn watch(node: HostCell, leader_timeout: Duration, stop: CancellationToken) -> TaskResult {
    let (host, newest) = (node.get()?, NewestVoters::default());
    let surveys = newest.run(host);
    stop.run_until_cancelled(join(check_regularly(host, leader_timeout, &newest), surveys)).await;
    Ok(())
}

async fn check_regularly(host: &Host, leader_timeout: Duration, newest: &NewestVoters) {
    let began = Instant::now();
    let mut tracker = AvailabilityTracker::default();
    let mut ticks = interval(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        let groups = host.registry.groups();
        let availabilities: BTreeMap<GroupId, Availability> =
            groups.iter().map(|group| (group.id(), availability(group, leader_timeout))).collect();
        let unserved = tracker.update(began.elapsed(), &availabilities);
        // Routes to shards that do not answer are dropped, often before a check has seen them.
        let mut suspects = host.router.take_unanswered();
        suspects.retain(|shard| tracker.without_majority().all(|known| known.id != shard.id));
        suspects.extend(tracker.without_majority().cloned());
        // Other nodes are only asked if some replica is unavailable, or requests wait for shards on other nodes.
        let asks = !unserved.is_empty()
            || !reads_here(&availabilities, &unserved)
            || host.readiness.has_waiting()
            || !suspects.is_empty();
        let answering = match asks {
            true => answering(host).await,
            false => BTreeSet::new(),
        };
        let why_unserved = |id: GroupId| {
            let group = groups.iter().find(|group| group.id() == id);
            group.map_or(Fault::NoMajority, |group| newest.why_unserved(group, &answering))
        };
        let ShardsElsewhere { readable, mut without_majority } = if asks {
            shards_elsewhere(host, &availabilities, suspects, &answering)
        } else {
            ShardsElsewhere::default()
        };
        let abilities =
            Abilities { reads_elsewhere: !readable.is_empty(), knows_users: host.access.is_ready() };
        let report = tracker.evaluate(&availabilities, &unserved, why_unserved, abilities);
        let (without_leader, longest) = tracker.without_leader(began.elapsed(), &report);
        metrics::groups_without_leader(without_leader, longest);
        without_majority.extend(shards_without_majority(host, &report));
        host.readiness.set_lost(tracker.lost(began.elapsed(), without_majority));
        host.readiness.set_report(report);
    }
}

/// The shards with a replica here that have no majority.
fn shards_without_majority(host: &Host, report: &Report) -> Vec<ShardDescriptor> {
    let faults =
        report.faults.iter().filter(|(_, fault)| matches!(fault, Fault::NoMajority | Fault::NoNewerMajority));
    faults.filter_map(|(group, _)| host.registry.descriptor(*group).ok()).collect()
}

fn availability(group: &Group, leader_timeout: Duration) -> Availability {
    if group.is_asleep() {
        return Availability::Served;
    }
    match group.check() {
        Err(_) => Availability::Failed,
        Ok(()) if group.has_heard_leader() && group.is_served(leader_timeout) => Availability::Served,
        Ok(()) if group.is_new() => Availability::Filling,
        Ok(()) => Availability::Unserved,
    }
}

/// The shards without a usable replica here.
#[derive(Default)]
struct ShardsElsewhere {
    /// A majority of their nodes answers.
    readable: Vec<ShardDescriptor>,
    without_majority: Vec<ShardDescriptor>,
}

fn shards_elsewhere(
    host: &Host,
    local: &BTreeMap<GroupId, Availability>,
    suspects: Vec<ShardDescriptor>,
    answering: &BTreeSet<NodeId>,
) -> ShardsElsewhere {
    let unrouted = suspects.into_iter().filter(|shard| host.locate_shard(&shard.range.start).is_none());
    let shards = host.router.known().into_iter().chain(unrouted);
    let elsewhere = shards.filter(|shard| {
        let availability = local.get(&shard.id.group());
        availability.is_none_or(|availability| *availability == Availability::Filling)
    });
    let (readable, without_majority) =
        elsewhere.partition(|shard| has_majority(&Membership::of(&shard.replicas), answering));
    ShardsElsewhere { readable, without_majority }
}

/// The nodes that answer, including this one.
pub(crate) async fn answering(host: &Host) -> BTreeSet<NodeId> {
    let members = host.members.list().into_iter().map(|member| member.id);
    let queries = members.map(|node| async move { host.answers(node).await.then_some(node) });
    join_all(queries).await.into_iter().flatten().chain([host.identity.node]).collect()
}
