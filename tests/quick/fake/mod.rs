//! An in-memory cluster of three nodes with one common store, for tests of the client library and the command
//! line. It answers like a real cluster, and tests can inject faults.

#![allow(dead_code, reason = "each test program uses its own part")]
#![allow(clippy::unwrap_used, reason = "a test ends at the first surprise")]

mod keyspaces;
mod placement;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt};
pub(crate) use placement::Placement;
use quorate::env::clock::Clock;
use quorate::error::{Error, Result};
use quorate::types::access::{AccessCopy, AccessOverview, AccessTable};
use quorate::types::job::{JobTag, TaggedPage};
use quorate::types::key::Anchor;
use quorate::types::keyspace::Definition;
use quorate::types::limits::KeyspaceUsage;
use quorate::types::log::Vote;
use quorate::types::node::Member;
use quorate::types::request::{
    Answered, KeyValue, KeyVersion, Mutation, ReadKind, Versioned, Write, WriteAnswer, WriteKind,
};
use quorate::types::shard::{Epoch, Replica, ShardDescriptor};
use quorate::types::timeline::Timeline;
use quorate::types::{
    ClusterId, GroupId, Incarnation, Key, KeyRange, NodeId, ReplicaId, RequestId, ShardId, Timestamp, number,
};
use quorate::wire::request::{
    AdminRequest, AdminResponse, AppendRequest, AppendResponse, Call, ChangesPage, Channel, CheckRanges,
    ConsistentSnapshot, GroupStatus, KeyRequest, KeyResponse, Lineage, NodeStatus, Page, RangeAction,
    ReadChanges, ReadRange, ReadableShard, Request, Response, Route, RoutingRequest, RoutingResponse, Scan,
    Service, ShardRoute, SnapshotHeader, WatchShard, WatchedShard,
};

/// The cluster's time at the start.
pub(crate) const START_MS: u64 = 1_700_000_000_000;

/// How long the history is kept in a cluster with a clock.
const HISTORY_MS: u64 = 600_000;

/// The nodes with a replica of placement's group.
const PLACEMENT: RangeInclusive<u64> = 1..=3;

/// A fault in one request.
#[derive(Debug, Clone)]
pub(crate) enum Fault {
    /// The request is rejected and has no effect.
    Refuse(Error),
    /// The request is applied, but the answer is lost.
    LoseAnswer,
    /// The request has no effect and gets no answer.
    Hang,
    /// No fault: the next fault in the queue is for a later request.
    Pass,
}

/// The state of the whole cluster.
#[derive(Clone)]
pub(crate) struct Cluster(Arc<Mutex<State>>);

pub(crate) struct State {
    pub(crate) cluster: ClusterId,
    pub(crate) lineage: Lineage,
    pub(crate) timeline: Timeline,
    /// The id of the process that adds marks.
    pub(crate) process: u64,
    pub(crate) data: BTreeMap<Key, Versioned>,
    /// Every version ever written, in order.
    pub(crate) versions: Vec<(Key, RequestId)>,
    /// All versions, deletions too.
    pub(crate) history: Vec<KeyVersion>,
    /// The tags of the writes, by their timestamps.
    pub(crate) tags: HashMap<Timestamp, JobTag>,
    /// The history before this timestamp is not kept.
    pub(crate) oldest: Timestamp,
    outcomes: HashMap<RequestId, WriteAnswer>,
    pub(crate) timestamp: Timestamp,
    /// Timestamps follow it. Without one, only their counter rises.
    pub(crate) clock: Option<Clock>,
    /// Leads every shard that has no leader of its own.
    pub(crate) leader: Option<u64>,
    pub(crate) leaders: HashMap<u64, u64>,
    /// This shard can be neither read nor written.
    pub(crate) without_majority: Option<ShardId>,
    /// Ordered by key, without gaps.
    pub(crate) shards: Vec<ShardDescriptor>,
    /// Splits shards at these keys before the page with this number (from 0) is read.
    pub(crate) cuts: BTreeMap<u64, Vec<Key>>,
    /// Applies these changes before the page with this number is read.
    pub(crate) changes_before_page: BTreeMap<u64, Vec<Mutation>>,
    pub(crate) down: HashSet<u64>,
    pub(crate) not_ready: HashSet<u64>,
    /// Faults for the next requests, by node.
    pub(crate) faults: HashMap<u64, VecDeque<Fault>>,
    /// A fault for every further write.
    pub(crate) every_write: Option<Fault>,
    /// The first write of this value gets no answer.
    pub(crate) hang_value: Option<Bytes>,
    /// After this number of puts, all further ones are rejected.
    pub(crate) puts_left: Option<u64>,
    /// After this number of pages, all further ones are rejected.
    pub(crate) pages_left: Option<u64>,
    /// Scans get no answer.
    pub(crate) scans_hang: bool,
    /// Like a cluster with nodes of 0.11.0.
    pub(crate) lacks_range_checks: bool,
    /// As for a user who may only read.
    pub(crate) refuses_delays: bool,
    /// The state of placement.
    pub(crate) placement: Placement,
    /// The keyspaces in the order of their creation.
    pub(crate) keyspaces: Vec<Definition>,
    /// The users and roles, with the number of their last change.
    pub(crate) access: (u64, AccessTable),
    /// Names of the nodes, from node 1 on. Further nodes are named after their ids.
    pub(crate) names: Vec<String>,
    /// Addresses for clients, from node 1 on.
    pub(crate) addresses: Vec<String>,
    /// Node and kind of each request received.
    pub(crate) calls: Vec<String>,
    /// The nodes whose next request is that of a new client for their status. See [`Cluster::expect_new_client`].
    polled: HashSet<u64>,
    /// The id of each attempt of a write.
    pub(crate) write_ids: Vec<RequestId>,
    /// The highest number of requests handled at the same time.
    pub(crate) busiest: usize,
    under_way: usize,
    /// Number of pages returned.
    pub(crate) pages: u64,
}

impl Cluster {
    pub(crate) fn new() -> Cluster {
        Cluster(Arc::new(Mutex::new(State {
            cluster: cluster_id(),
            lineage: Lineage::default(),
            timeline: Timeline::default(),
            process: 1,
            data: BTreeMap::new(),
            versions: Vec::new(),
            history: Vec::new(),
            tags: HashMap::new(),
            oldest: Timestamp::ZERO,
            outcomes: HashMap::new(),
            timestamp: Timestamp::from_wall(START_MS),
            clock: None,
            leader: Some(1),
            leaders: HashMap::new(),
            without_majority: None,
            names: Vec::new(),
            shards: vec![descriptor(1, KeyRange::ALL, 1)],
            cuts: BTreeMap::new(),
            changes_before_page: BTreeMap::new(),
            down: HashSet::new(),
            not_ready: HashSet::new(),
            faults: HashMap::new(),
            every_write: None,
            puts_left: None,
            hang_value: None,
            addresses: (1..=3).map(|node| format!("n{node}:7400")).collect(),
            placement: Placement::default(),
            keyspaces: Vec::new(),
            access: Default::default(),
            pages_left: None,
            scans_hang: false,
            lacks_range_checks: false,
            refuses_delays: false,
            calls: Vec::new(),
            polled: HashSet::new(),
            write_ids: Vec::new(),
            busiest: 0,
            under_way: 0,
            pages: 0,
        })))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub(crate) fn fault(&self, node: u64, fault: Fault) {
        self.state().faults.entry(node).or_default().push_back(fault);
    }

    /// A client that lists three nodes first asks them for their status. These requests get no fault, and are not recorded.
    pub(crate) fn expect_new_client(&self) {
        self.state().polled = HashSet::from([1, 2, 3]);
    }

    pub(crate) fn store(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.state().change(vec![Mutation::Put { key: key.into(), value: value.into() }]);
    }

    /// Splits a shard at `at`. The new shard gets the next id.
    pub(crate) fn split(&self, at: impl Into<Bytes>) {
        self.state().split(at.into()).unwrap();
    }

    /// Adds a node without replicas.
    pub(crate) fn add_node(&self) {
        let mut state = self.state();
        let address = format!("n{}:7400", state.addresses.len() + 1);
        state.addresses.push(address);
    }

    /// The requests received since the last call, in the form `n1 put n2 get`.
    pub(crate) fn take_calls(&self) -> String {
        std::mem::take(&mut self.state().calls).join(" ")
    }

    pub(crate) fn service(&self, node: u64) -> Arc<dyn Service> {
        Arc::new(Node { cluster: self.clone(), node })
    }
}

impl Channel for Cluster {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        self.service(id.0)
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        let number = address.strip_prefix('n').and_then(|rest| rest.split(':').next());
        self.service(number.and_then(|number| number.parse().ok()).unwrap_or(0))
    }

    fn learn(&self, _member: Member) {}
}

struct Node {
    cluster: Cluster,
    node: u64,
}

impl Service for Node {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let (cluster, node) = (self.cluster.clone(), self.node);
        async move {
            let mut guard = UnderWay::enter(&cluster);
            // Lets other requests arrive during this one.
            tokio::task::yield_now().await;
            let answer = cluster.state().answer(node, call);
            match answer {
                Some(answer) => answer,
                None => {
                    guard.leave();
                    futures::future::pending().await
                }
            }
        }
        .boxed()
    }

    fn append(
        &self,
        _route: Route,
        _requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        futures::stream::empty().boxed()
    }

    fn snapshot(
        &self,
        _snapshot: SnapshotHeader,
        _chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        async { Err(Error::unavailable("snapshots", "this is no real node")) }.boxed()
    }
}

struct UnderWay(Option<Cluster>);

impl UnderWay {
    fn enter(cluster: &Cluster) -> UnderWay {
        let mut state = cluster.state();
        state.under_way += 1;
        state.busiest = state.busiest.max(state.under_way);
        drop(state);
        UnderWay(Some(cluster.clone()))
    }

    fn leave(&mut self) {
        if let Some(cluster) = self.0.take() {
            cluster.state().under_way -= 1;
        }
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.leave();
    }
}

impl State {
    /// Returns `None` if the request gets no answer.
    fn answer(&mut self, node: u64, call: Call) -> Option<Result<Response>> {
        let kind = match &call.request {
            Request::Keys(KeyRequest::Get(_)) => "get",
            Request::Keys(KeyRequest::BatchGet(_)) => "batch-get",
            Request::Keys(KeyRequest::Scan(_)) => "scan",
            Request::Keys(KeyRequest::CheckRanges(check)) => match check.action {
                RangeAction::Check => "check",
                RangeAction::BeginDelay(_) => "delay",
                RangeAction::EndDelay(_) => "end-delay",
            },
            Request::Keys(KeyRequest::Write(_)) => "write",
            Request::Admin(AdminRequest::Status(_)) => "status",
            Request::Admin(AdminRequest::TransferLeader(_)) => "transfer",
            Request::Admin(AdminRequest::SplitShard(_)) => "split",
            Request::Admin(AdminRequest::Overview(_)) => "overview",
            Request::Admin(AdminRequest::Explain(_)) => "explain",
            Request::Admin(AdminRequest::ListKeyspaces) => "keyspaces",
            Request::Admin(AdminRequest::ListKeyspaceUsage) => "usage",
            Request::Admin(AdminRequest::ListAccess) => "access",
            Request::Keys(KeyRequest::RaiseTimestamp(_)) => "raise",
            Request::Keys(KeyRequest::HoldHistory(_)) => "hold",
            Request::Keys(KeyRequest::BeginHistory(_)) => "begin",
            Request::Keys(KeyRequest::ReadChanges(_)) => "changes",
            Request::Keys(KeyRequest::WatchShard(_)) => "follow",
            Request::Keyspace(_) => "within",
            Request::Admin(AdminRequest::Arrange(_)) => "arrange",
            Request::Routing(RoutingRequest::Locate(_)) => "locate",
            _ => "other",
        };
        let is_poll = self.polled.remove(&node) && kind == "status";
        if !is_poll {
            self.calls.push(format!("n{node} {kind}"));
        }
        self.write_ids.extend(call.request.write_id());
        if !self.nodes().contains(&node) || self.down.contains(&node) {
            return Some(Err(Error::unavailable(format!("n{node}:7400"), "connection refused")));
        }
        let mut fault = self.faults.get_mut(&node).filter(|_| !is_poll).and_then(VecDeque::pop_front);
        let mut puts = 0;
        if let Request::Keys(KeyRequest::Write(write)) = &call.request {
            fault = fault.or(self.every_write.clone());
            if self.hang_value.as_ref().is_some_and(|value| stores(write, value)) {
                self.hang_value = None;
                fault = Some(Fault::Hang);
            }
            puts = puts_in(write);
            if fault.is_none() && self.puts_left.is_some_and(|left| left < puts) {
                let reason = "refused for the test";
                return Some(Err(Error::invalid("value", reason)));
            }
            if write.id == RequestId([0; 16]) {
                return Some(Err(Error::invalid("request_id", "is missing")));
            }
        }
        if matches!(call.request, Request::Keys(KeyRequest::Scan(_))) {
            if self.scans_hang {
                return None;
            }
            if self.pages_left == Some(0) {
                return Some(Err(Error::Internal("broken for the test".into())));
            }
            self.pages_left = self.pages_left.map(|left| left - 1);
        }
        match fault {
            Some(Fault::Refuse(error)) => Some(Err(error)),
            Some(Fault::Hang) => None,
            Some(Fault::LoseAnswer) => {
                let _ = self.handle(node, call);
                None
            }
            Some(Fault::Pass) | None => Some(self.handle(node, call).inspect(|_| {
                self.puts_left = self.puts_left.map(|left| left.saturating_sub(puts));
            })),
        }
    }

    fn handle(&mut self, node: u64, call: Call) -> Result<Response> {
        if let Some(expected) = call.cluster
            && expected != self.cluster
        {
            let actual = self.cluster;
            return Err(Error::WrongCluster { expected, actual });
        }
        if matches!(call.request, Request::Admin(AdminRequest::Status(_))) {
            return Ok(Response::Admin(AdminResponse::Status(Box::new(self.status(node)))));
        }
        self.tick();
        match call.request {
            Request::Keys(KeyRequest::Get(get)) => {
                check_key(&get.key)?;
                let answered = self.answered(Anchor::At(&get.key))?;
                let answered = self.read_by(node, answered);
                Ok(Response::Keys(KeyResponse::Get(
                    self.data.get(&get.key).cloned().map(Into::into),
                    answered,
                )))
            }
            Request::Keys(KeyRequest::BatchGet(get)) => {
                let data = self.data_for(get.read);
                let found = get.keys.iter().map(|key| data.get(key).cloned().map(Into::into));
                let found = found.collect();
                let shards = get.keys.iter().map(|key| self.shard_at(Anchor::At(key)));
                let shards: BTreeSet<usize> = shards.collect();
                let answered = shards.into_iter().map(|at| self.answered_by(at));
                let answered: Vec<Answered> = answered.collect::<Result<_>>()?;
                let answered = answered.into_iter().map(|it| self.read_by(node, it));
                let answered = answered.map(|it| Answered { as_of: get.read.at().unwrap_or(it.as_of), ..it });
                Ok(Response::Keys(KeyResponse::BatchGet(found, answered.collect())))
            }
            Request::Keys(KeyRequest::Scan(scan)) => {
                for at in self.cuts.remove(&self.pages).unwrap_or_default() {
                    let _ = self.split(at);
                }
                if let Some(operations) = self.changes_before_page.remove(&self.pages) {
                    self.change(operations);
                }
                Ok(Response::Keys(KeyResponse::Scan(self.scan(&scan)?)))
            }
            Request::Keys(KeyRequest::Write(write)) => {
                let answered = self.answered(Anchor::At(write.first_key()))?;
                write.operations().iter().try_for_each(|operation| check_key(operation.key()))?;
                if let WriteKind::Keys { operations, .. } = &write.kind {
                    self.check_one_shard(write.id, operations)?;
                }
                Ok(Response::Keys(KeyResponse::Write(self.apply(&write), answered)))
            }
            Request::Admin(AdminRequest::TransferLeader(transfer)) => {
                let leader = self.leader.unwrap_or(3);
                let next = transfer.to.map_or(leader % 3 + 1, |node| node.0);
                match transfer.group {
                    GroupId::Shard(shard) if shard.0 > 1 => {
                        self.leaders.insert(shard.0, next);
                    }
                    GroupId::Shard(_) | GroupId::Placement => self.leader = Some(next),
                }
                Ok(Response::Admin(AdminResponse::TransferLeader))
            }
            Request::Admin(AdminRequest::SplitShard(split)) => {
                let at = self.shard_at(Anchor::At(&split.at));
                if self.shards[at].id != split.shard {
                    return Err(Error::invalid("at", "is in another shard"));
                }
                let (left, right) = self.split(split.at)?;
                Ok(Response::Admin(AdminResponse::SplitShard(left, right)))
            }
            Request::Keys(KeyRequest::CheckRanges(check)) => {
                if self.lacks_range_checks {
                    return Err(Error::invalid(CheckRanges::CALL, "a node does not support it"));
                }
                if self.refuses_delays && check.action != RangeAction::Check {
                    return Err(Error::PermissionDenied {
                        user: "ann".into(),
                        reason: "it may only read".into(),
                    });
                }
                let has_changed = |read: &ReadRange| {
                    self.history.iter().any(|one| one.version > read.as_of && read.range.contains(&one.key))
                };
                let changed =
                    check.ranges.iter().position(has_changed).filter(|_| check.action == RangeAction::Check);
                Ok(Response::Keys(KeyResponse::CheckRanges(changed)))
            }
            Request::Keys(KeyRequest::HoldHistory(hold)) => {
                let shard = self.shards[self.shard_at(Anchor::At(&hold.key))].clone();
                Ok(Response::Keys(KeyResponse::HoldHistory(Box::new(shard))))
            }
            Request::Keys(KeyRequest::BeginHistory(begin)) => {
                let shard = self.shards[self.shard_at(Anchor::At(&begin.key))].clone();
                Ok(Response::Keys(KeyResponse::BeginHistory(Box::new(shard))))
            }
            Request::Keys(KeyRequest::RaiseTimestamp(raise)) => {
                let last = self.timestamp.max(raise.at_least);
                let shard = self.shards[self.shard_at(Anchor::At(&raise.key))].clone();
                self.check_majority(shard.id)?;
                let (oldest, clock_ms) = (self.collected(), self.timestamp.wall_ms());
                let readable = ReadableShard { shard, last, oldest, history_ms: HISTORY_MS, clock_ms };
                Ok(Response::Keys(KeyResponse::RaiseTimestamp(Box::new(readable))))
            }
            Request::Keys(KeyRequest::ReadChanges(wanted)) => {
                let page = self.read_changes(&wanted)?;
                let tags = page.versions.iter().map_while(|it| self.tags.get(&it.version).copied()).collect();
                Ok(Response::Keys(KeyResponse::ReadChanges(TaggedPage { page, tags })))
            }
            Request::Keys(KeyRequest::WatchShard(wanted)) => {
                Ok(Response::Keys(KeyResponse::WatchShard(self.follow(&wanted))))
            }
            Request::Routing(RoutingRequest::Locate(key)) => {
                let shard = self.shards[self.shard_at(Anchor::At(&key))].clone();
                let leader = self.leader_of(shard.id).map(NodeId);
                Ok(Response::Routing(RoutingResponse::Locate(ShardRoute { shard, leader })))
            }
            Request::Routing(RoutingRequest::Routes(_)) => {
                let routes =
                    self.shards.iter().map(|shard| ShardRoute { shard: shard.clone(), leader: None });
                Ok(Response::Routing(RoutingResponse::Routes(0, routes.collect())))
            }
            Request::Admin(AdminRequest::Overview(query)) => self.overview(query),
            Request::Admin(AdminRequest::DescribeNode) => {
                Ok(Response::Admin(AdminResponse::DescribeNode(Some("sled".to_owned()))))
            }
            Request::Admin(AdminRequest::Explain(shard)) => self.explain(shard),
            Request::Admin(AdminRequest::Arrange(arrangement)) => self.arrange(arrangement),
            Request::Admin(AdminRequest::ListKeyspaces) => {
                Ok(Response::Admin(AdminResponse::ListKeyspaces(self.keyspaces.clone())))
            }
            Request::Admin(AdminRequest::ListKeyspaceUsage) => {
                let existing = self.keyspaces.iter().filter(|known| !known.retired);
                let usage =
                    existing.map(|known| KeyspaceUsage::new(known.keyspace.name.to_string(), 2_048, None));
                Ok(Response::Admin(AdminResponse::ListKeyspaceUsage(usage.collect())))
            }
            Request::Admin(AdminRequest::MarkTimeline(dry_run)) => {
                if !dry_run {
                    self.timeline.mark(self.process);
                }
                Ok(Response::Admin(AdminResponse::MarkTimeline(self.timeline.clone())))
            }
            Request::Admin(AdminRequest::ListAccess) => {
                let (number, table) = self.access.clone();
                let overview = AccessOverview { number, table, pending: Vec::new() };
                Ok(Response::Admin(AdminResponse::ListAccess(Box::new(overview))))
            }
            // Until the first change of users, it stands for a cluster without TLS.
            Request::Admin(AdminRequest::CopyAccess) if self.access.0 > 0 => {
                let copy = AccessCopy::new(self.access.1.clone(), None, true);
                Ok(Response::Admin(AdminResponse::CopyAccess(Box::new(copy))))
            }
            Request::Keyspace(within) => {
                let request = self.stored(&within)?;
                let response = self.handle(node, Call { request, ..call })?;
                self.of_keyspace(&within, response)
            }
            other => Err(Error::invalid("request", format!("{other:?}"))),
        }
    }

    fn tick(&mut self) {
        let now = self.clock.as_ref().map_or(Timestamp::ZERO, |clock| Timestamp::from_wall(clock.wall_ms()));
        self.timestamp = self.timestamp.plus(1).max(now);
    }

    /// The history before this timestamp is too old to be kept.
    fn collected(&self) -> Timestamp {
        let clock = self.clock.as_ref();
        clock.map_or(Timestamp::ZERO, |clock| Timestamp::from_wall(clock.wall_ms() - HISTORY_MS))
    }

    fn check_majority(&self, shard: ShardId) -> Result<()> {
        if self.without_majority == Some(shard) {
            return Err(Error::unavailable(shard, "it has no majority"));
        }
        Ok(())
    }

    fn shard_at(&self, anchor: Anchor<'_>) -> usize {
        let mut shards = self.shards.iter();
        let found = shards.position(|shard| shard.range.contains(&anchor.key()));
        found.expect("there are no gaps")
    }

    fn leader_of(&self, shard: ShardId) -> Option<u64> {
        let own = self.leaders.get(&shard.0).copied();
        own.or(self.leader).filter(|leader| !self.down.contains(leader))
    }

    fn answered(&self, anchor: Anchor<'_>) -> Result<Answered> {
        self.answered_by(self.shard_at(anchor))
    }

    fn answered_by(&self, at: usize) -> Result<Answered> {
        let shard = self.shards[at].id;
        self.check_majority(shard)?;
        let Some(leader) = self.leader_of(shard) else {
            return Err(Error::unavailable(shard, "it has no leader"));
        };
        Ok(Answered {
            shard,
            replica: ReplicaId(10 * shard.0 + leader),
            leader: true,
            timestamp: self.timestamp,
            as_of: self.timestamp,
        })
    }

    /// The answer of a follower or former leader that reads its own replica.
    fn read_by(&self, node: u64, by_leader: Answered) -> Answered {
        let shards = self.shards.iter();
        let mut shard = shards.filter(|shard| shard.id == by_leader.shard);
        let own = shard.find_map(|shard| shard.replica_on(NodeId(node)));
        let replica = own.map_or(by_leader.replica, |own| own.id);
        Answered { leader: replica == by_leader.replica, replica, ..by_leader }
    }

    fn check_one_shard(&self, request: RequestId, operations: &[Mutation]) -> Result<()> {
        let at = self.shard_at(Anchor::At(operations[0].key()));
        let range = &self.shards[at].range;
        let outside = operations.iter().map(Mutation::key).find(|key| !range.contains(key));
        outside.map_or(Ok(()), |key| Err(Error::Spanning { request, key: key.clone() }))
    }

    fn split(&mut self, key: Key) -> Result<(ShardDescriptor, ShardDescriptor)> {
        let at = self.shard_at(Anchor::At(&key));
        let parent = self.shards[at].clone();
        let Some((left, right)) = parent.range.split_at(key) else {
            return Err(Error::invalid("at", "is the first key of its shard"));
        };
        let bounds = parent.epoch.bounds + 1;
        let left = descriptor(parent.id.0, left, bounds);
        let right = descriptor(self.shards.len() as u64 + 1, right, bounds);
        self.shards.splice(at..=at, [left.clone(), right.clone()]);
        Ok((left, right))
    }

    /// The keys that a read of this kind sees.
    fn data_for(&self, read: ReadKind) -> Cow<'_, BTreeMap<Key, Versioned>> {
        let Some(at) = read.at() else {
            return Cow::Borrowed(&self.data);
        };
        let mut data = BTreeMap::new();
        for KeyVersion { key, value, version, .. } in
            self.history.iter().filter(|one| one.version <= at).cloned()
        {
            match value {
                Some(value) => data.insert(key, Versioned { value, version }),
                None => data.remove(&key),
            };
        }
        Cow::Owned(data)
    }

    /// A write of another client.
    pub(crate) fn change(&mut self, operations: Vec<Mutation>) {
        self.apply(&Write { id: RequestId([0; 16]), kind: WriteKind::of(Vec::new(), operations) });
    }

    fn apply(&mut self, write: &Write) -> WriteAnswer {
        if let Some(outcome) = self.outcomes.get(&write.id) {
            return outcome.clone();
        }
        self.tick();
        self.tags.insert(self.timestamp, JobTag::of(write.id));
        let outcome = match &write.kind {
            WriteKind::Keys { .. } | WriteKind::WithRanges { .. } => self.apply_keys(write),
            WriteKind::Range { range, limit } => self.delete_range(range, *limit),
        };
        if write.id != RequestId([0; 16]) {
            self.outcomes.insert(write.id, outcome.clone());
        }
        outcome
    }

    fn apply_keys(&mut self, write: &Write) -> WriteAnswer {
        let named: BTreeSet<&Key> = write.conditions().map(|(_, condition)| condition.key()).collect();
        for (condition, range) in write.ranges() {
            if let Some((_, other)) =
                self.data.iter().find(|(key, _)| range.contains(key) && !named.contains(key))
            {
                return WriteAnswer::ConditionFailed { condition, actual: other.version };
            }
        }
        for (number, condition) in write.conditions() {
            let found = self.data.get(condition.key());
            let actual = found.map_or(Timestamp::ZERO, |found| found.version);
            if !condition.holds(actual, found.map(|found| &found.value[..])) {
                return WriteAnswer::ConditionFailed { condition: number, actual };
            }
        }
        let version = self.timestamp;
        let mut deleted = 0;
        let mut changed = false;
        let mut numbers = Vec::new();
        for operation in write.operations() {
            let key = operation.key();
            let value = match operation {
                Mutation::Put { value, .. } | Mutation::PutWithTtl { value, .. } => Some(value.clone()),
                Mutation::Delete { .. } => None,
                Mutation::Add { amount, .. } | Mutation::AddWithTtl { amount, .. } => {
                    let stored = self.data.get(key).map(|found| &found.value[..]);
                    numbers.push(number::add(stored, *amount).expect("tests add to numbers only"));
                    numbers.last().map(|number| Bytes::from(number.to_string()))
                }
            };
            self.history.push(KeyVersion { key: key.clone(), value: value.clone(), version, ttl: None });
            match value {
                Some(value) => {
                    self.data.insert(key.clone(), Versioned { value, version });
                    self.versions.push((key.clone(), write.id));
                    changed = true;
                }
                None => {
                    let was_there = self.data.remove(key).is_some();
                    deleted += u32::from(was_there);
                    changed |= was_there;
                }
            }
        }
        let version = if changed { version } else { Timestamp::ZERO };
        WriteAnswer::Done { version, deleted, resume: None, numbers, waited: Default::default() }
    }

    fn delete_range(&mut self, range: &KeyRange, limit: u32) -> WriteAnswer {
        let shard = &self.shards[self.shard_at(Anchor::At(&range.start))].range;
        let part = range.intersect(shard);
        let behind = part.end.clone().filter(|_| part.end != range.end);
        let keys = self.data.keys().filter(|key| part.contains(key));
        let mut keys: Vec<Key> = keys.take(limit as usize + 1).cloned().collect();
        let resume = (keys.len() > limit as usize).then(|| keys.pop()).flatten();
        for key in &keys {
            self.history.push(KeyVersion {
                key: key.clone(),
                value: None,
                version: self.timestamp,
                ttl: None,
            });
            self.data.remove(key);
        }
        WriteAnswer::done(self.timestamp, keys.len() as u32, resume.or(behind))
    }

    fn scan(&mut self, scan: &Scan) -> Result<Page> {
        if scan.read.at().is_some_and(|at| at < self.oldest) {
            return Err(Error::invalid("as_of", "may have been deleted"));
        }
        self.pages += 1;
        let at = self.shard_at(scan.anchor());
        let answered = self.answered_by(at)?;
        let part = scan.range.intersect(&self.shards[at].range);
        let data = self.data_for(scan.read);
        let inside = data.iter().filter(|(key, _)| part.contains(key));
        let mut inside: Vec<KeyValue> = inside
            .map(|(key, versioned)| KeyValue { key: key.clone(), versioned: versioned.clone() })
            .collect();
        if scan.reverse {
            inside.reverse();
        }
        let rest = inside.split_off(inside.len().min(scan.keys_max as usize));
        let rest_here = rest.first().map(|next| KeyRange {
            start: if scan.reverse { scan.range.start.clone() } else { next.key.clone() },
            end: if scan.reverse {
                Some(Key::from([&next.key[..], &[0]].concat()))
            } else {
                scan.range.end.clone()
            },
        });
        let rest_elsewhere = if scan.reverse {
            let is_left = part.start != scan.range.start;
            is_left.then(|| KeyRange { start: scan.range.start.clone(), end: Some(part.start) })
        } else {
            let is_left = part.end != scan.range.end;
            is_left.then(|| KeyRange { start: part.end.unwrap(), end: scan.range.end.clone() })
        };
        if scan.keys_only {
            for item in &mut inside {
                item.versioned.value = Bytes::new();
            }
        }
        let as_of = scan
            .snapshot
            .as_ref()
            .map_or(scan.read.at().unwrap_or(self.timestamp), |snapshot| snapshot.as_of);
        Ok(Page {
            ttls: Default::default(),
            items: inside,
            rest_snapshot: rest_here.is_some().then(|| ConsistentSnapshot::at(as_of)),
            rest: rest_here.or(rest_elsewhere),
            as_of,
            answered,
            unordered: None,
        })
    }

    /// Pages of two versions.
    fn read_changes(&self, wanted: &ReadChanges) -> Result<ChangesPage> {
        if wanted.after < self.oldest.max(self.collected()) {
            return Err(Error::invalid("as_of", "may have been deleted"));
        }
        let shard = &self.shards[self.shard_at(Anchor::At(&wanted.range.start))].range;
        let part = wanted.range.intersect(shard);
        let is_wanted = |one: &&KeyVersion| {
            let is_left = one.key != part.start || wanted.below.is_none_or(|below| one.version < below);
            is_left && part.contains(&one.key) && one.version > wanted.after && one.version <= wanted.up_to
        };
        let mut versions: Vec<KeyVersion> = self.history.iter().filter(is_wanted).cloned().collect();
        versions.sort_by(|one, other| (&one.key, other.version).cmp(&(&other.key, one.version)));
        let next = versions.get(2).cloned();
        versions.truncate(2);
        let behind = || part.end.clone().filter(|end| wanted.range.has_inside(end));
        let start = next.as_ref().map(|next| next.key.clone()).or_else(behind);
        Ok(ChangesPage {
            versions,
            rest: start.map(|start| KeyRange { start, end: wanted.range.end.clone() }),
            rest_below: next.map(|next| next.version.plus(1)),
        })
    }

    /// Never waits.
    fn follow(&self, wanted: &WatchShard) -> WatchedShard {
        let keys = wanted.keys();
        let shard = &self.shards[self.shard_at(Anchor::At(&keys.start))].range;
        let part = keys.intersect(shard);
        let after = wanted.after.unwrap_or(Timestamp::MAX);
        let is_wanted = |one: &&KeyVersion| part.contains(&one.key) && one.version > after;
        let versions = self.history.iter().filter(is_wanted).cloned().collect();
        let end = shard.end.clone().filter(|end| keys.has_inside(end));
        WatchedShard { versions, up_to: self.timestamp, end }
    }

    fn nodes(&self) -> RangeInclusive<u64> {
        1..=self.addresses.len() as u64
    }

    fn member(&self, id: u64) -> Member {
        Member {
            id: NodeId(id),
            incarnation: Incarnation([id as u8; 16]),
            name: match self.names.get(id as usize - 1) {
                Some(name) => name.clone(),
                None => format!("n{id}"),
            },
            node_address: format!("n{id}:7401"),
            client_address: self.addresses[id as usize - 1].clone(),
        }
    }

    fn status(&self, node: u64) -> NodeStatus {
        let group = |group, leader: Option<u64>, shard: Option<ShardDescriptor>| GroupStatus {
            group,
            replica: match &shard {
                Some(shard) => shard.replica_on(NodeId(node)).unwrap().id,
                None => ReplicaId(node),
            },
            role: if leader == Some(node) { "leader".into() } else { "follower".into() },
            leader: leader.map(NodeId),
            term: 3,
            last_index: 12,
            applied_index: 12 - (node - 1),
            purged_index: 2,
            shard,
            state_hash: None,
        };
        let mut groups = vec![group(GroupId::Placement, self.leader, None)];
        if !PLACEMENT.contains(&node) || self.placement.left.contains(&node) {
            groups.clear();
        }
        let held = self.shards.iter();
        let held = held.filter(|shard| shard.replica_on(NodeId(node)).is_some());
        groups.extend(held.map(|shard| {
            let leader = self.leaders.get(&shard.id.0).copied().or(self.leader);
            group(GroupId::Shard(shard.id), leader, Some(shard.clone()))
        }));
        NodeStatus {
            cluster: self.cluster,
            member: self.member(node),
            version: "0.1.0".into(),
            uptime_s: 61,
            ready: !self.not_ready.contains(&node),
            free_bytes: 1 << 30,
            disk_full_in_s: None,
            lineage: self.lineage,
            groups,
            members: self.nodes().map(|node| self.member(node)).collect(),
        }
    }
}

fn descriptor(id: u64, range: KeyRange, bounds: u64) -> ShardDescriptor {
    let replicas = (1..=3).map(|node| Replica { id: ReplicaId(10 * id + node), node: NodeId(node) });
    ShardDescriptor { id: ShardId(id), range, epoch: Epoch { conf: 1, bounds }, replicas: replicas.collect() }
}

fn puts_in(write: &Write) -> u64 {
    match &write.kind {
        WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => {
            operations.len() as u64
        }
        WriteKind::Range { .. } => 1,
    }
}

fn stores(write: &Write, wanted: &Bytes) -> bool {
    write
        .operations()
        .iter()
        .any(|operation| matches!(operation, Mutation::Put { value, .. } if value == wanted))
}

fn check_key(key: &[u8]) -> Result<()> {
    if key.is_empty() {
        return Err(Error::invalid("key", "is empty"));
    }
    Ok(())
}

pub(crate) fn cluster_id() -> ClusterId {
    ClusterId([0xc1; 16])
}
