//! Flushes the engine for checkpoints. A second task, [`work_off`], moves buffered changes to sled or fjall.
//!
//! Applying an entry does not flush the engine: a start replays the log after a crash. So log entries may be
//! removed only after a flush that covers them. A checkpoint reads the applied positions of all replicas,
//! flushes the engine, and then passes each group its position. A component that needs a flush at once, such
//! as the installation of a snapshot, requests one from this task.
//!
//! After a checkpoint, the engine forgets the ended versions that no reader could request before it.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use quorate_base::env::tasks::{TaskResult, background, offload, repeat_at_low_priority};
use quorate_base::telemetry::metrics;
use quorate_storage::engine::{Backlog, Engine, EngineError};
use quorate_storage::machine::{Applied, MachineError};
use quorate_storage::shard::{NeededHistory, Slots};

use crate::node::replicas::registry::Registry;
use crate::raft::{Flush, Group, LogShare};

/// Full: the caller waits.
const FLUSHES_WAITING_MAX: usize = 64;
/// How long a group may take to accept the position of a checkpoint. A group that waits for the next flush to
/// install a snapshot must not delay that flush. It gets the position of the next checkpoint.
const NOTIFY_MAX: Duration = Duration::from_secs(1);
/// Groups that get that position at the same time, so that their waits do not add up.
const NOTIFIED_AT_ONCE: usize = 64;
/// How often an engine that has no work left is asked whether it has some again.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(100);

type FlushWaiter = oneshot::Sender<()>;

/// Requests flushes.
#[derive(Clone)]
pub struct Checkpoints {
    waiters: mpsc::Sender<FlushWaiter>,
    last: watch::Sender<Instant>,
    spare_disk_bytes: watch::Sender<Option<u64>>,
}

impl Checkpoints {
    /// The handle, and the receiver for the task.
    pub fn new() -> (Checkpoints, mpsc::Receiver<FlushWaiter>) {
        let (waiters, waiting) = mpsc::channel(FLUSHES_WAITING_MAX);
        let last = watch::Sender::new(Instant::now());
        (Checkpoints { waiters, last, spare_disk_bytes: watch::Sender::new(None) }, waiting)
    }

    /// Records the free disk space above the reserve. It limits the log that is kept for other replicas.
    pub fn set_spare_disk_bytes(&self, bytes: u64) {
        self.spare_disk_bytes.send_replace(Some(bytes));
    }

    /// Time since the end of the last checkpoint, or since the node's start if there was none.
    pub fn age(&self) -> Duration {
        self.last.borrow().elapsed()
    }

    /// A function that returns when everything applied before the call survives a power failure. It never
    /// returns if the node is stopping or its engine has failed.
    pub fn as_flush(&self) -> Flush {
        let waiters = self.waiters.clone();
        Arc::new(move || {
            let waiters = waiters.clone();
            async move {
                let (waiter, flushed) = oneshot::channel();
                if waiters.send(waiter).await.is_err() || flushed.await.is_err() {
                    futures::future::pending::<()>().await;
                }
            }
            .boxed()
        })
    }
}

/// The task that makes the checkpoints.
pub struct Checkpointer {
    pub engine: Arc<dyn Engine>,
    /// The replicas.
    pub registry: Arc<Registry>,
    /// Their slots in the engine.
    pub slots: Arc<Slots>,
    /// The handle, for the time of the last checkpoint.
    pub checkpoints: Checkpoints,
    /// Time between two checkpoints without a request.
    pub interval: Duration,
    /// The bytes of entries that fit into the node's share of log segments.
    pub segments_bytes: u64,
}

impl Checkpointer {
    /// Runs until `stop`, always completing a checkpoint that has begun, or until the engine fails, which
    /// ends the node.
    pub async fn run(self, mut waiting: mpsc::Receiver<FlushWaiter>, stop: CancellationToken) -> TaskResult {
        let mut waiters = Vec::new();
        loop {
            let asked = timeout(self.interval, waiting.recv_many(&mut waiters, FLUSHES_WAITING_MAX));
            match stop.run_until_cancelled(asked).await {
                None | Some(Ok(0)) => return Ok(()),
                Some(Ok(_) | Err(_)) => self.checkpoint(&mut waiters).await?,
            }
        }
    }

    /// Flushes once, answers the waiting callers, and passes the covered position to every group. Without disk
    /// space, the callers continue to wait and the log is not compacted until a later checkpoint succeeds.
    pub async fn checkpoint(&self, waiters: &mut Vec<FlushWaiter>) -> Result<(), MachineError> {
        let began = Instant::now();
        let needed = self.needed_history().await?;
        let covered = match self.flush().await {
            Err(error @ EngineError::NoSpace) => {
                warn!(%error, "no checkpoint; free disk space on this node");
                return Ok(());
            }
            flushed => flushed?,
        };
        for waiter in waiters.drain(..) {
            // The caller may have given up.
            let _ = waiter.send(());
        }
        metrics::checkpoint_done(began.elapsed());
        self.checkpoints.last.send_replace(Instant::now());
        let logs: Vec<_> = covered.iter().map(|(group, _)| group.log_size()).collect();
        let spare_disk_bytes = *self.checkpoints.spare_disk_bytes.borrow();
        let of_node = LogShare::of_node(&logs, self.segments_bytes, spare_disk_bytes);
        let notify = |(group, applied): (Group, Applied)| async move {
            let share = LogShare { shard_bytes: self.registry.bytes_of(group.id()), ..of_node };
            if timeout(NOTIFY_MAX, group.checkpointed(applied, share)).await.is_err() {
                debug!(group = %group.id(), "group busy; it gets the position of the next checkpoint");
            }
        };
        stream::iter(covered).for_each_concurrent(NOTIFIED_AT_ONCE, notify).await;
        Ok(self.forget_ended(needed).await?)
    }

    /// Flushes and returns the positions that are certainly covered: those applied before the flush began.
    async fn flush(&self) -> Result<Vec<(Group, Applied)>, EngineError> {
        let covered = self.positions().await;
        let engine = Arc::clone(&self.engine);
        let busy = engine.busy();
        offload(move || engine.flush()).await?;
        if !busy.is_zero() {
            sleep(busy).await;
        }
        Ok(covered)
    }

    async fn needed_history(&self) -> Result<NeededHistory, MachineError> {
        let (engine, slots) = (Arc::clone(&self.engine), Arc::clone(&self.slots));
        offload(move || NeededHistory::read(&*engine, &slots)).await
    }

    async fn forget_ended(&self, needed: NeededHistory) -> Result<(), EngineError> {
        let engine = Arc::clone(&self.engine);
        offload(move || {
            engine.forget_ended(needed.forget_up_to, &|span| needed.has_any(span))?;
            engine.forget_unused_slots(&|slot| needed.has_slot(slot), &|span| needed.has_any(span))
        })
        .await
    }

    async fn positions(&self) -> Vec<(Group, Applied)> {
        let groups = self.registry.groups();
        offload(move || {
            let read = |group: Group| {
                let applied = group.machine_applied();
                (group, applied)
            };
            groups.into_iter().map(read).collect()
        })
        .await
    }
}

/// Moves buffered changes to files and on to sled or fjall, in short steps and at a pace that clients do not notice. Runs
/// until `stop`, or until the engine fails, which ends the node.
pub async fn work_off(engine: Arc<dyn Engine>, stop: CancellationToken) -> TaskResult {
    let mut backlog = Backlog::Nothing;
    while !stop.is_cancelled() {
        let working = Arc::clone(&engine);
        backlog = match backlog {
            Backlog::Nothing | Backlog::Some => background(move || working.work_off()).await?,
            Backlog::Much => {
                let stop = stop.clone();
                let step = move || match working.work_off() {
                    Ok(Backlog::Much) if !stop.is_cancelled() => None,
                    other => Some(other),
                };
                repeat_at_low_priority(step).await?
            }
            // Writes will soon need the locks of this work, so it must not wait for a processor.
            Backlog::Urgent => offload(move || working.work_off()).await?,
        };
        if backlog == Backlog::Nothing {
            stop.run_until_cancelled(sleep(BACKLOG_INTERVAL)).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tokio::runtime::Handle;
    use tokio::task::yield_now;

    use super::*;
    use crate::node::replicas::opener::tests::{REPLICA, first_origin, first_shard, opener};
    use crate::node::replicas::replica::Replica;
    use crate::node::replicas::writes::Turn;
    use quorate_base::env::clock::Clock;
    use quorate_base::env::tasks::TaskSet;
    use quorate_base::types::request::{Mutation, Write, WriteKind};
    use quorate_base::types::{Key, RequestId};
    use quorate_storage::engine::{Batch, MemoryEngine, Pair};

    type Work = Box<dyn FnOnce() + Send>;

    /// An engine that runs a function after a flush and before the flush returns.
    #[derive(Default)]
    struct EngineWithHook {
        engine: MemoryEngine,
        then: Mutex<Option<Work>>,
    }

    impl Engine for EngineWithHook {
        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
            self.engine.get(key)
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
            self.engine.flush()?;
            let then = self.then.lock().unwrap().take();
            then.into_iter().for_each(|work| work());
            Ok(())
        }
    }

    /// Writes as soon as the replica is the leader.
    async fn write(replica: &Replica) {
        let id = RequestId::new(Clock::system().wall_ms(), [1; 10]);
        let operations = vec![Mutation::Delete { key: Key::from_static(b"k") }];
        let kind = WriteKind::Keys { conditions: Vec::new(), operations };
        let write = Write { id, kind };
        while replica.write(&write, None, Turn::InOrder).await.is_err() {
            yield_now().await;
        }
    }

    /// The log is compacted up to the covered position, so that position must not include unflushed entries.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_checkpoint_does_not_cover_entries_applied_during_its_flush() {
        let directory = tempfile::tempdir().unwrap();
        let engaged = Arc::new(EngineWithHook::default());
        let engine: Arc<dyn Engine> = Arc::clone(&engaged) as _;
        let opener = opener(directory.path(), &engine);
        let origin = first_origin();
        opener.stores.wal.create_log(REPLICA, origin.encode()).await.unwrap();
        let ready = opener.open_created(REPLICA, origin).await.unwrap().unwrap();
        let mut tasks = TaskSet::new();
        opener.start(ready, None, &mut tasks).await.unwrap();
        let replica = opener.stores.registry.shard(first_shard().id).unwrap();
        let written = timeout(Duration::from_secs(10), write(&replica));
        written.await.unwrap();
        let before = replica.group().machine_applied();
        let (writing, here) = (replica.clone(), Handle::current());
        let work: Work = Box::new(move || here.block_on(write(&writing)));
        *engaged.then.lock().unwrap() = Some(work);
        let checkpointer = Checkpointer {
            engine,
            registry: Arc::clone(&opener.stores.registry),
            slots: Arc::clone(&opener.stores.slots),
            checkpoints: Checkpoints::new().0,
            interval: Duration::from_secs(3_600),
            segments_bytes: u64::MAX,
        };
        let covered = checkpointer.flush().await.unwrap();
        let covered: Vec<Applied> = covered.into_iter().map(|(_, applied)| applied).collect();
        assert!(replica.group().machine_applied().position > before.position);
        assert_eq!(covered, [before]);
    }
}
