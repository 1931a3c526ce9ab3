//! Waits until a node that has started may be ready for the first time, with the rules of `server/health/startup.rs`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

use quorate_base::env::tasks::TaskResult;
use quorate_base::types::overview::Overview;
use quorate_base::types::rule::{Rule, rule_of};
use quorate_base::types::{GroupId, NodeId, ReplicaId, ShardId};
use quorate_cluster::node::replicas::barrier;
use quorate_cluster::raft::Group;

use crate::health::readiness::Fault;
use crate::health::startup::{KnownGroup, Startup, Wait};
use crate::host::{ClusterView, Host};
use crate::host_cell::HostCell;
use crate::readiness::driver::answering;

/// The pause while the node cannot serve reads. Looking that up costs nothing.
const UNSERVED_PAUSE: Duration = Duration::from_millis(20);
/// The pause after the first round of questions to other nodes.
const ROUND_PAUSE_MIN: Duration = Duration::from_millis(50);
/// The pause doubles up to this, since each round makes placement search all shards.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A replica has caught up if it takes at most this long to get and apply all that its leader has committed.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// Replicas that are checked concurrently.
const CHECKS_MAX: usize = 256;
/// How long placement may take to answer. A node that starts while placement is down is ready this much later.
const PLACEMENT_MAX: Duration = Duration::from_secs(1);
/// How long the node waits for groups with too few voters while placement changes none of them.
const GROWTH_PATIENCE: Duration = Duration::from_secs(10);

/// The groups that need a voter on this node, according to the last answer of placement.
#[derive(Default)]
struct Growth {
    groups: BTreeSet<GroupId>,
    /// When the node stops waiting for them.
    until: Option<Instant>,
}

impl Growth {
    fn update(&mut self, startup: &Startup, overview: &Overview) {
        let default = Rule::default();
        let needing = overview.shards.iter().filter(|group| {
            let rule = match group.shard.id {
                ShardId::PLACEMENT => &default,
                _ => rule_of(&overview.rules, &default, &group.shard.range),
            };
            !overview.paused && startup.is_needed_by(&startup.recorded(group), rule)
        });
        self.groups = needing.map(|group| group.shard.id.group()).collect();
        let is_growing =
            overview.operators.iter().any(|operator| self.groups.contains(&operator.shard.group()));
        if is_growing || self.until.is_none() {
            self.until = Some(Instant::now() + GROWTH_PATIENCE);
        }
    }

    fn wait(&self) -> Option<Wait> {
        let is_patient = self.until.is_some_and(|until| Instant::now() < until);
        (is_patient && !self.groups.is_empty()).then(|| Wait::Growth(self.groups.clone()))
    }
}

/// Lets the node become ready when it has nothing more to wait for. Returns at `stop`.
pub(crate) async fn run(node: HostCell, stop: CancellationToken) -> TaskResult {
    stop.run_until_cancelled(wait(node.get()?)).await;
    stop.cancelled().await;
    Ok(())
}

async fn wait(host: &Host) {
    let mut startup = Startup { node: host.identity.node, ..Startup::default() };
    // A node counts as silent when it has not answered twice in a row: the first connections can be slow.
    let mut answered: BTreeSet<NodeId> = host.cluster.members.list().iter().map(|member| member.id).collect();
    let (mut pause, mut growth) = (ROUND_PAUSE_MIN, Growth::default());
    loop {
        // A node that is cut off finds no majority and so nothing to wait for. It must wait when the others return.
        while !host.readiness.report().is_ready() {
            host.readiness.set_waits(Vec::new());
            sleep(UNSERVED_PAUSE).await;
        }
        let members: BTreeSet<NodeId> = host.cluster.members.list().iter().map(|member| member.id).collect();
        let recent = host.cluster.fitness.answering();
        let before = std::mem::replace(&mut answered, answering(host, &recent, &(&members - &recent)).await);
        startup.answering = &before | &answered;
        let waits = round(host, &mut startup, &mut growth).await;
        if waits.is_empty() && host.readiness.report().is_ready() {
            info!(
                duration_ms = host.started.elapsed().as_millis() as u64,
                "replicas caught up; node is ready"
            );
            return host.readiness.end_startup();
        }
        host.readiness.set_waits(waits);
        sleep(pause).await;
        pause = ROUND_PAUSE_MAX.min(pause * 2);
    }
}

async fn round(host: &Host, startup: &mut Startup, growth: &mut Growth) -> Vec<Wait> {
    let members = host.cluster.members.list().into_iter();
    startup.replaced =
        members.filter(|member| host.cluster.member.can_replace(member)).map(|it| it.id).collect();
    let mut unchecked = host.replicas.registry.groups();
    unchecked.retain(|group| !startup.caught_up.contains(&group.replica()) && group.has_heard_leader());
    startup.caught_up.extend(caught_up(&host.cluster, unchecked).await);
    let (mut groups, is_paused) =
        match host.cluster.placement.start_overview(Instant::now() + PLACEMENT_MAX).await {
            Ok(overview) => {
                growth.update(startup, &overview);
                (overview.shards.iter().map(|group| startup.recorded(group)).collect(), overview.paused)
            }
            // Keys are served without placement.
            Err(_) if startup.replaced.is_empty() => (Vec::new(), false),
            Err(error) => return vec![Wait::Placement { reason: error.to_string() }],
        };
    let faults = host.readiness.report().faults;
    let local = |group: &Group| KnownGroup {
        id: group.id(),
        membership: group.membership(),
        may_be_outdated: faults.get(&group.id()) == Some(&Fault::NoNewerMajority),
    };
    groups.extend(host.replicas.registry.groups().iter().map(local));
    startup.waits(&groups, is_paused).into_iter().chain(growth.wait()).collect()
}

/// The replicas of these groups that have caught up.
async fn caught_up(cluster: &ClusterView, groups: Vec<Group>) -> Vec<ReplicaId> {
    let checks = groups.into_iter().map(|group| async move {
        let checked = timeout(CATCH_UP_MAX, barrier::catch_up(&group, &cluster.channel)).await;
        matches!(checked, Ok(Ok(()))).then(|| group.replica())
    });
    let checked: Vec<_> = stream::iter(checks).buffer_unordered(CHECKS_MAX).collect().await;
    checked.into_iter().flatten().collect()
}
