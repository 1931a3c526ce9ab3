//! Admits the requests of clients for keys, so that one caller does not stop the others. `shares.rs` and `floods.rs`
//! decide.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_api::wire::origin::Origin;
use quorate_api::wire::request::{Call, KeyRequest, KeyspaceRequest, Request};
use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::processors::Processors;
use quorate_base::types::caller::Caller;
use quorate_base::types::hash::hash;
use quorate_base::types::inspection::SlowedCaller;
use quorate_base::types::limits::{FullKeyspace, Limits};
use quorate_base::types::request::Mutation;
use quorate_cluster::node::members::access::Subject;

use crate::admission::floods::{Arrival, Floods};
use crate::admission::shares::{Permits, RateBudget};
use crate::admission::slowed::SlowedCallers;

/// Client requests in progress on a node. Full: further ones are rejected as `Overloaded`.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 4_096;
/// Longest wait for the rate budget.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// When to retry after a caller has used up its share of the permits. `floods.rs` has its own retry times.
const SHARE_RETRY: Duration = Duration::from_millis(500);

/// The callers of a node.
pub struct FairUse {
    limits: watch::Receiver<Limits>,
    started: Instant,
    callers: Mutex<Callers>,
    budgets: Mutex<BTreeMap<String, RateBudget>>,
    slowed: Mutex<SlowedCallers<Origin>>,
}

/// The sender of a request that waits for admission.
#[derive(Clone, Copy)]
pub(crate) struct Applicant<'a> {
    pub(crate) origin: Origin,
    /// `None` if another node has forwarded the request. That node has applied the limit of the user.
    pub(crate) client: Option<(&'a Caller, &'a Subject)>,
}

struct Callers {
    permits: Permits<Origin>,
    floods: Floods<Origin>,
    processors: Processors,
}

/// The permit of a request, until it is dropped.
pub(crate) struct Admitted<'a> {
    fair_use: &'a FairUse,
    origin: Origin,
}

impl Admitted<'_> {
    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.fair_use.callers.locked().permits.release(self.origin);
    }
}

impl FairUse {
    /// `limits` are those that placement has sent last.
    pub fn new(limits: watch::Receiver<Limits>) -> FairUse {
        let callers = Callers {
            permits: Permits::default(),
            floods: Floods::default(),
            processors: Processors::over(1),
        };
        FairUse {
            limits,
            started: Instant::now(),
            callers: Mutex::new(callers),
            budgets: Mutex::default(),
            slowed: Mutex::default(),
        }
    }

    /// Waits until a request is admitted, and shortens its deadline by that time. `None`: it is not limited. Cancel-safe.
    pub(crate) async fn admit(
        &self,
        caller: &Caller,
        subject: &Subject,
        call: &mut Call,
    ) -> Result<Option<Admitted<'_>>> {
        let (Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. })) = &call.request
        else {
            return Ok(None);
        };
        let origin = if call.forwarded { Origin::current() } else { origin_of(caller, subject) };
        if origin == Origin::NODE || !request.wait().is_zero() {
            return Ok(None);
        }

        let applicant =
            Applicant { origin, client: if call.forwarded { None } else { Some((caller, subject)) } };
        let (admitted, waited) =
            self.wait_for_admission(applicant, operations(request), call.deadline).await?;
        if !call.forwarded
            && let KeyRequest::Write(write) = request
            && write.is_large()
        {
            let cost = write.cost() as u64;
            self.record_slowed(applicant, |it| {
                it.large_writes += 1;
                it.large_cost += cost;
            });
        }

        call.deadline -= waited;
        Ok(Some(admitted))
    }

    /// Takes a permit and waits for the rate budget of the caller, and of its user. Returns the time waited too.
    /// Cancel-safe.
    pub(crate) async fn wait_for_admission(
        &self,
        applicant: Applicant<'_>,
        operations: usize,
        deadline: Duration,
    ) -> Result<(Admitted<'_>, Duration)> {
        let wait_max = WAIT_MAX.min(deadline / 2);
        let permitted = self.take_permit(applicant.origin, operations, wait_max);
        let mut wait = permitted.inspect_err(|_| self.record_slowed(applicant, |it| it.refused += 1))?;
        // Created now, so that an error or a cancellation below releases the permit.
        let admitted = Admitted { fair_use: self, origin: applicant.origin };

        if let Some(user) = applicant.client.and_then(|(_, subject)| subject.user.as_ref()) {
            metrics::user_request(user.as_str());
            let budget_wait = self.take_budget(user.as_str(), operations, wait_max);
            if budget_wait != Ok(Duration::ZERO) {
                self.record_slowed(applicant, |it| it.limited += 1);
            }
            wait = wait.max(budget_wait?);
        }

        if !wait.is_zero() {
            sleep(wait).await;
        }
        Ok((admitted, wait))
    }

    /// Returns how long the request must wait while it holds the permit.
    fn take_permit(&self, caller: Origin, operations: usize, wait_max: Duration) -> Result<Duration> {
        let Callers { permits, floods, processors } = &mut *self.callers.locked();
        let arrival = Arrival { caller, operations, now: self.started.elapsed(), wait_max };
        let wait = floods.take(arrival, permits, || processors.busy_percent()).map_err(|after| {
            refused("the queue of callers with more than 1,000 requests at once".to_owned(), after)
        })?;

        if permits.take(caller, REQUESTS_IN_FLIGHT_MAX) {
            Ok(wait)
        } else {
            Err(refused("the share of this caller in the requests in progress".to_owned(), SHARE_RETRY))
        }
    }

    fn take_budget(&self, user: &str, operations: usize, wait_max: Duration) -> Result<Duration> {
        let Some(rate) = self.limits.borrow().rates.get(user).copied() else {
            return Ok(Duration::ZERO);
        };

        let cost = Duration::from_secs_f64(operations as f64 / rate.max(1) as f64);
        let wait = self.budgets.locked().entry(user.to_owned()).or_default().take(
            self.started.elapsed(),
            cost,
            wait_max,
        );
        wait.map_err(|after| {
            refused(format!("the queue of user {user} with {rate} operations per second"), after)
        })
    }

    fn record_slowed(&self, applicant: Applicant<'_>, count: impl FnOnce(&mut SlowedCaller)) {
        let mut callers = self.slowed.locked();
        let Some(slowed) = callers.entry(applicant.origin, self.started.elapsed()) else {
            return;
        };

        if let Some((caller, subject)) = applicant.client
            && slowed.name.is_empty()
        {
            slowed.name = name_of(caller, subject);
        }
        count(slowed);
    }

    /// The callers that were held back in the last minute, or have sent large writes.
    pub(crate) fn slowed_callers(&self) -> Vec<SlowedCaller> {
        self.slowed.locked().list(self.started.elapsed())
    }

    /// The keyspaces that have reached their limit.
    pub(crate) fn full_keyspaces(&self) -> Vec<FullKeyspace> {
        self.limits.borrow().full.clone()
    }

    /// The keyspaces that have reached their limit, and in which one of these changes stores a value.
    pub(crate) fn full_keyspaces_of(&self, operations: &[Mutation]) -> Vec<FullKeyspace> {
        let stored = || operations.iter().filter(|operation| operation.leaves_value());
        let is_written = |full: &&FullKeyspace| stored().any(|it| it.key().starts_with(&full.prefix));
        self.limits.borrow().full.iter().filter(is_written).cloned().collect()
    }
}

/// Identifies a caller by its user, or by its address if it has no user.
pub(crate) fn origin_of(caller: &Caller, subject: &Subject) -> Origin {
    let number = match (&subject.user, caller.address.map(|address| address.ip().to_canonical())) {
        (Some(user), _) => hash(user.as_str().as_bytes()),
        (None, Some(IpAddr::V4(address))) => !hash(&address.octets()),
        (None, Some(IpAddr::V6(address))) => !hash(&address.octets()),
        (None, None) => 0,
    };
    Origin(number.max(1))
}

fn name_of(caller: &Caller, subject: &Subject) -> String {
    match (&subject.user, caller.address) {
        (Some(user), _) => format!("user {user}"),
        (None, Some(address)) => format!("address {}", address.ip().to_canonical()),
        (None, None) => String::new(),
    }
}

/// The origin that all clients of a tenant share. A keyspace prefix never equals a user name.
pub(crate) fn origin_of_tenant(prefix: &[u8]) -> Origin {
    Origin(hash(prefix).max(1))
}

/// Each key that a request names is one operation, and so is a range.
fn operations(request: &KeyRequest) -> usize {
    match request {
        KeyRequest::BatchGet(get) => get.keys.len(),
        KeyRequest::CheckRanges(check) => check.ranges.len(),
        KeyRequest::Write(write) => write.operations().len().max(1),
        KeyRequest::Get(_)
        | KeyRequest::Scan(_)
        | KeyRequest::ReadChanges(_)
        | KeyRequest::KeyHistory(_)
        | KeyRequest::WatchShard(_)
        | KeyRequest::RaiseTimestamp(_)
        | KeyRequest::HoldHistory(_)
        | KeyRequest::BeginHistory(_) => 1,
    }
}

fn refused(queue: String, retry_after: Duration) -> Error {
    metrics::call_refused();
    Error::Overloaded { queue, retry_after }
}
