//! Writes of keys in several shards: the steps that the shards apply, and their outcomes. Pure.
//!
//! The *first shard* has the key of the first operation. The other shards store *intents*: undecided changes, and keys
//! that a condition *protects*. Then one log entry in the first shard decides, and the intents become versions or are
//! removed. A write with conditions on ranges first stores *range intents*, in the first shard too.
//! `server/keys/transactions` sends the steps, and `shard/apply_transaction.rs` applies them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::id::{RequestId, ShardId};
use crate::types::key::{Key, KeyRange};
use crate::types::list;
use crate::types::request::{KeyCondition, Mutation, WriteOutcome};
use crate::types::timestamp::Timestamp;

/// One attempt to write keys in several shards. It can commit only in this shard and this term. No attempt is ever
/// repeated under the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attempt {
    /// The first shard.
    pub shard: ShardId,
    /// The term of its leader.
    pub term: u64,
    /// The number that the leader has given to the attempt.
    pub number: u64,
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.shard, self.term, self.number)
    }
}

/// A condition and its number in the request.
pub type NumberedCondition = (u32, KeyCondition);

/// The part of a write in one shard.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Part {
    #[serde(deserialize_with = "list::inner")]
    pub conditions: Vec<NumberedCondition>,
    #[serde(deserialize_with = "list::inner")]
    pub operations: Vec<Mutation>,
}

impl Part {
    /// All keys, those of the operations first.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let conditions = self.conditions.iter().map(|(_, condition)| condition.key());
        self.operations.iter().map(Mutation::key).chain(conditions)
    }

    /// The keys whose numbers the part adds to, in the order of the operations.
    pub fn added_keys(&self) -> impl Iterator<Item = &Key> {
        self.operations.iter().filter(|operation| operation.adds()).map(Mutation::key)
    }

    pub fn has_bounds(&self) -> bool {
        self.conditions.iter().any(|(_, condition)| condition.is_bound())
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> usize {
        let conditions = self.conditions.iter().map(|(_, condition)| condition.bytes());
        self.operations.iter().map(Mutation::bytes).chain(conditions).sum()
    }
}

/// A step of a write to several shards.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// In another shard: checks conditions and stores intents.
    Prepare(Prepare),
    /// In the first shard: decides.
    Commit(Commit),
    /// In another shard: turns the intents of an attempt into versions, or removes them.
    Finish(Finish),
    /// In the first shard: removes the commit record after all other shards have finished.
    Forget(Forget),
    /// Like [`Step::Prepare`], but the shard keeps its history from the intents on until they are finished. So their
    /// versions get the timestamp of the commit, however long that takes.
    PrepareKeepingHistory(Prepare),
    /// In any shard, before all other steps: keeps other writes from changing a range until the attempt is decided.
    Protect(Protect),
}

impl Step {
    /// The conditions and changes in the step.
    pub fn part(&self) -> Option<&Part> {
        match self {
            Step::Prepare(prepare) | Step::PrepareKeepingHistory(prepare) => Some(&prepare.part),
            Step::Commit(commit) => Some(&commit.part),
            Step::Finish(_) | Step::Forget(_) | Step::Protect(_) => None,
        }
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> usize {
        if let Step::Protect(Protect { first_key, range, .. }) = self {
            return first_key.len() + range.start.len() + range.end.as_ref().map_or(0, Key::len);
        }
        self.part().map_or(0, Part::bytes)
    }

    /// The changes of keys in the step.
    pub fn operations(&self) -> &[Mutation] {
        self.part().map_or(&[], |part| part.operations.as_slice())
    }

    /// The step needs a timestamp above this one.
    pub fn above(&self) -> Timestamp {
        match self {
            Step::Commit(Commit { request, elsewhere, .. }) => {
                // Repetitions are looked for among versions above the time in the request id.
                let requested_at = Timestamp::from_wall(request.wall_ms());
                match elsewhere {
                    Elsewhere::Prepared { above, .. } => requested_at.max(*above),
                    Elsewhere::Refused(_) => requested_at,
                }
            }
            Step::Finish(finish) => finish.committed.unwrap_or_default(),
            Step::Prepare(_) | Step::PrepareKeepingHistory(_) | Step::Forget(_) | Step::Protect(_) => {
                Timestamp::ZERO
            }
        }
    }
}

/// See [`Step::Prepare`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepare {
    pub attempt: Attempt,
    /// The key of the first operation, by which the first shard is found.
    pub first_key: Key,
    /// The id of the write.
    pub request: RequestId,
    /// What concerns this shard.
    pub part: Part,
}

/// See [`Step::Protect`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protect {
    pub attempt: Attempt,
    /// The key of the first operation, by which the first shard is found.
    pub first_key: Key,
    /// The id of the write.
    pub request: RequestId,
    /// The shard with its start protects the part that it has. The ranges of one attempt must not overlap.
    pub range: KeyRange,
}

/// See [`Step::Commit`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    pub attempt: Attempt,
    /// The bounds epoch of the first shard when the attempt began.
    pub bounds: u64,
    /// The id of the write.
    pub request: RequestId,
    /// What concerns the first shard. Contains the first operation.
    pub part: Part,
    /// What the other shards have answered.
    pub elsewhere: Elsewhere,
}

/// What the other shards have answered to [`Step::Prepare`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Elsewhere {
    /// All of them have stored their intents.
    Prepared {
        /// The highest timestamp of the intents. The versions get a higher one.
        above: Timestamp,
        /// Number of keys that will be deleted.
        deleted: u32,
        /// The ranges of the intents with changes.
        #[serde(deserialize_with = "list::inner")]
        changed: Vec<KeyRange>,
    },
    /// One of them refuses the write, for example because a condition does not hold. The first shard records that as the
    /// result of the write.
    Refused(WriteOutcome),
}

/// See [`Step::Finish`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finish {
    pub attempt: Attempt,
    /// The keys. The shard with the first one finishes those that it has.
    pub range: KeyRange,
    /// The timestamp of the commit. `None`: the attempt has not committed and never will.
    pub committed: Option<Timestamp>,
}

/// See [`Step::Forget`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forget {
    pub attempt: Attempt,
    /// The key of the first operation.
    pub first_key: Key,
}

/// The outcome of a step. It is the same on every replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepOutcome {
    /// The intents are stored.
    Prepared {
        /// The highest timestamp of the intents.
        timestamp: Timestamp,
        /// Number of keys that will be deleted.
        deleted: u32,
        /// Whether any key will change.
        changes: bool,
    },
    /// The write has this result, for example because a condition does not hold. No intents were stored.
    Refused(WriteOutcome),
    /// The result of the write: of this attempt or of an earlier one.
    Decided {
        outcome: WriteOutcome,
        /// Whether this attempt has committed.
        committed: bool,
    },
    /// The intents in the shard are finished.
    Finished {
        /// The end of the shard, if the range continues behind it.
        rest: Option<Key>,
    },
    /// The commit record is removed.
    Forgotten,
    /// Nothing was changed: another write to several shards uses one of the keys.
    Blocked,
    /// Nothing was changed: the shard does not have all keys, or the attempt has begun before its range or leader
    /// changed. Look up the shards again.
    Outdated,
    /// Nothing was changed: the timestamp was too low. Propose the step again.
    StaleTimestamp,
    /// Nothing was changed: the shard is being merged. Retry afterwards.
    Frozen,
    /// This replica cannot read its stored data of one of the keys. Other replicas may have applied the step.
    Unreadable,
    /// The range intent is stored.
    Protected {
        timestamp: Timestamp,
        /// The end of the protected part, if the range continues behind it.
        rest: Option<Key>,
    },
}

/// What the leader of the first shard knows about an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptState {
    /// It may still commit. Ask again later.
    Running,
    /// It has committed with this timestamp, and its coordinator still works on it.
    Finishing(Timestamp),
    /// It has committed with this timestamp, and has no coordinator. Nodes up to 0.9.0 also answer this for `Finishing`.
    Committed(Timestamp),
    /// It has not committed and never will, or all its changes are finished.
    Ended,
}

impl AttemptState {
    /// Whether the attempt was running in the leader's term must be noted *before* a read barrier, and the commit
    /// record looked up *after* it. Otherwise the attempt could commit between the two.
    pub fn of(was_running: bool, committed: Option<Timestamp>) -> AttemptState {
        match committed {
            Some(timestamp) if was_running => AttemptState::Finishing(timestamp),
            Some(timestamp) => AttemptState::Committed(timestamp),
            None if was_running => AttemptState::Running,
            None => AttemptState::Ended,
        }
    }
}
