//! Tests of opening, creating and destroying replicas, and what other tests of the node need for that.

use std::sync::Mutex;

use futures::FutureExt;

use quorate_api::wire::request::{Route, Service};
use quorate_base::env::clock::Clock;
use quorate_base::env::files::DiskFiles;
use quorate_base::types::log::{LogEntry, Payload};
use quorate_base::types::shard::{Epoch, Replica as Member, Size};
use quorate_base::types::{Key, KeyRange, NodeId, ShardId, Timestamp};
use quorate_storage::engine::memory::MemoryEngine;
use quorate_storage::machine::Membership;
use quorate_storage::shard::Command;
use quorate_storage::shard::command::{Body, Header, Split};

use super::*;

pub(in crate::node) const REPLICA: ReplicaId = ReplicaId(7);
/// The child that [`apply_split`] creates.
pub(in crate::node) const CHILD: ReplicaId = ReplicaId(17);

pub(in crate::node) struct NoNetwork;

impl Channel for NoNetwork {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        unreachable!("{id} was asked")
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        unreachable!("{address} was asked")
    }

    fn learn(&self, _member: quorate_base::types::node::Member) {}
}

pub(in crate::node) fn opener(directory: &std::path::Path, engine: &Arc<dyn Engine>) -> Opener {
    let options = quorate_storage::wal::Options { segment_bytes: 2 * 1024 * 1024, ..Default::default() };
    let (wal, writer) = Wal::open(Arc::new(DiskFiles), directory, options).unwrap();
    writer.spawn(&wal).unwrap();
    let flushed = Arc::clone(engine);
    let (questions, asking) = ReadQuestions::new(Arc::new(NoNetwork));
    tokio::spawn(asking);
    Opener {
        stores: ReplicaStores {
            wal,
            engine: Arc::clone(engine),
            slots: Slots::open(Arc::clone(engine)).unwrap(),
            registry: Arc::default(),
        },
        acknowledged: Arc::default(),
        channel: Arc::new(NoNetwork),
        clock: ClusterClock::new(
            NodeId(1),
            Clock::system(),
            Arc::new(NoNetwork),
            Arc::new(DiskFiles),
            directory,
        ),
        flush: Arc::new(move || {
            flushed.flush().unwrap();
            async {}.boxed()
        }),
        fail: Arc::new(|why| panic!("{why}")),
        local_replicas: Arc::new(raft::NoLocalReplicas),
        snapshot_throttle: Arc::default(),
        apply_threads: Arc::default(),
        disk_reads: Default::default(),
        catch_up_turns: Arc::new(Semaphore::new(1)),
        questions,
        raft: raft::Options::default(),
        consensus: Handle::current(),
    }
}

fn descriptor() -> ShardDescriptor {
    ShardDescriptor {
        id: ShardId(1),
        range: KeyRange { start: Key::from_static(b"m"), end: None },
        epoch: Epoch::default(),
        replicas: Vec::new(),
    }
}

fn on_node_1(id: ReplicaId) -> Member {
    let node = NodeId(1);
    Member { id, node }
}

/// The first shard, with one replica.
pub(in crate::node) fn first_shard() -> ShardDescriptor {
    ShardDescriptor { range: KeyRange::ALL, replicas: vec![on_node_1(REPLICA)], ..descriptor() }
}

pub(in crate::node) fn first_origin() -> Origin {
    let descriptor = first_shard();
    Origin::Shard { members: Membership::of(&descriptor.replicas).encode(), descriptor }
}

/// Creates the first shard and applies a split to it, which writes the child's row. Returns the position of
/// the split.
pub(in crate::node) async fn apply_split(opener: &Opener) -> Position {
    let origin = first_origin();
    opener.stores.wal.create_log(REPLICA, origin.encode()).await.unwrap();
    let ready = opener.open_created(REPLICA, origin).await.unwrap().unwrap();
    let ReplicaMachine::Shard(mut machine) = ready.machine else {
        unreachable!("this replica belongs to a shard")
    };
    let position = Position { term: 1, index: 2 };
    let header =
        Header { timestamp: Timestamp::from_wall(1), epoch: first_shard().epoch, ..Header::default() };
    let body = Body::Split(Split {
        at: Key::from_static(b"m"),
        child: ShardId(2),
        left: Size::default(),
        replicas: vec![on_node_1(CHILD)],
    });
    let payload = Payload::Command(Command { header, body }.encode());
    machine.apply(&[LogEntry { position, payload }]).unwrap();
    assert_eq!(machine.take_created(), [CHILD]);
    position
}

/// Otherwise the replica could vote for another one in the term of its initial position.
#[tokio::test(flavor = "multi_thread")]
async fn an_initial_replica_has_a_vote_in_term_one_unless_the_log_has_another() {
    let directory = tempfile::tempdir().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let opener = opener(directory.path(), &engine);
    apply_split(&opener).await;
    let ready = opener.open_child(CHILD).await.unwrap().unwrap();
    let vote = |term, replica| Vote { term, replica, committed: false };
    assert_eq!(ready.log.state().vote, Some(vote(INITIAL_POSITION.term, CHILD)));
    let later = vote(INITIAL_POSITION.term + 1, ReplicaId(18));
    ready.log.save_vote(later).await.unwrap();
    let ready = opener.open_child(CHILD).await.unwrap().unwrap();
    assert_eq!(ready.log.state().vote, Some(later));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_opens_only_if_its_log_continues_where_the_engine_ends() {
    let directory = tempfile::tempdir().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let opener = opener(directory.path(), &engine);
    let applied = apply_split(&opener).await;
    let log = opener.stores.wal.log(REPLICA).unwrap();
    // As after a crash between the installation of a snapshot and the log compaction.
    let payload = Payload::Blank;
    let position = INITIAL_POSITION;
    let entries = vec![LogEntry { position, payload }];
    let appended = log.append(entries, Box::new(|synced| synced.unwrap()));
    appended.await.unwrap();
    let ready = opener.open_created(REPLICA, first_origin()).await.unwrap().unwrap();
    assert_eq!(ready.log.state().purged, Some(applied));
    // The log is compacted beyond the engine's position.
    let index = applied.index + 1;
    log.purge(Position { index, ..applied }).await.unwrap();
    let opened = opener.open_created(REPLICA, first_origin()).await;
    assert!(matches!(opened, Err(OpenError::EngineLost { .. })));
}

/// A power failure before the flush would restore the row without its log.
#[tokio::test(flavor = "multi_thread")]
async fn a_removal_is_recorded_after_the_engine_is_flushed() {
    let directory = tempfile::tempdir().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let mut opener = opener(directory.path(), &engine);
    opener.create_empty(REPLICA, descriptor()).await.unwrap();
    let flushes = Arc::new(Mutex::new(Vec::new()));
    let (wal, noted) = (opener.stores.wal.clone(), Arc::clone(&flushes));
    opener.flush = Arc::new(move || {
        noted.lock().unwrap().push(wal.is_removed(REPLICA));
        async {}.boxed()
    });
    opener.destroy(GroupId::Shard(ShardId(1)), REPLICA).await.unwrap();
    assert_eq!(*flushes.lock().unwrap(), [false]);
    assert!(opener.stores.wal.is_removed(REPLICA));
}

/// Otherwise this replica's answer would count as the earlier one's.
#[tokio::test(flavor = "multi_thread")]
async fn a_message_for_an_earlier_replica_of_the_group_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let opener = opener(directory.path(), &engine);
    let ready = opener.create_empty(REPLICA, descriptor()).await.unwrap();
    let mut tasks = TaskSet::new();
    opener.start(ready, None, &mut tasks).await.unwrap();
    let receiver = |to| {
        let (group, from) = (GroupId::Shard(ShardId(1)), ReplicaId(8));
        let found = opener.stores.registry.receiver(Route { group, from, to });
        found.map(|group| group.replica())
    };
    assert_eq!(receiver(REPLICA).ok(), Some(REPLICA));
    assert!(matches!(receiver(ReplicaId(6)), Err(Error::NotFound { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_destruction_is_completed_at_the_next_start() {
    let directory = tempfile::tempdir().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let opener = opener(directory.path(), &engine);
    opener.create_empty(REPLICA, descriptor()).await.unwrap();
    opener.finish_destructions().await.unwrap();
    let origin = Origin::Empty { descriptor: descriptor() };
    let open_created = opener.open_created(REPLICA, origin.clone()).await.unwrap();
    assert!(open_created.is_some(), "a live replica is kept");

    // The crash comes before the log records the removal.
    shard::destroy(&engine, &opener.stores.slots, REPLICA).unwrap();
    assert!(!opener.stores.wal.is_removed(REPLICA));
    opener.finish_destructions().await.unwrap();
    assert!(opener.stores.wal.is_removed(REPLICA));
    assert!(shard::destroyed(engine.as_ref()).unwrap().is_empty());
    assert!(opener.open_created(REPLICA, origin).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_replica_has_no_vote_and_opens_again_while_it_has_its_row() {
    let directory = tempfile::tempdir().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let opener = opener(directory.path(), &engine);
    let ready = opener.create_empty(REPLICA, descriptor()).await.unwrap();
    assert_eq!(ready.log.state(), Default::default());
    let known = opener.stores.wal.replicas();
    let origin = Origin::decode(REPLICA, &known[0].description).unwrap();
    assert!(opener.open_created(REPLICA, origin.clone()).await.unwrap().is_some());
    // The row is lost. The manager creates the replica again with the same creation record.
    let mut batch = quorate_storage::engine::Batch::default();
    batch.delete(quorate_base::codec::layout::row(REPLICA));
    engine.write(batch).unwrap();
    assert!(opener.open_created(REPLICA, origin).await.unwrap().is_none());
    opener.create_empty(REPLICA, descriptor()).await.unwrap();
    assert_eq!(opener.stores.wal.replicas().len(), 1);
}

/// Writes the first row of a child of replica 1, as the parent's state machine does.
fn write_child_row(engine: &Arc<dyn Engine>, opener: &Opener) {
    let begins = Applied { position: Some(INITIAL_POSITION), ..Default::default() };
    shard::seed(engine, &opener.stores.slots, REPLICA, Seed::new(descriptor(), begins)).unwrap();
    let engine_key = quorate_base::codec::layout::row(REPLICA);
    let mut row = shard::Row::decode(&engine.get(&engine_key).unwrap().unwrap()).unwrap();
    row.split_origin =
        Some(SplitOrigin { parent: ShardId(9), replica: ReplicaId(1), position: INITIAL_POSITION });
    let mut batch = quorate_storage::engine::Batch::default();
    batch.put(engine_key, row.encode());
    engine.write(batch).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_is_quarantined_exactly_if_its_parent_is() {
    for is_marked in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let opener = opener(directory.path(), &engine);
        if is_marked {
            let parent = Quarantined { replica: ReplicaId(1), shard: ShardId(9) };
            quarantine::mark(engine.as_ref(), parent).unwrap();
        }
        write_child_row(&engine, &opener);
        let child = opener.open_child(REPLICA).await.unwrap().unwrap();
        let ReplicaMachine::Shard(machine) = child.machine else {
            panic!("this replica belongs to a shard");
        };
        assert_eq!(machine.reader().is_quarantined(), is_marked);
        let marks = quarantine::marked(engine.as_ref()).unwrap();
        let has_mark = marks.iter().any(|mark| mark.replica == REPLICA);
        assert_eq!(has_mark, is_marked);
    }
}

#[test]
fn format_one_of_a_creation_record_is_read_and_written() {
    let origin = Origin::Empty { descriptor: descriptor() };
    let old = [1, 3, 1, 1, b'm', 0, 0, 0, 0];
    assert_eq!(*origin.encode(), old);
    let read = Origin::decode(REPLICA, &old).unwrap();
    assert!(matches!(read, Origin::Empty { descriptor: read } if read == descriptor()));
}
