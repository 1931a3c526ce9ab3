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
use quorate_base::env::tasks::{offload, spawn};
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_base::types::{KeyRange, Position, Timestamp};
use quorate_storage::shard::ReadError;
use quorate_storage::shard::read::Scope;
use quorate_storage::shard::watch::{NextVersions, Search};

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
    pub async fn watch(&self, range: &KeyRange, after: Timestamp, wait: Duration) -> Result<NextVersions> {
        let until = Instant::now() + wait;
        let waiting = self.watchers().add(range, || {
            let (seen, bounds) = (self.reader().changes_added(), self.reader().served_bounds());
            spawn(self.clone().wake_watchers(self.group().applied(), seen, bounds));
        });
        loop {
            let next = self.next_versions(range, after).await?;
            let now = Instant::now();
            if !next.versions.is_empty() || now >= until {
                return Ok(next);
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

    async fn next_versions(&self, range: &KeyRange, after: Timestamp) -> Result<NextVersions> {
        let found = self.reader().next_versions(range, after, Search::Refused);
        let found = match found.map_err(|error| self.watch_error(error))? {
            Some(found) => found,
            None => {
                // One at a time, so that many readers that are behind do not take all threads.
                let _alone = self.searches().acquire().await;
                let (reader, range) = (self.reader().clone(), range.clone());
                let found = offload(move || reader.next_versions(&range, after, Search::Allowed)).await;
                let found = found.map_err(|error| self.watch_error(error))?;
                found.ok_or_else(|| Error::Internal("a search found no timestamp".to_owned()))?
            }
        };
        let bytes = found.versions.iter().map(KeyVersion::bytes);
        if !found.versions.is_empty() {
            self.load_counter().count(&range.start, bytes.sum());
        }
        Ok(found)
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
