//! Shards cover the key space without gaps or overlaps. Pure.

use crate::invariants::Violation;
use quorate::types::shard::ShardDescriptor;

/// Checks the shards as reported by their leaders. No split or merge may be in progress.
pub fn cover(shards: &[ShardDescriptor]) -> Result<(), Violation> {
    let mut sorted: Vec<&ShardDescriptor> = shards.iter().collect();
    sorted.sort_by(|left, right| left.range.start.cmp(&right.range.start));
    let mut reached = Some(bytes::Bytes::new());
    for shard in sorted {
        if reached.as_ref() != Some(&shard.range.start) {
            return Err(format!(
                "{} starts at {:?}, but the shard before it ends at {reached:?}",
                shard.id, shard.range.start
            ));
        }
        reached = shard.range.end.clone();
    }
    match reached {
        None => Ok(()),
        Some(end) => Err(format!("no shard has the keys from {end:?}")),
    }
}

/// Checks that no two replicas of a node contain the same key.
pub fn disjoint(replicas: &[ShardDescriptor]) -> Result<(), Violation> {
    for (nth, one) in replicas.iter().enumerate() {
        let overlapping = |other: &&ShardDescriptor| other.range.overlaps(&one.range);
        if let Some(other) = replicas[nth + 1..].iter().find(overlapping) {
            return Err(format!(
                "{} with {:?} and {} with {:?} overlap",
                one.id, one.range, other.id, other.range
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use quorate::types::shard::Epoch;
    use quorate::types::{KeyRange, ShardId};

    fn shard(id: u64, start: &'static str, end: Option<&'static str>) -> ShardDescriptor {
        ShardDescriptor {
            id: ShardId(id),
            range: KeyRange { start: Bytes::from(start), end: end.map(Bytes::from) },
            epoch: Epoch::default(),
            replicas: Vec::new(),
        }
    }

    #[test]
    fn the_key_space_is_covered_exactly_once() {
        assert_eq!(cover(&[shard(2, "m", None), shard(1, "", Some("m"))]), Ok(()));
        assert!(cover(&[shard(1, "", Some("m"))]).is_err());
        assert!(cover(&[shard(1, "", Some("m")), shard(2, "n", None)]).is_err());
        assert!(cover(&[shard(1, "", Some("m")), shard(2, "k", None)]).is_err());
        assert!(cover(&[shard(1, "a", None)]).is_err());
    }

    #[test]
    fn the_replicas_of_a_node_do_not_overlap() {
        assert_eq!(disjoint(&[shard(2, "m", None), shard(1, "", Some("k"))]), Ok(()));
        assert!(disjoint(&[shard(1, "", Some("m")), shard(2, "k", None)]).is_err());
    }
}
