//! Three simulated nodes that change their disks only when a test makes them, so that the steps of one operation can be counted.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate::env::clock::Clock;
use quorate::node::changes::merge::Merges;
use quorate::node::replicas::registry::Registry;
use quorate::node::replicas::replica::Replica;
use quorate::node::selfcheck;
use quorate::raft::{Group, Leadership};
use quorate::server::start::assembly::Assembly;
use quorate::shard::StateHash;
use quorate::types::{NodeId, ReplicaId, ShardId, shard};
use quorate::wal::{self, Wal};
use quorate::wire::request::{Call, Request, Response};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::simulation::cluster::{Cluster, FOREVER, Opened};
use crate::simulation::fault::{Crash, Sizes};
use crate::simulation::net::CLIENTS;
use crate::simulation::steps::Steps;

/// The first shard, which contains all keys.
pub const SHARD: ShardId = ShardId(1);
/// The nodes by index. The node with index 0 is n1.
pub const NODES: [usize; 3] = [0, 1, 2];
/// All unflushed batches of the engine remain. Keeping only some equals a crash at an earlier step.
pub const EVERYTHING: u64 = u64::MAX;
/// Time limit for expected events.
const PATIENCE: Duration = Duration::from_secs(20);
/// A leader keeps the log after a snapshot for this time, also if the receiver is down.
const SNAPSHOT_LOG_KEPT: Duration = Duration::from_secs(30);
/// Interval between checks of a condition.
const PAUSE: Duration = Duration::from_millis(20);
/// Timeout of one attempt of a request.
const ATTEMPT_MAX: Duration = Duration::from_secs(1);
/// A repeated test case may write 300 KiB in a single entry.
const SIZES: Sizes = Sizes {
    entries_kept: 0,
    segment_bytes: 512 * 1024,
    flush_ms: 0,
    has_buffer: false,
    has_tiny_lists: false,
    kib_apply_ms: 0,
};

pub struct TestCluster(Cluster);

impl TestCluster {
    /// Starts a new cluster.
    pub async fn start() -> TestCluster {
        let mut cluster = TestCluster(Cluster::started(|plan| plan.sizes = SIZES, stop_background_work));
        for node in NODES {
            cluster.open(node).await;
        }
        cluster
    }

    /// Starts a node with its existing data.
    pub async fn open(&mut self, node: usize) {
        self.0.start(id(node));
        let is_open =
            async || self.0.opened(id(node)).ok_or_else(|| format!("{:?}", self.0.failure(id(node))));
        eventually("the node opens", is_open).await;
    }

    /// Stops nodes at the same moment. Their disks lose data as determined by `crash`.
    pub fn crash(&mut self, nodes: &[usize], crash: Crash) {
        self.0.crash(&nodes.iter().copied().map(id).collect::<Vec<_>>(), crash, None, FOREVER);
        assert_eq!(self.0.collect_ended().unexpected, [""; 0]);
    }

    /// Delays log entries of a shard to a node until [`TestCluster::unblock_entries`].
    pub fn block_entries(&self, node: usize, shard: ShardId) {
        self.0.net.change(|links| links.held.extend([(id(node), shard.group())]));
    }

    /// Delivers all delayed entries.
    pub fn unblock_entries(&self) {
        self.0.net.change(|links| links.held.clear());
    }

    /// Lets the log of a node hang until its power is cut.
    pub fn hold_syncs(&mut self, node: usize) {
        self.0.slow_disk(id(node), FOREVER.as_millis() as u64);
    }

    pub fn clocks(&self) -> [Clock; 3] {
        NODES.map(|node| self.0.clock(id(node)))
    }

    /// The step counter of a running node.
    pub fn steps(&self, node: usize) -> Arc<Steps> {
        self.0.steps(id(node)).expect("the node is running")
    }

    /// The running nodes.
    pub fn living(&self) -> Vec<usize> {
        NODES.into_iter().filter(|node| self.0.runs(id(*node))).collect()
    }

    /// Fails if a running node has reported a fatal error.
    pub fn check(&self, node: usize) {
        assert_eq!(self.0.failure(id(node)), None, "{} failed", id(node));
    }

    /// The replicas on a node.
    pub fn registry(&self, node: usize) -> Arc<Registry> {
        self.running(node).registry
    }

    /// The component of a node that merges shards.
    pub fn merges(&self, node: usize) -> Merges {
        self.running(node).merges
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

    /// Runs a future as a task of a node. `None` if the node ends first.
    pub async fn on<T: Send + 'static>(
        &self,
        node: usize,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let ended = self.steps(node).ended();
        let done = AbortOnDropHandle::new(tokio::spawn(self.running(node).life.run(work)));
        tokio::select! {
            biased;
            () = ended.cancelled() => None,
            done = done => done.ok(),
        }
    }

    /// Makes a checkpoint on a node. Returns early if the node ends.
    pub async fn checkpoint(&self, node: usize) {
        let flush = self.running(node).checkpoints.as_flush();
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
            eventually_within(PATIENCE + SNAPSHOT_LOG_KEPT, "a compacted log", async || {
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
                    hashes.push(self.state_hash(node, *shard)?);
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
        let call = Call { request, deadline: ATTEMPT_MAX, forwarded: false, cluster: None };
        self.0.net.channel(CLIENTS).node(id(node)).call(call).await
    }

    /// The hash of a shard's state on a node.
    fn state_hash(&self, node: usize, shard: ShardId) -> Result<StateHash, String> {
        self.replica(node, shard)?.reader().state_hash().map_err(|error| error.to_string())
    }

    /// The replicas whose creation is recorded in a node's log.
    pub fn created_replicas(&self, node: usize) -> BTreeSet<ReplicaId> {
        self.logged(node).map(|replica| replica.id).collect()
    }

    /// The replicas whose removal is recorded in a node's log.
    pub fn ended(&self, node: usize) -> BTreeSet<ReplicaId> {
        self.logged(node).filter(|replica| replica.removed).map(|replica| replica.id).collect()
    }

    /// The replicas that have a row in a node's engine.
    pub fn rows(&self, node: usize) -> BTreeSet<ReplicaId> {
        let engine = self.running(node).engine.upgrade().unwrap();
        quorate::shard::replicas(&*engine).unwrap().into_iter().collect()
    }

    /// The replicas in a node's log, as read by a restart.
    fn logged(&self, node: usize) -> impl Iterator<Item = wal::LoggedReplica> {
        let options =
            wal::Options { segment_bytes: SIZES.segment_bytes, spare_segments: 1, ..Default::default() };
        let directory = Path::new(&id(node).to_string()).join("log");
        let (wal, _writer) = Wal::open(Arc::new(self.0.copy_disk(id(node))), &directory, options).unwrap();
        wal.replicas().into_iter()
    }

    fn running(&self, node: usize) -> Opened {
        self.check(node);
        self.0.opened(id(node)).expect("the node is running")
    }
}

/// Repeats a check until it succeeds. Panics with the last error after the time limit.
pub async fn eventually<T>(what: &str, look: impl AsyncFnMut() -> Result<T, String>) -> T {
    eventually_within(PATIENCE, what, look).await
}

async fn eventually_within<T>(
    limit: Duration,
    what: &str,
    mut look: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let until = Instant::now() + limit;
    loop {
        match look().await {
            Ok(found) => return found,
            Err(why) if Instant::now() > until => panic!("{what}: {why}"),
            Err(_) => sleep(PAUSE).await,
        }
    }
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

/// Only the tests make checkpoints, which keep no entries. The only replica of placement is on a node that does not exist.
fn stop_background_work(assembly: &mut Assembly) {
    assembly.boot.checkpoint_interval = FOREVER;
    assembly.boot.raft.bytes_kept = 0;
    assembly.boot.layout.placement = vec![shard::Replica { id: ReplicaId(9), node: NodeId(9) }];
    assembly.selfcheck =
        selfcheck::Options { interval: FOREVER, scrub_bytes_per_s: 1, scrub_interval: FOREVER };
}
