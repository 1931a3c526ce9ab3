//! Evaluates a request on the state before it: the response, and the changes that make it true. Pure.
//!
//! In a transaction all compares, nested ones too, see the state before it. The operations run in order and see the
//! changes of earlier ones. All changes of a request share one revision.

use std::collections::BTreeSet;

use quorate_base::codec::value::ValueError;
use quorate_base::types::{Key, KeyRange, Value};

use crate::error::Error;
use crate::etcd::names::{Change, Record};
use crate::etcd::overlay::{Found, Layered, Overlay, View};
use crate::etcd::{names, range};
use crate::wire::proto::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::proto::etcd::request_op::Request;
use crate::wire::proto::etcd::response_op::Response;
use crate::wire::proto::etcd::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse, RangeRequest,
    RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::wire::request::EtcdRefusal;

/// Keys that a transaction may read in ranges. It limits the time for which the writer is busy with it.
const KEYS_READ_MAX: usize = 10_000;
/// Stored keys that one revision may change besides its own. A native write has at most 1,000 operations.
pub const CHANGES_MAX: usize = 999;
/// Bytes of the keys in the list of one revision.
const LIST_BYTES_MAX: usize = 1_000_000;

/// Why a request has no result. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The request is refused.
    Refused(EtcdRefusal),
    /// The state cannot be read now.
    Unreadable(Error),
}

impl From<EtcdRefusal> for Failure {
    fn from(refusal: EtcdRefusal) -> Failure {
        Failure::Refused(refusal)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Unreadable(error)
    }
}

impl From<ValueError> for Failure {
    fn from(error: ValueError) -> Failure {
        Failure::Unreadable(Error::Internal(error.to_string()))
    }
}

type Result<T> = std::result::Result<T, Failure>;

/// A state whose past can be read.
pub trait History: View {
    /// The state at an earlier revision. `None`: it cannot be read any more.
    fn at(&self, revision: i64) -> crate::error::Result<Option<impl View>>;
}

impl<V: History> History for Layered<'_, V> {
    fn at(&self, revision: i64) -> crate::error::Result<Option<impl View>> {
        self.below.at(revision)
    }
}

/// The changes of one request.
#[derive(Debug, Default)]
pub struct Changes {
    /// The stored keys that change.
    pub stored: Overlay,
    /// The changes that clients see, in order. If there are any, the request makes a new revision.
    pub listed: Vec<Change>,
    list_bytes: usize,
    count: usize,
}

impl Changes {
    /// Whether further changes of one key fit into the revision.
    fn has_capacity(&self) -> bool {
        // A key, and its entry in the keys of its lease.
        self.count + 2 <= CHANGES_MAX && self.list_bytes + names::KEY_BYTES_MAX <= LIST_BYTES_MAX
    }

    fn set(&mut self, key: Key, value: Option<Value>) {
        self.count += 1;
        self.stored.set(0, key, value);
    }

    fn set_record(&mut self, change: Change, record: Option<&Record>) {
        let stored = names::record(change.key());
        // Nested transactions may put a key and then delete it.
        if self.stored.has(&stored) {
            self.listed.retain(|earlier| earlier.key() != change.key());
        }
        self.set(stored, record.map(names::encode));
        self.list_bytes += change.key().len();
        self.listed.push(change);
    }
}

/// The evaluation of one request.
pub struct Evaluation<'a, V> {
    state: &'a V,
    /// The newest revision before the request.
    revision: i64,
    keys_left: usize,
    /// The changes so far.
    pub changes: Changes,
}

impl<'a, V: History> Evaluation<'a, V> {
    /// Begins to evaluate a request on a state and its newest revision.
    pub fn new(state: &'a V, revision: i64) -> Evaluation<'a, V> {
        Evaluation { state, revision, keys_left: KEYS_READ_MAX, changes: Changes::default() }
    }

    /// The newest revision, with the changes so far.
    pub fn current_revision(&self) -> i64 {
        self.revision + i64::from(!self.changes.listed.is_empty())
    }

    /// A header with that revision.
    pub fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.current_revision(), ..Default::default() })
    }

    fn view(&self) -> Layered<'_, V> {
        Layered { below: self.state, above: &self.changes.stored }
    }

    /// The value of a stored key, with the changes so far.
    pub fn stored(&self, key: &Key) -> Result<Option<Value>> {
        Ok(self.view().get(key)?)
    }

    /// The first keys of a stored range, with the changes so far.
    pub fn scan(&self, range: &KeyRange, keys_max: usize) -> Result<Found> {
        Ok(self.view().scan(range, keys_max)?)
    }

    /// Changes a stored key.
    pub fn set(&mut self, key: Key, value: Option<Value>) {
        self.changes.set(key, value);
    }

    /// Whether another key can be deleted in the same revision.
    pub fn has_capacity(&self) -> bool {
        self.changes.has_capacity()
    }

    fn record(&self, key: &Key) -> Result<Option<Record>> {
        let stored = self.stored(&names::record(key))?;
        Ok(stored.map(|bytes| names::decode("a record", &bytes)).transpose()?)
    }

    /// A put by itself.
    pub fn put(&mut self, request: &PutRequest) -> Result<PutResponse> {
        self.check_lease(request)?;
        self.apply_put(request)
    }

    fn check_lease(&self, request: &PutRequest) -> Result<()> {
        if request.lease == 0 {
            return Ok(());
        }
        let lease = self.stored(&names::lease(request.lease))?.ok_or(EtcdRefusal::LeaseNotFound)?;
        let lease: names::Lease = names::decode("a lease", &lease)?;
        if lease.is_ending { Err(EtcdRefusal::LeaseNotFound.into()) } else { Ok(()) }
    }

    fn apply_put(&mut self, request: &PutRequest) -> Result<PutResponse> {
        let before = self.record(&request.key)?;
        if before.is_none() && (request.ignore_value || request.ignore_lease) {
            return Err(EtcdRefusal::KeyNotFound.into());
        }
        let modified = self.revision + 1;
        let (created, version) = before.as_ref().map_or((modified, 0), |old| (old.created, old.version));
        let kept_value = before.as_ref().filter(|_| request.ignore_value).map(|old| old.value.clone());
        let kept_lease = before.as_ref().filter(|_| request.ignore_lease).map(|old| old.lease);
        let record = Record {
            created,
            modified,
            version: version + 1,
            lease: kept_lease.unwrap_or(request.lease),
            value: kept_value.unwrap_or_else(|| request.value.clone()),
        };
        let old_lease = before.as_ref().map_or(0, |old| old.lease);
        if old_lease != record.lease {
            self.attach(old_lease, &request.key, None);
            self.attach(record.lease, &request.key, Some(Value::new()));
        }
        self.changes.set_record(Change::Put(request.key.clone()), Some(&record));
        let prev_kv = before.filter(|_| request.prev_kv).map(|old| old.into_message(request.key.clone()));
        Ok(PutResponse { header: self.header(), prev_kv })
    }

    fn attach(&mut self, lease: i64, key: &Key, value: Option<Value>) {
        if lease != 0 {
            self.set(names::attachment(lease, key), value);
        }
    }

    fn delete(&mut self, key: &Key, record: &Record) {
        self.attach(record.lease, key, None);
        self.changes.set_record(Change::Delete(key.clone()), None);
    }

    /// Deletes a key if it exists.
    pub fn delete_existing(&mut self, key: &Key) -> Result<()> {
        if let Some(record) = self.record(key)? {
            self.delete(key, &record);
        }
        Ok(())
    }

    /// Deletes as many keys of a range as fit into one revision. Also returns where the rest begins.
    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<(DeleteRangeResponse, Option<Key>)> {
        let range = names::requested_range(&request.key, &request.range_end);
        let (found, is_complete) = self.find(&range, CHANGES_MAX + 1)?;
        let mut response = DeleteRangeResponse::default();
        let mut rest = found.last().filter(|_| !is_complete).map(|(key, _)| [key, &[0][..]].concat().into());
        for (key, record) in found {
            if !self.has_capacity() {
                rest = Some(key);
                break;
            }
            self.delete(&key, &record);
            response.deleted += 1;
            if request.prev_kv {
                response.prev_kvs.push(record.into_message(key));
            }
        }
        response.header = self.header();
        Ok((response, rest))
    }

    /// The first keys of a range, and whether these are all.
    fn find(&self, range: &KeyRange, keys_max: usize) -> Result<(Vec<(Key, Record)>, bool)> {
        records_in(&self.view(), range, keys_max)
    }

    /// A read inside a transaction.
    fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse> {
        let range = names::requested_range(&request.key, &request.range_end);
        let is_past = request.revision > 0 && request.revision < self.current_revision();
        let (found, is_complete) = if is_past && request.revision < self.revision {
            let past = self.state.at(request.revision)?.ok_or(EtcdRefusal::Compacted)?;
            records_in(&past, &range, self.keys_left)?
        } else if is_past {
            records_in(self.state, &range, self.keys_left)?
        } else {
            self.find(&range, self.keys_left)?
        };
        self.keys_left = self.keys_left.saturating_sub(found.len());
        if !is_complete {
            return Err(EtcdRefusal::TooManyOperations.into());
        }
        Ok(range::respond(request, messages(found), self.current_revision()))
    }

    /// A transaction.
    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse> {
        let plan = self.choose(request)?;
        self.check_puts(&plan)?;
        self.check_ranges(&plan)?;
        let response = self.execute(&plan)?;
        if self.changes.count > CHANGES_MAX || self.changes.list_bytes > LIST_BYTES_MAX {
            return Err(EtcdRefusal::TooManyOperations.into());
        }
        Ok(TxnResponse { header: self.header(), ..response })
    }

    fn choose<'r>(&self, request: &'r TxnRequest) -> Result<Plan<'r>> {
        let mut succeeded = true;
        for compare in &request.compare {
            succeeded = succeeded && self.holds(compare)?;
        }
        let operations = if succeeded { &request.success } else { &request.failure };
        let requests = operations.iter().filter_map(|operation| operation.request.as_ref());
        let steps = requests.map(|request| {
            Ok(match request {
                Request::RequestRange(range) => Step::Range(range),
                Request::RequestPut(put) => Step::Put(put),
                Request::RequestDeleteRange(delete) => Step::Delete(delete),
                Request::RequestTxn(nested) => Step::Txn(self.choose(nested)?),
            })
        });
        Ok(Plan { succeeded, steps: steps.collect::<Result<_>>()? })
    }

    fn holds(&self, compare: &Compare) -> Result<bool> {
        let range = names::requested_range(&compare.key, &compare.range_end);
        let (found, is_complete) = self.find(&range, self.keys_left)?;
        if !is_complete {
            return Err(EtcdRefusal::TooManyOperations.into());
        }
        if found.is_empty() {
            // An absent key has no value, not even an empty one.
            let absent = Record { created: 0, modified: 0, version: 0, lease: 0, value: Value::new() };
            return Ok(compare.target() != CompareTarget::Value && is_true(compare, &absent));
        }
        Ok(found.iter().all(|(_, record)| is_true(compare, record)))
    }

    fn check_puts(&self, plan: &Plan<'_>) -> Result<()> {
        plan.steps.iter().try_for_each(|step| match step {
            Step::Put(put) => {
                let keeps = put.ignore_value || put.ignore_lease;
                if keeps && self.record(&put.key)?.is_none() {
                    return Err(EtcdRefusal::KeyNotFound.into());
                }
                self.check_lease(put)
            }
            Step::Txn(nested) => self.check_puts(nested),
            Step::Range(_) | Step::Delete(_) => Ok(()),
        })
    }

    fn check_ranges(&self, plan: &Plan<'_>) -> Result<()> {
        plan.steps.iter().try_for_each(|step| match step {
            Step::Range(range) if range.revision > 0 => self.check_revision(range.revision),
            Step::Txn(nested) => self.check_ranges(nested),
            Step::Range(_) | Step::Put(_) | Step::Delete(_) => Ok(()),
        })
    }

    fn check_revision(&self, revision: i64) -> Result<()> {
        if revision > self.revision {
            return Err(EtcdRefusal::FutureRevision.into());
        }
        let compacted = self.compacted()?;
        if revision < compacted { Err(EtcdRefusal::Compacted.into()) } else { Ok(()) }
    }

    /// The compacted revision; -1 if there is none.
    pub fn compacted(&self) -> Result<i64> {
        let stored = self.stored(&names::compacted())?;
        Ok(stored.map_or(Ok(-1), |bytes| names::decode("the compacted revision", &bytes))?)
    }

    fn execute(&mut self, plan: &Plan<'_>) -> Result<TxnResponse> {
        let mut responses = Vec::with_capacity(plan.steps.len());
        for step in &plan.steps {
            let response = match step {
                Step::Range(range) => Response::ResponseRange(self.range(range)?),
                Step::Put(put) => Response::ResponsePut(self.apply_put(put)?),
                Step::Delete(delete) => {
                    let (response, rest) = self.delete_range(delete)?;
                    if rest.is_some() {
                        return Err(EtcdRefusal::TooManyOperations.into());
                    }
                    Response::ResponseDeleteRange(response)
                }
                Step::Txn(nested) => Response::ResponseTxn(self.execute(nested)?),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        // As in etcd, the header of a nested transaction is empty.
        let header = Some(ResponseHeader::default());
        Ok(TxnResponse { header, succeeded: plan.succeeded, responses })
    }
}

/// A transaction after its compares.
struct Plan<'r> {
    succeeded: bool,
    steps: Vec<Step<'r>>,
}

enum Step<'r> {
    Range(&'r RangeRequest),
    Put(&'r PutRequest),
    Delete(&'r DeleteRangeRequest),
    Txn(Plan<'r>),
}

fn records_in(view: &impl View, range: &KeyRange, keys_max: usize) -> Result<(Vec<(Key, Record)>, bool)> {
    let found = view.scan(&names::records(range), keys_max)?;
    let mut records = Vec::with_capacity(found.items.len());
    for (stored, bytes) in found.items {
        if let Some(key) = names::user_key(&stored) {
            records.push((key, names::decode("a record", &bytes)?));
        }
    }
    Ok((records, found.is_complete))
}

fn messages(found: impl IntoIterator<Item = (Key, Record)>) -> Vec<KeyValue> {
    found.into_iter().map(|(key, record)| record.into_message(key)).collect()
}

fn is_true(compare: &Compare, record: &Record) -> bool {
    let given = compare.target_union.as_ref();
    let order = match compare.target() {
        CompareTarget::Value => {
            let given = match given {
                Some(TargetUnion::Value(value)) => value.clone(),
                _missing => Value::new(),
            };
            record.value.cmp(&given)
        }
        CompareTarget::Version => record.version.cmp(&match given {
            Some(TargetUnion::Version(version)) => *version,
            _missing => 0,
        }),
        CompareTarget::Create => record.created.cmp(&match given {
            Some(TargetUnion::CreateRevision(revision)) => *revision,
            _missing => 0,
        }),
        CompareTarget::Mod => record.modified.cmp(&match given {
            Some(TargetUnion::ModRevision(revision)) => *revision,
            _missing => 0,
        }),
        CompareTarget::Lease => record.lease.cmp(&match given {
            Some(TargetUnion::Lease(lease)) => *lease,
            _missing => 0,
        }),
    };
    match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    }
}

/// Whether a transaction reads an earlier revision.
pub fn reads_past(request: &TxnRequest) -> bool {
    requests(request).any(|request| match request {
        Request::RequestRange(range) => range.revision > 0,
        Request::RequestTxn(nested) => reads_past(nested),
        Request::RequestPut(_) | Request::RequestDeleteRange(_) => false,
    })
}

/// The length of the values in both branches of a transaction.
pub(super) fn put_bytes(request: &TxnRequest) -> usize {
    let bytes = requests(request).map(|request| match request {
        Request::RequestPut(put) => put.value.len(),
        Request::RequestTxn(nested) => put_bytes(nested),
        Request::RequestRange(_) | Request::RequestDeleteRange(_) => 0,
    });
    bytes.sum()
}

/// Whether a transaction changes nothing, so that it can be repeated.
pub fn only_reads(request: &TxnRequest) -> bool {
    requests(request).all(|request| match request {
        Request::RequestRange(_) => true,
        Request::RequestTxn(nested) => only_reads(nested),
        Request::RequestPut(_) | Request::RequestDeleteRange(_) => false,
    })
}

/// Whether the answer to a transaction can have many keys of one range.
pub fn returns_ranges(request: &TxnRequest) -> bool {
    requests(request).any(|request| match request {
        Request::RequestRange(range) => !range.range_end.is_empty() && !range.count_only && range.limit != 1,
        Request::RequestDeleteRange(delete) => !delete.range_end.is_empty() && delete.prev_kv,
        Request::RequestTxn(nested) => returns_ranges(nested),
        Request::RequestPut(_) => false,
    })
}

/// Whether a transaction reads or deletes more than single keys.
pub fn reads_ranges(request: &TxnRequest) -> bool {
    let compares = request.compare.iter().any(|compare| !compare.range_end.is_empty());
    compares
        || requests(request).any(|request| match request {
            Request::RequestRange(range) => !range.range_end.is_empty(),
            Request::RequestDeleteRange(delete) => !delete.range_end.is_empty(),
            Request::RequestTxn(nested) => reads_ranges(nested),
            Request::RequestPut(_) => false,
        })
}

/// The first keys of all compares and requests of a transaction.
pub fn named_keys(request: &TxnRequest) -> BTreeSet<&Key> {
    let mut keys: BTreeSet<&Key> = request.compare.iter().map(|compare| &compare.key).collect();
    for request in requests(request) {
        match request {
            Request::RequestRange(RangeRequest { key, .. })
            | Request::RequestPut(PutRequest { key, .. })
            | Request::RequestDeleteRange(DeleteRangeRequest { key, .. }) => keys.extend([key]),
            Request::RequestTxn(nested) => keys.extend(named_keys(nested)),
        }
    }
    keys
}

/// The requests of both branches.
fn requests(request: &TxnRequest) -> impl Iterator<Item = &Request> {
    let all = request.success.iter().chain(&request.failure);
    all.filter_map(|operation| operation.request.as_ref())
}
