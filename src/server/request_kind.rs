//! The kinds of requests in the metrics. Pure.

use crate::telemetry::metrics::RequestKind;
use crate::types::request::{Write, WriteKind};
use crate::wire::request::{InternalRequest, KeyRequest, KeyspaceRequest, Request};

pub(super) fn request_kind(request: &Request) -> RequestKind {
    match request {
        Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. }) => kind_of_keys(request),
        Request::Raft(..)
        | Request::Internal(InternalRequest::ReadPosition(..) | InternalRequest::QuietHeartbeats(_)) => {
            RequestKind::Raft
        }
        Request::Admin(_) | Request::Routing(_) | Request::Internal(_) => RequestKind::Control,
    }
}

fn kind_of_keys(request: &KeyRequest) -> RequestKind {
    match request {
        KeyRequest::Get(_) => RequestKind::Get,
        KeyRequest::BatchGet(_) => RequestKind::BatchGet,
        KeyRequest::Scan(_) => RequestKind::Scan,
        KeyRequest::Write(Write { kind: WriteKind::Keys { .. }, .. }) => RequestKind::Write,
        KeyRequest::Write(Write { kind: WriteKind::Range { .. }, .. }) => RequestKind::DeleteRange,
        KeyRequest::ReadChanges(_) | KeyRequest::Follow(_) | KeyRequest::RaiseTimestamp(_) => {
            RequestKind::Control
        }
    }
}
