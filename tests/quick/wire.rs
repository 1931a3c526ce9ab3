//! The gRPC interface: real listeners on loopback, in front of a node that records requests and returns fixed
//! answers. Requests come from the channel that nodes and clients use, and from a plain gRPC client.

#![allow(clippy::unwrap_used)]

mod admin;
mod client_streams;
mod etcd;
mod forwards;
mod history;
mod inspection;
mod merge;
mod recovery;
mod requests;
mod transactions;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use quorate::error::{Effect, Error, Result};
use quorate::server::ports::{GrpcServer, Stop};
use quorate::types::access::AccessChange;
use quorate::types::access::StoredAccess;
use quorate::types::defrag::{DefragAnswer, DefragRequest};
use quorate::types::job::{JobTag, TaggedPage};
use quorate::types::limits::KeyspaceUsage;
use quorate::types::log::{LogEntry, Payload, Vote};
use quorate::types::node::{Identity, JoiningNode, Member};
use quorate::types::placement::{Changes, PlacementAnswer, PlacementCommand, ReportReply};
use quorate::types::read::{HistoryPage, KeyHistory};
use quorate::types::request::{
    Answered, KeyCondition, KeyValue, KeyVersion, Mutation, ReadKind, Requirement, Versioned, Write,
    WriteAnswer, WriteKind,
};
use quorate::types::shard::{Epoch, HashAtPosition, Replica, RollingHash, ShardDescriptor};
use quorate::types::{
    ClusterId, GroupId, Incarnation, Key, KeyRange, NodeId, Position, ReplicaId, RequestId, ShardId,
    Timestamp,
};
use quorate::wire::allowance::Allowance;
use quorate::wire::channel::GrpcChannel;
use quorate::wire::identity::IdentityCell;
use quorate::wire::origin::Origin;
use quorate::wire::proto::v1;
use quorate::wire::proto::v1::kv_client::KvClient;
use quorate::wire::proto::v1::placement_client::PlacementClient;
use quorate::wire::request::{
    APPENDS_IN_FLIGHT_MAX, AddReplica, AdminRequest, AdminResponse, AppendRequest, AppendResponse, BatchGet,
    BecomeLeader, BeginHistory, Call, ChangesPage, Channel, Check, CheckRanges, CheckResult, Confirmation,
    ConsistentSnapshot, CreateReplica, Creation, Fitness, FormRequest, FormResponse, Get, GroupStatus,
    HashedRange, HoldHistory, InitialNode, InternalRequest, InternalResponse, JoinRequest, JoinResponse,
    KeyRequest, KeyResponse, Lineage, MembershipStatus, NodeStatus, Page, QuietAnswer, QuietHeartbeat,
    QuietHeartbeats, RaftRequest, RaftResponse, RaiseTimestamp, RangeAction, ReadChanges, ReadRange,
    ReadableShard, ReplicaName, Request, Response, Route, RoutingRequest, RoutingResponse, Scan, ScanMoment,
    Service, ShardRoute, SnapshotHeader, SplitShard, StatusQuery, TransferLeader, Unordered, VoteRequest,
    VoteResponse, WatchShard, WatchedShard,
};
use quorate::wire::status;
use quorate::wire::status::SentCall;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::Code;

// ---- a node with fixed answers ----

/// Streams of this group get no answers, and their requests are not read.
const STALLED: GroupId = GroupId::Shard(ShardId(90));
/// Requests of this group are read, but get no answers.
const UNANSWERED: GroupId = GroupId::Shard(ShardId(91));
/// Streams of this group fail at their third request.
const FAILING: GroupId = GroupId::Shard(ShardId(92));

/// The time of the shard with the key `clock`.
const CLUSTER_MS: u64 = 1_700_007_200_000;

#[derive(Default)]
struct RecordingNode {
    calls: Mutex<Vec<Call>>,
    last_origin: Mutex<Origin>,
    last_allowance: Mutex<Option<Allowance>>,
    keys: Mutex<BTreeMap<Bytes, Versioned>>,
    pages: AtomicUsize,
    taken: Arc<AtomicUsize>,
    chunks: Mutex<Vec<Result<Bytes>>>,
    /// Answers to requests for routes, in order. The last answer is repeated.
    routes: Mutex<VecDeque<Result<Response>>>,
    hanging: Notify,
    /// Lets the requests continue that hang.
    released: CancellationToken,
    /// The first key of the second shard, if there are two. Scans over both shards go forwards.
    border: Mutex<Option<Bytes>>,
}

fn answered() -> Answered {
    Answered {
        shard: ShardId(1),
        replica: ReplicaId(7),
        leader: true,
        timestamp: Timestamp(900),
        as_of: Timestamp(899),
    }
}

fn vote(term: u64) -> Vote {
    Vote { term, replica: ReplicaId(3), committed: true }
}

fn check_batch(floor: u64) -> Check {
    Check::RangeHash(HashedRange {
        range: KeyRange::of_key(&Bytes::from_static(b"k")),
        as_of: Timestamp(9),
        floor: Timestamp(floor),
    })
}

fn position(index: u64) -> Option<Position> {
    Some(Position { term: 4, index })
}

impl RecordingNode {
    fn last_call(&self) -> Call {
        self.calls.lock().unwrap().last().expect("a call came").clone()
    }

    fn page(&self, scan: &Scan) -> Page {
        // These keys never end.
        if scan.range.start == "deleted" {
            let page = self.page_of_shard(scan);
            return Page {
                rest: Some(scan.range.clone()),
                rest_snapshot: Some(scan.snapshot_at(page.as_of)),
                ..page
            };
        }

        let border = self.border.lock().unwrap().clone();
        let Some(border) = border.filter(|border| scan.range.start < *border) else {
            return self.page_of_shard(scan);
        };
        let mut part = scan.clone();
        part.range.end = Some(border.clone());
        let page = self.page_of_shard(&part);
        let start = page.rest.map_or(border, |rest| rest.start);
        let end = scan.range.end.clone();
        Page { rest: Some(KeyRange { start, end }), ..page }
    }

    fn page_of_shard(&self, scan: &Scan) -> Page {
        let as_of = scan.snapshot.as_ref().map_or(Timestamp(555), |snapshot| snapshot.as_of);
        self.pages.fetch_add(1, Ordering::SeqCst);
        let keys = self.keys.lock().unwrap();
        let inside = keys.iter().filter(|(key, _)| scan.range.contains(key));
        let mut inside: Vec<_> = inside.collect();
        if scan.reverse {
            inside.reverse();
        }
        let (mut items, mut bytes, mut rest) = (Vec::new(), 0, None);
        for (key, versioned) in inside {
            let value = if scan.keys_only { Bytes::new() } else { versioned.value.clone() };
            bytes += key.len() + value.len();
            let full = items.len() == scan.keys_max as usize || bytes > scan.bytes_max as usize;
            if full && !items.is_empty() {
                rest = Some(match scan.reverse {
                    false => KeyRange { start: key.clone(), end: scan.range.end.clone() },
                    true => KeyRange {
                        start: scan.range.start.clone(),
                        end: items.last().map(|item: &KeyValue| item.key.clone()),
                    },
                });
                break;
            }
            let version = versioned.version;
            items.push(KeyValue { key: key.clone(), versioned: Versioned { value, version } });
        }
        Page {
            ttls: Default::default(),
            items,
            rest_snapshot: rest.is_some().then(|| scan.snapshot_at(as_of)),
            rest,
            as_of,
            answered: answered(),
            unordered: None,
        }
    }

    fn write(&self, write: &Write) -> Result<WriteAnswer> {
        let (conditions, operations) = match &write.kind {
            WriteKind::Keys { conditions, operations } => (conditions, operations),
            WriteKind::Range { .. } => {
                return Ok(WriteAnswer::done(Timestamp(8), 3, Some(Bytes::from_static(b"more"))));
            }
            WriteKind::WithRanges { .. } => {
                return Ok(WriteAnswer::ConditionFailed { condition: 1, actual: Timestamp(6) });
            }
        };
        match operations[0].key().as_ref() {
            b"no space" => return Err(Error::NoSpace { free_bytes: 12 }),
            b"clock" if write.id.wall_ms() != CLUSTER_MS => {
                return Err(Error::ClockBehind {
                    by: Duration::from_millis(CLUSTER_MS - write.id.wall_ms()),
                    retry_window: Duration::from_secs(300),
                });
            }
            b"ahead" => return Err(Error::ClockAhead { wait: Duration::from_millis(70) }),
            _other => {}
        }
        if !conditions.is_empty() {
            return Ok(WriteAnswer::ConditionFailed { condition: 0, actual: Timestamp(6) });
        }
        for operation in operations {
            if let Mutation::Put { key, value } = operation {
                let version = Timestamp(5);
                let versioned = Versioned { value: value.clone(), version };
                self.keys.lock().unwrap().insert(key.clone(), versioned);
            }
        }
        Ok(WriteAnswer::done(Timestamp(5), 0, None))
    }

    fn answer(&self, request: Request) -> Result<Response> {
        let found = |key: &Bytes| self.keys.lock().unwrap().get(key).cloned().map(Into::into);
        Ok(match request {
            Request::Keys(KeyRequest::Get(get)) => {
                Response::Keys(KeyResponse::Get(found(&get.key), answered()))
            }
            Request::Keys(KeyRequest::BatchGet(batch)) => {
                let found = batch.keys.iter().map(found).collect();
                Response::Keys(KeyResponse::BatchGet(found, vec![answered(), answered()]))
            }
            Request::Keys(KeyRequest::Scan(scan)) => Response::Keys(KeyResponse::Scan(self.page(&scan))),
            Request::Keys(KeyRequest::Write(write)) => {
                Response::Keys(KeyResponse::Write(self.write(&write)?, answered()))
            }
            Request::Admin(AdminRequest::Status(_)) => {
                Response::Admin(AdminResponse::Status(Box::new(node_status())))
            }
            Request::Admin(AdminRequest::MemberStatus(_)) => {
                Response::Admin(AdminResponse::MemberStatus(Box::new(node_status())))
            }
            Request::Admin(AdminRequest::DescribeNode) => {
                Response::Admin(AdminResponse::DescribeNode(Some("fjall".to_owned())))
            }
            Request::Admin(AdminRequest::Inspect(_)) => {
                Response::Admin(AdminResponse::Inspect(Box::new(inspection::inspection())))
            }
            Request::Admin(AdminRequest::Defrag(_)) => {
                let mut answer = DefragAnswer::default();
                answer.ticket = Some(1);
                answer.obstacle = Some("no space".to_owned());
                answer.engine_bytes = 2;
                answer.returned_bytes = Some(0);
                Response::Admin(AdminResponse::Defrag(answer))
            }
            Request::Admin(AdminRequest::TransferLeader(_)) => Response::Admin(AdminResponse::TransferLeader),
            Request::Admin(AdminRequest::SplitShard(split)) => split_done(&split),
            Request::Internal(InternalRequest::ReadPosition(..)) => {
                Response::Internal(InternalResponse::ReadPosition(position(77).unwrap()))
            }
            Request::Raft(_, RaftRequest::Vote(request)) => {
                Response::Raft(RaftResponse::Vote(VoteResponse {
                    vote: request.vote,
                    last: position(3),
                    granted: request.pre_vote,
                }))
            }
            Request::Raft(_, RaftRequest::Append(append)) => {
                Response::Raft(RaftResponse::Append(AppendResponse::Matched(append.committed)))
            }
            Request::Raft(_, RaftRequest::Term) => Response::Raft(RaftResponse::Term(9)),
            Request::Raft(_, RaftRequest::BecomeLeader(_)) => {
                Response::Raft(RaftResponse::BecomeLeader(true))
            }
            Request::Internal(InternalRequest::Form(form)) => {
                Response::Internal(InternalResponse::Form(FormResponse::Forming(form)))
            }
            Request::Internal(InternalRequest::Join(join)) => {
                Response::Internal(InternalResponse::Join(JoinResponse {
                    node: NodeId(8),
                    cluster: ClusterId([1; 16]),
                    initial_nodes: vec![initial_node()],
                    members: vec![join.joining_node.into_member(NodeId(8))],
                }))
            }
            Request::Internal(InternalRequest::Placement(command)) => {
                Response::Internal(InternalResponse::Placement(match command {
                    PlacementCommand::RecordMember(_) => PlacementAnswer::Recorded,
                    PlacementCommand::RecordShard(_) => PlacementAnswer::Outdated,
                    PlacementCommand::AllocateIds { count } => PlacementAnswer::FirstId(count + 1),
                    PlacementCommand::AddMember(_) => PlacementAnswer::Member(NodeId(8)),
                    PlacementCommand::EndOperator { .. } => PlacementAnswer::Missing,
                    _ => PlacementAnswer::Recorded,
                }))
            }
            Request::Internal(InternalRequest::Report(report)) => {
                Response::Internal(InternalResponse::Report(ReportReply {
                    limits: Default::default(),
                    changes: Changes {
                        upto: report.since + 3,
                        more: true,
                        members: vec![joining_node().into_member(NodeId(8))],
                        shards: report.changed,
                        keyspaces: admin::keyspaces(),
                    },
                    steps: admin::steps(),
                    hosts: vec![NodeId(1), NodeId(3)],
                    snapshot_bytes_per_second: 7,
                    access: Some(StoredAccess { number: 3, table: "ab".into() }),
                    source: Some(ClusterId([8; 16])),
                    feature_level: 2,
                    is_standby: true,
                    is_drill: true,
                    closure: Some("closed".to_owned()),
                    read_only_nodes: vec![NodeId(4)],
                    is_drained: Some(false),
                }))
            }
            Request::Admin(AdminRequest::Overview(_)) => {
                Response::Admin(AdminResponse::Overview(Box::new(admin::overview())))
            }
            Request::Admin(AdminRequest::StartOverview(_)) => {
                Response::Admin(AdminResponse::StartOverview(Box::new(admin::overview())))
            }
            Request::Admin(AdminRequest::Explain(_)) => {
                Response::Admin(AdminResponse::Explain(Box::new(admin::explained())))
            }
            Request::Admin(AdminRequest::Arrange(_)) => Response::Admin(AdminResponse::Arrange),
            Request::Admin(AdminRequest::ChangeClosure(_)) => Response::Admin(AdminResponse::ChangeClosure),
            Request::Admin(AdminRequest::ListKeyspaces) => {
                Response::Admin(AdminResponse::ListKeyspaces(admin::keyspaces()))
            }
            Request::Admin(AdminRequest::ListKeyspaceUsage) => {
                let usage = |limit| KeyspaceUsage::new("orders".to_owned(), 7, limit);
                Response::Admin(AdminResponse::ListKeyspaceUsage(vec![usage(None), usage(Some(9))]))
            }
            Request::Admin(AdminRequest::MarkTimeline(_)) => {
                Response::Admin(AdminResponse::MarkTimeline("9f:17,52:18".parse().unwrap()))
            }
            Request::Admin(AdminRequest::CopyAccess) => {
                let copy =
                    quorate::types::access::AccessCopy::new(admin::access().table, "ann".parse().ok(), true);
                Response::Admin(AdminResponse::CopyAccess(Box::new(copy)))
            }
            Request::Admin(AdminRequest::ListAccess) => {
                Response::Admin(AdminResponse::ListAccess(Box::new(admin::access())))
            }
            Request::Keys(KeyRequest::HoldHistory(_)) => {
                Response::Keys(KeyResponse::HoldHistory(Box::new(shard_descriptor())))
            }
            Request::Keys(KeyRequest::BeginHistory(_)) => {
                Response::Keys(KeyResponse::BeginHistory(Box::new(shard_descriptor())))
            }
            Request::Keys(KeyRequest::RaiseTimestamp(raise)) => {
                Response::Keys(KeyResponse::RaiseTimestamp(Box::new(ReadableShard {
                    shard: shard_descriptor(),
                    last: raise.at_least,
                    oldest: Timestamp(2),
                    history_ms: 3,
                    clock_ms: 4,
                })))
            }
            Request::Keys(KeyRequest::CheckRanges(check)) => {
                let changed = if check.action == RangeAction::Check { Some(1) } else { None };
                Response::Keys(KeyResponse::CheckRanges(changed))
            }
            Request::Keys(KeyRequest::KeyHistory(wanted)) => {
                let deletion = KeyVersion { key: wanted.key, value: None, version: Timestamp(3), ttl: None };
                Response::Keys(KeyResponse::KeyHistory(HistoryPage::new(
                    vec![deletion],
                    Timestamp(2),
                    wanted.below,
                )))
            }
            Request::Keys(KeyRequest::ReadChanges(wanted)) => {
                let version = |value| KeyVersion { key: "k".into(), value, version: wanted.up_to, ttl: None };
                Response::Keys(KeyResponse::ReadChanges(TaggedPage {
                    page: ChangesPage {
                        versions: vec![version(Some(Bytes::new())), version(None)],
                        rest: Some(wanted.range),
                        rest_below: wanted.below,
                    },
                    tags: vec![JobTag([1, 2, 3, 4, 5, 6]), JobTag([0xff; 6])],
                }))
            }
            Request::Keys(KeyRequest::WatchShard(follow)) => {
                let version = |value| KeyVersion {
                    key: "k".into(),
                    value,
                    version: Timestamp(3),
                    ttl: quorate::types::Ttl::from_seconds(7),
                };
                Response::Keys(KeyResponse::WatchShard(WatchedShard {
                    versions: vec![version(Some(Bytes::new())), version(None)],
                    up_to: follow.after.unwrap_or(Timestamp(4)),
                    end: follow.part.end,
                }))
            }
            Request::Keyspace(within) => {
                let resume = within.resume.clone();
                let mut answer = self.answer(within.request.of(None, None))?;
                if let Response::Keys(KeyResponse::Scan(page)) = &mut answer {
                    page.unordered = Some(Unordered { resume });
                }
                answer
            }
            Request::Routing(RoutingRequest::Locate(_)) => {
                Response::Routing(RoutingResponse::Locate(shard_route(None)))
            }
            Request::Routing(RoutingRequest::Routes(_)) => match self.routes.lock().unwrap().pop_front() {
                Some(answer) => answer?,
                None => Response::Routing(RoutingResponse::Routes(0, vec![shard_route(Some(NodeId(1)))])),
            },
            Request::Internal(InternalRequest::CreateReplica(create)) => {
                Response::Internal(InternalResponse::CreateReplica(match create.replica.0 {
                    1 => Creation::Open,
                    2 => Creation::Removed,
                    _ => Creation::NotYet,
                }))
            }
            Request::Internal(InternalRequest::Membership(name)) => {
                let standing = match name.replica.0 {
                    1 => MembershipStatus::Member,
                    2 => MembershipStatus::NotYet,
                    3 => MembershipStatus::NonMember,
                    _ => MembershipStatus::Absorbed(vec![ShardId(8), ShardId(9)]),
                };
                Response::Internal(InternalResponse::Membership(standing, shard_descriptor()))
            }
            Request::Internal(InternalRequest::ReplicaLeft(_)) => {
                Response::Internal(InternalResponse::ReplicaLeft)
            }
            Request::Admin(AdminRequest::AddReplica(_)) => {
                Response::Admin(AdminResponse::AddReplica(shard_descriptor()))
            }
            Request::Admin(AdminRequest::RemoveReplica(_)) => {
                Response::Admin(AdminResponse::RemoveReplica(shard_descriptor()))
            }
            Request::Internal(InternalRequest::CheckReplica(_, check)) => {
                Response::Internal(InternalResponse::CheckReplica(match check {
                    Check::RollingHashes => CheckResult::RollingHashes(vec![HashAtPosition {
                        position: position(4).unwrap(),
                        rolling_hash: RollingHash(u64::MAX),
                    }]),
                    Check::RangeHash(scan_page) if scan_page.floor.0 == 0 => CheckResult::Unreadable,
                    Check::RangeHash(scan_page) => CheckResult::RangeHash(scan_page.as_of.0 + 1),
                    Check::Quarantine => CheckResult::Quarantined,
                }))
            }
            Request::Internal(InternalRequest::Merge(request)) => {
                Response::Internal(InternalResponse::Merge(merge::answer(request)))
            }
            Request::Internal(InternalRequest::Etcd(request)) => {
                Response::Internal(InternalResponse::Etcd(etcd::answer(*request)))
            }
            Request::Internal(InternalRequest::History(_)) => Response::Internal(history::response()),
            Request::Internal(InternalRequest::ApplyStep(request)) => {
                Response::Internal(transactions::outcome(&request))
            }
            Request::Internal(InternalRequest::AttemptState(question)) => {
                Response::Internal(transactions::state(&question))
            }
            Request::Internal(InternalRequest::HasChanged(_, since)) => {
                Response::Internal(InternalResponse::HasChanged(since.0 == 8))
            }
            Request::Internal(InternalRequest::LeaseTimes(_, token)) => {
                let times = vec![quorate::wire::request::TimeLeft { lease: -7, ticks: 9 }];
                Response::Internal(InternalResponse::LeaseTimes(if token.0 == 8 {
                    Some(times)
                } else {
                    None
                }))
            }
            Request::Internal(InternalRequest::HoldKeys(_)) => Response::Internal(InternalResponse::HoldKeys),
            Request::Internal(InternalRequest::CloseKeyspace(_)) => {
                Response::Internal(InternalResponse::CloseKeyspace)
            }
            Request::Admin(AdminRequest::Recover(request)) => {
                Response::Admin(AdminResponse::Recover(recovery::report(request)))
            }
            Request::Internal(InternalRequest::SurveyNode(probed)) => {
                Response::Internal(InternalResponse::SurveyNode(recovery::survey(probed)))
            }
            Request::Internal(InternalRequest::ChangeAccess(..)) => {
                Response::Internal(InternalResponse::ChangeAccess(PlacementAnswer::Outdated))
            }
            Request::Internal(InternalRequest::RecoverNode(_)) => {
                Response::Internal(InternalResponse::RecoverNode)
            }
            Request::Internal(InternalRequest::LedShards(keys)) => {
                Response::Internal(InternalResponse::LedShards(vec![shard_descriptor(); keys.len()]))
            }
            Request::Internal(InternalRequest::Fitness(route)) => {
                Response::Internal(InternalResponse::Fitness(Fitness {
                    broken_links: 3,
                    lasting_broken_links: 2,
                    late_nodes: vec![NodeId(4)],
                    refuses_puts: true,
                    sync: Duration::from_millis(3),
                    apply: Duration::from_millis(700),
                    silent_nodes: vec![NodeId(2)],
                    avoids_leadership: route.is_some(),
                }))
            }
            Request::Internal(InternalRequest::Clock) => {
                Response::Internal(InternalResponse::Clock(7_005, Some(8)))
            }
            Request::Internal(InternalRequest::QuietHeartbeats(heartbeats)) => {
                let rejected = heartbeats.heartbeats.iter().skip(1).map(|heartbeat| heartbeat.route.to);
                let answer = QuietAnswer { rejected: rejected.collect() };
                Response::Internal(InternalResponse::QuietHeartbeats(answer))
            }
            Request::Internal(InternalRequest::ReadPositions(questions)) => {
                let position = |(group, Confirmation { term, .. })| {
                    (group != GroupId::Placement).then_some(Position { term, index: 9 })
                };
                Response::Internal(InternalResponse::ReadPositions(
                    questions.into_iter().map(position).collect(),
                ))
            }
            Request::Internal(InternalRequest::Terms(routes)) => {
                let term = |route: &Route| (route.group != GroupId::Placement).then_some(route.to.0);
                Response::Internal(InternalResponse::Terms(routes.iter().map(term).collect()))
            }
        })
    }
}

/// Requests for this key are read, but not answered until the test releases them.
fn hangs(request: &Request) -> bool {
    match request {
        Request::Keys(KeyRequest::Get(get)) => get.key == "hang",
        Request::Keys(KeyRequest::Write(write)) => write.first_key() == "hang",
        Request::Keys(KeyRequest::WatchShard(follow)) => follow.range.start == "hang",
        Request::Routing(RoutingRequest::Routes(since)) => *since == 99,
        _other => false,
    }
}

/// Shared, so that calls can outlive the request.
#[derive(Clone)]
struct RecordingService(Arc<RecordingNode>);

impl Service for RecordingService {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let fake = self.0.clone();
        async move {
            fake.calls.lock().unwrap().push(call.clone());
            *fake.last_origin.lock().unwrap() = Origin::current();
            *fake.last_allowance.lock().unwrap() = Some(Allowance::current());
            if hangs(&call.request) {
                fake.hanging.notify_one();
                let sent =
                    SentCall { what: "the request", write: call.request.write_id(), deadline: call.deadline };
                let released = tokio::time::timeout(call.deadline, fake.released.cancelled()).await;
                released.map_err(|_elapsed| sent.timed_out())?;
            }
            fake.answer(call.request)
        }
        .boxed()
    }

    fn append(
        &self,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        let taken = self.0.taken.clone();
        if route.group == STALLED {
            return stream::pending().boxed();
        }
        if route.group == UNANSWERED {
            let silent = requests.filter_map(move |_| {
                taken.fetch_add(1, Ordering::SeqCst);
                std::future::ready(None)
            });
            return silent.boxed();
        }
        let mut seen = 0;
        let answers = requests.map(move |request| {
            seen += 1;
            if route.group == FAILING && seen == 3 {
                return Err(Error::NotFound { what: "replica r3".to_owned() });
            }
            assert_eq!(request.committed.map(|at| at.index), Some(seen), "in order, none twice");
            Ok(AppendResponse::Matched(request.committed))
        });
        answers.boxed()
    }

    fn snapshot(
        &self,
        snapshot: SnapshotHeader,
        mut chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        let fake = self.0.clone();
        async move {
            while let Some(chunk) = chunks.next().await {
                let failed = chunk.as_ref().err().cloned();
                fake.chunks.lock().unwrap().push(chunk);
                if let Some(error) = failed {
                    fake.hanging.notify_one();
                    return Err(error);
                }
            }
            Ok(snapshot.vote)
        }
        .boxed()
    }
}

fn split_done(split: &SplitShard) -> Response {
    let (left, right) = KeyRange::ALL.split_at(split.at.clone()).unwrap();
    let half = |id, range| ShardDescriptor {
        id,
        range,
        epoch: Epoch { conf: 3, bounds: 9 },
        replicas: vec![Replica { id: ReplicaId(4), node: NodeId(2) }],
    };
    Response::Admin(AdminResponse::SplitShard(half(split.shard, left), half(ShardId(77), right)))
}

fn shard_descriptor() -> ShardDescriptor {
    ShardDescriptor {
        id: ShardId(1),
        range: KeyRange { start: Bytes::from_static(b"a"), end: None },
        epoch: Epoch { conf: 3, bounds: 4 },
        replicas: vec![Replica { id: ReplicaId(1), node: NodeId(1) }],
    }
}

fn shard_route(leader: Option<NodeId>) -> ShardRoute {
    ShardRoute { shard: shard_descriptor(), leader }
}

fn initial_node() -> InitialNode {
    InitialNode {
        name: "n1".to_owned(),
        incarnation: Incarnation([4; 16]),
        node_address: "h:1".to_owned(),
        client_address: "h:2".to_owned(),
    }
}

fn joining_node() -> JoiningNode {
    JoiningNode {
        incarnation: Incarnation([8; 16]),
        name: "n8".to_owned(),
        node_address: "n8:7401".to_owned(),
        client_address: "n8:7400".to_owned(),
    }
}

fn node_status() -> NodeStatus {
    let shard = shard_descriptor();
    let group = GroupStatus {
        group: GroupId::Shard(ShardId(1)),
        replica: ReplicaId(1),
        role: "leader".to_owned(),
        leader: Some(NodeId(1)),
        term: 2,
        last_index: 30,
        applied_index: 29,
        purged_index: 10,
        shard: Some(shard),
        state_hash: Some(99),
    };
    let placement = GroupStatus {
        group: GroupId::Placement,
        leader: None,
        shard: None,
        state_hash: None,
        ..group.clone()
    };
    NodeStatus {
        cluster: ClusterId([1; 16]),
        member: member(&identity(1), "1.2.3.4:1", "1.2.3.4:2"),
        version: "0.1.0".to_owned(),
        uptime_s: 5,
        ready: true,
        free_bytes: 6,
        disk_full_in_s: Some(7),
        lineage: Lineage { is_standby: true, source: Some(ClusterId([8; 16])), is_drill: true },
        groups: vec![placement, group],
        members: vec![member(&identity(2), "a:1", "b:2")],
    }
}

// ---- listeners and channels ----

fn identity(node: u8) -> Identity {
    Identity { cluster: ClusterId([1; 16]), node: NodeId(node.into()), incarnation: Incarnation([node; 16]) }
}

fn member(identity: &Identity, node_address: &str, client_address: &str) -> Member {
    Member {
        id: identity.node,
        incarnation: identity.incarnation,
        name: format!("node {}", identity.node),
        node_address: node_address.to_owned(),
        client_address: client_address.to_owned(),
    }
}

fn made_id() -> RequestId {
    RequestId::new(1_700_000_000_000, [9; 10])
}

fn given_id() -> RequestId {
    RequestId::new(1_600_000_000_000, [2; 10])
}

struct Node {
    fake: Arc<RecordingNode>,
    nodes: SocketAddr,
    clients: SocketAddr,
    ready: watch::Sender<bool>,
    identity: IdentityCell,
    stop: CancellationToken,
    served: Vec<JoinHandle<Result<()>>>,
}

async fn start(identity: IdentityCell) -> Node {
    start_with(identity, 100, Duration::from_millis(200)).await
}

async fn start_with(identity: IdentityCell, in_work_max: usize, grace: Duration) -> Node {
    let fake = Arc::new(RecordingNode::default());
    let service = Arc::new(RecordingService(fake.clone()));
    let listeners = GrpcServer::with_limit(service, made_id, in_work_max);
    let token = CancellationToken::new();
    let (ready, readiness) = watch::channel(false);
    let (nodes, node_address) = listen().await;
    let (clients, client_address) = listen().await;
    let stop = Stop { token: token.clone(), grace };
    let (node_listener, cell, node_stop) = (listeners.clone(), identity.clone(), stop.clone());
    let node_readiness = readiness.clone();
    let node_listener =
        async move { node_listener.serve_nodes(nodes, cell, node_readiness, node_stop).await };
    let client_listener = async move { listeners.serve_clients(clients, readiness, stop).await };
    Node {
        fake,
        nodes: node_address,
        clients: client_address,
        ready,
        identity,
        stop: token,
        served: vec![tokio::spawn(node_listener), tokio::spawn(client_listener)],
    }
}

/// Stops the clock until the result is dropped, so that no time limit depends on the speed of the machine. A paused clock
/// jumps to the next timer whenever tasks wait for a socket, except while a blocking task runs. That task ends after a
/// while, so that a test that hangs still fails.
fn stop_clock() -> std::sync::mpsc::Sender<()> {
    tokio::time::pause();
    let (stopped, dropped) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || dropped.recv_timeout(crate::support::READY));
    stopped
}

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// A port that refuses connections and cannot be taken by another process.
fn bound() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

impl Node {
    fn member(&self) -> Member {
        let identity = self.identity.get().expect("set in this test");
        member(&identity, &self.nodes.to_string(), &self.clients.to_string())
    }
}

/// Node 2, and node 1's connection to it.
async fn pair() -> (Node, Arc<dyn Service>) {
    let node = start(IdentityCell::of(identity(2))).await;
    let channel = GrpcChannel::of_node(IdentityCell::of(identity(1)));
    channel.learn(node.member());
    let remote = channel.node(NodeId(2));
    (node, remote)
}

fn call(request: Request) -> Call {
    Call { request, deadline: Duration::from_secs(5), forwarded: false, cluster: None }
}

fn get(key: &'static str) -> Request {
    Request::Keys(KeyRequest::Get(Get { key: key.into(), read: ReadKind::Linearizable }))
}

fn put(key: &'static str, value: &'static str) -> Request {
    let operation = Mutation::Put { key: key.into(), value: value.into() };
    let kind = WriteKind::Keys { conditions: vec![], operations: vec![operation] };
    Request::Keys(KeyRequest::Write(Write { id: given_id(), kind }))
}

fn route(group: GroupId) -> Route {
    Route { group, from: ReplicaId(1), to: ReplicaId(2) }
}

fn append(number: u64) -> AppendRequest {
    let entry = |index, payload| LogEntry { position: Position { term: 1, index }, payload };
    AppendRequest {
        vote: vote(1),
        previous: position(9),
        entries: vec![
            entry(10, Payload::Blank),
            entry(11, Payload::Command(Bytes::from_static(b"command"))),
            entry(12, Payload::Membership(Bytes::from_static(b"three"))),
        ],
        committed: position(number),
        purged_index: 3,
    }
}

/// A relay whose connections the test can break, or hold so that nothing arrives any more.
struct Relay {
    address: SocketAddr,
    held: Arc<Notify>,
    broken: Arc<Notify>,
    _task: JoinHandle<()>,
}

async fn relay(to: SocketAddr) -> Relay {
    let (listener, address) = listen().await;
    let (held, broken) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (holding, breaking) = (held.clone(), broken.clone());
    let task = tokio::spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                () = breaking.notified() => connections.abort_all(),
                accepted = listener.accept() => {
                    let (mut from, _) = accepted.unwrap();
                    let mut to = TcpStream::connect(to).await.unwrap();
                    let holding = holding.clone();
                    connections.spawn(async move {
                        tokio::select! {
                            _ = tokio::io::copy_bidirectional(&mut from, &mut to) => {}
                            () = holding.notified() => std::future::pending().await,
                        }
                    });
                }
            }
        }
    });
    Relay { address, held, broken, _task: task }
}

/// Node 2 behind a relay, and node 1's connection through the relay.
async fn pair_over_relay() -> (Node, Relay, Arc<dyn Service>) {
    let node = start(IdentityCell::of(identity(2))).await;
    let relay = relay(node.nodes).await;
    let channel = GrpcChannel::of_node(IdentityCell::of(identity(1)));
    channel.learn(member(&identity(2), &relay.address.to_string(), ""));
    let remote = channel.node(NodeId(2));
    (node, relay, remote)
}

// ---- requests and answers ----

fn one_of_each_request() -> Vec<Request> {
    let key = || Bytes::from_static(b"k");
    let conditions = vec![
        KeyCondition::Version { key: key(), version: Timestamp(4) },
        KeyCondition::Value { key: key(), value: Bytes::from_static(b"v") },
        KeyCondition::Exists { key: key() },
    ];
    let operations = vec![
        Mutation::Put { key: key(), value: Bytes::from_static(b"v2") },
        Mutation::Delete { key: Bytes::from_static(b"k2") },
    ];
    let requirements = vec![
        Requirement::NoOtherKeys(KeyRange::of_prefix(b"k")),
        Requirement::NoOtherKeys(KeyRange::ALL),
        Requirement::Key(KeyCondition::Exists { key: key() }),
    ];
    let range = KeyRange { start: Bytes::from_static(b"a"), end: None };
    let scan = Scan {
        range: range.clone(),
        keys_max: 2,
        bytes_max: 1_000,
        reverse: true,
        keys_only: false,
        read: ReadKind::Follower,
        snapshot: Some(ConsistentSnapshot { as_of: Timestamp(44), border: Some(Bytes::from_static(b"m")) }),
        moment: ScanMoment::PerShard,
        skips_etcd: false,
    };
    let write = |kind| Request::Keys(KeyRequest::Write(Write { id: given_id(), kind }));
    let form = FormRequest {
        token: "t".to_owned(),
        list: ClusterId([5; 16]),
        from: initial_node(),
        confirmed: Some(ClusterId([6; 16])),
        introduction: None,
    };
    let ask = VoteRequest { vote: vote(3), last: position(2), leadership_transfer: true, pre_vote: true };
    let take = BecomeLeader { vote: vote(3), to: ReplicaId(2), last: position(2), dry_run: true };
    let shard = GroupId::Shard(ShardId(5));
    let create = |replica| {
        Request::Internal(InternalRequest::CreateReplica(CreateReplica {
            descriptor: shard_descriptor(),
            replica: ReplicaId(replica),
        }))
    };
    let quiet = |group| QuietHeartbeat { route: route(group), term: 3, last: Position { term: 2, index: 8 } };
    let confirmation = Confirmation { replica: ReplicaId(2), term: 3 };
    let name = |replica| ReplicaName { shard: ShardId(5), replica: ReplicaId(replica) };
    let read_changes = |below| {
        let (range, after, up_to) = (KeyRange::of_prefix(b"k"), Timestamp(5), Timestamp(9));
        Request::Keys(KeyRequest::ReadChanges(ReadChanges { range, after, up_to, below }))
    };
    let follow = |after, end: Option<&'static str>| {
        let part = KeyRange { start: Key::new(), end: end.map(Key::from) };
        let (range, wait, age_max) =
            (KeyRange::of_prefix(b"k"), Duration::from_secs(2), Duration::from_secs(3));
        Request::Keys(KeyRequest::WatchShard(WatchShard {
            range,
            part,
            after,
            wait,
            age_max,
            bytes_max: 4_096,
        }))
    };
    let requests = vec![
        put("k", "v"),
        get("k"),
        get("absent"),
        Request::Keys(KeyRequest::BatchGet(BatchGet {
            keys: vec![key(), "absent".into()],
            read: ReadKind::Follower,
            delays_writes: true,
            delay_id: 7.try_into().ok(),
        })),
        Request::Keys(KeyRequest::Scan(scan)),
        write(WriteKind::WithRanges { requirements, operations: operations.clone() }),
        write(WriteKind::Keys { conditions, operations }),
        write(WriteKind::Range { range, limit: 10 }),
        Request::Admin(AdminRequest::Status(StatusQuery { state_hash: true })),
        Request::Admin(AdminRequest::MemberStatus(NodeId(2))),
        Request::Admin(AdminRequest::DescribeNode),
        Request::Admin(AdminRequest::Inspect(inspection::query())),
        Request::Admin(AdminRequest::Defrag(DefragRequest::new(NodeId(2), true, 3))),
        Request::Admin(AdminRequest::TransferLeader(TransferLeader { group: shard, to: Some(NodeId(3)) })),
        Request::Admin(AdminRequest::SplitShard(SplitShard { shard: ShardId(5), at: key() })),
        Request::Keys(KeyRequest::RaiseTimestamp(RaiseTimestamp {
            key: key(),
            at_least: Timestamp(9),
            skip_undecided: true,
        })),
        Request::Keys(KeyRequest::HoldHistory(HoldHistory { key: key(), from: Timestamp(9) })),
        Request::Keys(KeyRequest::BeginHistory(BeginHistory { key: key(), at: Timestamp(9) })),
        Request::Keys(KeyRequest::KeyHistory(KeyHistory {
            key: "k".into(),
            below: Some(Timestamp(7)),
            limit: 2.try_into().ok(),
        })),
        check_ranges(RangeAction::Check),
        check_ranges(RangeAction::BeginDelay(7.try_into().unwrap())),
        check_ranges(RangeAction::EndDelay(7.try_into().unwrap())),
        read_changes(None),
        read_changes(Some(Timestamp(7))),
        follow(None, None),
        follow(Some(Timestamp(7)), Some("m")),
        Request::Internal(InternalRequest::ReadPosition(GroupId::Placement, None)),
        Request::Internal(InternalRequest::ReadPosition(shard, Some(confirmation))),
        Request::Raft(route(shard), RaftRequest::Vote(ask)),
        Request::Raft(route(GroupId::Placement), RaftRequest::Append(append(6))),
        Request::Raft(route(shard), RaftRequest::Term),
        Request::Raft(route(shard), RaftRequest::BecomeLeader(take)),
        Request::Internal(InternalRequest::QuietHeartbeats(QuietHeartbeats {
            heartbeats: vec![quiet(shard), quiet(GroupId::Placement)],
            list: 7,
        })),
        Request::Internal(InternalRequest::ReadPositions(vec![
            (shard, confirmation),
            (GroupId::Placement, confirmation),
        ])),
        Request::Internal(InternalRequest::LedShards(vec!["k".into(), "l".into()])),
        Request::Internal(InternalRequest::Fitness(None)),
        Request::Internal(InternalRequest::Fitness(Some(route(shard)))),
        Request::Internal(InternalRequest::Terms(vec![route(shard), route(GroupId::Placement)])),
        Request::Internal(InternalRequest::Form(form)),
        Request::Internal(InternalRequest::Join(JoinRequest {
            token: "token".to_owned(),
            joining_node: joining_node(),
            feature_level: 1,
        })),
        Request::Internal(InternalRequest::Placement(PlacementCommand::RecordMember(
            joining_node().into_member(NodeId(8)),
        ))),
        Request::Internal(InternalRequest::Placement(PlacementCommand::RecordShard(shard_descriptor()))),
        Request::Internal(InternalRequest::Placement(PlacementCommand::AllocateIds { count: 9 })),
        Request::Internal(InternalRequest::ChangeAccess(3, vec![AccessChange::AcceptCertified(false)])),
        Request::Internal(InternalRequest::Placement(PlacementCommand::AddMember(joining_node()))),
        Request::Routing(RoutingRequest::Locate(key())),
        create(1),
        create(2),
        create(3),
        Request::Internal(InternalRequest::Membership(name(1))),
        Request::Internal(InternalRequest::Membership(name(2))),
        Request::Internal(InternalRequest::Membership(name(3))),
        Request::Internal(InternalRequest::Membership(name(4))),
        Request::Internal(InternalRequest::ReplicaLeft(name(4))),
        Request::Admin(AdminRequest::AddReplica(AddReplica { shard: ShardId(5), node: NodeId(4) })),
        Request::Admin(AdminRequest::RemoveReplica(name(6))),
        Request::Internal(InternalRequest::CheckReplica(name(7), Check::RollingHashes)),
        Request::Internal(InternalRequest::CheckReplica(name(7), check_batch(8))),
        Request::Internal(InternalRequest::CheckReplica(name(7), check_batch(0))),
        Request::Internal(InternalRequest::CheckReplica(name(7), Check::Quarantine)),
    ];
    let of_keyspace: Vec<Request> = requests.iter().filter_map(within).collect();
    requests
        .into_iter()
        .chain(of_keyspace)
        .chain(admin::requests())
        .chain([history::request()])
        .chain(merge::requests())
        .chain(etcd::requests())
        .chain(transactions::requests())
        .chain(recovery::requests())
        // Must be last: its stream sends requests for a moment after the first answer.
        .chain([Request::Routing(RoutingRequest::Routes(0))])
        .collect()
}

fn check_ranges(action: RangeAction) -> Request {
    let read = |range| ReadRange { range, as_of: Timestamp(7) };
    let ranges = vec![read(KeyRange::ALL), read(KeyRange::of_key(b"k"))];
    Request::Keys(KeyRequest::CheckRanges(CheckRanges { ranges, action }))
}

/// The same request for keys of a keyspace.
fn within(request: &Request) -> Option<Request> {
    let cursor = || Some(Key::from("place"));
    let (request, resume) = match request.clone() {
        Request::Keys(KeyRequest::Get(get)) => (KeyRequest::Get(get), None),
        Request::Keys(KeyRequest::BatchGet(get)) => (KeyRequest::BatchGet(get), None),
        Request::Keys(KeyRequest::CheckRanges(check)) => (KeyRequest::CheckRanges(check), None),
        Request::Keys(KeyRequest::Scan(scan)) => (KeyRequest::Scan(scan), cursor()),
        Request::Keys(KeyRequest::WatchShard(follow)) => (KeyRequest::WatchShard(follow), None),
        Request::Keys(KeyRequest::Write(write)) => {
            let is_range = matches!(write.kind, WriteKind::Range { .. });
            let resume = cursor().filter(|_| is_range);
            (KeyRequest::Write(write), resume)
        }
        _ => return None,
    };
    let keyspace = "orders".parse().unwrap();
    Some(request.of(Some(keyspace), resume))
}

// With a single thread, the stream of the last request would delay its first answer for seconds.
#[tokio::test(flavor = "multi_thread")]
async fn every_request_and_every_answer_arrives_unchanged() {
    let (node, remote) = pair().await;
    for request in one_of_each_request() {
        let before = node.fake.calls.lock().unwrap().len();
        let response = remote.call(call(request.clone())).await.unwrap();
        let arrived = node.fake.calls.lock().unwrap()[before].clone();
        assert_eq!(format!("{:?}", arrived.request), format!("{request:?}"));
        let expected = node.fake.answer(request).unwrap();
        assert_eq!(response, expected);
    }
}

#[tokio::test]
async fn a_client_reaches_a_node_by_address_and_id_but_cannot_mark_requests_as_forwarded() {
    let node = start(IdentityCell::of(identity(2))).await;
    let channel = GrpcChannel::of_client();
    channel.learn(node.member());
    let by_address = channel.address(&node.clients.to_string());
    for remote in [by_address, channel.node(NodeId(2))] {
        let forwarded = Call { forwarded: true, cluster: Some(ClusterId([1; 16])), ..call(put("k", "v")) };
        remote.call(forwarded).await.unwrap();
        let arrived = node.fake.last_call();
        assert!(!arrived.forwarded);
        assert_eq!(arrived.cluster, Some(ClusterId([1; 16])));
        assert!(arrived.deadline <= Duration::from_secs(5));
        assert!(arrived.deadline > Duration::from_secs(4));
    }
    let unknown = channel.node(NodeId(9)).call(call(get("k"))).await;
    assert!(matches!(unknown, Err(Error::Unavailable { .. })), "{unknown:?}");
}

#[tokio::test]
async fn a_node_can_mark_requests_as_forwarded() {
    let (node, remote) = pair().await;
    remote.call(Call { forwarded: true, ..call(get("k")) }).await.unwrap();
    assert!(node.fake.last_call().forwarded);
}

#[tokio::test]
async fn errors_arrive_unchanged() {
    let (_node, remote) = pair().await;
    let full = remote.call(call(put("no space", ""))).await;
    assert_eq!(full, Err(Error::NoSpace { free_bytes: 12 }));
    let ahead = remote.call(call(put("ahead", ""))).await;
    assert_eq!(ahead, Err(Error::ClockAhead { wait: Duration::from_millis(70) }));
}

#[tokio::test]
async fn requests_for_another_cluster_node_or_incarnation_are_rejected() {
    let node = start(IdentityCell::of(identity(2))).await;
    let address = node.nodes.to_string();
    let speak = |me: Identity, to: Identity| {
        let channel = GrpcChannel::of_node(IdentityCell::of(me));
        channel.learn(member(&to, &address, ""));
        channel.node(to.node)
    };
    let elsewhere = Identity { cluster: ClusterId([8; 16]), ..identity(1) };
    let another_life = Identity { incarnation: Incarnation([99; 16]), ..identity(2) };
    let cluster = speak(elsewhere, identity(2));
    for remote in [speak(identity(1), identity(3)), speak(identity(1), another_life)] {
        for request in [
            get("k"),
            Request::Admin(AdminRequest::Status(StatusQuery { state_hash: true })),
            Request::Internal(InternalRequest::ReadPosition(GroupId::Placement, None)),
        ] {
            let refused = remote.call(call(request)).await;
            assert!(matches!(refused, Err(Error::WrongNode { .. })), "{refused:?}");
        }
        let appended = remote.append(route(GroupId::Placement), stream::empty().boxed());
        let appended: Vec<_> = appended.collect().await;
        assert!(matches!(appended[..], [Err(Error::WrongNode { .. })]), "{appended:?}");
        let snapshot = remote.snapshot(header(), stream::empty().boxed()).await;
        assert!(matches!(snapshot, Err(Error::WrongNode { .. })), "{snapshot:?}");
    }
    let expected = ClusterId([8; 16]);
    let wrong = Error::WrongCluster { expected, actual: ClusterId([1; 16]) };
    assert_eq!(cluster.call(call(put("k", "v"))).await, Err(wrong));
    // A sender that does not name the receiving node.
    let without_identity = GrpcChannel::of_client().address(&address);
    let refused = without_identity.call(call(get("k"))).await;
    assert!(matches!(refused, Err(Error::Invalid { .. })), "{refused:?}");
    assert!(node.fake.calls.lock().unwrap().is_empty());
}

/// As when nodes restart with each other's addresses, and their names follow later.
#[tokio::test]
async fn the_right_node_is_reached_after_a_wrong_one_has_answered_at_its_address() {
    for wrong in [identity(3), Identity { cluster: ClusterId([8; 16]), ..identity(2) }] {
        let (wrong, right) =
            (start(IdentityCell::of(wrong)).await, start(IdentityCell::of(identity(2))).await);
        let (listener, address) = listen().await;
        let (target, resolved) = watch::channel(wrong.nodes);
        let _relay = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut from, _)) = listener.accept().await {
                let target = *resolved.borrow();
                let mut to = TcpStream::connect(target).await.unwrap();
                connections.spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
            }
        }));
        let channel = GrpcChannel::of_node(IdentityCell::of(identity(1)));
        channel.learn(member(&identity(2), &address.to_string(), ""));
        let remote = channel.node(NodeId(2));
        // The first one is a call, and the second one needs a stream on another connection.
        let requests = [get("k"), Request::Raft(route(GroupId::Placement), RaftRequest::Term)];
        let is_refused = async |request: &Request| {
            let answer = remote.call(call(request.clone())).await;
            matches!(answer, Err(Error::WrongNode { .. } | Error::WrongCluster { .. }))
        };
        for request in &requests {
            assert!(is_refused(request).await, "{request:?}");
        }
        target.send_replace(right.nodes);
        let end = tokio::time::Instant::now() + Duration::from_secs(20);
        for request in &requests {
            while is_refused(request).await {
                assert!(tokio::time::Instant::now() < end, "the wrong node still gets {request:?}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        remote.call(call(get("k"))).await.unwrap();
    }
}

#[tokio::test]
async fn a_node_without_a_cluster_answers_only_formation_requests() {
    let node = start(IdentityCell::new()).await;
    let me = IdentityCell::new();
    let channel = GrpcChannel::of_node(me.clone());
    let mut requests = one_of_each_request().into_iter();
    let form = requests.find(|request| matches!(request, Request::Internal(InternalRequest::Form(_))));
    let form = form.unwrap();
    let by_address = channel.address(&node.nodes.to_string());
    assert!(by_address.call(call(form)).await.is_ok());
    channel.learn(member(&identity(2), &node.nodes.to_string(), ""));
    let remote = channel.node(NodeId(2));
    for identity in [&me, &node.identity] {
        let early = remote.call(call(get("k"))).await;
        assert!(matches!(early, Err(Error::Unavailable { .. })), "{early:?}");
        identity
            .set(if std::ptr::eq(identity, &me) { self::identity(1) } else { self::identity(2) })
            .unwrap();
    }
    remote.call(call(get("k"))).await.unwrap();
}

// ---- errors ----

#[tokio::test]
async fn a_write_is_unknown_only_if_it_may_have_arrived() {
    // No process listens, so nothing was sent.
    let (_silent, address) = bound();
    let unreachable = GrpcChannel::of_client().address(&address.to_string());
    for request in [put("k", "v"), get("k")] {
        let refused = unreachable.call(call(request)).await.unwrap_err();
        assert!(matches!(refused, Error::Unavailable { .. }), "{refused:?}");
    }

    // The connection breaks while the node handles the request.
    let (node, relay, remote) = pair_over_relay().await;
    let broken_under = async |request| {
        let calling = tokio::spawn(remote.call(call(request)));
        node.fake.hanging.notified().await;
        relay.broken.notify_one();
        calling.await.unwrap().unwrap_err()
    };
    let write = broken_under(put("hang", "v")).await;
    assert!(matches!(write, Error::Unknown { request, .. } if request == given_id()), "{write:?}");
    let read = broken_under(get("hang")).await;
    assert!(matches!(read, Error::Unavailable { .. }), "{read:?}");

    // The node has the request, and does not answer in time.
    let in_time = |request| Call { deadline: Duration::from_millis(80), ..call(request) };
    let write = remote.call(in_time(put("hang", "v"))).await.unwrap_err();
    assert!(matches!(write, Error::Unknown { .. }), "{write:?}");
    let read = remote.call(in_time(get("hang"))).await.unwrap_err();
    assert!(matches!(read, Error::Timeout { .. }), "{read:?}");

    // Afterwards the connection works again.
    remote.call(call(put("k", "v"))).await.unwrap();
}

#[tokio::test]
async fn a_node_that_starts_late_is_reached_soon() {
    let (socket, address) = bound();
    let channel = GrpcChannel::of_client();
    let remote = channel.address(&address.to_string());
    assert!(remote.call(call(get("k"))).await.is_err());
    let listener = socket.listen(16).unwrap();
    let listeners = GrpcServer::new(Arc::new(RecordingService(Arc::default())), made_id);
    let stop = Stop { token: CancellationToken::new(), grace: Duration::ZERO };
    let (_ready, readiness) = watch::channel(true);
    tokio::spawn(async move { listeners.serve_clients(listener, readiness, stop).await });
    let answered = tokio::time::timeout(Duration::from_secs(1), async {
        // Each error contains the time to wait before a retry.
        while let Err(Error::Unavailable { retry_after, .. }) = remote.call(call(get("k"))).await {
            assert!(retry_after <= Duration::from_millis(250));
            tokio::time::sleep(retry_after).await;
        }
    });
    answered.await.unwrap();
}

// ---- append streams ----

#[tokio::test]
async fn append_streams_keep_their_order_while_another_stream_is_blocked() {
    let (_node, remote) = pair().await;
    let taken = Arc::new(AtomicUsize::new(0));
    let counting = taken.clone();
    let endless = stream::iter(1..).map(move |number| {
        counting.fetch_add(1, Ordering::SeqCst);
        append(number)
    });
    let mut stalled = remote.append(route(STALLED), endless.boxed());
    let stalled = tokio::spawn(async move { stalled.next().await });
    let mut streams = JoinSet::new();
    for group in 1..=20 {
        let requests = stream::iter(1..=300).map(append).boxed();
        let answers = remote.append(route(GroupId::Shard(ShardId(group))), requests);
        streams.spawn(answers.collect::<Vec<_>>());
    }
    let expected: Vec<_> = (1..=300).map(|at| Ok(AppendResponse::Matched(position(at)))).collect();
    for answers in streams.join_all().await {
        assert_eq!(answers, expected);
    }
    assert_eq!(taken.load(Ordering::SeqCst), APPENDS_IN_FLIGHT_MAX);
    assert!(!stalled.is_finished());
    stalled.abort();
}

#[tokio::test]
async fn a_blocked_stream_sends_no_more_than_its_window() {
    let (node, remote) = pair().await;
    let requests = stream::iter(1..=1_000).map(append).boxed();
    let mut silent = remote.append(route(UNANSWERED), requests);
    let polling = tokio::spawn(async move { silent.next().await });
    // A second stream on the same connection. Its answers show that the first stream had time to send more.
    let after = async || {
        let one = stream::iter([append(1)]).boxed();
        let answers = remote.append(route(GroupId::Placement), one);
        assert_eq!(answers.count().await, 1);
    };
    while node.fake.taken.load(Ordering::SeqCst) < APPENDS_IN_FLIGHT_MAX {
        after().await;
    }
    after().await;
    assert_eq!(node.fake.taken.load(Ordering::SeqCst), APPENDS_IN_FLIGHT_MAX);
    polling.abort();
}

#[tokio::test]
async fn a_stream_ends_with_its_first_error() {
    let (_node, remote) = pair().await;
    let requests = stream::iter(1..=10).map(append).chain(stream::pending()).boxed();
    let answers: Vec<_> = remote.append(route(FAILING), requests).collect().await;
    assert_eq!(answers.len(), 3);
    assert_eq!(answers[1], Ok(AppendResponse::Matched(position(2))));
    assert_eq!(answers[2], Err(Error::NotFound { what: "replica r3".to_owned() }));
}

#[tokio::test]
async fn after_a_broken_connection_new_streams_work() {
    let (_node, relay, remote) = pair_over_relay().await;
    for _round in 0..3 {
        let requests = stream::iter(1..=2).map(append).chain(stream::pending());
        let mut streams: Vec<_> = (1..=3)
            .map(|group| {
                let requests = stream::iter(1..=2).map(append).chain(stream::pending());
                remote.append(route(GroupId::Shard(ShardId(group))), requests.boxed())
            })
            .collect();
        drop(requests);
        for answers in &mut streams {
            assert_eq!(answers.next().await, Some(Ok(AppendResponse::Matched(position(1)))));
        }
        relay.broken.notify_one();
        for answers in streams {
            let left: Vec<_> = answers.collect().await;
            let Some(Err(error)) = left.last() else { panic!("{left:?}") };
            assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
        }
    }
}

#[tokio::test]
async fn an_append_that_is_too_large_ends_only_its_stream() {
    let (_node, remote) = pair().await;
    let mut other =
        remote.append(route(GroupId::Placement), stream::iter([append(1)]).chain(stream::pending()).boxed());
    assert!(other.next().await.unwrap().is_ok());
    let mut large = append(1);
    large.entries[2].payload = Payload::Command(vec![0; 50 << 20].into());
    let shard = GroupId::Shard(ShardId(1));
    let answers = remote.append(route(shard), stream::iter([large]).boxed());
    let answers: Vec<_> = answers.collect().await;
    assert!(matches!(answers[..], [Err(Error::Invalid { .. })]), "{answers:?}");
    assert!(other.next().now_or_never().is_none(), "still open");
}

// ---- snapshots ----

fn header() -> SnapshotHeader {
    SnapshotHeader {
        route: route(GroupId::Shard(ShardId(1))),
        vote: vote(6),
        position: position(40),
        membership_position: position(7),
        membership: Bytes::from_static(b"three"),
    }
}

#[tokio::test]
async fn a_snapshot_arrives_completely_or_as_an_error() {
    let (node, remote) = pair().await;
    let chunk = |byte: u8| Ok(Bytes::from(vec![byte; 256 * 1024]));
    let chunks: Vec<_> = (0..40).map(chunk).collect();
    let installed = remote.snapshot(header(), stream::iter(chunks.clone()).boxed()).await;
    assert_eq!(installed, Ok(vote(6)));
    assert_eq!(*node.fake.chunks.lock().unwrap(), chunks);

    node.fake.chunks.lock().unwrap().clear();
    let gone = Error::Internal("the disk is gone".to_owned());
    let failing = stream::iter([chunk(1), Err(gone.clone())]).boxed();
    assert_eq!(remote.snapshot(header(), failing).await, Err(gone));
    node.fake.hanging.notified().await;
    let received = node.fake.chunks.lock().unwrap().clone();
    assert!(matches!(received.last(), Some(Err(Error::Unavailable { .. }))), "{received:?}");
}

// ---- the client listener ----

async fn bare_client(node: &Node) -> KvClient<tonic::transport::Channel> {
    KvClient::connect(format!("http://{}", node.clients)).await.unwrap()
}

#[tokio::test]
async fn writes_without_an_id_get_one_that_errors_contain() {
    let node = start(IdentityCell::of(identity(2))).await;
    let mut client = bare_client(&node).await;
    let put = |key: &'static str| v1::PutRequest { key: key.into(), value: "v".into(), ..Default::default() };
    let response = client.put(put("k")).await.unwrap().into_inner();
    assert_eq!(response.version, 5);
    assert_eq!(response.answered.unwrap().request_id, made_id().0.to_vec());
    let full = client.put(put("no space")).await.unwrap_err();
    assert_eq!(full.code(), Code::ResourceExhausted);
    assert_eq!(status::request_of(&full), Some(made_id()));
    let named = v1::PutRequest { request_id: given_id().0.to_vec().into(), ..put("no space") };
    let full = client.put(named).await.unwrap_err();
    assert_eq!(status::request_of(&full), Some(given_id()));

    let mut late = tonic::Request::new(put("hang"));
    late.set_timeout(Duration::from_millis(1_200));
    let late = client.put(late).await.unwrap_err();
    assert_eq!(late.code(), Code::DeadlineExceeded);
    assert_eq!(status::request_of(&late), Some(made_id()), "our answer came first: {late:?}");
    assert_eq!(status::from_status(&late).unwrap().effect(), Effect::Unknown);

    let deleted = v1::DeleteRequest { key: "k".into(), ..Default::default() };
    let deleted = client.delete(deleted).await.unwrap().into_inner();
    assert!(!deleted.deleted);
}

#[tokio::test]
async fn ids_created_by_a_node_follow_the_clusters_time_and_those_of_clients_do_not_change() {
    let node = start(IdentityCell::of(identity(2))).await;
    let mut client = bare_client(&node).await;
    let put = |request_id: Bytes| v1::PutRequest { key: "clock".into(), request_id, ..Default::default() };
    let written = client.put(put(Bytes::new())).await.unwrap().into_inner();
    let id = made_id().at(CLUSTER_MS);
    assert_eq!(written.answered.unwrap().request_id, id.0.to_vec());

    let own = put(given_id().0.to_vec().into());
    let refusal = client.put(own).await.unwrap_err();
    assert_eq!(status::request_of(&refusal), Some(given_id()));
    let error = status::from_status(&refusal).unwrap();
    assert!(matches!(error, Error::ClockBehind { .. }), "{error}");
}

#[tokio::test]
async fn requests_above_a_limit_are_rejected_with_the_name_of_the_limit() {
    let node = start(IdentityCell::of(identity(2))).await;
    let mut client = bare_client(&node).await;
    let key = |bytes: usize| Bytes::from(vec![b'k'; bytes]);
    let put =
        |key: Bytes, value: usize| v1::PutRequest { key, value: vec![0; value].into(), ..Default::default() };
    let operation = |key: &'static str, value: usize| v1::Operation {
        kind: Some(v1::operation::Kind::Put(v1::operation::Put {
            key: key.into(),
            value: vec![0; value].into(),
        })),
    };
    let write = |operations| v1::WriteRequest { operations, ..Default::default() };
    let mebibyte = 1 << 20;
    let mut refused = Vec::new();
    refused.push(("key", client.put(put(key(0), 1)).await.err()));
    refused.push(("key", client.put(put(key(2_049), 1)).await.err()));
    refused.push(("value", client.put(put(key(1), mebibyte + 1)).await.err()));
    let id = v1::PutRequest { request_id: vec![1; 16].into(), ..put(key(1), 1) };
    refused.push(("request_id", client.put(id).await.err()));
    let id = v1::PutRequest { request_id: vec![1; 3].into(), ..put(key(1), 1) };
    refused.push(("request_id", client.put(id).await.err()));
    let cluster = v1::PutRequest { cluster_id: vec![1; 3].into(), ..put(key(1), 1) };
    refused.push(("cluster_id", client.put(cluster).await.err()));
    refused.push(("operations", client.write(write(vec![])).await.err()));
    let twice = vec![operation("k", 1), operation("k", 2)];
    refused.push(("operations", client.write(write(twice)).await.err()));
    let large = ["a", "b", "c", "d", "e"].map(|key| operation(key, mebibyte)).to_vec();
    refused.push(("request", client.write(write(large)).await.err()));
    let range = Some(v1::KeyRange { start: "b".into(), end: "a".into() });
    let delete = v1::DeleteRangeRequest { range: range.clone(), ..Default::default() };
    refused.push(("range", client.delete_range(delete).await.err()));
    refused.push(("range", client.delete_range(v1::DeleteRangeRequest::default()).await.err()));
    let scan = v1::ScanRequest { range, ..Default::default() };
    refused.push(("range", client.scan(scan).await.err()));
    let keys = vec![key(1); 1_001];
    let batch = v1::BatchGetRequest { keys, ..Default::default() };
    refused.push(("keys", client.batch_get(batch).await.err()));
    let read = v1::GetRequest { key: key(1), read: 77, ..Default::default() };
    refused.push(("read", client.get(read).await.err()));
    for (field, error) in refused {
        let error = error.unwrap_or_else(|| panic!("{field} was not refused"));
        assert_eq!(error.code(), Code::InvalidArgument, "{error:?}");
        let Some(Error::Invalid { field: named, .. }) = status::from_status(&error) else {
            panic!("{error:?}")
        };
        assert_eq!(named, field);
    }
    assert!(node.fake.calls.lock().unwrap().is_empty(), "none of them came through");
    client.put(put(key(2_048), mebibyte)).await.unwrap();
}

#[tokio::test]
async fn an_overloaded_node_rejects_requests_with_a_time_to_wait() {
    let node = start_with(IdentityCell::of(identity(2)), 1, Duration::ZERO).await;
    let remote = GrpcChannel::of_client().address(&node.clients.to_string());
    let hanging = tokio::spawn(remote.call(call(get("hang"))));
    node.fake.hanging.notified().await;
    let refused = remote.call(call(put("k", "v"))).await.unwrap_err();
    assert!(matches!(refused, Error::Overloaded { retry_after, .. } if !retry_after.is_zero()));
    // Requests for the status are still answered.
    remote.call(call(Request::Admin(AdminRequest::Status(StatusQuery::default())))).await.unwrap();
    hanging.abort();
    while remote.call(call(put("k", "v"))).await.is_err() {}
}

#[tokio::test]
async fn health_reflects_readiness_and_reflection_lists_every_service() {
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::health_client::HealthClient;
    let node = start(IdentityCell::of(identity(2))).await;
    let endpoint = tonic::transport::Endpoint::new(format!("http://{}", node.clients)).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let mut health = HealthClient::new(channel.clone());
    let asked = HealthCheckRequest { service: "quorate.v1.Kv".to_owned() };
    let mut watching = health.watch(asked).await.unwrap().into_inner();
    let mut next = async || watching.message().await.unwrap().unwrap().status();
    while next().await != ServingStatus::NotServing {}
    node.ready.send(true).unwrap();
    while next().await != ServingStatus::Serving {}
    node.ready.send(false).unwrap();
    while next().await != ServingStatus::NotServing {}

    macro_rules! services {
        ($version:ident) => {{
            use server_reflection_client::ServerReflectionClient;
            use tonic_reflection::pb::$version::*;
            let list = server_reflection_request::MessageRequest::ListServices(String::new());
            let request = ServerReflectionRequest { host: String::new(), message_request: Some(list) };
            let mut client = ServerReflectionClient::new(channel.clone());
            let asked = stream::iter([request]);
            let mut answers = client.server_reflection_info(asked).await.unwrap().into_inner();
            let answer = answers.message().await.unwrap().unwrap().message_response.unwrap();
            format!("{answer:?}")
        }};
    }
    for services in [services!(v1), services!(v1alpha)] {
        for service in
            ["quorate.v1.Kv", "quorate.v1.Cluster", "quorate.v1.Placement", "grpc.health.v1.Health"]
        {
            assert!(services.contains(service), "{services}");
        }
    }
}

#[tokio::test]
async fn reflection_describes_the_details_of_errors() {
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let node = start(IdentityCell::of(identity(2))).await;
    let endpoint = tonic::transport::Endpoint::new(format!("http://{}", node.clients)).unwrap();
    let mut client = ServerReflectionClient::new(endpoint.connect().await.unwrap());

    for symbol in ["google.rpc.ErrorInfo", "google.rpc.RetryInfo", "google.protobuf.Duration"] {
        let message_request = Some(MessageRequest::FileContainingSymbol(symbol.to_owned()));
        let asked = stream::iter([ServerReflectionRequest { host: String::new(), message_request }]);
        let mut answers = client.server_reflection_info(asked).await.unwrap().into_inner();
        let answer = answers.message().await.unwrap().unwrap().message_response;
        assert!(matches!(answer, Some(MessageResponse::FileDescriptorResponse(_))), "{symbol}: {answer:?}");
    }
}

// ---- routes ----

/// Watches node 2's routes. The first answers are `answers`.
async fn watched(answers: Vec<Result<Response>>) -> (Node, tonic::Streaming<v1::WatchRoutesResponse>) {
    let node = start(IdentityCell::of(identity(2))).await;
    node.fake.routes.lock().unwrap().extend(answers);
    let endpoint = tonic::transport::Endpoint::new(format!("http://{}", node.clients)).unwrap();
    let mut client = PlacementClient::new(endpoint.connect().await.unwrap());
    let request = v1::WatchRoutesRequest::default();
    let watch = client.watch_routes(request).await.unwrap().into_inner();
    (node, watch)
}

#[tokio::test]
async fn a_watch_returns_all_routes_in_batches_and_then_changes() {
    let route = || shard_route(Some(NodeId(1)));
    let (node, mut watch) = watched(vec![
        Ok(Response::Routing(RoutingResponse::Routes(7, vec![route(); 2_500]))),
        Ok(Response::Routing(RoutingResponse::Routes(7, Vec::new()))),
        Ok(Response::Routing(RoutingResponse::Routes(9, vec![route()]))),
        Err(Error::unavailable("the node", "it is stopping")),
    ])
    .await;
    for count in [800, 800, 800, 100, 1] {
        let message = watch.message().await.unwrap().unwrap();
        assert_eq!(message.routes.len(), count);
    }
    let error = watch.message().await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable);
    let calls = node.fake.calls.lock().unwrap();
    let asked = calls.iter().map(|call| format!("{:?}", call.request));
    let asked: Vec<String> = asked.collect();
    assert_eq!(
        asked,
        ["Routing(Routes(0))", "Routing(Routes(7))", "Routing(Routes(7))", "Routing(Routes(9))"]
    );
}

#[tokio::test]
async fn a_watch_ends_with_the_listener() {
    let all = Response::Routing(RoutingResponse::Routes(99, vec![shard_route(None)]));
    let (node, mut watch) = watched(vec![Ok(all)]).await;
    assert!(watch.message().await.unwrap().is_some());
    node.fake.hanging.notified().await;
    node.stop.cancel();
    assert!(watch.message().await.unwrap().is_none());
}

// ---- scans ----

fn fill(node: &Node, keys: usize, value: usize) {
    let mut all = node.fake.keys.lock().unwrap();
    for number in 0..keys {
        let value = Bytes::from(vec![b'v'; value]);
        let version = Timestamp(3);
        all.insert(format!("{number:06}").into(), Versioned { value, version });
    }
}

async fn scan(node: &Node, request: v1::ScanRequest) -> Vec<v1::ScanResponse> {
    let mut client = bare_client(node).await;
    let scan_pages = client.scan(request).await.unwrap().into_inner();
    scan_pages.map(|scan_page| scan_page.unwrap()).collect().await
}

fn keys(scan_pages: &[v1::ScanResponse]) -> Vec<&[u8]> {
    let items = scan_pages.iter().flat_map(|scan_page| &scan_page.items);
    items.map(|item| item.key.as_ref()).collect()
}

#[tokio::test]
async fn a_scan_returns_pages_of_one_snapshot_and_can_continue_after_a_limit() {
    let node = start(IdentityCell::of(identity(2))).await;
    fill(&node, 3_500, 10);
    let all = scan(&node, v1::ScanRequest::default()).await;
    assert_eq!(all.len(), 4);
    assert_eq!(keys(&all).len(), 3_500);
    assert!(keys(&all).is_sorted());
    assert!(all[3].resume.is_none());
    let calls = node.fake.calls.lock().unwrap().clone();
    let timestamps = calls.iter().map(|call| match &call.request {
        Request::Keys(KeyRequest::Scan(scan)) => scan.snapshot.as_ref().map(|snapshot| snapshot.as_of),
        other => panic!("{other:?}"),
    });
    let first = Some(Timestamp(555));
    assert_eq!(timestamps.collect::<Vec<_>>(), [None, first, first, first]);

    for reverse in [false, true] {
        let mut request = v1::ScanRequest { limit: 1_200, reverse, ..Default::default() };
        let mut seen = Vec::new();
        loop {
            let scan_pages = scan(&node, request.clone()).await;
            seen.extend(keys(&scan_pages).into_iter().map(<[u8]>::to_vec));
            let last = scan_pages.last().unwrap();
            request.as_of = last.resume_as_of;
            request.border = last.resume_border.clone();
            request.range = last.resume.clone();
            if request.range.is_none() {
                break;
            }
            assert_eq!(keys(&scan_pages).len(), 1_200);
        }
        assert_eq!(seen.len(), 3_500, "reverse: {reverse}");
        assert!(if reverse { seen.is_sorted_by(|a, b| a > b) } else { seen.is_sorted() });
    }

    let prefix = v1::ScanRequest { prefix: "0000".into(), keys_only: true, ..Default::default() };
    assert_eq!(keys(&scan(&node, prefix).await).len(), 100);
    let bytes = v1::ScanRequest { limit_bytes: 100, ..Default::default() };
    assert_eq!(keys(&scan(&node, bytes).await).len(), 6, "of 16 bytes each");
}

#[tokio::test]
async fn a_scan_of_deleted_keys_says_where_to_continue_before_its_deadline() {
    let node = start(IdentityCell::of(identity(2))).await;
    let range = Some(v1::KeyRange { start: "deleted".into(), end: Bytes::new() });
    let mut request =
        tonic::Request::new(v1::ScanRequest { range: range.clone(), one_cut: true, ..Default::default() });
    request.set_timeout(Duration::from_secs(4));

    let mut pages = bare_client(&node).await.scan(request).await.unwrap().into_inner();
    let page = pages.message().await.unwrap().unwrap();
    assert_eq!((page.resume, page.resume_as_of), (range, 555));
    assert_eq!(pages.message().await.unwrap(), None);
}

#[tokio::test]
async fn a_scan_reads_one_snapshot_per_shard_and_a_single_snapshot_ends_with_its_shard() {
    let node = start(IdentityCell::of(identity(2))).await;
    fill(&node, 3_500, 10);
    *node.fake.border.lock().unwrap() = Some("001500".into());
    let all = scan(&node, v1::ScanRequest::default()).await;
    let sizes = all.iter().map(|scan_page| scan_page.items.len());
    assert_eq!(sizes.collect::<Vec<_>>(), [1_000, 500, 1_000, 1_000]);
    assert!(keys(&all).is_sorted());
    let goes_on = all.iter().map(|scan_page| scan_page.resume_as_of);
    assert_eq!(goes_on.collect::<Vec<_>>(), [555, 0, 555, 0]);
    let calls = node.fake.calls.lock().unwrap().clone();
    let timestamps = calls.iter().map(|call| match &call.request {
        Request::Keys(KeyRequest::Scan(scan)) => scan.snapshot.as_ref().map(|snapshot| snapshot.as_of),
        other => panic!("{other:?}"),
    });
    let first = Some(Timestamp(555));
    assert_eq!(timestamps.collect::<Vec<_>>(), [None, first, None, first]);

    let one_snapshot = v1::ScanRequest { one_cut: true, ..Default::default() };
    let scan_pages = scan(&node, one_snapshot).await;
    assert_eq!(keys(&scan_pages).len(), 1_500);
    let resume = scan_pages[1].resume.clone().unwrap();
    assert_eq!((&resume.start[..], scan_pages[1].resume_as_of), (&b"001500"[..], 0));
    // A limit in bytes applies to the whole scan, not to each shard.
    let bytes = v1::ScanRequest {
        limit_bytes: 16 * 4,
        range: Some(v1::KeyRange { start: "001498".into(), end: Bytes::new() }),
        ..Default::default()
    };
    assert_eq!(keys(&scan(&node, bytes).await).len(), 4, "of 16 bytes each");
}

#[tokio::test]
async fn a_scan_reads_ahead_only_a_little_for_a_slow_client() {
    let node = start(IdentityCell::of(identity(2))).await;
    fill(&node, 2_000, 100_000);
    let endpoint = tonic::transport::Endpoint::new(format!("http://{}", node.clients)).unwrap();
    let channel = endpoint.initial_stream_window_size(64 * 1024).connect().await.unwrap();
    let mut client = KvClient::new(channel);
    let mut scan_pages = client.scan(v1::ScanRequest::default()).await.unwrap().into_inner();
    scan_pages.message().await.unwrap().unwrap();
    // Other requests on the same connection continue. They also measure the time.
    for _call in 0..100 {
        let get = v1::GetRequest { key: "000001".into(), ..Default::default() };
        client.get(get).await.unwrap();
    }
    let read = node.fake.pages.load(Ordering::SeqCst);
    assert!(read <= 4, "{read} of 1,000 portions were read");
    scan_pages.message().await.unwrap().unwrap();
}

// ---- shutdown ----

#[tokio::test]
async fn a_closing_listener_lets_requests_finish_within_the_grace_period() {
    let node = start_with(IdentityCell::of(identity(2)), 10, Duration::from_millis(300)).await;
    let remote = GrpcChannel::of_client().address(&node.clients.to_string());
    let hanging = tokio::spawn(remote.call(call(put("hang", "v"))));
    node.fake.hanging.notified().await;
    let channel = GrpcChannel::of_node(IdentityCell::of(identity(1)));
    channel.learn(node.member());
    let requests = stream::iter([append(1)]).chain(stream::pending()).boxed();
    let mut appends = channel.node(NodeId(2)).append(route(GroupId::Placement), requests);
    assert!(appends.next().await.unwrap().is_ok());

    node.stop.cancel();
    let ended = appends.next().await.unwrap();
    assert!(matches!(ended, Err(Error::Unavailable { .. })), "{ended:?}");
    assert!(!hanging.is_finished());
    for served in node.served {
        served.await.unwrap().unwrap();
    }
    let cut_off = hanging.await.unwrap().unwrap_err();
    assert!(matches!(cut_off, Error::Unknown { .. }), "{cut_off:?}");
    assert!(TcpStream::connect(node.clients).await.is_err(), "the listener is still open");
}
