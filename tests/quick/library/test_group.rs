//! Real replicas of one group, connected by a simulated network. Each has its own log, engine and disk. The
//! test checks which entries each state machine receives, and records all acknowledged writes.

use std::collections::BTreeMap;
use std::panic;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use quorate::engine::{Engine, MemoryEngine};
use quorate::env::files::Files;
use quorate::env::rng;
use quorate::error::{Error, Result};
use quorate::machine::{
    Applied, MachineError, Membership, Prerequisite, Received, SnapshotReceiver, SnapshotSource, StateMachine,
};
use quorate::raft::{
    Group, HeardLists, Leadership, NoLocalReplicas, Opening, Options, ReadQuestions, send_heartbeats,
};
use quorate::shard::command::{Answer, Body, Header};
use quorate::shard::{Seed, ShardMachine, ShardReader, Slots};
use quorate::testkit::disk::CrashDisk;
use quorate::types::log::{LogEntry, Vote};
use quorate::types::request::{Mutation, Write, WriteKind, WriteOutcome};
use quorate::types::shard::{Epoch, Replica, ShardDescriptor};
use quorate::types::{
    GroupId, Key, KeyRange, NodeId, Position, ReplicaId, RequestId, ShardId, Timestamp, Value,
};
use quorate::wal::Wal;
use quorate::wire::request::{
    AppendRequest, AppendResponse, Call, InternalRequest, InternalResponse, RaftRequest, RaftResponse,
    Request, Response, Route, Service, SnapshotHeader,
};
use quorate::{shard, wal};
use tokio::runtime::RngSeed;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::network::{Network, unexpected};

pub const GROUP: GroupId = GroupId::Shard(SHARD);
pub const SHARD: ShardId = ShardId(1);
/// Time limit for each expected event. Virtual time costs nothing, but some tests run in real time on a busy
/// machine.
pub const EVENT_MAX: Duration = Duration::from_secs(30);
/// Time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The first position of every replica, as if its shard had been created by a split.
pub const FIRST_POSITION: Position = Position { term: 1, index: 1 };

/// Runs a test in virtual time on one thread. All random values follow from the seed.
pub fn in_virtual_time<T>(seed: u64, test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .build();
    let runtime = runtime.expect("a runtime of one thread can be had");
    let _seeded = rng::seed_thread(seed);
    runtime.block_on(test)
}

static PANICS: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());

/// Records panics from now on, in addition to printing them: openraft does not report panics of its tasks.
fn note_panics() {
    static NOTES: Once = Once::new();
    NOTES.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            print(panic);
            let thread = std::thread::current();
            let thread = thread.name().unwrap_or_default().to_owned();
            lock(&PANICS).push((thread, panic.to_string()));
        }));
    });
}

/// The number of panics so far.
fn panics() -> usize {
    lock(&PANICS).len()
}

/// The panics so far in threads with this name. A test in virtual time has one thread, named after the test.
pub fn panics_of(thread: &str) -> Vec<String> {
    let panics = lock(&PANICS);
    let of_it = panics.iter().filter(|(name, _)| name == thread);
    of_it.map(|(_, panic)| panic.clone()).collect()
}

/// The panics so far in the current thread.
pub fn panics_here() -> Vec<String> {
    let thread = std::thread::current();
    panics_of(thread.name().unwrap_or_default())
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Polls until `look` succeeds. On timeout, fails with its last error.
pub async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> std::result::Result<T, String>) -> T {
    let until = Instant::now() + EVENT_MAX;
    loop {
        match look().await {
            Ok(found) => return found,
            Err(why) if Instant::now() > until => panic!("{what}: {why}"),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// The storage of replicas.
#[derive(Clone)]
pub struct Storage {
    pub files: Arc<dyn Files>,
    pub directory: PathBuf,
    pub options: Options,
    /// Size of a log segment in bytes.
    pub segment_bytes: u64,
}

impl Storage {
    /// A disk in memory, and a log that keeps no entries covered by a checkpoint.
    pub fn memory() -> Storage {
        Storage {
            files: Arc::new(CrashDisk::new()),
            directory: PathBuf::new(),
            options: Options { entries_kept: 0, bytes_kept: 0, ..Options::default() },
            segment_bytes: 256 * 1024,
        }
    }
}

/// A real replica.
pub struct TestReplica {
    pub node: NodeId,
    pub group: Group,
    pub reader: ShardReader,
    pub engine: Arc<dyn Engine>,
    witness: Arc<Mutex<ReceivedEntries>>,
    heartbeats: AbortOnDropHandle<()>,
    wal: Wal,
}

/// The entries that a state machine has received.
#[derive(Default)]
struct ReceivedEntries {
    last: u64,
    /// Violations of the rules for applying entries.
    complaints: Vec<String>,
    installed: u64,
}

impl TestReplica {
    /// Opens a new or existing replica with this storage and these voters, and connects it to the network.
    pub async fn open(node: u64, voters: &[u64], ground: &Storage, network: &Arc<Network>) -> TestReplica {
        TestReplica::open_on(node, voters, ground, network, Arc::new(MemoryEngine::new())).await
    }

    /// The same, with an existing engine.
    pub async fn open_on(
        node: u64,
        voters: &[u64],
        ground: &Storage,
        network: &Arc<Network>,
        engine: Arc<dyn Engine>,
    ) -> TestReplica {
        note_panics();
        let (id, replica) = (NodeId(node), ReplicaId(node));
        let options = wal::Options {
            segment_bytes: ground.segment_bytes,
            spare_segments: 1,
            ..wal::Options::default()
        };
        let directory = ground.directory.join(id.to_string());
        let opened = Wal::open(Arc::clone(&ground.files), &directory, options);
        let (wal, writer) = opened.unwrap();
        writer.spawn(&wal).unwrap();
        let log = match wal.log(replica) {
            Some(log) => log,
            None => wal.create_log(replica, Bytes::new()).await.unwrap(),
        };
        let witness = Arc::new(Mutex::new(ReceivedEntries::default()));
        let machine = machine(&engine, replica, voters);
        let reader = machine.reader();
        lock(&witness).last = position_of(&machine.applied());
        let flushed = Arc::clone(&engine);
        let failed = Arc::clone(&witness);
        let channel = network.channel(id);
        let (questions, asking) = ReadQuestions::new(Arc::clone(&channel));
        tokio::spawn(asking);
        let opening = Opening {
            group: GROUP,
            replica,
            log,
            machine: Box::new(CheckedMachine { machine, witness: Arc::clone(&witness) }),
            committed: None,
            channel: Arc::clone(&channel),
            flush: Arc::new(move || {
                flushed.flush().expect("an engine of a test is flushed");
                async {}.boxed()
            }),
            fail: Arc::new(move |why| lock(&failed).complaints.push(why)),
            local_replicas: Arc::new(NoLocalReplicas),
            descriptor_source: Arc::new(|| None),
            snapshot_throttle: Arc::default(),
            apply_threads: Arc::default(),
            questions,
            options: ground.options.clone(),
            refuses_leadership: false,
        };
        let group = Group::open(opening).await.unwrap();
        network.put(id, Arc::new(ReplicaService(group.clone(), Arc::default())));
        let (sender, period) = (group.clone(), group.heartbeat());
        let groups = move || vec![sender.clone()];
        let heartbeats = send_heartbeats(groups, channel, period, CancellationToken::new());
        let heartbeats = AbortOnDropHandle::new(tokio::spawn(heartbeats));
        TestReplica { node: id, group, reader, engine, witness, heartbeats, wal }
    }

    /// A handle for tasks that run in parallel to the test.
    pub fn reach(&self) -> ReplicaHandle {
        ReplicaHandle {
            group: self.group.clone(),
            reader: self.reader.clone(),
            engine: Arc::clone(&self.engine),
        }
    }

    /// Stops the replica and returns its engine.
    pub async fn close(self) -> Arc<dyn Engine> {
        drop(self.heartbeats);
        self.group.stop().await;
        drop(self.wal);
        self.engine
    }

    /// The term in which this replica is the leader.
    pub fn leads(&self) -> Option<u64> {
        match *self.group.leadership().borrow() {
            Leadership::Leading { term } => Some(term),
            Leadership::Following { .. } | Leadership::Failed => None,
        }
    }

    /// The number of snapshots that it has installed.
    pub fn installed(&self) -> u64 {
        lock(&self.witness).installed
    }

    /// The last entry that its state machine has applied.
    pub fn applied(&self) -> u64 {
        position_of(&self.group.machine_applied())
    }

    /// Fails if the state machine has failed, or received an entry twice or out of order.
    pub fn check(&self) {
        let complaints = lock(&self.witness).complaints.clone();
        assert!(complaints.is_empty(), "{}: {complaints:?}", self.node);
    }

    /// The number stored under a key.
    pub fn read(&self, key: &str) -> Option<u64> {
        let read = self.reader.get(key.as_bytes(), None).unwrap();
        let found = read.value.into_option()?;
        Some(number_in(&found.value))
    }

    /// The version of a key.
    pub fn version(&self, key: &str) -> Option<Timestamp> {
        let read = self.reader.get(key.as_bytes(), None).unwrap();
        read.value.into_option().map(|found| found.version)
    }

    /// Makes openraft's task fail, as a message from another node can do: with a snapshot that claims a later
    /// term than its sender has. Returns true if the group was opened again.
    pub async fn fail_core(&self, chunks: &[Bytes]) -> bool {
        let view = self.group.view();
        let route = Route { group: GROUP, from: self.group.replica(), to: self.group.replica() };
        let header = from_the_future(route, view.term, view.last_index);
        let chunks: Vec<_> = chunks.iter().cloned().map(Ok).collect();
        let before = panics();
        let answer = self.group.install(header, stream::iter(chunks).boxed());
        answer.await.expect_err("no core takes this");
        assert!(panics() > before, "the core was to panic");
        let until = Instant::now() + EVENT_MAX;
        while *self.group.leadership().borrow() != Leadership::Failed {
            if self.group.announce().await.is_ok() {
                return true;
            }
            assert!(Instant::now() < until, "{:?}", self.group.view());
            sleep(POLL_INTERVAL).await;
        }
        false
    }
}

/// A handle of a replica, for tasks that run in parallel to the test.
pub struct ReplicaHandle {
    pub group: Group,
    pub reader: ShardReader,
    engine: Arc<dyn Engine>,
}

impl ReplicaHandle {
    /// Flushes the engine and allows the log to be compacted up to there, like the node's checkpoints.
    pub async fn checkpoint(&self) {
        self.checkpoint_with(quorate::raft::LogShare::default()).await;
    }

    /// The same, with this share of the node's log.
    pub async fn checkpoint_with(&self, share: quorate::raft::LogShare) {
        let applied = self.group.machine_applied();
        self.engine.flush().expect("an engine of a test is flushed");
        self.group.checkpointed(applied, share).await;
    }

    /// Reads the number stored under a key. The read is linearizable and fails unless this replica is the
    /// leader.
    pub async fn read(&self, key: &str) -> Result<Option<u64>> {
        let position = self.group.read_position().await?;
        self.group.wait_applied(position).await?;
        let read = self.reader.get(key.as_bytes(), None).unwrap();
        let found = read.value.into_option();
        Ok(found.map(|found| number_in(&found.value)))
    }
}

fn number_in(value: &[u8]) -> u64 {
    let text = std::str::from_utf8(value).unwrap();
    text.split(' ').next().unwrap().parse().unwrap()
}

/// An invalid snapshot header, whose last entry has a later term than its vote.
pub fn from_the_future(route: Route, term: u64, last: u64) -> SnapshotHeader {
    SnapshotHeader {
        route,
        vote: Vote { term: term + 1, replica: route.from, committed: true },
        position: Some(Position { term: term + 100, index: last + 1_000_000 }),
        membership_position: Some(FIRST_POSITION),
        membership: Membership::of(&[of_node(1)]).encode(),
    }
}

fn position_of(applied: &Applied) -> u64 {
    applied.position.map_or(0, |position| position.index)
}

fn machine(engine: &Arc<dyn Engine>, replica: ReplicaId, voters: &[u64]) -> ShardMachine {
    let slots = Slots::open(Arc::clone(engine)).unwrap();
    let voters: Vec<_> = voters.iter().map(|node| of_node(*node)).collect();
    let applied = Applied {
        position: Some(FIRST_POSITION),
        membership_position: Some(FIRST_POSITION),
        membership: Membership::of(&voters).encode(),
    };
    let descriptor =
        ShardDescriptor { id: SHARD, range: KeyRange::ALL, epoch: Epoch::default(), replicas: voters };
    shard::seed(engine, &slots, replica, Seed::new(descriptor, applied)).unwrap();
    let machine = ShardMachine::open(Arc::clone(engine), slots, replica, Arc::new(|_| false));
    machine.unwrap().expect("its first row was written")
}

/// The replica on a node. Both have the same number.
pub fn of_node(node: u64) -> Replica {
    Replica { id: ReplicaId(node), node: NodeId(node) }
}

/// A snapshot of an empty shard.
pub fn empty_snapshot() -> Vec<Bytes> {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
    let mut source = machine(&engine, ReplicaId(1), &[1]).snapshot().unwrap();
    std::iter::from_fn(|| source.next().unwrap()).collect()
}

/// A state machine that checks the entries it receives.
struct CheckedMachine {
    machine: ShardMachine,
    witness: Arc<Mutex<ReceivedEntries>>,
}

impl StateMachine for CheckedMachine {
    fn quarantine_diverged(&mut self) -> Result<(), MachineError> {
        panic!("the group has replaced an applied entry")
    }

    fn applied(&self) -> Applied {
        self.machine.applied()
    }

    fn apply(&mut self, entries: &[LogEntry]) -> std::result::Result<Vec<Bytes>, MachineError> {
        let mut witness = lock(&self.witness);
        for entry in entries {
            let (index, last) = (entry.position.index, witness.last);
            if index != last + 1 {
                let complaint = format!("entry {index} is applied after {last}");
                witness.complaints.push(complaint);
            }
            witness.last = index;
        }
        drop(witness);
        self.machine.apply(entries)
    }

    fn take_prerequisite(&mut self) -> Option<Prerequisite> {
        self.machine.take_prerequisite()
    }

    fn take_created(&mut self) -> Vec<ReplicaId> {
        self.machine.take_created()
    }

    fn take_removed(&mut self) -> Vec<ReplicaId> {
        self.machine.take_removed()
    }

    fn snapshot(&self) -> std::result::Result<Box<dyn SnapshotSource>, MachineError> {
        self.machine.snapshot()
    }

    fn collect(&mut self) -> std::result::Result<bool, MachineError> {
        self.machine.collect()
    }

    fn receiver(&self) -> Box<dyn SnapshotReceiver> {
        self.machine.receiver()
    }

    fn replicas_replaced_by(&self, received: &Received) -> std::result::Result<Vec<ReplicaId>, MachineError> {
        self.machine.replicas_replaced_by(received)
    }

    fn install(&mut self, applied: Applied, received: Received) -> std::result::Result<(), MachineError> {
        let mut witness = lock(&self.witness);
        let index = position_of(&applied);
        if index < witness.last {
            let complaint = format!("a snapshot at {index} replaces {}", witness.last);
            witness.complaints.push(complaint);
        }
        witness.last = index;
        witness.installed += 1;
        drop(witness);
        self.machine.install(applied, received)
    }
}

/// The network interface of a real replica.
struct ReplicaService(Group, Arc<HeardLists>);

impl Service for ReplicaService {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let (group, lists) = (self.0.clone(), Arc::clone(&self.1));
        async move {
            match call.request {
                Request::Raft(_, RaftRequest::Vote(vote)) => {
                    group.vote(vote).await.map(RaftResponse::Vote).map(Response::Raft)
                }
                Request::Raft(_, RaftRequest::Append(append)) => {
                    group.append(append).await.map(RaftResponse::Append).map(Response::Raft)
                }
                Request::Raft(_, RaftRequest::Term) => {
                    group.term().map(RaftResponse::Term).map(Response::Raft)
                }
                Request::Raft(_, RaftRequest::BecomeLeader(take)) => {
                    group.become_leader(take).await.map(RaftResponse::BecomeLeader).map(Response::Raft)
                }
                Request::Internal(InternalRequest::QuietHeartbeats(heartbeats)) => {
                    let answer = lists.answer(&heartbeats, |_| Some(group.clone()));
                    Ok(Response::Internal(InternalResponse::QuietHeartbeats(answer)))
                }
                other => unexpected(&other),
            }
        }
        .boxed()
    }

    fn append(
        &self,
        _route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        self.0.append_stream(requests)
    }

    fn snapshot(
        &self,
        header: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        let group = self.0.clone();
        async move { group.install(header, chunks).await }.boxed()
    }
}

/// Timestamps for the writes of one test. They rise, whichever replica is the leader.
#[derive(Default)]
pub struct Timestamps(AtomicU64);

impl Timestamps {
    /// A write of a number to a key, with a new request id. The value has at least `bytes` bytes.
    pub fn write(&self, key: &str, number: u64, bytes: usize) -> Write {
        let value = format!("{number:<20}{:bytes$}", "");
        let operation =
            Mutation::Put { key: Key::copy_from_slice(key.as_bytes()), value: Value::from(value) };
        let mut randomness = [0; 10];
        randomness[..8].copy_from_slice(&self.0.load(Ordering::Relaxed).to_be_bytes());
        Write {
            id: RequestId::new(self.0.fetch_add(1, Ordering::Relaxed), randomness),
            kind: WriteKind::Keys { conditions: Vec::new(), operations: vec![operation] },
        }
    }

    /// An entry with these writes. Its timestamp is higher than all earlier ones and than the times of the
    /// request ids.
    pub fn entry(&self, writes: &[Write], epoch: Epoch) -> Bytes {
        let header = Header {
            timestamp: Timestamp::from_wall(1 + self.0.fetch_add(1, Ordering::Relaxed)),
            epoch,
            ..Header::default()
        };
        let body = Body::Writes(writes.to_vec());
        shard::Command { header, body }.encode()
    }
}

/// The version created by the only write of an entry.
pub fn version_in(answer: &[u8]) -> Timestamp {
    versions_in(answer)[0]
}

/// The versions created by the writes of an entry.
pub fn versions_in(answer: &[u8]) -> Vec<Timestamp> {
    let outcomes = match Answer::decode(answer).unwrap() {
        Answer::Writes(outcomes) => outcomes,
        other => panic!("writes were answered {other:?}"),
    };
    let version = |outcome: WriteOutcome| match outcome {
        WriteOutcome::Done { version, .. } => version,
        other => panic!("a put was answered {other:?}"),
    };
    outcomes.into_iter().map(version).collect()
}

/// The replicas of a group, and the acknowledged writes.
pub struct TestGroup {
    pub network: Arc<Network>,
    pub test_replicas: Vec<TestReplica>,
    pub timestamps: Timestamps,
    voters: Vec<u64>,
    ground: Storage,
    /// The last acknowledged number of each key.
    answered: BTreeMap<String, u64>,
}

impl TestGroup {
    /// Replicas on nodes 1 to `count`, all of them voters.
    pub async fn of(count: u64) -> TestGroup {
        TestGroup::with_voters(&(1..=count).collect::<Vec<_>>(), count).await
    }

    /// Replicas on nodes 1 to `count`, of which only `voters` are voters.
    pub async fn with_voters(voters: &[u64], count: u64) -> TestGroup {
        TestGroup::on(voters, count, Storage::memory()).await
    }

    /// The same, with this storage.
    pub async fn on(voters: &[u64], count: u64, ground: Storage) -> TestGroup {
        let network = Arc::<Network>::default();
        let mut test_replicas = Vec::new();
        for node in 1..=count {
            test_replicas.push(TestReplica::open(node, voters, &ground, &network).await);
        }
        TestGroup {
            network,
            test_replicas,
            timestamps: Timestamps::default(),
            voters: voters.to_vec(),
            ground,
            answered: BTreeMap::new(),
        }
    }

    /// The replica on a node.
    pub fn test_replica(&self, node: u64) -> &TestReplica {
        &self.test_replicas[node as usize - 1]
    }

    /// The numbers of the nodes.
    pub fn nodes(&self) -> Vec<u64> {
        self.test_replicas.iter().map(|test_replica| test_replica.node.0).collect()
    }

    /// Waits until one of these nodes is the leader.
    pub async fn leader_of(&self, among: &[u64]) -> u64 {
        eventually("a leader", async || {
            let leads = |node: &&u64| self.test_replica(**node).leads();
            let leader = among.iter().filter(|node| leads(node).is_some());
            let newest = leader.max_by_key(|node| leads(node));
            newest.copied().ok_or_else(|| format!("{:?}", self.views()))
        })
        .await
    }

    /// Makes a node the leader.
    pub async fn make_lead(&self, node: u64) {
        eventually("another leader", async || {
            let leader = self.leader_of(&self.nodes()).await;
            if leader == node {
                return Ok(());
            }
            let asked = self.test_replica(leader).group.transfer_leader(Some(NodeId(node)));
            let asked = asked.await;
            sleep(Duration::from_millis(200)).await;
            Err(format!("{asked:?}, {:?}", self.views()))
        })
        .await;
    }

    /// The state of each replica.
    pub fn views(&self) -> Vec<(NodeId, quorate::raft::GroupView)> {
        let views = self.test_replicas.iter();
        views.map(|test_replica| (test_replica.node, test_replica.group.view())).collect()
    }

    /// Proposes a write to the leader. The result is the future answer.
    pub async fn propose(&self, node: u64, write: &Write) -> Result<BoxFuture<'static, Result<Bytes>>> {
        self.propose_all(node, std::slice::from_ref(write)).await
    }

    /// Proposes several writes in one entry.
    pub async fn propose_all(
        &self,
        node: u64,
        writes: &[Write],
    ) -> Result<BoxFuture<'static, Result<Bytes>>> {
        let test_replica = self.test_replica(node);
        let term = test_replica.leads().ok_or_else(|| Error::NotLeader { group: GROUP, leader: None })?;
        let epoch = test_replica.reader.descriptor().epoch;
        let entry = self.timestamps.entry(writes, epoch);
        test_replica.group.propose(term, entry).await
    }

    /// Writes a number through the leader among these nodes, and retries until the write is acknowledged.
    pub async fn put(&mut self, among: &[u64], key: &str, number: u64, bytes: usize) {
        let write = self.timestamps.write(key, number, bytes);
        eventually("an answered write", async || {
            let leader = self.leader_of(among).await;
            let asked = self.propose(leader, &write).await;
            let answer = asked.map_err(|error| error.to_string())?;
            let answer = tokio::time::timeout(Duration::from_secs(1), answer).await;
            let answer = answer.map_err(|_| format!("no answer of {leader}"))?;
            answer.map(|answer| version_in(&answer)).map_err(|error| error.to_string())
        })
        .await;
        self.answered.insert(key.to_owned(), number);
    }

    /// Makes checkpoints on these nodes until their logs are compacted up to the applied position.
    pub async fn purge(&self, nodes: &[u64]) {
        for node in nodes {
            let test_replica = self.test_replica(*node);
            let applied = test_replica.applied();
            eventually("a purged log", async || {
                test_replica.reach().checkpoint().await;
                let purged = test_replica.group.view().purged_index;
                (purged >= applied).then_some(()).ok_or_else(|| format!("{purged} of {applied} on n{node}"))
            })
            .await;
        }
    }

    /// Opens a replica again with its storage.
    pub async fn reopen(&mut self, node: u64) {
        let index = node as usize - 1;
        let test_replica = self.test_replicas.remove(index);
        let engine = test_replica.close().await;
        let (voters, ground) = (self.voters.clone(), self.ground.clone());
        let test_replica = TestReplica::open_on(node, &voters, &ground, &self.network, engine).await;
        self.test_replicas.insert(index, test_replica);
    }

    /// Waits until these replicas are equal and have all acknowledged writes. Fails if a replica has broken a
    /// rule.
    pub async fn agree(&self, nodes: &[u64]) {
        eventually("equal replicas", async || {
            let leader = self.leader_of(nodes).await;
            let last = self.test_replica(leader).group.view().last_index;
            let behind = nodes.iter().find(|node| self.test_replica(**node).applied() != last);
            if let Some(node) = behind {
                return Err(format!("n{node} is not at {last}: {:?}", self.views()));
            }
            let hashes = nodes.iter().map(|node| {
                let hash = self.test_replica(*node).reader.state_hash().unwrap();
                (hash.position, hash.hash)
            });
            let hashes: Vec<_> = hashes.collect();
            // A new leader may have added an entry in between.
            let moved = hashes.iter().any(|(position, _)| *position != hashes[0].0);
            if moved {
                return Err(format!("on the move: {hashes:?}"));
            }
            let are_equal = hashes.iter().all(|(_, hash)| *hash == hashes[0].1);
            assert!(are_equal, "replicas that differ: {hashes:?}");
            Ok(())
        })
        .await;
        for node in nodes {
            let test_replica = self.test_replica(*node);
            test_replica.check();
            for (key, number) in &self.answered {
                assert_eq!(test_replica.read(key), Some(*number), "{key} on n{node}");
            }
        }
    }
}

impl Drop for TestGroup {
    fn drop(&mut self) {
        self.network.clear();
    }
}
