//! Keeps the requests of a client from all trying a shard that has lost its majority, or a node that has no rate budget for them.
//!
//! Nodes refuse such requests at once, but thousands of refusals per second take processor time from other shards and callers.
//! So the requests wait in a line, and only the first one, the **probe**, retries. Each success allows one more probe, and each
//! refusal one less.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use quorate_api::error::Error;
use quorate_api::wire::request::{KeyRequest, KeyspaceRequest, Request};
use quorate_base::env::sync::Locked;
use quorate_base::types::Key;
use quorate_base::types::request::{ReadKind, WriteKind};

use crate::retry;

/// New requests join a line in which so many wait. Fewer cost a node little, and notice a recovery sooner by themselves.
const LONG: usize = 8;
/// One in so many new requests is still sent to a node that has no rate budget. Otherwise it would assume that the flood has ended.
const SENT_ONE_IN: usize = 4;
/// A request with less time does not become a probe, because the outcome of a write would probably be unknown.
const ATTEMPT_MIN: Duration = Duration::from_millis(100);

/// The lines of a client, by the name of what refuses. A line ends with its last request.
#[derive(Debug, Default)]
pub(super) struct Probes(Mutex<BTreeMap<String, Weak<Line>>>);

/// The requests that one shard or queue has refused.
#[derive(Debug)]
pub(super) struct Line {
    /// The first refusal.
    pub(super) refusal: Error,
    free: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// How many requests may be probes.
    probes: usize,
    /// No waiting request is sent before this time. `None`: no probe has paused since the last success.
    due: Option<Instant>,
    scope: Scope,
}

/// The new requests that would be refused too.
#[derive(Debug)]
enum Scope {
    Unknown,
    /// From the least to the greatest refused key. A shard has all keys between two of its own.
    Keys(RangeInclusive<Key>),
    /// All requests for keys at this address, of which `seen` have come so far.
    Node {
        address: String,
        seen: usize,
    },
}

/// The right to retry. When it is dropped, it passes to the next request in the line.
pub(super) struct Probe {
    line: Arc<Line>,
    /// How many requests get the right then.
    successors: usize,
}

impl Probes {
    /// The line for a request that `what` has refused at this address.
    pub(super) fn line(&self, what: &str, refusal: &Error, address: &str, request: &Request) -> Arc<Line> {
        let mut lines = self.0.locked();
        let line = lines.get(what).and_then(Weak::upgrade).unwrap_or_else(|| {
            let state = Mutex::new(State { probes: 1, due: None, scope: Scope::Unknown });
            let line = Arc::new(Line { refusal: refusal.clone(), free: Semaphore::new(1), state });
            lines.insert(what.to_owned(), Arc::downgrade(&line));
            line
        });
        line.state.locked().scope.learn(refusal, address, request);
        line
    }

    /// The line that a new request for this address joins without an attempt.
    pub(super) fn long_line(&self, address: &str, request: &Request) -> Option<Arc<Line>> {
        let mut lines = self.0.locked();
        lines.retain(|_, line| line.strong_count() > 0);
        let keeps = |line: &Arc<Line>| line.is_long() && line.state.locked().scope.keeps(address, request);
        lines.values().filter_map(Weak::upgrade).find(keeps)
    }
}

impl Scope {
    fn learn(&mut self, refusal: &Error, address: &str, request: &Request) {
        match (refusal, &mut *self, only_key(request)) {
            (Error::Overloaded { .. }, Scope::Node { address: last, .. }, _) => address.clone_into(last),
            (Error::Overloaded { .. }, ..) => *self = Scope::Node { address: address.to_owned(), seen: 0 },
            (_, Scope::Keys(keys), Some(key)) => {
                *keys = keys.start().min(key).clone()..=keys.end().max(key).clone();
            }
            (_, _, Some(key)) => *self = Scope::Keys(key.clone()..=key.clone()),
            (_, _, None) => {}
        }
    }

    /// Whether a new request waits instead of being sent.
    fn keeps(&mut self, to: &str, request: &Request) -> bool {
        match self {
            Scope::Keys(keys) => only_key(request).is_some_and(|key| keys.contains(key)),
            Scope::Node { address, seen } if address == to && is_rate_limited(request) => {
                *seen += 1;
                !seen.is_multiple_of(SENT_ONE_IN)
            }
            Scope::Node { .. } | Scope::Unknown => false,
        }
    }
}

impl Line {
    fn is_long(self: &Arc<Line>) -> bool {
        Arc::strong_count(self) > self.state.locked().probes + LONG
    }

    /// Whether all nodes are asked between two pauses. A long line that they have all refused asks only one.
    pub(super) fn asks_all(self: &Arc<Line>) -> bool {
        !self.is_long() || self.state.locked().due.is_none()
    }

    /// The right to retry without a wait: the one that the request has, or a free one.
    pub(super) fn probe(self: &Arc<Line>, held: Option<Probe>) -> Option<Probe> {
        held.filter(|held| Arc::ptr_eq(&held.line, self)).or_else(|| {
            self.free.try_acquire().ok()?.forget();
            Some(Probe { line: Arc::clone(self), successors: 1 })
        })
    }

    /// Returns when the request may be sent. `None`: it cannot before its deadline `end`, and fails now. Cancel-safe.
    pub(super) async fn wait(self: &Arc<Line>, end: Instant) -> Option<Probe> {
        timeout_at(end, self.free.acquire()).await.ok()?.ok()?.forget();
        let probe = Probe { line: Arc::clone(self), successors: 1 };
        let now = Instant::now();
        let due = self.state.locked().due.filter(|due| *due > now);
        if due.unwrap_or(now) + ATTEMPT_MIN > end {
            drop(probe);
            sleep(retry::wait_before_error(&self.refusal, end.saturating_duration_since(now))).await;
            return None;
        }
        if let Some(due) = due {
            sleep_until(due).await;
        }
        Some(probe)
    }
}

impl Probe {
    /// Lets two waiting requests retry.
    pub(super) fn succeed(mut self) {
        let mut state = self.line.state.locked();
        state.due = None;
        state.probes += 1;
        self.successors = 2;
    }

    /// Makes the line wait. Only the last probe keeps its right.
    pub(super) fn pause(mut self, pause: Duration) -> Option<Probe> {
        let mut state = self.line.state.locked();
        state.due = Some(Instant::now() + pause);
        state.probes -= self.line.free.forget_permits(usize::MAX);
        if state.probes > 1 {
            state.probes -= 1;
            self.successors = 0;
        }
        drop(state);
        (self.successors > 0).then_some(self)
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.line.free.add_permits(self.successors);
    }
}

/// The key of a request that needs the majority of one shard, and of no other.
fn only_key(request: &Request) -> Option<&Key> {
    match request {
        Request::Keys(KeyRequest::Get(get)) if get.read == ReadKind::Linearizable => Some(&get.key),
        Request::Keys(KeyRequest::Write(write)) => match &write.kind {
            WriteKind::Keys { conditions, operations } if conditions.is_empty() && operations.len() == 1 => {
                Some(write.first_key())
            }
            WriteKind::Keys { .. } | WriteKind::Range { .. } | WriteKind::WithRanges { .. } => None,
        },
        _ => None,
    }
}

/// Whether the limits of a caller apply to the request.
fn is_rate_limited(request: &Request) -> bool {
    matches!(request, Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. }) if request.wait().is_zero())
}
