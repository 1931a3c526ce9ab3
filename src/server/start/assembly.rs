//! Assembles a node: opens its stores, starts its tasks and opens it for requests.
//! [`crate::start()`] adds listeners; simulations use the node without them.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;

use quorate_base::env::clock::Clock;
use quorate_base::env::files::Files;
use quorate_base::env::tasks::{TaskSet, offload};
use quorate_base::types::limits::Limits;
use quorate_base::types::node::{DiskSpace, Identity, Member, Role};
use quorate_base::types::rule::Labels;
use quorate_cluster::node::agent::forecast;
use quorate_cluster::node::agent::health::NodeHealth;
use quorate_cluster::node::agent::reporter::{ReportSources, Reporter};
use quorate_cluster::node::agent::stepper::{Stepper, Worker};
use quorate_cluster::node::changes::membership::MembershipChanger;
use quorate_cluster::node::changes::merge::Merges;
use quorate_cluster::node::members::access::Access;
use quorate_cluster::node::members::initial_nodes::Formed;
use quorate_cluster::node::members::member_list::{Members, Nodes};
use quorate_cluster::node::members::standby::StandbyMark;
use quorate_cluster::node::placement::client::PlacementClient;
use quorate_cluster::node::placement::driver;
use quorate_cluster::node::placement::observed::ObservedCluster;
use quorate_cluster::node::placement::starting;
use quorate_cluster::node::recovery::{Survivor, SurvivorParts};
use quorate_cluster::node::replicas::boot::{Boot, BootError, Stores};
use quorate_cluster::node::replicas::orphans::OrphanRemover;
use quorate_cluster::node::routing::keyspaces::Keyspaces;
use quorate_cluster::node::routing::round_trips::RoundTrips;
use quorate_cluster::node::routing::router::Router;
use quorate_cluster::node::selfcheck;
use quorate_cluster::node::selfcheck::SelfCheck;
use quorate_cluster::node::selfcheck::checks::Checks;

use crate::access::writes::AuditedPrefixes;
use crate::admission::fair_use::FairUse;
use crate::etcd::Writers;
use crate::etcd_jobs::WriterQueue;
use crate::health::readiness_state::Readiness;
use crate::health::space::Space;
use crate::health::space_driver;
use crate::host::Host;
use crate::host_cell::HostCell;
use crate::keys::{expiry, sizes, transactions};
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
    pub audited_prefixes: AuditedPrefixes,
    /// Whether the node is ready.
    pub readiness: Readiness,
    /// Returns how busy the processors are, in percent.
    pub processors: Box<dyn FnMut() -> Option<u64> + Send + Sync>,
}

impl Assembly {
    /// Opens the stores, starts the tasks and opens the node for requests. After an error, only tasks in `tasks` are
    /// running.
    pub async fn open(self, node: &HostCell, tasks: &mut TaskSet) -> Result<Stores, BootError> {
        let Assembly {
            identity,
            member,
            formed,
            members,
            round_trips,
            boot,
            space,
            selfcheck,
            labels,
            role,
            audited_prefixes,
            readiness,
            processors,
        } = self;
        let clock = boot.clock.clone();
        let writer_clock = clock.clone();
        let channel = Arc::clone(&boot.channel);
        let of_placement = boot.layout.placement.iter();
        let of_placement = of_placement.map(|replica| replica.node).collect();
        let (files, directory) = (Arc::clone(&boot.files), boot.directory.clone());
        let keyspaces = open_keyspaces(Arc::clone(&files), directory.clone()).await?;
        let access = open_access(Arc::clone(&files), directory.clone(), clock.clone()).await?;
        let standby = open_standby(Arc::clone(&files), directory.clone()).await?;
        let space = Arc::new(space);
        let (full_in, disk_full_in) = watch::channel(None);
        let (location, sampled) = ((Arc::clone(&files), directory.clone()), Arc::clone(&space));
        let sources = (clock.clone(), move || sampled.free_bytes());
        let stores = boot.open(tasks).await?;
        tasks.spawn("forecast", |stop| forecast::run(location, sources, full_in, stop));
        space_driver::watch(
            &stores,
            (Arc::clone(&files), directory.clone()),
            Arc::clone(&space),
            (&members, &channel),
            identity.node,
            tasks,
        );
        let registry = &stores.registry;
        let known_members = Arc::clone(&members);
        let nodes: Nodes =
            Arc::new(move || known_members.list().into_iter().map(|member| member.id).collect());
        let (cluster_clock, clock_members) = (stores.clock.clone(), Arc::clone(&members));
        tasks.spawn("clock", |stop| cluster_clock.run(Arc::new(move || clock_members.timekeepers()), stop));
        let driver = ObservedCluster::new(clock.clone());
        let placement = PlacementClient::new(
            identity,
            of_placement,
            Arc::clone(registry),
            Arc::clone(&channel),
            (driver.clone(), Arc::clone(&nodes)),
        );
        let (watched, asked) = ((driver.clone(), placement.clone()), Arc::clone(&channel));
        tasks.spawn("starting nodes", |stop| starting::watch(watched, asked, stop));
        let placement_client = placement.clone();
        tasks.spawn("placement driver", |stop| driver::drive(driver, placement_client, stop));
        let router =
            Arc::new(Router::new(identity, Arc::clone(registry), Arc::clone(&members), Arc::clone(&channel)));
        let (changes, changer) =
            MembershipChanger::new(Arc::clone(registry), placement.clone(), Arc::clone(&channel));
        tasks.spawn("membership changes", |stop| changer.run(stop));
        let merges = Merges::new(
            identity.node,
            Arc::clone(registry),
            (stores.engine(), stores.checkpoints.as_flush()),
            changes.clone(),
            (Arc::clone(&channel), Arc::clone(&nodes)),
        );
        let merge_recovery = merges.clone();
        tasks.spawn("merge recovery", |stop| merge_recovery.run(stop));
        let own_space = Arc::clone(&space);
        let (steps, stepper) = Stepper::new(Worker {
            me: identity.node,
            registry: Arc::clone(registry),
            placement: placement.clone(),
            changes: changes.clone(),
            merges: merges.clone(),
            router: Arc::clone(&router),
            channel: Arc::clone(&channel),
            disk_space: Arc::new(move || own_space.disk_space()),
        });
        tasks.spawn("placement steps", |stop| stepper.run(stop));
        let (disk, wal) = (Arc::clone(&space), stores.wal());
        let (limits, received_limits) = watch::channel(Limits::default());
        let (counter, counted_bytes) = watch::channel(Default::default());
        let (latest, report) = watch::channel(None);
        let reported = ReportSources {
            own: member.clone(),
            labels,
            role,
            disk: Box::new(move || disk.disk()),
            processors,
            snapshot_throttle: Arc::clone(&stores.snapshot_throttle),
            limits,
            latest,
            counted_bytes,
            standby: Arc::clone(&standby),
            clock,
            round_trips: round_trips.clone(),
            syncs: Box::new(move || wal.syncs()),
        };
        let node_health = NodeHealth::new(identity.node, Arc::clone(registry), Arc::clone(&channel));
        let reporter = Reporter::new(
            (reported, node_health),
            Arc::clone(registry),
            placement.clone(),
            (Arc::clone(&members), Arc::clone(&keyspaces), Arc::clone(&access)),
            Arc::clone(&router),
            steps,
        );
        tasks.spawn("reporter", |stop| reporter.run(stop));
        let (hints, orphans) = OrphanRemover::new(
            identity.node,
            (Arc::clone(registry), stores.engine()),
            stores.replica_manager.clone(),
            Arc::clone(&channel),
            Arc::clone(&nodes),
        );
        tasks.spawn("orphans", |stop| orphans.run(stop));
        let checked_space = Arc::clone(&space);
        let selfcheck = SelfCheck {
            me: identity.node,
            options: selfcheck,
            registry: Arc::clone(registry),
            checks: Checks::new(&stores),
            channel: Arc::clone(&channel),
            nodes,
            has_disk_space: Arc::new(move || checked_space.disk_space() == DiskSpace::Enough),
            clock: writer_clock.clone(),
            scrubbed_ms: Arc::default(),
        };
        let checks = selfcheck.checks.clone();
        let (compared, scrubbed) = (selfcheck.clone(), selfcheck.clone());
        tasks.spawn("replica comparison", |stop| compared.compare(stop));
        tasks.spawn("stored data comparison", |stop| scrubbed.scrub(stop));
        tasks.spawn("rebuilding", |stop| selfcheck.rebuild(stop));
        if let Some(round_trips) = round_trips.clone() {
            tasks.spawn("round trips", |stop| round_trips.run(stop));
        }
        let parts = SurvivorParts {
            own: member.clone(),
            formed: formed.clone(),
            registry: Arc::clone(registry),
            wal: stores.wal(),
            replica_manager: stores.replica_manager.clone(),
            members: Arc::clone(&members),
            keyspaces: Arc::clone(&keyspaces),
            router: Arc::clone(&router),
            access: Arc::clone(&access),
            standby: Arc::clone(&standby),
            clock: stores.clock.clone(),
            channel: Arc::clone(&channel),
        };
        let (survivor, recovery_steps) = Survivor::new(parts, files, &directory);
        tasks.spawn("recovery", |stop| recovery_steps.run(stop));
        let (etcd, etcd_jobs) = WriterQueue::new();
        let (transactions, pending_writes) = Transactions::new();
        node.open(Host {
            identity,
            member,
            formed,
            members,
            round_trips,
            router,
            placement,
            keyspaces,
            access,
            standby,
            registry: Arc::clone(registry),
            heard_lists: Default::default(),
            replica_manager: stores.replica_manager.clone(),
            changes,
            merges,
            hints,
            checks,
            survivor,
            channel,
            clock: stores.clock.clone(),
            started: Instant::now(),
            disk_full_in,
            engine: stores.engine(),
            wal: stores.wal(),
            report,
            conditions: Default::default(),
            deletions: Default::default(),
            audited_prefixes,
            fair_use: FairUse::new(received_limits),
            history: Default::default(),
            space,
            readiness,
            etcd,
            transactions,
        });
        let (coordinating, recovering) = (node.clone(), node.clone());
        tasks.spawn("writes to several shards", |stop| transactions::run(coordinating, pending_writes, stop));
        tasks.spawn("undecided writes", |stop| transactions::recover(recovering, stop));
        let expiring = node.clone();
        tasks.spawn("expiring keys", |stop| expiry::run(expiring, stop));
        let (correcting, counting) = (node.clone(), node.clone());
        tasks.spawn("sizes of shards", |stop| sizes::correct(correcting, stop));
        tasks.spawn("sizes of etcd keyspaces", |stop| sizes::count_without_history(counting, counter, stop));
        let writers = Writers::new(node.clone(), writer_clock, etcd_jobs, tasks.branch());
        tasks.spawn("etcd writers", |stop| writers.run(stop));
        Ok(stores)
    }
}

/// Opens the saved users and roles.
async fn open_access(
    files: Arc<dyn Files>,
    directory: PathBuf,
    clock: Clock,
) -> Result<Arc<Access>, BootError> {
    let opened = offload(move || Access::open(files, &directory, clock)).await;
    opened
        .map(Arc::new)
        .map_err(|error| BootError::Files { what: "read the users and roles".to_owned(), error })
}

/// Opens the saved mark of a standby.
async fn open_standby(files: Arc<dyn Files>, directory: PathBuf) -> Result<Arc<StandbyMark>, BootError> {
    let opened = offload(move || StandbyMark::open(files, &directory)).await;
    opened
        .map(Arc::new)
        .map_err(|error| BootError::Files { what: "read the mark of a standby".to_owned(), error })
}

/// Opens the stored list of keyspaces.
async fn open_keyspaces(files: Arc<dyn Files>, directory: PathBuf) -> Result<Arc<Keyspaces>, BootError> {
    let opened = offload(move || Keyspaces::open(files, &directory)).await;
    opened
        .map(Arc::new)
        .map_err(|error| BootError::Files { what: "store the list of keyspaces".to_owned(), error })
}
