//! Opens the stores of a node, and starts the tasks that need only those. `assembly.rs` gives them their order.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use quorate_api::wire::request::Channel;
use quorate_base::env::clock::Clock;
use quorate_base::env::files::Files;
use quorate_base::env::tasks::{TaskSet, offload};
use quorate_base::types::NodeId;
use quorate_base::types::node::{DiskSpace, Identity, Member};
use quorate_base::types::report::NodeReport;
use quorate_cluster::node::agent::fitness::FitnessTable;
use quorate_cluster::node::agent::health::NodeHealth;
use quorate_cluster::node::agent::reporter::{ReportSources, Reporter};
use quorate_cluster::node::agent::stepper::{StepQueue, Stepper, Worker};
use quorate_cluster::node::agent::{forecast, succession_driver};
use quorate_cluster::node::changes::membership::{MembershipChanger, MembershipChanges};
use quorate_cluster::node::changes::merge::Merges;
use quorate_cluster::node::members::access::Access;
use quorate_cluster::node::members::closure::ClosureMark;
use quorate_cluster::node::members::initial_nodes::Formed;
use quorate_cluster::node::members::member_list::{Members, Nodes};
use quorate_cluster::node::members::standby::StandbyMark;
use quorate_cluster::node::placement::client::PlacementClient;
use quorate_cluster::node::placement::driver;
use quorate_cluster::node::placement::observed::ObservedCluster;
use quorate_cluster::node::placement::starting;
use quorate_cluster::node::recovery::{Survivor, SurvivorHandle, SurvivorParts};
use quorate_cluster::node::replicas::boot::{Boot, BootError, Stores};
use quorate_cluster::node::replicas::orphans::{OrphanRemover, RemovalHints};
use quorate_cluster::node::routing::keyspaces::Keyspaces;
use quorate_cluster::node::routing::router::Router;
use quorate_cluster::node::selfcheck;
use quorate_cluster::node::selfcheck::SelfCheck;
use quorate_cluster::node::selfcheck::checks::Checks;

use crate::health::readiness_state::Readiness;
use crate::health::space::Space;
use crate::health::space_driver;

/// What most tasks of a node share.
pub(super) struct Base {
    pub(super) identity: Identity,
    pub(super) members: Arc<Members>,
    pub(super) router: Arc<Router>,
    pub(super) keyspaces: Arc<Keyspaces>,
    pub(super) access: Arc<Access>,
    pub(super) standby: Arc<StandbyMark>,
    pub(super) closure: Arc<ClosureMark>,
    pub(super) channel: Arc<dyn Channel>,
    pub(super) space: Arc<Space>,
    /// The clock of the machine.
    pub(super) clock: Clock,
    pub(super) stores: Stores,
    files: Arc<dyn Files>,
    directory: PathBuf,
    /// The nodes that had a replica of placement at first.
    placement_hosts: Vec<NodeId>,
}

/// Change the shards that this node leads.
pub(super) struct ShardChanges {
    pub(super) changes: MembershipChanges,
    pub(super) merges: Merges,
    pub(super) steps: StepQueue,
}

impl Base {
    /// Opens the saved lists and the stores, and starts the cluster's clock.
    pub(super) async fn open(
        boot: Boot,
        identity: Identity,
        members: Arc<Members>,
        space: Arc<Space>,
        tasks: &mut TaskSet,
    ) -> Result<Base, BootError> {
        let (clock, channel) = (boot.clock.clone(), Arc::clone(&boot.channel));
        let (files, directory) = (Arc::clone(&boot.files), boot.directory.clone());
        let placement_hosts = boot.layout.placement.iter().map(|replica| replica.node).collect();
        let keyspaces = open_saved(&boot, "store the list of keyspaces", Keyspaces::open).await?;
        let access_clock = clock.clone();
        let open_access = |files, directory: &Path| Access::open(files, directory, access_clock);
        let access = open_saved(&boot, "read the users and roles", open_access).await?;
        let standby = open_saved(&boot, "read the mark of a standby", StandbyMark::open).await?;
        let is_initial_node = boot.layout.members.iter().any(|member| member.id == identity.node);
        let open_closure =
            move |files, directory: &Path| ClosureMark::open(files, directory, is_initial_node);
        let closure = open_saved(&boot, "read whether the cluster is closed", open_closure).await?;
        let stores = boot.open(tasks).await?;
        let clock_members = Arc::clone(&members);
        tasks.spawn("clock", |stop| {
            stores.clock.clone().run(Arc::new(move || clock_members.timekeepers()), stop)
        });
        let router = Arc::new(Router::new(
            identity,
            Arc::clone(&stores.registry),
            Arc::clone(&members),
            Arc::clone(&channel),
        ));
        Ok(Base {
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
            files,
            directory,
            placement_hosts,
        })
    }

    /// Returns the time until the disk is full.
    pub(super) async fn watch_disk(&self, tasks: &mut TaskSet) -> watch::Receiver<Option<Duration>> {
        let (full_in, disk_full_in) = watch::channel(None);
        let (location, sampled) =
            ((Arc::clone(&self.files), self.directory.clone()), Arc::clone(&self.space));
        let sources = (self.clock.clone(), move || sampled.free_bytes());
        tasks.spawn("forecast", |stop| forecast::run(location.clone(), sources, full_in, stop));
        let others = (&self.members, &self.channel);
        space_driver::watch(
            &self.stores,
            location,
            Arc::clone(&self.space),
            others,
            self.identity.node,
            tasks,
        )
        .await;
        disk_full_in
    }

    pub(super) fn start_placement(&self, requires_users: bool, tasks: &mut TaskSet) -> PlacementClient {
        let observed = ObservedCluster::new(self.clock.clone());
        let placement = PlacementClient::new(
            self.identity,
            self.placement_hosts.clone(),
            Arc::clone(&self.stores.registry),
            Arc::clone(&self.channel),
            (observed.clone(), self.nodes()),
            Arc::clone(&self.access),
            requires_users,
        );
        let watched = (observed.clone(), placement.clone());
        tasks.spawn("starting nodes", |stop| starting::watch(watched, Arc::clone(&self.channel), stop));
        tasks.spawn("placement driver", |stop| driver::drive(observed, placement.clone(), stop));
        placement
    }

    /// Starts the tasks that transfer the leaderships for which this node is unfit.
    pub(super) fn watch_fitness(
        &self,
        readiness: Readiness,
        report: watch::Receiver<Option<NodeReport>>,
        tasks: &mut TaskSet,
    ) -> Arc<FitnessTable> {
        let space = Arc::clone(&self.space);
        let is_stopping = move || readiness.is_stopping();
        let refuses_puts = move || space.is_low();
        let table =
            Arc::new(FitnessTable::new(self.identity.node, self.stores.wal(), is_stopping, refuses_puts));

        let registry = Arc::clone(&self.stores.registry);
        tasks.spawn("fitness", |stop| {
            Arc::clone(&table).run(self.nodes(), Arc::clone(&registry), Arc::clone(&self.channel), stop)
        });
        tasks.spawn("succession", |stop| succession_driver::run(Arc::clone(&table), registry, report, stop));
        table
    }

    pub(super) fn start_shard_changes(
        &self,
        placement: &PlacementClient,
        fitness: &Arc<FitnessTable>,
        tasks: &mut TaskSet,
    ) -> ShardChanges {
        let (changes, changer) = MembershipChanger::new(
            Arc::clone(&self.stores.registry),
            placement.clone(),
            Arc::clone(&self.channel),
        );
        tasks.spawn("membership changes", |stop| changer.run(stop));
        let merges = Merges::new(
            self.identity.node,
            Arc::clone(&self.stores.registry),
            (self.stores.engine(), self.stores.checkpoints.as_flush()),
            changes.clone(),
            (Arc::clone(&self.channel), self.nodes()),
        );
        tasks.spawn("merge recovery", |stop| merges.clone().run(stop));
        let space = Arc::clone(&self.space);
        let (steps, stepper) = Stepper::new(Worker {
            me: self.identity.node,
            registry: Arc::clone(&self.stores.registry),
            placement: placement.clone(),
            keyspaces: Arc::clone(&self.keyspaces),
            changes: changes.clone(),
            merges: merges.clone(),
            router: Arc::clone(&self.router),
            channel: Arc::clone(&self.channel),
            fitness: Arc::clone(fitness),
            disk_space: Arc::new(move || space.disk_space()),
        });
        tasks.spawn("placement steps", |stop| stepper.run(stop));
        ShardChanges { changes, merges, steps }
    }

    pub(super) fn start_reporter(
        &self,
        reported: ReportSources,
        placement: &PlacementClient,
        steps: StepQueue,
        tasks: &mut TaskSet,
    ) {
        let health =
            NodeHealth::new(self.identity.node, Arc::clone(&self.stores.registry), Arc::clone(&self.channel));
        let reporter = Reporter::new(
            (reported, health),
            Arc::clone(&self.stores.registry),
            placement.clone(),
            (Arc::clone(&self.members), Arc::clone(&self.keyspaces), Arc::clone(&self.access)),
            Arc::clone(&self.router),
            steps,
        );
        tasks.spawn("reporter", |stop| reporter.run(stop));
    }

    pub(super) fn start_orphan_removal(&self, tasks: &mut TaskSet) -> RemovalHints {
        let (hints, orphans) = OrphanRemover::new(
            self.identity.node,
            (Arc::clone(&self.stores.registry), self.stores.engine()),
            self.stores.replica_manager.clone(),
            Arc::clone(&self.channel),
            self.nodes(),
        );
        tasks.spawn("orphans", |stop| orphans.run(stop));
        hints
    }

    pub(super) fn start_self_check(&self, options: selfcheck::Options, tasks: &mut TaskSet) -> Checks {
        let (checks, space) = (Checks::new(&self.stores), Arc::clone(&self.space));
        let selfcheck = SelfCheck {
            me: self.identity.node,
            options,
            registry: Arc::clone(&self.stores.registry),
            checks: checks.clone(),
            channel: Arc::clone(&self.channel),
            nodes: self.nodes(),
            has_disk_space: Arc::new(move || space.disk_space() == DiskSpace::Enough),
            clock: self.clock.clone(),
            scrubbed_ms: Arc::default(),
        };
        tasks.spawn("replica comparison", |stop| selfcheck.clone().compare(stop));
        tasks.spawn("stored data comparison", |stop| selfcheck.clone().scrub(stop));
        tasks.spawn("rebuilding", |stop| selfcheck.rebuild(stop));
        checks
    }

    pub(super) fn start_survivor(&self, own: Member, formed: Formed, tasks: &mut TaskSet) -> SurvivorHandle {
        let parts = SurvivorParts {
            own,
            formed,
            registry: Arc::clone(&self.stores.registry),
            wal: self.stores.wal(),
            replica_manager: self.stores.replica_manager.clone(),
            members: Arc::clone(&self.members),
            keyspaces: Arc::clone(&self.keyspaces),
            router: Arc::clone(&self.router),
            access: Arc::clone(&self.access),
            standby: Arc::clone(&self.standby),
            clock: self.stores.clock.clone(),
            channel: Arc::clone(&self.channel),
        };
        let (survivor, steps) = Survivor::new(parts, Arc::clone(&self.files), &self.directory);
        tasks.spawn("recovery", |stop| steps.run(stop));
        survivor
    }

    fn nodes(&self) -> Nodes {
        let members = Arc::clone(&self.members);
        Arc::new(move || members.list().into_iter().map(|member| member.id).collect())
    }
}

/// Opens a small file of the data directory. `what` names that in the error.
async fn open_saved<T: Send + 'static>(
    boot: &Boot,
    what: &str,
    open: impl FnOnce(Arc<dyn Files>, &Path) -> io::Result<T> + Send + 'static,
) -> Result<Arc<T>, BootError> {
    let (files, directory) = (Arc::clone(&boot.files), boot.directory.clone());
    let opened = offload(move || open(files, &directory)).await;
    opened.map(Arc::new).map_err(|error| BootError::Files { what: what.to_owned(), error })
}
