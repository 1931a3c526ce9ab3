//! The task of `backup run`. It owns the state of all jobs: it begins the rounds that `agenda.rs` selects, and handles the results
//! of their `steps.rs`. Each round begins with a look at the place.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::{LocalBoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep_until};

use quorate_base::env::rng::Randomness;
use quorate_base::types::ClusterId;

use crate::backup::inventory::Depth;
use crate::backup::proof::Proof;
use crate::commands::common::failure::Failure;
use crate::commands::copies::backup_create::Created;
use crate::commands::copies::backup_plan::Kind;
use crate::commands::copies::backup_prune;
use crate::commands::copies::backup_run::agenda::{Agenda, Job};
use crate::commands::copies::backup_run::prove::WRONG_BACKUP;
use crate::commands::copies::backup_run::reporter::Reporter;
use crate::commands::copies::backup_run::steps::{
    BackupEnd, LastBackup, ProofChoice, RETRY_PAUSE, Seen, Steps,
};

/// A backup is late by a random time up to this, so that the later one of two runs finds it done.
const SPREAD_MAX: Duration = Duration::from_secs(5);
/// The interval at which the files of the newest chain are listed, and a deletion that has failed is repeated.
const CHECK_INTERVAL: Duration = Duration::from_secs(3_600);

/// The result of a step.
enum Progress {
    Looked(Seen),
    BackedUp(BackupEnd),
    /// Whether a look at the recent backups has found some to delete.
    SuspectsDeletable(bool),
    /// All backups were listed for a deletion.
    ListedAll(Seen),
    Deleted(Result<(), Failure>),
    ChoseProof(ProofChoice),
    /// With the time until the next proof.
    Proved(Duration),
}

pub(super) struct Jobs<'a> {
    steps: &'a Steps<'a>,
    /// At most one for each job.
    in_flight: FuturesUnordered<LocalBoxFuture<'a, (Job, Result<Progress, Failure>)>>,
    agenda: Agenda,
    reporter: Reporter<'a>,
    began: Instant,
    warnings: Warnings,
    /// The cluster of the last look.
    cluster: Option<ClusterId>,
    /// The newest proof at the last look.
    proof: Option<Proof>,
    last_backup: Option<LastBackup>,
    /// The backups that a proof is reading.
    proving: Option<RangeInclusive<String>>,
    proof_began: Instant,
    chain_checked_at: Instant,
    /// When the storage has last refused a deletion.
    refused_at: Option<Instant>,
}

/// What was last printed, so that it is not repeated.
#[derive(Default)]
struct Warnings {
    unusable_backups: Option<String>,
    lacked_users: bool,
    lacked_passwords: bool,
}

impl<'a> Jobs<'a> {
    pub(super) fn new(steps: &'a Steps<'a>) -> Jobs<'a> {
        let now = Instant::now();
        Jobs {
            steps,
            in_flight: FuturesUnordered::new(),
            agenda: Agenda::new(steps.args.changes_interval().is_some(), steps.args.prove.0.is_some()),
            reporter: Reporter::new(steps.context),
            began: now,
            warnings: Warnings::default(),
            cluster: None,
            proof: None,
            last_backup: None,
            proving: None,
            proof_began: now,
            chain_checked_at: now,
            refused_at: None,
        }
    }

    /// Never returns.
    pub(super) async fn run(mut self) {
        loop {
            let next = self.agenda.next();
            let due = next.map(|(job, at)| sleep_until(self.began + at).map(move |()| job));
            // Both are cancel-safe: the steps stay in their set. A job is due or has a step, so one of them ends.
            tokio::select! {
                biased;
                Some((job, result)) = self.in_flight.next() => match result {
                    Ok(progress) => self.handle(job, progress),
                    Err(failure) => self.fail(job, failure),
                },
                Some(job) = OptionFuture::from(due) => self.begin(job),
            }
        }
    }

    fn begin(&mut self, job: Job) {
        self.agenda.begin(job);
        if job == Job::Proof {
            self.proof_began = Instant::now();
        }

        let mut depth = Depth::Recent;
        if job == Job::Deletion && self.chain_checked_at.elapsed() >= CHECK_INTERVAL {
            depth = Depth::Chain;
            self.chain_checked_at = Instant::now();
        }
        self.start(job, self.steps.look(depth, self.proof.clone()), Progress::Looked);
    }

    fn handle(&mut self, job: Job, progress: Progress) {
        match progress {
            Progress::Looked(seen) => {
                self.note(&seen);
                self.after_look(job, seen);
            }
            Progress::BackedUp(BackupEnd::Rest(pause)) => self.succeed(job, pause),
            Progress::BackedUp(BackupEnd::Made(created)) => self.after_backup(job, *created),
            Progress::SuspectsDeletable(true) => {
                self.start(job, self.steps.look(Depth::All, self.proof.clone()), Progress::ListedAll);
            }
            // Backups that fail leave files too, so deletions also run without a new backup.
            Progress::SuspectsDeletable(false) | Progress::Deleted(Ok(())) => {
                self.succeed(job, CHECK_INTERVAL)
            }
            Progress::ListedAll(seen) => {
                self.note(&seen);
                self.delete(seen);
            }
            Progress::Deleted(Err(failure)) => {
                self.refused_at = Some(Instant::now());
                self.fail(job, failure);
            }
            Progress::ChoseProof(choice) => self.after_choice(choice),
            Progress::Proved(pause) => {
                self.agenda.note_proof(false, self.began.elapsed());
                self.succeed(job, pause);
            }
        }
    }

    fn note(&mut self, seen: &Seen) {
        self.proof.clone_from(&seen.proof);

        // A restored or promoted cluster must not wait for the next regular full backup.
        let cluster = seen.stock.cluster;
        if self.cluster.replace(cluster).is_some_and(|before| before != cluster) {
            self.steps
                .notify(format!("the endpoints belong to cluster {cluster} now, which gets its own backups"));
            self.agenda.need_new_chain(self.began.elapsed());
        }

        let warning = backup_prune::warning_of_unknown(&seen.stock.backups);
        if warning != self.warnings.unusable_backups {
            warning.iter().for_each(|warning| self.steps.notify(warning.clone()));
            self.warnings.unusable_backups = warning;
        }
    }

    fn after_look(&mut self, job: Job, seen: Seen) {
        let steps = self.steps;
        match job {
            Job::FullBackup => {
                self.start(
                    job,
                    steps.maybe_back_up_all(seen, self.agenda.is_chain_wrong()),
                    Progress::BackedUp,
                );
            }
            Job::IncrementalBackup => self.maybe_back_up_changes(seen),
            Job::Deletion => self.search_deletable(seen),
            Job::Proof => {
                let backup = self.last_backup.clone().expect("only a backup makes a proof due");
                self.start(job, steps.choose_proof(seen, backup, self.interval(job)), Progress::ChoseProof);
            }
        }
    }

    fn maybe_back_up_changes(&mut self, seen: Seen) {
        let job = Job::IncrementalBackup;
        if seen.stock.is_chain_broken() {
            self.agenda.need_new_chain(self.began.elapsed());
        }

        let soon = RETRY_PAUSE.min(self.interval(job));
        let wait = seen.stock.until_changes(self.interval(job)).unwrap_or(soon);
        if !wait.is_zero() {
            return self.succeed(job, wait);
        }

        let kind = if self.agenda.try_copy_all() { Kind::ChangesOrFull } else { Kind::Changes };
        self.start(job, self.steps.back_up_changes(seen, kind, soon), Progress::BackedUp);
    }

    fn after_backup(&mut self, job: Job, created: Created) {
        for (has_warned, warning) in [
            (&mut self.warnings.lacked_users, created.users_warning.clone()),
            (&mut self.warnings.lacked_passwords, created.passwords_warning()),
        ] {
            let is_new = !std::mem::replace(has_warned, warning.is_some());
            warning.into_iter().filter(|_| is_new).for_each(|warning| self.steps.notify(warning));
        }
        if let Err(failure) = created.check_complete() {
            return self.fail(job, failure);
        }

        let is_full = created.manifest.changes_since().is_none();
        self.steps.publish_backup(&created);
        self.agenda.note_backup(is_full, self.began.elapsed());
        self.last_backup = Some(LastBackup { name: created.name, is_full });

        // An incremental backup that has copied all keys is continued soon; see `Stock::until_changes`.
        let pause = if is_full && job == Job::IncrementalBackup {
            RETRY_PAUSE.min(self.interval(job))
        } else {
            self.interval(job).saturating_sub(created.took)
        };
        self.succeed(job, pause);
    }

    /// The whole place is listed only if there seems to be something to delete.
    fn search_deletable(&mut self, seen: Seen) {
        if self.refused_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) {
            return self.succeed(Job::Deletion, CHECK_INTERVAL);
        }

        let steps = self.steps;
        let proving = self.proving.clone();
        let search = async move { Ok(!steps.deletable(&seen, proving).await?.is_empty()) };
        self.start(Job::Deletion, search, Progress::SuspectsDeletable);
    }

    fn delete(&mut self, seen: Seen) {
        let steps = self.steps;
        let proving = self.proving.clone();
        let deletion = async move {
            let folders = steps.deletable(&seen, proving).await?;
            Ok(steps.delete(&seen, &folders).await)
        };
        self.start(Job::Deletion, deletion, Progress::Deleted);
    }

    fn after_choice(&mut self, choice: ProofChoice) {
        let job = Job::Proof;
        match choice {
            ProofChoice::Rest(pause) => self.succeed(job, pause),
            ProofChoice::NextBackup => self.succeed(job, Duration::ZERO),
            ProofChoice::Prove(seen, chain) => {
                let first = chain.backups[0].folder.name.clone();
                let last = chain.backups[chain.backups.len() - 1].folder.name.clone();
                self.proving = Some(first..=last.clone());
                self.start(job, self.steps.prove(seen, chain, last, self.interval(job)), Progress::Proved);
            }
        }
    }

    fn start<T: 'a>(
        &self,
        job: Job,
        step: impl Future<Output = Result<T, Failure>> + 'a,
        progress: fn(T) -> Progress,
    ) {
        self.in_flight.push(step.map(move |result| (job, result.map(progress))).boxed_local());
    }

    fn succeed(&mut self, job: Job, pause: Duration) {
        self.reporter.note_success(job);
        self.end_round(job, pause);
    }

    fn fail(&mut self, job: Job, failure: Failure) {
        let mut rest = Duration::ZERO;
        if job == Job::Proof {
            self.agenda.note_proof(failure.kind == WRONG_BACKUP, self.began.elapsed());
            // Proofs that keep failing use at most half of the time.
            rest = self.proof_began.elapsed();
        }

        let pause = self.reporter.note_failure(job, failure);
        self.end_round(job, pause.max(rest));
    }

    fn end_round(&mut self, job: Job, mut pause: Duration) {
        match job {
            Job::FullBackup | Job::IncrementalBackup => pause += spread(self.interval(job)),
            Job::Deletion => {}
            Job::Proof => self.proving = None,
        }
        self.agenda.end(job, self.began.elapsed(), pause);
    }

    fn interval(&self, job: Job) -> Duration {
        let args = self.steps.args;
        let interval = match job {
            Job::FullBackup => Some(args.every),
            Job::IncrementalBackup => args.changes_interval(),
            Job::Deletion => Some(CHECK_INTERVAL),
            Job::Proof => args.prove.0,
        };
        interval.expect("a job without an interval is never due")
    }
}

fn spread(interval: Duration) -> Duration {
    SPREAD_MAX.min(interval / 20).mul_f64(Randomness.below(1_000) as f64 / 1_000.0)
}
