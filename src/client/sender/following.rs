//! Keeps a client in its cluster. Each request names that cluster, and the client follows another one only by the rules of
//! `succession.rs`.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use quorate_api::error::{Advice, Error, Result};
use quorate_api::wire::request::Request;
use quorate_api::wire::retry_hint::CallFailure;
use quorate_base::types::ClusterId;

use super::Sender;
use super::attempt::{AttemptOutcome, AttemptTimes, other_cluster_at};
use super::retries::Retries;
use crate::choice::WAIT;
use crate::succession::{KnownCluster, is_veto, votes_needed};

impl Sender {
    /// Makes an attempt in the cluster of the client. If the client follows another one, the attempt is repeated there,
    /// unless the request is bound to its cluster. An error ends the request.
    pub(super) async fn attempt_in_cluster(
        &self,
        mut address: String,
        request: &Request,
        retries: &Retries,
        began: Instant,
    ) -> Result<AttemptOutcome> {
        let end = began + retries.end();
        let times = AttemptTimes { began, limit: retries.attempt_limit(), end, queued: retries.queued() };
        let mut has_followed = false;
        loop {
            let cluster = retries.bound_cluster.or_else(|| self.known_cluster());
            let mut outcome = self.attempt_with_permit(address, request, cluster, times).await?;
            let Err(CallFailure { error: Error::WrongCluster { actual, .. }, .. }) = outcome.answer else {
                return Ok(outcome);
            };

            if has_followed || !Box::pin(self.maybe_follow(&outcome.address, actual, end)).await {
                outcome.answer = Err(other_cluster_at(&outcome.address).into());
                return Ok(outcome);
            }
            if retries.bound_cluster.is_some() || self.options.cluster.is_some() {
                return Ok(outcome);
            }
            address = outcome.address;
            has_followed = true;
        }
    }

    /// Whether the cluster at an address is that of the client, or has replaced it. The client then uses it, unless it
    /// requires another one. Cancel-safe.
    pub(super) async fn maybe_follow(&self, address: &str, cluster: ClusterId, end: Instant) -> bool {
        if self.known_cluster() == Some(cluster) {
            return true;
        }
        // From here, a reported address can lead to another cluster, as behind a tunnel.
        if !self.with_routes(|routes| routes.is_given(address)) {
            return false;
        }

        let end = end.min(Instant::now() + self.options.attempt);
        timeout_at(end, self.follow_if_successor(address, cluster)).await.unwrap_or(false)
    }

    /// Asks one endpoint that may belong to a standby. After its promotion, the former source would keep watches open and
    /// answer weak reads, without any changes.
    pub(super) async fn look_for_promoted_standby(&self, turn: usize) {
        let strangers = self.with_routes(|routes| routes.strangers());
        let Some(own) = self.known_cluster().filter(|_| !strangers.is_empty()) else {
            return;
        };

        let address = &strangers[turn % strangers.len()];
        if self.options.cluster.is_none()
            && let Ok(status) = self.status_once(address).await
            && KnownCluster::of(&status).succeeds(own)
        {
            self.with_routes(|routes| routes.follow(address, Some(own), status.cluster, Some(&status)));
        }
    }

    async fn follow_if_successor(&self, address: &str, cluster: ClusterId) -> bool {
        let learned = self.with_routes(|routes| routes.own());
        let status = match self.status_once(address).await {
            Ok(status) if status.cluster == cluster => Some(status),
            // The requests will get the same refusal, for example of the token.
            Err(error) if matches!(error.advice(), Advice::Fix | Advice::Stop) => None,
            Ok(_) | Err(_) => return false,
        };

        let other = status.as_ref().map_or(KnownCluster::with_id(cluster), KnownCluster::of);
        if let Some(own) = self.options.cluster.map(KnownCluster::with_id).or(learned)
            && !self.has_votes(address, own, other).await
        {
            return false;
        }

        if self.options.cluster.is_none() {
            let from = learned.map(|own| own.id);
            self.with_routes(|routes| routes.follow(address, from, cluster, status.as_ref()));
        }
        true
    }

    /// Whether enough endpoints answer for the cluster that has answered at `address`, and none has a veto.
    async fn has_votes(&self, address: &str, own: KnownCluster, other: KnownCluster) -> bool {
        let voters = self.with_routes(|routes| routes.endpoints_except(address));
        let Some(needed) = votes_needed(own, other, voters.len() + 1, self.options.cluster.is_some()) else {
            return false;
        };

        if needed == 1 {
            return true;
        }

        // A call begins only when the answers are polled.
        let mut answers = FuturesUnordered::new();
        for voter in &voters {
            answers.push(self.status_once(voter));
        }

        let vetoes_end = Instant::now() + WAIT.min(self.options.attempt / 2);
        let mut missing = needed - 1;
        while missing <= answers.len() {
            let answer = if missing == 0 {
                timeout_at(vetoes_end, answers.next()).await.unwrap_or(None)
            } else {
                answers.next().await
            };
            match answer {
                Some(Ok(status)) if status.cluster == other.id => missing = missing.saturating_sub(1),
                Some(Ok(status)) if is_veto(own.id, &status) => return false,
                Some(Ok(_) | Err(_)) => {}
                None => break,
            }
        }
        missing == 0
    }
}
