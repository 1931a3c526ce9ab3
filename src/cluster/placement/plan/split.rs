//! When a shard is split, and at which key. Pure.
//!
//! A large shard is split in the middle; its leader determines the key. A shard with high load is split at
//! the key that halves the load, according to a sample of the requested keys. If no key gives both halves a
//! fair share, one key causes most of the load and a split would not help.
//!
//! A split by load also needs a node with free processors. Two groups can use more processors than one, but need more
//! processor time for the same requests.

use quorate_base::types::Key;
use quorate_base::types::operator::{Action, SplitPoint};
use quorate_base::types::policy::Policy;

use crate::placement::plan::draft::{Decision, Draft, Proposal};
use crate::placement::plan::hold::{Hold, Unit};
use crate::placement::shard::ShardView;

/// Part: no keys of two placement rules in one shard, and no required boundary of a keyspace inside one.
pub(super) fn part(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    let bound = draft.view.wanted_bound(&shard.descriptor.range);
    Ok(bound.map(|bound| {
        let reason = bound.to_string();
        split(SplitPoint::Key(bound.key), reason)
    }))
}

/// Split by size.
pub(super) fn by_size(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    let (policy, of) = (draft.policy, |bytes| Unit::Bytes.of(bytes));
    let reason = if shard.bytes >= policy.split_bytes {
        format!("it has {}, the limit is {}", of(shard.bytes), of(policy.split_bytes))
    } else if shard.keys >= policy.split_keys {
        format!("it has {} keys, the limit is {}", shard.keys, policy.split_keys)
    } else {
        return Ok(None);
    };
    if shard.keys == 1 {
        return Err(Hold::OneKey);
    }
    check_whole(draft, shard)?;
    Ok(Some(split(SplitPoint::Middle, reason)))
}

/// Split by load.
pub(super) fn by_load(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    let policy = draft.policy;
    if !shard.is_busy(policy) {
        return Ok(None);
    }
    if shard.busy_for < policy.split_sustained {
        return Err(Hold::HighLoadTooShort { busy_for: shard.busy_for, needed: policy.split_sustained });
    }
    check_whole(draft, shard)?;
    check_processors(draft, shard)?;
    let (key, percent) = halving_key(shard, policy)?;
    let (cost, max) = (shard.load.cost(policy), policy.split_operations);
    let reason = format!("it has {cost} operations/s, the limit is {max}; {percent} % are left of the key");
    Ok(Some(split(SplitPoint::Key(key), reason)))
}

fn check_whole(draft: &Draft<'_>, shard: &ShardView) -> Result<(), Hold> {
    match draft.view.whole_keyspace(&shard.descriptor.range) {
        Some(keyspace) => Err(Hold::WholeKeyspace(keyspace.name.to_string())),
        None => Ok(()),
    }
}

/// Nodes that have not reported the use of their processors count as free.
fn check_processors(draft: &Draft<'_>, shard: &ShardView) -> Result<(), Hold> {
    let Some(max) = draft.policy.split_processor_percent else {
        return Ok(());
    };
    let suitable = draft.view.nodes.values().filter(|node| {
        let fitness = node.fitness(shard.descriptor.id, draft.policy);
        fitness.is_ok()
    });
    match suitable.map(|node| node.processor_percent.unwrap_or(0)).min() {
        Some(percent) if percent >= max => Err(Hold::BusyProcessors { percent, max }),
        Some(_) | None => Ok(()),
    }
}

/// The key that divides the load most evenly, and the share in percent to the left of it.
fn halving_key(shard: &ShardView, policy: &Policy) -> Result<(Key, u64), Hold> {
    let range = &shard.descriptor.range;
    // Old samples may contain keys that the shard has lost in a split.
    let inside = shard.sample.iter().filter(|key| range.contains(key));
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

fn split(at: SplitPoint, reason: String) -> Proposal {
    let action = Action::Split { at };
    Proposal { action, reason }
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
        halving_key(&shard, &policy)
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
