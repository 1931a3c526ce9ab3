//! Measures this node's health: the time of a log sync, and the round-trip time to its peers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use quorate_api::wire::request::{Call, Channel, RaftRequest, Route};
use quorate_base::types::NodeId;
use quorate_storage::wal::SyncStats;

use crate::node::replicas::registry::Registry;
use crate::raft;

/// How long a peer may take to answer.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// Samples kept. The median is reported, so that a short delay does not count.
const SAMPLES: usize = 7;

/// The health measurements of a node.
pub struct NodeHealth {
    me: NodeId,
    registry: Arc<Registry>,
    channel: Arc<dyn Channel>,
    syncs: u64,
    sync_times: RecentTimes,
    round_trips: BTreeMap<NodeId, RecentTimes>,
    asked: Option<NodeId>,
    /// One replica on each node that shares a group with this node. Found again after the last one was asked.
    peers: BTreeMap<NodeId, Route>,
    slow_peers: SlowPeers,
}

impl NodeHealth {
    pub fn new(me: NodeId, registry: Arc<Registry>, channel: Arc<dyn Channel>) -> NodeHealth {
        NodeHealth {
            me,
            registry,
            channel,
            syncs: 0,
            sync_times: RecentTimes::default(),
            round_trips: BTreeMap::new(),
            asked: None,
            peers: BTreeMap::new(),
            slow_peers: SlowPeers::default(),
        }
    }

    /// The time of a log sync. A node without anything to sync is not slow.
    pub fn sync(&mut self, stats: SyncStats) -> Duration {
        let overdue = stats.under_way.filter(|under_way| *under_way > stats.last);
        let time = match overdue {
            Some(under_way) => under_way,
            None if stats.count == self.syncs => Duration::ZERO,
            None => stats.last,
        };
        self.syncs = stats.count;
        self.sync_times.add(time);
        self.sync_times.median()
    }

    /// The median round-trip time to all peers, so that one slow peer does not count. Each call measures the
    /// next peer, for up to a second. A peer that does not answer may be down and is ignored. While this node is busy, slow round trips cause no
    /// warning about the network. Cancel-safe.
    pub async fn round_trip(&mut self, is_busy: bool) -> Duration {
        let asked = self.asked;
        let behind = |peers: &BTreeMap<NodeId, Route>| {
            peers.iter().map(|(node, route)| (*node, *route)).find(|(node, _)| Some(*node) > asked)
        };
        let next = behind(&self.peers).or_else(|| {
            self.peers = self.find_peers();
            self.round_trips.retain(|node, _| self.peers.contains_key(node));
            self.peers.first_key_value().map(|(node, route)| (*node, *route))
        });
        if let Some((node, route)) = next {
            self.asked = Some(node);
            if let Some(time) = self.ask(node, route).await {
                self.round_trips.entry(node).or_default().add(time);
            }
        }
        let round_trip = median(self.round_trips.values().map(RecentTimes::median));
        let group = next.and_then(|(_, route)| self.registry.group(route.group).ok());
        if !is_busy
            && let Some(heartbeat) = group.map(|group| group.heartbeat())
            && let Some(advised) = self.slow_peers.update(round_trip, heartbeat)
        {
            warn!(
                round_trip_ms = round_trip.as_millis() as u64,
                heartbeat_interval_ms = heartbeat.as_millis() as u64,
                "the network is too slow for the heartbeat interval, so shards may repeatedly lose their \
                 leaders; restart every node with the label region, or with --heartbeat-interval {}ms --election-timeout-min {}ms \
                 --election-timeout-max {}ms",
                advised.heartbeat.as_millis(),
                advised.election_timeout_min.as_millis(),
                advised.election_timeout_max.as_millis()
            );
        }
        round_trip
    }

    async fn ask(&self, node: NodeId, route: Route) -> Option<Duration> {
        let began = Instant::now();
        let request = route.message(RaftRequest::term());
        let call = Call { request, deadline: ROUND_TRIP_MAX, forwarded: true, cluster: None };
        let answer = self.channel.node(node).ask(call).await;
        answer.ok().map(|_| began.elapsed())
    }

    fn find_peers(&self) -> BTreeMap<NodeId, Route> {
        let mut peers = BTreeMap::new();
        for group in self.registry.groups() {
            // A replica that was retired in the meantime has no peers.
            let Ok(shard) = self.registry.descriptor(group.id()) else { continue };
            for other in shard.voting_replicas().filter(|other| other.node != self.me) {
                peers.entry(other.node).or_insert_with(|| Route {
                    group: group.id(),
                    from: group.replica(),
                    to: other.id,
                });
            }
        }
        peers
    }
}

/// Detects a network that is too slow for the heartbeat interval.
#[derive(Default)]
struct SlowPeers {
    slow_rounds: usize,
}

impl SlowPeers {
    /// Returns suitable options, once, after the round trip was too slow in [`SAMPLES`] successive samples.
    fn update(&mut self, round_trip: Duration, heartbeat: Duration) -> Option<raft::Options> {
        let advised = raft::Options::for_round_trip(round_trip);
        if self.slow_rounds < SAMPLES && advised.heartbeat <= heartbeat {
            self.slow_rounds = 0;
            return None;
        }
        self.slow_rounds += 1;
        (self.slow_rounds == SAMPLES).then_some(advised)
    }
}

/// The last measured times.
#[derive(Default)]
struct RecentTimes(VecDeque<Duration>);

impl RecentTimes {
    fn add(&mut self, time: Duration) {
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(time);
    }

    /// Zero until all samples are there, because the first ones include opening files and connections.
    fn median(&self) -> Duration {
        if self.0.len() < SAMPLES { Duration::ZERO } else { median(self.0.iter().copied()) }
    }
}

/// The lower median; zero without a value.
fn median(times: impl Iterator<Item = Duration>) -> Duration {
    let mut times: Vec<Duration> = times.collect();
    times.sort_unstable();
    let median = times.len().saturating_sub(1) / 2;
    times.get(median).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minority_of_slow_samples_does_not_change_the_median() {
        let mut recent = RecentTimes::default();
        assert_eq!(recent.median(), Duration::ZERO);
        let (quick, slow) = (Duration::from_millis(1), Duration::from_secs(1));
        recent.add(slow);
        assert_eq!(recent.median(), Duration::ZERO);
        (0..SAMPLES).for_each(|_| recent.add(quick));
        (0..3).for_each(|_| recent.add(slow));
        assert_eq!(recent.median(), quick);
        recent.add(slow);
        assert_eq!(recent.median(), slow);
    }

    #[test]
    fn a_slow_network_is_reported_once() {
        let ms = Duration::from_millis;
        let heartbeat = raft::Options::default().heartbeat;
        let mut slow_peers = SlowPeers::default();
        let mut update = |round_trip, times| {
            let advised = (0..times).filter_map(|_| slow_peers.update(ms(round_trip), heartbeat));
            let times = advised.map(|options| options.heartbeat.as_millis());
            times.collect::<Vec<_>>()
        };
        assert_eq!(update(50, 100), [0; 0]);
        assert_eq!(update(90, SAMPLES - 1), [0; 0]);
        assert_eq!(update(50, 1), [0; 0]);
        assert_eq!(update(90, SAMPLES), [200]);
        assert_eq!(update(50, 100), [0; 0]);
        assert_eq!(update(90, 100), [0; 0]);
    }
}
