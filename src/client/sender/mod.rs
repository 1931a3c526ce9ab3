//! Sends a request to one node after another, with the same id, until there is a final result or the deadline
//! has passed. This file has the loop. `retries.rs` keeps its state, and [`retry`] decides whether and when it continues.
//! `routing.rs` selects the node, and `attempt.rs` calls it. `choice_driver.rs` chooses the cluster at first, and
//! `search_driver.rs` replaces a silent node. `members.rs`, `following.rs` and `one_cluster.rs` handle a cluster that changes or is replaced.

mod attempt;
mod choice_driver;
mod following;
mod members;
mod one_cluster;
mod retries;
mod routing;
mod search_driver;

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Audience, Channel, KeyResponse, Request, Response, TypedRequest};
use quorate_api::wire::retry_hint::RetryHint;
use quorate_base::env::sync::Locked;
use quorate_base::types::request::WriteAnswer;
use quorate_base::types::{ClusterId, KeyRange, RequestId};

use crate::ids::RequestIds;
use crate::patience::is_silence;
use crate::permits::Permits;
use crate::probes::{Probe, Probes};
use crate::retry;
use crate::retry::{AttemptState, Next};
use crate::routes::Routes;
use attempt::AttemptOutcome;
pub use choice_driver::Polls;
use members::MemberFollower;
use retries::{FailedAttempt, Retries};
use routing::{Lookups, RouteSource, is_about_placement};
use search_driver::LastSearch;

/// Options for all requests of a client.
#[derive(Debug, Clone)]
pub struct Options {
    /// Default time limit of a request, for all attempts together.
    pub deadline: Duration,
    /// Time limit of the first attempt of a small request. A node that is stopped or partitioned delays a request by this
    /// time. A large write gets more, and each timeout doubles it.
    pub attempt: Duration,
    /// The required cluster. The client then follows no other one.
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
    lookups: Arc<Lookups>,
    polls: Arc<Polls>,
    last_search: Arc<LastSearch>,
    probes: Arc<Probes>,
    permits: Arc<Permits>,
    /// Separate, so that watches never take the permits of other requests.
    watch_permits: Arc<Permits>,
    /// Whether the time limit of a request begins again after each refusal for overload.
    outlasts_overload: bool,
    member_follower: Arc<OnceLock<MemberFollower>>,
    /// Set for a series of requests that one cluster must answer. It gets the first cluster that does.
    only_cluster: Option<Arc<OnceLock<ClusterId>>>,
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
            lookups: Arc::default(),
            polls: Arc::default(),
            last_search: Arc::default(),
            probes: Arc::default(),
            permits: Arc::default(),
            watch_permits: Arc::default(),
            outlasts_overload: false,
            member_follower: Arc::default(),
            only_cluster: None,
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

    /// The addresses that the caller has given.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.with_routes(|routes| routes.endpoints().to_vec())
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
        answer_of(match &self.only_cluster {
            None => self.send_until_final(request, deadline, None, None).await?,
            Some(only) => Box::pin(self.send_to_only_cluster(only, request, deadline)).await?,
        })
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
        answer_of(self.send_until_final(request, deadline, Some(id), None).await?)
    }

    /// The retry loop. With `new_id`, the id of the write may be replaced, as [`Sender::send_new`] describes. With
    /// `bound_cluster`, the request fails if the client follows another one.
    async fn send_until_final(
        &self,
        mut request: Request,
        deadline: Option<Duration>,
        mut new_id: Option<&mut RequestId>,
        bound_cluster: Option<ClusterId>,
    ) -> Result<Response> {
        let deadline = deadline.unwrap_or(self.options.deadline);
        let began = Instant::now();

        self.follow_members();
        self.refresh_routes(began + deadline).await;
        let (mut address, mut probe) = self.begin(&request, began + deadline).await?;

        let mut retries = Retries::new(&request, deadline, self.options.attempt);
        retries.bound_cluster = bound_cluster;
        loop {
            let failed = match self.attempt_next(address, &request, &mut retries, began).await? {
                Ok(mut response) => {
                    // A node serves a refused write before newer ones, so its last attempt alone would hide the queue.
                    if let Response::Keys(KeyResponse::Write(WriteAnswer::Done { waited, .. }, _)) =
                        &mut response
                    {
                        waited.0 += retries.queued();
                    }
                    if let Some(probe) = probe {
                        probe.succeed();
                    }
                    return Ok(response);
                }
                Err(failed) => failed,
            };
            retries.note_failure(&failed);

            if let Some(new_id) = new_id.as_deref_mut()
                && let Some(id) = retries.replacement(&failed.error, *new_id)
            {
                *new_id = id;
                request.set_write_id(id);
                address = failed.address;
                continue;
            }

            let found = self.search_if_silent(&failed, &mut retries, began).await;
            let address_count = self.with_routes(|routes| routes.count());
            let state = retries.prepare_next(&failed, began.elapsed(), address_count, self.ids.jitter());

            if self.outlasts_overload
                && let Some(wait) = retry::overload_wait(&failed.error, failed.hint, state, began.elapsed())
            {
                sleep(wait).await;
                retries.restart(began.elapsed());
                address = failed.address;
                continue;
            }

            let next = self.decide(&failed, &request, state, began + retries.retries_end(), &mut probe).await;
            let Next::Again { target, after } = next else {
                return Err(retries.into_error(failed.error, request.write_id()));
            };

            retries.note_retry(failed.error, after);
            if !after.is_zero() {
                sleep(after).await;
            }
            address = match found {
                Some(found) => found,
                None => self.resolve(target, &failed.address, &request).await,
            };
        }
    }

    /// Makes an attempt, and updates the routes from its answer. The outer error ends the request.
    async fn attempt_next(
        &self,
        mut address: String,
        request: &Request,
        retries: &mut Retries,
        began: Instant,
    ) -> Result<Result<Response, FailedAttempt>> {
        if self.must_choose(request) {
            address =
                match Box::pin(self.choose(&address, request, retries.end(), began + retries.end())).await {
                    Ok(chosen) => chosen,
                    Err(error @ Error::Invalid { .. }) => {
                        return Err(retries.error_before_attempt(error, request.write_id()));
                    }
                    Err(error) => return Ok(Err(FailedAttempt::new(address, error.into(), Duration::ZERO))),
                };
        }

        let outcome = self.attempt_in_cluster(address, request, retries, began).await;
        let AttemptOutcome { address, cluster, answer, took } =
            outcome.map_err(|error| retries.error_before_attempt(error, request.write_id()))?;

        let failed = match answer {
            Ok(response) => {
                self.with_routes(Routes::end_open_choice);
                self.record_response(&address, request, &response);
                return Ok(Ok(response));
            }
            Err(failure) => FailedAttempt::new(address, failure, took),
        };
        self.record_error(&failed.address, &failed.error, failed.hint, request.write_id());
        if request.write_id().is_some() && retry::may_have_happened(&failed.error) {
            retries.bound_cluster = cluster.or_else(|| self.known_cluster());
        }

        // This error comes from the leader of placement, so it is final.
        if is_about_placement(request) && matches!(failed.error, Error::NotFound { .. }) {
            return Err(failed.error);
        }
        Ok(Err(failed))
    }

    /// The address of a node that answers, if the attempt has met a silent one.
    async fn search_if_silent(
        &self,
        failed: &FailedAttempt,
        retries: &mut Retries,
        began: Instant,
    ) -> Option<String> {
        let may_leave = matches!(failed.hint, RetryHint::Elsewhere(_));
        if !may_leave || !is_silence(&failed.address, &failed.error, failed.took) {
            return None;
        }

        let silent_since = Instant::now() - failed.took;
        let end = began + retries.end();
        Box::pin(self.replace_silent(&failed.address, silent_since, end, &mut retries.tried)).await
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
    async fn decide(
        &self,
        FailedAttempt { address, error, hint, .. }: &FailedAttempt,
        request: &Request,
        mut state: AttemptState,
        end: Instant,
        probe: &mut Option<Probe>,
    ) -> Next {
        if let Some((what, pause)) = retry::long_unavailable(error) {
            let line = self.probes.line(what, error, address, request);
            *probe = line.probe(probe.take());
            state.untried &= line.asks_all();
            if !matches!(retry::next(error, *hint, state), Next::Again { after: Duration::ZERO, .. }) {
                *probe = probe.take().and_then(|probe| probe.pause(pause));
            }

            if probe.is_none() {
                *probe = line.wait(end).await;
                return if probe.is_some() { retry::at_once(*hint) } else { Next::GiveUp };
            }
        }

        let next = retry::next(error, *hint, state);
        let wait = retry::wait_before_error(error, end.saturating_duration_since(Instant::now()));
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

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn with_routes<T>(&self, action: impl FnOnce(&mut Routes) -> T) -> T {
        action(&mut self.routes.locked())
    }
}
