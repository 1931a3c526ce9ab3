//! Logs refused calls and the changes of administrators under the target `audit`, without values and secrets.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::mem;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{AdminRequest, Request};
use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::RequestKind;
use quorate_base::types::access::Level;
use quorate_base::types::caller::{Caller, Credentials};
use quorate_base::types::defrag::DefragRequest;
use quorate_cluster::node::members::access::Subject;

use crate::access::rights::{Need, need};

/// Refusals of one caller that are logged in an interval. Full: further ones are counted, and the number is logged
/// later.
const REFUSALS_MAX: u32 = 10;
/// Callers whose refusals are logged in an interval, so that callers without rights cannot fill the disk. Full: as for
/// [`REFUSALS_MAX`].
const CALLERS_MAX: usize = 100;
const INTERVAL: Duration = Duration::from_secs(10);

/// The refusals of this process, which every port reports.
static REFUSALS: Mutex<Refusals> = Mutex::new(Refusals::new());

#[derive(Debug)]
struct Refusals {
    since: Option<Instant>,
    /// Logged refusals by address and proven name.
    logged: BTreeMap<(Option<IpAddr>, String), u32>,
    skipped: u64,
}

/// Logs and counts a refused call, if `result` is one.
pub fn refusal<T>(caller: &Caller, kind: RequestKind, result: &Result<T>) {
    let Err(error @ (Error::Unauthenticated { .. } | Error::PermissionDenied { .. })) = result else {
        return;
    };
    metrics::request_refused(kind);
    let user = match error {
        Error::PermissionDenied { user, .. } => user.as_str(),
        _ => "",
    };
    let mut refusals = REFUSALS.locked();
    let logged = refusals.count(caller, user, Instant::now());
    drop(refusals);
    if let Some(skipped) = logged {
        let (credentials, address) = (&caller.credentials, address(caller));
        warn!(target: "audit", user, %credentials, address, %error, skipped, "refused");
    }
}

impl Refusals {
    const fn new() -> Refusals {
        Refusals { since: None, logged: BTreeMap::new(), skipped: 0 }
    }

    /// `None`: do not log this refusal. Otherwise the number of those that were not logged before.
    fn count(&mut self, caller: &Caller, user: &str, now: Instant) -> Option<u64> {
        if self.since.is_none_or(|since| now >= since + INTERVAL) {
            self.since = Some(now);
            self.logged.clear();
        }
        let caller = (caller.address.map(|address| address.ip()), user.to_owned());
        let logged = self.logged.get(&caller).copied().unwrap_or(0);
        if logged == REFUSALS_MAX || (logged == 0 && self.logged.len() == CALLERS_MAX) {
            self.skipped += 1;
            return None;
        }
        self.logged.insert(caller, logged + 1);
        Some(mem::take(&mut self.skipped))
    }
}

/// A change by an administrator. It is logged when this is dropped, so also if the caller does not wait for the result.
pub struct Change {
    user: String,
    caller: Caller,
    request: String,
    result: String,
}

impl Change {
    /// `None` for requests that change nothing or need no level. The node that forwards a request logs it, and without
    /// TLS nothing is known about the caller.
    pub fn begin(caller: &Caller, subject: &Subject, request: &Request) -> Option<Change> {
        let is_known = !matches!(caller.credentials, Credentials::Node | Credentials::Plaintext);
        let is_of_administrator = matches!(need(request), Need::Level(level) if level >= Level::Operate);
        let is_read = matches!(
            request,
            Request::Admin(
                AdminRequest::Status(_)
                    | AdminRequest::CopyAccess
                    | AdminRequest::MarkTimeline(_)
                    | AdminRequest::Defrag(DefragRequest { ticket: 1.., .. })
            )
        );
        (is_known && is_of_administrator && !is_read)
            .then(|| Change::of(caller, subject, format!("{request:?}")))
    }

    /// A change with this description, which has no secrets.
    pub fn of(caller: &Caller, subject: &Subject, request: String) -> Change {
        let result = "unknown: the caller has not waited for it".to_owned();
        Change { user: subject.name.clone(), caller: caller.clone(), request, result }
    }

    /// Logs the result.
    pub fn end<T>(mut self, result: &Result<T, impl Display>) {
        self.result = match result {
            Ok(_) => "done".to_owned(),
            Err(error) => error.to_string(),
        };
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        let Change { user, caller, request, result } = self;
        let (credentials, address) = (&caller.credentials, address(caller));
        info!(target: "audit", user, %credentials, address, request, result, "change");
    }
}

pub(super) fn address(caller: &Caller) -> String {
    caller.address.map(|address| address.to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_caller_has_its_own_limit_of_logged_refusals() {
        let caller =
            |last| Caller { credentials: Credentials::Missing, address: Some(([10, 0, 0, last], 1).into()) };
        let mut refusals = Refusals::new();
        let began = Instant::now();
        let mut logged = |caller: &Caller, user, times, now| {
            (0..times).filter_map(|_| refusals.count(caller, user, now)).collect::<Vec<u64>>()
        };
        assert_eq!(logged(&caller(1), "", 15, began), [0; 10]);
        assert_eq!(logged(&caller(2), "", 1, began), [5], "another address");
        assert_eq!(logged(&caller(1), "ann", 1, began), [0], "another user");
        let others = (3..=255).flat_map(|last| logged(&caller(last), "", 1, began)).count();
        assert_eq!(others, CALLERS_MAX - 3);
        assert_eq!(logged(&caller(1), "", 1, began + INTERVAL), [253 - 97]);
    }
}
