//! The last hour of the cluster, as one node keeps it in memory for the console. Pure.
//!
//! Each node keeps copies of the samples of all nodes. So the requests of a lost node stay in the history, and a restarted
//! node gets the history back. The history ends only if all nodes stop at once. `ports/monitoring/history_driver.rs` fills it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_api::standby_record::Progress;
use quorate_base::types::report::Load;
use quorate_base::types::samples::{HistoryPart, HistoryQuery, NodeFacts, SAMPLE_TIME, Sample, Traffic};
use quorate_base::types::{Key, NodeId, ShardId, Timestamp};

pub const SAMPLE_MS: u64 = SAMPLE_TIME.as_millis() as u64;
const KEPT_MS: u64 = 60 * 60 * 1_000;
/// Loads of shards in the samples of all nodes for one time, which limits them to 5 MB. Full: the shards with the least
/// load are left out.
const LOADS_MAX: usize = 512;

/// Has at most one sample of each node and time, so a sample that arrives twice counts once.
#[derive(Debug, Default)]
pub struct History {
    samples: BTreeMap<NodeId, BTreeMap<u64, Sample>>,
    /// The first keys of the shards in the samples.
    shard_starts: BTreeMap<ShardId, Key>,
    /// Of the nodes that have ever answered.
    pub facts: BTreeMap<NodeId, NodeFacts>,
    /// The end of the last samples for which all nodes were asked. Later sums would be too low.
    pub complete_ms: u64,
    /// If the cluster is a standby: its progress, and when that was read.
    pub standby: Option<(Progress, u64)>,
}

/// What all nodes have done during one [`SAMPLE_TIME`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ClusterSample {
    pub traffic: Traffic,
    /// By the shard that has the keys now.
    pub loads: BTreeMap<ShardId, Load>,
    pub newest_shard: ShardId,
    /// Members with earlier samples, but without one for this time.
    pub missing: Vec<NodeId>,
}

impl History {
    /// Adds what a node has measured or sent.
    pub fn add(&mut self, from: NodeId, part: HistoryPart) {
        self.facts.insert(from, part.facts);
        self.shard_starts.extend(part.shard_starts);
        for sample in part.samples {
            self.samples.entry(sample.node).or_default().entry(sample.end_ms).or_insert(sample);
        }
    }

    /// Records that a node has sent no history.
    pub fn add_silence(&mut self, node: NodeId) {
        if let Some(facts) = self.facts.get_mut(&node) {
            (facts.memory_bytes, facts.watches) = (None, None);
        }
    }

    /// Records that all nodes were asked for their samples up to `end_ms`. Removes old samples, and those of wrong clocks.
    pub fn complete(&mut self, end_ms: u64) {
        self.complete_ms = end_ms;
        let kept = end_ms.saturating_sub(KEPT_MS) + 1..=end_ms + SAMPLE_MS;
        self.samples.values_mut().for_each(|samples| samples.retain(|end_ms, _| kept.contains(end_ms)));
        self.samples.retain(|_, samples| !samples.is_empty());
        let used = shards_in(self.samples.values().flat_map(BTreeMap::values));
        self.shard_starts.retain(|shard, _| used.contains(shard));
    }

    /// The question to a node for what is missing here.
    pub fn query(&self, asked: NodeId, with_copies: bool) -> HistoryQuery {
        let wanted = self.samples.iter().filter(|(node, _)| with_copies || **node == asked);
        let known = wanted.filter_map(|(node, samples)| {
            Some((*node, (*samples.first_key_value()?.0, *samples.last_key_value()?.0)))
        });
        HistoryQuery { known: known.collect(), with_copies }
    }

    /// The answer of the node `me` to another node.
    pub fn part(&self, me: NodeId, query: &HistoryQuery) -> HistoryPart {
        let is_lacking = |sample: &&Sample| {
            query
                .known
                .get(&sample.node)
                .is_none_or(|(first, last)| !(first..=last).contains(&&sample.end_ms))
        };
        let wanted = self.samples.iter().filter(|(node, _)| query.with_copies || **node == me);
        let samples: Vec<Sample> =
            wanted.flat_map(|(_, all)| all.values()).filter(is_lacking).cloned().collect();
        let shards = shards_in(&samples).into_iter();
        let starts = shards.filter_map(|shard| Some((shard, self.shard_starts.get(&shard)?.clone())));
        let facts = self.facts.get(&me).cloned().unwrap_or_default();
        HistoryPart { facts, shard_starts: starts.collect(), samples }
    }

    /// The time of the last complete backup that any node knows.
    pub fn last_backup_ms(&self) -> Option<u64> {
        self.facts.values().filter_map(|facts| facts.last_backup_ms).max()
    }

    /// `None` unless the cluster is a standby with a complete copy.
    pub fn standby_behind_ms(&self) -> Option<u64> {
        let (progress, read_ms) = self.standby.as_ref()?;
        (progress.complete != Timestamp::ZERO).then(|| read_ms.saturating_sub(progress.complete.wall_ms()))
    }

    pub fn has_samples_of(&self, node: NodeId) -> bool {
        self.samples.contains_key(&node)
    }

    /// The complete sums that end after `after_ms`, by their end. `locate` returns the shard that has a key now.
    pub fn sums(
        &self,
        after_ms: u64,
        members: &[NodeId],
        locate: impl Fn(&Key) -> Option<ShardId>,
    ) -> BTreeMap<u64, ClusterSample> {
        let current: BTreeMap<ShardId, ShardId> =
            self.shard_starts.iter().filter_map(|(shard, start)| Some((*shard, locate(start)?))).collect();
        let mut sums: BTreeMap<u64, ClusterSample> = BTreeMap::new();
        let samples = self.samples.values().flat_map(BTreeMap::values);
        for sample in samples.filter(|sample| after_ms < sample.end_ms && sample.end_ms <= self.complete_ms) {
            sums.entry(sample.end_ms).or_default().add(sample, &current);
        }
        for (end_ms, sum) in &mut sums {
            sum.missing = members.iter().copied().filter(|node| self.is_missing(*node, *end_ms)).collect();
        }
        sums
    }

    fn is_missing(&self, node: NodeId, end_ms: u64) -> bool {
        let last = self.samples.get(&node).and_then(|samples| samples.range(..=end_ms).next_back());
        last.is_some_and(|(last_ms, _)| *last_ms < end_ms)
    }
}

impl ClusterSample {
    fn add(&mut self, sample: &Sample, current: &BTreeMap<ShardId, ShardId>) {
        self.traffic.add(&sample.traffic);
        self.newest_shard = self.newest_shard.max(sample.newest_shard);
        for (shard, load) in &sample.loads {
            let sum = self.loads.entry(*current.get(shard).unwrap_or(shard)).or_default();
            sum.operations = sum.operations.saturating_add(load.operations);
            sum.bytes = sum.bytes.saturating_add(load.bytes);
        }
    }
}

/// The loads for the sample of one of `nodes` nodes. `totals` are the counters of the shards that it leads, and `before`
/// those of its previous sample.
pub fn busiest(
    totals: impl Iterator<Item = (ShardId, Load)>,
    before: &BTreeMap<ShardId, Load>,
    nodes: usize,
) -> Vec<(ShardId, Load)> {
    // The counters of a replica that was replaced begin at zero.
    let rate = |now: u64, before: u64| now.checked_sub(before).unwrap_or(now).div_ceil(SAMPLE_TIME.as_secs());
    let loads = totals.map(|(shard, now)| {
        let before = before.get(&shard).copied().unwrap_or_default();
        (
            shard,
            Load {
                operations: rate(now.operations, before.operations),
                bytes: rate(now.bytes, before.bytes),
            },
        )
    });
    let mut loads: Vec<(ShardId, Load)> = loads.filter(|(_, load)| load.operations > 0).collect();
    loads.sort_by_key(|(_, load)| Reverse(load.operations));
    loads.truncate(LOADS_MAX.div_ceil(nodes.max(1)));
    loads.shrink_to_fit();
    loads
}

fn shards_in<'a>(samples: impl IntoIterator<Item = &'a Sample>) -> BTreeSet<ShardId> {
    samples.into_iter().flat_map(|sample| &sample.loads).map(|(shard, _)| *shard).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
    const LOAD: Load = Load { operations: 2, bytes: 30 };

    /// Adds a sample with one rejected request, and with load on a shard that has the number of the node.
    fn record(history: &mut History, node: u64, end_s: u64) {
        let (traffic, shard) = (Traffic { rejected: 1, ..Traffic::default() }, ShardId(node));
        let loads = vec![(shard, LOAD)];
        let sample =
            Sample { node: NodeId(node), end_ms: end_s * 1_000, traffic, loads, newest_shard: shard };
        let shard_starts = [(shard, Key::from(format!("k{node}")))].into();
        history.add(NodeId(node), HistoryPart { samples: vec![sample], shard_starts, ..Default::default() });
    }

    /// Returns the number of samples that were sent.
    fn copy(to: &mut History, (node, from): (u64, &History), with_copies: bool) -> usize {
        let part = from.part(NodeId(node), &to.query(NodeId(node), with_copies));
        let count = part.samples.len();
        to.add(NodeId(node), part);
        count
    }

    fn shown(history: &History) -> Vec<String> {
        let line = |(end_ms, sum): (u64, ClusterSample)| {
            let missing: String = sum.missing.iter().map(|node| format!(" without {node}")).collect();
            format!("{} s: {}{missing}", end_ms / 1_000, sum.traffic.rejected)
        };
        history.sums(0, &MEMBERS, |_| None).into_iter().map(line).collect()
    }

    #[test]
    fn a_restarted_node_gets_back_its_own_samples_and_those_of_a_lost_node() {
        let [mut survivor, mut restarted] = [History::default(), History::default()];
        for (node, end_s) in [(1, 10), (2, 10), (3, 10), (1, 20), (2, 20), (1, 30), (1, 40)] {
            record(&mut survivor, node, end_s);
        }
        record(&mut restarted, 2, 40);
        assert_eq!(copy(&mut restarted, (1, &survivor), false), 4);
        assert_eq!(copy(&mut restarted, (1, &survivor), true), 3);
        assert_eq!(copy(&mut restarted, (1, &survivor), true), 0);
        restarted.complete(40_000);
        let expected =
            ["10 s: 3", "20 s: 2 without n3", "30 s: 1 without n2 without n3", "40 s: 2 without n3"];
        assert_eq!(shown(&restarted), expected);
    }

    #[test]
    fn sums_cover_one_hour_count_a_sample_once_and_wait_for_all_nodes() {
        let mut history = History::default();
        for (node, end_s) in [(2, 10), (1, 20), (1, 20), (1, 3_610), (1, 3_620), (1, 99_990)] {
            record(&mut history, node, end_s);
        }
        history.complete(3_610_000);
        assert_eq!(shown(&history), ["20 s: 1", "3610 s: 1"]);
        assert_eq!(history.query(NodeId(1), true).known, [(NodeId(1), (20_000, 3_620_000))].into());
        assert_eq!(history.shard_starts.len(), 1);
    }

    #[test]
    fn the_load_of_a_merged_shard_belongs_to_the_shard_that_has_its_keys() {
        let mut history = History::default();
        record(&mut history, 1, 10);
        record(&mut history, 2, 10);
        history.complete(10_000);
        let sums = history.sums(0, &MEMBERS, |_| Some(ShardId(1)));
        assert_eq!(sums[&10_000].loads, [(ShardId(1), Load { operations: 4, bytes: 60 })].into());
    }

    #[test]
    fn a_sample_has_the_rates_of_the_busiest_shards() {
        let total = |shard, operations| (ShardId(shard), Load { operations, bytes: 0 });
        let before = [total(1, 100), total(2, 100), total(3, 900)].into();
        let now = [total(1, 100), total(2, 101), total(3, 50), total(4, 200)];
        assert_eq!(busiest(now.into_iter(), &before, 1), [total(4, 20), total(3, 5), total(2, 1)]);
        assert_eq!(busiest(now.into_iter(), &before, LOADS_MAX), [total(4, 20)]);
    }
}
