//! The large writes and steps of a shard, from their arrival at the proposer to their outcome.
//!
//! They wait here and not in the log, so that small writes pass them and they can still be refused. `large_queue.rs` decides
//! their order, and `large_window.rs` how many are proposed at once.
//!
//! - **An equal repetition joins the attempt that waits or is in flight.** Otherwise an overloaded shard would log most
//!   writes several times.
//! - **A caller is refused before its deadline,** while it is certain that its write had no effect.
//! - **Large work waits while the engine is behind.** Otherwise the thread that applies would have to empty its buffer.
//!   It waits less while expiry is late, whose deletions are large work.
//! - **Large work waits while openraft may refuse it** because of slow followers, which the retries would keep slow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_base::injected::is_injected;
use quorate_base::telemetry::metrics;
use quorate_base::types::RequestId;
use quorate_base::types::request::Write;
use quorate_base::types::transaction::{Commit, Prepare, Step};
use quorate_storage::shard::ShardReader;
use quorate_storage::shard::command::Answer;

use crate::node::replicas::large_queue::{LargeItem, LargeQueue};
use crate::node::replicas::large_window::{LargeWindow, SentEntry};
use crate::raft::Group;

/// How often waiting work looks at what holds it back, and at its callers.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// While the engine is behind, an entry is still sent this long after the last one: small writes alone can keep it behind.
const SHARE_INTERVAL: Duration = Duration::from_millis(250);
/// The same while expiry is late. Its deletions and large renewals then get ten times as many entries.
const SHARE_INTERVAL_LATE: Duration = Duration::from_millis(25);
/// After this time without small writes, large work gets longer entries.
const ALONE_AFTER: Duration = Duration::from_secs(2);

/// What is proposed.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Work {
    /// See [`PendingWrite`](crate::node::replicas::pending::PendingWrite).
    Write {
        write: Write,
        bounds: Option<u64>,
    },
    Step(Step),
}

/// Large work and its callers.
pub(super) struct Job {
    work: Work,
    cost: usize,
    is_urgent: bool,
    callers: Vec<Caller>,
}

struct Caller {
    /// If the job still waits at this time, the caller is refused.
    too_late: Option<Instant>,
    outcome: oneshot::Sender<Result<Answer>>,
}

impl Job {
    /// The caller waits until `until`, and a third of that time is left for the entry. It receives the answer to an entry
    /// with only this work.
    pub(super) fn new(
        work: Work,
        is_urgent: bool,
        until: Option<Instant>,
        outcome: oneshot::Sender<Result<Answer>>,
    ) -> Job {
        let cost = match &work {
            Work::Write { write, .. } => write.cost(),
            Work::Step(step) => step.cost(),
        };

        let now = Instant::now();
        let too_late = until.map(|until| now + until.saturating_duration_since(now) / 3 * 2);
        Job { work, cost, is_urgent, callers: vec![Caller { too_late, outcome }] }
    }

    pub(super) fn work(&self) -> &Work {
        &self.work
    }

    pub(super) fn answer(self, answer: &Result<Answer>) {
        for caller in self.callers {
            // A caller that has given up retries with the same request id.
            let _ = caller.outcome.send(answer.clone());
        }
    }

    /// Refuses the callers that have waited too long. Returns whether any other still waits.
    fn keep_waiting_callers(&mut self, now: Instant, refusal: impl Fn() -> Error) -> bool {
        let is_done = |caller: &mut Caller| {
            caller.outcome.is_closed() || caller.too_late.is_some_and(|too_late| too_late <= now)
        };
        for caller in self.callers.extract_if(.., is_done) {
            let _ = caller.outcome.send(Err(refusal()));
        }
        !self.callers.is_empty()
    }

    /// A write must get a timestamp above the time in its id.
    fn is_ahead_of(&self, now_ms: u64) -> bool {
        matches!(&self.work, Work::Write { write, .. } if write.id.wall_ms() > now_ms)
    }
}

/// A job, and since when it waits.
struct WaitingJob {
    job: Job,
    arrived: Instant,
}

impl LargeItem for WaitingJob {
    fn request(&self) -> RequestId {
        match &self.job.work {
            Work::Write { write, .. } => write.id,
            Work::Step(
                Step::Prepare(Prepare { request, .. })
                | Step::PrepareKeepingHistory(Prepare { request, .. })
                | Step::Commit(Commit { request, .. }),
            ) => *request,
            // These are never large.
            Work::Step(Step::Protect(_) | Step::Finish(_) | Step::Forget(_)) => RequestId::default(),
        }
    }

    fn cost(&self) -> usize {
        self.job.cost
    }

    fn is_urgent(&self) -> bool {
        self.job.is_urgent
    }

    fn can_share_entry_with(&self, other: &WaitingJob) -> bool {
        matches!(self.job.work, Work::Step(_)) == matches!(other.job.work, Work::Step(_))
    }
}

/// The jobs of an entry in flight.
struct ProposedEntry {
    jobs: Vec<Job>,
    entry: SentEntry,
}

/// The number of an entry, and an answer for each of its jobs.
pub(super) struct EntryAnswers {
    number: u64,
    answers: Vec<Result<Answer>>,
}

pub(super) struct LargeWork {
    group: Group,
    reader: ShardReader,
    is_expiry_late: Arc<AtomicBool>,
    queue: LargeQueue<WaitingJob>,
    window: LargeWindow,
    /// The origin of the window's times.
    started: Instant,
    proposed: BTreeMap<u64, ProposedEntry>,
    answers: FuturesUnordered<BoxFuture<'static, EntryAnswers>>,
    last_number: u64,
    last_sent: Instant,
    next_check: Instant,
}

impl LargeWork {
    pub(super) fn new(group: Group, reader: ShardReader, is_expiry_late: Arc<AtomicBool>) -> LargeWork {
        let now = Instant::now();
        LargeWork {
            group,
            reader,
            is_expiry_late,
            queue: LargeQueue::new(),
            window: LargeWindow::new(),
            started: now,
            proposed: BTreeMap::new(),
            answers: FuturesUnordered::new(),
            last_number: 0,
            last_sent: now,
            next_check: now,
        }
    }

    /// Queues a job, or adds its callers to an equal one.
    pub(super) fn receive(&mut self, job: Job) {
        let new = WaitingJob { job, arrived: Instant::now() };
        let in_flight = self.proposed.values_mut().flat_map(|entry| &mut entry.jobs);
        let waiting = self.queue.with_rank_of(&new).map(|waiting| &mut waiting.job);
        let equal = in_flight.chain(waiting).find(|other| other.work == new.job.work);
        if let Some(equal) = equal.filter(|_| !is_injected("repetition-logged-again")) {
            equal.callers.retain(|caller| !caller.outcome.is_closed());
            equal.callers.extend(new.job.callers);
            return;
        }

        for rejected in self.queue.push(new) {
            rejected.job.answer(&Err(large_writes_overloaded()));
        }
    }

    /// When [`LargeWork::take_entry`] must be called at the latest.
    pub(super) fn deadline(&self) -> Option<Instant> {
        if self.queue.is_empty() { None } else { Some(self.next_check) }
    }

    /// Whether [`LargeWork::take_entry`] may return jobs.
    pub(super) fn may_send(&self) -> bool {
        !self.queue.is_empty() && self.window.has_room()
    }

    /// The jobs of the next entry, if one may be sent now. They are either writes or steps. `last_small` is when the last
    /// entry with small ones was sent.
    pub(super) fn take_entry(&mut self, now_ms: u64, last_small: Instant) -> Vec<Job> {
        if self.queue.is_empty() {
            return Vec::new();
        }

        let now = Instant::now();
        if now >= self.next_check {
            let refusal = || reason_of_wait(&self.group, large_writes_overloaded());
            self.queue.retain(|waiting| waiting.job.keep_waiting_callers(now, refusal));
            self.next_check = now + CHECK_INTERVAL;
        }

        let entry_cost = self.window.next_entry_cost(now >= last_small + ALONE_AFTER);
        let is_expiry_late = self.is_expiry_late.load(Ordering::Relaxed);
        let share_interval = if is_expiry_late { SHARE_INTERVAL_LATE } else { SHARE_INTERVAL };
        let waits_for_engine = || self.reader.is_engine_behind() && now < self.last_sent + share_interval;
        if !self.window.has_room() || waits_for_engine() || self.group.unanswered_for().is_some() {
            return Vec::new();
        }

        let taken = self.queue.take_entry(entry_cost, |waiting| !waiting.job.is_ahead_of(now_ms));
        let end_wait = |WaitingJob { job, arrived }| {
            metrics::large_write_waited(now - arrived);
            job
        };
        taken.into_iter().map(end_wait).collect()
    }

    /// Records the jobs of an entry that was proposed at `sent`. `answers` has one answer for each.
    pub(super) fn record_proposed(
        &mut self,
        jobs: Vec<Job>,
        sent: Instant,
        answers: BoxFuture<'static, Vec<Result<Answer>>>,
    ) {
        let entry = self.window.record_sent(jobs.iter().map(|job| job.cost).sum(), sent - self.started);
        self.last_sent = sent;
        self.last_number += 1;

        let number = self.last_number;
        self.proposed.insert(number, ProposedEntry { jobs, entry });
        self.answers.push(answers.map(move |answers| EntryAnswers { number, answers }).boxed());
    }

    /// Waits until an entry is done. `None` without entries in flight. Cancel-safe.
    pub(super) async fn next_answers(&mut self) -> Option<EntryAnswers> {
        if self.answers.is_empty() { None } else { self.answers.next().await }
    }

    /// Answers the callers of an entry.
    pub(super) fn finish(&mut self, EntryAnswers { number, answers }: EntryAnswers) {
        let ProposedEntry { jobs, entry } = self.proposed.remove(&number).expect("an entry is done once");
        if answers.iter().all(Result::is_ok) {
            self.window.record_applied(entry, self.started.elapsed());
        } else {
            self.window.record_failed(entry);
        }

        for (job, answer) in jobs.into_iter().zip(&answers) {
            job.answer(answer);
        }
    }

    /// Refuses all jobs that were not proposed.
    pub(super) fn refuse_waiting(&mut self, refusal: &Error) {
        for waiting in self.queue.take_all() {
            waiting.job.answer(&Err(refusal.clone()));
        }
    }
}

/// The error for a caller that has waited too long. A client stays with an overloaded leader, but must leave one that is cut off.
pub(super) fn reason_of_wait(group: &Group, overloaded: Error) -> Error {
    if group.unanswered_for().is_some_and(|time| time > group.lease()) {
        return Error::unavailable(group.id(), "its leader gets no answer from a majority");
    }
    overloaded
}

/// The error for a large write that finds too many others before it.
pub(super) fn large_writes_overloaded() -> Error {
    Error::Overloaded {
        queue: "the shard's queue of large writes".to_string(),
        retry_after: Duration::from_millis(100),
    }
}
