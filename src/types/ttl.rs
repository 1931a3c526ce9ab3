//! The time to live of a key. Pure.

use std::num::NonZeroU32;
use std::time::Duration;

use serde::{Deserialize, Serialize};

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
}
