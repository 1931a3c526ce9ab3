//! What a node tells a client to do after a refusal: repeat here, repeat elsewhere, or give up. Pure.
//!
//! The hint is no part of [`Error`], because it holds only for the node that has sent it. A node that passes on the error of another
//! one gives its own hint.

use std::time::Duration;

use crate::error::{Advice, Error};

/// Whether, where and when to repeat a request. A write is repeated with the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryHint {
    /// At the same node, after this pause. Another node does not help.
    Here(Duration),
    /// At another node at once. When all nodes have been tried, after this pause.
    Elsewhere(Duration),
    /// The same request would fail again.
    Never,
}

impl RetryHint {
    /// The hint for an error, unless the code that refuses the request knows a better one.
    pub fn of(error: &Error) -> RetryHint {
        // All nodes forward to the same leader, with the same queues and the same clock.
        let is_same_everywhere = matches!(error, Error::Overloaded { .. } | Error::ClockAhead { .. });
        match error.advice() {
            Advice::Fix | Advice::Stop => RetryHint::Never,
            Advice::Redirect(_) => RetryHint::Elsewhere(Duration::ZERO),
            Advice::RetryAfter(pause) if is_same_everywhere => RetryHint::Here(pause),
            Advice::RetryAfter(pause) => RetryHint::Elsewhere(pause),
        }
    }

    /// `None` if the request is not repeated.
    pub fn pause(self) -> Option<Duration> {
        match self {
            RetryHint::Here(pause) | RetryHint::Elsewhere(pause) => Some(pause),
            RetryHint::Never => None,
        }
    }
}

/// The error of one call, with the hint of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallFailure {
    pub error: Error,
    /// `None`: no node has answered, or a node of 0.11.0 or before.
    pub hint: Option<RetryHint>,
}

impl From<Error> for CallFailure {
    fn from(error: Error) -> CallFailure {
        CallFailure { error, hint: None }
    }
}
