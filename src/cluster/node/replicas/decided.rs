//! Waits for writes to several shards that are not decided yet, before a read of their keys.
//!
//! A client may already have the answer to such a write, so a linearizable read must include it. It first waits for
//! all that have begun when it meets one. Then it takes the last timestamp, waits for the writes that may have a lower
//! one, and reads at it. A single wait would not be enough for several keys: two writes could be decided between the
//! reads of two keys. Later writes have higher timestamps, so every read ends.

use std::time::Duration;

use tokio::sync::watch::error::RecvError;
use tokio::time::timeout;

use quorate_api::error::Result;
use quorate_base::injected::is_injected;
use quorate_base::types::Timestamp;
use quorate_base::types::request::ReadKind;
use quorate_storage::shard::read::Scope;

use crate::node::replicas::replica::{Replica, undecided};

/// How long a request waits for the next decision. That takes longer only if another shard has no leader.
pub(super) const DECISION_MAX: Duration = Duration::from_secs(1);

impl Replica {
    /// A timestamp at which these keys can be read. A linearizable read at it includes every acknowledged write.
    /// Cancel-safe.
    pub(super) async fn decided_at(&self, read: ReadKind, scope: Scope<'_>) -> Result<Timestamp> {
        if read == ReadKind::Follower {
            return Ok(self.reader().last_decided(scope));
        }
        if let Some(at) = read.at() {
            return self.wait_decided(scope, at).await.map(|()| at);
        }
        self.wait_decided(scope, self.reader().last_timestamp()).await?;
        let at = self.reader().last_timestamp();
        self.wait_decided(scope, at).await?;
        Ok(at)
    }

    /// Waits until the versions of these keys up to a timestamp are complete. Cancel-safe.
    ///
    /// # Errors
    /// `Unavailable` if the oldest of these writes stays undecided for [`DECISION_MAX`].
    pub(super) async fn wait_decided(&self, scope: Scope<'_>, up_to: Timestamp) -> Result<()> {
        while !self.reader().is_decided(scope, up_to) {
            // Under overload, all writes together take longer. Another attempt would wait for newer ones, and never end.
            let decided = self.reader().last_decided(scope);
            let decided = if is_injected("read-waits-once") { up_to } else { decided };
            let has_advanced =
                || self.reader().is_decided(scope, up_to) || self.reader().last_decided(scope) > decided;
            self.wait_until(DECISION_MAX, has_advanced).await?;
        }
        Ok(())
    }

    /// Waits until a condition on the applied state and the reservations holds. Cancel-safe.
    pub(super) async fn wait_until(&self, wait_max: Duration, is_free: impl Fn() -> bool) -> Result<()> {
        let (mut applied, mut released) = (self.group().applied(), self.reservations().released());
        let free = async {
            while !is_free() {
                tokio::select! {
                    biased;
                    // Fails only after the replica has ended.
                    changed = applied.changed() => changed?,
                    changed = released.changed() => changed?,
                }
            }
            Ok::<(), RecvError>(())
        };
        match timeout(wait_max, free).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(undecided(self.group())),
        }
    }
}
