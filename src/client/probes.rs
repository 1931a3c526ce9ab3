//! Keeps the requests of a client from all retrying a shard that has lost its majority, or a node that has no turn for them.
//!
//! Nodes refuse such requests at once, but thousands of refusals per second take processor time from other shards and callers.
//! So one request is the **probe** and retries. The others wait until it has an answer, or has given up.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

/// The probes of a client, by the name of what is unavailable.
#[derive(Debug, Default)]
pub(super) struct Probes(Mutex<BTreeMap<String, watch::Receiver<bool>>>);

/// The right to retry. When it is dropped without success, a waiting request becomes the probe.
pub(super) struct Probe<'a> {
    probes: &'a Probes,
    what: String,
    has_succeeded: watch::Sender<bool>,
}

/// Why a request may retry.
pub(super) enum Turn<'a> {
    /// There was no probe.
    First(Probe<'a>),
    /// The probe has given up.
    Next(Probe<'a>),
    /// The probe has succeeded.
    All,
}

impl Probes {
    /// Returns when the caller may retry. Cancel-safe.
    pub(super) async fn wait_for_turn(&self, what: &str) -> Turn<'_> {
        let mut has_waited = false;
        loop {
            let mut other = match self.begin(what) {
                Ok(probe) if has_waited => return Turn::Next(probe),
                Ok(probe) => return Turn::First(probe),
                Err(other) => other,
            };
            if other.wait_for(|has_succeeded| *has_succeeded).await.is_ok() {
                return Turn::All;
            }
            has_waited = true;
        }
    }

    /// The error is the result of the probe that exists already.
    fn begin(&self, what: &str) -> Result<Probe<'_>, watch::Receiver<bool>> {
        let mut probes = self.lock();
        if let Some(other) = probes.get(what) {
            return Err(other.clone());
        }
        let (has_succeeded, result) = watch::channel(false);
        probes.insert(what.to_owned(), result);
        Ok(Probe { probes: self, what: what.to_owned(), has_succeeded })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, watch::Receiver<bool>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Probe<'_> {
    /// Lets all waiting requests retry.
    pub(super) fn succeed(self) {
        self.has_succeeded.send_replace(true);
    }
}

impl Drop for Probe<'_> {
    fn drop(&mut self) {
        self.probes.lock().remove(&self.what);
    }
}
