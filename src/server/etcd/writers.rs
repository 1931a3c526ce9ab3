//! Starts a writer for each keyspace whose shard this node leads: at the first request, or if the keyspace has leases.
//! Also removes what deleted keyspaces have left.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use quorate_api::error::Error;
use quorate_api::etcd::names;
use quorate_api::etcd::overlay::View;
use quorate_base::env::clock::Clock;
use quorate_base::env::tasks::{TaskResult, TaskSet};
use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName};
use quorate_base::types::{GroupId, KeyRange, Timestamp};

use crate::etcd::keys::StoredKeys;
use crate::etcd::state::AppliedState;
use crate::etcd::writer::Writer;
use crate::etcd_jobs::{Job, WriterJobs, jobs_of_writer};
use crate::host_cell::HostCell;

/// How often the node looks for keyspaces whose leader it has become.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long the writers may take to stop.
const STOP_MAX: Duration = Duration::from_secs(1);
/// How long the search for remains of a deleted keyspace may take.
const SEARCH_MAX: Duration = Duration::from_secs(2);
/// Pause before remains are removed again after an error.
const REMOVAL_RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub struct Writers {
    host: HostCell,
    clock: Clock,
    jobs: WriterJobs,
    tasks: TaskSet,
    /// The last task that this node has started for each keyspace.
    started: BTreeMap<KeyspaceName, TaskStart>,
    /// For keyspaces without a writer: the last change of the shard at the last search for leases.
    searched: BTreeMap<KeyspaceName, Timestamp>,
}

/// A term in which this node leads a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LeaderTerm {
    group: GroupId,
    term: u64,
}

/// The state of a keyspace when a task was started for it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct TaskStart {
    leader_term: LeaderTerm,
    /// Whether the keyspace was deleted.
    retired: bool,
}

impl Writers {
    /// Creates the writers of a node, which run in `tasks`.
    pub fn new(host: HostCell, clock: Clock, jobs: WriterJobs, tasks: TaskSet) -> Writers {
        Writers { host, clock, jobs, tasks, started: BTreeMap::new(), searched: BTreeMap::new() }
    }

    /// Runs until it is stopped.
    pub async fn run(mut self, stop: CancellationToken) -> TaskResult {
        stop.run_until_cancelled(self.work()).await;
        self.tasks.stop(STOP_MAX).await?;
        Ok(())
    }

    async fn work(&mut self) {
        let mut checks = interval(CHECK_INTERVAL);
        loop {
            tokio::select! {
                biased;
                job = self.jobs.first.recv() => match job {
                    Some((name, job)) => self.start_for(name, job),
                    None => return,
                },
                _ = checks.tick() => self.check(),
            }
        }
    }

    fn keys(&self, keyspace: Keyspace) -> StoredKeys {
        StoredKeys::new(self.host.clone(), self.clock.clone(), keyspace)
    }

    /// Passes the first request for a keyspace to a new writer.
    fn start_for(&mut self, name: KeyspaceName, job: Job) {
        let running = self.jobs.running.lock().get(&name).cloned();
        let queue = match running.filter(|queue| !queue.is_closed()) {
            Some(queue) => queue,
            None => {
                let keys = self.keys(Keyspace::for_etcd(name));
                if let Err(error) = keys.check_not_deleted().and_then(|()| keys.leader()) {
                    return job.fail(keys.without_effect(&error));
                }
                self.start(keys)
            }
        };

        if let Err(refused) = queue.try_send(job) {
            let reason = "its writer has ended or has too many requests";
            refused.into_inner().fail(Error::unavailable("the keyspace", reason));
        }
    }

    fn start(&mut self, keys: StoredKeys) -> mpsc::Sender<Job> {
        let name = keys.keyspace().name.clone();
        if let Some(leader_term) = leader_term(&keys) {
            self.started.insert(name.clone(), TaskStart { leader_term, retired: false });
        }

        let (queue, jobs) = jobs_of_writer();
        let writer = Writer::new(keys, jobs);
        self.tasks.spawn(format!("writer of keyspace {name}"), |stop| writer.run(stop));
        self.jobs.running.lock().insert(name, queue.clone());
        queue
    }

    /// Starts and ends tasks after changes of keyspaces, leaders and shards. A writer ends when its queue has no sender.
    fn check(&mut self) {
        let Ok(host) = self.host.get() else { return };
        let definitions = host.cluster.keyspaces.for_etcd();
        self.jobs
            .running
            .lock()
            .retain(|name, queue| !queue.is_closed() && !host.cluster.keyspaces.is_deleted(name));

        for Definition { keyspace, retired } in definitions {
            let keys = self.keys(keyspace);
            let Some(leader_term) = leader_term(&keys) else { continue };
            let name = &keys.keyspace().name;
            let started = self.started.get(name).copied();

            let mut running = self.jobs.running.lock();
            if running.contains_key(name) {
                // After a split or merge, the writer would not notice another leader.
                if started.is_none_or(|start| start.leader_term.group != leader_term.group) {
                    running.remove(name);
                }
                continue;
            }
            drop(running);

            // One task per term is enough, unless the keyspace has been deleted or has got leases since.
            if started == Some(TaskStart { leader_term, retired }) && (retired || !self.has_new_leases(&keys))
            {
                continue;
            }
            if retired {
                self.started.insert(name.clone(), TaskStart { leader_term, retired: true });
                self.tasks.spawn("remains of a keyspace", |stop| remove_remains(keys, stop));
            } else {
                self.start(keys);
            }
        }
    }

    /// Whether a restore or a copy has stored leases. In one term, only a writer on this node creates others.
    fn has_new_leases(&mut self, keys: &StoredKeys) -> bool {
        let Ok(replica) = keys.replica() else { return false };
        let changed = replica.reader().last_timestamp();
        if self.searched.insert(keys.keyspace().name.clone(), changed) == Some(changed) {
            return false;
        }

        let state = AppliedState::new(keys.keyspace(), replica.reader().clone());
        state.scan(&names::leases(), 1).is_ok_and(|found| !found.items.is_empty())
    }
}

/// The term in which this node leads the shard of a keyspace; `None` if it does not lead.
fn leader_term(keys: &StoredKeys) -> Option<LeaderTerm> {
    let replica = keys.replica().ok()?;
    Some(LeaderTerm { group: replica.group().id(), term: replica.group().leading().ok()? })
}

/// Deletes the revisions and the other stored keys of a deleted keyspace.
async fn remove_remains(keys: StoredKeys, stop: CancellationToken) -> TaskResult {
    let removal = async {
        while leader_term(&keys).is_some() {
            let removed = match keys.has_any(KeyRange::ALL, Instant::now() + SEARCH_MAX).await {
                Ok(false) => return,
                Ok(true) => keys.delete(KeyRange::ALL).await,
                Err(error) => Err(error),
            };
            if let Err(error) = removed {
                warn!(%error, keyspace = %keys.keyspace().name, "remains of a deleted keyspace not removed");
                sleep(REMOVAL_RETRY_INTERVAL).await;
            }
        }
    };
    stop.run_until_cancelled(removal).await;
    Ok(())
}
