//! Logs range deletions under the target `audit`, so that an administrator finds the moment before a mistake.
//!
//! A client deletes a range in steps, each of which begins where the last one has ended. The first step that deletes keys is
//! logged at once. The further steps are logged as one line, after the last one or after a pause.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

use quorate_api::error::{Effect, Result};
use quorate_api::wire::request::{KeyRequest, KeyResponse, KeyspaceRequest, Request, Response};
use quorate_base::env::sync::Locked;
use quorate_base::types::caller::Caller;
use quorate_base::types::request::{Write, WriteAnswer, WriteKind};
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_cluster::node::members::access::Subject;

use crate::access::audit::address;

/// Deletions in progress. Full: each step of a further one is logged.
const UNFINISHED_MAX: usize = 100;
/// After this time without a step, the client has stopped, or continues at another node.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The deletions of this node's clients that have further steps.
#[derive(Default)]
pub struct Deletions(Mutex<BTreeMap<DeletionId, Steps>>);

/// What all steps of a deletion have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DeletionId {
    user: String,
    address: Option<IpAddr>,
    keyspace: String,
    end: Option<Key>,
}

/// A request that deletes a range, or a part of it.
#[derive(Clone)]
pub(crate) struct Deletion {
    user: String,
    caller: Caller,
    /// Empty for stored keys.
    keyspace: String,
    range: KeyRange,
}

/// The steps of a deletion since its last line.
struct Steps {
    first: Deletion,
    deleted: u64,
    /// The lowest version of the steps.
    version: Timestamp,
    last: Instant,
}

impl Deletion {
    /// `None` for other requests.
    pub(crate) fn of_request(caller: &Caller, subject: &Subject, request: &Request) -> Option<Deletion> {
        let (keyspace, request) = match request {
            Request::Keys(request) => (None, request),
            Request::Keyspace(KeyspaceRequest { keyspace, request, .. }) => (Some(keyspace), request),
            Request::Admin(_) | Request::Routing(_) | Request::Raft(..) | Request::Internal(_) => {
                return None;
            }
        };
        let KeyRequest::Write(Write { kind: WriteKind::Range { range, .. }, .. }) = request else {
            return None;
        };
        Some(Deletion::new(caller, subject, keyspace.map_or("", |name| name.as_str()), range.clone()))
    }

    pub(crate) fn new(caller: &Caller, subject: &Subject, keyspace: &str, range: KeyRange) -> Deletion {
        Deletion { user: subject.name.clone(), caller: caller.clone(), keyspace: keyspace.to_owned(), range }
    }

    /// Logs a deletion of an etcd client.
    pub(crate) fn log_revision(&self, deleted: i64, revision: i64) {
        let Deletion { user, keyspace, range, .. } = self;
        info!(target: "audit", user, address = address(&self.caller), keyspace, %range, deleted, revision, "range deleted");
    }

    fn log(&self, deleted: u64, version: Timestamp, message: &str) {
        let Deletion { user, keyspace, range, .. } = self;
        // As text, because many readers of JSON round such numbers.
        let (version, before) = (version.0.to_string(), version.0.saturating_sub(1).to_string());
        info!(target: "audit", user, address = address(&self.caller), keyspace, %range, deleted, version, before, "{message}");
    }

    fn id(&self) -> DeletionId {
        let address = self.caller.address.map(|address| address.ip());
        DeletionId {
            user: self.user.clone(),
            address,
            keyspace: self.keyspace.clone(),
            end: self.range.end.clone(),
        }
    }
}

impl Deletions {
    /// Logs or counts a step.
    pub(crate) fn record(&self, step: Deletion, answer: &Result<Response>) {
        match answer {
            Ok(Response::Keys(KeyResponse::Write(WriteAnswer::Done { version, deleted, resume, .. }, _))) => {
                self.record_done(step, u64::from(*deleted), *version, resume.is_none());
            }
            Err(error) if error.effect() == Effect::Unknown => {
                let Deletion { user, caller, keyspace, range } = &step;
                info!(target: "audit", user, address = address(caller), keyspace, %range, %error, "range possibly deleted");
            }
            Ok(_) | Err(_) => {}
        }
    }

    fn record_done(&self, step: Deletion, deleted: u64, version: Timestamp, is_last: bool) {
        let (id, mut unfinished) = (step.id(), self.0.locked());
        let steps = match unfinished.remove(&id) {
            Some(steps) => steps.with(deleted, version),
            None if deleted == 0 => return,
            None => {
                step.log(deleted, version, if is_last { "range deleted" } else { "range deletion begun" });
                Steps { first: step, deleted: 0, version: Timestamp::MAX, last: Instant::now() }
            }
        };
        if is_last {
            steps.log();
        } else if unfinished.len() < UNFINISHED_MAX {
            unfinished.insert(id, steps);
        }
    }

    /// Logs the deletions that have paused.
    pub(crate) fn log_paused(&self) {
        let mut unfinished = self.0.locked();
        unfinished
            .extract_if(.., |_, steps| steps.last.elapsed() >= PAUSE_MAX)
            .for_each(|(_, steps)| steps.log());
    }
}

impl Steps {
    fn with(self, deleted: u64, version: Timestamp) -> Steps {
        let version = if deleted > 0 { self.version.min(version) } else { self.version };
        Steps { deleted: self.deleted + deleted, version, last: Instant::now(), ..self }
    }

    fn log(&self) {
        if self.deleted > 0 {
            self.first.log(self.deleted, self.version, "range deletion continued");
        }
    }
}
