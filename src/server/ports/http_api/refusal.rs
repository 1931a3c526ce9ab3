//! Errors of the HTTP API: a status and a JSON object. Pure.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value as Json};
use tonic::Status;

use quorate_api::error::{Effect, Error};
use quorate_api::wire::output::{Retry, error_object, retry_after};
use quorate_api::wire::retry_hint::RetryHint;
use quorate_api::wire::status;
use quorate_base::types::RequestId;

#[derive(Debug)]
pub(super) struct Refusal {
    status: StatusCode,
    pub(super) object: Map<String, Json>,
    pub(super) header: Option<Box<(HeaderName, HeaderValue)>>,
}

impl Refusal {
    /// For a request that has changed nothing, and that fails again unless it is changed.
    pub(super) fn new(status: StatusCode, kind: &str, reason: impl std::fmt::Display) -> Refusal {
        Refusal::with_message(status, kind, &format!("{reason}; nothing was changed"))
    }

    /// Like [`Refusal::new`], with the whole message.
    pub(super) fn with_message(status: StatusCode, kind: &str, message: &str) -> Refusal {
        let object = error_object(Some(message), kind, (Some(Effect::None), Some(Retry::AfterChange)), None);
        Refusal { status, object, header: None }
    }

    fn of(error: &Error, request: Option<RequestId>, hint: RetryHint) -> Refusal {
        // An id that is too old may have been used before.
        let effect =
            if matches!(error, Error::ClockBehind { .. }) { Effect::Unknown } else { error.effect() };
        let retry = retry_after(error);
        let message = match error {
            // The node has already looked for the leader.
            Error::NotLeader { group, .. } => format!("{group} has no reachable leader; retry"),
            Error::Unknown { .. } | Error::ClockAhead { .. } | Error::ClockBehind { .. } => {
                error.to_string().replace("request id", "Idempotency-Key")
            }
            Error::Invalid { field, reason } if field == "request_id" => {
                Error::invalid("Idempotency-Key", reason).to_string()
            }
            other => other.to_string(),
        };
        let request = request.filter(|_| effect == Effect::Unknown);
        let mut object =
            error_object(Some(&message), status::reason(error), (Some(effect), Some(retry)), request);
        if error.is_history_lost() {
            object.insert("history_lost".into(), true.into());
        }
        let retry_at = match (retry, hint) {
            (Retry::AfterChange, _) | (_, RetryHint::Never) => None,
            (_, RetryHint::Here(_)) => Some("here"),
            (_, RetryHint::Elsewhere(_)) => Some("elsewhere"),
        };
        object.extend(retry_at.map(|at| ("retry_at".to_owned(), Json::from(at))));
        let header = match (error, retry) {
            (Error::Unauthenticated { .. }, _) => {
                Some((WWW_AUTHENTICATE, HeaderValue::from_static("Bearer")))
            }
            (_, Retry::Later(wait) | Retry::SameRequestId(wait)) => {
                Some((RETRY_AFTER, (wait.as_secs_f64().ceil() as u64).into()))
            }
            (_, Retry::AfterChange) => None,
        };
        Refusal { status: status_of(error), object, header: header.map(Box::new) }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        Refusal::of(&error, None, RetryHint::of(&error))
    }
}

impl From<Status> for Refusal {
    fn from(answer: Status) -> Refusal {
        let error =
            status::from_status(&answer).unwrap_or_else(|| Error::Internal(answer.message().to_owned()));
        let hint = status::hint_of(&answer).unwrap_or_else(|| RetryHint::of(&error));
        Refusal::of(&error, status::request_of(&answer), hint)
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let mut response = json_response(self.object.into());
        *response.status_mut() = self.status;
        response.headers_mut().extend(self.header.map(|header| *header));
        response
    }
}

pub(super) fn json_response(object: Json) -> Response {
    ([(CONTENT_TYPE, "application/json")], format!("{object}\n")).into_response()
}

fn status_of(error: &Error) -> StatusCode {
    match error {
        Error::Invalid { .. } | Error::ClockAhead { .. } => StatusCode::BAD_REQUEST,
        Error::Unauthenticated { .. } => StatusCode::UNAUTHORIZED,
        Error::PermissionDenied { .. } => StatusCode::FORBIDDEN,
        Error::NotFound { .. } | Error::NoKeyspace { .. } => StatusCode::NOT_FOUND,
        Error::ClockBehind { .. }
        | Error::TooLateToKnow { .. }
        | Error::Spanning { .. }
        | Error::NoSum { .. }
        | Error::WrongCluster { .. }
        | Error::WrongNode { .. } => StatusCode::CONFLICT,
        Error::Overloaded { .. } => StatusCode::TOO_MANY_REQUESTS,
        Error::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        Error::NotLeader { .. } | Error::Unavailable { .. } | Error::StaleEpoch { .. } => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        Error::Unknown { .. } | Error::Timeout { .. } => StatusCode::GATEWAY_TIMEOUT,
        Error::NoSpace { .. } | Error::KeyspaceFull { .. } => StatusCode::INSUFFICIENT_STORAGE,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_refusal_says_where_and_when_to_retry() {
        let pause = Duration::from_millis(1_500);
        let full = Error::Overloaded { queue: "connections".to_owned(), retry_after: pause };
        assert_eq!(Refusal::from(full.clone()).object["retry_at"], "here");

        let refusal = Refusal::from(status::to_status_with_hint(&full, RetryHint::Elsewhere(pause)));
        assert_eq!(refusal.object["retry_at"], "elsewhere");
        assert_eq!(refusal.object["retry_after_ms"], 1_500);
        assert_eq!(refusal.into_response().headers()[RETRY_AFTER], "2");

        assert!(!Refusal::from(Error::invalid("key", "is empty")).object.contains_key("retry_at"));
    }
}
