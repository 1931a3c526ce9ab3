//! Finishes writes that have lost their coordinator.
//!
//! Each leader looks for commit records that no coordinator here works on, and for intents that have existed for a while.
//! It asks the leader of the first shard what has become of them. `inquiries.rs` limits these questions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use quorate_api::error::Result;
use quorate_api::wire::request::{AttemptQuestion, KeyRequest, RaiseTimestamp};
use quorate_base::env::rng::Randomness;
use quorate_base::env::tasks::TaskResult;
use quorate_base::hlc::OBSERVE_AHEAD_MS_MAX;
use quorate_base::types::transaction::{Attempt, AttemptState, Finish, Step};
use quorate_base::types::{Key, Timestamp};
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::node::replicas::sweep::Sweep;
use quorate_storage::mvcc::intent::CommitRecord;
use quorate_storage::shard::Row;
use quorate_storage::shard::undecided::KeyIntent;

use crate::host::Host;
use crate::host_cell::HostCell;
use crate::keys::transactions::calls::attempt_state;
use crate::keys::transactions::coordinator::finish;
use crate::keys::transactions::inquiries::Inquiries;
use crate::request::context::Context;

/// Time between two searches while there are undecided writes. An intent is asked about when two searches have met it.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
/// The same when there are none.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// The time limit for one question or one finish. A search begins no further question after this time.
const WORK_MAX: Duration = Duration::from_millis(500);
/// Commit records that one search works on.
const COMMITS_MAX: usize = 256;

/// The undecided writes in the shards that this node leads.
#[derive(Default)]
struct Found {
    commits: BTreeMap<Attempt, (Key, Arc<CommitRecord>)>,
    intents: BTreeMap<Attempt, Intents>,
}

/// The intents of one attempt.
struct Intents {
    first_key: Key,
    /// The shards that have them.
    replicas: Vec<Replica>,
}

/// Searches until the node stops.
pub(crate) async fn recover(node: HostCell, stop: CancellationToken) -> TaskResult {
    let mut sweep = Sweep::default();
    let mut inquiries = Inquiries::default();
    let mut earlier = Found::default();
    loop {
        let is_idle = earlier.commits.is_empty() && earlier.intents.is_empty();
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            () = sleep(if is_idle { IDLE_INTERVAL } else { BUSY_INTERVAL }) => {}
        }
        let Ok(host) = node.get() else { continue };

        let found = search(host, &mut sweep);
        host.transactions.retain(|attempt| {
            let replica = host.replicas.registry.shard(attempt.shard);
            replica.is_ok_and(|replica| replica.group().leading() == Ok(attempt.term))
        });
        tokio::join!(finish_commits(host, &found, &earlier), resolve_intents(host, &found, &mut inquiries));

        // Without the replicas, which may be destroyed before the next search.
        earlier = found;
        earlier.intents.values_mut().for_each(|intents| intents.replicas.clear());
    }
}

fn search(host: &Host, sweep: &mut Sweep) -> Found {
    let mut found = Found::default();
    for replica in sweep.next(&host.replicas.registry) {
        let row = replica.reader().row();
        if row.undecided.is_empty() || !replica.leads() {
            continue;
        }
        sweep.keep(&replica);

        for ((first_key, attempt), record) in row.undecided.commits() {
            found.commits.insert(*attempt, (first_key.clone(), Arc::clone(record)));
        }

        let first_keys: BTreeMap<_, _> =
            intents_in(&row).map(|intent| (intent.attempt, &intent.first_key)).collect();
        for (attempt, first_key) in first_keys {
            let new = || Intents { first_key: first_key.clone(), replicas: Vec::new() };
            found.intents.entry(attempt).or_insert_with(new).replicas.push(replica.clone());
        }
    }
    found
}

/// Those of keys and those of ranges.
fn intents_in(row: &Row) -> impl Iterator<Item = &KeyIntent> {
    let of_keys = row.undecided.intents(&row.descriptor.range).map(|(_, intent)| intent);
    of_keys.chain(row.undecided.ranges().map(|(_, intent)| intent))
}

fn has_intents(replica: &Replica, attempt: Attempt) -> bool {
    intents_in(&replica.reader().row()).any(|intent| intent.attempt == attempt)
}

/// Finishes the committed writes that two searches have met, and that no coordinator here works on.
async fn finish_commits(host: &Host, found: &Found, earlier: &Found) {
    let is_abandoned =
        |attempt: &Attempt| earlier.commits.contains_key(attempt) && !host.transactions.is_running(*attempt);
    let mut commits: Vec<_> = found.commits.iter().filter(|(attempt, _)| is_abandoned(attempt)).collect();
    if commits.len() > COMMITS_MAX {
        // Writes that wait for a shard without a majority must not fill every search.
        let first = Randomness.below(commits.len() as u64);
        commits.rotate_left(first as usize);
        commits.truncate(COMMITS_MAX);
    }

    let finished = commits.into_iter().map(|(attempt, (first_key, record))| {
        let write = (*attempt, first_key.clone());
        try_once(*attempt, |until| {
            finish(host, write, record.changed.clone(), Some(record.timestamp), None, until)
        })
    });
    join_all(finished).await;
}

/// Asks about intents, and finishes those that are decided.
async fn resolve_intents(host: &Host, found: &Found, inquiries: &mut Inquiries) {
    let question_about =
        |attempt| AttemptQuestion { attempt, first_key: found.intents[&attempt].first_key.clone() };
    let ask = |attempt| {
        let answer = try_once(attempt, move |until| async move {
            attempt_state(host, &question_about(attempt), Context::of_node(&host.cluster.access, until)).await
        });
        answer.map(move |state| Some((attempt, state?))).boxed()
    };

    let last_question_at = Instant::now() + WORK_MAX;
    let met: BTreeSet<Attempt> = found.intents.keys().copied().collect();
    let mut work: FuturesUnordered<_> = inquiries.begin_search(&met).into_iter().map(ask).collect();
    while let Some(answer) = work.next().await {
        let Some((attempt, state)) = answer else { continue };
        inquiries.record_answer(attempt);

        // The coordinator may have finished the attempt while the question was on its way.
        let replicas = found.intents[&attempt].replicas.iter();
        let replicas: Vec<&Replica> = replicas.filter(|replica| has_intents(replica, attempt)).collect();
        let is_abandoned =
            !replicas.is_empty() && matches!(state, AttemptState::Committed(_) | AttemptState::Ended);
        if is_abandoned && Instant::now() < last_question_at {
            work.extend(inquiries.found_abandoned(attempt).into_iter().map(ask));
        }
        for replica in replicas {
            let resolved =
                try_once(attempt, move |until| resolve(host, replica, question_about(attempt), state, until));
            work.push(resolved.map(|_| None).boxed());
        }
    }
}

/// Runs work with a deadline, since a shard without a majority may not answer. The next search repeats failed work.
async fn try_once<T, Work>(attempt: Attempt, work: impl FnOnce(Instant) -> Work) -> Option<T>
where
    Work: Future<Output = Result<T>>,
{
    let until = Instant::now() + WORK_MAX;
    let result = timeout_at(until, work(until)).await.ok()?;
    result
        .inspect_err(|error| debug!(%attempt, %error, "undecided write not finished; this is repeated"))
        .ok()
}

/// Finishes the intents of an attempt in one shard, if it is decided.
async fn resolve(
    host: &Host,
    replica: &Replica,
    question: AttemptQuestion,
    state: AttemptState,
    until: Instant,
) -> Result<()> {
    let committed = match state {
        AttemptState::Running => return Ok(()),
        AttemptState::Finishing(timestamp) | AttemptState::Committed(timestamp) => Some(timestamp),
        AttemptState::Ended => {
            pass_possible_commit(host, replica, &question, until).await?;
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
