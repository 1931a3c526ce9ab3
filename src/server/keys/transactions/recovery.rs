//! Finishes writes that have lost their coordinator.
//!
//! Each leader looks for commit records that no coordinator here works on, and for intents that have existed for a while.
//! It asks the leader of the first shard what has become of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use quorate_api::error::Result;
use quorate_api::wire::request::{AttemptQuestion, KeyRequest, RaiseTimestamp};
use quorate_base::env::rng::Randomness;
use quorate_base::env::tasks::TaskResult;
use quorate_base::hlc::OBSERVE_AHEAD_MS_MAX;
use quorate_base::types::Timestamp;
use quorate_base::types::transaction::{Attempt, AttemptState, Finish, Step};
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::node::replicas::sweep::Sweep;

use crate::host::Host;
use crate::host_cell::HostCell;
use crate::keys::transactions::calls::attempt_state;
use crate::keys::transactions::coordinator::finish;
use crate::request::context::Context;

/// Time between two searches while there are undecided writes. An intent is asked about when two searches have met it.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
/// The same when there are none.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// How long one search works on what it has found. The next one continues.
const WORK_MAX: Duration = Duration::from_millis(500);
/// Writes that one search works on.
const WRITES_MAX: usize = 256;

/// Searches until the node stops.
pub(crate) async fn recover(node: HostCell, stop: CancellationToken) -> TaskResult {
    let (mut met, mut sweep) = (BTreeSet::new(), Sweep::default());
    loop {
        let interval = if met.is_empty() { IDLE_INTERVAL } else { BUSY_INTERVAL };
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            () = sleep(interval) => {}
        }
        if let Ok(host) = node.get() {
            met = search(host, &met, &mut sweep).await;
        }
    }
}

/// Works on the writes that `met` contains, and returns all that are undecided in shards led here.
async fn search(host: &Host, met: &BTreeSet<Attempt>, sweep: &mut Sweep) -> BTreeSet<Attempt> {
    let until = Instant::now() + WORK_MAX;
    let (mut now, mut work) = (BTreeSet::new(), Vec::new());
    for replica in sweep.next(&host.replicas.registry) {
        let row = replica.reader().row();
        if row.undecided.is_empty() || !replica.leads() {
            continue;
        }
        sweep.keep(&replica);
        for ((first_key, attempt), record) in row.undecided.commits() {
            now.insert(*attempt);
            if met.contains(attempt) && !host.transactions.is_running(*attempt) {
                let write = (*attempt, first_key.clone());
                let finished = finish(host, write, record.changed.clone(), Some(record.timestamp), until);
                work.push((*attempt, finished.boxed()));
            }
        }
        let of_keys = row.undecided.intents(&row.descriptor.range).map(|(_, intent)| intent);
        let intents = of_keys.chain(row.undecided.ranges().map(|(_, intent)| intent));
        let intents: BTreeMap<_, _> =
            intents.map(|intent| (intent.attempt, intent.first_key.clone())).collect();
        for (attempt, first_key) in intents {
            now.insert(attempt);
            if met.contains(&attempt) {
                let question = AttemptQuestion { attempt, first_key };
                work.push((attempt, resolve(host, replica.clone(), question, until).boxed()));
            }
        }
    }
    host.transactions.retain(|attempt| {
        let replica = host.replicas.registry.shard(attempt.shard);
        replica.is_ok_and(|replica| replica.group().leading() == Ok(attempt.term))
    });
    if work.len() > WRITES_MAX {
        // Writes that wait for a shard without a majority must not fill every search.
        let first = Randomness.below(work.len() as u64);
        work.rotate_left(first as usize);
        work.truncate(WRITES_MAX);
    }
    let work = work.into_iter().map(|(attempt, work)| async move {
        if let Err(error) = work.await {
            debug!(%attempt, %error, "undecided write not finished; this is repeated");
        }
    });
    // A shard without a majority may not answer. The next search asks it again.
    let _ = timeout_at(until, join_all(work)).await;
    now
}

/// Finishes the intents of an attempt in one shard.
async fn resolve(host: &Host, replica: Replica, question: AttemptQuestion, until: Instant) -> Result<()> {
    let committed =
        match attempt_state(host, &question, Context::of_node(&host.cluster.access, until)).await? {
            AttemptState::Running => return Ok(()),
            AttemptState::Committed(timestamp) => Some(timestamp),
            AttemptState::Ended => {
                pass_possible_commit(host, &replica, &question, until).await?;
                None
            }
        };
    let range = replica.reader().descriptor().range;
    replica.step(Step::Finish(Finish { attempt: question.attempt, range, committed })).await.map(drop)
}

/// No commit record waits for a shard whose keys or ranges were only checked, so an attempt that has ended may have committed. Later
/// writes of these keys need timestamps above that commit, or a backup could have them without it.
async fn pass_possible_commit(
    host: &Host,
    replica: &Replica,
    AttemptQuestion { attempt, first_key }: &AttemptQuestion,
    until: Instant,
) -> Result<()> {
    let row = replica.reader().row();
    let range = row.descriptor.range.clone();
    if row.undecided.intents(&range).any(|(_, intent)| intent.attempt == *attempt && intent.is_change) {
        return Ok(());
    }
    // The attempt has ended in the first shard, so the writes that are undecided there are other ones.
    let raise = &RaiseTimestamp { key: first_key.clone(), at_least: Timestamp::ZERO, skip_undecided: true };
    let forwarded = || KeyRequest::raise_timestamp(raise.clone());
    let here = |first: Replica| async move {
        first.group().leading()?;
        host.raise_timestamp(&first, raise).await.map(Box::new)
    };
    let first =
        host.answer(first_key, forwarded, Context::of_node(&host.cluster.access, until), here).await?;
    // A commit is refused if the clocks differ by more, and a wrong clock must not spread.
    let now = replica.answered(Timestamp::ZERO).timestamp;
    let committed = Some(first.last.min(Timestamp::from_wall(now.wall_ms() + OBSERVE_AHEAD_MS_MAX)));
    // No attempt has the number 0, so this step only raises the shard's timestamp.
    let attempt = Attempt { number: 0, ..*attempt };
    replica.step(Step::Finish(Finish { attempt, range, committed })).await.map(drop)
}
