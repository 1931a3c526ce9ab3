//! Locks and elections: the requests of which they consist. Pure.
//!
//! A candidate has a key: the name, a slash and the id of its lease in hexadecimal digits. The candidate with the oldest
//! key is the leader; a lock is held by the leader of an election without a value. etcd's own clients use the same keys,
//! so they can take part without the services `Lock` and `Election`.

use quorate_base::types::{Key, KeyRange, Value};

use crate::wire::proto::etcd::compare::{CompareTarget, TargetUnion};
use crate::wire::proto::etcd::range_request::{SortOrder, SortTarget};
use crate::wire::proto::etcd::request_op::Request;
use crate::wire::proto::etcd::response_op::Response;
use crate::wire::proto::etcd::{
    Compare, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};

/// The key of a candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub key: Key,
    /// The revision in which it was created.
    pub created: i64,
    /// The lease with which it ends.
    pub lease: i64,
}

/// The state of an election when a candidate has entered it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entered {
    pub candidate: Candidate,
    /// Whether it leads.
    pub leads: bool,
    /// The value with which it entered earlier; `None` if its key is new.
    pub earlier: Option<Value>,
}

/// The keys of all candidates: the first one and the end of the range.
pub fn candidates(name: &Key) -> (Key, Key) {
    let prefix = Key::from([name, &b"/"[..]].concat());
    let end = KeyRange::of_prefix(&prefix).end;
    (prefix, end.expect("a prefix that ends in a slash has a successor"))
}

/// The key of a candidate.
pub fn key_of(name: &Key, lease: i64) -> Key {
    [name, format!("/{lease:x}").as_bytes()].concat().into()
}

/// Enters an election. A candidate that has entered it already keeps its key.
pub fn enter(name: &Key, lease: i64, value: Value) -> TxnRequest {
    let key = key_of(name, lease);
    let put = PutRequest { key: key.clone(), value, lease, ..Default::default() };
    let get = RangeRequest { key: key.clone(), ..Default::default() };
    let leader = || operation(Request::RequestRange(leader(name)));
    TxnRequest {
        compare: vec![is_created(key, 0)],
        success: vec![operation(Request::RequestPut(put)), leader()],
        failure: vec![operation(Request::RequestRange(get)), leader()],
    }
}

/// Reads the response to [`enter`]. `None` if it is not such a response.
pub fn entered(name: &Key, lease: i64, response: &TxnResponse) -> Option<Entered> {
    let [own, leader] = &response.responses[..] else { return None };
    let (created, earlier) = match own.response.as_ref()? {
        Response::ResponsePut(_) => (response.header?.revision, None),
        Response::ResponseRange(range) => {
            let found = range.kvs.first()?;
            (found.create_revision, Some(found.value.clone()))
        }
        _other => return None,
    };
    let Some(Response::ResponseRange(leader)) = &leader.response else { return None };
    let candidate = Candidate { key: key_of(name, lease), created, lease };
    Some(Entered { leads: is_of(&leader.kvs, &candidate), candidate, earlier })
}

/// Reads the key of the leader.
pub fn leader(name: &Key) -> RangeRequest {
    first_of(name, SortOrder::Ascend)
}

/// Reads the key of the candidate for whose end another one waits.
pub fn predecessor(name: &Key, created: i64) -> RangeRequest {
    RangeRequest { max_create_revision: created - 1, ..first_of(name, SortOrder::Descend) }
}

fn first_of(name: &Key, order: SortOrder) -> RangeRequest {
    let (key, range_end) = candidates(name);
    let (sort_order, sort_target) = (order.into(), SortTarget::Create.into());
    RangeRequest { key, range_end, limit: 1, sort_order, sort_target, ..Default::default() }
}

/// Changes the value of a candidate that has not ended.
pub fn proclaim(candidate: &Candidate, value: Value) -> TxnRequest {
    let Candidate { key, lease, .. } = candidate.clone();
    if_exists(candidate, Request::RequestPut(PutRequest { key, value, lease, ..Default::default() }))
}

/// Deletes the key of a candidate that has not ended.
pub fn resign(candidate: &Candidate) -> TxnRequest {
    let key = candidate.key.clone();
    if_exists(candidate, Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }))
}

fn if_exists(candidate: &Candidate, request: Request) -> TxnRequest {
    TxnRequest {
        compare: vec![is_created(candidate.key.clone(), candidate.created)],
        success: vec![operation(request)],
        failure: Vec::new(),
    }
}

/// Whether a key still belongs to a candidate.
pub fn is_of(kvs: &[KeyValue], candidate: &Candidate) -> bool {
    kvs.first().is_some_and(|found| found.create_revision == candidate.created)
}

fn is_created(key: Key, revision: i64) -> Compare {
    let target_union = Some(TargetUnion::CreateRevision(revision));
    Compare { key, target: CompareTarget::Create.into(), target_union, ..Default::default() }
}

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}
