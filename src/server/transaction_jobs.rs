//! The writes to several shards that this node coordinates. `keys/transactions/` runs them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_base::env::sync::Locked;
use quorate_base::types::request::{Answered, Write, WriteAnswer};
use quorate_base::types::transaction::Attempt;
use quorate_base::types::{RequestId, ShardId};
use quorate_cluster::node::replicas::replica::Replica;

use crate::windows::Windows;

/// Full: the write is rejected as Overloaded.
const WRITES_WAITING_MAX: usize = 1_000;

/// The writes that this node coordinates. Clones share them.
#[derive(Clone)]
pub struct Transactions {
    writes: mpsc::Sender<Arc<PendingWrite>>,
    /// The writes that wait or are being coordinated.
    pending: Arc<Mutex<Pending>>,
    running: Arc<Mutex<Running>>,
    pub windows: Windows,
}

#[derive(Default)]
struct Pending {
    writes: BTreeMap<RequestId, Weak<PendingWrite>>,
    /// Ended writes are removed when there are this many entries. So a write's cost does not depend on the number of others.
    sweep_at: usize,
}

/// `None` until the write has a result.
type Answer = Option<Result<(WriteAnswer, Answered)>>;

/// The attempts that may still commit.
#[derive(Default)]
struct Running {
    last_number: u64,
    attempts: BTreeSet<Attempt>,
}

/// A write that waits for its answer.
pub struct PendingWrite {
    pub write: Write,
    /// The end of the first caller's time.
    pub until: Instant,
    /// Takes the answer to all callers.
    pub answer: watch::Sender<Answer>,
}

impl Transactions {
    /// Creates the queue, and the receiver for the task that serves it.
    pub fn new() -> (Transactions, mpsc::Receiver<Arc<PendingWrite>>) {
        let (writes, waiting) = mpsc::channel(WRITES_WAITING_MAX);
        (
            Transactions {
                writes,
                pending: Arc::default(),
                running: Arc::default(),
                windows: Windows::default(),
            },
            waiting,
        )
    }

    /// Writes to several shards, if this node leads the first one. The write continues if the call is dropped, because
    /// its intents must be removed.
    pub async fn write(&self, write: Write, until: Instant) -> Result<(WriteAnswer, Answered)> {
        let request = write.id;
        let mut answered = self.join_or_enqueue(write, until)?;
        let answer = answered.wait_for(Option::is_some).await.ok().and_then(|answer| Option::clone(&answer));
        answer.unwrap_or_else(|| Err(Error::Unknown { request, reason: "the node is stopping".to_owned() }))
    }

    /// A repetition waits for the write that is in progress. Steps of its own would double the work of shards that are slow.
    fn join_or_enqueue(&self, write: Write, until: Instant) -> Result<watch::Receiver<Answer>> {
        let (request, mut pending) = (write.id, self.pending.locked());
        if pending.writes.len() >= pending.sweep_at {
            pending.writes.retain(|_, write| write.strong_count() > 0);
            pending.sweep_at = 2 * pending.writes.len();
        }
        if let Some(same) =
            pending.writes.get(&request).and_then(Weak::upgrade).filter(|it| it.write == write)
        {
            return Ok(same.answer.subscribe());
        }
        let (answer, answered) = watch::channel(None);
        let new = Arc::new(PendingWrite { write, until, answer });
        pending.writes.insert(request, Arc::downgrade(&new));
        self.writes.try_send(new).map_err(|_| overloaded())?;
        Ok(answered)
    }

    /// Begins an attempt in the first shard, in the present term of its leader.
    pub fn begin(&self, shard: ShardId, term: u64) -> RunningAttempt {
        let mut running = self.running.locked();
        running.last_number += 1;
        let attempt = Attempt { shard, term, number: running.last_number };
        running.attempts.insert(attempt);
        RunningAttempt { attempt, transactions: self.clone(), is_known: true }
    }

    /// Whether an attempt may still commit in the shard that this replica leads.
    pub fn may_commit(&self, replica: &Replica, attempt: Attempt) -> bool {
        let is_in_term = replica.group().leading() == Ok(attempt.term);
        let is_here = replica.group().id() == attempt.shard.group();
        is_in_term && is_here && self.is_running(attempt)
    }

    /// Whether a coordinator here works on an attempt, or its result is unknown.
    pub fn is_running(&self, attempt: Attempt) -> bool {
        self.running.locked().attempts.contains(&attempt)
    }

    /// Forgets attempts whose result was never known, after their term has ended.
    pub fn retain(&self, is_in_term: impl Fn(Attempt) -> bool) {
        self.running.locked().attempts.retain(|attempt| is_in_term(*attempt));
    }
}

/// The error for a write that has found no turn. It had no effect.
pub fn overloaded() -> Error {
    Error::Overloaded {
        queue: "writes to several shards".to_owned(),
        retry_after: Duration::from_millis(100),
    }
}

/// An attempt counts as running until this is dropped.
pub struct RunningAttempt {
    pub attempt: Attempt,
    transactions: Transactions,
    is_known: bool,
}

impl RunningAttempt {
    /// The result is not known. So the attempt counts as running until its term ends.
    pub fn keep(mut self) {
        self.is_known = false;
    }
}

impl Drop for RunningAttempt {
    fn drop(&mut self) {
        if self.is_known {
            self.transactions.running.locked().attempts.remove(&self.attempt);
        }
    }
}
