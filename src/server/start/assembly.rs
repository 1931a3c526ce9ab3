//! Assembles a node: opens its stores, starts its tasks and opens it for requests.
//! [`crate::start()`] adds listeners; simulations use the node without them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use quorate_base::env::tasks::TaskSet;
use quorate_base::telemetry::processors::Measurement;
use quorate_base::types::limits::Limits;
use quorate_base::types::node::{Identity, Member, Role};
use quorate_base::types::report::Report;
use quorate_base::types::rule::Labels;
use quorate_cluster::node::agent::reporter::ReportSources;
use quorate_cluster::node::members::initial_nodes::Formed;
use quorate_cluster::node::members::member_list::Members;
use quorate_cluster::node::replicas::boot::{Boot, BootError, Stores};
use quorate_cluster::node::routing::round_trips::RoundTrips;
use quorate_cluster::node::selfcheck;

use crate::access::writes::AuditedPrefixes;
use crate::admission::fair_use::FairUse;
use crate::entrance::Entrance;
use crate::etcd::Writers;
use crate::etcd_jobs::WriterQueue;
use crate::health::readiness_state::Readiness;
use crate::health::space::Space;
use crate::host::{Admission, ClusterView, Diagnostics, Disk, Host, LocalReplicas};
use crate::host_cell::HostCell;
use crate::keys::{expiry, sizes, transactions};
use crate::readiness;
use crate::start::base::{Base, ShardChanges};
use crate::transaction_jobs::Transactions;

/// The parts of a node.
pub struct Assembly {
    pub identity: Identity,
    /// The node's entry in the list of members.
    pub member: Member,
    /// The cluster as it was formed.
    pub formed: Formed,
    /// The members of the cluster.
    pub members: Arc<Members>,
    /// The distances to them; `None` on a node without a region.
    pub round_trips: Option<Arc<RoundTrips>>,
    /// The stores, which are not open yet.
    pub boot: Boot,
    /// The node's disk space.
    pub space: Space,
    /// Options for comparing replicas.
    pub selfcheck: selfcheck::Options,
    /// The node's labels for placement rules.
    pub labels: Labels,
    pub role: Role,
    /// Whether a new cluster refuses certificates without a user.
    pub requires_users: bool,
    /// Whether users do not make the cluster refuse them.
    pub accepts_certified: bool,
    pub audited_prefixes: AuditedPrefixes,
    /// Whether the node is ready.
    pub readiness: Readiness,
    /// Returns how busy the processors are, in percent.
    pub processors: Box<dyn FnMut() -> Option<Measurement> + Send + Sync>,
    /// Changes each report to placement. With it, a few keys of a simulation can stand for gigabytes.
    pub adjust_report: fn(&mut Report),
    /// Whether leaders also confirm the sizes of small shards in the log. A simulation has no others.
    pub confirms_small_shards: bool,
    /// Limits the places for writes to several shards, so that the few clients of a simulation wait for them.
    pub places_max: usize,
}

impl Assembly {
    /// Opens the stores, starts the tasks and opens the node for requests. After an error, only tasks in `tasks` are
    /// running.
    pub async fn open(self, node: &HostCell, tasks: &mut TaskSet) -> Result<Stores, BootError> {
        let space = Arc::new(self.space);
        let base = Base::open(self.boot, self.identity, self.members, space, tasks).await?;
        let disk_full_in = base.watch_disk(tasks).await;
        let placement = base.start_placement(self.requires_users, tasks);
        let (latest, report) = watch::channel(None);
        let fitness = base.watch_fitness(self.readiness.clone(), report.clone(), tasks);
        let ShardChanges { changes, merges, steps } = base.start_shard_changes(&placement, &fitness, tasks);
        let (space, wal) = (Arc::clone(&base.space), base.stores.wal());
        let (limits, received_limits) = watch::channel(Limits::default());
        let (counter, counted_bytes) = watch::channel(Default::default());
        let reported = ReportSources {
            own: self.member.clone(),
            labels: self.labels,
            role: self.role,
            accepts_certified: self.accepts_certified,
            disk: Box::new(move || space.disk()),
            processors: self.processors,
            snapshot_throttle: Arc::clone(&base.stores.snapshot_throttle),
            limits,
            latest,
            counted_bytes,
            standby: Arc::clone(&base.standby),
            closure: Arc::clone(&base.closure),
            fitness: Arc::clone(&fitness),
            clock: base.clock.clone(),
            round_trips: self.round_trips.clone(),
            syncs: Box::new(move || wal.syncs()),
            adjust_report: self.adjust_report,
        };
        base.start_reporter(reported, &placement, steps, tasks);
        let (hints, checks) =
            (base.start_orphan_removal(tasks), base.start_self_check(self.selfcheck, tasks));
        if let Some(round_trips) = self.round_trips.clone() {
            tasks.spawn("round trips", |stop| round_trips.run(stop));
        }
        let survivor = base.start_survivor(self.member.clone(), self.formed.clone(), tasks);
        let (etcd, etcd_jobs) = WriterQueue::new();
        let entrance = Entrance::new(node.budgets.requests.limit_bytes(), self.places_max);
        let (transactions, pending_writes) = Transactions::new(entrance);
        let Base {
            identity,
            members,
            router,
            keyspaces,
            access,
            standby,
            closure,
            channel,
            space,
            clock,
            stores,
            ..
        } = base;
        node.open(Host {
            identity,
            clock: stores.clock.clone(),
            started: Instant::now(),
            readiness: self.readiness,
            cluster: ClusterView {
                member: self.member,
                formed: self.formed,
                members,
                fitness,
                round_trips: self.round_trips,
                router,
                keyspaces,
                access,
                standby,
                closure,
                placement,
                channel,
            },
            replicas: LocalReplicas {
                registry: Arc::clone(&stores.registry),
                heard_lists: Default::default(),
                manager: stores.replica_manager.clone(),
                changes,
                merges,
                hints,
                checks,
                survivor,
            },
            disk: Disk {
                engine: stores.engine(),
                wal: stores.wal(),
                space,
                full_in: disk_full_in,
                defrags: Default::default(),
            },
            admission: Admission {
                fair_use: FairUse::new(received_limits),
                budgets: Arc::clone(&node.budgets),
            },
            diagnostics: Diagnostics {
                report,
                conditions: Default::default(),
                history: Default::default(),
                expiry_overdue: Default::default(),
                deletions: Default::default(),
                audited_prefixes: self.audited_prefixes,
            },
            etcd,
            transactions,
        });

        tasks.spawn("writes to several shards", |stop| transactions::run(node.clone(), pending_writes, stop));
        tasks.spawn("undecided writes", |stop| transactions::recover(node.clone(), stop));
        tasks.spawn("expiring keys", |stop| expiry::run(node.clone(), stop));
        tasks.spawn("sizes of shards", |stop| sizes::correct(node.clone(), self.confirms_small_shards, stop));
        tasks.spawn("sizes of old versions", |stop| sizes::measure_old_versions(node.clone(), stop));
        tasks.spawn("sizes of etcd keyspaces", |stop| {
            sizes::count_without_history(node.clone(), counter, stop)
        });
        let writers = Writers::new(node.clone(), clock, etcd_jobs, tasks.branch());
        tasks.spawn("etcd writers", |stop| writers.run(stop));
        Ok(stores)
    }
}

/// Starts the checks of readiness on an open node. A leader without messages for `leader_timeout` counts as unreachable.
///
/// This is a step of its own, because a node with TLS must require users before it can be ready.
pub fn watch_readiness(node: &HostCell, leader_timeout: Duration, tasks: &mut TaskSet) {
    tasks.spawn("startup", |stop| readiness::startup_driver::run(node.clone(), stop));
    tasks.spawn("readiness", |stop| readiness::driver::watch(node.clone(), leader_timeout, stop));
}
