//! Changes of users and roles. Pure.
//!
//! Placement's leader computes the new table and proposes it as a whole. Applying it only compares a number, so
//! replicas do not depend on what the table means.

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::access::{decode_table, encode_stored_table, keeps_certified};
use quorate_base::types::NodeId;
use quorate_base::types::access::{
    AccessChange, AccessName, AccessRole, AccessTable, AccessUser, FORGOTTEN, RECORDS_MAX,
};
use quorate_base::types::node::Duty;
use quorate_base::types::password::StoredPassword;
use quorate_base::types::placement::PlacementCommand;

use crate::placement::observed::ObservedState;
use crate::placement::state::PlacementState;

/// Tokens of one user: two for a replacement without interruption, and two more for other clients.
const TOKENS_MAX: usize = 4;
/// Names of certificates that are refused. Full: users with certificates can be deleted only if all certificates without a
/// user are refused, and that cannot be undone.
const REFUSED_MAX: usize = 1_000;

/// The table after a change with this number. The same table if it contains the change already.
pub fn changed(mut table: AccessTable, change: AccessChange, number: u64) -> Result<AccessTable> {
    match change {
        AccessChange::PutUser(user) => {
            let expected = user.change;
            put_user(&mut table, AccessUser { change: number, ..user }, expected)?;
        }
        AccessChange::DeleteUser(name) => delete_user(&mut table, &name)?,
        AccessChange::PutRole(role) => put_role(&mut table, role)?,
        AccessChange::DeleteRole(name) => delete_role(&mut table, &name)?,
        AccessChange::AcceptCertified(accepts) => accept_certified(&mut table, accepts)?,
    }
    Ok(table)
}

/// `expected` is the number of the user's last change that the administrator has seen.
fn put_user(table: &mut AccessTable, mut user: AccessUser, expected: u64) -> Result<()> {
    let index = table.users.binary_search_by(|known| known.name.cmp(&user.name));
    let known = index.ok().map(|index| table.users[index].clone());
    // The password may have been stored without its secret, which the command has sent.
    if let Some((known, sent)) = known.as_ref().and_then(|known| known.password).zip(user.password)
        && known.is_same(&sent)
    {
        user.password = Some(known);
    }
    // The answer to the first attempt may have been lost.
    if known.as_ref().is_some_and(|known| AccessUser { change: known.change, ..user.clone() } == *known) {
        return Ok(());
    }
    let name = &user.name;
    match known.as_ref().map_or(0, |known| known.change) {
        found if found == expected => {}
        0 => return Err(refused("put_user", format!("there is no user {name}"))),
        _ if expected == 0 => return Err(refused("put_user", format!("there is already a user {name}"))),
        _ => return Err(refused("put_user", format!("user {name} was changed by another command; retry"))),
    }
    check_user(table, &user)?;
    table.refused_certificates.retain(|refused| !user.certificates.contains(refused));
    let removed = known.map(|known| known.certificates).unwrap_or_default();
    refuse_certificates(table, removed.into_iter().filter(|name| !user.certificates.contains(name)))?;
    match index {
        Ok(index) => table.users[index] = user,
        Err(index) => table.users.insert(index, user),
    }
    at_most("users", table.users.len(), RECORDS_MAX)
}

fn check_user(table: &AccessTable, user: &AccessUser) -> Result<()> {
    at_most("tokens of a user", user.tokens.len(), TOKENS_MAX)?;
    for role in &user.roles {
        if !table.roles.iter().any(|known| known.name == *role) {
            let reason = format!("there is no role {role}; create it with `quorate role set {role}`");
            return Err(refused("put_user", reason));
        }
    }
    let others = || table.users.iter().filter(|other| other.name != user.name);
    for certificate in &user.certificates {
        if let Some(other) = others().find(|other| other.certificates.contains(certificate)) {
            let reason = format!("certificate {certificate} belongs to user {}", other.name);
            return Err(refused("put_user", reason));
        }
    }
    let has_same_token =
        |other: &AccessUser| other.tokens.iter().any(|one| user.tokens.iter().any(|it| it.hash == one.hash));
    match others().find(|other| has_same_token(other)) {
        Some(other) => Err(refused("put_user", format!("user {} has the same token", other.name))),
        None => Ok(()),
    }
}

fn delete_user(table: &mut AccessTable, name: &AccessName) -> Result<()> {
    let index = table.users.iter().position(|user| user.name == *name);
    let index = index.ok_or_else(|| Error::NotFound { what: format!("user {name}") })?;
    let user = table.users.remove(index);
    refuse_certificates(table, user.certificates.into_iter())
}

/// Otherwise the certificates would be accepted as certificates without a user.
fn refuse_certificates(table: &mut AccessTable, names: impl Iterator<Item = String>) -> Result<()> {
    table.refused_certificates.extend(names);
    table.refused_certificates.sort_unstable();
    table.refused_certificates.dedup();
    if table.refused_certificates.len() <= REFUSED_MAX {
        return Ok(());
    }
    if table.accepts_certified {
        let reason = format!(
            "the cluster already refuses {REFUSED_MAX} certificates of deleted users, which is the limit; refuse all \
             certificates without a user with `quorate user delete certified`"
        );
        return Err(refused("access", reason));
    }
    table.refused_certificates = vec![FORGOTTEN.to_owned()];
    Ok(())
}

fn accept_certified(table: &mut AccessTable, accepts: bool) -> Result<()> {
    if accepts && table.refused_certificates.iter().any(|name| name == FORGOTTEN) {
        let reason = format!(
            "more than {REFUSED_MAX} certificates have lost their users, and would be accepted again; create a user for each \
             certificate instead"
        );
        return Err(refused("access", reason));
    }
    table.accepts_certified = accepts;
    Ok(())
}

fn put_role(table: &mut AccessTable, role: AccessRole) -> Result<()> {
    match table.roles.binary_search_by(|known| known.name.cmp(&role.name)) {
        Ok(index) => table.roles[index] = role,
        Err(index) => table.roles.insert(index, role),
    }
    at_most("roles", table.roles.len(), RECORDS_MAX)
}

fn delete_role(table: &mut AccessTable, name: &AccessName) -> Result<()> {
    if let Some(user) = table.users.iter().find(|user| user.roles.contains(name)) {
        let reason = format!("user {} has the role {name}; change or delete the user first", user.name);
        return Err(refused("delete_role", reason));
    }
    let before = table.roles.len();
    table.roles.retain(|role| role.name != *name);
    match table.roles.len() < before {
        true => Ok(()),
        false => Err(Error::NotFound { what: format!("role {name}") }),
    }
}

fn at_most(what: &str, count: usize, max: usize) -> Result<()> {
    match count > max {
        true => Err(refused("access", format!("there are already {max} {what}, which is the limit"))),
        false => Ok(()),
    }
}

fn refused(field: &str, reason: String) -> Error {
    Error::invalid(field, reason)
}

/// The command for changes of users and roles. It fails if there is another change meanwhile.
pub fn command(changes: Vec<AccessChange>, state: &PlacementState) -> Result<PlacementCommand> {
    let expected = state.access().number;
    let mut table = decode_table(state.access())?;
    let mut keeps = keeps_certified(state.access());
    for change in changes {
        if let AccessChange::AcceptCertified(accepts) = change {
            keeps = accepts;
        }
        table = changed(table, change, expected + 1)?;
    }
    Ok(PlacementCommand::SetAccess { expected, table: encode_stored_table(without_secrets(table), keeps)? })
}

/// The table as it is stored.
fn without_secrets(mut table: AccessTable) -> AccessTable {
    for user in &mut table.users {
        user.password = user.password.map(StoredPassword::without_secret);
    }
    table
}

/// Removes the secrets that an earlier release has stored.
pub fn removal_of_secrets(state: &PlacementState) -> Option<PlacementCommand> {
    let stored = state.access();
    // Every node logs a table that it cannot read.
    let table = decode_table(stored).ok()?;
    let next = without_secrets(table.clone());
    if next == table {
        return None;
    }
    let table = encode_stored_table(next, keeps_certified(stored)).ok()?;
    Some(PlacementCommand::SetAccess { expected: stored.number, table })
}

/// The nodes that have not confirmed the last change. One that was decommissioned and has stopped is not expected back.
pub fn pending(state: &PlacementState, observed: &ObservedState) -> Vec<NodeId> {
    let number = state.access().number;
    let has = |id: NodeId| observed.node(id).is_some_and(|report| report.access_number == number);
    let has_left = |id: NodeId| {
        let record = state.node(id);
        record.duty == Duty::Leave
            && record.is_silent()
            && state.shards().all(|shard| shard.replica_on(id).is_none())
    };
    state.members().map(|member| member.id).filter(|id| !has(*id) && !has_left(*id)).collect()
}

#[cfg(test)]
mod tests {
    use std::slice;

    use super::*;
    use quorate_api::wire::convert::access::encode_table;
    use quorate_base::types::access::{AccessToken, Level, TokenHash};
    use quorate_base::types::password::PasswordHash;

    fn name(text: &str) -> AccessName {
        text.parse().unwrap()
    }

    fn role(text: &str) -> AccessChange {
        AccessChange::PutRole(AccessRole { name: name(text), keys: Vec::new(), level: Level::View })
    }

    /// The user `a` with a password, as a command sends it.
    fn user_with(password: &str, change: u64) -> AccessUser {
        AccessUser { password: Some(StoredPassword::of(password, [7; 16])), ..user("a", &[], change) }
    }

    fn user(text: &str, certificates: &[&str], change: u64) -> AccessUser {
        AccessUser {
            name: name(text),
            roles: vec![name("r")],
            tokens: vec![AccessToken { hash: TokenHash::of(text), expires_ms: None }],
            certificates: certificates.iter().map(ToString::to_string).collect(),
            password: None,
            change,
        }
    }

    /// Makes the changes in order and describes the result of the last one.
    fn after(changes: &[AccessChange]) -> (AccessTable, String) {
        let (mut table, mut result) = (AccessTable::default(), String::new());
        for (number, change) in (1..).zip(changes) {
            result = match changed(table.clone(), change.clone(), number) {
                Ok(next) if next == table => "unchanged".to_owned(),
                Ok(next) => {
                    table = next;
                    "changed".to_owned()
                }
                Err(error) => error.to_string(),
            };
        }
        (table, result)
    }

    #[test]
    fn a_change_of_a_user_does_not_overwrite_another_one() {
        let create = AccessChange::PutUser(user("a", &["c"], 0));
        let begin = [role("r"), create.clone()];
        let last = |change: &AccessChange| after(&[&begin[..], slice::from_ref(change)].concat()).1;
        assert_eq!(last(&create), "unchanged", "sent again");
        let other = AccessChange::PutUser(user("a", &[], 0));
        assert_eq!(last(&other), "put_user: there is already a user a; nothing was changed");
        assert_eq!(last(&AccessChange::PutUser(user("a", &[], 2))), "changed");
        let late = AccessChange::PutUser(user("a", &[], 1));
        assert!(last(&late).contains("was changed by another command"), "{}", last(&late));
        let missing = AccessChange::PutUser(user("b", &[], 1));
        assert!(last(&missing).contains("there is no user b"));
    }

    #[test]
    fn secrets_that_an_earlier_release_has_stored_are_removed() {
        let (table, _) = after(&[role("r"), AccessChange::PutUser(user_with("secret", 0))]);
        let mut state = PlacementState::formed(Vec::new(), Vec::new(), 100);
        state.apply(PlacementCommand::SetAccess { expected: 0, table: encode_table(table).unwrap() });
        state.apply(removal_of_secrets(&state).unwrap());
        let password = decode_table(state.access()).unwrap().users[0].password.unwrap();
        assert!(!password.reveals_token() && password.token_for("secret").is_some());
        assert_eq!(removal_of_secrets(&state), None);
    }

    #[test]
    fn a_password_that_is_sent_again_or_sent_back_stays_the_same() {
        let create = AccessChange::PutUser(user_with("secret", 0));
        let (mut table, _) = after(&[role("r"), create.clone()]);
        let stored = table.users[0].password.unwrap().without_secret();
        table.users[0].password = Some(stored);
        assert_eq!(changed(table.clone(), create, 3).unwrap(), table);
        // Earlier releases ignore the kind of the hash.
        let sent_back = StoredPassword { hash: PasswordHash::OfPassword(*stored.bytes()), ..stored };
        let change =
            AccessUser { password: Some(sent_back), certificates: vec!["c".into()], ..user_with("", 2) };
        let table = changed(table, AccessChange::PutUser(change), 3).unwrap();
        assert!(table.users[0].password == Some(stored) && table.users[0].certificates == ["c"]);
        let other = changed(table, AccessChange::PutUser(user_with("other", 3)), 4).unwrap();
        assert!(other.users[0].password.unwrap().token_for("other").is_some());
    }

    #[test]
    fn certificates_of_deleted_users_are_refused_until_another_user_has_them() {
        let create = |text, certificates: &[&str]| AccessChange::PutUser(user(text, certificates, 0));
        let mut changes = vec![role("r"), create("a", &["c", "d"])];
        let refused = |changes: &[AccessChange]| after(changes).0.refused_certificates;
        changes.push(AccessChange::PutUser(user("a", &["d"], 2)));
        assert_eq!(refused(&changes), ["c"], "the user lost it");
        changes.push(AccessChange::DeleteUser(name("a")));
        assert_eq!(refused(&changes), ["c", "d"]);
        changes.push(create("b", &["d"]));
        assert_eq!(refused(&changes), ["c"]);
        changes.push(create("e", &["d"]));
        assert!(after(&changes).1.contains("certificate d belongs to user b"));
    }

    #[test]
    fn any_number_of_users_can_be_deleted_once_certificates_need_a_user() {
        let (mut table, _) = after(&[role("r"), AccessChange::PutUser(user("a", &["c"], 0))]);
        table.refused_certificates = (0..REFUSED_MAX).map(|number| number.to_string()).collect();
        let delete = |table| changed(table, AccessChange::DeleteUser(name("a")), 4);
        assert!(delete(table.clone()).unwrap_err().to_string().contains("`quorate user delete certified`"));
        let table = delete(changed(table, AccessChange::AcceptCertified(false), 3).unwrap()).unwrap();
        let refusal = changed(table, AccessChange::AcceptCertified(true), 5).unwrap_err().to_string();
        assert!(refusal.contains("would be accepted again"), "{refusal}");
    }

    #[test]
    fn a_role_exists_as_long_as_a_user_has_it() {
        let create = AccessChange::PutUser(user("a", &[], 0));
        let delete = AccessChange::DeleteRole(name("r"));
        assert!(after(slice::from_ref(&create)).1.contains("there is no role r"));
        let kept = after(&[role("r"), create, delete.clone()]);
        assert!(kept.1.contains("user a has the role r"), "{}", kept.1);
        assert_eq!(after(&[role("r"), delete.clone()]).1, "changed");
        assert_eq!(after(&[delete]).1, "role r was not found");
    }

    #[test]
    fn the_number_of_users_and_of_their_tokens_is_limited() {
        let mut many = user("a", &[], 0);
        many.tokens = (0..5).map(|at| AccessToken { hash: TokenHash([at; 32]), expires_ms: None }).collect();
        assert!(after(&[role("r"), AccessChange::PutUser(many)]).1.contains("already 4 tokens"));
        let roles: Vec<AccessChange> = (0..=RECORDS_MAX).map(|at| role(&format!("r{at}"))).collect();
        assert_eq!(after(&roles[..RECORDS_MAX]).1, "changed");
        assert!(after(&roles).1.contains("already 1000 roles"));
    }
}
