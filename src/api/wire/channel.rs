//! Implements [`Channel`] over gRPC: finds the connections to a node and sends requests on them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use quorate_base::env::sync::Locked;
use quorate_base::types::NodeId;
use quorate_base::types::log::Vote;
use quorate_base::types::node::{DiskSpace, Member};

use crate::error::{Error, Result};
use crate::wire::calls::{Failure, Outgoing};
use crate::wire::client_connectors::{ClientConnectors, Sharing};
use crate::wire::client_streams::ClientStreams;
use crate::wire::connector::{Connector, KeepAlive};
use crate::wire::identity::IdentityCell;
use crate::wire::node_streams::appends;
use crate::wire::node_streams::appends::{FrameStream, FrameStreams};
use crate::wire::node_streams::forwards;
use crate::wire::node_streams::forwards::ForwardStreams;
use crate::wire::node_streams::snapshots;
use crate::wire::request::{
    AdminRequest, AppendRequest, AppendResponse, Call, Channel, InternalRequest, InternalResponse,
    RaftRequest, RaftResponse, Request, Response, Route, RoutingRequest, Service, SnapshotHeader,
};
use crate::wire::retry_hint::CallFailure;
use crate::wire::status::{HTTP_PORT, REQUIRES_TLS, SentCall};
use crate::wire::streams::StreamTarget;
use crate::wire::tls::directory::{ClientTls, NodeTls, OutgoingTls};
use crate::wire::token::UserToken;
use crate::wire::trace::{Kind, Span};

/// Maximum number of addresses with open connections, without the addresses of known nodes. Full: unused
/// connections are closed.
const ADDRESSES_MAX: usize = 64;

/// Formation requests and introductions do not name their receiver, so the wrong node does not refuse them. Their connection
/// is renewed after this time, in case the name in the address points to another node by then.
const FORMATION_CONNECTION_AGE_MAX: Duration = Duration::from_secs(30);

/// Upper limit for deadlines, so that adding one to the current time does not overflow.
const DEADLINE_MAX: Duration = Duration::from_secs(3_600);

/// The gRPC connections of a node or a client. Clones share them.
#[derive(Clone)]
pub struct GrpcChannel {
    shared: Arc<Shared>,
}

struct Shared {
    owner: Owner,
    /// `None`: without TLS.
    tls: Option<OutgoingTls>,
    /// For the connections of a node. A client's connections run in the runtime that first uses them, since the
    /// program may stop other runtimes.
    runtime: Option<Handle>,
    /// Whether a client sends small requests through streams.
    has_streams: bool,
    nodes: RwLock<HashMap<NodeId, Arc<Peer>>>,
    addresses: Mutex<HashMap<String, Arc<Peer>>>,
}

/// The owner of the channel.
#[derive(Clone)]
enum Owner {
    /// A node. It calls the node ports of other nodes and sends its identity.
    Node(IdentityCell),
    /// A client. It calls client ports, with the token of its user if it has one.
    Client(Option<UserToken>),
}

impl GrpcChannel {
    /// A channel for a node without TLS. Its connections belong to the current runtime. Until the identity is set, only
    /// [`Channel::address`] works.
    pub fn of_node(identity: IdentityCell) -> GrpcChannel {
        GrpcChannel::new(Owner::Node(identity), None)
    }

    /// Like [`GrpcChannel::of_node`], with TLS.
    pub fn of_node_with_tls(identity: IdentityCell, tls: NodeTls) -> GrpcChannel {
        GrpcChannel::new(Owner::Node(identity), Some(OutgoingTls::Node(tls)))
    }

    /// A channel for a client without TLS.
    pub fn of_client() -> GrpcChannel {
        GrpcChannel::new(Owner::Client(None), None)
    }

    /// A channel for a client with TLS.
    pub fn of_client_with_tls(tls: ClientTls) -> GrpcChannel {
        GrpcChannel::new(Owner::Client(None), Some(OutgoingTls::Client(tls)))
    }

    /// Like [`GrpcChannel::of_client_with_tls`], for the user with this token. A text that cannot be a token is not
    /// sent.
    pub fn of_user(tls: ClientTls, token: &str) -> GrpcChannel {
        GrpcChannel::new(Owner::Client(UserToken::unchecked(token)), Some(OutgoingTls::Client(tls)))
    }

    /// Like [`GrpcChannel::of_user`], with a token that may be replaced.
    pub fn with_token(tls: ClientTls, token: UserToken) -> GrpcChannel {
        GrpcChannel::new(Owner::Client(Some(token)), Some(OutgoingTls::Client(tls)))
    }

    /// A channel of the same client that sends each request as a gRPC call. It has its own connections.
    pub fn without_streams(self) -> GrpcChannel {
        GrpcChannel::of(self.shared.owner.clone(), self.shared.tls.clone(), false)
    }

    fn new(owner: Owner, tls: Option<OutgoingTls>) -> GrpcChannel {
        GrpcChannel::of(owner, tls, true)
    }

    fn of(owner: Owner, tls: Option<OutgoingTls>, has_streams: bool) -> GrpcChannel {
        let runtime = match &owner {
            Owner::Node(_) => Handle::try_current().ok(),
            Owner::Client(_) => None,
        };
        let shared = Shared {
            owner,
            tls,
            runtime,
            has_streams,
            nodes: RwLock::default(),
            addresses: Mutex::default(),
        };
        GrpcChannel { shared: Arc::new(shared) }
    }
}

impl Channel for GrpcChannel {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        let shared = self.shared.clone();
        Arc::new(Remote(Target::Node { shared, id }))
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        let mut addresses = self.shared.addresses.locked();
        if let Some(peer) = addresses.get(address) {
            return Arc::new(Remote(Target::Address(peer.clone())));
        }
        if addresses.len() >= ADDRESSES_MAX {
            addresses.retain(|_, peer| Arc::strong_count(peer) > 1);
        }
        let what = address.to_owned();
        let peer = Arc::new(Peer::new(address, what, None, &self.shared));
        addresses.insert(address.to_owned(), peer.clone());
        Arc::new(Remote(Target::Address(peer)))
    }

    fn address_once(&self, address: &str) -> Arc<dyn Service> {
        let peer = Peer::new(address, address.to_owned(), None, &self.shared);
        Arc::new(Remote(Target::Address(Arc::new(peer))))
    }

    fn learn(&self, member: Member) {
        let mut nodes = self.shared.nodes.write().unwrap_or_else(PoisonError::into_inner);
        if let (Owner::Node(identity), true) = (&self.shared.owner, member.is_removed()) {
            identity.remove(member.id);
            // It has no address. Groups and routes can still name it, so calls must fail as for a node that is down.
            nodes.remove(&member.id);
            return;
        }
        let known = nodes.get(&member.id).and_then(|peer| peer.member.as_ref());
        if known == Some(&member) {
            return;
        }
        let address = match self.shared.owner {
            Owner::Node(_) => &member.node_address,
            Owner::Client(_) => &member.client_address,
        };
        let what = format!("{} at {address}", member.id);
        let peer = Peer::new(address, what, Some(member.clone()), &self.shared);
        nodes.insert(member.id, Arc::new(peer));
    }

    fn disk_space(&self, node: NodeId) -> Option<DiskSpace> {
        let nodes = &self.shared.nodes;
        let nodes = nodes.read().unwrap_or_else(PoisonError::into_inner);
        nodes.get(&node)?.heartbeats.disk_space()
    }
}

/// The connections to one node or address.
struct Peer {
    what: Arc<str>,
    member: Option<Member>,
    /// For log entries and forwarded requests.
    bulk: Arc<Connector>,
    /// For votes, heartbeats and other short requests.
    urgent: Arc<Connector>,
    snapshot: Arc<Connector>,
    /// The stream of frames with log entries, on `bulk`.
    appends: FrameStreams,
    /// The stream of frames with heartbeats, on `urgent`.
    heartbeats: FrameStreams,
    /// The stream of frames with forwarded reads and writes of keys and with steps of writes, on `bulk`.
    forwards: ForwardStreams,
    /// The stream of frames with questions for read positions, on `urgent`.
    read_positions: ForwardStreams,
    /// The headers of a node's calls. Not set: none, or the identity of this node is not known yet.
    headers: OnceLock<MetadataMap>,
    token: Option<UserToken>,
    is_of_client: bool,
    /// For the watches and large messages of a client. `None` for a node.
    client_connectors: Option<ClientConnectors>,
    /// For the small requests of a client, on `bulk`, and for its watches.
    client_streams: Option<ClientStreams>,
}

impl Peer {
    fn new(address: &str, what: String, member: Option<Member>, shared: &Shared) -> Peer {
        let connector = |keep_alive| {
            let connector = Connector::new(address, &what, keep_alive, shared.tls.clone());
            Arc::new(connector.in_runtime(shared.runtime.clone()))
        };
        let keep_alive = match shared.owner {
            Owner::Node(_) => KeepAlive::NODE,
            Owner::Client(_) => KeepAlive::CLIENT,
        };
        let token = match &shared.owner {
            Owner::Node(_) => None,
            Owner::Client(token) => token.clone(),
        };
        let heartbeats = FrameStreams::default();
        let is_of_client = matches!(shared.owner, Owner::Client(_));
        let bulk = connector(keep_alive);
        let client_connectors =
            is_of_client.then(|| ClientConnectors::new(address, &what, shared.tls.clone()));
        let client_streams = client_connectors.as_ref().filter(|_| shared.has_streams).map(|connectors| {
            let requests = StreamTarget {
                connector: Arc::clone(&bulk),
                what: what.as_str().into(),
                headers: MetadataMap::new(),
            };
            ClientStreams::new(
                requests.clone(),
                StreamTarget { connector: connectors.of_watch(), ..requests },
                token.clone(),
            )
        });
        Peer {
            bulk,
            urgent: connector(keep_alive),
            snapshot: connector(keep_alive),
            what: what.as_str().into(),
            member,
            appends: heartbeats.sibling(),
            heartbeats,
            forwards: ForwardStreams::default(),
            read_positions: ForwardStreams::default(),
            headers: OnceLock::new(),
            token,
            is_of_client,
            client_connectors,
            client_streams,
        }
    }

    fn headers(&self) -> MetadataMap {
        match &self.token {
            Some(token) => token.headers(),
            None => self.headers.get().cloned().unwrap_or_default(),
        }
    }

    /// Makes an error final if a retry of the client cannot succeed. A node retries, because the other node may be
    /// restarted without TLS. A node also needs another port than a client.
    fn error_of_call(&self, error: Error) -> Error {
        match error {
            Error::Unavailable { reason, .. } if self.is_of_client && reason == REQUIRES_TLS => {
                Error::Unauthenticated { reason: format!("{}: {reason}", self.what) }
            }
            Error::Invalid { field, reason } if !self.is_of_client && reason == HTTP_PORT => {
                Error::invalid(field, "this is a port for HTTP; use the one for other nodes, 7401 by default")
            }
            error => error,
        }
    }
}

/// The receiver of a call. A node is looked up for each call, because its address can change.
#[derive(Clone)]
enum Target {
    Node { shared: Arc<Shared>, id: NodeId },
    Address(Arc<Peer>),
}

impl Target {
    /// The connections to the receiver.
    fn find(&self) -> Result<Arc<Peer>> {
        let (shared, id) = match self {
            Target::Address(peer) => return Ok(peer.clone()),
            Target::Node { shared, id } => (shared, id),
        };
        if let Owner::Node(identity) = &shared.owner {
            identity.check_release(*id)?;
        }
        let nodes = shared.nodes.read().unwrap_or_else(PoisonError::into_inner);
        let peer = nodes.get(id).cloned();
        drop(nodes);
        let peer = peer.ok_or_else(|| {
            Error::unavailable(id, "its address is not known yet, or it was removed; retry")
        })?;
        if let (None, Owner::Node(identity)) = (peer.headers.get(), &shared.owner) {
            let (Some(me), Some(member)) = (identity.get(), &peer.member) else {
                return Err(Error::unavailable(id, "this node is still forming its cluster"));
            };
            peer.headers.get_or_init(|| identity.headers(&me, member));
        }
        Ok(peer)
    }
}

/// Another node, as a [`Service`].
struct Remote(Target);

impl Remote {
    fn answer(&self, call: Call) -> impl Future<Output = Result<Response, CallFailure>> + Send + use<> {
        let found = self.0.find();
        async move {
            let peer = found?;
            let answer = match call.request {
                Request::Raft(route, RaftRequest::Append(append)) => {
                    let heartbeat = async |stream: &FrameStream| stream.heartbeat(route, append).await;
                    let answer = framed(&peer, heartbeat, call.deadline).await;
                    answer.map(|answer| Response::Raft(RaftResponse::Append(answer)))
                }
                Request::Raft(route, RaftRequest::Term) => {
                    let question = async |stream: &FrameStream| stream.term(route).await;
                    let term = framed(&peer, question, call.deadline).await;
                    term.map(|term| Response::Raft(RaftResponse::Term(term)))
                }
                Request::Internal(InternalRequest::QuietHeartbeats(heartbeats)) => {
                    let send = async |stream: &FrameStream| stream.quiet_heartbeats(heartbeats).await;
                    let rejected = framed(&peer, send, call.deadline).await;
                    rejected.map(|rejected| Response::Internal(InternalResponse::QuietHeartbeats(rejected)))
                }
                Request::Internal(InternalRequest::Terms(routes)) => {
                    let question = async |stream: &FrameStream| stream.terms(routes).await;
                    let terms = framed(&peer, question, call.deadline).await;
                    terms.map(|terms| Response::Internal(InternalResponse::Terms(terms)))
                }
                Request::Internal(InternalRequest::ReadPositions(questions)) => {
                    let question = async |stream: &FrameStream| stream.positions(questions).await;
                    let positions = framed(&peer, question, call.deadline).await;
                    positions.map(|positions| Response::Internal(InternalResponse::ReadPositions(positions)))
                }
                request => {
                    return match &peer.token {
                        Some(token) => send_with_token(&peer, token, Call { request, ..call }).boxed().await,
                        None => send(&peer, Call { request, ..call }).await,
                    };
                }
            };
            answer.map_err(CallFailure::from)
        }
    }
}

impl Service for Remote {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        self.answer(call).map(|answer| answer.map_err(|failure| failure.error)).boxed()
    }

    fn call_with_hint(&self, call: Call) -> BoxFuture<'static, Result<Response, CallFailure>> {
        self.answer(call).boxed()
    }

    /// Asks with gRPC's health check, which needs no credentials.
    fn is_ready(&self, deadline: Duration) -> BoxFuture<'static, Result<bool>> {
        let found = self.0.find();
        async move { is_ready(&*found?, deadline).await }.boxed()
    }

    fn append(
        &self,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        let found = self.0.find();
        let opening = async move {
            let peer = found?;
            peer.appends.stream(&peer.bulk, &peer.what, || peer.headers()).await
        };
        appends::appends(opening, route, requests)
    }

    fn snapshot(
        &self,
        snapshot: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        let found = self.0.find();
        async move {
            let peer = found?;
            snapshots::send(&peer.what, &peer.snapshot, peer.headers(), snapshot, chunks).await
        }
        .boxed()
    }
}

async fn is_ready(peer: &Peer, deadline: Duration) -> Result<bool> {
    let sent = SentCall { what: &peer.what, write: None, deadline };
    let checked = async {
        let connection = peer.urgent.connection().await?;
        let mut health = HealthClient::new(connection.channel.clone());
        let checked = health.check(HealthCheckRequest::default()).await;
        let checked = checked.map_err(|status| peer.error_of_call(sent.failed(&status)))?;
        Ok(checked.into_inner().status() == ServingStatus::Serving)
    };
    let answer = timeout_at(Instant::now() + deadline.min(DEADLINE_MAX), checked).await;
    answer.unwrap_or_else(|_elapsed| Err(sent.timed_out()))
}

/// The refusal of a token is not final if the token was replaced meanwhile. A watch can wait at a node for longer than its token lasts.
async fn send_with_token(peer: &Peer, token: &UserToken, call: Call) -> Result<Response, CallFailure> {
    token.refresh().await;
    let generation = token.generation();
    let answer = send(peer, call).await;

    let is_refused = matches!(answer, Err(CallFailure { error: Error::Unauthenticated { .. }, .. }));
    if is_refused && token.is_replaced(generation).await {
        return Err(Error::unavailable(&peer.what, "the token was replaced during the request; retry").into());
    }
    answer
}

/// Sends a request through a stream if possible, and otherwise as a call.
async fn send(peer: &Peer, call: Call) -> Result<Response, CallFailure> {
    let deadline = Instant::now() + call.deadline.min(DEADLINE_MAX);
    let sent = SentCall { what: &peer.what, write: call.request.write_id(), deadline: call.deadline };
    let span = Span::child(if call.forwarded { "forward" } else { "send" }, Kind::Client);
    let sharing = peer.client_connectors.as_ref().map(|connectors| connectors.sharing(&call));
    let is_large = matches!(sharing, Some(Sharing::Refused));
    if let Some(streams) = peer.client_streams.as_ref().filter(|_| !call.forwarded && !is_large)
        && let Some(response) = streams.call(&call, span.as_ref(), sent, deadline).await?
    {
        return Ok(Response::Keys(response));
    }
    // A frame has no headers.
    if let Some(streams) = streams_of(peer, &call).filter(|_| span.is_none()) {
        let connector = connector_of(peer, &call.request);
        let opening = streams.open(connector, &peer.what, || peer.headers());
        let stream = timeout_at(deadline, opening).await.map_err(|_| connector.not_connected())??;
        return stream.call(call.request, sent, deadline).await.map_err(CallFailure::from);
    }
    // Boxed, because its state is several times as large as that of the streams.
    send_as_call(peer, call, is_large, span, sent, deadline).boxed().await
}

async fn send_as_call(
    peer: &Peer,
    call: Call,
    is_large: bool,
    span: Option<Span>,
    sent: SentCall<'_>,
    deadline: Instant,
) -> Result<Response, CallFailure> {
    let apart = peer.client_connectors.as_ref().and_then(|connectors| connectors.of(&call, is_large));
    let connector = apart.as_ref().unwrap_or_else(|| connector_of(peer, &call.request));
    let connection =
        timeout_at(deadline, connector.connection()).await.map_err(|_| connector.not_connected())??;
    if matches!(call.request, Request::Internal(InternalRequest::Form(_))) {
        connector.expire(&connection, FORMATION_CONNECTION_AGE_MAX);
    }
    let mut headers = peer.headers();
    span.iter().for_each(|span| span.add_to(&mut headers));
    let outgoing = Outgoing {
        channel: connection.channel.clone(),
        headers,
        forwarded: call.forwarded,
        cluster: call.cluster,
        deadline,
    };
    // From here on the receiver may have received the request.
    match timeout_at(deadline, outgoing.send(call.request)).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(Failure::Status(status))) => {
            connector.check(&connection, &status);
            let CallFailure { error, hint } = sent.failed_with_hint(&status);
            Err(CallFailure { error: peer.error_of_call(error), hint })
        }
        Ok(Err(Failure::Answer(error))) => Err(sent.unreadable(&error).into()),
        Err(_elapsed) => Err(sent.timed_out().into()),
    }
}

/// Sends a heartbeat or a question for a term. They share one stream of frames, so that an idle group costs a
/// frame instead of a call.
async fn framed<T>(
    peer: &Peer,
    send: impl AsyncFnOnce(&FrameStream) -> Result<T>,
    within: Duration,
) -> Result<T> {
    let answered = async {
        let stream = peer.heartbeats.stream(&peer.urgent, &peer.what, || peer.headers()).await?;
        send(&stream).await
    };
    let answer = timeout_at(Instant::now() + within.min(DEADLINE_MAX), answered).await;
    answer.unwrap_or_else(|_| {
        Err(Error::Timeout { what: format!("a heartbeat to {}", peer.what), after: within })
    })
}

/// The stream for a request that is forwarded as a frame.
fn streams_of<'a>(peer: &'a Peer, call: &Call) -> Option<&'a ForwardStreams> {
    if !call.forwarded || peer.is_of_client || !forwards::is_framed(&call.request) {
        return None;
    }
    Some(match call.request {
        Request::Internal(InternalRequest::ReadPosition(..)) => &peer.read_positions,
        _ => &peer.forwards,
    })
}

fn connector_of<'a>(peer: &'a Peer, request: &Request) -> &'a Arc<Connector> {
    match request {
        Request::Admin(AdminRequest::ListKeyspaces) | Request::Routing(RoutingRequest::Locate(_)) => {
            &peer.urgent
        }
        Request::Internal(
            InternalRequest::Report(_)
            | InternalRequest::CheckReplica(..)
            | InternalRequest::History(_)
            | InternalRequest::Etcd(_)
            | InternalRequest::ApplyStep(_),
        ) => &peer.bulk,
        Request::Keys(_) | Request::Keyspace(_) | Request::Admin(_) | Request::Routing(_) => &peer.bulk,
        Request::Raft(..) | Request::Internal(_) => &peer.urgent,
    }
}
