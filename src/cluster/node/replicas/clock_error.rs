//! The error of this machine's clock, as the node saves it for its next start. Pure.
//!
//! A node that starts while the others are lost cannot measure its clock, and a recovery takes its time for the new shards.

use serde::{Deserialize, Serialize};

/// A wrong clock and the median of all clocks at one moment, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClockError {
    pub(super) own_ms: u64,
    pub(super) median_ms: u64,
}

impl ClockError {
    /// The time of most clocks when the own one shows `own_ms`. `None` if it may have been corrected: it has advanced by
    /// more than its error, or has gone back.
    pub(super) fn corrected_ms(self, own_ms: u64) -> Option<u64> {
        let passed_ms = own_ms.checked_sub(self.own_ms)?;
        (passed_ms < self.own_ms.abs_diff(self.median_ms)).then(|| self.median_ms.saturating_add(passed_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_applies_until_the_clock_may_have_been_corrected() {
        let (behind, ahead) =
            (ClockError { own_ms: 400, median_ms: 500 }, ClockError { own_ms: 600, median_ms: 500 });
        assert_eq!([410, 510].map(|own_ms| behind.corrected_ms(own_ms)), [Some(510), None]);
        assert_eq!([610, 510, 700].map(|own_ms| ahead.corrected_ms(own_ms)), [Some(510), None, None]);
    }
}
