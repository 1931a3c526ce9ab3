//! Runs the function of a transaction until it commits: decides when, and how, the next run begins.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_base::env::sync::Locked;
use quorate_base::types::{Key, Ttl, Value};

use super::delay::{Delay, LostRun};
use super::{Committed, FunctionError, Run, RunOutcome, Transaction, TransactionError, WRITE_TIME_MIN};
use crate::kv::Kv;
use crate::lines::{Subject, Ticket, Turn};
use crate::read_set::Conflict;

/// The pause between quick runs of a function starts here, and doubles up to `PAUSE_QUICK_MAX`.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
const PAUSE_QUICK_MAX: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// After a run that has scanned, each conflict multiplies the pause by this factor. After a few conflicts, the runs of
/// dozens of clients must fit into one pause.
const GROWTH_AFTER_SCAN: u32 = 8;
/// Limits a long pause to `left * (left / HURRY_SCALE)`, where `left` is the time until the deadline.
/// See `pause_after` for the reason.
const HURRY_SCALE: Duration = Duration::from_secs(40);
/// A transaction with a scan is starving if it has run this often, and has less than this time left.
const STARVING_RUNS: u32 = 8;
const STARVING_LEFT: Duration = Duration::from_secs(3);
const PAUSE_STARVING: Duration = Duration::from_millis(1);
/// After so many conflicts, a transaction asks the nodes to delay other writes of what it has read.
const CONFLICTS_BEFORE_DELAY: u32 = 2;
/// A reader of busy ranges gives up after so many runs that a delay could not protect: its fifth run.
const UNPROTECTED_RUNS_MAX: u32 = 3;

impl Kv {
    /// Runs a function that reads and changes keys. Either all of its changes are applied, at one moment at which
    /// everything that it has read is current, or none. Otherwise the function runs again, until the deadline of the
    /// client.
    ///
    /// After a conflict, the transactions of this client and its clones that lost on the same key run one at a time.
    /// While nodes are overloaded, runs wait in the client, and fail with [`Error::Overloaded`] shortly before the deadline.
    ///
    /// The function can run several times, so it must have no other effects. While it runs, it can see values of
    /// different moments, and must not panic because of them. It borrows what it needs, so it is not `async move`.
    /// A transaction reads up to 1,000 keys, also with scans, and changes up to 1,000. To read a key that others may change meanwhile,
    /// use [`Kv::get`] inside the function.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if other writes changed the keys in every run. [`Error::Unknown`] if the outcome of the
    /// write was still unknown at the deadline. The write has been repeated with the same request id until then, and the
    /// function does not run again. See also [`TransactionError::out_of_bounds`].
    ///
    /// # Examples
    /// ```no_run
    #[doc = include_str!("../examples/transaction.rs")]
    /// ```
    pub async fn transact<T, F>(
        &self,
        // Not `AsyncFnMut`: its future could not be spawned, since no bound can say that it is `Send`.
        mut function: impl FnMut(Transaction) -> F,
    ) -> Result<Committed<T>, TransactionError>
    where
        F: Future<Output = Result<T, FunctionError>>,
    {
        let mut runs = Runs::new(self);
        let mut first_ended = None;
        loop {
            // First the place, or other writes would be delayed during the wait for it.
            let mut place = self.places().take(runs.began, first_ended, runs.until).await?;
            let mut delay = runs.prepare_run().await;
            let began = Instant::now();
            let run = Arc::<Mutex<Run>>::default();
            let txn = Transaction { kv: delay.kv.clone(), until: runs.until, run: Arc::clone(&run) };
            let returned = function(txn).await;
            let run = std::mem::take(&mut *run.locked());

            let is_read_only = returned.is_err() || run.changes.is_empty();
            if !is_read_only {
                delay.end_ranges().await;
            }

            let contested = if returned.is_ok() { run.contested() } else { Vec::new() };
            let commit = match runs.ticket.begin_commit(contested.clone()) {
                Ok(commit) => commit,
                Err(subject) => {
                    drop(place);
                    first_ended = first_ended.or_else(|| Some(Instant::now()));
                    delay.end().await;
                    runs.wait_for_turn(subject).await?;
                    continue;
                }
            };

            let outcome = run.end(returned, &mut place, &delay.kv, runs.until).await;
            drop(commit);
            drop(place);
            let took = began.elapsed();
            first_ended = first_ended.or(Some(began + took));
            delay.end().await;
            match outcome {
                Ok(RunOutcome::Committed(committed)) => return Ok(committed),
                Ok(RunOutcome::Conflict(conflict)) => {
                    let is_unprotected =
                        matches!(conflict, Conflict::Range(_)) && delay.has_failed_to_protect(took);
                    runs.unprotected += u32::from(is_read_only && is_unprotected);
                    runs.wait_after(conflict, LostRun { read: run.read, is_read_only }, &contested, took)
                        .await?;
                }
                Err(error) => return Err(runs.cause_of(error, began)),
            }
        }
    }

    /// Starts the time to live of a key again, and keeps its value: as for a session that is in use. Without `ttl`, it is
    /// the one with which the key was stored. Returns whether the key existed. A key that has expired stays absent.
    ///
    /// It reads, sends and stores the whole value again, so keep that small.
    pub async fn renew(&self, key: Key, ttl: Option<Ttl>) -> Result<bool> {
        self.renew_value(key, None, ttl).await
    }

    /// Like [`Kv::renew`], only if the key has this value. A worker whose lease has ended then does not renew that of the next
    /// owner. Returns whether the key had the value.
    pub async fn renew_if(&self, key: Key, value: Value, ttl: Option<Ttl>) -> Result<bool> {
        self.renew_value(key, Some(value), ttl).await
    }

    async fn renew_value(&self, key: Key, expected: Option<Value>, ttl: Option<Ttl>) -> Result<bool> {
        let renewed = self.transact(async |txn| {
            let Some(stored) = txn.get_stored(&key).await? else { return Ok(false) };
            if expected.as_ref().is_some_and(|expected| *expected != stored.value) {
                return Ok(false);
            }

            if let Some(ttl) = ttl.or(stored.ttl) {
                txn.put_with_ttl(&key, stored.value, ttl);
            }
            Ok(true)
        });
        match renewed.await {
            Ok(committed) => Ok(committed.returned),
            Err(TransactionError::Request(error)) => Err(error),
            Err(TransactionError::Function(error)) => Err(Error::Internal(error.to_string())),
        }
    }
}

/// What a transaction knows between its runs.
struct Runs<'a> {
    kv: &'a Kv,
    began: Instant,
    until: Instant,
    ticket: Ticket,
    conflicts: u32,
    /// The runs that only read, and that a delay could not protect.
    unprotected: u32,
    last_lost: Option<LostRun>,
    /// Why the transaction has not committed so far.
    obstacle: Option<Error>,
}

impl Runs<'_> {
    fn new(kv: &Kv) -> Runs<'_> {
        let began = Instant::now();
        let until = began + kv.sender().deadline();
        let ticket = Ticket::new(Arc::clone(kv.lines()), kv.keyspace().cloned());
        Runs { kv, began, until, ticket, conflicts: 0, unprotected: 0, last_lost: None, obstacle: None }
    }

    fn time_left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    /// Writes without a read never conflict, so they could beat every run.
    async fn prepare_run(&self) -> Delay {
        match &self.last_lost {
            Some(lost) if self.conflicts >= CONFLICTS_BEFORE_DELAY => {
                Box::pin(Delay::begin(self.kv, lost, self.until)).await
            }
            Some(_) | None => Delay::none(self.kv),
        }
    }

    /// Waits until the next run may begin. `took` is the duration of the one that has lost.
    async fn wait_after(
        &mut self,
        conflict: Conflict,
        lost: LostRun,
        contested: &[Subject],
        took: Duration,
    ) -> Result<()> {
        self.conflicts += 1;
        if self.unprotected >= UNPROTECTED_RUNS_MAX {
            return Err(too_busy(&conflict, self.conflicts));
        }

        // Only a commit makes other writes to its ranges wait.
        let has_scanned = !lost.read.ranges().is_empty() && !lost.is_read_only;
        self.last_lost = Some(lost);

        let reason =
            format!("other writes have changed it in each of {} runs; nothing was changed", self.conflicts);
        let obstacle = Error::unavailable(&conflict, reason);
        self.obstacle = Some(obstacle.clone());

        // After one change of a key that a crowd only reads, such as a price, its runs do not disturb each other.
        let needs_line = |subject: &Subject| contested.contains(subject) || self.conflicts > 1;
        if let Some(subject) = conflict.subject().filter(needs_line)
            && self.wait_for_turn(subject).await? == Turn::AfterWait
        {
            return Ok(());
        }

        let left = self.time_left();
        let pause = pause_after(self.conflicts, took, has_scanned, left, self.kv.sender().ids().jitter());
        if pause >= left {
            return Err(obstacle);
        }
        sleep(pause).await;
        Ok(())
    }

    async fn wait_for_turn(&mut self, subject: Subject) -> Result<Turn> {
        let reason = "other transactions of this client have used it until the deadline; nothing was changed";
        let obstacle = Error::unavailable(&subject, reason);
        match self.ticket.wait_for_turn(subject, self.until).await {
            Turn::Never => Err(obstacle),
            turn @ (Turn::AtOnce | Turn::AfterWait) => {
                self.obstacle.get_or_insert(obstacle);
                Ok(turn)
            }
        }
    }

    /// If the conflicts have left a run too little time, they are the cause of its timeout.
    fn cause_of(&mut self, error: TransactionError, run_began: Instant) -> TransactionError {
        let is_timeout = matches!(error, TransactionError::Request(Error::Timeout { .. }));
        match self.obstacle.take() {
            Some(obstacle) if is_timeout && run_began + WRITE_TIME_MIN > self.until => obstacle.into(),
            Some(_) | None => error,
        }
    }
}

fn too_busy(conflict: &Conflict, runs: u32) -> Error {
    let reason = format!(
        "other writes have changed it in each of {runs} runs; to delay them, a transaction needs the right to write it, and \
         must take less than 250 ms; read at one timestamp instead"
    );
    Error::unavailable(conflict, reason)
}

/// The pause after a conflict. `took` is the duration of the last run, and `left` the time until the deadline.
///
/// - Failing runs delay the run that succeeds, most of all if they have scanned. So a pause is a multiple of `took`.
/// - Pauses shrink toward the deadline, so that the transactions that have waited longest try most often.
/// - The jitter reduces a pause by up to half, so that competing transactions do not collide again.
fn pause_after(runs: u32, took: Duration, has_scanned: bool, left: Duration, jitter: f64) -> Duration {
    // A run that begins directly after a conflict is just behind the next run of the winner, and nearly always loses. One that
    // begins during the commit of the winner waits for it, and is then ahead. So the pause is a random part of a run.
    if has_scanned && runs >= STARVING_RUNS && left < STARVING_LEFT {
        return PAUSE_STARVING + took.min(PAUSE_QUICK_MAX).mul_f64(jitter);
    }

    let factor = if has_scanned { GROWTH_AFTER_SCAN.saturating_pow(runs - 1) } else { runs };
    let deadline_limit = left.mul_f64(left.div_duration_f64(HURRY_SCALE).min(1.0));
    let long = took.saturating_mul(factor).min(PAUSE_MAX).min(deadline_limit);
    let quick = PAUSE_FIRST.saturating_mul(1 << (runs - 1).min(10)).min(PAUSE_QUICK_MAX);
    long.max(quick).mul_f64(1.0 - jitter / 2.0)
}
