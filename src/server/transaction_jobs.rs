//! The writes to several shards that this node coordinates. `keys/transactions/` runs them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::mpsc;
use tokio::time::Instant;

use quorate_base::env::sync::Locked;
use quorate_base::types::request::Write;
use quorate_base::types::transaction::Attempt;
use quorate_base::types::{RequestId, ShardId};
use quorate_cluster::node::replicas::replica::Replica;

use crate::entrance::Entrance;
use crate::pending_write::{Caller, PendingWrite, WriteResult, stopping};

/// Writes whose task has not been started yet. Full: a further one waits.
const UNSTARTED_MAX: usize = 1_024;

/// The writes that this node coordinates. Clones share them.
#[derive(Clone)]
pub struct Transactions {
    writes: mpsc::Sender<Arc<PendingWrite>>,
    /// The writes that wait or are being coordinated.
    pending: Arc<Mutex<Pending>>,
    running: Arc<Mutex<Running>>,
    pub entrance: Entrance,
}

#[derive(Default)]
struct Pending {
    writes: BTreeMap<RequestId, Weak<PendingWrite>>,
    /// Ended writes are removed when there are this many entries. So a write's cost does not depend on the number of others.
    sweep_at: usize,
}

/// The attempts that may still commit.
#[derive(Default)]
struct Running {
    last_number: u64,
    attempts: BTreeSet<Attempt>,
}

impl Transactions {
    /// Creates them, and the receiver for the task that starts each write.
    pub fn new(entrance: Entrance) -> (Transactions, mpsc::Receiver<Arc<PendingWrite>>) {
        let (writes, unstarted) = mpsc::channel(UNSTARTED_MAX);
        (Transactions { writes, pending: Arc::default(), running: Arc::default(), entrance }, unstarted)
    }

    /// Writes to several shards, if this node leads the first one. The write continues if the call is dropped, because
    /// its intents must be removed.
    pub async fn write(&self, write: Write, until: Instant) -> WriteResult {
        let start = self.writes.reserve().await.map_err(|_| stopping(write.id))?;
        self.join_or_start(write, until, start).wait().await
    }

    /// A repetition waits for the write that is in progress. Steps of its own would double the work of shards that are slow.
    fn join_or_start(&self, write: Write, until: Instant, start: mpsc::Permit<Arc<PendingWrite>>) -> Caller {
        let mut pending = self.pending.locked();
        if pending.writes.len() >= pending.sweep_at {
            pending.writes.retain(|_, write| write.strong_count() > 0);
            pending.sweep_at = 2 * pending.writes.len();
        }

        let running = pending.writes.get(&write.id).and_then(Weak::upgrade);
        if let Some(same) = running.filter(|running| running.write == write) {
            return same.add_caller(until);
        }

        let new = Arc::new(PendingWrite::new(write, until));
        pending.writes.insert(new.write.id, Arc::downgrade(&new));
        let caller = new.add_caller(until);
        start.send(new);
        caller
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
