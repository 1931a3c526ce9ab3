//! Reads and changes the users and roles for etcd's `Auth` calls, by the rules of `users.rs`.
//!
//! A call becomes the changes that the commands would send, so placement's leader checks them in the same way. It makes
//! them in one step, and only if the table is still the one from which they were computed. Otherwise they are computed again.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_base::telemetry::metrics::RequestKind;
use quorate_base::types::access::Level;
use quorate_base::types::caller::{Caller, Credentials};
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::placement::PlacementAnswer;
use quorate_cluster::node::members::access::Subject;

use crate::access::{audit, rights};
use crate::etcd::EtcdApi;
use crate::etcd::users::{Users, UsersChange, UsersError, concerns_callers, has_change};
use crate::keys::standby::{self, Guarded};

/// How long a call waits until all nodes use its change. Connected ones do within 2 s.
const CONFIRMED_MAX: Duration = Duration::from_millis(2_500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The part of a call's time that is left for its answer.
const ANSWER_MARGIN: Duration = Duration::from_millis(500);

impl EtcdApi {
    /// Checks that the caller may manage users.
    pub(crate) fn administrator(&self, caller: &Caller) -> Result<Arc<Subject>> {
        if caller.credentials == Credentials::Plaintext {
            return Err(rights::users_need_tls());
        }
        let subject = self.host()?.cluster.access.subject(&caller.credentials);
        let checked =
            subject.and_then(|subject| rights::check_level(&subject, Level::Admin).map(|()| subject));
        audit::refusal(caller, RequestKind::Control, &checked);
        checked
    }

    /// The newest users and roles.
    pub(crate) async fn users(&self, caller: &Caller, until: Instant) -> Result<Users> {
        self.administrator(caller)?;
        Ok(self.read_users(until).await?.0)
    }

    /// Makes a change. Waits until all nodes use it, since clients of etcd rely on it at once.
    pub(crate) async fn change_users(
        &self,
        caller: &Caller,
        change: UsersChange,
        until: Instant,
    ) -> Result<(), UsersError> {
        let subject = self.administrator(caller)?;
        let request = format!("{change:?} in keyspace {}", self.0.keys.keyspace().name);
        let logged = audit::Change::of(caller, &subject, request);
        let stored = self.store(&change, until).await;
        logged.end(&stored);
        if stored? {
            self.wait_for_nodes(until).await;
        }
        Ok(())
    }

    /// Returns whether the change concerns callers.
    async fn store(&self, change: &UsersChange, until: Instant) -> Result<bool, UsersError> {
        let left = until.saturating_duration_since(Instant::now());
        let _admitted_write = standby::admit(self.host()?, Guarded::Copy, left).await?;

        let (mut users, mut number) = self.read_users(until).await?;
        loop {
            let (steps, next) = (users.steps(change)?, users.after(change, number + 1)?);
            let before = users.table;
            match self.host()?.cluster.placement.change_access(number, steps, until).await {
                Ok(PlacementAnswer::Recorded) => return Ok(concerns_callers(&before, &next)),
                Ok(_outdated) => {}
                Err(refusal @ Error::Invalid { .. }) => return Err(refusal.into()),
                Err(_) => return Err(unknown_outcome().into()),
            }
            (users, number) = self.read_users(until).await.map_err(|_| unknown_outcome())?;
            // The answer to the first attempt may have been lost.
            if has_change(&users.table, &before, &next) {
                return Ok(concerns_callers(&before, &next));
            }
        }
    }

    /// Also returns the number of their last change.
    async fn read_users(&self, until: Instant) -> Result<(Users, u64)> {
        let overview = self.host()?.cluster.placement.access(until).await?;
        Ok((
            Users { table: overview.table, keyspace: Keyspace::clone(self.0.keys.keyspace()) },
            overview.number,
        ))
    }

    async fn wait_for_nodes(&self, until: Instant) {
        let Ok(host) = self.host() else { return };
        let end = (Instant::now() + CONFIRMED_MAX).min(until - ANSWER_MARGIN);
        while Instant::now() < end
            && !host.cluster.placement.access(end).await.is_ok_and(|it| it.pending.is_empty())
        {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Clients of etcd take a timeout for a request that may have taken effect.
fn unknown_outcome() -> Error {
    Error::Timeout { what: "the change of users and roles".to_owned(), after: super::REQUEST_MAX }
}
