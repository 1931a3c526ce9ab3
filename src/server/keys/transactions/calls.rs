//! Sends steps and questions about writes to the leaders of shards, and answers those of other nodes.

use std::future::pending;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::{Instant, sleep, timeout_at};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{
    AttemptQuestion, HoldAction, HoldKeys, InternalRequest, StepAnswer, StepRequest,
};
use quorate_base::types::transaction::{AttemptState, Step, StepOutcome};
use quorate_base::types::{Key, RequestId};
use quorate_cluster::node::replicas::key_waits::is_undecided;
use quorate_cluster::node::replicas::replica::{Replica, merge_in_progress};

use crate::host::Host;
use crate::request::context::Context;
use crate::request::repeat::{Repeatable, repeat};

/// How long a shard may refuse to store intents, or leave a question unanswered. Meanwhile, intents block keys in the other
/// shards.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often the leader of a shard must show its majority while a step waits there.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(500);

/// Applies a step in the shard with its first key. Repeats it until the shard's leader has answered, the shard is silent, or the
/// time is over.
pub(super) async fn send_step(host: &Host, request: StepRequest, until: Instant) -> Result<StepOutcome> {
    let context = Context::of_node(&host.cluster.access, until);
    let key = key_of(&request.step);
    // Like a write with an id, a step can be repeated.
    let repeatable = Repeatable::Write(RequestId::default());
    let sent = repeat(repeatable, context, silence(host, &key), || apply_step(host, &request, context));
    let answer = timeout_at(until, sent).await.map_err(|_| silent())??;
    Ok(answer.outcome)
}

/// Like [`send_step`], for a step that stores intents. Gives up early unless the shard has a leader with a majority that works
/// on the step. If it gave up on a slow shard too, that would store the intents, remove them, and get the step again.
pub(super) async fn send_intents(host: &Host, request: StepRequest, until: Instant) -> Result<StepAnswer> {
    let (context, key) = (Context::of_node(&host.cluster.access, until), key_of(&request.step));
    let repeating = Context { until: until.min(Instant::now() + PATIENCE), ..context };
    let repeatable = Repeatable::Write(RequestId::default());
    let attempt = || async {
        match apply_step(host, &request, context).await {
            // The coordinator repeats these, after it has released what other writes need.
            Err(error) if is_undecided(&error) || is_divided(&request.step, &error) => Ok(Err(error)),
            answer => answer.map(Ok),
        }
    };
    let sent = repeat(repeatable, repeating, silence(host, &key), attempt);
    timeout_at(until, sent).await.map_err(|_| silent())??
}

/// Whether a refusal shows that a split has put the keys of a step into different shards.
fn is_divided(step: &Step, error: &Error) -> bool {
    let (Some(part), Error::StaleEpoch { current, .. }) = (step.part(), error) else {
        return false;
    };
    current.iter().any(|shard| {
        let is_inside = |key: &Key| shard.range.contains(key);
        part.keys().any(is_inside) && !part.keys().all(is_inside)
    })
}

/// Returns when the shard with this key has no leader that a majority confirms. That needs no disk and no queue.
async fn silence(host: &Host, key: &Key) -> Error {
    loop {
        sleep(CONFIRM_INTERVAL).await;
        let context = Context::of_node(&host.cluster.access, Instant::now() + PATIENCE);
        let confirmed = repeat(Repeatable::Read, context, pending(), || confirm_leader(host, key, context));
        if !matches!(timeout_at(context.until, confirmed.boxed()).await, Ok(Ok(()))) {
            return silent();
        }
    }
}

async fn confirm_leader(host: &Host, key: &Key, context: Context<'_>) -> Result<()> {
    let group = host.cluster.locate_shard(key).ok_or_else(silent)?.id.group();
    let here = |replica: Replica| async move { replica.read_position().await };
    host.answer(key, || InternalRequest::read_position(group, None), context, here).await.map(drop)
}

/// Makes one attempt of a step.
pub(crate) async fn apply_step(
    host: &Host,
    request: &StepRequest,
    context: Context<'_>,
) -> Result<StepAnswer> {
    let forwarded = || InternalRequest::apply_step(Box::new(request.clone()));
    let here = |replica| async move { apply_here(host, &replica, request, context.until).await };
    host.answer(&key_of(&request.step), forwarded, context, here).await
}

fn silent() -> Error {
    Error::unavailable("a shard of the write", "its leader does not answer")
}

/// Asks the leader of the first shard about an attempt.
pub(crate) async fn attempt_state(
    host: &Host,
    question: &AttemptQuestion,
    context: Context<'_>,
) -> Result<AttemptState> {
    let forwarded = || InternalRequest::attempt_state(question.clone());
    let here = |replica| async move { state_here(host, &replica, question).await };
    host.answer(&question.first_key, forwarded, context, here).await
}

/// Holds or releases keys at the leader of their shard. Makes one attempt.
pub(crate) async fn hold(host: &Host, hold: HoldKeys, context: Context<'_>) -> Result<()> {
    let hold = &hold;
    let first = hold.keys.first().ok_or_else(|| Error::invalid("keys", "must not be empty"))?;
    let here = |replica: Replica| async move {
        replica.group().leading()?;
        let (read, keys) = (hold.read, hold.keys.clone());
        match hold.action {
            HoldAction::Hold => replica.hold(read, keys, false),
            HoldAction::Release => replica.hold(read, keys, true),
            HoldAction::DelayWrites(id) => replica.delay_writes(read, keys, id).await,
            HoldAction::EndDelay(id) => replica.end_delay(&keys, id),
        }
        Ok(())
    };
    host.answer(first, || InternalRequest::hold_keys(hold.clone()), context, here).await
}

async fn apply_here(
    host: &Host,
    replica: &Replica,
    request: &StepRequest,
    until: Instant,
) -> Result<StepAnswer> {
    let StepRequest { step, may_wait } = request;
    replica.group().leading()?;
    host.check_space_for_step(replica, step)?;
    let outcome = replica.step_after_key_wait(step.clone(), *may_wait, until).await?;

    if let Step::Prepare(prepare) | Step::PrepareKeepingHistory(prepare) = step
        && matches!(outcome, StepOutcome::Prepared { .. })
    {
        let keys: Vec<Key> = prepare.part.added_keys().cloned().collect();
        if !keys.is_empty() {
            let sums = replica.intended_sums(keys, prepare.attempt).boxed().await;
            return Ok(StepAnswer { outcome, sums });
        }
    }
    Ok(outcome.into())
}

async fn state_here(host: &Host, replica: &Replica, question: &AttemptQuestion) -> Result<AttemptState> {
    let AttemptQuestion { attempt, first_key } = question;
    // Before the barrier, see [`AttemptState::of`].
    let may_commit = host.transactions.may_commit(replica, *attempt);
    let position = replica.read_position().await?;
    replica.group().wait_applied(position).await?;
    let row = replica.reader().row();
    if row.frozen().is_some() {
        return Err(merge_in_progress(replica.group()));
    }
    if !row.descriptor.range.contains(first_key) {
        let current = vec![row.descriptor.clone()];
        return Err(Error::StaleEpoch { group: replica.group().id(), current });
    }
    let committed = row.undecided.commit(first_key, *attempt).map(|record| record.timestamp);
    Ok(AttemptState::of(may_commit, committed))
}

/// The key that selects the shard of a step.
fn key_of(step: &Step) -> Key {
    match step {
        Step::Prepare(prepare) | Step::PrepareKeepingHistory(prepare) => {
            prepare.part.keys().min().cloned().unwrap_or_default()
        }
        Step::Commit(commit) => commit.part.keys().next().cloned().unwrap_or_default(),
        Step::Protect(protect) => protect.range.start.clone(),
        Step::Finish(finish) => finish.range.start.clone(),
        Step::Forget(forget) => forget.first_key.clone(),
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::request::Mutation;
    use quorate_base::types::shard::{Epoch, ShardDescriptor};
    use quorate_base::types::transaction::{Attempt, Part, Prepare};
    use quorate_base::types::{KeyRange, ShardId};

    use super::*;

    #[test]
    fn only_a_border_between_its_keys_ends_the_repetition_of_a_step() {
        let operations = ["b", "d"].map(|key| Mutation::put(key.into(), "1".into(), None)).into();
        let step = Step::PrepareKeepingHistory(Prepare {
            attempt: Attempt { shard: ShardId(1), term: 1, number: 1 },
            first_key: "z".into(),
            request: RequestId::default(),
            part: Part { operations, ..Part::default() },
        });

        for (end, expected) in [("a", false), ("c", true), ("e", false)] {
            let shard = ShardDescriptor {
                id: ShardId(2),
                range: KeyRange { start: Key::new(), end: Some(end.into()) },
                epoch: Epoch { conf: 1, bounds: 2 },
                replicas: Vec::new(),
            };
            let refusal = Error::StaleEpoch { group: shard.id.group(), current: vec![shard] };
            assert_eq!(is_divided(&step, &refusal), expected, "the shard ends at {end}");
        }
    }
}
