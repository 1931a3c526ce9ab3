//! The stored keys of a keyspace for clients of etcd, and their values. Pure.
//!
//! There is one such keyspace for each group of clients that must not see the keys of others. All functions return and
//! take keys without the prefix of the keyspace.
//!
//! | key | value | written |
//! |---|---|---|
//! | `f` | id of the node | by each new writer; the version of the key is its token |
//! | `r` revision | the changed keys | with every revision |
//! | `k` key | [`Record`] | by a put |
//! | `l` lease | [`Lease`] | by a grant |
//! | `a` lease, key | nothing | while the key is attached to the lease |
//! | `c` | the compacted revision | by a compaction |
//! | `s` | the newest revision of the source | by a standby, which has no revisions of its own |
//! | `o` | nothing | while `quorate etcd copy` fills the keyspace |
//! | `m` node | address of the node's etcd API | at each start of a node with another address |
//!
//! Revisions and lease ids have 8 bytes, big-endian. `k` and `a` change only together with an `r` key. The exception is
//! a restore or the copy of an etcd: it writes one `r` key at the end, and the API answers nothing until then.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use quorate_base::codec::value;
use quorate_base::codec::value::ValueError;
use quorate_base::types::keyspace::{ETCD_KEYSPACE, ETCD_RECORD_BYTES_MAX, Keyspace, in_etcd_keyspace};
use quorate_base::types::request::{Mutation, Write};
use quorate_base::types::shard::Epoch;
use quorate_base::types::{Key, KeyRange, NodeId, Value};

use crate::wire::proto::etcd::KeyValue;
use crate::wire::request::recoveries;

/// Longest key, in bytes. The rest of a stored key is for the prefix, a letter and a lease id.
pub const KEY_BYTES_MAX: usize = 1_920;
/// Longest value, in bytes. As in etcd, a request can have 1.5 MiB. The rest of a stored value is for the other fields
/// of the record.
pub const VALUE_BYTES_MAX: usize = ETCD_RECORD_BYTES_MAX - 1024;

const FORMAT: u8 = 1;
const TOKEN: u8 = b'f';
const REVISION: u8 = b'r';
const RECORD: u8 = b'k';
const LEASE: u8 = b'l';
const ATTACHMENT: u8 = b'a';
const COMPACTED: u8 = b'c';
const MEMBER: u8 = b'm';
const SOURCE_REVISION: u8 = b's';
const COPYING: u8 = b'o';
const NUMBER_BYTES: usize = 8;

/// The definition of the keyspace [`ETCD_KEYSPACE`].
pub fn keyspace() -> Keyspace {
    Keyspace::for_etcd(ETCD_KEYSPACE.parse().expect("the name has valid characters"))
}

/// A key with its history in numbers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The revision in which the key was created.
    pub created: i64,
    /// The revision of the last put.
    pub modified: i64,
    /// Number of puts since the key was created.
    pub version: i64,
    /// The lease that the key is attached to; 0: none.
    pub lease: i64,
    pub value: Value,
}

impl Record {
    /// The record as clients see it.
    pub fn into_message(self, key: Key) -> KeyValue {
        KeyValue {
            key,
            create_revision: self.created,
            mod_revision: self.modified,
            version: self.version,
            value: self.value,
            lease: self.lease,
        }
    }
}

/// A changed key of a revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The key was stored.
    Put(Key),
    /// The key was deleted.
    Delete(Key),
}

impl Change {
    pub fn key(&self) -> &Key {
        match self {
            Change::Put(key) | Change::Delete(key) => key,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Time to live in seconds.
    pub ttl_s: i64,
    /// Whether the lease has ended and some of its keys are deleted already. It cannot be renewed.
    pub is_ending: bool,
}

pub fn encode<T: Serialize>(stored: &T) -> Value {
    value::encode(FORMAT, stored).into()
}

/// Decodes a stored value.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, ValueError> {
    value::decode(what, FORMAT, bytes)
}

fn stored(parts: &[&[u8]]) -> Key {
    parts.concat().into()
}

fn number(bytes: &[u8]) -> Option<i64> {
    Some(i64::from_be_bytes(bytes.get(..NUMBER_BYTES)?.try_into().ok()?))
}

fn after_letter(stored: &Key, letter: u8) -> Option<Key> {
    (stored.first() == Some(&letter)).then(|| stored.slice(1..))
}

/// The key whose version is the token of the writer.
pub fn token() -> Key {
    stored(&[&[TOKEN]])
}

/// The key with the compacted revision.
pub fn compacted() -> Key {
    stored(&[&[COMPACTED]])
}

/// The key with the newest revision of the source, in a standby.
pub fn source_revision() -> Key {
    stored(&[&[SOURCE_REVISION]])
}

/// The key that exists while the keyspace has an unfinished copy of an etcd.
pub fn copying() -> Key {
    stored(&[&[COPYING]])
}

/// The key with the changes of a revision.
pub fn revision(revision: i64) -> Key {
    stored(&[&[REVISION], &revision.to_be_bytes()])
}

/// The keys of all revisions from this one on.
pub fn revisions_from(first: i64) -> KeyRange {
    KeyRange { start: revision(first), end: KeyRange::of_prefix(&stored(&[&[REVISION]])).end }
}

pub fn revision_of(stored: &Key) -> Option<i64> {
    number(&after_letter(stored, REVISION)?)
}

/// The stored key of a user's key.
pub fn record(key: &[u8]) -> Key {
    stored(&[&[RECORD], key])
}

/// The stored keys of a range of user's keys.
pub fn records(range: &KeyRange) -> KeyRange {
    let last = || KeyRange::of_prefix(&stored(&[&[RECORD]])).end;
    let end = range.end.as_ref().map(|end| record(end)).or_else(last);
    KeyRange { start: record(&range.start), end }
}

/// The user's key of a stored key.
pub fn user_key(stored: &Key) -> Option<Key> {
    after_letter(stored, RECORD)
}

/// The stored key, with its prefix, that stands for a write in a sample of the load. The first key of a revision is its list.
pub fn sampled_key(write: &Write) -> &Key {
    let first = write.first_key();
    if in_etcd_keyspace(first).is_none() {
        return first;
    }
    let is_record = |key: &&Key| in_etcd_keyspace(key).is_some_and(|(_, key)| key.first() == Some(&RECORD));
    write.operations().iter().map(Mutation::key).find(is_record).unwrap_or(first)
}

pub fn lease(id: i64) -> Key {
    stored(&[&[LEASE], &id.to_be_bytes()])
}

pub fn leases() -> KeyRange {
    KeyRange::of_prefix(&stored(&[&[LEASE]]))
}

pub fn lease_of(stored: &Key) -> Option<i64> {
    number(&after_letter(stored, LEASE)?)
}

/// The key that attaches a user's key to a lease.
pub fn attachment(lease: i64, key: &[u8]) -> Key {
    stored(&[&[ATTACHMENT], &lease.to_be_bytes(), key])
}

/// The keys that attach anything to a lease.
pub fn attachments(lease: i64) -> KeyRange {
    KeyRange::of_prefix(&attachment(lease, &[]))
}

/// The keys that attach anything to any lease.
pub fn all_attachments() -> KeyRange {
    KeyRange::of_prefix(&stored(&[&[ATTACHMENT]]))
}

/// The user's key that a stored key attaches to a lease.
pub fn attached_key(stored: &Key) -> Option<Key> {
    let rest = after_letter(stored, ATTACHMENT)?;
    (rest.len() >= NUMBER_BYTES).then(|| rest.slice(NUMBER_BYTES..))
}

/// The key with the address of a node's API.
pub fn member(node: NodeId) -> Key {
    stored(&[&[MEMBER], &node.0.to_be_bytes()])
}

/// The keys of all addresses.
pub fn members() -> KeyRange {
    KeyRange::of_prefix(&stored(&[&[MEMBER]]))
}

/// The node whose address a stored key has.
pub fn member_of(stored: &Key) -> Option<NodeId> {
    let number = number(&after_letter(stored, MEMBER)?)?;
    Some(NodeId(number as u64))
}

/// Whether a key is written even if the disk is short of space: deletions, compactions and the end of leases need it.
/// The key has the prefix of its keyspace.
pub fn is_always_written(with_prefix: &Key) -> bool {
    let letter = in_etcd_keyspace(with_prefix).and_then(|(_, stored)| stored.first());
    letter.is_some_and(|letter| [TOKEN, REVISION, LEASE, COMPACTED].contains(letter))
}

/// Whether a restored keyspace gets this stored key of the backup. The token and the members belong to the lost
/// cluster, and revisions continue with a higher number.
pub fn is_restored(stored: &[u8]) -> bool {
    stored
        .first()
        .is_none_or(|letter| ![TOKEN, REVISION, COMPACTED, MEMBER, SOURCE_REVISION, COPYING].contains(letter))
}

/// The range that a request of the etcd API names.
pub fn requested_range(key: &Key, range_end: &Key) -> KeyRange {
    match &range_end[..] {
        [] => KeyRange::of_key(key),
        [0] => KeyRange { start: key.clone(), end: None },
        _ => KeyRange { start: key.clone(), end: Some(range_end.clone()) },
    }
}

/// More revisions than a cluster makes in a second.
const REVISIONS_PER_S: i64 = 100_000;

/// The highest revision that a cluster can have reached some time after it had `newest`.
pub fn revision_reached(newest: i64, after: Duration) -> i64 {
    newest.saturating_add(i64::try_from(after.as_secs()).unwrap_or(i64::MAX).saturating_mul(REVISIONS_PER_S))
}

/// Revisions that are skipped for errors of the clocks.
const REVISIONS_SKIPPED: i64 = 1_000_000_000;

/// The revision with which a keyspace continues when all changes after `newest` are lost, which was made `age` ago.
pub fn revision_after_loss(newest: i64, age: Duration) -> i64 {
    revision_reached(newest, age).saturating_add(REVISIONS_SKIPPED)
}

/// More revisions than a keyspace makes in three years.
const REVISIONS_PER_RECOVERY: i64 = 10_000_000_000_000;

/// The revision of an unused keyspace in a shard with this epoch: 1, as in etcd. A recovery may have lost all its revisions and
/// its definition, so the keyspaces of a recovered shard begin above those.
pub fn first_revision(epoch: Epoch) -> i64 {
    let recoveries = i64::try_from(recoveries(epoch)).unwrap_or(i64::MAX);
    recoveries.saturating_mul(REVISIONS_PER_RECOVERY).saturating_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::convert::kv::{WriteOut, decode_write, encode_write};
    use quorate_base::types::RequestId;
    use quorate_base::types::request::{Mutation, Write, WriteKind};

    /// Stored data must be readable by all later versions.
    #[test]
    fn stored_keys_and_values_have_not_changed() {
        let stored = |key: Key| keyspace().with_prefix(&key);
        assert_eq!(stored(revision(258)), &b"\0etcd/etcd/r\0\0\0\0\0\0\x01\x02"[..]);
        assert_eq!(stored(record(b"a")), &b"\0etcd/etcd/ka"[..]);
        assert_eq!(stored(attachment(7, b"a")), &b"\0etcd/etcd/a\0\0\0\0\0\0\0\x07a"[..]);
        assert_eq!(stored(lease(7)), &b"\0etcd/etcd/l\0\0\0\0\0\0\0\x07"[..]);
        let record = Record { created: 2, modified: 3, version: 2, lease: 0, value: "v".into() };
        assert_eq!(encode(&record), &b"\x01\x04\x06\x04\0\x01v"[..]);
        assert_eq!(decode::<Record>("a record", &encode(&record)), Ok(record));
        let changes = vec![Change::Put("a".into()), Change::Delete("b".into())];
        assert_eq!(encode(&changes), &b"\x01\x02\0\x01a\x01\x01b"[..]);
        assert_eq!(encode(&Lease { ttl_s: 5, is_ending: false }), &b"\x01\x0a\0"[..]);
    }

    #[test]
    fn the_largest_record_is_a_valid_stored_value() {
        let numbers = i64::MAX;
        let value = vec![0; VALUE_BYTES_MAX].into();
        let largest = Record { created: numbers, modified: numbers, version: numbers, lease: numbers, value };
        let key = keyspace().with_prefix(&record(&[0; KEY_BYTES_MAX]));
        let operations = vec![Mutation::Put { key, value: encode(&largest) }];
        let write = Write {
            id: RequestId::new(1, [0; 10]),
            kind: WriteKind::Keys { conditions: Vec::new(), operations },
        };
        let WriteOut::Keys(message) = encode_write(write.clone(), None) else { panic!("it has no range") };
        assert_eq!(decode_write(message, write.id), Ok((write, None)), "another node accepts it");
    }

    #[test]
    fn stored_keys_are_read_back() {
        assert_eq!(revision_of(&revision(5)), Some(5));
        assert_eq!(user_key(&record(b"a")), Some("a".into()));
        assert_eq!(user_key(&revision(5)), None);
        assert_eq!(lease_of(&lease(-5)), Some(-5));
        assert_eq!(attached_key(&attachment(5, b"a")), Some("a".into()));
        assert!(revisions_from(3).contains(&revision(3)) && !revisions_from(3).contains(&record(b"")));
    }

    #[test]
    fn deletions_need_little_disk_space() {
        let acme = Keyspace::for_etcd("acme".parse().unwrap());
        let is_always = |key: Key| is_always_written(&acme.with_prefix(&key));
        assert!(is_always(revision(5)) && is_always(lease(5)) && !is_always(record(b"r")));
        assert!(!is_always_written(&revision(5)), "a key of another client");
    }

    #[test]
    fn ranges_have_the_bounds_that_etcd_gives_them() {
        let range = |key: &'static [u8], end: &'static [u8]| {
            requested_range(&Key::from_static(key), &Key::from_static(end))
        };
        assert!(range(b"a", b"").contains(b"a") && !range(b"a", b"").contains(b"a\0"));
        assert!(range(b"a", b"\0").contains(b"\xff\xff"));
        assert!(!range(b"a", b"c").contains(b"c"));
        assert!(records(&range(b"\0", b"\0")).contains(&record(b"\xff")));
        assert!(!records(&range(b"\0", b"\0")).contains(&lease(1)));
    }
}
