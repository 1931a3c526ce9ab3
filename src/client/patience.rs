//! Decides how long an attempt may take. Pure.
//!
//! The first attempt of a small request is short, so that the client soon leaves a node that does not answer. A slow link looks
//! the same, but there every short attempt fails. So the time grows with the size of a write, and after each timeout, since the
//! size of an answer is not known in advance.

use std::time::Duration;

use quorate_api::error::Error;
use quorate_api::wire::request::{KeyRequest, KeyspaceRequest, Request};
use quorate_base::types::request::Write;

/// The first attempt of a write has enough time for a link of 2 Mbit/s.
const BYTES_PER_MS: usize = 250;
/// Bounds the delay by a lost answer in a request with a long deadline.
const DOUBLINGS_MAX: u32 = 4;
/// A connection that fails after this time has probably missed the answer to a ping. A refusal takes less.
const SILENCE_MIN: Duration = Duration::from_millis(500);

/// The time limit for the next attempt of one request.
pub(super) struct Patience {
    first: Duration,
    /// How long the node may wait on purpose.
    wait: Duration,
    doublings: u32,
    /// The connections that have fallen silent since a node last answered.
    silences: usize,
}

impl Patience {
    /// `attempt` is the time for the first attempt of a small request.
    pub(super) fn new(attempt: Duration, request: &Request) -> Patience {
        let written_bytes = write_of(request).map_or(0, Write::bytes);
        let transfer = Duration::from_millis((written_bytes / BYTES_PER_MS) as u64);
        Patience { first: attempt.saturating_add(transfer), wait: request.wait(), doublings: 0, silences: 0 }
    }

    pub(super) fn limit(&self) -> Duration {
        self.first.saturating_mul(1 << self.doublings.min(DOUBLINGS_MAX)).saturating_add(self.wait)
    }

    /// Records an attempt that has failed after the time `took`. The client knows `addresses` addresses.
    pub(super) fn note(&mut self, address: &str, error: &Error, took: Duration, addresses: usize) {
        // A node can report a timeout shortly before the limit.
        if took >= self.limit() / 10 * 9 {
            self.doublings += 1;
        } else if !matches!(error, Error::Unavailable { what, .. } if what == address) {
            self.silences = 0;
        } else if took >= SILENCE_MIN {
            // If all nodes seem to be paused, their answers to pings may wait behind a large value.
            self.silences += 1;
            self.doublings += u32::from(self.silences > addresses);
        }
    }
}

/// Whether an attempt that has failed after the time `took` shows that its node may be silent.
pub(super) fn is_silence(address: &str, error: &Error, took: Duration) -> bool {
    let has_no_answer = match error {
        Error::Unavailable { what, .. } => what == address,
        error => matches!(error, Error::Timeout { .. } | Error::Unknown { .. }),
    };
    has_no_answer && took >= SILENCE_MIN
}

/// Whether the attempts of a request grow with the time of others. Under overload, a read of several keys needs several
/// rounds, and a retry begins them again.
pub(super) fn is_patient(request: &Request) -> bool {
    match request {
        Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. }) => {
            matches!(request, KeyRequest::Write(_) | KeyRequest::BatchGet(_))
        }
        _ => false,
    }
}

/// The write in a request, with or without a keyspace.
pub(super) fn write_of(request: &Request) -> Option<&Write> {
    match request {
        Request::Keys(KeyRequest::Write(write))
        | Request::Keyspace(KeyspaceRequest { request: KeyRequest::Write(write), .. }) => Some(write),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_api::wire::request::Get;
    use quorate_base::types::request::ReadKind;

    /// The limits in seconds after each of these failures of a get, with two addresses.
    fn limits(failures: &[(&Error, u64)]) -> Vec<u64> {
        let get = Request::Keys(KeyRequest::Get(Get { key: "a".into(), read: ReadKind::Linearizable }));
        let mut patience = Patience::new(Duration::from_secs(2), &get);
        let mut limits = Vec::new();
        for (error, took_ms) in failures {
            patience.note("n1:1", error, Duration::from_millis(*took_ms), 2);
            limits.push(patience.limit().as_secs());
        }
        limits
    }

    #[test]
    fn each_timeout_doubles_the_time_up_to_a_limit() {
        let timeout = Error::Timeout { what: "get".into(), after: Duration::ZERO };
        let failures = [2_000, 10, 3_990, 8_000, 16_000, 32_000].map(|took_ms| (&timeout, took_ms));
        assert_eq!(limits(&failures), [4, 4, 8, 16, 32, 32]);
    }

    #[test]
    fn missed_pings_double_the_time_only_if_no_node_answers() {
        let broken = Error::unavailable("n1:1", "the connection has failed");
        let electing = Error::unavailable("s1", "it has no leader");
        let (silent, refused, answered) = ((&broken, 750), (&broken, 1), (&electing, 750));
        assert_eq!(limits(&[silent, refused, silent, silent]), [2, 2, 2, 4]);
        assert_eq!(limits(&[silent, silent, answered, silent, silent]), [2; 5]);
    }
}
