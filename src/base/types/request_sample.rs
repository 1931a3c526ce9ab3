//! A sample of whole requests, which shows which keys are written together. Pure.

use crate::types::key::Key;
use crate::types::request::{Mutation, Write};

/// A write that changes more keys counts as a request for one key. Imports group their keys by shard, so a split does not
/// make their writes cross a border.
pub const CHANGED_KEYS_MAX: usize = 16;
/// The keys that stand for one write in a sample.
pub const REQUEST_KEYS_MAX: usize = 4;

/// Randomly selected requests of the last seconds. A write is sampled once, by the leader of its first shard.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequestSample {
    /// The rate of all requests for which the sample stands.
    pub per_second: u64,
    /// The keys of each request: at least one, in ascending order. Those of a write can be in other shards.
    pub requests: Vec<Vec<Key>>,
}

impl RequestSample {
    /// The requests per second for which each sampled one stands.
    pub fn rate_of_each(&self) -> f64 {
        self.per_second as f64 / self.requests.len().max(1) as f64
    }
}

/// The keys that stand for a write: its lowest, its highest, and some between them. Keys of conditions count.
pub fn keys_of(write: &Write) -> Vec<&Key> {
    let operations = write.operations();
    if operations.is_empty() || operations.len() > CHANGED_KEYS_MAX {
        return vec![write.first_key()];
    }

    let checked = write.conditions().map(|(_, condition)| condition.key());
    let range_starts = write.ranges().map(|(_, range)| &range.start);
    let mut keys: Vec<&Key> =
        operations.iter().map(Mutation::key).chain(checked).chain(range_starts).collect();
    keys.sort_unstable();
    keys.dedup();
    if keys.len() <= REQUEST_KEYS_MAX {
        return keys;
    }

    (0..REQUEST_KEYS_MAX).map(|part| keys[part * (keys.len() - 1) / (REQUEST_KEYS_MAX - 1)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::RequestId;
    use crate::types::request::{KeyCondition, WriteKind};

    /// Each letter is a key.
    fn sampled(checked: &str, changed: &str) -> String {
        let key = |letter| Key::from(vec![letter]);
        let conditions = checked.bytes().map(|letter| KeyCondition::Exists { key: key(letter) }).collect();
        let operations = changed.bytes().map(|letter| Mutation::Delete { key: key(letter) }).collect();
        let write = Write { id: RequestId::default(), kind: WriteKind::Keys { conditions, operations } };
        keys_of(&write).into_iter().map(|key| char::from(key[0])).collect()
    }

    #[test]
    fn a_write_is_sampled_with_its_lowest_and_highest_key_unless_it_changes_many() {
        assert_eq!(sampled("m", "m"), "m");
        assert_eq!(sampled("z", "ma"), "amz");
        assert_eq!(sampled("", "ponmlkjihgfedcba"), "afkp");
        assert_eq!(sampled("", "qponmlkjihgfedcba"), "q");
    }
}
