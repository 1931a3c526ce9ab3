//! A cluster of three nodes in one process, with in-memory disks and engines that lose unsynced data in a
//! simulated crash. Each node has its own threads, so that it can be stopped at any moment and restarted with
//! the remaining data.

#![allow(clippy::unwrap_used)]
#![allow(unreachable_pub)]
#![allow(dead_code, reason = "each test program uses its own part")]

pub mod cases;
pub mod write_history;
pub mod net;
pub mod steps;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use net::{Net, Reached};
use quorate::engine::{Engine, MemoryEngine};
use quorate::env::clock::Clock;
use quorate::env::tasks::TaskSet;
use quorate::node::changes::merge::Merges;
use quorate::node::members::initial_nodes::Formed;
use quorate::node::members::layout::InitialLayout;
use quorate::node::members::member_list::Members;
use quorate::node::replicas::boot::{Boot, BootError, Stores};
use quorate::node::replicas::registry::Registry;
use quorate::node::replicas::replica::Replica;
use quorate::node::selfcheck;
use quorate::raft::{Group, Leadership};
use quorate::server::health::readiness_state::Readiness;
use quorate::server::health::space::Space;
use quorate::server::host_cell::HostCell;
use quorate::server::start::assembly::Assembly;
use quorate::shard::StateHash;
use quorate::testkit::disk::CrashDisk;
use quorate::types::node::{Identity, Member, Role};
use quorate::types::rule::Labels;
use quorate::types::shard::{Epoch, ShardDescriptor};
use quorate::types::{ClusterId, GroupId, Incarnation, KeyRange, NodeId, ReplicaId, ShardId, shard};
use quorate::wal::Wal;
use quorate::wire::request::{Call, Channel, Request, Response};
use quorate::{raft, wal};
use steps::{SteppedEngine, SteppedFiles, Steps};
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// The first shard, which contains all keys.
pub const SHARD: ShardId = ShardId(1);
/// Time limit for expected events, long enough for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(20);
/// Interval between checks of a condition.
const PAUSE: Duration = Duration::from_millis(3);
/// Timeout of one attempt of a request.
const ATTEMPT_MAX: Duration = Duration::from_secs(1);
const CLUSTER: ClusterId = ClusterId([7; 16]);

/// Longer than a test.
const NEVER: Duration = Duration::from_secs(3_600);

/// The nodes by index. The node with index 0 is n1.
pub const NODES: [usize; 3] = [0, 1, 2];

/// What happens to the data of a stopped node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// Only the process ends. Files remain; of the unflushed engine data, either everything or nothing
    /// remains.
    Kill {
        /// Unflushed engine batches that remain.
        kept: Kept,
    },
    /// The machine fails. The seed determines which unsynced data remains.
    PowerCut {
        /// Selects the remaining data.
        seed: u64,
        /// Unflushed engine batches that remain.
        kept: Kept,
    },
}

/// The part of the unflushed engine data that remains. Anything in between equals a crash at an earlier step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kept {
    Nothing,
    Everything,
}

/// A cluster of three nodes with one shard for all keys.
pub struct TestCluster {
    net: Arc<Net>,
    machines: Vec<Machine>,
    /// The clock of all nodes.
    pub clock: Clock,
}

/// The disk and engine of a node, and the node itself while it runs.
struct Machine {
    id: NodeId,
    disk: CrashDisk,
    engine: Arc<MemoryEngine>,
    running: Option<RunningNode>,
}

/// A running node.
struct RunningNode {
    runtime: Option<Runtime>,
    steps: Arc<Steps>,
    stores: Stores,
    merges: Merges,
    /// The error that ended the node.
    failure: Arc<Mutex<Option<String>>>,
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        self.steps.end();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.net.clear();
    }
}

impl TestCluster {
    /// Starts a new cluster.
    pub async fn start() -> TestCluster {
        let machines = NODES.map(|index| Machine {
            id: NodeId(index as u64 + 1),
            disk: CrashDisk::new(),
            engine: Arc::new(MemoryEngine::new()),
            running: None,
        });
        let mut cluster =
            TestCluster { net: Arc::default(), machines: machines.into(), clock: Clock::system() };
        for node in NODES {
            cluster.open(node).await;
        }
        cluster
    }

    /// Starts a node with its existing data.
    pub async fn open(&mut self, node: usize) {
        let (machine, steps) = (&self.machines[node], Arc::new(Steps::default()));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(machine.id.to_string())
            .enable_all()
            .build()
            .unwrap();
        let (handler, failure) = (HostCell::default(), Arc::default());
        let reached =
            Reached { handler: handler.clone(), runtime: runtime.handle().clone(), ended: steps.ended() };
        self.net.put(machine.id, reached);
        let channel = self.net.channel(steps.ended());
        let boot = Boot { clock: self.clock.clone(), ..boot(machine, &steps, &channel, &runtime, &failure) };
        let (assembly, opening) = (assembly(boot), handler.clone());
        let opened = runtime.spawn(async move {
            let mut tasks = TaskSet::new();
            let stores = assembly.open(&opening, &mut tasks).await?;
            Ok::<_, BootError>((stores, tasks))
        });
        let opened = opened.await.expect("booting does not panic");
        let (stores, mut tasks) = opened.unwrap_or_else(|error| panic!("open {}: {error}", machine.id));
        let watched = Ending { steps: Arc::clone(&steps), failure: Arc::clone(&failure) };
        runtime.spawn(async move {
            let failed = tasks.failed().await;
            watched.because(failed.to_string());
        });
        let merges = handler.get().expect("it is open").merges.clone();
        self.machines[node].running =
            Some(RunningNode { runtime: Some(runtime), steps, stores, merges, failure });
    }

    /// Stops nodes at the same moment. Their disks lose data as determined by `crash`.
    pub fn crash(&mut self, nodes: &[usize], crash: Crash) {
        for node in nodes {
            self.steps(*node).end();
        }
        for node in nodes {
            self.check(*node);
            let machine = &mut self.machines[*node];
            machine.running = None;
            match crash {
                Crash::Kill { .. } => machine.disk.kill(),
                Crash::PowerCut { seed, .. } => machine.disk.crash(seed + machine.id.0),
            }
            let (Crash::Kill { kept } | Crash::PowerCut { kept, .. }) = crash;
            machine.engine.crash(match kept {
                Kept::Nothing => 0,
                Kept::Everything => usize::MAX,
            });
        }
    }

    /// Delays log entries of a shard to a node until [`TestCluster::unblock_entries`].
    pub fn block_entries(&self, node: usize, shard: ShardId) {
        self.net.block_entries(self.machines[node].id, GroupId::Shard(shard));
    }

    /// Delivers all delayed entries.
    pub fn unblock_entries(&self) {
        self.net.unblock_entries();
    }

    /// The step counter of a running node.
    pub fn steps(&self, node: usize) -> Arc<Steps> {
        Arc::clone(&self.running(node).steps)
    }

    /// The running nodes.
    pub fn living(&self) -> Vec<usize> {
        let lives = |node: &usize| self.machines[*node].running.is_some();
        NODES.into_iter().filter(lives).collect()
    }

    /// Fails if a running node has reported a fatal error.
    pub fn check(&self, node: usize) {
        let failure = self.running(node).failure.lock().unwrap().clone();
        assert_eq!(failure, None, "n{} failed", node + 1);
    }

    /// The replicas on a node.
    pub fn registry(&self, node: usize) -> Arc<Registry> {
        Arc::clone(&self.running(node).stores.registry)
    }

    /// The component of a node that merges shards.
    pub fn merges(&self, node: usize) -> Merges {
        self.running(node).merges.clone()
    }

    /// The replica of a shard on a node.
    pub fn replica(&self, node: usize, shard: ShardId) -> Result<Replica, String> {
        self.check(node);
        let found = self.registry(node).shard(shard);
        found.map_err(|error| format!("n{}: {error}", node + 1))
    }

    /// The running node that leads a shard.
    pub fn leader(&self, shard: ShardId) -> Result<usize, String> {
        let leads = |node: &usize| {
            self.replica(*node, shard).is_ok_and(|replica| {
                let leadership = *replica.group().leadership().borrow();
                matches!(leadership, Leadership::Leading { .. })
            })
        };
        let leader = self.living().into_iter().find(leads);
        leader.ok_or_else(|| format!("{shard} has no leader"))
    }

    /// Runs a future on the threads of a node. `None` if the node ends first.
    pub async fn on<T: Send + 'static>(
        &self,
        node: usize,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let running = self.running(node);
        let runtime = running.runtime.as_ref().unwrap();
        let ended = running.steps.ended();
        let done = AbortOnDropHandle::new(runtime.spawn(work));
        tokio::select! {
            biased;
            () = ended.cancelled() => None,
            done = done => done.ok(),
        }
    }

    /// Makes a checkpoint on a node. Returns early if the node ends.
    pub async fn checkpoint(&self, node: usize) {
        let flush = self.running(node).stores.checkpoints.as_flush();
        self.on(node, async move { flush().await }).await;
    }

    /// Makes checkpoints on every node until its logs are compacted. One checkpoint is not enough, because
    /// openraft removes the entries that the previous one covers.
    pub async fn purge(&self) {
        for node in self.living() {
            let groups = self.registry(node).groups();
            let applied = |group: Group| {
                let position = group.machine_applied().position.unwrap_or_default();
                (group, position.index)
            };
            let covered: Vec<_> = groups.into_iter().map(applied).collect();
            eventually("a compacted log", async || {
                self.checkpoint(node).await;
                let behind = |(group, upto): &&(Group, u64)| group.view().purged_index < *upto;
                match covered.iter().find(behind) {
                    None => Ok(()),
                    Some((group, upto)) => Err(format!("{} of n{} to {upto}", group.id(), node + 1)),
                }
            })
            .await;
        }
    }

    /// Waits until the replicas on all running nodes have applied the same position, then compares their
    /// states.
    pub async fn wait_equal(&self, shards: &[ShardId]) {
        for shard in shards {
            eventually("equal replicas", async || {
                let mut hashes = Vec::new();
                for node in self.living() {
                    hashes.push(self.state_hash(node, *shard).await?);
                }
                let first = hashes[0];
                match hashes.iter().all(|hash| hash.position == first.position) {
                    false => Err(format!("{shard} is at {hashes:?}")),
                    true if hashes.iter().all(|hash| *hash == first) => Ok(()),
                    true => panic!("{shard} differs: {hashes:?}"),
                }
            })
            .await;
        }
    }

    /// Sends a request to one node after the other until one answers.
    pub async fn ask(&self, request: Request) -> Response {
        self.ask_from(0, request).await
    }

    /// Like [`TestCluster::ask`], starting with the running node of this index.
    pub async fn ask_from(&self, first: usize, request: Request) -> Response {
        let until = Instant::now() + PATIENCE;
        let mut attempt = first;
        loop {
            let living = self.living();
            let node = living[attempt % living.len()];
            self.check(node);
            match self.ask_node(node, request.clone()).await {
                Ok(response) => return response,
                Err(error) if Instant::now() > until => panic!("no node answers: {error}"),
                Err(_) => sleep(PAUSE).await,
            }
            attempt += 1;
        }
    }

    /// Sends a request to one node, without retries.
    pub async fn ask_node(&self, node: usize, request: Request) -> quorate::error::Result<Response> {
        let call = Call { request, deadline: ATTEMPT_MAX, forwarded: false, cluster: Some(CLUSTER) };
        let channel = self.net.channel(CancellationToken::new());
        channel.node(self.machines[node].id).call(call).await
    }

    /// The hash of a shard's state on a node.
    pub async fn state_hash(&self, node: usize, shard: ShardId) -> Result<StateHash, String> {
        let reader = self.replica(node, shard)?.reader().clone();
        let hashed = tokio::task::spawn_blocking(move || reader.state_hash());
        hashed.await.unwrap().map_err(|error| error.to_string())
    }

    /// The replicas whose creation is recorded in a node's log, as read by a restart.
    pub fn created_replicas(&self, node: usize) -> BTreeSet<ReplicaId> {
        let disk = Arc::new(self.machines[node].disk.copy());
        let (wal, _writer) = Wal::open(disk, &directory(self.machines[node].id), wal_options())
            .unwrap_or_else(|error| panic!("open the log of n{} again: {error}", node + 1));
        let known = wal.replicas();
        known.into_iter().map(|replica| replica.id).collect()
    }

    /// The replicas whose removal is recorded in a node's log.
    pub fn ended(&self, node: usize) -> BTreeSet<ReplicaId> {
        let disk = Arc::new(self.machines[node].disk.copy());
        let (wal, _writer) = Wal::open(disk, &directory(self.machines[node].id), wal_options())
            .unwrap_or_else(|error| panic!("open the log of n{} again: {error}", node + 1));
        let known = wal.replicas().into_iter().map(|replica| replica.id);
        known.filter(|replica| wal.is_removed(*replica)).collect()
    }

    /// The replicas that have a row in a node's engine.
    pub fn rows(&self, node: usize) -> BTreeSet<ReplicaId> {
        let found = quorate::shard::replicas(self.machines[node].engine.as_ref());
        found.unwrap().into_iter().collect()
    }

    fn running(&self, node: usize) -> &RunningNode {
        self.machines[node].running.as_ref().expect("the node is running")
    }
}

/// Repeats a check until it succeeds. Panics with the last error after the time limit.
pub async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> Result<T, String>) -> T {
    let until = Instant::now() + PATIENCE;
    loop {
        match look().await {
            Ok(found) => return found,
            Err(why) if Instant::now() > until => panic!("{what}: {why}"),
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// Ends a node after a fatal error.
struct Ending {
    steps: Arc<Steps>,
    failure: Arc<Mutex<Option<String>>>,
}

impl Ending {
    /// After the end of the node, its tasks fail for that reason alone.
    fn because(&self, why: String) {
        if self.steps.ended().is_cancelled() {
            return;
        }
        self.steps.end();
        self.failure.lock().unwrap().get_or_insert(why);
    }
}

fn directory(node: NodeId) -> PathBuf {
    PathBuf::from(format!("{node}/log"))
}

fn wal_options() -> wal::Options {
    wal::Options {
        // A repeated test case may write 300 KiB in a single entry.
        segment_bytes: 512 * 1024,
        spare_segments: 1,
        ..wal::Options::default()
    }
}

/// Short timeouts, and no log entries kept after a checkpoint.
fn raft_options() -> raft::Options {
    raft::Options {
        heartbeat: Duration::from_millis(20),
        election_timeout_min: Duration::from_millis(60),
        election_timeout_max: Duration::from_millis(90),
        entries_kept: 0,
        bytes_kept: 0,
        ..raft::Options::default()
    }
}

fn boot(
    machine: &Machine,
    steps: &Arc<Steps>,
    channel: &Arc<dyn Channel>,
    runtime: &Runtime,
    failure: &Arc<Mutex<Option<String>>>,
) -> Boot {
    let engine: Arc<dyn Engine> = Arc::new(SteppedEngine {
        engine: Arc::clone(&machine.engine),
        steps: Arc::clone(steps),
        flush_ms: 0,
    });
    let ending = Ending { steps: Arc::clone(steps), failure: Arc::clone(failure) };
    Boot {
        node: machine.id,
        layout: layout(),
        directory: PathBuf::from(machine.id.to_string()),
        wal_directory: directory(machine.id),
        engine,
        // Checkpoints are only made by the tests.
        checkpoint_interval: NEVER,
        files: Arc::new(SteppedFiles { disk: machine.disk.clone(), steps: Arc::clone(steps) }),
        clock: Clock::system(),
        channel: Arc::clone(channel),
        wal: wal_options(),
        raft: raft_options(),
        consensus: runtime.handle().clone(),
        fail: Arc::new(move |why| ending.because(why)),
    }
}

fn member(id: NodeId) -> Member {
    Member {
        id,
        incarnation: Incarnation([id.0 as u8; 16]),
        name: id.to_string(),
        node_address: String::new(),
        client_address: String::new(),
    }
}

/// One shard with a replica on each node, which has the node's number. The only replica of placement is on a node that does
/// not exist, because its steps would be counted too.
fn layout() -> InitialLayout {
    let nodes = NODES.map(|index| NodeId(index as u64 + 1));
    let replicas = nodes.map(|node| shard::Replica { id: ReplicaId(node.0), node });
    InitialLayout {
        members: nodes.map(member).into(),
        placement: vec![shard::Replica { id: ReplicaId(9), node: NodeId(9) }],
        shard: ShardDescriptor {
            id: SHARD,
            range: KeyRange::ALL,
            epoch: Epoch::default(),
            replicas: replicas.into(),
        },
        next_id: 100,
    }
}

/// Adds everything else to the stores. Nothing of it changes the node's disk by itself.
fn assembly(boot: Boot) -> Assembly {
    let member = member(boot.node);
    // A separate disk, because the steps of the node's own disk are counted.
    let members = Members::open(
        Arc::new(CrashDisk::new()),
        Path::new("members"),
        Arc::clone(&boot.channel),
        member.clone(),
        boot.layout.members.clone(),
    );
    Assembly {
        round_trips: None,
        identity: Identity { cluster: CLUSTER, node: boot.node, incarnation: member.incarnation },
        member,
        formed: Formed { cluster: CLUSTER, token: String::new(), initial_nodes: Vec::new() },
        members: Arc::new(members.unwrap()),
        boot,
        space: Space::new(0),
        selfcheck: selfcheck::Options { interval: NEVER, scrub_bytes_per_s: 1, scrub_interval: NEVER },
        labels: Labels::new(),
        role: Role::Both,
        readiness: Readiness::default(),
        processors: Box::new(|| None),
    }
}
