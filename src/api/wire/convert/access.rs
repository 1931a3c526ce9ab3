//! Converts users, roles and their table. Pure.
//!
//! Placement stores the table as the message `AccessTable`, so that later versions can add fields.

use prost::Message;

use quorate_base::types::access::{
    AccessChange, AccessCopy, AccessName, AccessOverview, AccessRole, AccessTable, AccessToken, AccessUser,
    KeyGrant, Level, StoredAccess, TokenHash,
};
use quorate_base::types::password::{PasswordHash, StoredPassword};
use quorate_base::types::{ClusterId, Key, NodeId};

use crate::error::{Error, Result};
use crate::wire::convert::kv::ForCluster;
use crate::wire::convert::{
    at_most, cluster_bytes, decode_cluster_id, decode_range, encode_range, required, sixteen,
};
use crate::wire::proto::v1;
use crate::wire::proto::v1::arrange_request::Arrangement as Sent;

/// Largest encoded table. Every change of placement's state writes it to the disk.
const TABLE_BYTES_MAX: usize = 256 * 1024;
/// Longest name of a certificate, in bytes.
const CERTIFICATE_BYTES_MAX: usize = 512;

/// Encodes a table.
///
/// # Errors
/// [`Error::Invalid`] if it is too large.
pub fn encode_table(table: AccessTable) -> Result<Key> {
    encode_stored_table(table, false)
}

/// The same for placement, which also stores whether an administrator has accepted certificates without a user.
pub fn encode_stored_table(table: AccessTable, keep_certified: bool) -> Result<Key> {
    let encoded = v1::AccessTable { keep_certified, ..encode_table_message(table) }.encode_to_vec();
    at_most("access", "bytes of users and roles", encoded.len(), TABLE_BYTES_MAX)?;
    Ok(encoded.into())
}

pub fn decode_table(stored: &StoredAccess) -> Result<AccessTable> {
    let table = v1::AccessTable::decode(stored.table.clone());
    decode_table_message(
        table.map_err(|error| Error::invalid("access", format!("cannot be decoded: {error}")))?,
    )
}

/// Whether an administrator has accepted certificates without a user.
pub fn keeps_certified(stored: &StoredAccess) -> bool {
    v1::AccessTable::decode(stored.table.clone()).is_ok_and(|table| table.keep_certified)
}

pub(super) fn encode_stored_access(stored: StoredAccess) -> v1::StoredAccess {
    v1::StoredAccess { number: stored.number, table: stored.table }
}

pub(super) fn decode_stored_access(stored: v1::StoredAccess) -> StoredAccess {
    StoredAccess { number: stored.number, table: stored.table }
}

pub(super) fn encode_access_change(change: AccessChange) -> Sent {
    match change {
        AccessChange::PutUser(user) => Sent::PutUser(encode_user(user)),
        AccessChange::DeleteUser(name) => Sent::DeleteUser(v1::DeleteUser { name: name.to_string() }),
        AccessChange::PutRole(role) => Sent::PutRole(encode_access_role(role)),
        AccessChange::DeleteRole(name) => Sent::DeleteRole(v1::DeleteRole { name: name.to_string() }),
        AccessChange::AcceptCertified(accepts) => Sent::AcceptCertified(accepts),
    }
}

pub fn list_access_of(request: v1::ListAccessRequest) -> Result<ForCluster<()>> {
    Ok(((), decode_cluster_id(&request.cluster_id)?))
}

pub fn list_access_out(cluster: Option<ClusterId>) -> v1::ListAccessRequest {
    v1::ListAccessRequest { cluster_id: cluster_bytes(cluster) }
}

pub fn access_out(overview: AccessOverview) -> v1::ListAccessResponse {
    v1::ListAccessResponse {
        number: overview.number,
        table: Some(encode_table_message(overview.table)),
        pending_nodes: overview.pending.into_iter().map(|node| node.0).collect(),
    }
}

pub fn access_of(response: v1::ListAccessResponse) -> Result<AccessOverview> {
    Ok(AccessOverview {
        number: response.number,
        table: decode_table_message(required("table", response.table)?)?,
        pending: response.pending_nodes.into_iter().map(NodeId).collect(),
    })
}

pub fn copy_request_of(request: v1::CopyAccessRequest) -> Result<ForCluster<()>> {
    Ok(((), decode_cluster_id(&request.cluster_id)?))
}

pub fn copy_request_out(cluster: Option<ClusterId>) -> v1::CopyAccessRequest {
    v1::CopyAccessRequest { cluster_id: cluster_bytes(cluster) }
}

pub fn copy_out(copy: AccessCopy) -> v1::CopyAccessResponse {
    let caller = copy.caller.map(|name| name.to_string()).unwrap_or_default();
    v1::CopyAccessResponse { table: Some(encode_table_message(copy.table)), caller, is_admin: copy.is_admin }
}

pub fn copy_of(response: v1::CopyAccessResponse) -> Result<AccessCopy> {
    let caller =
        if response.caller.is_empty() { None } else { Some(decode_access_name("caller", &response.caller)?) };
    Ok(AccessCopy::new(decode_table_message(required("table", response.table)?)?, caller, response.is_admin))
}

fn encode_table_message(table: AccessTable) -> v1::AccessTable {
    v1::AccessTable {
        users: table.users.into_iter().map(encode_user).collect(),
        roles: table.roles.into_iter().map(encode_access_role).collect(),
        refuse_certified: !table.accepts_certified,
        keep_certified: false,
        refused_certificates: table.refused_certificates,
    }
}

fn decode_table_message(table: v1::AccessTable) -> Result<AccessTable> {
    let (users, roles) = (table.users.into_iter(), table.roles.into_iter());
    Ok(AccessTable {
        users: users.map(decode_user).collect::<Result<_>>()?,
        roles: roles.map(decode_access_role).collect::<Result<_>>()?,
        accepts_certified: !table.refuse_certified,
        refused_certificates: table.refused_certificates,
    })
}

fn encode_user(user: AccessUser) -> v1::AccessUser {
    let tokens = user.tokens.into_iter().map(|token| v1::AccessToken {
        sha256: Key::copy_from_slice(&token.hash.0),
        expires_ms: token.expires_ms.unwrap_or(0),
    });
    v1::AccessUser {
        name: user.name.to_string(),
        roles: user.roles.iter().map(AccessName::to_string).collect(),
        tokens: tokens.collect(),
        certificates: user.certificates,
        password: user.password.map(|password| v1::AccessPassword {
            salt: Key::copy_from_slice(&password.salt),
            argon2id: Key::copy_from_slice(password.bytes()),
            is_of_token: !password.reveals_token(),
        }),
        change: user.change,
    }
}

pub(super) fn decode_user(user: v1::AccessUser) -> Result<AccessUser> {
    for certificate in &user.certificates {
        if certificate.is_empty() {
            return Err(Error::invalid("user.certificates", "must not be empty"));
        }
        at_most("user.certificates", "bytes", certificate.len(), CERTIFICATE_BYTES_MAX)?;
    }
    let roles = user.roles.iter().map(|role| decode_access_name("user.roles", role));
    Ok(AccessUser {
        name: decode_access_name("user.name", &user.name)?,
        roles: roles.collect::<Result<_>>()?,
        tokens: user.tokens.into_iter().map(decode_token).collect::<Result<_>>()?,
        certificates: user.certificates,
        password: user.password.map(decode_password).transpose()?,
        change: user.change,
    })
}

fn decode_password(password: v1::AccessPassword) -> Result<StoredPassword> {
    let hash = <[u8; 32]>::try_from(&*password.argon2id);
    let hash = hash.map_err(|_| Error::invalid("user.password.argon2id", "must be 32 bytes"))?;
    Ok(StoredPassword {
        salt: sixteen("user.password.salt", &password.salt)?,
        hash: match password.is_of_token {
            true => PasswordHash::OfToken(TokenHash(hash)),
            false => PasswordHash::OfPassword(hash),
        },
    })
}

fn decode_token(token: v1::AccessToken) -> Result<AccessToken> {
    let hash = <[u8; 32]>::try_from(&*token.sha256);
    let hash = hash.map_err(|_| Error::invalid("token.sha256", "must be 32 bytes"))?;
    let expires_ms = (token.expires_ms != 0).then_some(token.expires_ms);
    Ok(AccessToken { hash: TokenHash(hash), expires_ms })
}

fn encode_access_role(role: AccessRole) -> v1::AccessRole {
    let keys = role.keys.into_iter().map(|grant| v1::KeyGrant {
        range: Some(encode_range(grant.range)),
        read: grant.read,
        write: grant.write,
    });
    v1::AccessRole {
        name: role.name.to_string(),
        keys: keys.collect(),
        level: encode_level(role.level).into(),
    }
}

pub(super) fn decode_access_role(role: v1::AccessRole) -> Result<AccessRole> {
    let level = decode_level(&role)?;
    let keys = role.keys.into_iter().map(|grant| {
        let range = decode_range("role.keys.range", required("role.keys.range", grant.range)?)?;
        Ok(KeyGrant { range, read: grant.read, write: grant.write })
    });
    Ok(AccessRole {
        keys: keys.collect::<Result<_>>()?,
        name: decode_access_name("role.name", &role.name)?,
        level,
    })
}

fn encode_level(level: Level) -> v1::AccessLevel {
    match level {
        Level::None => v1::AccessLevel::Unspecified,
        Level::View => v1::AccessLevel::View,
        Level::Operate => v1::AccessLevel::Operate,
        Level::Admin => v1::AccessLevel::Admin,
    }
}

fn decode_level(role: &v1::AccessRole) -> Result<Level> {
    let level = v1::AccessLevel::try_from(role.level);
    let level = level.map_err(|_| Error::invalid("role.level", "is unknown to this version"))?;
    Ok(match level {
        v1::AccessLevel::Unspecified => Level::None,
        v1::AccessLevel::View => Level::View,
        v1::AccessLevel::Operate => Level::Operate,
        v1::AccessLevel::Admin => Level::Admin,
    })
}

pub(super) fn decode_access_name(field: &str, name: &str) -> Result<AccessName> {
    name.parse::<AccessName>().map_err(|reason| Error::invalid(field, reason))
}
