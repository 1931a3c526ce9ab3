//! Tests that the requests of a replica wait for a slow disk at the same time, and not one after the other.

use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until, timeout};

use quorate_api::error::Error;
use quorate_api::wire::request::{BatchGet, Get};
use quorate_base::env::clock::Clock;
use quorate_base::env::disk_reads::READS_MAX;
use quorate_base::env::files::DiskFiles;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::{TaskSet, offload, spawn};
use quorate_base::types::request::{Mutation, ReadKind, Write, WriteKind};
use quorate_base::types::{Key, RequestId, Value};
use quorate_storage::engine::buffer::Options;
use quorate_storage::engine::{Batch, BufferedEngine, Engine, EngineError, MemoryEngine, Pair};

use crate::node::replicas::opener::tests::{REPLICA, first_origin, first_shard, opener};
use crate::node::replicas::replica::Replica;
use crate::node::replicas::writes::Turn;

/// Only a failing test waits so long.
const HANG: Duration = Duration::from_secs(20);

/// An engine whose reads of keys with the word "cold" end only after the test has released them.
#[derive(Default)]
struct SlowDisk {
    engine: MemoryEngine,
    reads: Mutex<Reads>,
    changed: Condvar,
}

#[derive(Default)]
struct Reads {
    waiting: usize,
    are_released: bool,
}

impl SlowDisk {
    /// The number of waiting reads, as soon as there are this many.
    async fn waiting(self: &Arc<Self>, count: usize) -> usize {
        let disk = Arc::clone(self);
        offload(move || {
            let waited = disk.changed.wait_timeout_while(disk.reads.locked(), HANG, |it| it.waiting < count);
            waited.unwrap().0.waiting
        })
        .await
    }

    /// Returns the number of reads that have waited.
    fn release(&self) -> usize {
        let mut reads = self.reads.locked();
        reads.are_released = true;
        self.changed.notify_all();
        reads.waiting
    }
}

impl Engine for SlowDisk {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        if key.windows(4).any(|part| part == b"cold") {
            let mut reads = self.reads.locked();
            reads.waiting += 1;
            self.changed.notify_all();
            let (mut reads, _) = self.changed.wait_timeout_while(reads, HANG, |it| !it.are_released).unwrap();
            // After a timeout, the test should fail at once.
            reads.are_released = true;
            reads.waiting -= 1;
        }
        self.engine.get(key)
    }

    fn slow_read_time(&self) -> Option<Duration> {
        Some(Duration::from_millis(1))
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        self.engine.scan(start, end, reverse)
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.engine.write(batch)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.engine.flush()
    }
}

/// A leader that has the key "written" in its buffer, and has just looked for the key "read".
async fn leader(directory: &Path, disk: &Arc<SlowDisk>, tasks: &mut TaskSet) -> Replica {
    let (below, buffer) = (Arc::clone(disk), directory.join("buffer"));
    let engine = BufferedEngine::open(below, Arc::new(DiskFiles), &buffer, &Options::default());
    let engine: Arc<dyn Engine> = Arc::new(engine.unwrap());
    let opener = opener(&directory.join("log"), &engine);
    opener.stores.wal.create_log(REPLICA, first_origin().encode()).await.unwrap();
    let ready = opener.open_created(REPLICA, first_origin()).await.unwrap().unwrap();
    opener.start(ready, None, tasks).await.unwrap();
    let replica = opener.stores.registry.shard(first_shard().id).unwrap();
    while !put(replica.clone(), vec![Key::from("written")]).await {
        yield_now().await;
    }
    assert_eq!(get(replica.clone(), Key::from("read")).await, None);
    replica
}

fn cold_keys() -> Vec<Key> {
    (0..2 * READS_MAX).map(|number| Key::from(format!("cold/{number}"))).collect()
}

fn write_of(keys: Vec<Key>, value: &Value) -> Write {
    let operations = keys.into_iter().map(|key| Mutation::put(key, value.clone(), None)).collect();
    let id = RequestId::new(Clock::system().wall_ms(), [1; 10]);
    Write { id, kind: WriteKind::Keys { conditions: Vec::new(), operations } }
}

async fn put(replica: Replica, keys: Vec<Key>) -> bool {
    replica.write(&write_of(keys, &Value::from("value")), None, Turn::InOrder).await.is_ok()
}

async fn get(replica: Replica, key: Key) -> Option<Value> {
    let (found, _) = replica.get(Get { key, read: ReadKind::Follower }).await.unwrap();
    found.map(|found| found.value)
}

/// Waits until the reads of a request take all permits. Gets of hot keys must then be answered.
async fn check_reads_at_once(replica: &Replica, disk: &Arc<SlowDisk>) {
    assert_eq!(disk.waiting(READS_MAX).await, READS_MAX);
    let hot = ["written", "read"].map(|key| get(replica.clone(), Key::from(key)));
    let found = timeout(HANG / 2, join_all(hot)).await;
    assert_eq!(found.expect("hot keys do not wait"), [Some(Value::from("value")), None]);
    assert_eq!(disk.release(), READS_MAX);
}

#[tokio::test(flavor = "multi_thread")]
async fn gets_of_one_task_wait_for_the_disk_together() {
    let (directory, disk, mut tasks) = (tempfile::tempdir().unwrap(), Arc::default(), TaskSet::new());
    let replica = leader(directory.path(), &disk, &mut tasks).await;
    let gets = spawn(join_all(cold_keys().into_iter().map(|key| get(replica.clone(), key))));
    check_reads_at_once(&replica, &disk).await;
    assert_eq!(gets.await.unwrap(), vec![None; 2 * READS_MAX]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_a_batch_read_wait_for_the_disk_together() {
    let (directory, disk, mut tasks) = (tempfile::tempdir().unwrap(), Arc::default(), TaskSet::new());
    let replica = leader(directory.path(), &disk, &mut tasks).await;
    let (reading, batch) = (replica.clone(), BatchGet::new(cold_keys(), ReadKind::Follower));
    let read = spawn(async move { reading.batch_get(batch).await });
    check_reads_at_once(&replica, &disk).await;
    assert_eq!(read.await.unwrap().unwrap().0, vec![None; 2 * READS_MAX]);
}

#[tokio::test(flavor = "multi_thread")]
async fn puts_wait_for_the_disk_together() {
    let (directory, disk, mut tasks) = (tempfile::tempdir().unwrap(), Arc::default(), TaskSet::new());
    let replica = leader(directory.path(), &disk, &mut tasks).await;
    let written = spawn(put(replica.clone(), cold_keys()));
    check_reads_at_once(&replica, &disk).await;
    assert!(written.await.unwrap());
    assert_eq!(get(replica, Key::from("cold/7")).await, Some(Value::from("value")));
}

#[tokio::test(flavor = "multi_thread")]
async fn large_writes_that_have_waited_for_most_of_their_time_are_refused() {
    let (directory, disk, mut tasks) = (tempfile::tempdir().unwrap(), Arc::default(), TaskSet::new());
    let replica = leader(directory.path(), &disk, &mut tasks).await;
    let (value, until) = (Value::from(vec![0; 1_000_000]), Instant::now() + Duration::from_secs(5));
    let write = |number| write_of(vec![Key::from(format!("cold/{number}"))], &value);
    let mut writes: Vec<Write> = (0..16).map(write).collect();
    writes.push(write_of(vec![Key::from("small")], &Value::from("value")));
    let answers = join_all(writes.iter().map(|write| replica.write(write, None, Turn::Until(until))));
    let (answers, _) = tokio::join!(answers, async {
        sleep_until(until).await;
        disk.release()
    });
    assert!(matches!(answers[15], Err(Error::Overloaded { .. })), "{:?}", answers[15]);
    for (write, answer) in writes.iter().zip(&answers) {
        assert_eq!(get(replica.clone(), write.first_key().clone()).await.is_some(), answer.is_ok());
    }
    assert!(answers[16].is_ok(), "{:?}", answers[16]);
}
