//! Detects engine calls that do not end. The node could not apply any further entries, but would remain
//! leader.

use quorate_base::env::sync::Locked;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{io, thread};

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A call that is in progress during more checks than this hangs. A slow disk flushes in less time. Checks
/// are counted instead of seconds, because time also passes while the process is paused.
const CHECKS_MAX: u32 = 60;

#[derive(Debug, Default)]
pub(super) struct Calls(Mutex<InProgress>);

#[derive(Debug, Default)]
struct InProgress {
    last: u64,
    calls: BTreeMap<u64, Call>,
}

#[derive(Debug)]
struct Call {
    operation: &'static str,
    checks: u32,
}

/// A call in progress. The call ends when this value is dropped.
pub(super) struct CallGuard<'a> {
    calls: &'a Calls,
    number: u64,
}

impl Calls {
    /// Registers a call.
    pub(super) fn begin(&self, operation: &'static str) -> CallGuard<'_> {
        let mut in_progress = self.0.locked();
        in_progress.last += 1;
        let number = in_progress.last;
        in_progress.calls.insert(number, Call { operation, checks: 0 });
        CallGuard { calls: self, number }
    }

    /// Counts a check for each call. Returns the operation of the oldest call that hangs.
    fn check(&self) -> Option<&'static str> {
        let mut in_progress = self.0.locked();
        let mut hanging = None;
        for call in in_progress.calls.values_mut() {
            call.checks += 1;
            if call.checks > CHECKS_MAX {
                hanging = hanging.or(Some(call.operation));
            }
        }
        hanging
    }

    /// The operations in progress.
    #[cfg(test)]
    pub(super) fn in_progress(&self) -> Vec<&'static str> {
        self.0.locked().calls.values().map(|call| call.operation).collect()
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.calls.0.locked().calls.remove(&self.number);
    }
}

/// Starts a thread that calls `fail` once if a call hangs. This needs its own thread, because all others may
/// be waiting for the engine. The thread ends soon after the engine is dropped.
pub(super) fn watch(calls: &Arc<Calls>, fail: impl Fn(String) + Send + 'static) -> io::Result<()> {
    let calls = Arc::downgrade(calls);
    let check = move || {
        loop {
            thread::park_timeout(CHECK_INTERVAL);
            let Some(calls) = Weak::upgrade(&calls) else {
                return;
            };
            if let Some(operation) = calls.check() {
                return fail(format!(
                    "a {operation} of the engine has not ended for {CHECKS_MAX} s: the disk does not \
                     respond, or there is a deadlock; restart the node"
                ));
            }
        }
    };
    let named = thread::Builder::new().name("engine-watch".to_owned());
    named.spawn(check).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_call_in_progress_during_all_checks_hangs() {
        let calls = Calls::default();
        let hanging = calls.begin("flush");
        for _ in 0..CHECKS_MAX {
            let _short = calls.begin("write");
            assert_eq!(calls.check(), None);
        }
        assert_eq!(calls.check(), Some("flush"));
        drop(hanging);
        assert_eq!(calls.check(), None);
    }
}
