//! Messages between replicas of one Raft group. Pure.

use std::time::Duration;

use bytes::Bytes;

use quorate_base::types::log::{LogEntry, Vote};
use quorate_base::types::{GroupId, NodeId, Position, ReplicaId};

use crate::wire::request::{Audience, Request, Requests, Response, TypedRequest, requests};

/// Sender and receiver of a Raft message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Route {
    /// The group of both replicas.
    pub group: GroupId,
    /// The sending replica.
    pub from: ReplicaId,
    /// The receiving replica.
    pub to: ReplicaId,
}

requests! {
    /// A Raft message.
    #[derive(Debug, Clone, PartialEq, Eq)]
    RaftRequest => RaftResponse;

    /// Requests a vote or a pre-vote.
    vote: Vote(request: VoteRequest) -> vote: VoteResponse;
    /// Sends one append outside of the pipeline, usually a heartbeat.
    append: Append(request: AppendRequest) -> result: AppendResponse;
    /// Returns the last term in which the replica voted or followed a leader; 0 if there is none yet.
    term: Term -> term: u64;
    /// Asks the receiver to become the leader. Returns whether it accepts.
    become_leader: BecomeLeader(offer: BecomeLeader) -> accepts: bool;
}

impl Requests for (Route, RaftRequest) {
    type Response = RaftResponse;
}

impl Audience for (Route, RaftRequest) {
    fn into_request(self) -> Request {
        let (route, request) = self;
        Request::Raft(route, request)
    }

    fn response_in(response: Response) -> Option<RaftResponse> {
        match response {
            Response::Raft(response) => Some(response),
            _ => None,
        }
    }
}

impl Route {
    /// Addresses a message with this route.
    pub fn message<A>(self, message: TypedRequest<A, RaftRequest>) -> TypedRequest<A, (Route, RaftRequest)> {
        message.map(|message| (self, message))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoteRequest {
    /// The vote that the candidate requests.
    pub vote: Vote,
    /// Position of the candidate's last log entry.
    pub last: Option<Position>,
    /// Whether the leader started this election to transfer its leadership.
    pub leadership_transfer: bool,
    /// Pre-vote: the receiver reports whether it would grant the vote, and changes nothing.
    pub pre_vote: bool,
}

/// The response to a [`VoteRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoteResponse {
    /// The voter's current vote.
    pub vote: Vote,
    /// Position of the voter's last log entry.
    pub last: Option<Position>,
    /// Whether the vote is granted.
    pub granted: bool,
}

/// Appends log entries. Without entries it is a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendRequest {
    /// The leader's vote.
    pub vote: Vote,
    /// Position of the entry before `entries`.
    pub previous: Option<Position>,
    /// The entries, in log order without gaps.
    pub entries: Vec<LogEntry>,
    /// Position of the last committed entry that the leader knows.
    pub committed: Option<Position>,
    /// The leader keeps the entries after this one for replicas that lag, and so should the receiver. 0: unknown.
    pub purged_index: u64,
}

/// The response to an [`AppendRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendResponse {
    /// Both logs are equal up to this position.
    Matched(Option<Position>),
    /// The logs differ at this position.
    Conflict(Position),
    /// The receiver has seen a higher vote.
    HigherVote(Vote),
}

/// A heartbeat of a quiet group: one whose log has not changed for a while. The receiver compares it with the
/// state of its replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuietHeartbeat {
    /// The leader and the receiver.
    pub route: Route,
    /// The term of the leader.
    pub term: u64,
    /// Position of the leader's last log entry, which it has applied.
    pub last: Position,
}

/// The quiet heartbeats that one node sends to another in one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuietHeartbeats {
    pub heartbeats: Vec<QuietHeartbeat>,
    /// The message also counts as a heartbeat for the replicas that have accepted a heartbeat with this list
    /// number.
    pub list: u64,
}

/// The response to [`QuietHeartbeats`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuietAnswer {
    /// The receivers whose state differs. They need heartbeats through openraft.
    pub rejected: Vec<ReplicaId>,
}

/// What a follower tells its leader when it asks for a read position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Confirmation {
    /// The follower.
    pub replica: ReplicaId,
    /// The last term in which it voted or followed a leader, read after its readers had begun to wait.
    pub term: u64,
}

/// Asks a replica to start an election and become the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BecomeLeader {
    /// The vote of the current leader.
    pub vote: Vote,
    /// The designated successor.
    pub to: ReplicaId,
    /// The successor accepts only if its log contains this position.
    pub last: Option<Position>,
    /// The receiver reports whether it would accept, and changes nothing.
    pub dry_run: bool,
}

/// How well a node could lead.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fitness {
    /// How long a sync of its log takes at present.
    pub sync: Duration,
    /// How long its replica takes at present to apply a committed entry. Zero if the request names no replica.
    pub apply: Duration,
    /// The nodes that have not answered its last call.
    pub silent_nodes: Vec<NodeId>,
    /// Whether it would soon transfer the leadership again, for example because it is being drained.
    pub avoids_leadership: bool,
    /// The number of running nodes that it cannot call, or that cannot call it.
    pub broken_links: u32,
    /// How many of the `broken_links` have been broken for some seconds.
    pub lasting_broken_links: u32,
    /// Whether it has too little disk space for puts.
    pub refuses_puts: bool,
    /// The nodes that have reported a late sync to it.
    pub late_nodes: Vec<NodeId>,
}

impl Fitness {
    /// How long a write would wait for the node.
    pub fn delay(&self) -> Duration {
        self.sync.max(self.apply)
    }
}

/// The first message of a snapshot; the chunks follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// Sender and receiver.
    pub route: Route,
    /// The leader's vote.
    pub vote: Vote,
    /// Position of the last log entry that the snapshot covers.
    pub position: Option<Position>,
    /// Position of the log entry with `membership`.
    pub membership_position: Option<Position>,
    /// The membership at `position`, encoded by `raft/`.
    pub membership: Bytes,
}
