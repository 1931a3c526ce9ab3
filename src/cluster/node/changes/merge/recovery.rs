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
/// The pause between two searches while a shard on this node is being merged, and after each recovery attempt.
const CHECK_BUSY: Duration = Duration::from_millis(50);
/// The pause between two searches at other times.
const CHECK_IDLE: Duration = Duration::from_millis(200);

impl Merges {
    /// Searches for interrupted merges and resolves them, until `stop`.
    pub async fn run(self, stop: CancellationToken) -> TaskResult {
        let mut recovery = Recovery {
            merges: self,
            sweep: Sweep::default(),
            frozen: BTreeMap::new(),
            running: BTreeSet::new(),
            work: FuturesUnordered::new(),
        };

        loop {
            let any_merging = recovery.search();
            let pause = if any_merging { CHECK_BUSY } else { CHECK_IDLE };

            // All of these are cancel-safe: a dropped one has taken nothing.
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some((shard, outcome)) = recovery.work.next() => recovery.end(shard, outcome),
                () = sleep(pause) => {}
            }
        }
    }

    /// Cancels the merge of a left shard that this node leads, if the merge is still open and has no driver.
    async fn resolve_left(&self, left: &Replica, attempt: MergeAttempt, right: ShardId) -> Result<()> {
        barrier(left.group()).await?;
        match &left.reader().row().merge.role {
            MergeRole::Left(open) if open.attempt == attempt && !self.is_driven(attempt.left) => {
                self.end_merge(left, attempt, right).await.map(drop)
            }
            MergeRole::Left(_) | MergeRole::Right(_) | MergeRole::Idle => Ok(()),
        }
    }

    /// Asks for the result of the merge that has frozen a shard which this node leads. Unfreezes the shard if the
    /// merge was cancelled.
    async fn resolve_right(&self, right: &Replica, attempt: MergeAttempt) -> Result<()> {
        let descriptor = right.reader().descriptor();
        // The left shard is usually on the same nodes, but may have moved or been absorbed since.
        let likely_nodes = descriptor.replicas.iter().map(|replica| replica.node);
        let nodes = likely_nodes.chain((self.nodes)());

        let request = MergeRequest::merge_result(descriptor.id, attempt);
        match self.ask_any(nodes.collect(), request).await? {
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
    /// The shards that have a recovery attempt in `work`.
    running: BTreeSet<ShardId>,
    work: FuturesUnordered<BoxFuture<'static, (ShardId, Result<()>)>>,
}

impl Recovery {
    /// Starts the recovery of interrupted merges. Returns whether any shard on this node takes part in a
    /// merge, even if another node leads it now.
    fn search(&mut self) -> bool {
        let mut any_merging = false;
        let mut led_merging = BTreeSet::new();

        for replica in self.sweep.next(&self.merges.registry) {
            let row = replica.reader().row();
            if row.merge.role == MergeRole::Idle {
                continue;
            }
            any_merging = true;
            self.sweep.keep(&replica);

            let Leadership::Leading { term } = *replica.group().leadership().borrow() else {
                continue;
            };
            let shard = row.descriptor.id;
            led_merging.insert(shard);

            match &row.merge.role {
                MergeRole::Idle => {}
                MergeRole::Left(open) => self.maybe_resolve_left(replica.clone(), open.attempt, open.right),
                MergeRole::Right(frozen) => {
                    let attempt = frozen.attempt;
                    // An earlier leader has frozen the shard, so the driver's message about the end may never
                    // arrive.
                    let is_inherited = frozen.position.term != term;
                    if is_inherited || self.is_frozen_long(shard, attempt) {
                        self.maybe_resolve_right(shard, replica.clone(), attempt);
                    }
                }
            }
        }

        self.frozen.retain(|shard, _| led_merging.contains(shard));
        any_merging
    }

    fn maybe_resolve_left(&mut self, left: Replica, attempt: MergeAttempt, right: ShardId) {
        if self.merges.is_driven(attempt.left) || self.running.contains(&attempt.left) {
            return;
        }

        let merges = self.merges.clone();
        self.start(attempt.left, async move { merges.resolve_left(&left, attempt, right).await });
    }

    /// Whether the shard has been frozen for `ASK_AFTER`, counted from the first call for this attempt.
    fn is_frozen_long(&mut self, shard: ShardId, attempt: MergeAttempt) -> bool {
        let now = Instant::now();
        let (known_attempt, since) = self.frozen.entry(shard).or_insert((attempt, now));
        if *known_attempt != attempt {
            *known_attempt = attempt;
            *since = now;
        }
        since.elapsed() >= ASK_AFTER
    }

    fn maybe_resolve_right(&mut self, shard: ShardId, right: Replica, attempt: MergeAttempt) {
        if self.running.contains(&shard) {
            return;
        }

        debug!(%shard, ?attempt, "asking for the result of the merge that has frozen the shard");
        let merges = self.merges.clone();
        self.start(shard, async move { merges.resolve_right(&right, attempt).await });
    }

    /// The work ends with a pause, because the next search repeats it at once if the merge is still open.
    fn start(&mut self, shard: ShardId, work: impl Future<Output = Result<()>> + Send + 'static) {
        self.running.insert(shard);

        let paused = async move {
            let outcome = work.await;
            sleep(CHECK_BUSY).await;
            (shard, outcome)
        };
        self.work.push(paused.boxed());
    }

    fn end(&mut self, shard: ShardId, outcome: Result<()>) {
        self.running.remove(&shard);
        match outcome {
            Ok(()) => {}
            Err(error @ Error::NotLeader { .. }) => debug!(%shard, %error, "interrupted merge not resolved"),
            Err(error) => warn!(%shard, %error, "interrupted merge not resolved yet"),
        }
    }
}
