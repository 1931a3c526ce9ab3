//! The simulated network. Calls go directly to the handler of the target node, after a delay or not at all.
//! The network delays, loses, duplicates and reorders messages, and can cut each direction of a link
//! separately.
//!
//! Assumptions: A call can be lost on the way to the node or back, with or without an error, and can arrive
//! twice. Messages of one stream arrive in order and without gaps, up to a point at which the connection
//! breaks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use quorate::env::lifetime::Lifetime;
use quorate::env::rng::Randomness;
use quorate::error::{Error, Result};
use quorate::node::members::introductions::Introductions;
use quorate::server::host_cell::HostCell;
use quorate::types::log::Vote;
use quorate::types::node::{DiskSpace, Member};
use quorate::types::{GroupId, NodeId};
use quorate::wire::allowance::Allowance;
use quorate::wire::request::{
    APPENDS_IN_FLIGHT_MAX, AppendRequest, AppendResponse, Call, Channel, FormResponse, InternalRequest,
    InternalResponse, KeyRequest, RaftRequest, Request, Response, Route, RoutingRequest, Service,
    SnapshotHeader,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::trace::Trace;
use super::watch::{Event, Watch};

/// The node id that stands for all clients.
pub const CLIENTS: NodeId = NodeId(0);
/// Maximum number of messages in transit per stream.
const STREAM_MESSAGES: usize = 8;
/// Maximum time until the loss of a connection is noticed.
const LOSS_NOTICED_MAX_MS: u64 = 1_500;
/// Streams take a narrow link one after the other, each for this many bytes.
const PACKET_BYTES: usize = 200;
/// Between two checks whether entries are still held.
const HELD_INTERVAL: Duration = Duration::from_millis(10);

/// The current state of all links.
#[derive(Debug, Clone, Default)]
pub struct LinkState {
    /// Directed links on which nothing arrives.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// Nodes to which other nodes have no connection. The connections that they open themselves work in both directions.
    pub closed: BTreeSet<NodeId>,
    /// The same for single nodes: the first one of a pair has no connection to the second.
    pub blocked: BTreeSet<(NodeId, NodeId)>,
    /// Nodes with slow links.
    pub slow: BTreeMap<NodeId, Slow>,
    /// Nodes that receive only so many bytes of entries and snapshots per second.
    pub narrow: BTreeMap<NodeId, u64>,
    /// The entries of these groups wait on their way to these nodes. Heartbeats and votes still arrive.
    pub held: BTreeSet<(NodeId, GroupId)>,
    /// Share of lost messages, in thousandths.
    pub lost_per_mille: u64,
    /// Share of calls between nodes that arrive twice, in thousandths.
    pub doubled_per_mille: u64,
    /// Nodes whose reports name the feature level of an earlier release, with that level.
    pub earlier: BTreeMap<NodeId, u32>,
}

/// A slow link.
#[derive(Debug, Clone, Copy, Default)]
pub struct Slow {
    /// Maximum delay in milliseconds.
    pub delay_ms: u64,
    /// Whether the delay also applies to clients. If not, clients reach the node quickly while it receives
    /// updates from other nodes late.
    pub clients: bool,
}

/// A node on the network.
#[derive(Clone)]
pub struct Reached {
    pub handler: HostCell,
    /// `None` in runs whose nodes do not introduce themselves.
    pub introductions: Option<Introductions>,
    pub life: Lifetime,
}

pub struct Net {
    state: Mutex<State>,
    trace: Trace,
    watch: Arc<Watch>,
}

#[derive(Default)]
struct State {
    nodes: BTreeMap<NodeId, Reached>,
    /// Nodes whose machine has no power, so that connections are not refused but time out.
    off: BTreeSet<NodeId>,
    /// Each running node with the members that it knows to be removed. It exchanges only introductions with them.
    removed: BTreeSet<(NodeId, NodeId)>,
    links: LinkState,
    /// When the narrow link to each node is free again.
    free_at: BTreeMap<NodeId, Instant>,
    /// The questions about undecided writes that have arrived.
    attempt_questions: u64,
    /// The steps that have arrived to store intents.
    prepares: u64,
    /// The writes that have arrived from other nodes.
    forwarded_writes: u64,
}

/// The fate of one message.
enum Delivery {
    Arrives(Duration),
    /// The connection breaks after this time.
    Lost(Duration),
}

impl Net {
    pub fn new(trace: Trace, watch: Arc<Watch>) -> Arc<Net> {
        Arc::new(Net { state: Mutex::default(), trace, watch })
    }

    /// Connects a node to the network.
    pub fn put(&self, node: NodeId, reached: Reached) {
        let mut state = self.state();
        state.nodes.insert(node, reached);
        state.off.remove(&node);
    }

    /// Makes connections to a node time out until it is connected again.
    pub fn switch_off(&self, node: NodeId) {
        self.state().off.insert(node);
    }

    /// Disconnects all nodes and releases them.
    pub fn clear(&self) {
        let nodes = std::mem::take(&mut self.state().nodes);
        drop(nodes);
    }

    /// Changes the state of the links.
    pub fn change(&self, change: impl FnOnce(&mut LinkState)) {
        change(&mut self.state().links);
    }

    /// How many questions about undecided writes the nodes have asked each other.
    pub fn attempt_questions(&self) -> u64 {
        self.state().attempt_questions
    }

    /// How often the nodes have asked each other to store intents.
    pub fn prepares(&self) -> u64 {
        self.state().prepares
    }

    /// How many writes the nodes have forwarded to each other.
    pub fn forwarded_writes(&self) -> u64 {
        self.state().forwarded_writes
    }

    /// The channel of a node or of the clients.
    pub fn channel(self: &Arc<Net>, from: NodeId) -> Arc<dyn Channel> {
        self.state().removed.retain(|(node, _)| *node != from);
        Arc::new(Port { net: Arc::clone(self), from })
    }

    fn delivery(&self, from: NodeId, to: NodeId) -> Delivery {
        let state = self.state();
        let links = &state.links;
        let between_nodes = from != CLIENTS && to != CLIENTS;
        let lost = || Delivery::Lost(Duration::from_millis(Randomness.below(LOSS_NOTICED_MAX_MS)));
        if links.cut.contains(&(from, to)) || state.off.contains(&to) {
            return lost();
        }
        if Randomness.below(1_000) < links.lost_per_mille {
            return lost();
        }
        let links = [from, to].map(|node| links.slow.get(&node));
        let slow = links.into_iter().flatten();
        let felt = slow.filter(|slow| between_nodes || slow.clients);
        let slowest = felt.map(|slow| slow.delay_ms).max().unwrap_or(0);
        // Usually short, sometimes longer. Never zero, because immediate retries would stop virtual time from
        // advancing.
        let usual = match Randomness.below(20) {
            0 => 1 + Randomness.below(20),
            _ => 1 + Randomness.below(2),
        };
        Delivery::Arrives(Duration::from_millis(usual + Randomness.below(slowest + 1)))
    }

    /// Delays each message until a narrow link to the node has carried its bytes.
    fn carried<T: Send + 'static>(
        self: &Arc<Net>,
        to: NodeId,
        messages: BoxStream<'static, T>,
        bytes: fn(&T) -> usize,
    ) -> BoxStream<'static, T> {
        let net = Arc::clone(self);
        let carry = move |message| {
            let net = Arc::clone(&net);
            async move {
                for _ in 0..bytes(&message).div_ceil(PACKET_BYTES) {
                    let Some(arrival) = net.reserve_packet(to) else { break };
                    sleep_until(arrival).await;
                }
                message
            }
        };
        messages.then(carry).boxed()
    }

    /// Delays each request while the entries for its receiver are held, or its port is closed.
    fn released(
        self: &Arc<Net>,
        from: NodeId,
        receiver: (NodeId, GroupId),
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, AppendRequest> {
        let net = Arc::clone(self);
        let release = move |request| {
            let net = Arc::clone(&net);
            async move {
                net.wait_for_port(from, receiver.0).await;
                while net.state().links.held.contains(&receiver) {
                    sleep(HELD_INTERVAL).await;
                }
                request
            }
        };
        requests.then(release).boxed()
    }

    /// When a further packet has arrived; `None` unless the link is narrow.
    fn reserve_packet(&self, to: NodeId) -> Option<Instant> {
        let mut state = self.state();
        let takes = Duration::from_millis(PACKET_BYTES as u64 * 1_000 / state.links.narrow.get(&to)?);
        let free_at = state.free_at.entry(to).or_insert_with(Instant::now);
        *free_at = Instant::now().max(*free_at) + takes;
        Some(*free_at)
    }

    /// Whether a call arrives twice.
    fn doubles(&self, from: NodeId, to: NodeId) -> bool {
        let between_nodes = from != CLIENTS && to != CLIENTS;
        let doubled_per_mille = self.state().links.doubled_per_mille;
        between_nodes && Randomness.below(1_000) < doubled_per_mille
    }

    /// Waits until the message has arrived, or returns an error if the connection broke.
    async fn travel(&self, from: NodeId, to: NodeId) -> Result<()> {
        match self.delivery(from, to) {
            Delivery::Arrives(after) => {
                sleep(after).await;
                Ok(())
            }
            Delivery::Lost(after) => {
                sleep(after).await;
                Err(Error::unavailable(to, "the connection broke"))
            }
        }
    }

    /// Like [`Net::travel`], from the node that has opened the connection. A firewall drops the packets for a closed port.
    async fn travel_to_port(&self, from: NodeId, to: NodeId) -> Result<()> {
        self.wait_for_port(from, to).await;
        self.travel(from, to).await
    }

    async fn wait_for_port(&self, from: NodeId, to: NodeId) {
        let is_closed = |links: &LinkState| links.closed.contains(&to) || links.blocked.contains(&(from, to));
        while from != CLIENTS && is_closed(&self.state().links) {
            sleep(10 * HELD_INTERVAL).await;
        }
    }

    /// Dropping a call to the result ends its work on the node, as a broken connection does. Calls through a channel continue.
    pub fn handler(&self, node: NodeId) -> HostCell {
        self.find(node).expect("the node runs").handler
    }

    fn find(&self, node: NodeId) -> Result<Reached> {
        let found = self.state().nodes.get(&node).cloned();
        found
            .filter(|reached| !reached.life.is_over())
            .ok_or_else(|| Error::unavailable(node, "connection refused"))
    }

    /// The receiver of a call that names its sender.
    fn find_member(&self, from: NodeId, to: NodeId) -> Result<Reached> {
        let is_removed = [(from, to), (to, from)].iter().any(|pair| self.state().removed.contains(pair));
        match is_removed {
            true => Err(Error::unavailable(to, "one of the nodes was removed")),
            false => self.find(to),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under this lock")
    }
}

struct Port {
    net: Arc<Net>,
    from: NodeId,
}

impl Channel for Port {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        Arc::new(Connection { net: Arc::clone(&self.net), from: self.from, to: id })
    }

    /// The address of a node is its name.
    fn address(&self, address: &str) -> Arc<dyn Service> {
        let id = address.trim_start_matches('n').parse();
        self.node(NodeId(id.expect("an address is n and a number")))
    }

    fn learn(&self, member: Member) {
        if member.is_removed() {
            self.net.state().removed.insert((self.from, member.id));
        }
    }

    /// Copies the information that real nodes attach to their answers. `None` if the node is not reachable.
    fn disk_space(&self, node: NodeId) -> Option<DiskSpace> {
        let is_cut = self.net.state().links.cut.contains(&(node, self.from));
        let reached = self.net.find(node).ok().filter(|_| !is_cut)?;
        reached.handler.disk_space()
    }
}

#[derive(Clone)]
struct Connection {
    net: Arc<Net>,
    from: NodeId,
    to: NodeId,
}

impl Connection {
    async fn carry(self, mut call: Call) -> Result<Response> {
        if let Request::Internal(InternalRequest::Report(report)) = &mut call.request
            && let Some(&level) = self.net.state().links.earlier.get(&self.from)
        {
            report.node.feature_level = level;
        }
        let (write, what) = (call.request.write_id(), kind(&call.request));
        self.net.travel_to_port(self.from, self.to).await?;
        let reached = match call.request {
            Request::Internal(InternalRequest::Form(_)) => self.net.find(self.to)?,
            _ => self.net.find_member(self.from, self.to)?,
        };
        self.net.trace.log(format_args!("{} → {} {what}", self.from, self.to));
        self.net.watch.request(self.from, self.to, &call.request);
        if matches!(call.request, Request::Internal(InternalRequest::AttemptState(_))) {
            self.net.state().attempt_questions += 1;
        }
        if let Request::Internal(InternalRequest::ApplyStep(request)) = &call.request
            && request.step.part().is_some()
        {
            self.net.state().prepares += 1;
        }
        if call.forwarded && write.is_some() {
            self.net.state().forwarded_writes += 1;
        }
        // Writes are not duplicated here, because clients retry them under the same id. If a write was
        // reported as rejected, a second copy must not apply it.
        if self.net.doubles(self.from, self.to) && write.is_none() {
            self.again(&reached, call.clone());
        }
        let asked = call.request.clone();
        let answer = deliver(&reached, call).await;
        // From here on, the write may have taken effect.
        let broken = |error: Error| match write {
            Some(request) => Error::Unknown { request, reason: error.to_string() },
            None => error,
        };
        let answer =
            answer.ok_or_else(|| broken(Error::unavailable(self.to, "the node ended before it answered")))?;
        self.net.watch.response(&asked, &answer);
        let travelled = self.net.travel(self.to, self.from).await;
        travelled.map_err(broken)?;
        self.net.trace.log(format_args!(
            "{} ← {} {what} {}",
            self.from,
            self.to,
            if answer.is_ok() { "done" } else { "refused" }
        ));
        answer
    }

    /// Returns the error after the time that a refused connection takes.
    async fn refused<T>(self, error: Error) -> Result<T> {
        self.net.travel(self.from, self.to).await?;
        Err(error)
    }

    /// Delivers the call a second time later and discards the answer.
    fn again(&self, reached: &Reached, call: Call) {
        let later = Duration::from_millis(Randomness.below(300));
        let reached = reached.clone();
        let asked = call.request.clone();
        let watch = Arc::clone(&self.net.watch);
        let (trace, from, to) = (self.net.trace.clone(), self.from, self.to);
        tokio::spawn(async move {
            sleep(later).await;
            trace.log(format_args!("{from} → {to} {} again", kind(&asked)));
            if let Some(answer) = deliver(&reached, call).await {
                watch.response(&asked, &answer);
            }
        });
    }

    /// Delays the messages of one direction of a stream and keeps their order. `None` marks the point at
    /// which the connection broke; nothing follows it.
    fn stream<T: Send + 'static>(
        &self,
        (from, to): (NodeId, NodeId),
        messages: BoxStream<'static, T>,
        broken: &CancellationToken,
    ) -> BoxStream<'static, Option<T>> {
        let (net, breaks) = (Arc::clone(&self.net), broken.clone());
        let travelling = messages.map(move |message| {
            let (net, breaks) = (Arc::clone(&net), breaks.clone());
            async move {
                match net.delivery(from, to) {
                    Delivery::Arrives(after) => {
                        sleep(after).await;
                        Some(message)
                    }
                    Delivery::Lost(after) => {
                        sleep(after).await;
                        breaks.cancel();
                        None
                    }
                }
            }
        });
        let mut is_whole = true;
        let arrived = travelling.buffered(STREAM_MESSAGES);
        arrived
            .take_while(move |message| {
                let goes_on = is_whole;
                is_whole = message.is_some();
                std::future::ready(goes_on)
            })
            .boxed()
    }
}

/// Calls the handler of a node. `None` if the node ends before it answers.
async fn deliver(reached: &Reached, call: Call) -> Option<Result<Response>> {
    let (answered, answer) = oneshot::channel();
    let Reached { handler, introductions, life } = reached.clone();
    let allowance = if call.forwarded { Allowance::current() } else { Allowance::UNLIMITED };
    tokio::spawn(life.run(async move {
        let response = match (&call.request, introductions) {
            (Request::Internal(InternalRequest::Form(request)), Some(introductions)) => {
                let welcome = Some(Box::new(introductions.welcome(request).await));
                let formed = FormResponse::Formed {
                    token: request.token.clone(),
                    cluster: request.list,
                    initial_nodes: Vec::new(),
                    welcome,
                };
                Ok(Response::Internal(InternalResponse::Form(formed)))
            }
            _ => allowance.around(handler.call(call)).await,
        };
        let _ = answered.send(response);
    }));
    answer.await.ok()
}

impl Service for Connection {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let (write, deadline) = (call.request.write_id(), call.deadline);
        let what = kind(&call.request);
        let carried = self.clone().carry(call);
        let to = self.to;
        async move {
            match timeout(deadline, carried).await {
                Ok(answer) => answer,
                Err(_) => Err(match write {
                    Some(request) => {
                        Error::Unknown { request, reason: format!("{to} did not answer in time") }
                    }
                    None => Error::Timeout { what: format!("{what} at {to}"), after: deadline },
                }),
            }
        }
        .boxed()
    }

    fn append(
        &self,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        let to = self.to;
        let cut = move || Error::unavailable(to, "the connection broke");
        let reached = match self.net.find_member(self.from, to) {
            Ok(reached) => reached,
            Err(error) => return stream::once(self.clone().refused(error)).boxed(),
        };
        let broken = CancellationToken::new();
        let watch = Arc::clone(&self.net.watch);
        let trace = self.net.trace.clone();
        let from = self.from;
        // The term of the leader that opened the stream.
        let term = Arc::new(AtomicU64::new(0));
        let (sent, answering) = (Arc::clone(&term), Arc::clone(&self.net.watch));
        let bytes = |request: &AppendRequest| request.entries.iter().map(|it| it.payload.bytes().len()).sum();
        let requests = self.net.released(from, (to, route.group), requests);
        let requests = self.stream((from, to), self.net.carried(to, requests, bytes), &broken);
        let requests = requests
            .take_while(|request| std::future::ready(request.is_some()))
            .filter_map(std::future::ready)
            .take_until(broken.clone().cancelled_owned())
            .inspect(move |request| {
                trace.log(format_args!(
                    "{from} → {to} {} append {:?}+{} commit {:?}",
                    route.group,
                    request.previous.map(|at| at.to_string()),
                    request.entries.len(),
                    request.committed.map(|at| at.to_string()),
                ));
                sent.store(request.vote.term, Ordering::Relaxed);
                watch.append(route, request);
            })
            .boxed();
        let (answered, mut answers) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
        let done = Arc::new(AtomicBool::new(false));
        let is_whole = Arc::clone(&done);
        let (net, breaks) = (Arc::clone(&self.net), broken.clone());
        let taken = tokio::spawn(reached.life.clone().run(async move {
            // Opening the stream also takes time and may fail.
            if net.travel(from, to).await.is_err() {
                return breaks.cancel();
            }
            let mut answers = reached.handler.append(route, requests);
            while let Some(answer) = answers.next().await {
                if let Ok(answer) = &answer {
                    answering.appended(route, term.load(Ordering::Relaxed), answer);
                }
                if answered.send(answer).await.is_err() {
                    return;
                }
            }
            done.store(true, Ordering::Relaxed);
        }));
        let taken = AbortOnDropHandle::new(taken);
        let answers = stream::poll_fn(move |context| {
            let _taken = &taken;
            answers.poll_recv(context)
        });
        let answers = self.stream((to, from), answers.boxed(), &broken);
        let answers = answers
            .take_while(|answer| std::future::ready(answer.is_some()))
            .filter_map(std::future::ready)
            .take_until(broken.clone().cancelled_owned());
        // A stream ends without an error if its last request was answered.
        let last = move || match is_whole.load(Ordering::Relaxed) && !broken.is_cancelled() {
            true => None,
            false => Some(Err(cut())),
        };
        let last = stream::once(async move { last() }).filter_map(std::future::ready);
        answers.chain(last).boxed()
    }

    fn snapshot(
        &self,
        header: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        let reached = match self.net.find_member(self.from, self.to) {
            Ok(reached) => reached,
            Err(error) => return self.clone().refused(error).boxed(),
        };
        let connection = self.clone();
        async move {
            let (from, to) = (connection.from, connection.to);
            connection.net.travel_to_port(from, to).await?;
            let broken = CancellationToken::new();
            let chunks = connection.net.carried(to, chunks, |chunk| chunk.as_ref().map_or(0, Bytes::len));
            let chunks = connection.stream((from, to), chunks, &broken);
            let chunks = chunks
                .map(move |chunk| {
                    chunk.unwrap_or_else(|| Err(Error::unavailable(to, "the connection broke")))
                })
                .boxed();
            connection.net.trace.log(format_args!(
                "{from} → {to} {} snapshot at {:?}",
                header.route.group,
                header.position.map(|at| at.to_string())
            ));
            let (answered, answer) = oneshot::channel();
            tokio::spawn(reached.life.clone().run(async move {
                let _ = answered.send(reached.handler.snapshot(header, chunks).await);
            }));
            let answer = answer.await;
            let answer = answer.map_err(|_| Error::unavailable(to, "the node ended before it answered"))?;
            connection.net.watch.count(Event::Snapshot);
            connection.net.travel(to, from).await?;
            answer
        }
        .boxed()
    }
}

fn kind(request: &Request) -> &'static str {
    match request {
        Request::Keys(KeyRequest::Get(_)) => "get",
        Request::Keys(KeyRequest::BatchGet(_)) => "batch get",
        Request::Keys(KeyRequest::Scan(_)) => "scan",
        Request::Keys(KeyRequest::Write(_)) => "write",
        Request::Internal(InternalRequest::ReadPosition(..)) => "read position",
        Request::Raft(_, RaftRequest::Vote(_)) => "vote",
        Request::Raft(_, RaftRequest::Append(_)) => "heartbeat",
        Request::Raft(_, RaftRequest::Term) => "term",
        Request::Raft(_, RaftRequest::BecomeLeader(_)) => "take lead",
        Request::Internal(InternalRequest::Form(_)) => "form",
        Request::Internal(InternalRequest::Join(_)) => "join",
        Request::Internal(InternalRequest::Placement(_) | InternalRequest::ChangeAccess(..)) => "placement",
        Request::Internal(InternalRequest::Report(_)) => "report",
        Request::Keys(KeyRequest::RaiseTimestamp(_)) => "raise timestamp",
        Request::Keys(KeyRequest::HoldHistory(_)) => "hold history",
        Request::Keys(KeyRequest::BeginHistory(_)) => "begin history",
        Request::Keys(KeyRequest::ReadChanges(_)) => "read changes",
        Request::Keys(KeyRequest::KeyHistory(_)) => "key history",
        Request::Keys(KeyRequest::CheckRanges(_)) => "check ranges",
        Request::Keys(KeyRequest::WatchShard(_)) => "follow",
        Request::Admin(_) => "administration",
        Request::Keyspace(_) => "within",
        Request::Routing(RoutingRequest::Locate(_)) => "locate",
        Request::Routing(RoutingRequest::Routes(_)) => "routes",
        Request::Internal(InternalRequest::CreateReplica(_)) => "create",
        Request::Internal(InternalRequest::Membership(_)) => "membership",
        Request::Internal(InternalRequest::ReplicaLeft(_)) => "replica left",
        Request::Internal(InternalRequest::CheckReplica(..)) => "check replica",
        Request::Internal(InternalRequest::History(_)) => "history",
        Request::Internal(InternalRequest::Merge(_)) => "merge",
        Request::Internal(InternalRequest::Etcd(_)) => "etcd",
        Request::Internal(InternalRequest::QuietHeartbeats(_)) => "quiet heartbeats",
        Request::Internal(InternalRequest::Terms(_)) => "terms",
        Request::Internal(InternalRequest::ReadPositions(_)) => "read positions",
        Request::Internal(InternalRequest::ApplyStep(_)) => "step",
        Request::Internal(InternalRequest::AttemptState(_)) => "attempt state",
        Request::Internal(InternalRequest::HasChanged(..)) => "has changed",
        Request::Internal(InternalRequest::HoldKeys(_)) => "hold keys",
        Request::Internal(InternalRequest::LeaseTimes(..)) => "lease times",
        Request::Internal(InternalRequest::CloseKeyspace(_)) => "close keyspace",
        Request::Internal(InternalRequest::SurveyNode(_)) => "survey",
        Request::Internal(InternalRequest::RecoverNode(_)) => "step of a recovery",
        Request::Internal(InternalRequest::Fitness(_)) => "fitness",
        Request::Internal(InternalRequest::LedShards(_)) => "led shards",
        Request::Internal(InternalRequest::Clock) => "clock",
    }
}
