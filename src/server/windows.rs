//! Limits the writes to several shards that this node has begun, so that overload makes new ones wait.
//!
//! Each begun write has intents, and its steps have time limits. If more writes begin than the nodes can serve, steps wait
//! for each other until they expire. Their intents then block further writes, and most work goes into repetitions.
//!
//! So a coordinator has a *window* for each node that leads another shard of its writes: the number of writes that may have
//! intents there at once. The window shrinks while finishes at that node are slow. Finishes never wait for keys, so their time
//! shows only distance and load. A write takes a place in the smallest of its windows. So a slow node delays no write between
//! other nodes. The oldest waiting request is next, so a repetition comes before new writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;

use quorate_base::env::sync::Locked;
use quorate_base::types::{NodeId, RequestId};

/// Enough writes to share log entries.
const PLACES_MIN: f64 = 32.0;
const PLACES_FIRST: f64 = 128.0;
/// A slow finish removes one place, and another finish adds this share of one. So at most a fifth of them stay slow.
const GROWTH: f64 = 0.25;
/// A finish is slow if it takes this much longer than the quickest one. Three steps then still end within the second for which
/// other requests wait for an intent.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(250);

/// The windows of this node. Clones share them. The waiting writes are limited by those that a node coordinates.
#[derive(Clone, Default)]
pub struct Windows(Arc<Mutex<BTreeMap<NodeId, Window>>>);

struct Window {
    places: f64,
    used: usize,
    quickest: Duration,
    /// A request id can occur twice, so each entry also has a number.
    waiting: BTreeMap<(RequestId, u64), oneshot::Sender<Place>>,
    last_number: u64,
}

/// A write counts in a window until this is dropped.
pub struct Place {
    windows: Windows,
    node: NodeId,
    has_waited: bool,
}

impl Default for Window {
    fn default() -> Window {
        Window {
            places: PLACES_FIRST,
            used: 0,
            quickest: Duration::MAX,
            waiting: BTreeMap::new(),
            last_number: 0,
        }
    }
}

impl Windows {
    /// Waits for a place in the smallest window of these nodes. `None` without nodes. Cancel-safe.
    pub async fn enter(&self, nodes: impl Iterator<Item = NodeId>, request: RequestId) -> Option<Place> {
        let turn = {
            let mut windows = self.0.locked();
            let places = |node: &NodeId| windows.get(node).map_or(PLACES_FIRST, |window| window.places);
            let node = nodes.min_by(|one, other| places(one).total_cmp(&places(other)))?;

            let window = windows.entry(node).or_default();
            if window.has_room() && window.waiting.is_empty() {
                window.used += 1;
                return Some(Place { windows: self.clone(), node, has_waited: false });
            }
            window.wait(request)
        };
        turn.await.ok()
    }

    /// Records the time of a finish at a node, also of one that has failed.
    pub fn record_finish(&self, node: NodeId, took: Duration) {
        self.change(node, |window| window.record_finish(took));
    }

    /// Changes a window, and gives its free places to waiting writes.
    fn change(&self, node: NodeId, change: impl FnOnce(&mut Window)) {
        let admitted = {
            let mut windows = self.0.locked();
            let window = windows.entry(node).or_default();
            change(window);
            window.take_admitted()
        };

        // Outside of the lock: if the write has just stopped waiting, its place is dropped here.
        for write in admitted {
            let _ = write.send(Place { windows: self.clone(), node, has_waited: true });
        }
    }
}

impl Window {
    fn has_room(&self) -> bool {
        (self.used as f64) < self.places
    }

    fn wait(&mut self, request: RequestId) -> oneshot::Receiver<Place> {
        self.last_number += 1;
        if self.last_number.is_multiple_of(1_024) {
            self.waiting.retain(|_, write| !write.is_closed());
        }

        let (sender, turn) = oneshot::channel();
        self.waiting.insert((request, self.last_number), sender);
        turn
    }

    fn record_finish(&mut self, took: Duration) {
        self.quickest = self.quickest.min(took);
        if took - self.quickest > QUEUE_TIME_MAX {
            self.places = (self.places - 1.0).max(PLACES_MIN);
        } else if self.places < PLACES_FIRST.max(2.0 * self.used as f64) {
            // An unused window must not grow, or a sudden crowd would enter all at once.
            self.places += GROWTH;
        }
    }

    fn take_admitted(&mut self) -> Vec<oneshot::Sender<Place>> {
        let mut admitted = Vec::new();
        while self.has_room()
            && let Some((_, write)) = self.waiting.pop_first()
        {
            if !write.is_closed() {
                self.used += 1;
                admitted.push(write);
            }
        }
        admitted
    }
}

impl Place {
    /// Whether the window was full when the write arrived.
    pub fn has_waited(&self) -> bool {
        self.has_waited
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.windows.change(self.node, |window| window.used -= 1);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    const SLOW: NodeId = NodeId(1);
    const DISTANT: NodeId = NodeId(2);

    fn request(wall_ms: u64) -> RequestId {
        RequestId::new(wall_ms, [0; 10])
    }

    fn fill(windows: &Windows, nodes: &[NodeId]) -> Vec<Place> {
        std::iter::from_fn(|| windows.enter(nodes.iter().copied(), request(9)).now_or_never()?).collect()
    }

    #[test]
    fn only_the_window_of_a_node_whose_finishes_wait_shrinks_and_it_grows_again() {
        let windows = Windows::default();
        windows.record_finish(SLOW, Duration::from_millis(1));
        for _ in 0..200 {
            windows.record_finish(SLOW, Duration::from_millis(400));
            windows.record_finish(DISTANT, Duration::from_millis(400));
        }
        let mut places = fill(&windows, &[DISTANT, SLOW]);
        assert_eq!((places.len(), fill(&windows, &[DISTANT]).len()), (32, 128));

        for _ in 0..20 {
            places.iter().for_each(|_| windows.record_finish(SLOW, Duration::from_millis(1)));
            places.extend(fill(&windows, &[SLOW]));
        }
        assert!(places.len() > 1_000, "{}", places.len());
    }

    #[test]
    fn the_oldest_waiting_request_gets_a_free_place() {
        let windows = Windows::default();
        let mut places = fill(&windows, &[SLOW]);
        let mut younger = pin!(windows.enter([SLOW].into_iter(), request(2)));
        let mut older = pin!(windows.enter([SLOW].into_iter(), request(1)));
        assert!(younger.as_mut().now_or_never().is_none() && older.as_mut().now_or_never().is_none());

        places.pop();
        assert!(younger.as_mut().now_or_never().is_none());
        assert!(older.now_or_never().flatten().is_some());
        assert!(younger.now_or_never().flatten().is_some());
    }
}
