//! Selects the node for an attempt, and keeps the client's [`Routes`](crate::Routes) up to date: from responses, from
//! errors, and with lookups when these show that the routes are outdated. Routes are only hints.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::Error;
use quorate_api::wire::request::{
    AdminRequest, AdminResponse, Request, Response, RoutingRequest, StatusQuery,
};
use quorate_api::wire::retry_hint::RetryHint;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn;
use quorate_base::types::request::Answered;
use quorate_base::types::{GroupId, Key, RequestId};

use super::Sender;
use crate::retry;
use crate::retry::Target;

/// Time limit for finding the leader. The information is only a hint.
const LEARN_DEADLINE: Duration = Duration::from_millis(500);
/// A client without a further request asks for its cluster this long after its first answer. A command has ended by then.
const FIRST_LEARN_DELAY: Duration = Duration::from_millis(100);
/// Minimum time between two requests for all routes of a node, in milliseconds.
const LEARN_INTERVAL_MS: u64 = 1_000;
/// The same for the route of one key. Until the client has it, a node forwards the requests of that shard.
const LOCATE_INTERVAL_MS: u64 = 50;
/// After so many successful lookups of single keys, the client requests all routes. It probably uses many shards.
const LOCATES_PER_LIST: u32 = 16;
/// Minimum time between two such requests, in milliseconds. The list can have megabytes.
const LIST_INTERVAL_MS: u64 = 30_000;
const LIST_DEADLINE: Duration = Duration::from_secs(10);

/// When the client has last requested routes.
#[derive(Default)]
pub(super) struct Lookups {
    learned_ms: Mutex<Option<u64>>,
    located_ms: Mutex<Option<u64>>,
    listed_ms: Mutex<Option<u64>>,
    locates: AtomicU32,
    has_first_answer: AtomicBool,
}

/// A node whose response has shown that the routes are outdated.
pub(super) struct RouteSource {
    address: String,
    key: Option<Key>,
    /// The replica that responded, if the request went to one shard.
    answered: Option<Answered>,
}

impl Sender {
    /// The leader for the request if it is needed and known, otherwise the entry node. Also starts the checks of the
    /// configured endpoints when they are due.
    pub(super) fn first_address(&self, request: &Request) -> String {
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

    /// Makes a configured endpoint the entry node again if it is ready. Runs in its own task, so that an unresponsive node delays
    /// no request.
    pub(super) async fn return_if_ready(self, endpoint: String) {
        if self.channel.address_once(&endpoint).is_ready(self.options.attempt).await != Ok(true) {
            return;
        }

        let Ok(status) = self.status_once(&endpoint).await else {
            return;
        };
        if self.maybe_follow(&endpoint, status.cluster, Instant::now() + self.options.attempt).await
            && self.known_cluster() == Some(status.cluster)
        {
            self.with_routes(|routes| routes.return_to(&endpoint));
        }
    }

    /// The address for the next attempt, after an attempt at `failed`.
    pub(super) async fn resolve(&self, target: Target, failed: &str, request: &Request) -> String {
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
    pub(super) async fn refresh_routes(&self, end: Instant) {
        let Some(RouteSource { address, key, answered }) = self.route_source.locked().take() else {
            return;
        };

        let has_time = || end.saturating_duration_since(Instant::now()) > LEARN_DEADLINE;
        if has_time() && self.try_start_lookup(&self.lookups.learned_ms, LEARN_INTERVAL_MS) {
            self.learn(&address).await;
        }

        // A node reports the shards of its own replicas. Request other shards separately.
        if let Some(key) = key
            && self.with_routes(|routes| routes.lacks_route(&key, answered.as_ref()))
            && has_time()
            && self.try_start_lookup(&self.lookups.located_ms, LOCATE_INTERVAL_MS)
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

    /// Learns the cluster and its members before another one can get this address.
    async fn learn_first_cluster(self, address: String) {
        sleep(FIRST_LEARN_DELAY).await;
        if self.options.cluster.is_none() && !self.with_routes(|routes| routes.knows_members()) {
            self.learn(&address).await;
        }
    }

    /// Requests the route of a key. Errors are ignored too.
    async fn locate(&self, address: &str, key: Key) {
        let (request, route_of) = RoutingRequest::locate(key).into_parts();
        let response =
            self.call(address, &request, self.known_cluster(), LEARN_DEADLINE, LEARN_DEADLINE).await;
        let Ok(route) = response.and_then(route_of) else {
            return;
        };
        self.with_routes(|routes| routes.learn_route(route));

        let locates = self.lookups.locates.fetch_add(1, Ordering::Relaxed);
        if locates % LOCATES_PER_LIST == LOCATES_PER_LIST - 1
            && self.try_start_lookup(&self.lookups.listed_ms, LIST_INTERVAL_MS)
        {
            spawn(self.clone().learn_all(address.to_owned()));
        }
    }

    /// Requests the routes of all shards, in a task of its own. The first response from a shard then shows its leader.
    async fn learn_all(self, address: String) {
        let cluster = self.with_routes(|routes| routes.cluster());
        let (request, routes_of) = RoutingRequest::routes(0).into_parts();
        let Ok((_, all)) = self
            .call(&address, &request, self.known_cluster(), LIST_DEADLINE, LIST_DEADLINE)
            .await
            .and_then(routes_of)
        else {
            return;
        };

        for route in all {
            self.with_routes(|routes| {
                // The endpoints may lead to another cluster by now.
                if routes.cluster() == cluster {
                    routes.learn_route(route);
                }
            });
        }
    }

    /// Updates the routes and the time for request ids from a response.
    pub(super) fn record_response(&self, address: &str, request: &Request, response: &Response) {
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
            if !self.lookups.has_first_answer.swap(true, Ordering::Relaxed) {
                spawn(self.clone().learn_first_cluster(address.to_owned()));
            }

            let key = request.anchor().map(|anchor| Key::from(anchor.key().into_owned()));
            let answers = answered(response);
            let answered = if let [only] = answers { Some(*only) } else { None };
            *self.route_source.locked() = Some(RouteSource { address: address.to_string(), key, answered });
        }
    }

    /// Updates the routes or the time for request ids from an error.
    pub(super) fn record_error(
        &self,
        address: &str,
        error: &Error,
        hint: RetryHint,
        write_id: Option<RequestId>,
    ) {
        match error {
            Error::NotLeader { group, leader } => {
                self.with_routes(|routes| routes.redirected(*group, *leader));
            }
            Error::Unavailable { .. }
            | Error::Timeout { .. }
            | Error::Unknown { .. }
            | Error::Overloaded { .. }
                if matches!(hint, RetryHint::Elsewhere(_)) =>
            {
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
            | Error::Unavailable { .. }
            | Error::Timeout { .. }
            | Error::Unknown { .. }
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
}

/// Whether the leader of placement must respond. If it reports that something does not exist, that is final.
/// For other requests, a node reports a group as missing if it has no replica of it.
pub(super) fn is_about_placement(request: &Request) -> bool {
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
