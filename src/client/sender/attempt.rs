//! Makes one attempt of a request at one node. An attempt of the retry loop needs one of the client's permits, and
//! its time begins when it has one.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Call, KeyRequest, KeyspaceRequest, Request, Response};
use quorate_api::wire::retry_hint::CallFailure;
use quorate_base::env::tasks::spawn;
use quorate_base::types::ClusterId;

use super::Sender;
use crate::patience::Patience;
use crate::permits::{Permit, Permits};

/// Additional time after the deadline of the node, so that its own error can still arrive.
const ATTEMPT_GRACE: Duration = Duration::from_millis(100);

/// The times of an attempt and of its request.
#[derive(Clone, Copy)]
pub(super) struct AttemptTimes {
    /// When the request began.
    pub(super) began: Instant,
    /// The time limit of the attempt.
    pub(super) limit: Duration,
    /// The deadline of the request.
    pub(super) end: Instant,
    /// See [`Retries::queued`](super::retries::Retries::queued).
    pub(super) queued: Duration,
}

/// An attempt that has ended.
pub(super) struct AttemptOutcome {
    pub(super) address: String,
    /// The cluster that the request has named.
    pub(super) cluster: Option<ClusterId>,
    pub(super) answer: Result<Response, CallFailure>,
    /// The time until it failed, without the wait for a permit. Not measured for a success.
    pub(super) took: Duration,
}

impl Sender {
    /// Makes an attempt as soon as there is a permit for it. An error ends the request.
    pub(super) async fn attempt_with_permit(
        &self,
        address: String,
        request: &Request,
        cluster: Option<ClusterId>,
        times: AttemptTimes,
    ) -> Result<AttemptOutcome> {
        let Some(permit) = self.permits_of(request).try_take(request) else {
            // Wait in a task: a caller that stops polling this future must not delay those behind it.
            let queued = self.enqueue(address, request.clone(), cluster, times);
            return queued
                .await
                .map_err(|_| Error::Internal("the task of the request has ended".to_owned()))?;
        };
        Ok(self.timed_attempt(permit, address, request, cluster, times).await)
    }

    /// Starts a task that waits for a permit and makes the attempt. It ends when the receiver is dropped.
    fn enqueue(
        &self,
        address: String,
        request: Request,
        cluster: Option<ClusterId>,
        times: AttemptTimes,
    ) -> oneshot::Receiver<Result<AttemptOutcome>> {
        let (mut done, queued) = oneshot::channel();
        let sender = self.clone();
        spawn(async move {
            let outcome = tokio::select! {
                biased;
                () = done.closed() => return,
                outcome = sender.attempt_after_wait(address, &request, cluster, times) => outcome,
            };
            drop(done.send(outcome));
        });
        queued
    }

    async fn attempt_after_wait(
        &self,
        address: String,
        request: &Request,
        cluster: Option<ClusterId>,
        times: AttemptTimes,
    ) -> Result<AttemptOutcome> {
        let permit = match self.permits_of(request).wait(request, times.began, times.end).await {
            Ok(permit) => permit,
            // Such a request outlasts the overload of its own client like that of a node.
            Err(error) if self.outlasts_overload => {
                return Ok(AttemptOutcome {
                    address,
                    cluster,
                    answer: Err(error.into()),
                    took: Duration::ZERO,
                });
            }
            Err(error) => return Err(error),
        };

        // The node may have failed during the wait.
        let now_ms = self.now_ms();
        let has_failed = self.with_routes(|routes| routes.is_avoided(&address, now_ms));
        let address = if has_failed { self.first_address(request) } else { address };

        Ok(self.timed_attempt(permit, address, request, cluster, times).await)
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
        permit: Permit<'_>,
        address: String,
        request: &Request,
        cluster: Option<ClusterId>,
        times: AttemptTimes,
    ) -> AttemptOutcome {
        let began = Instant::now();
        let left = times.end.saturating_duration_since(began);
        let answer =
            self.call_with_hint(&address, request, cluster, times.limit.max(permit.patience()), left).await;
        let took = if answer.is_ok() {
            permit.succeed(began, times.queued);
            Duration::ZERO
        } else {
            began.elapsed()
        };
        AttemptOutcome { address, cluster, answer, took }
    }

    /// Makes the only attempt of a request, which needs no permit. At a given address, the caller wants to see any cluster.
    pub(super) async fn attempt(&self, address: &str, request: &Request, left: Duration) -> Result<Response> {
        let limit = Patience::new(self.options.attempt, request).limit();
        let reported_by = self.with_routes(|routes| routes.cluster_at(address));
        match self.call(address, request, self.options.cluster.or(reported_by), limit, left).await {
            Err(Error::WrongCluster { .. }) if reported_by.is_some() => Err(other_cluster_at(address)),
            answer => answer,
        }
    }

    pub(super) async fn call(
        &self,
        address: &str,
        request: &Request,
        cluster: Option<ClusterId>,
        limit: Duration,
        left: Duration,
    ) -> Result<Response> {
        self.call_with_hint(address, request, cluster, limit, left).await.map_err(|failure| failure.error)
    }

    async fn call_with_hint(
        &self,
        address: &str,
        request: &Request,
        cluster: Option<ClusterId>,
        limit: Duration,
        left: Duration,
    ) -> Result<Response, CallFailure> {
        let deadline = left.min(limit);
        let call = Call { request: request.clone(), deadline, forwarded: false, cluster };

        let answer = self.channel.address(address).call_with_hint(call);
        match tokio::time::timeout(left.min(deadline + ATTEMPT_GRACE), answer).await {
            Ok(Err(failure)) if self.with_routes(|routes| routes.cluster_at(address).is_some()) => {
                Err(failure_at_learned(address, request, failure))
            }
            Ok(answer) => answer,
            Err(_) => Err(no_answer(address, request, deadline).into()),
        }
    }
}

pub(super) fn other_cluster_at(address: &str) -> Error {
    Error::unavailable(address, "a node of another cluster responds there")
}

/// Another program may respond at an address that was reported by a node. Then continue with the addresses given by
/// the caller.
fn failure_at_learned(address: &str, request: &Request, failure: CallFailure) -> CallFailure {
    let is_read = match request {
        Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. }) => {
            request.read_kind().is_some()
        }
        _ => false,
    };
    match failure {
        CallFailure { error: Error::Internal(reason), .. } if is_read => {
            Error::unavailable(address, reason).into()
        }
        failure => failure,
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
