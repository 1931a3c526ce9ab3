//! Reads ranges at the same time, and divides long ones while they are read. For backups and the rounds of a standby.
//!
//! A page tells where the next one begins, so one range has only one request under way. That uses one core of one node,
//! and waits for a round trip after each page.
//!
//! No node knows where the middle of a range is, and a search would read all keys. So a reader guesses it from its position
//! and the last key, and gives the upper part to a new reader. After a bad guess, one of the two ends early, and the other
//! divides its range again.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream;
use futures::stream::{StreamExt, TryStreamExt};
use tokio::sync::mpsc;

use quorate_api::error::Result;
use quorate_base::env::sync::Locked;
use quorate_base::types::keyspace::in_etcd_keyspace;
use quorate_base::types::request::ReadKind;
use quorate_base::types::{Key, KeyRange};
use quorate_client::Kv;
use quorate_client::kv::{ReadOptions, ScanOptions};

/// A range is divided only while fewer are unfinished. These keep the replicas of one shard busy.
const DIVIDED_RANGES_MAX: usize = 8;
/// Pages that a reader reads before each division. A division costs two requests, and a backup begins a file there.
pub(crate) const PAGES_PER_DIVISION: usize = 8;
/// Time limit for finding the last key of a range. The reader waits meanwhile.
const LAST_KEY_WAIT: Duration = Duration::from_secs(2);

/// How much a backup reads before it divides a range. Tests use tiny sizes, so that a few keys take the paths of millions.
#[derive(Debug, Clone, Copy)]
pub struct DivisionSizes {
    /// Of a page with all keys. The nodes limit the pages of changes.
    pub(super) page_keys: u32,
    pub(super) pages_per_division: usize,
}

impl DivisionSizes {
    pub const TINY: DivisionSizes = DivisionSizes { page_keys: 4, pages_per_division: 1 };
}

impl Default for DivisionSizes {
    fn default() -> DivisionSizes {
        let page_keys = ScanOptions::of(KeyRange::ALL).page_keys;
        DivisionSizes { page_keys, pages_per_division: PAGES_PER_DIVISION }
    }
}

/// Calls `read` for at most `at_once` ranges at the same time, also for the parts that the readers give away. Returns the
/// results in the order of their keys, or the first error.
pub async fn read_ranges<T, F: Future<Output = Result<T>>>(
    ranges: Vec<KeyRange>,
    at_once: usize,
    pages_per_division: usize,
    mut read: impl FnMut(Assignment) -> F,
) -> Result<Vec<T>> {
    let ranges_max = at_once.min(DIVIDED_RANGES_MAX);
    let (queue, mut given_away) = mpsc::channel(DIVIDED_RANGES_MAX);
    let mut first = Vec::new();
    for range in ranges {
        first.push(Assignment::new(range, None, queue.clone(), ranges_max, pages_per_division));
    }
    // The queue now ends with the last assignment.
    drop(queue);

    let assignments =
        stream::iter(first).chain(stream::poll_fn(move |context| given_away.poll_recv(context)));
    let readers = assignments.map(move |assignment: Assignment| {
        let start = assignment.range().start;
        let reading = read(assignment);
        async move { reading.await.map(|result| (start, result)) }
    });
    let mut results: Vec<(Key, T)> = readers.buffer_unordered(at_once).try_collect().await?;

    results.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

/// The keys of one reader. Only their end changes, and it only falls. All assignments together have each key once.
///
/// Clones are for the tasks of the same reader. It has finished when all are dropped.
#[derive(Clone)]
pub struct Assignment(Arc<Reader>);

struct Reader {
    range: Mutex<KeyRange>,
    /// Since the last attempt to divide.
    pages: Mutex<usize>,
    inherited: Option<KeyRange>,
    /// For the parts that are given away. Each unfinished reader has one sender. Full: the reader keeps its range.
    queue: mpsc::Sender<Assignment>,
    ranges_max: usize,
    pages_per_division: usize,
}

impl Assignment {
    fn new(
        range: KeyRange,
        inherited: Option<KeyRange>,
        queue: mpsc::Sender<Assignment>,
        ranges_max: usize,
        pages_per_division: usize,
    ) -> Assignment {
        Assignment(Arc::new(Reader {
            range: Mutex::new(range),
            pages: Mutex::new(0),
            inherited,
            queue,
            ranges_max,
            pages_per_division,
        }))
    }

    pub fn range(&self) -> KeyRange {
        self.0.range.locked().clone()
    }

    /// The beginning of the range, if it is the end of a part that another reader was reading.
    pub fn inherited(&self) -> Option<KeyRange> {
        self.0.inherited.clone()
    }

    /// What is left after a part has been read.
    pub fn behind(&self, part: &KeyRange) -> Option<KeyRange> {
        let (_, behind) = self.range().split_at(part.end.clone()?)?;
        Some(behind)
    }

    /// Called after each page with the unread `rest` of the current part. Returns whether it has shortened `rest`. Another
    /// reader then has all keys behind it. Cancel-safe.
    pub async fn maybe_divide(&self, kv: &Kv, rest: &mut KeyRange) -> bool {
        if rest.is_empty() || !self.count_page() {
            return false;
        }

        let last = last_key(kv, rest.clone()).await;
        let Some(border) = last.and_then(|last| middle(&rest.start, &last)) else {
            return false;
        };
        // A standby must get the records of an etcd keyspace in their order.
        if in_etcd_keyspace(&border).is_some() {
            return false;
        }

        self.give_away(border, rest)
    }

    /// Returns whether a division is due.
    fn count_page(&self) -> bool {
        let mut pages = self.0.pages.locked();
        *pages += 1;
        let is_due = *pages >= self.0.pages_per_division && self.has_room();
        if is_due {
            *pages = 0;
        }
        is_due
    }

    fn has_room(&self) -> bool {
        self.0.queue.strong_count() < self.0.ranges_max
    }

    fn give_away(&self, border: Key, rest: &mut KeyRange) -> bool {
        // Another reader may have divided its range meanwhile.
        if !self.has_room() {
            return false;
        }
        let Some((unread, inherited)) = rest.split_at(border.clone()) else {
            return false;
        };

        let mut range = self.0.range.locked();
        let (kept, given) = range.split_at(border).expect("the rest is within the range");
        let Reader { queue, ranges_max, pages_per_division, .. } = &*self.0;
        let given = Assignment::new(given, Some(inherited), queue.clone(), *ranges_max, *pages_per_division);
        if queue.try_send(given).is_err() {
            return false;
        }

        *range = kept;
        *rest = unread;
        true
    }
}

/// About the last key of a range. Only the speed depends on it, so any replica may answer, and an error is `None`.
async fn last_key(kv: &Kv, range: KeyRange) -> Option<Key> {
    let options = ReadOptions { read: ReadKind::Follower, deadline: Some(LAST_KEY_WAIT) };
    let scan =
        ScanOptions { limit: Some(1), reverse: true, keys_only: true, options, ..ScanOptions::of(range) };
    let mut pages = kv.per_shard().scan(scan);
    let page = pages.next().await?.ok()?;
    match page.items.first() {
        Some(item) => Some(item.key.clone()),
        // The range ends with many deleted keys.
        None => page.rest?.end,
    }
}

/// A key above `low` and not above `high`, halfway between their first bytes that differ. `None` unless `low` is below `high`.
fn middle(low: &[u8], high: &[u8]) -> Option<Key> {
    if low >= high {
        return None;
    }

    let common = low.iter().zip(high).take_while(|(one, other)| one == other).count();
    let lower = low.get(common).copied().unwrap_or(0);
    let mut border = high[..common].to_vec();
    border.push(lower + (high[common] - lower).div_ceil(2));
    Some(Key::from(border))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_middle_leaves_a_key_on_each_side() {
        for (low, high, expected) in [
            ("email/03fa", "user/002000000", Some("m")),
            ("user/000000999", "user/002000000", Some("user/001")),
            ("user/0999", "user/1000", Some("user/1")),
            ("a", "a\0", Some("a\0")),
            ("a", "a", None),
            ("b", "a", None),
        ] {
            assert_eq!(middle(low.as_bytes(), high.as_bytes()), expected.map(Key::from), "{low} {high}");
        }
    }
}
