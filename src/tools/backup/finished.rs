//! The records of finished restores, which a cluster keeps as settings of placement. Pure.
//!
//! A restore stores the keys that are absent. After clients have been let in, these are the keys that they have deleted. So a
//! restore is refused if a finished one has covered any of its keys, with any backup of the same cluster: a repeated command
//! can select a newer one.

use serde::{Deserialize, Serialize};

use quorate_base::types::overview::{Arrangement, Setting};
use quorate_base::types::standby::RESTORE_SETTING_PREFIX;
use quorate_base::types::{KeyRange, Timestamp};

use crate::backup::file::sha256;

/// Every overview of placement has all records. Full: the oldest one is removed.
const RECORDS_MAX: usize = 256;

/// What a restore brings into a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// The cluster that was backed up.
    pub source: String,
    /// The keyspace of `--as`.
    pub new_name: Option<String>,
    /// The keys, as the backup has them.
    pub keys: Vec<KeyRange>,
    pub has_users: bool,
}

impl Coverage {
    pub fn shares_keys_with(&self, other: &Coverage) -> bool {
        let is_shared = |range: &KeyRange| other.keys.iter().any(|other| other.overlaps(range));
        self.source == other.source && self.new_name == other.new_name && self.keys.iter().any(is_shared)
    }

    fn shares_users_with(&self, other: &Coverage) -> bool {
        self.source == other.source && self.has_users && other.has_users
    }
}

/// The value of a setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedRestore {
    pub coverage: Coverage,
    /// When it ended, by the clock of the target.
    pub at: Timestamp,
    /// The ids of the runs that are no longer [unfinished](crate::backup::unfinished).
    #[serde(default)]
    pub ended_runs: Vec<String>,
}

impl FinishedRestore {
    /// The runs that the finished restores in these settings have ended.
    pub fn ended_runs(settings: &[Setting]) -> Vec<String> {
        oldest_first(settings).into_iter().flat_map(|(_, restore)| restore.ended_runs).collect()
    }

    /// The last finished restore that `wanted` would repeat. `own_moment` is the moment of a backup that the target has made
    /// of itself. Such a backup has the results of earlier restores, so it does not repeat them.
    pub fn repeated_by(
        wanted: &Coverage,
        own_moment: Option<Timestamp>,
        settings: &[Setting],
    ) -> Option<FinishedRestore> {
        let mut finished = oldest_first(settings).into_iter().map(|(_, restore)| restore);
        finished.rfind(|FinishedRestore { coverage, at, .. }| {
            let is_shared = coverage.shares_keys_with(wanted) || coverage.shares_users_with(wanted);
            is_shared && own_moment.is_none_or(|moment| moment <= *at)
        })
    }

    /// The calls that add it to these settings. Each coverage has its own setting, so concurrent restores lose no record.
    pub fn calls_to_record(&self, settings: &[Setting]) -> Vec<Arrangement> {
        let name = format!("{RESTORE_SETTING_PREFIX}{}", sha256(json(&self.coverage).as_bytes()));
        let others =
            oldest_first(settings).into_iter().map(|(other, _)| other).filter(|other| *other != name);
        let surplus = others.rev().skip(RECORDS_MAX - 1);

        let mut calls = vec![Arrangement::SetSetting { name: name.clone(), value: Some(json(self)) }];
        calls.extend(surplus.map(|name| Arrangement::SetSetting { name: name.to_owned(), value: None }));
        calls
    }
}

/// The records with the names of their settings.
fn oldest_first(settings: &[Setting]) -> Vec<(&str, FinishedRestore)> {
    let settings = settings.iter().filter(|setting| setting.name.starts_with(RESTORE_SETTING_PREFIX));
    let mut records: Vec<(&str, FinishedRestore)> = settings
        .filter_map(|setting| Some((setting.name.as_str(), serde_json::from_str(&setting.value).ok()?)))
        .collect();
    records.sort_by_key(|(_, restore)| restore.at);
    records
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the fields are plain values")
}
