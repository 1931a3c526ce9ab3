//! Reads the older versions of keys. Pure.
//!
//! They are in two families. Ended versions are the older versions that puts have replaced: nearly all of them. The
//! engine keeps these in files, and removes them without looking for them. Everything else is in `Family::History`, where
//! collection finds it: what a deletion has replaced, tombstones, and long values. Earlier releases store all older
//! versions there.

use std::cmp::Ordering;
use std::iter::Peekable;

use quorate_base::codec::layout;
use quorate_base::types::Timestamp;

use crate::engine::overlay::View;
use crate::engine::{EndedRange, EngineError, Pair};

type Scan<'a> = Peekable<Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a>>;

/// The older versions in a part of the history: keys rise, and the versions of a key fall. All have keys of
/// `Family::History`.
pub struct OlderVersions<'a> {
    ended: Scan<'a>,
    others: Scan<'a>,
}

/// Reads the versions between two keys of `Family::History`, without those that ended at or before `after`. If
/// `is_one_key`, both keys belong to the same user's key.
pub fn between<'a, V: View + ?Sized>(
    view: &'a V,
    (start, end): (&[u8], &[u8]),
    after: Timestamp,
    is_one_key: bool,
) -> OlderVersions<'a> {
    let (from, to) = (layout::among_ended(start), layout::among_ended(end));
    let range = EndedRange { start: from, end: to, after, is_one_key };
    let is_wanted = move |pair: &Result<Pair, EngineError>| match pair {
        Ok((key, _)) => layout::end_of(key).is_none_or(|end| end > after),
        Err(_) => true,
    };
    let ended = view.scan_ended(&range).filter(is_wanted);
    let ended = ended.map(|pair| pair.map(|(key, record)| (layout::in_history(key), record)));
    let ended: Box<dyn Iterator<Item = _> + 'a> = Box::new(ended);
    OlderVersions { ended: ended.peekable(), others: view.scan(start, end, false).peekable() }
}

impl Iterator for OlderVersions<'_> {
    type Item = Result<Pair, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        let order = match (self.ended.peek(), self.others.peek()) {
            (Some(Ok((ended, _))), Some(Ok((other, _)))) => ended.cmp(other),
            (Some(_), _) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let found = match order {
            Ordering::Less | Ordering::Equal => self.ended.next(),
            Ordering::Greater => self.others.next(),
        };
        // After a crash of the node, the engine can have a version twice.
        if let Some(Ok((key, _))) = &found {
            let is_same = |pair: &Result<Pair, EngineError>| matches!(pair, Ok((other, _)) if other == key);
            while self.ended.next_if(is_same).is_some() || self.others.next_if(is_same).is_some() {}
        }
        found
    }
}
