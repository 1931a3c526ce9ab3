//! Keyspaces: named prefixes with options. Pure.
//!
//! A keyspace stores its keys with a prefix. In an **ordered** keyspace the key follows the prefix directly,
//! which keeps the order of keys. In a **hash** keyspace, two bytes with the key's bucket are between them.
//! Consecutive keys are in different buckets, so that sequential writes are spread over all shards. A bucket
//! is a range of stored keys, and a shard contains whole buckets. A new node therefore takes over whole
//! shards, and no other key moves.
//!
//! The bucket of a key is the highest bits of its SipHash-2-4 ([`hash`]), as many as the number of buckets
//! needs. A definition never changes, and its name and prefix are never used again. A node with an outdated
//! list of keyspaces therefore never stores a key in a wrong place.
//!
//! The node that receives a request from a client converts the keys to stored keys, and back in the response.
//! All other components see stored keys only: shards, logs, and requests between nodes.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::hash::hash;
use crate::types::key::{KEY_BYTES_MAX, Key, KeyRange, VALUE_BYTES_MAX};

/// Longest name, in characters.
pub const NAME_CHARS_MAX: usize = 64;
/// Longest prefix, in bytes. It leaves most of a stored key to the user.
pub const PREFIX_BYTES_MAX: usize = 256;
/// Most buckets of a hash keyspace: as many as two bytes can number.
pub const BUCKETS_MAX: u32 = 65_536;
/// Buckets if the number is not given.
pub const BUCKETS_DEFAULT: u32 = 256;
/// Most shards into which a hash keyspace is split at creation.
pub const PARTS_MAX: u32 = 256;
/// Shards at creation if the number is not given.
pub const PARTS_DEFAULT: u32 = 8;
/// Name of the keyspace of etcd clients that choose no other one. Their first request creates it.
pub const ETCD_KEYSPACE: &str = "etcd";
/// Prefix of the keyspaces for clients of etcd. The name and a slash follow. Each stays in one shard, because its
/// revisions are one sequence.
const ETCD_PREFIX: &[u8] = b"\0etcd/";
/// Bytes of a stored key that contain the bucket.
const BUCKET_BYTES: usize = 2;

/// Name of a keyspace: 1 to [`NAME_CHARS_MAX`] of `a-z`, `0-9`, `.`, `_` and `-`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyspaceName(String);

impl KeyspaceName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for KeyspaceName {
    type Err = String;

    fn from_str(text: &str) -> Result<KeyspaceName, String> {
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
        let fits = (1..=NAME_CHARS_MAX).contains(&text.len()) && text.chars().all(is_plain);
        match fits {
            true => Ok(KeyspaceName(text.to_owned())),
            false => Err(format!(
                "{text:?}: the name of a keyspace must have 1 to {NAME_CHARS_MAX} of a-z, 0-9, dot, \
                 underscore and dash"
            )),
        }
    }
}

impl fmt::Display for KeyspaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// How keys are stored after the prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// In the order of the keys.
    Ordered,
    /// By the hash of the key.
    Hash(Buckets),
}

/// The buckets of a hash keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Buckets {
    /// Number of buckets: a power of two, 2 to [`BUCKETS_MAX`].
    pub count: u32,
    /// Number of shards at creation: 1 to [`PARTS_MAX`], and at most one for each bucket.
    pub parts: u32,
}

impl Buckets {
    /// The given numbers, or the defaults.
    pub fn of(count: Option<u32>, parts: Option<u32>) -> Buckets {
        let count = count.unwrap_or(BUCKETS_DEFAULT);
        Buckets { count, parts: parts.unwrap_or(PARTS_DEFAULT.min(count)) }
    }

    fn check(self) -> Result<(), String> {
        let Buckets { count, parts } = self;
        if !count.is_power_of_two() || !(2..=BUCKETS_MAX).contains(&count) {
            return Err(format!("buckets: {count} must be a power of two from 2 to {BUCKETS_MAX}"));
        }
        let parts_max = PARTS_MAX.min(count);
        match (1..=parts_max).contains(&parts) {
            true => Ok(()),
            false => Err(format!(
                "parts: {parts} must be 1 to {parts_max}, and at most one for each of {count} buckets"
            )),
        }
    }

    fn of_key(self, key: &[u8]) -> u16 {
        let bits = self.count.trailing_zeros();
        // At most 16 bits remain.
        (hash(key) >> (u64::BITS - bits)) as u16
    }
}

/// A named prefix with options.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyspace {
    pub name: KeyspaceName,
    /// Prefix of all stored keys: 1 to [`PREFIX_BYTES_MAX`] bytes. No keyspace's prefix begins with
    /// another's.
    pub prefix: Key,
    /// How keys are stored after the prefix.
    pub layout: Layout,
}

/// Longest stored value of an etcd client, in bytes: a request of 1.5 MiB, as in etcd, and the other fields of its record.
pub const ETCD_RECORD_BYTES_MAX: usize = 1_537 * 1024;

/// Longest value of a stored key, in bytes.
pub fn value_bytes_max(stored: &[u8]) -> usize {
    match in_etcd_keyspace(stored) {
        Some(_) => ETCD_RECORD_BYTES_MAX,
        None => VALUE_BYTES_MAX,
    }
}

/// Whether a shard must not be split at this stored key, because it is inside a keyspace that stays whole.
pub fn is_inside_whole(at: &[u8]) -> bool {
    in_etcd_keyspace(at).is_some_and(|(_, rest)| !rest.is_empty())
}

/// The name of the keyspace for clients of etcd to which a stored key belongs, and the key without its prefix. `None`
/// for all other keys.
pub fn in_etcd_keyspace(stored: &[u8]) -> Option<(&[u8], &[u8])> {
    let named = stored.strip_prefix(ETCD_PREFIX)?;
    let end = named.iter().position(|byte| *byte == b'/')?;
    Some((&named[..end], &named[end + 1..]))
}

/// The stored keys of all keyspaces for clients of etcd.
pub fn etcd_range() -> KeyRange {
    KeyRange::of_prefix(ETCD_PREFIX)
}

/// The parts of a range of stored keys in which no keyspace for clients of etcd has keys.
pub fn outside_etcd(range: &KeyRange) -> Vec<KeyRange> {
    range.without(&etcd_range())
}

/// A keyspace as placement stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    pub keyspace: Keyspace,
    /// Whether the keyspace was deleted. The record stays, so that the name and the prefix are not used
    /// again.
    pub retired: bool,
}

impl Keyspace {
    /// A checked keyspace. The default prefix is the name and a slash. The error is a message for the user.
    pub fn new(name: KeyspaceName, prefix: Option<Key>, layout: Layout) -> Result<Keyspace, String> {
        let usual = || Key::from(format!("{name}/"));
        let keyspace = Keyspace { prefix: prefix.unwrap_or_else(usual), name, layout };
        if !(1..=PREFIX_BYTES_MAX).contains(&keyspace.prefix.len()) {
            let length = keyspace.prefix.len();
            return Err(format!("prefix: {length} bytes long, but must have 1 to {PREFIX_BYTES_MAX}"));
        }
        match layout {
            Layout::Ordered => Ok(keyspace),
            Layout::Hash(buckets) => buckets.check().map(|()| keyspace),
        }
    }

    /// The keyspace with this name for clients of etcd.
    pub fn for_etcd(name: KeyspaceName) -> Keyspace {
        let prefix = [ETCD_PREFIX, name.as_str().as_bytes(), b"/"].concat().into();
        Keyspace { name, prefix, layout: Layout::Ordered }
    }

    /// Whether clients of etcd can use the keyspace.
    pub fn is_for_etcd(&self) -> bool {
        let own: (&[u8], &[u8]) = (self.name.as_str().as_bytes(), b"");
        self.layout == Layout::Ordered && in_etcd_keyspace(&self.prefix) == Some(own)
    }

    /// Whether the keyspace belongs to a tenant: clients of etcd choose it by the name of the host to which they
    /// connect.
    pub fn is_of_tenant(&self) -> bool {
        self.is_for_etcd() && self.name.as_str() != ETCD_KEYSPACE
    }

    /// Whether the keyspace stays in one shard at any size.
    pub fn stays_whole(&self) -> bool {
        self.prefix.starts_with(ETCD_PREFIX)
    }

    /// Whether a stored key could belong to both keyspaces.
    pub fn overlaps(&self, other: &Keyspace) -> bool {
        self.prefix.starts_with(&other.prefix) || other.prefix.starts_with(&self.prefix)
    }

    /// Bytes that a stored key has in addition to the user's key.
    pub fn overhead(&self) -> usize {
        match self.layout {
            Layout::Ordered => self.prefix.len(),
            Layout::Hash(_) => self.prefix.len() + BUCKET_BYTES,
        }
    }

    /// Longest key that a user can store, in bytes.
    pub fn key_bytes_max(&self) -> usize {
        KEY_BYTES_MAX - self.overhead()
    }

    /// The range of all stored keys of the keyspace.
    pub fn range(&self) -> KeyRange {
        KeyRange::of_prefix(&self.prefix)
    }

    /// Whether the range can contain stored keys of the keyspace. Called for every pair of shard and
    /// keyspace, so it does not allocate.
    pub fn reaches_into(&self, range: &KeyRange) -> bool {
        let ends_before = range.end.as_ref().is_some_and(|end| *end <= self.prefix);
        let begins_behind = range.start > self.prefix && !range.start.starts_with(&self.prefix);
        !ends_before && !begins_behind && !range.is_empty()
    }

    /// The stored key of a user's key.
    pub fn stored_key(&self, key: &[u8]) -> Key {
        match self.layout {
            Layout::Ordered => self.prefixed(&[key]),
            Layout::Hash(buckets) => self.prefixed(&[&buckets.of_key(key).to_be_bytes(), key]),
        }
    }

    /// The user's key of a stored key; `None` if the stored key is not one of this keyspace, because it was
    /// written without the keyspace.
    pub fn user_key(&self, stored: &Key) -> Option<Key> {
        let key = (stored.len() > self.overhead()).then(|| stored.slice(self.overhead()..))?;
        (self.stored_key(&key) == *stored).then_some(key)
    }

    /// The user's key, if a hash keyspace with this prefix and any number of buckets would store it in this way.
    pub fn key_with_other_buckets(&self, stored: &Key) -> Option<Key> {
        (1..=u16::BITS).find_map(|bits| {
            let layout = Layout::Hash(Buckets { count: 1 << bits, parts: 1 });
            Keyspace { layout, ..self.clone() }.user_key(stored)
        })
    }

    /// The stored keys of a range, in an ordered keyspace.
    pub fn stored_range(&self, range: &KeyRange) -> KeyRange {
        let end = range.end.as_ref().map(|end| self.prefixed(&[end]));
        KeyRange { start: self.prefixed(&[&range.start]), end: end.or(self.range().end) }
    }

    /// The user's keys in a range of stored keys, in an ordered keyspace.
    pub fn user_range(&self, stored: &KeyRange) -> KeyRange {
        KeyRange {
            start: self.strip_prefix(&stored.start).unwrap_or_default(),
            end: stored.end.as_ref().and_then(|end| self.strip_prefix(end)),
        }
    }

    /// The stored keys of a range in one bucket.
    pub fn bucket_range(&self, bucket: u32, range: &KeyRange) -> KeyRange {
        let inside = |key: &[u8]| {
            let bytes = bucket.to_be_bytes();
            self.prefixed(&[&bytes[BUCKET_BYTES..], key])
        };
        let end = range.end.as_ref().map(|end| inside(end));
        KeyRange { start: inside(&range.start), end: end.or_else(|| self.bucket_start(bucket + 1)) }
    }

    /// A stored key, or a bound between stored keys, without the prefix.
    pub fn strip_prefix(&self, stored: &Key) -> Option<Key> {
        let is_inside = stored.starts_with(&self.prefix);
        is_inside.then(|| stored.slice(self.prefix.len()..))
    }

    /// A stored key, or a bound between stored keys, from the part after the prefix.
    pub fn with_prefix(&self, suffix: &[u8]) -> Key {
        self.prefixed(&[suffix])
    }

    /// The bounds at which shards are split when the keyspace is created, in order: its start and end, and in
    /// a hash keyspace the bounds between its parts. A keyspace for etcd shares its end with all others.
    pub fn bounds(&self) -> Vec<Key> {
        let inner = match self.layout {
            Layout::Ordered => Vec::new(),
            Layout::Hash(buckets) => (1..buckets.parts)
                .filter_map(|part| self.bucket_start(part * buckets.count / buckets.parts))
                .collect(),
        };
        let KeyRange { start, end } = self.range();
        // No keys are between two keyspaces for etcd, so these need no shard.
        let end = if self.is_for_etcd() { KeyRange::of_prefix(ETCD_PREFIX).end } else { end };
        [start].into_iter().chain(inner).chain(end).collect()
    }

    /// The start of a bucket; for the bucket after the last one, the end of the keyspace.
    fn bucket_start(&self, bucket: u32) -> Option<Key> {
        match u16::try_from(bucket) {
            Ok(bucket) => Some(self.prefixed(&[&bucket.to_be_bytes()])),
            Err(_after_the_last) => self.range().end,
        }
    }

    fn prefixed(&self, parts: &[&[u8]]) -> Key {
        let prefix: &[u8] = &self.prefix;
        let parts = [prefix].into_iter().chain(parts.iter().copied());
        Bytes::from(parts.collect::<Vec<_>>().concat())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keyspace(prefix: &[u8], layout: Layout) -> Keyspace {
        let name = "orders".parse().unwrap();
        Keyspace::new(name, Some(Key::copy_from_slice(prefix)), layout).unwrap()
    }

    fn layout() -> impl Strategy<Value = Layout> {
        let hash = (1u32..=16, 1u32..=256).prop_map(|(bits, parts)| {
            let count = 1 << bits;
            let parts = parts.min(count);
            Layout::Hash(Buckets { count, parts })
        });
        prop_oneof![Just(Layout::Ordered), hash]
    }

    fn any_keyspace() -> impl Strategy<Value = Keyspace> {
        let prefix = prop::collection::vec(prop_oneof![Just(0xffu8), Just(b'a'), any::<u8>()], 1..4);
        (prefix, layout()).prop_map(|(prefix, layout)| keyspace(&prefix, layout))
    }

    fn key() -> impl Strategy<Value = Key> {
        let byte = prop_oneof![Just(0u8), Just(0xff), any::<u8>()];
        prop::collection::vec(byte, 1..6).prop_map(Key::from)
    }

    proptest! {
        #[test]
        fn each_key_has_its_own_stored_key_and_is_read_back(
            keyspace in any_keyspace(), one in key(), other in key(),
        ) {
            let stored = keyspace.stored_key(&one);
            prop_assert!(keyspace.range().contains(&stored));
            prop_assert_eq!(stored.len(), one.len() + keyspace.overhead());
            prop_assert_eq!(stored == keyspace.stored_key(&other), one == other);
            prop_assert_eq!(keyspace.user_key(&stored), Some(one));
        }

        #[test]
        fn keyspaces_that_do_not_overlap_have_no_stored_key_in_common(
            one in any_keyspace(), other in any_keyspace(), key in key(),
        ) {
            prop_assert_eq!(one.overlaps(&other), one.range().overlaps(&other.range()));
            let stored = one.stored_key(&key);
            prop_assert!(one.overlaps(&other) || other.user_key(&stored).is_none());
        }

        #[test]
        fn reaches_into_is_true_for_overlapping_ranges(
            keyspace in any_keyspace(), bounds in (key(), prop::option::of(key())),
            inside: bool,
        ) {
            let (start, end) = bounds;
            let start = if inside { keyspace.stored_key(&start) } else { start };
            let range = KeyRange { start, end };
            prop_assert_eq!(keyspace.reaches_into(&range), keyspace.range().overlaps(&range));
        }

        #[test]
        fn an_ordered_keyspace_keeps_the_order_of_keys(
            prefix in prop::collection::vec(any::<u8>(), 1..4),
            one in key(), other in key(), bounds in (key(), prop::option::of(key())),
        ) {
            let keyspace = keyspace(&prefix, Layout::Ordered);
            prop_assert_eq!(
                keyspace.stored_key(&one).cmp(&keyspace.stored_key(&other)),
                one.cmp(&other)
            );
            let range = KeyRange { start: bounds.0, end: bounds.1 };
            let stored = keyspace.stored_range(&range);
            prop_assert_eq!(stored.contains(&keyspace.stored_key(&one)), range.contains(&one));
            prop_assert!(range.is_empty() || keyspace.range().covers(&stored));
            prop_assert_eq!(keyspace.user_range(&stored), range);
        }

        #[test]
        fn a_range_has_one_disjoint_stored_range_in_each_bucket(
            bits in 1u32..=6, key in key(), bounds in (key(), prop::option::of(key())),
        ) {
            let buckets = Buckets { count: 1 << bits, parts: 1 };
            let keyspace = keyspace(b"p/", Layout::Hash(buckets));
            let range = KeyRange { start: bounds.0, end: bounds.1 };
            prop_assume!(!range.is_empty());
            let stored = keyspace.stored_key(&key);
            let mut holding = 0;
            let mut below: Option<KeyRange> = None;
            for bucket in 0..buckets.count {
                let part = keyspace.bucket_range(bucket, &range);
                prop_assert!(keyspace.range().covers(&part) && !part.is_empty());
                if let Some(below) = below {
                    prop_assert!(below.end.is_some_and(|end| end <= part.start));
                }
                holding += usize::from(part.contains(&stored));
                below = Some(part);
            }
            prop_assert_eq!(holding, usize::from(range.contains(&key)));
        }

        #[test]
        fn shards_begin_and_end_between_buckets(keyspace in any_keyspace(), key in key()) {
            let bounds = keyspace.bounds();
            prop_assert!(bounds.windows(2).all(|pair| pair[0] < pair[1]));
            let range = keyspace.range();
            prop_assert_eq!(&bounds[0], &range.start);
            let Layout::Hash(buckets) = keyspace.layout else {
                return Ok(());
            };
            let inner = bounds[1..].iter().filter(|bound| Some(*bound) != range.end.as_ref());
            prop_assert_eq!(inner.clone().count() as u32, buckets.parts - 1);
            for bound in inner {
                prop_assert_eq!(bound.len(), keyspace.overhead());
            }
            prop_assert!(keyspace.stored_key(&key) >= bounds[0]);
        }
    }

    /// Stored keys must be found by all later versions.
    #[test]
    fn stored_keys_have_not_changed() {
        let hash = |count| Layout::Hash(Buckets { count, parts: 1 });
        let stored = |layout| keyspace(b"p/", layout).stored_key(b"order-1");
        assert_eq!(stored(Layout::Ordered), "p/order-1");
        assert_eq!(stored(hash(2)), &b"p/\0\x01order-1"[..]);
        assert_eq!(stored(hash(256)), &b"p/\0\xc3order-1"[..]);
        assert_eq!(stored(hash(65_536)), &b"p/\xc3\x7eorder-1"[..]);
    }

    #[test]
    fn keyspaces_for_etcd_are_recognized_by_their_prefix() {
        let acme = Keyspace::for_etcd("acme".parse().unwrap());
        assert_eq!(acme.prefix, &b"\0etcd/acme/"[..]);
        assert!(acme.is_for_etcd() && acme.stays_whole());
        assert_eq!(acme.bounds(), [&b"\0etcd/acme/"[..], b"\0etcd0"]);
        assert!(!keyspace(b"\0etcd/acme/", Layout::Ordered).is_for_etcd(), "it has another name");
        let stored = acme.stored_key(b"ka/b");
        assert_eq!(in_etcd_keyspace(&stored), Some((&b"acme"[..], &b"ka/b"[..])));
        assert!(is_inside_whole(&stored) && !is_inside_whole(&acme.prefix));
        assert_eq!(in_etcd_keyspace(b"\0etcd/acme"), None);
    }

    #[test]
    fn sequential_keys_are_spread_evenly() {
        let buckets = Buckets::of(None, None);
        let mut counts = vec![0u32; buckets.count as usize];
        const KEYS: u32 = 256_000;
        for number in 0..KEYS {
            let key = format!("order-{number:09}");
            counts[usize::from(buckets.of_key(key.as_bytes()))] += 1;
        }
        // 1000 are expected for each bucket. The limits are 5 standard deviations away.
        let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
        assert!(*least > 840 && *most < 1_160, "{least} to {most}");
        let parts = counts.chunks(counts.len() / buckets.parts as usize);
        for part in parts.map(|part| part.iter().sum::<u32>()) {
            assert!((31_000..33_000).contains(&part), "{part}");
        }
    }

    #[test]
    fn invalid_options_are_rejected() {
        let new = |prefix: &[u8], layout| {
            let prefix = Key::copy_from_slice(prefix);
            Keyspace::new("a".parse().unwrap(), Some(prefix), layout)
        };
        let hash = |count, parts| Layout::Hash(Buckets { count, parts });
        for refused in [hash(1, 1), hash(3, 1), hash(131_072, 1), hash(4, 5), hash(512, 257), hash(2, 0)] {
            assert!(new(b"p", refused).is_err(), "{refused:?}");
        }
        assert!(new(b"", Layout::Ordered).is_err());
        assert!(new(&[b'p'; PREFIX_BYTES_MAX + 1], Layout::Ordered).is_err());
        assert!(new(b"p", hash(65_536, 256)).is_ok() && new(b"p", hash(2, 2)).is_ok());
        for name in ["", "A", "a/b", "ä", &"a".repeat(65)] {
            assert!(name.parse::<KeyspaceName>().is_err(), "{name}");
        }
        let usual = Keyspace::new("a.b-1_".parse().unwrap(), None, Layout::Ordered);
        assert_eq!(usual.unwrap().prefix, "a.b-1_/");
        assert_eq!(Buckets::of(Some(4), None), Buckets { count: 4, parts: 4 });
    }

    #[test]
    fn keys_written_without_the_keyspace_are_not_returned() {
        let keyspace = keyspace(b"p/", Layout::Hash(Buckets::of(None, None)));
        let stored = keyspace.stored_key(b"k");
        let mut elsewhere = stored.to_vec();
        elsewhere[3] ^= 1;
        for raw in [&b"p/"[..], b"p/ab", b"q/abc", &elsewhere] {
            assert_eq!(keyspace.user_key(&Key::copy_from_slice(raw)), None);
        }
    }
}
