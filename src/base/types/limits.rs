//! Limits for keyspaces and users. Pure.
//!
//! Placement stores them among its settings, under the name of their subject.

use std::collections::BTreeMap;

use crate::types::access::AccessName;
use crate::types::key::Key;
use crate::types::keyspace::KeyspaceName;

const KEYSPACE: &str = "keyspace_bytes";
const USER: &str = "user_operations";

/// What a limit applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Limited {
    /// The bytes of keys and values in a keyspace.
    Keyspace(KeyspaceName),
    /// The operations per second of a user on each node.
    User(AccessName),
}

impl Limited {
    /// `None`: the setting is not a limit.
    pub fn of_setting(name: &str) -> Option<Limited> {
        match name.split_once('.')? {
            (KEYSPACE, name) => name.parse().ok().map(Limited::Keyspace),
            (USER, name) => name.parse().ok().map(Limited::User),
            _ => None,
        }
    }

    pub fn setting(&self) -> String {
        match self {
            Limited::Keyspace(name) => format!("{KEYSPACE}.{name}"),
            Limited::User(name) => format!("{USER}.{name}"),
        }
    }
}

/// What nodes enforce at the moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Limits {
    /// The keyspaces that have reached their limit.
    pub full: Vec<FullKeyspace>,
    /// The sizes of all keyspaces with a limit.
    pub usage: Vec<KeyspaceUsage>,
    /// Operations per second, by the name of the user.
    pub rates: BTreeMap<String, u64>,
}

/// A keyspace that has reached its limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FullKeyspace {
    pub name: String,
    pub prefix: Key,
    pub limit_bytes: u64,
}

/// The size of a keyspace, and its limit.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyspaceUsage {
    pub name: String,
    /// Bytes of its current keys and values as they are stored, some seconds ago. Replicas and history do not count.
    pub bytes: u64,
    pub limit_bytes: Option<u64>,
}

impl KeyspaceUsage {
    pub fn new(name: String, bytes: u64, limit_bytes: Option<u64>) -> KeyspaceUsage {
        KeyspaceUsage { name, bytes, limit_bytes }
    }
}
