//! Prints the failures of the jobs of `backup run`, without repeating the same one after each attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::copies::backup_run::agenda::Job;
use crate::commands::copies::backup_run::steps::RETRY_PAUSE;

/// The same failure is printed again after this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(3_600);
/// Helm creates the user only after all pods have started. For so long, a certificate without a user is no failure.
const USER_WAIT_MAX: Duration = Duration::from_secs(300);
const USER_PAUSE: Duration = Duration::from_secs(5);

pub(super) struct Reporter<'a> {
    context: &'a Context,
    began: Instant,
    /// What was last printed for each job that has not succeeded since.
    printed: BTreeMap<Job, (Failure, Instant)>,
    waiting_for_user: BTreeSet<Job>,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(context: &'a Context) -> Reporter<'a> {
        Reporter {
            context,
            began: Instant::now(),
            printed: BTreeMap::new(),
            waiting_for_user: BTreeSet::new(),
        }
    }

    pub(super) fn note_success(&mut self, job: Job) {
        self.printed.remove(&job);
    }

    /// Returns the time until the next attempt.
    pub(super) fn note_failure(&mut self, job: Job, failure: Failure) -> Duration {
        let name = job.name();
        if self.may_lack_user(&failure) && self.began.elapsed() < USER_WAIT_MAX {
            if self.waiting_for_user.insert(job) {
                self.context
                    .environment
                    .notify(format!("the {name} waits until this certificate has a user: {failure}"));
            }
            return USER_PAUSE;
        }

        let mut failure = failure.with_context(format!("the {name} has failed and will be repeated"));
        failure.message = failure.message.map(|text| text.replace("; repeat the command", ""));
        let is_recent = |(last, at): &(Failure, Instant)| *last == failure && at.elapsed() < REPORT_INTERVAL;
        if !self.printed.get(&job).is_some_and(is_recent) {
            self.context.print_failure(&failure);
            self.printed.insert(job, (failure, Instant::now()));
        }
        RETRY_PAUSE
    }

    /// Whether a node has refused a caller that has TLS and no token.
    fn may_lack_user(&self, failure: &Failure) -> bool {
        let global = &self.context.global;
        failure.kind == "UNAUTHENTICATED" && global.tls_dir.is_some() && global.access_token_file.is_none()
    }
}
