//! Adds the attempted nodes and the time limit to the error of a request. Pure.

use std::time::Duration;

use quorate_api::error::{Advice, Error};

/// The attempts of a request.
pub struct Attempts {
    deadline: Duration,
    addresses: Vec<String>,
    /// Whether the last attempt could have succeeded with more time.
    is_late: bool,
    /// The last refusal by a node that runs. It says more than a later attempt at a node that is down.
    refusal: Option<String>,
}

impl Attempts {
    /// No attempts yet.
    pub fn new(deadline: Duration) -> Attempts {
        Attempts { deadline, addresses: Vec::new(), is_late: false, refusal: None }
    }

    /// Records a failed attempt.
    pub fn note(&mut self, address: &str, error: &Error) {
        self.is_late = !matches!(error.advice(), Advice::Fix | Advice::Stop);
        self.note_address(address);
        if matches!(error, Error::Unavailable { what, .. } if what != address) {
            self.refusal = Some(error.to_string());
        }
    }

    /// Records an address that was asked in vain.
    pub(super) fn note_address(&mut self, address: &str) {
        if !self.addresses.iter().any(|known| known == address) {
            self.addresses.push(address.to_owned());
        }
    }

    /// The error for the caller. The last attempt had only the remaining time, so its own time limit is
    /// replaced by the deadline of the whole request.
    pub fn explain(&self, error: Error) -> Error {
        if !self.is_late {
            return error;
        }
        let nodes = self.addresses.join(", ");
        let refusal = self.refusal.as_ref().filter(|refusal| !error.to_string().contains(*refusal));
        let earlier = refusal.map(|refusal| format!("; before that, {refusal}")).unwrap_or_default();
        let explained = |reason| {
            let deadline_ms = self.deadline.as_millis();
            format!("{reason}{earlier}; gave up after {deadline_ms} ms, tried {nodes}")
        };
        match error {
            Error::Timeout { .. } => {
                Error::Timeout { what: format!("the request to {nodes}"), after: self.deadline }
            }
            Error::Unavailable { what, reason, retry_after } => {
                Error::Unavailable { what, reason: explained(reason), retry_after }
            }
            Error::Unknown { request, reason } => Error::Unknown { request, reason: explained(reason) },
            error => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(errors: &[(&str, Error)], expected: &str) {
        let mut attempts = Attempts::new(Duration::from_secs(3));
        for (address, error) in errors {
            attempts.note(address, error);
        }
        let (_, last) = errors.last().unwrap();
        assert_eq!(attempts.explain(last.clone()).to_string(), expected);
    }

    #[test]
    fn an_error_contains_the_time_limit_and_the_attempted_nodes() {
        let timeout = Error::Timeout { what: "get".into(), after: Duration::from_millis(66) };
        let refused = Error::unavailable("n2:1", "connection refused");
        check(
            &[("n1:1", timeout.clone()), ("n2:1", refused.clone()), ("n1:1", timeout.clone())],
            "the request to n1:1, n2:1 did not finish within 3000 ms",
        );
        check(
            &[("n1:1", timeout.clone()), ("n2:1", refused)],
            "n2:1 is unavailable: connection refused; gave up after 3000 ms, tried n1:1, n2:1",
        );
        // More time would not have helped.
        check(
            &[("n1:1", timeout), ("n1:1", Error::invalid("key", "is empty"))],
            "key: is empty; nothing was changed",
        );
    }

    #[test]
    fn a_node_that_is_down_does_not_hide_the_refusal_of_another_one() {
        let lost = ("n1:1", Error::unavailable("s1", "no majority"));
        let down = ("n2:1", Error::unavailable("n2:1", "connection refused"));
        check(
            &[lost.clone(), down.clone()],
            "n2:1 is unavailable: connection refused; before that, s1 is unavailable: no majority; \
             gave up after 3000 ms, tried n1:1, n2:1",
        );
        check(&[down, lost], "s1 is unavailable: no majority; gave up after 3000 ms, tried n2:1, n1:1");
    }
}
