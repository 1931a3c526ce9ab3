//! What a log entry can change for readers, before it is applied. Pure.
//!
//! A read need not wait for entries that cannot change its answer: see `node/replicas/passing_reads.rs`.

use quorate_base::injected::is_injected;
use quorate_base::types::hash::hash;
use quorate_base::types::log::Payload;
use quorate_base::types::request::{Mutation, WriteKind};
use quorate_base::types::transaction::Step;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::shard::command::{Body, Command};
use crate::shard::row::Row;

/// The keys that an entry touches.
#[derive(Debug)]
pub enum Footprint {
    Everything,
    Keys(TouchedKeys),
}

/// The keys and the timestamps of a command.
#[derive(Debug)]
pub struct TouchedKeys {
    /// Sorted. A collision only makes a read wait.
    hashes: Vec<u64>,
    ranges: Vec<KeyRange>,
    first_timestamp: Timestamp,
    last_timestamp: Timestamp,
}

impl Footprint {
    pub fn of(payload: &Payload) -> Footprint {
        let touched = match payload {
            Payload::Command(bytes) => Command::decode(bytes).ok().as_ref().and_then(TouchedKeys::of),
            Payload::Blank | Payload::Membership(_) => None,
        };
        touched.map_or(Footprint::Everything, Footprint::Keys)
    }

    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        let Footprint::Keys(TouchedKeys { hashes, ranges, .. }) = self else {
            return size_of::<Footprint>();
        };

        let range_bytes = |range: &KeyRange| range.start.len() + range.end.as_ref().map_or(0, Key::len);
        size_of::<Footprint>() + size_of_val(&hashes[..]) + ranges.iter().map(range_bytes).sum::<usize>()
    }
}

impl TouchedKeys {
    /// `None`: the command can change which keys the shard serves, or its history.
    fn of(Command { header, body }: &Command) -> Option<TouchedKeys> {
        if header.ceiling != Timestamp::ZERO {
            return None;
        }

        let mut operations: Vec<&Mutation> = Vec::new();
        let mut ranges = Vec::new();
        match body {
            Body::Writes(writes) => {
                for write in writes {
                    match &write.kind {
                        WriteKind::Keys { operations: own, .. } => operations.extend(own),
                        WriteKind::Range { range, .. } => ranges.push(range.clone()),
                        WriteKind::WithRanges { .. } => return None,
                    }
                }
            }
            Body::Steps(_) if is_injected("read-overlooks-steps") => {}
            Body::Steps(steps) => operations.extend(steps.iter().flat_map(operations_of)),
            Body::CorrectSize(_) | Body::ConfirmSize | Body::HoldHistory(_) => {}
            Body::Split(_) | Body::Merge(_) => return None,
        }

        let mut hashes: Vec<u64> = operations.iter().map(|operation| hash(operation.key())).collect();
        hashes.sort_unstable();
        let last_timestamp = header.timestamp.plus(body.timestamps() - 1);
        Some(TouchedKeys { hashes, ranges, first_timestamp: header.timestamp, last_timestamp })
    }

    fn contains(&self, key: &Key, key_hash: u64) -> bool {
        self.hashes.binary_search(&key_hash).is_ok() || self.ranges.iter().any(|range| range.contains(key))
    }
}

fn operations_of(step: &Step) -> &[Mutation] {
    match step {
        // The write of an intent may be acknowledged already.
        Step::Prepare(prepare) | Step::PrepareKeepingHistory(prepare) => &prepare.part.operations,
        Step::Commit(commit) => &commit.part.operations,
        // A finish changes only keys with an intent, which is in the row or in an earlier prepare.
        Step::Finish(_) | Step::Forget(_) | Step::Protect(_) => &[],
    }
}

/// The last timestamp that the shard will have after the entries that follow `row`. `None` if they can change one of
/// the keys, or if that timestamp is not certain.
pub fn timestamp_if_untouched<'a>(
    row: &Row,
    entries: impl Iterator<Item = &'a Footprint>,
    keys: &[Key],
) -> Option<Timestamp> {
    if row.frozen().is_some() || keys.iter().any(|key| !row.undecided.of_key(key).is_empty()) {
        return None;
    }

    let hashes: Vec<u64> = keys.iter().map(|key| hash(key)).collect();
    let mut last = row.last_timestamp;
    for entry in entries {
        let Footprint::Keys(touched) = entry else {
            return None;
        };

        // The shard would reject the command, and keep its timestamp.
        let is_stale = touched.first_timestamp <= last.max(row.ceiling);
        if is_stale || keys.iter().zip(&hashes).any(|(key, hash)| touched.contains(key, *hash)) {
            return None;
        }
        last = touched.last_timestamp;
    }
    Some(last)
}
