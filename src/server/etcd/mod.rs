//! The etcd API on a node: finds the writer for changes, and answers reads itself.
//!
//! Clients of etcd expect each change of a keyspace to have a *revision*, a number that rises by one. Shards
//! have no such numbers. So a keyspace stays in one shard, and one task on its leader, the *writer*,
//! evaluates all changes in order. It stores each revision with one conditional write. The pure module `etcd`
//! has the rules and the stored keys; this module acts on them.
//!
//! A client sends `put color red` to n2. The leader is n1, and the newest revision is 7:
//!
//! ```text
//! n2  forwards the request to the writer on n1
//! n1  evaluates it on the applied state and the writes in flight
//! n1  writes     color = red, changed in revision 8;  revision 8 = [color]
//!     only if    the writer's token is still current, and revision 7 exists
//! n1  answers with revision 8 after the commit, and n2 returns the answer
//!     each node with watches reads the list of revision 8, and wakes the watches of color
//! ```
//!
//! A new writer first writes the token key. The conditions of the former writer then fail, so a write is
//! applied only to the state on which it was evaluated.
//!
//! | files | purpose |
//! |---|---|
//! | `apis.rs` | selects the keyspace by host name |
//! | `writers.rs`, `writer.rs`, `session.rs` | start the writers, take the token, and order the changes |
//! | `range.rs` | answers reads on any node, from one consistent snapshot |
//! | `key_counts.rs`, `key_counts_driver.rs` | count the keys of long ranges without reading them again |
//! | `feed.rs`, `watch.rs` | read new revisions, and send their events to watchers |
//! | `events.rs`, `missed_records.rs` | read the events of one watch |
//! | `rights.rs`, `users.rs`, `users_driver.rs` | check callers, and manage users and roles |

mod counting;
mod defrag;
mod events;
mod keys;
mod feed;
mod key_counts;
mod key_counts_driver;
mod leader_checks;
mod lease_times;
mod long_requests;
mod members;
mod missed_records;
mod range;
mod rights;
mod session;
mod state;
mod users;
mod users_driver;
mod watch;
mod writer;
mod writers;
mod apis;

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::wire::proto::etcd::{DeleteRangeRequest, TxnRequest};
use quorate_api::wire::request::{EtcdAnswer, EtcdCommand, EtcdRequest, InternalRequest, TypedRequest};
use quorate_base::env::rng::Randomness;
use quorate_base::env::tasks::spawn;
use quorate_base::telemetry::metrics::RequestKind;
use quorate_base::types::KeyRange;
use quorate_base::types::access::{TokenHash, is_token};
use quorate_base::types::caller::{Caller, Credentials};
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::overview::Arrangement;
use quorate_base::types::password::is_short;
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::raft::Group;

use crate::access::audit;
use crate::access::deletions::Deletion;
use crate::access::passwords::{Passwords, refused};
use crate::access::writes::AuditedEtcdWrite;
use crate::admission::fair_use::{Admitted, Applicant, origin_of, origin_of_tenant};
use crate::etcd::counting::CountedRequest;
use crate::etcd::feed::Feed;
use crate::etcd::key_counts_driver::SharedCounts;
use crate::etcd::keys::StoredKeys;
use crate::etcd::leader_checks::LeaderChecks;
use crate::etcd::range::Head;
use crate::host::Host;
use crate::keys::keyspace_driver;
use crate::keys::standby::{self, Guarded};
use crate::memory::budgets::Budgets;
use crate::request::context::Context;
use crate::request::repeat::{Repeatable, repeat};

pub use apis::EtcdApis;
pub(crate) use range::wait_for_memory;
pub(crate) use users::{Users, UsersChange, UsersError};
pub(crate) use watch::{StreamEnd, WatchStream};
pub use writers::Writers;

/// How long a request is tried, as in etcd.
const REQUEST_MAX: Duration = Duration::from_secs(7);

/// Answers the requests for one keyspace.
#[derive(Clone)]
pub struct EtcdApi(Arc<Inner>);

struct Inner {
    keys: StoredKeys,
    /// The URL at which clients reach this API.
    url: String,
    version: String,
    /// The newest revision in any answer of this node. An answer that may be outdated is not older.
    max_served_revision: AtomicI64,
    feed: Arc<Feed>,
    leader: LeaderChecks,
    counts: SharedCounts,
    /// The newest revision at the timestamp of the last read of one key.
    last_head: Mutex<Option<Head>>,
    /// For all keyspaces of the node.
    passwords: Arc<Passwords>,
}

impl EtcdApi {
    fn new(
        keys: StoredKeys,
        url: String,
        version: String,
        passwords: Arc<Passwords>,
        counts: SharedCounts,
    ) -> EtcdApi {
        let max_served_revision = AtomicI64::new(0);
        let feed = Arc::default();
        let leader = LeaderChecks::default();
        EtcdApi(Arc::new(Inner {
            keys,
            url,
            version,
            max_served_revision,
            feed,
            leader,
            counts,
            last_head: Mutex::default(),
            passwords,
        }))
    }

    fn feed(&self) -> Arc<Feed> {
        Arc::clone(&self.0.feed)
    }

    /// The budgets of the node.
    pub(crate) fn budgets(&self) -> &Arc<Budgets> {
        self.0.keys.budgets()
    }

    fn now_ms(&self) -> u64 {
        self.0.keys.now_ms()
    }

    /// The group of the local replica; `None` without one.
    fn local_group(&self) -> Option<Group> {
        Some(self.0.keys.replica().ok()?.group().clone())
    }

    pub(super) fn host(&self) -> Result<&Host> {
        self.0.keys.host()
    }

    /// Whether clients have chosen the keyspace by the name of a host.
    pub(super) fn is_of_tenant(&self) -> bool {
        self.0.keys.keyspace().is_of_tenant()
    }

    /// The token of a user with this password. A token may be given in place of a password.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`] if there is no such user, or it has another password.
    pub(super) async fn authenticate(&self, caller: &Caller, user: &str, password: &str) -> Result<String> {
        let host = self.host()?;
        let checked = async {
            if is_token(password) {
                let subject = host.cluster.access.subject(&Credentials::Token(TokenHash::of(password)))?;
                return match subject.name == user {
                    true => Ok(password.to_owned()),
                    false => Err(refused(user, "the token is another user's")),
                };
            }
            let address = caller.address.map(|address| address.ip());
            let stored = host.cluster.access.password(user)?;
            let token = self.0.passwords.check(user, address, stored, password).await?;
            // The user may be suspended.
            host.cluster.access.subject(&Credentials::Token(TokenHash::of(&token)))?;
            if let Some(stored) = stored.filter(|_| is_short(password)) {
                host.cluster.access.record_short_password(user, stored);
            }
            Ok(token)
        };
        let checked = checked.await;
        audit::refusal(caller, RequestKind::Control, &checked);
        checked
    }

    /// Waits until a request is admitted. All clients of a tenant are one caller. Cancel-safe.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        operations: usize,
        until: Instant,
    ) -> Result<Admitted<'_>> {
        let host = self.host()?;
        let subject = host.cluster.access.subject(&caller.credentials)?;
        let origin = match self.is_of_tenant() {
            true => origin_of_tenant(&self.0.keys.keyspace().prefix),
            false => origin_of(caller, &subject),
        };
        let left = until.saturating_duration_since(Instant::now());
        let applicant = Applicant { origin, client: Some((caller, &subject)) };
        Ok(host.admission.fair_use.wait_for_admission(applicant, operations, left).await?.0)
    }

    /// Logs a deletion that was made in this revision, if it names a range.
    pub(super) fn log_deletion(
        &self,
        caller: &Caller,
        delete: &DeleteRangeRequest,
        deleted: i64,
        revision: i64,
    ) {
        if deleted > 0
            && !delete.range_end.is_empty()
            && let Ok(subject) = self.host().and_then(|host| host.cluster.access.subject(&caller.credentials))
        {
            let range = names::requested_range(&delete.key, &delete.range_end);
            Deletion::new(caller, &subject, self.0.keys.keyspace().name.as_str(), range)
                .log_revision(deleted, revision);
        }
    }

    /// `None` without `--audit-writes`.
    pub(super) fn begin_audit<'a>(
        &'a self,
        caller: &'a Caller,
        command: &EtcdCommand,
    ) -> Option<Box<AuditedEtcdWrite<'a>>> {
        let host = self.host().ok().filter(|host| !host.diagnostics.audited_prefixes.is_empty())?;
        let (subject, keyspace) =
            (host.cluster.access.subject(&caller.credentials).ok()?, self.0.keys.keyspace().name.clone());
        Some(host.diagnostics.audited_prefixes.begin_etcd(caller, &subject, keyspace, command.clone()))
    }

    /// Counts a transaction with comparisons. If they have failed, the key of the first one stands for all.
    pub(super) fn count_comparisons(&self, txn: &TxnRequest, has_succeeded: bool) {
        if let (Some(compare), Ok(host)) = (txn.compare.first(), self.host()) {
            let failed =
                (!has_succeeded).then(|| self.0.keys.keyspace().with_prefix(&names::record(&compare.key)));
            host.diagnostics.conditions.count(failed.as_ref());
        }
    }

    /// When a request with this deadline ends.
    pub(super) fn until(&self, deadline: Option<Duration>) -> Instant {
        Instant::now() + deadline.unwrap_or(REQUEST_MAX).min(REQUEST_MAX)
    }

    /// Records that a client knows this revision.
    pub(super) fn record_served_revision(&self, revision: i64) {
        self.0.max_served_revision.fetch_max(revision, Ordering::Relaxed);
    }

    /// The newest revision that this node has told a client.
    fn newest_told(&self) -> i64 {
        self.0.max_served_revision.load(Ordering::Relaxed)
    }

    /// A new lease id: positive, as clients expect.
    pub(super) fn new_lease_id(&self) -> i64 {
        (i64::from_be_bytes(Randomness.bytes()) & i64::MAX).max(1)
    }

    /// Has the writer execute a command. Retries until the deadline, unless the command may have taken effect.
    /// `foreign` is from `check_command`.
    pub async fn command<A>(
        &self,
        command: TypedRequest<A, EtcdCommand>,
        foreign: Vec<KeyRange>,
        until: Instant,
    ) -> Result<EtcdAnswer<A>> {
        let counted = CountedRequest::begin(counting::kind_of(&command.request), until);
        counted.end(self.execute(command, foreign, until).await)
    }

    async fn execute<A>(
        &self,
        command: TypedRequest<A, EtcdCommand>,
        foreign: Vec<KeyRange>,
        until: Instant,
    ) -> Result<EtcdAnswer<A>> {
        let left = until.saturating_duration_since(Instant::now());
        let _admitted_write = standby::admit(self.host()?, Guarded::Write, left).await?;

        self.ensure_keyspace(until).await?;
        let (command, answer_of) = command.split();
        let keyspace = self.0.keys.keyspace().name.clone();
        let (host, anchor) = (self.host()?, self.0.keys.anchor());
        let _admitted = host.cluster.keyspaces.admit_write(&keyspace, &host.cluster.placement, until).await?;
        let request = EtcdRequest { id: self.0.keys.new_id(), keyspace, command, foreign };
        // Otherwise requests for one keyspace would take the permits of those for all others.
        let check = || host.readiness.check_majority(anchor);
        check()?;
        let lost = host.readiness.majority_lost(check);
        let context = Context::of_node(&host.cluster.access, until);
        let request = &request;
        let forwarded = || InternalRequest::etcd(Box::new(request.clone()));
        let here = |replica: Replica| async move {
            replica.group().leading()?;
            host.etcd.ask(request.clone(), &host.admission.budgets.requests, until).await
        };
        match repeat(Repeatable::Change, context, lost, || host.answer(anchor, forwarded, context, here))
            .await?
        {
            Ok(response) => Ok(Ok(answer_of(response)?)),
            Err(refusal) => Ok(Err(refusal)),
        }
    }

    /// Completes a physical compaction. It continues if the caller is dropped.
    pub(super) async fn remove_lists(&self, compacted: i64) {
        // It fails only when the node stops.
        let _ = spawn(self.0.keys.clone().remove_lists(compacted)).await;
    }

    /// Creates the keyspace `etcd` at the first request. All others must exist.
    pub(super) async fn ensure_keyspace(&self, until: Instant) -> Result<()> {
        let (host, keyspace) = (self.host()?, self.0.keys.keyspace());
        if host.cluster.keyspaces.usable(keyspace).is_some() {
            return Ok(());
        }
        if keyspace.is_of_tenant() {
            return Err(Error::NoKeyspace { name: keyspace.name.to_string() });
        }
        let create = Arrangement::CreateKeyspace(Keyspace::clone(keyspace));
        keyspace_driver::arrange(host, create, Context::of_node(&host.cluster.access, until)).await?;
        match host.cluster.keyspaces.usable(keyspace) {
            Some(_) => Ok(()),
            None => Err(self.0.keys.unavailable("it has just been created")),
        }
    }
}
