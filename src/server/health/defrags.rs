//! Passes the requests for a rewrite of the engine to the task that makes it. Requests that wait together share one.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use quorate_base::types::defrag::{DefragAnswer, DefragRequest};

use crate::health::rewrites::Occasion;

/// How long one call waits for the result.
const WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Defrags(watch::Sender<Tickets>);

#[derive(Default)]
struct Tickets {
    last: u64,
    last_forced: u64,
    answered: u64,
    answer: DefragAnswer,
}

/// The requests that have no answer yet.
#[derive(Clone, Copy)]
pub(crate) struct WaitingDefrags {
    pub(crate) last_ticket: u64,
    /// That of the strongest request.
    pub(crate) occasion: Occasion,
}

impl Defrags {
    /// Answers a call well within its time. Cancel-safe.
    pub(crate) async fn serve(&self, request: DefragRequest, time: Duration) -> DefragAnswer {
        let mut unfinished = DefragAnswer::default();
        // The node has been restarted, so the caller must begin again.
        if request.ticket > self.0.borrow().last {
            unfinished.ticket = Some(0);
            return unfinished;
        }

        let ticket = if request.ticket == 0 { self.request(request.force) } else { request.ticket };
        unfinished.ticket = Some(ticket);
        timeout(WAIT_MAX.min(time / 2), self.wait(ticket)).await.unwrap_or(unfinished)
    }

    /// Returns the ticket of the new request.
    pub(crate) fn request(&self, force: bool) -> u64 {
        let mut ticket = 0;
        self.0.send_modify(|tickets| {
            tickets.last += 1;
            ticket = tickets.last;
            if force {
                tickets.last_forced = ticket;
            }
        });
        ticket
    }

    /// Cancel-safe.
    pub(crate) async fn wait(&self, ticket: u64) -> DefragAnswer {
        let mut tickets = self.0.subscribe();
        let answered = tickets.wait_for(|tickets| tickets.answered >= ticket).await;
        answered.expect("the sender is borrowed").answer.clone()
    }

    pub(crate) fn waiting(&self) -> Option<WaitingDefrags> {
        let tickets = self.0.borrow();
        if tickets.last == tickets.answered {
            return None;
        }

        let occasion =
            if tickets.last_forced > tickets.answered { Occasion::Forced } else { Occasion::Requested };
        Some(WaitingDefrags { last_ticket: tickets.last, occasion })
    }

    /// Answers all requests up to this ticket.
    pub(crate) fn answer(&self, ticket: u64, answer: DefragAnswer) {
        self.0.send_modify(|tickets| {
            tickets.answered = ticket;
            tickets.answer = answer;
        });
    }
}
