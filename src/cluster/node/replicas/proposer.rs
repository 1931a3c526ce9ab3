//! Proposes the writes of one replica's shard. Only this task assigns their timestamps. It combines waiting
//! writes into one log entry. While the replica is not the leader, it answers every write with the leader's
//! node.
//!
//! - **Timestamps rise along the log.** One task assigns the timestamps and proposes the entries, in the same
//!   order. A new leader first waits until it has applied all entries of earlier leaders, and then sets its
//!   clock above the last timestamp and the closed ceiling.
//! - **Timestamps stay close to the time of most nodes,** even if the clock of this one is wrong: see
//!   `cluster_clock.rs`.
//! - **An entry is proposed only in the term** in which it got its timestamps.
//! - **A write's timestamp is above the time in its request id,** so that the search for an earlier attempt
//!   only needs versions above that time. The time in the id is compared with the hybrid clock: the later of
//!   the wall clock and the last timestamp. A request id slightly ahead of that clock waits here until the
//!   clock has passed it.
//! - **Large steps of writes to several shards wait here,** not in the log, where none can be refused any more. Small
//!   steps pass them, since most of those free keys. The oldest request is next, so a refused one succeeds when it returns.
//! - **Steps wait while openraft would refuse them** because of slow followers. A refused step ends the attempt of its write,
//!   and the repetitions would keep the followers slow.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep};

use quorate_api::error::{Effect, Error, Result};
use quorate_base::hlc;
use quorate_base::injected::is_injected;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::{ProposalOutcome, Queue};
use quorate_base::types::request::{Write, WriteKind, WriteOutcome};
use quorate_base::types::shard::Epoch;
use quorate_base::types::transaction::{Commit, Prepare, Step};
use quorate_base::types::{RequestId, Timestamp};
use quorate_storage::shard::ShardReader;
use quorate_storage::shard::command::{Answer, Body, Command, Header};

use crate::node::replicas::cluster_clock::ClusterClock;
use crate::raft::{Group, Leadership};

/// Full: the write is rejected as Overloaded.
pub const WRITES_WAITING_MAX: usize = 4_096;
/// Full: the change is rejected as Overloaded.
pub const CHANGES_WAITING_MAX: usize = 1_024;
/// Entries that may be in flight at once.
const ENTRIES_IN_FLIGHT_MAX: usize = 8;
/// How often the proposer lets all other ready tasks run before it sends an entry. Their writes then share the
/// entry, its sync and its round trip.
const GATHERING_PASSES: usize = 2;
/// While an entry is in flight, an entry that is not full is sent this long after the last one. So writes to distant
/// replicas do not wait for a round trip.
const DISTANT_INTERVAL: Duration = Duration::from_millis(5);
/// The same for near replicas. They answer sooner even when they are busy, and more entries would make them busier.
const NEAR_INTERVAL: Duration = Duration::from_millis(50);
/// No client waits for the removal of a commit record. It waits so long for another step, whose entry it then shares.
const FORGET_WAIT: Duration = Duration::from_millis(100);
/// How long after the end of the leader's lease small steps still wait for a new one. The majority may be lost.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(2);
/// How often the lease is checked meanwhile.
const LEASE_INTERVAL: Duration = Duration::from_millis(10);
const ENTRY_WRITES_MAX: usize = 256;
/// Bytes of keys and values after which an entry is full.
const ENTRY_BYTES_MAX: usize = 1024 * 1024;
const LARGE_WRITE_BYTES: usize = 16 * 1024;
/// A full queue of small writes is done sooner. So they cannot keep out a large write whose attempts have short time limits.
const LARGE_WRITE_WAIT_MIN: Duration = Duration::from_secs(4);
/// A request id further ahead of the clock than this is rejected. A smaller difference waits.
const AHEAD_MS_MAX: u64 = 1_000;

/// A write that waits for its outcome.
pub struct PendingWrite {
    pub write: Write,
    /// The bounds epoch for which the caller has found all keys in the shard.
    pub bounds: Option<u64>,
    /// If the write still waits for its entry at this time, it is rejected as Overloaded.
    pub too_late: Option<Instant>,
    /// Receives the outcome.
    pub outcome: oneshot::Sender<Result<WriteOutcome>>,
}

/// A change of the shard, such as a split or a step of a merge, that waits for its outcome.
pub struct PendingChange {
    /// The shard's epoch when the change was planned.
    pub planned: Epoch,
    /// The change.
    pub body: Body,
    /// Set if the change is a large step.
    pub large: Option<LargeStep>,
    /// Receives the outcome.
    pub outcome: oneshot::Sender<Result<Answer>>,
}

/// A step of a write to several shards that may have to wait long for its entry.
#[derive(Clone, Copy)]
pub struct LargeStep {
    request: RequestId,
    bytes: usize,
    /// If the step still waits at this time, it is rejected as Overloaded.
    too_late: Instant,
}

impl LargeStep {
    /// `None` for a small step. The caller waits until `until`, and a third of that time is left for the entry.
    pub(super) fn of(step: &Step, until: Instant) -> Option<LargeStep> {
        let request = match step {
            Step::Prepare(Prepare { request, .. })
            | Step::PrepareKeepingHistory(Prepare { request, .. })
            | Step::Commit(Commit { request, .. }) => *request,
            Step::Protect(_) | Step::Finish(_) | Step::Forget(_) => return None,
        };
        let (bytes, now) = (step.bytes() + ITEM_BYTES * step.operations().len(), Instant::now());
        let too_late = now + until.saturating_duration_since(now) / 3 * 2;
        (bytes >= LARGE_WRITE_BYTES).then_some(LargeStep { request, bytes, too_late })
    }
}

impl PendingWrite {
    fn bytes(&self) -> usize {
        match &self.write.kind {
            WriteKind::Keys { conditions, operations } => {
                self.write.bytes() + ITEM_BYTES * (conditions.len() + operations.len())
            }
            // As much work as a full entry, so it gets its own entry.
            WriteKind::Range { .. } | WriteKind::WithRanges { .. } => ENTRY_BYTES_MAX,
        }
    }

    fn answer(self, outcome: Result<WriteOutcome>) {
        // A caller that has given up retries with the same request id.
        let _ = self.outcome.send(outcome);
    }
}

/// The caller of a write that was proposed.
struct Caller {
    request: RequestId,
    outcome: oneshot::Sender<Result<WriteOutcome>>,
}

/// Bytes counted for each operation or condition besides its key and value, for its cost in the log and when
/// applied.
const ITEM_BYTES: usize = 64;

/// The task's state.
pub struct Proposer {
    group: Group,
    reader: ShardReader,
    clock: ClusterClock,
    hlc: hlc::Clock,
    waiting: mpsc::Receiver<PendingWrite>,
    changes: mpsc::Receiver<PendingChange>,
    leadership: watch::Receiver<Leadership>,
    role: Role,
    gathered: Vec<PendingWrite>,
    gathered_bytes: usize,
    /// Steps of writes to several shards for the next entry, and when the first of them has to be sent.
    steps: Vec<PendingChange>,
    steps_due: Option<Instant>,
    /// No steps are sent before this time, since the leader had no lease.
    next_lease_check: Instant,
    /// Writes whose request id is ahead of the clock, by the millisecond at which the clock reaches it.
    early: BTreeMap<u64, Vec<PendingWrite>>,
    early_count: usize,
    in_flight: FuturesUnordered<BoxFuture<'static, ()>>,
    /// When the last entry with writes or steps was sent.
    last_sent: Instant,
    /// Ends when the gathered writes must be sent. A new timer for each entry would end before all others and wake the
    /// thread that waits for timers. Moving this one costs nothing.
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

enum Event {
    Stopped,
    LeadershipChanged,
    Prepared(u64, Result<()>),
    EntryDone,
    EntryDue,
    Arrived(PendingWrite),
    Change(PendingChange),
    Due,
}

impl Proposer {
    /// Creates the proposer of a replica. Writes and changes of the shard arrive through the two receivers.
    pub fn new(
        group: Group,
        reader: ShardReader,
        clock: ClusterClock,
        (waiting, changes): (mpsc::Receiver<PendingWrite>, mpsc::Receiver<PendingChange>),
    ) -> Proposer {
        let mut leadership = group.leadership();
        leadership.mark_changed();
        Proposer {
            group,
            reader,
            clock,
            hlc: hlc::Clock::default(),
            waiting,
            changes,
            leadership,
            role: Role::Following,
            gathered: Vec::new(),
            gathered_bytes: 0,
            steps: Vec::new(),
            steps_due: None,
            next_lease_check: Instant::now(),
            early: BTreeMap::new(),
            early_count: 0,
            in_flight: FuturesUnordered::new(),
            last_sent: Instant::now(),
            entry_timer: Box::pin(sleep(DISTANT_INTERVAL)),
        }
    }

    /// Runs until the last sender of writes is dropped or the group stops.
    pub async fn run(mut self) {
        loop {
            let event = self.next().await;
            match event {
                Event::Stopped => return,
                Event::Change(pending) => self.receive_changes(Some(pending)).await,
                other => self.handle(other),
            }
            self.gather_ready().await;
            // Decided first, or the writes and the steps would keep each other waiting.
            let sends_steps = is_due(self.steps_entry_due());
            while let Some((term, batch)) = self.take_batch() {
                self.propose(term, batch).await;
            }
            if sends_steps {
                self.propose_steps().await;
            }
        }
    }

    /// All arms are cancel-safe: everything received becomes an event.
    async fn next(&mut self) -> Event {
        let accepts_more = self.has_capacity();
        let preparing = matches!(self.role, Role::Preparing { .. });
        let accepts_changes = self.steps.len() < ENTRY_WRITES_MAX;
        let entry_due = self.entry_due().into_iter().chain(self.steps_entry_due()).min();
        if let Some(entry_due) = entry_due.filter(|due| *due != self.entry_timer.deadline()) {
            self.entry_timer.as_mut().reset(entry_due);
        }
        let due = self.early.keys().next().copied();
        let now = self.now_ms();
        // Limited, since the wall clock may be set back in the meantime.
        let wait = due.map_or(0, |due| due.saturating_sub(now).min(AHEAD_MS_MAX));
        tokio::select! {
            biased;
            changed = self.leadership.changed() => match changed {
                Ok(()) => Event::LeadershipChanged,
                Err(_) => Event::Stopped,
            },
            prepared = self.role.prepared(), if preparing => prepared,
            Some(()) = self.in_flight.next(), if !self.in_flight.is_empty() => Event::EntryDone,
            () = &mut self.entry_timer, if entry_due.is_some() => Event::EntryDue,
            () = sleep(Duration::from_millis(wait)), if due.is_some() => Event::Due,
            Some(pending) = self.changes.recv(), if accepts_changes && !preparing => Event::Change(pending),
            pending = self.waiting.recv(), if accepts_more && !preparing => match pending {
                Some(pending) => Event::Arrived(pending),
                None => Event::Stopped,
            },
        }
    }

    fn now_ms(&self) -> u64 {
        self.hlc.now_ms(self.clock.now())
    }

    fn has_capacity(&self) -> bool {
        self.gathered.len() < ENTRY_WRITES_MAX && self.gathered_bytes < ENTRY_BYTES_MAX
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Stopped | Event::EntryDone | Event::EntryDue | Event::Change(_) => {}
            Event::LeadershipChanged => self.follow_leadership(),
            Event::Prepared(term, Ok(())) => self.start_leading(term),
            // Not the leader after all, or without a quorum. Retry until the leadership changes: a leader may
            // regain its quorum.
            Event::Prepared(term, Err(_)) => self.prepare(term, Duration::from_millis(20)),
            Event::Arrived(pending) => self.receive_all(pending),
            Event::Due => self.admit_early(),
        }
    }

    fn follow_leadership(&mut self) {
        let leadership = *self.leadership.borrow_and_update();
        let known = match &self.role {
            Role::Following => None,
            Role::Preparing { term, .. } | Role::Leading { term } => Some(*term),
        };
        match leadership {
            Leadership::Leading { term } if known == Some(term) => {}
            Leadership::Leading { term } => {
                self.refuse_gathered();
                self.prepare(term, Duration::ZERO);
            }
            Leadership::Following { .. } | Leadership::Failed => {
                self.role = Role::Following;
                self.refuse_gathered();
            }
        }
    }

    /// Waits until all entries of earlier leaders are applied here, and the clock has been checked.
    fn prepare(&mut self, term: u64, after: Duration) {
        let (group, clock) = (self.group.clone(), self.clock.clone());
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
        let (row, now) = (self.reader.row(), self.clock.now());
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
        while self.has_capacity() {
            match self.waiting.try_recv() {
                Ok(pending) => self.receive(pending),
                Err(_) => return,
            }
        }
    }

    /// Before an entry is sent: also takes the writes of tasks that are ready to run.
    async fn gather_ready(&mut self) {
        for _ in 0..GATHERING_PASSES {
            if !(is_due(self.entry_due()) || is_due(self.steps_entry_due())) || !self.has_capacity() {
                return;
            }
            yield_now().await;
            self.receive_waiting();
            self.receive_changes(None).await;
        }
    }

    fn receive(&mut self, pending: PendingWrite) {
        if pending.outcome.is_closed() {
            // The caller has given up. It was told that the outcome is unknown, so the write need not happen.
            return;
        }
        if !matches!(self.role, Role::Leading { .. }) {
            let refusal = self.not_leader();
            return pending.answer(Err(refusal));
        }
        if is_due(pending.too_late) {
            return pending.answer(Err(writes_overloaded()));
        }
        let (now, due) = (self.now_ms(), pending.write.id.wall_ms());
        if due > now + AHEAD_MS_MAX {
            return pending.answer(Err(Error::ClockAhead { wait: Duration::from_millis(due - now) }));
        }
        match due > now {
            true => self.wait_for_clock(due, pending),
            false => self.gather(pending),
        }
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

    fn gather(&mut self, pending: PendingWrite) {
        self.gathered_bytes += pending.bytes();
        self.gathered.push(pending);
    }

    fn not_leader(&self) -> Error {
        self.group.leading().err().unwrap_or(Error::NotLeader { group: self.group.id(), leader: None })
    }

    fn refuse_gathered(&mut self) {
        let refusal = self.not_leader();
        self.gathered_bytes = 0;
        self.early_count = 0;
        let early = std::mem::take(&mut self.early).into_values().flatten();
        for pending in self.gathered.drain(..).chain(early) {
            pending.answer(Err(refusal.clone()));
        }
        self.steps_due = None;
        self.steps.drain(..).for_each(|pending| drop(pending.outcome.send(Err(refusal.clone()))));
    }

    /// When the gathered writes must be sent. `None`: not before another event.
    fn entry_due(&self) -> Option<Instant> {
        if self.gathered.is_empty() {
            return None;
        }
        entry_wait(self.in_flight.len(), !self.has_capacity(), self.group.is_near())
            .map(|wait| self.last_sent + wait)
    }

    /// The same for the gathered steps.
    fn steps_entry_due(&self) -> Option<Instant> {
        let due = self.steps_due?;
        let large_bytes: usize = self.steps.iter().filter_map(|pending| Some(pending.large?.bytes)).sum();
        let is_full = self.steps.len() >= ENTRY_WRITES_MAX || large_bytes >= ENTRY_BYTES_MAX;
        let next = self.last_sent + entry_wait(self.in_flight.len(), is_full, self.group.is_near())?;
        Some(if is_full { next } else { next.max(due) }.max(self.next_lease_check))
    }

    /// The writes of the next entry, if an entry should be sent now.
    fn take_batch(&mut self) -> Option<(u64, Vec<PendingWrite>)> {
        let Role::Leading { term } = self.role else {
            return None;
        };
        is_due(self.entry_due()).then(|| (term, self.split_batch()))
    }

    /// Takes the oldest gathered writes, as many as fit into one entry, but at least one.
    fn split_batch(&mut self) -> Vec<PendingWrite> {
        let (mut count, mut bytes) = (0, 0);
        for pending in &self.gathered {
            let more = pending.bytes();
            if count > 0 && (count >= ENTRY_WRITES_MAX || bytes + more > ENTRY_BYTES_MAX) {
                break;
            }
            count += 1;
            bytes += more;
        }
        let rest = self.gathered.split_off(count);
        self.gathered_bytes -= bytes;
        std::mem::replace(&mut self.gathered, rest)
    }

    /// Takes the waiting changes. Steps of writes to several shards are gathered like writes, and the others proposed.
    async fn receive_changes(&mut self, mut first: Option<PendingChange>) {
        while self.steps.len() < ENTRY_WRITES_MAX
            && let Some(pending) = first.take().or_else(|| self.changes.try_recv().ok())
        {
            match (&pending.body, &self.role) {
                (Body::Steps(steps), Role::Leading { .. }) => {
                    let can_wait = steps.iter().all(|step| matches!(step, Step::Forget(_)));
                    let due = Instant::now() + if can_wait { FORGET_WAIT } else { Duration::ZERO };
                    self.steps_due = Some(self.steps_due.map_or(due, |before| before.min(due)));
                    self.steps.push(pending);
                }
                _ => self.change(pending).await,
            }
        }
    }

    /// Proposes all small steps in as few entries as possible, and one entry of large steps.
    async fn propose_steps(&mut self) {
        let (now, unanswered_for) = (Instant::now(), self.group.unanswered_for());
        let expired_for = unanswered_for.and_then(|time| time.checked_sub(self.group.lease()));
        let sends_small = expired_for.is_none_or(|time| time > LEASE_WAIT_MAX);
        let mut small: Vec<_> =
            self.steps.extract_if(.., |pending| sends_small && pending.large.is_none()).collect();
        while !small.is_empty() {
            self.change_together(take_entry(&mut small)).await;
        }
        let is_late = |pending: &mut PendingChange| {
            pending.large.is_some_and(|large| pending.outcome.is_closed() || large.too_late <= now)
        };
        for pending in self.steps.extract_if(.., is_late) {
            drop(pending.outcome.send(Err(writes_overloaded())));
        }
        if unanswered_for.is_some() {
            self.next_lease_check = now + LEASE_INTERVAL;
        } else if !self.steps.is_empty() {
            self.steps.sort_by_key(|pending| pending.large.map(|large| large.request));
            let oldest = take_entry(&mut self.steps);
            self.change_together(oldest).await;
        }
        (self.steps_due, self.last_sent) = ((!self.steps.is_empty()).then_some(now), now);
    }

    /// Proposes one entry with all of these steps.
    async fn change_together(&mut self, batch: Vec<PendingChange>) {
        let (mut steps, mut callers) = (Vec::new(), Vec::new());
        for PendingChange { body, outcome, .. } in batch {
            if let Body::Steps(own) = body {
                callers.push((own.len(), outcome));
                steps.extend(own);
            }
        }
        // Each step has the epoch for which it is valid.
        let planned = self.reader.row().descriptor.epoch;
        metrics::entry_proposed(steps.len());
        let applied = self.propose_change(planned, Body::Steps(steps)).await;
        self.in_flight.push(applied.map(|answer| share_outcomes(callers, answer)).boxed());
    }

    /// A change gets its own entry, after all earlier proposals.
    async fn change(&mut self, pending: PendingChange) {
        let PendingChange { planned, body, outcome, .. } = pending;
        let applied = self.propose_change(planned, body).await;
        // A caller that has given up reads the shard's state to find the outcome.
        self.in_flight.push(applied.map(|answer| drop(outcome.send(answer))).boxed());
    }

    /// The returned future resolves to the outcome.
    async fn propose_change(&mut self, planned: Epoch, body: Body) -> BoxFuture<'static, Result<Answer>> {
        let Role::Leading { term } = self.role else {
            return ready(Err(self.not_leader())).boxed();
        };
        self.hlc.adopt(body.above(), self.clock.now());
        let header = Header {
            timestamp: self.hlc.reserve(body.timestamps(), self.clock.now()),
            ceiling: Timestamp::ZERO,
            epoch: planned,
        };
        let proposed = self.group.propose(term, Command { header, body }.encode()).await;
        let decode =
            |answer: Bytes| Answer::decode(&answer).map_err(|error| Error::Internal(error.to_string()));
        async move { proposed?.await.and_then(decode) }.boxed()
    }

    async fn propose(&mut self, term: u64, mut batch: Vec<PendingWrite>) {
        let epoch = self.reader.row().descriptor.epoch;
        // The shard would refuse a write with keys in other shards for ever. The caller has yet to find out.
        let is_outdated = |pending: &mut PendingWrite| pending.bounds.is_some_and(|it| it != epoch.bounds);
        for pending in batch.extract_if(.., is_outdated) {
            pending.answer(Ok(WriteOutcome::StaleEpoch));
        }
        if batch.is_empty() {
            return;
        }
        let (callers, command) = self.encode(batch, epoch);
        metrics::entry_proposed(callers.len());
        metrics::queue_depth(Queue::Writes, self.waiting.len());
        metrics::queue_depth(Queue::Proposals, self.in_flight.len() + 1);
        self.last_sent = Instant::now();
        match self.group.propose(term, command).await {
            Ok(_) if is_injected("answer-before-commit") => {
                let done = WriteOutcome::Done {
                    version: self.hlc.reserve(1, self.clock.now()),
                    deleted: 0,
                    resume: None,
                };
                callers.into_iter().for_each(|caller| drop(caller.outcome.send(Ok(done.clone()))));
            }
            Ok(answer) => self.in_flight.push(finish_writes(callers, answer).boxed()),
            Err(error) => fail_all(callers, &error),
        }
    }

    fn encode(&mut self, batch: Vec<PendingWrite>, epoch: Epoch) -> (Vec<Caller>, Bytes) {
        let now = self.clock.now();
        let newest = batch.iter().map(|pending| pending.write.id.wall_ms()).max().unwrap_or(0);
        // No id is ahead of the clock, see `receive`. So the timestamp is above the time in all ids.
        if newest >= self.hlc.now_ms(now) {
            self.hlc.adopt(Timestamp::from_wall(newest), now);
        }
        let header = Header {
            timestamp: self.hlc.reserve(batch.len() as u64, now),
            // No timestamps are closed yet, so a new leader need not run ahead of its clock.
            ceiling: Timestamp::ZERO,
            epoch,
        };
        debug_assert!(
            header.timestamp > Timestamp::from_wall(newest),
            "a repetition would not find this write"
        );
        let part = |PendingWrite { write, outcome, .. }| (Caller { request: write.id, outcome }, write);
        let (callers, writes) = batch.into_iter().map(part).unzip();
        let body = Body::Writes(writes);
        (callers, Command { header, body }.encode())
    }
}

/// Takes the first steps, as many as fit into one entry, but at least one.
fn take_entry(waiting: &mut Vec<PendingChange>) -> Vec<PendingChange> {
    let mut bytes = 0;
    let fitting = waiting.iter().take_while(|pending| {
        if let Body::Steps(steps) = &pending.body {
            bytes += steps.iter().map(|step| ITEM_BYTES + step.bytes()).sum::<usize>();
        }
        bytes <= ENTRY_BYTES_MAX
    });
    let count = fitting.count().max(1);
    waiting.drain(..count).collect()
}

/// The error for a write that finds too many others before it.
pub(super) fn writes_overloaded() -> Error {
    Error::Overloaded {
        queue: "the shard's queue of writes".to_string(),
        retry_after: Duration::from_millis(100),
    }
}

/// When a write has waited too long for its entry, if its caller waits until `until`. A few hundred large writes are more
/// work than a shard does within their time limit. A refusal has no effect, but a timeout leaves the outcome unknown.
pub(super) fn too_late(write: &Write, until: Instant) -> Option<Instant> {
    let is_large = write.bytes() + ITEM_BYTES * write.operations().len() >= LARGE_WRITE_BYTES;
    let refusal = |now: Instant| now + (until.saturating_duration_since(now) / 2).max(LARGE_WRITE_WAIT_MIN);
    is_large.then(|| refusal(Instant::now()))
}

/// How long after the last entry the next one is sent. `None`: not before an entry in flight is done.
fn entry_wait(in_flight: usize, is_full: bool, is_near: bool) -> Option<Duration> {
    match in_flight {
        0 => Some(Duration::ZERO),
        ENTRIES_IN_FLIGHT_MAX.. => None,
        _ if is_full => Some(Duration::ZERO),
        _ if is_near => Some(NEAR_INTERVAL),
        _ => Some(DISTANT_INTERVAL),
    }
}

fn is_due(due: Option<Instant>) -> bool {
    due.is_some_and(|due| due <= Instant::now())
}

/// Waits for an entry's outcome and answers its writes.
async fn finish_writes(callers: Vec<Caller>, answer: BoxFuture<'static, Result<Bytes>>) {
    let outcomes = match answer.await {
        Ok(answer) => match Answer::decode(&answer) {
            Ok(Answer::Writes(outcomes)) => Ok(outcomes),
            Ok(Answer::Split(_) | Answer::Merge(_) | Answer::Steps(_)) => {
                Err(Error::Internal("the answer belongs to another command".to_owned()))
            }
            Err(error) => Err(Error::Internal(error.to_string())),
        },
        Err(error) => Err(error),
    };
    metrics::proposal_done(match &outcomes {
        Ok(_) => ProposalOutcome::Applied,
        Err(error) => match error.effect() {
            Effect::None => ProposalOutcome::Refused,
            Effect::Unknown => ProposalOutcome::Unknown,
        },
    });
    match outcomes {
        Ok(outcomes) if outcomes.len() == callers.len() => {
            for (caller, outcome) in callers.into_iter().zip(outcomes) {
                // A caller that has given up retries with the same request id.
                let _ = caller.outcome.send(Ok(outcome));
            }
        }
        Ok(_) => fail_all(
            callers,
            &Error::Internal(
                "the number of outcomes differs from the number of writes in an entry".to_string(),
            ),
        ),
        Err(error) => fail_all(callers, &error),
    }
}

/// Passes the outcomes of an entry with steps on to its callers, which have contributed these numbers of steps.
fn share_outcomes(callers: Vec<(usize, oneshot::Sender<Result<Answer>>)>, answer: Result<Answer>) {
    let mut outcomes = match answer {
        Ok(Answer::Steps(outcomes)) => Ok(outcomes.into_iter()),
        Ok(_) => Err(Error::Internal("the answer belongs to another command".to_owned())),
        Err(error) => Err(error),
    };
    for (count, caller) in callers {
        let own = outcomes.as_mut().map(|outcomes| outcomes.by_ref().take(count).collect());
        let _ = caller.send(own.map(Answer::Steps).map_err(|error| error.clone()));
    }
}

fn fail_all(callers: Vec<Caller>, error: &Error) {
    for Caller { request, outcome } in callers {
        let error = match error {
            Error::Unknown { reason, .. } => Error::Unknown { request, reason: reason.clone() },
            other => other.clone(),
        };
        let _ = outcome.send(Err(error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_for_a_longer_entry_but_not_for_a_round_trip() {
        assert_eq!(entry_wait(0, false, true), Some(Duration::ZERO));
        for in_flight in 1..ENTRIES_IN_FLIGHT_MAX {
            assert_eq!(entry_wait(in_flight, false, true), Some(NEAR_INTERVAL));
            assert_eq!(entry_wait(in_flight, false, false), Some(DISTANT_INTERVAL));
            assert_eq!(entry_wait(in_flight, true, true), Some(Duration::ZERO));
        }
        assert_eq!(entry_wait(ENTRIES_IN_FLIGHT_MAX, true, true), None);
    }
}
