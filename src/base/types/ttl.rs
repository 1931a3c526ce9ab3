//! The time to live of a key. Pure.

use std::num::NonZeroU32;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::timestamp::Timestamp;

/// How long a value exists unless it is replaced: a whole number of seconds, at least one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ttl(NonZeroU32);

impl Ttl {
    /// `None` for 0, which means "no time to live" in messages.
    pub fn from_seconds(seconds: u32) -> Option<Ttl> {
        NonZeroU32::new(seconds).map(Ttl)
    }

    pub fn seconds(self) -> u32 {
        self.0.get()
    }

    pub fn duration(self) -> Duration {
        Duration::from_secs(self.seconds().into())
    }

    /// What is left at `now` of a time that began at `began`; `None` if it is over.
    ///
    /// Counts the full seconds of the clock that have begun in between. So the end stays in the same second, however often
    /// the rest is stored again. Rounding each difference would let frequent writes move the end without bound.
    pub fn rest(self, began: Timestamp, now: Timestamp) -> Option<Ttl> {
        let passed_s = (now.wall_ms() / 1_000).saturating_sub(began.wall_ms() / 1_000);
        Ttl::from_seconds(self.seconds().saturating_sub(u32::try_from(passed_s).unwrap_or(u32::MAX)))
    }
}

/// A time to live up to this one never depends on the wall clocks. A new leader may take the rest of a longer one from them.
pub const RESTARTED_MAX: Duration = Duration::from_secs(600);
