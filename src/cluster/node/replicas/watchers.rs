//! The reads that wait for changes in a replica. `watch.rs` wakes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use quorate_base::env::sync::Locked;
use quorate_base::types::{Key, KeyRange};
use quorate_storage::shard::interests::{Interests, StreamNumber};

/// The waiting reads of a replica.
#[derive(Default)]
pub(super) struct Watchers(Mutex<State>);

#[derive(Default)]
struct State {
    interests: Interests,
    waiting: BTreeMap<StreamNumber, Arc<Notify>>,
    last_number: StreamNumber,
    is_running: bool,
}

/// A read that waits. Dropping it ends that.
pub(super) struct Waiting<'a> {
    watchers: &'a Watchers,
    number: StreamNumber,
    range: &'a KeyRange,
    pub(super) woken: Arc<Notify>,
}

impl Watchers {
    /// Registers a read. Calls `start` if no task looks at the changes yet.
    pub(super) fn add<'a>(&'a self, range: &'a KeyRange, start: impl FnOnce()) -> Waiting<'a> {
        let mut state = self.0.locked();
        state.last_number += 1;
        let (number, woken) = (state.last_number, Arc::new(Notify::new()));
        state.interests.add(number, range);
        state.waiting.insert(number, Arc::clone(&woken));
        if !std::mem::replace(&mut state.is_running, true) {
            start();
        }
        Waiting { watchers: self, number, range, woken }
    }

    /// Wakes the reads of these keys; `None`: all. Returns whether a key concerns a read.
    pub(super) fn wake(&self, changed: Option<Vec<Key>>) -> bool {
        let state = self.0.locked();
        let Some(changed) = changed else {
            state.waiting.values().for_each(|woken| woken.notify_one());
            return false;
        };
        let concerned: BTreeSet<StreamNumber> =
            changed.iter().flat_map(|key| state.interests.of_key(key)).collect();
        concerned.iter().filter_map(|number| state.waiting.get(number)).for_each(|woken| woken.notify_one());
        !concerned.is_empty()
    }

    /// After the replica has ended.
    pub(super) fn stop(&self) {
        self.wake(None);
        self.0.locked().is_running = false;
    }

    pub(super) fn stop_if_unused(&self) -> bool {
        let mut state = self.0.locked();
        state.is_running = !state.waiting.is_empty();
        !state.is_running
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut state = self.watchers.0.locked();
        state.waiting.remove(&self.number);
        state.interests.remove(self.number, self.range);
    }
}
