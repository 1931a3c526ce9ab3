//! Filters, order and limit of a read. Pure.

use quorate_base::types::Key;

use crate::wire::proto::etcd::range_request::{SortOrder, SortTarget};
use crate::wire::proto::etcd::{KeyValue, RangeRequest, RangeResponse, ResponseHeader};

/// What a read needs besides the number of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needed {
    /// No keys.
    Nothing,
    /// The first keys in order, one more than the limit.
    First(usize),
    /// All keys.
    Everything,
}

/// Which keys must be read for a request.
pub fn needed(request: &RangeRequest) -> Needed {
    if request.count_only {
        return Needed::Nothing;
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let is_plain = request.sort_order() == SortOrder::None && !has_filter(request);
    if limit > 0 && is_plain { Needed::First(limit.saturating_add(1)) } else { Needed::Everything }
}

fn has_filter(request: &RangeRequest) -> bool {
    let RangeRequest { min_mod_revision, max_mod_revision, min_create_revision, max_create_revision, .. } =
        *request;
    [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] != [0; 4]
}

/// The response with the keys that [`needed`] asks for. `count` is the number of keys in the range.
pub fn respond(request: &RangeRequest, mut kvs: Vec<KeyValue>, count: i64, revision: i64) -> RangeResponse {
    kvs.retain(|kv| passes(request, kv));
    sort(request, &mut kvs);
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    let more = limit.is_some_and(|limit| kvs.len() > limit);
    kvs.truncate(limit.unwrap_or(usize::MAX));
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Key::new());
    }
    let header = Some(ResponseHeader { revision, ..Default::default() });
    RangeResponse { header, kvs, more, count }
}

fn passes(request: &RangeRequest, kv: &KeyValue) -> bool {
    let at_most = |value: i64, max: i64| max == 0 || value <= max;
    at_most(kv.mod_revision, request.max_mod_revision)
        && at_most(kv.create_revision, request.max_create_revision)
        && kv.mod_revision >= request.min_mod_revision
        && kv.create_revision >= request.min_create_revision
}

/// Keys with an equal sort target stay in the order of their keys.
fn sort(request: &RangeRequest, kvs: &mut [KeyValue]) {
    let by = |one: &KeyValue, other: &KeyValue| match request.sort_target() {
        SortTarget::Key => one.key.cmp(&other.key),
        SortTarget::Version => one.version.cmp(&other.version),
        SortTarget::Create => one.create_revision.cmp(&other.create_revision),
        SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
        SortTarget::Value => one.value.cmp(&other.value),
    };
    match request.sort_order() {
        // The keys are read in their order. For another target, etcd sorts what the limit has left.
        SortOrder::None if request.sort_target() == SortTarget::Key => {}
        SortOrder::None | SortOrder::Ascend => kvs.sort_by(by),
        SortOrder::Descend => kvs.sort_by(|one, other| by(other, one)),
    }
}
