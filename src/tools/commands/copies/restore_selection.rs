//! The keys and definitions of a backup that a restore takes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use quorate_api::etcd::names;
use quorate_api::standby_record::revisions_in;
use quorate_base::types::keyspace::{Keyspace, in_etcd_keyspace, outside_etcd};
use quorate_base::types::limits::Limited;
use quorate_base::types::overview::Arrangement;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::standby::is_internal_key;
use quorate_base::types::{KeyRange, Timestamp};

use crate::backup::chain::Chain;
use crate::backup::definitions;
use crate::commands::common::failure::Failure;

/// The keys to restore.
pub(super) struct Selection {
    pub(super) range: KeyRange,
    /// The parts of the range that the backup has, and that are not left out.
    pub(super) covered: Vec<KeyRange>,
    /// The keyspaces of `--without-keyspace`.
    left_out: Vec<Keyspace>,
    /// The time of the restored state.
    at: Timestamp,
    /// The keyspaces of etcd clients by name, with their newest revisions in the files that were read.
    etcd: BTreeMap<String, AtomicI64>,
}

impl Selection {
    pub(super) fn new(
        range: KeyRange,
        without_etcd: bool,
        left_out: Vec<Keyspace>,
        chain: &Chain,
        definitions: &[Arrangement],
    ) -> Result<Selection, Failure> {
        let manifest = &chain.last().manifest;
        let defined = definitions::keyspaces(definitions).into_iter().map(|known| known.keyspace);
        let defined = defined.filter(Keyspace::is_for_etcd).map(|keyspace| keyspace.name.to_string());
        let names: BTreeSet<String> = manifest.all_etcd_keyspaces().into_iter().chain(defined).collect();
        // The backup itself can have a part of the keys only.
        let restored = range.intersect(&manifest.range());
        let mut etcd = BTreeMap::new();
        let mut gaps: Vec<KeyRange> = left_out.iter().map(Keyspace::range).collect();
        for keyspace in names.into_iter().filter_map(|name| name.parse().ok()).map(Keyspace::for_etcd) {
            let keys = keyspace.range();
            if without_etcd || left_out.contains(&keyspace) || !restored.overlaps(&keys) {
                gaps.push(keys);
                continue;
            }
            if !restored.covers(&keys) {
                return Err(etcd_is_divided());
            }
            etcd.insert(keyspace.name.to_string(), AtomicI64::default());
        }

        let mut covered = vec![restored];
        for gap in &gaps {
            covered = covered.iter().flat_map(|part| part.without(gap)).collect();
        }
        Ok(Selection { range, covered, left_out, at: chain.at, etcd })
    }

    /// The keyspaces of etcd clients.
    pub(super) fn etcd_keyspaces(&self) -> Vec<Keyspace> {
        let names = self.etcd.keys().filter_map(|name| name.parse().ok());
        names.map(Keyspace::for_etcd).collect()
    }

    /// The ranges that get the keys of applications. Among the keys of etcd clients, an empty cluster has others too.
    pub(super) fn application_keys(&self) -> Vec<KeyRange> {
        let mut ranges: Vec<KeyRange> = self.covered.iter().flat_map(outside_etcd).collect();
        for keyspace in self.etcd_keyspaces() {
            ranges.extend(
                [names::records(&KeyRange::ALL), names::leases()].map(|it| keyspace.stored_range(&it)),
            );
        }
        ranges.retain(|range| !range.is_empty());
        ranges
    }

    pub(super) fn newest_revision(&self, keyspace: &Keyspace) -> i64 {
        self.etcd.get(keyspace.name.as_str()).map_or(0, |newest| newest.load(Ordering::Relaxed))
    }

    /// Whether a definition is restored. For a part of the keys, only the keyspaces in it are.
    pub(super) fn defines(&self, definition: &Arrangement) -> bool {
        match definition {
            _ if self.left_out.iter().any(|keyspace| belongs_to(definition, keyspace)) => false,
            Arrangement::CreateKeyspace(keyspace) if keyspace.is_for_etcd() => {
                self.etcd.contains_key(keyspace.name.as_str())
            }
            Arrangement::CreateKeyspace(keyspace) => keyspace.reaches_into(&self.range),
            _ => self.range == KeyRange::ALL,
        }
    }

    /// Whether a record is restored. Also records the revisions of the backup.
    pub(super) fn takes(&self, KeyVersion { key, value, version, .. }: &KeyVersion) -> bool {
        let age = Duration::from_millis(self.at.wall_ms().saturating_sub(version.wall_ms()));
        let value = value.as_deref().unwrap_or_default();
        // A standby records 0 for a keyspace without a revision. Its age must not turn that into one.
        let recorded = revisions_in(key, value, Duration::ZERO).into_iter().map(|(_, revision)| revision);
        for ((name, revision), recorded) in revisions_in(key, value, age).into_iter().zip(recorded) {
            if let Some(newest) = self.etcd.get(name.as_str()).filter(|_| recorded > 0) {
                newest.fetch_max(revision, Ordering::Relaxed);
            }
        }
        let Some((name, stored)) = in_etcd_keyspace(key) else {
            let is_left_out = self.left_out.iter().any(|keyspace| key.starts_with(&keyspace.prefix));
            return self.range.contains(key) && !is_internal_key(key) && !is_left_out;
        };
        let is_selected = std::str::from_utf8(name).is_ok_and(|name| self.etcd.contains_key(name));
        is_selected && self.range.contains(key) && names::is_restored(stored)
    }
}

/// Whether a definition is the keyspace itself, its limit, or a rule for its keys only.
fn belongs_to(definition: &Arrangement, keyspace: &Keyspace) -> bool {
    match definition {
        Arrangement::CreateKeyspace(defined) => defined.name == keyspace.name,
        Arrangement::SetRule(rule) => rule.prefix.starts_with(&keyspace.prefix),
        Arrangement::SetSetting { name, .. } => *name == Limited::Keyspace(keyspace.name.clone()).setting(),
        _ => false,
    }
}

/// The restored revision would hide from etcd clients that keys are missing, and the rest could not be restored later.
fn etcd_is_divided() -> Failure {
    Failure::bad_input(
        "these are only a part of the keys of etcd clients, which can be restored only together; nothing was changed; \
         restore all of them, or leave them out with --without-etcd",
    )
    .with_kind("PART_OF_ETCD_KEYS")
}
