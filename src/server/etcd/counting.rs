//! Counts the requests of etcd clients in the metrics of all requests, on the node that receives them.

use tokio::time::Instant;

use quorate_api::error::Result;
use quorate_api::wire::request::{EtcdAnswer, EtcdCommand, EtcdRefusal};
use quorate_base::telemetry::metrics::{Outcome, RequestKind};
use quorate_base::telemetry::{metrics, traffic};

use crate::diagnostics::request_kind::outcome_of;

/// A request in progress. It is counted when it is dropped, because a client ends its call at the deadline.
pub(super) struct CountedRequest {
    kind: RequestKind,
    began: Instant,
    until: Instant,
    outcome: Option<Outcome>,
}

impl CountedRequest {
    pub(super) fn begin(kind: RequestKind, until: Instant) -> CountedRequest {
        CountedRequest { kind, began: Instant::now(), until, outcome: None }
    }

    /// Counts the request with this answer.
    pub(super) fn end<A>(mut self, answer: Result<EtcdAnswer<A>>) -> Result<EtcdAnswer<A>> {
        self.outcome = Some(match &answer {
            Ok(Err(EtcdRefusal::NoSpace)) => Outcome::NoSpace,
            Ok(Err(EtcdRefusal::TooManyRequests)) => Outcome::Overloaded,
            Ok(Err(_)) => Outcome::Invalid,
            Ok(Ok(_)) | Err(_) => outcome_of(&answer),
        });
        answer
    }

    /// `None` if the client has cancelled the request in the first half of its time, which is no failure of the node.
    fn outcome_at(&self, now: Instant) -> Option<Outcome> {
        let late = if self.kind == RequestKind::EtcdRange { Outcome::Timeout } else { Outcome::Unknown };
        let is_late = now - self.began >= self.until.saturating_duration_since(now);
        self.outcome.or(is_late.then_some(late))
    }
}

impl Drop for CountedRequest {
    fn drop(&mut self) {
        let now = Instant::now();
        if let Some(outcome) = self.outcome_at(now) {
            metrics::request_done(self.kind, outcome, now - self.began);
            traffic::request_done(self.kind, outcome, now - self.began);
        }
    }
}

pub(super) fn kind_of(command: &EtcdCommand) -> RequestKind {
    match command {
        EtcdCommand::Put(_) => RequestKind::EtcdPut,
        EtcdCommand::DeleteRange(_) => RequestKind::EtcdDeleteRange,
        EtcdCommand::Txn(_) => RequestKind::EtcdTxn,
        EtcdCommand::Compact(_) => RequestKind::EtcdCompact,
        EtcdCommand::LeaseGrant(_)
        | EtcdCommand::LeaseRevoke(_)
        | EtcdCommand::LeaseKeepAlive(_)
        | EtcdCommand::LeaseTimeToLive(_) => RequestKind::EtcdLease,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_request_that_its_client_ends_is_a_failure_only_near_its_deadline() {
        let until = Instant::now() + Duration::from_secs(60);
        let put = CountedRequest::begin(RequestKind::EtcdPut, until);
        assert_eq!(put.outcome_at(until - Duration::from_secs(50)), None);
        assert_eq!(put.outcome_at(until - Duration::from_secs(1)), Some(Outcome::Unknown));
    }
}
