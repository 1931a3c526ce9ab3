//! The users with which placement continues after the loss of its majority. Pure.
//!
//! The survivors cannot know whether a user was deleted while they were down. So the administrator keeps all users, or suspends
//! them. The suspension is part of placement's takeover, so a repeated request suspends no user that was resumed meanwhile.

use quorate_api::error::Result;
use quorate_api::wire::convert::access::{decode_table, encode_table};
use quorate_base::types::access::{AccessName, AccessRole, AccessTable, CERTIFIED, Level, StoredAccess};

/// Numbers of changes that a suspension skips, so that it also replaces the tables in the unapplied entries of the replica.
const CHANGES_SKIPPED: u64 = 1_000_000;

/// The names of all users; none in a cluster that has never had any.
pub(super) fn names(stored: &StoredAccess) -> Vec<String> {
    // With a table that they cannot read, nodes admit no user.
    let table = decode_table(stored).unwrap_or_default();
    let certified = (table.has_had_users() && table.accepts_certified).then(|| CERTIFIED.to_owned());
    table.users.iter().map(|user| user.name.to_string()).chain(certified).collect()
}

pub(super) fn suspended_names(table: &AccessTable) -> Vec<String> {
    table.users.iter().filter(|user| user.is_suspended()).map(|user| user.name.to_string()).collect()
}

/// The table that refuses all users except the caller, and certificates without a user.
pub(super) fn with_suspension(stored: &StoredAccess, caller: Option<&AccessName>) -> Result<StoredAccess> {
    let number = stored.number + CHANGES_SKIPPED;
    let mark = AccessName::suspended_role();
    let mut table = decode_table(stored)?;

    table.accepts_certified = false;
    for user in table.users.iter_mut().filter(|user| Some(&user.name) != caller && !user.is_suspended()) {
        user.roles.push(mark.clone());
        user.change = number;
    }

    if table.users.iter().any(|user| user.is_suspended())
        && let Err(index) = table.roles.binary_search_by(|role| role.name.cmp(&mark))
    {
        table.roles.insert(index, AccessRole { name: mark, keys: Vec::new(), level: Level::None });
    }
    Ok(StoredAccess { number, table: encode_table(table)? })
}

#[cfg(test)]
mod tests {
    use quorate_base::types::access::AccessUser;

    use super::*;

    #[test]
    fn all_callers_are_suspended_except_the_one_that_recovers() {
        let user = |name: &str| AccessUser {
            name: name.parse().unwrap(),
            roles: Vec::new(),
            tokens: Vec::new(),
            certificates: Vec::new(),
            password: None,
            change: 1,
        };
        let table = AccessTable { users: vec![user("ann"), user("bob")], ..AccessTable::default() };
        let stored = StoredAccess { number: 1, table: encode_table(table).unwrap() };
        assert_eq!(names(&stored), ["ann", "bob", "certified"]);
        assert!(names(&StoredAccess::default()).is_empty());

        let table = decode_table(&with_suspension(&stored, Some(&user("ann").name)).unwrap()).unwrap();
        assert_eq!(suspended_names(&table), ["bob"]);
        assert!(!table.accepts_certified && table.roles_of(&table.users[1]).count() == 1);
    }
}
