//! The sizes with which a node reads changes, and the memory that its replicas share for that. Pure.

use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_base::types::inspection::MemoryBudget;

use crate::mvcc::changes::PageLimits;

const MIB: usize = 1024 * 1024;
/// Catch-ups keep at most this fraction of the memory limit between their steps.
const CATCH_UP_DIVISOR: u64 = 32;
/// A node takes one step at a time for so much of its memory limit.
const LIMIT_BYTES_PER_STEP: u64 = 256 * MIB as u64;
/// The memory of a step: its versions, and their sorted copy.
const STEP_BYTES: usize = 8 * MIB;

/// Tests use tiny sizes, so that a few changes take the paths of millions.
#[derive(Debug, Clone, Copy)]
pub struct ChangeLimits {
    /// All lists of recent changes on a node, approximately. They can take twice as much while shares are divided anew.
    pub(super) list_bytes: usize,
    /// One answer.
    pub(super) page: PageLimits,
    /// One step of a catch-up. Each step reads a block of every file in its span of time.
    pub(super) step: PageLimits,
    /// What a catch-up sorts in memory.
    pub(super) run_bytes: usize,
    /// All catch-ups on a node. Full: each keeps its versions in scratch files.
    pub(super) catch_up_bytes: usize,
    /// The steps that all replicas of a node take at once. Full: further ones wait.
    pub steps_max: usize,
}

impl ChangeLimits {
    pub const TINY: ChangeLimits = ChangeLimits {
        list_bytes: 256,
        page: PageLimits { versions: 32, bytes: MIB },
        step: PageLimits { versions: 16, bytes: MIB },
        run_bytes: 8 * 1024,
        catch_up_bytes: 64 * 1024,
        steps_max: 2,
    };

    /// The sizes for a node with a limit on its memory. Smaller runs only make the merge for each page longer.
    pub fn within(memory_bytes: u64) -> ChangeLimits {
        let usual = ChangeLimits::default();
        let catch_up_bytes = (memory_bytes / CATCH_UP_DIVISOR).min(usual.catch_up_bytes as u64) as usize;
        let steps_max = (memory_bytes / LIMIT_BYTES_PER_STEP).clamp(1, usual.steps_max as u64) as usize;
        ChangeLimits { run_bytes: catch_up_bytes / 2, catch_up_bytes, steps_max, ..usual }
    }

    /// The memory of all catch-ups with their steps.
    pub fn catch_up_bytes_max(&self) -> usize {
        self.catch_up_bytes + self.steps_max * STEP_BYTES
    }
}

impl Default for ChangeLimits {
    fn default() -> ChangeLimits {
        ChangeLimits {
            list_bytes: 16 * MIB,
            page: PageLimits { versions: 4_096, bytes: MIB },
            step: PageLimits { versions: 12_288, bytes: 4 * MIB },
            run_bytes: 32 * MIB,
            catch_up_bytes: 64 * MIB,
            steps_max: 16,
        }
    }
}

/// The memory in use.
#[derive(Debug, Default)]
pub struct ChangeMemory {
    pub(super) limits: ChangeLimits,
    pub(super) lists: AtomicUsize,
    pub(super) list_bytes: AtomicUsize,
    pub(super) catch_up_bytes: AtomicUsize,
}

impl ChangeMemory {
    /// What the catch-ups keep between their steps.
    pub fn catch_ups(&self) -> MemoryBudget {
        let used_bytes = self.catch_up_bytes.load(Ordering::Relaxed);
        MemoryBudget::new("catch_ups", self.limits.catch_up_bytes as u64, used_bytes as u64)
    }
}
