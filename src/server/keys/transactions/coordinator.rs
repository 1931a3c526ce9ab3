//! Coordinates one write to several shards.
//!
//! An attempt stores intents in all other shards, in parallel, and then commits in the first one. It waits for younger
//! writes that are in the way. For an older one, it removes its intents and begins again after a random time. Its keys in
//! the first shard stay reserved meanwhile. [`quorate_cluster::node::replicas::reservations`] explains why every write ends.
//!
//! A write with conditions on ranges protects them and looks at them before that, see `ranges.rs`. It begins with the reads of
//! `precheck.rs`, and so does a write that has waited for another one.
//!
//! Under overload, an attempt first waits for its turn: see `entrance.rs`. It has no place there while it waits for keys of the
//! first shard, or between attempts. The time of its callers ends no step: see `pending_write.rs`.
//!
//! The client gets its answer after the commit. Afterwards the intents become versions. If that fails, `recovery.rs` does
//! it. While the version is ahead of the clock, the answer waits for that: see [`coordinate`].

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, maybe_done};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::debug;

use quorate_api::error::{Effect, Error, Result};
use quorate_api::wire::request::{StepAnswer, StepRequest};
use quorate_base::env::rng::Randomness;
use quorate_base::hlc::OBSERVE_AHEAD_MS_MAX;
use quorate_base::injected::is_injected;
use quorate_base::telemetry::{metrics, traffic};
use quorate_base::types::key::KEY_BYTES_MAX;
use quorate_base::types::request::{Mutation, Write, WriteOutcome};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::transaction::{
    Attempt, Commit, Elsewhere, Finish, Forget, Part, Prepare, Protect, Step, StepOutcome,
};
use quorate_base::types::{Key, KeyRange, NodeId, Timestamp};
use quorate_cluster::node::replicas::key_waits::is_undecided;
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::node::replicas::reservations::{Claim, Reserved};
use quorate_cluster::node::replicas::write_delays::is_delay;
use quorate_storage::shard::transaction::{Divided, range_of};

use crate::entrance::{Arrival, Place, Round};
use crate::host::Host;
use crate::host_cell::HostCell;
use crate::keys::transactions::calls::{send_intents, send_step};
use crate::keys::transactions::precheck;
use crate::keys::transactions::ranges::{self, Seen};
use crate::pending_write::{PendingWrite, WriteResult};
use crate::transaction_jobs::RunningAttempt;

/// The time limit of a step in a shard that is slow but answers. A silent shard ends it sooner.
const STEP_MAX: Duration = Duration::from_secs(8);
/// How long the coordinator tries to remove the intents of an attempt whose shards have all answered. Then `recovery.rs` continues. With
/// less, a busy shard would keep the intents of a blocked attempt, and these would block the next one.
const FINISH_MAX: Duration = Duration::from_secs(2);
/// The same for an attempt that has failed, perhaps at a silent shard.
const CLEAN_UP_MAX: Duration = Duration::from_millis(250);
/// The first pause after another write was in the way is random, up to this time.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
/// The pauses become twice as long each time, up to this one.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The pause after an intent was in the way that is not expected to be decided soon.
const PAUSE_STUCK: Duration = Duration::from_millis(500);
/// A request id further ahead of the clock than this is rejected, as for other writes.
const AHEAD_MS_MAX: u64 = 1_000;

/// Writes, answers, and finishes the write in the other shards.
///
/// They learn the version only then. If it is ahead of the clocks, they could give a lower one to a write that begins after the
/// answer, and a read between the two versions would show only the later write. So such a write is finished first.
pub(super) async fn coordinate(node: HostCell, pending: Arc<PendingWrite>) {
    let Ok(host) = node.get() else {
        return;
    };

    let coordinator = Coordinator { host, write: &pending.write, pending: &pending };
    let (result, unfinished) = coordinator.run().await;

    let version = unfinished.as_ref().and_then(|unfinished| unfinished.committed);
    let is_ahead = version.is_some_and(|version| version.wall_ms() > host.clock.wall_ms());
    let mut finishing = pin!(maybe_done(async {
        if let Some(unfinished) = unfinished {
            // Giving up on a slow shard would free the place for a new write, and leave the intents to more costly steps.
            unfinished.finish(host, STEP_MAX).await;
        }
    }));
    if is_ahead && !is_injected("answer-ahead-of-other-shards") {
        let wait_max = FINISH_MAX.min(pending.time_left() / 2);
        let _ = timeout(wait_max, finishing.as_mut()).await;
    }

    // A caller that has given up repeats the write with the same id.
    pending.answer(result);
    finishing.await;
}

struct Coordinator<'a> {
    host: &'a Host,
    write: &'a Write,
    pending: &'a PendingWrite,
}

/// How an attempt has ended.
enum AttemptOutcome {
    /// With a result, maybe of an earlier attempt.
    Decided(WriteResult, Box<UnfinishedAttempt>),
    /// Another write was in the way. Nothing was changed.
    Blocked,
    /// The shard with this key did not store its intents. Nothing was changed.
    Failed(Error, Key),
    /// The caller must act: look up the first shard again, wait, or change the write. Or the result is unknown.
    Refused(Error),
}

/// The shards, keys and ranges of an attempt, as looked up when it began.
struct AttemptPlan {
    attempt: Attempt,
    /// The first shard at that time.
    first: ShardDescriptor,
    divided: Divided,
    /// The parts of its ranges.
    ranges: Vec<KeyRange>,
}

/// An attempt that may send its steps now.
struct Turn {
    running: RunningAttempt,
    plan: AttemptPlan,
    place: Option<Place>,
}

impl From<(Error, Key)> for AttemptOutcome {
    /// For an error before the commit, with a key of its shard.
    fn from((error, key): (Error, Key)) -> AttemptOutcome {
        match error {
            // The next attempt waits at that shard, and has nothing in others that the transaction may need.
            error if is_delay(&error) => AttemptOutcome::Failed(error, key),
            Error::Invalid { .. } | Error::Overloaded { .. } => AttemptOutcome::Refused(error),
            // Whatever has become of the step, this attempt never commits.
            Error::Unknown { reason, .. } => {
                AttemptOutcome::Failed(Error::unavailable("a shard of the write", reason), key)
            }
            error => AttemptOutcome::Failed(error, key),
        }
    }
}

impl Coordinator<'_> {
    async fn run(&self) -> (WriteResult, Option<UnfinishedAttempt>) {
        let mut pause_max = PAUSE_FIRST;
        let mut round = Round::First;
        // A shard that has failed is asked before the others, or each attempt would block keys in healthy shards.
        let mut suspect = None;
        let mut reserved = None;
        loop {
            let began = Instant::now();
            let error = match self.attempt(round, suspect.take(), &mut reserved).await {
                AttemptOutcome::Decided(result, unfinished) => return (result, Some(*unfinished)),
                AttemptOutcome::Refused(error) => return (Err(error), None),
                AttemptOutcome::Blocked => busy_key(),
                AttemptOutcome::Failed(error, key) => {
                    suspect = Some(key);
                    reserved = None;
                    error
                }
            };

            let pause = if is_undecided(&error) {
                PAUSE_STUCK
            } else {
                pause_max.mul_f64(Randomness.below(1_000) as f64 / 1_000.0)
            };
            pause_max = (pause_max * 2).min(PAUSE_MAX);
            round = if is_injected("repeated-write-takes-first-places") { round } else { Round::Repeated };

            debug!(%error, ?pause, "write to several shards repeated after a pause");
            self.pending.set_obstacle(error.clone());
            // Younger writes wait for this one, so the duration of the attempt counts toward the pause.
            sleep_until(began + pause).await;
            if !self.pending.has_caller() {
                return (Err(error), None);
            }
        }
    }

    /// Waits for a place and for the keys in the first shard, and makes an attempt.
    async fn attempt(
        &self,
        round: Round,
        suspect: Option<Key>,
        reserved: &mut Option<Reserved>,
    ) -> AttemptOutcome {
        let replica = match self.first_shard().await {
            Ok(replica) => replica,
            Err(error) => return AttemptOutcome::Refused(error),
        };

        // A new write takes nothing before its turn. A repeated one keeps its keys, or younger ones would always pass it.
        let first_turn = match round {
            Round::First => match self.wait_for_turn(&replica, round).await {
                Ok(turn) => Some(turn),
                Err(error) => return AttemptOutcome::Refused(error),
            },
            Round::Repeated => None,
        };

        let claim = Claim::of_write(self.write).with_commit_in(&replica.reader().row().descriptor.range);
        // A write that waits for a failed shard must not block keys here.
        *reserved = if suspect.is_none() { replica.maybe_reserve(&claim) } else { None };

        let must_wait = !replica.may_begin(&claim);
        let turn = match first_turn.filter(|_| !must_wait) {
            Some(turn) => Ok(turn),
            None => match replica.wait_for_keys(&claim).await {
                Ok(()) => self.wait_for_turn(&replica, Round::Repeated).await,
                Err(_) if reserved.is_some() => return AttemptOutcome::Blocked,
                Err(error) => Err(error),
            },
        };
        match turn {
            Ok(turn) => self.attempt_in(replica, turn, suspect, must_wait, reserved).await,
            Err(error) => AttemptOutcome::Refused(error),
        }
    }

    async fn attempt_in(
        &self,
        replica: Replica,
        Turn { running, plan, place }: Turn,
        suspect: Option<Key>,
        has_waited: bool,
        reserved: &mut Option<Reserved>,
    ) -> AttemptOutcome {
        let first_key = self.write.first_key().clone();
        let unfinished =
            |running, committed, ranges| UnfinishedAttempt { running, place, committed, first_key, ranges };

        let mut intent_ranges = Vec::new();
        let mut sums = BTreeMap::new();
        let elsewhere = match self.precheck(&plan, has_waited).await {
            Ok(None) => self.store_intents(&replica, &plan, suspect, &mut intent_ranges, &mut sums).await,
            Ok(Some(failed)) => Ok(Elsewhere::Refused(failed)),
            Err(failure) => Err(failure.into()),
        };
        let elsewhere = match elsewhere {
            Ok(refused @ Elsewhere::Refused(_)) => {
                // The commit only records the failure, so other writes need not wait for it.
                *reserved = None;
                refused
            }
            Ok(prepared) => prepared,
            Err(outcome) => {
                let is_blocked = matches!(outcome, AttemptOutcome::Blocked);
                let time_max = if is_blocked { FINISH_MAX } else { CLEAN_UP_MAX };
                unfinished(running, None, intent_ranges).finish(self.host, time_max).await;
                return outcome;
            }
        };

        let AttemptPlan { attempt, first, divided, .. } = plan;
        let request = self.write.id;
        let bounds = first.epoch.bounds;
        let commit = Commit { attempt, bounds, request, part: divided.first, elsewhere };
        match self.commit(&replica, Step::Commit(commit)).await {
            Ok(StepOutcome::Decided { outcome, committed }) => {
                let version = match outcome {
                    WriteOutcome::Done { version, .. } if committed && version != Timestamp::ZERO => {
                        Some(version)
                    }
                    _ => None,
                };
                // The commit has removed the range intents in its own shard.
                intent_ranges.retain(|range| !first.range.covers(range));
                if !intent_ranges.is_empty() {
                    metrics::write_crossed();
                    traffic::write_crossed();
                }

                let mut result = replica.answer_to(request, outcome);
                // If an earlier attempt has committed, the sums of this one include the additions twice.
                if committed
                    && self.write.operations().iter().any(Mutation::adds)
                    && let Ok((answer, _)) = &mut result
                {
                    Box::pin(replica.fill_numbers(self.write, answer, &sums)).await;
                }
                AttemptOutcome::Decided(result, Box::new(unfinished(running, version, intent_ranges)))
            }
            Ok(_) => {
                self.pending.set_obstacle(busy_key());
                unfinished(running, None, intent_ranges).finish(self.host, FINISH_MAX).await;
                AttemptOutcome::Blocked
            }
            Err(error) if error.effect() == Effect::None => {
                self.pending.set_obstacle(error.clone());
                unfinished(running, None, intent_ranges).finish(self.host, FINISH_MAX).await;
                AttemptOutcome::Refused(error)
            }
            Err(error) => {
                // The commit may still be applied, so the intents must stay.
                running.keep();
                AttemptOutcome::Refused(Error::Unknown { request, reason: error.to_string() })
            }
        }
    }

    /// Commits while a caller waits. A full queue refuses the step in time for that caller, and the intents stay for its retry.
    async fn commit(&self, replica: &Replica, step: Step) -> Result<StepOutcome> {
        loop {
            self.pending.begin_commit().await?;
            match replica.step_until(step.clone(), Some(Instant::now() + self.pending.time_left())).await {
                Err(error @ Error::Overloaded { .. }) => self.pending.set_obstacle(error),
                outcome => return outcome,
            }
            sleep(PAUSE_MAX).await;
        }
    }

    /// Looks up the shards, and waits for the turn of an attempt.
    async fn wait_for_turn(&self, replica: &Replica, round: Round) -> Result<Turn> {
        let (mut running, mut plan) = self.begin(replica)?;
        let mut place = self.join_queue(&plan, round)?;

        if let Some(place) = place.as_mut().filter(|place| place.is_queued()) {
            self.pending.wait_in_queue(place).await?;
            // After a split or a change of the leader, each waiting write would store its intents only to remove them again.
            if !is_injected("waiting-write-keeps-plan") {
                (running, plan) = self.begin(replica)?;
            }
        }
        Ok(Turn { running, plan, place })
    }

    /// Large parts need no place: they wait at their leaders, where small ones pass them.
    fn join_queue(&self, plan: &AttemptPlan, round: Round) -> Result<Option<Place>> {
        if is_injected("crossing-writes-not-limited") {
            return Ok(None);
        }

        let small_parts = plan.divided.others.iter().filter(|part| !part.is_large());
        let keys = small_parts.filter_map(|part| part.keys().next());
        let keys = keys.chain(plan.ranges.iter().map(|range| &range.start));
        let leaders: Vec<NodeId> = keys.filter_map(|key| leader_of(self.host, key)).collect();
        let arrival = Arrival { request: self.write.id, round, bytes: self.write.bytes() };
        self.host.transactions.entrance.join(&leaders, arrival)
    }

    /// The result of the write if reads show that it fails. Skips the reads for a write without ranges that has not waited.
    async fn precheck(
        &self,
        plan: &AttemptPlan,
        has_waited: bool,
    ) -> Result<Option<WriteOutcome>, (Error, Key)> {
        if !has_waited && !self.write.has_ranges() {
            return Ok(None);
        }
        Box::pin(precheck::failure(self.host, self.write, &plan.divided, &plan.ranges)).await
    }

    /// Does all steps before the commit. Adds the ranges in which the attempt may have intents to `intent_ranges`, and
    /// the sums that the shards report to `sums`.
    #[expect(clippy::result_large_err, reason = "an attempt has only one outcome")]
    async fn store_intents(
        &self,
        replica: &Replica,
        plan: &AttemptPlan,
        suspect: Option<Key>,
        intent_ranges: &mut Vec<KeyRange>,
        sums: &mut BTreeMap<Key, i64>,
    ) -> Result<Elsewhere, AttemptOutcome> {
        let began = Instant::now();
        let mut timestamps = Vec::new();
        if self.write.has_ranges() {
            if !is_injected("range-not-protected") {
                timestamps = Box::pin(self.protect(plan, suspect.as_ref(), intent_ranges)).await?;
            }
            match Box::pin(ranges::look(self.host, self.write, &plan.ranges)).await? {
                Seen::Named(_) => {}
                Seen::Other(failed) => return Ok(Elsewhere::Refused(failed)),
            }
        }

        let parts = &plan.divided.others;
        let protected = timestamps.iter().copied().max().unwrap_or_default();
        let answers = self.prepare(plan.attempt, parts, suspect, step_deadline()).await;

        // Record the ranges before returning an error: a failed prepare may have stored its intents.
        for (part, answer) in parts.iter().zip(&answers) {
            match answer {
                Ok(StepAnswer { outcome: StepOutcome::Blocked, .. }) => {}
                Err((error, _)) if is_undecided(error) => {}
                Ok(_) | Err(_) => intent_ranges.push(range_of(part)),
            }
            if let Ok(answer) = answer {
                sums.extend(part.added_keys().cloned().zip(answer.sums.iter().copied()));
            }
        }

        let outcomes = answers.into_iter().map(|answer| answer.map(|answer| answer.outcome));
        let answers = outcomes.collect::<Result<Vec<_>, _>>()?;
        let elsewhere = plan.divided.elsewhere(&answers, protected).ok_or(AttemptOutcome::Blocked)?;

        timestamps.extend(answers.iter().filter_map(|answer| match answer {
            StepOutcome::Prepared { timestamp, .. } => Some(*timestamp),
            _ => None,
        }));
        check_clocks(replica, &timestamps, began.elapsed()).map_err(AttemptOutcome::Refused)?;
        Ok(elsewhere)
    }

    /// Stores the range intents in parallel. Returns their timestamps.
    #[expect(clippy::result_large_err, reason = "an attempt has only one outcome")]
    async fn protect(
        &self,
        plan: &AttemptPlan,
        suspect: Option<&Key>,
        intent_ranges: &mut Vec<KeyRange>,
    ) -> Result<Vec<Timestamp>, AttemptOutcome> {
        if let Some(key) = suspect {
            // The start of a range can be longer than a key.
            let range = KeyRange::of_key(&key[..key.len().min(KEY_BYTES_MAX)]);
            let until = Instant::now() + ranges::LOOK_MAX;
            let asked = ranges::first_keys(self.host, range, 1, until).await;
            asked.map_err(|error| (error, key.clone()))?;
        }

        let until = step_deadline();
        intent_ranges.extend(plan.ranges.iter().cloned());
        let protected = plan.ranges.iter().map(|range| async move {
            let first_key = self.write.first_key().clone();
            let request = self.write.id;
            let protect = Protect { attempt: plan.attempt, first_key, request, range: range.clone() };
            let protected = ranges::protect(self.host, protect, plan.ranges.len() == 1, until).await;
            protected.map_err(|error| (error, range.start.clone()))
        });

        let timestamps = join_all(protected).await.into_iter().collect::<Result<Vec<_>, _>>()?;
        timestamps.into_iter().collect::<Option<_>>().ok_or(AttemptOutcome::Blocked)
    }

    /// Looks up the first shard, and waits until its clock has reached the time in the request id.
    async fn first_shard(&self) -> Result<Replica> {
        let replica = self.host.replicas.registry.shard_of(self.write.first_key())?;
        replica.group().leading()?;

        let now_ms = replica.answered(Timestamp::ZERO).timestamp.wall_ms();
        let ahead_ms = self.write.id.wall_ms().saturating_sub(now_ms);
        if ahead_ms > AHEAD_MS_MAX {
            return Err(Error::ClockAhead { wait: Duration::from_millis(ahead_ms) });
        }

        // Even a zero sleep lasts until the timer's next millisecond.
        if ahead_ms > 0 {
            sleep(Duration::from_millis(ahead_ms)).await;
        }
        Ok(replica)
    }

    /// Looks up the shards of all keys.
    fn begin(&self, replica: &Replica) -> Result<(RunningAttempt, AttemptPlan)> {
        precheck::check_majorities(self.host, self.write)?;

        let first_key = self.write.first_key();
        let term = replica.group().leading()?;
        let shard = replica.reader().descriptor();
        let range_of = |key: &Key| {
            let known = self.host.cluster.locate_shard(key).map(|shard| shard.range);
            known.unwrap_or_else(|| KeyRange::of_key(key))
        };
        let divided = Divided::of(self.write, &shard.range, range_of);
        if divided.others.is_empty() && !self.write.has_ranges() || !shard.range.contains(first_key) {
            return Err(Error::StaleEpoch { group: shard.id.group(), current: vec![shard] });
        }

        let ranges = ranges::parts_of(&self.host.cluster, self.write)?;
        let running = self.host.transactions.begin(shard.id, term);
        let attempt = running.attempt;
        Ok((running, AttemptPlan { attempt, first: shard, divided, ranges }))
    }

    /// Stores the intents in all other shards. Returns the answer for each part; an error comes with a key of its shard. If
    /// the suspect fails, the other parts are not sent, and count as blocked.
    async fn prepare(
        &self,
        attempt: Attempt,
        parts: &[Part],
        suspect: Option<Key>,
        until: Instant,
    ) -> Vec<Result<StepAnswer, (Error, Key)>> {
        // Without intents elsewhere, the attempt may wait for older writes too.
        let may_wait = parts.len() == 1 && !self.write.has_ranges();
        let is_suspect = |part: &Part| suspect.as_ref().is_some_and(|key| part.keys().any(|own| own == key));
        let mut first = None;
        if let Some(index) = parts.iter().position(is_suspect) {
            first = Some((index, self.prepare_part(attempt, &parts[index], may_wait, until).await));
        }

        let first = &first;
        let prepared = parts.iter().enumerate().map(|(index, part)| async move {
            match first {
                Some((asked, answer)) if *asked == index => answer.clone(),
                Some((_, Err(_))) => Ok(StepOutcome::Blocked.into()),
                Some(_) | None => self.prepare_part(attempt, part, may_wait, until).await,
            }
        });
        join_all(prepared).await
    }

    async fn prepare_part(
        &self,
        attempt: Attempt,
        part: &Part,
        may_wait: bool,
        until: Instant,
    ) -> Result<StepAnswer, (Error, Key)> {
        let first_key = self.write.first_key().clone();
        let request = self.write.id;
        let prepare = Prepare { attempt, first_key, request, part: part.clone() };
        let step = Step::PrepareKeepingHistory(prepare);
        let sent = send_intents(self.host, StepRequest { step, may_wait }, until);
        sent.await.map_err(|error| (error, part.keys().next().cloned().unwrap_or_default()))
    }
}

/// Rejects intents from a shard whose clock is too far from this one. The versions get a timestamp above those of all
/// intents, and later steps one above that, so a wrong clock would spread. An intent may have got its timestamp at any
/// moment within the last `took`.
fn check_clocks(replica: &Replica, intent_timestamps: &[Timestamp], took: Duration) -> Result<()> {
    let now_ms = replica.answered(Timestamp::ZERO).timestamp.wall_ms();
    let began_ms = replica.time_ago(took).wall_ms();
    let outside = |ms: u64| ms.saturating_sub(now_ms).max(began_ms.saturating_sub(ms));
    let apart_ms = intent_timestamps.iter().map(|timestamp| outside(timestamp.wall_ms())).max().unwrap_or(0);
    if apart_ms <= OBSERVE_AHEAD_MS_MAX {
        return Ok(());
    }

    let reason = format!("its clock and that of another shard of the write differ by {apart_ms} ms");
    Err(Error::unavailable(replica.group().id(), reason))
}

fn step_deadline() -> Instant {
    Instant::now() + STEP_MAX
}

fn busy_key() -> Error {
    Error::unavailable("a key of the write", "other writes use it all the time")
}

fn leader_of(host: &Host, key: &Key) -> Option<NodeId> {
    host.cluster.router.locate(key).ok()?.leader
}

/// A decided attempt whose intents are still there.
pub(super) struct UnfinishedAttempt {
    running: RunningAttempt,
    place: Option<Place>,
    committed: Option<Timestamp>,
    first_key: Key,
    ranges: Vec<KeyRange>,
}

impl UnfinishedAttempt {
    /// Turns the intents into versions, or removes them.
    async fn finish(self, host: &Host, time_max: Duration) {
        let UnfinishedAttempt { running, place, committed, first_key, ranges } = self;
        if ranges.is_empty() {
            return;
        }

        let attempt = running.attempt;
        // Without a commit, other nodes may remove the intents too.
        let _finishing = committed.map(|_| running);

        let until = Instant::now() + time_max;
        let finished = finish(host, (attempt, first_key), ranges, committed, place, until).await;
        if let Err(error) = finished {
            debug!(%attempt, %error, "write not finished in all shards; this is repeated");
        }
    }
}

/// Finishes the intents of an attempt in all of these ranges, releases its place, and then removes the commit record.
pub(super) async fn finish(
    host: &Host,
    (attempt, first_key): (Attempt, Key),
    ranges: Vec<KeyRange>,
    committed: Option<Timestamp>,
    place: Option<Place>,
    until: Instant,
) -> Result<()> {
    // Without a commit, the time limit can be too short to show a slow node.
    let is_measured = place.is_some() && committed.is_some();
    let finished = ranges.into_iter().map(|range| async move {
        let began = Instant::now();
        let start = range.start.clone();
        let leader = leader_of(host, &start).filter(|_| is_measured);
        finish_range(host, attempt, range, committed, until).await?;

        // The time of an election says nothing about either node.
        if let Some(leader) = leader
            && leader_of(host, &start) == Some(leader)
        {
            host.transactions.entrance.record_finish(leader, began.elapsed());
        }
        Ok(())
    });
    join_all(finished).await.into_iter().collect::<Result<()>>()?;
    drop(place);

    if committed.is_some() {
        let step = Step::Forget(Forget { attempt, first_key });
        send_step(host, StepRequest { step, may_wait: false }, until).await?;
    }
    Ok(())
}

/// The range can be in several shards, if one was split after its prepare.
async fn finish_range(
    host: &Host,
    attempt: Attempt,
    mut range: KeyRange,
    committed: Option<Timestamp>,
    until: Instant,
) -> Result<()> {
    loop {
        let step = Step::Finish(Finish { attempt, range: range.clone(), committed });
        match send_step(host, StepRequest { step, may_wait: false }, until).await? {
            StepOutcome::Finished { rest: Some(rest) } => range.start = rest,
            StepOutcome::Finished { rest: None } => return Ok(()),
            other => return Err(Error::Internal(format!("unexpected outcome of a step: {other:?}"))),
        }
    }
}
