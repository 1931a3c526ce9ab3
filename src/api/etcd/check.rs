//! Checks requests of the etcd API before they are evaluated, in the order of etcd. Pure.

use std::collections::BTreeSet;

use quorate_base::types::{Key, KeyRange};

use crate::etcd::names;
use crate::wire::proto::etcd::request_op::Request;
use crate::wire::proto::etcd::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, range_request,
};
use crate::wire::request::EtcdRefusal;

/// Operations or compares in each list of a transaction, nested ones included.
const OPERATIONS_MAX: usize = 128;

/// Checks a read.
pub fn range(request: &RangeRequest) -> Result<(), EtcdRefusal> {
    key(&request.key)?;
    let is_known = range_request::SortOrder::try_from(request.sort_order).is_ok()
        && range_request::SortTarget::try_from(request.sort_target).is_ok();
    if is_known { Ok(()) } else { Err(EtcdRefusal::InvalidSortOption) }
}

/// Checks a put.
pub fn put(request: &PutRequest) -> Result<(), EtcdRefusal> {
    key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(EtcdRefusal::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(EtcdRefusal::LeaseProvided);
    }
    let fits = request.key.len() <= names::KEY_BYTES_MAX && request.value.len() <= names::VALUE_BYTES_MAX;
    if fits { Ok(()) } else { Err(EtcdRefusal::TooLarge) }
}

/// Checks a deletion.
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), EtcdRefusal> {
    key(&request.key)
}

/// Checks a transaction.
pub fn txn(request: &TxnRequest) -> Result<(), EtcdRefusal> {
    operations(request, OPERATIONS_MAX)?;
    intervals(&request.success)?;
    intervals(&request.failure)?;
    Ok(())
}

fn key(key: &Key) -> Result<(), EtcdRefusal> {
    if key.is_empty() { Err(EtcdRefusal::KeyMissing) } else { Ok(()) }
}

fn operations(request: &TxnRequest, max: usize) -> Result<(), EtcdRefusal> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = max.checked_sub(longest).ok_or(EtcdRefusal::TooManyOperations)?;
    request.compare.iter().try_for_each(|compare| key(&compare.key))?;
    let mut all = request.success.iter().chain(&request.failure);
    all.try_for_each(|operation| match &operation.request {
        Some(Request::RequestRange(read)) => range(read),
        Some(Request::RequestPut(request)) => put(request),
        Some(Request::RequestDeleteRange(delete)) => delete_range(delete),
        Some(Request::RequestTxn(nested)) => operations(nested, left),
        None => Err(EtcdRefusal::KeyNotFound),
    })
}

/// The keys that one list of operations puts, and the ranges that it deletes.
#[derive(Default)]
struct Touched<'a> {
    puts: BTreeSet<&'a Key>,
    deletes: Vec<KeyRange>,
}

impl<'a> Touched<'a> {
    fn add_put(&mut self, key: &'a Key) -> Result<(), EtcdRefusal> {
        let is_deleted = self.deletes.iter().any(|range| range.contains(key));
        if is_deleted || !self.puts.insert(key) { Err(EtcdRefusal::DuplicateKey) } else { Ok(()) }
    }
}

/// Refuses two puts of one key, and a put of a key that is also deleted. Deletions may overlap each other. The two
/// branches of a nested transaction exclude each other, so they may put the same key.
fn intervals(operations: &[RequestOp]) -> Result<Touched<'_>, EtcdRefusal> {
    let mut touched = Touched::default();
    let requests = || operations.iter().filter_map(|operation| operation.request.as_ref());
    for request in requests() {
        if let Request::RequestDeleteRange(delete) = request {
            touched.deletes.push(names::requested_range(&delete.key, &delete.range_end));
        }
    }
    for request in requests() {
        if let Request::RequestTxn(nested) = request {
            let (then, otherwise) = (intervals(&nested.success)?, intervals(&nested.failure)?);
            then.puts.iter().try_for_each(|key| touched.add_put(key))?;
            let mut only_otherwise = otherwise.puts.difference(&then.puts);
            only_otherwise.try_for_each(|key| touched.add_put(key))?;
            touched.deletes.extend(then.deletes.into_iter().chain(otherwise.deletes));
        }
    }
    for request in requests() {
        if let Request::RequestPut(put) = request {
            touched.add_put(&put.key)?;
        }
    }
    Ok(touched)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put_of(key: &'static str) -> RequestOp {
        let put = PutRequest { key: key.into(), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    }

    fn delete_of(key: &'static str, range_end: &'static str) -> RequestOp {
        let delete = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
        RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
    }

    fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        let txn = TxnRequest { compare: Vec::new(), success, failure };
        RequestOp { request: Some(Request::RequestTxn(txn)) }
    }

    fn check(success: Vec<RequestOp>) -> Result<(), EtcdRefusal> {
        txn(&TxnRequest { success, ..Default::default() })
    }

    #[test]
    fn a_key_is_changed_once() {
        let duplicate = Err(EtcdRefusal::DuplicateKey);
        assert_eq!(check(vec![put_of("a"), put_of("b")]), Ok(()));
        assert_eq!(check(vec![put_of("a"), put_of("a")]), duplicate);
        assert_eq!(check(vec![put_of("b"), delete_of("a", "c")]), duplicate);
        assert_eq!(check(vec![delete_of("a", "c"), delete_of("b", "")]), Ok(()));
        assert_eq!(check(vec![nested(vec![put_of("a")], vec![put_of("a")])]), Ok(()));
        assert_eq!(check(vec![nested(vec![], vec![put_of("a")]), put_of("a")]), duplicate);
        let both =
            txn(&TxnRequest { success: vec![put_of("a")], failure: vec![put_of("a")], compare: Vec::new() });
        assert_eq!(both, Ok(()));
    }

    #[test]
    fn operations_are_counted_with_nested_ones() {
        let keys: Vec<&'static str> = (0..129).map(|number| &*format!("{number}").leak()).collect();
        let puts = |count: usize| keys[..count].iter().map(|key| put_of(key)).collect::<Vec<_>>();
        assert_eq!(check(puts(128)), Ok(()));
        assert_eq!(check(puts(129)), Err(EtcdRefusal::TooManyOperations));
        assert_eq!(check(vec![nested(puts(127), vec![])]), Ok(()));
        assert_eq!(check(vec![nested(puts(128), vec![])]), Err(EtcdRefusal::TooManyOperations));
        assert_eq!(check(vec![RequestOp { request: None }]), Err(EtcdRefusal::KeyNotFound));
    }
}
