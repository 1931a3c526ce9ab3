//! The task that orders all changes of one keyspace for clients of etcd, on the node that leads its shard.
//!
//! It works in sessions. A session begins by writing the token key; the version of this write is its token. Every write
//! of the session requires that version, so once another session has begun, no write of an earlier one can land.
//! A session ends when a write fails or the node does not lead any more. What had no effect is evaluated again in the
//! next session.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use quorate_api::error::{Error, Result};
use quorate_api::etcd::leases::LeaseTimes;
use quorate_api::etcd::names::Lease;
use quorate_api::etcd::overlay::View;
use quorate_api::etcd::{command, names};
use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::types::request::{KeyCondition, Mutation, WriteAnswer, WriteKind};
use quorate_base::types::{KeyRange, Timestamp};
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::node::replicas::writes::Turn;
use quorate_cluster::raft::Leadership;

use crate::etcd::keys::StoredKeys;
use crate::etcd::session::Session;
use crate::etcd::state::AppliedState;
use crate::etcd_jobs::Job;
use crate::keys::standby;

/// How long a writer without a session waits for a request before it looks for leases, which must expire even if no
/// request arrives.
const IDLE_MAX: Duration = Duration::from_millis(500);
/// Pause between two sessions. The fault that ended the last session is often over by then.
const SESSION_PAUSE: Duration = Duration::from_millis(5);
/// Leases that are read at once.
const LEASES_PER_READ: usize = 10_000;
/// How long the search for leases may take.
const SEARCH_MAX: Duration = Duration::from_secs(2);

pub(super) struct Writer {
    keys: StoredKeys,
    jobs: mpsc::Receiver<Job>,
}

impl Writer {
    pub(super) fn new(keys: StoredKeys, jobs: mpsc::Receiver<Job>) -> Writer {
        Writer { keys, jobs }
    }

    /// Runs until it is stopped, the keyspace is deleted, or there is nothing to do for this node.
    pub(super) async fn run(self, stop: CancellationToken) -> TaskResult {
        stop.run_until_cancelled(self.work()).await;
        Ok(())
    }

    async fn work(mut self) {
        let mut waiting = VecDeque::new();
        loop {
            if waiting.is_empty() {
                match timeout(IDLE_MAX, self.jobs.recv()).await {
                    Ok(Some(job)) => waiting.push_back(job),
                    Ok(None) => return,
                    Err(_idle) if self.keys.leader().is_err() => break,
                    Err(_idle) => match self.may_have_leases().await {
                        Ok(true) => {}
                        Ok(false) => break,
                        Err(_unreadable) => continue,
                    },
                }
            }

            match self.begin_session().await {
                Ok(session) => {
                    waiting = session.run(&mut self.jobs, waiting).await;
                    sleep(SESSION_PAUSE).await;
                }
                Err(error) => {
                    debug!(%error, keyspace = %self.keys.keyspace().name, "no session of the writer");
                    waiting.drain(..).for_each(|job: Job| job.fail(self.keys.without_effect(&error)));
                }
            }
        }

        // Requests that come from now on start another writer.
        self.jobs.close();
        while let Some(job) = self.jobs.recv().await {
            job.fail(self.keys.unavailable("its writer has just ended"));
        }
    }

    /// Whether leases exist, or may appear without a further request.
    async fn may_have_leases(&self) -> Result<bool> {
        if self.has_leases().await? {
            return Ok(true);
        }

        // An earlier session may still be writing a lease. Taking the token fences it off, so look again after that.
        let is_used = self.keys.get(&names::token(), Instant::now() + SEARCH_MAX).await?.is_some();
        if !is_used {
            return Ok(false);
        }
        self.take_token(&self.keys.leader()?).await?;
        self.has_leases().await
    }

    /// Whether there are leases, or will be, because a backup is being restored.
    async fn has_leases(&self) -> Result<bool> {
        let until = Instant::now() + SEARCH_MAX;
        if self.keys.has_any(names::leases(), until).await? {
            return Ok(true);
        }

        // The mark of a restore, see `backup::etcd`.
        let compacted = self.keys.get(&names::compacted(), until).await?;
        Ok(compacted.is_some_and(|found| found.value == names::encode(&0_i64)))
    }

    /// Takes the token and reads the state.
    async fn begin_session(&self) -> Result<Session> {
        self.keys.check_not_deleted()?;
        standby::refuse_if_standby(self.keys.host()?, Instant::now() + SEARCH_MAX).await?;

        let replica = self.keys.leader()?;
        let leadership = replica.group().leadership();
        let Leadership::Leading { term } = *leadership.borrow() else {
            return Err(self.keys.unavailable("its leader has just changed"));
        };

        // Take the token first, so that no earlier session changes the state after it was read.
        let token = self.take_token(&replica).await?;
        let state = AppliedState::new(self.keys.keyspace(), replica.reader().clone());
        let (state, loaded) = offload(move || {
            let loaded = load(&state);
            (state, loaded)
        })
        .await;

        let (revision, leases) = loaded?;
        let revision = match revision {
            Some(revision) => revision,
            None if !has_no_records(&state)? => return Err(self.keys.being_restored()),
            None => self.write_first_revision(&replica, token).await?,
        };

        info!(keyspace = %self.keys.keyspace().name, revision, "leading a keyspace for clients of etcd");
        Ok(Session::new(self.keys.clone(), (leadership, term), state, (token, revision), leases))
    }

    /// As in etcd, the first change of a client gets the revision after this one.
    async fn write_first_revision(&self, replica: &Replica, token: Timestamp) -> Result<i64> {
        let revision = self.keys.first_revision()?;
        let (key, value) = command::list(revision, &[]);
        let mut operations = vec![Mutation::Put { key, value: value.unwrap_or_default() }];
        if revision > 1 {
            operations.push(Mutation::Put { key: names::compacted(), value: names::encode(&revision) });
        }

        let holds_token = KeyCondition::Version { key: names::token(), version: token };
        // A backup that is being restored writes this key first.
        let unused = KeyCondition::Version { key: names::compacted(), version: Timestamp::ZERO };
        self.write(replica, vec![holds_token, unused], operations).await?;
        Ok(revision)
    }

    /// From now on, no write of an earlier session has an effect.
    async fn take_token(&self, replica: &Replica) -> Result<Timestamp> {
        let node = self.keys.host()?.identity.node;
        let take = Mutation::Put { key: names::token(), value: names::encode(&node.0) };
        self.write(replica, Vec::new(), vec![take]).await
    }

    /// Writes through this replica. The write is never forwarded.
    async fn write(
        &self,
        replica: &Replica,
        conditions: Vec<KeyCondition>,
        operations: Vec<Mutation>,
    ) -> Result<Timestamp> {
        let kind = WriteKind::Keys { conditions, operations };
        match replica.write(&self.keys.stored_write(kind)?, None, Turn::InOrder).await?.0 {
            WriteAnswer::Done { version, .. } => Ok(version),
            failed @ WriteAnswer::ConditionFailed { .. } => {
                Err(self.keys.unavailable(format!("another node writes: {failed:?}")))
            }
        }
    }
}

/// The newest revision, `None` in an unused keyspace, and the leases.
fn load(state: &AppliedState) -> Result<(Option<i64>, LeaseTimes)> {
    // Read the revision first: a copy from etcd writes the leases just before the revision.
    let revision = state.revision()?;

    let mut leases = LeaseTimes::default();
    let mut range = names::leases();
    loop {
        let found = state.scan(&range, LEASES_PER_READ)?;
        for (stored, bytes) in &found.items {
            let lease: Lease = names::decode("a lease", bytes).map_err(|e| Error::Internal(e.to_string()))?;
            let id = names::lease_of(stored).unwrap_or_default();
            leases.load(id, if lease.is_ending { 0 } else { lease.ttl_s });
        }

        match found.items.last() {
            Some((last, _)) if !found.is_complete => range.start = [last, &[0][..]].concat().into(),
            Some(_) | None => return Ok((revision, leases)),
        }
    }
}

fn has_no_records(state: &AppliedState) -> Result<bool> {
    Ok(state.scan(&names::records(&KeyRange::ALL), 1)?.items.is_empty())
}
