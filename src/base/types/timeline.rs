//! Tells apart clusters that have the same id, but different pasts. Pure.
//!
//! A copy of all data directories is a second cluster with the id of the first. So is a cluster that was put back to a snapshot.
//! Its changes do not continue what a backup or a standby has read since then.
//!
//! So such a reader has placement add a *mark* after it has read, and keeps the timeline with that mark. **A cluster that has the
//! mark has all that was read.** Marks are numbered. Both clusters use the same numbers, but not the same process adds them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::injected::is_injected;

/// The setting of placement that has the timeline. No overview lists it, and no administrator can set it.
pub const TIMELINE_SETTING: &str = "timeline";
/// The field of the error with which a node up to 0.11.0 refuses a mark.
pub const MARK_CALL: &str = "mark_timeline";

/// Older spans are dropped. A reader that has missed this many leaders of placement must begin anew.
const SPANS_MAX: usize = 100;

/// The marks of a cluster, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Timeline(Vec<Span>);

/// The marks that one leader of placement has added in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span {
    /// The random id of the leader's process.
    process: u64,
    /// The number of its last mark.
    last: u64,
}

impl Timeline {
    /// Adds a mark.
    pub fn mark(&mut self, process: u64) {
        let last = self.last_number().saturating_add(1);
        self.0.pop_if(|span| span.process == process);
        self.0.push(Span { process, last });
        if self.0.len() > SPANS_MAX {
            self.0.remove(0);
        }
    }

    /// Only the last mark, which is all that [`Timeline::continues`] needs of an earlier timeline.
    pub fn last_mark(&self) -> Timeline {
        Timeline(self.0.last().copied().into_iter().collect())
    }

    /// Whether this timeline certainly has the last mark of an earlier one.
    pub fn continues(&self, earlier: &Timeline) -> bool {
        earlier.0.last().is_none_or(|mark| self.process_of(mark.last) == Some(mark.process))
            || is_injected("timeline-ignored")
    }

    /// Whether the two have certainly separated. Either may be the earlier one.
    pub fn contradicts(&self, other: &Timeline) -> bool {
        let number = self.last_number().min(other.last_number());
        let is_kept = |it: &Timeline| it.0.len() < SPANS_MAX || it.0[0].last <= number;
        number > 0 && is_kept(self) && is_kept(other) && self.process_of(number) != other.process_of(number)
    }

    fn last_number(&self) -> u64 {
        self.0.last().map_or(0, |span| span.last)
    }

    fn process_of(&self, number: u64) -> Option<u64> {
        self.0.iter().find(|span| span.last >= number).map(|span| span.process)
    }
}

/// Such as `9f3a:17,52c0:18`.
impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let spans: Vec<String> =
            self.0.iter().map(|span| format!("{:x}:{}", span.process, span.last)).collect();
        f.write_str(&spans.join(","))
    }
}

impl FromStr for Timeline {
    type Err = String;

    fn from_str(text: &str) -> Result<Timeline, String> {
        let span = |text: &str| {
            let (process, last) = text.split_once(':')?;
            Some(Span { process: u64::from_str_radix(process, 16).ok()?, last: last.parse().ok()? })
        };
        let spans: Option<Vec<Span>> = text.split_terminator(',').map(span).collect();
        spans.map(Timeline).ok_or_else(|| format!("{text:?} is not a timeline"))
    }
}

impl TryFrom<String> for Timeline {
    type Error = String;

    fn try_from(text: String) -> Result<Timeline, String> {
        text.parse()
    }
}

impl From<Timeline> for String {
    fn from(timeline: Timeline) -> String {
        timeline.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marked_by(processes: impl IntoIterator<Item = u64>) -> Timeline {
        let mut timeline = Timeline::default();
        processes.into_iter().for_each(|process| timeline.mark(process));
        assert_eq!(timeline.to_string().parse(), Ok(timeline.clone()));
        timeline
    }

    #[test]
    fn a_copy_continues_only_the_marks_from_before_it_was_made() {
        let copy = marked_by([1, 1, 7, 7, 7]);
        assert_eq!(copy.to_string(), "1:2,7:5");
        for (original, is_continued) in [
            (&[][..], true),
            (&[1], true),
            (&[1, 1], true),
            (&[1, 1, 1], false),
            (&[1, 1, 2], false),
            (&[1; 9], false),
        ] {
            let original = marked_by(original.iter().copied());
            assert_eq!(copy.continues(&original.last_mark()), is_continued, "{original}");
            assert_eq!([copy.contradicts(&original), original.contradicts(&copy)], [!is_continued; 2]);
        }
    }

    #[test]
    fn a_dropped_mark_is_neither_continued_nor_contradicted() {
        let early = marked_by(0..3);
        let late = marked_by(0..200);
        assert_eq!(late.0.len(), SPANS_MAX);
        assert!(!late.continues(&early) && !late.contradicts(&early));
        assert!(late.continues(&marked_by(0..150)));
    }
}
