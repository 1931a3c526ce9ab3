//! The moment of a scan with several pages, and its form in requests and answers. Pure.
//!
//! The caller returns it with each further request as a snapshot. So any node can continue the scan, and splits and merges do
//! not matter. The snapshot has no border, unless some shards did not answer when the moment was chosen. The border then
//! names their range instead of a key. Callers treat it as opaque.

use quorate_api::wire::request::{ConsistentSnapshot, Page, Scan};
use quorate_base::types::request::Answered;
use quorate_base::types::{Key, KeyRange, Timestamp};

/// Tells such a border from the bound of a shard. Two bytes with the length of the range's start follow, then start and end.
const MARK: &[u8] = b"\0\xffunanswered\xff\0";
/// Longer bounds are widened, since a border can be only as long as one key.
const BOUND_BYTES_MAX: usize = 1_000;

/// One timestamp for all shards of a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Moment {
    /// Not below any write that was acknowledged before the scan began, except in `unanswered`.
    pub(crate) at: Timestamp,
    /// From the first to the last shard that has not told its timestamp.
    pub(crate) unanswered: Option<KeyRange>,
}

impl Moment {
    /// `None`: the snapshot is that of one shard, and ends inside the range.
    pub(crate) fn of(snapshot: &ConsistentSnapshot, range: &KeyRange) -> Option<Moment> {
        let at = snapshot.as_of;
        match snapshot.border.as_ref().and_then(decode) {
            Some(unanswered) => {
                let unanswered = Some(unanswered.intersect(range)).filter(|it| !it.is_empty());
                Some(Moment { at, unanswered })
            }
            None if snapshot.border.as_ref().is_some_and(|border| range.has_inside(border)) => None,
            None => Some(Moment { at, unanswered: None }),
        }
    }

    /// The beginning of a scan's range, up to the shards that have not answered. Empty if the scan has reached them.
    pub(crate) fn readable(&self, scan: &Scan) -> KeyRange {
        let Some(unanswered) = &self.unanswered else {
            return scan.range.clone();
        };

        let before = match (scan.reverse, &unanswered.end) {
            (false, _) => KeyRange { start: Key::new(), end: Some(unanswered.start.clone()) },
            (true, Some(end)) => KeyRange { start: end.clone(), end: None },
            (true, None) => KeyRange { start: Key::new(), end: Some(Key::new()) },
        };
        scan.range.intersect(&before)
    }

    /// The page as one of this moment.
    pub(crate) fn stamp(&self, page: Page) -> Page {
        let timestamp = page.answered.timestamp.max(self.at);
        let snapshot = || ConsistentSnapshot { as_of: self.at, border: self.unanswered.as_ref().map(encode) };
        Page {
            as_of: self.at,
            rest_snapshot: page.rest.as_ref().map(|_| snapshot()),
            answered: Answered { as_of: self.at, timestamp, ..page.answered },
            ..page
        }
    }
}

fn encode(range: &KeyRange) -> Key {
    let start = &range.start[..range.start.len().min(BOUND_BYTES_MAX)];
    let end = match &range.end {
        Some(end) if end.len() > BOUND_BYTES_MAX => KeyRange::of_prefix(&end[..BOUND_BYTES_MAX]).end,
        end => end.clone(),
    };
    [MARK, &(start.len() as u16).to_be_bytes(), start, &end.unwrap_or_default()].concat().into()
}

fn decode(border: &Key) -> Option<KeyRange> {
    let (length, bounds) = border.strip_prefix(MARK)?.split_first_chunk()?;
    let (start, end) = bounds.split_at_checked(u16::from_be_bytes(*length).into())?;
    let end = if end.is_empty() { None } else { Some(Key::copy_from_slice(end)) };
    Some(KeyRange { start: Key::copy_from_slice(start), end })
}

#[cfg(test)]
mod tests {
    use quorate_base::types::key::KEY_BYTES_MAX;

    use super::*;
    use crate::keys::scan_cut::tests::{range, scan};

    fn moment(border: Key, keys: &str) -> Option<Moment> {
        Moment::of(&ConsistentSnapshot { as_of: Timestamp(7), border: Some(border) }, &range(keys))
    }

    #[test]
    fn a_scan_reads_up_to_the_shards_that_have_not_answered() {
        let readable = |unanswered, keys, reverse| {
            let moment = moment(encode(&range(unanswered)), keys).unwrap();
            Some(moment.readable(&scan(keys, reverse))).filter(|it| !it.is_empty())
        };
        assert_eq!(readable("m..p", "b..", false), Some(range("b..m")));
        assert_eq!(readable("m..p", "b..", true), Some(range("p..")));
        assert_eq!(readable("m..p", "m..", false), None);
        assert_eq!(readable("m..", "b..", true), None);
        assert_eq!(readable("m..p", "q..", false), Some(range("q..")));
    }

    #[test]
    fn the_snapshot_of_one_shard_is_a_moment_only_within_its_border() {
        assert_eq!(moment("m".into(), "b.."), None);
        assert_eq!(moment("m".into(), "b..m"), Some(Moment { at: Timestamp(7), unanswered: None }));
    }

    #[test]
    fn the_longest_bounds_fit_into_a_border() {
        let long = range(&format!("{}..{}", "a".repeat(KEY_BYTES_MAX), "b".repeat(KEY_BYTES_MAX)));
        let border = encode(&long);
        assert!(border.len() <= KEY_BYTES_MAX && decode(&border).unwrap().covers(&long));
    }
}
