//! openraft's network, backed by [`Channel`]: sends one replica's messages to another.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use quorate_api::error::Error;
use quorate_api::wire::request;
use quorate_api::wire::request::{AppendResponse, Call, Channel, RaftRequest, Route, Service, TypedRequest};
use quorate_base::env::tasks::offload;
use quorate_base::env::throttle::SnapshotThrottle;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::SnapshotWay;
use quorate_base::types::log::Vote;
use quorate_base::types::{GroupId, NodeId, Position, ReplicaId, ReplicaKind, shard};
use quorate_storage::machine::SnapshotSource;

use crate::raft::acknowledged::{Acknowledged, Acknowledgements};
use crate::raft::commits::{FollowerReaders, join_commits};
use crate::raft::config::{RaftVote, Snapshot, TypeConfig};
use crate::raft::convert;
use crate::raft::copies::Copies;
use crate::raft::held_log::{HeldLog, SnapshotProgress};
use crate::raft::replica_creation::{ReplicaCreations, ReplicaCreator};
use crate::raft::state_machine::SnapshotData;

/// A group that applies no entry for this time is idle, or waits for a majority.
pub(super) const STALLED_AFTER: Duration = Duration::from_millis(500);

/// Creates the senders of one replica.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) group: GroupId,
    pub(super) from: ReplicaId,
    pub(super) channel: Arc<dyn Channel>,
    pub(super) held_log: Arc<HeldLog>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
    pub(super) copies: Arc<Copies>,
    /// The last entry that this replica has applied.
    pub(super) applied: watch::Receiver<Option<Position>>,
    pub(super) creations: Arc<ReplicaCreations>,
    pub(super) snapshot_throttle: Arc<SnapshotThrottle>,
    pub(super) voter_readers: Arc<FollowerReaders>,
    pub(super) read_replica_readers: Arc<FollowerReaders>,
}

impl Network {
    pub(super) fn readers_at(&self, kind: ReplicaKind) -> &Arc<FollowerReaders> {
        match kind {
            ReplicaKind::Voter => &self.voter_readers,
            ReplicaKind::ReadReplica => &self.read_replica_readers,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Sender;

    async fn new_client(&mut self, target: ReplicaId, node: &NodeId) -> Sender {
        let route = Route { group: self.group, from: self.from, to: target };
        Sender {
            route,
            service: self.channel.node(*node),
            held_log: Arc::clone(&self.held_log),
            acknowledged: self.acknowledgements.of(*node, target),
            copies: Arc::clone(&self.copies),
            applied: self.applied.clone(),
            snapshot_throttle: Arc::clone(&self.snapshot_throttle),
            follower_readers: Arc::clone(self.readers_at(target.kind())),
            creator: ReplicaCreator {
                creations: Arc::clone(&self.creations),
                service: self.channel.node(*node),
                to: shard::Replica { id: target, node: *node },
            },
            heartbeats_only: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: ReplicaId, node: &NodeId) -> Sender {
        let sender = self.new_client(target, node).await;
        Sender { heartbeats_only: true, ..sender }
    }
}

/// Sends one replica's messages to another. The channel chooses the connection: votes and heartbeats never
/// wait behind entries or snapshots.
pub(super) struct Sender {
    route: Route,
    service: Arc<dyn Service>,
    held_log: Arc<HeldLog>,
    acknowledged: Arc<Acknowledged>,
    copies: Arc<Copies>,
    applied: watch::Receiver<Option<Position>>,
    snapshot_throttle: Arc<SnapshotThrottle>,
    follower_readers: Arc<FollowerReaders>,
    creator: ReplicaCreator,
    /// Whether it sends only heartbeats. openraft sends each as a stream of one append request, which must
    /// not use the connection for entries.
    heartbeats_only: bool,
}

impl Sender {
    async fn ask<A>(
        &self,
        message: TypedRequest<A, RaftRequest>,
        option: &RPCOption,
    ) -> Result<A, RPCError<TypeConfig>> {
        let request = self.route.message(message);
        let call = Call { request, deadline: option.soft_ttl(), forwarded: false, cluster: None };

        match self.service.ask(call).await {
            Ok(answer) => Ok(answer),
            Err(error) => {
                self.creator.refused(&error).await;
                Err(to_rpc_error(error))
            }
        }
    }

    /// Passes the answer to an append on to openraft. After a conflict, openraft sends lost entries again, which can take
    /// long. So the follower must learn of a loss first.
    async fn take_answer(
        &self,
        leader: Vote,
        answer: Result<AppendResponse, Error>,
        option: &RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                self.creator.refused(&error).await;
                return Err(to_rpc_error(error));
            }
        };

        match answer {
            AppendResponse::Matched(matched) => self.acknowledged.record(leader, matched),
            AppendResponse::Conflict(_) => {
                if let Some(heartbeat) = self.acknowledged.heartbeat(leader) {
                    self.ask(RaftRequest::append(heartbeat), option).await?;
                }
            }
            AppendResponse::HigherVote(_) => {}
        }
        Ok(convert::to_append_result(answer))
    }

    /// Sends a snapshot, and keeps the log after it.
    async fn send_with_log(
        &self,
        header: request::SnapshotHeader,
        source: Box<dyn SnapshotSource>,
    ) -> Result<Vote, Error> {
        let Route { group, to, .. } = self.route;
        if let Some(pause) = self.held_log.take_pause(to) {
            // The snapshot would be outdated after the pause. openraft asks for another one.
            drop(source);
            return Err(self.pause(pause).await);
        }

        let (progress, progress_receiver) = watch::channel(SnapshotProgress::default());
        let pin = self.held_log.pin(header.position, to, progress_receiver);
        if let Some(answer) =
            pin.cancelled.run_until_cancelled(self.send_snapshot(header, source, progress)).await
        {
            return answer;
        }

        // The pin was cancelled: either the receiver is too slow, or the log would fill the disk.
        if let Some(pause) = self.held_log.take_pause(to) {
            return Err(self.pause(pause).await);
        }
        warn!(
            %group, %to,
            "snapshot cancelled and sent again, because the log written meanwhile would fill the disk; add \
             disk space, or raise snapshot_bytes_per_second"
        );
        Err(Error::unavailable(group, "the log after a snapshot has become too long"))
    }

    async fn send_snapshot(
        &self,
        header: request::SnapshotHeader,
        source: Box<dyn SnapshotSource>,
        progress: watch::Sender<SnapshotProgress>,
    ) -> Result<Vote, Error> {
        let _permit = match self.route.to.kind() {
            ReplicaKind::Voter => self.snapshot_throttle.acquire().await,
            ReplicaKind::ReadReplica => self.snapshot_throttle.acquire_for_read_replica().await,
        };

        // The wait for the receiver begins only now, so the wait for the permit does not count against it.
        progress.send_modify(|progress| progress.offer(0));
        let progress_receiver = progress.subscribe();
        let _listed = self.copies.begin(self.creator.to.node, source.share());

        // Only a stall times out, not the whole transfer, because a shard can have any size.
        tokio::select! {
            sent = self.service.snapshot(header, chunks(source, &self.snapshot_throttle, progress)) => sent,
            () = wait_for_stall(self.route, progress_receiver) => Err(timed_out(STALL_MAX)),
        }
    }

    /// Waits before the next snapshot for a replica that was too slow. Ends early if the group applies nothing: then it either
    /// needs the replica, or its log no longer grows.
    async fn pause(&self, pause: Duration) -> Error {
        let Route { group, to, .. } = self.route;
        let node = self.creator.to.node;
        let pause_s = pause.as_secs();
        match to.kind() {
            ReplicaKind::Voter => warn!(
                %group, %to, %node, pause_s,
                "voter receives less than the shard writes, and gets a snapshot after a pause; check the disk and the \
                 network of its node"
            ),
            ReplicaKind::ReadReplica => warn!(
                %group, %to, %node, pause_s,
                "snapshot cancelled, because the read replica receives less than the shard writes; retrying after a pause"
            ),
        }

        let until = Instant::now() + pause;
        let mut applied = self.applied.clone();
        // Sleep at least once before the group counts as stalled.
        applied.mark_changed();
        while Instant::now() < until && applied.has_changed().unwrap_or(false) {
            applied.mark_unchanged();
            sleep(STALLED_AFTER).await;
        }

        Error::unavailable(to, "it receives less than the shard writes")
    }

    async fn ask_vote(
        &self,
        rpc: VoteRequest<TypeConfig>,
        pre_vote: bool,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = request::VoteRequest {
            vote: convert::to_vote(&rpc.vote),
            last: rpc.last_log_id.as_ref().map(convert::to_position),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            pre_vote,
        };

        let answer = self.ask(RaftRequest::vote(request), &option).await?;
        Ok(VoteResponse {
            vote: convert::to_raft_vote(answer.vote),
            vote_granted: answer.granted,
            last_log_id: answer.last.map(convert::to_log_id),
        })
    }
}

/// After `Unreachable` openraft waits before it retries. After other errors it first retries a few times at
/// once.
fn to_rpc_error(error: Error) -> RPCError<TypeConfig> {
    match error {
        Error::Timeout { .. } | Error::Unknown { .. } => RPCError::Network(NetworkError::from_string(error)),
        other => RPCError::Unreachable(Unreachable::from_string(other)),
    }
}

impl RaftNetworkV2<TypeConfig> for Sender {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        send_heartbeat(self, rpc, option).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: futures::Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.heartbeats_only {
            let sender: &'s Sender = self;
            let answers = input.then(move |rpc| send_heartbeat(sender, rpc, option.clone()));
            return async move { Ok(answers.boxed()) }.boxed();
        }

        let service = Arc::clone(&self.service);
        let route = self.route;
        let held_log = Arc::clone(&self.held_log);
        let requests = input.map(move |rpc| convert::to_append(rpc, held_log.purged()));
        let mut requests = join_commits(requests, Arc::clone(&self.follower_readers)).boxed();

        // After an error openraft waits before it creates a request, but not before it opens a stream. So
        // open the stream to the node only with the first request: a node without the replica would otherwise
        // reject thousands of streams per second.
        let held_log = Arc::clone(&self.held_log);
        let answers = async move {
            let Some(first) = requests.next().await else {
                return stream::empty().boxed();
            };
            let matched = first.previous.map_or(0, |previous| previous.index);
            let leader = first.vote;
            let answers = service.append(route, stream::iter([first]).chain(requests).boxed());
            held_log.until_compacted(answers, route.to, matched).map(move |answer| (leader, answer)).boxed()
        };
        let answers = answers.flatten_stream();

        let sender: &'s Sender = self;
        let answers = answers.then(move |(leader, answer)| {
            let option = option.clone();
            async move { sender.take_answer(leader, answer, &option).await }
        });
        async move { Ok(answers.boxed()) }.boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(rpc, false, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(rpc, true, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Source(source) = snapshot.snapshot else {
            return Err(ReplicationClosed::new("a checkpoint has no data to send").into());
        };

        let applied = convert::to_applied(&snapshot.meta);
        let leader = convert::to_vote(&vote);
        let header = request::SnapshotHeader {
            route: self.route,
            vote: leader,
            position: applied.position,
            membership_position: applied.membership_position,
            membership: applied.membership,
        };

        let answer = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            answer = self.send_with_log(header, source) => answer,
        };

        match answer {
            Ok(vote) => {
                if vote == leader {
                    self.acknowledged.record(leader, applied.position);
                }
                metrics::snapshot_done(SnapshotWay::Sent);
                Ok(SnapshotResponse::new(convert::to_raft_vote(vote)))
            }
            Err(error) => {
                self.creator.refused(&error).await;
                Err(to_rpc_error(error).into())
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let offer = request::BecomeLeader {
            vote: convert::to_vote(rpc.from_leader()),
            to: *rpc.to_node_id(),
            last: rpc.last_log_id().map(convert::to_position),
            dry_run: false,
        };

        if self.ask(RaftRequest::become_leader(offer), &option).await? {
            Ok(Ok(()))
        } else {
            // openraft repeats the request only if the call itself failed.
            Err(RPCError::Network(NetworkError::from_string("the replica refused the leadership")))
        }
    }
}

async fn send_heartbeat(
    sender: &Sender,
    rpc: AppendEntriesRequest<TypeConfig>,
    option: RPCOption,
) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
    let append = RaftRequest::append(convert::to_append(rpc, sender.held_log.purged()));
    Ok(convert::to_append_result(sender.ask(append, &option).await?))
}

/// The longest wait for a receiver to accept the next chunk, or to install the snapshot.
const STALL_MAX: Duration = Duration::from_secs(120);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// On a busy node, switching to a blocking thread and back takes far longer than reading one chunk.
const CHUNKS_READ_AT_ONCE: usize = 64;

/// The receiver has stalled. The snapshot must not block others that wait to be sent.
fn timed_out(after: Duration) -> Error {
    Error::unavailable(
        "the receiver of a snapshot",
        format!("sending timed out after {} s; it is sent again", after.as_secs()),
    )
}

/// Logs the progress of a snapshot. Returns when the receiver has taken no chunk for [`STALL_MAX`].
async fn wait_for_stall(route: Route, progress_receiver: watch::Receiver<SnapshotProgress>) {
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let progress = *progress_receiver.borrow();
        if progress.current_wait() >= STALL_MAX {
            return;
        }
        info!(group = %route.group, to = %route.to, sent_bytes = progress.bytes, "still sending a snapshot");
    }
}

/// The chunks of a snapshot. The receiver and the node's rate limit determine the speed. Updates `progress`.
fn chunks(
    source: Box<dyn SnapshotSource>,
    snapshot_throttle: &Arc<SnapshotThrottle>,
    progress: watch::Sender<SnapshotProgress>,
) -> BoxStream<'static, Result<Bytes, Error>> {
    let state = (read_chunks(source), Arc::clone(snapshot_throttle), progress);
    stream::unfold(state, |(mut chunks, snapshot_throttle, progress)| async move {
        progress.send_modify(SnapshotProgress::end_wait);
        let next = chunks.next().await;

        let bytes = next.iter().flatten().map(Bytes::len).sum::<usize>();
        if bytes > 0 {
            snapshot_throttle.wait_for(bytes).await;
        }
        progress.send_modify(|progress| progress.offer(bytes));
        Some((next?, (chunks, snapshot_throttle, progress)))
    })
    .boxed()
}

/// Reads the chunks on threads that may block. Ends after an error.
fn read_chunks(source: Box<dyn SnapshotSource>) -> BoxStream<'static, Result<Bytes, Error>> {
    let read_batch = |mut source: Box<dyn SnapshotSource>| {
        let chunks = std::iter::from_fn(|| source.next().transpose()).take(CHUNKS_READ_AT_ONCE);
        let chunks = chunks.collect::<Result<Vec<Bytes>, _>>();
        let chunks = chunks.map_err(|error| Error::Internal(format!("read a snapshot: {error}")))?;
        if chunks.is_empty() {
            return Ok::<_, Error>(None);
        }
        Ok(Some((stream::iter(chunks).map(Ok), source)))
    };

    stream::try_unfold(source, move |source| offload(move || read_batch(source))).try_flatten().boxed()
}
