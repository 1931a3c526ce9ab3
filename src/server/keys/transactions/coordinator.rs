//! Coordinates one write to several shards.
//!
//! An attempt stores intents in all other shards, in parallel, and then commits in the first one. It waits for younger
//! writes that are in the way. For an older one, it removes its intents and begins again after a random time. Its keys in
//! the first shard stay reserved meanwhile. [`crate::node::replicas::reservations`] explains why every write ends.
//!
//! The client gets its answer after the commit. Afterwards the intents become versions. If that fails, `recovery.rs` does
//! it.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

use crate::env::rng::Randomness;
use crate::error::{Effect, Error, Result};
use crate::hlc::OBSERVE_AHEAD_MS_MAX;
use crate::host::Host;
use crate::host_cell::HostCell;
use crate::keys::transactions::calls::send_step;
use crate::node::replicas::replica::Replica;
use crate::node::replicas::reservations::{Claim, Reserved};
use crate::shard::transaction::{Divided, range_of};
use crate::transaction_jobs::{PendingWrite, RunningAttempt};
use crate::types::report::KEPT_HISTORY_FEATURE_LEVEL;
use crate::types::request::{Answered, Write, WriteAnswer, WriteKind, WriteOutcome};
use crate::types::transaction::{Attempt, Commit, Finish, Forget, Part, Prepare, Step, StepOutcome};
use crate::types::{Key, KeyRange, Timestamp};
use crate::wire::request::StepRequest;

/// How long another shard has to store its intents. Meanwhile, intents block keys in the other shards.
const PREPARE_MAX: Duration = Duration::from_secs(1);
/// How long the coordinator tries to finish a committed write. Then `recovery.rs` continues.
const FINISH_MAX: Duration = Duration::from_secs(2);
/// The same for the intents of an attempt that has not committed, before the next one begins.
const CLEAN_UP_MAX: Duration = Duration::from_millis(250);
/// The first pause after another write was in the way is random, up to this time.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
/// The pauses become twice as long each time, up to this one.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// A request id further ahead of the clock than this is rejected, as for other writes.
const AHEAD_MS_MAX: u64 = 1_000;

/// Writes, answers, and finishes the write in the other shards.
pub(super) async fn coordinate(node: HostCell, pending: PendingWrite) {
    let PendingWrite { write, until, answer } = pending;
    let Ok(host) = node.get() else {
        return;
    };
    let coordinator = Coordinator { host, write: &write, until };
    let (result, unfinished) = coordinator.run(|| answer.is_closed()).await;
    // A caller that has given up repeats the write with the same id.
    let _ = answer.send(result);
    if let Some(unfinished) = unfinished {
        unfinished.finish(host).await;
    }
}

type WriteResult = Result<(WriteAnswer, Answered)>;

struct Coordinator<'a> {
    host: &'a Host,
    write: &'a Write,
    until: Instant,
}

/// How an attempt has ended.
enum Ended {
    /// With a result, maybe of an earlier attempt.
    Decided(WriteResult, Unfinished),
    /// Another write was in the way. Nothing was changed.
    Blocked,
    /// The shard with this key did not store its intents. Nothing was changed.
    Failed(Error, Key),
    /// The first shard must be looked up again, or the result is unknown.
    Refused(Error),
}

impl Coordinator<'_> {
    async fn run(&self, is_abandoned: impl Fn() -> bool) -> (WriteResult, Option<Unfinished>) {
        let mut pause_max = PAUSE_FIRST;
        // A shard that has failed is asked before the others, or each attempt would block keys in healthy shards.
        let mut suspect = None;
        let mut reserved = None;
        loop {
            let began = Instant::now();
            let error = match self.attempt(suspect.take(), &mut reserved).await {
                Ended::Decided(result, unfinished) => return (result, Some(unfinished)),
                Ended::Refused(error) => return (Err(error), None),
                Ended::Blocked => {
                    Error::unavailable("a key of the write", "other writes use it all the time")
                }
                Ended::Failed(error, key) => {
                    (suspect, reserved) = (Some(key), None);
                    error
                }
            };
            let pause = pause_max.mul_f64(Randomness.below(1_000) as f64 / 1_000.0);
            pause_max = (pause_max * 2).min(PAUSE_MAX);
            if is_abandoned() || Instant::now() + pause + PAUSE_MAX >= self.until {
                return (Err(error), None);
            }
            // Younger writes wait for this one, so the time that it has waited counts.
            sleep_until(began + pause).await;
        }
    }

    async fn attempt(&self, suspect: Option<Key>, reserved: &mut Option<Reserved>) -> Ended {
        let replica = match self.first_shard().await {
            Ok(replica) => replica,
            Err(error) => return Ended::Refused(error),
        };
        let claim = Claim::of_write(self.write);
        // A write that waits for a failed shard must not block keys here.
        *reserved = if suspect.is_none() { replica.maybe_reserve(&claim) } else { None };
        match replica.wait_turn(&claim, self.until).await {
            Ok(()) => self.attempt_in(replica, suspect).await,
            Err(_) if reserved.is_some() => Ended::Blocked,
            Err(error) => Ended::Refused(error),
        }
    }

    async fn attempt_in(&self, replica: Replica, suspect: Option<Key>) -> Ended {
        let (running, bounds, divided) = match self.begin(&replica) {
            Ok(begun) => begun,
            Err(error) => return Ended::Refused(error),
        };
        let attempt = running.attempt;
        let parts = &divided.others;
        let unfinished = |running, committed| Unfinished::of(running, committed, self.write, parts);
        let answers = match self.prepare(attempt, parts, suspect).await {
            Ok(answers) => answers,
            Err((error, key)) => {
                unfinished(running, None).finish(self.host).await;
                return Ended::Failed(error, key);
            }
        };
        let Some(elsewhere) = divided.elsewhere(&answers) else {
            let prepared = parts.iter().zip(&answers).filter(|(_, answer)| **answer != StepOutcome::Blocked);
            let prepared: Vec<Part> = prepared.map(|(part, _)| part.clone()).collect();
            Unfinished::of(running, None, self.write, &prepared).finish(self.host).await;
            return Ended::Blocked;
        };
        if let Err(error) = check_clocks(&replica, &answers) {
            unfinished(running, None).finish(self.host).await;
            return Ended::Refused(error);
        }
        let (request, part) = (self.write.id, divided.first.clone());
        let commit = Commit { attempt, bounds, request, part, elsewhere };
        match replica.step(Step::Commit(commit)).await {
            Ok(StepOutcome::Decided { outcome, committed }) => {
                let version = match outcome {
                    WriteOutcome::Done { version, .. } if committed && version != Timestamp::ZERO => {
                        Some(version)
                    }
                    _ => None,
                };
                Ended::Decided(replica.answer_to(request, outcome), unfinished(running, version))
            }
            Ok(_) => {
                unfinished(running, None).finish(self.host).await;
                Ended::Blocked
            }
            Err(error) if error.effect() == Effect::None => {
                unfinished(running, None).finish(self.host).await;
                Ended::Refused(error)
            }
            Err(error) => {
                running.keep();
                Ended::Refused(Error::Unknown { request, reason: error.to_string() })
            }
        }
    }

    /// Looks up the first shard, and waits until its clock has reached the time in the request id.
    async fn first_shard(&self) -> Result<Replica> {
        let replica = self.host.registry.shard_of(self.write.first_key())?;
        replica.group().leading()?;
        let now_ms = replica.answered(Timestamp::ZERO).timestamp.wall_ms();
        let ahead_ms = self.write.id.wall_ms().saturating_sub(now_ms);
        if ahead_ms > AHEAD_MS_MAX {
            return Err(Error::ClockAhead { wait: Duration::from_millis(ahead_ms) });
        }
        // Even a sleep of no time lasts until the next millisecond of the timer.
        if ahead_ms > 0 {
            sleep(Duration::from_millis(ahead_ms)).await;
        }
        Ok(replica)
    }

    /// Looks up the shards of all keys.
    fn begin(&self, replica: &Replica) -> Result<(RunningAttempt, u64, Divided)> {
        let WriteKind::Keys { conditions, operations } = &self.write.kind else {
            return Err(Error::Internal("a range is deleted in one shard".to_owned()));
        };
        let first_key = self.write.first_key();
        let (term, shard) = (replica.group().leading()?, replica.reader().descriptor());
        let range_of = |key: &Key| {
            let known = self.host.locate_shard(key).map(|shard| shard.range);
            known.unwrap_or_else(|| KeyRange::of_key(key))
        };
        let divided = Divided::of(conditions, operations, &shard.range, range_of);
        if divided.others.is_empty() || !shard.range.contains(first_key) {
            return Err(Error::StaleEpoch { group: shard.id.group(), current: vec![shard] });
        }
        let running = self.host.transactions.begin(shard.id, term);
        Ok((running, shard.epoch.bounds, divided))
    }

    /// Stores the intents in all other shards. Returns the first error and the key of its shard.
    async fn prepare(
        &self,
        attempt: Attempt,
        parts: &[Part],
        suspect: Option<Key>,
    ) -> Result<Vec<StepOutcome>, (Error, Key)> {
        let left = self.until.saturating_duration_since(Instant::now());
        let until = Instant::now() + PREPARE_MAX.min(left / 2);
        // Without intents elsewhere, the attempt may wait for older writes too.
        let may_wait = parts.len() == 1;
        let is_suspect = |part: &&Part| suspect.as_ref().is_some_and(|key| part.keys().any(|own| own == key));
        if let Some(part) = parts.iter().find(is_suspect) {
            // It is repeated below, which changes nothing.
            self.prepare_part(attempt, part, may_wait, until).await?;
        }
        let prepared = parts.iter().map(|part| self.prepare_part(attempt, part, may_wait, until));
        join_all(prepared).await.into_iter().collect()
    }

    async fn prepare_part(
        &self,
        attempt: Attempt,
        part: &Part,
        may_wait: bool,
        until: Instant,
    ) -> Result<StepOutcome, (Error, Key)> {
        let (first_key, request) = (self.write.first_key().clone(), self.write.id);
        let prepare = Prepare { attempt, first_key, request, part: part.clone() };
        let step = match self.host.members.all_support(KEPT_HISTORY_FEATURE_LEVEL) {
            true => Step::PrepareKeepingHistory(prepare),
            false => Step::Prepare(prepare),
        };
        let sent = send_step(self.host, StepRequest { step, may_wait }, until);
        sent.await.map_err(|error| (error, part.keys().next().cloned().unwrap_or_default()))
    }
}

/// The versions get a timestamp above those of all intents, and later steps one above that. A wrong clock must not spread
/// in this way.
fn check_clocks(replica: &Replica, answers: &[StepOutcome]) -> Result<()> {
    let now_ms = replica.answered(Timestamp::ZERO).timestamp.wall_ms();
    let apart_ms = answers.iter().map(|answer| match answer {
        StepOutcome::Prepared { timestamp, .. } => timestamp.wall_ms().abs_diff(now_ms),
        _ => 0,
    });
    let apart_ms = apart_ms.max().unwrap_or(0);
    if apart_ms <= OBSERVE_AHEAD_MS_MAX {
        return Ok(());
    }
    let reason = format!("its clock and that of another shard of the write differ by {apart_ms} ms");
    Err(Error::unavailable(replica.group().id(), reason))
}

/// A decided attempt whose intents are still there.
pub(super) struct Unfinished {
    running: RunningAttempt,
    committed: Option<Timestamp>,
    first_key: Key,
    ranges: Vec<KeyRange>,
}

impl Unfinished {
    fn of(
        running: RunningAttempt,
        committed: Option<Timestamp>,
        write: &Write,
        parts: &[Part],
    ) -> Unfinished {
        let ranges = parts.iter().map(range_of).collect();
        Unfinished { running, committed, first_key: write.first_key().clone(), ranges }
    }

    /// Turns the intents into versions, or removes them.
    async fn finish(self, host: &Host) {
        let Unfinished { running, committed, first_key, ranges } = self;
        let attempt = running.attempt;
        // Without a commit, other nodes may remove the intents too.
        let _finishing = committed.map(|_| running);
        let until = Instant::now() + if committed.is_some() { FINISH_MAX } else { CLEAN_UP_MAX };
        let finished = finish(host, (attempt, first_key), ranges, committed, until).await;
        if let Err(error) = finished {
            debug!(%attempt, %error, "write not finished in all shards; this is repeated");
        }
    }
}

/// Finishes the intents of an attempt in all of these ranges, and then removes the commit record.
pub(super) async fn finish(
    host: &Host,
    (attempt, first_key): (Attempt, Key),
    ranges: Vec<KeyRange>,
    committed: Option<Timestamp>,
    until: Instant,
) -> Result<()> {
    let finished = ranges.into_iter().map(|range| finish_range(host, attempt, range, committed, until));
    join_all(finished).await.into_iter().collect::<Result<()>>()?;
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
