//! The manifest of a backup: what it contains and which files it needs. Pure.
//!
//! It is written last, so a folder without a manifest is an unfinished backup. It is JSON with keys in base64 and
//! 64-bit numbers as text, since many JSON tools round them. Unknown fields are ignored. A later program can
//! therefore add fields, but must raise `format` or add a word to `needs` if an older program would restore the
//! backup wrongly.
//!
//! An *incremental* backup has only the changes since another one. Where the history of that time was too short, it has all
//! keys. It can be restored with any complete backup of the same cluster, keys, [`Recovery`] and [`Timeline`] that was made
//! in the time of these changes, and `prune` relies on that.

use std::collections::BTreeSet;

use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use quorate_base::types::keyspace::ETCD_KEYSPACE;
use quorate_base::types::timeline::Timeline;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::backup::file::sha256;
use crate::backup::recovery::Recovery;

/// The format that this program writes, and the highest that it reads.
pub const FORMAT: u32 = 1;
/// The name of the manifest's file.
pub const MANIFEST: &str = "manifest.json";
/// The backup has keys of etcd clients, whose revisions must not go back.
pub const NEEDS_ETCD: &str = "etcd";
/// Some files have only the changes since another backup.
pub const NEEDS_CHANGES: &str = "changes";
/// The same for other keyspaces than `etcd`.
pub const NEEDS_TENANTS: &str = "etcd-tenants";
/// Some records have a time to live.
pub const NEEDS_TTL: &str = "ttl";
/// Some of these times have an origin.
pub const NEEDS_TTL_ORIGINS: &str = "ttl-origins";
/// Some changes have the tag of their write.
pub const NEEDS_TAGS: &str = "tags";
/// The files are encrypted, and the manifest is in an [`crate::backup::envelope`].
pub const NEEDS_ENCRYPTION: &str = "encrypted";

/// The content of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The format of the backup.
    pub format: u32,
    /// What a program must support besides the format.
    pub needs: Vec<String>,
    /// The version of the program that wrote it.
    pub program: String,
    /// The id of the key with which the backup is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    pub cluster: String,
    /// The last recovery of the cluster. `None`: placement was unavailable, or an earlier program has written the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// With a mark from after the copy. `None`: placement was unavailable, or the cluster or the program had an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Timeline>,
    /// The timestamp of the records, except those in `outside`.
    #[serde(with = "timestamp")]
    pub timestamp: Timestamp,
    /// The same as a date, for people.
    pub time: String,
    /// The first key that the backup covers.
    #[serde(with = "key")]
    pub start: Key,
    /// The first key after those that it covers; `None` for the end of the key space.
    #[serde(with = "optional_key")]
    pub end: Option<Key>,
    /// The name of the backup at which the changes begin; `None` for a full one. Earlier programs restore only with that
    /// one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
    /// The data files in the order of their keys.
    pub files: Vec<FileEntry>,
    /// Ranges of which no replica could be read.
    pub missing: Vec<Missing>,
    /// Ranges that were read at an earlier timestamp than the others, or at a later one.
    pub outside: Vec<Outside>,
    /// Calls that create the keyspaces, rules and settings of the cluster: `ArrangeRequest` in base64.
    pub definitions: Vec<String>,
    /// The names of the keyspaces of etcd clients that have keys. Earlier programs only listed [`NEEDS_ETCD`].
    #[serde(default)]
    pub etcd_keyspaces: Vec<String>,
    /// Whether `definitions` is complete. It is not if placement was unavailable.
    pub definitions_complete: bool,
    /// The users and roles, see [`crate::backup::users`]. Empty in the clear part of an encrypted backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<String>,
    /// Whether the cluster has had users, or may have, although `users` is `None`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_users: bool,
}

/// A data file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    pub name: String,
    /// The first key of its range.
    #[serde(with = "key")]
    pub start: Key,
    /// The first key after its range; `None` for the end of the key space.
    #[serde(with = "optional_key")]
    pub end: Option<Key>,
    /// The file has the versions above this timestamp; `ZERO` for a full file.
    #[serde(default, with = "timestamp", skip_serializing_if = "is_zero")]
    pub from: Timestamp,
    /// The timestamp of its records, or of the last one in a file with changes.
    #[serde(with = "timestamp")]
    pub to: Timestamp,
    pub records: u64,
    /// Its length in bytes.
    pub bytes: u64,
    /// Length of the longest key in bytes.
    pub longest_key: usize,
    /// The SHA-256 of its content in hexadecimal digits.
    pub sha256: String,
}

/// A range that the backup lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missing {
    /// The first key.
    #[serde(with = "key")]
    pub start: Key,
    /// The first key after the range; `None` for the end of the key space.
    #[serde(with = "optional_key")]
    pub end: Option<Key>,
    /// Why it could not be read.
    pub reason: String,
}

/// A range that was read at another timestamp than the rest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outside {
    /// The first key.
    #[serde(with = "key")]
    pub start: Key,
    /// The first key after the range; `None` for the end of the key space.
    #[serde(with = "optional_key")]
    pub end: Option<Key>,
    /// The timestamp of its records.
    #[serde(with = "timestamp")]
    pub to: Timestamp,
    /// Why it could not be read at the timestamp of the backup.
    pub reason: String,
    /// Whether writes can be missing that were acknowledged before the backup.
    pub may_miss_writes: bool,
}

/// Ends the text of a manifest with the SHA-256 of its other fields.
pub(super) fn with_checksum(fields: &str) -> Bytes {
    Bytes::from(format!("{fields}{}", last_field(fields)))
}

/// The last field and the end of the object.
fn last_field(fields: impl AsRef<[u8]>) -> String {
    format!(",\n  \"sha256\": \"{}\"\n}}\n", sha256(fields.as_ref()))
}

fn is_zero(timestamp: &Timestamp) -> bool {
    *timestamp == Timestamp::ZERO
}

impl FileEntry {
    /// Whether the file has all keys of its range, and not only changes.
    pub fn is_full(&self) -> bool {
        is_zero(&self.from)
    }

    /// The keys of the file.
    pub fn range(&self) -> KeyRange {
        KeyRange { start: self.start.clone(), end: self.end.clone() }
    }
}

impl Manifest {
    /// Encodes the manifest. Its last field is the SHA-256 of the text before it.
    pub fn encode(&self) -> Bytes {
        with_checksum(&self.fields())
    }

    /// The JSON text without the end of the object.
    pub(super) fn fields(&self) -> String {
        let text = serde_json::to_string_pretty(self).expect("the fields are plain values");
        text.trim_end_matches("\n}").to_owned()
    }

    /// Decodes a manifest and checks that this program can read the backup. The error is a message for the
    /// user.
    pub fn decode(bytes: &[u8]) -> Result<Manifest, String> {
        #[derive(Deserialize)]
        struct Version {
            format: u32,
            needs: Vec<String>,
            program: String,
        }
        let damaged = |error: serde_json::Error| format!("{MANIFEST} is damaged: {error}");
        let end = bytes.len().saturating_sub(last_field([]).len());
        let (fields, last) = bytes.split_at(end);
        if last != last_field(fields).as_bytes() {
            return Err(format!("{MANIFEST} is damaged: its checksum is wrong"));
        }
        let Version { format, mut needs, program } = serde_json::from_slice(bytes).map_err(damaged)?;
        let known = [
            NEEDS_ETCD,
            NEEDS_TENANTS,
            NEEDS_CHANGES,
            NEEDS_TAGS,
            NEEDS_TTL,
            NEEDS_TTL_ORIGINS,
            NEEDS_ENCRYPTION,
        ];
        needs.retain(|need| !known.contains(&need.as_str()));
        if format > FORMAT || !needs.is_empty() {
            let needs = [vec![format!("format {format}")], needs].concat().join(", ");
            return Err(format!("Quorate {program} wrote it; use a program that supports {needs}"));
        }
        let manifest: Manifest = serde_json::from_slice(bytes).map_err(damaged)?;
        match manifest.first_gap() {
            None => Ok(manifest),
            Some(key) => {
                Err(format!("{MANIFEST} is damaged: no file contains the key {}", key.escape_ascii()))
            }
        }
    }

    /// Whether the backup has all data of one moment, and all definitions.
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty() && self.outside.is_empty() && self.definitions_complete
    }

    /// Whether a recovery can have happened since an earlier backup. False if this one does not say it.
    pub fn is_recovered_since(&self, earlier: &Manifest) -> bool {
        self.recovery.as_ref().is_some_and(|own| !own.continues(earlier.recovery.as_ref()))
    }

    /// The files that overlap a range.
    pub fn files_in(&self, range: &KeyRange) -> &[FileEntry] {
        let is_before = |file: &FileEntry| file.end.as_ref().is_some_and(|end| *end <= range.start);
        let is_reached = |file: &FileEntry| range.end.as_ref().is_none_or(|end| file.start < *end);
        let first = self.files.partition_point(is_before);
        let files = &self.files[first..];
        &files[..files.partition_point(is_reached)]
    }

    /// Whether the backup has the state at a moment: its own one, or an earlier one if it has all changes since then.
    pub fn has_moment(&self, at: Timestamp) -> bool {
        let has_changes_since = |file: &FileEntry| !file.is_full() && file.from <= at;
        self.is_complete()
            && (at == self.timestamp || at < self.timestamp && self.files.iter().all(has_changes_since))
    }

    /// The timestamp after which an incremental backup has the changes; `None` for a full one.
    pub fn changes_since(&self) -> Option<Timestamp> {
        self.files.iter().find(|file| !file.is_full()).map(|file| file.from)
    }

    pub fn records(&self) -> u64 {
        self.files.iter().map(|file| file.records).sum()
    }

    /// Length of all data files in bytes.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// The names of all keyspaces of etcd clients that have keys. The first versions of the manifest did not say it.
    pub fn all_etcd_keyspaces(&self) -> BTreeSet<String> {
        let default = self.needs.iter().any(|need| need == NEEDS_ETCD).then(|| ETCD_KEYSPACE.to_owned());
        self.etcd_keyspaces.iter().cloned().chain(default).collect()
    }

    /// The keys that the backup covers.
    pub fn range(&self) -> KeyRange {
        KeyRange { start: self.start.clone(), end: self.end.clone() }
    }

    /// The first key that is neither in a file nor listed as missing.
    fn first_gap(&self) -> Option<Key> {
        let missing = self.missing.iter().map(|part| (&part.start, &part.end));
        let mut parts: Vec<_> =
            self.files.iter().map(|file| (&file.start, &file.end)).chain(missing).collect();
        parts.sort();
        let mut next = self.start.clone();
        for (start, end) in parts {
            // The versions of one key can be in several files.
            if *start > next {
                return Some(next);
            }
            next = next.max(end.as_ref()?.clone());
        }
        (self.end.as_ref() != Some(&next)).then_some(next)
    }
}

/// Timestamps as text.
mod timestamp {
    use super::{Deserialize, Deserializer, Serializer, Timestamp};

    pub(super) fn serialize<S: Serializer>(at: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&at.0)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map(Timestamp).map_err(serde::de::Error::custom)
    }
}

/// Keys in base64.
mod key {
    use base64::Engine as _;

    use super::{BASE64, Deserialize, Deserializer, Key, Serializer};

    pub(super) fn serialize<S: Serializer>(key: &Key, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64.encode(key))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
        let text = String::deserialize(deserializer)?;
        BASE64.decode(text).map(Key::from).map_err(serde::de::Error::custom)
    }
}

/// Keys in base64, or null.
mod optional_key {
    use base64::Engine as _;

    use super::{BASE64, Deserialize, Deserializer, Key, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(key: &Option<Key>, serializer: S) -> Result<S::Ok, S::Error> {
        key.as_ref().map(|key| BASE64.encode(key)).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Key>, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?;
        let key = text.map(|text| BASE64.decode(text).map(Key::from));
        key.transpose().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest() -> Manifest {
        let (middle, at) = (Key::from_static(b"m\xff"), Timestamp(7));
        Manifest {
            format: FORMAT,
            needs: Vec::new(),
            program: "0.1.0".to_owned(),
            key: None,
            cluster: "07".to_owned(),
            recovery: None,
            timeline: None,
            timestamp: at,
            time: "2026-12-20T02:00:03.120Z".to_owned(),
            start: Key::new(),
            end: None,
            previous: None,
            files: vec![FileEntry {
                name: "00001.data".to_owned(),
                start: Key::new(),
                end: Some(middle.clone()),
                from: Timestamp::ZERO,
                to: at,
                records: 1,
                bytes: 2,
                longest_key: 3,
                sha256: "04".to_owned(),
            }],
            missing: vec![Missing { start: middle, end: None, reason: "no replica answers".to_owned() }],
            outside: Vec::new(),
            definitions: vec!["AAI=".to_owned()],
            etcd_keyspaces: Vec::new(),
            definitions_complete: true,
            users: None,
            lacks_users: false,
        }
    }

    #[test]
    fn every_flipped_byte_is_detected() {
        let encoded = manifest().encode();
        assert_eq!(Manifest::decode(&encoded), Ok(manifest()));
        for at in 0..encoded.len() {
            let mut flipped = encoded.to_vec();
            flipped[at] ^= 1;
            assert!(Manifest::decode(&flipped).is_err(), "byte {at}");
            assert!(Manifest::decode(&encoded[..at]).is_err(), "{at} bytes");
        }
    }

    #[test]
    fn gaps_and_later_formats_are_refused() {
        let gap = Manifest { missing: Vec::new(), ..manifest() };
        assert!(Manifest::decode(&gap.encode()).unwrap_err().contains("no file contains the key m"));
        let needs = |word: &str| vec![NEEDS_ETCD.to_owned(), word.to_owned()];
        let later = Manifest { needs: needs("later"), ..manifest() };
        let reason = Manifest::decode(&later.encode()).unwrap_err();
        assert!(reason.ends_with("use a program that supports format 1, later"), "{reason}");
    }

    #[test]
    fn a_recovery_between_two_backups_is_noticed_by_its_id() {
        let after = |id: Option<&str>| {
            let recovery = id.map(|id| Recovery(id.to_owned()));
            Manifest::decode(&Manifest { recovery, ..manifest() }.encode()).unwrap()
        };
        for (earlier, later, expected) in [
            (Some(""), Some(""), false),
            (Some("7"), Some("7"), false),
            (Some(""), Some("7"), true),
            (Some("7"), Some("5"), true),
            (None, Some(""), false),
            (None, Some("7"), true),
            (Some("7"), None, false),
        ] {
            assert_eq!(after(later).is_recovered_since(&after(earlier)), expected, "{earlier:?}, {later:?}");
        }
    }

    #[test]
    fn the_files_of_a_range_are_found() {
        let key = |text: &str| Key::copy_from_slice(text.as_bytes());
        let file = |(start, end): (&str, &str)| FileEntry {
            name: format!("{start}..{end}"),
            start: key(start),
            end: (!end.is_empty()).then(|| key(end)),
            ..manifest().files[0].clone()
        };
        // The versions of `c` are in two files.
        let files = [("", "c\0"), ("c", "f"), ("f", "k"), ("k", "")].map(file).to_vec();
        let manifest = Manifest { files, missing: Vec::new(), ..manifest() };
        assert_eq!(Manifest::decode(&manifest.encode()).as_ref(), Ok(&manifest));
        let found = |start: &str, end: Option<&str>| {
            let files = manifest.files_in(&KeyRange { start: key(start), end: end.map(key) });
            files.iter().map(|file| file.start.escape_ascii().to_string()).collect::<Vec<_>>().join(",")
        };
        assert_eq!(found("", None), ",c,f,k");
        assert_eq!(found("c", Some("d")), ",c");
        assert_eq!(found("d", Some("f")), "c");
        assert_eq!(found("f", Some("k\0")), "f,k");
        assert_eq!(found("z", None), "k");
    }

    /// These texts are in backups. Every later program must be able to read them.
    #[test]
    fn the_format_stays_readable() {
        let text = include_str!("manifest_1.json");
        assert_eq!(Manifest::decode(text.as_bytes()), Ok(manifest()));
        let mut incremental = manifest();
        incremental.needs = vec![NEEDS_CHANGES.to_owned()];
        incremental.previous = Some("20261220T015903.120Z-0000000042".to_owned());
        incremental.files[0].from = Timestamp(5);
        let text = include_str!("manifest_1_changes.json");
        assert_eq!(Manifest::decode(text.as_bytes()), Ok(incremental));
    }
}
