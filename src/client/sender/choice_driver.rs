//! Chooses the cluster of a new client, with the rules of `choice.rs`. A client has one poll at a time, which all its requests
//! share. A client with one endpoint has none.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, timeout_at};

use quorate_api::error::Result;
use quorate_api::wire::request::Request;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn;
use quorate_base::injected::is_injected;

use super::Sender;
use super::search_driver::status_from;
use crate::choice::{Choice, Poll, needs_source, no_response, only_drill, only_standby};
use crate::routes::Certainty;

/// The time for an answer doubles after each poll in which all endpoints were silent, at most so often.
const DOUBLINGS_MAX: u32 = 2;

type SharedPoll = Shared<BoxFuture<'static, Arc<Poll>>>;

/// The polls of a client. For commands. Any release can change it.
#[doc(hidden)]
#[derive(Default)]
pub struct Polls(Mutex<PollHistory>);

#[derive(Default)]
struct PollHistory {
    /// It may still run.
    last: Option<SharedPoll>,
    silent_polls: u32,
}

impl Sender {
    /// Lets one poll serve all senders with the same endpoints. For commands. Any release can change it.
    #[doc(hidden)]
    pub fn with_polls(self, polls: Arc<Polls>) -> Sender {
        Sender { polls, ..self }
    }

    /// Whether the next attempt of a request must wait for [`Sender::choose`].
    pub(super) fn must_choose(&self, request: &Request) -> bool {
        match self.with_routes(|routes| routes.certainty()) {
            Certainty::Open => !is_injected("first-answer-trusted"),
            Certainty::Provisional => needs_source(request),
            Certainty::Final => false,
        }
    }

    /// Chooses the cluster, and returns the address for an attempt in place of the proposed one. A tie ends the request,
    /// and any other error only this attempt. Cancel-safe.
    pub(super) async fn choose(
        &self,
        proposed: &str,
        request: &Request,
        deadline: Duration,
        end: Instant,
    ) -> Result<String> {
        let poll =
            timeout_at(end, self.current_poll(deadline / 2)).await.map_err(|_| no_response(proposed))?;
        let choice = self.adopt_choice(&poll);
        if !self.must_choose(request) {
            return Ok(self.first_address(request));
        }

        match choice {
            Choice::Provisional(standby) => Err(only_standby(standby.id)),
            Choice::OnlyDrill(address) => Err(only_drill(&address)),
            Choice::Tie(error) => Err(error),
            Choice::Final(_) | Choice::NoStatus => match poll.failure_at(proposed) {
                Some(error) => Err(error),
                None if self.with_routes(|routes| routes.certainty()) == Certainty::Open => {
                    Ok(proposed.to_owned())
                }
                None => Err(no_response(proposed)),
            },
        }
    }

    /// Moves a client that has begun at a standby to its source, if that answers. Cancel-safe.
    pub(super) async fn maybe_look_for_source(&self) {
        if self.with_routes(|routes| routes.certainty()) == Certainty::Provisional {
            self.adopt_choice(&*self.current_poll(self.options.attempt).await);
        }
    }

    fn adopt_choice(&self, poll: &Poll) -> Choice {
        let choice = poll.choose(self.options.cluster);
        let (cluster, certainty) = match choice {
            Choice::Final(cluster) => (cluster, Certainty::Final),
            Choice::Provisional(cluster) => (cluster, Certainty::Provisional),
            Choice::OnlyDrill(_) | Choice::Tie(_) | Choice::NoStatus => return choice,
        };

        self.with_routes(|routes| {
            routes.choose(cluster, certainty, |address| poll.is_entry(address, cluster.id))
        });
        choice
    }

    /// The poll that runs or has decided, or else a new one. That waits at most `wait_max` after its first answer.
    fn current_poll(&self, wait_max: Duration) -> SharedPoll {
        let mut history = self.polls.0.locked();
        if let Some(last) = history.last.clone() {
            let Some(ended) = last.clone().now_or_never() else {
                return last;
            };
            if matches!(ended.choose(self.options.cluster), Choice::Final(_)) {
                return last;
            }
            history.silent_polls = if ended.is_silent() { history.silent_polls + 1 } else { 0 };
        }

        let limit = self.options.attempt * (1_u32 << history.silent_polls.min(DOUBLINGS_MAX));
        let mut endpoints = self.endpoints();
        let first = self.options.first % endpoints.len();
        endpoints.rotate_left(first);
        let unanswered = Poll::new(&endpoints);

        // A task, since the request that starts the poll may be cancelled.
        let task = spawn(self.clone().poll(unanswered.clone(), limit, wait_max));
        let poll = task.map(|poll| Arc::new(poll.unwrap_or(unanswered)));
        history.last.insert(poll.boxed().shared()).clone()
    }

    /// Asks all endpoints at once. Only the preferred one, which probably gets the requests, keeps its connection.
    async fn poll(self, mut poll: Poll, limit: Duration, wait_max: Duration) -> Poll {
        let mut calls = FuturesUnordered::new();
        for (index, address) in poll.addresses().into_iter().enumerate() {
            let channel = &self.channel;
            let node = if index == 0 { channel.address(&address) } else { channel.address_once(&address) };
            calls.push(async move { (index, status_from(node, &address, limit).await) });
        }

        let mut first_answer = None;
        let mut end = Instant::now() + limit;
        while let Ok(Some((index, answer))) = timeout_at(end, calls.next()).await {
            poll.record(index, answer);
            if let Some(patience) = poll.patience(self.options.cluster) {
                end = *first_answer.get_or_insert_with(Instant::now) + patience.min(wait_max);
            }
            // A timer would add a millisecond.
            if end <= Instant::now() {
                break;
            }
        }
        poll
    }
}
