//! Requests on their way to the writers, and the queues between.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_api::etcd::command::{Evaluated, evaluate, value_bytes};
use quorate_api::etcd::rights::check_leases;
use quorate_api::etcd::txn::{Failure, History};
use quorate_api::wire::proto::etcd::DeleteRangeResponse;
use quorate_api::wire::request::{EtcdAnswer, EtcdCommand, EtcdRequest, EtcdResponse, TimeLeft};
use quorate_base::env::sync::Locked;
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::{KeyRange, RequestId, Timestamp};
use quorate_cluster::raft::Leadership;

use crate::memory::abandoned::{Queued, Waiting};
use crate::memory::budget::Budget;

/// Requests that wait for a writer. Full: rejected as Overloaded; nothing was changed.
const JOBS_WAITING_MAX: usize = 4_096;
/// The next writer fetches the times of leases about a second after its node has begun to lead.
const HANDOVER_MAX: Duration = Duration::from_secs(3);
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A request for the writer.
pub(super) struct Job {
    pub(super) id: RequestId,
    pub(super) command: EtcdCommand,
    /// After this moment the caller does not wait any more.
    pub(super) until: Instant,
    /// See [`EtcdRequest::foreign`].
    foreign: Vec<KeyRange>,
    /// `None`: the writer asks itself.
    reply: Option<oneshot::Sender<Result<EtcdAnswer>>>,
    /// What earlier revisions of the same request have deleted.
    deleted: DeleteRangeResponse,
    _queued: Option<Queued>,
}

impl Job {
    /// A request of the writer itself.
    pub(super) fn own(id: RequestId, command: EtcdCommand, until: Instant) -> Job {
        Job {
            id,
            command,
            until,
            foreign: Vec::new(),
            reply: None,
            deleted: DeleteRangeResponse::default(),
            _queued: None,
        }
    }

    /// A request of a client, and the end that receives its answer.
    pub(super) fn of_client(
        id: RequestId,
        command: EtcdCommand,
        until: Instant,
    ) -> (Job, oneshot::Receiver<Result<EtcdAnswer>>) {
        let (reply, answer) = oneshot::channel();
        (Job { reply: Some(reply), ..Job::own(id, command, until) }, answer)
    }

    /// Evaluates the command on a state and its newest revision, if the caller may use its leases.
    pub(super) fn evaluate(&self, state: &impl History, revision: i64) -> Result<Evaluated, Failure> {
        check_leases(state, &self.command, &self.foreign)?;
        evaluate(state, revision, &self.command)
    }

    /// Whether a client has made the request, and not the writer itself.
    pub(super) fn is_of_client(&self) -> bool {
        self.reply.is_some()
    }

    /// Whether the caller has given up.
    pub(super) fn is_abandoned(&self) -> bool {
        self.reply.as_ref().is_some_and(oneshot::Sender::is_closed)
    }

    pub(super) fn answer(mut self, answer: EtcdAnswer) {
        let answer = answer.map(|response| match response {
            EtcdResponse::DeleteRange(last) => EtcdResponse::DeleteRange(self.with_deleted(last)),
            other => other,
        });
        self.reply(Ok(answer));
    }

    pub(super) fn fail(mut self, error: Error) {
        let request = self.id;
        self.reply(Err(match error {
            Error::Unknown { reason, .. } => Error::Unknown { request, reason },
            // Another attempt would not count the keys that are deleted already.
            other if self.deleted.deleted > 0 => Error::Unknown { request, reason: other.to_string() },
            other => other,
        }));
    }

    fn reply(&mut self, answer: Result<EtcdAnswer>) {
        if let Some(reply) = self.reply.take() {
            // The caller may have given up meanwhile.
            let _ = reply.send(answer);
        }
    }

    /// Reduces the request to its rest, after a part of it was answered.
    pub(super) fn go_on(&mut self, response: &EtcdResponse, rest: EtcdCommand) {
        if let EtcdResponse::DeleteRange(part) = response {
            self.deleted = self.with_deleted(part.clone());
        }
        self.command = rest;
    }

    fn with_deleted(&mut self, part: DeleteRangeResponse) -> DeleteRangeResponse {
        let mut all = std::mem::take(&mut self.deleted);
        all.deleted += part.deleted;
        all.prev_kvs.extend(part.prev_kvs);
        DeleteRangeResponse { header: part.header, ..all }
    }
}

/// The queues of the writers that run on this node. A writer closes its queue when it ends.
#[derive(Clone, Default)]
pub(super) struct RunningWriters(Arc<Mutex<BTreeMap<KeyspaceName, mpsc::Sender<Job>>>>);

impl RunningWriters {
    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<KeyspaceName, mpsc::Sender<Job>>> {
        self.0.locked()
    }
}

/// Sends requests to the writers on this node.
pub struct WriterQueue {
    running: RunningWriters,
    /// For keyspaces without a running writer.
    first: mpsc::Sender<(KeyspaceName, Job)>,
    sessions: Mutex<Sessions>,
}

/// The sessions of the writers on this node.
#[derive(Default)]
struct Sessions {
    /// Each ends when its replica stops leading.
    running: BTreeMap<KeyspaceName, watch::Receiver<Leadership>>,
    /// The last session of each keyspace that has ended.
    ended: BTreeMap<KeyspaceName, EndedSession>,
}

impl Sessions {
    /// Whether a next writer is about to fetch times of leases.
    fn are_awaited(&self) -> bool {
        let is_ending = |leadership: &watch::Receiver<Leadership>| {
            !matches!(*leadership.borrow(), Leadership::Leading { .. })
        };
        let is_awaited = |session: &EndedSession| {
            !session.is_fetched && !session.lease_times.is_empty() && session.at.elapsed() < HANDOVER_MAX
        };
        self.running.values().any(is_ending) || self.ended.values().any(is_awaited)
    }
}

struct EndedSession {
    token: Timestamp,
    lease_times: Vec<TimeLeft>,
    at: Instant,
    is_fetched: bool,
}

/// The other end of a [`WriterQueue`].
pub struct WriterJobs {
    pub(super) running: RunningWriters,
    pub(super) first: mpsc::Receiver<(KeyspaceName, Job)>,
}

/// The queue of one writer.
pub(super) fn jobs_of_writer() -> (mpsc::Sender<Job>, mpsc::Receiver<Job>) {
    mpsc::channel(JOBS_WAITING_MAX)
}

impl WriterQueue {
    pub fn new() -> (WriterQueue, WriterJobs) {
        let (sender, first) = mpsc::channel(JOBS_WAITING_MAX);
        let running = RunningWriters::default();
        (
            WriterQueue { running: running.clone(), first: sender, sessions: Mutex::default() },
            WriterJobs { running, first },
        )
    }

    /// Asks the writer of a keyspace. Fails without effect unless this node leads the shard. The request counts in `budget` if the call
    /// is dropped before the writer has taken it.
    pub async fn ask(&self, request: EtcdRequest, budget: &Budget, until: Instant) -> Result<EtcdAnswer> {
        let EtcdRequest { id, keyspace, command, foreign } = request;
        let waiting = Waiting::new(budget, value_bytes(&command));
        let (job, answer) = Job::of_client(id, command, until);
        self.send(keyspace, Job { foreign, _queued: waiting.as_ref().map(Waiting::queued), ..job })?;

        let stopping = |_| Error::Unknown { request: id, reason: "the node is stopping".to_owned() };
        answer.await.map_err(stopping)?
    }

    /// A stopping node waits for this session, until [`WriterQueue::leave_lease_times`].
    pub(super) fn note_session(&self, keyspace: KeyspaceName, leadership: watch::Receiver<Leadership>) {
        self.sessions.locked().running.insert(keyspace, leadership);
    }

    /// Keeps the remaining times of leases for the next session. The session with `token` must have given its last answer.
    pub(super) fn leave_lease_times(
        &self,
        keyspace: KeyspaceName,
        token: Timestamp,
        lease_times: Vec<TimeLeft>,
    ) {
        let mut sessions = self.sessions.locked();
        sessions.running.remove(&keyspace);
        sessions
            .ended
            .insert(keyspace, EndedSession { token, lease_times, at: Instant::now(), is_fetched: false });
    }

    /// The times that the session with `token` has left.
    pub(crate) fn lease_times(&self, keyspace: &KeyspaceName, token: Timestamp) -> Option<Vec<TimeLeft>> {
        let mut sessions = self.sessions.locked();
        let session = sessions.ended.get_mut(keyspace).filter(|session| session.token == token)?;
        session.is_fetched = true;
        Some(session.lease_times.clone())
    }

    /// Waits until the next writers have fetched the times of leases. A stopping node calls it after the transfer of its leaders.
    pub(crate) async fn hand_over_lease_times(&self) {
        let until = Instant::now() + HANDOVER_MAX;
        while Instant::now() < until && self.sessions.locked().are_awaited() {
            sleep(HANDOVER_CHECK_INTERVAL).await;
        }
    }

    fn send(&self, keyspace: KeyspaceName, job: Job) -> Result<()> {
        let queue = self.running.lock().get(&keyspace).cloned();
        let job = match queue.map(|queue| queue.try_reserve_owned()) {
            Some(Ok(permit)) => {
                permit.send(job);
                return Ok(());
            }
            Some(Err(TrySendError::Full(_))) => return Err(overloaded()),
            Some(Err(TrySendError::Closed(_))) | None => job,
        };
        self.first.try_send((keyspace, job)).map_err(|_full| overloaded())
    }
}

fn overloaded() -> Error {
    Error::Overloaded {
        queue: "requests waiting for the writer of a keyspace for etcd clients".to_owned(),
        retry_after: Duration::from_millis(100),
    }
}
