//! Splits the keys of a batch read by shard, and returns the results in the requested order. Pure.

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::BatchGet;
use quorate_base::types::request::{Answered, ReadKind, StoredValue};
use quorate_base::types::{Key, KeyRange, Timestamp};

/// A batch read in progress.
#[derive(Debug)]
pub struct BatchRead {
    requested: BatchGet,
    /// The result for each key, in the requested order. The outer `None` means that there is no response yet.
    found: Vec<Option<Option<StoredValue>>>,
    answered: Vec<Answered>,
    /// The keys of each response, and the timestamp at which they were read.
    parts: Vec<(Vec<Key>, Timestamp)>,
}

/// The keys that are read from one shard.
#[derive(Debug)]
pub struct KeyGroup {
    /// The request for the shard.
    pub get: BatchGet,
    indexes: Vec<usize>,
    /// The key range of the shard; `None` if the shard is unknown.
    range: Option<KeyRange>,
}

impl BatchRead {
    /// A batch read without results.
    pub fn new(requested: BatchGet) -> BatchRead {
        BatchRead {
            found: vec![None; requested.keys.len()],
            answered: Vec::new(),
            parts: Vec::new(),
            requested,
        }
    }

    /// The keys without a result, grouped by shard. `shard_of` returns the range of the shard that contains a
    /// key. Keys of unknown shards form one group.
    pub fn groups(&self, mut shard_of: impl FnMut(&Key) -> Option<KeyRange>) -> Vec<KeyGroup> {
        let mut groups: Vec<KeyGroup> = Vec::new();
        for (index, key) in self.requested.keys.iter().enumerate() {
            if self.found[index].is_some() {
                continue;
            }
            let is_in = |group: &KeyGroup| group.range.as_ref().is_some_and(|range| range.contains(key));
            let at = groups.iter().position(is_in).unwrap_or_else(|| {
                let range = shard_of(key);
                let same = groups.iter().position(|group| group.range == range);
                same.unwrap_or_else(|| {
                    groups.push(self.group(range));
                    groups.len() - 1
                })
            });
            groups[at].indexes.push(index);
            groups[at].get.keys.push(key.clone());
        }
        groups
    }

    fn group(&self, range: Option<KeyRange>) -> KeyGroup {
        KeyGroup { get: BatchGet::new(Vec::new(), self.requested.read), indexes: Vec::new(), range }
    }

    /// Adds the response for one group.
    pub fn take(
        &mut self,
        group: &KeyGroup,
        found: Vec<Option<StoredValue>>,
        answered: Vec<Answered>,
    ) -> Result<()> {
        if found.len() != group.indexes.len() {
            let (received, requested) = (found.len(), group.indexes.len());
            let reason = format!("received {received} results for {requested} keys");
            return Err(Error::Internal(reason));
        }
        for (index, found) in group.indexes.iter().zip(found) {
            self.found[*index] = Some(found);
        }
        let as_of = answered.iter().map(|answered| answered.as_of).min().unwrap_or_default();
        self.parts.push((group.get.keys.clone(), as_of));
        self.answered.extend(answered);
        Ok(())
    }

    /// The keys of each response, and the timestamp at which they were read.
    pub fn parts(&self) -> Vec<(Vec<Key>, Timestamp)> {
        self.parts.clone()
    }

    /// Whether all keys must be of one moment in the present, but were read at several. One response can come from several
    /// shards: the shard of its request may have been split.
    pub fn needs_check(&self) -> bool {
        self.requested.read == ReadKind::Linearizable && self.parts.len().max(self.answered.len()) > 1
    }

    /// Forgets all results, so that the keys are read again.
    pub fn forget(&mut self) {
        self.found.fill(None);
        self.answered.clear();
        self.parts.clear();
    }

    /// All results in the requested order. The responses for all groups must have been added.
    pub fn into_results(self) -> (Vec<Option<StoredValue>>, Vec<Answered>) {
        let found = self.found.into_iter();
        let found = found.map(|found| found.expect("the caller has added all responses"));
        (found.collect(), self.answered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::request::ReadKind;
    use quorate_base::types::{ReplicaId, ShardId};

    fn shard_of(key: &Key) -> Option<KeyRange> {
        let (below, shard) = KeyRange::ALL.split_at("a".into()).unwrap();
        let (left, right) = shard.split_at("m".into()).unwrap();
        match key[0] {
            b'?' => None,
            _ if below.contains(key) => Some(below),
            b'a'..b'm' => Some(left),
            _ => Some(right),
        }
    }

    fn batch(keys: &str) -> BatchRead {
        let keys = keys.split(' ');
        BatchRead::new(BatchGet::new(
            keys.map(|key| Key::copy_from_slice(key.as_bytes())).collect(),
            ReadKind::Linearizable,
        ))
    }

    fn shown(groups: &[KeyGroup]) -> String {
        let keys = |group: &KeyGroup| {
            let keys = group.get.keys.iter();
            let keys: Vec<String> = keys.map(|key| key.escape_ascii().to_string()).collect();
            keys.join(" ")
        };
        groups.iter().map(keys).collect::<Vec<_>>().join(" | ")
    }

    /// Responds with the keys as values.
    fn answer(batch: &mut BatchRead, group: &KeyGroup) {
        let found = group.get.keys.iter().map(|key| {
            Some(quorate_base::types::request::Versioned { value: key.clone(), version: Timestamp(1) }.into())
        });
        batch.take(group, found.collect(), Vec::new()).unwrap();
    }

    #[test]
    fn keys_are_grouped_by_shard_and_rejected_keys_are_regrouped() {
        let mut batch = batch("z a ?1 n a b ?2");
        let groups = batch.groups(shard_of);
        assert_eq!(shown(&groups), "z n | a a b | ?1 ?2");
        answer(&mut batch, &groups[1]);
        assert_eq!(shown(&batch.groups(shard_of)), "z n | ?1 ?2");
        assert_eq!(shown(&batch.groups(|_| None)), "z ?1 n ?2");
        answer(&mut batch, &groups[0]);
        answer(&mut batch, &groups[2]);
        let (found, _) = batch.into_results();
        let values: Vec<_> = found.into_iter().map(|found| found.unwrap().value).collect();
        assert_eq!(values, ["z", "a", "?1", "n", "a", "b", "?2"]);
    }

    #[test]
    fn one_response_needs_a_check_if_it_comes_from_several_shards() {
        let answered = |shard| Answered {
            shard: ShardId(shard),
            replica: ReplicaId(shard),
            leader: true,
            timestamp: Timestamp(2),
            as_of: Timestamp(1),
        };
        for shards in [1, 2] {
            let mut batch = batch("a b");
            let groups = batch.groups(shard_of);
            batch.take(&groups[0], vec![None; 2], (1..=shards).map(answered).collect()).unwrap();
            assert_eq!(batch.needs_check(), shards == 2);
        }
    }

    #[test]
    fn a_response_with_a_wrong_number_of_results_is_rejected() {
        let mut batch = batch("a b");
        let groups = batch.groups(shard_of);
        assert!(batch.take(&groups[0], vec![None], Vec::new()).is_err());
    }
}
