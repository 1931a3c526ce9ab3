//! The simulated network between replicas. It passes requests directly to a real replica or a stub. Each
//! direction of each link can be interrupted: then requests get no answer, and streams break.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use quorate::error::{Error, Result};
use quorate::types::NodeId;
use quorate::types::log::Vote;
use quorate::types::node::Member;
use quorate::wire::request::{
    AppendRequest, AppendResponse, Call, Channel, RaftRequest, Request, Response, Route, Service,
    SnapshotHeader,
};
use tokio::sync::watch;
use tokio::time::sleep;

/// The latency in one direction. It must not be zero, because immediate retries would stop virtual time.
const WAY: Duration = Duration::from_millis(1);
/// Messages in transit in one direction of a stream.
const MESSAGES: usize = 64;
/// The time until a connection to a missing node is refused.
const REFUSAL: Duration = Duration::from_millis(20);

type Link = (NodeId, NodeId);

/// The state of all links.
#[derive(Default)]
pub struct Network {
    services: Mutex<BTreeMap<NodeId, Arc<dyn Service>>>,
    cut: watch::Sender<BTreeSet<Link>>,
    /// Additional latency of a link.
    slow: Mutex<BTreeMap<Link, Duration>>,
    /// The time to transfer each chunk of a snapshot.
    chunk: Mutex<Duration>,
    /// Links that are interrupted when a node has agreed to become leader.
    cut_next: Mutex<BTreeSet<Link>>,
    snapshots: Mutex<Vec<(NodeId, SnapshotHeader)>>,
    vote_requests: Mutex<u64>,
}

impl Network {
    /// Connects a node.
    pub fn put(&self, node: NodeId, service: Arc<dyn Service>) {
        lock(&self.services).insert(node, service);
    }

    /// Disconnects and drops all nodes.
    pub fn clear(&self) {
        let services = std::mem::take(&mut *lock(&self.services));
        drop(services);
    }

    /// Interrupts all links except those between these pairs.
    pub fn connect_only(&self, nodes: &[u64], pairs: &[(u64, u64)]) {
        let are_linked = |from, to| pairs.contains(&(from, to)) || pairs.contains(&(to, from));
        let all = nodes.iter().flat_map(|from| nodes.iter().map(|to| (*from, *to)));
        let cut = all.filter(|(from, to)| from != to && !are_linked(*from, *to));
        self.cut.send_replace(cut.map(|(from, to)| (NodeId(from), NodeId(to))).collect());
    }

    /// Interrupts the links from the first nodes to the second ones, in this direction only.
    pub fn interrupt(&self, from: &[u64], to: &[u64]) {
        self.cut.send_modify(|cut| {
            for from in from {
                let ways = to.iter().filter(|to| *to != from);
                cut.extend(ways.map(|to| (NodeId(*from), NodeId(*to))));
            }
        });
    }

    /// Like [`Network::interrupt`], but only once a node has agreed to become leader, before it receives the
    /// request to do so.
    pub fn interrupt_after_transfer_was_accepted(&self, from: &[u64], to: &[u64]) {
        let ways = from.iter().flat_map(|from| to.iter().map(|to| (NodeId(*from), NodeId(*to))));
        lock(&self.cut_next).extend(ways);
    }

    /// Interrupts the links between two sets of nodes.
    pub fn disconnect(&self, some: &[u64], others: &[u64]) {
        self.interrupt(some, others);
        self.interrupt(others, some);
    }

    /// Adds latency to messages from the first nodes to the second ones.
    pub fn add_latency(&self, from: &[u64], to: &[u64], longer: Duration) {
        let ways = from.iter().flat_map(|from| to.iter().map(|to| (NodeId(*from), NodeId(*to))));
        lock(&self.slow).extend(ways.map(|way| (way, longer)));
    }

    /// The current latency of a link.
    fn way(&self, from: NodeId, to: NodeId) -> Duration {
        let longer = lock(&self.slow).get(&(from, to)).copied();
        WAY + longer.unwrap_or_default()
    }

    /// Restores all links. Messages in transit keep their latency.
    pub fn heal(&self) {
        lock(&self.slow).clear();
        self.cut.send_replace(BTreeSet::new());
    }

    /// Sets the time to transfer each chunk of a snapshot.
    pub fn slow_snapshots(&self, chunk: Duration) {
        *lock(&self.chunk) = chunk;
    }

    /// The number of snapshots whose transfer to a node has begun.
    pub fn snapshots_to(&self, node: NodeId) -> usize {
        let snapshots = lock(&self.snapshots);
        snapshots.iter().filter(|(to, _)| *to == node).count()
    }

    /// The number of requests for votes and pre-votes that were sent.
    pub fn vote_requests(&self) -> u64 {
        *lock(&self.vote_requests)
    }

    /// The channel of a node.
    pub fn channel(self: &Arc<Network>, from: NodeId) -> Arc<dyn Channel> {
        let network = Arc::clone(self);
        Arc::new(NodeChannel { network, from })
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.borrow().contains(&(from, to))
    }

    fn find(&self, node: NodeId) -> Result<Arc<dyn Service>> {
        let found = lock(&self.services).get(&node).cloned();
        found.ok_or_else(|| broken(node))
    }

    /// Waits until either direction is interrupted.
    async fn breaks(self: Arc<Network>, a: NodeId, b: NodeId) {
        let mut cut = self.cut.subscribe();
        let is_broken = |cut: &BTreeSet<Link>| cut.contains(&(a, b)) || cut.contains(&(b, a));
        let _ = cut.wait_for(is_broken).await;
    }
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().expect("nothing panics under this lock")
}

fn broken(node: NodeId) -> Error {
    Error::unavailable(node, "the connection broke")
}

struct NodeChannel {
    network: Arc<Network>,
    from: NodeId,
}

impl Channel for NodeChannel {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        Arc::new(Connection { network: Arc::clone(&self.network), from: self.from, to: id })
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        unreachable!("{address} was asked, though all nodes have ids")
    }

    fn learn(&self, _member: Member) {}
}

#[derive(Clone)]
struct Connection {
    network: Arc<Network>,
    from: NodeId,
    to: NodeId,
}

impl Connection {
    /// Sends a request. Without an answer, waits until its deadline.
    async fn ask(self, call: Call) -> Result<Response> {
        let deadline = call.deadline;
        if matches!(call.request, Request::Raft(_, RaftRequest::Vote(_))) {
            *lock(&self.network.vote_requests) += 1;
        }
        let answer = tokio::time::timeout(deadline, async {
            sleep(self.network.way(self.from, self.to)).await;
            if self.network.is_cut(self.from, self.to) {
                return std::future::pending().await;
            }
            let is_question =
                matches!(&call.request, Request::Raft(_, RaftRequest::BecomeLeader(take)) if take.dry_run);
            let answer = self.network.find(self.to)?.call(call).await;
            sleep(self.network.way(self.to, self.from)).await;
            if self.network.is_cut(self.to, self.from) {
                return std::future::pending().await;
            }
            if is_question {
                let next = std::mem::take(&mut *lock(&self.network.cut_next));
                self.network.cut.send_modify(|cut| cut.extend(next));
            }
            answer
        });
        answer.await.unwrap_or_else(|_| {
            Err(Error::Timeout { what: format!("a call of {}", self.to), after: deadline })
        })
    }

    /// Delivers the messages of one direction of a stream, in order.
    fn travel<T: Send + 'static>(
        self,
        (from, to): Link,
        messages: BoxStream<'static, T>,
    ) -> BoxStream<'static, T> {
        let travelling = messages.map(move |message| {
            let way = self.network.way(from, to);
            async move {
                sleep(way).await;
                message
            }
        });
        travelling.buffered(MESSAGES).boxed()
    }

    async fn send(self, header: SnapshotHeader, chunks: BoxStream<'static, Result<Bytes>>) -> Result<Vote> {
        let (from, to) = (self.from, self.to);
        sleep(WAY).await;
        if self.network.is_cut(from, to) {
            sleep(REFUSAL).await;
            return Err(broken(to));
        }
        let test_replica = self.network.find(to)?;
        lock(&self.network.snapshots).push((to, header.clone()));
        let network = Arc::clone(&self.network);
        let breaks = Arc::clone(&network).breaks(from, to);
        let slowly = chunks.then(move |chunk| {
            let pause = *lock(&network.chunk);
            async move {
                sleep(pause + WAY).await;
                chunk
            }
        });
        let last = stream::once(async move { Err(broken(to)) });
        let arriving = slowly.map(Some).chain(stream::once(async { None }));
        let whole = arriving.take_until(breaks).chain(last.map(Some));
        let whole =
            whole.take_while(|chunk| std::future::ready(chunk.is_some())).filter_map(std::future::ready);
        let installed = test_replica.snapshot(header, whole.boxed());
        tokio::select! {
            biased;
            () = Arc::clone(&self.network).breaks(from, to) => Err(broken(to)),
            installed = installed => installed,
        }
    }
}

impl Service for Connection {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        self.clone().ask(call).boxed()
    }

    fn append(
        &self,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        let to = self.to;
        let is_cut = self.network.is_cut(self.from, to) || self.network.is_cut(to, self.from);
        let Some(test_replica) = self.network.find(to).ok().filter(|_| !is_cut) else {
            return stream::once(async move {
                sleep(REFUSAL).await;
                Err(broken(to))
            })
            .boxed();
        };
        let arriving = self.clone().travel((self.from, to), requests);
        let arriving = arriving.take_until(Arc::clone(&self.network).breaks(self.from, to));
        let answers = test_replica.append(route, arriving.boxed());
        let answers = self.clone().travel((to, self.from), answers);
        let answers = answers.take_until(Arc::clone(&self.network).breaks(self.from, to));
        answers.chain(stream::once(async move { Err(broken(to)) })).boxed()
    }

    fn snapshot(
        &self,
        header: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        self.clone().send(header, chunks).boxed()
    }
}

/// The answer to a request that stubs do not support.
pub fn unexpected(request: &Request) -> Result<Response> {
    Err(Error::Internal(format!("stubs do not support {request:?}")))
}
