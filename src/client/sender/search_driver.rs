//! Searches for a node that answers, with the rules of `search.rs`. A client has one search at a time, which all its requests
//! share. The search only asks for the status of nodes: a request still goes to one node at a time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout, timeout_at};

use quorate_api::error::{Advice, Error, Result};
use quorate_api::wire::request::{AdminRequest, Call, NodeStatus, Service, StatusQuery};
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn;
use quorate_base::injected::is_injected;

use super::Sender;
use crate::attempts::Attempts;
use crate::search::{Rank, Search, WAVE, WAVE_INTERVAL};

/// The last search of a client, which may still run.
#[derive(Default)]
pub(super) struct LastSearch(Mutex<Option<Shared<BoxFuture<'static, SearchResult>>>>);

#[derive(Clone)]
struct SearchResult {
    /// The node for the next attempts. `None` if no node has answered.
    address: Option<String>,
    at: Instant,
}

/// The best node of a search.
pub(super) struct FoundNode {
    address: String,
    /// Set if the node is ready, and does not belong to another cluster.
    pub(super) status: Option<NodeStatus>,
}

impl Sender {
    /// The node for the next attempt, after the one that `began` at `silent` has got no answer. `None` if there is no choice, or
    /// no node answers until `end`. Cancel-safe.
    pub(super) async fn replace_silent(
        &self,
        silent: &str,
        began: Instant,
        end: Instant,
        failures: &mut Attempts,
    ) -> Option<String> {
        let address_count = self.with_routes(|routes| {
            routes.record_silence(silent);
            routes.count()
        });
        if address_count <= 2 || is_injected("no-search") {
            return None;
        }

        let result = timeout_at(end, self.current_search(silent, began)).await.ok()?;
        if result.address.is_none() {
            self.addresses().iter().for_each(|address| failures.note_address(address));
        }
        result.address
    }

    /// The search that runs or has just found another node, or else a new one.
    fn current_search(&self, silent: &str, began: Instant) -> Shared<BoxFuture<'static, SearchResult>> {
        let mut last = self.last_search.0.locked();
        let is_current = |search: &Shared<BoxFuture<'static, SearchResult>>| {
            let ended = search.clone().now_or_never();
            ended.is_none_or(|ended| ended.at > began && ended.address.as_deref() != Some(silent))
        };
        if let Some(search) = last.clone().filter(is_current) {
            return search;
        }

        // A task, since the request that starts the search may be cancelled.
        let task = spawn(self.clone().change_entry(silent.to_owned()));
        let result = task.map(|result| result.unwrap_or(SearchResult { address: None, at: Instant::now() }));
        last.insert(result.boxed().shared()).clone()
    }

    async fn change_entry(self, silent: String) -> SearchResult {
        // At a node of another cluster, the next attempt decides whether the client follows it.
        let address = self.search(&silent).await.map(|found| found.address);
        if let Some(address) = &address {
            self.with_routes(|routes| routes.enter_at(address));
        }
        SearchResult { address, at: Instant::now() }
    }

    /// Searches among all addresses except `failed`, and learns from the best answer. Cancel-safe.
    pub(super) async fn search(&self, failed: &str) -> Option<FoundNode> {
        let mut addresses = self.addresses();
        addresses.retain(|address| address != failed);

        let began = Instant::now();
        let mut search = Search::new(addresses.len(), self.ids.jitter());
        let mut waves = interval(WAVE_INTERVAL);
        waves.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let ask = |index: usize| self.status_once(&addresses[index]).map(move |answer| (index, answer));
        let mut calls = FuturesUnordered::new();
        let mut statuses = BTreeMap::new();
        let mut further_calls = 0;

        while !search.has_ended(began.elapsed()) {
            calls.extend((0..further_calls).map_while(|_| search.take_next()).map(ask));

            // Both are cancel-safe.
            further_calls = tokio::select! {
                biased;
                Some((index, answer)) = calls.next() => {
                    let rank = self.rank(&addresses[index], &answer);
                    let is_ready = rank == Some(Rank::Member);
                    search.record(index, rank);
                    statuses.extend(Result::ok(answer).filter(|_| is_ready).map(|status| (index, status)));
                    usize::from(!is_ready)
                }
                _ = waves.tick() => WAVE,
            };
        }

        let (_, best) = search.best()?;
        let status = statuses.remove(&best);
        if let Some(status) = &status {
            self.with_routes(|routes| routes.observe(status));
        }
        Some(FoundNode { address: addresses[best].clone(), status })
    }

    /// Asks on a connection that is closed afterwards.
    pub(super) async fn status_once(&self, address: &str) -> Result<NodeStatus> {
        status_from(self.channel.address_once(address), address, self.options.attempt).await
    }

    /// `None` if requests should not go to this address.
    fn rank(&self, address: &str, answer: &Result<NodeStatus>) -> Option<Rank> {
        // Another program or cluster may answer at an address that a node has reported.
        let is_given = self.with_routes(|routes| routes.is_given(address));
        let status = match answer {
            Ok(status) => status,
            Err(Error::Overloaded { .. }) => return Some(Rank::Answers),
            // The caller must get such an error, for example about its token.
            Err(error) if matches!(error.advice(), Advice::Fix | Advice::Stop) => {
                return is_given.then_some(Rank::Answers);
            }
            Err(_) => return None,
        };

        match self.known_cluster() {
            Some(known) if known != status.cluster => is_given.then_some(Rank::OtherCluster),
            _ if !status.ready => Some(Rank::Answers),
            Some(_) | None => Some(Rank::Member),
        }
    }
}

/// Asks the node at an address once, whatever its cluster is.
pub(super) async fn status_from(
    node: Arc<dyn Service>,
    address: &str,
    deadline: Duration,
) -> Result<NodeStatus> {
    let request = AdminRequest::status(StatusQuery::default());
    let call = Call { request, deadline, forwarded: false, cluster: None };

    let answer = timeout(deadline, node.ask(call)).await;
    Ok(*answer
        .map_err(|_| Error::Timeout { what: format!("the request to {address}"), after: deadline })??)
}
