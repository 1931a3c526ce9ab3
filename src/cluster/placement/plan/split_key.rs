//! Finds the key at which a shard is split for its load, in samples of its requests. Pure.
//!
//! A split does not help if one key causes most of the load, if the requests move on to ever new keys, or if many writes would
//! cross the new border.

use quorate_base::types::Key;
use quorate_base::types::key::shortest_between;
use quorate_base::types::policy::Policy;

use crate::placement::plan::draft::Draft;
use crate::placement::plan::hold::Hold;
use crate::placement::plan::work::{Halves, Request, SplitLimits, lightest_split};
use crate::placement::shard::ShardView;

/// A key at which a shard can be split.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SplitKey {
    pub(super) key: Key,
    /// The share of the load to the left of the key.
    pub(super) left_percent: u64,
}

/// The shortest key that divides the samples as the best sampled key does. Users without the right to read see borders.
pub(super) fn split_key(draft: &Draft<'_>, shard: &ShardView) -> Result<SplitKey, Hold> {
    let SplitKey { key, left_percent } = best_sampled_key(draft, shard)?;

    let requests = draft.samples.iter().flat_map(|samples| samples.requests_to(&[shard]));
    let sampled = requests.flat_map(Request::keys).chain(&shard.sample).chain(&shard.earlier_sample);
    let before = sampled.filter(|other| **other < key).fold(&shard.descriptor.range.start, Ord::max);
    Ok(SplitKey { key: shortest_between(before, &key), left_percent })
}

/// A key that makes the busiest part of the shard clearly lighter, according to the present and the earlier sample.
fn best_sampled_key(draft: &Draft<'_>, shard: &ShardView) -> Result<SplitKey, Hold> {
    // Halves would only delay the merge, which saves more.
    if let Some(run) = draft.run_with(shard) {
        return Err(run.hold(draft.policy));
    }

    let halving = stable_halving_key(shard, draft.policy)?;
    let samples = draft.samples.each_ref().map(|samples| samples.requests_to(&[shard]));
    if shard.requests.is_none() || !samples.iter().flatten().any(Request::has_several_keys) {
        return Ok(halving);
    }
    if samples.iter().any(Vec::is_empty) {
        return Err(Hold::Sampling);
    }

    let range = &shard.descriptor.range;
    let limits = SplitLimits::of(draft.policy, can_separate_halves(draft, shard));
    let best = lightest_split(&samples.concat(), range, limits).ok_or(Hold::DistantKeys)?;
    let helps =
        |requests: &Vec<_>| Halves::of(requests, range, &best.key).is_some_and(|it| limits.allow(&it));
    if !samples.iter().all(helps) {
        return Err(Hold::DistantKeys);
    }
    Ok(SplitKey { left_percent: (100.0 * best.left / best.total()) as u64, key: best.key })
}

/// Whether there are enough nodes to give each half its own, beside those that the load of the other shards needs.
fn can_separate_halves(draft: &Draft<'_>, shard: &ShardView) -> bool {
    let half = draft.load(shard).leader.max(1) as f64 / 2.0;
    let all: u64 = draft.view.shards.values().map(|other| draft.load(other).leader).sum();
    (all as f64 / half).round() <= draft.separate_shards_max(shard) as f64
}

/// A key that divides the operations now and also did so in the earlier sample.
fn stable_halving_key(shard: &ShardView, policy: &Policy) -> Result<SplitKey, Hold> {
    // Each sample must allow a split on its own.
    halving_key(shard, &shard.sample, policy)?;
    let earlier = halving_key(shard, &shard.earlier_sample, policy).map_err(|_| Hold::Sampling)?;

    // The earlier key must still divide the current sample. Half of the usual share is enough, so that
    // sampling errors do not look like sequential keys.
    let left = shard.sample.iter().filter(|key| **key < earlier.key).count();
    let lighter_percent = 100 * left.min(shard.sample.len() - left) / shard.sample.len();
    if 2 * (lighter_percent as u64) < policy.split_share_min_percent {
        return Err(Hold::SequentialKeys);
    }

    let both_samples = [&shard.earlier_sample[..], &shard.sample].concat();
    halving_key(shard, &both_samples, policy)
}

/// The key that divides a sample most evenly.
fn halving_key(shard: &ShardView, sample: &[Key], policy: &Policy) -> Result<SplitKey, Hold> {
    let range = &shard.descriptor.range;
    // Old samples may contain keys that the shard has lost in a split.
    let mut sample: Vec<&Key> = sample.iter().filter(|key| range.contains(key)).collect();
    sample.sort_unstable();
    if sample.len() < policy.split_samples_min.max(1) {
        return Err(Hold::TooFewSamples { known: sample.len(), needed: policy.split_samples_min });
    }

    let percent = |count: usize| count as u64 * 100 / sample.len() as u64;
    let lighter_half = |left: usize| left.min(sample.len() - left);

    let mut best: Option<(Key, usize)> = None;
    let mut hottest = 0;
    let mut left = 0;
    for occurrences in sample.chunk_by(|one, other| one == other) {
        let key = occurrences[0];
        // A split at the start of the range would leave the left half empty.
        if *key != range.start
            && best.as_ref().is_none_or(|(_, best_left)| lighter_half(left) > lighter_half(*best_left))
        {
            best = Some((key.clone(), left));
        }
        hottest = occurrences.len().max(hottest);
        left += occurrences.len();
    }

    if let Some((key, left)) = best
        && percent(lighter_half(left)) >= policy.split_share_min_percent
    {
        return Ok(SplitKey { key, left_percent: percent(left) });
    }

    Err(Hold::HotKey { percent: percent(hottest) })
}

#[cfg(test)]
mod tests {
    use quorate_base::types::shard::{Epoch, ShardDescriptor};
    use quorate_base::types::{KeyRange, ShardId};

    use super::*;

    /// The result for a sample of one-letter keys.
    fn halved(start: &'static str, sample: &str) -> Result<SplitKey, Hold> {
        let mut shard = ShardView::new(ShardDescriptor {
            id: ShardId(1),
            range: KeyRange { start: start.into(), end: None },
            epoch: Epoch::default(),
            replicas: Vec::new(),
        });
        shard.sample = sample.bytes().map(|letter| vec![letter].into()).collect();
        let policy = Policy { split_samples_min: 4, ..Policy::default() };
        halving_key(&shard, &shard.sample, &policy)
    }

    #[test]
    fn the_key_that_halves_the_load_is_found_in_an_unordered_sample() {
        let at = |key: &'static str, left_percent| Ok(SplitKey { key: Key::from(key), left_percent });
        assert_eq!(halved("", "dcba"), at("c", 50));
        assert_eq!(halved("", "aabbbbbcdd"), at("c", 70));
        assert_eq!(halved("", "aaaabbbbcc"), at("b", 40));
        assert_eq!(halved("", "aaaabb"), at("b", 66));
        assert_eq!(halved("", "aabbbb"), at("b", 33));
        assert_eq!(halved("b", "abbcc"), at("c", 50), "a is not in the shard");
    }

    #[test]
    fn a_hot_key_prevents_a_split_by_load() {
        let hot = |percent| Err(Hold::HotKey { percent });
        assert_eq!(halved("", "kkkkkkkkkz"), hot(90));
        assert_eq!(halved("", "akkkkkkkkz"), hot(80));
        assert_eq!(halved("k", "kkkkkkkkkk"), hot(100));
        assert_eq!(halved("", "kkkk"), hot(100));
        let few = Hold::TooFewSamples { known: 3, needed: 4 };
        assert_eq!(halved("", "abc"), Err(few));
    }
}
