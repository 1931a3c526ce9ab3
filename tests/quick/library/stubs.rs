//! Stubs of replicas. The test determines how they vote and which entries they accept.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use quorate::error::{Error, Result};
use quorate::raft::HeardLists;
use quorate::types::log::Vote;
use quorate::types::{NodeId, Position};
use quorate::wire::request::{
    AppendRequest, AppendResponse, Call, InternalRequest, InternalResponse, RaftRequest, RaftResponse,
    Request, Response, Route, Service, SnapshotHeader, VoteRequest, VoteResponse,
};
use tokio::sync::watch;

use super::network::{Network, unexpected};

/// How a stub answers a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VoteAnswer {
    /// It grants its vote.
    Grants,
    /// It returns the candidate's vote as the newest it has seen, but does not grant its own, because its log
    /// is longer.
    Rejects,
}

/// A stub of a replica. Clones share their state.
#[derive(Clone)]
pub struct StubReplica {
    state: Arc<Mutex<State>>,
    /// The last entry that it has. It acknowledges later entries when this value rises.
    has: watch::Sender<u64>,
}

struct State {
    manner: VoteAnswer,
    /// The last entry that it has received.
    sent: u64,
    /// The last entry that the leader has reported as committed.
    committed: u64,
    votes_asked: u64,
    /// The term that it reports. With `None`, requests for it get no answer.
    reported_term: Option<u64>,
}

impl StubReplica {
    /// Adds a stub on a node. It has the first entry, like every new replica.
    pub fn put(network: &Network, node: u64, manner: VoteAnswer) -> StubReplica {
        let state = State { manner, sent: 1, committed: 0, votes_asked: 0, reported_term: None };
        let stub = StubReplica { state: Arc::new(Mutex::new(state)), has: watch::Sender::new(1) };
        network.put(NodeId(node), Arc::new(stub.clone()));
        stub
    }

    /// Changes the answer to candidates.
    pub fn set_vote_answer(&self, manner: VoteAnswer) {
        self.with_state(|state| state.manner = manner);
    }

    /// Changes the reported term. With `None`, requests for it get no answer.
    pub fn set_term(&self, term: Option<u64>) {
        self.with_state(|state| state.reported_term = term);
    }

    /// Accepts the entries up to this one.
    pub fn take(&self, upto: u64) {
        self.has.send_if_modified(|has| {
            let is_more = *has < upto;
            *has = upto.max(*has);
            is_more
        });
    }

    /// The last entry that it has.
    pub fn has(&self) -> u64 {
        *self.has.borrow()
    }

    /// The last entry that it has received.
    pub fn sent(&self) -> u64 {
        self.with_state(|state| state.sent)
    }

    /// The last entry that the leader has reported as committed.
    pub fn committed(&self) -> u64 {
        self.with_state(|state| state.committed)
    }

    /// The number of vote requests, without pre-votes.
    pub fn votes_asked(&self) -> u64 {
        self.with_state(|state| state.votes_asked)
    }

    fn vote(&self, asked: VoteRequest) -> VoteResponse {
        self.with_state(|state| {
            state.votes_asked += u64::from(!asked.pre_vote);
            let longer = Position { term: asked.vote.term, index: 1_000 };
            match state.manner {
                VoteAnswer::Rejects if !asked.pre_vote => {
                    VoteResponse { vote: asked.vote, last: Some(longer), granted: false }
                }
                VoteAnswer::Grants | VoteAnswer::Rejects => {
                    VoteResponse { vote: asked.vote, last: None, granted: true }
                }
            }
        })
    }

    fn receive(&self, request: &AppendRequest) {
        let committed = request.committed.map_or(0, |position| position.index);
        let last = request.entries.last().map(|entry| entry.position.index);
        self.with_state(|state| {
            state.committed = state.committed.max(committed);
            state.sent = state.sent.max(last.unwrap_or(0));
        });
    }

    fn with_state<T>(&self, with_state: impl FnOnce(&mut State) -> T) -> T {
        with_state(&mut self.state.lock().expect("nothing panics under this lock"))
    }
}

/// The position of the last entry in a request.
fn end_of(request: &AppendRequest) -> Option<Position> {
    let last = request.entries.last().map(|entry| entry.position);
    last.or(request.previous)
}

impl Service for StubReplica {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let answer = match call.request {
            Request::Raft(_, RaftRequest::Vote(asked)) => {
                Ok(Response::Raft(RaftResponse::Vote(self.vote(asked))))
            }
            Request::Raft(_, RaftRequest::Append(request)) => {
                self.receive(&request);
                let end = end_of(&request);
                Ok(Response::Raft(RaftResponse::Append(AppendResponse::Matched(end))))
            }
            Request::Raft(_, RaftRequest::Term) => match self.with_state(|state| state.reported_term) {
                Some(term) => Ok(Response::Raft(RaftResponse::Term(term))),
                None => return std::future::pending().boxed(),
            },
            // So that all heartbeats go through openraft.
            Request::Internal(InternalRequest::QuietHeartbeats(quiet)) => {
                let answer = HeardLists::default().answer(&quiet, |_| None);
                Ok(Response::Internal(InternalResponse::QuietHeartbeats(answer)))
            }
            other => unexpected(&other),
        };
        std::future::ready(answer).boxed()
    }

    fn append(
        &self,
        _route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        let stub = self.clone();
        let heard = requests.map(move |request| {
            stub.receive(&request);
            let (end, mut has) = (end_of(&request), stub.has.subscribe());
            async move {
                let needed = end.map_or(0, |end| end.index);
                let _ = has.wait_for(|has| *has >= needed).await;
                Ok(AppendResponse::Matched(end))
            }
        });
        heard.buffered(64).boxed()
    }

    fn snapshot(
        &self,
        _header: SnapshotHeader,
        _chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        async move {
            tokio::time::sleep(Duration::from_millis(20)).await;
            Err(Error::Internal("a puppet takes no snapshot".to_owned()))
        }
        .boxed()
    }
}
