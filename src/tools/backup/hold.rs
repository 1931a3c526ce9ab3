//! Makes shards keep their history while a backup, an export, a revert or a round of a standby reads it.
//!
//! Most readers end long before their timestamp leaves the usual history. They send no request for a hold.

use std::time::Duration;

use tokio::time::sleep;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::ReadableShard;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::Snapshots;
use quorate_client::snapshot::Survey;

/// The first hold begins when the timestamp has this part (1/n) of the age of the usual history.
const FIRST_PART: u64 = 4;
/// A hold lasts for half of the usual history, and is renewed after this part (1/n) of it.
const RENEWAL_PART: u64 = 10;

/// The history that a reader needs.
pub struct Hold {
    snapshots: Snapshots,
    range: KeyRange,
    from: Timestamp,
    /// The time until the first request.
    wait: Duration,
    interval: Duration,
}

impl Hold {
    /// For the history of a range from a timestamp on. The survey must be recent.
    pub fn new(snapshots: Snapshots, survey: &Survey, range: KeyRange, from: Timestamp) -> Hold {
        Hold::of_shards(snapshots, &survey.shards, range, from)
    }

    fn of_shards(snapshots: Snapshots, shards: &[ReadableShard], range: KeyRange, from: Timestamp) -> Hold {
        let now_ms = shards.iter().map(|shard| shard.clock_ms.max(shard.last.wall_ms())).max();
        let age_ms = now_ms.unwrap_or_default().saturating_sub(from.wall_ms());
        // A shard without a majority removes nothing.
        let history_ms = shards.iter().map(|shard| shard.history_ms).min().unwrap_or(u64::MAX);

        let wait = Duration::from_millis((history_ms / FIRST_PART).saturating_sub(age_ms));
        let interval = Duration::from_millis(history_ms / RENEWAL_PART);
        Hold { snapshots, range, from, wait, interval }
    }

    /// Holds the history of a range from a timestamp on until `work` ends, as far as the shards and the rights of the caller
    /// allow it. Cancel-safe if `work` is.
    pub async fn if_possible<T>(
        snapshots: Snapshots,
        range: &KeyRange,
        from: Timestamp,
        work: impl Future<Output = T>,
    ) -> T {
        // One shard tells the time and the length of the history. If it does not answer, the work reports that.
        let Ok(shard) = snapshots.first_shard(range).await else {
            return work.await;
        };
        let held = Hold::of_shards(snapshots, &[shard], range.clone(), from).during(async { Ok(work.await) });
        held.await.expect("only a reader fails")
    }

    /// Holds the history until `reader` ends. The reader continues if shards refuse that: it may end in time, and shards
    /// refuse reads of a history that they have lost. Cancel-safe if `reader` is.
    pub async fn during<T>(mut self, reader: impl Future<Output = Result<T>>) -> Result<T> {
        let mut refusal = None;
        // Before the reader: its first request can raise the floor of a shard without recent writes.
        if self.wait.is_zero() {
            refusal = self.renew().await;
        }
        let renewals = async {
            loop {
                sleep(self.wait).await;
                refusal = self.renew().await.or(refusal.take());
            }
        };
        let result = tokio::select! {
            biased;
            result = reader => result,
            never = renewals => never,
        };
        match (result, refusal) {
            (Err(mut error), Some(refusal)) if error.is_history_lost() => {
                if let Error::Invalid { reason, .. } = &mut error {
                    *reason = format!("{reason}; shards did not keep them longer: {refusal}");
                }
                Err(error)
            }
            (result, _) => result,
        }
    }

    async fn renew(&mut self) -> Option<Error> {
        self.wait = self.interval;
        self.snapshots.hold_history(&self.range, self.from).await.err()
    }
}
