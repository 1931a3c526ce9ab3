//! Passwords of users. Pure.
//!
//! A caller exchanges its password for a token once. The token follows from the password, so every node recognizes it,
//! and it is valid until the password changes. The cluster stores only a hash of the token, which reveals neither. To
//! guess a password from it takes processor time and memory for each attempt.
//!
//! Backups have these hashes, so a user with a level needs a long password. The salt says whether a password is short. That way the
//! mark survives nodes, commands and backups of earlier releases.

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};
use sha2::{Digest, Sha256};

use crate::types::access::{TokenHash, new_token};

/// Memory that one hash takes.
const MEMORY_KIB: u32 = 19 * 1_024;
const PASSES: u32 = 2;
/// Characters in the password of a user with a level.
pub const LONG_CHARS_MIN: usize = 16;
/// Begins the salt of a short password.
const SHORT_MARK: &[u8] = b"short";

/// Whether a password is too short for a user with a level.
pub fn is_short(password: &str) -> bool {
    password.chars().count() < LONG_CHARS_MIN
}

/// What is known of a password.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct StoredPassword {
    /// Random bits, so that equal passwords have different hashes.
    pub salt: [u8; 16],
    /// The hash that passwords are compared with.
    pub hash: PasswordHash,
}

/// The hash of a password or of its token.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PasswordHash {
    OfToken(TokenHash),
    /// The hash of the password with argon2id. The token follows from it, so it is not stored if all nodes support the
    /// other kind.
    OfPassword([u8; 32]),
}

impl StoredPassword {
    /// Stands for a password that is not shown or does not exist. No password fits it.
    pub const HIDDEN: StoredPassword =
        StoredPassword { salt: [0; 16], hash: PasswordHash::OfToken(TokenHash([0; 32])) };

    /// What is stored of a new password. This takes some hundredths of a second.
    pub fn new(password: &str, mut random: [u8; 16]) -> StoredPassword {
        if is_short(password) {
            random[..SHORT_MARK.len()].copy_from_slice(SHORT_MARK);
        }
        StoredPassword::of(password, random)
    }

    /// False also for a short password that an earlier release has stored.
    pub fn is_known_short(&self) -> bool {
        self.salt.starts_with(SHORT_MARK)
    }

    /// Computes the hash of a password. This takes some hundredths of a second.
    pub fn of(password: &str, salt: [u8; 16]) -> StoredPassword {
        StoredPassword { salt, hash: PasswordHash::OfPassword(hash(password, &salt)) }
    }

    /// The token for callers with this password; `None` if it is the wrong one. This takes some hundredths of a second.
    pub fn token_for(&self, password: &str) -> Option<String> {
        let token = token(&self.salt, &hash(password, &self.salt));
        (TokenHash::of(&token) == self.token_hash()).then_some(token)
    }

    pub fn token_hash(&self) -> TokenHash {
        match &self.hash {
            PasswordHash::OfToken(hash) => *hash,
            PasswordHash::OfPassword(hash) => TokenHash::of(&token(&self.salt, hash)),
        }
    }

    /// Whether the token follows from what is stored.
    pub fn reveals_token(&self) -> bool {
        matches!(self.hash, PasswordHash::OfPassword(_))
    }

    /// The same password without the hash that reveals its token.
    pub fn without_secret(self) -> StoredPassword {
        StoredPassword { hash: PasswordHash::OfToken(self.token_hash()), ..self }
    }

    /// The hash as it is sent and stored.
    pub fn bytes(&self) -> &[u8; 32] {
        match &self.hash {
            PasswordHash::OfToken(TokenHash(bytes)) | PasswordHash::OfPassword(bytes) => bytes,
        }
    }

    /// Whether both are the same password. Commands of earlier releases send a stored hash back without its kind, so
    /// equal bytes are sufficient.
    pub fn is_same(&self, other: &StoredPassword) -> bool {
        let has_same_hash = self.bytes() == other.bytes() || self.token_hash() == other.token_hash();
        self.salt == other.salt && has_same_hash
    }
}

fn hash(password: &str, salt: &[u8; 16]) -> [u8; 32] {
    let params = Params::new(MEMORY_KIB, PASSES, 1, None).expect("the parameters are in range");
    let mut hash = [0; 32];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(password.as_bytes(), salt, &mut hash)
        .expect("salt and hash are long enough, and messages are shorter than 4 GiB");
    hash
}

fn token(salt: &[u8; 16], hash: &[u8; 32]) -> String {
    let digest = Sha256::new().chain_update(b"quorate password").chain_update(salt);
    new_token(digest.chain_update(hash).finalize().into())
}

impl fmt::Debug for StoredPassword {
    /// Users are logged, and a token may follow from the hash.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoredPassword")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored hashes and tokens in use must stay valid.
    #[test]
    fn the_hash_and_the_token_of_a_password_have_not_changed() {
        let sent = StoredPassword::of("correct horse", [7; 16]);
        assert_eq!(sent.bytes()[..4], [0x71, 0x32, 0xe6, 0xa6]);
        for stored in [sent, sent.without_secret()] {
            assert_eq!(&stored.token_for("correct horse").unwrap()[..11], "qt_3a782b33");
            assert_eq!(stored.token_for("correct house"), None);
        }
        assert_ne!(StoredPassword::of("correct horse", [8; 16]).bytes(), sent.bytes());
    }

    #[test]
    fn a_password_is_recognized_with_either_hash_and_without_its_kind() {
        let sent = StoredPassword::of("a", [7; 16]);
        let stored = sent.without_secret();
        assert!(sent.reveals_token() && !stored.reveals_token());
        let sent_back = StoredPassword { hash: PasswordHash::OfPassword(*stored.bytes()), ..stored };
        for other in [sent, stored, sent_back] {
            assert!(stored.is_same(&other));
        }
        assert!(!stored.is_same(&StoredPassword::of("b", [7; 16])));
        assert!(!stored.is_same(&StoredPassword { salt: [8; 16], ..stored }));
    }

    #[test]
    fn a_password_of_fewer_than_16_characters_is_marked() {
        let is_marked =
            |password: String| StoredPassword::new(&password, [7; 16]).without_secret().is_known_short();
        assert!(is_marked("ä".repeat(15)) && !is_marked("a".repeat(16)));
    }
}
