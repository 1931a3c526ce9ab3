//! Decides whether a node rewrites its engine to return disk space. Pure.

use std::fmt;
use std::time::Duration;

use quorate_base::types::shard::Size;
use quorate_storage::engine::disk::EngineKind;

const MIB: u64 = 1024 * 1024;
/// What an engine stores for a key besides the key and its value, at least.
const RECORD_BYTES: u64 = 40;
/// sled cleans a segment when half of it is unused, so twice the data is normal.
const SLED_FACTOR: u64 = 2;
/// The space that even an empty copy needs while it is written.
const EMPTY_COPY_BYTES: u64 = 8 * MIB;
/// A rewrite must return this part of the engine, and at least `GAIN_BYTES_MIN`.
const GAIN_PART: u64 = 3;
const GAIN_BYTES_MIN: u64 = 16 * MIB;
/// So much is worth a rewrite of sled on any disk.
const LARGE_GAIN_BYTES: u64 = 1024 * MIB;
/// A rewrite of fjall cannot be stopped, and delays its other compactions.
const FJALL_COPY_BYTES_MAX: u64 = 1024 * MIB;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    Periodic,
    Requested,
    /// Requested even for a small gain.
    Forced,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Rewrite,
    NotWorthwhile,
    TooLarge,
    NoSpace { missing_bytes: u64 },
}

/// The space that the last copy needed. Without it, an estimate that is too low would repeat a useless rewrite forever.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LastCopy {
    pub(crate) stored_bytes: u64,
    pub(crate) file_bytes: u64,
}

impl LastCopy {
    /// A copy did not fit into `room`, so the next one waits for half as much again. Far more room than data shows that
    /// another program had taken it for a while.
    pub(crate) fn failed(stored_bytes: u64, room: u64) -> LastCopy {
        let plausible_bytes = 2 * SLED_FACTOR * stored_bytes + EMPTY_COPY_BYTES;
        LastCopy { stored_bytes, file_bytes: room.min(plausible_bytes) / 2 * 3 }
    }

    fn scaled_to(self, stored_bytes: u64) -> u64 {
        let share = stored_bytes as f64 / self.stored_bytes.max(1) as f64;
        (self.file_bytes as f64 * share.min(1.0)) as u64
    }
}

/// An engine and its disk at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Footprint {
    pub(crate) kind: EngineKind,
    pub(crate) engine_bytes: u64,
    /// Without the space that the node has set aside.
    pub(crate) free_bytes: u64,
    pub(crate) reserve_bytes: u64,
    pub(crate) is_low: bool,
    pub(crate) has_shards: bool,
    pub(crate) last_copy: Option<LastCopy>,
    /// A later copy that did not fit.
    pub(crate) failed_copy: Option<LastCopy>,
}

impl Footprint {
    /// The verdict for an engine with so many bytes of keys and values.
    pub(crate) fn verdict(&self, stored_bytes: u64, occasion: Occasion) -> Verdict {
        let copy_bytes = self.copy_bytes(stored_bytes);
        let gain = self.gain(stored_bytes);
        let is_useful = gain >= GAIN_BYTES_MIN.max(self.engine_bytes / GAIN_PART);
        let is_large = self.kind == EngineKind::Sled && gain >= LARGE_GAIN_BYTES;
        let is_last_chance = self.room() < (2 * copy_bytes).saturating_add(self.reserve_bytes);

        let is_wanted = match occasion {
            Occasion::Periodic => is_useful && (is_large || is_last_chance),
            Occasion::Requested => is_useful,
            Occasion::Forced => true,
        };

        let needed = copy_bytes.max(self.failed_copy.map_or(0, |failed| failed.scaled_to(stored_bytes)));
        if !is_wanted {
            Verdict::NotWorthwhile
        } else if self.kind == EngineKind::Fjall && copy_bytes > FJALL_COPY_BYTES_MAX {
            Verdict::TooLarge
        } else if needed > self.room() {
            Verdict::NoSpace { missing_bytes: needed - self.room() }
        } else {
            Verdict::Rewrite
        }
    }

    /// Whether a low disk gets clearly enough space once the old versions are gone. `buffer_bytes` are the files of the buffer.
    pub(crate) fn can_recover(&self, current_bytes: u64, buffer_bytes: u64) -> bool {
        let later = Footprint { free_bytes: self.free_bytes + buffer_bytes, ..*self };
        let rewrites = later.verdict(current_bytes, Occasion::Periodic) == Verdict::Rewrite;
        let gain = if rewrites { self.gain(current_bytes) } else { 0 };
        later.free_bytes + gain >= self.reserve_bytes / 4 * 3
    }

    /// The free space that a copy must leave. Half of the reserve is set aside, so a low disk with shards does not become full
    /// (`space.rs`). Another disk does not become low, except by a small copy when the next puts would do the same.
    pub(crate) fn free_bytes_min(&self) -> u64 {
        let eighth = self.reserve_bytes / 8;
        if !self.is_low {
            self.free_bytes.saturating_sub(2 * eighth).clamp(eighth, 5 * eighth)
        } else if self.has_shards {
            eighth
        } else {
            0
        }
    }

    /// The space for a copy.
    pub(crate) fn room(&self) -> u64 {
        self.free_bytes.saturating_sub(self.free_bytes_min())
    }

    fn gain(&self, stored_bytes: u64) -> u64 {
        self.engine_bytes.saturating_sub(self.copy_bytes(stored_bytes))
    }

    fn copy_bytes(&self, stored_bytes: u64) -> u64 {
        let factor = if self.kind == EngineKind::Sled { SLED_FACTOR } else { 1 };
        let as_last = self.last_copy.map_or(0, |last| last.scaled_to(stored_bytes));
        (factor * stored_bytes + EMPTY_COPY_BYTES).max(as_last)
    }
}

/// What an engine stores for shards of this size if they have no old versions.
pub(crate) fn current_bytes(size: Size) -> u64 {
    size.bytes + size.keys * RECORD_BYTES
}

/// Why a node cannot return space now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// With the longest wait, if the node takes no further puts.
    OldVersions(Option<Duration>),
    NoSpace {
        missing_bytes: u64,
    },
    NothingUnused,
    TooLarge,
    Failed(String),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const KEPT: &str = "overwritten and deleted values are kept for 10 minutes";
        const ADD_SPACE: &str = "enlarge the disk, remove other files, or add nodes";
        match self {
            Obstacle::OldVersions(None) => write!(f, "{KEPT}, or until a backup ends; retry after that time"),
            Obstacle::OldVersions(Some(wait)) => {
                let minutes = wait.as_secs().div_ceil(60).max(2);
                write!(f, "{KEPT}; the node returns their disk space by itself within {minutes} minutes")
            }
            Obstacle::NoSpace { missing_bytes } => {
                let mib = missing_bytes.div_ceil(MIB);
                write!(f, "a copy of the engine needs at least {mib} MiB more disk space; {ADD_SPACE}")
            }
            Obstacle::NothingUnused => {
                write!(f, "current keys and values or other files fill the disk; {ADD_SPACE}")
            }
            Obstacle::TooLarge => {
                write!(f, "fjall is rewritten only up to 1 GiB; its compactions return the space later")
            }
            Obstacle::Failed(reason) => write!(f, "{reason}; the copy was removed, and no data was lost"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Occasion::{Forced, Periodic, Requested};
    use super::Verdict::{NoSpace, NotWorthwhile, Rewrite};
    use super::*;

    fn sled(engine_mib: u64, free_mib: u64) -> Footprint {
        Footprint {
            kind: EngineKind::Sled,
            engine_bytes: engine_mib * MIB,
            free_bytes: free_mib * MIB,
            reserve_bytes: 256 * MIB,
            is_low: free_mib < 128,
            last_copy: None,
            failed_copy: None,
            has_shards: true,
        }
    }

    #[test]
    fn a_rewrite_needs_a_gain_a_reason_and_space() {
        for (engine, free, stored, occasion, verdict) in [
            (6_000, 50_000, 1_500, Periodic, Rewrite),
            (6_000, 50_000, 2_200, Requested, NotWorthwhile),
            (6_000, 50_000, 2_200, Forced, Rewrite),
            (900, 50_000, 100, Periodic, NotWorthwhile),
            (900, 50_000, 100, Requested, Rewrite),
            (900, 700, 100, Periodic, Rewrite),
            (900, 300, 100, Forced, NoSpace { missing_bytes: 68 * MIB }),
            (900, 131, 1, Periodic, Rewrite),
            (900, 120, 40, Periodic, Rewrite),
            (900, 120, 41, Periodic, NoSpace { missing_bytes: 2 * MIB }),
        ] {
            assert_eq!(
                sled(engine, free).verdict(stored * MIB, occasion),
                verdict,
                "{engine} {free} {stored}"
            );
        }
    }

    #[test]
    fn a_copy_that_was_larger_than_estimated_is_repeated_only_with_less_data() {
        let last_copy = Some(LastCopy { stored_bytes: 1_000 * MIB, file_bytes: 4_000 * MIB });
        let footprint = Footprint { last_copy, ..sled(4_000, 50_000) };
        assert_eq!(footprint.verdict(1_000 * MIB, Periodic), NotWorthwhile);
        assert_eq!(footprint.verdict(500 * MIB, Periodic), Rewrite);
    }

    #[test]
    fn a_low_disk_recovers_from_old_versions_but_not_from_current_data() {
        assert!(sled(300, 120).can_recover(MIB, 0));
        assert!(sled(10, 120).can_recover(MIB, 300 * MIB));
        assert!(!sled(300, 120).can_recover(100 * MIB, 0));
        assert!(!sled(10, 0).can_recover(MIB, MIB));
    }
}
