//! Errors of commands: a message, an exit code and a JSON object. Pure.

use std::{fmt, io};

use quorate_api::error::{Advice, Effect, Error};
pub use quorate_api::wire::output::Retry;
use quorate_api::wire::output::{error_object, retry_after};
use quorate_api::wire::status;
use quorate_base::types::RequestId;

/// Error.
pub const EXIT_ERROR: u8 = 1;
/// No node answered, or none could answer in time.
pub const EXIT_UNREACHABLE: u8 = 2;
/// Invalid input.
pub const EXIT_BAD_INPUT: u8 = 3;
/// The key, node, shard or keyspace does not exist.
pub const EXIT_NOT_FOUND: u8 = 4;
/// It is unknown whether a `cas`, `txn` or `add` took effect, which must not be repeated with a new request id. Other
/// commands can be repeated, and exit with [`EXIT_ERROR`] then.
pub const EXIT_UNKNOWN: u8 = 5;
/// A backup was written, but it lacks some data or has some of another moment.
pub const EXIT_PARTIAL: u8 = 6;

const NOTHING_CHANGED: &str = "; nothing was changed";

/// Why a command failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The exit code of the process.
    pub exit_code: u8,
    /// One sentence; `None` if nothing is printed.
    pub message: Option<String>,
    /// The id of the write whose outcome is unknown.
    pub request: Option<RequestId>,
    /// Machine-readable reason, as in gRPC's `ErrorInfo`.
    pub kind: &'static str,
    /// The field of the request that a node has refused as invalid.
    pub field: Option<Box<str>>,
    /// Whether the command may have changed something; `None` if unknown.
    pub effect: Option<Effect>,
    /// When to retry; `None` if unknown.
    pub retry: Option<Retry>,
    /// The command that undoes what was written before the failure.
    pub undo: Option<Box<str>>,
}

impl Failure {
    /// A failure with any exit code.
    pub fn new(exit_code: u8, message: impl Into<String>) -> Failure {
        Failure {
            exit_code,
            message: Some(message.into()),
            request: None,
            kind: match exit_code {
                EXIT_UNREACHABLE => "UNAVAILABLE",
                EXIT_BAD_INPUT => "INVALID",
                EXIT_NOT_FOUND => "NOT_FOUND",
                EXIT_PARTIAL => "PARTIAL",
                _ => "FAILED",
            },
            field: None,
            effect: None,
            retry: None,
            undo: None,
        }
    }

    /// A general error (exit code 1).
    pub fn error(message: impl Into<String>) -> Failure {
        Failure::new(EXIT_ERROR, message)
    }

    /// Sets the machine-readable reason.
    pub fn with_kind(mut self, kind: &'static str) -> Failure {
        self.kind = kind;
        self
    }

    /// No node answered (exit code 2).
    pub fn unreachable(message: impl Into<String>) -> Failure {
        Failure::new(EXIT_UNREACHABLE, message)
    }

    /// Invalid input; nothing was changed (exit code 3).
    pub fn bad_input(message: impl Into<String>) -> Failure {
        Failure {
            effect: Some(Effect::None),
            retry: Some(Retry::AfterChange),
            ..Failure::new(EXIT_BAD_INPUT, message)
        }
    }

    /// Not found (exit code 4).
    pub fn not_found(message: impl Into<String>) -> Failure {
        Failure::new(EXIT_NOT_FOUND, message)
    }

    /// The reader of standard output closed it, as `head` does. Not an error: exit code 0 and no message.
    pub fn closed_output() -> Failure {
        Failure { message: None, ..Failure::new(0, "") }
    }

    /// Adds context before the message. The effect "none" is dropped: earlier requests of the command may
    /// have changed something.
    pub fn with_context(mut self, what: impl fmt::Display) -> Failure {
        self.effect = self.effect.filter(|effect| *effect == Effect::Unknown);
        self.message = self.message.map(|message| format!("{what}: {message}"));
        self
    }

    /// Adds a way around an outage. A request that is refused as it is gets no such advice.
    pub fn or_try(mut self, advice: &str) -> Failure {
        if self.retry != Some(Retry::AfterChange) {
            self.message = self.message.map(|message| format!("{message}; {advice}"));
        }
        self
    }

    /// For commands that send several requests. Earlier requests may have changed something, and a repeated
    /// command creates new request ids.
    pub fn of_several_requests(mut self) -> Failure {
        self.request = None;
        self.effect = self.effect.filter(|effect| *effect == Effect::Unknown);
        if let Some(Retry::SameRequestId(wait)) = self.retry {
            self.retry = Some(Retry::Later(wait));
        }
        self
    }

    /// For a command that has begun to write. Even if the last request changed nothing, earlier ones may have.
    pub fn unfinished(mut self, command: &str, next_step: &str) -> Failure {
        self.message = self.message.map(|message| {
            let cause = message.replace(NOTHING_CHANGED, "");
            format!("{cause}; the {command} is unfinished; {next_step}")
        });
        self.of_several_requests()
    }

    /// For a command that has not begun to write.
    pub fn without_effect(self) -> Failure {
        let say = |message: String| {
            if message.contains(NOTHING_CHANGED) { message } else { message + NOTHING_CHANGED }
        };
        let failure = self.of_several_requests();
        Failure { message: failure.message.map(say), effect: Some(Effect::None), ..failure }
    }

    /// As one JSON object; unknown fields are omitted.
    pub fn to_json(&self) -> serde_json::Value {
        let mut object =
            error_object(self.message.as_deref(), self.kind, (self.effect, self.retry), self.request);
        object.insert("exit_code".into(), self.exit_code.into());
        object.extend(self.undo.as_deref().map(|undo| ("undo".into(), undo.into())));
        object.into()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message.as_deref().unwrap_or_default())?;
        match (self.request, self.retry) {
            (Some(request), Some(Retry::SameRequestId(_))) => {
                write!(f, "; to get the outcome, repeat the command with --request-id {request}")
            }
            (Some(request), _) => write!(f, " (request id {request})"),
            (None, _) => Ok(()),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let exit_code = match &error {
            Error::NotFound { .. } | Error::NoKeyspace { .. } => EXIT_NOT_FOUND,
            Error::Unavailable { .. } | Error::Timeout { .. } | Error::NotLeader { .. } => EXIT_UNREACHABLE,
            _ if error.advice() == Advice::Fix => EXIT_BAD_INPUT,
            _ => EXIT_ERROR,
        };
        let (request, message) = match &error {
            Error::Unknown { request, reason } => {
                let message = format!("the outcome of the write is unknown: {reason}");
                (Some(*request), message)
            }
            Error::TooLateToKnow { request, .. } => (Some(*request), error.to_string()),
            // The client has already asked all nodes for the leader.
            Error::NotLeader { group, .. } => (None, format!("{group} has no reachable leader; retry")),
            // The commands have no options with the names of these fields.
            Error::Invalid { field, reason } if field == "as_of" || field == "at_least" => {
                (None, Error::invalid("timestamp", reason).to_string())
            }
            _ => (None, error.to_string()),
        };
        let field = match &error {
            Error::Invalid { field, .. } => Some(field.as_str().into()),
            _ => None,
        };
        Failure {
            exit_code,
            message: Some(message),
            request,
            kind: status::reason(&error),
            field,
            effect: Some(error.effect()),
            retry: Some(retry_after(&error)),
            undo: None,
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Failure::closed_output();
        }
        Failure::error(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    fn check(error: Error, exit_code: u8, message: &str) {
        let failure = Failure::from(error);
        assert_eq!((failure.exit_code, failure.to_string().as_str()), (exit_code, message));
    }

    #[test]
    fn each_error_has_an_exit_code_and_a_message() {
        check(Error::invalid("key", "is empty"), 3, "key: is empty; nothing was changed");
        check(Error::invalid("at_least", "is ahead"), 3, "timestamp: is ahead; nothing was changed");
        check(
            Error::unavailable("127.0.0.1:7400", "connection refused"),
            2,
            "127.0.0.1:7400 is unavailable: connection refused",
        );
        check(Error::NotFound { what: "s9".into() }, 4, "s9 was not found");
        let request = RequestId::new(1, [0; 10]);
        check(
            Error::TooLateToKnow { request, retry_window: Duration::from_secs(300) },
            1,
            "the result of the write is unknown: results are remembered for 300 s only, and not across a restore, a promotion or a recovery (request id 00000000000170008000000000000000)",
        );
    }

    #[test]
    fn json_contains_kind_effect_and_retry() {
        let fields = |failure: Failure| {
            let mut object = failure.to_json();
            object.as_object_mut().unwrap().remove("error");
            object
        };
        let request = RequestId::new(1, [0; 10]);
        let reason = "no answer".to_string();
        let unknown = Failure::from(Error::Unknown { request, reason });
        let repeat = format!("repeat the command with --request-id {request}");
        assert!(unknown.to_string().ends_with(&repeat), "{unknown}");
        assert_eq!(
            fields(unknown),
            json!({
                "exit_code": 1, "kind": "UNKNOWN_OUTCOME", "effect": "unknown",
                "retry": "same_request_id", "retry_after_ms": 50, "request_id": request.to_string(),
            })
        );
        let refused = Failure::from(Error::invalid("key", "is empty"));
        let expected =
            json!({ "exit_code": 3, "kind": "INVALID", "effect": "none", "retry": "after_change" });
        assert_eq!(fields(refused.clone()), expected);
        // Earlier requests of the same command may have had an effect.
        let expected = json!({ "exit_code": 3, "kind": "INVALID", "retry": "after_change" });
        assert_eq!(fields(refused.with_context("after 3 keys")), expected);
    }

    #[test]
    fn a_closed_standard_output_is_not_an_error() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!((failure.exit_code, failure.message), (0, None));
    }
}
