//! The records of restores that have begun and not finished, which a cluster keeps as settings of placement. Pure.
//!
//! A restore never overwrites a key. So a second one with another moment would keep what the first has stored, and mix both. The rules:
//!
//! - **Each run has its own record, and reads the others after writing it.** Settings have no conditions. In this order, at least
//!   one of two concurrent runs sees the other.
//! - **A run stores keys only while its record exists, and no record of a rival.** A later run of the same moment removes the record.
//! - **The record of a rival is removed only if none of its keys exists.**
//! - **The record of a finished restore names the records that it ends**, so that one write ends a restore.
//!
//! A write cannot have a condition on a setting. So a run that is paused after a check can still make the writes that it has
//! prepared. It reports that at its next check.

use serde::{Deserialize, Serialize};

use quorate_base::types::overview::{Arrangement, Setting};
use quorate_base::types::standby::RESTORE_SETTING_PREFIX;
use quorate_base::types::{KeyRange, Timestamp};

use crate::backup::finished::FinishedRestore;

/// Follows [`RESTORE_SETTING_PREFIX`], below which nodes of 0.11.0 accept a setting too.
const NAME_PREFIX: &str = "not-yet.";

/// The keys and values that a restore stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredState {
    /// The cluster that was backed up.
    pub source: String,
    pub at: Timestamp,
    /// The keyspace that `--as` copies.
    pub copy_of: Option<String>,
}

/// The value of a setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnfinishedRestore {
    /// Of one run of the command.
    pub id: String,
    pub state: RestoredState,
    /// The backup that has exactly this state, if there is one.
    pub backup: Option<String>,
    /// The options that have chosen the state, if they can choose another one later.
    pub options: Option<String>,
    /// The options that say what is stored, and where, as words of a shell. Each follows a space.
    #[serde(default)]
    pub scope: String,
    /// The keys, as the target has them.
    pub keys: Vec<KeyRange>,
}

impl UnfinishedRestore {
    /// The records in these settings.
    pub fn all(settings: &[Setting]) -> Vec<UnfinishedRestore> {
        let ended = FinishedRestore::ended_runs(settings);
        stored(settings).filter(|restore| !ended.contains(&restore.id)).collect()
    }

    /// The options of `quorate restore` that finish it. The location and its key file are not recorded.
    pub fn finishing_options(&self) -> String {
        let moment = match &self.backup {
            Some(name) => format!("--backup {name}"),
            None => format!("--to {}", self.state.at.0),
        };
        format!("--from-cluster {} {moment}{}", self.state.source, self.scope)
    }

    /// Whether the two would mix their states.
    pub fn is_rival_of(&self, other: &UnfinishedRestore) -> bool {
        let is_shared = |range: &KeyRange| other.keys.iter().any(|other| other.overlaps(range));
        self.state != other.state && self.keys.iter().any(is_shared)
    }

    /// Whether it stores everything that the other one would.
    pub fn completes(&self, other: &UnfinishedRestore) -> bool {
        self.state == other.state && self.keys_left_of(other).is_empty()
    }

    fn keys_left_of(&self, other: &UnfinishedRestore) -> Vec<KeyRange> {
        let without = |left: Vec<KeyRange>, own| left.iter().flat_map(|range| range.without(own)).collect();
        self.keys.iter().fold(other.keys.clone(), without)
    }

    /// The runs whose records mean nothing once this one has finished.
    pub fn ended_runs(&self, settings: &[Setting]) -> Vec<String> {
        let earlier = FinishedRestore::ended_runs(settings);
        let ended = stored(settings).filter(|other| self.completes(other) || earlier.contains(&other.id));
        ended.map(|other| other.id).collect()
    }

    /// The calls that follow the record of its end. They remove the ended runs, and take its keys from others of the same state.
    pub fn calls_after_end(&self, settings: &[Setting]) -> Vec<Arrangement> {
        let ended = self.ended_runs(settings);
        let call = |other: UnfinishedRestore| {
            if ended.contains(&other.id) {
                return Some(other.removal());
            }
            let keys = self.keys_left_of(&other);
            if other.state != self.state || keys == other.keys {
                return None;
            }
            Some(UnfinishedRestore { keys, ..other }.addition())
        };
        stored(settings).filter_map(call).collect()
    }

    pub fn addition(&self) -> Arrangement {
        let value = serde_json::to_string(self).expect("the fields are plain values");
        Arrangement::SetSetting { name: self.name(), value: Some(value) }
    }

    pub fn removal(&self) -> Arrangement {
        Arrangement::SetSetting { name: self.name(), value: None }
    }

    /// The name of its setting.
    pub fn name(&self) -> String {
        format!("{RESTORE_SETTING_PREFIX}{NAME_PREFIX}{}", self.id)
    }
}

/// Also the records that a finished restore has ended, but not removed.
fn stored(settings: &[Setting]) -> impl Iterator<Item = UnfinishedRestore> {
    let settings = settings.iter().filter(|setting| setting.name.starts_with(RESTORE_SETTING_PREFIX));
    settings.filter_map(|setting| serde_json::from_str(&setting.value).ok())
}
