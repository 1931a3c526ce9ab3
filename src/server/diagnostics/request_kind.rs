//! The kinds and outcomes of requests in the metrics. Pure.

use quorate_api::error::Error;
use quorate_api::wire::allowance::Allowance;
use quorate_api::wire::request::{InternalRequest, KeyRequest, KeyspaceRequest, Request};
use quorate_base::telemetry::metrics::{Outcome, RequestKind};
use quorate_base::types::request::{Write, WriteKind};

pub(crate) fn request_kind(request: &Request) -> RequestKind {
    match request {
        Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. }) => kind_of_keys(request),
        Request::Raft(..)
        | Request::Internal(
            InternalRequest::ReadPosition(..)
            | InternalRequest::QuietHeartbeats(_)
            | InternalRequest::Terms(_)
            | InternalRequest::Fitness(_)
            | InternalRequest::ReadPositions(_),
        ) => RequestKind::Raft,
        Request::Admin(_) | Request::Routing(_) | Request::Internal(_) => RequestKind::Control,
    }
}

fn kind_of_keys(request: &KeyRequest) -> RequestKind {
    match request {
        KeyRequest::Get(_) => RequestKind::Get,
        KeyRequest::BatchGet(_) => RequestKind::BatchGet,
        KeyRequest::Scan(_) | KeyRequest::CheckRanges(_) | KeyRequest::KeyHistory(_) => RequestKind::Scan,
        KeyRequest::Write(Write { kind: WriteKind::Range { .. }, .. }) => RequestKind::DeleteRange,
        KeyRequest::Write(write) if write.is_large() => RequestKind::LargeWrite,
        KeyRequest::Write(_) => RequestKind::Write,
        KeyRequest::ReadChanges(_)
        | KeyRequest::WatchShard(_)
        | KeyRequest::RaiseTimestamp(_)
        | KeyRequest::HoldHistory(_)
        | KeyRequest::BeginHistory(_) => RequestKind::Control,
    }
}

/// The outcome of a result.
pub(crate) fn outcome_of<T>(result: &Result<T, Error>) -> Outcome {
    match result {
        Ok(_) => Outcome::Done,
        Err(
            Error::Invalid { .. }
            | Error::TooLateToKnow { .. }
            | Error::ClockAhead { .. }
            | Error::ClockBehind { .. }
            | Error::Spanning { .. }
            | Error::NoSum { .. }
            | Error::NoKeyspace { .. },
        ) => Outcome::Invalid,
        Err(
            Error::NotLeader { .. }
            | Error::StaleEpoch { .. }
            | Error::WrongCluster { .. }
            | Error::WrongNode { .. }
            | Error::NotFound { .. },
        ) => Outcome::Elsewhere,
        Err(Error::Unauthenticated { .. } | Error::PermissionDenied { .. }) => Outcome::Denied,
        Err(Error::Unavailable { .. }) => Outcome::Unavailable,
        // The node that has forwarded the read asks again.
        Err(error) if Allowance::is_exceeded(error) => Outcome::Elsewhere,
        Err(Error::Overloaded { .. }) => Outcome::Overloaded,
        Err(Error::NoSpace { .. } | Error::KeyspaceFull { .. }) => Outcome::NoSpace,
        Err(Error::Timeout { .. }) => Outcome::Timeout,
        Err(Error::Unknown { .. }) => Outcome::Unknown,
        Err(Error::Internal(_)) => Outcome::Internal,
    }
}
