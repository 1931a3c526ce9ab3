//! The rights that requests of the etcd API need, and permissions on ranges of keys. Pure.
//!
//! A permission is stored as a right on the records of its keys, so that it holds in one keyspace only. A permission on
//! all keys is the right on the whole keyspace.
//!
//! The node of the client checks the keys that a request names. A lease has keys too, which its end deletes. Only the
//! writer knows them at the moment of the request, so it gets the caller's **foreign** ranges and checks the leases.

use std::collections::BTreeSet;

use quorate_base::types::access::KeyGrant;
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::rights::{KeyAccess, Rights};
use quorate_base::types::{Key, KeyRange};

use crate::etcd::names;
use crate::etcd::overlay::View;
use crate::etcd::txn::Failure;
use crate::wire::proto::etcd::permission::Type;
use crate::wire::proto::etcd::request_op::Request;
use crate::wire::proto::etcd::{DeleteRangeRequest, Permission, PutRequest, TxnRequest};
use crate::wire::request::{EtcdCommand, EtcdRefusal};

/// The first key, and as the end of a range: no end.
const ZERO: Key = Key::from_static(b"\0");

/// A right that a request needs. Every request also needs some right in its keyspace, see [`has_any`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    /// On all keys of a range.
    Keys(KeyAccess, KeyRange),
    /// On any key.
    AnyKey(KeyAccess),
    /// On the keyspace, because the request concerns all its clients.
    Whole(KeyAccess),
}

impl Need {
    /// The right to read the range that a request names.
    pub fn read(key: &Key, range_end: &Key) -> Need {
        Need::Keys(KeyAccess::Read, names::requested_range(key, range_end))
    }

    pub fn is_met(&self, rights: &Rights, keyspace: &Keyspace) -> bool {
        match self {
            Need::Keys(access, range) => rights.has_range(*access, &stored(keyspace, range)),
            Need::AnyKey(access) => granted(rights, *access, keyspace).next().is_some(),
            Need::Whole(access) => rights.has_range(*access, &keyspace.range()),
        }
    }
}

/// Whether a caller may read or write any key of a keyspace.
pub fn has_any(rights: &Rights, keyspace: &Keyspace) -> bool {
    [KeyAccess::Read, KeyAccess::Write]
        .into_iter()
        .any(|access| Need::AnyKey(access).is_met(rights, keyspace))
}

/// What a command needs, apart from the keys of its leases. As in etcd, both branches of a transaction count.
pub fn needs(command: &EtcdCommand) -> Vec<Need> {
    match command {
        EtcdCommand::Put(put) => of_put(put),
        EtcdCommand::DeleteRange(delete) => of_deletion(delete),
        EtcdCommand::Txn(txn) => of_txn(txn),
        EtcdCommand::Compact(_) => vec![Need::Whole(KeyAccess::Write)],
        EtcdCommand::LeaseGrant(_) | EtcdCommand::LeaseRevoke(_) | EtcdCommand::LeaseKeepAlive(_) => {
            vec![Need::AnyKey(KeyAccess::Write)]
        }
        EtcdCommand::LeaseTimeToLive(_) => Vec::new(),
    }
}

fn of_put(put: &PutRequest) -> Vec<Need> {
    of_change(KeyRange::of_key(&put.key), put.prev_kv)
}

fn of_deletion(delete: &DeleteRangeRequest) -> Vec<Need> {
    of_change(names::requested_range(&delete.key, &delete.range_end), delete.prev_kv)
}

fn of_change(range: KeyRange, returns_previous: bool) -> Vec<Need> {
    let read = returns_previous.then(|| Need::Keys(KeyAccess::Read, range.clone()));
    read.into_iter().chain([Need::Keys(KeyAccess::Write, range)]).collect()
}

fn of_txn(txn: &TxnRequest) -> Vec<Need> {
    let compares = txn.compare.iter().map(|compare| Need::read(&compare.key, &compare.range_end));
    let operations = operations(txn).flat_map(|request| match request {
        Request::RequestRange(range) => vec![Need::read(&range.key, &range.range_end)],
        Request::RequestPut(put) => of_put(put),
        Request::RequestDeleteRange(delete) => of_deletion(delete),
        Request::RequestTxn(nested) => of_txn(nested),
    });
    compares.chain(operations).collect()
}

fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|operation| operation.request.as_ref())
}

/// The leases that a command uses, and the right that it needs on their keys.
fn leases(command: &EtcdCommand) -> (BTreeSet<i64>, KeyAccess) {
    let (mut ids, access) = match command {
        EtcdCommand::Put(put) => (BTreeSet::from([put.lease]), KeyAccess::Write),
        EtcdCommand::Txn(txn) => (leases_of_txn(txn), KeyAccess::Write),
        EtcdCommand::LeaseRevoke(revoke) => (BTreeSet::from([revoke.id]), KeyAccess::Write),
        EtcdCommand::LeaseKeepAlive(renewal) => (BTreeSet::from([renewal.id]), KeyAccess::Write),
        EtcdCommand::LeaseTimeToLive(query) => {
            (query.keys.then_some(query.id).into_iter().collect(), KeyAccess::Read)
        }
        EtcdCommand::DeleteRange(_) | EtcdCommand::Compact(_) | EtcdCommand::LeaseGrant(_) => {
            (BTreeSet::new(), KeyAccess::Write)
        }
    };
    ids.remove(&0);
    (ids, access)
}

fn leases_of_txn(txn: &TxnRequest) -> BTreeSet<i64> {
    let ids = operations(txn).flat_map(|request| match request {
        Request::RequestPut(put) => BTreeSet::from([put.lease]),
        Request::RequestTxn(nested) => leases_of_txn(nested),
        Request::RequestRange(_) | Request::RequestDeleteRange(_) => BTreeSet::new(),
    });
    ids.collect()
}

/// The ranges in which the leases of a command must have no keys.
pub fn foreign(command: &EtcdCommand, rights: &Rights, keyspace: &Keyspace) -> Vec<KeyRange> {
    let (ids, access) = leases(command);
    if ids.is_empty() {
        return Vec::new();
    }
    let (mut gaps, mut start) = (Vec::new(), Some(Key::new()));
    for own in granted(rights, access, keyspace) {
        gaps.extend(start.map(|start| KeyRange { start, end: Some(own.start) }));
        start = own.end;
    }
    gaps.extend(start.map(|start| KeyRange { start, end: None }));
    gaps.retain(|gap| !gap.is_empty());
    gaps
}

/// Refuses a command if one of its leases has a key in a foreign range. One search for each range is enough, however many
/// keys a lease has.
pub fn check_leases(state: &impl View, command: &EtcdCommand, foreign: &[KeyRange]) -> Result<(), Failure> {
    if foreign.is_empty() {
        return Ok(());
    }
    for id in leases(command).0 {
        for range in foreign {
            let end = range.end.as_ref().map(|end| names::attachment(id, end)).or(names::attachments(id).end);
            let attached = KeyRange { start: names::attachment(id, &range.start), end };
            if !state.scan(&attached, 1)?.items.is_empty() {
                return Err(EtcdRefusal::PermissionDenied.into());
            }
        }
    }
    Ok(())
}

/// The right that stands for a permission. The error is a reason for messages.
pub fn grant_of(permission: &Permission, keyspace: &Keyspace) -> Result<KeyGrant, String> {
    let Permission { perm_type, key, range_end } = permission;
    let kind = Type::try_from(*perm_type).map_err(|_| format!("the type {perm_type} is unknown"))?;
    if key.len().max(range_end.len()) > names::KEY_BYTES_MAX {
        return Err(format!("a key has more than {} bytes", names::KEY_BYTES_MAX));
    }
    if key.is_empty() && range_end.is_empty() || names::requested_range(key, range_end).is_empty() {
        return Err("its range has no keys".to_owned());
    }
    Ok(KeyGrant {
        range: range_of(key, range_end, keyspace),
        read: kind != Type::Write,
        write: kind != Type::Read,
    })
}

/// The stored keys of a permission.
pub fn range_of(key: &Key, range_end: &Key, keyspace: &Keyspace) -> KeyRange {
    match names::requested_range(key, range_end) {
        KeyRange { start, end: None } if start <= ZERO => keyspace.range(),
        range => stored(keyspace, &range),
    }
}

/// The permission for which a right stands; `None` if it reaches beyond the keys of this keyspace.
pub fn permission_of(grant: &KeyGrant, keyspace: &Keyspace) -> Option<Permission> {
    let kind = match (grant.read, grant.write) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        (false, true) => Type::Write,
        (false, false) => return None,
    };
    let (key, range_end) = if grant.range == keyspace.range() {
        (ZERO, ZERO)
    } else if stored(keyspace, &KeyRange::ALL).covers(&grant.range) {
        let range = user_range(keyspace, &grant.range)?;
        let end = if range.is_of_key() { Key::new() } else { range.end.unwrap_or(ZERO) };
        (range.start, end)
    } else {
        return None;
    };
    Some(Permission { perm_type: kind.into(), key, range_end })
}

/// The ranges of user's keys with a right, in order.
fn granted<'a>(
    rights: &'a Rights,
    access: KeyAccess,
    keyspace: &'a Keyspace,
) -> impl Iterator<Item = KeyRange> + 'a {
    rights.ranges(access).iter().filter_map(|range| user_range(keyspace, range))
}

fn stored(keyspace: &Keyspace, range: &KeyRange) -> KeyRange {
    keyspace.stored_range(&names::records(range))
}

/// The user's keys whose records are in a range of stored keys; `None` if there are none.
fn user_range(keyspace: &Keyspace, range: &KeyRange) -> Option<KeyRange> {
    let records = Some(stored(keyspace, &KeyRange::ALL).intersect(range)).filter(|it| !it.is_empty())?;
    let user_key = |bound: &Key| names::user_key(&keyspace.strip_prefix(bound)?);
    Some(KeyRange { start: user_key(&records.start)?, end: records.end.as_ref().and_then(user_key) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::proto::etcd::{LeaseRevokeRequest, LeaseTimeToLiveRequest};
    use quorate_base::types::access::{AccessRole, Level};

    fn permission(kind: Type, key: &'static str, range_end: &'static str) -> Permission {
        Permission { perm_type: kind.into(), key: key.into(), range_end: range_end.into() }
    }

    fn rights(permissions: &[Permission]) -> Rights {
        let keys = permissions.iter().map(|it| grant_of(it, &names::keyspace()).unwrap()).collect();
        Rights::of([AccessRole { name: "r".parse().unwrap(), keys, level: Level::None }].iter())
    }

    #[test]
    fn a_permission_is_read_back_in_its_own_keyspace_only() {
        // Its prefix follows that of the keyspace `etcd` closely.
        let other = Keyspace::for_etcd("etcd0".parse().unwrap());
        for (key, range_end) in [("a", ""), ("a/", "a0"), ("a", "\0"), ("\0", "\0"), ("\0", "a")] {
            for kind in [Type::Read, Type::Write, Type::Readwrite] {
                let sent = permission(kind, key, range_end);
                let grant = grant_of(&sent, &names::keyspace()).unwrap();
                assert_eq!(permission_of(&grant, &names::keyspace()).as_ref(), Some(&sent));
                assert_eq!(permission_of(&grant, &other), None);
                assert!(!has_any(&rights(&[sent]), &other));
            }
        }
    }

    /// Nodes of earlier releases ask for the right on the whole keyspace, for every request.
    #[test]
    fn only_a_permission_on_all_keys_is_the_right_on_the_keyspace() {
        let is_whole = |permissions: &[Permission]| {
            Need::Whole(KeyAccess::Read).is_met(&rights(permissions), &names::keyspace())
        };
        assert!(is_whole(&[permission(Type::Read, "", "\0")]));
        assert!(!is_whole(&[permission(Type::Read, "\0", "a"), permission(Type::Read, "a", "\0")]));
    }

    #[test]
    fn permissions_without_keys_or_with_long_ones_are_refused() {
        let long = Permission { key: vec![1; names::KEY_BYTES_MAX + 1].into(), ..Default::default() };
        let unknown = Permission { perm_type: 3, ..permission(Type::Read, "a", "") };
        for refused in [permission(Type::Read, "", ""), permission(Type::Read, "b", "a"), long, unknown] {
            assert!(grant_of(&refused, &names::keyspace()).is_err(), "{refused:?}");
        }
    }

    #[test]
    fn the_foreign_ranges_are_all_that_lack_the_right() {
        let shown = |command: &EtcdCommand, permissions: &[Permission]| {
            let foreign = foreign(command, &rights(permissions), &names::keyspace());
            foreign.iter().map(|range| (range.start.clone(), range.end.clone())).collect::<Vec<_>>()
        };
        let gap = |start: &'static str, end: Option<&'static str>| (Key::from(start), end.map(Key::from));
        let revoke = EtcdCommand::LeaseRevoke(LeaseRevokeRequest { id: 7 });
        let query = EtcdCommand::LeaseTimeToLive(LeaseTimeToLiveRequest { id: 7, keys: true });
        let some = [permission(Type::Readwrite, "b", "c"), permission(Type::Write, "e", "\0")];
        assert_eq!(shown(&revoke, &some), [gap("", Some("b")), gap("c", Some("e"))]);
        assert_eq!(shown(&query, &some), [gap("", Some("b")), gap("c", None)]);
        assert_eq!(shown(&query, &some[1..]), [gap("", None)]);
        assert_eq!(shown(&revoke, &[permission(Type::Write, "\0", "\0")]), []);
        assert_eq!(shown(&EtcdCommand::Put(PutRequest::default()), &some), []);
    }
}
