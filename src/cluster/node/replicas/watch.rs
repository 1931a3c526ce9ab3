//! Reads that wait for the next version of some keys.
//!
//! One task for each replica looks at its new changes and wakes the reads that they concern. It runs while reads wait. A
//! read registers before it looks for versions, so that it misses none in between.
//!
//! A replica that hears nothing from its leader may be cut off. Then its reads end, so that the callers ask another one. A
//! split or a merge wakes all reads, because their next versions can be in another shard.

use std::mem;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use quorate_api::error::{Error, Result};
use quorate_base::env::tasks::spawn;
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_base::types::{KeyRange, Position, Timestamp};
use quorate_storage::shard::ReadError;
use quorate_storage::shard::read::Scope;
use quorate_storage::shard::watch::NextVersions;

use crate::node::replicas::replica::Replica;

/// How long the leader may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How often that is checked.
const SILENCE_CHECK: Duration = Duration::from_secs(1);
/// How often a read looks for versions that a write to several shards or a merge keeps back.
const DECISION_CHECK: Duration = Duration::from_millis(10);
/// How often a follower whose reads get versions asks for a read position. The leader then sends it each commit at once,
/// and not with the next entry (`raft/commits.rs`).
const REMINDER_INTERVAL: Duration = Duration::from_millis(500);
/// How long one read works on a catch-up. The next one shows that the watcher is still there.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(3);

/// The result of a read.
pub enum Watched {
    Next(NextVersions),
    /// The time was too short to find the next versions, which are above this timestamp. Another read continues the work.
    CatchingUp(Timestamp),
}

impl Watched {
    pub fn into_next(self) -> NextVersions {
        match self {
            Watched::Next(next) => next,
            Watched::CatchingUp(up_to) => NextVersions { versions: Vec::new(), up_to },
        }
    }
}

impl Replica {
    /// A timestamp from which these keys can be followed. It is not below any write that was acknowledged before
    /// this call, and below all that begin after it. Cancel-safe.
    pub async fn begin_watch(&self, range: &KeyRange) -> Result<NextVersions> {
        self.wait_current().await?;
        let up_to = self.decided_at(ReadKind::Linearizable, Scope::Range(range)).await?;
        self.reader().check_has_latest(range).map_err(|error| self.read_error(error))?;
        Ok(NextVersions { versions: Vec::new(), up_to })
    }

    /// The next versions of a range, which must be within the shard's range. Without any, waits for the given time. Then
    /// the answer has only a timestamp. Cancel-safe.
    pub async fn watch(
        &self,
        range: &KeyRange,
        mut after: Timestamp,
        page_bytes: impl Fn() -> usize,
        wait: Duration,
        deadline: Instant,
    ) -> Result<Watched> {
        let until = Instant::now() + wait;
        let waiting = self.watchers().add(range, || {
            let (seen, bounds) = (self.reader().changes_added(), self.reader().served_bounds());
            spawn(self.clone().wake_watchers(self.group().applied(), seen, bounds));
        });
        loop {
            let watched = self.next_versions(range, after, page_bytes(), deadline).await?;
            // After the read, so that no answer leads past a beginning that was applied meanwhile.
            self.check_watch_begun(after)?;

            let now = Instant::now();
            match &watched {
                Watched::Next(next) if next.versions.is_empty() && now < until => after = next.up_to,
                Watched::Next(_) | Watched::CatchingUp(_) => return Ok(watched),
            }

            if !self.group().is_served(SILENCE_MAX) {
                return Err(Error::unavailable(self.group().id(), "this replica does not hear its leader"));
            }
            let next_look = match self.reader().is_unsettled(range) {
                true => until.min(now + DECISION_CHECK),
                false => until,
            };
            tokio::select! {
                biased;
                () = waiting.woken.notified() => {}
                () = sleep_until(next_look) => {}
            }
        }
    }

    /// For a follower whose watchers have just got changes: has the leader send the next commits at once. `last` is the time
    /// of the caller's last reminder.
    pub fn maybe_remind_leader(&self, last: &mut Option<Instant>) {
        if last.is_none_or(|last| last.elapsed() >= REMINDER_INTERVAL) && !self.leads() {
            *last = Some(Instant::now());
            let replica = self.clone();
            spawn(async move { timeout(REMINDER_INTERVAL, replica.wait_current()).await });
        }
    }

    /// An empty result reaches up to the present. A catch-up gets half of the time until the deadline of the request.
    async fn next_versions(
        &self,
        range: &KeyRange,
        mut after: Timestamp,
        bytes_max: usize,
        deadline: Instant,
    ) -> Result<Watched> {
        let now = Instant::now();
        let until = now + CATCH_UP_TIME_MAX.min(deadline.saturating_duration_since(now) / 2);

        let next = loop {
            if let Some(next) = self
                .reader()
                .next_versions(range, after, bytes_max)
                .map_err(|error| self.watch_error(error))?
            {
                break next;
            }

            // Boxed, so that a waiting watch does not keep its memory.
            let page =
                Box::pin(self.catch_ups().next_page(self.reader(), range, after, bytes_max, until)).await;
            let Some(page) = page.map_err(|error| self.watch_error(error))? else {
                return Ok(Watched::CatchingUp(after));
            };
            if !page.versions.is_empty() {
                break page;
            }

            after = page.up_to;
            if Instant::now() >= until {
                return Ok(Watched::CatchingUp(after));
            }
        };

        if !next.versions.is_empty() {
            self.load_counter().count(&range.start, next.versions.iter().map(KeyVersion::bytes).sum());
        }
        Ok(Watched::Next(next))
    }

    fn watch_error(&self, error: ReadError) -> Error {
        match error {
            ReadError::TooOld { as_of, .. } => {
                let reason =
                    format!("some changes after {} were removed; begin with the current keys", as_of.0);
                Error::invalid("after", reason)
            }
            error => self.read_error(error),
        }
    }

    /// Looks at all changes after the first `seen` ones, and at each change of the `bounds`.
    async fn wake_watchers(
        self,
        mut applied: watch::Receiver<Option<Position>>,
        mut seen: u64,
        mut bounds: Option<u64>,
    ) {
        let mut reminded: Option<Instant> = None;
        loop {
            match timeout(SILENCE_CHECK, applied.changed()).await {
                Ok(Ok(())) => {
                    let (changed, added) = self.reader().changed_since(seen);
                    seen = added;
                    if self.watchers().wake(changed) {
                        self.maybe_remind_leader(&mut reminded);
                    }
                }
                Err(_elapsed) if self.group().is_served(SILENCE_MAX) => {}
                // It may be cut off.
                Err(_elapsed) => _ = self.watchers().wake(None),
                Ok(Err(_removed)) => {
                    self.watchers().stop();
                    return;
                }
            }
            if mem::replace(&mut bounds, self.reader().served_bounds()) != bounds {
                self.watchers().wake(None);
            }
            if self.watchers().stop_if_unused() {
                return;
            }
        }
    }
}
