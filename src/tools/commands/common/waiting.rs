//! Waits for long work and reports it, or polls placement while a command waits for it. Polling survives a change of placement's leader and ends at
//! Ctrl-C. The request itself stays in force. Every error mentions that.

use std::future::ready;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use quorate_api::error::{Advice, Error};
use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::overview::Overview;
use quorate_client::Admin;

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::LINE_INTERVAL;
use crate::commands::common::render;

/// Interval between two polls.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Placement elects a leader within seconds. After this time without an answer, waiting ends.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(60);

/// Waits for `work`, and prints `line` with the elapsed time every few seconds. It prints nothing with `-o json`, so that
/// standard error has only the error object.
pub(crate) async fn with_progress<T>(
    work: impl Future<Output = T>,
    line: impl Fn() -> String,
    context: &Context,
) -> T {
    with_asked_progress(work, || ready(line()), context).await
}

/// The same for a line that needs a request. The work continues meanwhile.
pub(crate) async fn with_asked_progress<T, Line: Future<Output = String>>(
    work: impl Future<Output = T>,
    line: impl Fn() -> Line,
    context: &Context,
) -> T {
    let started = Instant::now();
    let reporting = async {
        loop {
            tokio::time::sleep(LINE_INTERVAL).await;
            let line = line().await;
            context.environment.notify(format!("{}: {line}", render::seconds(started.elapsed())));
        }
    };
    // Cancel-safe: the lines only read.
    tokio::select! {
        biased;
        done = work => done,
        never = reporting, if !context.is_json() => never,
    }
}

/// Waits for placement.
pub(crate) struct Waiting<'a> {
    context: &'a Context,
    admin: Admin,
    /// Says that the request stays in force, and how to cancel it.
    in_force: String,
    interrupt: Signal,
    started: Instant,
    answered: Instant,
    is_polled: bool,
    /// Whether the user knows that placement does not answer.
    is_reported: bool,
}

impl<'a> Waiting<'a> {
    /// Starts waiting for a request that was accepted.
    pub(crate) fn start(context: &'a Context, in_force: String) -> Result<Waiting<'a>, Failure> {
        let now = Instant::now();
        Ok(Waiting {
            context,
            admin: context.admin()?,
            in_force,
            interrupt: signal(SignalKind::interrupt())?,
            started: now,
            answered: now,
            is_polled: false,
            is_reported: false,
        })
    }

    /// Time since the start.
    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// The current state of placement. Each poll but the first one waits for an interval.
    pub(crate) async fn poll(&mut self) -> Result<Overview, Failure> {
        loop {
            let pause = match std::mem::replace(&mut self.is_polled, true) {
                true => POLL_INTERVAL,
                false => Duration::ZERO,
            };
            let (admin, query) = (&self.admin, OverviewQuery::default());
            // Cancel-safe: the request only reads.
            let answer = tokio::select! {
                biased;
                _ = self.interrupt.recv() => return Err(self.failed(Failure::error("interrupted"))),
                answer = async {
                    tokio::time::sleep(pause).await;
                    admin.overview(query, None).await
                } => answer,
            };
            match answer {
                Ok(overview) => {
                    self.answered = Instant::now();
                    self.is_reported = false;
                    return Ok(overview);
                }
                Err(error) if self.is_final(&error) => return Err(self.failed(error.into())),
                Err(error) => self.report_once(&error),
            }
        }
    }

    /// Adds to an error that the request stays in force.
    pub(crate) fn failed(&self, mut failure: Failure) -> Failure {
        let in_force = &self.in_force;
        failure.message = failure.message.map(|message| format!("{message}; {in_force}"));
        failure
    }

    fn is_final(&self, error: &Error) -> bool {
        matches!(error.advice(), Advice::Fix | Advice::Stop) || self.answered.elapsed() >= UNAVAILABLE_MAX
    }

    fn report_once(&mut self, error: &Error) {
        if !std::mem::replace(&mut self.is_reported, true) {
            self.context.environment.notify(format!("placement does not answer; still waiting: {error}"));
        }
    }
}
