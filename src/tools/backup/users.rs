//! Users and roles in a backup: the message `AccessTable` in base64. Pure.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use quorate_api::error::Result;
use quorate_api::wire::convert::access::{decode_table, encode_table};
use quorate_base::types::access::{AccessTable, StoredAccess};
use quorate_base::types::password::StoredPassword;

use crate::backup::manifest::Manifest;

pub fn encode(table: AccessTable) -> Result<String> {
    Ok(BASE64.encode(encode_table(table)?))
}

/// `None` if the backup has no table. The error is a message for the user.
pub fn decode(manifest: &Manifest) -> Result<Option<AccessTable>, String> {
    let table = manifest.users.as_deref().map(table_in).transpose();
    table.map_err(|reason| format!("the users and roles of the backup are damaged: {reason}"))
}

/// Whether the cluster of a backup may have kept any caller from its keys.
pub fn was_restricted(manifest: &Manifest) -> bool {
    manifest.lacks_users || decode(manifest).map_or(true, |table| table.as_ref().is_some_and(is_restrictive))
}

/// Whether a table keeps any certificate of the CA from the keys.
pub fn is_restrictive(table: &AccessTable) -> bool {
    !table.accepts_certified || !table.users.is_empty() || !table.refused_certificates.is_empty()
}

/// Names the users whose passwords the backup lacks, if there are any. Before 0.11.0, only the level admin could read them.
pub fn missing_passwords(table: &AccessTable) -> Option<String> {
    let hidden = table.users.iter().filter(|user| user.password == Some(StoredPassword::HIDDEN));
    let names: Vec<&str> = hidden.map(|user| user.name.as_str()).collect();
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "the backup lacks the passwords of these users, which earlier releases show only to the level admin: {}; run \
         `quorate user password NAME` after a restore",
        names.join(", ")
    ))
}

fn table_in(text: &str) -> Result<AccessTable, String> {
    let bytes = BASE64.decode(text).map_err(|error| error.to_string())?;
    let table =
        decode_table(&StoredAccess { number: 0, table: bytes.into() }).map_err(|error| error.to_string())?;

    // The user would get the rights of the target's role with that name.
    let mut roles = table.users.iter().flat_map(|user| &user.roles);
    if let Some(name) = roles.find(|name| table.roles.iter().all(|role| role.name != **name)) {
        return Err(format!("role {name} is missing"));
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::access::AccessUser;

    #[test]
    fn users_whose_passwords_an_earlier_release_has_hidden_are_named() {
        let user = |name: &str, password| AccessUser {
            name: name.parse().unwrap(),
            roles: Vec::new(),
            tokens: Vec::new(),
            certificates: Vec::new(),
            password,
            change: 0,
        };
        let mut table = AccessTable { users: vec![user("ann", None)], ..AccessTable::default() };
        assert_eq!(missing_passwords(&table), None);

        table.users.push(user("bob", Some(StoredPassword::HIDDEN)));
        assert!(missing_passwords(&table).unwrap().contains(": bob;"));
    }
}
