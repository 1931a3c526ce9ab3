//! A session of the writer: evaluates requests one after the other and keeps their writes in flight.
//!
//! Everything passes one queue, so answers are given in the order of evaluation, after all writes that they have
//! seen. An answer without a write waits for a linearizable read of the token that begins after the evaluation. So a
//! deposed leader answers nothing.

use std::collections::VecDeque;
use std::future::ready;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt, poll};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::info;

use quorate_api::error::{Advice, Effect, Error, Result};
use quorate_api::etcd::command::{Evaluated, may_take_long, native_write, single_records};
use quorate_api::etcd::leases::{LeaseTimes, TICKS_PER_S};
use quorate_api::etcd::overlay::{Layered, Overlay};
use quorate_api::etcd::txn::Failure;
use quorate_api::etcd::{leases, names, txn};
use quorate_api::wire::proto::etcd::{CompactionRequest, LeaseRevokeRequest};
use quorate_api::wire::request::{EtcdAnswer, EtcdCommand, EtcdRefusal, EtcdResponse};
use quorate_base::env::disk_reads::READS_MAX;
use quorate_base::env::tasks::{offload, spawn};
use quorate_base::types::request::{Versioned, Write, WriteAnswer};
use quorate_base::types::{Key, Timestamp};
use quorate_cluster::raft::Leadership;

use crate::etcd::keys::StoredKeys;
use crate::etcd::lease_times;
use crate::etcd::long_requests::LongRequests;
use crate::etcd::state::AppliedState;
use crate::etcd_jobs::Job;

/// Requests that are evaluated and not answered. Full: further ones wait in the queue.
const IN_FLIGHT_MAX: usize = 1_024;
/// How long a write with an unknown outcome is repeated.
const WRITE_MAX: Duration = Duration::from_secs(7);
/// Revisions after which the history is compacted, unless a client does it, and how many of them stay.
const HISTORY_MAX: i64 = 300_000;
const HISTORY_KEPT: i64 = 250_000;
/// Revisions after which this is checked.
const HISTORY_CHECK_INTERVAL: i64 = 1_000;
/// After a compaction by a client, the next one is left to that client for so long. Kubernetes compacts every 5 minutes, and
/// fails if the revision is compacted already.
const CLIENT_COMPACTS_MS: u64 = 30 * 60 * 1_000;

/// The state of a session.
pub(super) struct Session {
    keys: StoredKeys,
    /// The session ends when this node does not lead any more, or in another term.
    leadership: watch::Receiver<Leadership>,
    term: u64,
    state: AppliedState,
    token: Timestamp,
    /// The newest revision, writes in flight included.
    revision: i64,
    /// The version of the last committed write.
    committed: Timestamp,
    overlay: Overlay,
    writes: u64,
    leases: LeaseTimes,
    is_ticking: bool,
    /// The revision of the last compaction that this session has begun by itself.
    own_compaction: Option<i64>,
    waiting: VecDeque<Job>,
    long_requests: LongRequests,
    in_flight: FuturesOrdered<BoxFuture<'static, (Pending, Outcome)>>,
}

/// An evaluated request, or a part of a long one.
struct Pending {
    /// `None`: a tick of the leases.
    job: Option<Job>,
    answer: EtcdAnswer,
    /// What follows this part.
    rest: Option<EtcdCommand>,
    /// The write and the stored keys that it changes.
    write: Option<(u64, Vec<Key>)>,
}

enum Outcome {
    /// The write is committed.
    Applied(Timestamp),
    /// The session is still the current one.
    Confirmed,
    /// The write had no effect and will have none, or the session may be over.
    NoEffect(Option<Error>),
    /// The write may have happened.
    Unknown(Error),
}

/// The session must end.
struct Broken;

impl Session {
    pub(super) fn new(
        keys: StoredKeys,
        (leadership, term): (watch::Receiver<Leadership>, u64),
        state: AppliedState,
        (token, revision): (Timestamp, i64),
        leases: LeaseTimes,
    ) -> Session {
        Session {
            keys,
            leadership,
            term,
            state,
            token,
            revision,
            committed: token,
            overlay: Overlay::default(),
            writes: 0,
            leases,
            is_ticking: false,
            own_compaction: None,
            waiting: VecDeque::new(),
            long_requests: LongRequests::default(),
            in_flight: FuturesOrdered::new(),
        }
    }

    /// Serves requests until the session ends. Returns those that had no effect.
    pub(super) async fn run(
        mut self,
        jobs: &mut mpsc::Receiver<Job>,
        waiting: VecDeque<Job>,
    ) -> VecDeque<Job> {
        self.waiting = waiting;
        if let Ok(host) = self.keys.host() {
            host.etcd.note_session(self.keys.keyspace().name.clone(), self.leadership.clone());
        }

        let mut ticks = interval(Duration::from_millis(1_000 / TICKS_PER_S as u64));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The first tick is immediate.
        ticks.tick().await;
        let mut is_closed = false;
        // Requests do not wait for the previous writer, since its node may be down.
        let mut previous_times = lease_times::fetch(self.keys.clone(), self.token).boxed();
        let mut awaits_times = !self.leases.is_empty();
        loop {
            while let Some(job) = self.next_job() {
                if let Err(Broken) = self.start(job).await {
                    return self.end(None).await;
                }
            }
            if self.leases.is_empty() {
                // An idle keyspace needs no timer, and the first tick comes after a whole interval.
                ticks.reset();
            }
            let has_capacity = self.waiting.is_empty() && self.in_flight.len() < IN_FLIGHT_MAX;
            let is_done = self.in_flight.is_empty() && !self.long_requests.has_next();
            tokio::select! {
                biased;
                Some((pending, outcome)) = self.in_flight.next(), if !self.in_flight.is_empty() => match outcome {
                    Outcome::Applied(_) | Outcome::Confirmed => self.finish(pending, &outcome),
                    Outcome::NoEffect(_) | Outcome::Unknown(_) => return self.end(Some((pending, outcome))).await,
                },
                () = leadership_ended(&mut self.leadership, self.term) => return self.end(None).await,
                times = &mut previous_times, if awaits_times => {
                    awaits_times = false;
                    self.leases.continue_from(times);
                }
                _ = ticks.tick(), if !self.leases.is_empty() => self.tick(),
                job = jobs.recv(), if has_capacity && (is_done || !is_closed) => match job {
                    Some(job) => self.accept(job, jobs).await,
                    None if is_done => return self.end(None).await,
                    // An end would leave the requests without a write to the next session, and so on.
                    None => is_closed = true,
                },
                // Last, so that a long request delays others by one part at most.
                () = ready(()), if self.waiting.is_empty() && self.long_requests.has_next() => {
                    if let Err(Broken) = self.start_part().await {
                        return self.end(None).await;
                    }
                }
            }
        }
    }

    /// With a slow disk, also takes the requests behind this one, and reads the records of all at once.
    async fn accept(&mut self, first: Job, jobs: &mut mpsc::Receiver<Job>) {
        self.waiting.push_back(first);
        if self.state.is_slow() {
            self.waiting.extend(std::iter::from_fn(|| jobs.try_recv().ok()).take(READS_MAX - 1));
            let records: Vec<Key> =
                self.waiting.iter().flat_map(|job| single_records(&job.command)).collect();
            self.keys.read_early(records).await;
        }
    }

    /// The next request that can be evaluated now. A transaction that reads an earlier revision needs an applied
    /// state without writes in flight.
    fn next_job(&mut self) -> Option<Job> {
        let needs_calm = match &self.waiting.front()?.command {
            EtcdCommand::Txn(request) => txn::reads_past(request),
            _other => false,
        };
        let can_start = self.in_flight.len() < IN_FLIGHT_MAX && (!needs_calm || self.in_flight.is_empty());
        if can_start { self.waiting.pop_front() } else { None }
    }

    async fn start(&mut self, job: Job) -> Result<(), Broken> {
        if job.is_abandoned() {
            // The caller was told that the outcome is unknown, so the request need not happen.
            return Ok(());
        }
        if !self.can_evaluate() {
            self.waiting.push_front(job);
            return Err(Broken);
        }
        let (job, evaluated) = self.evaluate(job).await;
        match evaluated {
            Ok(evaluated) => {
                let id = self.keys.new_id();
                let job = self.long_requests.evaluated(job, evaluated.rest.as_ref(), id);
                self.carry_out(job, evaluated).await;
                Ok(())
            }
            Err(Failure::Refused(refusal)) => {
                self.refuse(job, refusal).await;
                Ok(())
            }
            Err(Failure::Unreadable(error)) => {
                info!(%error, keyspace = %self.keys.keyspace().name, "the applied state cannot be read now");
                self.waiting.push_front(job);
                Err(Broken)
            }
        }
    }

    async fn start_part(&mut self) -> Result<(), Broken> {
        match self.long_requests.next() {
            Some(part) => self.start(part).await,
            None => Ok(()),
        }
    }

    /// Whether the local replica has everything that was committed.
    fn can_evaluate(&mut self) -> bool {
        let Ok(replica) = self.keys.leader() else {
            return false;
        };
        // After a split or merge, another replica has the keyspace.
        let reader = replica.reader();
        let is_current = reader.last_timestamp() >= self.committed;
        self.state = AppliedState::new(self.keys.keyspace(), reader.clone());
        is_current
    }

    /// Ranges are evaluated outside of this thread, since they may take long.
    async fn evaluate(&mut self, job: Job) -> (Job, Result<Evaluated, Failure>) {
        let revision = self.revision;
        if !may_take_long(&job.command) {
            let state = Layered { below: &self.state, above: &self.overlay };
            let evaluated = job.evaluate(&state, revision);
            return (job, evaluated);
        }
        if let EtcdCommand::LeaseRevoke(LeaseRevokeRequest { id }) = job.command
            && self.state.is_slow()
        {
            let state = self.state.clone();
            // The evaluation reports an error.
            let records = offload(move || leases::next_records(&state, id)).await.unwrap_or_default();
            self.keys.read_early(records).await;
        }
        let (state, overlay) = (self.state.clone(), std::mem::take(&mut self.overlay));
        let work = move || {
            let evaluated = job.evaluate(&Layered { below: &state, above: &overlay }, revision);
            (job, overlay, evaluated)
        };
        let (job, overlay, evaluated) = offload(work).await;
        self.overlay = overlay;
        (job, evaluated)
    }

    async fn refuse(&mut self, job: Job, refusal: EtcdRefusal) {
        let job = self.long_requests.whole(job);
        self.confirm(Pending { job: Some(job), answer: Err(refusal), rest: None, write: None }).await;
    }

    async fn carry_out(&mut self, job: Job, evaluated: Evaluated) {
        let Evaluated { response, changes, rest } = evaluated;
        if changes.stored.is_empty() {
            let pending = Pending { job: Some(job), answer: Ok(response), rest, write: None };
            return self.confirm(pending).await;
        }
        let is_revision = !changes.listed.is_empty();
        let (kind, changed) = match native_write(changes, self.token, self.revision) {
            Ok(write) => write,
            Err(refusal) => return self.refuse(job, refusal).await,
        };
        let write = match self.keys.stored_write(kind).and_then(|write| self.with_space(write)) {
            Ok(write) => write,
            Err(error) => return self.fail(job, error),
        };
        if is_revision {
            self.revision += 1;
            self.limit_history();
        }
        self.writes += 1;
        let keys = changed.iter().map(|(key, _)| key.clone()).collect();
        for (key, value) in changed {
            self.overlay.set(self.writes, key, value);
        }
        let pending =
            Pending { job: Some(job), answer: Ok(response), rest, write: Some((self.writes, keys)) };
        let keys = self.keys.clone();
        self.push(async move { (pending, send(&keys, write).await) }.boxed()).await;
    }

    fn fail(&mut self, job: Job, error: Error) {
        let job = self.long_requests.whole(job);
        if let EtcdCommand::LeaseRevoke(revoke) = &job.command
            && !job.is_of_client()
        {
            // Its time is over, so the next tick tries again.
            self.leases.begin(revoke.id, 0);
        }
        job.fail(error);
    }

    fn with_space(&self, write: Write) -> Result<Write> {
        let leader = self.keys.leader()?;
        let host = self.keys.host()?;
        host.check_space(&leader, &write)?;
        if let Some(growth) = host.growth(&leader, &write).pop() {
            return Err(growth.into_refusal());
        }
        Ok(write)
    }

    async fn confirm(&mut self, pending: Pending) {
        let (keys, token) = (self.keys.clone(), self.token);
        self.push(async move { (pending, read_token(&keys, token).await) }.boxed()).await;
    }

    /// Polls a call once, so that the writes of a session reach the queue of the shard in their order.
    async fn push(&mut self, mut call: BoxFuture<'static, (Pending, Outcome)>) {
        match poll!(&mut call) {
            std::task::Poll::Ready(done) => self.in_flight.push_back(ready(done).boxed()),
            std::task::Poll::Pending => self.in_flight.push_back(call),
        }
    }

    /// The answer of a request is true now.
    fn finish(&mut self, pending: Pending, outcome: &Outcome) {
        if let Outcome::Applied(version) = outcome {
            self.committed = self.committed.max(*version);
        }
        if let Some((write, keys)) = &pending.write {
            self.overlay.forget(*write, keys);
        }
        let Some(job) = pending.job else {
            return self.count_tick();
        };
        if let Some(request) = self.long_requests.committed(job, &pending.answer, pending.rest) {
            self.answer(request, pending.answer);
        }
    }

    fn answer(&mut self, job: Job, answer: EtcdAnswer) {
        let answer = answer.map(|response| self.with_lease_time(&job.command, response));
        // The node of the client removes the lists of a physical compaction, since that can take longer than a request.
        if let EtcdCommand::Compact(CompactionRequest { revision, physical: false }) = job.command
            && answer.is_ok()
        {
            spawn(self.keys.clone().remove_lists(revision));
        }
        job.answer(answer);
    }

    /// Lease times begin when the client is answered.
    fn with_lease_time(&mut self, command: &EtcdCommand, mut response: EtcdResponse) -> EtcdResponse {
        match &mut response {
            EtcdResponse::LeaseGrant(grant) => self.leases.begin(grant.id, grant.ttl),
            EtcdResponse::LeaseKeepAlive(renewal) if renewal.ttl > 0 => {
                renewal.ttl = self.leases.renew(renewal.id).unwrap_or(0);
            }
            EtcdResponse::LeaseTimeToLive(query) if query.ttl > 0 => match self.leases.remaining(query.id) {
                Some((remaining, _)) => query.ttl = remaining,
                None => (query.ttl, query.granted_ttl, query.keys) = (-1, 0, Vec::new()),
            },
            EtcdResponse::LeaseRevoke(_) => {
                if let EtcdCommand::LeaseRevoke(revoke) = command {
                    self.leases.end(revoke.id);
                }
            }
            _other => {}
        }
        response
    }

    /// A tick counts only if the session was the current one in it.
    fn tick(&mut self) {
        if self.is_ticking {
            return;
        }
        self.is_ticking = true;
        let (keys, token) = (self.keys.clone(), self.token);
        let refusal = Err(EtcdRefusal::LeaseNotFound);
        let pending = Pending { job: None, answer: refusal, rest: None, write: None };
        self.in_flight.push_back(async move { (pending, read_token(&keys, token).await) }.boxed());
    }

    fn count_tick(&mut self) {
        self.is_ticking = false;
        for id in self.leases.tick() {
            let revoke = EtcdCommand::LeaseRevoke(LeaseRevokeRequest { id });
            self.waiting.push_back(Job::own(self.keys.new_id(), revoke, later()));
        }
    }

    /// Compacts a long history that no client compacts.
    fn limit_history(&mut self) {
        let oldest = self.revision - HISTORY_MAX;
        let is_due = oldest > 0 && self.revision % HISTORY_CHECK_INTERVAL == 0;
        if is_due
            && matches!(self.state.versioned(&names::revision(oldest)), Ok(Some(_)))
            && !self.may_client_compact()
        {
            let revision = *self.own_compaction.insert(self.revision - HISTORY_KEPT);
            let compact = EtcdCommand::Compact(CompactionRequest { revision, physical: false });
            self.waiting.push_back(Job::own(self.keys.new_id(), compact, later()));
        }
    }

    /// Whether a client has compacted recently, or has had no time for its first compaction. A compaction of an earlier
    /// session counts as one of a client.
    fn may_client_compact(&self) -> bool {
        let stored = |key| self.state.versioned(&key).ok().flatten();
        let last = stored(names::compacted()).or_else(|| stored(names::revision(1)));
        last.is_some_and(|last| is_recent_and_of_client(&last, self.own_compaction, self.keys.now_ms()))
    }

    /// Evaluates a request again in the next session, unless it can never succeed.
    fn repeat(&mut self, pending: Pending, error: Option<Error>) {
        let Some(job) = pending.job.map(|job| self.long_requests.whole(job)) else { return };
        let is_final = |error: &Error| {
            matches!(error.advice(), Advice::Fix | Advice::Stop) || matches!(error, Error::Overloaded { .. })
        };
        match error {
            Some(error) if is_final(&error) => job.fail(self.keys.without_effect(&error)),
            _ if Instant::now() >= job.until => job.fail(self.keys.unavailable("its leader has changed")),
            _ => self.waiting.push_back(job),
        }
    }

    /// Waits for the outcome of everything in flight. Returns the requests of clients without effect, in order. The
    /// writer's own ones are not repeated: a client may have renewed the lease at another node meanwhile.
    async fn end(mut self, mut failed: Option<(Pending, Outcome)>) -> VecDeque<Job> {
        let later = std::mem::take(&mut self.waiting);
        loop {
            let next = match failed.take() {
                Some(failed) => Some(failed),
                None => self.in_flight.next().await,
            };
            let Some((pending, outcome)) = next else { break };
            match outcome {
                Outcome::Applied(_) => self.finish(pending, &outcome),
                // It may have been evaluated on a write that did not happen.
                Outcome::Confirmed => self.repeat(pending, None),
                Outcome::NoEffect(error) => self.repeat(pending, error),
                Outcome::Unknown(error) => {
                    if let Some(job) = pending.job {
                        self.fail(job, error);
                    }
                }
            }
        }

        if let Ok(host) = self.keys.host() {
            host.etcd.leave_lease_times(
                self.keys.keyspace().name.clone(),
                self.token,
                self.leases.times_left(),
            );
        }
        let jobs = self.waiting.into_iter().chain(self.long_requests.into_jobs()).chain(later);
        jobs.filter(Job::is_of_client).collect()
    }
}

fn is_recent_and_of_client(compaction: &Versioned, own: Option<i64>, now_ms: u64) -> bool {
    let is_own = own.is_some_and(|own| compaction.value == names::encode(&own));
    !is_own && now_ms.saturating_sub(compaction.version.wall_ms()) < CLIENT_COMPACTS_MS
}

/// Returns when the replica does not lead in this term any more. Cancel-safe.
async fn leadership_ended(leadership: &mut watch::Receiver<Leadership>, term: u64) {
    // An error means that the replica is gone.
    let _ = leadership.wait_for(|now| *now != Leadership::Leading { term }).await;
}

/// Writes, and repeats the write until its outcome is known.
async fn send(keys: &StoredKeys, write: Write) -> Outcome {
    let id = write.id;
    match keys.send(write, Instant::now() + WRITE_MAX).await {
        Ok(WriteAnswer::Done { version, .. }) => Outcome::Applied(version),
        Ok(WriteAnswer::ConditionFailed { .. }) => Outcome::NoEffect(None),
        Err(error) => match error.effect() {
            Effect::None => Outcome::NoEffect(Some(error)),
            Effect::Unknown => Outcome::Unknown(Error::Unknown { request: id, reason: error.to_string() }),
        },
    }
}

async fn read_token(keys: &StoredKeys, token: Timestamp) -> Outcome {
    match keys.get(&names::token(), Instant::now() + WRITE_MAX).await {
        Ok(Some(found)) if found.version == token => Outcome::Confirmed,
        Ok(_) => Outcome::NoEffect(None),
        Err(error) => Outcome::NoEffect(Some(error)),
    }
}

/// Far enough in the future for requests of the writer itself.
pub(super) fn later() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::host_cell::HostCell;
    use quorate_api::etcd::txn::Changes;
    use quorate_api::wire::proto::etcd::LeaseRevokeResponse;
    use quorate_base::env::clock::Clock;
    use quorate_base::types::shard::{Epoch, ShardDescriptor};
    use quorate_base::types::{KeyRange, ReplicaId, ShardId};
    use quorate_storage::engine::{Engine, MemoryEngine};
    use quorate_storage::machine::Applied;
    use quorate_storage::shard::{Seed, ShardMachine, Slots, seed};

    /// A session on a node that is not open yet, so that it refuses all writes.
    fn session() -> Session {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let slots = Slots::open(engine.clone()).unwrap();
        let (replica, replicas) = (ReplicaId(1), Vec::new());
        let descriptor =
            ShardDescriptor { id: ShardId(1), range: KeyRange::ALL, epoch: Epoch::default(), replicas };
        seed(&engine, &slots, replica, Seed::new(descriptor, Applied::default())).unwrap();
        let shard = ShardMachine::open(engine, slots, replica, Arc::new(|_| false)).unwrap().unwrap();
        let keys = StoredKeys::new(HostCell::default(), Clock::system(), names::keyspace());
        let state = AppliedState::new(keys.keyspace(), shard.reader());
        let (_, leadership) = watch::channel(Leadership::Leading { term: 1 });
        Session::new(keys, (leadership, 1), state, (Timestamp(1), 1), LeaseTimes::default())
    }

    /// The request of the session to end a lease whose time is over.
    fn next_end(session: &mut Session) -> Job {
        session.count_tick();
        session.waiting.pop_front().expect("the time of the lease is over")
    }

    #[tokio::test]
    async fn a_lease_whose_end_is_refused_is_revoked_again_at_the_next_tick() {
        let mut session = session();
        session.leases.begin(7, 0);
        for _ in 0..2 {
            let job = next_end(&mut session);
            assert_eq!(job.command, EtcdCommand::LeaseRevoke(LeaseRevokeRequest { id: 7 }));
            assert_eq!(session.leases.remaining(7), None);

            let mut changes = Changes::default();
            changes.stored.set(0, names::lease(7), None);
            let response = EtcdResponse::LeaseRevoke(LeaseRevokeResponse::default());
            session.carry_out(job, Evaluated { response, changes, rest: None }).await;
            assert_eq!(
                session.leases.remaining(7),
                Some((0, 0)),
                "the refusal must make the lease due again"
            );
        }
    }

    #[test]
    fn the_history_is_left_to_a_client_while_it_compacts() {
        let compaction = Versioned { value: names::encode(&7_i64), version: Timestamp::from_wall(1_000) };
        assert!(is_recent_and_of_client(&compaction, None, CLIENT_COMPACTS_MS));
        assert!(is_recent_and_of_client(&compaction, Some(6), CLIENT_COMPACTS_MS));
        assert!(!is_recent_and_of_client(&compaction, Some(7), 1_000));
        assert!(!is_recent_and_of_client(&compaction, None, 1_000 + CLIENT_COMPACTS_MS));
    }

    /// A split of the shard closes the queue.
    #[tokio::test]
    async fn a_session_whose_queue_is_closed_answers_the_requests_in_flight() {
        let (_leads, leadership) = watch::channel(Leadership::Leading { term: 1 });
        let mut session = Session { leadership, ..session() };
        let revoke = EtcdCommand::LeaseRevoke(LeaseRevokeRequest { id: 7 });
        let (job, answer) = Job::of_client(session.keys.new_id(), revoke, later());
        let pending =
            Pending { job: Some(job), answer: Err(EtcdRefusal::LeaseNotFound), rest: None, write: None };
        session.in_flight.push_back(tokio::task::yield_now().map(|()| (pending, Outcome::Confirmed)).boxed());
        let (_, mut jobs) = mpsc::channel(1);
        assert!(session.run(&mut jobs, VecDeque::new()).await.is_empty());
        assert!(matches!(answer.await, Ok(Ok(Err(EtcdRefusal::LeaseNotFound)))));
    }

    #[tokio::test]
    async fn the_next_session_decides_by_itself_which_leases_end() {
        let mut session = session();
        session.leases.begin(7, 0);
        session.leases.begin(8, 0);
        let job = Some(next_end(&mut session));
        assert_eq!(session.waiting.len(), 1);
        let pending = Pending { job, answer: Err(EtcdRefusal::LeaseNotFound), rest: None, write: None };
        assert!(session.end(Some((pending, Outcome::NoEffect(None)))).await.is_empty());
    }
}
