//! Fits the caches and the requests of a node into its limit on memory. Pure.
//!
//! The sizes are estimates for a node with few shards. Watches and connections are not counted. Large answers to etcd clients have
//! their own budget, but no memory is set aside for it: they use what the copies of writes leave free.

use quorate_base::types::size::Bytes;

use crate::etcd::answer_budget::ANSWERS_BYTES_MAX;
use crate::ports::request_budget::{BYTES_MAX, BYTES_MIN};
use crate::start::options::Options;

const MIB: u64 = 1024 * 1024;
/// The program, its threads, and the engine's buffer.
const FIXED_BYTES: u64 = 160 * MIB;
/// A cache with its default size gets at most this fraction of the limit.
const CACHE_DIVISOR: u64 = 16;
/// A write is in memory as a message, a log entry, a message for each follower and a batch of the engine. A leader also
/// has the writes that other nodes forward.
const REQUEST_COPIES: u64 = 8;
/// Large answers get this fraction of the limit. Each is in memory up to three times while it is encoded.
const ANSWER_DIVISOR: u64 = 16;

/// The sizes with which a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryPlan {
    pub(crate) cache_bytes: Bytes,
    pub(crate) log_cache_bytes: Bytes,
    /// The budget of each port for clients.
    pub(crate) request_bytes: usize,
    /// The budget for large answers to etcd clients.
    pub(crate) answer_bytes: usize,
    /// The memory that these sizes need. Above the limit if that is too low.
    pub(crate) needed_bytes: u64,
}

/// Selects the sizes. Those that the administrator has changed stay.
pub(crate) fn plan(options: &Options, limit_bytes: u64) -> MemoryPlan {
    let default = Options::default();
    let share = (limit_bytes / CACHE_DIVISOR / MIB).max(1) * MIB;
    let fit = |given: Bytes, default: Bytes| if given == default { Bytes(given.0.min(share)) } else { given };
    let cache_bytes = fit(options.cache_bytes, default.cache_bytes);
    let log_cache_bytes = fit(options.log_cache_bytes, default.log_cache_bytes);
    // sled uses 2.6 times its cache, and keys that change often use 0.75 times as much.
    let of_engine = (cache_bytes.0 / 100).saturating_mul(335);
    let kept_bytes = FIXED_BYTES.saturating_add(of_engine).saturating_add(log_cache_bytes.0);
    let copies = REQUEST_COPIES * if options.listen_etcd.is_some() { 2 } else { 1 };
    let request_bytes =
        (limit_bytes.saturating_sub(kept_bytes) / copies).clamp(BYTES_MIN as u64, BYTES_MAX as u64);
    let needed_bytes = kept_bytes.saturating_add(request_bytes * copies);
    let answer_bytes = (limit_bytes / ANSWER_DIVISOR).min(ANSWERS_BYTES_MAX as u64) as usize;
    MemoryPlan {
        cache_bytes,
        log_cache_bytes,
        request_bytes: request_bytes as usize,
        answer_bytes,
        needed_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The two caches and the budget of requests in MiB, and whether the limit is enough.
    fn planned(options: &Options, limit_mib: u64) -> (u64, u64, u64, bool) {
        let plan = plan(options, limit_mib * MIB);
        let is_enough = plan.needed_bytes <= limit_mib * MIB;
        (plan.cache_bytes.0 / MIB, plan.log_cache_bytes.0 / MIB, plan.request_bytes as u64 / MIB, is_enough)
    }

    #[test]
    fn default_caches_and_requests_shrink_with_the_limit() {
        let options = Options::default();
        assert_eq!(planned(&options, u64::MAX / MIB), (64, 64, 256, true));
        assert_eq!(planned(&options, 4_096), (64, 64, 256, true));
        assert_eq!(planned(&options, 1_024), (64, 64, 73, true));
        assert_eq!(planned(&options, 512), (32, 32, 26, true));
        assert_eq!(planned(&options, 320), (20, 20, 9, true));
        assert_eq!(planned(&options, 256), (16, 16, 8, false));

        let answers_mib = [512 * MIB, u64::MAX].map(|limit| plan(&options, limit).answer_bytes as u64 / MIB);
        assert_eq!(answers_mib, [32, 1_024]);
    }

    #[test]
    fn a_cache_that_the_administrator_has_set_stays() {
        let options = Options { cache_bytes: Bytes(128 * MIB), ..Options::default() };
        assert_eq!(planned(&options, 512), (128, 32, 8, false));
    }
}
