//! Users, roles and tokens. Pure.
//!
//! Placement stores one [`AccessTable`] for the cluster, and every node has a copy. What a user may do follows
//! from its roles, see [`Rights`](crate::types::rights::Rights).

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::types::id::NodeId;
use crate::types::key::KeyRange;
use crate::types::password::StoredPassword;

/// Longest name of a user or role, in bytes.
const NAME_BYTES_MAX: usize = 64;
/// Names with a fixed meaning: node certificates, certificates without a user, and calls without credentials.
const RESERVED_NAMES: [&str; 3] = ["root", CERTIFIED, "anonymous"];
/// The beginning of every token, so that a leaked one is recognized.
const TOKEN_PREFIX: &str = "qt_";
/// The length of a token from [`new_token`].
pub const TOKEN_BYTES: usize = TOKEN_PREFIX.len() + 64;
/// Users and roles, each. Enough for a user of each tenant. Full: no more are created.
pub const RECORDS_MAX: usize = 1_000;
/// Among the refused names, says that others were removed from them. No user can have a certificate with this name.
pub const FORGOTTEN: &str = "";
/// A user with this role is refused until an administrator resumes it. As a role, the mark is part of every copy of the users.
const SUSPENDED_ROLE: &str = "@suspended";
/// Stands for all certificates of the CA that belong to no user.
pub const CERTIFIED: &str = "certified";

/// The name of a user or role: 1 to 64 letters, digits, dots, dashes, underscores and at signs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AccessName(String);

impl AccessName {
    /// The role that marks suspended users.
    pub fn suspended_role() -> AccessName {
        AccessName(SUSPENDED_ROLE.to_owned())
    }

    /// As text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for AccessName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for AccessName {
    type Err = String;

    fn from_str(text: &str) -> Result<AccessName, String> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_@".contains(&byte);
        if text.is_empty() || text.len() > NAME_BYTES_MAX || !text.bytes().all(is_allowed) {
            return Err(format!(
                "{text:?} is not a name; use 1 to {NAME_BYTES_MAX} letters, digits, dots, dashes, underscores and \
                 at signs"
            ));
        }
        if RESERVED_NAMES.contains(&text) {
            return Err(format!("the name {text} is reserved; choose another one"));
        }
        Ok(AccessName(text.to_owned()))
    }
}

/// What a caller may do with the cluster itself. Each level includes the ones before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Level {
    /// Only read its own record, the keyspaces, the routes of its own keys and the status of nodes.
    #[default]
    None,
    /// See the state of placement, with keys that are often used.
    View,
    /// Change shards, rules, settings, keyspaces and nodes.
    Operate,
    /// Change users and roles, and read and write all keys.
    Admin,
}

impl Level {
    /// All levels, lowest first.
    pub const ALL: [Level; 4] = [Level::None, Level::View, Level::Operate, Level::Admin];

    /// As text.
    pub fn as_str(self) -> &'static str {
        match self {
            Level::None => "none",
            Level::View => "view",
            Level::Operate => "operate",
            Level::Admin => "admin",
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Level {
    type Err = String;

    fn from_str(text: &str) -> Result<Level, String> {
        let found = Level::ALL.into_iter().find(|level| level.as_str() == text);
        found.ok_or_else(|| format!("{text:?} is not a level; use none, view, operate or admin"))
    }
}

/// Rights on a range of stored keys, which include the prefix of their keyspace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyGrant {
    pub range: KeyRange,
    /// Whether they may be read.
    pub read: bool,
    /// Whether they may be written and deleted.
    pub write: bool,
}

/// Rights with a name, for any number of users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessRole {
    pub name: AccessName,
    /// The rights on keys.
    pub keys: Vec<KeyGrant>,
    /// The right on the cluster.
    pub level: Level,
}

/// SHA-256 of a token. Tokens have 256 random bits, so the hash does not reveal them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TokenHash(pub [u8; 32]);

impl TokenHash {
    pub fn of(token: &str) -> TokenHash {
        TokenHash(Sha256::digest(token.as_bytes()).into())
    }
}

impl fmt::Display for TokenHash {
    /// The first 32 bits, which identify a token in lists and logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..4].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenHash({self})")
    }
}

/// The text of a token with these random bits.
pub fn new_token(random: [u8; 32]) -> String {
    let digits = random.iter().map(|byte| format!("{byte:02x}"));
    digits.fold(TOKEN_PREFIX.to_owned(), |token, digits| token + &digits)
}

/// Whether a text looks like a token of Quorate.
pub fn is_token(text: &str) -> bool {
    text.starts_with(TOKEN_PREFIX)
}

/// A token of a user, as stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccessToken {
    pub hash: TokenHash,
    /// When it stops working, in milliseconds since 1970. `None`: never.
    pub expires_ms: Option<u64>,
}

impl AccessToken {
    /// Whether the token works at this time.
    pub fn is_valid(&self, now_ms: u64) -> bool {
        self.expires_ms.is_none_or(|expires_ms| now_ms < expires_ms)
    }
}

/// A user: an application or a person.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessUser {
    pub name: AccessName,
    pub roles: Vec<AccessName>,
    pub tokens: Vec<AccessToken>,
    /// The names of its certificates.
    pub certificates: Vec<String>,
    /// Its password; `None`: it has none.
    pub password: Option<StoredPassword>,
    /// The number of the table that contained the last change of this user. A change of the user names it, so
    /// that no other change is overwritten. 0 for a user that is not stored yet.
    pub change: u64,
}

impl AccessUser {
    /// Whether a recovery has suspended it.
    pub fn is_suspended(&self) -> bool {
        self.roles.iter().any(|role| role.as_str() == SUSPENDED_ROLE)
    }
}

/// All users and roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessTable {
    pub users: Vec<AccessUser>,
    pub roles: Vec<AccessRole>,
    /// Whether certificates of the CA that belong to no user are accepted, as the caller `certified`. The first user ends that,
    /// unless an administrator has accepted them.
    pub accepts_certified: bool,
    /// Names of certificates that are refused, because their user was deleted.
    pub refused_certificates: Vec<String>,
}

impl Default for AccessTable {
    /// The table of a cluster without users.
    fn default() -> AccessTable {
        AccessTable {
            users: Vec::new(),
            roles: Vec::new(),
            accepts_certified: true,
            refused_certificates: Vec::new(),
        }
    }
}

impl AccessTable {
    pub fn user(&self, name: &AccessName) -> Option<&AccessUser> {
        self.users.iter().find(|user| user.name == *name)
    }

    /// Whether the table shows that the cluster has or had a user.
    pub fn has_had_users(&self) -> bool {
        !self.users.is_empty() || !self.refused_certificates.is_empty()
    }

    pub fn roles_of<'a>(&'a self, user: &'a AccessUser) -> impl Iterator<Item = &'a AccessRole> {
        self.roles.iter().filter(move |role| user.roles.contains(&role.name))
    }

    /// The highest level of the user's roles.
    pub fn level_of(&self, user: &AccessUser) -> Level {
        self.roles_of(user).map(|role| role.level).max().unwrap_or_default()
    }

    /// The part of the table that a user may see without the level `admin`: its own record and roles. The record says
    /// whether there is a password, without the hash from which it could be guessed.
    pub fn only(&self, name: Option<&AccessName>) -> AccessTable {
        let user = name.and_then(|name| self.user(name));
        let shown = |user: &AccessUser| AccessUser {
            password: user.password.map(|_| StoredPassword::HIDDEN),
            ..user.clone()
        };
        AccessTable {
            users: user.into_iter().map(shown).collect(),
            roles: user.map(|user| self.roles_of(user).cloned().collect()).unwrap_or_default(),
            accepts_certified: self.accepts_certified,
            refused_certificates: Vec::new(),
        }
    }
}

/// The table as placement stores it: encoded, with the number of its last change.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StoredAccess {
    /// Rises by one with each change. 0: there was no change, and the table is empty.
    pub number: u64,
    /// The encoded [`AccessTable`].
    pub table: Bytes,
}

/// A change of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessChange {
    /// Create a user, or replace the one with the same name if [`AccessUser::change`] is still its last change.
    PutUser(AccessUser),
    /// Delete a user. Its certificates are refused from then on.
    DeleteUser(AccessName),
    /// Create or replace a role.
    PutRole(AccessRole),
    /// Delete a role that no user has.
    DeleteRole(AccessName),
    /// Accept or refuse certificates that belong to no user. Later users do not change that.
    AcceptCertified(bool),
}

/// The table for administrators.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AccessOverview {
    /// The number of the last change.
    pub number: u64,
    pub table: AccessTable,
    /// Nodes that have not confirmed the last change.
    pub pending: Vec<NodeId>,
}

/// The whole table, for a backup or a standby.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct AccessCopy {
    pub table: AccessTable,
    /// The user that has read it; `None` for `root` and `certified`.
    pub caller: Option<AccessName>,
    /// Whether the caller has the level `admin`.
    pub is_admin: bool,
}

impl AccessCopy {
    /// What a copy needs of a table. It has the hashes of tokens and passwords, but nothing with which a caller can log in.
    pub fn new(mut table: AccessTable, caller: Option<AccessName>, is_admin: bool) -> AccessCopy {
        for password in table.users.iter_mut().filter_map(|user| user.password.as_mut()) {
            *password = password.without_secret();
        }
        AccessCopy { table, caller, is_admin }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked() {
        for name in ["a", "Orders-App_2", "ann@example.com", &"x".repeat(64)] {
            assert!(name.parse::<AccessName>().is_ok(), "{name}");
        }
        for name in ["", "a b", "a/b", "ä", "root", "certified", "anonymous", &"x".repeat(65)] {
            assert!(name.parse::<AccessName>().is_err(), "{name}");
        }
    }

    #[test]
    fn the_own_record_shows_that_there_is_a_password_but_not_its_hash() {
        let (ann, password) = ("ann".parse().unwrap(), StoredPassword::of("a", [1; 16]));
        let user = AccessUser {
            name: "ann".parse().unwrap(),
            roles: Vec::new(),
            tokens: Vec::new(),
            certificates: Vec::new(),
            password: Some(password),
            change: 1,
        };
        let table = AccessTable { users: vec![user.clone()], ..AccessTable::default() };
        let shown = AccessUser { password: Some(StoredPassword::HIDDEN), ..user };
        assert_eq!(table.only(Some(&ann)).users, [shown]);
    }

    #[test]
    fn a_token_is_recognized_and_expires() {
        let token = new_token([0xab; 32]);
        assert!(is_token(&token) && token.len() == TOKEN_BYTES, "{token}");
        assert_eq!(TokenHash::of("qt_").to_string(), "be67d792");
        let token = AccessToken { hash: TokenHash::of(&token), expires_ms: Some(5) };
        assert!(token.is_valid(4) && !token.is_valid(5));
        assert!(AccessToken { expires_ms: None, ..token }.is_valid(u64::MAX));
    }
}
