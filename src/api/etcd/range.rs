//! Filters, order and limit of a read. Pure.

use quorate_base::types::Key;

use crate::wire::proto::etcd::range_request::{SortOrder, SortTarget};
use crate::wire::proto::etcd::{KeyValue, RangeRequest, RangeResponse, ResponseHeader};

/// Collects the keys of a response while its range is read. It keeps only keys that can be part of the response.
pub struct Selection<'a> {
    request: &'a RangeRequest,
    /// One more than the limit, which shows whether there are more keys.
    keys_max: usize,
    kvs: Vec<KeyValue>,
    bytes: usize,
}

impl<'a> Selection<'a> {
    /// Begins without keys.
    pub fn new(request: &'a RangeRequest) -> Selection<'a> {
        let keys_max = limit_of(request).map_or(usize::MAX, |limit| limit.saturating_add(1));
        Selection { request, keys_max, kvs: Vec::new(), bytes: 0 }
    }

    /// Whether the range must be read from its end.
    pub fn is_reverse(&self) -> bool {
        self.request.sort_target() == SortTarget::Key && self.request.sort_order() == SortOrder::Descend
    }

    /// How many further keys of the range may be needed.
    pub fn keys_wanted(&self) -> usize {
        if self.request.count_only {
            return 0;
        }
        if self.request.sort_target() != SortTarget::Key && !is_plain(self.request) {
            return usize::MAX;
        }

        let missing = self.keys_max - self.kvs.len();
        if missing > 0 && has_filter(self.request) { usize::MAX } else { missing }
    }

    /// Takes the next key of the range.
    pub fn add(&mut self, mut kv: KeyValue) {
        if self.keys_wanted() == 0 || !passes(self.request, &kv) {
            return;
        }

        if self.request.keys_only && self.request.sort_target() != SortTarget::Value {
            kv.value = Key::new();
        }
        // A slice of a page would keep the whole page in memory.
        kv.key = Key::copy_from_slice(&kv.key);
        self.bytes += bytes_of(&kv);
        self.kvs.push(kv);

        // Sorting after each key would take quadratic time.
        if self.kvs.len() >= self.keys_max.saturating_mul(2) {
            sort(self.request, &mut self.kvs);
            self.kvs.truncate(self.keys_max);
            self.bytes = self.kvs.iter().map(bytes_of).sum();
        }
    }

    /// The memory that the kept keys take.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// `count` is the number of keys in the range.
    pub fn into_response(self, count: i64, revision: i64) -> RangeResponse {
        let Selection { request, mut kvs, .. } = self;
        sort(request, &mut kvs);

        let limit = limit_of(request).unwrap_or(usize::MAX);
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Key::new());
        }

        let header = Some(ResponseHeader { revision, ..Default::default() });
        RangeResponse { header, kvs, more, count }
    }
}

/// The response for a range with these keys, in ascending order.
pub fn respond(request: &RangeRequest, mut kvs: Vec<KeyValue>, revision: i64) -> RangeResponse {
    let count = kvs.len() as i64;
    let mut selection = Selection::new(request);
    if selection.is_reverse() {
        kvs.reverse();
    }

    kvs.into_iter().for_each(|kv| selection.add(kv));
    selection.into_response(count, revision)
}

/// Whether a request asks for a page of a list, which its client continues behind the last key.
pub fn is_page(request: &RangeRequest) -> bool {
    request.limit > 0 && request.sort_target() == SortTarget::Key && is_plain(request)
}

fn limit_of(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0)
}

fn bytes_of(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

fn is_plain(request: &RangeRequest) -> bool {
    request.sort_order() == SortOrder::None && !has_filter(request)
}

fn has_filter(request: &RangeRequest) -> bool {
    let RangeRequest { min_mod_revision, max_mod_revision, min_create_revision, max_create_revision, .. } =
        *request;
    [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] != [0; 4]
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
