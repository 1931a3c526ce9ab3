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

use crate::health::readiness::{
    Abilities, Availability, AvailabilityTracker, Fault, Report, prevents_readiness, reads_here,
};
use crate::health::readiness_state::Phase;
use crate::host::{ClusterView, Disk, Host, LocalReplicas};
use crate::host_cell::HostCell;
use crate::ports::monitoring::Check;
use crate::readiness::calls::{CallSchedule, FurtherCalls, Symptoms};
use crate::readiness::leaders::find_led;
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
    let groups = host.replicas.registry.groups();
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
    checks.push(disk_check(&host.disk));
    if !host.cluster.access.is_ready() {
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
fn disk_check(disk: &Disk) -> Check {
    let rejected = match disk.space.disk_space() {
        DiskSpace::Enough => "",
        DiskSpace::Low | DiskSpace::Full => "; puts are rejected",
    };
    Check {
        name: "disk".into(),
        ok: true,
        detail: format!("{} bytes free{rejected}", disk.space.free_bytes()),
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
    let mut schedule = CallSchedule::default();
    let mut ticks = interval(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        let groups = host.replicas.registry.groups();
        let availabilities: BTreeMap<GroupId, Availability> =
            groups.iter().map(|group| (group.id(), availability(group, leader_timeout))).collect();
        let unserved = tracker.update(began.elapsed(), &availabilities);
        // Routes to shards that do not answer are dropped, often before a check has seen them.
        let mut suspects = host.cluster.router.take_unanswered();
        suspects.retain(|shard| tracker.without_majority().all(|known| known.id != shard.id));
        suspects.extend(tracker.without_majority().cloned());

        let symptoms = Symptoms {
            reads_here: reads_here(&availabilities, &unserved),
            has_waiting: host.readiness.has_waiting(),
            unavailable: suspects.len()
                + unserved.values().filter(|it| **it != Availability::Filling).count(),
        };
        let further = schedule.next(began.elapsed(), symptoms);
        // Other nodes matter only if some replica is unavailable, or requests depend on shards on other nodes.
        let asks =
            !unserved.is_empty() || !symptoms.reads_here || symptoms.has_waiting || !suspects.is_empty();
        let answering = if asks {
            let local = groups.iter().filter(|group| unserved.contains_key(&group.id()));
            let doubtful = local
                .flat_map(|group| group.membership().nodes.into_values())
                .chain(voters_of(&suspects))
                .collect();
            find_answering(host, &availabilities, doubtful, further).await
        } else {
            host.cluster.fitness.answering()
        };

        let ShardsElsewhere { readable, mut without_majority } = if asks {
            shards_elsewhere(&host.cluster, &availabilities, suspects, &answering)
        } else {
            ShardsElsewhere::default()
        };
        let led = find_led(host, &unserved, &without_majority, &answering).await;
        without_majority.retain(|shard| !led.contains(&shard.id.group()));

        let why_unserved = |id: GroupId| match groups.iter().find(|group| group.id() == id) {
            Some(_) if led.contains(&id) => Fault::NoLeader,
            Some(group) => newest.why_unserved(group, &answering),
            None => Fault::NoMajority,
        };
        let abilities = Abilities {
            reads_elsewhere: readable.is_some() || !led.is_empty(),
            knows_users: host.cluster.access.is_ready(),
        };
        let report = tracker.evaluate(&availabilities, &unserved, why_unserved, abilities);
        let (without_leader, longest) = tracker.without_leader(began.elapsed(), &report);
        metrics::groups_without_leader(without_leader, longest);

        without_majority.extend(shards_without_majority(&host.replicas, &report));
        host.readiness.set_lost(tracker.lost(began.elapsed(), without_majority));
        host.readiness.set_led_elsewhere(led);
        host.readiness.set_report(report);
    }
}

/// The shards with a replica here that have no majority.
fn shards_without_majority(replicas: &LocalReplicas, report: &Report) -> Vec<ShardDescriptor> {
    let faults =
        report.faults.iter().filter(|(_, fault)| matches!(fault, Fault::NoMajority | Fault::NoNewerMajority));
    faults.filter_map(|(group, _)| replicas.registry.descriptor(*group).ok()).collect()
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
    /// The first one that has a majority on nodes that answer.
    readable: Option<ShardDescriptor>,
    without_majority: Vec<ShardDescriptor>,
}

fn shards_elsewhere(
    cluster: &ClusterView,
    local: &BTreeMap<GroupId, Availability>,
    suspects: Vec<ShardDescriptor>,
    answering: &BTreeSet<NodeId>,
) -> ShardsElsewhere {
    let mut found = ShardsElsewhere::default();
    let mut check = |shard: &ShardDescriptor| {
        if local.get(&shard.id.group()).is_some_and(|availability| *availability != Availability::Filling) {
            return;
        }
        let answers = shard.voting_replicas().filter(|voter| answering.contains(&voter.node)).count();
        if 2 * answers > shard.voting_replicas().count() {
            found.readable.get_or_insert_with(|| shard.clone());
        } else {
            found.without_majority.push(shard.clone());
        }
    };

    cluster.router.for_each_shard(&mut check);
    suspects.iter().filter(|shard| cluster.locate_shard(&shard.range.start).is_none()).for_each(check);
    found
}

fn voters_of(shards: &[ShardDescriptor]) -> Vec<NodeId> {
    shards.iter().flat_map(|shard| shard.voting_replicas().map(|voter| voter.node)).collect()
}

/// Also calls the voters of the shards that have no majority according to the table of fitness. They may just have returned.
async fn find_answering(
    host: &Host,
    local: &BTreeMap<GroupId, Availability>,
    mut doubtful: BTreeSet<NodeId>,
    further: FurtherCalls,
) -> BTreeSet<NodeId> {
    let recent = host.cluster.fitness.answering();
    let elsewhere = shards_elsewhere(&host.cluster, local, Vec::new(), &recent);
    doubtful.extend(voters_of(&elsewhere.without_majority));
    match further {
        FurtherCalls::None => {}
        FurtherCalls::OneShard => doubtful.extend(voters_of(elsewhere.readable.as_slice())),
        FurtherCalls::All => doubtful.extend(&recent),
    }
    answering(host, &recent, &doubtful).await
}

/// The nodes that answer. Only the `doubtful` ones are called; for the others, a `recent` answer is enough.
pub(crate) async fn answering(
    host: &Host,
    recent: &BTreeSet<NodeId>,
    doubtful: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let members = doubtful.iter().copied().filter(|node| host.cluster.members.get(*node).is_some());
    let calls: Vec<_> = members.map(|node| async move { host.answers(node).await.then_some(node) }).collect();
    join_all(calls).await.into_iter().flatten().chain(recent - doubtful).collect()
}
