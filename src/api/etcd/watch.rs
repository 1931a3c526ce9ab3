//! One watch: which events it gets, and its responses. Pure.
//!
//! A watch has a position: the next revision that it needs. Its client may be slow, reconnect or ask for old
//! revisions; all of this is reading from a position.

use quorate_base::types::{Key, KeyRange};

use crate::etcd::names::{Change, requested_range};
use crate::wire::proto::etcd::event::EventType;
use crate::wire::proto::etcd::watch_create_request::FilterType;
use crate::wire::proto::etcd::{Event, KeyValue, ResponseHeader, WatchCreateRequest, WatchResponse};

/// Bytes after which a response ends, or a part of it with `fragment`.
pub const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watch {
    /// Its number in the stream.
    pub id: i64,
    pub range: KeyRange,
    /// The first revision of which the client has no events.
    pub next: i64,
    /// Whether events contain the key before the change.
    pub needs_previous: bool,
    /// Whether the client wants to hear from an idle watch.
    pub reports_progress: bool,
    can_fragment: bool,
    leaves_out_puts: bool,
    leaves_out_deletes: bool,
}

impl Watch {
    /// A watch that begins at `next`.
    pub fn new(id: i64, request: &WatchCreateRequest, next: i64) -> Watch {
        // As in etcd, an empty key stands for the first one.
        let first = Key::from_static(b"\0");
        let key = if request.key.is_empty() { &first } else { &request.key };
        let leaves_out = |kind: FilterType| request.filters.contains(&kind.into());
        Watch {
            id,
            range: requested_range(key, &request.range_end),
            next,
            needs_previous: request.prev_kv,
            reports_progress: request.progress_notify,
            can_fragment: request.fragment,
            leaves_out_puts: leaves_out(FilterType::Noput),
            leaves_out_deletes: leaves_out(FilterType::Nodelete),
        }
    }

    /// Whether the watch reports a change of a revision.
    pub fn wants(&self, revision: i64, change: &Change) -> bool {
        let is_left_out = match change {
            Change::Put(_) => self.leaves_out_puts,
            Change::Delete(_) => self.leaves_out_deletes,
        };
        revision >= self.next && !is_left_out && self.range.contains(change.key())
    }
}

/// The event for a change. `current` is the record that a put has stored.
pub fn event(revision: i64, change: &Change, current: Option<KeyValue>, previous: Option<KeyValue>) -> Event {
    let deleted = || KeyValue { key: change.key().clone(), mod_revision: revision, ..Default::default() };
    let (kind, kv) = match change {
        Change::Put(_) => (EventType::Put, current),
        Change::Delete(_) => (EventType::Delete, Some(deleted())),
    };
    Event { r#type: kind.into(), kv, prev_kv: previous }
}

/// Whole revisions for one response.
#[derive(Debug, Default)]
pub struct Batch {
    events: Vec<Event>,
    bytes: usize,
}

impl Batch {
    /// Adds the events of a revision.
    pub fn add(&mut self, events: Vec<Event>) {
        self.bytes += events.iter().map(event_bytes).sum::<usize>();
        self.events.extend(events);
    }

    /// The length of the events, approximately.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there are no events.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// The responses. `revision` is the newest one of which the watch has everything then.
    pub fn into_responses(self, watch: &Watch, revision: i64) -> Vec<WatchResponse> {
        let mut parts: Vec<Vec<Event>> = vec![Vec::new()];
        let mut bytes = 0;
        for event in self.events {
            let more = event_bytes(&event);
            if watch.can_fragment && bytes > 0 && bytes + more > RESPONSE_BYTES_MAX {
                parts.push(Vec::new());
                bytes = 0;
            }
            bytes += more;
            parts.last_mut().expect("there is always a part").push(event);
        }
        let last = parts.len() - 1;
        let parts = parts.into_iter().enumerate();
        let responses = parts.map(|(index, events)| WatchResponse {
            header: header(revision),
            watch_id: watch.id,
            fragment: index < last,
            events,
            ..Default::default()
        });
        responses.collect()
    }
}

fn event_bytes(event: &Event) -> usize {
    let bytes = |kv: &Option<KeyValue>| kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len() + 32);
    bytes(&event.kv) + bytes(&event.prev_kv)
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

/// Tells the client that a watch exists. `revision` is the newest one of which the watch needs nothing.
pub fn created(id: i64, revision: i64) -> WatchResponse {
    WatchResponse { header: header(revision), watch_id: id, created: true, ..Default::default() }
}

/// Tells the client that the watch was not created.
pub fn not_created(revision: i64, reason: &str) -> WatchResponse {
    let reason = reason.to_owned();
    WatchResponse { canceled: true, cancel_reason: reason, ..created(-1, revision) }
}

/// Tells the client that a watch has ended, as it asked for.
pub fn canceled(id: i64, revision: i64) -> WatchResponse {
    WatchResponse { header: header(revision), watch_id: id, canceled: true, ..Default::default() }
}

/// Tells the client that the history that a watch needs is gone. A watch from `compact_revision` on works.
pub fn compacted(id: i64, revision: i64, compact_revision: i64) -> WatchResponse {
    WatchResponse { compact_revision, ..canceled(id, revision) }
}

/// Tells the client that a watch, or with -1 all of the stream, has everything up to a revision.
pub fn progress(id: i64, revision: i64) -> WatchResponse {
    WatchResponse { header: header(revision), watch_id: id, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, bytes: usize) -> Event {
        let kv = KeyValue { key: key.into(), value: vec![0; bytes].into(), ..Default::default() };
        event(5, &Change::Put(key.into()), Some(kv), None)
    }

    #[test]
    fn filters_and_position_select_events() {
        let filters = vec![FilterType::Nodelete.into()];
        let request = WatchCreateRequest { key: "a".into(), filters, ..Default::default() };
        let watch = Watch::new(0, &request, 5);
        assert!(watch.wants(5, &Change::Put("a".into())));
        assert!(!watch.wants(4, &Change::Put("a".into())));
        assert!(!watch.wants(5, &Change::Delete("a".into())));
        assert!(!watch.wants(5, &Change::Put("b".into())));
        let all = WatchCreateRequest { range_end: Key::from_static(b"\0"), ..Default::default() };
        assert!(Watch::new(0, &all, 1).wants(5, &Change::Delete("z".into())));
    }

    #[test]
    fn large_responses_are_split_only_if_the_client_allows_it() {
        for (fragment, expected) in [(true, vec![true, false]), (false, vec![false])] {
            let request = WatchCreateRequest { key: "a".into(), fragment, ..Default::default() };
            let watch = Watch::new(7, &request, 1);
            let mut batch = Batch::default();
            batch.add(vec![put("a", 600 * 1024), put("b", 600 * 1024)]);
            assert!(batch.bytes() >= RESPONSE_BYTES_MAX);
            let responses = batch.into_responses(&watch, 5);
            assert_eq!(responses.iter().map(|response| response.fragment).collect::<Vec<_>>(), expected);
            assert_eq!(responses.iter().map(|response| response.events.len()).sum::<usize>(), 2);
        }
    }
}
