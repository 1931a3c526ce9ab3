//! The changes that a watch has received and not returned yet. Pure.
//!
//! They are returned in the order of their versions, so that the resolved timestamp can follow each batch. A part is paused until
//! half of its last page is returned. So the backlog has at most one and a half pages of each part, however slow the reader is.

use std::collections::{BTreeMap, VecDeque};

use quorate_base::types::Timestamp;
use quorate_base::types::request::KeyVersion;

/// The first batches are small and double, so that a reader which soon ends has still received a position.
const BATCH_CHANGES_FIRST: usize = 1;
const BATCH_CHANGES_MAX: usize = 1_024;

/// `Paused` is what continues after a page.
pub(super) struct Backlog<Paused> {
    /// By their first remaining version, and then by their number.
    pages: BTreeMap<(Timestamp, u64), Page<Paused>>,
    last_number: u64,
    batch_changes: usize,
}

struct Page<Paused> {
    /// Not empty, and in the order of the versions.
    changes: VecDeque<KeyVersion>,
    /// With so many changes left, `paused` continues.
    half: usize,
    paused: Option<Paused>,
}

/// A batch, and what may continue after it.
pub(super) struct Taken<Paused> {
    pub(super) changes: Vec<KeyVersion>,
    pub(super) resumed: Vec<Paused>,
}

impl<Paused> Backlog<Paused> {
    pub(super) fn new() -> Backlog<Paused> {
        Backlog { pages: BTreeMap::new(), last_number: 0, batch_changes: BATCH_CHANGES_FIRST }
    }

    /// Adds a page with at least one change.
    pub(super) fn add(&mut self, changes: Vec<KeyVersion>, paused: Paused) {
        self.last_number += 1;
        let key = (changes[0].version, self.last_number);
        self.pages
            .insert(key, Page { half: changes.len() / 2, changes: changes.into(), paused: Some(paused) });
    }

    /// The lowest version.
    pub(super) fn first(&self) -> Option<Timestamp> {
        self.pages.first_key_value().map(|((version, _), _)| *version)
    }

    pub(super) fn pages(&self) -> usize {
        self.pages.len()
    }

    pub(super) fn paused(&self) -> impl Iterator<Item = &Paused> {
        self.pages.values().filter_map(|page| page.paused.as_ref())
    }

    /// Removes the next batch, without versions above `up_to`. Never divides the changes of one version.
    pub(super) fn take(&mut self, up_to: Timestamp) -> Taken<Paused> {
        let mut taken = Taken { changes: Vec::new(), resumed: Vec::new() };
        let changes_max = self.batch_changes;
        let fits = |version: Timestamp, batch: &[KeyVersion]| {
            version <= up_to
                && (batch.len() < changes_max || batch.last().is_some_and(|last| last.version == version))
        };

        while let Some(first) = self.pages.first_entry().filter(|first| fits(first.key().0, &taken.changes)) {
            let ((_, number), mut page) = first.remove_entry();
            let of_next_page = self.first().unwrap_or(Timestamp::MAX);
            while let Some(change) = page
                .changes
                .pop_front_if(|next| next.version <= of_next_page && fits(next.version, &taken.changes))
            {
                taken.changes.push(change);
            }

            taken.resumed.extend(page.paused.take_if(|_| page.changes.len() <= page.half));
            if let Some(next) = page.changes.front() {
                self.pages.insert((next.version, number), page);
            }
        }

        if taken.changes.len() >= changes_max {
            self.batch_changes = BATCH_CHANGES_MAX.min(2 * changes_max);
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(versions: &[u64]) -> Vec<KeyVersion> {
        versions
            .iter()
            .map(|version| KeyVersion {
                key: "k".into(),
                value: None,
                version: Timestamp(*version),
                ttl: None,
            })
            .collect()
    }

    #[test]
    fn batches_double_follow_the_versions_and_divide_no_write() {
        let mut backlog = Backlog::new();
        backlog.add(page(&[1, 3, 3, 6, 7, 9]), "left");
        backlog.add(page(&[2, 3, 4, 5]), "right");
        let mut take = |up_to| {
            let Taken { changes, resumed } = backlog.take(Timestamp(up_to));
            let versions: Vec<u64> = changes.iter().map(|change| change.version.0).collect();
            format!("{versions:?} {resumed:?}")
        };

        assert_eq!(take(9), "[1] []");
        assert_eq!(take(9), r#"[2, 3, 3, 3] ["right", "left"]"#);
        assert_eq!(take(6), "[4, 5, 6] []");
        assert_eq!(take(6), "[] []");
        assert_eq!(take(9), "[7, 9] []");
    }
}
