//! Decides which users and roles a target has after a copy. Pure.
//!
//! A copied user never gets other rights than it has in the source. If the target does not allow that, the user is skipped.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use quorate_base::types::access::{AccessName, AccessRole, AccessTable, AccessUser, FORGOTTEN, RECORDS_MAX};
use quorate_base::types::password::StoredPassword;
use quorate_base::types::rights::Rights;

/// No change of a table refuses a certificate directly. So this user lists it, and is then deleted.
pub(super) const TEMPORARY_USER: &str = "refused-certificates.tmp";

/// What a copy may do with the users and roles that the target has.
#[derive(Debug, Clone, Copy)]
pub enum Mode<'a> {
    /// It keeps all of them.
    Restore,
    /// It replaces namesakes, and deletes those of `copied` that the source lacks. It keeps `caller` and its roles.
    Standby { copied: &'a Names, caller: Option<&'a AccessName> },
}

/// Names of users and of roles.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Names {
    pub users: BTreeSet<String>,
    pub roles: BTreeSet<String>,
}

/// The state that a copy leads to.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// All users of the target.
    pub users: BTreeMap<AccessName, AccessUser>,
    /// All roles of the target.
    pub roles: BTreeMap<AccessName, AccessRole>,
    /// Certificates that the source knows, and that have no user in the target. They must not count as `certified`.
    pub refused_certificates: BTreeSet<String>,
    pub refuses_certified: bool,
    /// The users and roles that come from the source.
    pub copied: Names,
    /// Users of the source that are not copied, each with the reason.
    pub skipped: BTreeMap<AccessName, String>,
    /// Users of the source whose namesakes are kept.
    pub kept: Vec<AccessName>,
    /// Other differences from the source, for the administrator.
    pub warnings: Vec<String>,
}

impl Outcome {
    /// The error is a message for the user.
    pub fn of(source: &AccessTable, target: &AccessTable, mode: Mode<'_>) -> Result<Outcome, String> {
        let mut outcome = Outcome { refuses_certified: !source.accepts_certified, ..Outcome::default() };
        outcome.copy_roles(source, target, mode);
        outcome.keep_users(source, target, mode);
        outcome.copy_users(source, target);
        if let Mode::Standby { copied, caller } = mode {
            outcome.remove_roles(source, copied);
            if let Some(caller) = caller.filter(|caller| copied.users.contains(caller.as_str())) {
                outcome.keep_copied_caller(caller, source);
            }
        }

        let listed: BTreeSet<&String> = outcome.users.values().flat_map(|user| &user.certificates).collect();
        let known =
            source.users.iter().flat_map(|user| &user.certificates).chain(&source.refused_certificates);
        outcome.refused_certificates =
            known.filter(|name| *name != FORGOTTEN && !listed.contains(name)).cloned().collect();

        if outcome.users.len().max(outcome.roles.len()) > RECORDS_MAX {
            return Err(format!(
                "the cluster would have more than {RECORDS_MAX} users or roles; delete some of its own"
            ));
        }
        Ok(outcome)
    }

    /// The warnings, and a line for each skipped user.
    pub fn problems(&self) -> Vec<String> {
        let skipped = self.skipped.iter().map(|(name, reason)| format!("user {name} is skipped: {reason}"));
        self.warnings.iter().cloned().chain(skipped).collect()
    }

    fn copy_roles(&mut self, source: &AccessTable, target: &AccessTable, mode: Mode<'_>) {
        let is_kept = |role: &AccessName| match mode {
            Mode::Restore => true,
            Mode::Standby { caller, .. } => {
                caller.and_then(|name| target.user(name)).is_some_and(|user| user.roles.contains(role))
            }
        };

        self.roles = target.roles.iter().map(|role| (role.name.clone(), role.clone())).collect();
        for role in &source.roles {
            if !self.roles.contains_key(&role.name) || !is_kept(&role.name) {
                self.roles.insert(role.name.clone(), role.clone());
                self.copied.roles.insert(role.name.to_string());
            } else if self.has_other_rights(role) {
                self.warnings
                    .push(format!("role {} has other rights in this cluster, and is kept", role.name));
            }
        }
    }

    /// Selects the users that stay as they are, and skips those of the source that conflict with the target.
    fn keep_users(&mut self, source: &AccessTable, target: &AccessTable, mode: Mode<'_>) {
        // A skipped user leaves its namesake in place, which can cause further conflicts.
        loop {
            let is_kept = |user: &&AccessUser| match mode {
                Mode::Restore => true,
                Mode::Standby { caller, .. } if caller == Some(&user.name) => true,
                Mode::Standby { copied, .. } if copied.users.contains(user.name.as_str()) => false,
                Mode::Standby { .. } => {
                    source.user(&user.name).is_none() || self.skipped.contains_key(&user.name)
                }
            };
            self.users =
                users_of(target).filter(is_kept).map(|user| (user.name.clone(), user.clone())).collect();

            let candidates = users_of(source).filter(|user| {
                !self.users.contains_key(&user.name) && !self.skipped.contains_key(&user.name)
            });
            let conflicts: Vec<_> = candidates
                .filter_map(|user| Some((user.name.clone(), self.conflict(user, source)?)))
                .collect();
            if conflicts.is_empty() {
                return;
            }
            self.skipped.extend(conflicts);
        }
    }

    fn conflict(&self, user: &AccessUser, source: &AccessTable) -> Option<String> {
        if let Some(role) = source.roles_of(user).find(|role| self.has_other_rights(role)) {
            return Some(format!("its role {} has other rights in this cluster", role.name));
        }

        let shares_credentials = |other: &&AccessUser| {
            other.certificates.iter().any(|name| user.certificates.contains(name))
                || other.tokens.iter().any(|token| user.tokens.iter().any(|own| own.hash == token.hash))
        };
        let other = self.users.values().find(shares_credentials)?;
        Some(format!("user {} of this cluster has its certificate or its token", other.name))
    }

    fn has_other_rights(&self, role: &AccessRole) -> bool {
        Rights::of([role].into_iter()) != Rights::of(self.roles.get(&role.name).into_iter())
    }

    fn copy_users(&mut self, source: &AccessTable, target: &AccessTable) {
        for user in users_of(source).filter(|user| !self.skipped.contains_key(&user.name)) {
            let name = &user.name;
            let namesake = target.user(name);
            let mut copy =
                AccessUser { change: namesake.map_or(0, |namesake| namesake.change), ..user.clone() };
            if user.password == Some(StoredPassword::HIDDEN) {
                copy.password = namesake.and_then(|namesake| namesake.password);
            }
            if user.password.is_some() && copy.password.is_none() {
                self.warnings.push(format!("user {name} lacks its password, which earlier releases show only to the level admin; set it with `quorate user password {name}`"));
            }

            if let Some(kept) = self.users.get(name) {
                self.kept.push(name.clone());
                if *kept != copy {
                    self.warnings.push(format!(
                        "user {name} has other roles or credentials in this cluster, and is kept"
                    ));
                }
            } else {
                self.users.insert(name.clone(), copy);
                self.copied.users.insert(name.to_string());
            }
        }
    }

    /// It stays a copy, so that a run of another user can delete it.
    fn keep_copied_caller(&mut self, caller: &AccessName, source: &AccessTable) {
        self.copied.users.insert(caller.to_string());
        if source.user(caller).is_none() {
            self.warnings.push(format!(
                "user {caller} was deleted in the source, but is kept, since this run uses it"
            ));
        }
    }

    /// Removes the roles that the source has deleted. One that a user of the target needs is removed later.
    fn remove_roles(&mut self, source: &AccessTable, copied: &Names) {
        let in_use = self.users.values().flat_map(|user| &user.roles);
        let needed: BTreeSet<&AccessName> =
            in_use.chain(source.roles.iter().map(|role| &role.name)).collect();
        self.roles.retain(|name, _| needed.contains(name) || !copied.roles.contains(name.as_str()));

        let remaining = self.roles.keys().map(AccessName::to_string);
        self.copied.roles.extend(remaining.filter(|name| copied.roles.contains(name)));
    }
}

/// An interrupted copy can have left the temporary user.
fn users_of(table: &AccessTable) -> impl Iterator<Item = &AccessUser> {
    table.users.iter().filter(|user| user.name.as_str() != TEMPORARY_USER)
}
