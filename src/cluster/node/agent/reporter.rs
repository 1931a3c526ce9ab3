//! Reports to placement once a second: the state of this node and of the shards that it leads. The answer
//! contains changes elsewhere and steps for this node. Placement records only changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use quorate_api::error::Result;
use quorate_api::wire::request::Lineage;
use quorate_base::env::clock::Clock;
use quorate_base::env::tasks::TaskResult;
use quorate_base::env::throttle::SnapshotThrottle;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::processors::Measurement;
use quorate_base::types::limits::Limits;
use quorate_base::types::node::{Member, Role};
use quorate_base::types::report::{DiskState, FEATURE_LEVEL, NodeReport, Report, Usage};
use quorate_base::types::rule::Labels;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, NodeId, ReplicaId, ShardId};
use quorate_storage::wal::SyncStats;

use crate::node::agent::fitness::FitnessTable;
use crate::node::agent::health::NodeHealth;
use crate::node::agent::loads::{ApplyTimes, LedShards};
use crate::node::agent::stepper::StepQueue;
use crate::node::members::access::Access;
use crate::node::members::closure::ClosureMark;
use crate::node::members::member_list::Members;
use crate::node::members::standby::StandbyMark;
use crate::node::placement::client::PlacementClient;
use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::Replica;
use crate::node::replicas::sweep::Sweep;
use crate::node::routing::keyspaces::Keyspaces;
use crate::node::routing::round_trips::RoundTrips;
use crate::node::routing::router::Router;
use crate::placement::PlacementCommand;
use crate::placement::state::removal_notice;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Shards in one report. The rest follows at once in further reports.
const REPORT_SHARDS_MAX: usize = 500;

/// The disk with the data directory.
pub struct DiskUse {
    pub capacity_bytes: u64,
    pub used_bytes: u64,
    pub state: DiskState,
}

/// The sources of a node's report.
pub struct ReportSources {
    /// The node and its addresses.
    pub own: Member,
    pub labels: Labels,
    pub role: Role,
    /// Whether the node has `--accept-certified`.
    pub accepts_certified: bool,
    /// Returns the size of the disk and the used bytes.
    pub disk: Box<dyn Fn() -> DiskUse + Send + Sync>,
    /// Measures the use of the processors.
    pub processors: Box<dyn FnMut() -> Option<Measurement> + Send + Sync>,
    /// The limit for sending snapshots, which placement sets.
    pub snapshot_throttle: Arc<SnapshotThrottle>,
    /// Receives the limits of keyspaces and users.
    pub limits: watch::Sender<Limits>,
    /// Receives each report of the node, also while placement does not answer.
    pub latest: watch::Sender<Option<NodeReport>>,
    /// See [`Report::counted_bytes`].
    pub counted_bytes: watch::Receiver<BTreeMap<ShardId, u64>>,
    /// Receives whether the cluster is a standby.
    pub standby: Arc<StandbyMark>,
    /// Receives whether the cluster is closed.
    pub closure: Arc<ClosureMark>,
    /// Receives whether the node is being drained.
    pub fitness: Arc<FitnessTable>,
    pub clock: Clock,
    /// The distances to all nodes; `None` on a node without a region.
    pub round_trips: Option<Arc<RoundTrips>>,
    /// Returns the times of the log's syncs.
    pub syncs: Box<dyn Fn() -> SyncStats + Send + Sync>,
    /// Changes each report before it is sent. Only for simulations.
    pub adjust_report: fn(&mut Report),
}

/// The task that reports.
pub struct Reporter {
    reported: ReportSources,
    health: NodeHealth,
    registry: Arc<Registry>,
    placement: PlacementClient,
    members: Arc<Members>,
    keyspaces: Arc<Keyspaces>,
    access: Arc<Access>,
    router: Arc<Router>,
    steps: StepQueue,
    acknowledged: Acknowledged,
    led_shards: LedShards,
    apply_times: ApplyTimes,
    /// The number of the last change that this node has received from placement.
    since: u64,
    /// This node's last replica of placement.
    placement_replica: Option<ReplicaId>,
}

impl Reporter {
    /// Creates the task with empty state.
    pub fn new(
        (reported, health): (ReportSources, NodeHealth),
        registry: Arc<Registry>,
        placement: PlacementClient,
        (members, keyspaces, access): (Arc<Members>, Arc<Keyspaces>, Arc<Access>),
        router: Arc<Router>,
        steps: StepQueue,
    ) -> Reporter {
        Reporter {
            reported,
            health,
            registry,
            placement,
            members,
            keyspaces,
            access,
            router,
            steps,
            acknowledged: Acknowledged::default(),
            led_shards: LedShards::default(),
            apply_times: ApplyTimes::default(),
            since: 0,
            placement_replica: None,
        }
    }

    /// Reports every second and whenever a step has succeeded, until `stop`. A failed report is repeated a second
    /// later. Returns an error, which ends the node, if the node was removed from the cluster.
    pub async fn run(mut self, stop: CancellationToken) -> TaskResult {
        let (mut ticks, mut sweep) = (interval(REPORT_INTERVAL), Sweep::default());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Both are cancel-safe: a tick or notification that is not received stays.
            let due = async {
                tokio::select! {
                    biased;
                    () = self.steps.succeeded() => {}
                    _ = ticks.tick() => {}
                }
            };
            if stop.run_until_cancelled(due).await.is_none() {
                return Ok(());
            }
            self.router.learn_own(&mut sweep);
            let Some(round) = stop.run_until_cancelled(self.round()).await else {
                return Ok(());
            };
            match round {
                Ok(Standing::Member) => {}
                Ok(Standing::Removed) => {
                    if let Err(error) = self.members.save_own_removal().await {
                        warn!(%error, "removal not saved; delete the data directory");
                    }
                    return Err(removal_notice(self.reported.own.id).into());
                }
                Err(error) => debug!(%error, "report to placement failed"),
            }
        }
    }

    /// Sends reports until neither side has anything new.
    async fn round(&mut self) -> Result<Standing> {
        if let Some(placement) = self.registry.placement() {
            self.members.roster().learn(&placement.state()).await;
        }
        // The replica may have been rebuilt because placement has lost changes. Their numbers are then used again.
        if let Ok(group) = self.registry.group(GroupId::Placement)
            && self.placement_replica.replace(group.replica()).is_some_and(|last| last != group.replica())
        {
            self.since = 0;
        }
        self.placement.remove_forgotten(self.members.list()).await?;

        let measured = (self.reported.processors)();
        let apply_percent = self.apply_times.update(&self.registry, Instant::now());
        let node = self.node(measured).await;
        self.reported.latest.send_replace(Some(node.clone()));
        let led = self.led();
        let mut reports = self.led_shards.update(&led, Instant::now());
        loop {
            let rows: Vec<_> = led.iter().map(|replica| replica.reader().row()).collect();
            let due = self.acknowledged.due(rows.iter().map(|row| &row.descriptor));
            let rest = reports.split_off(reports.len().min(REPORT_SHARDS_MAX));
            let is_last = due.len() < REPORT_SHARDS_MAX && rest.is_empty();
            let mut report = Report {
                node: NodeReport {
                    clock_ms: self.reported.clock.wall_ms(),
                    access_number: self.access.number(),
                    ..node.clone()
                },
                changed: due.clone(),
                usage: Usage {
                    processors: measured.map(|it| it.processors),
                    apply_percent,
                    disk: (self.reported.disk)().state,
                    work: self.led_shards.work_of(&reports),
                    broken_links: self.reported.fitness.own(None).lasting_broken_links,
                    old_version_bytes: self.led_shards.old_version_bytes_of(&reports),
                    expiring_keys: self.led_shards.expiring_keys_of(&reports),
                    requests: self.led_shards.take_requests(&reports),
                },
                led: std::mem::replace(&mut reports, rest),
                counted_bytes: self.reported.counted_bytes.borrow().clone(),
                accepts_certified: self.reported.accepts_certified,
                since: self.since,
            };
            (self.reported.adjust_report)(&mut report);
            let mut orders = self.placement.report(report).await?;
            if is_removed(self.reported.own.id, &orders.changes.members) {
                return Ok(Standing::Removed);
            }
            self.acknowledged.record(due);
            self.reported.fitness.set_drained(orders.is_drained);
            // Before the steps, since a split depends on the keyspaces.
            self.keyspaces.record(std::mem::take(&mut orders.changes.keyspaces)).await;
            self.keyspaces.set_limited(orders.limits.usage.iter().map(|usage| usage.name.clone()).collect());
            // Several reports of one round may return the same step. The second one is ignored while the
            // first is running.
            self.steps.push(orders.steps);
            self.placement.learn_hosts(orders.hosts);
            self.reported.snapshot_throttle.set(orders.snapshot_bytes_per_second);
            metrics::limited_keyspaces(&orders.limits.usage);
            self.reported.limits.send_replace(orders.limits);
            let lineage =
                Lineage { is_standby: orders.is_standby, source: orders.source, is_drill: orders.is_drill };
            self.reported.standby.learn(lineage).await;
            // After the mark of a standby, since a new node admits requests from here on.
            self.reported.closure.learn(orders.closure).await;
            self.members.read_only().learn(orders.read_only_nodes).await;
            let changes = orders.changes;
            for shard in changes.shards {
                self.router.learn(&shard, None);
            }
            self.correct_own_member(&changes.members).await?;
            if let Err(error) = self.members.learn(changes.members).await {
                warn!(%error, "members not saved; they are received again after a restart");
            }
            if let Err(error) = self.members.learn_feature_level(orders.feature_level).await {
                warn!(%error, "feature level not saved; new kinds of commands have to wait");
            }
            // Confirm a new table at once: a command waits until all nodes have it.
            let confirms = self.access.learn(orders.access).await;
            // Set this last, so that changes are sent again if one of them could not be stored.
            self.since = changes.upto;
            if is_last && !changes.more && !confirms {
                return Ok(Standing::Member);
            }
        }
    }

    async fn node(&mut self, measured: Option<Measurement>) -> NodeReport {
        let DiskUse { capacity_bytes, used_bytes, .. } = (self.reported.disk)();
        let is_busy =
            measured.is_some_and(|it| 2 * it.processors.own_millicores > it.processors.allowed_millicores);
        let to_peers = self.health.round_trip(is_busy).await;
        NodeReport {
            node: self.reported.own.id,
            labels: self.reported.labels.clone(),
            role: self.reported.role,
            capacity_bytes,
            used_bytes,
            sync: self.health.sync((self.reported.syncs)()),
            // Two nodes of a region can share their groups with different regions, and would then seem to differ.
            round_trip: self.reported.round_trips.as_ref().map_or(to_peers, |all| all.median()),
            feature_level: FEATURE_LEVEL,
            processor_percent: measured.map(|it| it.busy_percent),
            // Set when the report is sent.
            clock_ms: 0,
            access_number: 0,
        }
    }

    /// Placement may have old addresses of this node.
    async fn correct_own_member(&self, members: &[Member]) -> Result<()> {
        let own = &self.reported.own;
        let mut members = members.iter();
        if !members.any(|member| member.id == own.id && member != own) {
            return Ok(());
        }
        let command = PlacementCommand::RecordMember(own.clone());
        self.placement.propose(command).await.map(drop)
    }

    fn led(&self) -> Vec<Replica> {
        self.registry.shards_where(Replica::leads)
    }
}

/// Whether this node is still a member of the cluster.
enum Standing {
    Member,
    Removed,
}

fn is_removed(own: NodeId, members: &[Member]) -> bool {
    let mut members = members.iter();
    members.any(|member| member.id == own && member.is_removed())
}

/// The shards as last acknowledged by placement.
#[derive(Default)]
struct Acknowledged(BTreeMap<ShardId, ShardDescriptor>);

impl Acknowledged {
    /// The led shards that have changed since the last acknowledgement, at most one report. Drops shards that
    /// this node no longer leads: other nodes may change them, so they count as new when they return.
    fn due<'a>(&mut self, led: impl Iterator<Item = &'a ShardDescriptor> + Clone) -> Vec<ShardDescriptor> {
        let ids: BTreeSet<ShardId> = led.clone().map(|shard| shard.id).collect();
        self.0.retain(|id, _| ids.contains(id));
        let changed = led.filter(|shard| self.0.get(&shard.id) != Some(shard));
        changed.take(REPORT_SHARDS_MAX).cloned().collect()
    }

    fn record(&mut self, shards: Vec<ShardDescriptor>) {
        self.0.extend(shards.into_iter().map(|shard| (shard.id, shard)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::KeyRange;
    use quorate_base::types::shard::Epoch;

    fn shard(id: u64, bounds: u64) -> ShardDescriptor {
        ShardDescriptor {
            id: ShardId(id),
            range: KeyRange::ALL,
            epoch: Epoch { conf: 1, bounds },
            replicas: Vec::new(),
        }
    }

    #[test]
    fn only_changes_since_the_last_acknowledgement_are_reported() {
        let mut acknowledged = Acknowledged::default();
        let led = || vec![shard(1, 1), shard(2, 1)];
        assert_eq!(acknowledged.due(led().iter()), led());
        assert_eq!(acknowledged.due(led().iter()), led(), "not acknowledged yet");
        acknowledged.record(led());
        assert_eq!(acknowledged.due(led().iter()), []);
        assert_eq!(acknowledged.due([shard(1, 2), shard(2, 1)].iter()), [shard(1, 2)]);
        assert_eq!(acknowledged.due([shard(1, 1)].iter()), []);
        assert_eq!(acknowledged.due(led().iter()), [shard(2, 1)], "another node led it in between");
    }

    #[test]
    fn many_shards_are_reported_in_batches() {
        let mut acknowledged = Acknowledged::default();
        let led = || (0..1_200).map(|id| shard(id, 1)).collect::<Vec<_>>();
        let mut portions = Vec::new();
        loop {
            let due = acknowledged.due(led().iter());
            if due.is_empty() {
                break;
            }
            portions.push(due.len());
            acknowledged.record(due);
        }
        assert_eq!(portions, [500, 500, 200]);
    }
}
