//! Logs why clients could not connect. Clients of other programs often show only that a time limit has passed.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics::Port;
use quorate_base::types::caller::Credentials;

use crate::wire::tls::failure::explain_refusal;

/// Refusals that are logged in one interval, so that clients cannot fill the disk. Full: further ones are not logged.
const LOGGED_MAX: usize = 20;
/// The interval. Clients repeat their attempts, so the same refusal is logged only once in it.
const INTERVAL: Duration = Duration::from_secs(60);

/// The refusals that were logged lately.
#[derive(Default)]
pub(super) struct Refusals(Mutex<Logged>);

#[derive(Default)]
struct Logged {
    since: Option<Instant>,
    refusals: HashSet<(IpAddr, String)>,
}

impl Refusals {
    /// Logs why the handshake with the client at this address failed.
    pub(super) fn log(&self, port: Port, address: SocketAddr, error: &io::Error) {
        let Some(reason) = explain_refusal(error) else {
            return;
        };
        if self.is_due(address.ip(), &reason, Instant::now()) {
            warn!(port = port.as_str(), %address, reason, "a client could not connect");
        }
    }

    /// Logs why an open connection is closed.
    pub(super) fn log_closing(
        &self,
        port: Port,
        address: SocketAddr,
        credentials: &Credentials,
        reason: &str,
    ) {
        if self.is_due(address.ip(), reason, Instant::now()) {
            warn!(port = port.as_str(), %address, %credentials, reason, "certificate is no longer accepted; closing its connection");
        }
    }

    fn is_due(&self, address: IpAddr, reason: &str, now: Instant) -> bool {
        let mut logged = self.0.locked();
        if logged.since.is_none_or(|since| now >= since + INTERVAL) {
            *logged = Logged { since: Some(now), refusals: HashSet::new() };
        }
        logged.refusals.len() < LOGGED_MAX && logged.refusals.insert((address, reason.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_logged_once_in_an_interval_and_their_number_is_limited() {
        let (refusals, now) = (Refusals::default(), Instant::now());
        let address = |last| IpAddr::from([127, 0, 0, last]);
        assert!(refusals.is_due(address(0), "expired", now));
        assert!(!refusals.is_due(address(0), "expired", now));
        assert!(refusals.is_due(address(0), "another CA", now));
        let others = (1..100).filter(|last| refusals.is_due(address(*last), "expired", now)).count();
        assert_eq!(others, LOGGED_MAX - 2);
        assert!(refusals.is_due(address(0), "expired", now + INTERVAL));
    }
}
