//! The queue in which writes to several shards wait under overload, before they take anything.
//!
//! Each begun write has intents, and other requests wait for those only briefly. If more writes begin than the nodes can serve,
//! they block each other, and most work goes into repetitions.
//!
//! So a coordinator has a number of *places* for each node that leads another shard of its writes. That number shrinks while
//! finishes at the node are slow. Finishes never wait for keys, so their time shows only distance and load. A write waits for
//! the node with the fewest places, so a slow node delays no write between other nodes. The oldest request id is next, so a
//! retry keeps its rank.
//!
//! Reads do not wait here. A hot key serves one transaction at a time, so each further wait of a run would lower its rate.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;

use quorate_api::error::{Error, Result};
use quorate_base::env::sync::Locked;
use quorate_base::types::{NodeId, RequestId};

use crate::admission::fair_use::REQUESTS_IN_FLIGHT_MAX;

/// Enough writes to share log entries.
const PLACES_MIN: f64 = 8.0;
const PLACES_FIRST: f64 = 32.0;
/// The places that a finish without a delay adds. A very slow one removes twice as many.
const GROWTH: f64 = 0.5;
/// The places stay the same while finishes take this much longer than the quickest one. Three steps then still end within the
/// second for which other requests wait for an intent.
const DELAY_GOAL: Duration = Duration::from_millis(150);
/// With the fewest places, the quickest time moves toward that of each finish by this fraction (1/n).
const RISE_SHARE: u32 = 8;
/// The waiting requests get this fraction (1/n) of the node's requests and of their memory, so that others still pass.
const WAITING_SHARE: usize = 4;

/// The queue of this node. Clones share it. Full: a write is refused as `Overloaded`.
#[derive(Clone)]
pub struct Entrance(Arc<Mutex<Queue>>);

/// Each line has all places of its node. So writes that keep meeting a busy key or a silent shard take none from the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Round {
    First,
    Repeated,
}

/// What the queue knows of a request.
#[derive(Clone, Copy)]
pub struct Arrival {
    pub request: RequestId,
    pub round: Round,
    pub bytes: usize,
}

/// A request waits, or counts as begun, until this is dropped.
pub struct Place {
    entrance: Entrance,
    node: NodeId,
    round: Round,
    /// `None` if the place was free at once.
    ticket: Option<(Rank, oneshot::Receiver<()>)>,
}

/// A request id can occur twice, so a waiting request also has a number.
type Rank = (RequestId, u64);

struct Queue {
    peers: BTreeMap<NodeId, Peer>,
    waiting: Waiting,
    waiting_bytes_max: usize,
    places_max: f64,
    last_number: u64,
}

/// The sums over all lines.
#[derive(Default)]
struct Waiting {
    requests: usize,
    bytes: usize,
}

struct Peer {
    places: f64,
    places_max: f64,
    quickest: Duration,
    first: Line,
    repeated: Line,
}

#[derive(Default)]
struct Line {
    used: usize,
    waiters: BTreeMap<Rank, Waiter>,
}

struct Waiter {
    bytes: usize,
    turn: oneshot::Sender<()>,
}

/// The error for a write that has waited for too long, or for which the queue has no room. It had no effect.
pub fn overloaded() -> Error {
    Error::Overloaded {
        queue: "writes to several shards".to_owned(),
        retry_after: Duration::from_millis(100),
    }
}

impl Entrance {
    /// `budget_bytes` is the memory of the node for requests. `places_max` applies however quick a node is.
    pub fn new(budget_bytes: usize, places_max: usize) -> Entrance {
        Entrance(Arc::new(Mutex::new(Queue {
            peers: BTreeMap::new(),
            waiting: Waiting::default(),
            waiting_bytes_max: budget_bytes / WAITING_SHARE,
            places_max: places_max as f64,
            last_number: 0,
        })))
    }

    /// Takes a place at the node that has the fewest, or joins its line. `None` without nodes.
    pub fn join(&self, nodes: &[NodeId], arrival: Arrival) -> Result<Option<Place>> {
        let mut queue = self.0.locked();
        let places = |node: &NodeId| queue.peers.get(node).map_or(PLACES_FIRST, |peer| peer.places);
        let Some(&node) = nodes.iter().min_by(|one, other| places(one).total_cmp(&places(other))) else {
            return Ok(None);
        };

        let new = Peer::new(queue.places_max);
        let has_place = queue.peers.entry(node).or_insert(new).maybe_take_place(arrival.round);
        let ticket = if has_place { None } else { Some(queue.add_waiter(node, arrival)?) };
        Ok(Some(Place { entrance: self.clone(), node, round: arrival.round, ticket }))
    }

    /// Records the time of a finish at a node.
    pub fn record_finish(&self, node: NodeId, took: Duration) {
        let Queue { peers, waiting, places_max, .. } = &mut *self.0.locked();
        let peer = peers.entry(node).or_insert(Peer::new(*places_max));
        peer.record_finish(took);
        peer.admit(waiting);
    }
}

impl Place {
    /// Whether no place was free when the request arrived.
    pub fn is_queued(&self) -> bool {
        self.ticket.is_some()
    }

    pub fn round(&self) -> Round {
        self.round
    }

    /// Returns when the request may begin. Cancel-safe.
    pub async fn wait_for_turn(&mut self) {
        if let Some((_, turn)) = &mut self.ticket {
            turn.await.expect("only a turn or the drop of its place removes a waiter");
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let Queue { peers, waiting, .. } = &mut *self.entrance.0.locked();
        let peer = peers.get_mut(&self.node).expect("peers are never removed");
        let line = peer.line(self.round);
        match self.ticket.as_ref().and_then(|(rank, _)| line.waiters.remove(rank)) {
            Some(waiter) => waiting.remove(&waiter),
            None => line.used -= 1,
        }
        peer.admit(waiting);
    }
}

impl Queue {
    fn add_waiter(&mut self, node: NodeId, arrival: Arrival) -> Result<(Rank, oneshot::Receiver<()>)> {
        if self.waiting.requests >= REQUESTS_IN_FLIGHT_MAX / WAITING_SHARE
            || self.waiting.bytes >= self.waiting_bytes_max
        {
            return Err(overloaded());
        }

        self.waiting.requests += 1;
        self.waiting.bytes += arrival.bytes;
        self.last_number += 1;

        let rank = (arrival.request, self.last_number);
        let (turn, receiver) = oneshot::channel();
        let line = self.peers.get_mut(&node).expect("it has no free place").line(arrival.round);
        line.waiters.insert(rank, Waiter { bytes: arrival.bytes, turn });
        Ok((rank, receiver))
    }
}

impl Waiting {
    fn remove(&mut self, waiter: &Waiter) {
        self.requests -= 1;
        self.bytes -= waiter.bytes;
    }
}

impl Peer {
    fn new(places_max: f64) -> Peer {
        Peer {
            places: PLACES_FIRST.min(places_max),
            places_max,
            quickest: Duration::MAX,
            first: Line::default(),
            repeated: Line::default(),
        }
    }

    fn line(&mut self, round: Round) -> &mut Line {
        match round {
            Round::First => &mut self.first,
            Round::Repeated => &mut self.repeated,
        }
    }

    /// A line with a free place has no waiters, since each change ends with [`Peer::admit`].
    fn maybe_take_place(&mut self, round: Round) -> bool {
        let places = self.places;
        let line = self.line(round);
        let is_free = (line.used as f64) < places;
        line.used += usize::from(is_free);
        is_free
    }

    fn record_finish(&mut self, took: Duration) {
        self.quickest = self.quickest.min(took);
        // Then something else makes the node slow, such as its disk, and more writes could share each log entry.
        if self.places <= PLACES_MIN {
            self.quickest += (took - self.quickest) / RISE_SHARE;
        }

        let delay = (took - self.quickest).div_duration_f64(DELAY_GOAL);
        let change = GROWTH * (1.0 - delay).max(-2.0);

        // Unused places must not become more, or a sudden crowd would enter all at once.
        let used = self.first.used.max(self.repeated.used);
        if change < 0.0 || self.places < PLACES_FIRST.max(2.0 * used as f64) {
            self.places = (self.places + change).max(PLACES_MIN).min(self.places_max);
        }
    }

    /// Gives the free places to the oldest waiters.
    fn admit(&mut self, waiting: &mut Waiting) {
        for line in [&mut self.first, &mut self.repeated] {
            while (line.used as f64) < self.places
                && let Some((_, waiter)) = line.waiters.pop_first()
            {
                line.used += 1;
                waiting.remove(&waiter);
                waiter.turn.send(()).expect("a place removes its waiter before it drops the receiver");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const SLOW: NodeId = NodeId(1);
    const DISTANT: NodeId = NodeId(2);

    fn arrival(wall_ms: u64, round: Round) -> Arrival {
        Arrival { request: RequestId::new(wall_ms, [0; 10]), round, bytes: 10 }
    }

    fn join(entrance: &Entrance, nodes: &[NodeId], wall_ms: u64, round: Round) -> Place {
        entrance.join(nodes, arrival(wall_ms, round)).unwrap().unwrap()
    }

    fn fill(entrance: &Entrance, nodes: &[NodeId], round: Round) -> Vec<Place> {
        let places = std::iter::repeat_with(|| join(entrance, nodes, 9, round));
        places.take_while(|place| !place.is_queued()).collect()
    }

    #[test]
    fn only_a_node_whose_finishes_wait_loses_places_and_it_gets_them_again() {
        let entrance = Entrance::new(usize::MAX, usize::MAX);
        entrance.record_finish(SLOW, Duration::from_millis(1));
        for _ in 0..30 {
            entrance.record_finish(SLOW, Duration::from_millis(401));
            entrance.record_finish(DISTANT, Duration::from_millis(400));
        }
        let mut places = fill(&entrance, &[DISTANT, SLOW], Round::First);
        assert_eq!((places.len(), fill(&entrance, &[DISTANT], Round::First).len()), (8, 32));

        for _ in 0..13 {
            places.iter().for_each(|_| entrance.record_finish(SLOW, Duration::from_millis(1)));
            places.extend(fill(&entrance, &[SLOW], Round::First));
        }
        assert!(places.len() > 1_000, "{}", places.len());
    }

    #[test]
    fn a_node_that_stays_slow_with_the_fewest_places_gets_more() {
        let entrance = Entrance::new(usize::MAX, usize::MAX);
        entrance.record_finish(SLOW, Duration::from_millis(1));
        for _ in 0..200 {
            entrance.record_finish(SLOW, Duration::from_millis(700));
        }
        assert!(fill(&entrance, &[SLOW], Round::First).len() > 8);
    }

    #[test]
    fn the_oldest_waiting_request_gets_a_free_place() {
        let entrance = Entrance::new(usize::MAX, usize::MAX);
        let mut places = fill(&entrance, &[SLOW], Round::First);
        let mut younger = join(&entrance, &[SLOW], 2, Round::First);
        let mut older = join(&entrance, &[SLOW], 1, Round::First);

        places.pop();
        assert!(younger.wait_for_turn().now_or_never().is_none());
        assert!(older.wait_for_turn().now_or_never().is_some());

        drop(older);
        assert!(younger.wait_for_turn().now_or_never().is_some());
    }

    #[test]
    fn waiters_get_a_quarter_of_the_requests_and_of_their_memory() {
        for (budget_bytes, expected) in [(usize::MAX, 1_024), (400, 10)] {
            let entrance = Entrance::new(budget_bytes, usize::MAX);
            let _places = fill(&entrance, &[SLOW], Round::First);

            let waiters = std::iter::repeat_with(|| entrance.join(&[SLOW], arrival(1, Round::First)));
            assert_eq!(waiters.map_while(Result::ok).collect::<Vec<_>>().len(), expected);
            assert_eq!(entrance.0.locked().waiting.bytes, 0);
        }
    }
}
