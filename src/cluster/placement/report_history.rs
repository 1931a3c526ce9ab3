//! Values that placement's leader derives from the reports of one node or shard over time. Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_base::types::policy::Policy;
use quorate_base::types::report::{DiskState, NodeReport, ProcessorUse, Report, ShardReport, Usage, Work};
use quorate_base::types::request_sample::RequestSample;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{Key, KeyRange, NodeId, ReplicaId};

use crate::placement::average::MovingAverage;

/// Time constant of the average load: it covers two thirds of a lasting change in this time.
const AVERAGING_TIME: Duration = Duration::from_secs(30);
/// The weight of the first report in that average.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
/// A node that has not accepted a replica is only used as the last resort for this time.
const REJECTION_TIME: Duration = Duration::from_secs(300);
/// A shard without a report of its leader for this time counts as having no leader.
pub(super) const LEADER_REPORT_AGE_MAX: Duration = Duration::from_secs(5);
/// Number of reports by which a node's clock is judged. At least one of them should have arrived without
/// delay.
const CLOCKS_KEPT: usize = 7;
/// Fewer reports say nothing: a node that was paused first sends those that it had prepared before.
const CLOCKS_MIN: usize = 3;
/// A shard whose sampled keys belong to crossing writes less often than this has no reason to be merged for them.
const CROSSING_PERCENT_MIN: usize = 10;
/// A new leader reports too few keys with a time to live until it has read them all, which can take this long.
const EXPIRY_SCAN_TIME: Duration = Duration::from_secs(120);

/// The reports of one node.
#[derive(Debug, Default)]
pub(super) struct NodeHistory {
    pub(super) report: NodeReport,
    pub(super) received_at: Duration,
    pub(super) processors: Option<ProcessorUse>,
    pub(super) apply_percent: u64,
    pub(super) disk: DiskState,
    pub(super) broken_links: u32,
    pub(super) accepts_certified: bool,
    /// When its first report arrived, or the first one after a restart.
    pub(super) began: Duration,
    pub(super) busy_since: Option<Duration>,
    /// When it was last slow.
    pub(super) slow: Option<Duration>,
    /// When it has last not taken a leadership for balance.
    pub(super) refused_leader: Option<Duration>,
    /// The differences between its clock and the local one in its latest reports.
    clocks_ms: VecDeque<i64>,
    /// When its clock was last wrong, and by how much it was ahead.
    pub(super) wrong_clock: Option<(Duration, i64)>,
}

impl NodeHistory {
    pub(super) fn new(began: Duration) -> NodeHistory {
        NodeHistory { began, ..NodeHistory::default() }
    }

    pub(super) fn record(&mut self, report: &Report, received_at: Duration) {
        // A node measures its processors only from its second report on.
        if self.report.processor_percent.is_some() && report.node.processor_percent.is_none() {
            self.began = received_at;
        }
        self.report = report.node.clone();
        self.received_at = received_at;
        self.accepts_certified = report.accepts_certified;
        // A node that has just started has no measurement yet, but probably the same size.
        self.processors = report.usage.processors.or(self.processors);
        self.apply_percent = report.usage.apply_percent;
        self.disk = report.usage.disk;
        self.broken_links = report.usage.broken_links;

        if report.node.clock_ms > 0 {
            let here_ms = i64::try_from(received_at.as_millis()).unwrap_or(i64::MAX);
            let clock_ms = i64::try_from(report.node.clock_ms).unwrap_or(i64::MAX);
            self.clocks_ms.truncate(CLOCKS_KEPT - 1);
            self.clocks_ms.push_front(clock_ms.saturating_sub(here_ms));
        }
    }

    /// The largest difference, which belongs to the report with the shortest delay.
    pub(super) fn clock_ms(&self) -> Option<i64> {
        self.clocks_ms.iter().max().copied().filter(|_| self.clocks_ms.len() >= CLOCKS_MIN)
    }
}

/// The reports of one shard.
#[derive(Debug, Default)]
pub(super) struct ShardHistory {
    pub(super) report: Option<(ShardReport, Duration)>,
    /// Whether the reports have named more than one leader.
    pub(super) has_changed_leader: bool,
    /// The bytes that count for the limit of a keyspace of etcd clients.
    pub(super) counted_bytes: Option<u64>,
    pub(super) old_version_bytes: u64,
    pub(super) expiring_keys: u64,
    pub(super) lacks_room_since: Option<Duration>,
    /// After a split or a merge, that of the earlier range until the leader has measured the new one.
    pub(super) work: Option<AverageWork>,
    pub(super) earlier_sample: Vec<Key>,
    /// The sample that replaces that one, and when it was reported.
    next_sample: Option<(Vec<Key>, Duration)>,
    pub(super) requests: RequestHistory,
    pub(super) busy_since: Option<Duration>,
    pub(super) quiet_since: Option<Duration>,
    /// The epoch of the range for which the load is recorded.
    pub(super) bounds: u64,
    pub(super) members: BTreeSet<ReplicaId>,
    pub(super) arrivals: BTreeMap<ReplicaId, Duration>,
    /// The operator whose target node has not accepted the replica or the leadership yet, and since when.
    pub(super) pending: Option<(u64, Duration)>,
    /// Nodes that did not accept a replica or the leadership, and when that was observed.
    pub(super) rejections: BTreeMap<NodeId, Duration>,
}

impl ShardHistory {
    /// Records when replicas were added. The replicas of the first descriptor do not count as new.
    pub(super) fn record_members(&mut self, shard: &ShardDescriptor, now: Duration) {
        if shard.replicas.iter().map(|it| &it.id).eq(&self.members) {
            return;
        }

        let members: BTreeSet<ReplicaId> = shard.replicas.iter().map(|it| it.id).collect();
        if !self.members.is_empty() {
            let new = members.difference(&self.members);
            self.arrivals.extend(new.map(|replica| (*replica, now)));
        }
        self.arrivals.retain(|replica, _| members.contains(replica));
        self.members = members;
    }

    /// Measures how long the target node has not accepted. Does not count while the shard has no leader,
    /// since no request is sent then.
    pub(super) fn record_target(&mut self, pending: Option<(u64, NodeId, Duration)>, now: Duration) {
        self.rejections.retain(|_, at| now.saturating_sub(*at) < REJECTION_TIME);
        let received_at = self.report.as_ref().map(|(_, received_at)| *received_at);
        let is_led = received_at.is_some_and(|received_at| now < received_at + LEADER_REPORT_AGE_MAX);
        let Some((change, node, time_limit)) = pending.filter(|_| is_led) else {
            self.pending = None;
            return;
        };
        let before = self.pending.filter(|(pending, _)| *pending == change);
        let (_, since) = *self.pending.insert(before.unwrap_or((change, now)));
        if now.saturating_sub(since) >= time_limit {
            self.rejections.insert(node, now);
        }
    }

    pub(super) fn record_load(&mut self, bounds: u64, policy: &Policy, now: Duration) {
        let report = self.report.as_ref().map(|(report, _)| report);
        let is_busy = report.is_some_and(|report| policy.is_busy(report.load));
        let is_quiet = report.is_some_and(|it| policy.is_quiet(it.size.bytes, it.load));
        // The load of a shard says nothing about its halves, and the load of two shards nothing about the
        // merged shard.
        if self.bounds != bounds {
            (self.busy_since, self.quiet_since) = (None, None);
            self.lacks_room_since = None;
            self.next_sample = None;
            self.earlier_sample.clear();
            self.bounds = bounds;
        }
        self.busy_since = is_busy.then(|| self.busy_since.unwrap_or(now));
        self.quiet_since = is_quiet.then(|| self.quiet_since.unwrap_or(now));
    }

    /// Keeps the present sample until it is old enough for a comparison.
    pub(super) fn record_sample(&mut self, policy: &Policy, now: Duration) {
        let sample = self.report.as_ref().map(|(report, _)| &report.sample);
        let Some(sample) = sample.filter(|sample| sample.len() >= policy.split_samples_min) else {
            return;
        };

        if let Some((aged, _)) = self.next_sample.take_if(|(_, at)| now >= *at + policy.split_sustained) {
            self.earlier_sample = aged;
        }
        self.next_sample.get_or_insert_with(|| (sample.clone(), now));
    }

    /// Call it before `led` replaces the last report.
    pub(super) fn record_expiring_keys(&mut self, led: &ShardReport, usage: &Usage) {
        let reported = usage.expiring_keys.get(&led.shard).copied().unwrap_or(0);
        let has_same_range =
            self.report.as_ref().is_some_and(|(known, _)| known.epoch.bounds == led.epoch.bounds);
        let known = if has_same_range && led.led_for < EXPIRY_SCAN_TIME { self.expiring_keys } else { 0 };
        self.expiring_keys = reported.max(known).min(led.size.keys);
    }

    pub(super) fn record_work(&mut self, led: &ShardReport, usage: &Usage, now: Duration) {
        let Some(work) = usage.work.get(&led.shard) else {
            return;
        };

        self.work.take_if(|work| work.bounds != led.epoch.bounds);
        let empty = MovingAverage::over(AVERAGING_TIME);
        let interval = self.work.map_or(FIRST_INTERVAL, |average| now.saturating_sub(average.updated));
        let first =
            AverageWork { reads: empty, writes: empty, bounds: led.epoch.bounds, began: now, updated: now };
        let average = self.work.get_or_insert(first);
        average.reads.add_rate(work.reads, interval);
        average.writes.add_rate(work.writes, interval);
        average.updated = now;
    }
}

/// The samples of whole requests of one shard. They stay valid after a split or a merge, since they have all keys.
#[derive(Debug, Default)]
pub(super) struct RequestHistory {
    pub(super) latest: Option<Arc<RequestSample>>,
    pub(super) earlier: Option<Arc<RequestSample>>,
    /// The sample that replaces `earlier`, and when it was the latest.
    next: Option<(Option<Arc<RequestSample>>, Duration)>,
    /// Since when many requests have keys outside of the shard.
    pub(super) crossing_since: Option<Duration>,
}

impl RequestHistory {
    /// Keeps the latest sample until it is old enough for a comparison, and looks at its crossing writes.
    pub(super) fn update(&mut self, range: &KeyRange, policy: &Policy, now: Duration) {
        if let Some((aged, _)) = self.next.take_if(|(_, at)| now >= *at + policy.split_sustained) {
            self.earlier = aged;
        }
        self.next.get_or_insert_with(|| (self.latest.clone(), now));

        // A new leader has few requests at first, which is no interruption.
        let Some(sample) = self.latest.as_ref().filter(|it| it.requests.len() >= policy.split_samples_min)
        else {
            return;
        };
        let crosses = |keys: &&Vec<Key>| keys.len() > 1 && !keys.iter().all(|key| range.contains(key));
        let crossing_keys: usize = sample.requests.iter().filter(crosses).map(Vec::len).sum();
        let all_keys: usize = sample.requests.iter().map(Vec::len).sum();
        let is_crossing = 100 * crossing_keys >= CROSSING_PERCENT_MIN * all_keys;
        self.crossing_since = is_crossing.then(|| self.crossing_since.unwrap_or(now));
    }
}

/// The average work of a shard in one epoch of its range.
#[derive(Debug, Clone, Copy)]
pub(super) struct AverageWork {
    reads: MovingAverage,
    writes: MovingAverage,
    pub(super) bounds: u64,
    pub(super) began: Duration,
    updated: Duration,
}

impl AverageWork {
    pub(super) fn work(self) -> Work {
        Work { reads: self.reads.load(), writes: self.writes.load() }
    }
}
