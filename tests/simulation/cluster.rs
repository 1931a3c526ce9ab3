//! The nodes of a simulated cluster. Each one is a complete node without listeners, on an in-memory disk and
//! engine that lose unsynced data. Nodes can be stopped at any moment and restarted with the remaining data.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate::engine::{BufferedEngine, Engine, MemoryEngine, buffer};
use quorate::env::clock::Clock;
use quorate::env::lifetime::Lifetime;
use quorate::env::tasks::{TaskSet, spawn};
use quorate::node::changes::merge::Merges;
use quorate::node::members::access::Access;
use quorate::node::members::initial_nodes::Formed;
use quorate::node::members::introductions::Introductions;
use quorate::node::members::layout;
use quorate::node::members::member_list::Members;
use quorate::node::placement::client::PlacementClient;
use quorate::node::replicas::boot::Boot;
use quorate::node::replicas::checkpoint::Checkpoints;
use quorate::node::replicas::registry::Registry;
use quorate::node::selfcheck;
use quorate::server::health::readiness_state::Readiness;
use quorate::server::health::space::Space;
use quorate::server::host_cell::HostCell;
use quorate::server::memory::budgets::BudgetSizes;
use quorate::server::start::assembly::{Assembly, watch_readiness};
use quorate::shard::ChangeLimits;
use quorate::testkit::disk::CrashDisk;
use quorate::types::node::{Identity, Member, Role, StartId};
use quorate::types::rule::{Label, Labels};
use quorate::types::{ClusterId, Incarnation, NodeId};
use quorate::wire::identity::IdentityCell;
use quorate::wire::request::{Channel, InitialNode, Introduction};
use quorate::{raft, wal};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::fault::{Crash, Plan, Scenario, Sizes, lost_zone};
use super::invariants::records;
use super::lists::Lists;
use super::net::{Net, Reached};
use super::processors;
use super::steps::{SteppedEngine, SteppedFiles, Steps};
use super::trace::Trace;
use super::watch::Watch;

const CLUSTER: ClusterId = ClusterId([7; 16]);
/// The start of all clocks.
pub const EPOCH_MS: u64 = 1_750_000_000_000;
/// A reserve that a disk either has or has not.
const RESERVE_BYTES: u64 = 1_000;
/// Size of the engine's buffer: small enough that it is full now and then.
const BUFFER: buffer::Options =
    buffer::Options { bytes: 64 * 1024, merged_bytes: 64 * 1024, kept_files: 1_000 };
/// The log that a group keeps before a checkpoint.
pub const LOG_BYTES_KEPT: u64 = 16 * 1024;
/// Delay before restarting a node whose disk failed.
const REPAIR: Duration = Duration::from_millis(700);
/// Errors that a node may report after a simulated disk fault.
const EXPECTED_ERRORS: [&str; 2] = ["injected sync failure", "no storage space"];
/// The error of a lost node that returns.
const REMOVED: &str = "was removed from the cluster";
/// Longer than any run.
pub const FOREVER: Duration = Duration::from_secs(1_000_000);

pub struct Cluster {
    pub net: Arc<Net>,
    pub lists: Arc<Lists>,
    /// Changes the options of each node that starts.
    adapt: fn(&mut Assembly),
    machines: Vec<Machine>,
    sizes: Sizes,
    trace: Trace,
    /// Whether nodes introduce themselves, as processes do before they open their stores.
    has_introductions: bool,
    is_mixed: bool,
    began: Instant,
}

/// The disk, engine and clock of a node, and the node itself while it runs.
struct Machine {
    id: NodeId,
    disk: CrashDisk,
    engine: Arc<MemoryEngine>,
    clock: Clock,
    /// How the disk and the engine are affected when the node ends next, and when it restarts.
    planned_crash: Option<(Crash, Duration)>,
    node: Option<Node>,
    back_at: Option<Instant>,
    /// A disk fault was injected, so the node may end once without being stopped.
    may_fail: bool,
    is_lost: bool,
    starts: Vec<StartId>,
    /// The members at the time when it joined. Empty for an initial node.
    joined_with: Vec<Member>,
    labels: Labels,
    apply_delay_ms: Arc<AtomicU64>,
}

/// The stored data of a machine at one moment.
pub struct Image {
    disk: CrashDisk,
    engine: MemoryEngine,
}

/// A running node.
struct Node {
    life: Lifetime,
    steps: Arc<Steps>,
    opened: Arc<Mutex<Option<Opened>>>,
    /// The error that ended the node.
    failure: Arc<Mutex<Option<String>>>,
}

/// Access to an open node.
#[derive(Clone)]
pub struct Opened {
    pub registry: Arc<Registry>,
    /// Weak, so that the engine ends with its node.
    pub engine: Weak<dyn Engine>,
    pub wal: wal::Wal,
    pub members: Arc<Members>,
    pub placement: PlacementClient,
    pub access: Arc<Access>,
    pub checkpoints: Checkpoints,
    pub merges: Merges,
    pub life: Lifetime,
}

/// Nodes that have ended.
#[derive(Default)]
pub struct EndedNodes {
    pub nodes: Vec<NodeId>,
    /// Errors of nodes that ended without being stopped.
    pub unexpected: Vec<String>,
}

impl Cluster {
    /// Creates nodes that were never started.
    pub fn new(net: Arc<Net>, plan: &Plan, trace: Trace) -> Cluster {
        let machines = plan.drifts_ppm.iter().zip(1..).map(|(drift_ppm, id)| {
            let mut machine = Machine::new(NodeId(id), Clock::virtual_from(EPOCH_MS, *drift_ppm), Vec::new());
            if plan.read_nodes.is_some_and(|nodes| id >= nodes.first) {
                machine.labels.insert(read_label().name, read_label().value);
            }
            if plan.scenario == Scenario::LostZone {
                machine.labels.insert("zone".to_owned(), lost_zone::zone_of(machine.id).to_string());
            }
            machine
        });
        Cluster {
            net,
            lists: Arc::default(),
            adapt: if plan.has_busy_nodes() { processors::make_busy_at_times } else { |_| {} },
            machines: machines.collect(),
            sizes: plan.sizes,
            trace,
            has_introductions: false,
            is_mixed: false,
            began: Instant::now(),
        }
    }

    /// Starts three nodes for a scenario, or as `change` says. The plan has no faults.
    pub fn started(change: impl FnOnce(&mut Plan), adapt: fn(&mut Assembly)) -> Cluster {
        let mut plan = Plan { nodes: 3, drifts_ppm: vec![0; 3], faults: Vec::new(), ..Plan::of(1) };
        change(&mut plan);
        let trace = Trace::new(false);
        let mut cluster = Cluster::new(Net::new(trace.clone(), Watch::new(0)), &plan, trace);
        cluster.adapt = adapt;
        cluster.ids().into_iter().for_each(|node| cluster.start(node));
        cluster
    }

    /// Starts a node that placement has recorded as a member, and that knows these members.
    pub fn add(&mut self, id: NodeId, known: Vec<Member>) {
        let clock = Clock::virtual_from(EPOCH_MS + self.began.elapsed().as_millis() as u64, 0);
        self.machines.push(Machine::new(id, clock, known));
        self.start(id);
    }

    /// Lets nodes introduce themselves from their next start on.
    pub fn introduce_nodes(&mut self) {
        self.has_introductions = true;
    }

    /// Lets the nodes that start from now on confirm the size of each shard in its log. With tiny lists, they also begin only one
    /// write to several shards at a time.
    pub fn prepare_mixed_workload(&mut self) {
        self.is_mixed = true;
    }

    /// The ids of all nodes that are not lost.
    pub fn ids(&self) -> Vec<NodeId> {
        self.machines.iter().filter(|machine| !machine.is_lost).map(|machine| machine.id).collect()
    }

    /// Starts a stopped node.
    pub fn start(&mut self, id: NodeId) {
        let initial = self.machines.iter().filter(|machine| machine.joined_with.is_empty());
        let initial_nodes: Vec<InitialNode> = initial.map(|machine| initial_node(machine.id)).collect();
        if self.runs(id) {
            return;
        }
        let channel = self.net.channel(id);
        let (sizes, has_introductions, adapt) = (self.sizes, self.has_introductions, self.adapt);
        let is_mixed = self.is_mixed;
        let lists = Arc::clone(&self.lists);
        let machine = self.machine(id);
        let clock = machine.clock.clone();
        let (life, steps) = (Lifetime::new(), Arc::new(Steps::default()));
        let budgets = if sizes.has_tiny_lists { BudgetSizes::tiny() } else { BudgetSizes::default() };
        let handler = HostCell::default().with_budgets(budgets);
        let (opened, failure) = (Arc::default(), Arc::default());
        let node = Node {
            life: life.clone(),
            steps: Arc::clone(&steps),
            opened: Arc::clone(&opened),
            failure: Arc::clone(&failure),
        };
        let fail = fails(&node);
        let mut assembly = match machine.assembly(initial_nodes, channel, &node, sizes) {
            Ok(assembly) => assembly,
            Err(error) => return machine.remain_stopped(&error.to_string()),
        };
        if let Err(why) = records::have_stored_owners(&assembly.boot.engine) {
            fail(format!("at the start, {why}"));
        }
        assembly.confirms_small_shards = is_mixed;
        if is_mixed && sizes.has_tiny_lists {
            assembly.places_max = 1;
        }
        adapt(&mut assembly);
        let introductions = has_introductions.then(|| machine.introductions(&assembly));
        let reached =
            Reached { handler: handler.clone(), introductions: introductions.clone(), life: life.clone() };
        tokio::spawn(life.clone().run(async move {
            let mut tasks = TaskSet::new();
            if let Some(introductions) = introductions.clone() {
                match introductions.ask().await {
                    Ok(acknowledged) => assembly.boot.acknowledged = acknowledged,
                    Err(objection) => return fail(objection.to_string()),
                }
                tasks.spawn("introductions", |stop| introductions.run(Arc::clone(&assembly.boot.fail), stop));
            }
            let engine = Arc::downgrade(&assembly.boot.engine);
            let leader_timeout = assembly.boot.raft.election_timeout_max;
            let why = match assembly.open(&handler, &mut tasks).await {
                Ok(stores) => {
                    if let Some(introductions) = introductions {
                        introductions.report_acknowledgements(stores.registry.acknowledged_by());
                    }
                    watch_readiness(&handler, leader_timeout, &mut tasks);
                    let host = handler.get().expect("it is open");
                    *lock(&opened) = Some(Opened {
                        registry: Arc::clone(&stores.registry),
                        engine,
                        wal: stores.wal(),
                        members: Arc::clone(&host.cluster.members),
                        placement: host.cluster.placement.clone(),
                        access: Arc::clone(&host.cluster.access),
                        checkpoints: stores.checkpoints.clone(),
                        merges: host.replicas.merges.clone(),
                        life: Lifetime::current().expect("a node has a life"),
                    });
                    spawn(lists.run(handler.clone(), clock));
                    let failed = tasks.failed().await.to_string();
                    drop(stores);
                    failed
                }
                Err(error) => format!("open: {error}"),
            };
            fail(why);
        }));
        let ended = steps.ended();
        let follows = life.clone();
        tokio::spawn(async move {
            ended.cancelled().await;
            follows.end();
        });
        machine.node = Some(node);
        machine.back_at = None;
        self.net.put(id, reached);
        self.trace.log(format_args!("{id} starts"));
    }

    /// Stops nodes: now, or each one after this number of further disk changes.
    pub fn crash(&mut self, ids: &[NodeId], how: Crash, at_step: Option<u64>, back_after: Duration) {
        for id in ids {
            let machine = self.machine(*id);
            machine.planned_crash = Some((how, back_after));
            match (&machine.node, at_step) {
                (Some(node), Some(step)) => node.steps.count_until(Some(step)),
                (Some(node), None) => node.steps.end(),
                (None, _) => {}
            }
        }
    }

    /// Stops a node, and does not restart it.
    pub fn lose(&mut self, id: NodeId, how: Crash) {
        self.crash(&[id], how, None, FOREVER);
        let machine = self.machine(id);
        (machine.is_lost, machine.back_at) = (true, None);
    }

    /// Starts a lost node once.
    pub fn start_lost(&mut self, id: NodeId) {
        self.start(id);
        self.machine(id).planned_crash = Some((Crash::Kill { kept: u64::MAX }, FOREVER));
    }

    /// Whether a node was started, and its end has not been collected.
    pub fn runs(&self, id: NodeId) -> bool {
        self.machines.iter().any(|machine| machine.id == id && machine.node.is_some())
    }

    /// Cancels the stops that are planned for a later step.
    pub fn cancel_crashes(&mut self) {
        self.machines
            .iter()
            .filter_map(|machine| machine.node.as_ref())
            .for_each(|node| node.steps.count_until(None));
    }

    /// Cleans up after nodes that have ended, and restarts nodes that are due.
    pub fn collect_ended(&mut self) -> EndedNodes {
        let mut ended_nodes = EndedNodes::default();
        for machine in &mut self.machines {
            let Some(node) = machine.node.take_if(|node| node.steps.ended().is_cancelled()) else {
                continue;
            };
            node.end();
            let failure = lock(&node.failure).take();
            let (how, back_after) =
                machine.planned_crash.take().unwrap_or((Crash::Kill { kept: u64::MAX }, REPAIR));
            self.trace.log(format_args!("{} has ended: {how:?} {failure:?}", machine.id));
            ended_nodes.nodes.push(machine.id);
            let is_expected = |why: &String| match machine.is_lost {
                true => why.contains(REMOVED),
                false => machine.may_fail && EXPECTED_ERRORS.iter().any(|text| why.contains(text)),
            };
            if let Some(why) = failure.filter(|why| !is_expected(why)) {
                ended_nodes.unexpected.push(format!("{} ended unexpectedly: {why}", machine.id));
            }
            // Each injected fault explains only one end.
            machine.may_fail = false;
            let kept = match how {
                Crash::Kill { kept } => {
                    machine.disk.kill();
                    kept
                }
                Crash::PowerCut { seed, kept } => {
                    self.net.switch_off(machine.id);
                    machine.disk.crash(seed ^ machine.id.0);
                    kept
                }
            };
            machine.may_fail |= machine.disk.may_fail();
            machine.engine.crash(usize::try_from(kept).unwrap_or(usize::MAX));
            machine.back_at = Some(Instant::now() + back_after);
        }
        let now = Instant::now();
        let due = self.machines.iter().filter(|machine| machine.back_at.is_some_and(|at| at <= now));
        for id in due.map(|machine| machine.id).collect::<Vec<_>>() {
            self.start(id);
        }
        ended_nodes
    }

    /// Pauses or resumes a node.
    pub fn pause(&mut self, id: NodeId, paused: bool) {
        if let Some(node) = &self.machine(id).node {
            match paused {
                true => node.life.pause(),
                false => node.life.resume(),
            }
        }
    }

    /// Lets one of the next syncs of a node's disk fail, which ends the node.
    pub fn fail_sync(&mut self, id: NodeId, nth: u64) {
        let machine = self.machine(id);
        machine.may_fail = true;
        machine.disk.fail_sync(nth);
    }

    /// Fills a node's disk or frees it again. The node may end.
    pub fn fill_disk(&mut self, id: NodeId, is_full: bool) {
        let machine = self.machine(id);
        machine.may_fail |= is_full;
        machine.disk.set_full(is_full);
    }

    /// Delays each batch of log writes by up to this time. The node must tolerate it.
    pub fn slow_disk(&mut self, id: NodeId, busy_ms: u64) {
        self.machine(id).disk.set_busy_ms(busy_ms);
    }

    /// Lets a node take this long to apply each entry.
    pub fn slow_apply(&self, id: NodeId, entry_ms: u64) {
        self.find(id).apply_delay_ms.store(entry_ms, Ordering::Relaxed);
    }

    /// Lets the nodes that start from now on take this long to apply each full KiB of an entry.
    pub fn slow_large_entries(&mut self, kib_ms: u64) {
        self.sizes.kib_apply_ms = kib_ms;
    }

    /// The step counter of a running node.
    pub fn steps(&self, id: NodeId) -> Option<Arc<Steps>> {
        Some(Arc::clone(&self.find(id).node.as_ref()?.steps))
    }

    /// The error that has ended a node, until its end is collected.
    pub fn failure(&self, id: NodeId) -> Option<String> {
        lock(&self.find(id).node.as_ref()?.failure).clone()
    }

    /// `None` unless the node is open.
    pub fn opened(&self, id: NodeId) -> Option<Opened> {
        self.find(id).opened()
    }

    pub fn copy_disk(&self, id: NodeId) -> CrashDisk {
        self.find(id).disk.copy()
    }

    /// A snapshot of the machine of a node, which may be running.
    pub fn image(&self, id: NodeId) -> Image {
        Image { disk: self.copy_disk(id), engine: self.find(id).engine.copy() }
    }

    /// Gives a stopped node the data of a snapshot.
    pub fn put_back(&mut self, id: NodeId, image: Image) {
        assert!(!self.runs(id), "{id} runs");
        let machine = self.machine(id);
        machine.disk = image.disk;
        machine.engine = Arc::new(image.engine);
    }

    /// The clock of a node.
    pub fn clock(&self, id: NodeId) -> Clock {
        self.find(id).clock.clone()
    }

    /// Ends all faults: repairs disks, resumes nodes, and restarts stopped ones.
    pub fn heal(&mut self) {
        for id in self.ids() {
            self.pause(id, false);
            let machine = self.machine(id);
            machine.disk.repair();
            if let Some(node) = &machine.node {
                // Cancels a planned stop.
                node.steps.count_until(None);
            }
            machine.planned_crash = None;
            machine.back_at = machine.back_at.map(|_| Instant::now());
        }
    }

    /// From now on, no node may end unexpectedly.
    pub fn must_not_fail(&mut self) {
        self.machines.iter_mut().for_each(|machine| machine.may_fail = false);
    }

    /// All open nodes.
    pub fn open(&self) -> Vec<(NodeId, Opened)> {
        let open = self.machines.iter();
        open.filter_map(|machine| Some((machine.id, machine.opened()?))).collect()
    }

    fn find(&self, id: NodeId) -> &Machine {
        self.machines.iter().find(|machine| machine.id == id).expect("a plan names only existing nodes")
    }

    fn machine(&mut self, id: NodeId) -> &mut Machine {
        let mut machines = self.machines.iter_mut();
        let found = machines.find(|machine| machine.id == id);
        found.expect("a plan names only existing nodes")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.net.clear();
        for machine in &mut self.machines {
            if let Some(node) = machine.node.take() {
                node.steps.end();
                node.end();
            }
        }
    }
}

impl Node {
    /// Stops all tasks of the node and releases its memory.
    fn end(&self) {
        self.life.end();
        let opened = lock(&self.opened).take();
        if let Some(opened) = opened {
            opened.registry.clear();
        }
    }
}

impl Machine {
    fn new(id: NodeId, clock: Clock, joined_with: Vec<Member>) -> Machine {
        Machine {
            id,
            disk: CrashDisk::new(),
            // As a cluster with both engines.
            engine: Arc::new(if id.0.is_multiple_of(2) {
                MemoryEngine::with_tables()
            } else {
                MemoryEngine::new()
            }),
            clock,
            planned_crash: None,
            node: None,
            back_at: None,
            may_fail: false,
            is_lost: false,
            starts: Vec::new(),
            joined_with,
            labels: Labels::new(),
            apply_delay_ms: Arc::default(),
        }
    }

    fn opened(&self) -> Option<Opened> {
        let node = self.node.as_ref()?;
        match node.steps.ended().is_cancelled() {
            true => None,
            false => lock(&node.opened).clone(),
        }
    }

    fn introductions(&mut self, assembly: &Assembly) -> Introductions {
        self.starts.push(StartId(self.starts.len() as u64));
        let own = Introduction {
            cluster: CLUSTER,
            member: assembly.member.clone(),
            starts: self.starts.clone(),
            dry_run: false,
            addresses_hash: 0,
        };
        let connection = (IdentityCell::of(assembly.identity), Arc::clone(&assembly.boot.channel));
        Introductions::new(
            own,
            assembly.formed.token.clone(),
            Vec::new(),
            Arc::clone(&assembly.members),
            connection,
        )
    }

    fn remain_stopped(&mut self, why: &str) {
        assert!(self.may_fail, "{} does not start: {why}", self.id);
        self.back_at = Some(Instant::now() + REPAIR);
    }

    fn assembly(
        &self,
        initial_nodes: Vec<InitialNode>,
        channel: Arc<dyn Channel>,
        node: &Node,
        sizes: Sizes,
    ) -> std::io::Result<Assembly> {
        let below = SteppedEngine {
            engine: Arc::clone(&self.engine),
            steps: Arc::clone(&node.steps),
            flush_ms: sizes.flush_ms,
        };
        let files = Arc::new(SteppedFiles { disk: self.disk.clone(), steps: Arc::clone(&node.steps) });
        let directory = PathBuf::from(self.id.to_string());
        let mut engine: Arc<dyn Engine> = Arc::new(below);
        if sizes.has_buffer {
            let buffered =
                BufferedEngine::open(engine, files.clone(), &directory.join("engine.buffer"), &BUFFER);
            engine = Arc::new(buffered.map_err(std::io::Error::other)?);
        }
        let formed = Formed { cluster: CLUSTER, token: "simulated".to_owned(), initial_nodes };
        let layout = layout::layout(&formed);
        let member = member(self.id);
        let members = Members::open(
            files.clone(),
            &directory,
            Arc::clone(&channel),
            member.clone(),
            [&layout.members[..], &self.joined_with].concat(),
        )?;
        let failing = fails(node);
        Ok(Assembly {
            requires_users: false,
            accepts_certified: false,
            audited_prefixes: Default::default(),
            round_trips: None,
            identity: Identity { cluster: CLUSTER, node: self.id, incarnation: member.incarnation },
            member,
            formed,
            members: Arc::new(members),
            boot: Boot {
                node: self.id,
                layout,
                acknowledged: Vec::new(),
                collectors: 1 + self.id.0 as usize % 3,
                wal_directory: directory.join("log"),
                directory,
                engine,
                checkpoint_interval: Duration::from_secs(2),
                files,
                clock: self.clock.clone(),
                channel,
                wal: wal::Options {
                    segment_bytes: sizes.segment_bytes,
                    spare_segments: 1,
                    ..wal::Options::default()
                },
                raft: raft::Options {
                    entries_kept: sizes.entries_kept,
                    bytes_kept: LOG_BYTES_KEPT,
                    apply_delay_ms: Arc::clone(&self.apply_delay_ms),
                    kib_apply_ms: sizes.kib_apply_ms,
                    // So groups are idle several times in a run.
                    idle_after: Duration::from_millis(300),
                    ..raft::Options::default()
                },
                changes: if sizes.has_tiny_lists { ChangeLimits::TINY } else { ChangeLimits::default() },
                consensus: Handle::current(),
                fail: Arc::new(failing),
            },
            space: Space::new(RESERVE_BYTES),
            selfcheck: selfcheck::Options {
                interval: Duration::from_secs(2),
                scrub_bytes_per_s: 1024 * 1024,
                scrub_interval: Duration::from_secs(10),
            },
            labels: self.labels.clone(),
            role: Role::Both,
            readiness: Readiness::default(),
            processors: Box::new(|| None),
            adjust_report: |_| {},
            confirms_small_shards: false,
            places_max: usize::MAX,
        })
    }
}

/// Creates the function that ends a node after a fatal error.
fn fails(node: &Node) -> impl Fn(String) + Send + Sync + use<> {
    let (steps, failure) = (Arc::clone(&node.steps), Arc::clone(&node.failure));
    move |why| {
        // After the end of the node, its tasks fail for that reason alone.
        if !steps.ended().is_cancelled() {
            steps.end();
            lock(&failure).get_or_insert(why);
        }
    }
}

/// The label of the nodes for read replicas.
pub fn read_label() -> Label {
    Label { name: "use".to_owned(), value: "reads".to_owned() }
}

fn initial_node(id: NodeId) -> InitialNode {
    let Member { name, incarnation, node_address, client_address, .. } = member(id);
    InitialNode { name, incarnation, node_address, client_address }
}

/// The name and the addresses of a node are its id.
pub fn member(id: NodeId) -> Member {
    Member {
        id,
        name: id.to_string(),
        incarnation: Incarnation([id.0 as u8; 16]),
        node_address: id.to_string(),
        client_address: id.to_string(),
    }
}

fn lock<T>(of: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    of.lock().expect("nothing panics under this lock")
}
