//! The memory of an answer to a read: at most, and when it exists. Pure.

use quorate_api::wire::request::{KeyRequest, KeyResponse};
use quorate_base::types::key::{KEY_BYTES_MAX, REQUEST_BYTES_MAX, VALUE_BYTES_MAX};
use quorate_base::types::request::KeyVersion;

/// The memory of a key in an answer, besides its bytes and those of its value.
pub(crate) const ITEM_BYTES: usize = 96;
/// Only etcd clients can store longer ones.
const PAIR_BYTES_MAX: usize = KEY_BYTES_MAX + VALUE_BYTES_MAX;
/// No caller reads longer pages.
const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The length of the longest answer, approximately: a page for a watch has whole writes. `None`: the answer has no values.
pub(crate) fn bound(request: &KeyRequest) -> Option<usize> {
    match request {
        KeyRequest::Get(_) => Some(PAIR_BYTES_MAX),
        KeyRequest::BatchGet(get) => Some(REQUEST_BYTES_MAX.min(get.keys.len() * PAIR_BYTES_MAX)),
        KeyRequest::Scan(scan) => {
            let pair_bytes = if scan.keys_only { KEY_BYTES_MAX } else { PAIR_BYTES_MAX };
            let page_bytes = (scan.bytes_max as usize).clamp(pair_bytes, PAGE_BYTES_MAX);
            Some(page_bytes.min((scan.keys_max as usize).saturating_mul(pair_bytes)))
        }
        KeyRequest::ReadChanges(_) | KeyRequest::KeyHistory(_) => Some(2 * PAIR_BYTES_MAX),
        KeyRequest::WatchShard(watch) => Some(watch.bytes_max as usize + PAIR_BYTES_MAX),
        KeyRequest::Write(_)
        | KeyRequest::CheckRanges(_)
        | KeyRequest::RaiseTimestamp(_)
        | KeyRequest::HoldHistory(_)
        | KeyRequest::BeginHistory(_) => None,
    }
}

/// The length of an answer.
pub(crate) fn bytes(answer: &KeyResponse) -> usize {
    let of_versions = |versions: &[KeyVersion]| versions.iter().map(|it| it.bytes() + ITEM_BYTES).sum();
    match answer {
        KeyResponse::Get(found, _) => found.as_ref().map_or(0, |found| found.value.len()),
        KeyResponse::BatchGet(found, _) => found.iter().flatten().map(|it| it.value.len() + ITEM_BYTES).sum(),
        KeyResponse::Scan(page) => {
            page.items.iter().map(|item| item.key.len() + item.versioned.value.len() + ITEM_BYTES).sum()
        }
        KeyResponse::ReadChanges(tagged) => of_versions(&tagged.page.versions),
        KeyResponse::KeyHistory(page) => of_versions(&page.versions),
        KeyResponse::WatchShard(page) => of_versions(&page.versions),
        KeyResponse::Write(..)
        | KeyResponse::CheckRanges(_)
        | KeyResponse::RaiseTimestamp(_)
        | KeyResponse::HoldHistory(_)
        | KeyResponse::BeginHistory(_) => 0,
    }
}
