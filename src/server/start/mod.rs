//! Starts and stops a node. [`start`] and [`Running::stop`] define the order in which its parts start and stop.

pub mod options;
pub mod config;
mod sizes;
mod timeouts;
mod base;
pub mod assembly;
mod start_error;
mod consensus;
mod listeners;
mod state_metrics;

use std::net::SocketAddr;
use std::process::exit;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::join;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

use quorate_base::env::clock::Clock;
use quorate_base::env::files::{DiskFiles, Files, hide_from_others};
use quorate_base::env::open_files;
use quorate_base::env::read_delay::ReadDelay;
use quorate_base::env::rng::Randomness;
use quorate_base::env::tasks::{TaskSet, offload};
use quorate_cluster::node::members::formation_driver::{FormationHandle, Setup};
use quorate_cluster::node::members::identity::{DataDirectory, IdentityError};
use quorate_cluster::node::members::initial_nodes::Formed;
use quorate_cluster::node::members::introductions::{CopiedDirectory, Introductions};
use quorate_cluster::node::members::layout::{InitialLayout, layout};
use quorate_cluster::node::members::member_list::Members;
use quorate_cluster::node::members::{auto_join, formation_driver, joining, releases};
use quorate_cluster::node::replicas::boot::{Boot, Stores};
use quorate_cluster::node::replicas::registry::Registry;
use quorate_cluster::node::routing::round_trips::RoundTrips;
use quorate_cluster::node::selfcheck;
use quorate_cluster::raft::{Fail, Leadership};
use quorate_storage::engine::disk::EngineKind;
use quorate_storage::engine::rewrite;
use quorate_storage::engine::{BufferedEngine, Engine, buffer, disk};

use crate::access::certificates;
use crate::etcd::EtcdApis;
use crate::health::readiness_state::Readiness;
use crate::health::space::Space;
use crate::health::{disk_parts, engine_choice};
use crate::host_cell::HostCell;
use crate::ports::GrpcServer;
use crate::ports::monitoring::history_driver;
use crate::rewrite_driver::{self, RewriteTarget};
use crate::start::assembly::{Assembly, watch_readiness};
use crate::start::consensus::{Consensus, consensus_runtime};
use crate::start::listeners::{
    Ports, address, serve_api, serve_clients, serve_etcd, serve_http, serve_nodes,
};
use crate::start::options::Options;
use crate::start::sizes::Sizes;
pub use crate::start::start_error::StartError;
use crate::start::start_error::{internal, members_failed};
use crate::start::state_metrics::{push_metrics, push_token_metrics};
use quorate_api::wire::channel::GrpcChannel;
use quorate_api::wire::identity::IdentityCell;
use quorate_api::wire::request::Channel;
use quorate_api::wire::trace::Exporter;
use quorate_api::wire::trace::settings::TraceSettings;
use quorate_base::telemetry::processors::Processors;
use quorate_base::telemetry::resources::Resources;
use quorate_base::telemetry::{log, metrics};
use quorate_base::types::node::{Identity, Member};
use quorate_base::types::{Incarnation, NodeId, RequestId};
use quorate_cluster::raft;
use quorate_storage::shard::ChangeLimits;
use quorate_storage::wal;
use quorate_storage::wal::Wal;

/// Exit code of a node that cannot continue (EX_SOFTWARE in sysexits.h).
pub const EXIT_BROKEN: i32 = 70;

/// How long a stopping leader waits until another replica leads.
const LEADER_TRANSFER_MAX: Duration = Duration::from_secs(2);
/// How long a task may take to stop.
const TASK_STOP_MAX: Duration = Duration::from_secs(5);

pub struct Running {
    /// The listen address for clients.
    pub client_address: SocketAddr,
    /// The listen address for other nodes.
    pub node_address: SocketAddr,
    /// The listen address for HTTP.
    pub http_address: SocketAddr,
    drain_timeout: Duration,
    shutdown_delay: Duration,
    readiness: Readiness,
    members: Arc<Members>,
    listeners: TaskSet,
    tasks: TaskSet,
    stores: Stores,
    // Dropped after all tasks have ended.
    _consensus: Consensus,
    // Dropped last, so that no other process opens the directory before.
    _directory: DataDirectory,
}

/// The parts of the operating system that simulations replace.
#[derive(Clone)]
pub struct Machine {
    /// The files of the log and of the node's identity.
    pub files: Arc<dyn Files>,
    /// The wall clock.
    pub clock: Clock,
    /// Slows down the reads of the engine.
    pub read_delay: Option<ReadDelay>,
}

impl Default for Machine {
    /// The real files and clock.
    fn default() -> Machine {
        Machine { files: Arc::new(DiskFiles), clock: Clock::system(), read_delay: None }
    }
}

/// Checks the options as a first start does, without the data directory and the ports.
pub async fn check(options: &Options) -> Result<(), StartError> {
    options.validate()?;
    certificates::open(options.tls()?, Clock::system()).await?;
    let setup = formation_setup(options);
    let may_form = if setup.auto_join { setup.is_listed() } else { setup.join.is_empty() };
    if may_form {
        formation_driver::check(setup)?;
    }
    // The exporter is dropped before it has anything to send.
    export_traces(options, &mut TaskSet::new())
}

/// Starts a node and returns when it serves requests. At the first start this waits for the other initial
/// nodes. Dropping the future has the effect of a crash.
pub fn start(options: Options, machine: Machine) -> LocalBoxFuture<'static, Result<Running, StartError>> {
    // Boxed, so that its code is compiled with this package and not again with the caller.
    start_parts(options, machine).boxed_local()
}

async fn start_parts(options: Options, machine: Machine) -> Result<Running, StartError> {
    options.validate()?;
    let resources = Resources::find().within(options.memory_bytes.map(|given| given.0));
    let memory_limit_bytes = resources.memory_limit_bytes;
    let sizes = choose_sizes(&options, resources);
    open_files::raise_limit();
    metrics::install();
    let files = &machine.files;
    let tls = certificates::open(options.tls()?, machine.clock.clone()).await?;
    let identity = IdentityCell::new();
    let consensus = consensus_runtime()?;
    let channel: Arc<dyn Channel> = Arc::new(consensus.enter(|| match &tls {
        None => GrpcChannel::of_node(identity.clone()),
        Some(tls) => GrpcChannel::of_node_with_tls(identity.clone(), tls.clone()),
    }));
    let setup = formation_setup(&options);
    releases::check(&setup, Arc::clone(files), options.data_dir.clone(), channel.as_ref()).await?;
    let directory = open_directory(&options, files).await?;
    let Ports { clients, nodes, http, api, etcd } = Ports::open(&options).await?;
    let (client_address, node_address, http_address) =
        (address(&clients)?, address(&nodes)?, address(&http)?);

    let node = HostCell::logging_slow_requests(options.log_slow_requests).with_budgets(sizes.budgets);
    let mut listeners = TaskSet::new();
    export_traces(&options, &mut listeners)?;
    let api_port = api.as_ref().map(address).transpose()?.map(|address| address.port());
    serve_http((http, tls.clone()), options.allowed_hosts.0.clone(), api_port, &node, &mut listeners);
    let grpc = GrpcServer::new(Arc::new(node.clone()), new_request_id)
        .with_tls(tls.clone())
        .with_client_connections(options.client_connections_max)
        .with_client_ports(1 + usize::from(api.is_some()) + usize::from(etcd.is_some()))
        .with_budgets(Arc::clone(&node.budgets))
        .answering_in(Handle::current());
    let (readiness, grace) = (Readiness::default(), options.drain_timeout);
    consensus.enter(|| serve_nodes(nodes, &grpc, &identity, (readiness.watch(), grace), &mut listeners));
    // While the node is starting, it tells clients the reason.
    serve_clients(clients, &grpc, (readiness.watch(), grace), &mut listeners);
    if let Some(api) = api {
        serve_api(api, &grpc, (options.allowed_hosts.0.clone(), grace), &mut listeners);
    }
    certificates::watch(tls, machine.clock.clone(), &mut listeners);

    let hints = setup.hints();
    let (forming, formed, mut directory, joined) = find_cluster(setup, directory, &node, &channel).await?;
    let layout = layout(&formed);
    let member = set_identity(&options, &formed, &directory, &identity)?;
    let members = open_members(files, &directory, &channel, &layout, &member).await?;
    members.learn(joined).await.map_err(members_failed)?;
    let connection = (identity.clone(), Arc::clone(&channel));
    let introductions =
        Introductions::begin(&mut directory, &member, hints, Arc::clone(&members), connection)?;
    forming.introduce(introductions.clone());
    if let Err(refusal) = introductions.ask().await {
        directory.remove_last_start()?;
        return Err(match refusal {
            CopiedDirectory::Removed(id) if options.auto_join => {
                StartError::SetAside(directory.set_aside(id)?)
            }
            refusal => refusal.into(),
        });
    }
    let me = Identity { cluster: formed.cluster, node: member.id, incarnation: member.incarnation };

    let mut tasks = TaskSet::new();
    // Before any other message to nodes that may know this node at another address.
    tasks.spawn("introductions", |stop| introductions.run(exit_on_failure(), stop));
    let began = Instant::now();
    let (log_files, log) = (Arc::clone(files), directory.wal());
    // The log is opened after the engine, but read at the same time.
    let reading = offload(move || Wal::read_ahead(log_files.as_ref(), &log));
    let measuring = measure_round_trips(&options, (files, &directory), me.node, &members, &channel);
    let (engine, (), round_trips) =
        join!(open_engine(&options, &sizes, &directory, &machine), reading, measuring);
    let ((engine, kind), round_trips) = (engine?, round_trips?);
    info!(engine = %kind, duration_ms = began.elapsed().as_millis() as u64, "engine opened");
    warn_of_rewrites(kind, &sizes, memory_limit_bytes);
    let mut boot =
        boot(&options, engine.clone(), me.node, layout, &directory, (channel, machine.clone()), &consensus);
    boot.raft = timeouts::adapt(boot.raft, round_trips.as_ref().map(|all| all.longest()));
    boot.changes = ChangeLimits::within(memory_limit_bytes.unwrap_or(u64::MAX));
    boot.wal.cache_bytes = sizes.log_cache_bytes as usize;
    boot.collectors = sizes.collectors;
    let leader_timeout = boot.raft.election_timeout_max;
    let mut processors = Processors::over(10);
    let assembly = Assembly {
        identity: me,
        member,
        formed,
        members: Arc::clone(&members),
        round_trips,
        boot,
        space: Space::new(options.free_space_reserve_bytes.0),
        selfcheck: selfcheck_options(&options, &sizes),
        labels: options.labels.0.clone(),
        role: options.role,
        audited_prefixes: options.audit_writes.clone(),
        readiness: readiness.clone(),
        processors: Box::new(move || processors.measure()),
    };
    let stores = assembly.open(&node, &mut tasks).await?;
    if options.tls_dir.is_some() {
        let access = Arc::clone(&node.get().map_err(internal)?.access);
        access.require();
        push_token_metrics(access, &mut tasks);
    }
    watch_readiness(&node, leader_timeout, &mut tasks);
    push_metrics(node.clone(), &stores, &mut tasks);
    let target = RewriteTarget {
        buffer: engine,
        kind,
        directory: directory.path().to_owned(),
        memory_limit_bytes,
        checkpoints: stores.checkpoints.clone(),
    };
    tasks.spawn("rewrites", |stop| rewrite_driver::run(node.clone(), target, stop));
    let space = Arc::clone(&node.get().map_err(internal)?.space);
    tasks.spawn("disk parts", |stop| disk_parts::run(directory.path().to_owned(), space, stop));
    tasks.spawn("engine choice", |stop| engine_choice::run(kind, Arc::clone(&stores.registry), stop));
    tasks.spawn("history", |stop| history_driver::run(node.clone(), kind.name(), stop));
    if let (Some(listener), Some(url)) = (etcd, options.etcd_url()) {
        let domain = options.etcd_domain.clone();
        let apis =
            EtcdApis::new(node.clone(), machine.clock.clone(), url, domain, options.etcd_version.clone());
        tasks.spawn("etcd addresses", |stop| apis.clone().publish(stop));
        serve_etcd(listener, &grpc, (apis, grace), &mut listeners);
    }
    info!(cluster = %me.cluster, node = %me.node, name = options.name, clients = %client_address, "node started");
    Ok(Running {
        client_address,
        node_address,
        http_address,
        drain_timeout: options.drain_timeout,
        shutdown_delay: options.shutdown_delay,
        readiness,
        members,
        listeners,
        tasks,
        stores,
        _consensus: consensus,
        _directory: directory,
    })
}

impl Running {
    /// Reports whether the node is ready.
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.readiness.watch()
    }

    /// Whether the node has saved that it was removed from the cluster.
    pub fn was_removed(&self) -> bool {
        self.members.was_removed()
    }

    /// Returns the reason when the node cannot continue. Cancel-safe.
    pub async fn failed(&mut self) -> String {
        tokio::select! {
            failure = self.listeners.failed() => failure.to_string(),
            failure = self.tasks.failed() => failure.to_string(),
        }
    }

    /// Stops the node in this order: report not ready, wait for the shutdown delay, transfer leadership,
    /// finish requests, stop the replicas, flush the engine, close the log.
    pub async fn stop(self) -> Result<(), StartError> {
        self.readiness.stop();
        if !self.shutdown_delay.is_zero() {
            info!(delay = ?self.shutdown_delay, "not ready; serving until load balancers have noticed");
            sleep(self.shutdown_delay).await;
        }
        transfer_leaders(&self.stores.registry).await;
        let drained = self.listeners.stop(self.drain_timeout).await;
        let ended = self.tasks.stop(TASK_STOP_MAX).await;
        self.stores.close().await?;
        drained.and(ended).map_err(internal)
    }
}

/// Logs the sizes, and warns if they do not fit.
fn choose_sizes(options: &Options, resources: Resources) -> Sizes {
    let sizes = sizes::plan(options, resources);
    let Resources { memory_limit_bytes: limit_bytes, machine_bytes, cores } = resources;
    info!(
        limit_bytes,
        machine_bytes,
        cores,
        cache_bytes = sizes.cache_bytes,
        log_cache_bytes = sizes.log_cache_bytes,
        request_bytes = sizes.budgets.requests,
        answer_bytes = sizes.budgets.answers,
        scrub_bytes_per_second = sizes.scrub_bytes_per_second,
        collectors = sizes.collectors,
        "sizes chosen"
    );

    let needed_bytes = sizes.needed_bytes;
    if limit_bytes.is_some_and(|limit| needed_bytes > limit) {
        warn!(
            limit_bytes,
            needed_bytes, "the node may be killed under load; raise its memory limit or lower --cache-bytes"
        );
    }
    sizes
}

fn warn_of_rewrites(kind: EngineKind, sizes: &Sizes, limit_bytes: Option<u64>) {
    let needed_bytes = (sizes.rewrite_bytes / rewrite_driver::MEMORY_PERCENT_MAX).saturating_mul(100);
    if kind == EngineKind::Sled && limit_bytes.is_some_and(|limit| needed_bytes > limit) {
        warn!(
            limit_bytes,
            needed_bytes,
            "the node may lack the memory to return disk space; raise its memory limit or lower --cache-bytes"
        );
    }
}

fn formation_setup(options: &Options) -> Setup {
    Setup {
        name: options.name.clone(),
        initial_cluster: options.initial_cluster.0.clone(),
        token: options.initial_cluster_token.clone(),
        join: options.join.0.clone(),
        auto_join: options.auto_join,
        node_address: options.node_address(),
        client_address: options.client_address(),
        command: options.command(),
    }
}

fn selfcheck_options(options: &Options, sizes: &Sizes) -> selfcheck::Options {
    selfcheck::Options {
        interval: options.self_check_interval,
        scrub_bytes_per_s: sizes.scrub_bytes_per_second,
        scrub_interval: options.scrub_interval,
    }
}

async fn open_directory(options: &Options, files: &Arc<dyn Files>) -> Result<DataDirectory, StartError> {
    let (path, name) = (options.data_dir.clone(), options.name.clone());
    let (files, fresh) = (Arc::clone(files), Incarnation(Randomness.bytes()));
    let open = move || {
        let directory = DataDirectory::open(files, &path, &name, fresh)?;
        // After the directory has been recognized as a node's.
        hide_from_others(&path);
        Ok::<_, IdentityError>(directory)
    };
    Ok(offload(open).await?)
}

/// Returns to the cluster of the data directory, or forms or joins one. Returns the members that a joined cluster reported.
async fn find_cluster(
    setup: Setup,
    directory: DataDirectory,
    node: &HostCell,
    channel: &Arc<dyn Channel>,
) -> Result<(FormationHandle, Formed, DataDirectory, Vec<Member>), StartError> {
    let (setup, directory, joined) = maybe_join(setup, directory, channel).await?;
    let (forming, driver) = formation_driver::prepare(setup.clone(), directory, Arc::clone(channel))?;
    node.form(forming.clone());
    if setup.auto_join {
        let (formed, directory, joined) = auto_join::run(&setup, driver, channel).await?;
        return Ok((forming, formed, directory, joined));
    }
    let (formed, directory) = driver.run().await?;
    Ok((forming, formed, directory, joined))
}

/// Joins an existing cluster if the node has none yet and `--join` is set without `--auto-join`. Returns the members
/// that the cluster reported.
async fn maybe_join(
    mut setup: Setup,
    directory: DataDirectory,
    channel: &Arc<dyn Channel>,
) -> Result<(Setup, DataDirectory, Vec<Member>), StartError> {
    if setup.auto_join || setup.join.is_empty() || directory.formed().is_some() {
        return Ok((setup, directory, Vec::new()));
    }
    let (directory, members) = joining::join(&setup, directory, channel).await?;
    // The node has joined and behaves like a restarted one from now on.
    setup.join.clear();
    Ok((setup, directory, members))
}

/// Opens the stored list of members and adds this node.
async fn open_members(
    files: &Arc<dyn Files>,
    directory: &DataDirectory,
    channel: &Arc<dyn Channel>,
    layout: &InitialLayout,
    own: &Member,
) -> Result<Arc<Members>, StartError> {
    let (path, channel) = (directory.path().to_path_buf(), Arc::clone(channel));
    let (files, own, given) = (Arc::clone(files), own.clone(), layout.members.clone());
    let open = move || Members::open(files, &path, channel, own, given);
    offload(open).await.map(Arc::new).map_err(members_failed)
}

/// `None` on a node without a region.
async fn measure_round_trips(
    options: &Options,
    (files, directory): (&Arc<dyn Files>, &DataDirectory),
    me: NodeId,
    members: &Arc<Members>,
    channel: &Arc<dyn Channel>,
) -> Result<Option<Arc<RoundTrips>>, StartError> {
    if !options.labels.0.contains_key("region") {
        return Ok(None);
    }
    let (files, path) = (Arc::clone(files), directory.path().to_path_buf());
    let (members, channel) = (Arc::clone(members), Arc::clone(channel));
    let opened = offload(move || RoundTrips::open((files, &path), me, members, channel)).await;
    let round_trips = opened.map_err(|error| internal(format!("read the saved round trips: {error}")))?;
    round_trips.measure().await;
    Ok(Some(Arc::new(round_trips)))
}

/// Determines the node's identity from the data directory, and uses it for all calls from now on.
fn set_identity(
    options: &Options,
    formed: &Formed,
    directory: &DataDirectory,
    cell: &IdentityCell,
) -> Result<Member, StartError> {
    let incarnation = directory.incarnation();
    let missing =
        || StartError::Internal("the cluster's list of nodes does not contain this data directory".into());
    let node = directory.node().ok_or_else(missing)?;
    let member = Member {
        id: node,
        incarnation,
        name: options.name.clone(),
        node_address: options.node_address(),
        client_address: options.client_address(),
    };
    let identity = Identity { cluster: formed.cluster, node, incarnation };
    cell.set(identity).map_err(|_| StartError::Internal("the node's identity was set twice".into()))?;
    Ok(member)
}

async fn open_engine(
    options: &Options,
    sizes: &Sizes,
    directory: &DataDirectory,
    machine: &Machine,
) -> Result<(Arc<BufferedEngine>, EngineKind), StartError> {
    let path = directory.engine();
    let reserved_bytes = Space::new(options.free_space_reserve_bytes.0).reserved_file_bytes();
    let buffer = buffer::Options::within(reserved_bytes, sizes.merged_bytes);
    let buffer = buffer::Options { kept_files: open_files::shares().kept_files, ..buffer };
    let wanted = rewrite::Wanted { kind: options.engine, is_rewritten: options.rewrite_engine };
    let options = disk::Options { cache_bytes: sizes.cache_bytes };
    let open = move || {
        let kind = rewrite::prepare(&path, wanted, &options)?;
        BufferedEngine::on_disk(&path, &options, &buffer).map(|engine| (engine, kind))
    };
    let (mut engine, kind) = offload(open).await?;
    if let Some(delay) = machine.read_delay.clone() {
        engine = engine.with_read_delay(delay);
    }
    let fail = exit_on_failure();
    let watched = engine.watch(move |why| fail(why));
    watched.map_err(|error| StartError::Internal(format!("start the engine's watchdog: {error}")))?;
    Ok((Arc::new(engine), kind))
}

fn boot(
    options: &Options,
    engine: Arc<dyn Engine>,
    node: NodeId,
    layout: InitialLayout,
    directory: &DataDirectory,
    (channel, machine): (Arc<dyn Channel>, Machine),
    consensus: &Consensus,
) -> Boot {
    Boot {
        node,
        layout,
        directory: directory.path().to_path_buf(),
        wal_directory: directory.wal(),
        engine,
        checkpoint_interval: options.checkpoint_interval,
        files: machine.files,
        clock: machine.clock,
        channel,
        wal: wal::Options {
            segment_bytes: options.log_segment_bytes.0,
            spare_segments: options.log_spare_segments as usize,
            ..Default::default()
        },
        raft: raft::Options {
            heartbeat: options.heartbeat_interval,
            election_timeout_min: options.election_timeout_min,
            election_timeout_max: options.election_timeout_max,
            entries_kept: options.log_entries_kept,
            ..Default::default()
        },
        changes: ChangeLimits::default(),
        collectors: 1,
        consensus: consensus.handle(),
        fail: exit_on_failure(),
    }
}

/// The handler for errors after which the node must not answer any request: it ends the process.
fn exit_on_failure() -> Fail {
    Arc::new(|why| {
        error!(%why, "the node cannot continue and exits");
        log::flush();
        exit(EXIT_BROKEN)
    })
}

fn export_traces(options: &Options, listeners: &mut TaskSet) -> Result<(), StartError> {
    let (settings, ignored) =
        TraceSettings::read(options.traces.as_deref(), &|name| std::env::var(name).ok());
    ignored.iter().for_each(|reason| warn!(reason, "variable for traces ignored"));
    let Some(settings) = settings else {
        return Ok(());
    };
    let exporter = match Exporter::install(settings, &options.name, options.traces_one_in as u64) {
        Ok(exporter) => exporter,
        Err(reason) if options.traces.is_some() => return Err(StartError::Traces(reason)),
        // The variables may be meant for other programs.
        Err(reason) => {
            warn!(reason, "the collector in the variables of OpenTelemetry cannot be used; traces are off");
            return Ok(());
        }
    };
    listeners.spawn("traces", |stop| async move {
        exporter.run(stop).await;
        Ok(())
    });
    Ok(())
}

/// The id of a request that came without one. It only covers the retries of this node.
fn new_request_id() -> RequestId {
    RequestId::new(Clock::system().wall_ms(), Randomness.bytes())
}

/// Transfers leadership of all groups that this node leads, and waits for the result.
async fn transfer_leaders(registry: &Registry) {
    let transfers = registry.groups().into_iter().map(|group| async move {
        let mut leadership = group.leadership();
        // Fails if the group has no other voter.
        if matches!(*leadership.borrow(), Leadership::Leading { .. })
            && group.transfer_leader(None).await.is_ok()
        {
            let transferred = leadership.wait_for(|now| !matches!(now, Leadership::Leading { .. }));
            let _ = timeout(LEADER_TRANSFER_MAX, transferred).await;
        }
    });
    futures::future::join_all(transfers).await;
}
