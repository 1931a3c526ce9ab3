//! The keys of encrypted backups, their text, and the encryption of one file.
//!
//! ```text
//! sealed = AES-256-GCM(content) | tag (16 bytes) | salt (32 bytes)
//! ```
//!
//! Each file has its own key, which HKDF-SHA256 derives from the key of the backup and the random salt. So that key is used
//! once, and the nonce can be zero.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};

use quorate_base::env::rng::Randomness;

use crate::backup::file::sha256;

/// The text of a key is this, the id, a dash, and the secret in base64.
pub const KEY_PREFIX: &str = "QUORATE-BACKUP-KEY-";
const SECRET_BYTES: usize = 32;
const SALT_BYTES: usize = 32;
const ID_CHARS: usize = 8;
/// Separates the derived keys from any other use of the secret.
const PURPOSE: &[u8] = b"quorate backup file 1";

/// A key for backups. `Debug` shows only its id.
#[derive(Clone, PartialEq, Eq)]
pub struct BackupKey {
    id: String,
    secret: [u8; SECRET_BYTES],
}

impl BackupKey {
    fn of_secret(secret: [u8; SECRET_BYTES]) -> BackupKey {
        let mut id = sha256(&[KEY_PREFIX.as_bytes(), &secret].concat());
        id.truncate(ID_CHARS);
        BackupKey { id, secret }
    }

    /// The id is a hash of the secret, so a mistyped key is noticed before it encrypts anything.
    fn parse(line: &str) -> Result<BackupKey, &'static str> {
        let rest = line.strip_prefix(KEY_PREFIX).ok_or("is not a key from `quorate backup new-key`")?;
        let key = rest.split_once('-').and_then(|(id, secret)| {
            let key = BackupKey::of_secret(BASE64.decode(secret).ok()?.try_into().ok()?);
            (key.id == id).then_some(key)
        });
        key.ok_or("has a key that is incomplete or mistyped")
    }

    /// The public name of the key.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The line for a key file. It contains the secret.
    pub fn line(&self) -> String {
        format!("{KEY_PREFIX}{}-{}", self.id, BASE64.encode(self.secret))
    }

    /// Encrypts `content`. [`BackupKey::open`] will need the same `context`, which is not stored.
    pub fn seal(&self, mut content: Vec<u8>, context: &[u8]) -> Vec<u8> {
        // Not from a generator in this process: a clone of the machine would have its state too, and repeat the salts.
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new().fill(&mut salt).expect("the operating system has random numbers");
        let (key, nonce) = self.of_file(&salt);
        let sealed = key.seal_in_place_append_tag(nonce, Aad::from(context), &mut content);
        sealed.expect("files are far shorter than the 64 GiB that the cipher allows");
        content.extend(salt);
        content
    }

    /// Decrypts; `None` if `sealed` or `context` was changed.
    pub fn open(&self, mut sealed: Vec<u8>, context: &[u8]) -> Option<Vec<u8>> {
        let salt = sealed.split_off(sealed.len().checked_sub(SALT_BYTES)?);
        let (key, nonce) = self.of_file(&salt);
        let length = key.open_in_place(nonce, Aad::from(context), &mut sealed).ok()?.len();
        sealed.truncate(length);
        Some(sealed)
    }

    fn of_file(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let extracted = Salt::new(HKDF_SHA256, salt).extract(&self.secret);
        let derived = extracted.expand(&[PURPOSE], &AES_256_GCM).expect("HKDF can derive 32 bytes");
        (LessSafeKey::new(UnboundKey::from(derived)), Nonce::assume_unique_for_key([0; NONCE_LEN]))
    }
}

impl fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {}", self.id)
    }
}

/// The keys in a key file, oldest first. The newest one encrypts, and all decrypt.
#[derive(Debug, Clone, Default)]
pub struct Keys(Vec<BackupKey>);

impl Keys {
    /// Reads one key on each line. Empty lines and comments after `#` are ignored. The error names a line by its number only,
    /// since the line may contain a secret.
    pub fn parse(text: &str) -> Result<Keys, String> {
        let lines = text.lines().flat_map(|line| line.split('\r'));
        let lines = lines.map(|line| line.split('#').next().unwrap_or_default().trim()).zip(1_u64..);
        let keys = lines
            .filter(|(line, _)| !line.is_empty())
            .map(|(line, number)| BackupKey::parse(line).map_err(|reason| format!("line {number} {reason}")));
        keys.collect::<Result<_, _>>().map(Keys)
    }

    /// A new random key whose id differs from those of these keys.
    pub fn another(&self) -> BackupKey {
        loop {
            let key = BackupKey::of_secret(Randomness.bytes());
            if self.with_id(key.id()).is_none() {
                return key;
            }
        }
    }

    /// The key for new backups; `None` without keys.
    pub fn newest(&self) -> Option<&BackupKey> {
        self.0.last()
    }

    pub fn with_id(&self, id: &str) -> Option<&BackupKey> {
        self.0.iter().find(|key| key.id == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_of_a_sealed_file_is_detected() {
        let key = Keys::default().another();
        let sealed = key.seal(b"marker".to_vec(), b"context");
        assert_ne!(sealed, key.seal(b"marker".to_vec(), b"context"));
        assert_eq!(key.open(sealed.clone(), b"context").unwrap(), b"marker");
        assert_eq!(key.open(sealed.clone(), b"other"), None);
        assert_eq!(Keys::default().another().open(sealed.clone(), b"context"), None);
        for at in 0..sealed.len() {
            let mut flipped = sealed.clone();
            flipped[at] ^= 1;
            assert_eq!(key.open(flipped, b"context"), None, "byte {at}");
            assert_eq!(key.open(sealed[..at].to_vec(), b"context"), None, "{at} bytes");
        }
    }

    #[test]
    fn processes_with_the_same_memory_use_different_salts() {
        let key = Keys::default().another();
        let sealed = || {
            let _same_state = quorate_base::env::rng::seed_thread(1);
            key.seal(b"marker".to_vec(), b"")
        };
        assert_ne!(sealed(), sealed());
    }

    #[test]
    fn the_last_key_is_the_newest_with_any_line_ends() {
        let (old, new) = (Keys::default().another(), Keys::default().another());
        for end in ["\n", "\r\n", "\r"] {
            let keys = Keys::parse(&format!("# keys{end}{} # 2026{end}{end}  {}", old.line(), new.line()));
            let keys = keys.unwrap();
            assert_eq!((keys.newest(), keys.with_id(old.id())), (Some(&new), Some(&old)));
        }
    }

    #[test]
    fn a_mistyped_key_is_refused_without_being_shown() {
        let key = BackupKey::of_secret([7; SECRET_BYTES]);
        let mistyped = "line 2 has a key that is incomplete or mistyped";
        for line in [key.line().replacen("BwcH", "BwcI", 1), key.line()[..50].to_owned()] {
            assert_eq!(Keys::parse(&format!("\n{line}")).unwrap_err(), mistyped);
        }
        assert_eq!(Keys::parse("password").unwrap_err(), "line 1 is not a key from `quorate backup new-key`");
        assert_eq!(format!("{key:?}"), format!("key {}", key.id()));
    }
}
