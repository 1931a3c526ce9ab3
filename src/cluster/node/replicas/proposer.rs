//! Proposes the writes of one replica's shard. Only this task assigns their timestamps. It combines waiting
//! writes into log entries, as `batcher.rs` decides. While the replica is not the leader, it answers every write
//! with the leader's node.
//!
//! - **Timestamps rise along the log.** One task assigns the timestamps and proposes the entries, in the same
//!   order. A new leader first waits until it has applied all entries of earlier leaders, and then sets its
//!   clock above the last timestamp and `Row::ceiling`.
//! - **A request id from before the shard's history began is refused here**, because its write can be part of a restored
//!   state: see `beginning.rs`. The first entry of a cluster records its beginning.
//! - **Timestamps stay close to the time of most nodes,** even if the clock of this one is wrong: see
//!   `cluster_clock.rs`.
//! - **An entry is proposed only in the term** in which it got its timestamps.
//! - **A write's timestamp is above the time in its request id,** so that the search for an earlier attempt
//!   only needs versions above that time. The time in the id is compared with the hybrid clock: the later of
//!   the wall clock and the last timestamp. A request id slightly ahead of that clock waits here until the
//!   clock has passed it.
//! - **Large writes and steps wait before the log, and small ones pass them:** see `large_work.rs`.
//! - **Steps wait while openraft would refuse them** because of slow followers. A refused step aborts the attempt of its
//!   write, and the retries would keep the followers slow.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all, ready};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep};

use quorate_api::error::{Error, Result};
use quorate_base::hlc;
use quorate_base::injected::is_injected;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::Queue;
use quorate_base::types::request::WriteOutcome;
use quorate_base::types::shard::Epoch;
use quorate_base::types::{RequestId, Timestamp};
use quorate_storage::shard::command::{Answer, Body, Command, Header};
use quorate_storage::shard::{Row, ShardReader};

use crate::node::replicas::batcher::{Batcher, DISTANT_INTERVAL};
use crate::node::replicas::cluster_clock::ClusterClock;
use crate::node::replicas::large_work::{EntryAnswers, Job, LargeWork, Work};
use crate::node::replicas::pending::{
    PendingChange, PendingWrite, StepCaller, WriteCaller, fail_writes, finish_steps, finish_writes, stopping,
};
use crate::raft::{Group, Leadership};

/// Full: the write is rejected as Overloaded.
const WRITES_WAITING_MAX: usize = 4_096;
/// Full: the change is rejected as Overloaded.
const CHANGES_WAITING_MAX: usize = 1_024;
/// How often the proposer lets all other ready tasks run before it sends an entry. Their writes then share the
/// entry, its sync and its round trip.
const GATHERING_PASSES: usize = 2;
/// How long after the end of the leader's lease small steps wait for a new one. Limited, since the majority may be lost.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(2);
/// A request id further ahead of the clock than this is rejected. A smaller difference waits.
const AHEAD_MS_MAX: u64 = 1_000;

/// Where a replica sends the work for its proposer.
pub(super) struct ProposerInputs {
    pub(super) writes: mpsc::Sender<PendingWrite>,
    pub(super) changes: mpsc::Sender<PendingChange>,
    pub(super) large_jobs: mpsc::Sender<Job>,
    pub(super) is_expiry_late: Arc<AtomicBool>,
}

/// Answers the callers of an entry when it is done.
type Answering = BoxFuture<'static, ()>;

/// The task's state.
pub(super) struct Proposer {
    group: Group,
    reader: ShardReader,
    clock: ClusterClock,
    hlc: hlc::Clock,
    writes: mpsc::Receiver<PendingWrite>,
    changes: mpsc::Receiver<PendingChange>,
    large_jobs: mpsc::Receiver<Job>,
    leadership: watch::Receiver<Leadership>,
    role: Role,
    batcher: Batcher<PendingWrite, PendingChange>,
    large: LargeWork,
    /// When the replica was opened, and the origin of the batcher's times.
    started: Instant,
    /// Writes whose request id is ahead of the clock, by the millisecond at which the clock reaches it.
    early: BTreeMap<u64, Vec<PendingWrite>>,
    early_count: usize,
    /// The proposed entries, except those of large work.
    in_flight: FuturesUnordered<Answering>,
    /// Fires when the next entry is due. It is reused: a new timer for each entry would be the runtime's earliest, and
    /// would wake the thread that waits for timers.
    entry_timer: Pin<Box<Sleep>>,
}

/// Whether the proposer may propose.
enum Role {
    /// No: another replica is the leader.
    Following,
    /// Not yet: earlier entries are still being applied at the start of a new term. Writes wait.
    Preparing { term: u64, barrier: BoxFuture<'static, Result<()>> },
    /// Yes, in this term.
    Leading { term: u64 },
}

impl Role {
    /// Returns when the barrier is done, or never if there is none. Cancel-safe.
    async fn prepared(&mut self) -> Event {
        match self {
            Role::Preparing { term, barrier } => Event::Prepared(*term, barrier.await),
            Role::Following | Role::Leading { .. } => futures::future::pending().await,
        }
    }
}

/// What wakes the task.
enum Event {
    Stopped,
    LeadershipChanged,
    /// The barrier of this term is done.
    Prepared(u64, Result<()>),
    /// The callers of an entry in flight have their answers.
    EntryDone,
    LargeEntryDone(EntryAnswers),
    /// The next entry may be due.
    BatchTimeout,
    Write(PendingWrite),
    Change(PendingChange),
    LargeJob(Job),
    /// The clock should have reached the request id of an early write.
    ClockCaughtUp,
}

impl Proposer {
    /// Creates the proposer of a replica.
    pub(super) fn new(group: Group, reader: ShardReader, clock: ClusterClock) -> (Proposer, ProposerInputs) {
        let (write_sender, writes) = mpsc::channel(WRITES_WAITING_MAX);
        let (change_sender, changes) = mpsc::channel(CHANGES_WAITING_MAX);
        let (job_sender, large_jobs) = mpsc::channel(WRITES_WAITING_MAX);
        let inputs = ProposerInputs {
            writes: write_sender,
            changes: change_sender,
            large_jobs: job_sender,
            is_expiry_late: Arc::default(),
        };

        // The first event then sets the role, even if the replica is already the leader.
        let mut leadership = group.leadership();
        leadership.mark_changed();

        let proposer = Proposer {
            large: LargeWork::new(group.clone(), reader.clone(), Arc::clone(&inputs.is_expiry_late)),
            group,
            reader,
            clock,
            hlc: hlc::Clock::default(),
            writes,
            changes,
            large_jobs,
            leadership,
            role: Role::Following,
            batcher: Batcher::new(),
            started: Instant::now(),
            early: BTreeMap::new(),
            early_count: 0,
            in_flight: FuturesUnordered::new(),
            entry_timer: Box::pin(sleep(DISTANT_INTERVAL)),
        };
        (proposer, inputs)
    }

    /// Runs until the last sender of writes is dropped or the group stops.
    pub(super) async fn run(mut self) {
        loop {
            let event = self.next().await;
            match event {
                Event::Stopped => return,
                Event::Change(pending) => self.receive_changes(Some(pending)).await,
                other => self.handle(other),
            }
            self.gather_ready().await;

            // Decide this first: sending writes postpones the deadline of the steps, which could starve them.
            let sends_steps = is_due(self.steps_deadline());
            while is_due(self.writes_deadline()) {
                self.propose_small_writes().await;
            }
            if sends_steps {
                self.propose_small_steps().await;
            }
            self.propose_large_work().await;
        }
    }

    /// Waits for the next event. All arms are cancel-safe: everything received becomes an event.
    async fn next(&mut self) -> Event {
        let accepts_writes = self.batcher.accepts_writes();
        let accepts_changes = self.batcher.accepts_steps();
        let preparing = matches!(self.role, Role::Preparing { .. });

        let deadlines = [self.writes_deadline(), self.steps_deadline(), self.large.deadline()];
        let entry_due = deadlines.into_iter().flatten().min();
        if let Some(entry_due) = entry_due.filter(|due| *due != self.entry_timer.deadline()) {
            self.entry_timer.as_mut().reset(entry_due);
        }

        let early_due = self.early.keys().next().copied();
        let now = self.now_ms();
        // Limited, since the wall clock may be set back in the meantime.
        let wait = early_due.map_or(0, |due| due.saturating_sub(now).min(AHEAD_MS_MAX));

        tokio::select! {
            biased;
            changed = self.leadership.changed() => match changed {
                Ok(()) => Event::LeadershipChanged,
                Err(_) => Event::Stopped,
            },
            prepared = self.role.prepared(), if preparing => prepared,
            Some(()) = self.in_flight.next(), if !self.in_flight.is_empty() => Event::EntryDone,
            Some(answers) = self.large.next_answers() => Event::LargeEntryDone(answers),
            () = &mut self.entry_timer, if entry_due.is_some() => Event::BatchTimeout,
            () = sleep(Duration::from_millis(wait)), if early_due.is_some() => Event::ClockCaughtUp,
            Some(pending) = self.changes.recv(), if accepts_changes && !preparing => Event::Change(pending),
            Some(job) = self.large_jobs.recv(), if !preparing => Event::LargeJob(job),
            pending = self.writes.recv(), if accepts_writes && !preparing => match pending {
                Some(pending) => Event::Write(pending),
                None => Event::Stopped,
            },
        }
    }

    fn now_ms(&self) -> u64 {
        self.hlc.now_ms(self.clock.now())
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Stopped | Event::EntryDone | Event::BatchTimeout | Event::Change(_) => {}
            Event::LeadershipChanged => self.follow_leadership(),
            Event::Prepared(term, Ok(())) => self.start_leading(term),
            // Not the leader after all, or without a quorum. Retry until the leadership changes: a leader may
            // regain its quorum.
            Event::Prepared(term, Err(_)) => self.prepare(term, Duration::from_millis(20)),
            Event::LargeEntryDone(answers) => self.large.finish(answers),
            Event::Write(pending) => self.receive_all(pending),
            Event::LargeJob(job) => {
                self.receive_large(job);
                self.receive_waiting();
            }
            Event::ClockCaughtUp => self.admit_early(),
        }
    }

    fn follow_leadership(&mut self) {
        let leadership = *self.leadership.borrow_and_update();
        let known_term = match &self.role {
            Role::Following => None,
            Role::Preparing { term, .. } | Role::Leading { term } => Some(*term),
        };

        match leadership {
            Leadership::Leading { term } if known_term == Some(term) => {}
            Leadership::Leading { term } => {
                self.refuse_queued();
                self.prepare(term, Duration::ZERO);
            }
            Leadership::Following { .. } | Leadership::Failed => {
                self.role = Role::Following;
                self.refuse_queued();
            }
        }
    }

    /// Starts the barrier of a term. It ends when all entries of earlier leaders are applied here and
    /// the clock has been checked.
    fn prepare(&mut self, term: u64, after: Duration) {
        let group = self.group.clone();
        let clock = self.clock.clone();
        let nodes: Vec<_> =
            self.reader.row().descriptor.voting_replicas().map(|replica| replica.node).collect();

        let barrier = async move {
            sleep(after).await;
            let position = group.read_position().await?;
            clock.maybe_measure(nodes).await;
            group.wait_applied(position).await
        };
        self.role = Role::Preparing { term, barrier: barrier.boxed() };
    }

    fn start_leading(&mut self, term: u64) {
        // The clock of an earlier leader may have been ahead of this one.
        let row = self.reader.row();
        let now = self.clock.now();
        self.hlc.adopt(row.last_timestamp, now);
        self.hlc.adopt(row.ceiling, now);

        self.role = Role::Leading { term };
    }

    /// Takes all waiting writes at once, to save wake-ups.
    fn receive_all(&mut self, first: PendingWrite) {
        self.receive(first);
        self.receive_waiting();
    }

    fn receive_waiting(&mut self) {
        while let Ok(job) = self.large_jobs.try_recv() {
            self.receive_large(job);
        }

        while self.batcher.accepts_writes() {
            match self.writes.try_recv() {
                Ok(pending) => self.receive(pending),
                Err(_) => return,
            }
        }
    }

    /// Before an entry is sent: also takes the writes of tasks that are ready to run.
    async fn gather_ready(&mut self) {
        for _ in 0..GATHERING_PASSES {
            let is_entry_due =
                is_due(self.writes_deadline()) || is_due(self.steps_deadline()) || self.large.may_send();
            if !is_entry_due || !self.batcher.accepts_writes() {
                return;
            }

            yield_now().await;
            self.receive_waiting();
            self.receive_changes(None).await;
        }
    }

    /// Refuses a write, delays it until the clock reaches its request id, or queues it for an entry.
    fn receive(&mut self, pending: PendingWrite) {
        if pending.outcome.is_closed() {
            // The caller has given up. It was told that the outcome is unknown, so the write need not happen.
            return;
        }

        let now = self.now_ms();
        let due = pending.write.id.wall_ms();
        match self.check_accepts(due, now) {
            Err(refusal) => pending.answer(Err(refusal)),
            Ok(()) if due > now => self.wait_for_clock(due, pending),
            Ok(()) => self.batcher.push_write(pending),
        }
    }

    fn receive_large(&mut self, job: Job) {
        let due = if let Work::Write { write, .. } = job.work() { write.id.wall_ms() } else { 0 };
        match self.check_accepts(due, self.now_ms()) {
            Err(refusal) => job.answer(&Err(refusal)),
            Ok(()) => self.large.receive(job),
        }
    }

    /// `due` is the time in the request id.
    fn check_accepts(&self, due: u64, now: u64) -> Result<()> {
        if !matches!(self.role, Role::Leading { .. }) {
            return Err(self.not_leader());
        }
        if due > now + AHEAD_MS_MAX {
            return Err(Error::ClockAhead { wait: Duration::from_millis(due - now) });
        }
        Ok(())
    }

    fn wait_for_clock(&mut self, due: u64, pending: PendingWrite) {
        if self.early_count >= WRITES_WAITING_MAX {
            return pending.answer(Err(Error::Overloaded {
                queue: "writes ahead of the cluster's clock".to_string(),
                retry_after: Duration::from_millis(100),
            }));
        }

        self.early_count += 1;
        self.early.entry(due).or_default().push(pending);
    }

    /// Passes the early writes that need no longer wait through `receive` again.
    fn admit_early(&mut self) {
        let now = self.now_ms();
        let mut later = self.early.split_off(&(now + 1));
        // The wall clock was set back after these writes arrived, so they are too far ahead now.
        let far = later.split_off(&(now + AHEAD_MS_MAX + 1));
        let due = std::mem::replace(&mut self.early, later);

        for pending in due.into_values().chain(far.into_values()).flatten() {
            self.early_count -= 1;
            self.receive(pending);
        }
    }

    fn not_leader(&self) -> Error {
        self.group.leading().err().unwrap_or(Error::NotLeader { group: self.group.id(), leader: None })
    }

    /// Refuses all writes and steps that were received but not proposed.
    fn refuse_queued(&mut self) {
        let refusal = self.not_leader();

        self.early_count = 0;
        let early = std::mem::take(&mut self.early).into_values().flatten();
        for pending in self.batcher.drain_writes().chain(early) {
            pending.answer(Err(refusal.clone()));
        }

        for pending in self.batcher.drain_steps() {
            pending.refuse(refusal.clone());
        }
        self.large.refuse_waiting(&refusal);
    }

    /// When the queued writes must be sent. `None`: not before another event.
    fn writes_deadline(&self) -> Option<Instant> {
        let deadline = self.batcher.writes_deadline(self.in_flight.len(), || self.group.is_near())?;
        Some(self.started + deadline)
    }

    /// The same for the queued steps.
    fn steps_deadline(&self) -> Option<Instant> {
        let deadline = self.batcher.steps_deadline(self.in_flight.len(), || self.group.is_near())?;
        Some(self.started + deadline)
    }

    /// Proposes an entry with the oldest small writes, if there are any.
    async fn propose_small_writes(&mut self) {
        let batch = self.batcher.take_writes();
        if let Some(answering) = self.propose_writes(batch).await {
            self.batcher.record_writes_sent(self.started.elapsed());
            self.in_flight.push(answering);
        }
    }

    /// Proposes the entries of large work that may be sent now.
    async fn propose_large_work(&mut self) {
        while self.large.deadline().is_some() {
            let jobs = self.large.take_entry(self.now_ms(), self.started + self.batcher.last_sent());
            if jobs.is_empty() {
                return;
            }

            // These wait for more of their kind, but must not end up behind another large entry.
            if self.writes_deadline().is_some() {
                self.propose_small_writes().await;
            }
            if self.steps_deadline().is_some() {
                self.propose_small_steps().await;
            }

            let sent = Instant::now();
            let answers = self.propose_jobs(&jobs).await;
            self.large.record_proposed(jobs, sent, answers);
        }
    }

    /// Proposes one entry. The returned future resolves to an answer for each job.
    async fn propose_jobs(&mut self, jobs: &[Job]) -> BoxFuture<'static, Vec<Result<Answer>>> {
        let mut writes = Vec::new();
        let mut steps = Vec::new();
        let mut answers = Vec::new();
        for job in jobs {
            match job.work().clone() {
                Work::Write { write, bounds } => {
                    let (outcome, answer) = oneshot::channel();
                    let lost = stopping(write.id);
                    writes.push(PendingWrite { write, bounds, outcome });
                    answers
                        .push(async { Ok(Answer::Writes(vec![answer.await.map_err(|_| lost)??])) }.boxed());
                }
                Work::Step(step) => {
                    let (outcome, answer) = oneshot::channel();
                    steps.push(PendingChange::of_step(step, outcome));
                    answers.push(async { answer.await.map_err(|_| stopping(RequestId::default()))? }.boxed());
                }
            }
        }

        let answering = [self.propose_writes(writes).await, self.propose_steps(steps).await];
        join_all(answering.into_iter().flatten()).then(|_| join_all(answers)).boxed()
    }

    /// Proposes one entry with these writes. `None`: all have their answers already.
    async fn propose_writes(&mut self, mut batch: Vec<PendingWrite>) -> Option<Answering> {
        let Role::Leading { term } = self.role else {
            batch.into_iter().for_each(|pending| pending.answer(Err(self.not_leader())));
            return None;
        };

        // The bounds may have changed since the caller checked its keys. The caller must check them again, since this
        // shard would never accept a write with keys in other shards.
        let row = self.reader.row();
        let epoch = row.descriptor.epoch;
        let is_outdated =
            |pending: &mut PendingWrite| pending.bounds.is_some_and(|bounds| bounds != epoch.bounds);
        for pending in batch.extract_if(.., is_outdated) {
            pending.answer(Ok(WriteOutcome::StaleEpoch));
        }

        let founding = self.founding(&row);
        let beginning = row.beginning().max(founding);
        for pending in batch.extract_if(.., |pending| is_before(pending.write.id, beginning)) {
            pending.answer(Ok(too_late_to_know(&row)));
        }
        if batch.is_empty() {
            return None;
        }

        let (callers, command) = self.encode(batch, epoch, founding);
        metrics::entry_proposed(callers.len());
        metrics::queue_depth(Queue::Writes, self.writes.len());
        metrics::queue_depth(Queue::Proposals, self.in_flight.len() + 1);

        match self.group.propose(term, command).await {
            Ok(_) if is_injected("answer-before-commit") => {
                let done = WriteOutcome::Done {
                    version: self.hlc.reserve(1, self.clock.now()),
                    deleted: 0,
                    resume: None,
                };
                callers.into_iter().for_each(|caller| drop(caller.outcome.send(Ok(done.clone()))));
            }
            Ok(answer) => return Some(finish_writes(callers, answer).boxed()),
            Err(error) => fail_writes(callers, &error),
        }
        None
    }

    /// The ceiling for the first entries of a cluster, and `ZERO` once one is applied. No client of this cluster has a
    /// position from before the replica was opened, since the shard has had no timestamp.
    fn founding(&self, row: &Row) -> Timestamp {
        if row.last_timestamp != Timestamp::ZERO {
            return Timestamp::ZERO;
        }

        let open_ms = self.started.elapsed().as_millis() as u64 + 1;
        Timestamp::from_wall(self.clock.wall_ms().saturating_sub(open_ms))
    }

    /// Assigns the timestamps of the writes and encodes their entry.
    fn encode(
        &mut self,
        batch: Vec<PendingWrite>,
        epoch: Epoch,
        ceiling: Timestamp,
    ) -> (Vec<WriteCaller>, Bytes) {
        let now = self.clock.now();
        let newest = batch.iter().map(|pending| pending.write.id.wall_ms()).max().unwrap_or(0);
        // No id is ahead of the clock, see `receive`. So the timestamp is above the time in all ids.
        if newest >= self.hlc.now_ms(now) {
            self.hlc.adopt(Timestamp::from_wall(newest), now);
        }

        let header = Header { timestamp: self.hlc.reserve(batch.len() as u64, now), ceiling, epoch };
        debug_assert!(
            header.timestamp > Timestamp::from_wall(newest),
            "a repetition would not find this write"
        );

        let split = |PendingWrite { write, outcome, .. }| (WriteCaller { request: write.id, outcome }, write);
        let (callers, writes) = batch.into_iter().map(split).unzip();
        let body = Body::Writes(writes);
        (callers, Command { header, body }.encode())
    }

    /// Takes the waiting changes. Queues the steps of writes to several shards, and proposes other changes at once.
    async fn receive_changes(&mut self, mut first: Option<PendingChange>) {
        while self.batcher.accepts_steps()
            && let Some(pending) = first.take().or_else(|| self.changes.try_recv().ok())
        {
            if matches!(pending.body, Body::Steps(_)) && matches!(self.role, Role::Leading { .. }) {
                self.batcher.push_step(pending, self.started.elapsed());
            } else {
                self.propose_change(pending).await;
            }
        }
    }

    /// Proposes all small steps in one entry. They wait after the lease has expired, but only for a limited time.
    async fn propose_small_steps(&mut self) {
        let now = self.started.elapsed();
        let expired_for = self.group.unanswered_for().and_then(|time| time.checked_sub(self.group.lease()));
        if expired_for.is_some_and(|time| time <= LEASE_WAIT_MAX) {
            return self.batcher.wait_for_lease(now);
        }

        let batch = self.batcher.take_steps(now);
        let answering = self.propose_steps(batch).await;
        self.in_flight.extend(answering);
    }

    /// Proposes one entry with these steps. `None`: all have their answers already.
    async fn propose_steps(&mut self, batch: Vec<PendingChange>) -> Option<Answering> {
        let mut batch = self.refuse_early_commits(batch);
        let row = self.reader.row();
        let is_too_late = |pending: &mut PendingChange| {
            pending.decided_request().is_some_and(|request| is_before(request, row.beginning()))
        };
        for pending in batch.extract_if(.., is_too_late) {
            pending.decline(too_late_to_know(&row));
        }
        if batch.is_empty() {
            return None;
        }

        let mut steps = Vec::new();
        let mut callers = Vec::new();
        for PendingChange { body, outcome, .. } in batch {
            if let Body::Steps(own) = body {
                callers.push(StepCaller { step_count: own.len(), outcome });
                steps.extend(own);
            }
        }

        let planned = row.descriptor.epoch;
        metrics::entry_proposed(steps.len());
        let applied = self.propose_command(planned, Body::Steps(steps), Timestamp::ZERO).await;
        Some(applied.map(|answer| finish_steps(callers, answer)).boxed())
    }

    /// Returns the other steps. A commit moves the shard to the time in its request id, and its coordinator may have compared that
    /// with a wrong clock: the node had just started, and had not measured it yet.
    fn refuse_early_commits(&self, batch: Vec<PendingChange>) -> Vec<PendingChange> {
        let now = self.now_ms();
        let accepted = |pending: PendingChange| {
            let due = pending.decided_request().map_or(0, |request| request.wall_ms());
            match self.check_accepts(due, now) {
                Ok(()) => Some(pending),
                Err(refusal) => {
                    pending.refuse(refusal);
                    None
                }
            }
        };
        batch.into_iter().filter_map(accepted).collect()
    }

    /// A change gets its own entry, after all earlier proposals.
    async fn propose_change(&mut self, pending: PendingChange) {
        let PendingChange { planned, body, ceiling, outcome, .. } = pending;
        let applied = self.propose_command(planned, body, ceiling).await;
        // A caller that has given up reads the shard's state to find the outcome.
        self.in_flight.push(applied.map(|answer| drop(outcome.send(answer))).boxed());
    }

    /// Assigns timestamps to `body` and proposes it. The returned future resolves to the outcome.
    async fn propose_command(
        &mut self,
        planned: Epoch,
        body: Body,
        ceiling: Timestamp,
    ) -> BoxFuture<'static, Result<Answer>> {
        let Role::Leading { term } = self.role else {
            return ready(Err(self.not_leader())).boxed();
        };

        let ceiling = ceiling.max(self.founding(&self.reader.row()));
        self.hlc.adopt(body.above().max(ceiling), self.clock.now());
        let header = Header {
            timestamp: self.hlc.reserve(body.timestamps(), self.clock.now()),
            ceiling,
            epoch: planned,
        };

        let proposed = self.group.propose(term, Command { header, body }.encode()).await;
        let decode =
            |answer: Bytes| Answer::decode(&answer).map_err(|error| Error::Internal(error.to_string()));
        async move { proposed?.await.and_then(decode) }.boxed()
    }
}

fn is_before(request: RequestId, beginning: Timestamp) -> bool {
    Timestamp::from_wall(request.wall_ms()) < beginning && !is_injected("id-before-beginning")
}

fn too_late_to_know(row: &Row) -> WriteOutcome {
    WriteOutcome::TooLateToKnow { retry_window_ms: row.retry_window_ms }
}

fn is_due(due: Option<Instant>) -> bool {
    due.is_some_and(|due| due <= Instant::now())
}
