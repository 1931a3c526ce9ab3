//! Takes a request to the node that can answer it: this one, the leader, or a node with a replica of the key.
//!
//! Handlers such as `keys/key_requests.rs` call `Host::answer`, which makes one attempt:
//!
//! 1. The local replica of the key's shard tries to answer.
//! 2. If that replica names another leader and its answer is not `Local::Final`, the request goes to that leader
//!    (`forward_to_leader`).
//! 3. If the local replica is missing, cut off from its leader or outdated, the request follows this node's
//!    routes (`forward_by_key`). The answer updates the routes in `cluster/node/routing/router.rs`.
//!
//! A request waits for a slow leader as long as that completes other requests of the shard. The failure of one request never
//! ends another one. News of another leader ends all of them.
//!
//! The other node receives the request in `handler.rs`. Further attempts are the job of `repeat.rs`.
//!
//! A node never forwards a request that was forwarded to it. The sending functions are private, so that no
//! handler can break this rule.

use std::future::pending;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Instant, sleep, timeout};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{
    AdminRequest, Audience, Call, InternalRequest, KeyRequest, Request, Response, RoutingRequest,
    TypedRequest,
};
use quorate_base::injected::is_injected;
use quorate_base::types::request::Answered;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, Key, NodeId};
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::node::routing::routes::Target;
use quorate_cluster::raft::{Group, Leadership};

use crate::health::readiness::has_majority;
use crate::host::Host;
use crate::memory::room::{self, Part};
use crate::request::context::Context;

/// Minimum time to wait for another node's answer, even if a newer route points elsewhere: the route may be
/// outdated, and a healthy node usually answers in this time.
const ANSWER_WAIT_MIN: Duration = Duration::from_millis(250);
/// The same for a route without a leader. A busy follower takes longer to refuse a crowd of writes, and their outcome would be unknown.
const FIRST_ANSWER_WAIT_MIN: Duration = Duration::from_secs(1);
/// How long a request that cannot be repeated waits for the old leader's answer after another node has become the leader.
const OLD_LEADER_WAIT: Duration = Duration::from_secs(1);
/// A replica usually knows the next leader this long after the last message of the previous one.
const ELECTED_WITHIN: Duration = Duration::from_secs(1);
/// How long a node has to show that it is running.
const PROBE_WAIT_MAX: Duration = Duration::from_millis(500);

/// What the replica on this node has answered.
pub(crate) enum Local<A> {
    /// Not forwarded, unless it is [`Error::NotLeader`] and the replica is cut off from its leader.
    Final(Result<A>),
    /// Like `Final`, but if [`Error::NotLeader`] names a leader, the request is forwarded to that leader.
    OrAtLeader(Result<A>),
}

impl<A> From<Result<A>> for Local<A> {
    fn from(answer: Result<A>) -> Local<A> {
        Local::OrAtLeader(answer)
    }
}

impl<A> Local<A> {
    /// A read stays on this node during an election, unless the replica lags: then the leader answers it.
    pub(crate) fn of_read(replica: &Replica, answer: Result<A>) -> Local<A> {
        if replica.is_lagging() { Local::OrAtLeader(answer) } else { Local::Final(answer) }
    }
}

impl Host {
    /// Makes one attempt of a request for the shard with this key. Calls `here` with the local replica, and forwards the
    /// request if that replica names another leader. Without a current replica, forwards it by the routes. Calls `request`
    /// only to forward.
    pub(crate) async fn answer<A: Send, Q: Audience + Send, Here: Future<Output: Into<Local<A>>>>(
        &self,
        key: &[u8],
        request: impl Fn() -> TypedRequest<A, Q>,
        context: Context<'_>,
        here: impl FnOnce(Replica) -> Here,
    ) -> Result<A> {
        let replica = match self.replicas.registry.shard_of(key) {
            Ok(replica) => replica,
            Err(error) if context.is_forwarded => return Err(error),
            Err(_) => return self.forward_by_key(key, request(), context.until).boxed().await,
        };

        let leader = match here(replica.clone()).await.into() {
            Local::OrAtLeader(Err(Error::NotLeader { leader: Some(leader), .. }))
                if !context.is_forwarded =>
            {
                leader
            }
            Local::OrAtLeader(Err(Error::NotLeader { .. })) | Local::Final(Err(Error::NotLeader { .. }))
                if !context.is_forwarded && self.is_cut_off_from_leader(replica.group()) =>
            {
                return self.forward_by_key(key, request(), context.until).boxed().await;
            }
            Local::OrAtLeader(answer) | Local::Final(answer) => return answer,
        };

        match self.forward_to_leader(&replica, leader, request(), context.until).boxed().await {
            Err(refusal)
                if is_outdated(replica.group(), &refusal) && !is_injected("outdated-replica-followed") =>
            {
                let target = Target { shard: replica.group().id().as_shard(), node: leader };
                self.cluster.router.refused(target, &refusal);
                self.forward_by_key(key, request(), context.until).boxed().await
            }
            answer => answer,
        }
    }

    /// Returns the outcome of an administrator's request on this node. If another node must answer it, forwards it there
    /// once.
    pub async fn or_forward<A>(
        &self,
        outcome: Result<A>,
        group: GroupId,
        request: TypedRequest<A, AdminRequest>,
        context: Context<'_>,
    ) -> Result<A> {
        if context.is_forwarded {
            return outcome;
        }

        match (outcome, group) {
            (Err(Error::NotLeader { leader: Some(leader), .. }), _) => {
                self.forward(leader, request, context.left()).await
            }
            (Err(Error::NotFound { .. }), GroupId::Shard(shard)) => {
                let target = self.cluster.router.target_of(shard)?;
                self.forward_to_target(target, request, context.until).await
            }
            (outcome, _) => outcome,
        }
    }

    /// Whether a node is running: it answers a probe within `PROBE_WAIT_MAX`.
    pub async fn answers(&self, node: NodeId) -> bool {
        if node == self.identity.node {
            return true;
        }

        let locate = RoutingRequest::locate(Key::new());
        let answer = timeout(PROBE_WAIT_MAX, self.forward(node, locate, PROBE_WAIT_MAX)).await;
        // A node without any shard answers `NotFound`, and a busy one `Overloaded`.
        matches!(answer, Ok(Ok(_) | Err(Error::NotFound { .. } | Error::Overloaded { .. })))
    }

    /// Those of the shards with these keys that this node leads with a majority. Other nodes can forward requests for them.
    pub(crate) fn led_shards(&self, keys: &[Key]) -> Vec<ShardDescriptor> {
        let replicas = keys.iter().filter_map(|key| self.replicas.registry.shard_of(key).ok());
        let led = replicas.filter(|replica| replica.leads() && replica.group().is_served(ELECTED_WITHIN));
        led.map(|replica| replica.reader().descriptor()).collect()
    }

    /// Whether the other voters probably have a leader that this replica does not hear, because its disk is slow or its port is
    /// closed. During an election or without a majority, a forwarded write would only risk an unknown outcome.
    fn is_cut_off_from_leader(&self, group: &Group) -> bool {
        group.time_since_leader_message() >= ELECTED_WITHIN
            && (self.readiness.is_led_elsewhere(group.id())
                || has_majority(&group.membership(), &self.cluster.fitness.others().into_keys().collect()))
    }

    /// Forwards a request to another node.
    async fn forward<A, Q: Audience>(
        &self,
        to: NodeId,
        request: TypedRequest<A, Q>,
        deadline: Duration,
    ) -> Result<A> {
        let (request, decode_answer) = request.into_parts();
        decode_answer(self.send(to, request, deadline).await?)
    }

    async fn send(&self, to: NodeId, request: Request, deadline: Duration) -> Result<Response> {
        let part = if let Request::Keys(request) = &request { Part::of(request) } else { None };
        let cluster = Some(self.identity.cluster);
        let Some(part) = part else {
            let call = Call { request, deadline, forwarded: true, cluster };
            return self.cluster.channel.node(to).call(call).await.map_err(|error| error.of_member(to));
        };

        // The call is made within the part, which sets its allowance.
        let read = async move {
            let call = Call { request: shortened(request), deadline, forwarded: true, cluster };
            let response = KeyRequest::response_in(self.cluster.channel.node(to).call(call).await?);
            response.ok_or_else(|| Error::Internal("the answer belongs to another request".to_owned()))
        };
        part.read(read).boxed().await.map(Response::Keys).map_err(|error| error.of_member(to))
    }

    /// Forwards a request to the leader of a shard. Stops waiting when `replaced` returns: another node leads then, and
    /// the old leader may be unreachable.
    async fn send_to_leader(
        &self,
        Target { shard, node }: Target,
        request: Request,
        deadline: Duration,
        replaced: impl Future<Output = ()>,
    ) -> Result<Response> {
        let write_id = request.write_id();
        tokio::select! {
            biased;
            response = self.send(node, request, deadline) => response,
            () = replaced => {
                let reason = format!("{node} has not answered and is no longer the leader");
                // The old leader may have committed a write, so its outcome is unknown.
                Err(match write_id {
                    Some(request) => Error::Unknown { request, reason },
                    None => Error::Unavailable { what: shard.to_string(), reason, retry_after: Duration::ZERO },
                })
            }
        }
    }

    /// Forwards a request to the leader that a replica here follows.
    async fn forward_to_leader<A, Q: Audience>(
        &self,
        replica: &Replica,
        leader: NodeId,
        request: TypedRequest<A, Q>,
        until: Instant,
    ) -> Result<A> {
        let (request, decode_answer) = request.into_parts();
        let grace = match request {
            // An etcd request cannot be repeated when its outcome is unknown.
            Request::Internal(InternalRequest::Etcd(_)) => OLD_LEADER_WAIT,
            _ => Duration::ZERO,
        };

        let target = Target { shard: replica.group().id().as_shard(), node: leader };
        let replaced = async {
            leader_replaced(replica.group(), leader).await;
            sleep(grace).await;
        };
        let time_left = until.saturating_duration_since(Instant::now());
        decode_answer(self.send_to_leader(target, request, time_left, replaced).await?)
    }

    /// Forwards a request by the routes, and updates the routes from the answer. Makes one
    /// attempt; after an error, the next call uses the corrected route.
    async fn forward_by_key<A, Q: Audience>(
        &self,
        key: &[u8],
        request: TypedRequest<A, Q>,
        until: Instant,
    ) -> Result<A> {
        let target = self.cluster.router.target(key, until).await?;
        self.forward_to_target(target, request, until).await
    }

    /// Forwards a request to the target or to a nearer replica, and updates the routes from the answer.
    async fn forward_to_target<A, Q: Audience>(
        &self,
        target: Target,
        request: TypedRequest<A, Q>,
        until: Instant,
    ) -> Result<A> {
        let (request, decode_answer) = request.into_parts();
        let is_weak_read = matches!(&request, Request::Keys(read) if read.is_weak_read());
        let is_linearizable_read =
            !is_weak_read && matches!(&request, Request::Keys(read) if read.read_kind().is_some());
        let needs_leader = matches!(
            request,
            Request::Keys(KeyRequest::Write(_))
                | Request::Internal(InternalRequest::ApplyStep(_) | InternalRequest::ReadPosition(..))
        );
        let is_watch = matches!(request, Request::Keys(KeyRequest::WatchShard(_)));

        // A replica can often answer a weak read without its leader, so prefer the nearest one.
        let nearest = match &self.cluster.round_trips {
            Some(round_trips) if is_weak_read => self.cluster.router.nearest(target, round_trips),
            Some(_) | None => None,
        };
        let is_shortcut = nearest.is_some_and(|nearest| nearest != target);
        let target = nearest.unwrap_or(target);

        let replaced = async {
            match &self.cluster.round_trips {
                // The leader is usually another node, which must not end a watch at a follower.
                Some(round_trips) if is_watch && nearest.is_some() => {
                    round_trips.failure_of(target.node).await
                }
                Some(_) if is_shortcut => sleep(ANSWER_WAIT_MIN).await,
                Some(_) | None => {
                    let is_new = self.cluster.router.is_new(target.shard);
                    sleep(if is_new { FIRST_ANSWER_WAIT_MIN } else { ANSWER_WAIT_MIN }).await;
                    self.cluster.router.leader_replaced(target).await;
                }
            }
        };

        // A silent target gets half of the time, which leaves some for another attempt.
        let time_left = until.saturating_duration_since(Instant::now());
        let may_leave = may_leave_silent_target(&request);
        let is_in_doubt = may_leave && !self.cluster.router.is_working(target);
        let deadline = if is_in_doubt { time_left / 2 } else { time_left };
        let answer = tokio::select! {
            biased;
            answer = self.send_to_leader(target, request, deadline, replaced) => answer,
            () = self.cluster.router.silence(target, time_left / 2), if may_leave && !is_in_doubt => {
                Err(Error::Timeout { what: format!("a request to {}", target.node), after: time_left / 2 })
            }
        };

        match &answer {
            Ok(Response::Keys(response)) if is_linearizable_read => {
                self.learn_from_read(target, response.answered())
            }
            Ok(_) if needs_leader => self.cluster.router.reached_leader(target),
            Ok(_) => self.cluster.router.reached(target),
            Err(error) => self.cluster.router.refused(target, error),
        }
        decode_answer(answer?)
    }

    /// Tells the router whether the leader answered a read. Followers answer reads too, so a shard without writes
    /// would otherwise never redirect this node to its leader.
    fn learn_from_read(&self, target: Target, answers: &[Answered]) {
        match answers.iter().find(|answer| answer.shard == target.shard) {
            Some(answer) if answer.leader => self.cluster.router.reached_leader(target),
            Some(_) => self.cluster.router.reached_follower(target),
            None => self.cluster.router.reached(target),
        }
    }
}

/// A watch asks for a shorter page if this node has little memory for it.
fn shortened(mut request: Request) -> Request {
    if let Request::Keys(KeyRequest::WatchShard(watch)) = &mut request {
        watch.bytes_max = room::page_bytes(watch.bytes_max as usize) as u32;
    }
    request
}

/// A write is not cancelled early: its outcome would be unknown until the client repeats it. A watch waits on purpose.
fn may_leave_silent_target(request: &Request) -> bool {
    !matches!(
        request,
        Request::Keys(KeyRequest::Write(_) | KeyRequest::WatchShard(_))
            | Request::Internal(InternalRequest::Etcd(_))
    )
}

/// Whether a refusal by the supposed leader shows that the local replica has missed a split, a merge or an
/// election. A replica with a slow disk can take minutes to catch up. The refused request had no effect, so it
/// can be sent again.
fn is_outdated(group: &Group, refusal: &Error) -> bool {
    match refusal {
        Error::NotLeader { leader: Some(_), .. } | Error::NotFound { .. } => true,
        Error::NotLeader { leader: None, .. } | Error::Unavailable { .. } => !group.is_served(ELECTED_WITHIN),
        _ => false,
    }
}

/// Returns when the local replica leads, or follows a leader other than `leader`. Cancel-safe.
async fn leader_replaced(group: &Group, leader: NodeId) {
    let mut leadership = group.leadership();
    let replaced = leadership.wait_for(|current| match current {
        Leadership::Leading { .. } => true,
        Leadership::Following { leader: next } => next.is_some_and(|next| next.node != leader),
        Leadership::Failed => false,
    });

    if replaced.await.is_err() {
        // The replica is gone, which says nothing about the leader.
        pending().await
    }
}
