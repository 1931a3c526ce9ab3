//! The time to live of a key. Pure.
//!
//! A restore, a revert, a standby and an import store a key under a new version. Such a *copy* must end when its original would have
//! ended, but a renewal must give it the whole time. So its time to live has an [`Origin`].

use std::num::NonZeroU32;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::timestamp::Timestamp;

/// How long a value exists unless it is replaced: a whole number of seconds, at least one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u128", into = "u128")]
pub struct Ttl {
    seconds: NonZeroU32,
    /// Its passed time is below `seconds`.
    origin: Origin,
}

/// What a copy knows of the time to live of its original. All zero for a value that is no copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin {
    /// The part that had passed when the copy was stored. Only this shortens its life, so that no clock of the cluster does.
    pub passed_s: u32,
    /// When the original was written. It makes the exports of both equal.
    pub began_unix_s: u32,
}

impl Ttl {
    /// `None` for 0, which means "no time to live" in messages.
    pub fn from_seconds(seconds: u32) -> Option<Ttl> {
        Ttl::with_origin(seconds, Origin::default())
    }

    /// `None` unless some of the time is left.
    pub fn with_origin(seconds: u32, origin: Origin) -> Option<Ttl> {
        let seconds = NonZeroU32::new(seconds).filter(|seconds| seconds.get() > origin.passed_s)?;
        Some(Ttl { seconds, origin })
    }

    /// The whole time, which a renewal gives again.
    pub fn seconds(self) -> u32 {
        self.seconds.get()
    }

    /// See [`Ttl::seconds`].
    pub fn duration(self) -> Duration {
        Duration::from_secs(self.seconds().into())
    }

    /// `None` if the value is no copy.
    pub fn origin(self) -> Option<Origin> {
        Some(self.origin).filter(|origin| *origin != Origin::default())
    }

    /// How long the stored version exists. For a copy, it can be less than the whole time.
    pub fn lifetime(self) -> Duration {
        self.shortened().duration()
    }

    /// The whole time, beginning now.
    pub fn restarted(self) -> Ttl {
        Ttl { origin: Origin::default(), ..self }
    }

    /// The lifetime alone, for releases that know no origin.
    pub fn shortened(self) -> Ttl {
        Ttl::from_seconds(self.seconds() - self.origin.passed_s).expect("some of the time is left")
    }

    /// The time to live for a copy of `version`. A timestamp that is no date, such as the highest one, gives no origin.
    pub fn copied(mut self, version: Timestamp) -> Ttl {
        if self.origin().is_none() {
            self.origin.began_unix_s = u32::try_from(version.wall_ms().div_ceil(1_000)).unwrap_or(0);
        }
        self
    }

    /// Counts the full seconds of `age` as passed, but leaves at least one.
    pub fn older_by(mut self, age: Duration) -> Ttl {
        let passed_s = u64::from(self.origin.passed_s).saturating_add(age.as_secs());
        self.origin.passed_s = u32::try_from(passed_s).unwrap_or(u32::MAX).min(self.seconds() - 1);
        self
    }

    /// Gives a copy the whole time again. Unlike [`Ttl::restarted`], it keeps the end that an export names.
    pub fn in_full(mut self) -> Ttl {
        self.origin.passed_s = 0;
        self
    }

    /// When the original of a copy ends, in seconds since 1970.
    pub fn end_unix_s(self) -> Option<u64> {
        let began_unix_s = NonZeroU32::new(self.origin.began_unix_s)?;
        Some(u64::from(began_unix_s.get()) + u64::from(self.seconds()))
    }

    /// What is left at `now` of a time that began at `began`; `None` if it is over.
    ///
    /// Counts the full seconds of the clock that have begun in between. So the end stays in the same second, however often
    /// the rest is stored again. Rounding each difference would let frequent writes move the end without bound.
    pub fn rest(self, began: Timestamp, now: Timestamp) -> Option<Ttl> {
        let passed_s = (now.wall_ms() / 1_000).saturating_sub(began.wall_ms() / 1_000);
        let lifetime_s = self.shortened().seconds();
        Ttl::from_seconds(lifetime_s.saturating_sub(u32::try_from(passed_s).unwrap_or(u32::MAX)))
    }

    /// The length of [`Ttl::to_bytes`].
    pub fn stored_bytes(self) -> usize {
        if self.origin().is_some() { TTL_WITH_ORIGIN_BYTES } else { TTL_BYTES }
    }

    /// The form in versions and in backups.
    pub fn to_bytes(self) -> impl Iterator<Item = u8> {
        u128::from(self).to_be_bytes().into_iter().skip(size_of::<u128>() - self.stored_bytes())
    }

    /// `None` unless [`Ttl::to_bytes`] can have returned them.
    pub fn from_bytes(bytes: &[u8]) -> Option<Ttl> {
        let number = bytes.iter().fold(0_u128, |number, byte| (number << 8) | u128::from(*byte));
        Ttl::try_from(number).ok().filter(|ttl| ttl.stored_bytes() == bytes.len())
    }
}

/// Without an origin, the number is that of the seconds. So it has the encoding of earlier releases.
impl From<Ttl> for u128 {
    fn from(Ttl { seconds, origin }: Ttl) -> u128 {
        (u128::from(origin.began_unix_s) << 64)
            | (u128::from(origin.passed_s) << 32)
            | u128::from(seconds.get())
    }
}

impl TryFrom<u128> for Ttl {
    type Error = &'static str;

    fn try_from(number: u128) -> Result<Ttl, Self::Error> {
        let origin = Origin { passed_s: (number >> 32) as u32, began_unix_s: (number >> 64) as u32 };
        let ttl = Ttl::with_origin(number as u32, origin).filter(|ttl| u128::from(*ttl) == number);
        ttl.ok_or("invalid time to live")
    }
}

/// The length of a stored time to live without an origin.
pub const TTL_BYTES: usize = 4;
pub const TTL_WITH_ORIGIN_BYTES: usize = 12;

/// A time to live up to this one never depends on the wall clocks. A new leader may take the rest of a longer one from them.
pub const RESTARTED_MAX: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(age_s: u64) -> Ttl {
        let original = Ttl::from_seconds(1_800).unwrap();
        original.copied(Timestamp::from_wall(4_200)).older_by(Duration::from_secs(age_s))
    }

    #[test]
    fn a_copy_has_the_end_and_the_whole_time_of_its_original() {
        assert_eq!([0, 1_788, 9_000].map(|age_s| copy(age_s).lifetime().as_secs()), [1_800, 12, 1]);

        let second = copy(1_000).copied(Timestamp::from_wall(1_005_000)).older_by(Duration::from_secs(788));
        assert_eq!(second, copy(1_788));
        assert_eq!(second.end_unix_s(), Some(1_805));
        assert_eq!(Some(second.restarted()), Ttl::from_seconds(1_800));
    }

    #[test]
    fn both_stored_forms_are_read_back() {
        let plain = Ttl::from_seconds(1_800).unwrap();
        assert_eq!(Vec::from_iter(plain.to_bytes()), 1_800_u32.to_be_bytes());
        for ttl in [plain, copy(0), copy(7)] {
            assert_eq!(Ttl::from_bytes(&Vec::from_iter(ttl.to_bytes())), Some(ttl));
        }
        assert_eq!(Ttl::from_bytes(&[0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 5]), None);
        assert_eq!(Ttl::from_bytes(&[1; 20]), None);
    }
}
