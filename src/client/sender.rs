//! Sends a request to one node after another, with the same id, until there is a final result or the deadline
//! has passed. [`retry`] and [`Routes`] select the nodes and the waits. Each attempt needs one of the client's
//! permits, and its time begins when it has one.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{
    AdminRequest, AdminResponse, Audience, Call, Channel, KeyRequest, KeyspaceRequest, Request, Response,
    RoutingRequest, StatusQuery, TypedRequest,
};
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn;
use quorate_base::types::request::Answered;
use quorate_base::types::{ClusterId, GroupId, Key, KeyRange, RequestId};

use crate::attempts::Attempts;
use crate::ids::RequestIds;
use crate::patience::Patience;
use crate::permits::Permits;
use crate::probes::{Probe, Probes};
use crate::retry;
use crate::retry::{AttemptState, Next, Target};
use crate::routes::Routes;

/// Additional time after the deadline of the node, so that its own error can still arrive.
const ATTEMPT_GRACE: Duration = Duration::from_millis(100);
/// Time limit for finding the leader. The information is only a hint.
const LEARN_DEADLINE: Duration = Duration::from_millis(500);
/// Attempts for which a rejected request id is replaced. A rejection contains the cluster's time, so the next
/// id is usually right. But leaders whose clocks differ by hours could reject the ids alternately.
const ATTEMPTS_FOR_TIME_MAX: u32 = 8;
/// Minimum time between two requests for all routes of a node, in milliseconds.
const LEARN_INTERVAL_MS: u64 = 1_000;
/// The same for the route of one key. Until the client has it, a node forwards the requests of that shard.
const LOCATE_INTERVAL_MS: u64 = 50;

/// Options for all requests of a client.
#[derive(Debug, Clone)]
pub struct Options {
    /// Default time limit of a request, for all attempts together.
    pub deadline: Duration,
    /// Time limit of the first attempt of a small request. A node that is stopped or partitioned delays a request by this
    /// time. A large write gets more, and each timeout doubles it.
    pub attempt: Duration,
    /// The expected cluster. Nodes of other clusters reject the requests.
    pub cluster: Option<ClusterId>,
    /// Index of the address to use first, modulo their number.
    pub first: usize,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            deadline: Duration::from_secs(10),
            attempt: Duration::from_secs(2),
            cluster: None,
            first: 0,
        }
    }
}

/// Sends requests. Shared by all tasks of a client. Clones share routes and limits.
#[derive(Clone)]
pub struct Sender {
    channel: Arc<dyn Channel>,
    options: Options,
    ids: Arc<RequestIds>,
    started: Instant,
    routes: Arc<Mutex<Routes>>,
    /// The node to ask for routes before the next request. Asking only then does not delay the completed request, and
    /// a client with a single request never asks.
    route_source: Arc<Mutex<Option<RouteSource>>>,
    last_learned_ms: Arc<Mutex<Option<u64>>>,
    last_located_ms: Arc<Mutex<Option<u64>>>,
    probes: Arc<Probes>,
    permits: Arc<Permits>,
    /// Separate, so that watches never take the permits of other requests.
    watch_permits: Arc<Permits>,
    /// Whether the time limit of a request begins again after each refusal for overload.
    outlasts_overload: bool,
}

/// A node whose response has shown that the routes are outdated.
struct RouteSource {
    address: String,
    key: Option<Key>,
    /// The replica that responded, if the request went to one shard.
    answered: Option<Answered>,
}

/// An attempt that has ended.
struct AttemptOutcome {
    address: String,
    answer: Result<Response>,
    /// The time until it failed, without the wait for a permit. Not measured for a success.
    took: Duration,
}

impl Sender {
    /// A sender that connects to `endpoints` (`host:port`, at least one).
    pub fn new(
        channel: Arc<dyn Channel>,
        endpoints: Vec<String>,
        ids: Arc<RequestIds>,
        options: Options,
    ) -> Result<Sender> {
        if endpoints.is_empty() {
            return Err(Error::invalid("endpoints", "at least one is needed"));
        }

        let routes = Routes::new(endpoints, options.first);
        Ok(Sender {
            channel,
            options,
            ids,
            started: Instant::now(),
            routes: Arc::new(Mutex::new(routes)),
            route_source: Arc::default(),
            last_learned_ms: Arc::default(),
            last_located_ms: Arc::default(),
            probes: Arc::default(),
            permits: Arc::default(),
            watch_permits: Arc::default(),
            outlasts_overload: false,
        })
    }

    /// A sender for a slow link, which begins with the routes of this one. It has time for two such attempts.
    pub fn with_attempt(&self, attempt: Duration) -> Result<Sender> {
        let deadline = self.options.deadline.max(2 * attempt);
        let options = Options { deadline, attempt, ..self.options.clone() };
        let sender =
            Sender::new(Arc::clone(&self.channel), self.addresses(), Arc::clone(&self.ids), options)?;

        // The times in the routes count from `started`, so both are copied.
        let routes = Arc::new(Mutex::new(self.routes.locked().clone()));
        Ok(Sender { started: self.started, routes, ..sender })
    }

    /// A clone whose requests do not wait behind those of this sender.
    pub(super) fn with_own_permits(&self) -> Sender {
        Sender { permits: Arc::default(), ..self.clone() }
    }

    /// A clone that repeats a request for some minutes while nodes refuse it for overload.
    pub(super) fn outlasting_overload(&self) -> Sender {
        Sender { outlasts_overload: true, ..self.clone() }
    }

    /// The source of request ids.
    pub fn ids(&self) -> &RequestIds {
        &self.ids
    }

    /// The default time limit of a request.
    pub fn deadline(&self) -> Duration {
        self.options.deadline
    }

    /// The range of the shard that contains `key`, if it is known. It may be outdated.
    pub fn range_with(&self, key: &[u8]) -> Option<KeyRange> {
        self.with_routes(|routes| routes.range_with(key))
    }

    /// All known addresses, starting with the given ones.
    pub fn addresses(&self) -> Vec<String> {
        self.with_routes(|routes| routes.candidates())
    }

    /// Sends a request until it has a final result or `deadline` has passed; `None` for the default deadline.
    /// A write that may have been applied ends with [`Error::Unknown`].
    ///
    /// Cancel-safe, but a dropped write may have been applied.
    pub async fn send<A, Q: Audience>(
        &self,
        request: TypedRequest<A, Q>,
        deadline: Option<Duration>,
    ) -> Result<A> {
        let (request, answer_of) = request.into_parts();
        answer_of(self.send_until_final(request, deadline, None).await?)
    }

    /// Like [`Sender::send`], for a write with the new id `id` from [`Sender::ids`]. If the cluster rejects the time
    /// in the id and no attempt can have been applied, the write gets another id, which is stored in `id`.
    pub async fn send_new<A, Q: Audience>(
        &self,
        request: TypedRequest<A, Q>,
        id: &mut RequestId,
        deadline: Option<Duration>,
    ) -> Result<A> {
        let (request, answer_of) = request.into_parts();
        answer_of(self.send_until_final(request, deadline, Some(id)).await?)
    }

    /// The retry loop. With `new_id`, the id of the write may be replaced, as [`Sender::send_new`] describes.
    async fn send_until_final(
        &self,
        mut request: Request,
        deadline: Option<Duration>,
        mut new_id: Option<&mut RequestId>,
    ) -> Result<Response> {
        let deadline = deadline.unwrap_or(self.options.deadline);
        let began = Instant::now();
        let mut end = began + deadline;

        self.refresh_routes(end).await;
        let is_about_placement = is_about_placement(&request);
        let (mut address, mut probe) = self.begin(&request, end).await?;

        let mut attempts = 0;
        let mut overloads = 0;
        let mut tried_since_wait = 0;
        let mut may_be_applied = false;
        let mut previous_error = None;
        let mut failures = Attempts::new(deadline);
        let mut patience = Patience::new(self.options.attempt, &request);
        loop {
            attempts += 1;
            tried_since_wait += 1;
            let write_id = request.write_id();
            let outcome = self.attempt_with_permit(address, &request, patience.limit(), end).await;
            let outcome = outcome.map_err(|error| match write_id {
                Some(id) => retry::final_error(error, id, may_be_applied),
                None => error,
            })?;
            address = outcome.address;

            let error = match outcome.answer {
                Ok(response) => {
                    self.record_response(&address, &request, &response);
                    if let Some(probe) = probe {
                        probe.succeed();
                    }
                    return Ok(response);
                }
                Err(error) => error,
            };

            self.record_error(&address, &error, write_id);
            // This error comes from the leader of placement, so it is final.
            if is_about_placement && matches!(error, Error::NotFound { .. }) {
                return Err(error);
            }
            may_be_applied |= retry::may_have_happened(&error);
            failures.note(&address, &error);

            // A new id is safe only if no attempt can have been applied. Otherwise the write could be applied twice.
            let may_replace = !may_be_applied && attempts - overloads < ATTEMPTS_FOR_TIME_MAX;
            if may_replace
                && let Some(new_id) = new_id.as_deref_mut()
                && let Some(id) = retry::replacement(&error, *new_id)
            {
                *new_id = id;
                request.set_write_id(id);
                continue;
            }

            let address_count = self.with_routes(|routes| routes.count());
            patience.note(&address, &error, outcome.took, address_count);
            let state = AttemptState {
                attempts,
                untried: tried_since_wait < address_count,
                left: end.saturating_duration_since(Instant::now()),
                jitter: self.ids.jitter(),
            };

            if self.outlasts_overload
                && let Some(wait) = retry::overload_wait(&error, state, began.elapsed())
            {
                sleep(wait).await;
                end = Instant::now() + deadline;
                overloads += 1;
                tried_since_wait = 0;
                continue;
            }

            let Next::Again { target, after } =
                self.next_attempt((&address, &request, &error), state, end, &mut probe).await
            else {
                return Err(failures.explain(match write_id {
                    Some(id) => retry::final_error(error, id, may_be_applied),
                    None => retry::final_error_of_read(error, previous_error),
                }));
            };
            previous_error = Some(error);

            if !after.is_zero() {
                sleep(after).await;
                tried_since_wait = 0;
            }
            address = self.resolve(target, &address, &request).await;
        }
    }

    /// The address for the first attempt. If many similar requests were refused and wait in a line, this request joins
    /// the line and returns as a probe. See [`Probes`].
    async fn begin(&self, request: &Request, end: Instant) -> Result<(String, Option<Probe>)> {
        let address = self.first_address(request);
        let Some(line) = self.probes.long_line(&address, request) else {
            return Ok((address, None));
        };

        let probe = line.wait(end).await.ok_or_else(|| line.refusal.clone())?;
        Ok((self.first_address(request), Some(probe)))
    }

    /// Decides about the next attempt. If the node has asked for a long wait, only probes retry: the request becomes
    /// one, or waits in the line until it can.
    async fn next_attempt(
        &self,
        (address, request, error): (&str, &Request, &Error),
        mut state: AttemptState,
        end: Instant,
        probe: &mut Option<Probe>,
    ) -> Next {
        if let Some((what, pause)) = retry::long_unavailable(error) {
            let line = self.probes.line(what, error, address, request);
            *probe = line.probe(probe.take());
            state.untried &= line.asks_all();
            if !matches!(retry::next(error, state), Next::Again { after: Duration::ZERO, .. }) {
                *probe = probe.take().and_then(|probe| probe.pause(pause));
            }

            if probe.is_none() {
                *probe = line.wait(end).await;
                return if probe.is_some() { retry::at_once(error) } else { Next::GiveUp };
            }
        }

        let next = retry::next(error, state);
        let wait = retry::wait_before_error(error, state.left);
        if next == Next::GiveUp && !wait.is_zero() {
            sleep(wait).await;
        }
        next
    }

    /// Sends a request once, to the given node.
    ///
    /// Cancel-safe, but a dropped write may have been applied.
    pub async fn ask<A, Q: Audience>(
        &self,
        address: &str,
        request: TypedRequest<A, Q>,
        deadline: Duration,
    ) -> Result<A> {
        let (request, answer_of) = request.into_parts();
        let response = self.attempt(address, &request, deadline).await?;
        self.record_response(address, &request, &response);
        answer_of(response)
    }

    /// Whether the node at `address` is ready. Asks once, and needs no credentials. Cancel-safe.
    pub async fn is_ready(&self, address: &str, deadline: Duration) -> Result<bool> {
        self.channel.address(address).is_ready(deadline).await
    }

    /// Makes an attempt as soon as there is a permit for it. An error ends the request.
    async fn attempt_with_permit(
        &self,
        address: String,
        request: &Request,
        limit: Duration,
        end: Instant,
    ) -> Result<AttemptOutcome> {
        let Some(_permit) = self.permits_of(request).try_take(request) else {
            // Wait in a task: a caller that stops polling this future must not keep a queued permit.
            let queued = self.enqueue(address, request.clone(), limit, end);
            return queued
                .await
                .map_err(|_| Error::Internal("the task of the request has ended".to_owned()))?;
        };
        Ok(self.timed_attempt(address, request, limit, end).await)
    }

    /// Starts a task that waits for a permit and makes the attempt. It ends when the receiver is dropped.
    fn enqueue(
        &self,
        address: String,
        request: Request,
        limit: Duration,
        end: Instant,
    ) -> oneshot::Receiver<Result<AttemptOutcome>> {
        let (mut done, queued) = oneshot::channel();
        let sender = self.clone();
        spawn(async move {
            let outcome = tokio::select! {
                biased;
                () = done.closed() => return,
                outcome = sender.attempt_after_wait(address, &request, limit, end) => outcome,
            };
            drop(done.send(outcome));
        });
        queued
    }

    async fn attempt_after_wait(
        &self,
        address: String,
        request: &Request,
        limit: Duration,
        end: Instant,
    ) -> Result<AttemptOutcome> {
        let _permit = self.permits_of(request).wait(request, end).await?;

        // The node may have failed during the wait.
        let now_ms = self.now_ms();
        let has_failed = self.with_routes(|routes| routes.is_avoided(&address, now_ms));
        let address = if has_failed { self.first_address(request) } else { address };

        Ok(self.timed_attempt(address, request, limit, end).await)
    }

    fn permits_of(&self, request: &Request) -> &Permits {
        match request {
            Request::Keys(KeyRequest::WatchShard(_))
            | Request::Keyspace(KeyspaceRequest { request: KeyRequest::WatchShard(_), .. }) => {
                &self.watch_permits
            }
            _ => &self.permits,
        }
    }

    async fn timed_attempt(
        &self,
        address: String,
        request: &Request,
        limit: Duration,
        end: Instant,
    ) -> AttemptOutcome {
        let began = Instant::now();
        let answer = self.call(&address, request, limit, end.saturating_duration_since(began)).await;
        let took = if answer.is_ok() { Duration::ZERO } else { began.elapsed() };
        AttemptOutcome { address, answer, took }
    }

    /// Makes the only attempt of a request, which needs no permit.
    async fn attempt(&self, address: &str, request: &Request, left: Duration) -> Result<Response> {
        let limit = Patience::new(self.options.attempt, request).limit();
        self.call(address, request, limit, left).await
    }

    async fn call(
        &self,
        address: &str,
        request: &Request,
        limit: Duration,
        left: Duration,
    ) -> Result<Response> {
        let deadline = left.min(limit);
        let learned_from = self.with_routes(|routes| routes.cluster_at(address));
        let call = Call {
            request: request.clone(),
            deadline,
            forwarded: false,
            cluster: self.options.cluster.or(learned_from),
        };

        let answer = self.channel.address(address).call(call);
        match tokio::time::timeout(left.min(deadline + ATTEMPT_GRACE), answer).await {
            Ok(Err(error)) if learned_from.is_some() => Err(error_at_learned(address, request, error)),
            Ok(answer) => answer,
            Err(_) => Err(no_answer(address, request, deadline)),
        }
    }

    /// The leader for the request if it is needed and known, otherwise the entry node. Also starts the checks of the
    /// configured endpoints when they are due.
    fn first_address(&self, request: &Request) -> String {
        let now_ms = self.now_ms();
        let (address, endpoints) = self.with_routes(|routes| {
            let leader = match (group_of(request), request.anchor()) {
                (Some(group), _) => routes.leader_of(group, now_ms),
                (None, Some(anchor)) if !is_for_any_replica(request) => routes.leader_at(anchor, now_ms),
                (None, _) => None,
            };
            (leader.unwrap_or_else(|| routes.entry()), routes.take_endpoints_to_check(now_ms))
        });

        for endpoint in endpoints.into_iter().flatten() {
            spawn(self.clone().return_if_ready(endpoint));
        }
        address
    }

    /// Makes a configured endpoint the entry node again if it is ready. Runs in its own task, so that an unresponsive
    /// node delays no request.
    async fn return_if_ready(self, endpoint: String) {
        if self.is_ready(&endpoint, self.options.attempt).await == Ok(true) {
            self.with_routes(|routes| routes.return_to(&endpoint));
        }
    }

    /// The address for the next attempt, after an attempt at `failed`.
    async fn resolve(&self, target: Target, failed: &str, request: &Request) -> String {
        match target {
            Target::Same => failed.to_string(),
            Target::Other => {
                let entry = self.with_routes(|routes| routes.next_entry(failed));
                // The leader may have become known during the wait.
                let better = self.first_address(request);
                if better == failed { entry } else { better }
            }
            Target::Node(node) => {
                if let Some(address) = self.with_routes(|routes| routes.address(node)) {
                    return address;
                }

                // The node that has redirected the request should know the address.
                self.learn(failed).await;
                self.with_routes(|routes| {
                    let learned = routes.address(node);
                    learned.unwrap_or_else(|| routes.next_entry(failed))
                })
            }
        }
    }

    /// Updates the routes if a response has shown that they are outdated and there is enough time until
    /// `end`. Cancel-safe.
    async fn refresh_routes(&self, end: Instant) {
        let Some(RouteSource { address, key, answered }) = self.route_source.locked().take() else {
            return;
        };

        let has_time = || end.saturating_duration_since(Instant::now()) > LEARN_DEADLINE;
        if has_time() && self.try_start_lookup(&self.last_learned_ms, LEARN_INTERVAL_MS) {
            self.learn(&address).await;
        }

        // A node reports the shards of its own replicas. Request other shards separately.
        if let Some(key) = key
            && self.with_routes(|routes| routes.lacks_route(&key, answered.as_ref()))
            && has_time()
            && self.try_start_lookup(&self.last_located_ms, LOCATE_INTERVAL_MS)
        {
            self.locate(&address, key).await;
        }
    }

    /// Limits the rate of route lookups. Returns whether the interval has passed, and if so begins the next one.
    fn try_start_lookup(&self, last_ms: &Mutex<Option<u64>>, interval_ms: u64) -> bool {
        let now_ms = self.now_ms();
        let mut last = last_ms.locked();
        if last.is_some_and(|last| now_ms < last + interval_ms) {
            return false;
        }

        *last = Some(now_ms);
        true
    }

    /// Requests the routes of a node. Errors are ignored, because requests work without routes.
    async fn learn(&self, address: &str) {
        let (request, status_of) = AdminRequest::status(StatusQuery::default()).into_parts();
        let response = self.attempt(address, &request, LEARN_DEADLINE).await;
        if let Ok(status) = response.and_then(status_of) {
            self.with_routes(|routes| routes.observe(&status));
        }
    }

    /// Requests the route of a key. Errors are ignored too.
    async fn locate(&self, address: &str, key: Key) {
        let (request, route_of) = RoutingRequest::locate(key).into_parts();
        let response = self.attempt(address, &request, LEARN_DEADLINE).await;
        if let Ok(route) = response.and_then(route_of) {
            self.with_routes(|routes| routes.learn_route(route));
        }
    }

    /// Updates the routes and the time for request ids from a response.
    fn record_response(&self, address: &str, request: &Request, response: &Response) {
        let has_current_routes = self.with_routes(|routes| {
            routes.reached(address);
            if let Response::Admin(AdminResponse::Status(status)) = response {
                routes.observe(status);
            }
            if let Response::Admin(AdminResponse::SplitShard(left, right)) = response {
                routes.learn(left.clone());
                routes.learn(right.clone());
            }

            // Process all responses, because each contains the leader of its shard.
            let answers = answered(response).iter();
            let unknown = answers.filter(|answer| !routes.answered(answer)).count();
            match request.anchor() {
                // Some responses name no replica. Their callers need the other addresses too.
                Some(_) if !routes.knows_members() => false,
                Some(anchor) => unknown == 0 && routes.is_from_known_shard(anchor, answered(response)),
                // The request can be sent to any shard.
                None => unknown == 0 || routes.knows_members(),
            }
        });

        // Leaders assign timestamps. The clock of a follower may be far behind.
        let leaders = answered(response).iter().filter(|answered| answered.leader);
        for leader in leaders {
            self.ids.observe(leader.timestamp);
        }

        if !has_current_routes {
            let key = request.anchor().map(|anchor| Key::from(anchor.key().into_owned()));
            let answers = answered(response);
            let answered = if let [only] = answers { Some(*only) } else { None };
            *self.route_source.locked() = Some(RouteSource { address: address.to_string(), key, answered });
        }
    }

    /// Updates the routes or the time for request ids from an error.
    fn record_error(&self, address: &str, error: &Error, write_id: Option<RequestId>) {
        match error {
            Error::NotLeader { group, leader } => {
                self.with_routes(|routes| routes.redirected(*group, *leader));
            }
            Error::Unavailable { .. } | Error::Timeout { .. } | Error::Unknown { .. } => {
                let now_ms = self.now_ms();
                self.with_routes(|routes| routes.failed(address, now_ms));
                // The next probe may be another request, and another node may have a majority.
                if retry::long_unavailable(error).is_some() {
                    self.with_routes(|routes| routes.next_entry(address));
                }
            }
            Error::ClockAhead { .. } | Error::ClockBehind { .. } => {
                if let Some(id) = write_id.and_then(|id| retry::replacement(error, id)) {
                    self.ids.observe_wall(id.wall_ms());
                }
            }
            Error::StaleEpoch { current, .. } => self.with_routes(|routes| {
                for shard in current {
                    routes.learn(shard.clone());
                }
            }),
            Error::Invalid { .. }
            | Error::Overloaded { .. }
            | Error::NoSpace { .. }
            | Error::KeyspaceFull { .. }
            | Error::TooLateToKnow { .. }
            | Error::Spanning { .. }
            | Error::NoSum { .. }
            | Error::WrongCluster { .. }
            | Error::WrongNode { .. }
            | Error::NotFound { .. }
            | Error::NoKeyspace { .. }
            | Error::Unauthenticated { .. }
            | Error::PermissionDenied { .. }
            | Error::Internal(_) => {}
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn with_routes<T>(&self, action: impl FnOnce(&mut Routes) -> T) -> T {
        action(&mut self.routes.locked())
    }
}

/// Whether the leader of placement must respond. If it reports that something does not exist, that is final.
/// For other requests, a node reports a group as missing if it has no replica of it.
fn is_about_placement(request: &Request) -> bool {
    let is_transfer = matches!(request, Request::Admin(AdminRequest::TransferLeader(_)));
    group_of(request) == Some(GroupId::Placement) && !is_transfer
}

/// The group that the request names. Other requests are routed by key.
fn group_of(request: &Request) -> Option<GroupId> {
    match request {
        Request::Admin(request) => request.group(),
        // Any node answers these. The last two are not sent by clients.
        Request::Keys(_)
        | Request::Keyspace(_)
        | Request::Routing(_)
        | Request::Raft(..)
        | Request::Internal(_) => None,
    }
}

/// Whether any replica can respond.
fn is_for_any_replica(request: &Request) -> bool {
    matches!(request, Request::Keys(request) if request.is_weak_read())
}

/// The replicas that have responded, one for each shard.
fn answered(response: &Response) -> &[Answered] {
    match response {
        Response::Keys(response) => response.answered(),
        Response::Admin(_) | Response::Routing(_) | Response::Raft(_) | Response::Internal(_) => &[],
    }
}

/// Another program or a node of another cluster may respond at an address that was reported by a node. Then
/// continue with the addresses given by the caller.
fn error_at_learned(address: &str, request: &Request, error: Error) -> Error {
    let is_read = match request {
        Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. }) => {
            request.read_kind().is_some()
        }
        _ => false,
    };
    match error {
        Error::WrongCluster { .. } => Error::unavailable(address, "a node of another cluster responds there"),
        Error::Internal(reason) if is_read => Error::unavailable(address, reason),
        error => error,
    }
}

fn no_answer(address: &str, request: &Request, after: Duration) -> Error {
    match request.write_id() {
        Some(request) => Error::Unknown {
            request,
            reason: format!("no response from {address} within {} ms", after.as_millis()),
        },
        None => Error::Timeout { what: format!("the request to {address}"), after },
    }
}
