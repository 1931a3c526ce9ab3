//! Decides which job of `backup run` begins its next round, and when. Pure: times count from the start of the command.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Jobs run side by side, because each can take longer than the interval of incremental backups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Job {
    FullBackup,
    IncrementalBackup,
    Deletion,
    Proof,
}

impl Job {
    pub(super) fn name(self) -> &'static str {
        match self {
            Job::FullBackup => "full backup",
            Job::IncrementalBackup => "incremental backup",
            Job::Deletion => "deletion",
            Job::Proof => "proof",
        }
    }
}

/// A job has at most one round at a time, and at most one job may copy all keys.
#[derive(Debug, Default)]
pub(super) struct Agenda {
    /// When the next round of a job is due. A proof is due only after a backup.
    due: BTreeMap<Job, Duration>,
    running: BTreeSet<Job>,
    /// The running job that may copy all keys.
    copies_all: Option<Job>,
    /// A backup from this time on makes a proof due; `None` without proofs.
    proves_from: Option<Duration>,
    /// A proof has found the chain wrong, so the next full backup must not wait for its interval.
    is_chain_wrong: bool,
    /// No proof has succeeded since one has found a chain wrong.
    was_proof_wrong: bool,
}

impl Agenda {
    pub(super) fn new(has_incremental_backups: bool, has_proofs: bool) -> Agenda {
        let mut due = BTreeMap::from([(Job::FullBackup, Duration::ZERO), (Job::Deletion, Duration::ZERO)]);
        if has_incremental_backups {
            due.insert(Job::IncrementalBackup, Duration::ZERO);
        }
        Agenda { due, proves_from: has_proofs.then_some(Duration::ZERO), ..Agenda::default() }
    }

    /// The job that begins next, and its time. `None`: all jobs run, or wait for one that does.
    pub(super) fn next(&self) -> Option<(Job, Duration)> {
        let is_blocked =
            |job: Job| self.running.contains(&job) || (job == Job::FullBackup && self.copies_all.is_some());
        let waiting = self.due.iter().map(|(job, at)| (*job, *at)).filter(|(job, _)| !is_blocked(*job));
        waiting.min_by_key(|(_, at)| *at)
    }

    pub(super) fn begin(&mut self, job: Job) {
        self.due.remove(&job);
        self.running.insert(job);
        if job == Job::FullBackup {
            self.copies_all = Some(job);
        }
    }

    /// Lets the running incremental backup copy all keys if it must. False while a full backup runs.
    pub(super) fn try_copy_all(&mut self) -> bool {
        *self.copies_all.get_or_insert(Job::IncrementalBackup) == Job::IncrementalBackup
    }

    /// Ends a round. The next one follows after `pause`, or at once if there was a reason for it meanwhile.
    pub(super) fn end(&mut self, job: Job, now: Duration, pause: Duration) {
        self.running.remove(&job);
        self.copies_all.take_if(|copying| *copying == job);

        if job != Job::Proof {
            self.due.entry(job).or_insert(now + pause);
        } else if !pause.is_zero() {
            // After the pause, the history of an earlier backup may be gone.
            self.due.remove(&job);
            self.proves_from = Some(now + pause);
        }
    }

    /// Makes a full backup check at once whether it is needed.
    pub(super) fn need_new_chain(&mut self, now: Duration) {
        self.due.insert(Job::FullBackup, now);
    }

    pub(super) fn note_backup(&mut self, is_full: bool, now: Duration) {
        self.is_chain_wrong &= !is_full;
        self.due.insert(Job::Deletion, now);
        if self.proves_from.is_some_and(|from| from <= now) {
            self.due.insert(Job::Proof, now);
        }
    }

    /// Notes a proof that has ended. Only the first wrong one in a row causes a new chain: if that chain is wrong too, more
    /// copies would only fill the place.
    pub(super) fn note_proof(&mut self, is_wrong: bool, now: Duration) {
        if is_wrong && !self.was_proof_wrong {
            self.is_chain_wrong = true;
            self.need_new_chain(now);
        }
        self.was_proof_wrong = is_wrong;
    }

    pub(super) fn is_chain_wrong(&self) -> bool {
        self.is_chain_wrong
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Begins all jobs that are due.
    fn begin_due(agenda: &mut Agenda, now_s: u64) -> Vec<Job> {
        let mut begun = Vec::new();
        while let Some((job, _)) = agenda.next().filter(|(_, due)| *due <= at(now_s)) {
            agenda.begin(job);
            begun.push(job);
        }
        begun
    }

    #[test]
    fn only_one_job_copies_all_keys() {
        let mut agenda = Agenda::new(true, false);
        assert_eq!(begin_due(&mut agenda, 0), [Job::FullBackup, Job::IncrementalBackup, Job::Deletion]);
        assert!(!agenda.try_copy_all());

        agenda.end(Job::FullBackup, at(1), at(10));
        assert!(agenda.try_copy_all());
        assert_eq!(begin_due(&mut agenda, 20), []);

        agenda.end(Job::IncrementalBackup, at(21), at(300));
        assert_eq!(begin_due(&mut agenda, 21), [Job::FullBackup]);
    }

    #[test]
    fn a_proof_follows_only_a_backup_after_its_pause() {
        let mut agenda = Agenda::new(false, true);
        begin_due(&mut agenda, 0);
        agenda.note_backup(true, at(1));
        assert_eq!(begin_due(&mut agenda, 1), [Job::Proof]);

        agenda.note_backup(false, at(2));
        agenda.end(Job::Proof, at(3), at(10));
        agenda.note_backup(false, at(12));
        assert_eq!(begin_due(&mut agenda, 14), []);

        agenda.note_backup(false, at(15));
        assert_eq!(begin_due(&mut agenda, 15), [Job::Proof]);
    }

    #[test]
    fn two_wrong_proofs_in_a_row_cause_one_new_chain() {
        let mut agenda = Agenda::new(false, true);
        let mut is_chain_wrong_after = |is_wrong| {
            agenda.note_backup(true, at(0));
            agenda.note_proof(is_wrong, at(0));
            agenda.is_chain_wrong()
        };
        assert_eq!([true, true, false, true].map(&mut is_chain_wrong_after), [true, false, false, true]);
    }
}
