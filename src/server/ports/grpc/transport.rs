//! The gRPC service `Transport`, for other nodes.
//!
//! One connection carries the log entries of many streams, one for each pair of replicas. Each stream has its
//! own task and a queue for a whole window of requests, so that a slow replica does not delay the others.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, stream};
use prost::Message;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming, async_trait};

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::{
    admin, etcd, history, merges, placement, recovery, transactions, transport as convert,
};
use quorate_api::wire::proto::v1;
use quorate_api::wire::proto::v1::append_frame::{Beat, Body, End};
use quorate_api::wire::proto::v1::transport_server::Transport;
use quorate_api::wire::request::{
    APPENDS_IN_FLIGHT_MAX, AppendRequest, Audience, Call, InternalRequest, RaftRequest, Route, Service,
    TypedRequest,
};
use quorate_api::wire::status::to_detail;
use quorate_api::wire::streams::outbox::{Discarded, Outbox, WaitingFrames};
use quorate_base::types::Timestamp;

use crate::ports::endpoint::Endpoint;
use crate::ports::grpc::forwards::ForwardEndpoint;

/// Time limit for heartbeats and term queries. The sender does not wait longer.
const HEARTBEAT_MAX: Duration = Duration::from_secs(1);

/// Implements `Transport`.
pub struct TransportService {
    endpoint: Arc<Endpoint>,
    closing: CancellationToken,
    forwards: ForwardEndpoint,
}

impl TransportService {
    /// Creates the service. Its streams end when `closing` is cancelled.
    pub fn new(
        endpoint: Arc<Endpoint>,
        forwards: ForwardEndpoint,
        closing: CancellationToken,
    ) -> TransportService {
        TransportService { endpoint, forwards, closing }
    }

    /// Like [`Endpoint::serve`], for messages that name no cluster.
    async fn serve<M, W, A, Q: Audience, T>(
        &self,
        request: Request<M>,
        read: impl FnOnce(M) -> Result<W>,
        ask: impl FnOnce(W) -> TypedRequest<A, Q>,
        write: impl FnOnce(A) -> T,
    ) -> Result<Response<T>, Status> {
        self.endpoint.serve(request, |message| Ok((read(message)?, None)), ask, write).await
    }
}

#[async_trait]
impl Transport for TransportService {
    type AppendStream = AppendResponses;

    async fn append(
        &self,
        request: Request<Streaming<v1::AppendRequest>>,
    ) -> Result<Response<AppendResponses>, Status> {
        self.endpoint.admit(&request)?;
        let outbox = Arc::new(Outbox::default());
        let service = self.endpoint.service.clone();
        let connection_receiver = ConnectionReceiver {
            service: service.clone(),
            outbox: outbox.clone(),
            streams: HashMap::new(),
            tasks: JoinSet::new(),
        };
        let run = connection_receiver.run(request.into_inner(), self.closing.clone());
        Ok(Response::new(AppendResponses {
            frames: WaitingFrames::of(outbox),
            service,
            _receiver: AbortOnDropHandle::new(tokio::spawn(run)),
        }))
    }

    type ForwardStream = BoxStream<'static, Result<v1::ForwardResponse, Status>>;

    async fn forward(
        &self,
        request: Request<Streaming<v1::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        self.endpoint.admit(&request)?;
        Ok(Response::new(self.forwards.responses(request.into_inner(), self.closing.clone())))
    }

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Result<Response<v1::VoteResponse>, Status> {
        let ask = |(route, vote): (Route, _)| route.message(RaftRequest::vote(vote));
        self.serve(request, convert::vote_request_of, ask, convert::voted_out).await
    }

    async fn take_lead(
        &self,
        request: Request<v1::TakeLeadRequest>,
    ) -> Result<Response<v1::TakeLeadResponse>, Status> {
        let ask = |(route, offer): (Route, _)| route.message(RaftRequest::become_leader(offer));
        let write = |accepted| v1::TakeLeadResponse { accepted };
        self.serve(request, convert::become_leader_of, ask, write).await
    }

    async fn read_position(
        &self,
        request: Request<v1::ReadPositionRequest>,
    ) -> Result<Response<v1::ReadPositionResponse>, Status> {
        let read = |message| Ok(convert::read_position_of(message));
        let ask = |(group, confirmation)| InternalRequest::read_position(group, confirmation);
        self.serve(request, read, ask, convert::position_found_out).await
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotRequest>>,
    ) -> Result<Response<v1::SnapshotResponse>, Status> {
        use v1::snapshot_request::Part;
        self.endpoint.admit(&request)?;
        let mut parts = request.into_inner();
        let first = parts.message().await?.and_then(|message| message.part);
        let Some(Part::Header(header)) = first else {
            return Err(Error::invalid("part", "the first part must be a header").into());
        };
        let header = convert::header_of(header)?;
        let vote = self.endpoint.service.snapshot(header, chunks_of(parts)).await?;
        let vote = Some(convert::vote_out(vote));
        Ok(Response::new(v1::SnapshotResponse { vote }))
    }

    async fn form(&self, request: Request<v1::FormRequest>) -> Result<Response<v1::FormResponse>, Status> {
        let caller = self.endpoint.admit_unidentified(request.metadata());
        let form = InternalRequest::form(convert::form_of(request.into_inner())?);
        Ok(Response::new(convert::formed_out(self.endpoint.ask(caller, form, None).await?)))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        let caller = self.endpoint.admit_unidentified(request.metadata());
        let join = InternalRequest::join(placement::join_of(request.into_inner())?);
        Ok(Response::new(placement::joined_out(self.endpoint.ask(caller, join, None).await?)))
    }

    async fn change_placement(
        &self,
        request: Request<v1::ChangePlacementRequest>,
    ) -> Result<Response<v1::ChangePlacementResponse>, Status> {
        self.serve(request, placement::command_of, InternalRequest::placement, placement::answer_out).await
    }

    async fn change_access(
        &self,
        request: Request<v1::ChangeAccessRequest>,
    ) -> Result<Response<v1::ChangePlacementResponse>, Status> {
        let ask = |(expected, changes)| InternalRequest::change_access(expected, changes);
        self.serve(request, placement::access_changes_of, ask, placement::answer_out).await
    }

    async fn report(
        &self,
        request: Request<v1::ReportRequest>,
    ) -> Result<Response<v1::ReportResponse>, Status> {
        let ask = |report| InternalRequest::report(Box::new(report));
        self.serve(request, placement::report_of, ask, placement::report_reply_out).await
    }

    async fn create_replica(
        &self,
        request: Request<v1::CreateReplicaRequest>,
    ) -> Result<Response<v1::CreateReplicaResponse>, Status> {
        let (read, write) = (convert::create_replica_of, convert::created_out);
        self.serve(request, read, InternalRequest::create_replica, write).await
    }

    async fn membership(
        &self,
        request: Request<v1::MembershipRequest>,
    ) -> Result<Response<v1::MembershipResponse>, Status> {
        let read = |message| Ok(convert::membership_of(message));
        let write = |(standing, shard)| convert::standing_out(standing, shard);
        self.serve(request, read, InternalRequest::membership, write).await
    }

    async fn check_replica(
        &self,
        request: Request<v1::CheckReplicaRequest>,
    ) -> Result<Response<v1::CheckReplicaResponse>, Status> {
        let ask = |(name, check)| InternalRequest::check_replica(name, check);
        self.serve(request, convert::check_of, ask, convert::checked_out).await
    }

    async fn merge(&self, request: Request<v1::MergeRequest>) -> Result<Response<v1::MergeResponse>, Status> {
        self.serve(request, merges::request_of, InternalRequest::merge, merges::reply_out).await
    }

    async fn apply_step(
        &self,
        request: Request<v1::ApplyStepRequest>,
    ) -> Result<Response<v1::ApplyStepResponse>, Status> {
        let ask = |step| InternalRequest::apply_step(Box::new(step));
        self.serve(request, transactions::step_of, ask, transactions::outcome_out).await
    }

    async fn attempt_state(
        &self,
        request: Request<v1::AttemptStateRequest>,
    ) -> Result<Response<v1::AttemptStateResponse>, Status> {
        let (read, write) = (transactions::question_of, transactions::state_out);
        self.serve(request, read, InternalRequest::attempt_state, write).await
    }

    async fn has_changed(
        &self,
        request: Request<v1::HasChangedRequest>,
    ) -> Result<Response<v1::HasChangedResponse>, Status> {
        let read = |message: v1::HasChangedRequest| Ok((message.keys, Timestamp(message.since)));
        let ask = |(keys, since)| InternalRequest::has_changed(keys, since);
        self.serve(request, read, ask, |changed| v1::HasChangedResponse { changed }).await
    }

    async fn read_lease_times(
        &self,
        request: Request<v1::ReadLeaseTimesRequest>,
    ) -> Result<Response<v1::ReadLeaseTimesResponse>, Status> {
        let ask = |(keyspace, token)| InternalRequest::lease_times(keyspace, token);
        self.serve(request, etcd::session_of, ask, etcd::lease_times_out).await
    }

    async fn read_history(
        &self,
        request: Request<v1::ReadHistoryRequest>,
    ) -> Result<Response<v1::ReadHistoryResponse>, Status> {
        self.serve(request, history::query_of, InternalRequest::history, |part| history::part_out(*part))
            .await
    }

    async fn close_keyspace(
        &self,
        request: Request<v1::CloseKeyspaceRequest>,
    ) -> Result<Response<v1::CloseKeyspaceResponse>, Status> {
        let write = |()| v1::CloseKeyspaceResponse {};
        self.serve(request, admin::closure_of, InternalRequest::close_keyspace, write).await
    }

    async fn hold_keys(
        &self,
        request: Request<v1::HoldKeysRequest>,
    ) -> Result<Response<v1::HoldKeysResponse>, Status> {
        let write = |()| v1::HoldKeysResponse {};
        self.serve(request, transactions::hold_of, InternalRequest::hold_keys, write).await
    }

    async fn survey_node(
        &self,
        request: Request<v1::SurveyNodeRequest>,
    ) -> Result<Response<v1::SurveyNodeResponse>, Status> {
        let write = |survey: Box<_>| recovery::survey_out(&survey);
        self.serve(request, recovery::probed_of, InternalRequest::survey_node, write).await
    }

    async fn recover_node(
        &self,
        request: Request<v1::RecoverNodeRequest>,
    ) -> Result<Response<v1::RecoverNodeResponse>, Status> {
        let ask = |step| InternalRequest::recover_node(Box::new(step));
        self.serve(request, recovery::step_of, ask, |()| v1::RecoverNodeResponse {}).await
    }

    async fn read_fitness(
        &self,
        request: Request<v1::ReadFitnessRequest>,
    ) -> Result<Response<v1::ReadFitnessResponse>, Status> {
        self.serve(request, convert::fitness_request_of, InternalRequest::fitness, convert::fitness_out).await
    }

    async fn find_led_shards(
        &self,
        request: Request<v1::FindLedShardsRequest>,
    ) -> Result<Response<v1::FindLedShardsResponse>, Status> {
        let read = |message: v1::FindLedShardsRequest| Ok(message.keys);
        self.serve(request, read, InternalRequest::led_shards, convert::led_shards_out).await
    }

    async fn read_clock(
        &self,
        request: Request<v1::ReadClockRequest>,
    ) -> Result<Response<v1::ReadClockResponse>, Status> {
        let write = |(wall_us, median_ms): (u64, Option<u64>)| v1::ReadClockResponse {
            wall_ms: wall_us / 1_000,
            fraction_us: (wall_us % 1_000) as u32,
            median_ms: median_ms.unwrap_or(0),
        };
        self.serve(request, |_| Ok(()), |()| InternalRequest::clock(), write).await
    }

    async fn etcd(&self, request: Request<v1::EtcdRequest>) -> Result<Response<v1::EtcdResponse>, Status> {
        let ask = |request| InternalRequest::etcd(Box::new(request));
        self.serve(request, etcd::request_of, ask, etcd::answer_out).await
    }

    async fn replica_left(
        &self,
        request: Request<v1::ReplicaLeftRequest>,
    ) -> Result<Response<v1::ReplicaLeftResponse>, Status> {
        let read = |message| Ok(convert::left_of(message));
        let write = |()| v1::ReplicaLeftResponse {};
        self.serve(request, read, InternalRequest::replica_left, write).await
    }
}

/// The chunks of a snapshot. The last item is an error if the end marker is missing.
fn chunks_of(parts: Streaming<v1::SnapshotRequest>) -> BoxStream<'static, Result<Bytes>> {
    use v1::snapshot_request::Part;
    let chunks = stream::unfold(Some(parts), async |parts| {
        let mut parts = parts?;
        let cut_off = |reason: String| Some((Err(Error::unavailable("the snapshot", reason)), None));
        match parts.message().await {
            Ok(Some(message)) => match message.part {
                Some(Part::Chunk(chunk)) => Some((Ok(chunk), Some(parts))),
                Some(Part::End(_)) => None,
                Some(Part::Header(_)) | None => cut_off("its parts arrived in the wrong order".to_owned()),
            },
            Ok(None) => cut_off("the stream ended before the end marker".to_owned()),
            Err(status) => cut_off(format!("the stream failed: {}", status.message())),
        }
    });
    chunks.boxed()
}

/// The frames sent back to the other node. Dropping them ends all streams of the connection.
pub struct AppendResponses {
    frames: WaitingFrames<v1::AppendFrame>,
    service: Arc<dyn Service>,
    _receiver: AbortOnDropHandle<()>,
}

impl Stream for AppendResponses {
    type Item = Result<v1::AppendResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let frames = self.frames.poll_next_unpin(context);
        frames.map(|frames| {
            let room = convert::disk_space_out(self.service.disk_space()).into();
            frames.map(|frames| Ok(v1::AppendResponse { frames, room }))
        })
    }
}

/// Receives the frames of one connection.
struct ConnectionReceiver {
    service: Arc<dyn Service>,
    outbox: Arc<Outbox<v1::AppendFrame>>,
    streams: HashMap<u64, StreamQueue>,
    /// One task for each stream. Returns the number of the stream.
    tasks: JoinSet<u64>,
}

struct StreamQueue {
    /// Has a capacity of a whole window. `None` after the last request.
    requests: Option<mpsc::Sender<AppendRequest>>,
    task: AbortHandle,
}

impl ConnectionReceiver {
    async fn run(mut self, mut frames: Streaming<v1::AppendRequest>, closing: CancellationToken) {
        loop {
            // All branches are cancel-safe.
            tokio::select! {
                biased;
                () = closing.cancelled() => break,
                Some(ended) = self.tasks.join_next() => if self.ended(ended).is_err() { break },
                message = frames.message() => match message {
                    Ok(Some(message)) => message.frames.into_iter().for_each(|frame| self.take(frame)),
                    Ok(None) | Err(_) => break,
                },
            }
        }
    }

    /// A panic in a stream's task ends the connection, so that the sender does not wait for an answer.
    fn ended(&mut self, ended: Result<u64, JoinError>) -> Result<(), JoinError> {
        match ended {
            Ok(stream) => {
                self.streams.remove(&stream);
                Ok(())
            }
            Err(error) if error.is_cancelled() => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn take(&mut self, frame: v1::AppendFrame) {
        let stream = frame.stream;
        let taken = match frame.body {
            Some(Body::Open(route)) => self.open(stream, route),
            Some(Body::Request(entries)) => self.request(stream, entries),
            Some(Body::Beat(beat)) => self.beat(stream, beat),
            Some(Body::Question(route)) => self.question(stream, route),
            Some(Body::Questions(questions)) => self.questions(stream, questions),
            Some(Body::PositionQuestions(questions)) => self.position_questions(stream, questions),
            Some(Body::Quiet(heartbeats)) => self.quiet(stream, heartbeats),
            Some(Body::End(_)) => {
                if let Some(queue) = self.streams.get_mut(&stream) {
                    queue.requests = None;
                }
                Ok(())
            }
            Some(Body::Cancel(_)) => {
                self.abort(stream);
                Ok(())
            }
            Some(
                Body::Response(_)
                | Body::Term(_)
                | Body::Terms(_)
                | Body::Positions(_)
                | Body::Rejected(_)
                | Body::Failed(_),
            )
            | None => Err(Error::invalid("frame", "unexpected kind for the receiver of a stream")),
        };
        if let Err(error) = taken {
            self.abort(stream);
            push(&self.outbox, stream, Body::Failed(encoded(&error)));
        }
    }

    fn open(&mut self, stream: u64, route: v1::Route) -> Result<()> {
        let route = convert::route_of(Some(route))?;
        if self.streams.contains_key(&stream) {
            return Err(Error::invalid("stream", "already open"));
        }
        let (requests, waiting) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
        let waiting = ReceiverStream::new(waiting).boxed();
        let answering = answer(self.service.clone(), self.outbox.clone(), stream, route, waiting);
        let task = self.tasks.spawn(answering);
        let requests = Some(requests);
        self.streams.insert(stream, StreamQueue { requests, task });
        Ok(())
    }

    fn beat(&mut self, stream: u64, beat: Beat) -> Result<()> {
        let route = convert::route_of(beat.route)?;
        let request = convert::append_of(beat.entries.unwrap_or_default())?;
        let request = route.message(RaftRequest::append(request));
        self.answer_one(stream, request, |answer| Body::Response(convert::appended_out(answer)));
        Ok(())
    }

    fn question(&mut self, stream: u64, route: v1::Route) -> Result<()> {
        let route = convert::route_of(Some(route))?;
        self.answer_one(stream, route.message(RaftRequest::term()), Body::Term);
        Ok(())
    }

    fn questions(&mut self, stream: u64, questions: v1::TermQuestions) -> Result<()> {
        let request = InternalRequest::terms(convert::questions_of(questions)?);
        self.answer_one(stream, request, |terms| Body::Terms(convert::terms_out(terms)));
        Ok(())
    }

    fn position_questions(&mut self, stream: u64, questions: v1::PositionQuestions) -> Result<()> {
        let request = InternalRequest::read_positions(convert::position_questions_of(questions)?);
        self.answer_one(stream, request, |positions| Body::Positions(convert::positions_out(positions)));
        Ok(())
    }

    fn quiet(&mut self, stream: u64, heartbeats: v1::QuietHeartbeats) -> Result<()> {
        let request = InternalRequest::quiet_heartbeats(convert::quiet_of(heartbeats)?);
        self.answer_one(stream, request, |rejected| Body::Rejected(convert::rejected_out(rejected)));
        Ok(())
    }

    /// Answers a request that does not belong to a stream. If the answer must wait, it has a task of its own.
    fn answer_one<A: 'static, Q: Audience + 'static>(
        &mut self,
        stream: u64,
        request: TypedRequest<A, Q>,
        body: fn(A) -> Body,
    ) {
        let call = Call { request, deadline: HEARTBEAT_MAX, forwarded: false, cluster: None };
        let body_of =
            move |answer: Result<A>| answer.map_or_else(|error| Body::Failed(encoded(&error)), body);
        let mut answering = self.service.ask(call).map(body_of);
        if let Some(body) = (&mut answering).now_or_never() {
            return push(&self.outbox, stream, body);
        }
        let outbox = self.outbox.clone();
        self.tasks.spawn(async move {
            push(&outbox, stream, answering.await);
            stream
        });
    }

    fn request(&mut self, stream: u64, entries: v1::Entries) -> Result<()> {
        // The sender may continue to send to a stream that has failed here.
        let Some(queue) = self.streams.get(&stream) else {
            return Ok(());
        };
        let Some(requests) = &queue.requests else {
            return Err(Error::invalid("frame", "request after the end of the stream"));
        };
        let request = convert::append_of(entries)?;
        match requests.try_send(request) {
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err(Error::invalid("frame", "more requests than the window allows"))
            }
        }
    }

    fn abort(&mut self, stream: u64) {
        if let Some(queue) = self.streams.remove(&stream) {
            queue.task.abort();
        }
    }
}

impl Drop for ConnectionReceiver {
    /// Ends the connection, also after a panic, so that the sender does not wait for answers.
    fn drop(&mut self) {
        self.outbox.close();
    }
}

/// Answers the requests of one stream.
async fn answer(
    service: Arc<dyn Service>,
    outbox: Arc<Outbox<v1::AppendFrame>>,
    stream: u64,
    route: Route,
    requests: BoxStream<'static, AppendRequest>,
) -> u64 {
    let mut answers = service.append(route, requests);
    loop {
        let body = match answers.next().await {
            Some(Ok(answer)) => Body::Response(convert::appended_out(answer)),
            Some(Err(error)) => Body::Failed(encoded(&error)),
            None => Body::End(End {}),
        };
        let over = !matches!(body, Body::Response(_));
        push(&outbox, stream, body);
        if over {
            return stream;
        }
    }
}

fn push(outbox: &Outbox<v1::AppendFrame>, stream: u64, body: Body) {
    let body = Some(body);
    let pushed = outbox.push(v1::AppendFrame { stream, body });
    assert!(pushed != Err(Discarded::TooLarge), "answers are small");
}

fn encoded(error: &Error) -> Bytes {
    to_detail(error, None).encode_to_vec().into()
}
