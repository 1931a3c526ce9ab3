//! Stores intents and commit records of writes to several shards. Pure.
//!
//! An intent is a change of a key that is not decided yet. Each attempt has its own, because several writes can protect
//! the same key. A commit record exists until the other shards have finished the write, see [`quorate_base::types::transaction`].
//!
//! Both can be longer than the engine permits, so they are stored in numbered parts.

use serde::{Deserialize, Serialize};

use quorate_base::codec::layout::{STORED_BYTES_MAX, Slot};
use quorate_base::codec::{layout, value};
use quorate_base::types::transaction::Attempt;
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp, Ttl, Value};

use crate::engine::Overlay;
use crate::engine::overlay::View;
use crate::machine::MachineError;

const FORMAT: u8 = 1;
/// An intent with the same fields, and [`Intent::keeps_history`].
const KEEPING_FORMAT: u8 = 2;

/// An undecided change of a key, or the protection of a key that a condition names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// The timestamp of the step that stored the intent.
    pub timestamp: Timestamp,
    /// The first key of the write, by which the first shard is found.
    pub first_key: Key,
    /// The id of the write.
    pub request: RequestId,
    /// What happens to the key.
    pub change: Change,
    /// Whether the floors of the shard stay below the intent. Stored as the format of the record.
    #[serde(skip)]
    pub keeps_history: bool,
}

/// What happens to a key when the write commits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Nothing.
    Protect,
    /// It is deleted.
    Delete,
    /// It gets this value.
    Put(Value),
    /// It gets this value with a time to live.
    PutWithTtl(Value, Ttl),
}

impl Change {
    pub fn put(value: Value, ttl: Option<Ttl>) -> Change {
        match ttl {
            None => Change::Put(value),
            Some(ttl) => Change::PutWithTtl(value, ttl),
        }
    }
}

/// The protection of a range. It is stored under the start of the range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeIntent {
    /// The timestamp of the step that stored it.
    pub timestamp: Timestamp,
    /// The first key of the write, by which the first shard is found.
    pub first_key: Key,
    /// The id of the write.
    pub request: RequestId,
    /// The end of the range.
    pub end: Option<Key>,
}

/// A committed write whose changes in other shards are not finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitRecord {
    /// The timestamp of its versions.
    pub timestamp: Timestamp,
    /// The ranges of its intents with changes.
    pub changed: Vec<KeyRange>,
}

/// The address of an intent or a commit record.
#[derive(Debug, Clone, Copy)]
pub struct RecordAddress<'k> {
    slot: Slot,
    key: &'k [u8],
    attempt: Attempt,
    at: fn(Slot, &[u8], Attempt, u32) -> Vec<u8>,
}

impl<'k> RecordAddress<'k> {
    /// The address of an intent of `key`.
    pub fn of_intent(slot: Slot, key: &'k [u8], attempt: Attempt) -> RecordAddress<'k> {
        RecordAddress { slot, key, attempt, at: layout::intent }
    }

    /// The address of a range intent that begins at `key`.
    pub fn of_range(slot: Slot, key: &'k [u8], attempt: Attempt) -> RecordAddress<'k> {
        RecordAddress { slot, key, attempt, at: layout::range_intent }
    }

    /// The address of the commit record of a write with this first key.
    pub fn of_commit(slot: Slot, key: &'k [u8], attempt: Attempt) -> RecordAddress<'k> {
        RecordAddress { slot, key, attempt, at: layout::commit }
    }

    fn part(&self, number: u32) -> Vec<u8> {
        (self.at)(self.slot, self.key, self.attempt, number)
    }

    /// Stores an intent.
    pub fn put_intent(&self, overlay: &mut Overlay<'_>, intent: &Intent) {
        self.put(overlay, &value::encode(if intent.keeps_history { KEEPING_FORMAT } else { FORMAT }, intent));
    }

    /// Stores a range intent.
    pub fn put_range(&self, overlay: &mut Overlay<'_>, intent: &RangeIntent) {
        self.put(overlay, &value::encode(FORMAT, intent));
    }

    /// Stores a commit record.
    pub fn put_commit(&self, overlay: &mut Overlay<'_>, record: &CommitRecord) {
        self.put(overlay, &value::encode(FORMAT, record));
    }

    fn put(&self, overlay: &mut Overlay<'_>, record: &[u8]) {
        let bytes_max = STORED_BYTES_MAX - self.part(0).len();
        for (number, part) in (0..).zip(record.chunks(bytes_max)) {
            overlay.put(self.part(number), part.to_vec());
        }
    }

    /// Reads an intent. It is an error if there is none.
    pub fn read_intent(&self, view: &(impl View + ?Sized)) -> Result<Intent, MachineError> {
        let record = self.read(view)?;
        let keeps_history = record.first() == Some(&KEEPING_FORMAT);
        let format = if keeps_history { KEEPING_FORMAT } else { FORMAT };
        Ok(Intent { keeps_history, ..value::decode::<Intent>("an intent", format, &record)? })
    }

    /// Reads a range intent. It is an error if there is none.
    pub fn read_range(&self, view: &(impl View + ?Sized)) -> Result<RangeIntent, MachineError> {
        Ok(value::decode("a range intent", FORMAT, &self.read(view)?)?)
    }

    /// Reads a commit record. It is an error if there is none.
    pub fn read_commit(&self, view: &(impl View + ?Sized)) -> Result<CommitRecord, MachineError> {
        Ok(value::decode("a commit record", FORMAT, &self.read(view)?)?)
    }

    fn read(&self, view: &(impl View + ?Sized)) -> Result<Vec<u8>, MachineError> {
        Ok(self.parts(view)?.concat())
    }

    /// Removes a record.
    pub fn remove(&self, overlay: &mut Overlay<'_>) -> Result<(), MachineError> {
        let count = self.parts(&*overlay)?.len() as u32;
        (0..count).for_each(|number| overlay.delete(self.part(number)));
        Ok(())
    }

    /// Gets the parts by number, until one is not full. A scan would also ask the engine below the buffer.
    fn parts(&self, view: &(impl View + ?Sized)) -> Result<Vec<Vec<u8>>, MachineError> {
        let mut parts = Vec::new();
        loop {
            let engine_key = self.part(parts.len() as u32);
            let Some(part) = view.get(&engine_key)? else {
                return Ok(parts);
            };
            let is_last = part.len() < STORED_BYTES_MAX - engine_key.len();
            parts.push(part);
            if is_last {
                return Ok(parts);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::MemoryEngine;
    use quorate_base::types::ShardId;
    use quorate_base::types::key::KEY_BYTES_MAX;

    #[test]
    fn long_records_are_stored_in_parts_and_removed_completely() {
        let (engine, key) = (MemoryEngine::new(), vec![0; KEY_BYTES_MAX]);
        let mut overlay = Overlay::new(&engine);
        let attempt = Attempt { shard: ShardId(1), term: 2, number: 3 };
        let (other, address) =
            (Attempt { number: 4, ..attempt }, RecordAddress::of_intent(Slot(5), &key, attempt));
        let intent = |bytes| Intent {
            timestamp: Timestamp(6),
            first_key: key.clone().into(),
            request: RequestId([7; 16]),
            change: Change::Put(vec![8; bytes].into()),
            keeps_history: bytes > 9,
        };
        address.put_intent(&mut overlay, &intent(50_000));
        RecordAddress::of_intent(Slot(5), &key, other).put_intent(&mut overlay, &intent(9));
        assert_eq!(address.read_intent(&overlay).unwrap(), intent(50_000));
        address.remove(&mut overlay).unwrap();
        assert!(address.read_intent(&overlay).is_err());
        assert_eq!(RecordAddress::of_intent(Slot(5), &key, other).read_intent(&overlay).unwrap(), intent(9));
    }
}
