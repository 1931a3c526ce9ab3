//! The manifest of an encrypted backup.
//!
//! A manifest contains users, and keys: the bounds of its files, and the prefixes in its definitions. So it is encrypted, and
//! stored as the field `sealed` of a *clear part*, which is the same manifest without these. That is enough to list, select,
//! check and delete backups without a key. With the key, any change of the clear part is detected.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;

use quorate_base::types::Key;

use crate::backup::keys::{BackupKey, Keys};
use crate::backup::manifest::{FileEntry, MANIFEST, Manifest, Missing, Outside, with_checksum};

/// Begins the field after the clear part.
const SEALED: &str = ",\n  \"sealed\": \"";

/// The content of the manifest's file. `key` must be the one that the manifest names.
pub fn encode(manifest: &Manifest, key: Option<&BackupKey>) -> Bytes {
    assert_eq!(manifest.key.as_deref(), key.map(BackupKey::id), "the manifest names another key");
    let Some(key) = key else {
        return manifest.encode();
    };
    let clear = clear_part(manifest).fields();
    let sealed = BASE64.encode(key.seal(manifest.encode().into(), clear.as_bytes()));
    with_checksum(&format!("{clear}{SEALED}{sealed}\""))
}

/// The manifest, and the key of its files. If the key is not among `keys`, only the clear part. The error is a message for the
/// user.
pub fn decode(content: &[u8], keys: &Keys) -> Result<(Manifest, Option<BackupKey>), String> {
    let outer = Manifest::decode(content)?;
    let Some(key) = outer.key.as_ref().and_then(|id| keys.with_id(id)) else {
        return Ok((outer, None));
    };
    let inner = open(content, key).ok_or_else(|| format!("{MANIFEST} was changed after it was encrypted"))?;
    Ok((Manifest::decode(&inner)?, Some(key.clone())))
}

fn open(content: &[u8], key: &BackupKey) -> Option<Vec<u8>> {
    let (clear, rest) = std::str::from_utf8(content).ok()?.rsplit_once(SEALED)?;
    key.open(BASE64.decode(rest.split_once('"')?.0).ok()?, clear.as_bytes())
}

/// Names every field, so that a new one is not published by accident.
fn clear_part(manifest: &Manifest) -> Manifest {
    let Manifest {
        format,
        needs,
        program,
        key,
        cluster,
        recovery,
        timeline,
        timestamp,
        time,
        start,
        end,
        previous,
        files,
        missing,
        outside,
        definitions: _,
        etcd_keyspaces: _,
        definitions_complete,
        users,
        lacks_users,
    } = manifest.clone();
    let files = files.into_iter().map(|FileEntry { name, from, to, records, bytes, sha256, .. }| FileEntry {
        name,
        start: Key::new(),
        end: None,
        from,
        to,
        records,
        bytes,
        longest_key: 0,
        sha256,
    });
    let missing = missing.iter().map(|_| Missing { start: Key::new(), end: None, reason: String::new() });
    let outside = outside.into_iter().map(|Outside { to, may_miss_writes, .. }| Outside {
        start: Key::new(),
        end: None,
        to,
        reason: String::new(),
        may_miss_writes,
    });
    Manifest {
        format,
        needs,
        program,
        key,
        cluster,
        recovery,
        timeline,
        timestamp,
        time,
        start,
        end,
        previous,
        files: files.collect(),
        missing: missing.collect(),
        outside: outside.collect(),
        definitions: Vec::new(),
        etcd_keyspaces: Vec::new(),
        definitions_complete,
        users: users.map(|_| String::new()),
        lacks_users,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::decode_any::SAMPLE_KEY;
    use crate::backup::manifest::NEEDS_ENCRYPTION;

    fn manifest() -> (Manifest, Keys) {
        let keys = Keys::parse(SAMPLE_KEY).unwrap();
        let clear = Manifest::decode(include_bytes!("manifest_1.json")).unwrap();
        let key = keys.newest().map(|key| key.id().to_owned());
        (Manifest { key, needs: vec![NEEDS_ENCRYPTION.to_owned()], ..clear }, keys)
    }

    #[test]
    fn the_clear_part_has_the_state_but_no_keys_of_users() {
        let (manifest, keys) = manifest();
        let content = encode(&manifest, keys.newest());
        let text = std::str::from_utf8(&content).unwrap();
        for secret in ["\"bf8=\"", "\"AAI=\"", "no replica answers"] {
            assert!(include_str!("manifest_1.json").contains(secret) && !text.contains(secret), "{secret}");
        }
        let (clear, key) = decode(&content, &Keys::default()).unwrap();
        assert_eq!((clear.is_complete(), clear.records(), clear.bytes(), key), (false, 1, 2, None));
        assert_eq!(decode(&content, &keys), Ok((manifest, keys.newest().cloned())));
    }

    #[test]
    fn a_changed_clear_part_is_detected_despite_a_correct_checksum() {
        let (manifest, keys) = manifest();
        let text = String::from_utf8(encode(&manifest, keys.newest()).into()).unwrap();
        let fields = text.rsplit_once(",\n  \"sha256\"").unwrap().0;
        for changed in
            [&fields.replace("\"records\": 1", "\"records\": 2"), fields.split_once(SEALED).unwrap().0]
        {
            let reason = decode(&with_checksum(changed), &keys).unwrap_err();
            assert_eq!(reason, "manifest.json was changed after it was encrypted");
        }
    }

    /// This text is in backups. Every later program must be able to read it.
    #[test]
    fn the_format_stays_readable() {
        let (manifest, keys) = manifest();
        assert_eq!(decode(include_bytes!("manifest_1_encrypted.json"), &keys).unwrap().0, manifest);
    }
}
