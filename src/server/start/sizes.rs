//! Derives the caches, budgets and rates of a node from its memory and its cores. Pure.
//!
//! The sizes are estimates for a node with few shards. Idle watches and connections are not counted.

use quorate_api::wire::connector::MESSAGE_BYTES_MAX;
use quorate_base::telemetry::resources::Resources;
use quorate_storage::shard::ChangeLimits;

use crate::memory::budgets::BudgetSizes;
use crate::ports::request_budget::{BYTES_MAX, BYTES_MIN};
use crate::start::options::Options;

const MIB: u64 = 1024 * 1024;
/// The program, its threads, and the engine's buffer.
const FIXED_BYTES: u64 = 160 * MIB;
/// A cache with its default size gets this fraction of the limit; that of the log only up to its usual size.
const CACHE_DIVISOR: u64 = 16;
/// Without a limit of its own, the node may share its memory. Then the engine's cache gets this fraction of it, within the two sizes below.
const SHARED_CACHE_DIVISOR: u64 = 32;
const SHARED_CACHE_BYTES_MIN: u64 = 64 * MIB;
const SHARED_CACHE_BYTES_MAX: u64 = 1_024 * MIB;
/// The memory that sled uses for its cache, in percent of the setting.
const SLED_CACHE_PERCENT: u64 = 260;
/// The buffer's merged layer does not grow with the cache: a node reserves three times its size on the disk, writers wait while
/// it is halved, and a start loads all of it, perhaps with a lower limit.
const MERGED_BYTES_MAX: u64 = 48 * MIB;
/// A write is in memory as a message, a log entry, a message for each follower and a batch of the engine. A leader also
/// has the writes that other nodes forward.
const REQUEST_COPIES: u64 = 8;
/// Answers get this fraction of the limit.
const ANSWER_DIVISOR: u64 = 8;
/// The longest answers to batch reads need this much.
const ANSWER_BYTES_MIN: u64 = 32 * MIB;
/// Without a limit, answers get this fraction of the machine, so that the budget refuses only what would soon fail anyway.
const SHARED_ANSWER_DIVISOR: u64 = 2;
/// The caches for etcd clients get this fraction of the limit. One keyspace uses at most `ETCD_CACHE_BYTES`.
const ETCD_CACHE_DIVISOR: u64 = 32;
const ETCD_CACHE_BYTES: u64 = 80 * MIB;
/// A stream may send this fraction of the limit ahead, but at least one value of the greatest length.
const WINDOW_DIVISOR: u64 = 1_024;
/// Background work gets one share for this many cores.
const CORES_PER_SHARE: usize = 2;
/// More background work would mainly compete with clients for the disk.
const SHARES_MAX: usize = 8;
const SCRUB_BYTES_PER_SHARE: u64 = 4 * MIB;

/// The sizes with which a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub(crate) cache_bytes: u64,
    /// The part of the buffer for keys that change often.
    pub(crate) merged_bytes: u64,
    pub(crate) log_cache_bytes: u64,
    pub(crate) budgets: BudgetSizes,
    /// The memory that these sizes need. Above the limit if that is too low.
    pub(crate) needed_bytes: u64,
    /// The memory during a rewrite of sled, whose copy has a second cache, with few requests.
    pub(crate) rewrite_bytes: u64,
    pub(crate) scrub_bytes_per_second: u64,
    /// The replicas whose old versions are collected at the same time.
    pub(crate) collectors: usize,
}

/// Selects the sizes. Those that the administrator has set stay.
pub(crate) fn plan(options: &Options, resources: Resources) -> Sizes {
    let limit_bytes = resources.memory_limit_bytes.unwrap_or(u64::MAX);
    let cache_bytes = options.cache_bytes.map_or_else(|| default_cache_bytes(resources), |given| given.0);
    let merged_bytes = (cache_bytes / 4 * 3).min(MERGED_BYTES_MAX);
    let mut log_cache_bytes = options.log_cache_bytes.0;
    if options.log_cache_bytes == Options::default().log_cache_bytes {
        log_cache_bytes = log_cache_bytes.min(whole_mebibytes(limit_bytes / CACHE_DIVISOR));
    }

    let sled_bytes = (cache_bytes / 100).saturating_mul(SLED_CACHE_PERCENT);
    let kept_bytes = (FIXED_BYTES + merged_bytes).saturating_add(sled_bytes).saturating_add(log_cache_bytes);
    let (budgets, needed_bytes) = match resources.memory_limit_bytes {
        Some(limit_bytes) => budgets_within(options, limit_bytes, kept_bytes),
        None => (budgets_without_limit(options, resources), kept_bytes),
    };

    let shares = (resources.cores / CORES_PER_SHARE).clamp(1, SHARES_MAX);
    let scrub_bytes_per_second = SCRUB_BYTES_PER_SHARE * shares as u64;
    Sizes {
        cache_bytes,
        merged_bytes,
        log_cache_bytes,
        budgets,
        needed_bytes,
        rewrite_bytes: kept_bytes.saturating_add(sled_bytes),
        scrub_bytes_per_second: options
            .scrub_bytes_per_second
            .map_or(scrub_bytes_per_second, |given| given.0),
        collectors: shares,
    }
}

/// The budgets, and the memory that the node then needs. Requests get what the others leave.
fn budgets_within(options: &Options, limit_bytes: u64, kept_bytes: u64) -> (BudgetSizes, u64) {
    let answers = (limit_bytes / ANSWER_DIVISOR).max(ANSWER_BYTES_MIN);
    let catch_ups = ChangeLimits::within(limit_bytes).catch_up_bytes_max() as u64;
    let etcd_caches = limit_bytes / ETCD_CACHE_DIVISOR;
    let for_etcd = if options.listen_etcd.is_some() { etcd_caches.min(ETCD_CACHE_BYTES) } else { 0 };
    let others = kept_bytes.saturating_add(answers + catch_ups + for_etcd);

    let left = limit_bytes.saturating_sub(others) / REQUEST_COPIES;
    let requests = left.clamp(BYTES_MIN as u64, requests_max(options) as u64) as usize;
    let usual = BudgetSizes::default();
    let budgets = BudgetSizes {
        requests,
        forwarded_requests: requests.max((left as usize).min(usual.answers)),
        replication: requests.clamp(MESSAGE_BYTES_MAX, usual.replication),
        answers: answers as usize,
        etcd_caches: etcd_caches as usize,
        stream_window: ((limit_bytes / WINDOW_DIVISOR).max(MIB) as usize).min(usual.stream_window),
        ..usual
    };
    (budgets, others.saturating_add(requests as u64 * REQUEST_COPIES))
}

fn budgets_without_limit(options: &Options, resources: Resources) -> BudgetSizes {
    let usual = BudgetSizes::default();
    let answers = usual.answers.max((resources.machine_bytes.unwrap_or(0) / SHARED_ANSWER_DIVISOR) as usize);
    BudgetSizes { requests: requests_max(options), forwarded_requests: answers / 4, answers, ..usual }
}

/// Large requests of etcd clients must not leave less for the others.
fn requests_max(options: &Options) -> usize {
    if options.listen_etcd.is_some() { 2 * BYTES_MAX } else { BYTES_MAX }
}

fn default_cache_bytes(resources: Resources) -> u64 {
    let memory_bytes = resources.memory_bytes().unwrap_or(0);
    let within_limit = whole_mebibytes(memory_bytes / CACHE_DIVISOR);
    let shared = whole_mebibytes(memory_bytes / SHARED_CACHE_DIVISOR)
        .clamp(SHARED_CACHE_BYTES_MIN, SHARED_CACHE_BYTES_MAX);

    match resources.memory_limit_bytes {
        None => shared,
        Some(_) if resources.is_limit_shared => shared.min(within_limit),
        Some(_) => within_limit,
    }
}

fn whole_mebibytes(bytes: u64) -> u64 {
    (bytes / MIB).max(1) * MIB
}

#[cfg(test)]
mod tests {
    use quorate_base::types::size::Bytes;

    use super::*;

    const MACHINE: Resources = Resources {
        memory_limit_bytes: None,
        is_limit_shared: false,
        machine_bytes: Some(16 << 30),
        cores: 2,
    };

    fn within(options: &Options, limit_mib: u64) -> Sizes {
        plan(options, Resources { memory_limit_bytes: Some(limit_mib * MIB), ..MACHINE })
    }

    /// The two caches and the budget of requests in MiB, and whether the limit is enough.
    fn planned(options: &Options, limit_mib: u64) -> (u64, u64, u64, bool) {
        let sizes = within(options, limit_mib);
        let is_enough = sizes.needed_bytes <= limit_mib * MIB;
        (sizes.cache_bytes / MIB, sizes.log_cache_bytes / MIB, sizes.budgets.requests as u64 / MIB, is_enough)
    }

    #[test]
    fn default_caches_and_requests_follow_the_limit_up_to_the_memory_of_the_machine() {
        let options = Options::default();
        assert_eq!(planned(&options, 1 << 30), (1_024, 64, 256, true));
        assert_eq!(planned(&options, 4_096), (256, 64, 256, true));
        assert_eq!(planned(&options, 1_024), (64, 64, 49, true));
        assert_eq!(planned(&options, 512), (32, 32, 14, true));
        assert_eq!(planned(&options, 416), (26, 26, 8, true));
        assert_eq!(planned(&options, 256), (16, 16, 8, false));

        assert_eq!(
            [128, 512, 4_096].map(|limit| within(&options, limit).budgets.answers as u64 / MIB),
            [32, 64, 512]
        );
        assert_eq!([512, 4_096].map(|limit| within(&options, limit).merged_bytes / MIB), [24, 48]);
        assert_eq!([512, 4_096].map(|limit| within(&options, limit).rewrite_bytes / MIB), [382, 1_603]);
    }

    #[test]
    fn without_a_limit_the_cache_takes_a_small_part_of_the_machine() {
        let cache_mib = |machine_bytes| {
            plan(&Options::default(), Resources { machine_bytes, ..MACHINE }).cache_bytes / MIB
        };
        assert_eq!([None, Some(1 << 30), Some(16 << 30), Some(1 << 40)].map(cache_mib), [64, 64, 512, 1_024]);
    }

    #[test]
    fn a_shared_limit_bounds_the_budgets_and_does_not_raise_the_cache() {
        let options = Options::default();
        let shared = |limit_mib: u64| Resources {
            memory_limit_bytes: Some(limit_mib * MIB),
            is_limit_shared: true,
            ..MACHINE
        };
        assert_eq!(plan(&options, shared(768)), within(&options, 768));
        assert_eq!(plan(&options, shared(16_384)).cache_bytes / MIB, 512);
        assert_eq!(plan(&options, shared(16_384).within(Some(4_096 * MIB))), within(&options, 4_096));
    }

    #[test]
    fn rates_grow_with_the_cores() {
        let rates = |cores| {
            let sizes = plan(&Options::default(), Resources { cores, ..MACHINE });
            (sizes.scrub_bytes_per_second / MIB, sizes.collectors)
        };
        assert_eq!([1, 2, 8, 64].map(rates), [(4, 1), (4, 1), (16, 4), (32, 8)]);
    }

    #[test]
    fn sizes_that_the_administrator_has_set_stay() {
        let with_cache =
            |mebibytes| Options { cache_bytes: Some(Bytes::mebi(mebibytes)), ..Options::default() };
        assert_eq!(planned(&with_cache(128), 512), (128, 32, 8, false));
        assert_eq!(planned(&with_cache(64), 4_096), (64, 64, 256, true));

        let options = Options { scrub_bytes_per_second: Some(Bytes::mebi(4)), ..Options::default() };
        assert_eq!(plan(&options, Resources { cores: 64, ..MACHINE }).scrub_bytes_per_second, 4 * MIB);
    }
}
