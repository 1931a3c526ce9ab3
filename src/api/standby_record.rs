//! The records that say how far a standby is and why its source is closed, and which keys are copied. Pure.
//!
//! The progress is stored in the standby itself, so that a run can be started again anywhere.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use quorate_base::types::keyspace::{KeyspaceName, in_etcd_keyspace};
use quorate_base::types::request::{KeyCondition, WriteKind};
use quorate_base::types::standby::{CLOSURE_SETTING, PROMOTION_SETTING, SOURCE_SETTING, is_internal_key};
use quorate_base::types::timeline::Timeline;

use crate::error::{Error, Result};
use crate::etcd::names;
pub use quorate_base::types::standby::{OWNER_KEY, PROGRESS_KEY};
use quorate_base::types::{ClusterId, Key, Timestamp, Value};

/// How far a standby is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The id of the source. Another cluster at the same address has other changes.
    pub source: String,
    /// The standby has all writes of the source up to this timestamp. `ZERO` until the first copy has ended.
    pub complete: Timestamp,
    /// Whether it can have some later writes too.
    pub has_later: bool,
    /// The last timestamp of a shard of the source that was ahead of the others in the last round.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead: Option<Timestamp>,
    /// Number of rounds that have ended.
    pub rounds: u64,
    /// Number of times that changes were stored. Shows that a long round continues.
    pub steps: u64,
    /// The keyspaces of etcd clients, with the newest revision that the source had.
    pub etcd: BTreeMap<KeyspaceName, i64>,
    pub is_promoted: bool,
    /// Whether the promotion was for practice. The source then keeps its clients.
    #[serde(default)]
    pub is_drill: bool,
    /// Set by every run. Nodes of 0.10.0 check [`Progress::defining`] only then.
    #[serde(default)]
    pub is_detailed: bool,
    /// A timestamp **of the standby** at which it had the keys of the source at one moment. All writes of later rounds
    /// are above it.
    #[serde(default)]
    pub whole_at: Option<Timestamp>,
    /// The keyspace that the run creates or deletes at the moment. Nodes refuse that for any other one.
    #[serde(default)]
    pub defining: Option<KeyspaceName>,
    /// The time of the last recovery of the source that the standby follows, as in the setting of the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_recovery: Option<String>,
    /// The same for the last recovery of the standby itself that a run has noticed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_recovery: Option<String>,
    /// A mark that the source has added after all changes that the standby can have. `None`: the source or the run had 0.11.0 or
    /// earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_mark: Option<Timeline>,
}

impl Progress {
    /// Whether the standby has the keys of the source at one moment.
    pub fn is_whole(&self) -> bool {
        self.complete != Timestamp::ZERO && !self.has_later
    }

    /// The highest timestamp that clients of the source can have seen, up to the last round.
    pub fn newest(&self) -> Timestamp {
        self.complete.max(self.ahead.unwrap_or_default())
    }

    /// Whether a source with this timeline may lack writes that the standby has.
    pub fn is_of_other_timeline(&self, source: Option<&Timeline>) -> bool {
        source.zip(self.source_mark.as_ref()).is_some_and(|(source, mark)| !source.continues(mark))
    }

    /// The source, unless a drill has left the clients with it.
    pub fn followed_source(&self) -> Option<ClusterId> {
        parse_cluster(&self.source).filter(|_| !self.is_drill)
    }

    /// [`Progress::whole_at`], if it is at most this long before `now`.
    pub fn whole_within(&self, now: Timestamp, age_ms_max: u64) -> Option<Timestamp> {
        self.whole_at.filter(|at| *at <= now && now.wall_ms() - at.wall_ms() <= age_ms_max)
    }

    pub fn encode(&self) -> Value {
        serde_json::to_vec(self).expect("all keys of its maps are text").into()
    }

    pub fn decode(stored: &[u8]) -> Result<Progress> {
        serde_json::from_slice(stored).map_err(|error| {
            Error::invalid("standby", format!("the key {} is damaged: {error}", PROGRESS_KEY.escape_ascii()))
        })
    }
}

/// Why a source is closed: the value of [`CLOSURE_SETTING`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Closure {
    /// The id of the standby that takes over.
    pub standby: String,
    /// Differs each time, so that a node cannot confirm an earlier closure after which it will open again.
    pub id: String,
    pub stage: ClosureStage,
}

/// How far the promotion is. The stage of a closure only rises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClosureStage {
    /// No planned promotion has claimed the standby, so the source may be opened again.
    Closed,
    /// The standby has caught up after this closure, and may be promoted at any moment.
    Promoting,
    Promoted,
}

#[derive(Serialize, Deserialize)]
struct StoredClosure {
    standby: String,
    id: String,
    #[serde(default)]
    is_promoting: bool,
    is_promoted: bool,
}

impl Closure {
    pub fn encode(&self) -> String {
        let stored = StoredClosure {
            standby: self.standby.clone(),
            id: self.id.clone(),
            is_promoting: self.stage == ClosureStage::Promoting,
            is_promoted: self.stage == ClosureStage::Promoted,
        };
        serde_json::to_string(&stored).expect("it has only text and flags")
    }

    pub fn decode(stored: &str) -> Result<Closure> {
        let stored: StoredClosure = serde_json::from_str(stored).map_err(|error| {
            Error::invalid("standby", format!("the setting {CLOSURE_SETTING} is damaged: {error}"))
        })?;

        let stage = if stored.is_promoted {
            ClosureStage::Promoted
        } else if stored.is_promoting {
            ClosureStage::Promoting
        } else {
            ClosureStage::Closed
        };
        Ok(Closure { standby: stored.standby, id: stored.id, stage })
    }
}

/// The cluster whose standby this one is or was, by the settings of placement. `None` after a drill.
pub fn source_of(settings: &BTreeMap<String, String>) -> Option<ClusterId> {
    if is_drill(settings) {
        return None;
    }
    parse_cluster(settings.get(SOURCE_SETTING)?)
}

/// Whether this cluster is a standby that was promoted for practice, by the settings of placement.
pub fn is_drill(settings: &BTreeMap<String, String>) -> bool {
    let promotion =
        settings.get(PROMOTION_SETTING).and_then(|stored| Progress::decode(stored.as_bytes()).ok());
    promotion.is_some_and(|promotion| promotion.is_drill)
}

fn parse_cluster(text: &str) -> Option<ClusterId> {
    Some(ClusterId(u128::from_str_radix(text, 16).ok()?.to_be_bytes()))
}

/// The keyspace of etcd clients to which a stored key belongs, and the key without its prefix.
pub fn etcd_keyspace_of(key: &Key) -> Option<(KeyspaceName, Key)> {
    let (name, stored) = in_etcd_keyspace(key)?;
    Some((std::str::from_utf8(name).ok()?.parse().ok()?, key.slice_ref(stored)))
}

/// The revisions of etcd clients that a record of a cluster or of a standby proves. The record is `age` older than the
/// copy that has it. A standby can have lost its source then, while the revisions continued elsewhere.
pub fn revisions_in(key: &Key, value: &[u8], age: Duration) -> Vec<(KeyspaceName, i64)> {
    if *key == PROGRESS_KEY {
        // Only copies of earlier releases have this key.
        let etcd = Progress::decode(value).map(|progress| progress.etcd).unwrap_or_default();
        return etcd.into_iter().collect();
    }
    let Some((name, stored)) = etcd_keyspace_of(key) else {
        return Vec::new();
    };
    let revision = match stored == names::source_revision() {
        true => names::decode("a revision", value).ok().map(|newest| names::revision_reached(newest, age)),
        false => names::revision_of(&stored),
    };
    revision.map(|revision| (name, revision)).into_iter().collect()
}

/// Whether a stored key is copied. The revisions of etcd clients begin anew at the promotion, as after a restore. The source
/// may be a standby itself.
pub fn is_copied(key: &Key) -> bool {
    match in_etcd_keyspace(key) {
        Some((_, stored)) => etcd_keyspace_of(key).is_some() && names::is_restored(stored),
        None => !is_internal_key(key),
    }
}

/// Whether a write has the condition that every write of a run has, see `standby/target.rs`.
pub fn is_write_of_run(kind: &WriteKind) -> bool {
    let WriteKind::Keys { conditions, .. } = kind else {
        return false;
    };
    let [KeyCondition::Version { key, .. }] = &conditions[..] else {
        return false;
    };
    is_internal_key(key) || etcd_keyspace_of(key).is_some_and(|(_, stored)| stored == names::compacted())
}
