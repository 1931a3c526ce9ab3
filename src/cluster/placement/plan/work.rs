//! Estimates the work of a shard with any borders, from samples of whole requests. Pure.
//!
//! A write with keys in several shards needs intents and further log entries. So a border can raise the work of all shards
//! together, and even that of the busiest one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_base::types::policy::Policy;
use quorate_base::types::request_sample::RequestSample;
use quorate_base::types::{Key, KeyRange, ShardId};

use crate::placement::shard::ShardView;
use crate::placement::view::View;

/// The work of a crossing write in each of its shards, as a multiple of the same write in one shard. Measured with two shards.
const CROSSING_TIMES: f64 = 1.6;
/// The work of both halves together, as a multiple of the present work, if they must share nodes. Followers work too, so more
/// than this would use up what a second leader gains.
const SHARED_TOTAL_MAX: f64 = 1.15;
/// The keys that are compared for a split.
const CANDIDATES_MAX: usize = 32;

/// A sampled request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request<'a> {
    /// At least one, in ascending order.
    keys: &'a [Key],
    /// The operations per second for which it stands. Each key counts, as in the load of a node.
    weight: f64,
}

impl<'a> Request<'a> {
    pub(super) fn keys(self) -> &'a [Key] {
        self.keys
    }

    pub(super) fn has_several_keys(&self) -> bool {
        self.keys.len() > 1
    }

    pub(super) fn lowest_key(&self) -> &'a Key {
        &self.keys[0]
    }

    pub(super) fn highest_key(&self) -> &'a Key {
        &self.keys[self.keys.len() - 1]
    }

    fn is_within(&self, range: &KeyRange) -> bool {
        self.keys.iter().all(|key| range.contains(key))
    }
}

/// The work that the requests would cause in a shard with this range.
pub(super) fn work(requests: &[Request<'_>], range: &KeyRange) -> f64 {
    let work_of = |request: &Request<'_>| match request.keys.iter().filter(|key| range.contains(key)).count()
    {
        0 => 0.0,
        inside if inside == request.keys.len() => request.weight,
        _ => request.weight * CROSSING_TIMES,
    };
    requests.iter().map(work_of).sum()
}

/// The samples of all shards at one time. A write is in the sample of its first shard, but is work in the others too.
pub(super) struct Samples<'a> {
    sample_of: SampleOf,
    /// The writes with keys outside of the shard that has sampled them.
    crossing: Vec<Request<'a>>,
    /// For each shard, the indexes of those with a key in it.
    crossing_by_shard: BTreeMap<ShardId, BTreeSet<usize>>,
}

/// Selects one of the samples of a shard.
type SampleOf = fn(&ShardView) -> &Option<Arc<RequestSample>>;

impl<'a> Samples<'a> {
    pub(super) fn of(view: &'a View, sample_of: SampleOf) -> Samples<'a> {
        let crossing_in = |shard: &'a ShardView| {
            let requests = sampled_by(shard, sample_of);
            requests
                .filter(|request| request.has_several_keys() && !request.is_within(&shard.descriptor.range))
        };
        let crossing: Vec<Request<'a>> = view.shards.values().flat_map(crossing_in).collect();

        let starts = if crossing.is_empty() { BTreeMap::new() } else { view.shards_by_start() };
        let mut crossing_by_shard: BTreeMap<ShardId, BTreeSet<usize>> = BTreeMap::new();
        for (index, request) in crossing.iter().enumerate() {
            let shards = request.keys.iter().filter_map(|key| starts.range::<&Key, _>(..=key).next_back());
            for (_, shard) in shards {
                crossing_by_shard.entry(shard.descriptor.id).or_default().insert(index);
            }
        }
        Samples { sample_of, crossing, crossing_by_shard }
    }

    pub(super) fn has_crossing_writes(&self) -> bool {
        !self.crossing.is_empty()
    }

    /// Whether the leader of the shard has sent a sample.
    pub(super) fn covers(&self, shard: &ShardView) -> bool {
        (self.sample_of)(shard).is_some()
    }

    /// The requests with a key in any of these shards, each once.
    pub(super) fn requests_to(&self, shards: &[&'a ShardView]) -> Vec<Request<'a>> {
        let local = shards.iter().flat_map(|shard| {
            sampled_by(shard, self.sample_of).filter(|request| request.is_within(&shard.descriptor.range))
        });
        local.chain(self.crossing_writes_to(shards)).collect()
    }

    /// Those of them that have keys in more than one shard.
    pub(super) fn crossing_writes_to(&self, shards: &[&ShardView]) -> Vec<Request<'a>> {
        let indexes = shards.iter().filter_map(|shard| self.crossing_by_shard.get(&shard.descriptor.id));
        let indexes: BTreeSet<usize> = indexes.flatten().copied().collect();
        indexes.into_iter().map(|index| self.crossing[index]).collect()
    }
}

fn sampled_by(shard: &ShardView, sample_of: SampleOf) -> impl Iterator<Item = Request<'_>> {
    sample_of(shard).iter().flat_map(|sample| {
        let rate = sample.rate_of_each();
        sample.requests.iter().map(move |keys| Request { keys, weight: rate * keys.len() as f64 })
    })
}

/// The work on both sides of a split, as shares of the work without it.
#[derive(Debug)]
pub(super) struct Halves {
    pub(super) key: Key,
    pub(super) left: f64,
    pub(super) right: f64,
}

impl Halves {
    /// `None` if the key does not divide the range, or the range has no work.
    pub(super) fn of(requests: &[Request<'_>], range: &KeyRange, key: &Key) -> Option<Halves> {
        let (left, right) = range.split_at(key.clone())?;
        let whole = Some(work(requests, range)).filter(|whole| *whole > 0.0)?;
        Some(Halves {
            key: key.clone(),
            left: work(requests, &left) / whole,
            right: work(requests, &right) / whole,
        })
    }

    pub(super) fn heavier(&self) -> f64 {
        self.left.max(self.right)
    }

    pub(super) fn total(&self) -> f64 {
        self.left + self.right
    }
}

/// What a split must achieve, in shares of the work without it.
#[derive(Debug, Clone, Copy)]
pub(super) struct SplitLimits {
    pub(super) heavier_max: f64,
    total_max: f64,
}

impl SplitLimits {
    pub(super) fn of(policy: &Policy, can_separate_halves: bool) -> SplitLimits {
        SplitLimits {
            heavier_max: 1.0 - policy.split_share_min_percent as f64 / 100.0,
            total_max: if can_separate_halves { f64::MAX } else { SHARED_TOTAL_MAX },
        }
    }

    pub(super) fn allow(self, halves: &Halves) -> bool {
        halves.heavier() <= self.heavier_max && halves.total() <= self.total_max
    }
}

/// The allowed split with the lightest heavier half.
///
/// Only the lowest key of each request is tried. Moving a border up to the next such key adds no work to either half.
pub(super) fn lightest_split(
    requests: &[Request<'_>],
    range: &KeyRange,
    limits: SplitLimits,
) -> Option<Halves> {
    let lowest = requests.iter().filter_map(|request| request.keys.iter().find(|key| range.contains(key)));
    let mut keys: Vec<&Key> = lowest.collect();
    keys.sort_unstable();
    keys.dedup();

    let candidates = keys.iter().step_by(keys.len().div_ceil(CANDIDATES_MAX).max(1));
    let splits = candidates.filter_map(|key| Halves::of(requests, range, key));
    splits
        .filter(|halves| limits.allow(halves))
        .min_by(|one, other| one.heavier().total_cmp(&other.heavier()))
}
