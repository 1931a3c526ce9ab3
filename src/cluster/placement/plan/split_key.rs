//! Finds the key that halves the load of a shard, in samples of its requests. Pure.
//!
//! A split does not help if one key causes most of the load, or if the requests move on to ever new keys.

use quorate_base::types::Key;
use quorate_base::types::policy::Policy;

use crate::placement::plan::hold::Hold;
use crate::placement::shard::ShardView;

/// A key that divides the load now and did so earlier, and the share in percent to the left of it.
pub(super) fn lasting_key(shard: &ShardView, policy: &Policy) -> Result<(Key, u64), Hold> {
    halving_key(shard, &shard.sample, policy)?;
    let (earlier, _) = halving_key(shard, &shard.earlier_sample, policy).map_err(|_| Hold::Sampling)?;

    // Half of the usual share, so that the errors of two samples do not look like a sequence.
    let left = shard.sample.iter().filter(|key| **key < earlier).count();
    let lighter_percent = 100 * left.min(shard.sample.len() - left) / shard.sample.len();
    if 2 * (lighter_percent as u64) < policy.split_share_min_percent {
        return Err(Hold::SequentialKeys);
    }
    halving_key(shard, &[&shard.earlier_sample[..], &shard.sample].concat(), policy)
}

/// The key that divides the load most evenly, and the share in percent to the left of it.
fn halving_key(shard: &ShardView, sample: &[Key], policy: &Policy) -> Result<(Key, u64), Hold> {
    let range = &shard.descriptor.range;
    // Old samples may contain keys that the shard has lost in a split.
    let inside = sample.iter().filter(|key| range.contains(key));
    let mut sample: Vec<&Key> = inside.collect();
    sample.sort_unstable();
    if sample.len() < policy.split_samples_min.max(1) {
        return Err(Hold::TooFewSamples { known: sample.len(), needed: policy.split_samples_min });
    }
    let percent = |count: usize| count as u64 * 100 / sample.len() as u64;
    let mut best: Option<(Key, usize)> = None;
    let mut hottest: Option<(&Key, usize)> = None;
    let mut left = 0;
    for alike in sample.chunk_by(|one, other| one == other) {
        let key = alike[0];
        let lighter = |left: usize| left.min(sample.len() - left);
        if *key != range.start && best.as_ref().is_none_or(|best| lighter(left) > lighter(best.1)) {
            best = Some((key.clone(), left));
        }
        if hottest.is_none_or(|(_, count)| alike.len() > count) {
            hottest = Some((key, alike.len()));
        }
        left += alike.len();
    }
    let fair = |left: usize| percent(left.min(sample.len() - left)) >= policy.split_share_min_percent;
    match best {
        Some((key, left)) if fair(left) => Ok((key, percent(left))),
        Some(_) | None => {
            let (key, count) = hottest.expect("the sample has keys");
            Err(Hold::HotKey { key: key.clone(), percent: percent(count) })
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::shard::{Epoch, ShardDescriptor};
    use quorate_base::types::{KeyRange, ShardId};

    use super::*;

    /// The result for a sample of one-letter keys.
    fn halved(start: &'static str, sample: &str) -> Result<(Key, u64), Hold> {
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
        let at = |key: &'static str, percent| Ok((Key::from(key), percent));
        assert_eq!(halved("", "dcba"), at("c", 50));
        assert_eq!(halved("", "aabbbbbcdd"), at("c", 70));
        assert_eq!(halved("", "aaaabbbbcc"), at("b", 40));
        assert_eq!(halved("", "aaaabb"), at("b", 66));
        assert_eq!(halved("", "aabbbb"), at("b", 33));
        assert_eq!(halved("b", "abbcc"), at("c", 50), "a is not in the shard");
    }

    #[test]
    fn a_hot_key_prevents_a_split_by_load() {
        let hot = |key: &'static str, percent| Err(Hold::HotKey { key: key.into(), percent });
        assert_eq!(halved("", "kkkkkkkkkz"), hot("k", 90));
        assert_eq!(halved("", "akkkkkkkkz"), hot("k", 80));
        assert_eq!(halved("k", "kkkkkkkkkk"), hot("k", 100));
        assert_eq!(halved("", "kkkk"), hot("k", 100));
        let few = Hold::TooFewSamples { known: 3, needed: 4 };
        assert_eq!(halved("", "abc"), Err(few));
    }
}
