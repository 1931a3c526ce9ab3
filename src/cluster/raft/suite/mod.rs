//! openraft's conformance tests, run against this crate's log and state machine, in memory and on files. Then
//! tests of cases that the suite does not cover, such as a panic in openraft's core.

mod faulty_voters;

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, StorageError};
use tempfile::TempDir;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{AppendRequest, BecomeLeader, Channel, Service};
use quorate_base::env::files::DiskFiles;
use quorate_base::types::log::{LogEntry, Payload, RaftRole, Vote};
use quorate_base::types::request::{Mutation, Write, WriteKind};
use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
use quorate_base::types::{
    GroupId, Key, KeyRange, NodeId, Position, ReplicaId, RequestId, ShardId, Timestamp, Value,
};
use quorate_storage::engine::memory::MemoryEngine;
use quorate_storage::engine::sled::SledEngine;
use quorate_storage::engine::{Engine, disk};
use quorate_storage::machine::{Applied, Membership};
use quorate_storage::mvcc::Seen;
use quorate_storage::shard;
use quorate_storage::shard::command::{Body, Header};
use quorate_storage::shard::{Seed, ShardMachine, ShardReader, Slots};
use quorate_storage::wal;
use quorate_storage::wal::{ReplicaLog, Wal};

use crate::raft::config::{LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::raft::log_store::LogStore;
use crate::raft::state_machine::{Applier, CheckpointBuilder, HostedMachine, SnapshotData};
use crate::raft::{Group, Leadership, NoLocalReplicas, Opening, Options, convert};

const REPLICA: ReplicaId = ReplicaId(1);
const OTHER: ReplicaId = ReplicaId(2);

/// Where a store keeps its data.
enum Storage {
    Memory,
    Files,
}

/// Creates empty stores.
struct Builder(Storage);

/// Must live as long as the store: the log's thread ends when the last `Wal` is dropped.
type KeptAlive = (TempDir, Wal);

impl StoreBuilder<TypeConfig, LogStore, LoggedApplier, KeptAlive> for Builder {
    async fn build(&self) -> Result<(KeptAlive, LogStore, LoggedApplier), StorageError<TypeConfig>> {
        let directory = self.0.directory();
        let engine = self.0.engine(directory.path());
        let wal = open_wal(directory.path());
        let log = wal.create_log(REPLICA, Default::default()).await.unwrap();
        let applied_log = wal.create_log(OTHER, Default::default()).await.unwrap();
        let hosted = HostedMachine::new(
            Box::new(machine(&engine, Applied::default())),
            flush(&engine),
            fail(),
            Arc::new(NoLocalReplicas),
            Arc::default(),
            &Options::default(),
        );
        let backlog = Arc::clone(&hosted.backlog);
        let applier = hosted.applier(applied_log.clone()).await;
        Ok(((directory, wal), LogStore::new(log, None, backlog), LoggedApplier { applier, applied_log }))
    }
}

impl Storage {
    fn directory(&self) -> TempDir {
        match self {
            Storage::Memory => TempDir::new_in("/dev/shm").unwrap(),
            Storage::Files => TempDir::new().unwrap(),
        }
    }

    fn engine(&self, directory: &Path) -> Arc<dyn Engine> {
        match self {
            Storage::Memory => Arc::new(MemoryEngine::default()),
            Storage::Files => {
                let options = disk::Options { cache_bytes: 8 << 20 };
                Arc::new(SledEngine::open(&directory.join("engine"), &options).unwrap())
            }
        }
    }
}

fn open_wal(directory: &Path) -> Wal {
    let options = wal::Options { segment_bytes: wal::SEGMENT_BYTES_MIN, ..Default::default() };
    let (wal, writer) = Wal::open(Arc::new(DiskFiles), &directory.join("wal"), options).unwrap();
    writer.spawn(&wal).unwrap();
    wal
}

fn machine(engine: &Arc<dyn Engine>, applied: Applied) -> ShardMachine {
    let slots = Slots::open(Arc::clone(engine)).unwrap();
    let replicas = vec![Replica { id: REPLICA, node: NodeId(1) }];
    let descriptor =
        ShardDescriptor { id: ShardId(1), range: KeyRange::ALL, epoch: Epoch::default(), replicas };
    shard::seed(engine, &slots, REPLICA, Seed::new(descriptor, applied)).unwrap();
    ShardMachine::open(Arc::clone(engine), slots, REPLICA, Arc::new(|_| false)).unwrap().unwrap()
}

fn flush(engine: &Arc<dyn Engine>) -> crate::raft::Flush {
    let engine = Arc::clone(engine);
    Arc::new(move || {
        engine.flush().unwrap();
        async {}.boxed()
    })
}

fn fail() -> crate::raft::Fail {
    Arc::new(|why| panic!("the machine failed: {why}"))
}

/// openraft's suite applies entries without writing them to the log and leaves gaps between indexes. Neither
/// happens in a group, and both are rejected here. So this wrapper fills gaps with blank entries and first
/// writes all entries to a separate log.
struct LoggedApplier {
    applier: Applier,
    applied_log: ReplicaLog,
}

impl LoggedApplier {
    async fn log(&self, entries: &[EntryResponder<TypeConfig>]) -> io::Result<()> {
        for (entry, _) in entries {
            let entry = convert::to_log_entry(entry.clone());
            let Position { term, index } = entry.position;
            let last = self.applied_log.state().last.map(|last| last.index);
            if index > 0 && last != Some(index - 1) {
                self.applied_log.purge(Position { term, index: index - 1 }).await?;
            }
            self.applied_log.append(vec![entry], Box::new(|synced| synced.unwrap())).await?;
        }
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for LoggedApplier {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = CheckpointBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        self.applier.applied_state().await
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let given: Vec<_> = entries.map(Result::unwrap).collect().await;
        let applied = self.applier.applied_state().await?.0;
        let first = given.first().map_or(0, |(entry, _)| entry.log_id.index());
        let mut next = applied.map_or(first, |applied| applied.index() + 1);
        let mut entries = Vec::new();
        for (entry, responder) in given {
            let term = **entry.log_id.committed_leader_id();
            for index in next..entry.log_id.index() {
                let payload = Payload::Blank;
                let blank = LogEntry { position: Position { term, index }, payload };
                entries.push((convert::to_entry(blank).unwrap(), None));
            }
            next = entry.log_id.index() + 1;
            entries.push((entry, responder));
        }
        self.log(&entries).await?;
        self.applier.apply(stream::iter(entries.into_iter().map(Ok))).await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<CheckpointBuilder> {
        self.applier.try_create_snapshot_builder(force).await
    }

    async fn get_snapshot_builder(&mut self) -> CheckpointBuilder {
        self.applier.get_snapshot_builder().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        self.applier.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        self.applier.get_current_snapshot().await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_conformance_suite_passes_in_memory() {
    Suite::test_all(Builder(Storage::Memory)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_conformance_suite_passes_on_files() {
    Suite::test_all(Builder(Storage::Files)).await.unwrap();
}

/// The error ends openraft's core, and the group is reopened. An error of the state machine would end the
/// process.
#[tokio::test]
async fn an_older_snapshot_is_rejected_without_ending_the_process() {
    let (_kept, _, mut logged) = Builder(Storage::Memory).build().await.unwrap();
    let blank = |index| {
        let position = Position { term: 1, index };
        let payload = Payload::Blank;
        let entry = convert::to_entry(LogEntry { position, payload });
        stream::iter([Ok((entry.unwrap(), None))])
    };
    logged.apply(blank(0)).await.unwrap();
    let old = logged.get_current_snapshot().await.unwrap().unwrap();
    logged.apply(blank(1)).await.unwrap();
    let refused = logged.install_snapshot(&old.meta, old.snapshot).await;
    refused.unwrap_err();
    let applied = logged.applied_state().await.unwrap().0;
    assert_eq!(applied.map(|applied| applied.index()), Some(1));
    logged.apply(blank(2)).await.unwrap();
}

/// For groups with a single replica, which send nothing.
struct NoNetwork;

impl Channel for NoNetwork {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        unreachable!("unexpected connection to {id}")
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        unreachable!("unexpected connection to {address}")
    }

    fn learn(&self, _member: quorate_base::types::node::Member) {}
}

/// An engine and a log with one new replica, in a temporary directory.
async fn new_storage() -> (Arc<dyn Engine>, Wal, TempDir) {
    let directory = Storage::Memory.directory();
    let engine = Storage::Memory.engine(directory.path());
    let wal = open_wal(directory.path());
    wal.create_log(REPLICA, Default::default()).await.unwrap();
    (engine, wal, directory)
}

async fn single_replica_group(engine: &Arc<dyn Engine>, wal: &Wal) -> (Group, ShardReader) {
    group_with(engine, wal, single_replica_membership(), Arc::new(NoNetwork)).await
}

fn single_replica_membership() -> Membership {
    Membership::of(&[Replica { id: REPLICA, node: NodeId(1) }])
}

async fn group_with(
    engine: &Arc<dyn Engine>,
    wal: &Wal,
    membership: Membership,
    channel: Arc<dyn Channel>,
) -> (Group, ShardReader) {
    group_with_leadership(false, engine, wal, membership, channel).await
}

async fn group_with_leadership(
    refuses_leadership: bool,
    engine: &Arc<dyn Engine>,
    wal: &Wal,
    membership: Membership,
    channel: Arc<dyn Channel>,
) -> (Group, ShardReader) {
    let seed = Some(Position { term: 1, index: 1 });
    let applied = Applied { position: seed, membership_position: seed, membership: membership.encode() };
    group_from(applied, refuses_leadership, engine, wal, channel).await
}

async fn group_from(
    applied: Applied,
    refuses_leadership: bool,
    engine: &Arc<dyn Engine>,
    wal: &Wal,
    channel: Arc<dyn Channel>,
) -> (Group, ShardReader) {
    let machine = machine(engine, applied);
    let reader = machine.reader();
    let (questions, asking) = crate::raft::ReadQuestions::new(Arc::clone(&channel));
    tokio::spawn(asking);
    let opening = Opening {
        group: GroupId::Shard(ShardId(1)),
        replica: REPLICA,
        log: wal.log(REPLICA).unwrap(),
        machine: Box::new(machine),
        committed: None,
        channel,
        flush: flush(engine),
        fail: fail(),
        local_replicas: Arc::new(NoLocalReplicas),
        descriptor_source: Arc::new(|| None),
        refuses_leadership,
        snapshot_throttle: Arc::default(),
        apply_threads: Arc::default(),
        questions,
        options: Options::default(),
    };
    (Group::open(opening).await.unwrap(), reader)
}

async fn leading(group: &Group) -> u64 {
    let mut leadership = group.leadership();
    let leads = leadership.wait_for(|now| matches!(now, Leadership::Leading { .. }));
    let leads = tokio::time::timeout(Duration::from_secs(10), leads).await.unwrap().unwrap();
    match *leads {
        Leadership::Leading { term } => term,
        other => unreachable!("{other:?}"),
    }
}

fn put(round: u64) -> shard::Command {
    let key = Key::copy_from_slice(&[round as u8]);
    let operations = vec![Mutation::Put { key, value: Value::from_static(b"value") }];
    let kind = WriteKind::Keys { conditions: Vec::new(), operations };
    let header = Header { timestamp: Timestamp::from_wall(round + 1), ..Default::default() };
    shard::Command { header, body: Body::Writes(vec![Write { id: RequestId::new(round, [0; 10]), kind }]) }
}

/// When a core panics, the group must reopen on the same store in a later
/// term, with all acknowledged writes.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_reopened_without_data_loss_after_a_core_panic() {
    let (engine, wal, _directory) = new_storage().await;
    let (group, reader) = single_replica_group(&engine, &wal).await;
    for round in 1..=3 {
        let term = leading(&group).await;
        group.propose(term, put(round).encode()).await.unwrap().await.unwrap();
        let before = group.read_position().await.unwrap();
        let leadership = Mutex::new(group.leadership());
        group.panic_core().await;
        let mut changes = leadership.into_inner().unwrap();
        changes
            .wait_for(|now| !matches!(now, Leadership::Leading { term: now } if *now == term))
            .await
            .unwrap();
        assert!(leading(&group).await > term);
        let position = group.read_position().await.unwrap();
        assert!(position > before);
        group.wait_applied(position).await.unwrap();
        for written in 1..=round {
            let key = [written as u8];
            assert!(matches!(reader.get(&key, None).unwrap().value, Seen::Present(_)), "{written}");
        }
    }
    group.panic_core().await;
    let mut leadership = group.leadership();
    let failed = leadership.wait_for(|now| *now == Leadership::Failed);
    tokio::time::timeout(Duration::from_secs(10), failed).await.unwrap().unwrap();
    assert_eq!(group.view().role, RaftRole::Failed);
}

/// The state after a leader has failed between the two entries of a membership change.
#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_finishes_a_joint_membership_change() {
    let (engine, wal, _directory) = new_storage().await;
    let mut joint = single_replica_membership();
    joint.voters.push(joint.voters[0].clone());
    let (group, reader) = group_with(&engine, &wal, joint, Arc::new(NoNetwork)).await;
    leading(&group).await;
    assert!(group.is_joint());
    let before = reader.descriptor().epoch.conf;
    group.finish_change().await.unwrap();
    assert!(!group.is_joint() && group.membership() == single_replica_membership());
    assert!(reader.descriptor().epoch.conf > before);
}

/// A group with one replica elects itself at its first timer tick and again each time it is reopened.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_refuses_leadership_never_leads() {
    let (engine, wal, _directory) = new_storage().await;
    let (group, _) =
        group_with_leadership(true, &engine, &wal, single_replica_membership(), Arc::new(NoNetwork)).await;
    let ticks = 4 * Options::default().election_timeout_max;
    let never_leads = async |group: &Group| {
        let mut leadership = group.leadership();
        let leads = leadership.wait_for(|now| matches!(now, Leadership::Leading { .. }));
        let leads = tokio::time::timeout(ticks, leads).await;
        assert!(leads.is_err(), "it leads");
    };
    let log = wal.log(REPLICA).unwrap();
    let vote = log.state().vote;
    group.elect().await.unwrap();
    never_leads(&group).await;
    assert_eq!(log.state().vote, vote, "it has voted for itself");
    // The replica follows another leader, which then asks it to lead.
    let vote = Vote { term: 5, replica: OTHER, committed: true };
    let heartbeat = AppendRequest {
        vote,
        previous: Some(Position { term: 1, index: 1 }),
        entries: Vec::new(),
        committed: None,
        purged_index: 0,
    };
    group.append(heartbeat).await.unwrap();
    let offer = BecomeLeader { vote, to: REPLICA, last: None, dry_run: false };
    assert!(!group.become_leader(offer).await.unwrap());
    let question = BecomeLeader { dry_run: true, ..offer };
    assert!(!group.become_leader(question).await.unwrap());
    never_leads(&group).await;
    assert_eq!(log.state().vote, Some(vote), "it has voted for itself");
    group.end().await;

    // A replica that already leads when it starts refusing, and is then reopened.
    let (group, _) = single_replica_group(&engine, &wal).await;
    let term = leading(&group).await;
    group.refuse_leadership();
    let mut leadership = group.leadership();
    group.panic_core().await;
    let led = Leadership::Leading { term };
    leadership.wait_for(|now| *now != led).await.unwrap();
    never_leads(&group).await;
}

/// The second change is based on the membership before the first one.
#[tokio::test(flavor = "multi_thread")]
async fn a_change_based_on_an_older_membership_is_rejected() {
    let (engine, wal, _directory) = new_storage().await;
    let (group, _) = single_replica_group(&engine, &wal).await;
    leading(&group).await;
    // Both changes name the same voters: the second is rejected for its old base, not for its content.
    let voters = std::collections::BTreeSet::from([REPLICA]);
    let seen = group.observed_membership().unwrap();
    group.set_voters(&seen, voters.clone()).await.unwrap();
    group.set_voters(&seen, voters.clone()).await.unwrap_err();
    let seen = group.observed_membership().unwrap();
    group.set_voters(&seen, voters).await.unwrap();
    assert_eq!(group.membership(), single_replica_membership());
}

/// A node stays ready while it receives a new replica, but not when a replica has lost its leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_is_recognized_and_a_replica_without_leader_is_not_served() {
    let (engine, wal, _directory) = new_storage().await;
    let no_network: Arc<dyn Channel> = Arc::new(NoNetwork);
    let (new, _) = group_from(Applied::default(), false, &engine, &wal, no_network.clone()).await;
    assert!(new.view().leader.is_none() && new.is_new());
    new.end().await;

    let (engine, wal, _directory) = new_storage().await;
    let other = Replica { id: OTHER, node: NodeId(2) };
    let own = Replica { id: REPLICA, node: NodeId(1) };
    let both = Membership::of(&[own, other]);
    let (half, _) = group_with(&engine, &wal, both, no_network).await;
    assert!(!half.is_new() && !half.is_served(Duration::from_secs(60)));
    half.end().await;
}

/// A partitioned leader may have reported an entry that was truncated later.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_for_a_truncated_entry_ends_with_the_next_term() {
    let (engine, wal, _directory) = new_storage().await;
    let (group, _) = single_replica_group(&engine, &wal).await;
    let term = leading(&group).await;
    let gone = Position { term: term - 1, index: u64::MAX };
    group.wait_applied(gone).await.unwrap();
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_for_an_entry_fails_when_the_replica_ends() {
    let (engine, wal, _directory) = new_storage().await;
    let (group, _) = single_replica_group(&engine, &wal).await;
    leading(&group).await;
    let never = Position { term: 99, index: u64::MAX };
    let (waiter, ender) = (group.clone(), group.clone());
    let (waited, ()) = tokio::join!(waiter.wait_applied(never), ender.end());
    assert!(matches!(waited, Err(Error::NotFound { .. })));
}
