//! Where a standby keeps its own state. Pure.
//!
//! Until the promotion, it has up to three keys. Placement has two settings, each of which is set once. Two further
//! ones close the source.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::recovery::RECOVERY_SETTING;
use crate::types::request::ReadKind;
use crate::types::{Key, Timestamp};

/// Has the progress of the standby, as JSON.
pub const PROGRESS_KEY: Key = Key::from_static(b"\0standby/progress");
/// Has the id of the process that may write. Its version is a condition of every write.
pub const OWNER_KEY: Key = Key::from_static(b"\0standby/owner");
/// Has the names of the users and roles that were copied, as JSON.
pub const USERS_KEY: Key = Key::from_static(b"\0standby/users");
/// Has the id of the source. It is set after the keys exist.
pub const SOURCE_SETTING: &str = "standby.source";
/// Has the last progress. It is set before the keys are deleted.
pub const PROMOTION_SETTING: &str = "standby.promotion";
/// Begins the name of each setting that records a restore.
pub const RESTORE_SETTING_PREFIX: &str = "restore.finished.";
/// Exists in a source while it is closed for the promotion of a standby. Nodes only compare its value.
pub const CLOSURE_SETTING: &str = "standby.closure";
/// Counts the changes of [`CLOSURE_SETTING`]. A late repetition of a change thus has no effect, even if the source is open again.
pub const CLOSURE_CHANGES_SETTING: &str = "standby.closure_changes";

/// A compare-and-set of [`CLOSURE_SETTING`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosureChange {
    /// The result of [`closure_changes`] from which the change was computed.
    pub expected_changes: u64,
    /// `None` opens the source.
    pub closure: Option<String>,
}

/// A read of the latest state of the cluster that answers. A standby and a closed source accept it, unlike a linearizable
/// read. No replica has applied this timestamp, so in every release it first confirms its state with a majority.
pub const OWN_STATE: ReadKind = ReadKind::After(Timestamp::MAX);

/// Whether a key describes the standby itself. No other cluster may get it.
pub fn is_internal_key(key: &[u8]) -> bool {
    key.starts_with(b"\0standby/")
}

/// Whether a setting describes the standby or the cluster itself. No other cluster may get it.
pub fn is_internal_setting(name: &str) -> bool {
    [SOURCE_SETTING, PROMOTION_SETTING, CLOSURE_SETTING, CLOSURE_CHANGES_SETTING, RECOVERY_SETTING]
        .contains(&name)
        || name.starts_with(RESTORE_SETTING_PREFIX)
}

/// Whether the settings of placement are those of a standby.
pub fn is_marked(settings: &BTreeMap<String, String>) -> bool {
    settings.contains_key(SOURCE_SETTING) && !settings.contains_key(PROMOTION_SETTING)
}

/// The value of [`CLOSURE_CHANGES_SETTING`].
pub fn closure_changes(settings: &BTreeMap<String, String>) -> u64 {
    settings.get(CLOSURE_CHANGES_SETTING).and_then(|count| count.parse().ok()).unwrap_or(0)
}
