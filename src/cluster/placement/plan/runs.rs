//! Finds neighbours whose borders cost more than they gain, because many writes cross them. Pure.
//!
//! A *run* is a sequence of neighbours on the same nodes that would have clearly less work as one shard. It can have more than
//! two, since other keys can lie between those that are written together. Its shards are neither split for their load nor moved
//! for balance, and `merge.rs` merges them in pairs once the run is confirmed.
//!
//! Shards come to rest. A run needs more saving to be confirmed than to exist, and its writes must have crossed for
//! `merge_sustained` without interruption. There is no run if its result would be split at a border that is as costly.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quorate_base::types::policy::Policy;
use quorate_base::types::{Key, KeyRange, ShardId};

use crate::placement::plan::draft::Draft;
use crate::placement::plan::hold::Hold;
use crate::placement::plan::leaders::leader;
use crate::placement::plan::merge::{are_on_same_nodes, right_neighbour};
use crate::placement::plan::split_load::SHARD_CORES_MAX;
use crate::placement::plan::work::{Samples, SplitLimits, lightest_split, work};
use crate::placement::shard::ShardView;

/// Neighbours are a run if one sample shows this multiple of the work that they would have as one shard.
const COSTLY_TIMES: f64 = 1.25;
/// Both samples must show this multiple for a merge.
const CONFIRMED_TIMES: f64 = 1.4;
/// A split that misses its limit by less than this share of the work could be planned with another sample.
const SPLIT_MARGIN: f64 = 0.1;
/// Limits the time for planning. Longer sequences have small shards, which are merged for that reason.
const SHARDS_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Run {
    first: ShardId,
    last: ShardId,
    /// The work of its shards, as a multiple of that of one shard.
    times: f64,
    pub(super) is_confirmed: bool,
}

impl Run {
    /// Why its shards are left as they are for now.
    pub(super) fn hold(&self, policy: &Policy) -> Hold {
        Hold::CrossingWrites { first: self.first, last: self.last, needed: policy.merge_sustained }
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Run { first, last, times, .. } = self;
        write!(
            f,
            "writes that cross the borders from {first} to {last} cause {times:.1} times the work of one shard"
        )
    }
}

/// All runs, by each of their shards.
pub(super) fn find(draft: &Draft<'_>) -> BTreeMap<ShardId, Run> {
    let mut runs = BTreeMap::new();
    if draft.policy.merge_bytes.is_none() || !draft.samples.iter().any(Samples::has_crossing_writes) {
        return runs;
    }

    let starts = draft.view.shards_by_start();
    for first in starts.values().copied() {
        if runs.contains_key(&first.descriptor.id) {
            continue;
        }

        let candidates = candidates(draft, &starts, first).into_iter();
        let found = candidates.filter_map(|shards| Some((run_of(draft, &shards)?, shards)));
        if let Some((run, shards)) = found.max_by(|(one, _), (other, _)| one.times.total_cmp(&other.times)) {
            runs.extend(shards.iter().map(|shard| (shard.descriptor.id, run)));
        }
    }
    runs
}

/// The sequences from `first` on that may become one shard, and have a write with keys in their first and their last shard.
fn candidates<'a>(
    draft: &Draft<'a>,
    starts: &BTreeMap<&Key, &'a ShardView>,
    first: &'a ShardView,
) -> Vec<Vec<&'a ShardView>> {
    let writes = draft.samples.iter().flat_map(|samples| samples.crossing_writes_to(&[first]));
    let beginning_here = writes.filter(|write| first.descriptor.range.contains(write.lowest_key()));
    let highest_keys: BTreeSet<&Key> = beginning_here.map(|write| write.highest_key()).collect();
    if highest_keys.is_empty() {
        return Vec::new();
    }

    let mut shards = vec![first];
    let mut candidates = Vec::new();
    while let Some(next) = right_neighbour(starts, shards[shards.len() - 1]) {
        shards.push(next);
        if shards.len() > SHARDS_MAX || !are_on_same_nodes(draft, first, next) || !may_be_one(draft, &shards)
        {
            break;
        }

        let range = &next.descriptor.range;
        if highest_keys.range::<&Key, _>(&range.start..).next().is_some_and(|key| range.contains(key)) {
            candidates.push(shards.clone());
        }
    }
    candidates
}

/// The limits of any merge under load.
fn may_be_one(draft: &Draft<'_>, shards: &[&ShardView]) -> bool {
    let bytes: u64 = shards.iter().map(|shard| shard.bytes).sum();
    let keys: u64 = shards.iter().map(|shard| shard.keys).sum();
    draft.policy.merge_under_load_bytes.is_some_and(|max| bytes <= max)
        && keys <= draft.policy.merge_keys_max()
        && draft.view.wanted_bound(&range_of(shards)).is_none()
}

fn run_of<'a>(draft: &Draft<'a>, shards: &[&'a ShardView]) -> Option<Run> {
    let estimates = draft.samples.each_ref().map(|samples| saving_times(draft, samples, shards));
    let times = estimates.into_iter().flatten().reduce(f64::max)?;

    let is_confirmed = estimates.iter().all(|times| *times >= Some(CONFIRMED_TIMES))
        && draft.samples.iter().all(|samples| shards.iter().all(|shard| samples.covers(shard)))
        && shards.iter().any(|shard| shard.crossing_for >= draft.policy.merge_sustained);
    let first = shards[0].descriptor.id;
    let last = shards[shards.len() - 1].descriptor.id;
    Some(Run { first, last, times, is_confirmed })
}

/// The work of the shards as a multiple of that of one shard. `None` if a merge would save little, or would not last.
fn saving_times<'a>(draft: &Draft<'a>, samples: &Samples<'a>, shards: &[&'a ShardView]) -> Option<f64> {
    let requests = samples.requests_to(shards);
    let range = range_of(shards);
    let merged = Some(work(&requests, &range)).filter(|merged| *merged > 0.0)?;
    let shares: Vec<f64> =
        shards.iter().map(|shard| work(&requests, &shard.descriptor.range) / merged).collect();
    let times: f64 = shares.iter().sum();
    if times < COSTLY_TIMES {
        return None;
    }

    // Many shards can use more cores than one, although they have more work.
    let mut limits = SplitLimits::of(draft.policy, draft.separate_shards_max(shards[0]) >= 2);
    let is_heavier_than_each = shares.iter().all(|share| *share <= limits.heavier_max);
    if is_heavier_than_each && leader_cores(draft, shards) / times > SHARD_CORES_MAX {
        return None;
    }

    limits.heavier_max += SPLIT_MARGIN;
    let split = lightest_split(&requests, &range, limits);
    split.is_none_or(|halves| halves.total() < COSTLY_TIMES).then_some(times)
}

/// The cores that the leaders of the shards use for them, as far as that is measured.
fn leader_cores(draft: &Draft<'_>, shards: &[&ShardView]) -> f64 {
    shards.iter().filter_map(|shard| leader(draft, shard)?.1.cores_for(draft.load(shard).leader)).sum()
}

fn range_of(shards: &[&ShardView]) -> KeyRange {
    let start = shards[0].descriptor.range.start.clone();
    KeyRange { start, end: shards[shards.len() - 1].descriptor.range.end.clone() }
}
