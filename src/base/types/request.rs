//! Requests to a shard, and their results. Pure.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::id::{ReplicaId, RequestId, ShardId};
use crate::types::key::{Key, KeyRange, Value};
use crate::types::list;
use crate::types::number::{self, Bounds, NoSum};
use crate::types::timestamp::Timestamp;
use crate::types::ttl::Ttl;

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Default)]
pub enum ReadKind {
    /// Includes every write that was acknowledged before the request was sent.
    #[default]
    Linearizable,
    /// The state that the responding replica has applied. The response contains the time of that state.
    Follower,
    /// Includes every write that was acknowledged this long before the request was sent. A replica that has asked its
    /// leader recently enough answers alone.
    MaxStaleness(Duration),
    /// Includes every write up to this version. A replica that has applied them answers alone.
    After(Timestamp),
    /// The state at this timestamp, in all shards. Fails if their history does not reach back to it.
    At(Timestamp),
}

impl ReadKind {
    /// The timestamp that is read, unless it is the last one of the replica.
    pub fn at(self) -> Option<Timestamp> {
        if let ReadKind::At(at) = self { Some(at) } else { None }
    }
}

/// A condition of a write. All conditions are checked against the state before the write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The newest version of the key is exactly this one; `ZERO` means that the key does not exist.
    Version { key: Key, version: Timestamp },
    /// The key exists and has exactly this value.
    Value { key: Key, value: Value },
    /// The key exists.
    Exists { key: Key },
}

impl Condition {
    /// The key to check.
    pub fn key(&self) -> &Key {
        match self {
            Condition::Version { key, .. } | Condition::Value { key, .. } | Condition::Exists { key } => key,
        }
    }

    /// Bytes of its key and value.
    pub fn bytes(&self) -> usize {
        KeyCondition::from(self.clone()).bytes()
    }
}

/// A condition on one key, as nodes send it and as the log stores it. It has the cases of [`Condition`], which programs match
/// and which therefore cannot grow, and later ones. Cases are stored by position: add new ones at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyCondition {
    /// See [`Condition::Version`].
    Version { key: Key, version: Timestamp },
    /// See [`Condition::Value`].
    Value { key: Key, value: Value },
    /// See [`Condition::Exists`].
    Exists { key: Key },
    /// The key has a number that is at least the bound. An absent key counts as 0.
    AtLeast { key: Key, bound: i64 },
    /// The same for a number that is at most the bound.
    AtMost { key: Key, bound: i64 },
}

impl From<Condition> for KeyCondition {
    fn from(condition: Condition) -> KeyCondition {
        match condition {
            Condition::Version { key, version } => KeyCondition::Version { key, version },
            Condition::Value { key, value } => KeyCondition::Value { key, value },
            Condition::Exists { key } => KeyCondition::Exists { key },
        }
    }
}

impl KeyCondition {
    /// The conditions under which the stored number of a key is within bounds.
    pub fn within(key: &Key, bounds: Bounds) -> impl Iterator<Item = KeyCondition> + use<> {
        let lower = bounds.lowest().map(|bound| KeyCondition::AtLeast { key: key.clone(), bound });
        let upper = bounds.highest().map(|bound| KeyCondition::AtMost { key: key.clone(), bound });
        lower.into_iter().chain(upper)
    }

    /// The key to check.
    pub fn key(&self) -> &Key {
        match self {
            KeyCondition::Version { key, .. }
            | KeyCondition::Value { key, .. }
            | KeyCondition::Exists { key }
            | KeyCondition::AtLeast { key, .. }
            | KeyCondition::AtMost { key, .. } => key,
        }
    }

    /// The same condition on another key.
    pub fn with_key(self, key: Key) -> KeyCondition {
        match self {
            KeyCondition::Version { version, .. } => KeyCondition::Version { key, version },
            KeyCondition::Value { value, .. } => KeyCondition::Value { key, value },
            KeyCondition::Exists { .. } => KeyCondition::Exists { key },
            KeyCondition::AtLeast { bound, .. } => KeyCondition::AtLeast { key, bound },
            KeyCondition::AtMost { bound, .. } => KeyCondition::AtMost { key, bound },
        }
    }

    /// Whether it requires one version or value, so that any other change of the key makes it fail.
    pub fn is_exact(&self) -> bool {
        matches!(self, KeyCondition::Version { .. } | KeyCondition::Value { .. })
    }

    /// Whether it is a condition on a number.
    pub fn is_bound(&self) -> bool {
        matches!(self, KeyCondition::AtLeast { .. } | KeyCondition::AtMost { .. })
    }

    /// Whether it holds for a key with this version and value. An absent key has the version `ZERO` and no value.
    pub fn holds(&self, actual: Timestamp, stored: Option<&[u8]>) -> bool {
        let stored_number = || number::add(stored, 0);
        match self {
            KeyCondition::Version { version, .. } => actual == *version,
            KeyCondition::Value { value, .. } => stored == Some(&value[..]),
            KeyCondition::Exists { .. } => actual != Timestamp::ZERO,
            KeyCondition::AtLeast { bound, .. } => stored_number().is_ok_and(|number| number >= *bound),
            KeyCondition::AtMost { bound, .. } => stored_number().is_ok_and(|number| number <= *bound),
        }
    }

    /// Whether [`KeyCondition::holds`] looks at the value, and not only at the version.
    pub fn needs_value(&self) -> bool {
        !matches!(self, KeyCondition::Version { .. } | KeyCondition::Exists { .. })
    }

    /// Bytes of its key and value.
    pub fn bytes(&self) -> usize {
        let value_bytes = if let KeyCondition::Value { value, .. } = self { value.len() } else { 0 };
        self.key().len() + value_bytes
    }
}

/// A condition on a key or on a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Requirement {
    Key(KeyCondition),
    /// The range has no key except those that other conditions of the write name.
    NoOtherKeys(KeyRange),
}

/// Most requirements on ranges in one write.
pub const RANGES_MAX: usize = 16;

impl From<Condition> for Requirement {
    fn from(condition: Condition) -> Requirement {
        Requirement::Key(condition.into())
    }
}

impl Requirement {
    pub fn condition(&self) -> Option<&KeyCondition> {
        if let Requirement::Key(condition) = self { Some(condition) } else { None }
    }

    pub fn range(&self) -> Option<&KeyRange> {
        if let Requirement::NoOtherKeys(range) = self { Some(range) } else { None }
    }

    /// Bytes of its keys and its value.
    pub fn bytes(&self) -> usize {
        match self {
            Requirement::Key(condition) => condition.bytes(),
            Requirement::NoOtherKeys(range) => range.start.len() + range.end.as_ref().map_or(0, Key::len),
        }
    }
}

/// A change of one key. A request changes a key at most once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Store a value.
    Put { key: Key, value: Value },
    /// Remove a key.
    Delete { key: Key },
    /// Add to the number that a key has, see [`number`].
    Add {
        key: Key,
        /// What is added; may be negative.
        amount: i64,
    },
    /// Store a value that is deleted after its time to live, unless it is replaced before.
    PutWithTtl { key: Key, value: Value, ttl: Ttl },
}

impl Operation {
    /// Stores a value, with or without a time to live.
    pub fn put(key: Key, value: Value, ttl: Option<Ttl>) -> Operation {
        match ttl {
            None => Operation::Put { key, value },
            Some(ttl) => Operation::PutWithTtl { key, value, ttl },
        }
    }

    /// Whether the operation gives its key a time to live.
    pub fn has_ttl(&self) -> bool {
        matches!(self, Operation::PutWithTtl { .. })
    }

    /// Whether the key has a value afterwards.
    pub fn leaves_value(&self) -> bool {
        match self {
            Operation::Put { .. } | Operation::Add { .. } | Operation::PutWithTtl { .. } => true,
            Operation::Delete { .. } => false,
        }
    }

    /// The key to change.
    pub fn key(&self) -> &Key {
        match self {
            Operation::Put { key, .. }
            | Operation::PutWithTtl { key, .. }
            | Operation::Delete { key }
            | Operation::Add { key, .. } => key,
        }
    }

    /// Bytes of its key and value.
    pub fn bytes(&self) -> usize {
        match self {
            Operation::Put { key, value } | Operation::PutWithTtl { key, value, .. } => {
                key.len() + value.len()
            }
            Operation::Delete { key } | Operation::Add { key, .. } => key.len(),
        }
    }
}

/// A change of one key, as nodes send it and as the log stores it. It has the cases of [`Operation`], which programs match
/// and which therefore cannot grow, and later ones. Cases are stored by position: add new ones at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mutation {
    /// See [`Operation::Put`].
    Put { key: Key, value: Value },
    /// See [`Operation::Delete`].
    Delete { key: Key },
    /// See [`Operation::Add`].
    Add { key: Key, amount: i64 },
    /// See [`Operation::PutWithTtl`].
    PutWithTtl { key: Key, value: Value, ttl: Ttl },
    /// Add to a counter. A new counter gets the time to live, and an existing one keeps its end: see [`Ttl::rest`].
    AddWithTtl { key: Key, amount: i64, ttl: Ttl },
}

impl From<Operation> for Mutation {
    fn from(operation: Operation) -> Mutation {
        match operation {
            Operation::Put { key, value } => Mutation::Put { key, value },
            Operation::Delete { key } => Mutation::Delete { key },
            Operation::Add { key, amount } => Mutation::Add { key, amount },
            Operation::PutWithTtl { key, value, ttl } => Mutation::PutWithTtl { key, value, ttl },
        }
    }
}

impl Mutation {
    /// Stores a value, with or without a time to live.
    pub fn put(key: Key, value: Value, ttl: Option<Ttl>) -> Mutation {
        Operation::put(key, value, ttl).into()
    }

    /// Adds to a number. With `ttl`, a new counter gets that time to live.
    pub fn add(key: Key, amount: i64, ttl: Option<Ttl>) -> Mutation {
        match ttl {
            None => Mutation::Add { key, amount },
            Some(ttl) => Mutation::AddWithTtl { key, amount, ttl },
        }
    }

    /// The time to live that it gives its key.
    pub fn ttl(&self) -> Option<Ttl> {
        match self {
            Mutation::PutWithTtl { ttl, .. } | Mutation::AddWithTtl { ttl, .. } => Some(*ttl),
            Mutation::Put { .. } | Mutation::Delete { .. } | Mutation::Add { .. } => None,
        }
    }

    /// Whether it gives its key a time to live.
    pub fn has_ttl(&self) -> bool {
        self.ttl().is_some()
    }

    /// Whether it stores a copy, whose time to live has an origin.
    pub fn has_ttl_origin(&self) -> bool {
        matches!(self, Mutation::PutWithTtl { ttl, .. } if ttl.origin().is_some())
    }

    /// Leaves the key its end, but not its whole time to live. Earlier releases store a copy in this way.
    pub fn remove_ttl_origin(&mut self) {
        if let Mutation::PutWithTtl { ttl, .. } = self {
            *ttl = ttl.shortened();
        }
    }

    /// Whether it adds to a number.
    pub fn adds(&self) -> bool {
        matches!(self, Mutation::Add { .. } | Mutation::AddWithTtl { .. })
    }

    /// Whether the key has a value afterwards.
    pub fn leaves_value(&self) -> bool {
        !matches!(self, Mutation::Delete { .. })
    }

    /// The key to change.
    pub fn key(&self) -> &Key {
        match self {
            Mutation::Put { key, .. }
            | Mutation::PutWithTtl { key, .. }
            | Mutation::Delete { key }
            | Mutation::Add { key, .. }
            | Mutation::AddWithTtl { key, .. } => key,
        }
    }

    /// Bytes of its key and value.
    pub fn bytes(&self) -> usize {
        match self {
            Mutation::Put { key, value } | Mutation::PutWithTtl { key, value, .. } => key.len() + value.len(),
            Mutation::Delete { key } | Mutation::Add { key, .. } | Mutation::AddWithTtl { key, .. } => {
                key.len()
            }
        }
    }
}

/// The content of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteKind {
    /// Changes keys atomically if all conditions hold. Contains at least one operation, unless a node only checks
    /// conditions.
    Keys {
        #[serde(deserialize_with = "list::inner")]
        conditions: Vec<KeyCondition>,
        #[serde(deserialize_with = "list::inner")]
        operations: Vec<Mutation>,
    },
    /// Deletes up to `limit` keys from the start of a range. It stops at the end of the shard that contains
    /// the start.
    Range {
        range: KeyRange,
        /// Most keys to delete, 1 to [`DELETE_RANGE_KEYS_MAX`].
        limit: u32,
    },
    /// Like [`WriteKind::Keys`], with at least one requirement on a range. It always gets a coordinator, which divides it into
    /// steps. So it never reaches a log.
    #[serde(skip)]
    WithRanges { requirements: Vec<Requirement>, operations: Vec<Mutation> },
}

impl WriteKind {
    /// Changes keys atomically if all requirements hold.
    pub fn of(requirements: Vec<Requirement>, operations: Vec<Mutation>) -> WriteKind {
        if requirements.iter().any(|requirement| requirement.range().is_some()) {
            return WriteKind::WithRanges { requirements, operations };
        }
        let conditions = requirements.into_iter().filter_map(|requirement| match requirement {
            Requirement::Key(condition) => Some(condition),
            Requirement::NoOtherKeys(_) => None,
        });
        WriteKind::Keys { conditions: conditions.collect(), operations }
    }
}

/// Most keys that one range deletion deletes. It limits the work of one log entry.
pub const DELETE_RANGE_KEYS_MAX: u32 = 10_000;

/// A write and the id under which it can be repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    pub id: RequestId,
    pub kind: WriteKind,
}

impl Write {
    /// Bytes of all keys and values.
    pub fn bytes(&self) -> usize {
        match &self.kind {
            WriteKind::Keys { conditions, operations } => {
                let conditions = conditions.iter().map(KeyCondition::bytes);
                conditions.chain(operations.iter().map(Mutation::bytes)).sum()
            }
            WriteKind::Range { range, .. } => range.start.len(),
            WriteKind::WithRanges { requirements, operations } => requirements
                .iter()
                .map(Requirement::bytes)
                .chain(operations.iter().map(Mutation::bytes))
                .sum(),
        }
    }

    /// The changes of single keys.
    pub fn operations(&self) -> &[Mutation] {
        match &self.kind {
            WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => operations,
            WriteKind::Range { .. } => &[],
        }
    }

    pub fn operations_mut(&mut self) -> &mut [Mutation] {
        match &mut self.kind {
            WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => operations,
            WriteKind::Range { .. } => &mut [],
        }
    }

    /// The conditions on single keys, each with its number among all requirements.
    pub fn conditions(&self) -> impl Iterator<Item = (u32, &KeyCondition)> {
        let plain: &[KeyCondition] =
            if let WriteKind::Keys { conditions, .. } = &self.kind { conditions } else { &[] };
        let mixed = (0..).zip(self.requirements()).filter_map(|(number, it)| Some((number, it.condition()?)));
        (0..).zip(plain).chain(mixed)
    }

    /// The ranges that must have no other keys, each with its number among all requirements.
    pub fn ranges(&self) -> impl Iterator<Item = (u32, &KeyRange)> {
        (0..).zip(self.requirements()).filter_map(|(number, it)| Some((number, it.range()?)))
    }

    /// The keys that its ranges may have. A bound names no key, since it also holds for an absent one.
    pub fn named_keys(&self) -> impl Iterator<Item = &Key> {
        self.conditions().filter(|(_, condition)| !condition.is_bound()).map(|(_, condition)| condition.key())
    }

    pub fn has_bounds(&self) -> bool {
        self.conditions().any(|(_, condition)| condition.is_bound())
    }

    pub fn has_ranges(&self) -> bool {
        matches!(self.kind, WriteKind::WithRanges { .. })
    }

    fn requirements(&self) -> &[Requirement] {
        if let WriteKind::WithRanges { requirements, .. } = &self.kind { requirements } else { &[] }
    }

    /// The keys of the operations, and then those of the conditions.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.operations()
            .iter()
            .map(Mutation::key)
            .chain(self.conditions().map(|(_, condition)| condition.key()))
    }

    /// The keys whose numbers the write adds to, in the order of the operations.
    pub fn added_keys(&self) -> impl Iterator<Item = &Key> {
        self.operations().iter().filter(|operation| operation.adds()).map(Mutation::key)
    }

    /// The key under which a shard searches for an earlier attempt.
    pub fn first_key(&self) -> &Key {
        match &self.kind {
            WriteKind::Keys { .. } | WriteKind::WithRanges { .. } => {
                self.keys().next().expect("a write of keys has at least one")
            }
            WriteKind::Range { range, .. } => &range.start,
        }
    }
}

/// A value and its version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    pub value: Value,
    pub version: Timestamp,
}

/// A value with its version and its time to live.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredValue {
    pub value: Value,
    pub version: Timestamp,
    /// The time to live with which the value was stored.
    pub ttl: Option<Ttl>,
}

impl StoredValue {
    pub fn new(Versioned { value, version }: Versioned, ttl: Option<Ttl>) -> StoredValue {
        StoredValue { value, version, ttl }
    }

    /// The rest of the time to live at `now`, which is [`Answered::timestamp`] of the read. It is an estimate from clocks:
    /// the key exists longer if its shard gets a new leader or has no majority meanwhile.
    pub fn time_left(&self, now: Timestamp) -> Option<Duration> {
        let age = Duration::from_millis(now.wall_ms().saturating_sub(self.version.wall_ms()));
        self.ttl.map(|ttl| ttl.lifetime().saturating_sub(age))
    }
}

impl From<Versioned> for StoredValue {
    fn from(versioned: Versioned) -> StoredValue {
        StoredValue::new(versioned, None)
    }
}

impl From<StoredValue> for Versioned {
    fn from(StoredValue { value, version, .. }: StoredValue) -> Versioned {
        Versioned { value, version }
    }
}

/// A key and its value, as returned by a scan. The value is empty in a scan of keys only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    pub key: Key,
    /// The value and its version.
    pub versioned: Versioned,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyVersion {
    pub key: Key,
    /// The value; `None` if the key was deleted.
    pub value: Option<Value>,
    pub version: Timestamp,
    /// The time to live with which the value was stored.
    pub ttl: Option<Ttl>,
}

impl KeyVersion {
    /// Bytes of its key and value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Value::len)
    }

    /// The change that makes such a version.
    pub fn into_operation(self) -> Operation {
        match self.value {
            Some(value) => Operation::put(self.key, value, self.ttl),
            None => Operation::Delete { key: self.key },
        }
    }
}

/// The answer to a write. It is the same for every attempt with the same id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteAnswer {
    /// The write was applied.
    Done {
        /// Timestamp of the versions that the write created; `ZERO` if it changed nothing, such as a deletion
        /// of a key that does not exist.
        version: Timestamp,
        /// Number of keys that were deleted.
        deleted: u32,
        /// Set if a range deletion stopped at its limit or at the end of the shard. Continue from this key
        /// with a new id.
        resume: Option<Key>,
        /// The new numbers of [`Write::added_keys`]. A node to which the write was forwarded may leave them all out.
        numbers: Vec<i64>,
        /// The wait for its first turn in the node that has coordinated it.
        waited: QueueTime,
    },
    /// A condition did not hold. Nothing was changed, and later attempts with this id change nothing either.
    ConditionFailed {
        /// Index of the condition, from 0.
        condition: u32,
        /// The version that the key has; `ZERO` if it does not exist.
        actual: Timestamp,
    },
}

impl WriteAnswer {
    /// The answer to a write that was applied and has not added to numbers.
    pub fn done(version: Timestamp, deleted: u32, resume: Option<Key>) -> WriteAnswer {
        WriteAnswer::Done { version, deleted, resume, numbers: Vec::new(), waited: QueueTime::default() }
    }
}

/// How long a write has waited in its coordinator's queue.
///
/// `==` ignores the duration. Two attempts of one write wait for different times, but their answers must compare as equal.
#[derive(Debug, Clone, Copy, Default, Eq)]
pub struct QueueTime(pub Duration);

impl PartialEq for QueueTime {
    fn eq(&self, _: &QueueTime) -> bool {
        true
    }
}

/// The result of a write's log entry. It is the same on every replica and for every attempt with the same id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOutcome {
    /// See [`WriteAnswer::Done`].
    Done { version: Timestamp, deleted: u32, resume: Option<Key> },
    /// See [`WriteAnswer::ConditionFailed`].
    ConditionFailed {
        condition: u32,
        /// The version.
        actual: Timestamp,
    },
    /// The id is older than the results that the shard remembers. The write may have been applied.
    TooLateToKnow {
        /// How long results are remembered, in milliseconds.
        retry_window_ms: u64,
    },
    /// The time in the id is ahead of the cluster's clock. Not final: repeat the write with the same id.
    ClockAhead {
        /// Milliseconds to wait.
        wait_ms: u64,
    },
    /// The keys of the write are in different shards: this shard has the first key, but not all of them.
    /// Nothing was changed, and later attempts with this id change nothing either, even if the shards are
    /// merged.
    Spanning {
        /// A key that is in another shard.
        key: Key,
    },
    /// The shard's key range changed before the write was applied. Not final: look up the shard again.
    StaleEpoch,
    /// The timestamp was not higher than the last one of the shard. Not final: propose the write again.
    StaleTimestamp,
    /// The shard is frozen during a merge with its left neighbour. Not final: repeat the write with the same
    /// id.
    Frozen,
    /// This replica cannot read its stored data of one of the keys. Other replicas may have applied the
    /// write. Not final: repeat it with the same id at another leader.
    Unreadable,
    /// An amount cannot be added to a key. Nothing was changed, and later attempts with this id change nothing
    /// either.
    NoSum {
        key: Key,
        /// Why not.
        reason: NoSum,
    },
    /// A write to several shards uses one of the keys and is not decided yet. Not final: repeat the write with the
    /// same id.
    Blocked,
}

/// The replica that responded, and the time of its state. Part of every response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answered {
    pub shard: ShardId,
    /// The replica that answered.
    pub replica: ReplicaId,
    /// Whether that replica led its group.
    pub leader: bool,
    /// The clock of the replica. It is higher than all timestamps in the response.
    pub timestamp: Timestamp,
    /// Timestamp of the last command that the replica has applied. It shows how old a follower read is.
    pub as_of: Timestamp,
}
