//! How long ago a node has applied the versions of its shards, so that a new leader continues their times to live. Pure.
//!
//! Timestamps rise along the log of each key, also across splits and merges. So if a replica had applied a timestamp some
//! time ago, the write of each version up to that timestamp was sent before. Each replica notes such marks, whatever its role.
//!
//! - **An age is never too high.** It is counted with the monotonic clock, and a restart forgets it.
//! - **Only time in which the shard had a working leader counts.**
//! - **A mark holds only for the range that the replica had then.** A merge brings versions with timestamps of another log.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::types::{KeyRange, ReplicaId, Timestamp};

/// Marks are thinned out, so that an age is too low by up to this part of it. A busy shard has some hundred marks.
const PRECISION: i64 = 32;
/// The ranges of a shard's ancestors that it remembers. Beyond that, it forgets those that have ended first.
const SPANS_MAX: usize = 16;
/// How long the marks of a replica that has changed its range or has ended wait for the replica that takes its keys.
const KEPT_FOR: Duration = Duration::from_secs(5);

/// What a replica knows of its leader since the last look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    Missing,
    /// It hears a leader, which may have lost its majority. The time counts when a later look confirms it.
    Heard,
    /// A majority answers the leader.
    Confirmed,
}

/// One look at a replica.
#[derive(Debug, Clone)]
pub struct Look {
    pub replica: ReplicaId,
    /// Rises with each change of the range.
    pub bounds: u64,
    pub range: KeyRange,
    /// The last timestamp that it has applied.
    pub last: Timestamp,
    pub service: Service,
}

/// The ages in all shards of a node.
#[derive(Debug, Default)]
pub struct NodeAges {
    /// By replica and bounds epoch, each with the time since the last look at it.
    shards: BTreeMap<(ReplicaId, u64), (Ages, Duration)>,
}

impl NodeAges {
    /// Takes the looks at all replicas, which have ended `passed` after the last ones.
    pub fn observe(&mut self, looks: &[Look], passed: Duration) {
        // First, so that no time counts twice.
        let new = looks.iter().filter(|look| !self.shards.contains_key(&(look.replica, look.bounds)));
        let new: Vec<_> =
            new.map(|look| ((look.replica, look.bounds), (self.of(&look.range), Duration::ZERO))).collect();
        self.shards.extend(new);

        self.shards.values_mut().for_each(|(_, unseen)| *unseen += passed);
        for look in looks {
            let (ages, unseen) =
                self.shards.get_mut(&(look.replica, look.bounds)).expect("it was added above");
            ages.observe(look, passed);
            *unseen = Duration::ZERO;
        }
        self.shards.retain(|_, (_, unseen)| *unseen < KEPT_FOR);
    }

    /// The ages of the versions in a range at the last look.
    pub fn of(&self, range: &KeyRange) -> Ages {
        let mut spans = Vec::new();
        for (ages, _) in self.shards.values() {
            let overlapping = ages.spans.iter().filter(|span| span.range.overlaps(range));
            spans.extend(overlapping.filter_map(|span| span.part(range, ages.counted_ms)));
        }

        spans.sort_by_key(|span| span.marks.last().map(|mark| mark.at_ms));
        spans.drain(..spans.len().saturating_sub(SPANS_MAX));
        spans.push(Span { range: range.clone(), marks: Vec::new() });
        Ages { counted_ms: 0, unconfirmed_ms: 0, spans }
    }
}

/// The ages of the versions in one range.
#[derive(Debug)]
pub struct Ages {
    counted_ms: i64,
    unconfirmed_ms: i64,
    /// The last one has the whole range, and gets the new marks.
    spans: Vec<Span>,
}

/// The marks for one range. Their timestamps rise.
#[derive(Debug)]
struct Span {
    range: KeyRange,
    marks: Vec<Mark>,
}

/// All versions up to `last` were written before the counted time `at_ms`.
#[derive(Debug, Clone, Copy)]
struct Mark {
    last: Timestamp,
    at_ms: i64,
}

impl Ages {
    /// The counted time that has passed at least since the write of a version was sent.
    pub fn of(&self, key: &[u8], version: Timestamp) -> Duration {
        let spans = self.spans.iter().filter(|span| span.range.contains(key));
        let marks =
            spans.filter_map(|span| span.marks.get(span.marks.partition_point(|mark| mark.last < version)));
        let written_ms = marks.map(|mark| mark.at_ms).min().unwrap_or(self.counted_ms);
        Duration::from_millis(self.counted_ms.abs_diff(written_ms))
    }

    fn observe(&mut self, look: &Look, passed: Duration) {
        let span = self.spans.last_mut().expect("there is a span for the whole range");
        let has_applied = span.marks.last().is_none_or(|mark| mark.last < look.last);

        self.unconfirmed_ms += passed.as_millis() as i64;
        match look.service {
            Service::Missing => self.unconfirmed_ms = 0,
            // Only a leader with a majority commits entries.
            Service::Heard if !has_applied => {}
            Service::Heard | Service::Confirmed => {
                self.counted_ms += std::mem::take(&mut self.unconfirmed_ms)
            }
        }

        if has_applied {
            span.add(Mark { last: look.last, at_ms: self.counted_ms });
        }
    }
}

impl Span {
    /// Adds the newest mark. Removes those whose versions get almost the same age from the next one.
    fn add(&mut self, newest: Mark) {
        self.marks.push(newest);

        let mut kept = 1;
        for next in 1..self.marks.len() {
            let mark = self.marks[next];
            let is_close =
                |before: Mark| (mark.at_ms - before.at_ms) * PRECISION <= newest.at_ms - mark.at_ms;
            if kept >= 2 && is_close(self.marks[kept - 2]) {
                kept -= 1;
            }
            self.marks[kept] = mark;
            kept += 1;
        }
        self.marks.truncate(kept);
    }

    /// The marks for the keys in `range`, for a count that is 0 when this one is `counted_ms`. `None` without marks.
    fn part(&self, range: &KeyRange, counted_ms: i64) -> Option<Span> {
        if self.marks.is_empty() {
            return None;
        }
        let marks = self.marks.iter().map(|mark| Mark { at_ms: mark.at_ms - counted_ms, ..*mark });
        Some(Span { range: self.range.intersect(range), marks: marks.collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// `"a-m"` is a range.
    fn look(replica: u64, bounds: u64, range: &'static str, last: u64) -> Look {
        let (start, end) = range.split_once('-').unwrap();
        let range = KeyRange { start: start.into(), end: Some(end.into()) };
        Look {
            replica: ReplicaId(replica),
            bounds,
            range,
            last: Timestamp(last),
            service: Service::Confirmed,
        }
    }

    fn age_s(node: &NodeAges, key: &str, version: u64) -> u64 {
        node.of(&KeyRange::ALL).of(key.as_bytes(), Timestamp(version)).as_secs()
    }

    #[test]
    fn time_counts_only_with_a_leader_that_has_a_majority() {
        use Service::{Confirmed, Heard, Missing};

        let mut node = NodeAges::default();
        let mut ages = Vec::new();
        let services = [Confirmed, Confirmed, Heard, Heard, Missing, Heard, Confirmed, Heard];
        for (service, last) in services.into_iter().zip([5, 5, 5, 5, 5, 5, 5, 6]) {
            node.observe(&[Look { service, ..look(1, 1, "a-z", last) }], SECOND);
            ages.push(age_s(&node, "k", 5));
        }
        assert_eq!(ages, [0, 1, 1, 1, 1, 1, 3, 4]);
        assert_eq!([age_s(&node, "k", 6), age_s(&node, "k", 7)], [0, 0]);
    }

    #[test]
    fn ages_continue_after_a_merge_and_a_split_but_only_for_their_own_keys() {
        let mut node = NodeAges::default();
        // The clock of the left shard is ahead.
        for second in 0..10 {
            node.observe(&[look(1, 1, "a-m", 900), look(2, 1, "m-z", 10 + second)], SECOND);
        }
        (0..10).for_each(|_| node.observe(&[look(1, 2, "a-z", 901)], SECOND));
        assert_eq!([age_s(&node, "b", 17), age_s(&node, "x", 17), age_s(&node, "x", 901)], [19, 12, 9]);

        // The new replica opens later than its parent shrinks.
        node.observe(&[look(1, 3, "a-t", 902)], SECOND);
        (0..10).for_each(|_| node.observe(&[look(1, 3, "a-t", 902), look(3, 3, "t-z", 902)], SECOND));
        assert_eq!([age_s(&node, "b", 17), age_s(&node, "x", 17)], [30, 22]);
    }

    #[test]
    fn a_busy_shard_keeps_few_marks_and_no_age_is_too_high() {
        const LOOKS: u64 = 10_000;
        let mut node = NodeAges::default();
        (1..=LOOKS).for_each(|last| node.observe(&[look(1, 1, "a-z", last)], SECOND));

        let ages = node.of(&KeyRange::ALL);
        assert!(ages.spans[0].marks.len() < 400, "{} marks", ages.spans[0].marks.len());
        for version in 1..=LOOKS {
            let true_s = LOOKS - version;
            let age_s = ages.of(b"k", Timestamp(version)).as_secs();
            assert!(age_s <= true_s && age_s >= true_s - true_s / 32, "{age_s} s instead of {true_s} s");
        }
    }
}
