//! Measures the load of the shards that this node leads, and the time that its replicas spend applying.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use quorate_base::types::report::{Load, ShardReport, Work};
use quorate_base::types::request_sample::RequestSample;
use quorate_base::types::{Key, ShardId};
use quorate_storage::machine::Membership;

use crate::node::replicas::load_counter::LoadCounter;
use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::Replica;
use crate::placement::average::MovingAverage;

/// Bytes of key samples in the reports of one round. Further shards are reported without samples.
const SAMPLE_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Shards with fewer operations per second are reported without a key sample.
const SAMPLED_FROM: u64 = 20;
/// The time over which rates are measured.
const RATE_TIME: Duration = Duration::from_secs(5);
/// Earlier rates are dominated by the requests that have waited for a split or a new leader.
const MEASURED_AFTER: Duration = Duration::from_millis(2_500);

/// The shards that this node leads, since when, and their load.
#[derive(Default)]
pub(super) struct LedShards(BTreeMap<ShardId, LedShard>);

struct LedShard {
    since: Instant,
    /// The load of the range with this bounds epoch.
    rates: Rates,
    bounds: u64,
    old_version_bytes: u64,
    expiring_keys: u64,
    /// `None` if the reports of this round have no room for it.
    requests: Option<RequestSample>,
}

impl LedShards {
    /// Reports the state of all led shards. Drops the others.
    pub(super) fn update(&mut self, led: &[Replica], now: Instant) -> Vec<ShardReport> {
        let mut bytes_left = SAMPLE_BYTES_MAX;
        let reports = led.iter().map(|replica| self.report(replica, now, &mut bytes_left));
        let reports: Vec<ShardReport> = reports.collect();
        let ids: BTreeSet<ShardId> = reports.iter().map(|report| report.shard).collect();
        self.0.retain(|id, _| ids.contains(id));
        reports
    }

    /// The work of these shards, as far as it is known.
    pub(super) fn work_of(&self, reports: &[ShardReport]) -> BTreeMap<ShardId, Work> {
        reports
            .iter()
            .filter_map(|report| Some((report.shard, self.0.get(&report.shard)?.rates.work()?)))
            .collect()
    }

    /// For those of these shards that have old versions.
    pub(super) fn old_version_bytes_of(&self, reports: &[ShardReport]) -> BTreeMap<ShardId, u64> {
        let all = reports
            .iter()
            .filter_map(|report| Some((report.shard, self.0.get(&report.shard)?.old_version_bytes)));
        all.filter(|(_, bytes)| *bytes > 0).collect()
    }

    /// For those of these shards that have keys with a time to live.
    pub(super) fn expiring_keys_of(&self, reports: &[ShardReport]) -> BTreeMap<ShardId, u64> {
        let all = reports
            .iter()
            .filter_map(|report| Some((report.shard, self.0.get(&report.shard)?.expiring_keys)));
        all.filter(|(_, keys)| *keys > 0).collect()
    }

    /// Takes the samples of requests of these shards.
    pub(super) fn take_requests(&mut self, reports: &[ShardReport]) -> BTreeMap<ShardId, RequestSample> {
        let take =
            |report: &ShardReport| Some((report.shard, self.0.get_mut(&report.shard)?.requests.take()?));
        reports.iter().filter_map(take).collect()
    }

    fn report(&mut self, replica: &Replica, now: Instant, sample_bytes_left: &mut usize) -> ShardReport {
        let row = replica.reader().row();
        let shard = row.descriptor.id;
        // The leader of the parent also leads the new shard, whose load has been on this node for as long.
        let parent = row.split_origin.and_then(|split_origin| self.0.get(&split_origin.parent));
        let since = parent.map_or(now, |parent| parent.since);
        let bounds = row.descriptor.epoch.bounds;
        let lead = self.0.entry(shard).or_insert_with(|| LedShard {
            since,
            rates: Rates::begin(replica.load_counter(), now),
            bounds,
            old_version_bytes: 0,
            expiring_keys: 0,
            requests: None,
        });
        lead.old_version_bytes = replica.reader().old_version_bytes();
        lead.expiring_keys = replica.expiring_keys(bounds);
        if std::mem::replace(&mut lead.bounds, bounds) != bounds {
            lead.rates = Rates::begin(replica.load_counter(), now);
        }
        let load = lead.rates.update(replica.load_counter(), now);
        let (sample, requests) = samples(replica.load_counter(), load, sample_bytes_left).unzip();
        lead.requests = requests;

        // From the same row as the epoch. The log may be ahead, and no longer list a learner that the descriptor still has.
        let membership = Membership::decode(&row.applied.membership).unwrap_or_default();
        let progress = replica.group().progress();
        ShardReport {
            shard,
            epoch: row.descriptor.epoch,
            leader: replica.group().replica(),
            term: progress.term,
            led_for: now.saturating_duration_since(lead.since),
            learners: membership.learners(),
            lags: progress.lags,
            size: row.size,
            load,
            sample: sample.unwrap_or_default(),
        }
    }
}

/// Both samples of a shard, or none: with the keys alone, placement would split it without regard to its writes.
fn samples(counter: &LoadCounter, load: Load, bytes_left: &mut usize) -> Option<(Vec<Key>, RequestSample)> {
    if load.operations < SAMPLED_FROM {
        return Some((Vec::new(), RequestSample::default()));
    }

    let keys = counter.sample();
    let requests = counter.recent_requests();
    let bytes: usize = keys.iter().chain(requests.requests.iter().flatten()).map(|key| key.len() + 8).sum();
    *bytes_left = bytes_left.checked_sub(bytes)?;
    Some((keys, requests))
}

/// Smoothed rates, computed from totals that are read at intervals.
struct Rates {
    began: Instant,
    updated: Instant,
    totals: Load,
    work_totals: Work,
    load: MovingAverage,
    reads: MovingAverage,
    writes: MovingAverage,
}

impl Rates {
    fn begin(counter: &LoadCounter, now: Instant) -> Rates {
        let average = MovingAverage::over(RATE_TIME);
        Rates {
            began: now,
            updated: now,
            totals: counter.totals(),
            work_totals: counter.work_totals(),
            load: average,
            reads: average,
            writes: average,
        }
    }

    fn update(&mut self, counter: &LoadCounter, now: Instant) -> Load {
        let interval = now - std::mem::replace(&mut self.updated, now);
        let totals = std::mem::replace(&mut self.totals, counter.totals());
        let work_totals = std::mem::replace(&mut self.work_totals, counter.work_totals());

        self.load.add_rise(totals, self.totals, interval);
        self.reads.add_rise(work_totals.reads, self.work_totals.reads, interval);
        self.writes.add_rise(work_totals.writes, self.work_totals.writes, interval);
        self.load.load()
    }

    fn work(&self) -> Option<Work> {
        if self.updated < self.began + MEASURED_AFTER {
            return None;
        }
        Some(Work { reads: self.reads.load(), writes: self.writes.load() })
    }
}

/// The share of the time that the busiest replica spends applying entries.
#[derive(Default)]
pub(super) struct ApplyTimes {
    measured: Option<Instant>,
    percent: u64,
}

impl ApplyTimes {
    /// Measures if that is due, and returns the share in percent.
    pub(super) fn update(&mut self, registry: &Registry, now: Instant) -> u64 {
        let interval = now - *self.measured.get_or_insert(now);
        if interval >= RATE_TIME {
            let longest =
                registry.groups().iter().map(|group| group.take_apply_time()).max().unwrap_or_default();
            self.percent = (100.0 * longest.div_duration_f64(interval)).min(100.0) as u64;
            self.measured = Some(now);
        }
        self.percent
    }
}
