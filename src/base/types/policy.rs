//! All thresholds and limits of placement. Pure.
//!
//! The whole cluster uses one policy; two planners with different ones would undo each other's work. Settings
//! that administrators have changed are stored by name as text, so that versions with other settings can read
//! them. All times are durations, measured by a monotonic clock.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::types::duration;
use crate::types::report::{Load, Work};
use crate::types::rule::Rule;
use crate::types::shard::Size;

const MIB: u64 = 1024 * 1024;

/// Smaller shards only cause overhead.
const SPLIT_BYTES_MIN: u64 = 1_024;
const SPLIT_KEYS_MIN: u64 = 100;
/// Longer than any cluster waits.
const TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
/// Above the size of any disk and the load of any node. Sums of such numbers do not overflow.
const NUMBER_MAX: u64 = 1 << 50;

/// Nodes report every second, and one report may be late.
const SILENCE_MIN: Duration = Duration::from_secs(2);

/// The minimum for sending a step to a node, carrying it out and reporting it.
const OPERATOR_TIME_MIN: Duration = Duration::from_secs(5);
/// The default size for a split grows up to this one, which is copied in a few minutes.
const GROWN_SPLIT_BYTES_MAX: u64 = 8_192 * MIB;
/// See [`Policy::raised_split_size`].
const RAISED_SPLIT_SIZE: Size = Size { keys: 16_000_000, bytes: 4_096 * MIB };
/// A split reads half of its shard at least this fast, also on a busy node.
const SPLIT_BYTES_PER_SECOND: u64 = 8 * MIB;
/// The time that a split needs for each key, in addition to that for its bytes, as a rate.
const SPLIT_KEYS_PER_SECOND: u64 = 100_000;
/// The same for a copy, which also stores each key.
const COPY_KEYS_PER_SECOND: u64 = 20_000;

/// Thresholds for taking action, and limits for concurrent work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// The rule for shards without a placement rule. Default: three replicas, spread over zones.
    pub rule: Rule,

    /// After this time without a report, a node gets no new replicas or leaders. Default 5 s.
    pub suspect_after: Duration,
    /// After this time without a report, a node's replicas are replaced. Default 5 min, so that a restart
    /// does not move everything.
    pub replace_after: Duration,

    /// A node is slow if its log syncs or round trips take this many times the median of the other nodes.
    /// Default 5.
    pub slow_times: u32,
    /// A node is slow only if they take at least this long. Default 50 ms, which clients hardly notice.
    pub slow_min: Duration,
    /// A slow node gets no leaders until it has been healthy for this long. Default 1 min.
    pub slow_recovery: Duration,

    /// Size in bytes at which a shard is split if `raised_split_size` does not apply to it. The sizes for merges follow from
    /// it. Default 512 MiB, which grows with the data: see [`Policy::for_data`].
    pub split_bytes: u64,
    /// The same for the number of keys. Default 4 million.
    pub split_keys: u64,
    /// The size at which most shards are split; never below `split_bytes` and `split_keys`. The writes to one shard share log
    /// entries, so the same writes to several smaller shards take more processor time. No setting: see
    /// [`Policy::with_raised_split_size`].
    pub raised_split_size: Option<Size>,
    /// Operations per second at which a shard is split. Default 2,000: a fifth of what one leader can handle. The default
    /// applies only to leaders that do not measure their processors.
    pub split_operations: u64,
    /// Whether an administrator has set `split_operations`. No setting: see [`Policy::for_data`].
    pub has_fixed_split_load: bool,
    /// The load must have been this high for this long without interruption. Default 10 s.
    pub split_sustained: Duration,
    /// Minimum number of sampled keys for a split by load. Default 20.
    pub split_samples_min: usize,
    /// Minimum share of the load for the lighter half, in percent. Default 20; a smaller share would not
    /// help.
    pub split_share_min_percent: u64,
    /// A split by load needs a node whose processors are less busy, in percent. Default 60; 0: it needs none.
    /// Nodes that share a machine and wait for their disk are about 80 % busy at their highest speed, and at times less.
    pub split_processor_percent: Option<u64>,
    /// Limit of concurrent splits in the cluster. Default 8.
    pub splits_at_once: usize,

    /// Two neighbouring shards are merged if they have at most this many bytes together. Effectively at most
    /// half of `split_bytes`, so that no merge leads to a split. Default 16 MiB; 0 turns merging off.
    pub merge_bytes: Option<u64>,
    /// A higher limit for neighbours that are on the same nodes already. No setting: see [`Policy::for_data`].
    pub merge_in_place_bytes: u64,
    /// Both together may have at most this many operations per second. Effectively at most half of
    /// `split_operations`. Default 200.
    pub merge_operations: u64,
    /// The size up to which neighbours on the same nodes are merged with more load than that. `None` if an administrator has
    /// set `merge_operations`. No setting: see [`Policy::for_data`].
    pub merge_under_load_bytes: Option<u64>,
    /// Each shard must have been below both limits for this long without interruption and with the same
    /// range, so that a split is not undone at once. Default 5 min.
    pub merge_sustained: Duration,
    /// Limit of concurrent merges in the cluster. Default 4.
    pub merges_at_once: usize,

    /// This many bytes of a request count as one additional operation. Default 4 KiB.
    pub operation_bytes: u64,
    /// Load that leading a shard adds, in operations per second, so that leaders are balanced in an idle
    /// cluster. Default 10.
    pub leader_operations: u64,
    /// Bytes added to the size of each replica, so that empty replicas are balanced too. Default 1 MiB.
    pub replica_bytes: u64,
    /// For balancing, a move must bring two nodes closer together by more than this share of the mean, in
    /// percent. Default 5.
    pub balance_percent: u64,
    /// A replica is not moved for balancing within this time after it was added. Default 5 min.
    pub replica_rest: Duration,
    /// A leadership is not transferred for balancing within this time after it was taken. Default 1 min.
    pub leader_rest: Duration,

    /// Limit of replicas being added on one node. Default 2.
    pub moves_per_node: usize,
    /// Limit of replicas being added in the cluster. Default 8.
    pub moves_per_cluster: usize,
    /// Limit of concurrent leadership transfers from or to one node for balancing. Default 4.
    pub transfers_per_node: usize,
    /// The same limit for nodes that must not lead: they must lose their leaders within seconds. Default 128.
    pub drains_per_node: usize,

    /// Disk usage in percent above which a node gets no more replicas. Default 85.
    pub full_percent: u64,
    /// Log entries that a replica may lack and still count as caught up. Default 1,000.
    pub lag_max: u64,

    /// Time limit for an operator that copies no data. Default 30 s.
    pub operator_time: Duration,
    /// Additional time for an operator that copies a shard, besides the time for its bytes. Default 10 min,
    /// which is how long a shard's leader waits for a new replica to catch up.
    pub catch_up_time: Duration,
    /// Limit of snapshot bytes that a node sends per second, so that client requests stay fast. Default 100
    /// MiB.
    pub snapshot_bytes_per_second: u64,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy {
            rule: Rule::default(),
            suspect_after: Duration::from_secs(5),
            replace_after: Duration::from_secs(300),
            slow_times: 5,
            slow_min: Duration::from_millis(50),
            slow_recovery: Duration::from_secs(60),
            split_bytes: 512 * MIB,
            split_keys: 4_000_000,
            raised_split_size: None,
            split_operations: 2_000,
            has_fixed_split_load: false,
            split_sustained: Duration::from_secs(10),
            split_samples_min: 20,
            split_share_min_percent: 20,
            split_processor_percent: Some(60),
            splits_at_once: 8,
            merge_bytes: Some(16 * MIB),
            merge_in_place_bytes: 0,
            merge_operations: 200,
            merge_under_load_bytes: None,
            merge_sustained: Duration::from_secs(300),
            merges_at_once: 4,
            operation_bytes: 4 * 1024,
            leader_operations: 10,
            replica_bytes: MIB,
            balance_percent: 5,
            replica_rest: Duration::from_secs(300),
            leader_rest: Duration::from_secs(60),
            moves_per_node: 2,
            moves_per_cluster: 8,
            transfers_per_node: 4,
            drains_per_node: 128,
            full_percent: 85,
            lag_max: 1_000,
            operator_time: Duration::from_secs(30),
            catch_up_time: Duration::from_secs(600),
            snapshot_bytes_per_second: 100 * MIB,
        }
    }
}

/// Defines the settings: all fields of the policy except the rule, which is set as a placement rule.
macro_rules! settings {
    ($($name:ident: $meaning:literal),* $(,)?) => {
        impl Policy {
            /// The names of all settings.
            pub const NAMES: &[&str] = &[$(stringify!($name)),*];

            /// A short description of a setting; `None` if there is no such setting.
            pub fn meaning(name: &str) -> Option<&'static str> {
                match name {
                    $(stringify!($name) => Some($meaning),)*
                    _ => None,
                }
            }

            /// Changes one setting.
            pub fn set(&mut self, name: &str, text: &str) -> Result<(), SettingError> {
                if let Some(expected) = requirement(name, text) {
                    let (name, text) = (name.to_owned(), text.to_owned());
                    return Err(SettingError::Value { name, text, expected });
                }
                match name {
                    $(stringify!($name) => self.$name = Setting::read(text).map_err(|expected| {
                        SettingError::Value { name: name.to_owned(), text: text.to_owned(), expected }
                    })?,)*
                    _ => return Err(SettingError::Name(name.to_owned())),
                }
                Ok(())
            }

            /// All settings with their values, in the format that `set` accepts.
            pub fn settings(&self) -> Vec<(&'static str, String)> {
                vec![$((stringify!($name), Setting::show(&self.$name))),*]
            }
        }
    };
}

settings!(
    suspect_after: "time without reports after which a node gets nothing new",
    replace_after: "time without reports after which a node's replicas are replaced",
    slow_times: "a node is slow above this multiple of the other nodes' median",
    slow_min: "minimum duration of a sync or round trip of a slow node",
    slow_recovery: "a slow node gets leaders again after being healthy for this time",
    split_bytes: "size in bytes at which a shard is split; unless set, `shard explain` has each shard's limit",
    split_keys: "number of keys at which a shard is split; unless set, `shard explain` has each shard's limit",
    split_operations: "operations per second at which a shard is split; unless set, busy nodes decide",
    split_sustained: "how long that load must last before a split",
    split_samples_min: "minimum number of sampled keys for a split by load",
    split_share_min_percent: "minimum share of the load for the lighter half, in percent",
    split_processor_percent: "a split by load needs a node with less busy processors, in percent; 0: always",
    splits_at_once: "limit of concurrent splits in the cluster",
    merge_bytes: "neighbours with at most this many bytes together are merged; 0: never",
    merge_operations: "and with at most this many operations per second together; unless set, it grows with the load",
    merge_sustained: "how long neighbours must be below both limits before a merge",
    merges_at_once: "limit of concurrent merges in the cluster",
    operation_bytes: "this many bytes of a request count as one more operation",
    leader_operations: "load that leading a shard adds, in operations per second",
    replica_bytes: "bytes added to the size of each replica for balancing",
    balance_percent: "smaller differences count as balanced, in percent of the mean",
    replica_rest: "time before a new replica may be moved for balancing",
    leader_rest: "time before a new leader may be changed for balancing",
    moves_per_node: "limit of replicas being added on one node",
    moves_per_cluster: "limit of replicas being added in the cluster; unless set, it grows with the nodes",
    transfers_per_node: "limit of leadership transfers of one node for balancing",
    drains_per_node: "limit of leadership transfers of one node that must not lead",
    full_percent: "disk usage in percent above which a node gets no replicas",
    lag_max: "log entries that a replica may lack and count as caught up",
    operator_time: "time limit for an operator that copies no data",
    catch_up_time: "additional time for an operator that copies a shard",
    snapshot_bytes_per_second: "limit of snapshot bytes that a node sends per second",
);

/// The requirement for a setting whose value would harm the cluster permanently.
fn requirement(name: &str, text: &str) -> Option<&'static str> {
    let time = <Duration as Setting>::read(text).ok();
    let number = <u64 as Setting>::read(text).ok();
    match name {
        "suspect_after" | "replace_after" if time? < SILENCE_MIN => {
            Some("at least 2s, because nodes report every second")
        }
        "operator_time" if time? < OPERATOR_TIME_MIN => Some("at least 5s, the minimum for one step"),
        "split_bytes" if number? < SPLIT_BYTES_MIN => Some("at least 1024 bytes"),
        "split_keys" if number? < SPLIT_KEYS_MIN => Some("at least 100"),
        "snapshot_bytes_per_second" if number? < MIB => Some("at least 1048576 bytes per second"),
        percent if percent.ends_with("percent") && number? > 100 => Some("at most 100"),
        _ => None,
    }
}

impl Policy {
    /// The default policy with the given settings. Settings of other versions that this one does not know are
    /// ignored.
    pub fn of(settings: &BTreeMap<String, String>) -> Policy {
        let mut policy = Policy::default();
        for (name, text) in settings {
            let _ = policy.set(name, text);
        }
        policy
    }

    /// Like [`Policy::of`], with sizes of shards that give each of these nodes two to four leaders: fewer shards take
    /// less processor time. Sizes that are set stay. While the `bytes` of all shards are unknown, only the largest
    /// shards are split, and only the smallest are merged.
    pub fn for_data(settings: &BTreeMap<String, String>, bytes: Option<u64>, nodes: usize) -> Policy {
        let mut policy = Policy::of(settings);
        let is_set = |name: &str| settings.contains_key(name);
        let wanted = bytes.map_or(u64::MAX, |bytes| bytes / (2 * nodes.max(1) as u64));
        let (usual, grown) = (policy.split_bytes, wanted.min(GROWN_SPLIT_BYTES_MAX) / MIB * MIB);
        if !is_set("split_bytes") && grown > usual {
            policy.split_bytes = grown;
            if !is_set("split_keys") {
                policy.split_keys = policy.split_keys * (grown / MIB) / (usual / MIB);
            }
            if !is_set("merge_bytes") && bytes.is_some() {
                policy.merge_in_place_bytes = grown / 4;
            }
        }

        if !is_set("moves_per_cluster") {
            // Each copy occupies a sender and a receiver.
            policy.moves_per_cluster = policy.moves_per_cluster.max(nodes / 2);
        }
        policy.has_fixed_split_load = is_set("split_operations");
        if !is_set("merge_operations") && bytes.is_some() {
            policy.merge_under_load_bytes =
                if is_set("merge_bytes") { policy.merge_bytes_max() } else { Some(policy.split_bytes / 4) };
        }
        policy
    }

    /// Lets shards grow to at least 4 GiB and 16 million keys. A limit that is among the `settings` stays.
    pub fn with_raised_split_size(self, settings: &BTreeMap<String, String>) -> Policy {
        let raise = |name: &str, limit: u64, raised: u64| {
            if settings.contains_key(name) { limit } else { limit.max(raised) }
        };
        let keys = raise("split_keys", self.split_keys, RAISED_SPLIT_SIZE.keys);
        let bytes = raise("split_bytes", self.split_bytes, RAISED_SPLIT_SIZE.bytes);
        Policy { raised_split_size: Some(Size { keys, bytes }), ..self }
    }

    /// The lowest size limit that a shard can have.
    pub fn split_size_min(&self) -> Size {
        Size { keys: self.split_keys, bytes: self.split_bytes }
    }

    /// The highest size limit that a shard can have.
    pub fn split_size_max(&self) -> Size {
        self.raised_split_size.unwrap_or(self.split_size_min())
    }

    /// Whether this load is above the split threshold.
    pub fn is_busy(&self, load: Load) -> bool {
        load.cost(self) >= self.split_operations
    }

    /// Whether this size and load are below the merge thresholds.
    pub fn is_quiet(&self, bytes: u64, load: Load) -> bool {
        let max = self.merge_bytes_max();
        max.is_some_and(|max| bytes <= max.max(self.merge_in_place_bytes))
            && load.cost(self) <= self.merge_operations_max()
    }

    /// The time limit for an operator that copies a shard of this size.
    pub fn copy_time(&self, size: Size) -> Duration {
        // A busy node makes a copy far slower than its limit.
        let rate = (self.snapshot_bytes_per_second / 10).max(1);
        let copy_s = size.bytes / rate + size.keys / COPY_KEYS_PER_SECOND;
        self.operator_time + self.catch_up_time + Duration::from_secs(copy_s)
    }

    /// The time limit for an operator that splits a shard of this size.
    pub fn split_time(&self, size: Size) -> Duration {
        let scan_s = size.bytes / SPLIT_BYTES_PER_SECOND + size.keys / SPLIT_KEYS_PER_SECOND;
        self.operator_time + Duration::from_secs(scan_s / 2)
    }

    /// Limit of bytes for two shards to be merged; `None` when merging is turned off.
    pub fn merge_bytes_max(&self) -> Option<u64> {
        let bytes = self.merge_bytes?;
        Some(bytes.min(self.split_bytes / 2))
    }

    /// Limit of keys for shards to be merged: half of `split_keys`, so that no merge leads to a split.
    pub fn merge_keys_max(&self) -> u64 {
        self.split_keys / 2
    }

    /// A shard with fewer operations per second is not split for a busy node, since its halves could be merged with others.
    pub fn split_operations_min(&self) -> u64 {
        2 * self.merge_operations_max()
    }

    /// Limit of operations per second for two shards to be merged.
    pub fn merge_operations_max(&self) -> u64 {
        self.merge_operations.min(self.split_operations / 2)
    }
}

/// Why a setting cannot be changed. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// There is no setting with this name.
    #[error("there is no setting {0:?}; the settings are {names}", names = Policy::NAMES.join(", "))]
    Name(String),
    /// The value is not valid.
    #[error("{name} cannot be {text:?}; expected {expected}")]
    Value {
        /// The name of the setting.
        name: String,
        text: String,
        /// A description of valid values.
        expected: &'static str,
    },
}

/// A value of the policy as text.
trait Setting: Sized {
    /// The error describes valid values.
    fn read(text: &str) -> Result<Self, &'static str>;
    fn show(&self) -> String;
}

impl Setting for Duration {
    fn read(text: &str) -> Result<Duration, &'static str> {
        let expected = "a duration such as 90s or 5m";
        let time = duration::parse(text).map_err(|_| expected)?;
        match time <= TIME_MAX {
            true => Ok(time),
            false => Err("at most a year"),
        }
    }

    fn show(&self) -> String {
        humantime::format_duration(*self).to_string()
    }
}

macro_rules! numbers {
    ($($kind:ty),*) => {$(
        impl Setting for $kind {
            fn read(text: &str) -> Result<$kind, &'static str> {
                let text: String = text.chars().filter(|c| *c != '_').collect();
                match text.parse::<u64>() {
                    Ok(0) | Err(_) => Err("a whole number above 0"),
                    Ok(number) if number > NUMBER_MAX => Err("at most 1125899906842624"),
                    Ok(number) => <$kind>::try_from(number).map_err(|_| "a smaller number"),
                }
            }

            fn show(&self) -> String {
                ToString::to_string(self)
            }
        }
    )*};
}

numbers!(u32, u64, usize);

/// An optional number; 0 is `None`.
impl Setting for Option<u64> {
    fn read(text: &str) -> Result<Option<u64>, &'static str> {
        match text {
            "0" => Ok(None),
            _ => <u64 as Setting>::read(text).map(Some),
        }
    }

    fn show(&self) -> String {
        self.unwrap_or(0).to_string()
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut settings = self.settings().into_iter();
        settings.try_for_each(|(name, value)| writeln!(f, "{name} = {value}"))
    }
}

/// How placement weighs load.
impl Load {
    /// The load on the shard's leader, in operations per second.
    pub fn cost(&self, policy: &Policy) -> u64 {
        self.operations + self.bytes / policy.operation_bytes.max(1)
    }
}

impl Work {
    /// The load on the shard's leader, in operations per second.
    pub fn cost(&self, policy: &Policy) -> u64 {
        self.reads.cost(policy) + self.writes.cost(policy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_for_a_split_follows_the_data_per_node_unless_it_is_set() {
        let sizes = |set: &[(&str, &str)], gibs: Option<u64>, nodes| {
            let settings = set.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
            let policy = Policy::for_data(&settings, gibs.map(|gibs| gibs * 1_024 * MIB), nodes);
            (policy.split_bytes / MIB, policy.split_keys, policy.merge_in_place_bytes / MIB)
        };
        assert_eq!(sizes(&[], Some(3), 3), (512, 4_000_000, 0));
        assert_eq!(sizes(&[], Some(24), 3), (4_096, 32_000_000, 1_024));
        assert_eq!(sizes(&[], Some(24), 6), (2_048, 16_000_000, 512));
        assert_eq!(sizes(&[], Some(999), 3), (8_192, 64_000_000, 2_048));
        assert_eq!(sizes(&[], None, 3), (8_192, 64_000_000, 0));
        assert_eq!(sizes(&[("split_bytes", "536870912")], Some(24), 3), (512, 4_000_000, 0));
        assert_eq!(sizes(&[("split_keys", "500"), ("merge_bytes", "0")], Some(24), 3), (4_096, 500, 0));
    }

    #[test]
    fn the_raised_size_lowers_no_limit_and_leaves_settings_alone() {
        let raised = |set: &[(&str, &str)], gibs: u64| {
            let settings = set.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
            let policy = Policy::for_data(&settings, Some(gibs * 1_024 * MIB), 3);
            let size = policy.with_raised_split_size(&settings).split_size_max();
            (size.bytes / MIB, size.keys)
        };
        assert_eq!(raised(&[], 2), (4_096, 16_000_000));
        assert_eq!(raised(&[], 999), (8_192, 64_000_000));
        assert_eq!(raised(&[("split_bytes", "536870912")], 2), (512, 16_000_000));
        assert_eq!(raised(&[("split_keys", "500")], 2), (4_096, 500));
    }

    #[test]
    fn time_limits_count_keys_and_bytes() {
        let policy = Policy::default();
        let limits_s = |keys| {
            let size = Size { keys, bytes: 800 * MIB };
            [policy.split_time(size), policy.copy_time(size)].map(|time| time.as_secs())
        };
        assert_eq!(limits_s(100), [80, 710]);
        assert_eq!(limits_s(16_000_000), [160, 1_510]);
    }

    #[test]
    fn shown_values_can_be_set() {
        let mut policy = Policy::default();
        policy.set("replace_after", "10s").unwrap();
        policy.set("split_bytes", "1_000_000").unwrap();
        assert_eq!(policy.replace_after, Duration::from_secs(10));
        assert_eq!(policy.split_bytes, 1_000_000);
        let shown = policy.settings().into_iter();
        let shown = shown.map(|(name, value)| (name.to_owned(), value));
        assert_eq!(Policy::of(&shown.collect()), policy);
        assert_eq!(policy.settings().len(), Policy::NAMES.len());
    }

    #[test]
    fn a_merged_shard_stays_below_the_split_thresholds() {
        let mut policy = Policy::default();
        assert_eq!(policy.merge_bytes_max(), Some(16 * MIB));
        assert_eq!(policy.merge_operations_max(), 200);
        policy.set("split_bytes", "1048576").unwrap();
        policy.set("split_operations", "300").unwrap();
        assert_eq!(policy.merge_bytes_max(), Some(MIB / 2));
        assert_eq!(policy.merge_operations_max(), 150);
        policy.set("merge_bytes", "0").unwrap();
        assert_eq!(policy.merge_bytes_max(), None);
        assert!(!policy.is_quiet(0, Load::default()));
        let shown = policy.settings().into_iter();
        let bytes = shown.into_iter().find(|(name, _)| *name == "merge_bytes");
        assert_eq!(bytes, Some(("merge_bytes", "0".to_owned())));
    }

    #[test]
    fn invalid_settings_are_rejected_with_a_description_of_valid_ones() {
        let mut policy = Policy::default();
        for (name, text, said) in [
            ("split_bites", "1", "there is no setting"),
            ("split_bytes", "much", "a whole number above 0"),
            ("split_bytes", "0", "a whole number above 0"),
            ("replace_after", "10", "such as 90s"),
            ("suspect_after", "1900ms", "at least 2s"),
            ("replace_after", "4000days", "at most a year"),
            ("operator_time", "0s", "at least 5s"),
            ("split_bytes", "64", "at least 1024"),
            ("split_bytes", "18446744073709551615", "at most 1125899906842624"),
            ("full_percent", "101", "at most 100"),
        ] {
            let error = policy.set(name, text).unwrap_err().to_string();
            assert!(error.contains(said), "{error}");
        }
        assert_eq!(policy, Policy::default());
        let kept = BTreeMap::from([("of_a_later_program".to_owned(), "7".to_owned())]);
        assert_eq!(Policy::of(&kept), Policy::default());
    }
}
