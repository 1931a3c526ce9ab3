//! Makes the writes wait that have changed the reads of an earlier run, so that the next one succeeds. No result depends on that.

use std::num::NonZeroU64;
use std::time::Duration;

use tokio::time::Instant;

use quorate_api::error::Error;
use quorate_api::wire::convert::KEYS_MAX;
use quorate_api::wire::request::{CheckRanges, RangeAction};
use quorate_base::types::{Key, KeyRange};

use super::read_options_until;
use crate::kv::Kv;
use crate::read_set::ReadSet;

/// After this time, the nodes have ended a delay by themselves.
const DELAY_MAX: Duration = Duration::from_millis(250);

/// A run that has ended with a conflict. That names only one key, but all that the run has read may be hot.
pub(super) struct LostRun {
    pub(super) read: ReadSet,
    pub(super) is_read_only: bool,
}

/// The delay for one run.
pub(super) struct Delay {
    /// The client for the requests of the run.
    pub(super) kv: Kv,
    id: NonZeroU64,
    /// Their writes without a read wait.
    keys: Vec<Key>,
    /// All writes in them wait.
    ranges: Vec<KeyRange>,
    grant: Grant,
}

/// The answer to a request for a delay of ranges.
#[derive(Clone, Copy)]
enum Grant {
    Granted,
    /// The user may not write them.
    Denied,
    /// There was no request, or it has failed.
    Unknown,
}

impl Delay {
    /// Delays no write.
    pub(super) fn none(kv: &Kv) -> Delay {
        Delay {
            kv: kv.clone(),
            id: NonZeroU64::MIN,
            keys: Vec::new(),
            ranges: Vec::new(),
            grant: Grant::Unknown,
        }
    }

    pub(super) async fn begin(kv: &Kv, lost: &LostRun, until: Instant) -> Delay {
        let ranges = if lost.is_read_only { lost.read.requested_ranges() } else { &[] };
        if ranges.is_empty() && lost.read.keys().next().is_none() {
            return Delay::none(kv);
        }

        // The delayed writes may be those of this client, and have all its permits.
        let id = NonZeroU64::MIN.saturating_add((kv.sender().ids().jitter() * u64::MAX as f64) as u64);
        let mut delay = Delay { id, ..Delay::none(&kv.with_own_permits()) };
        if !ranges.is_empty() {
            delay.begin_ranges(ranges, until).await;
        }

        let keys = lost.read.keys().filter(|key| !delay.ranges.iter().any(|range| range.contains(key)));
        delay.keys = keys.take(KEYS_MAX).cloned().collect();
        if !delay.keys.is_empty() {
            let _ =
                delay.kv.set_delay(delay.keys.clone(), id, true, read_options_until(until).deadline).await;
        }
        delay
    }

    /// Whether a further run that takes so long would have no better chance against the writes in its ranges.
    pub(super) fn has_failed_to_protect(&self, took: Duration) -> bool {
        match self.grant {
            Grant::Granted => took > DELAY_MAX,
            Grant::Denied => true,
            Grant::Unknown => false,
        }
    }

    /// Must precede a commit, which would wait for this delay too.
    pub(super) async fn end_ranges(&mut self) {
        let ranges = std::mem::take(&mut self.ranges);
        if !ranges.is_empty() {
            let end = CheckRanges::of_delay(&ranges, RangeAction::EndDelay(self.id));
            let _ = Box::pin(self.kv.check_ranges(end, Some(DELAY_MAX))).await;
        }
    }

    /// Lets all delayed writes continue.
    pub(super) async fn end(&mut self) {
        self.end_ranges().await;

        let keys = std::mem::take(&mut self.keys);
        if !keys.is_empty() {
            let _ = self.kv.set_delay(keys, self.id, false, Some(DELAY_MAX)).await;
        }
    }

    async fn begin_ranges(&mut self, ranges: &[KeyRange], until: Instant) {
        let begin = CheckRanges::of_delay(ranges, RangeAction::BeginDelay(self.id));
        match self.kv.check_ranges(begin, read_options_until(until).deadline).await {
            Ok(_) => {
                self.grant = Grant::Granted;
                self.ranges = ranges.to_vec();
            }
            Err(Error::PermissionDenied { .. }) => self.grant = Grant::Denied,
            Err(_) => {}
        }
    }
}
