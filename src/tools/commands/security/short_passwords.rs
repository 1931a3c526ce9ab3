//! Refuses changes that would give a user both a level and a short password.
//!
//! Placement does not check this, since restores and standbys must copy any user unchanged. `doctor` names such users.

use quorate_base::types::access::{AccessRole, AccessUser, Level};
use quorate_base::types::password::LONG_CHARS_MIN;
use quorate_client::Admin;

use crate::commands::common::failure::Failure;

/// Checks a user before it is stored.
pub(super) async fn check_user(user: &AccessUser, admin: &Admin) -> Result<(), Failure> {
    if !has_short_password(user) {
        return Ok(());
    }

    let level = admin.access(None).await?.table.level_of(user);
    if level == Level::None { Ok(()) } else { Err(refusal(user, level)) }
}

/// Checks the users of a role before it is stored.
pub(super) async fn check_role(role: &AccessRole, admin: &Admin) -> Result<(), Failure> {
    if role.level == Level::None {
        return Ok(());
    }

    let users = admin.access(None).await?.table.users;
    match users.iter().find(|user| user.roles.contains(&role.name) && has_short_password(user)) {
        Some(user) => Err(refusal(user, role.level)),
        None => Ok(()),
    }
}

fn has_short_password(user: &AccessUser) -> bool {
    user.password.is_some_and(|password| password.is_known_short())
}

fn refusal(user: &AccessUser, level: Level) -> Failure {
    Failure::bad_input(format!(
        "user {} would have the level {level} and a password of fewer than {LONG_CHARS_MIN} characters, which a reader of a \
         backup could guess; nothing was changed; give it a longer password",
        user.name
    ))
}
