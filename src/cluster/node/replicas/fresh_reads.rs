//! Reads that may be outdated by a given time.
//!
//! After a linearizable read, a replica has every write that was acknowledged before the read began. It remembers that
//! moment. So the bound needs no synchronized clocks, and holds in idle shards and during elections.

use std::sync::MutexGuard;
use std::time::Duration;

use tokio::time::Instant;

use crate::env::sync::Locked;
use crate::env::tasks::spawn;
use crate::error::Result;
use crate::node::replicas::freshness::Confirmed;
use crate::node::replicas::replica::Replica;

impl Replica {
    /// Returns when the replica has every write that was acknowledged `bound` ago. Cancel-safe.
    pub(super) async fn wait_fresh(&self, bound: Duration) -> Result<()> {
        match self.age().filter(|age| *age <= bound) {
            None => return self.confirm().await,
            // Early, so that frequent reads never wait.
            Some(age) if age > bound / 2 && !std::mem::replace(&mut self.confirmed().is_renewing, true) => {
                let replica = self.clone();
                spawn(async move {
                    // After a failure, a later read asks again.
                    let _ = tokio::time::timeout(bound / 2, replica.confirm()).await;
                    replica.confirmed().is_renewing = false;
                });
            }
            Some(_) => {}
        }
        Ok(())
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
        self.freshness().0.locked()
    }
}
