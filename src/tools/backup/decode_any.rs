//! Decodes arbitrary bytes as the manifest or the key file of a backup, for tests with damaged input.

use crate::backup::envelope;
use crate::backup::keys::Keys;
use crate::backup::manifest::with_checksum;

/// The key of `manifest_1_encrypted.json`. It is public, so it protects nothing.
pub const SAMPLE_KEY: &str = "QUORATE-BACKUP-KEY-d9e809db-BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc";

/// Decodes a clear or encrypted manifest, unchanged and with a correct checksum. Returns whether it is valid.
pub fn manifest(bytes: &[u8]) -> bool {
    let (keys, text) = (Keys::parse(SAMPLE_KEY).expect("it is a key"), String::from_utf8_lossy(bytes));
    let fields = text.rsplit_once(",\n  \"sha256\"").map_or(&*text, |(fields, _)| fields);
    if let Ok((manifest, Some(key))) = envelope::decode(&with_checksum(fields), &keys) {
        let again = envelope::encode(&manifest, Some(&key));
        assert_eq!(envelope::decode(&again, &keys), Ok((manifest, Some(key))));
    }
    envelope::decode(bytes, &keys).is_ok()
}

/// Decodes a key file. Returns whether it is valid and has a key.
pub fn key_file(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let Some(key) = Keys::parse(&text).ok().and_then(|keys| keys.newest().cloned()) else { return false };
    assert!(text.contains(&key.line()), "{key:?} has two spellings");
    true
}
