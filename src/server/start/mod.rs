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
mod process;
mod servers;
mod membership;
mod storage;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use quorate_base::env::clock::Clock;
use quorate_base::env::tasks::TaskSet;
use quorate_base::telemetry::processors::Processors;
use quorate_cluster::node::members::access::Access;
use quorate_cluster::node::members::formation_driver;
use quorate_cluster::node::members::identity::DataDirectory;
use quorate_cluster::node::members::member_list::Members;
use quorate_cluster::node::replicas::boot::Stores;
use quorate_cluster::node::replicas::registry::Registry;
use quorate_cluster::node::selfcheck;
use quorate_cluster::raft::Leadership;

use crate::access::certificates;
use crate::health::readiness_state::Readiness;
use crate::health::space::Space;
use crate::health::{disk_parts, engine_choice};
use crate::host_cell::HostCell;
use crate::ports::monitoring::history_driver;
use crate::rewrite_driver::{self, RewriteTarget};
use crate::start::assembly::{Assembly, watch_readiness};
use crate::start::consensus::Consensus;
use crate::start::membership::{Membership, formation_setup, open_directory};
use crate::start::options::Options;
pub use crate::start::process::{EXIT_BROKEN, Machine};
use crate::start::process::{Process, exit_on_failure};
use crate::start::servers::{Servers, export_traces};
use crate::start::sizes::Sizes;
pub use crate::start::start_error::StartError;
use crate::start::start_error::internal;
use crate::start::state_metrics::{push_metrics, push_token_metrics};
use crate::start::storage::Storage;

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
    node: HostCell,
    listeners: TaskSet,
    tasks: TaskSet,
    stores: Stores,
    // Dropped after all tasks have ended.
    _consensus: Consensus,
    // Dropped last, so that no other process opens the directory before.
    _directory: DataDirectory,
}

/// Checks the options as a first start does, without the data directory and the ports.
pub async fn check(options: &Options) -> Result<(), StartError> {
    options.validate()?;
    options.check_first_start()?;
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

/// After an error, the variables are dropped in the reverse of this order. So `tasks` is dropped before the directory is unlocked.
async fn start_parts(options: Options, machine: Machine) -> Result<Running, StartError> {
    let process = Process::prepare(options, machine).await?;
    let directory = open_directory(&process).await?;
    let mut servers = Servers::start(&process).await?;
    let membership = Membership::establish(&process, directory, &servers.node).await?;

    // Before any other message to nodes that may know this node at another address.
    let mut tasks = TaskSet::new();
    tasks.spawn("introductions", |stop| membership.introductions.clone().run(exit_on_failure(), stop));

    let storage = Storage::open(&process, &membership).await?;
    let stores = open_node(&process, &servers, &membership, &storage, &mut tasks).await?;
    start_maintenance(&process, &servers.node, &membership.directory, storage, &stores, &mut tasks)?;
    servers.start_etcd_api(&process, &mut tasks);

    let me = membership.identity;
    let options = &process.options;
    info!(cluster = %me.cluster, node = %me.node, name = options.name, clients = %servers.client_address, "node started");
    Ok(Running {
        client_address: servers.client_address,
        node_address: servers.node_address,
        http_address: servers.http_address,
        drain_timeout: options.drain_timeout,
        shutdown_delay: options.shutdown_delay,
        readiness: servers.readiness,
        members: membership.members,
        node: servers.node,
        listeners: servers.listeners,
        tasks,
        stores,
        _consensus: process.consensus,
        _directory: membership.directory,
    })
}

/// Opens the log and the replicas, and lets the node answer all requests.
async fn open_node(
    process: &Process,
    servers: &Servers,
    membership: &Membership,
    storage: &Storage,
    tasks: &mut TaskSet,
) -> Result<Stores, StartError> {
    let options = &process.options;
    let boot = storage.boot(process, membership);
    let leader_timeout = boot.raft.election_timeout_max;
    let mut processors = Processors::over(10);

    let assembly = Assembly {
        identity: membership.identity,
        member: membership.member.clone(),
        formed: membership.formed.clone(),
        members: Arc::clone(&membership.members),
        round_trips: storage.round_trips.clone(),
        boot,
        space: Space::new(options.free_space_reserve_bytes.0),
        selfcheck: selfcheck_options(options, &process.sizes),
        labels: options.labels.0.clone(),
        role: options.role,
        requires_users: options.require_users,
        accepts_certified: options.accept_certified,
        audited_prefixes: options.audit_writes.clone(),
        readiness: servers.readiness.clone(),
        processors: Box::new(move || processors.measure()),
        adjust_report: |_| {},
        confirms_small_shards: false,
        places_max: usize::MAX,
    };
    let stores = assembly.open(&servers.node, tasks).await?;
    membership.introductions.report_acknowledgements(stores.registry.acknowledged_by());

    if let Some(tls) = &process.tls {
        let access = Arc::clone(&servers.node.get().map_err(internal)?.cluster.access);
        access.require(tls.clients());
        if options.require_users {
            warn_of_certified(Arc::clone(&access), tasks);
        }
        push_token_metrics(access, tasks);
    }
    watch_readiness(&servers.node, leader_timeout, tasks);
    Ok(stores)
}

/// Warns once if `--require-users` has no effect: the cluster has existed before, or its first leader has lacked the option.
fn warn_of_certified(access: Arc<Access>, tasks: &mut TaskSet) {
    tasks.spawn("required users", |stop| async move {
        while access.accepts_certified().is_none() && !stop.is_cancelled() {
            sleep(Duration::from_millis(100)).await;
        }
        if access.accepts_certified() == Some(true) {
            warn!("--require-users applies only to a new cluster; this one accepts certificates without a user until it has a user, or you run `quorate user delete certified`");
        }

        stop.cancelled().await;
        Ok(())
    });
}

/// Starts the tasks that measure the node and return its disk space. Simulations run without them.
fn start_maintenance(
    process: &Process,
    node: &HostCell,
    directory: &DataDirectory,
    storage: Storage,
    stores: &Stores,
    tasks: &mut TaskSet,
) -> Result<(), StartError> {
    push_metrics(node.clone(), stores, tasks);

    let kind = storage.kind;
    let target = RewriteTarget {
        buffer: storage.engine,
        kind,
        directory: directory.path().to_owned(),
        memory_limit_bytes: process.memory_limit_bytes,
        checkpoints: stores.checkpoints.clone(),
    };
    tasks.spawn("rewrites", |stop| rewrite_driver::run(node.clone(), target, stop));

    let space = Arc::clone(&node.get().map_err(internal)?.disk.space);
    tasks.spawn("disk parts", |stop| disk_parts::run(directory.path().to_owned(), space, stop));
    tasks.spawn("engine choice", |stop| engine_choice::run(kind, Arc::clone(&stores.registry), stop));
    tasks.spawn("history", |stop| history_driver::run(node.clone(), kind.name(), stop));
    Ok(())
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

    /// Stops the node in this order: report not ready, wait for the shutdown delay, transfer leadership and the
    /// times of leases, finish requests, stop the replicas, flush the engine, close the log.
    pub async fn stop(self) -> Result<(), StartError> {
        self.readiness.stop();
        if !self.shutdown_delay.is_zero() {
            info!(delay = ?self.shutdown_delay, "not ready; serving until load balancers have noticed");
            sleep(self.shutdown_delay).await;
        }
        transfer_leaders(&self.stores.registry).await;
        if let Ok(host) = self.node.get() {
            host.etcd.hand_over_lease_times().await;
        }
        let drained = self.listeners.stop(self.drain_timeout).await;
        let ended = self.tasks.stop(TASK_STOP_MAX).await;
        drop(self.node);
        self.stores.close().await?;
        drained.and(ended).map_err(internal)
    }
}

fn selfcheck_options(options: &Options, sizes: &Sizes) -> selfcheck::Options {
    selfcheck::Options {
        interval: options.self_check_interval,
        scrub_bytes_per_s: sizes.scrub_bytes_per_second,
        scrub_interval: options.scrub_interval,
    }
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
