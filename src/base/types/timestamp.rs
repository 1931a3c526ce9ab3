//! Hybrid timestamps: milliseconds and a counter in one number. Pure.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// 48 bits of milliseconds since the Unix epoch, then a counter of 16 bits. Orders the versions of a key; 0
/// means "absent". Timestamps play no role in leader election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Lower than every assigned timestamp.
    pub const ZERO: Timestamp = Timestamp(0);
    /// Higher than every assigned timestamp.
    pub const MAX: Timestamp = Timestamp(u64::MAX);

    /// The first timestamp of a millisecond.
    pub const fn from_wall(wall_ms: u64) -> Timestamp {
        Timestamp(wall_ms << 16)
    }

    /// The millisecond part.
    pub fn wall_ms(self) -> u64 {
        self.0 >> 16
    }

    /// The millisecond part as a date, such as `2026-12-20T02:00:03.120Z`. Later dates than the year 9999 are shown as its end.
    pub fn date(self) -> String {
        const LAST_MS: u64 = 253_402_300_799_999;
        let time = UNIX_EPOCH + Duration::from_millis(self.wall_ms().min(LAST_MS));
        humantime::format_rfc3339_millis(time).to_string()
    }

    /// The timestamp `count` later. If the counter overflows, the milliseconds rise.
    pub fn plus(self, count: u64) -> Timestamp {
        Timestamp(self.0.saturating_add(count))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.wall_ms(), self.0 & 0xffff)
    }
}
