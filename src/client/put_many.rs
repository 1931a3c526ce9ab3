//! The result of [`Kv::put_many`](crate::Kv::put_many), and the decisions that lead to it. Pure.
//!
//! An error of one pair fails only that pair. Any other error has outlasted the retries of a write, and would probably hit the
//! following writes too, so it stops the call. An unknown outcome is such an error. Therefore no pair is sent while an earlier
//! one with the same key may still be applied.

use std::collections::HashMap;
use std::{error, fmt};

use quorate_api::error::{Error, Result};
use quorate_base::types::key::KEY_BYTES_MAX;
use quorate_base::types::keyspace::{Keyspace, value_bytes_max};
use quorate_base::types::request::Operation;
use quorate_base::types::{Key, KeyRange, RequestId, Value};

use crate::batches::{Batch, Batches, Entry};
use crate::retry;

/// Pairs that wait or are being written. Full: the iterator is not advanced.
const PAIRS_MAX: usize = 1_024;
/// Failed pairs in a result. Full: the call stops, and only the writes in progress can add some more.
const FAILED_MAX: usize = 1_000;

/// Not all pairs were stored. Each pair that was taken from the iterator is stored, failed, unknown or remaining.
///
/// To continue, first complete the [`unknown`](Self::unknown) writes. Then store the [`remaining`](Self::remaining) pairs,
/// followed by the rest of the iterator. This keeps the order of pairs with the same key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PutManyError {
    /// Number of pairs that were taken from the iterator.
    pub taken: u64,
    /// Number of stored pairs, including those that a later pair of their key has replaced in the same write.
    pub stored: u64,
    /// The pairs that cannot be stored, in the order of the iterator.
    pub failed: Vec<FailedPair>,
    /// The writes that may have been applied, or may be applied later. No two of them have the same key.
    pub unknown: Vec<UnknownWrite>,
    /// The pairs that were not stored because the call stopped, in the order of the iterator.
    pub remaining: Vec<(Key, Value)>,
    /// Why the call stopped. `None`: it has reached the end of the iterator, and all pairs but the failed ones are stored.
    pub stopped: Option<Error>,
}

/// A pair that is invalid, or that the caller may not write. It has changed nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedPair {
    /// Its position in the iterator, from 0.
    pub index: u64,
    /// Its key.
    pub key: Key,
    /// Why it was refused.
    pub error: Error,
}

/// A write that stores all of its pairs or none. To complete it, pass its operations and its id to
/// [`Kv::write`](crate::Kv::write) of the same keyspace.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnknownWrite {
    /// The value for [`WriteOptions::id`](crate::kv::WriteOptions::id). `None` only after [`Error::Internal`].
    pub id: Option<RequestId>,
    /// One put for each key, with its last value. Their order must not be changed.
    pub operations: Vec<Operation>,
    /// Why the outcome is unknown.
    pub error: Error,
}

impl fmt::Display for PutManyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (failed, remaining) = (self.failed.len(), self.remaining.len());
        let unknown = self.taken.saturating_sub(self.stored + (failed + remaining) as u64);
        write!(f, "not all pairs were stored ({} stored, {failed} failed, ", self.stored)?;
        write!(f, "{unknown} unknown, {remaining} remaining)")?;
        match (&self.stopped, self.failed.first()) {
            (Some(error), _) => write!(f, "; stopped by an error of one request: {error}"),
            (None, Some(first)) => write!(f, "; the pair at index {}: {}", first.index, first.error),
            (None, None) => Ok(()),
        }
    }
}

impl error::Error for PutManyError {}

/// A call in progress. It receives and reports the keys of the caller; its batches have stored keys.
pub(super) struct PutMany {
    keyspace: Option<Keyspace>,
    batches: Batches,
    /// The entries of writes that were refused for a reason that stops the call.
    refused: Vec<Entry>,
    /// For the first entry of each write in progress, the number of pairs that were stored at its start.
    stored_before: HashMap<u64, u64>,
    report: PutManyError,
}

impl PutMany {
    pub(super) fn new(keyspace: Option<Keyspace>) -> PutMany {
        PutMany {
            keyspace,
            batches: Batches::default(),
            refused: Vec::new(),
            stored_before: HashMap::new(),
            report: PutManyError::default(),
        }
    }

    /// Whether to take another pair. Without routes each pair needs its own write, so none is taken in advance.
    pub(super) fn has_room(&self) -> bool {
        self.report.stopped.is_none() && self.batches.has_room(PAIRS_MAX) && !self.batches.lacks_route()
    }

    pub(super) fn add(
        &mut self,
        (key, value): (Key, Value),
        shard_of: impl FnOnce(&[u8]) -> Option<KeyRange>,
    ) {
        let number = self.report.taken;
        self.report.taken += 1;
        match self.checked_stored_key(&key, &value) {
            Ok(key) => {
                let bytes = (key.len() + value.len()) as u64;
                self.batches.add(Entry { number, bytes, key, value, ttl: None }, shard_of);
            }
            Err(error) => self.fail(FailedPair { index: number, key, error }),
        }
    }

    /// Takes a batch that may be sent now.
    pub(super) fn start(&mut self) -> Option<Batch> {
        let batch = if self.report.stopped.is_some() { None } else { self.batches.start() }?;
        self.stored_before.insert(batch.entries[0].number, self.report.stored);
        Some(batch)
    }

    /// Notes the result of the write of a batch.
    pub(super) fn finish(
        &mut self,
        batch: Batch,
        result: Result<()>,
        shard_of: impl Fn(&[u8]) -> Option<KeyRange>,
    ) {
        let has_progressed = self.stored_before.remove(&batch.entries[0].number) < Some(self.report.stored);
        // The writes of this call compete for the limit of its user.
        if has_progressed && matches!(result, Err(Error::Overloaded { .. })) {
            self.batches.put_back(batch);
            return;
        }
        if batch.entries.len() > 1 && result.as_ref().is_err_and(is_caused_by_a_pair) {
            self.batches.divide(batch);
            return;
        }
        self.batches.finish(&batch, shard_of);
        match result {
            Ok(()) => self.report.stored += batch.covered().count() as u64,
            Err(error) => self.note_error(&batch, error),
        }
    }

    /// The number of stored pairs, if these are all. No write may be in progress.
    pub(super) fn into_result(mut self) -> Result<u64, Box<PutManyError>> {
        if self.report.stopped.is_none() && self.report.failed.is_empty() {
            return Ok(self.report.stored);
        }
        let mut left: Vec<&Entry> = self.batches.unsent().chain(&self.refused).collect();
        left.sort_by_key(|entry| entry.number);
        let remaining = left.into_iter().map(|entry| (self.user_key(entry), entry.value.clone())).collect();
        self.report.failed.sort_by_key(|failed| failed.index);
        Err(Box::new(PutManyError { remaining, ..self.report }))
    }

    /// A node sees only the stored key, so it cannot refuse an empty key of a keyspace.
    fn checked_stored_key(&self, key: &Key, value: &Value) -> Result<Key> {
        if key.is_empty() {
            return Err(Error::invalid("key", "a key must have at least 1 byte"));
        }
        let keyspace = self.keyspace.as_ref();
        check_length("key", key.len(), keyspace.map_or(KEY_BYTES_MAX, Keyspace::key_bytes_max))?;
        let stored = keyspace.map_or_else(|| key.clone(), |keyspace| keyspace.stored_key(key));
        check_length("value", value.len(), value_bytes_max(&stored))?;
        Ok(stored)
    }

    fn user_key(&self, entry: &Entry) -> Key {
        entry.key.slice(self.keyspace.as_ref().map_or(0, Keyspace::overhead)..)
    }

    fn note_error(&mut self, batch: &Batch, error: Error) {
        if is_caused_by_a_pair(&error) {
            for entry in batch.covered() {
                let key = self.user_key(entry);
                self.fail(FailedPair { index: entry.number, key, error: error.clone() });
            }
            return;
        }
        self.stop(&error);
        if retry::may_have_happened(&error) {
            let put = |entry: &Entry| Operation::put(self.user_key(entry), entry.value.clone(), entry.ttl);
            let operations = batch.entries.iter().map(put).collect();
            self.report.unknown.push(UnknownWrite { id: id_in(&error), operations, error });
        } else {
            self.refused.extend(batch.covered().cloned());
        }
    }

    fn fail(&mut self, failed: FailedPair) {
        if self.report.failed.len() + 1 >= FAILED_MAX {
            self.stop(&failed.error);
        }
        self.report.failed.push(failed);
    }

    fn stop(&mut self, error: &Error) {
        if self.report.stopped.is_none() {
            self.report.stopped = Some(error.clone());
        }
    }
}

fn check_length(field: &str, bytes: usize, max: usize) -> Result<()> {
    if bytes > max {
        return Err(Error::invalid(field, format!("{bytes} bytes exceed the limit of {max}")));
    }
    Ok(())
}

/// Whether a write was refused because of some of its pairs, so that the others can be stored. A standby of 0.10.0, for example, refuses
/// all writes as invalid, and names no key or value.
fn is_caused_by_a_pair(error: &Error) -> bool {
    match error {
        Error::Invalid { field, .. } => field.ends_with("key") || field.ends_with("value"),
        other => matches!(other, Error::PermissionDenied { .. } | Error::Spanning { .. }),
    }
}

fn id_in(error: &Error) -> Option<RequestId> {
    match error {
        Error::Unknown { request, .. } | Error::TooLateToKnow { request, .. } => Some(*request),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stores pairs whose keys are the numbers from 0 in one shard. `answer` gets the keys of each write.
    fn run(count: u64, answer: impl Fn(&[u64]) -> Result<()>) -> Box<PutManyError> {
        let mut pairs = (0..count).map(|number| (Key::from(number.to_string()), Value::new()));
        let mut call = PutMany::new(None);
        loop {
            while call.has_room()
                && let Some(pair) = pairs.next()
            {
                call.add(pair, |_| Some(KeyRange::ALL));
            }
            let Some(batch) = call.start() else {
                return call.into_result().unwrap_err();
            };
            let keys: Vec<u64> = batch.entries.iter().map(|entry| entry.number).collect();
            call.finish(batch, answer(&keys), |_| Some(KeyRange::ALL));
        }
    }

    fn denied() -> Error {
        Error::PermissionDenied { user: "ann".into(), reason: "no right".into() }
    }

    #[test]
    fn a_key_without_a_right_fails_alone() {
        let report = run(3_000, |keys| if keys.contains(&200) { Err(denied()) } else { Ok(()) });
        assert_eq!(report.failed, [FailedPair { index: 200, key: "200".into(), error: denied() }]);
        assert_eq!(
            report.to_string(),
            "not all pairs were stored (2999 stored, 1 failed, 0 unknown, 0 remaining); the pair at index 200: \
             ann may not do this: no right; nothing was changed"
        );
    }

    #[test]
    fn overload_stops_the_call_only_if_no_other_write_has_succeeded_meanwhile() {
        let overloaded = Error::Overloaded { queue: "ann".into(), retry_after: std::time::Duration::ZERO };
        let mut call = PutMany::new(None);
        ["a", "b"].into_iter().for_each(|key| call.add((key.into(), Value::new()), |_| None));
        let (first, second) = (call.start().unwrap(), call.start().unwrap());
        call.finish(first, Ok(()), |_| None);
        call.finish(second, Err(overloaded.clone()), |_| None);
        let again = call.start().expect("the write is sent again");
        call.finish(again, Err(overloaded.clone()), |_| None);
        let report = call.into_result().unwrap_err();
        assert_eq!((report.stored, report.remaining.len(), report.stopped), (1, 1, Some(overloaded)));
    }

    #[test]
    fn replaced_pairs_share_the_outcome_of_their_write() {
        let summary = |result: Result<()>| {
            let mut call = PutMany::new(None);
            for key in ["", "a", "a", "a"] {
                call.add((key.into(), Value::new()), |_| Some(KeyRange::ALL));
            }

            let batch = call.start().unwrap();
            call.add(("a".into(), Value::new()), |_| Some(KeyRange::ALL));
            call.finish(batch, result, |_| Some(KeyRange::ALL));
            if let Some(batch) = call.start() {
                call.finish(batch, Ok(()), |_| Some(KeyRange::ALL));
            }

            let report = call.into_result().unwrap_err();
            [report.stored, report.failed.len() as u64, report.remaining.len() as u64]
        };

        assert_eq!(summary(Ok(())), [4, 1, 0]);
        assert_eq!(summary(Err(denied())), [1, 4, 0]);
        assert_eq!(summary(Err(Error::invalid("standby", "no"))), [0, 1, 4]);
    }

    #[test]
    fn many_failed_pairs_stop_the_call() {
        let report = run(u64::MAX, |_| Err(denied()));
        assert_eq!((report.failed.len(), &report.stopped), (FAILED_MAX, &Some(denied())));
        assert_eq!(report.taken, (FAILED_MAX + report.remaining.len()) as u64);
        assert_eq!(report.remaining[0].0, FAILED_MAX.to_string());
    }

    #[test]
    fn an_error_of_all_pairs_stops_the_call_and_fails_none() {
        for error in [Error::Unauthenticated { reason: "no token".into() }, Error::invalid("standby", "no")] {
            let report = run(u64::MAX, |_| Err(error.clone()));
            assert_eq!((report.failed.len(), report.remaining.len()), (0, PAIRS_MAX));
            assert_eq!(report.remaining[0].0, "0");
            assert_eq!(report.stopped, Some(error));
        }
    }
}
