//! Groups whose other voters respond but do not replicate or lead.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use tempfile::TempDir;
use tokio::sync::mpsc;

use quorate_api::error::{Effect, Error, Result};
use quorate_api::wire::request::{
    AppendRequest, AppendResponse, Call, Channel, InternalRequest, InternalResponse, RaftRequest,
    RaftResponse, Request, Response, Route, Service, SnapshotHeader, VoteResponse,
};
use quorate_base::types::log::{LogEntry, Payload, Vote};
use quorate_base::types::shard::Replica;
use quorate_base::types::{GroupId, NodeId, Position, ReplicaId};
use quorate_storage::machine::Membership;
use quorate_storage::wal::Wal;

use crate::raft::config::TypeConfig;
use crate::raft::network::Network;
use crate::raft::replica_creation::ReplicaCreations;
use crate::raft::suite::{group_with, leading, new_storage, put};
use crate::raft::{Group, Leadership, convert};

/// See `Group::elected_within`.
const ELECTED_WITHIN: Duration = Duration::from_millis(150);

/// A voter that grants votes and answers heartbeats but stores no new entries. Asked for its term, it reports
/// a later leader. It accepts a leadership transfer without standing for election, unless it refuses it from
/// the start.
#[derive(Clone)]
struct FaultyVoter {
    /// Whether it rejects all votes instead.
    denies_votes: bool,
    /// The replica that refuses leadership.
    refuses_leadership: Option<ReplicaId>,
    leadership_offers: mpsc::UnboundedSender<ReplicaId>,
    /// How many streams of entries were opened to it.
    streams_opened: Arc<AtomicU64>,
    /// The last committed index that a heartbeat contained.
    committed: Arc<AtomicU64>,
}

impl Channel for FaultyVoter {
    fn node(&self, _id: NodeId) -> Arc<dyn Service> {
        Arc::new(self.clone())
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        unreachable!("unexpected connection to {address}")
    }

    fn learn(&self, _member: quorate_base::types::node::Member) {}
}

impl Service for FaultyVoter {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let answer = match call.request {
            Request::Raft(_, RaftRequest::Vote(asked)) => {
                Ok(Response::Raft(RaftResponse::Vote(VoteResponse {
                    vote: asked.vote,
                    last: None,
                    granted: !self.denies_votes,
                })))
            }
            Request::Raft(_, RaftRequest::Append(heartbeat)) => {
                let committed = heartbeat.committed.map_or(0, |position| position.index);
                self.committed.store(committed, Ordering::SeqCst);
                Ok(Response::Raft(RaftResponse::Append(AppendResponse::Matched(heartbeat.previous))))
            }
            Request::Raft(_, RaftRequest::Term) => Ok(Response::Raft(RaftResponse::Term(u64::MAX))),
            Request::Raft(route, RaftRequest::BecomeLeader(offer)) => {
                if offer.to == route.to && !offer.dry_run {
                    self.leadership_offers.send(offer.to).unwrap();
                }
                Ok(Response::Raft(RaftResponse::BecomeLeader(self.refuses_leadership != Some(route.to))))
            }
            // So that all heartbeats go through openraft.
            Request::Internal(InternalRequest::QuietHeartbeats(quiet)) => {
                let answer = crate::raft::HeardLists::default().answer(&quiet, |_| None);
                Ok(Response::Internal(InternalResponse::QuietHeartbeats(answer)))
            }
            other => Err(Error::Internal(format!("unexpected request {other:?}"))),
        };
        std::future::ready(answer).boxed()
    }

    fn append(
        &self,
        _route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        self.streams_opened.fetch_add(1, Ordering::SeqCst);
        let first = requests.take(1);
        let answer = first.map(|request| Ok(AppendResponse::Matched(request.previous)));
        answer.chain(stream::pending()).boxed()
    }

    fn snapshot(
        &self,
        _snapshot: SnapshotHeader,
        _chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        std::future::pending().boxed()
    }
}

/// A leader with `count` faulty voters, its term, and the resources that must outlive it.
async fn leader_with_faulty_voters(count: u64) -> (Group, u64, Setup) {
    leader_with_refusing_voter(count, None).await
}

async fn leader_with_refusing_voter(
    count: u64,
    refuses_leadership: Option<ReplicaId>,
) -> (Group, u64, Setup) {
    let (engine, wal, directory) = new_storage().await;
    let replicas: Vec<Replica> =
        (1..=count + 1).map(|number| Replica { id: ReplicaId(number), node: NodeId(number) }).collect();
    let members = Membership::of(&replicas);
    let (leadership_offers, offers) = mpsc::unbounded_channel();
    let voter = Arc::new(FaultyVoter {
        denies_votes: false,
        refuses_leadership,
        leadership_offers,
        streams_opened: Arc::default(),
        committed: Arc::default(),
    });
    let (group, _) = group_with(&engine, &wal, members, voter).await;
    let term = leading(&group).await;
    let setup = Setup { offers, _storage: (directory, wal) };
    (group, term, setup)
}

struct Setup {
    /// The replicas that the leader has asked to lead.
    offers: mpsc::UnboundedReceiver<ReplicaId>,
    _storage: (TempDir, Wal),
}

/// openraft sends one request, and the leader proposes nothing after that. If it were lost, the group would
/// have no leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_leadership_transfer_is_repeated_until_another_replica_leads() {
    let (group, term, mut setup) = leader_with_faulty_voters(2).await;
    // As on a node, where a leader has no permit for elections.
    group.inner.stop_elections();
    let (second, third) = (ReplicaId(2), ReplicaId(3));
    let time_limit = Duration::from_secs(10);
    let transferred = async {
        // The transfer fails until the successor has responded to the leader.
        while group.transfer_leader(Some(NodeId(2))).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(time_limit, transferred).await.unwrap();
    for expected in [second, second, third, second] {
        let offered = tokio::time::timeout(time_limit, setup.offers.recv()).await;
        assert_eq!(offered.unwrap(), Some(expected));
    }
    let heartbeat = AppendRequest {
        vote: Vote { term: term + 1, replica: third, committed: true },
        previous: Some(Position { term: 1, index: 1 }),
        entries: Vec::new(),
        committed: None,
        purged_index: 0,
    };
    group.append(heartbeat).await.unwrap();
    let mut leadership = group.leadership();
    let follows = |now: &Leadership| matches!(now, Leadership::Following { .. });
    leadership.wait_for(follows).await.unwrap();
    // One request may still be in flight.
    while tokio::time::timeout(ELECTED_WITHIN / 2, setup.offers.recv()).await.is_ok() {}
    let more = tokio::time::timeout(4 * ELECTED_WITHIN, setup.offers.recv()).await;
    assert!(more.is_err(), "it still asks although another replica leads");
}

/// After a transfer to a replica that never leads, the group would accept no writes.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_keeps_leading_when_the_successor_refuses() {
    let second = ReplicaId(2);
    let (group, term, mut setup) = leader_with_refusing_voter(2, Some(second)).await;
    let refused = async {
        loop {
            let error = group.transfer_leader(Some(NodeId(2))).await.unwrap_err();
            // Before that, the error says that the voter has not responded yet.
            if error.to_string().contains("refuses leadership now") {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    let time_limit = Duration::from_secs(10);
    tokio::time::timeout(time_limit, refused).await.unwrap();
    let result = group.propose(term, put(1).encode()).await.unwrap();
    assert!(setup.offers.try_recv().is_err(), "it was asked to lead");
    drop(result);
    let transferred = async {
        while group.transfer_leader(None).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(time_limit, transferred).await.unwrap();
    let offered = tokio::time::timeout(time_limit, setup.offers.recv()).await;
    assert_eq!(offered.unwrap(), Some(ReplicaId(3)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_reports_voters_that_do_not_respond() {
    let (group, _, _setup) = leader_with_faulty_voters(2).await;
    // Replica 4 does not exist.
    let asked = [1, 2, 3, 4].map(ReplicaId).into();
    let known = async {
        while group.unavailable_among(&asked, 0, ELECTED_WITHIN).unwrap() != [ReplicaId(4)] {
            tokio::task::yield_now().await;
        }
    };
    let known = tokio::time::timeout(Duration::from_secs(10), known);
    known.await.expect("the other voters answer each heartbeat");
}

/// One of two voters is no majority, and the other one has observed a later leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_fails_when_a_needed_voter_reports_a_later_term() {
    let (group, _, _setup) = leader_with_faulty_voters(1).await;
    let refused = group.read_position().await.unwrap_err();
    assert!(matches!(refused, Error::NotLeader { .. }), "{refused:?}");
}

/// The next leader lacks the write, but a third replica may have it, so a later leader may still commit it.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_discarded_by_the_next_leader_has_an_unknown_outcome() {
    let (group, term, _setup) = leader_with_faulty_voters(1).await;
    // The leader accepts no write before the others have answered its first heartbeat.
    let raft = group.inner.raft();
    let confirmed = async {
        while raft.get_read_linearizer(openraft::ReadPolicy::ReadIndex).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    let confirmed = tokio::time::timeout(Duration::from_secs(10), confirmed);
    confirmed.await.unwrap();
    let result = group.propose(term, put(1).encode()).await.unwrap();
    let first = Position { term: term + 1, index: 2 };
    let append = AppendRequest {
        vote: Vote { term: term + 1, replica: ReplicaId(2), committed: true },
        previous: Some(Position { term: 1, index: 1 }),
        entries: vec![LogEntry { position: first, payload: Payload::Blank }],
        committed: None,
        purged_index: 0,
    };
    let taken = group.append(append).await.unwrap();
    assert_eq!(taken, AppendResponse::Matched(Some(first)));
    let result = tokio::time::timeout(Duration::from_secs(10), result).await;
    assert_eq!(result.unwrap().unwrap_err().effect(), Effect::Unknown, "the write may still be committed");
}

/// A replica's network and the only voter behind it, which rejects votes and records requests.
fn network() -> (Network, FaultyVoter) {
    let voter = FaultyVoter {
        denies_votes: true,
        refuses_leadership: None,
        leadership_offers: mpsc::unbounded_channel().0,
        streams_opened: Arc::default(),
        committed: Arc::default(),
    };
    let network = Network {
        group: GroupId::Placement,
        from: ReplicaId(1),
        channel: Arc::new(voter.clone()),
        held_log: Arc::default(),
        acknowledgements: Arc::default(),
        copies: Arc::default(),
        applied: tokio::sync::watch::channel(None).1,
        creations: Arc::new(ReplicaCreations::new(Arc::new(|| None))),
        snapshot_throttle: Arc::default(),
        voter_readers: Arc::default(),
        read_replica_readers: Arc::default(),
    };
    (network, voter)
}

/// An append request without entries from the leader of term 1.
fn empty(committed: Option<Position>) -> AppendEntriesRequest<TypeConfig> {
    let append = AppendRequest {
        vote: Vote { term: 1, replica: ReplicaId(1), committed: true },
        previous: committed,
        entries: Vec::new(),
        committed,
        purged_index: 0,
    };
    convert::to_raft_append(append).unwrap()
}

/// After an error openraft waits before it creates a request. Until then no stream may be opened, since it
/// could fail again at once.
#[tokio::test]
async fn a_stream_of_entries_is_opened_with_its_first_request() {
    let (mut network, voter) = network();
    let mut sender = network.new_client(ReplicaId(2), &NodeId(2)).await;
    let (requests, input) = futures::channel::mpsc::unbounded();
    let option = RPCOption::new(Duration::from_secs(10));
    let mut answers = sender.stream_append(input, option).await.unwrap();
    assert!(answers.next().now_or_never().is_none());
    assert_eq!(voter.streams_opened.load(Ordering::SeqCst), 0);
    requests.unbounded_send(empty(None)).unwrap();
    assert!(answers.next().await.unwrap().is_ok());
    assert_eq!(voter.streams_opened.load(Ordering::SeqCst), 1);
}

/// While there are no writes, only heartbeats tell a follower that its last entry is committed.
#[tokio::test]
async fn a_heartbeat_contains_the_committed_position() {
    let (mut network, voter) = network();
    let mut sender = network.new_heartbeat_client(ReplicaId(2), &NodeId(2)).await;
    let heartbeat = empty(Some(Position { term: 1, index: 7 }));
    let option = RPCOption::new(Duration::from_secs(10));
    let heartbeats = Box::pin(stream::iter([heartbeat]));
    let mut answers = sender.stream_append(heartbeats, option).await.unwrap();
    let answer = answers.next().await.unwrap().unwrap();
    answer.unwrap();
    assert_eq!(voter.committed.load(Ordering::SeqCst), 7);
}

#[tokio::test]
async fn a_rejected_vote_is_not_counted_as_granted() {
    let (mut network, _voter) = network();
    let mut sender = network.new_client(ReplicaId(2), &NodeId(2)).await;
    let own = Vote { term: 1, replica: ReplicaId(1), committed: false };
    let request = VoteRequest::new(convert::to_raft_vote(own), None);
    let option = RPCOption::new(Duration::from_secs(10));
    let answer = sender.vote(request, option).await.unwrap();
    assert!(!answer.vote_granted);
}
