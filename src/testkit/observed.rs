//! Requests of clients with their answers and times: the input of all checks. Pure.
//!
//! A client sends one request at a time. A write that is resent under the same request id counts as one
//! request, from its first attempt to its last answer.

use bytes::Bytes;

use quorate_base::types::request::{
    Answered, KeyCondition, KeyValue, Mutation, ReadKind, Versioned, Write, WriteAnswer,
};
use quorate_base::types::{Key, KeyRange, Value};

/// Additions and their bounds have checks of their own, in the simulation.
pub(crate) const NO_NUMBERS: &str = "no recorded workload adds to numbers";

/// Microseconds since the start of the run. All clients use the same clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Moment(pub u64);

/// One request of one client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observed {
    pub client: u32,
    /// The request.
    pub asked: Asked,
    /// When the request was first sent.
    pub began: Moment,
    /// When the client stopped waiting, with or without an answer. A request with [`Answer::Unknown`] may
    /// take effect later.
    pub ended: Moment,
    /// The result that the client received.
    pub answer: Answer,
}

/// A request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Asked {
    /// Reads one key.
    Get {
        key: Key,
        /// The required consistency.
        read: ReadKind,
    },
    /// Reads a page of a range, from one shard.
    Scan {
        range: KeyRange,
        /// Maximum number of keys.
        limit: u32,
        /// Whether the scan starts at the end of the range.
        reverse: bool,
        /// The required consistency.
        read: ReadKind,
    },
    Write(Write),
}

/// The result of a request, as its client observed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The result of a get.
    Found(Option<Versioned>, Answered),
    /// The result of a scan.
    Scanned {
        /// The keys found, in the order of the scan.
        entries: Vec<KeyValue>,
        /// The part of the range that was read. Keys in it that are not in `entries` are absent.
        covered: KeyRange,
        /// The replica that answered.
        answered: Answered,
    },
    /// The final outcome of a write.
    Wrote(WriteAnswer, Answered),
    /// No final answer. A write may have taken effect or may do so later.
    Unknown,
    /// The write did not take effect and never will.
    Refused,
}

/// The value that an operation leaves; `None` if it deletes the key. No workload adds to numbers, because the checks need
/// to know the value of each write.
pub fn value_left(operation: &Mutation) -> Option<&Value> {
    match operation {
        Mutation::Put { value, .. } | Mutation::PutWithTtl { value, .. } => Some(value),
        Mutation::Delete { .. } => None,
        Mutation::Add { .. } | Mutation::AddWithTtl { .. } => unreachable!("{NO_NUMBERS}"),
    }
}

/// The condition with this number. `None` if that is a range, or the write has fewer requirements.
pub fn condition_at(write: &Write, number: u32) -> Option<&KeyCondition> {
    write.conditions().find(|(own, _)| *own == number).map(|(_, condition)| condition)
}

/// The number of the first range of a write that requires this key to be absent.
pub fn range_against(write: &Write, key: &Key) -> Option<u32> {
    let (number, _) = write.ranges().find(|(_, range)| range.contains(key))?;
    write.named_keys().all(|named| named != key).then_some(number)
}

/// A key or value as text, shortened.
pub fn show(bytes: &Bytes) -> String {
    let shown = bytes.escape_ascii().to_string();
    match shown.char_indices().nth(60) {
        Some((end, _)) => format!("{}…", &shown[..end]),
        None => shown,
    }
}
