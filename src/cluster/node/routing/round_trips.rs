//! Measures the round trips to all other nodes, on a node with the label `region`.
//!
//! They select the nearest replica for reads, and at the start the timeouts of Raft. They are saved, because other nodes can
//! be down then. Nodes that may have only read replicas are part of no majority, so they do not count for the timeouts.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use quorate_api::error::Error;
use quorate_api::wire::request::{Call, Channel, RoutingRequest};
use quorate_base::env::files::Files;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::TaskResult;
use quorate_base::types::{Key, NodeId};

use crate::node::members::member_list::Members;
use crate::node::members::saved_list::SavedList;
use crate::raft;

const FILE: &str = "round-trips";
/// Between two measurements. A node that has failed is avoided after this time.
const INTERVAL: Duration = Duration::from_secs(3);
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Requests of a measurement. The fastest one counts: the first may have to connect, and a node may be busy.
const SAMPLES: usize = 3;

pub struct RoundTrips {
    me: NodeId,
    members: Arc<Members>,
    channel: Arc<dyn Channel>,
    saved: SavedList,
    known: Mutex<BTreeMap<NodeId, RoundTrip>>,
}

#[derive(Debug, Clone, Copy, Default)]
struct RoundTrip {
    time: Duration,
    /// Whether the node has served the last request.
    is_serving: bool,
}

impl RoundTrips {
    /// Reads the saved times. Blocks on the disk.
    pub fn open(
        (files, directory): (Arc<dyn Files>, &Path),
        me: NodeId,
        members: Arc<Members>,
        channel: Arc<dyn Channel>,
    ) -> io::Result<RoundTrips> {
        let saved = SavedList::new(files, directory, FILE);
        let known =
            saved.read()?.into_iter().map(|(node, time)| (node, RoundTrip { time, is_serving: false }));
        Ok(RoundTrips { me, members, channel, known: Mutex::new(known.collect()), saved })
    }

    /// The round trips to the nodes that may have voters.
    fn to_voters(&self) -> Vec<RoundTrip> {
        let (read_only, known) = (self.members.read_only(), self.known.locked());
        known.iter().filter(|(node, _)| !read_only.contains(**node)).map(|(_, known)| *known).collect()
    }

    /// The time to the farthest node that may have voters. After the loss of a region, a majority can need it.
    pub fn longest(&self) -> Duration {
        self.to_voters().iter().map(|known| known.time).max().unwrap_or_default()
    }

    /// The median time to those of them that serve requests. It is about the same on all nodes of a region.
    pub fn median(&self) -> Duration {
        let mut times: Vec<Duration> =
            self.to_voters().iter().filter(|it| it.is_serving).map(|it| it.time).collect();
        times.sort_unstable();
        times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    /// The nearest one of these nodes that serves requests.
    pub fn nearest(&self, nodes: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        let known = self.known.locked();
        let serving =
            nodes.filter_map(|node| Some((known.get(&node).filter(|it| it.is_serving)?.time, node)));
        serving.min().map(|(_, node)| node)
    }

    /// Returns when a node no longer serves requests. Cancel-safe.
    pub async fn failure_of(&self, node: NodeId) {
        while self.known.locked().get(&node).is_some_and(|known| known.is_serving) {
            sleep(ANSWER_MAX).await;
        }
    }

    /// Measures the times to all other members. Cancel-safe.
    pub async fn measure(&self) {
        let others = self.members.list().into_iter().map(|member| member.id).filter(|node| *node != self.me);
        let measured = join_all(others.map(async |node| (node, self.measure_one(node).await))).await;
        let mut known = self.known.locked();
        let before = std::mem::take(&mut *known);
        for (node, mut now) in measured {
            if !now.is_serving {
                // The error of a starting node has taken a round trip, but that of a refused connection may not.
                now.time = now.time.max(before.get(&node).map(|known| known.time).unwrap_or_default());
            }
            known.insert(node, now);
        }
    }

    async fn measure_one(&self, node: NodeId) -> RoundTrip {
        let mut fastest = RoundTrip { time: ANSWER_MAX, is_serving: false };
        for _ in 0..SAMPLES {
            let (began, request) = (Instant::now(), RoutingRequest::locate(Key::new()));
            let call = Call { request, deadline: ANSWER_MAX, forwarded: true, cluster: None };
            let answer = timeout(ANSWER_MAX / 2, self.channel.node(node).ask(call)).await;
            fastest.is_serving = matches!(answer, Ok(Ok(_) | Err(Error::NotFound { .. })));
            if answer.is_ok() {
                fastest.time = fastest.time.min(began.elapsed());
            }
        }
        if fastest.time == ANSWER_MAX { RoundTrip::default() } else { fastest }
    }

    /// Measures until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) -> TaskResult {
        let mut saved_for = None;
        while stop.run_until_cancelled(self.measure()).await.is_some() {
            let heartbeat = Some(raft::Options::for_round_trip(self.longest()).heartbeat);
            if heartbeat != saved_for {
                let times = || self.known.locked().iter().map(|(node, known)| (*node, known.time)).collect();
                match self.saved.write(times).await {
                    Ok(()) => saved_for = heartbeat,
                    Err(error) => {
                        warn!(%error, "round trips not saved; they are measured again at the next start")
                    }
                }
            }
            stop.run_until_cancelled(sleep(INTERVAL)).await;
        }
        Ok(())
    }
}
