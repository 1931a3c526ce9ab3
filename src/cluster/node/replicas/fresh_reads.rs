//! Reads that may be outdated by a given time, and replicas that lag.
//!
//! After a linearizable read, a replica has every write that was acknowledged before the read began. It remembers that
//! moment. So the bound needs no synchronized clocks, and holds in idle shards and during elections.
//!
//! A read replica can be far from its leader. So it keeps that moment recent between rare reads too.
//!
//! A follower can fall behind without slowing down the writes. Then it leaves the reads that would have to wait to the leader.

use std::sync::MutexGuard;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use quorate_api::error::Result;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn;
use quorate_base::types::Position;

use crate::node::replicas::freshness::{Confirmed, Wanted};
use crate::node::replicas::replica::Replica;

/// A read replica stays fresh for so long after its last read with a bound.
const KEPT_FRESH: Duration = Duration::from_secs(600);
/// How often it checks its age meanwhile. This suits bounds of at least four times as much.
const AGE_CHECK: Duration = Duration::from_millis(500);
/// How long a read waits for a follower to catch up.
const LAG_MAX: Duration = Duration::from_secs(1);
/// The same for a voter that applies slowly. The leader has little to apply, since large writes wait before its log.
const BUSY_LAG_MAX: Duration = Duration::from_millis(50);

impl Replica {
    /// Returns when the replica has every write that was acknowledged `bound` ago. Cancel-safe.
    pub(super) async fn wait_fresh(&self, bound: Duration) -> Result<()> {
        if self.is_read_replica() && bound >= 4 * AGE_CHECK {
            self.record_wanted(Wanted { bound, last_read: Instant::now() });
        }
        match self.age().filter(|age| *age <= bound) {
            None => return self.confirm().await,
            // Early, so that frequent reads never wait.
            Some(age) if age > bound / 2 && !std::mem::replace(&mut self.confirmed().is_renewing, true) => {
                let replica = self.clone();
                spawn(async move {
                    // After a failure, a later read asks again.
                    let _ = timeout(bound / 2, replica.confirm()).await;
                    replica.confirmed().is_renewing = false;
                });
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// The task of a read replica that renews its age for recent readers. Never returns.
    pub(super) async fn keep_fresh(self) {
        loop {
            self.freshness().first_reader.notified().await;
            while let Some(bound) = self.wanted_bound() {
                // The first reader asks by itself. If that fails, another replica may answer it, and this one has no age yet.
                sleep(AGE_CHECK).await;
                if self.age().is_none_or(|age| age > bound / 2) {
                    // After a failure, the next check asks again.
                    let _ = self.confirm().await;
                }
            }
        }
    }

    /// Stays fresh for the recent readers of a replica whose keys this one gets. It does not inherit the age, which says nothing
    /// about the writes of another group.
    pub(super) fn inherit_readers(&self, former: &Replica) {
        let wanted = former.confirmed().wanted;
        if let Some(wanted) = wanted {
            self.record_wanted(wanted);
        }
    }

    /// Whether this is a follower that has not applied the position of an earlier read yet.
    pub fn is_lagging(&self) -> bool {
        self.confirmed().overdue.is_some_and(|overdue| !self.has_applied(overdue)) && !self.leads()
    }

    /// Waits until a follower has applied a read position. Cancel-safe.
    ///
    /// # Errors
    /// `NotLeader` with the leader if that takes too long.
    pub(super) async fn wait_unless_lagging(&self, position: Position) -> Result<()> {
        let is_busy = self.group().applies_slowly() && !self.is_read_replica();
        let lag_max = if is_busy { BUSY_LAG_MAX } else { LAG_MAX };
        timeout(lag_max, self.group().wait_applied(position)).await.unwrap_or_else(|_| {
            self.confirmed().overdue = Some(position);
            Err(self.group().not_leading())
        })
    }

    fn record_wanted(&self, wanted: Wanted) {
        let mut confirmed = self.confirmed();
        let wanted = confirmed.wanted.map_or(wanted, |earlier| earlier.combined_with(wanted));
        if confirmed.wanted.replace(wanted).is_none() {
            self.freshness().first_reader.notify_one();
        }
    }

    fn wanted_bound(&self) -> Option<Duration> {
        let mut confirmed = self.confirmed();
        confirmed.wanted.take_if(|wanted| wanted.last_read.elapsed() >= KEPT_FRESH);
        confirmed.wanted.map(|wanted| wanted.bound)
    }

    fn age(&self) -> Option<Duration> {
        let (instant, confirmed_ms) = self.confirmed().at?;
        let wall_ms = self.clock().unchecked_ms().saturating_sub(confirmed_ms);
        Some(instant.elapsed().max(Duration::from_millis(wall_ms)))
    }

    async fn confirm(&self) -> Result<()> {
        let asked = (Instant::now(), self.clock().unchecked_ms());
        self.wait_current().await?;
        let mut confirmed = self.confirmed();
        confirmed.at = confirmed.at.max(Some(asked));
        Ok(())
    }

    fn confirmed(&self) -> MutexGuard<'_, Confirmed> {
        self.freshness().confirmed.locked()
    }
}
