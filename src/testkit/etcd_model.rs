//! A small model of the etcd API: what a server answers to each request. Pure.
//!
//! It keeps the whole keyspace for every revision and evaluates requests in the simplest way. Tests compare it with
//! Quorate and with etcd.

use std::collections::BTreeMap;

use quorate_api::wire::proto::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_api::wire::proto::etcd::range_request::{SortOrder, SortTarget};
use quorate_api::wire::proto::etcd::request_op::Request;
use quorate_api::wire::proto::etcd::response_op::Response;
use quorate_api::wire::proto::etcd::{
    CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse,
    RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use quorate_api::wire::request::{EtcdAnswer, EtcdCommand, EtcdRefusal, EtcdResponse};
use quorate_base::types::Key;

type Keys = BTreeMap<Key, KeyValue>;

/// The keyspace at all revisions.
#[derive(Debug, Clone)]
pub struct EtcdModel {
    /// The keys by revision, from 0 on.
    states: Vec<Keys>,
    compacted: i64,
}

impl Default for EtcdModel {
    fn default() -> EtcdModel {
        EtcdModel { states: vec![Keys::new(), Keys::new()], compacted: -1 }
    }
}

/// The keys while a request changes them.
struct Draft<'a> {
    model: &'a EtcdModel,
    keys: Keys,
    has_changed: bool,
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

fn is_in(key: &Key, start: &Key, end: &Key) -> bool {
    match &end[..] {
        [] => key == start,
        [0] => key >= start,
        _ => key >= start && key < end,
    }
}

impl EtcdModel {
    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.states.len() as i64 - 1
    }

    /// The keys at the newest revision.
    pub fn keys(&self) -> impl Iterator<Item = &KeyValue> {
        self.states.last().into_iter().flat_map(BTreeMap::values)
    }

    /// Reads.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, EtcdRefusal> {
        let now = &self.states[self.revision() as usize];
        self.check_revision(request.revision)?;
        Ok(self.read(request, now, self.revision()))
    }

    fn check_revision(&self, revision: i64) -> Result<(), EtcdRefusal> {
        match revision {
            ..=0 => Ok(()),
            future if future > self.revision() => Err(EtcdRefusal::FutureRevision),
            old if old < self.compacted => Err(EtcdRefusal::Compacted),
            _ => Ok(()),
        }
    }

    fn read(&self, request: &RangeRequest, now: &Keys, revision: i64) -> RangeResponse {
        let is_past = request.revision > 0 && request.revision < revision;
        let keys = if is_past { &self.states[request.revision as usize] } else { now };
        let inside = keys.values().filter(|kv| is_in(&kv.key, &request.key, &request.range_end));
        let mut kvs: Vec<KeyValue> = inside.cloned().collect();
        let count = kvs.len() as i64;
        if request.count_only {
            return RangeResponse { header: header(revision), count, ..Default::default() };
        }
        let filters = [
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        ];
        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        if request.sort_order() == SortOrder::None && filters == [0; 4] {
            kvs.truncate(limit.saturating_add(1));
        }
        let is_left_out = |kv: &KeyValue| {
            let above = |value, max| max != 0 && value > max;
            above(kv.mod_revision, filters[1])
                || kv.mod_revision < filters[0]
                || above(kv.create_revision, filters[3])
                || kv.create_revision < filters[2]
        };
        kvs.retain(|kv| !is_left_out(kv));
        // Two reversals keep the order of keys with an equal target, as etcd does.
        let is_falling = request.sort_order() == SortOrder::Descend;
        if is_falling {
            kvs.reverse();
        }
        match request.sort_target() {
            SortTarget::Key => {}
            SortTarget::Version => kvs.sort_by_key(|kv| kv.version),
            SortTarget::Create => kvs.sort_by_key(|kv| kv.create_revision),
            SortTarget::Mod => kvs.sort_by_key(|kv| kv.mod_revision),
            SortTarget::Value => kvs.sort_by_key(|kv| kv.value.clone()),
        }
        if is_falling && request.sort_target() != SortTarget::Key {
            kvs.reverse();
        }
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        RangeResponse { header: header(revision), kvs, more, count }
    }

    /// Answers a request and makes its changes. Leases are not part of the model.
    pub fn answer(&mut self, command: &EtcdCommand) -> EtcdAnswer {
        let mut draft =
            Draft { model: self, keys: self.states[self.revision() as usize].clone(), has_changed: false };
        let response = match command {
            EtcdCommand::Put(put) => EtcdResponse::Put(draft.put(put)?),
            EtcdCommand::DeleteRange(delete) => EtcdResponse::DeleteRange(draft.delete(delete)),
            EtcdCommand::Txn(txn) => {
                let path = draft.path(txn);
                draft.check_puts(txn, &path)?;
                draft.check_ranges(txn, &path)?;
                let response = draft.txn(txn, &path)?;
                EtcdResponse::Txn(TxnResponse { header: header(draft.revision()), ..response })
            }
            EtcdCommand::Compact(compact) => {
                if compact.revision <= self.compacted {
                    return Err(EtcdRefusal::Compacted);
                }
                if compact.revision > self.revision() {
                    return Err(EtcdRefusal::FutureRevision);
                }
                self.compacted = compact.revision;
                return Ok(EtcdResponse::Compact(CompactionResponse { header: header(self.revision()) }));
            }
            EtcdCommand::LeaseGrant(_)
            | EtcdCommand::LeaseRevoke(_)
            | EtcdCommand::LeaseKeepAlive(_)
            | EtcdCommand::LeaseTimeToLive(_) => return Err(EtcdRefusal::LeaseNotFound),
        };
        if draft.has_changed {
            let keys = draft.keys;
            self.states.push(keys);
        }
        Ok(response)
    }
}

/// The branch that each transaction takes, nested ones in order.
struct Path {
    succeeded: bool,
    nested: Vec<Path>,
}

fn branch<'r>(request: &'r TxnRequest, path: &Path) -> impl Iterator<Item = &'r Request> + use<'r> {
    let operations = if path.succeeded { &request.success } else { &request.failure };
    operations.iter().filter_map(|operation| operation.request.as_ref())
}

impl Draft<'_> {
    fn revision(&self) -> i64 {
        self.model.revision() + i64::from(self.has_changed)
    }

    fn put(&mut self, request: &PutRequest) -> Result<PutResponse, EtcdRefusal> {
        if request.lease != 0 {
            return Err(EtcdRefusal::LeaseNotFound);
        }
        let old = self.keys.get(&request.key).cloned();
        if old.is_none() && (request.ignore_value || request.ignore_lease) {
            return Err(EtcdRefusal::KeyNotFound);
        }
        self.has_changed = true;
        let now = self.revision();
        let mut kv = old.clone().unwrap_or_else(|| KeyValue {
            key: request.key.clone(),
            create_revision: now,
            ..Default::default()
        });
        kv.mod_revision = now;
        kv.version += 1;
        if !request.ignore_value {
            kv.value = request.value.clone();
        }
        self.keys.insert(request.key.clone(), kv);
        Ok(PutResponse { header: header(now), prev_kv: old.filter(|_| request.prev_kv) })
    }

    fn delete(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let keys = self.keys.keys().filter(|key| is_in(key, &request.key, &request.range_end));
        let keys: Vec<Key> = keys.cloned().collect();
        let old: Vec<KeyValue> = keys.iter().filter_map(|key| self.keys.remove(key)).collect();
        self.has_changed |= !old.is_empty();
        let deleted = old.len() as i64;
        let prev_kvs = if request.prev_kv { old } else { Vec::new() };
        DeleteRangeResponse { header: header(self.revision()), deleted, prev_kvs }
    }

    fn path(&self, request: &TxnRequest) -> Path {
        let succeeded = request.compare.iter().all(|compare| self.holds(compare));
        let mut path = Path { succeeded, nested: Vec::new() };
        for request in branch(request, &path) {
            if let Request::RequestTxn(nested) = request {
                path.nested.push(self.path(nested));
            }
        }
        path
    }

    fn holds(&self, compare: &Compare) -> bool {
        let inside = self.keys.values().filter(|kv| is_in(&kv.key, &compare.key, &compare.range_end));
        let mut found: Vec<KeyValue> = inside.cloned().collect();
        if found.is_empty() && compare.target() == CompareTarget::Value {
            return false;
        }
        if found.is_empty() {
            found.push(KeyValue::default());
        }
        found.iter().all(|kv| {
            let order = match (&compare.target_union, compare.target()) {
                (Some(TargetUnion::Value(given)), CompareTarget::Value) => kv.value.cmp(given),
                (Some(TargetUnion::Version(given)), CompareTarget::Version) => kv.version.cmp(given),
                (Some(TargetUnion::CreateRevision(given)), CompareTarget::Create) => {
                    kv.create_revision.cmp(given)
                }
                (Some(TargetUnion::ModRevision(given)), CompareTarget::Mod) => kv.mod_revision.cmp(given),
                (Some(TargetUnion::Lease(given)), CompareTarget::Lease) => kv.lease.cmp(given),
                (given, target) => unreachable!("requests name the value for {target:?}, not {given:?}"),
            };
            match compare.result() {
                CompareResult::Equal => order.is_eq(),
                CompareResult::NotEqual => order.is_ne(),
                CompareResult::Greater => order.is_gt(),
                CompareResult::Less => order.is_lt(),
            }
        })
    }

    fn check_puts(&self, request: &TxnRequest, path: &Path) -> Result<(), EtcdRefusal> {
        let mut nested = path.nested.iter();
        branch(request, path).try_for_each(|request| match request {
            Request::RequestPut(put) => {
                let keeps = put.ignore_value || put.ignore_lease;
                let is_missing = keeps && !self.keys.contains_key(&put.key);
                if is_missing { Err(EtcdRefusal::KeyNotFound) } else { Ok(()) }
            }
            Request::RequestTxn(txn) => nested.next().map_or(Ok(()), |path| self.check_puts(txn, path)),
            Request::RequestRange(_) | Request::RequestDeleteRange(_) => Ok(()),
        })
    }

    fn check_ranges(&self, request: &TxnRequest, path: &Path) -> Result<(), EtcdRefusal> {
        let mut nested = path.nested.iter();
        branch(request, path).try_for_each(|request| match request {
            Request::RequestRange(range) => self.model.check_revision(range.revision),
            Request::RequestTxn(txn) => nested.next().map_or(Ok(()), |path| self.check_ranges(txn, path)),
            Request::RequestPut(_) | Request::RequestDeleteRange(_) => Ok(()),
        })
    }

    fn txn(&mut self, request: &TxnRequest, path: &Path) -> Result<TxnResponse, EtcdRefusal> {
        let mut nested = path.nested.iter();
        let mut responses = Vec::new();
        for request in branch(request, path) {
            let response = match request {
                Request::RequestRange(range) => {
                    Response::ResponseRange(self.model.read(range, &self.keys, self.revision()))
                }
                Request::RequestPut(put) => Response::ResponsePut(self.put(put)?),
                Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete)),
                Request::RequestTxn(txn) => {
                    let path = nested.next().expect("each nested transaction has a path");
                    Response::ResponseTxn(self.txn(txn, path)?)
                }
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: header(0), succeeded: path.succeeded, responses })
    }
}
