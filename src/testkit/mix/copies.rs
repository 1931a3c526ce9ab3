//! Compares copies of all keys at one timestamp with the writes of the clients. Pure.
//!
//! A copy must contain every write that was acknowledged before its timestamp was requested. It must equal the state
//! that the versions of all acknowledged writes give for its timestamp. Every replica must return the same copy.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::types::request::{Answered, ReadKind, Versioned, WriteAnswer};
use quorate_base::types::{Key, ReplicaId, ShardId, Timestamp};

use crate::mix::keys_of;
use crate::mix::layout::Layout;
use crate::mix::lost::lost;
use crate::observed::{Answer, Asked, Moment, Observed, show};

/// All keys at one timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysAt {
    /// When the timestamp was requested.
    pub requested: Moment,
    pub at: Timestamp,
    /// The keys with their values.
    pub keys: BTreeMap<Key, Versioned>,
}

/// The differences between the copies and the requests of all clients, one message for each.
pub fn differences(copies: &[KeysAt], history: &[Observed], layout: &Layout) -> Vec<String> {
    let mut found: Vec<String> = copies.iter().flat_map(|copy| copy.differences(history, layout)).collect();
    for pair in copies.windows(2) {
        if pair[0].at == pair[1].at && pair[0].keys != pair[1].keys {
            found.push(format!("replicas return different keys at {}", pair[0].at));
        }
    }
    found
}

impl KeysAt {
    fn differences(&self, history: &[Observed], layout: &Layout) -> Vec<String> {
        let (later, until): (Vec<&Observed>, Vec<&Observed>) =
            history.iter().partition(|observed| self.is_later(observed));
        let missed = later.into_iter().filter(|observed| observed.ended < self.requested);
        let missed =
            missed.map(|observed| format!("a write is later, but was acknowledged before: {observed:?}"));
        let newer = self.keys.iter().filter(|(_, found)| found.version > self.at);
        let newer = newer.map(|(key, found)| format!("{} has the version {}", show(key), found.version));
        let until: Vec<Observed> = until.into_iter().cloned().collect();
        let lost = lost(&until, &self.reads(&until), layout);
        let found = missed.chain(newer).chain(lost.details);
        found.map(|detail| format!("copy at {}: {detail}", self.at)).collect()
    }

    /// Whether a request has changed keys after the timestamp of the copy.
    fn is_later(&self, observed: &Observed) -> bool {
        match &observed.answer {
            Answer::Wrote(WriteAnswer::Done { version, .. }, _) => *version > self.at,
            Answer::Wrote(..)
            | Answer::Found(..)
            | Answer::Scanned { .. }
            | Answer::Unknown
            | Answer::Refused => false,
        }
    }

    /// The copy as one read of each key.
    fn reads(&self, history: &[Observed]) -> Vec<Observed> {
        let (shard, replica) = (ShardId::default(), ReplicaId::default());
        let answered = Answered { shard, replica, leader: false, timestamp: self.at, as_of: self.at };
        let keys: BTreeSet<Key> = keys_of(history).into_iter().chain(self.keys.keys().cloned()).collect();
        let reads = keys.into_iter().map(|key| Observed {
            client: u32::MAX,
            answer: Answer::Found(self.keys.get(&key).cloned(), answered),
            asked: Asked::Get { key, read: ReadKind::Follower },
            began: self.requested,
            ended: self.requested,
        });
        reads.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::model::ANSWERED;
    use quorate_base::types::RequestId;
    use quorate_base::types::request::{Mutation, Write, WriteKind};

    /// An acknowledged write of a register, which ends at the moment `ended`.
    fn write(key: &'static str, value: &'static str, version: u64, ended: u64) -> Observed {
        let operations = vec![Mutation::Put { key: key.into(), value: value.into() }];
        let kind = WriteKind::Keys { conditions: Vec::new(), operations };
        let outcome = WriteAnswer::done(Timestamp(version), 0, None);
        Observed {
            client: 0,
            asked: Asked::Write(Write { id: RequestId::new(1, [0; 10]), kind }),
            began: Moment(0),
            ended: Moment(ended),
            answer: Answer::Wrote(outcome, ANSWERED),
        }
    }

    fn copy(requested: u64, at: u64, keys: &[(&'static str, &'static str, u64)]) -> KeysAt {
        let keys = keys.iter().map(|(key, value, version)| {
            let version = Timestamp(*version);
            (Key::from(*key), Versioned { value: (*value).into(), version })
        });
        KeysAt { requested: Moment(requested), at: Timestamp(at), keys: keys.collect() }
    }

    #[track_caller]
    fn check(copies: &[KeysAt], expected: &str) {
        let history = [write("reg/1", "a", 5, 10), write("reg/1", "b", 7, 20), write("reg/2", "c", 9, 30)];
        let found = differences(copies, &history, &Layout::new(""));
        match expected {
            "" => assert_eq!(found, Vec::<String>::new()),
            expected => assert!(found.iter().any(|detail| detail.contains(expected)), "{found:?}"),
        }
    }

    #[test]
    fn a_copy_has_the_writes_up_to_its_timestamp() {
        check(&[copy(15, 6, &[("reg/1", "a", 5)])], "");
        check(&[copy(15, 8, &[("reg/1", "b", 7)])], "");
        check(&[copy(15, 9, &[("reg/1", "b", 7), ("reg/2", "c", 9)])], "");
        check(&[copy(15, 8, &[("reg/1", "a", 5)])], "b was acknowledged");
        check(&[copy(15, 8, &[])], "is absent");
        check(&[copy(15, 6, &[("reg/1", "b", 7)])], "has the version");
        check(&[copy(15, 8, &[("reg/1", "b", 7), ("reg/3", "d", 6)])], "no client wrote it");
    }

    #[test]
    fn writes_acknowledged_before_the_request_must_not_be_later() {
        check(&[copy(25, 6, &[("reg/1", "a", 5)])], "was acknowledged before");
    }

    #[test]
    fn all_replicas_return_the_same() {
        let (one, other) = (copy(15, 8, &[("reg/1", "b", 7)]), copy(15, 8, &[]));
        check(&[one.clone(), one.clone()], "");
        check(&[one, other], "replicas return different keys");
    }
}
