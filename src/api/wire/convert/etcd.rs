//! Converts requests of the etcd API between nodes, and errors of the API to gRPC statuses. Pure.

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

use quorate_base::types::RequestId;
use quorate_base::types::Timestamp;
use quorate_base::types::keyspace::{ETCD_KEYSPACE, KeyspaceName};

use crate::error::{Effect, Error, Result};
use crate::wire::convert::{decode_range, encode_range, required};
use crate::wire::proto::v1;
use crate::wire::proto::v1::etcd_request::Request;
use crate::wire::proto::v1::etcd_response::Result as Outcome;
use crate::wire::request::{EtcdAnswer, EtcdCommand, EtcdRefusal, EtcdRequest, EtcdResponse, TimeLeft};

/// The text of etcd for a request that may have taken effect.
const TIMED_OUT: &str = "etcdserver: request timed out";
/// The text of etcd for a request that no node can answer now. It had no effect.
const NO_LEADER: &str = "etcdserver: no leader";

/// The text of etcd when a node stops.
const STOPPED: &str = "etcdserver: server stopped";
/// The text of etcd for an unknown token.
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

pub fn request_out(request: EtcdRequest) -> v1::EtcdRequest {
    let EtcdRequest { id, keyspace, command, foreign } = request;
    let foreign = foreign.into_iter().map(encode_range).collect();
    let id = Bytes::copy_from_slice(&id.0);
    let command = v1::EtcdRequest {
        id: id.clone(),
        request: Some(encode_command(command)),
        foreign,
        ..Default::default()
    };
    if keyspace.as_str() == ETCD_KEYSPACE {
        return command;
    }
    let named = v1::EtcdRequest { keyspace: keyspace.to_string(), ..command };
    v1::EtcdRequest { id, request: Some(Request::InKeyspace(named.encode_bytes())), ..Default::default() }
}

fn encode_command(command: EtcdCommand) -> Request {
    match command {
        EtcdCommand::Put(put) => Request::Put(put.encode_bytes()),
        EtcdCommand::DeleteRange(delete) => Request::DeleteRange(delete.encode_bytes()),
        EtcdCommand::Txn(txn) => Request::Txn(txn.encode_bytes()),
        EtcdCommand::Compact(compact) => Request::Compact(compact.encode_bytes()),
        EtcdCommand::LeaseGrant(grant) => Request::LeaseGrant(grant.encode_bytes()),
        EtcdCommand::LeaseRevoke(revoke) => Request::LeaseRevoke(revoke.encode_bytes()),
        EtcdCommand::LeaseKeepAlive(renewal) => Request::LeaseKeepAlive(renewal.encode_bytes()),
        EtcdCommand::LeaseTimeToLive(query) => Request::LeaseTimeToLive(query.encode_bytes()),
    }
}

pub fn request_of(request: v1::EtcdRequest) -> Result<EtcdRequest> {
    let v1::EtcdRequest { id, request, keyspace, foreign } = match request.request {
        Some(Request::InKeyspace(named)) => decoded("in_keyspace", named)?,
        _ if request.keyspace.is_empty() => v1::EtcdRequest { keyspace: ETCD_KEYSPACE.to_owned(), ..request },
        _ => return Err(Error::invalid("keyspace", "needs in_keyspace")),
    };
    Ok(EtcdRequest {
        id: RequestId(super::sixteen("id", &id)?),
        keyspace: keyspace.parse().map_err(|reason: String| Error::invalid("keyspace", reason))?,
        command: decode_command(required("request", request)?)?,
        foreign: foreign.into_iter().map(|range| decode_range("foreign", range)).collect::<Result<_>>()?,
    })
}

fn decode_command(request: Request) -> Result<EtcdCommand> {
    Ok(match request {
        Request::Put(put) => EtcdCommand::Put(decoded("put", put)?),
        Request::DeleteRange(delete) => EtcdCommand::DeleteRange(decoded("delete_range", delete)?),
        Request::Txn(txn) => EtcdCommand::Txn(decoded("txn", txn)?),
        Request::Compact(compact) => EtcdCommand::Compact(decoded("compact", compact)?),
        Request::LeaseGrant(grant) => EtcdCommand::LeaseGrant(decoded("lease_grant", grant)?),
        Request::LeaseRevoke(revoke) => EtcdCommand::LeaseRevoke(decoded("lease_revoke", revoke)?),
        Request::LeaseKeepAlive(renewal) => {
            EtcdCommand::LeaseKeepAlive(decoded("lease_keep_alive", renewal)?)
        }
        Request::LeaseTimeToLive(query) => {
            EtcdCommand::LeaseTimeToLive(decoded("lease_time_to_live", query)?)
        }
        Request::InKeyspace(_) => return Err(Error::invalid("in_keyspace", "contains another one")),
    })
}

/// The keyspace and the token of a session.
pub fn session_of(request: v1::ReadLeaseTimesRequest) -> Result<(KeyspaceName, Timestamp)> {
    let keyspace = request.keyspace.parse().map_err(|reason: String| Error::invalid("keyspace", reason))?;
    Ok((keyspace, Timestamp(request.token)))
}

pub fn lease_times_out(times: Option<Vec<TimeLeft>>) -> v1::ReadLeaseTimesResponse {
    let encode = |TimeLeft { lease, ticks }| v1::read_lease_times_response::TimeLeft { lease, ticks };
    v1::ReadLeaseTimesResponse {
        has_ended: times.is_some(),
        times: times.into_iter().flatten().map(encode).collect(),
    }
}

pub fn lease_times_of(response: v1::ReadLeaseTimesResponse) -> Option<Vec<TimeLeft>> {
    let times = response.times.into_iter().map(|time| TimeLeft { lease: time.lease, ticks: time.ticks });
    if response.has_ended { Some(times.collect()) } else { None }
}

pub fn answer_out(answer: EtcdAnswer) -> v1::EtcdResponse {
    let result = match answer {
        Ok(response) => Outcome::Response(match response {
            EtcdResponse::Put(put) => put.encode_bytes(),
            EtcdResponse::DeleteRange(delete) => delete.encode_bytes(),
            EtcdResponse::Txn(txn) => txn.encode_bytes(),
            EtcdResponse::Compact(compact) => compact.encode_bytes(),
            EtcdResponse::LeaseGrant(grant) => grant.encode_bytes(),
            EtcdResponse::LeaseRevoke(revoke) => revoke.encode_bytes(),
            EtcdResponse::LeaseKeepAlive(renewal) => renewal.encode_bytes(),
            EtcdResponse::LeaseTimeToLive(query) => query.encode_bytes(),
        }),
        Err(refusal) => Outcome::Refusal(refusal.to_string()),
    };
    v1::EtcdResponse { result: Some(result) }
}

/// Reads the answer to a command.
pub fn answer_of(response: v1::EtcdResponse, kind: EtcdKind) -> Result<EtcdAnswer> {
    let response = match required("result", response.result)? {
        Outcome::Response(response) => response,
        Outcome::Refusal(text) => {
            let known = EtcdRefusal::ALL.iter().find(|refusal| refusal.to_string() == text);
            let unknown = || Error::invalid("refusal", format!("{text:?} is not known to this version"));
            return Ok(Err(*known.ok_or_else(unknown)?));
        }
    };
    Ok(Ok(match kind {
        EtcdKind::Put => EtcdResponse::Put(decoded("response", response)?),
        EtcdKind::DeleteRange => EtcdResponse::DeleteRange(decoded("response", response)?),
        EtcdKind::Txn => EtcdResponse::Txn(decoded("response", response)?),
        EtcdKind::Compact => EtcdResponse::Compact(decoded("response", response)?),
        EtcdKind::LeaseGrant => EtcdResponse::LeaseGrant(decoded("response", response)?),
        EtcdKind::LeaseRevoke => EtcdResponse::LeaseRevoke(decoded("response", response)?),
        EtcdKind::LeaseKeepAlive => EtcdResponse::LeaseKeepAlive(decoded("response", response)?),
        EtcdKind::LeaseTimeToLive => EtcdResponse::LeaseTimeToLive(decoded("response", response)?),
    }))
}

/// The kind of a command, which determines the message of its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EtcdKind {
    Put,
    DeleteRange,
    Txn,
    Compact,
    LeaseGrant,
    LeaseRevoke,
    LeaseKeepAlive,
    LeaseTimeToLive,
}

impl EtcdKind {
    pub fn of(command: &EtcdCommand) -> EtcdKind {
        match command {
            EtcdCommand::Put(_) => EtcdKind::Put,
            EtcdCommand::DeleteRange(_) => EtcdKind::DeleteRange,
            EtcdCommand::Txn(_) => EtcdKind::Txn,
            EtcdCommand::Compact(_) => EtcdKind::Compact,
            EtcdCommand::LeaseGrant(_) => EtcdKind::LeaseGrant,
            EtcdCommand::LeaseRevoke(_) => EtcdKind::LeaseRevoke,
            EtcdCommand::LeaseKeepAlive(_) => EtcdKind::LeaseKeepAlive,
            EtcdCommand::LeaseTimeToLive(_) => EtcdKind::LeaseTimeToLive,
        }
    }
}

trait EncodeBytes {
    fn encode_bytes(&self) -> Bytes;
}

impl<M: Message> EncodeBytes for M {
    fn encode_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

fn decoded<M: Message + Default>(field: &str, bytes: Bytes) -> Result<M> {
    M::decode(bytes).map_err(|error| Error::invalid(field, error.to_string()))
}

/// The gRPC status of a refusal, with the code that etcd uses.
pub fn refusal_status(refusal: EtcdRefusal) -> Status {
    let code = match refusal {
        EtcdRefusal::KeyMissing
        | EtcdRefusal::KeyNotFound
        | EtcdRefusal::ValueProvided
        | EtcdRefusal::LeaseProvided
        | EtcdRefusal::InvalidSortOption
        | EtcdRefusal::TooManyOperations
        | EtcdRefusal::DuplicateKey
        | EtcdRefusal::TooLarge
        | EtcdRefusal::UserEmpty
        | EtcdRefusal::RoleEmpty
        | EtcdRefusal::PermissionNotGiven
        | EtcdRefusal::WrongPassword => Code::InvalidArgument,
        EtcdRefusal::Compacted | EtcdRefusal::FutureRevision | EtcdRefusal::LeaseTooLong => Code::OutOfRange,
        EtcdRefusal::LeaseNotFound => Code::NotFound,
        EtcdRefusal::LeaseExists
        | EtcdRefusal::AuthenticationDisabled
        | EtcdRefusal::UserExists
        | EtcdRefusal::UserNotFound
        | EtcdRefusal::RoleExists
        | EtcdRefusal::RoleNotFound
        | EtcdRefusal::RoleNotGranted
        | EtcdRefusal::PermissionNotGranted => Code::FailedPrecondition,
        EtcdRefusal::PermissionDenied => Code::PermissionDenied,
        EtcdRefusal::NoSpace | EtcdRefusal::TooManyRequests => Code::ResourceExhausted,
    };
    Status::new(code, refusal.to_string())
}

/// The status of a stream that ends because there is no leader.
pub fn no_leader() -> Status {
    Status::new(Code::Unavailable, NO_LEADER)
}

/// The status of a call with an unknown token. Only after this text, clients ask for a new one with their password.
pub fn invalid_token() -> Status {
    Status::new(Code::Unauthenticated, INVALID_TOKEN)
}

/// The status of a stream that ends because the node stops. Clients then continue at another node.
pub fn stopped() -> Status {
    Status::new(Code::Unavailable, STOPPED)
}

/// The gRPC status of an error. Clients of etcd know two cases: the request had no effect and may be repeated, or
/// its effect is unknown.
pub fn error_status(error: &Error) -> Status {
    match error {
        Error::NoSpace { .. } | Error::KeyspaceFull { .. } => refusal_status(EtcdRefusal::NoSpace),
        Error::Overloaded { .. } => refusal_status(EtcdRefusal::TooManyRequests),
        Error::Invalid { .. } => Status::new(Code::InvalidArgument, error.to_string()),
        Error::PermissionDenied { .. } => refusal_status(EtcdRefusal::PermissionDenied),
        Error::Unauthenticated { .. } => Status::new(Code::Unauthenticated, error.to_string()),
        Error::NoKeyspace { name } => {
            let remedy = format!("correct the host name, or run `quorate keyspace create {name} --etcd`");
            Status::new(Code::NotFound, format!("{error}; {remedy}"))
        }
        Error::Timeout { .. } => Status::new(Code::Unavailable, TIMED_OUT),
        other if other.effect() == Effect::Unknown => Status::new(Code::Unavailable, TIMED_OUT),
        _without_effect => no_leader(),
    }
}
