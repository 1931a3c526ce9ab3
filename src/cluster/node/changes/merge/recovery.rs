//! Resolves interrupted merges, at the leaders of both shards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use quorate_api::error::{Error, Result};
use quorate_api::wire::merge::MergeRequest;
use quorate_base::env::tasks::TaskResult;
use quorate_base::types::ShardId;
use quorate_base::types::shard::{MergeAttempt, MergeResult};
use quorate_storage::shard::row::MergeRole;

use crate::node::changes::merge::{Merges, barrier, unfreeze};
use crate::node::replicas::replica::Replica;
use crate::node::replicas::sweep::Sweep;
use crate::raft::Leadership;

/// How long a shard stays frozen before its leader asks for the result of the merge.
const ASK_AFTER: Duration = Duration::from_millis(300);
/// The pause between two searches, with and without a shard that takes part in a merge. The first is also the
/// pause after an attempt.
const CHECK_BUSY: Duration = Duration::from_millis(50);
const CHECK_IDLE: Duration = Duration::from_millis(200);

impl Merges {
    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) -> TaskResult {
        let mut recovery = Recovery {
            merges: self,
            sweep: Sweep::default(),
            frozen: BTreeMap::new(),
            under_way: BTreeSet::new(),
            work: FuturesUnordered::new(),
        };
        loop {
            let pause = match recovery.search() {
                true => CHECK_BUSY,
                false => CHECK_IDLE,
            };
            // All of these are cancel-safe: a dropped one has taken nothing.
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some((shard, outcome)) = recovery.work.next() => recovery.end(shard, outcome),
                () = sleep(pause) => {}
            }
        }
    }

    async fn resolve_left(&self, left: &Replica, attempt: MergeAttempt, right: ShardId) -> Result<()> {
        barrier(left.group()).await?;
        match &left.reader().row().merge.role {
            MergeRole::Left(open) if open.attempt == attempt && !self.is_driven(attempt.left) => {
                self.end_merge(left, attempt, right).await.map(drop)
            }
            MergeRole::Left(_) | MergeRole::Right(_) | MergeRole::Idle => Ok(()),
        }
    }

    /// Asks for the result of the merge that has frozen a shard which this node leads.
    async fn ask_result(&self, right: &Replica, attempt: MergeAttempt) -> Result<()> {
        let descriptor = right.reader().descriptor();
        // The left shard is usually on the same nodes, but may have moved or been absorbed since.
        let likely_nodes = descriptor.replicas.iter().map(|replica| replica.node);
        let nodes = likely_nodes.chain((self.nodes)());
        let ask = MergeRequest::merge_result(descriptor.id, attempt);
        match self.ask_any(nodes.collect(), ask).await? {
            (MergeResult::Cancelled, settled) => unfreeze(right, attempt, settled).await,
            // If the shard was absorbed, its replicas end when the absorbing replicas next to them apply the
            // merge.
            (MergeResult::Absorbed | MergeResult::Open | MergeResult::Unknown, _) => Ok(()),
        }
    }
}

/// Searches for interrupted merges of the shards that this node leads.
struct Recovery {
    merges: Merges,
    sweep: Sweep,
    /// Since when each led shard has been frozen.
    frozen: BTreeMap<ShardId, (MergeAttempt, Instant)>,
    under_way: BTreeSet<ShardId>,
    work: FuturesUnordered<BoxFuture<'static, (ShardId, Result<()>)>>,
}

impl Recovery {
    /// Starts the recovery of interrupted merges. Returns whether any shard on this node takes part in a
    /// merge, even if another node leads it now.
    fn search(&mut self) -> bool {
        let mut takes_part = false;
        let mut found = BTreeSet::new();
        for replica in self.sweep.next(&self.merges.registry) {
            let row = replica.reader().row();
            if row.merge.role == MergeRole::Idle {
                continue;
            }
            takes_part = true;
            self.sweep.keep(&replica);
            let Leadership::Leading { term } = *replica.group().leadership().borrow() else {
                continue;
            };
            let shard = row.descriptor.id;
            found.insert(shard);
            match &row.merge.role {
                MergeRole::Idle => {}
                MergeRole::Left(open) => self.left(replica.clone(), open.attempt, open.right),
                MergeRole::Right(frozen) => {
                    let attempt = frozen.attempt;
                    // An earlier leader has frozen the shard, so the driver's message about the end may never
                    // arrive.
                    let is_inherited = frozen.position.term != term;
                    if is_inherited || self.is_frozen_long(shard, attempt) {
                        self.right(shard, replica.clone(), attempt);
                    }
                }
            }
        }
        self.frozen.retain(|shard, _| found.contains(shard));
        takes_part
    }

    fn left(&mut self, left: Replica, attempt: MergeAttempt, right: ShardId) {
        if self.merges.is_driven(attempt.left) || !self.under_way.insert(attempt.left) {
            return;
        }
        let merges = self.merges.clone();
        self.start(attempt.left, async move { merges.resolve_left(&left, attempt, right).await });
    }

    fn is_frozen_long(&mut self, shard: ShardId, attempt: MergeAttempt) -> bool {
        let now = Instant::now();
        let since = self.frozen.entry(shard).or_insert((attempt, now));
        if since.0 != attempt {
            *since = (attempt, now);
        }
        since.1.elapsed() >= ASK_AFTER
    }

    fn right(&mut self, shard: ShardId, right: Replica, attempt: MergeAttempt) {
        if !self.under_way.insert(shard) {
            return;
        }
        debug!(%shard, ?attempt, "asking for the result of the merge that has frozen the shard");
        let merges = self.merges.clone();
        self.start(shard, async move { merges.ask_result(&right, attempt).await });
    }

    /// The work ends with a pause, because the next search repeats it at once if the merge is still open.
    fn start(&mut self, shard: ShardId, work: impl Future<Output = Result<()>> + Send + 'static) {
        let paused = async move {
            let outcome = work.await;
            sleep(CHECK_BUSY).await;
            (shard, outcome)
        };
        self.work.push(paused.boxed());
    }

    fn end(&mut self, shard: ShardId, outcome: Result<()>) {
        self.under_way.remove(&shard);
        match outcome {
            Ok(()) => {}
            Err(error @ Error::NotLeader { .. }) => debug!(%shard, %error, "interrupted merge not resolved"),
            Err(error) => warn!(%shard, %error, "interrupted merge not resolved yet"),
        }
    }
}
