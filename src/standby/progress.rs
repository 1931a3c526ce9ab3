//! The record that says how far a standby is, and which keys are copied. Pure.
//!
//! It is stored in the standby itself, so that a run can be started again anywhere.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::etcd::names;
use crate::types::keyspace::{KeyspaceName, in_etcd_keyspace};
use crate::types::{Key, Timestamp, Value};

/// Keys with this prefix are not copied: the source may have been a standby itself.
const PREFIX: &[u8] = b"\0standby/";
/// Has the [`Progress`], as JSON.
pub const PROGRESS_KEY: Key = Key::from_static(b"\0standby/progress");
/// Has the id of the process that may write. Its version is a condition of every write.
pub const OWNER_KEY: Key = Key::from_static(b"\0standby/owner");

/// How far a standby is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The id of the source. Another cluster at the same address has other changes.
    pub source: String,
    /// The standby has all writes of the source up to this timestamp. `ZERO` until the first copy has ended.
    pub complete: Timestamp,
    /// Whether it can have some later writes too.
    pub has_later: bool,
    /// Number of rounds that have ended.
    pub rounds: u64,
    /// Number of times that changes were stored. Shows that a long round continues.
    pub steps: u64,
    /// The keyspaces of etcd clients, with the newest revision that the source had.
    pub etcd: BTreeMap<KeyspaceName, i64>,
    pub is_promoted: bool,
}

impl Progress {
    pub fn encode(&self) -> Value {
        serde_json::to_vec(self).expect("all keys of its maps are text").into()
    }

    pub fn decode(stored: &[u8]) -> Result<Progress> {
        serde_json::from_slice(stored).map_err(|error| {
            Error::invalid("standby", format!("the key {} is damaged: {error}", PROGRESS_KEY.escape_ascii()))
        })
    }
}

/// The keyspace of etcd clients to which a stored key belongs, and the revision if the key is that of one.
pub fn etcd_keyspace_of(key: &[u8]) -> Option<(KeyspaceName, Option<i64>)> {
    let (name, stored) = in_etcd_keyspace(key)?;
    Some((std::str::from_utf8(name).ok()?.parse().ok()?, names::revision_of(&Key::copy_from_slice(stored))))
}

/// Whether a stored key is copied. The revisions of etcd clients begin anew at the promotion, as after a restore.
pub fn is_copied(key: &[u8]) -> bool {
    match in_etcd_keyspace(key) {
        Some((_, stored)) => etcd_keyspace_of(key).is_some() && names::is_restored(stored),
        None => !key.starts_with(PREFIX),
    }
}
