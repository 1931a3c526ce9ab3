//! The lines in which the transactions of one client wait after a conflict.
//!
//! Of the transactions that read and change one key, only one can commit at a time. If all others ran again at once, their runs
//! would take all the time. So those that lost on the same key or range take turns, the oldest first.
//!
//! A run *contests* a key or range that it has read and changes. It joins the line of such a subject instead of committing, or
//! it would beat the head of that line. A crowd that starts at once has had no conflict yet, so the second commit that
//! contests a subject opens its line.
//!
//! A turn ends after [`TURN_MAX`], so a function that blocks or starts another transaction cannot stall the line. No
//! result depends on the lines: the conditions of the commit keep transactions apart.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use quorate_base::env::sync::Locked;
use quorate_base::types::Key;
use quorate_base::types::keyspace::KeyspaceName;

const TURN_MAX: Duration = Duration::from_secs(1);

/// What the transactions in a line have read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Key(Key),
    /// The ranges with this start. Their ends differ if the scans have a limit.
    Range(Key),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Key(key) => write!(f, "key {}", key.escape_ascii()),
            Subject::Range(start) => write!(f, "the range from {}", start.escape_ascii()),
        }
    }
}

type LineName = (Option<KeyspaceName>, Subject);

/// All lines of a client. Each transaction is in at most one, and an empty line is removed.
#[derive(Default)]
pub(crate) struct Lines {
    next_ticket: AtomicU64,
    by_name: Mutex<BTreeMap<LineName, Line>>,
    /// The number of commits without a turn that are in progress, for each subject that they contest. Locked after `by_name`.
    commits: Mutex<BTreeMap<LineName, usize>>,
}

struct Line {
    /// The ticket of the transaction that has the turn.
    head: u64,
    turn_end: Instant,
    waiting: BTreeMap<u64, Arc<Notify>>,
}

impl Line {
    fn new(head: u64) -> Line {
        Line { head, turn_end: Instant::now() + TURN_MAX, waiting: BTreeMap::new() }
    }

    /// Gives the turn to the oldest transaction that waits. Returns whether there is one.
    fn pass_turn(&mut self) -> bool {
        let Some((ticket, wake)) = self.waiting.pop_first() else { return false };
        self.head = ticket;
        self.turn_end = Instant::now() + TURN_MAX;
        wake.notify_one();
        true
    }
}

/// The place of one transaction. Dropping it leaves the line.
pub(crate) struct Ticket {
    lines: Arc<Lines>,
    /// Lower for an older transaction.
    number: u64,
    keyspace: Option<KeyspaceName>,
    joined: Option<LineName>,
}

/// A commit in progress. Dropping it ends that.
pub(crate) struct CountedCommit {
    lines: Arc<Lines>,
    contested: Vec<LineName>,
}

impl Drop for CountedCommit {
    fn drop(&mut self) {
        let mut commits = self.lines.commits.locked();
        for name in self.contested.drain(..) {
            if let Entry::Occupied(mut count) = commits.entry(name) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
    }
}

/// How a transaction has got its turn.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// The line was empty, or the transaction had the turn before.
    AtOnce,
    AfterWait,
    /// Its deadline has passed in the line.
    Never,
}

impl Ticket {
    pub(crate) fn new(lines: Arc<Lines>, keyspace: Option<KeyspaceName>) -> Ticket {
        let number = lines.next_ticket.fetch_add(1, Ordering::Relaxed);
        Ticket { lines, number, keyspace, joined: None }
    }

    /// Begins the commit of a run that contests these subjects, or returns the one whose line it must join instead. A transaction
    /// that was given a turn always commits: otherwise two lines could pass it back and forth.
    pub(crate) fn begin_commit(&mut self, contested: Vec<Subject>) -> Result<CountedCommit, Subject> {
        let contested = contested.into_iter().filter(|_| self.joined.is_none());
        let contested: Vec<LineName> = contested.map(|subject| (self.keyspace.clone(), subject)).collect();
        let mut lines = self.lines.by_name.locked();
        if let Some((_, subject)) = contested.iter().find(|name| lines.contains_key(name)) {
            return Err(subject.clone());
        }

        let mut commits = self.lines.commits.locked();
        if let Some(name) = contested.iter().find(|name| commits.contains_key(name)) {
            lines.insert(name.clone(), Line::new(self.number));
            self.joined = Some(name.clone());
        }
        for name in &contested {
            *commits.entry(name.clone()).or_default() += 1;
        }
        Ok(CountedCommit { lines: Arc::clone(&self.lines), contested })
    }

    /// Joins the line of a subject, or keeps the place in it, and waits for the turn. Cancel-safe.
    pub(crate) async fn wait_for_turn(&mut self, subject: Subject, until: Instant) -> Turn {
        let name = (self.keyspace.clone(), subject);
        let Some(wake) = self.join(name.clone()) else { return Turn::AtOnce };

        while let Some(turn_end) = self.end_of_other_turn(&name) {
            if Instant::now() >= until {
                return Turn::Never;
            }
            let _ = timeout_at(turn_end.min(until), wake.notified()).await;
        }
        Turn::AfterWait
    }

    /// Returns what announces the turn, unless the transaction has it now.
    fn join(&mut self, name: LineName) -> Option<Arc<Notify>> {
        if self.joined.as_ref() != Some(&name) {
            self.leave();
            self.joined = Some(name.clone());
        }

        let mut lines = self.lines.by_name.locked();
        let line = lines.entry(name).or_insert_with(|| Line::new(self.number));
        if line.head == self.number {
            line.turn_end = Instant::now() + TURN_MAX;
            return None;
        }
        Some(Arc::clone(line.waiting.entry(self.number).or_default()))
    }

    /// Ends a turn that is overdue. `None`: this transaction no longer waits.
    fn end_of_other_turn(&self, name: &LineName) -> Option<Instant> {
        let mut lines = self.lines.by_name.locked();
        let line = lines.get_mut(name).filter(|line| line.waiting.contains_key(&self.number))?;
        if Instant::now() >= line.turn_end {
            line.pass_turn();
        }
        (line.head != self.number).then_some(line.turn_end)
    }

    fn leave(&mut self) {
        let Some(name) = self.joined.take() else { return };
        let mut lines = self.lines.by_name.locked();
        let Some(line) = lines.get_mut(&name) else { return };

        line.waiting.remove(&self.number);
        if line.head == self.number && !line.pass_turn() {
            lines.remove(&name);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    fn stock() -> Subject {
        Subject::Key("stock".into())
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_transaction_is_next_and_an_empty_line_disappears() {
        let lines = Arc::<Lines>::default();
        let until = Instant::now() + 10 * TURN_MAX;
        let [mut older, mut younger, mut head, mut new] =
            [(); 4].map(|()| Ticket::new(Arc::clone(&lines), None));
        assert_eq!(head.wait_for_turn(stock(), until).await, Turn::AtOnce);
        assert_eq!(new.begin_commit(vec![stock()]).err(), Some(stock()));
        assert!(Ticket::new(Arc::clone(&lines), "other".parse().ok()).begin_commit(vec![stock()]).is_ok());
        {
            let mut younger = pin!(younger.wait_for_turn(stock(), until));
            let mut older = pin!(older.wait_for_turn(stock(), until));
            assert!(poll!(&mut younger).is_pending() && poll!(&mut older).is_pending());
            assert_eq!(
                head.wait_for_turn(stock(), until).await,
                Turn::AtOnce,
                "a head that loses keeps its place"
            );

            drop(head);
            assert!(poll!(&mut younger).is_pending() && poll!(&mut older).is_ready());
        }
        drop((older, younger));
        assert!(lines.by_name.locked().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_second_commit_of_a_crowd_opens_the_line() {
        let lines = Arc::<Lines>::default();
        let mut tickets = [(); 3].map(|()| Ticket::new(Arc::clone(&lines), None));
        let commits = tickets.each_mut().map(|ticket| ticket.begin_commit(vec![stock()]));
        assert_eq!(commits.each_ref().map(Result::is_ok), [true, true, false]);

        drop((commits, tickets));
        assert!(lines.by_name.locked().is_empty() && lines.commits.locked().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_ends_after_a_second_and_a_wait_at_the_deadline() {
        let lines = Arc::<Lines>::default();
        let began = Instant::now();
        let [mut blocked, mut next, mut late] = [(); 3].map(|()| Ticket::new(Arc::clone(&lines), None));
        blocked.wait_for_turn(stock(), began).await;

        assert_eq!(late.wait_for_turn(stock(), began + TURN_MAX / 2).await, Turn::Never);
        assert_eq!(next.wait_for_turn(stock(), began + 10 * TURN_MAX).await, Turn::AfterWait);
        assert_eq!(began.elapsed(), TURN_MAX);
    }
}
