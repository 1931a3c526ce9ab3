//! Handles all requests to a node: checks the right of the caller, and answers them here or on the node that can.
//!
//! Any node accepts any request. `key_requests.rs` answers requests for stored keys. Changes of shards go to the leader
//! and are forwarded at most once.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryFutureExt, stream};
use tokio::time::{Instant, timeout};

use quorate_api::error::{Error, Result};
use quorate_api::etcd::native;
use quorate_api::wire::origin::Origin;
use quorate_api::wire::request::{
    AdminRequest, AdminResponse, AppendRequest, AppendResponse, Call, InternalRequest, InternalResponse,
    KeyRequest, KeyResponse, KeyspaceRequest, NodeStatus, RaftRequest, RaftResponse, Request, Response,
    Route, RoutingRequest, RoutingResponse, Service, SnapshotHeader, SplitShard, StatusQuery, TransferLeader,
    TypedRequest,
};
use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::{Outcome, RequestKind};
use quorate_base::telemetry::traffic::ClientRequest;
use quorate_base::types::access::{AccessCopy, Level};
use quorate_base::types::caller::{Caller, Credentials};
use quorate_base::types::defrag::{DefragAnswer, DefragRequest};
use quorate_base::types::log::Vote;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::overview::Arrangement;
use quorate_base::types::shard::{self, ShardDescriptor};
use quorate_base::types::{ClusterId, GroupId, NodeId, RequestId, ShardId};
use quorate_cluster::node::changes::membership_step::MembershipChange;
use quorate_cluster::node::members::access::Subject;
use quorate_cluster::node::recovery::Coordinator;
use quorate_cluster::node::replicas::replica::Replica;

use crate::access::audit::Change;
use crate::access::deletions::Deletion;
use crate::access::rights::AuthorizedRequest;
use crate::access::{audit, rights};
use crate::admission::fair_use::Admitted;
use crate::diagnostics::request_kind::{outcome_of, request_kind};
use crate::health::space_driver::{install_if_it_fits, while_disk_is_not_full};
use crate::host::{ClusterView, Host, LocalReplicas};
use crate::host_cell::HostCell;
use crate::keys::key_requests::{has_changed, serve_authorized, serve_keys};
use crate::keys::standby::Guarded;
use crate::keys::{
    key_history, keyspace_deletion, keyspace_driver, range_checks, scan_driver, standby, transactions,
};
use crate::memory::answer_sizes;
use crate::memory::budgets::{Receiver, Wait};
use crate::memory::room::{self, Attempt, Need};
use crate::request::context::Context;
use crate::request::forward::Local;
use crate::request::inspection::inspect;
use crate::request::repeat::{Repeatable, repeat};

/// How long a vote request waits for its replica. After a split, the new shard's first leader sends vote
/// requests before all nodes have applied the split.
const REPLICA_CREATION_WAIT: Duration = Duration::from_millis(200);
/// The time that a read keeps for itself when it waits for memory.
const READ_AFTER_WAIT: Duration = Duration::from_millis(200);

/// The call is boxed, because each async function keeps two copies of its arguments.
async fn answer(node: HostCell, caller: Caller, call: Box<Call>) -> Result<Response> {
    // Formation requests are answered before the node has a `Host`.
    if let Request::Internal(InternalRequest::Form(request)) = &call.request {
        let response = TimeLimit::of(&call).apply(node.formation()?.answer(request).map(Ok)).boxed().await?;
        return Ok(Response::Internal(InternalResponse::Form(response)));
    }

    let host = node.get()?;
    check_cluster(call.cluster, host)?;

    let kind = request_kind(&call.request);
    let began = Instant::now();
    let client_request =
        if call.forwarded { None } else { Some(ClientRequest::begin(kind, began, call.deadline)) };
    let answer = answer_if_allowed(host, &caller, call).await;

    let outcome = outcome_of(&answer);
    let took = began.elapsed();
    if let Some(request) = client_request {
        request.end(outcome, took);
    }
    match outcome {
        Outcome::Denied => audit::refusal(&caller, kind, &answer),
        outcome => {
            metrics::request_done(kind, outcome, took);
            node.slow_requests.done(&caller, (kind, outcome), took);
        }
    }
    answer
}

/// Checks the caller's level, admits the request and answers it. The rights on keys are checked later, by
/// `AuthorizedRequest::check`.
async fn answer_if_allowed(host: &Host, caller: &Caller, mut call: Box<Call>) -> Result<Response> {
    let subject = host.cluster.access.subject(&caller.credentials)?;
    rights::check(&subject, &caller.credentials, &call.request)?;
    let admitted = host.admission.fair_use.admit(caller, &subject, &mut call).await?;
    let _admitted_write = match Guarded::of(&call.request) {
        Some(request) if !call.forwarded => standby::admit(host, request, call.deadline).await?,
        Some(_) | None => None,
    };

    // Begin the audit records now, because `serve` consumes the call.
    let change = Change::begin(caller, &subject, &call.request);
    let deletion = if call.forwarded {
        None
    } else {
        Deletion::of_request(caller, &subject, &call.request).map(Box::new)
    };
    let audited = host.diagnostics.audited_prefixes.begin(caller, &subject, &call, &host.cluster.keyspaces);

    let may_wait_long =
        matches!(call.request, Request::Routing(RoutingRequest::Routes(_))) || !call.request.wait().is_zero();
    let origin = admitted.as_ref().map_or(Origin::NODE, Admitted::origin);
    let answer = origin.around(TimeLimit::of(&call).apply(serve(host, &subject, call))).await;
    let answer = rights::visible(&subject, answer);

    if let Some(change) = change {
        change.end(&answer);
    }
    if let Some(audited) = audited {
        audited.end(&answer);
    }
    if let Some(deletion) = deletion {
        host.diagnostics.deletions.record(*deletion, &answer);
    }

    // The user may have been deleted meanwhile, or have lost a role. The next attempt is checked with its new rights.
    if may_wait_long && host.cluster.access.subject(&caller.credentials)?.rights != subject.rights {
        return Err(Error::unavailable("the answer", "the rights of the user have changed meanwhile; retry"));
    }
    answer
}

/// The only timer that ends a request on this node. The ports have none, so that metrics and the audit log see every timeout.
struct TimeLimit {
    deadline: Duration,
    kind: RequestKind,
    write: Option<RequestId>,
}

impl TimeLimit {
    fn of(call: &Call) -> TimeLimit {
        TimeLimit {
            deadline: call.deadline,
            kind: request_kind(&call.request),
            write: call.request.write_id(),
        }
    }

    fn apply<T>(self, answering: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
        timeout(self.deadline, answering).map(move |answer| answer.map_err(|_elapsed| self.error())?)
    }

    /// A late write may still be applied.
    fn error(&self) -> Error {
        match self.write {
            Some(request) => Error::Unknown { request, reason: "no answer before the deadline".to_string() },
            None => Error::Timeout { what: self.kind.as_str().to_string(), after: self.deadline },
        }
    }
}

fn check_cluster(named: Option<ClusterId>, host: &Host) -> Result<()> {
    match named {
        Some(expected) if expected != host.identity.cluster => {
            Err(Error::WrongCluster { expected, actual: host.identity.cluster })
        }
        Some(_) | None => Ok(()),
    }
}

fn serve<'a>(host: &'a Host, subject: &'a Subject, call: Box<Call>) -> BoxFuture<'a, Result<Response>> {
    let context = Context { subject, until: Instant::now() + call.deadline, is_forwarded: call.forwarded };
    match memory_needed(&call, context) {
        Some(need) => serve_read(host, call, need, context).boxed(),
        None => serve_by_kind(host, *call, context),
    }
}

/// `None` unless the request returns values.
fn memory_needed(call: &Call, context: Context<'_>) -> Option<Need> {
    let (Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. })) = &call.request else {
        return None;
    };

    let receiver = if context.is_forwarded {
        Receiver::Node
    } else if matches!(request, KeyRequest::WatchShard(_)) {
        Receiver::Watch
    } else {
        Receiver::Client
    };

    // The caller should learn of the full budget, and not only of a timeout.
    let until = context.until - (call.deadline / 8).min(READ_AFTER_WAIT);
    Some(Need {
        receiver,
        bytes_max: answer_sizes::bound(request)?,
        wait: if request.wait().is_zero() { Wait::Read { until } } else { Wait::Watch { until } },
    })
}

async fn serve_read(host: &Host, call: Box<Call>, need: Need, context: Context<'_>) -> Result<Response> {
    let read = |attempt| {
        let mut call = Call::clone(&call);
        if let Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. }) = &mut call.request
            && let KeyRequest::WatchShard(watch) = request
            && attempt == Attempt::Later
        {
            watch.wait = Duration::ZERO;
        }
        serve_by_kind(host, call, context)
    };
    let bytes_of =
        |answer: &Response| if let Response::Keys(keys) = answer { answer_sizes::bytes(keys) } else { 0 };

    Ok(room::fit(&host.admission.budgets, need, read, bytes_of).await?.answer)
}

/// An async function has the size of its longest branch, which each request would allocate and copy, and each waiting watch
/// would keep. So each kind has its own box, here and in `key_requests.rs`.
fn serve_by_kind<'a>(host: &'a Host, call: Call, context: Context<'a>) -> BoxFuture<'a, Result<Response>> {
    let deadline = call.deadline;
    let until = context.until;

    match call.request {
        Request::Keys(request @ KeyRequest::Write(_)) if !context.is_forwarded => {
            serve_write(host, request, context).map_ok(Response::Keys).boxed()
        }
        Request::Keys(KeyRequest::KeyHistory(wanted)) => key_history::serve(host, wanted, context)
            .map_ok(|page| Response::Keys(KeyResponse::KeyHistory(page)))
            .boxed(),
        Request::Keys(KeyRequest::CheckRanges(check)) if !context.is_forwarded => {
            range_checks::serve(host, check, context)
                .map_ok(|changed| Response::Keys(KeyResponse::CheckRanges(changed)))
                .boxed()
        }
        Request::Keys(KeyRequest::Scan(scan)) if !context.is_forwarded => {
            scan_driver::serve(host, scan, context)
                .map_ok(|page| Response::Keys(KeyResponse::Scan(page)))
                .boxed()
        }
        Request::Keys(request) => serve_keys(host, request, context).map_ok(Response::Keys).boxed(),
        Request::Keyspace(request) => {
            keyspace_driver::serve(host, request, context).map_ok(Response::Keys).boxed()
        }
        Request::Admin(request) => serve_admin(host, request, context).map_ok(Response::Admin).boxed(),
        Request::Routing(request) => {
            serve_routing(&host.cluster, request, until - deadline / 2).map_ok(Response::Routing).boxed()
        }
        Request::Raft(route, request) => {
            serve_raft(&host.replicas, route, request, deadline).map_ok(Response::Raft).boxed()
        }
        Request::Internal(request) => serve_internal(host, request, until).map_ok(Response::Internal).boxed(),
    }
}

/// `wait_until` ends the wait for a change of the routes.
async fn serve_routing(
    cluster: &ClusterView,
    request: RoutingRequest,
    wait_until: Instant,
) -> Result<RoutingResponse> {
    match request {
        RoutingRequest::Locate(key) => cluster.router.locate(&key).map(RoutingResponse::Locate),
        RoutingRequest::Routes(since) => {
            let (upto, routes) = cluster.router.changes_since(since, wait_until).await;
            Ok(RoutingResponse::Routes(upto, routes))
        }
    }
}

/// Serves a client's write of stored keys. Only the node of the client checks whether a write concerns a keyspace.
async fn serve_write(host: &Host, request: KeyRequest, context: Context<'_>) -> Result<KeyResponse> {
    // First, so that the errors below reveal nothing to a caller without rights.
    let mut request = AuthorizedRequest::check(context.subject, request)?;
    if let KeyRequest::Write(write) = request.get()
        && !standby::is_copy(&host.cluster, &write.kind)
    {
        keyspace_driver::check_buckets(&host.cluster, write)?;
    }

    let resume_key =
        keyspace_driver::protect_etcd_keyspaces(host, request.for_narrowing(), context.until).await?;
    match serve_authorized(host, request, context).await? {
        KeyResponse::Write(outcome, answered) => {
            Ok(KeyResponse::Write(native::continue_behind(outcome, resume_key), answered))
        }
        response => Ok(response),
    }
}

async fn serve_admin(host: &Host, request: AdminRequest, context: Context<'_>) -> Result<AdminResponse> {
    match request {
        AdminRequest::Status(query) => Ok(AdminResponse::Status(Box::new(host.status(query).await?))),
        AdminRequest::MemberStatus(node) => {
            member_status(host, node, context).await.map(AdminResponse::MemberStatus)
        }
        AdminRequest::DescribeNode => {
            let facts = host.diagnostics.history.locked().facts.get(&host.identity.node).cloned();
            Ok(AdminResponse::DescribeNode(facts.and_then(|facts| facts.engine)))
        }
        AdminRequest::Inspect(query) => {
            Ok(AdminResponse::Inspect(Box::new(inspect(host, query, context).await?)))
        }
        AdminRequest::Defrag(request) => defrag(host, request, context).await.map(AdminResponse::Defrag),
        AdminRequest::CopyAccess => copy_access(&host.cluster, context).await.map(AdminResponse::CopyAccess),
        AdminRequest::TransferLeader(transfer) => {
            transfer_leader(host, transfer, context).await?;
            Ok(AdminResponse::TransferLeader)
        }
        AdminRequest::SplitShard(split) => {
            let attempt = || split_shard(host, &split, context);
            let (left, right) = repeat(Repeatable::Change, context, pending(), attempt).await?;
            Ok(AdminResponse::SplitShard(left, right))
        }
        AdminRequest::AddReplica(add) => {
            repeat(Repeatable::Change, context, pending(), async || host.cluster.check_member(add.node))
                .await?;
            let change = (add.shard, MembershipChange::Add { node: add.node });
            let shard = change_replicas(host, change, AdminRequest::add_replica(add), context);
            Ok(AdminResponse::AddReplica(shard.await?))
        }
        AdminRequest::RemoveReplica(name) => {
            let change = (name.shard, MembershipChange::Remove { replica: name.replica });
            let shard = change_replicas(host, change, AdminRequest::remove_replica(name), context);
            Ok(AdminResponse::RemoveReplica(shard.await?))
        }
        AdminRequest::ChangeClosure(change) => {
            standby::change_closure(&host.cluster, change, context.until).await?;
            Ok(AdminResponse::ChangeClosure)
        }
        AdminRequest::Arrange(Arrangement::DeleteKeyspace { name }) if !context.is_forwarded => {
            keyspace_deletion::delete(host, &name, context.until).await?;
            Ok(AdminResponse::Arrange)
        }
        AdminRequest::Arrange(arrangement) if !context.is_forwarded => {
            standby::check_arrangement(&host.cluster, &arrangement)?;

            // The search for keys in a keyspace needs no rights of the caller.
            let context = Context::of_node(&host.cluster.access, context.until);
            keyspace_driver::arrange(host, arrangement, context).await?;
            Ok(AdminResponse::Arrange)
        }
        AdminRequest::Recover(request) => {
            let caller = context.subject.user.as_ref();
            let coordinator =
                Coordinator { here: &host.replicas.survivor, placement: &host.cluster.placement, caller };
            Ok(AdminResponse::Recover(Box::new(coordinator.recover(request).boxed().await?)))
        }
        for_placement => {
            host.cluster.placement.serve(for_placement, context.until, context.is_forwarded).await
        }
    }
}

async fn member_status(host: &Host, node: NodeId, context: Context<'_>) -> Result<Box<NodeStatus>> {
    let query = StatusQuery::default();
    if node == host.identity.node {
        return host.status(query).await.map(Box::new);
    }

    host.cluster.check_member(node)?;
    let cluster = Some(host.identity.cluster);
    let call =
        Call { request: AdminRequest::status(query), deadline: context.left(), forwarded: true, cluster };
    let status = host.cluster.channel.node(node).ask(call).await?;
    if status.member.id != node {
        return Err(Error::unavailable(node, "another node responds at its address"));
    }
    Ok(status)
}

async fn copy_access(cluster: &ClusterView, context: Context<'_>) -> Result<Box<AccessCopy>> {
    let table = cluster.placement.access(context.until).await?.table;
    let Subject { user, rights, .. } = context.subject;
    Ok(Box::new(AccessCopy::new(table, user.clone(), rights.level() == Level::Admin)))
}

async fn defrag(host: &Host, request: DefragRequest, context: Context<'_>) -> Result<DefragAnswer> {
    if request.node == host.identity.node || context.is_forwarded {
        return Ok(host.disk.defrags.serve(request, context.left()).await);
    }

    host.cluster.check_member(request.node)?;
    let cluster = Some(host.identity.cluster);
    let call =
        Call { request: AdminRequest::defrag(request), deadline: context.left(), forwarded: true, cluster };
    host.cluster.channel.node(request.node).ask(call).await
}

async fn serve_raft(
    replicas: &LocalReplicas,
    route: Route,
    request: RaftRequest,
    deadline: Duration,
) -> Result<RaftResponse> {
    let registry = &replicas.registry;
    match request {
        RaftRequest::Vote(request) => {
            let receiver = registry.awaited_receiver(route, deadline.min(REPLICA_CREATION_WAIT)).await?;
            receiver.vote(request).await.map(RaftResponse::Vote)
        }
        RaftRequest::Append(request) => {
            registry.receiver(route)?.append(request).await.map(RaftResponse::Append)
        }
        RaftRequest::Term => registry.receiver(route)?.term().map(RaftResponse::Term),
        RaftRequest::BecomeLeader(take) => {
            registry.receiver(route)?.become_leader(take).await.map(RaftResponse::BecomeLeader)
        }
    }
}

async fn serve_internal(host: &Host, request: InternalRequest, until: Instant) -> Result<InternalResponse> {
    // The sender has already chosen this node, so the request is not forwarded again.
    let forwarded = Context { is_forwarded: true, ..Context::of_node(&host.cluster.access, until) };
    Ok(match request {
        InternalRequest::Form(_) => {
            return Err(Error::Internal("the formation answers this request".to_string()));
        }
        InternalRequest::Join(join) => InternalResponse::Join(host.join(join, until).await?),
        InternalRequest::ReadPosition(group, confirmation) => {
            InternalResponse::ReadPosition(host.replicas.read_position(group, confirmation).await?)
        }
        InternalRequest::Placement(command) => {
            InternalResponse::Placement(host.cluster.placement.propose_here(command).await?)
        }
        InternalRequest::ChangeAccess(expected, changes) => InternalResponse::ChangeAccess(
            host.cluster.placement.change_access_here(expected, changes).await?,
        ),
        InternalRequest::Report(report) => {
            InternalResponse::Report(host.cluster.placement.report_here(&report).await?)
        }
        InternalRequest::CreateReplica(create) => {
            InternalResponse::CreateReplica(host.replicas.create_replica(create).await?)
        }
        InternalRequest::Membership(name) => {
            let (standing, shard) = host.replicas.standing(name).await?;
            InternalResponse::Membership(standing, shard)
        }
        InternalRequest::ReplicaLeft(name) => {
            host.replicas.hints.may_have_left(name.replica);
            InternalResponse::ReplicaLeft
        }
        InternalRequest::CheckReplica(name, check) => {
            InternalResponse::CheckReplica(host.replicas.checks.check(name, check).await?)
        }
        InternalRequest::History(query) => InternalResponse::History(Box::new(
            host.diagnostics.history.locked().part(host.identity.node, &query),
        )),
        InternalRequest::Merge(request) => {
            InternalResponse::Merge(host.replicas.merges.answer(request).await?)
        }
        InternalRequest::Etcd(request) => {
            InternalResponse::Etcd(host.etcd.ask(*request, &host.admission.budgets.requests, until).await?)
        }
        InternalRequest::LeaseTimes(keyspace, token) => {
            InternalResponse::LeaseTimes(host.etcd.lease_times(&keyspace, token))
        }
        InternalRequest::ApplyStep(request) => {
            InternalResponse::ApplyStep(transactions::apply_step(host, &request, forwarded).await?)
        }
        InternalRequest::AttemptState(question) => {
            InternalResponse::AttemptState(transactions::attempt_state(host, &question, forwarded).await?)
        }
        InternalRequest::HasChanged(keys, since) => {
            InternalResponse::HasChanged(has_changed(host, keys, since, forwarded).await?)
        }
        InternalRequest::HoldKeys(hold) => {
            transactions::hold(host, hold, forwarded).await?;
            InternalResponse::HoldKeys
        }
        InternalRequest::CloseKeyspace(closure) => {
            host.cluster.keyspaces.change_closure(closure, &host.cluster.placement, until).await?;
            InternalResponse::CloseKeyspace
        }
        InternalRequest::SurveyNode(probed) => {
            InternalResponse::SurveyNode(Box::new(host.replicas.survivor.survey(probed).await?))
        }
        InternalRequest::RecoverNode(step) => {
            host.replicas.survivor.step(*step).await?;
            InternalResponse::RecoverNode
        }
        InternalRequest::Clock => InternalResponse::Clock(host.clock.unchecked_us(), host.clock.median_ms()),
        InternalRequest::Fitness(route) => {
            let group = route.map(|route| host.replicas.registry.receiver(route)).transpose()?;
            InternalResponse::Fitness(host.cluster.fitness.own(group.as_ref()))
        }
        InternalRequest::LedShards(keys) => InternalResponse::LedShards(host.led_shards(&keys)),
        InternalRequest::QuietHeartbeats(quiet) => {
            let receiver = |route| host.replicas.registry.receiver(route).ok();
            InternalResponse::QuietHeartbeats(host.replicas.heard_lists.answer(&quiet, receiver))
        }
        InternalRequest::ReadPositions(questions) => {
            let position = |(group, confirmation): (GroupId, _)| {
                host.replicas.registry.shard(group.as_shard()).ok()?.read_position_at_once(confirmation)
            };
            InternalResponse::ReadPositions(questions.into_iter().map(position).collect())
        }
        InternalRequest::Terms(routes) => {
            let term = |route| host.replicas.registry.receiver(route).and_then(|group| group.term()).ok();
            InternalResponse::Terms(routes.into_iter().map(term).collect())
        }
    })
}

async fn transfer_leader(host: &Host, transfer: TransferLeader, context: Context<'_>) -> Result<()> {
    let outcome = match host.replicas.registry.group(transfer.group) {
        // Nothing is left to do, if a majority confirms that this node leads. The request may be a repetition.
        Ok(group) if transfer.to == Some(host.identity.node) && group.leading().is_ok() => {
            host.replicas.read_position(transfer.group, None).await.map(drop)
        }
        Ok(group) => group.transfer_leader(transfer.to).await,
        Err(error) => Err(error),
    };
    host.or_forward(outcome, transfer.group, AdminRequest::transfer_leader(transfer), context).await
}

async fn split_shard(
    host: &Host,
    split: &SplitShard,
    context: Context<'_>,
) -> Result<(ShardDescriptor, ShardDescriptor)> {
    let request = || AdminRequest::split_shard(split.clone());
    let here = |replica: Replica| async move {
        let outcome = host.split_shard(split.clone()).await;
        Local::Final(host.or_forward(outcome, replica.group().id(), request(), context).await)
    };
    host.answer(&split.at, request, context, here).await
}

/// Changes the membership of a shard on its leader, whichever node that is.
async fn change_replicas(
    host: &Host,
    (shard, change): (ShardId, MembershipChange),
    request: TypedRequest<ShardDescriptor, AdminRequest>,
    context: Context<'_>,
) -> Result<ShardDescriptor> {
    // The local replica's descriptor of the shard, if it already lists the replica to add.
    let with_added = || {
        let is_added = |replica: &shard::Replica| change == MembershipChange::Add { node: replica.node };
        host.replicas
            .registry
            .descriptor(shard.group())
            .ok()
            .filter(|known| known.replicas.iter().any(is_added))
    };
    let was_missing = with_added().is_none();

    let attempts = AtomicUsize::new(0);
    let attempt = async || {
        attempts.fetch_add(1, Ordering::Relaxed);
        let outcome = host.replicas.changes.change(shard.group(), change).await;
        host.or_forward(outcome, shard.group(), request.clone(), context).await
    };

    match repeat(Repeatable::Change, context, pending(), attempt).await {
        // The next leader refuses to add the replica that an earlier attempt has added.
        Err(error @ Error::Invalid { .. }) if was_missing && attempts.into_inner() > 1 => {
            with_added().ok_or(error)
        }
        outcome => outcome,
    }
}

impl Service for HostCell {
    /// For requests of nodes, which have checked their callers.
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        answer(self.clone(), Caller::NODE, Box::new(call)).boxed()
    }

    fn admit(&self, caller: &Caller, level: Level) -> Result<()> {
        // Without TLS, every caller is accepted, also while the node is starting.
        if caller.credentials == Credentials::Plaintext {
            return Ok(());
        }

        let host = self.get()?;
        let subject = host.cluster.access.subject(&caller.credentials);
        let admitted = subject.and_then(|subject| rights::check_level(&subject, level));
        audit::refusal(caller, RequestKind::Control, &admitted);
        admitted
    }

    fn call_as(&self, caller: Caller, call: Call) -> BoxFuture<'static, Result<Response>> {
        answer(self.clone(), caller, Box::new(call)).boxed()
    }

    fn append(
        &self,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        let found = self.get().and_then(|host| {
            let group = host.replicas.registry.receiver(route)?;
            Ok((group, Arc::clone(&host.disk.space)))
        });

        match found {
            Ok((group, space)) => {
                while_disk_is_not_full(space, route, requests, |requests| group.append_stream(requests))
            }
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    fn snapshot(
        &self,
        header: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        let found = self.get().and_then(|host| {
            let group = host.replicas.registry.receiver(header.route)?;
            Ok(install_if_it_fits(Arc::clone(&host.disk.space), group, header, host.started, chunks))
        });
        async move { found?.await }.boxed()
    }

    fn disk_space(&self) -> Option<DiskSpace> {
        self.get().ok().map(|host| host.disk.space.disk_space())
    }

    fn full_nodes(&self) -> Vec<String> {
        self.get().map(|host| host.full_nodes()).unwrap_or_default()
    }
}
