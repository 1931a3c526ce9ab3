//! Splits reads of ranges by shard: the part that one shard answers, and the rest. Pure.
//!
//! The rest is always the whole remaining range, from the last key that was read. So a split between two
//! pages does no harm: the next page begins there, in whatever shard.
//!
//! A merge may add keys to a shard between two pages of a consistent snapshot. Writes to them may have higher
//! timestamps than the snapshot although they are older, since they came from another shard. Therefore a
//! snapshot records the bound of its shard, and a new snapshot begins after it.

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{ChangesPage, Page, Scan};
use quorate_base::injected::is_injected;
use quorate_base::types::KeyRange;
use quorate_base::types::shard::ShardDescriptor;

/// The range of a shard that answers for the keys from `anchor` on. Every answer that says "complete up to here" takes its
/// range from this function.
///
/// # Errors
/// `StaleEpoch` if the shard was split since it was looked up. Its answer would be about no key at all, and look complete.
pub(crate) fn range_with(shard: ShardDescriptor, anchor: &[u8]) -> Result<KeyRange> {
    match shard.range.contains(anchor) || is_injected("changes-of-split-shard") {
        true => Ok(shard.range),
        false => Err(Error::StaleEpoch { group: shard.id.group(), current: vec![shard] }),
    }
}

/// The part of a scan that a shard and the scan's snapshot contain.
pub(crate) fn part_in_shard(requested: &Scan, shard: &KeyRange) -> Scan {
    let mut part = Scan { range: requested.range.intersect(shard), ..requested.clone() };
    let snapshot = requested.snapshot.as_ref();
    let border = snapshot.and_then(|snapshot| snapshot.border.as_ref());
    if let Some(border) = border.filter(|border| part.range.has_inside(border)) {
        match requested.reverse {
            true => part.range.start = border.clone(),
            false => part.range.end = Some(border.clone()),
        }
    }
    part
}

/// The page for `requested`, given the `page` for its `part`.
pub(crate) fn combined_page(requested: &Scan, part: &Scan, page: Page) -> Page {
    let left_of_part = page.rest.as_ref();
    let rest = if requested.reverse {
        let left_of_part = left_of_part.map(|rest| rest.end.clone());
        let behind = || (part.range.start != requested.range.start).then(|| Some(part.range.start.clone()));
        let end = left_of_part.or_else(behind);
        end.map(|end| KeyRange { start: requested.range.start.clone(), end })
    } else {
        let left_of_part = left_of_part.map(|rest| rest.start.clone());
        let behind = || part.range.end.clone().filter(|_| part.range.end != requested.range.end);
        let start = left_of_part.or_else(behind);
        start.map(|start| KeyRange { start, end: requested.range.end.clone() })
    };
    Page { rest, ..page }
}

/// The page for the changes in `requested`, given the `page` for the part in `shard`.
pub(crate) fn combined_changes(requested: &KeyRange, shard: &KeyRange, page: ChangesPage) -> ChangesPage {
    let left_of_part = page.rest.map(|rest| rest.start);
    let behind = || shard.end.clone().filter(|end| requested.has_inside(end));
    let start = left_of_part.or_else(behind);
    let rest = start.map(|start| KeyRange { start, end: requested.end.clone() });
    ChangesPage { rest, ..page }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::read::ScanMoment;
    use quorate_base::types::request::{Answered, ReadKind};
    use quorate_base::types::shard::Epoch;
    use quorate_base::types::{Key, ReplicaId, ShardId, Timestamp};

    const AS_OF: Timestamp = Timestamp(7);

    fn range(text: &str) -> KeyRange {
        let (start, end) = text.split_once("..").unwrap();
        KeyRange {
            start: Key::copy_from_slice(start.as_bytes()),
            end: (!end.is_empty()).then(|| Key::copy_from_slice(end.as_bytes())),
        }
    }

    fn shown(range: &KeyRange) -> String {
        let text = |key: &Key| String::from_utf8(key.to_vec()).unwrap();
        let end = range.end.as_ref().map(text).unwrap_or_default();
        format!("{}..{end}", text(&range.start))
    }

    fn scan(reverse: bool, requested: &str) -> Scan {
        Scan {
            range: range(requested),
            keys_max: 1,
            bytes_max: 1,
            reverse,
            keys_only: false,
            read: ReadKind::Linearizable,
            snapshot: None,
            moment: ScanMoment::PerShard,
            skips_etcd: false,
        }
    }

    /// The requested range, the shard, the rest of the part -> the part, the rest of the whole range.
    fn check(reverse: bool, requested: &str, shard: &str, left: &str, expected: &str) {
        let requested = scan(reverse, requested);
        let part = part_in_shard(&requested, &range(shard));
        let rest = (left != "-").then(|| range(left));
        let page = Page {
            ttls: Default::default(),
            items: Vec::new(),
            rest_snapshot: rest.as_ref().map(|_| part.snapshot_at(AS_OF)),
            rest,
            as_of: AS_OF,
            answered: Answered {
                shard: ShardId(1),
                replica: ReplicaId(1),
                leader: true,
                timestamp: AS_OF,
                as_of: AS_OF,
            },
            unordered: None,
        };
        let page = combined_page(&requested, &part, page);
        let continuation = match (&page.rest, &page.rest_snapshot) {
            (None, None) => "-".to_string(),
            (Some(rest), None) => format!("{} new", shown(rest)),
            (Some(rest), Some(_)) => shown(rest),
            (None, Some(snapshot)) => panic!("a finished scan has a snapshot: {snapshot:?}"),
        };
        assert_eq!(format!("{} then {continuation}", shown(&part.range)), expected);
    }

    #[test]
    fn a_shard_without_the_start_of_the_scan_does_not_answer() {
        let answers = |scan: Scan, shard| {
            let shard = ShardDescriptor {
                id: ShardId(1),
                range: range(shard),
                epoch: Epoch::default(),
                replicas: Vec::new(),
            };
            range_with(shard, &scan.anchor().key()).is_ok()
        };
        assert!(!answers(scan(true, "b..y"), "a..m"), "a shard answers for keys that it lacks");
        assert!(!answers(scan(false, "n..z"), "a..m"));
        assert!(answers(scan(true, "b..m"), "a..m"));
        assert!(answers(scan(false, "n..z"), "m..z"));
    }

    #[test]
    fn a_forward_scan_continues_after_the_shard_with_a_new_snapshot() {
        check(false, "..", "..", "-", ".. then -");
        check(false, "..", "..m", "-", "..m then m.. new");
        check(false, "..", "..m", "e..m", "..m then e..");
        check(false, "b..z", "a..m", "-", "b..m then m..z new");
        check(false, "b..z", "a..m", "e..m", "b..m then e..z");
        check(false, "b..m", "a..m", "-", "b..m then -");
        check(false, "b..k", "a..m", "-", "b..k then -");
        check(false, "b..k", "a..m", "e..k", "b..k then e..k");
        check(false, "n..", "m..", "-", "n.. then -");
    }

    #[test]
    fn a_reverse_scan_continues_below_the_shard_with_a_new_snapshot() {
        check(true, "..", "..", "-", ".. then -");
        check(true, "..", "m..", "-", "m.. then ..m new");
        check(true, "..", "m..", "m..p", "m.. then ..p");
        check(true, "b..z", "m..", "-", "m..z then b..m new");
        check(true, "b..z", "m..", "m..p", "m..z then b..p");
        check(true, "b..m", "a..m", "-", "b..m then -");
        check(true, "a..k", "a..m", "-", "a..k then -");
        check(true, "b..k", "a..m", "b..e", "b..k then b..e");
    }

    /// The requested range, the shard when the snapshot began, its rest, and the shard when the scan
    /// continues -> the part read in the same snapshot.
    fn check_snapshot(
        reverse: bool,
        requested: &str,
        shard: &str,
        left: &str,
        current_shard: &str,
        expected: &str,
    ) {
        let requested = scan(reverse, requested);
        let next = Scan {
            range: range(left),
            snapshot: Some(part_in_shard(&requested, &range(shard)).snapshot_at(AS_OF)),
            ..requested
        };
        assert_eq!(shown(&part_in_shard(&next, &range(current_shard)).range), expected);
    }

    #[test]
    fn a_snapshot_keeps_the_original_bound_of_its_shard() {
        check_snapshot(false, "..", "..m", "e..", "..", "e..m");
        check_snapshot(false, "b..k", "..m", "e..k", "..", "e..k");
        check_snapshot(false, "..", "..m", "e..", "..g", "e..g");
        check_snapshot(false, "m..", "m..", "n..", "..", "n..");
        check_snapshot(true, "..", "m..", "..p", "..", "m..p");
        check_snapshot(true, "n..z", "m..", "n..p", "..", "n..p");
        check_snapshot(true, "..", "m..", "..p", "o..", "o..p");
        check_snapshot(true, "..m", "..m", "..e", "..", "..e");
    }
}
