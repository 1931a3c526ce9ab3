//! What `backup run` does next, and what it may delete. Pure.
//!
//! All decisions follow from the backups in the place and the time of the cluster, which is the clock of their names. So a
//! restart, a second run and a wrong clock on the machine of the run change none of them.

use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_base::types::{ClusterId, KeyRange};

use crate::backup::catalog;
use crate::backup::catalog::{Candidate, Content, Finding, Folder, Moments, UNFINISHED_MS_MIN};

/// The backups of one cluster at one time. Backups of a prefix belong to other jobs, and are ignored.
#[derive(Debug, Clone)]
pub struct Stock {
    pub cluster: ClusterId,
    /// The time of the cluster, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// Oldest first.
    pub backups: Vec<Candidate>,
}

/// How long backups are kept.
#[derive(Debug, Clone, Copy)]
pub struct Retention {
    /// Counts back from the newest complete backup.
    pub keep: Duration,
    /// The interval of full backups.
    pub every: Duration,
}

impl Stock {
    pub fn folders(&self) -> Vec<Folder> {
        self.backups.iter().map(|backup| backup.folder.clone()).collect()
    }

    /// The newest complete backup of all keys.
    pub fn newest(&self) -> Option<(&Folder, &Content)> {
        self.newest_first(|content| content.is_complete).next()
    }

    /// The time until the next incremental backup is due; `None` while there is none to continue.
    ///
    /// A full backup has only its own moment. So the incremental one after it begins at the one before it, and must come while
    /// shards have those changes. Of two full backups in a row the later one counts, or failures could cause one after the other.
    pub fn until_changes(&self, interval: Duration) -> Option<Duration> {
        let mut last_two = self.newest_first(|content| content.is_complete).take(2).peekable();
        let newest = *last_two.peek()?;
        let (folder, _) = last_two.find(|(_, content)| !content.is_full()).unwrap_or(newest);
        Some(self.until_after(&folder.name, interval))
    }

    /// The time until the next full backup is due.
    pub fn until_full(&self, every: Duration) -> Duration {
        self.start_of_chain().map_or(Duration::ZERO, |folder| self.until_after(&folder.name, every))
    }

    /// The full backup that the newest ones continue.
    pub fn start_of_chain(&self) -> Option<&Folder> {
        self.newest_first(is_complete_and_full).next().map(|(folder, _)| folder)
    }

    /// Whether the newest backup needs one that is gone or damaged. Then only a new full backup makes later ones useful.
    pub fn is_chain_broken(&self) -> bool {
        let (mut moments, mut is_broken) = (Moments::default(), false);
        for content in self.backups.iter().filter_map(Candidate::content) {
            if content.is_complete && content.range == KeyRange::ALL {
                is_broken = !moments.add(content);
            }
        }
        is_broken
    }

    /// Whether a full backup that lacks something is worth keeping. One for each interval saves the healthy shards during a
    /// long failure. One for each attempt would fill the place.
    pub fn accepts_incomplete(&self, every: Duration) -> bool {
        let newest = self.newest_first(|content| !content.is_complete && content.is_full()).next();
        newest.is_none_or(|(folder, _)| self.until_after(&folder.name, every).is_zero())
    }

    /// The time until an interval has passed since a backup. One that is dated far in the future delays nothing.
    pub fn until_after(&self, name: &str, interval: Duration) -> Duration {
        interval.saturating_sub(Duration::from_millis(self.now_ms.abs_diff(time_of(name))))
    }

    /// The backups that may be deleted unless they still run, oldest first. `spared` are the first and last names of chains.
    pub fn deletable(&self, retention: Option<Retention>, spared: &[RangeInclusive<String>]) -> Vec<&Folder> {
        let count = retention.map_or(usize::MAX, |retention| self.full_ones_to_keep(retention));
        let old = catalog::deletable(&self.backups, self.cluster, count);
        let is_deletable = |Candidate { folder, finding }: &&Candidate| match finding {
            // Their files could fill the place, so that no later backup becomes complete.
            _ if !folder.is_finished => time_of(&folder.name) + UNFINISHED_MS_MIN < self.now_ms,
            Finding::Read(content) if content.range != KeyRange::ALL => false,
            Finding::Read(_) | Finding::Unusable | Finding::Unknown(_) => {
                old.binary_search_by_key(&&folder.name, |old| &old.name).is_ok()
                    && !spared.iter().any(|chain| chain.contains(&folder.name))
            }
        };
        self.backups.iter().filter(is_deletable).map(|backup| &backup.folder).collect()
    }

    /// Enough to restore every moment of the time to keep. Never fewer than the schedule makes in that time, so that a jump of
    /// the clock or a long failure deletes nothing early.
    fn full_ones_to_keep(&self, Retention { keep, every }: Retention) -> usize {
        let newest_ms = self.newest().map_or(0, |(folder, _)| time_of(&folder.name));
        let is_inside = |name: &str| Duration::from_millis(newest_ms.saturating_sub(time_of(name))) < keep;
        let inside =
            self.newest_first(is_complete_and_full).take_while(|(folder, _)| is_inside(&folder.name));
        let scheduled = usize::try_from(keep.as_nanos().div_ceil(every.as_nanos())).unwrap_or(usize::MAX);
        scheduled.max(inside.count() + 1)
    }

    fn newest_first(&self, is_wanted: fn(&Content) -> bool) -> impl Iterator<Item = (&Folder, &Content)> {
        let finished =
            self.backups.iter().rev().filter_map(|backup| Some((&backup.folder, backup.content()?)));
        finished.filter(move |(_, content)| content.range == KeyRange::ALL && is_wanted(content))
    }
}

fn is_complete_and_full(content: &Content) -> bool {
    content.is_complete && content.is_full()
}

fn time_of(name: &str) -> u64 {
    catalog::time_in(name).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::Timestamp;

    const CLUSTER: ClusterId = ClusterId([7; 16]);
    const HOUR: Duration = Duration::from_secs(3_600);

    fn time_ms(hour: u64) -> u64 {
        1_766_188_800_000 + hour * 3_600_000
    }

    fn name(hour: u64) -> String {
        catalog::name_of(Timestamp::from_wall(time_ms(hour)), 1)
    }

    /// Each letter is an hour, with a full, incremental, partial or unfinished backup, one of a prefix (`k`), or none (`.`).
    /// The time is that of the last letter.
    fn stock(hours: &str) -> Stock {
        let backups = hours.chars().zip(0..).filter(|(kind, _)| *kind != '.').map(|(kind, hour)| {
            let range = if kind == 'k' { KeyRange::of_prefix(b"k") } else { KeyRange::ALL };
            let at = Timestamp::from_wall(time_ms(hour));
            let changes_since = (kind == 'i').then(|| Timestamp::from_wall(at.wall_ms() - 3_600_000));
            let content =
                Content { range, at, changes_since, is_complete: kind != 'p', bytes: 0, timeline: None };
            let is_finished = kind != 'u';
            let folder =
                Folder { cluster: CLUSTER.to_string(), name: name(hour), files: [].into(), is_finished };
            Candidate {
                folder,
                finding: if is_finished { Finding::Read(content) } else { Finding::Unusable },
            }
        });
        Stock { cluster: CLUSTER, now_ms: time_ms(hours.len() as u64 - 1), backups: backups.collect() }
    }

    /// The hours after the deletion, with full backups every two hours that are kept for four.
    fn pruned(hours: &str, spared: &[RangeInclusive<String>]) -> String {
        let stock = stock(hours);
        let deleted = stock.deletable(Some(Retention { keep: 4 * HOUR, every: 2 * HOUR }), spared);
        let is_deleted = |hour| deleted.iter().any(|folder| folder.name == name(hour));
        hours.chars().zip(0..).map(|(kind, hour)| if is_deleted(hour) { '-' } else { kind }).collect()
    }

    #[test]
    fn only_complete_backups_of_all_keys_delay_the_next_one() {
        let waits = |hours| (stock(hours).until_full(4 * HOUR), stock(hours).until_changes(2 * HOUR));
        assert_eq!(waits("puk"), (Duration::ZERO, None));
        assert_eq!(waits("fi."), (2 * HOUR, Some(HOUR)));
        assert_eq!(waits("fif"), (4 * HOUR, Some(HOUR)));
        assert_eq!(waits("fiff"), (4 * HOUR, Some(2 * HOUR)));
        assert_eq!(waits("fipuk"), (Duration::ZERO, Some(Duration::ZERO)));
        assert_eq!(Stock { now_ms: 0, ..stock("f") }.until_full(HOUR), Duration::ZERO);
    }

    #[test]
    fn a_chain_is_broken_until_the_next_full_backup() {
        for (hours, is_broken) in
            [("", false), ("fii", false), ("fip", false), ("pii", true), ("f.iik", true), ("f.ifi", false)]
        {
            assert_eq!(stock(&format!(".{hours}")).is_chain_broken(), is_broken, "{hours}");
        }
    }

    #[test]
    fn one_incomplete_backup_is_kept_for_each_interval() {
        assert_eq!(
            ["f.", "fp.", "fp.."].map(|hours| stock(hours).accepts_incomplete(2 * HOUR)),
            [true, false, true]
        );
    }

    #[test]
    fn every_moment_of_the_time_to_keep_stays_restorable() {
        assert_eq!(pruned("fifififi", &[]), "--fififi");
        assert_eq!(pruned("fifififif", &[]), "----fifif");
        // More full backups than scheduled, for example after failures.
        assert_eq!(pruned("fiffffff", &[]), "---fffff");
    }

    #[test]
    fn failures_and_jumps_of_the_clock_delete_nothing_early() {
        assert_eq!(pruned("fififi....p.p.p.", &[]), "fififi....p.p.p.");
        assert_eq!(pruned("fififi.........f", &[]), "----fi.........f");
        let stock = stock("fififi.........f");
        assert_eq!(stock.deletable(Some(Retention { keep: 8 * HOUR, every: 2 * HOUR }), &[]).len(), 0);
        assert_eq!(stock.deletable(None, &[]).len(), 0);
    }

    #[test]
    fn a_proved_chain_and_the_backups_of_other_jobs_are_spared() {
        assert_eq!(pruned("fiififififi", &[name(0)..=name(1)]), "fi---fififi");
        assert_eq!(pruned("kkkkkfffff", &[]), "kkkkkfffff");
    }

    #[test]
    fn unfinished_backups_are_deleted_after_an_hour_even_without_a_complete_one() {
        assert_eq!(pruned("uuuu", &[]), "--uu");
    }
}
