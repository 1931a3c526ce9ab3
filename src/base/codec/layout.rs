//! All keys of the engine. Pure.
//!
//! | first bytes | followed by | value |
//! |---|---|---|
//! | `01 01` | | number of the next slot |
//! | `01 02` | slot, start and end of a range | marks the range of the slot for clearing |
//! | `01 03` | | number of flushes of the engine |
//! | `01 04` | replica | marks a destroyed replica until the log records its removal |
//! | `01 05` | replica | marks a quarantined replica, which must be rebuilt |
//! | `01 06` | | key up to which stored state has been compared |
//! | `01 07` | | how far the files of the engine's buffer were emptied |
//! | `01 08` | | time at which all stored state was last compared |
//! | `02` | replica | row of a shard's replica |
//! | `03` | replica | row of a replica of placement |
//! | `04` | replica, number | part of placement's state |
//! | `10` | slot, `10`, key | newest version |
//! | `10` | slot, `20`, key, timestamp (newest first) | an older version |
//! | `10` | slot, `21`, key, timestamp (newest first), end | an ended version |
//! | `10` | slot, `30`, key, attempt, number | part of an intent |
//! | `10` | slot, `40`, first key of a range, attempt, number | part of a range intent |
//! | `10` | slot, `50`, key, attempt, number | part of a commit record |
//! | `10` | slot, `60`, key, request id | stored result of a write |
//! | `10` | slot, `70`, key, timestamp (newest first), number | chunk of a long value |
//! | `10` | slot, `80`, key | empty; the newest version has a time to live |
//!
//! Replica ids, slots and numbers are big-endian. Keys are escaped and terminated
//! ([`crate::codec::ordered`]). Data in a slot is ordered by user key and does not contain the shard, so that
//! a split or merge moves no data. Newest versions are stored separately, so that reading them does not step
//! over older versions.
//!
//! An **ended version** is an older version with a short value that a put has replaced. Its end is the timestamp of
//! that put. Each put creates one, so the engine keeps them in files instead of sled (`engine/buffer/ended.rs`).

use crate::codec::ordered;
use crate::codec::ordered::OrderedError;
use crate::types::transaction::Attempt;
use crate::types::{KeyRange, ReplicaId, RequestId, ShardId, Timestamp};

/// Longest key and value of the engine together, in bytes. The engine limits the entries of a leaf by number,
/// not by size, and it stores records larger than a quarter of its segment in files that it never syncs.
pub const STORED_BYTES_MAX: usize = 6 * 1024;

const NODE: u8 = 0x01;
const ROW: u8 = 0x02;
const PLACEMENT_ROW: u8 = 0x03;
const PLACEMENT_STATE: u8 = 0x04;
const SLOT: u8 = 0x10;

const NODE_NEXT_SLOT: u8 = 0x01;
const NODE_CLEAR: u8 = 0x02;
const NODE_FLUSH_COUNT: u8 = 0x03;
const NODE_DESTROYED: u8 = 0x04;
const NODE_QUARANTINE: u8 = 0x05;
const NODE_SCRUB_POSITION: u8 = 0x06;
const NODE_EMPTIED_FILES: u8 = 0x07;
const NODE_SCRUB_TIME: u8 = 0x08;

/// Number of an area of the engine that contains a replica's data. Never used twice in one engine.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize,
)]
pub struct Slot(pub u64);

/// Kinds of data about a user's key: the byte after the slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// The newest version.
    Newest = 0x10,
    /// Older versions.
    History = 0x20,
    /// Ended versions.
    Ended = 0x21,
    /// Undecided changes of writes to several shards.
    Intent = 0x30,
    /// Ranges that undecided writes protect.
    RangeIntent = 0x40,
    /// Committed writes whose changes in other shards are not finished.
    Commit = 0x50,
    /// Results of writes that cannot be derived from versions.
    Outcome = 0x60,
    /// Chunks of long values.
    Chunk = 0x70,
    /// Lists the keys whose newest version has a time to live.
    Expiring = 0x80,
}

impl Family {
    /// The order in which a range is cleared. Versions come before chunks, so that a version that can be read
    /// always has its chunks.
    pub const CLEARED: [Family; 9] = [
        Family::Newest,
        Family::History,
        Family::Ended,
        Family::Intent,
        Family::RangeIntent,
        Family::Commit,
        Family::Outcome,
        Family::Chunk,
        Family::Expiring,
    ];

    pub fn of(byte: u8) -> Option<Family> {
        Family::CLEARED.into_iter().find(|family| *family as u8 == byte)
    }
}

/// Key of the number of the next slot.
pub fn next_slot() -> Vec<u8> {
    vec![NODE, NODE_NEXT_SLOT]
}

/// Key of the flush counter. Every start flushes the engine once.
pub fn flush_count() -> Vec<u8> {
    vec![NODE, NODE_FLUSH_COUNT]
}

/// Key that marks a replica as destroyed until the log records its removal.
pub fn destroyed_replica(replica: ReplicaId) -> Vec<u8> {
    let mut out = vec![NODE, NODE_DESTROYED];
    ordered::put_u64(&mut out, replica.0);
    out
}

/// Range of all destroyed replicas: start and end.
pub fn destroyed_replicas() -> (Vec<u8>, Vec<u8>) {
    (vec![NODE, NODE_DESTROYED], vec![NODE, NODE_DESTROYED + 1])
}

/// The replica in such a key.
pub fn destroyed_replica_of(key: &[u8]) -> Result<ReplicaId, OrderedError> {
    match key {
        [NODE, NODE_DESTROYED, rest @ ..] => Ok(ReplicaId(ordered::take_u64(rest)?.0)),
        _ => Err(OrderedError("the key of a destroyed replica")),
    }
}

/// Key of the position at which the comparison of stored state continues.
pub fn scrub_position() -> Vec<u8> {
    vec![NODE, NODE_SCRUB_POSITION]
}

/// Key of the time at which the last comparison of all stored state has ended.
pub fn scrub_time() -> Vec<u8> {
    vec![NODE, NODE_SCRUB_TIME]
}

/// Key of two numbers that say how far the files of the engine's buffer were emptied.
pub fn emptied_files() -> Vec<u8> {
    vec![NODE, NODE_EMPTIED_FILES]
}

/// Key that marks a replica as quarantined: it serves no requests and must be rebuilt.
pub fn quarantined_replica(replica: ReplicaId) -> Vec<u8> {
    let mut out = vec![NODE, NODE_QUARANTINE];
    ordered::put_u64(&mut out, replica.0);
    out
}

/// Range of all quarantined replicas: start and end.
pub fn quarantined_replicas() -> (Vec<u8>, Vec<u8>) {
    (vec![NODE, NODE_QUARANTINE], vec![NODE, NODE_QUARANTINE + 1])
}

/// The replica in such a key.
pub fn quarantined_replica_of(key: &[u8]) -> Result<ReplicaId, OrderedError> {
    match key {
        [NODE, NODE_QUARANTINE, rest @ ..] => Ok(ReplicaId(ordered::take_u64(rest)?.0)),
        _ => Err(OrderedError("the key of a quarantined replica")),
    }
}

/// Key that marks a range of a slot for clearing. It contains slot and range, so that every range has its own
/// key.
pub fn clear(slot: Slot, range: &KeyRange) -> Vec<u8> {
    let mut out = vec![NODE, NODE_CLEAR];
    ordered::put_u64(&mut out, slot.0);
    ordered::put_bytes(&mut out, &range.start);
    if let Some(end) = &range.end {
        ordered::put_bytes(&mut out, end);
    }
    out
}

/// The slot and range in such a key.
pub fn cleared(entry: &[u8]) -> Result<(Slot, KeyRange), OrderedError> {
    let rest = entry.strip_prefix(&[NODE, NODE_CLEAR]);
    let rest = rest.ok_or(OrderedError("the key of a range to clear"))?;
    let (slot, rest) = ordered::take_u64(rest)?;
    let (start, rest) = ordered::take_bytes(rest)?;
    let end = match rest {
        [] => None,
        rest => Some(ordered::take_bytes(rest)?.0.into()),
    };
    let start = start.into();
    Ok((Slot(slot), KeyRange { start, end }))
}

/// Range of all ranges marked for clearing: start and end.
pub fn clear_list() -> (Vec<u8>, Vec<u8>) {
    (vec![NODE, NODE_CLEAR], vec![NODE, NODE_CLEAR + 1])
}

/// Key of the row of a shard's replica.
pub fn row(replica: ReplicaId) -> Vec<u8> {
    numbered(ROW, replica.0)
}

/// Range of the rows of all shards' replicas: start and end.
pub fn rows() -> (Vec<u8>, Vec<u8>) {
    (vec![ROW], vec![ROW + 1])
}

/// Key of the row of a replica of placement.
pub fn placement_row(replica: ReplicaId) -> Vec<u8> {
    numbered(PLACEMENT_ROW, replica.0)
}

/// Range of the rows of all replicas of placement: start and end.
pub fn placement_rows() -> (Vec<u8>, Vec<u8>) {
    (vec![PLACEMENT_ROW], vec![PLACEMENT_ROW + 1])
}

/// Key of a part of placement's state.
pub fn placement_state(replica: ReplicaId, number: u32) -> Vec<u8> {
    let mut out = numbered(PLACEMENT_STATE, replica.0);
    out.extend_from_slice(&number.to_be_bytes());
    out
}

/// The replica in the key of a row.
pub fn row_replica(key: &[u8]) -> Result<ReplicaId, OrderedError> {
    match key.split_first() {
        Some((&(ROW | PLACEMENT_ROW), rest)) => Ok(ReplicaId(ordered::take_u64(rest)?.0)),
        _ => Err(OrderedError("the key of a row")),
    }
}

/// Key of the newest version of a user's key.
pub fn newest(slot: Slot, key: &[u8]) -> Vec<u8> {
    of_key(slot, Family::Newest, key, 0)
}

/// Key of the record that lists a user's key as expiring.
pub fn expiring(slot: Slot, key: &[u8]) -> Vec<u8> {
    of_key(slot, Family::Expiring, key, 0)
}

/// Key of an older version of a user's key.
pub fn history(slot: Slot, key: &[u8], timestamp: Timestamp) -> Vec<u8> {
    let mut out = of_key(slot, Family::History, key, 8);
    ordered::put_timestamp_newest_first(&mut out, timestamp);
    out
}

/// Key of an ended version of a user's key.
pub fn ended(slot: Slot, key: &[u8], timestamp: Timestamp, end: Timestamp) -> Vec<u8> {
    let mut out = of_key(slot, Family::Ended, key, 16);
    ordered::put_timestamp_newest_first(&mut out, timestamp);
    ordered::put_u64(&mut out, end.0);
    out
}

/// The end of an ended version; `None` for all other keys of the engine.
pub fn end_of(key: &[u8]) -> Option<Timestamp> {
    let is_ended = is_in_slot(key) && without_slot(key).first() == Some(&(Family::Ended as u8));
    let (_, end) = key.split_last_chunk::<END_BYTES>()?;
    is_ended.then(|| Timestamp(u64::from_be_bytes(*end)))
}

/// The key under which [`Family::History`] would have this ended version.
pub fn in_history(mut ended: Vec<u8>) -> Vec<u8> {
    ended.truncate(ended.len().saturating_sub(END_BYTES));
    if let Some(family) = ended.get_mut(SLOT_BYTES) {
        *family = Family::History as u8;
    }
    ended
}

/// The engine key among the ended versions that corresponds to this engine key in [`Family::History`], or to its end.
pub fn among_ended(history: &[u8]) -> Vec<u8> {
    let mut ended = history.to_vec();
    if let Some(family) = ended.get_mut(SLOT_BYTES) {
        *family = Family::Ended as u8 + u8::from(*family > Family::History as u8);
    }
    ended
}

/// What the keys of all ended versions of one user's key begin with.
pub fn ended_prefix(ended: &[u8]) -> &[u8] {
    without_timestamp(&ended[..ended.len().saturating_sub(END_BYTES)])
}

/// The key of an older version without its timestamp.
pub fn without_timestamp(history: &[u8]) -> &[u8] {
    &history[..history.len().saturating_sub(TIMESTAMP_BYTES)]
}

/// Key of the stored result of a request; `key` is the request's first key.
pub fn outcome(slot: Slot, key: &[u8], request: RequestId) -> Vec<u8> {
    let mut out = of_key(slot, Family::Outcome, key, 16);
    out.extend_from_slice(&request.0);
    out
}

/// Key of a chunk of a long value.
pub fn chunk(slot: Slot, key: &[u8], timestamp: Timestamp, number: u32) -> Vec<u8> {
    let mut out = of_key(slot, Family::Chunk, key, 12);
    ordered::put_timestamp_newest_first(&mut out, timestamp);
    out.extend_from_slice(&number.to_be_bytes());
    out
}

/// Key of a part of an intent.
pub fn intent(slot: Slot, key: &[u8], attempt: Attempt, part: u32) -> Vec<u8> {
    of_attempt(slot, Family::Intent, key, attempt, part)
}

/// Key of a part of a range intent; `key` is the start of its range.
pub fn range_intent(slot: Slot, key: &[u8], attempt: Attempt, part: u32) -> Vec<u8> {
    of_attempt(slot, Family::RangeIntent, key, attempt, part)
}

/// Key of a part of a commit record; `key` is the first key of the write.
pub fn commit(slot: Slot, key: &[u8], attempt: Attempt, part: u32) -> Vec<u8> {
    of_attempt(slot, Family::Commit, key, attempt, part)
}

fn of_attempt(slot: Slot, family: Family, key: &[u8], attempt: Attempt, part: u32) -> Vec<u8> {
    let mut out = of_key(slot, family, key, 3 * 8 + 4);
    for number in [attempt.shard.0, attempt.term, attempt.number] {
        ordered::put_u64(&mut out, number);
    }
    out.extend_from_slice(&part.to_be_bytes());
    out
}

/// Range of one family for a range of user keys: start and end.
pub fn family(slot: Slot, family: Family, range: &KeyRange) -> (Vec<u8>, Vec<u8>) {
    let end = match &range.end {
        Some(end) => of_key(slot, family, end, 0),
        None => {
            let mut end = in_slot(slot, family, 0);
            *end.last_mut().expect("a prefix is not empty") += 1;
            end
        }
    };
    (of_key(slot, family, &range.start, 0), end)
}

/// Range of the older versions of one key at or below a timestamp, newest first: start and end.
pub fn history_from(slot: Slot, key: &[u8], timestamp: Timestamp) -> (Vec<u8>, Vec<u8>) {
    let mut end = of_key(slot, Family::History, key, 0);
    *end.last_mut().expect("an encoded key ends with its terminator") += 1;
    (history(slot, key, timestamp), end)
}

/// The key in another slot; `rest` comes from [`without_slot`].
pub fn in_other_slot(slot: Slot, rest: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(SLOT_BYTES + rest.len());
    out.push(SLOT);
    ordered::put_u64(&mut out, slot.0);
    out.extend_from_slice(rest);
    out
}

/// The part of a key after the slot.
pub fn without_slot(key: &[u8]) -> &[u8] {
    key.get(SLOT_BYTES..).unwrap_or_default()
}

/// Range of all slots: start and end.
pub fn slots() -> (Vec<u8>, Vec<u8>) {
    (vec![SLOT], vec![SLOT + 1])
}

pub fn slot_of(key: &[u8]) -> Result<Slot, OrderedError> {
    match key.split_first() {
        Some((&SLOT, rest)) => Ok(Slot(ordered::take_u64(rest)?.0)),
        _ => Err(OrderedError("a key without a slot")),
    }
}

/// Whether a key belongs to a slot.
pub fn is_in_slot(key: &[u8]) -> bool {
    key.first() == Some(&SLOT)
}

/// Whether the value of this key is usually replaced by a later one. Other keys are written once and removed later.
pub fn is_changing(key: &[u8]) -> bool {
    match key.first() {
        Some(&(ROW | PLACEMENT_ROW | PLACEMENT_STATE)) => true,
        Some(&SLOT) => without_slot(key).first() == Some(&(Family::Newest as u8)),
        _ => false,
    }
}

/// The timestamp of a newest version, which follows the format and the flags in its record. `None` for all other keys of the
/// engine. A damaged record has the highest timestamp, so that no reader of changes skips it.
pub fn newest_timestamp(key: &[u8], record: &[u8]) -> Option<Timestamp> {
    if !is_in_slot(key) || without_slot(key).first() != Some(&(Family::Newest as u8)) {
        return None;
    }

    let timestamp = record.get(2..).and_then(<[u8]>::first_chunk);
    Some(timestamp.map_or(Timestamp::MAX, |bytes| Timestamp(u64::from_be_bytes(*bytes))))
}

const SLOT_BYTES: usize = 9;
const TIMESTAMP_BYTES: usize = 8;
const END_BYTES: usize = 8;

/// The parts of a key in a slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyParts {
    pub family: Family,
    /// The user's key.
    pub key: Vec<u8>,
    /// What follows the key: timestamp, request id, attempt or number.
    pub suffix: Vec<u8>,
}

impl KeyParts {
    /// Decodes a key of any family.
    pub fn of(encoded: &[u8]) -> Result<KeyParts, OrderedError> {
        match encoded.first() {
            Some(&SLOT) => KeyParts::without_slot(without_slot(encoded)),
            _ => Err(OrderedError("a key without a slot")),
        }
    }

    /// Decodes a key without its slot, as returned by [`without_slot`].
    pub fn without_slot(rest: &[u8]) -> Result<KeyParts, OrderedError> {
        let (byte, rest) = rest.split_first().ok_or(OrderedError("a short key"))?;
        let family = Family::of(*byte).ok_or(OrderedError("an unknown family of keys"))?;
        let (key, suffix) = ordered::take_bytes(rest)?;
        Ok(KeyParts { family, key, suffix: suffix.to_vec() })
    }

    /// The attempt and the number of the part in the key of an intent or a commit record.
    pub fn attempt(&self) -> Result<(Attempt, u32), OrderedError> {
        let (shard, rest) = ordered::take_u64(&self.suffix)?;
        let (term, rest) = ordered::take_u64(rest)?;
        let (number, rest) = ordered::take_u64(rest)?;
        let part = rest.try_into().map_err(|_| OrderedError("a key without the number of its part"))?;
        Ok((Attempt { shard: ShardId(shard), term, number }, u32::from_be_bytes(part)))
    }

    /// The timestamp of an older version or of a chunk.
    pub fn timestamp(&self) -> Result<Timestamp, OrderedError> {
        Ok(ordered::take_timestamp_newest_first(&self.suffix)?.0)
    }
}

fn numbered(prefix: u8, number: u64) -> Vec<u8> {
    let mut out = vec![prefix];
    ordered::put_u64(&mut out, number);
    out
}

fn in_slot(slot: Slot, family: Family, more: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(SLOT_BYTES + 1 + more);
    out.push(SLOT);
    ordered::put_u64(&mut out, slot.0);
    out.push(family as u8);
    out
}

fn of_key(slot: Slot, family: Family, key: &[u8], suffix: usize) -> Vec<u8> {
    let mut out = in_slot(slot, family, key.len() + 4 + suffix);
    ordered::put_bytes(&mut out, key);
    out
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    fn some_key() -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![Just(0u8), Just(1), Just(0xff), any::<u8>()];
        prop::collection::vec(byte, 1..6)
    }

    proptest! {
        #[test]
        fn keys_are_read_back(key in some_key(), slot in any::<u64>(), timestamp in any::<u64>()) {
            let parts = KeyParts::of(&history(Slot(slot), &key, Timestamp(timestamp))).unwrap();
            prop_assert_eq!(parts.timestamp(), Ok(Timestamp(timestamp)));
            prop_assert_eq!((parts.family, &parts.key), (Family::History, &key));
            let parts = KeyParts::of(&newest(Slot(slot), &key)).unwrap();
            prop_assert_eq!((parts.family, &parts.key), (Family::Newest, &key));
            let engine_key = ended(Slot(slot), &key, Timestamp(timestamp), Timestamp(7));
            prop_assert_eq!(end_of(&engine_key), Some(Timestamp(7)));
            prop_assert_eq!(ended_prefix(&engine_key), of_key(Slot(slot), Family::Ended, &key, 0));
            prop_assert_eq!(KeyParts::of(&engine_key).unwrap().timestamp(), Ok(Timestamp(timestamp)));
            let older = history(Slot(slot), &key, Timestamp(timestamp));
            prop_assert_eq!(end_of(&older), None);
            prop_assert!(among_ended(&older) < engine_key);
            prop_assert_eq!(in_history(engine_key), older);
            let attempt = Attempt { shard: ShardId(slot), term: 3, number: timestamp };
            let parts = KeyParts::of(&intent(Slot(slot), &key, attempt, 7)).unwrap();
            prop_assert_eq!((parts.attempt(), parts.family, parts.key), (Ok((attempt, 7)), Family::Intent, key));
        }

        #[test]
        fn a_family_range_contains_exactly_the_keys_of_the_range(
            key in some_key(), start in some_key(), end in some_key(), open in any::<bool>()
        ) {
            let range = KeyRange {
                start: Bytes::from(start),
                end: (!open).then(|| Bytes::from(end)),
            };
            let inside = |(start, end): (Vec<u8>, Vec<u8>), key: Vec<u8>| start <= key && key < end;
            for timestamp in [0, 1, u64::MAX] {
                let stored = history(Slot(7), &key, Timestamp(timestamp));
                prop_assert_eq!(
                    inside(family(Slot(7), Family::History, &range), stored.clone()),
                    range.contains(&key)
                );
                prop_assert!(!inside(family(Slot(7), Family::Newest, &range), stored.clone()));
                prop_assert!(!inside(family(Slot(8), Family::History, &range), stored));
            }
        }

        #[test]
        fn a_range_to_clear_is_read_back(
            start in some_key(), end in some_key(), open in any::<bool>(), slot in any::<u64>()
        ) {
            let range = KeyRange {
                start: Bytes::from(start),
                end: (!open).then(|| Bytes::from(end)),
            };
            let entry = clear(Slot(slot), &range);
            prop_assert_eq!(cleared(&entry), Ok((Slot(slot), range)));
        }

        #[test]
        fn a_history_range_contains_versions_of_one_key_only(
            key in some_key(), other in some_key(), at in any::<u64>(), timestamp in any::<u64>()
        ) {
            let (start, end) = history_from(Slot(1), &key, Timestamp(at));
            let stored = history(Slot(1), &other, Timestamp(timestamp));
            prop_assert_eq!(start <= stored && stored < end, other == key && timestamp <= at);
        }

        #[test]
        fn keys_of_a_family_are_ordered_by_user_key(left in some_key(), right in some_key()) {
            prop_assert_eq!(newest(Slot(1), &left).cmp(&newest(Slot(1), &right)), left.cmp(&right));
        }
    }

    #[test]
    fn the_longest_key_leaves_space_for_a_value() {
        let key = vec![0; crate::types::key::KEY_BYTES_MAX];
        let longest = chunk(Slot(u64::MAX), &key, Timestamp::MAX, u32::MAX).len();
        assert!(longest + 1024 <= STORED_BYTES_MAX, "{longest}");
    }
}
