//! Orders the changes that lead to an [`Outcome`]. Pure.
//!
//! All restrictions come before all grants, so an interrupted copy gives no caller more rights than it has before or after.

use quorate_base::types::access::{AccessChange, AccessName, AccessTable, AccessUser, FORGOTTEN};

use crate::user_copy::outcome::{Outcome, TEMPORARY_USER};

/// The next changes of the target; none if it has reached the outcome. After them, read the target again, since the second change
/// of a user must name the first one.
pub fn next_changes(outcome: &Outcome, target: &AccessTable) -> Vec<AccessChange> {
    let restrictions = restrictions(outcome, target);
    if restrictions.is_empty() { grants(outcome, target) } else { restrictions }
}

fn restrictions(outcome: &Outcome, target: &AccessTable) -> Vec<AccessChange> {
    let mut changes = Vec::new();
    if outcome.refuses_certified && target.accepts_certified {
        changes.push(AccessChange::AcceptCertified(false));
    }

    for user in &target.users {
        match outcome.users.get(&user.name).map(|wanted| restricted(user, wanted, outcome, target)) {
            None => changes.push(AccessChange::DeleteUser(user.name.clone())),
            Some(restricted) if restricted != *user => changes.push(AccessChange::PutUser(restricted)),
            Some(_) => {}
        }
    }

    changes.extend(refusals(outcome, target));
    changes
}

/// A user without the credentials that it loses, which another user may get. A role that it loses goes now only if its rights
/// change. Otherwise a user that exchanges its role would have none for a moment.
fn restricted(user: &AccessUser, wanted: &AccessUser, outcome: &Outcome, target: &AccessTable) -> AccessUser {
    let keeps_rights =
        |name: &AccessName| outcome.roles.get(name).is_none_or(|role| target.roles.contains(role));

    let mut user = user.clone();
    user.certificates.retain(|name| wanted.certificates.contains(name));
    user.tokens.retain(|token| wanted.tokens.iter().any(|other| other.hash == token.hash));
    user.password.take_if(|password| Some(*password) != wanted.password);
    user.roles.retain(|name| wanted.roles.contains(name) || keeps_rights(name));
    user
}

/// Refuses the certificates that the target does not know. It refuses the others when they lose their users.
fn refusals(outcome: &Outcome, target: &AccessTable) -> Vec<AccessChange> {
    let mut unknown = outcome.refused_certificates.clone();
    for name in target.users.iter().flat_map(|user| &user.certificates).chain(&target.refused_certificates) {
        unknown.remove(name);
    }
    // A target that has forgotten names refuses all certificates without a user, forever.
    if unknown.is_empty() || target.refused_certificates.iter().any(|name| name == FORGOTTEN) {
        return Vec::new();
    }

    let name: AccessName = TEMPORARY_USER.parse().expect("it is a valid name");
    let user = AccessUser {
        name: name.clone(),
        roles: Vec::new(),
        tokens: Vec::new(),
        certificates: unknown.into_iter().collect(),
        password: None,
        change: 0,
    };
    vec![AccessChange::PutUser(user), AccessChange::DeleteUser(name)]
}

/// Roles are created before their users, and deleted after them.
fn grants(outcome: &Outcome, target: &AccessTable) -> Vec<AccessChange> {
    let new_roles = outcome.roles.values().filter(|role| !target.roles.contains(role));
    let mut changes: Vec<_> = new_roles.cloned().map(AccessChange::PutRole).collect();

    let new_users = outcome.users.values().filter(|user| !target.users.contains(user));
    changes.extend(new_users.cloned().map(AccessChange::PutUser));

    let old_roles = target.roles.iter().filter(|role| !outcome.roles.contains_key(&role.name));
    changes.extend(old_roles.map(|role| AccessChange::DeleteRole(role.name.clone())));
    changes
}
