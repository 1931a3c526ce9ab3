//! Converts [`Error`] to a gRPC status with typed details, and back. Pure.
//!
//! Only a status with our `ErrorDetail` comes from the receiver. Any other status comes from the network or
//! from a gRPC library and does not say what the receiver did. For a write that was sent, it becomes
//! [`Error::Unknown`], whatever its code is.

use std::error::Error as StdError;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use prost_types::Any;
use tonic::{Code, ConnectError, Status, TimeoutExpired};
use tonic_types::pb;

use quorate_base::types::number::NoSum;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{ClusterId, Incarnation, NodeId, RequestId};

use crate::error::{Effect, Error};
use crate::wire::convert::cluster::{shard_of, shard_out};
use crate::wire::convert::{group_number, group_of};
use crate::wire::proto::v1;
use crate::wire::proto::v1::error_detail::Kind;
use crate::wire::proto::v1::numbered_answer::Failure;
use crate::wire::retry_hint::{CallFailure, RetryHint};

/// What a client without TLS is told when it connects to a port with TLS.
pub const REQUIRES_TLS: &str = "this port requires TLS; use --tls-dir";

/// What a client is told when it connects to a port for HTTP, such as that of the console.
pub(super) const HTTP_PORT: &str = "this is a port for HTTP; use the one for clients, 7400 by default";

/// How tonic describes an answer of HTTP without gRPC.
const NOT_FOUND: &str = "status: 404 Not Found";

const DETAIL_URL: &str = "type.googleapis.com/quorate.v1.ErrorDetail";
const INFO_URL: &str = "type.googleapis.com/google.rpc.ErrorInfo";
const RETRY_URL: &str = "type.googleapis.com/google.rpc.RetryInfo";
const BAD_REQUEST_URL: &str = "type.googleapis.com/google.rpc.BadRequest";
const REQUEST_URL: &str = "type.googleapis.com/google.rpc.RequestInfo";
const DOMAIN: &str = "quorate";

/// Maximum length of a text in an error, in bytes. A status is sent in headers, whose size is limited.
const TEXT_BYTES_MAX: usize = 1024;

/// Maximum size of the shards in an error, for the same reason. Two shards with the longest keys fit.
const SHARDS_BYTES_MAX: usize = 9 * 1024;

/// The status of an error. `request` is the id of the failed write, if it was one.
pub fn to_status(error: &Error, request: Option<RequestId>) -> Status {
    to_status_with_message(error, request, &error.to_string())
}

/// The same with a message that says more than the error's fields.
pub fn to_status_with_message(error: &Error, request: Option<RequestId>, message: &str) -> Status {
    status_out(error, request, message, RetryHint::of(error))
}

/// The status of an error that concerns no write, with another hint than the usual one.
pub fn to_status_with_hint(error: &Error, hint: RetryHint) -> Status {
    status_out(error, None, &error.to_string(), hint)
}

fn status_out(error: &Error, request: Option<RequestId>, message: &str, hint: RetryHint) -> Status {
    let request = own_request(error).or(request);
    let detail = detail_out(error, request, hint);
    let mut details = vec![any(DETAIL_URL, &detail), any(INFO_URL, &info(error))];
    if let Some(retry) = hint.pause() {
        let retry_delay = prost_types::Duration::try_from(retry).ok();
        details.push(any(RETRY_URL, &pb::RetryInfo { retry_delay }));
    }
    if let Error::Invalid { field, reason } = error {
        details.push(any(BAD_REQUEST_URL, &bad_request(field, reason)));
    }
    if let Some(id) = request {
        let request_id = uuid::Uuid::from_bytes(id.0).to_string();
        let serving_data = String::new();
        details.push(any(REQUEST_URL, &pb::RequestInfo { request_id, serving_data }));
    }
    let message = shortened(message);
    let code = code(error);
    let status = pb::Status { code: code as i32, message: message.clone(), details };
    Status::with_details(code, message, Bytes::from(status.encode_to_vec()))
}

/// For errors that concern no write.
impl From<Error> for Status {
    fn from(error: Error) -> Status {
        to_status(&error, None)
    }
}

/// A status as the answer to a request in a stream.
pub fn to_failure(status: &Status) -> Failure {
    Failure {
        code: status.code().into(),
        message: status.message().to_owned(),
        details: Bytes::copy_from_slice(status.details()),
        stream_full: false,
    }
}

/// The status in the answer to a request in a stream.
pub fn of_failure(failure: Failure) -> Status {
    Status::with_details(failure.code.into(), failure.message, failure.details)
}

/// The gRPC code of an error.
pub fn code(error: &Error) -> Code {
    match error {
        Error::Invalid { .. } => Code::InvalidArgument,
        Error::NotLeader { .. } | Error::Unavailable { .. } => Code::Unavailable,
        Error::Overloaded { .. } | Error::NoSpace { .. } | Error::KeyspaceFull { .. } => {
            Code::ResourceExhausted
        }
        // The only code for which gRPC defines that the call may have succeeded.
        Error::Unknown { .. } | Error::Timeout { .. } => Code::DeadlineExceeded,
        // The request becomes valid later.
        Error::ClockAhead { .. } => Code::OutOfRange,
        // The client must look up the shard again and retry.
        Error::StaleEpoch { .. } => Code::Aborted,
        Error::ClockBehind { .. }
        | Error::TooLateToKnow { .. }
        | Error::Spanning { .. }
        | Error::NoSum { .. }
        | Error::WrongCluster { .. }
        | Error::WrongNode { .. } => Code::FailedPrecondition,
        Error::NotFound { .. } | Error::NoKeyspace { .. } => Code::NotFound,
        Error::Unauthenticated { .. } => Code::Unauthenticated,
        Error::PermissionDenied { .. } => Code::PermissionDenied,
        Error::Internal(_) => Code::Internal,
    }
}

/// The `ErrorDetail` of an error.
pub fn to_detail(error: &Error, request: Option<RequestId>) -> v1::ErrorDetail {
    detail_out(error, request, RetryHint::of(error))
}

fn detail_out(error: &Error, request: Option<RequestId>, hint: RetryHint) -> v1::ErrorDetail {
    let retry = match hint {
        RetryHint::Here(_) => v1::Retry::Here,
        RetryHint::Elsewhere(_) => v1::Retry::Elsewhere,
        RetryHint::Never => v1::Retry::Never,
    };
    let effect = match effect_of_all(error) {
        Effect::None => v1::Effect::None,
        Effect::Unknown => v1::Effect::Unknown,
    };
    let request = own_request(error).or(request);
    v1::ErrorDetail {
        effect: effect.into(),
        request_id: request.map_or_else(Bytes::new, |id| Bytes::copy_from_slice(&id.0)),
        retry_after_ms: hint.pause().map(milliseconds),
        retry: retry.into(),
        kind: Some(kind_out(error)),
    }
}

/// The value of `ErrorDetail.effect`. Older clients read [`Error::ClockBehind`] as [`Error::TooLateToKnow`],
/// whose effect includes earlier attempts.
fn effect_of_all(error: &Error) -> Effect {
    match error {
        Error::ClockBehind { .. } => Effect::Unknown,
        other => other.effect(),
    }
}

fn own_request(error: &Error) -> Option<RequestId> {
    match error {
        Error::Unknown { request, .. }
        | Error::TooLateToKnow { request, .. }
        | Error::Spanning { request, .. } => Some(*request),
        Error::Invalid { .. }
        | Error::NotLeader { .. }
        | Error::Unavailable { .. }
        | Error::Overloaded { .. }
        | Error::NoSpace { .. }
        | Error::KeyspaceFull { .. }
        | Error::Timeout { .. }
        | Error::ClockAhead { .. }
        | Error::ClockBehind { .. }
        | Error::StaleEpoch { .. }
        | Error::NoSum { .. }
        | Error::WrongCluster { .. }
        | Error::WrongNode { .. }
        | Error::NotFound { .. }
        | Error::NoKeyspace { .. }
        | Error::Unauthenticated { .. }
        | Error::PermissionDenied { .. }
        | Error::Internal(_) => None,
    }
}

fn kind_out(error: &Error) -> Kind {
    match error {
        Error::Invalid { field, reason } => {
            Kind::Invalid(v1::InvalidError { field: shortened(field), reason: shortened(reason) })
        }
        Error::NotLeader { group, leader } => Kind::NotLeader(v1::NotLeaderError {
            group: group_number(*group),
            leader: leader.map(|node| node.0),
        }),
        Error::Unavailable { what, reason, .. } => {
            Kind::Unavailable(v1::UnavailableError { what: shortened(what), reason: shortened(reason) })
        }
        Error::Overloaded { queue, .. } => Kind::Overloaded(v1::OverloadedError { queue: shortened(queue) }),
        Error::NoSpace { free_bytes } => Kind::NoSpace(v1::NoSpaceError { free_bytes: *free_bytes }),
        Error::Unknown { reason, .. } => Kind::Unknown(v1::UnknownError { reason: shortened(reason) }),
        Error::Timeout { what, after } => {
            Kind::Timeout(v1::TimeoutError { what: shortened(what), after_ms: milliseconds(*after) })
        }
        Error::ClockAhead { .. } => Kind::ClockAhead(v1::ClockAheadError {}),
        Error::ClockBehind { by, retry_window } => Kind::TooLateToKnow(v1::TooLateToKnowError {
            retry_window_ms: milliseconds(*retry_window),
            behind_ms: Some(milliseconds(*by)),
        }),
        Error::TooLateToKnow { retry_window, .. } => Kind::TooLateToKnow(v1::TooLateToKnowError {
            retry_window_ms: milliseconds(*retry_window),
            behind_ms: None,
        }),
        Error::StaleEpoch { group, current } => Kind::StaleEpoch(v1::StaleEpochError {
            group: group_number(*group),
            current: current_out(current),
        }),
        Error::Spanning { key, .. } => Kind::Spanning(v1::SpanningError { key: key.clone() }),
        Error::NoSum { key, reason } => {
            Kind::NoSum(v1::NoSumError { key: key.clone(), out_of_range: *reason == NoSum::OutOfRange })
        }
        Error::WrongCluster { expected, actual } => Kind::WrongCluster(v1::WrongClusterError {
            expected: Bytes::copy_from_slice(&expected.0),
            actual: Bytes::copy_from_slice(&actual.0),
        }),
        Error::WrongNode { expected, expected_incarnation, actual, actual_incarnation } => {
            Kind::WrongNode(v1::WrongNodeError {
                expected: expected.0,
                expected_incarnation: Bytes::copy_from_slice(&expected_incarnation.0),
                actual: actual.0,
                actual_incarnation: Bytes::copy_from_slice(&actual_incarnation.0),
            })
        }
        Error::KeyspaceFull { name, limit_bytes } => {
            Kind::KeyspaceFull(v1::KeyspaceFullError { name: shortened(name), limit_bytes: *limit_bytes })
        }
        Error::NoKeyspace { name } => Kind::NoKeyspace(v1::NoKeyspaceError { name: shortened(name) }),
        Error::Unauthenticated { reason } => {
            Kind::Unauthenticated(v1::UnauthenticatedError { reason: shortened(reason) })
        }
        Error::PermissionDenied { user, reason } => Kind::PermissionDenied(v1::PermissionDeniedError {
            user: shortened(user),
            reason: shortened(reason),
        }),
        Error::NotFound { what } => Kind::NotFound(v1::NotFoundError { what: shortened(what) }),
        Error::Internal(reason) => Kind::Internal(v1::InternalError { reason: shortened(reason) }),
    }
}

/// As many shards as fit. The client looks up the others.
fn current_out(current: &[ShardDescriptor]) -> Vec<v1::ShardDescriptor> {
    let mut bytes = 0;
    let shards = current.iter().cloned().map(shard_out);
    let fitting = shards.take_while(|shard| {
        bytes += shard.encoded_len();
        bytes <= SHARDS_BYTES_MAX
    });
    fitting.collect()
}

/// `google.rpc.ErrorInfo.reason` of an error.
pub fn reason(error: &Error) -> &'static str {
    match error {
        Error::Invalid { .. } => "INVALID",
        Error::NotLeader { .. } => "NOT_LEADER",
        Error::Unavailable { .. } => "UNAVAILABLE",
        Error::Overloaded { .. } => "OVERLOADED",
        Error::NoSpace { .. } => "NO_SPACE",
        Error::Unknown { .. } => "UNKNOWN_OUTCOME",
        Error::Timeout { .. } => "TIMEOUT",
        Error::ClockAhead { .. } => "CLOCK_AHEAD",
        Error::ClockBehind { .. } | Error::TooLateToKnow { .. } => "TOO_LATE_TO_KNOW",
        Error::StaleEpoch { .. } => "STALE_EPOCH",
        Error::Spanning { .. } => "SPANNING",
        Error::NoSum { .. } => "NO_SUM",
        Error::WrongCluster { .. } => "WRONG_CLUSTER",
        Error::WrongNode { .. } => "WRONG_NODE",
        Error::NotFound { .. } => "NOT_FOUND",
        Error::KeyspaceFull { .. } => "KEYSPACE_FULL",
        Error::NoKeyspace { .. } => "NO_KEYSPACE",
        Error::Unauthenticated { .. } => "UNAUTHENTICATED",
        Error::PermissionDenied { .. } => "PERMISSION_DENIED",
        Error::Internal(_) => "INTERNAL",
    }
}

fn info(error: &Error) -> pb::ErrorInfo {
    let effect = match effect_of_all(error) {
        Effect::None => "none",
        Effect::Unknown => "unknown",
    };
    pb::ErrorInfo {
        reason: reason(error).to_owned(),
        domain: DOMAIN.to_owned(),
        metadata: [("effect".to_owned(), effect.to_owned())].into(),
    }
}

fn bad_request(field: &str, reason: &str) -> pb::BadRequest {
    let violation = pb::bad_request::FieldViolation {
        field: shortened(field),
        description: shortened(reason),
        ..Default::default()
    };
    pb::BadRequest { field_violations: vec![violation] }
}

fn any(url: &str, message: &impl Message) -> Any {
    Any { type_url: url.to_owned(), value: message.encode_to_vec() }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
}

fn shortened(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }
    let mut end = TEXT_BYTES_MAX;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}…", &text[..end])
}

/// A call that was sent. Determines the meaning of a failure.
#[derive(Debug, Clone, Copy)]
pub struct SentCall<'a> {
    /// Name of the receiver, for messages.
    pub what: &'a str,
    /// The request id of a write; `None` for other calls.
    pub write: Option<RequestId>,
    /// Time limit for the response.
    pub deadline: Duration,
}

impl SentCall<'_> {
    /// The error of a call that ended with this status.
    pub fn failed(&self, status: &Status) -> Error {
        if let Some(error) = from_status(status) {
            return error;
        }
        // No connection was made, so the receiver has not received the call.
        if has_cause::<ConnectError>(status) {
            return Error::unavailable(self.what, status.message());
        }
        // The receiver closed the connection before it read the call.
        if message_of(status).contains(REQUIRES_TLS) {
            return Error::unavailable(self.what, REQUIRES_TLS);
        }
        // A port for HTTP, such as the port of the console, has not executed the call.
        if status.message().contains(NOT_FOUND) {
            return Error::invalid(self.what, HTTP_PORT);
        }
        if is_timeout(status) {
            return self.timed_out();
        }
        if let Some(request) = self.write {
            let reason = format!("{}: {}", self.what, message_of(status));
            return Error::Unknown { request, reason };
        }
        self.failed_without_effect(status)
    }

    /// Like [`SentCall::failed`], with the hint of the receiver.
    pub(super) fn failed_with_hint(&self, status: &Status) -> CallFailure {
        CallFailure { error: self.failed(status), hint: hint_of(status) }
    }

    /// The error of a call without a response in time.
    pub fn timed_out(&self) -> Error {
        match self.write {
            Some(request) => Error::Unknown {
                request,
                reason: format!("no answer within {} ms", self.deadline.as_millis()),
            },
            None => Error::Timeout { what: self.what.to_owned(), after: self.deadline },
        }
    }

    /// The error of a call without a response because its stream failed.
    pub fn interrupted(&self, error: Error) -> Error {
        match self.write {
            Some(request) => Error::Unknown { request, reason: error.to_string() },
            None => error,
        }
    }

    /// The error of a call whose response breaks the protocol. The outcome of a write is then unknown.
    pub fn unreadable(&self, error: &Error) -> Error {
        let reason = format!("invalid response: {error}");
        match self.write {
            Some(request) => Error::Unknown { request, reason },
            None => Error::Internal(format!("{}: {reason}", self.what)),
        }
    }

    fn failed_without_effect(&self, status: &Status) -> Error {
        match status.code() {
            Code::Ok
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Unknown
            | Code::Aborted
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss => Error::unavailable(self.what, message_of(status)),
            Code::ResourceExhausted => {
                Error::Overloaded { queue: self.what.to_owned(), retry_after: Duration::from_millis(50) }
            }
            Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Unauthenticated => Error::Internal(format!(
                "{} is not a compatible Quorate node: {}: {}",
                self.what,
                status.code().description(),
                status.message()
            )),
        }
    }
}

/// Replaces the status with which a node before `release` answers a call that it lacks.
pub(super) fn needs_release(status: Status, call: &str, release: &str) -> Status {
    if status.code() != Code::Unimplemented {
        return status;
    }
    Error::invalid(call, format!("a node does not support it; upgrade all nodes to {release} or later"))
        .into()
}

fn is_timeout(status: &Status) -> bool {
    match status.code() {
        Code::DeadlineExceeded => true,
        // tonic reports a timeout with this code on both sides.
        Code::Cancelled => has_cause::<TimeoutExpired>(status) || status.source().is_none(),
        _ => false,
    }
}

/// The message of a status with its innermost cause, because "http2 error" alone does not name the problem.
fn message_of(status: &Status) -> String {
    let causes = std::iter::successors(status.source(), |cause| StdError::source(*cause));
    let message = if status.message().is_empty() { status.code().description() } else { status.message() };
    match causes.last().map(ToString::to_string) {
        Some(cause) if !message.ends_with(&cause) => format!("{message}: {cause}"),
        _ => message.to_owned(),
    }
}

/// The error in a status. `None`: the status does not come from the receiver.
pub fn from_status(status: &Status) -> Option<Error> {
    from_detail(detail_of(status)?)
}

/// The request id of the write in a status. If the client sent none, the id that the receiving node created.
pub fn request_of(status: &Status) -> Option<RequestId> {
    id_of(&detail_of(status)?)
}

/// The hint in a status. `None`: the status does not come from the receiver, or has no hint that this version knows.
pub fn hint_of(status: &Status) -> Option<RetryHint> {
    let detail = detail_of(status)?;
    let pause = Duration::from_millis(detail.retry_after_ms.unwrap_or_default());
    match v1::Retry::try_from(detail.retry).ok()? {
        v1::Retry::Unspecified => None,
        v1::Retry::Here => Some(RetryHint::Here(pause)),
        v1::Retry::Elsewhere => Some(RetryHint::Elsewhere(pause)),
        v1::Retry::Never => Some(RetryHint::Never),
    }
}

/// Decodes an `ErrorDetail`.
pub fn from_detail_bytes(detail: Bytes) -> Error {
    let error = v1::ErrorDetail::decode(detail).ok().and_then(from_detail);
    error.unwrap_or_else(|| Error::Internal("the error details cannot be decoded".to_owned()))
}

/// The error in an `ErrorDetail`. `None`: unknown to this version.
pub fn from_detail(detail: v1::ErrorDetail) -> Option<Error> {
    let id = id_of(&detail);
    let retry_after = Duration::from_millis(detail.retry_after_ms.unwrap_or_default());
    let error = match detail.kind? {
        Kind::Invalid(invalid) => Error::Invalid { field: invalid.field, reason: invalid.reason },
        Kind::NotLeader(other) => {
            Error::NotLeader { group: group_of(other.group), leader: other.leader.map(NodeId) }
        }
        Kind::Unavailable(unavailable) => {
            Error::Unavailable { what: unavailable.what, reason: unavailable.reason, retry_after }
        }
        Kind::Overloaded(overloaded) => Error::Overloaded { queue: overloaded.queue, retry_after },
        Kind::NoSpace(no_space) => Error::NoSpace { free_bytes: no_space.free_bytes },
        Kind::Unknown(unknown) => Error::Unknown { request: id?, reason: unknown.reason },
        Kind::Timeout(timeout) => {
            Error::Timeout { what: timeout.what, after: Duration::from_millis(timeout.after_ms) }
        }
        Kind::ClockAhead(_) => Error::ClockAhead { wait: retry_after },
        Kind::TooLateToKnow(too_late) => {
            let retry_window = Duration::from_millis(too_late.retry_window_ms);
            match too_late.behind_ms.map(Duration::from_millis) {
                Some(by) => Error::ClockBehind { by, retry_window },
                None => Error::TooLateToKnow { request: id?, retry_window },
            }
        }
        Kind::StaleEpoch(stale) => Error::StaleEpoch {
            group: group_of(stale.group),
            // The client looks up shards that cannot be decoded.
            current: stale.current.into_iter().flat_map(shard_of).collect(),
        },
        Kind::Spanning(spanning) => Error::Spanning { request: id?, key: spanning.key },
        Kind::NoSum(v1::NoSumError { key, out_of_range }) => {
            let reason = if out_of_range { NoSum::OutOfRange } else { NoSum::NotANumber };
            Error::NoSum { key, reason }
        }
        Kind::WrongCluster(wrong) => Error::WrongCluster {
            expected: ClusterId(sixteen(&wrong.expected)?),
            actual: ClusterId(sixteen(&wrong.actual)?),
        },
        Kind::WrongNode(wrong) => Error::WrongNode {
            expected: NodeId(wrong.expected),
            expected_incarnation: Incarnation(sixteen(&wrong.expected_incarnation)?),
            actual: NodeId(wrong.actual),
            actual_incarnation: Incarnation(sixteen(&wrong.actual_incarnation)?),
        },
        Kind::NotFound(not_found) => Error::NotFound { what: not_found.what },
        Kind::KeyspaceFull(full) => Error::KeyspaceFull { name: full.name, limit_bytes: full.limit_bytes },
        Kind::NoKeyspace(absent) => Error::NoKeyspace { name: absent.name },
        Kind::Unauthenticated(unknown) => Error::Unauthenticated { reason: unknown.reason },
        Kind::PermissionDenied(denied) => {
            Error::PermissionDenied { user: denied.user, reason: denied.reason }
        }
        Kind::Internal(internal) => Error::Internal(internal.reason),
    };
    Some(error)
}

fn detail_of(status: &Status) -> Option<v1::ErrorDetail> {
    let details = pb::Status::decode(status.details()).ok()?.details;
    let ours = details.into_iter().find(|any| any.type_url == DETAIL_URL)?;
    v1::ErrorDetail::decode(ours.value.as_slice()).ok()
}

fn id_of(detail: &v1::ErrorDetail) -> Option<RequestId> {
    sixteen(&detail.request_id).map(RequestId)
}

fn sixteen(bytes: &[u8]) -> Option<[u8; 16]> {
    bytes.try_into().ok()
}

/// Whether a failure was caused by the connection, and not by the receiver or a timeout.
pub fn is_connection_failure(status: &Status) -> bool {
    status.source().is_some() && !has_cause::<TimeoutExpired>(status)
}

fn has_cause<E: StdError + 'static>(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<E>() {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::key::KEY_BYTES_MAX;
    use quorate_base::types::shard::{Epoch, Replica};
    use quorate_base::types::{GroupId, Key, KeyRange, ReplicaId, ShardId};

    fn id() -> RequestId {
        RequestId::new(1_700_000_000_000, [7; 10])
    }

    fn shard(id: u64) -> ShardDescriptor {
        let long = |byte| vec![byte; KEY_BYTES_MAX].into();
        ShardDescriptor {
            id: ShardId(id),
            range: KeyRange { start: long(b'a'), end: Some(long(b'b')) },
            epoch: Epoch { conf: 3, bounds: 4 },
            replicas: vec![Replica { id: ReplicaId(5), node: NodeId(6) }],
        }
    }

    fn one_of_each() -> Vec<Error> {
        let text = || "some text".to_owned();
        let wait = Duration::from_millis(120);
        vec![
            Error::invalid("key", "too long"),
            Error::NotLeader { group: GroupId::Shard(ShardId(3)), leader: Some(NodeId(2)) },
            Error::NotLeader { group: GroupId::Placement, leader: None },
            Error::Unavailable { what: text(), reason: text(), retry_after: wait },
            Error::Overloaded { queue: text(), retry_after: wait },
            Error::NoSpace { free_bytes: 4096 },
            Error::Unknown { request: id(), reason: text() },
            Error::Timeout { what: text(), after: wait },
            Error::ClockAhead { wait },
            Error::ClockBehind { by: wait, retry_window: wait },
            Error::TooLateToKnow { request: id(), retry_window: wait },
            Error::StaleEpoch { group: GroupId::Shard(ShardId(1)), current: vec![shard(1), shard(2)] },
            Error::Spanning { request: id(), key: Key::from_static(b"k") },
            Error::NoSum { key: Key::from_static(b"k"), reason: NoSum::NotANumber },
            Error::NoSum { key: Key::from_static(b"k"), reason: NoSum::OutOfRange },
            Error::WrongCluster { expected: ClusterId([1; 16]), actual: ClusterId([2; 16]) },
            Error::WrongNode {
                expected: NodeId(1),
                expected_incarnation: Incarnation([1; 16]),
                actual: NodeId(2),
                actual_incarnation: Incarnation([2; 16]),
            },
            Error::NotFound { what: text() },
            Error::KeyspaceFull { name: text(), limit_bytes: 7 },
            Error::NoKeyspace { name: text() },
            Error::Unauthenticated { reason: text() },
            Error::PermissionDenied { user: text(), reason: text() },
            Error::Internal(text()),
        ]
    }

    #[test]
    fn every_error_and_its_request_id_survive_a_round_trip() {
        for error in one_of_each() {
            let status = to_status(&error, Some(id()));
            assert_eq!(from_status(&status).as_ref(), Some(&error));
            assert_eq!(request_of(&status), Some(id()), "{error}");
            assert_eq!(status.code(), code(&error));
            assert_eq!(hint_of(&status), Some(RetryHint::of(&error)), "{error}");
        }
    }

    #[test]
    fn a_status_without_a_known_hint_has_none() {
        for retry in [0, 99] {
            let detail = v1::ErrorDetail { retry, ..to_detail(&Error::unavailable("s1", "no leader"), None) };
            let status = pb::Status { details: vec![any(DETAIL_URL, &detail)], ..Default::default() };
            let status = Status::with_details(Code::Unavailable, "", Bytes::from(status.encode_to_vec()));
            assert!(from_status(&status).is_some());
            assert_eq!(hint_of(&status), None);
        }
    }

    #[test]
    fn a_status_has_the_standard_details_of_google_rpc() {
        use tonic_types::StatusExt;
        let status = to_status(&Error::invalid("key", "too long"), None);
        let violations = status.get_details_bad_request().unwrap().field_violations;
        assert_eq!(violations[0].field, "key");
        let wait = Duration::from_millis(70);
        let full = Error::Overloaded { queue: "q".to_owned(), retry_after: wait };
        let details = to_status(&full, None).get_error_details();
        assert_eq!(details.retry_info().unwrap().retry_delay, Some(wait));
        assert_eq!(details.error_info().unwrap().reason, "OVERLOADED");
    }

    #[test]
    fn a_failed_write_is_unknown_unless_the_receiver_reports_its_outcome() {
        let sent_call = |write| SentCall { what: "n1", write, deadline: Duration::from_secs(1) };
        for code in 0..=16 {
            let status = Status::new(Code::from_i32(code), "broken pipe");
            let write = sent_call(Some(id())).failed(&status);
            assert_eq!(write.effect(), Effect::Unknown, "{write}");
            assert!(!matches!(sent_call(None).failed(&status), Error::Unknown { .. }));
        }
        let reset = Status::unavailable("connection reset");
        let read = sent_call(None).failed(&reset);
        assert!(matches!(read, Error::Unavailable { .. }));
        let status = to_status(&Error::NoSpace { free_bytes: 1 }, Some(id()));
        assert_eq!(sent_call(Some(id())).failed(&status), Error::NoSpace { free_bytes: 1 });
        assert!(matches!(sent_call(Some(id())).timed_out(), Error::Unknown { .. }));
    }

    #[test]
    fn a_write_without_a_connection_had_no_effect() {
        let mut status = Status::unavailable("tcp connect error");
        status.set_source(std::sync::Arc::new(ConnectError("refused".into())));
        let sent_call = SentCall { what: "n1", write: Some(id()), deadline: Duration::from_secs(1) };
        assert!(matches!(sent_call.failed(&status), Error::Unavailable { .. }));
    }

    #[test]
    fn a_port_without_grpc_has_not_executed_a_write() {
        let status = Status::internal("protocol error while receiving response with status: 404 Not Found");
        let sent_call = SentCall { what: "n1", write: Some(id()), deadline: Duration::from_secs(1) };
        assert!(matches!(sent_call.failed(&status), Error::Invalid { .. }));
    }

    #[test]
    fn an_error_contains_only_the_shards_that_fit_in_a_header() {
        let group = GroupId::Shard(ShardId(1));
        let current = (1..=9).map(shard).collect();
        let status = to_status(&Error::StaleEpoch { group, current }, None);
        let current = vec![shard(1), shard(2)];
        let sent = Error::StaleEpoch { group, current };
        assert_eq!(from_status(&status), Some(sent));
        // The details are sent in base64, and gRPC libraries accept 16 KiB of headers.
        assert!(status.details().len() * 4 / 3 < 15 * 1024);
    }

    #[test]
    fn long_texts_are_truncated_between_characters() {
        let text = "ä".repeat(TEXT_BYTES_MAX);
        let status = to_status(&Error::Internal(text), None);
        assert!(status.message().len() < TEXT_BYTES_MAX + 10);
        assert!(status.details().len() < 4 * TEXT_BYTES_MAX);
    }
}
