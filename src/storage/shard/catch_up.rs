//! Serves watches that are too far behind for the list of recent changes. Pure.
//!
//! Versions are stored in the order of their keys, but a watch needs the order of their timestamps. So a **catch-up** reads all
//! missed versions once, as an incremental backup does, and sorts them. Its result serves all pages, and all watches of the same
//! range that are within its span of time.
//!
//! A catch-up has no task. The requests that need it advance it in short steps. So it outlives each of them, and its work ends
//! with the last one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use quorate_base::types::read::ReadChanges;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::machine::MachineError;
use crate::mvcc::Floors;
use crate::shard::read::{ReadError, Scope, ShardReader, get_at, resolved};
use crate::shard::row::Row;
use crate::shard::slots::Pin;
use crate::shard::timeline::Timeline;
use crate::shard::watch::NextVersions;

/// How long a catch-up is kept without a request. A watcher that needs longer for a page causes a new one.
const KEPT_FOR: Duration = Duration::from_secs(30);
/// The same after its last page was read. Only other watches and a repeated request can need it then.
const KEPT_AFTER_LAST_PAGE: Duration = Duration::from_secs(2);

/// The catch-ups of one replica.
#[derive(Default)]
pub struct CatchUps {
    /// Those of one range have no timestamp in common.
    all: BTreeMap<Beginning, CatchUp>,
    /// Whether a scratch file was lost. The next catch-up then uses none, so that a failing disk cannot stop a watch.
    has_lost_file: bool,
}

/// Orders catch-ups by their range, and then by their time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Beginning {
    start: Key,
    end: Option<Key>,
    after: Timestamp,
}

impl Beginning {
    fn of(range: &KeyRange, after: Timestamp) -> Beginning {
        Beginning { start: range.start.clone(), end: range.end.clone(), after }
    }
}

struct CatchUp {
    range: KeyRange,
    after: Timestamp,
    timeline: Timeline,
    /// `None`: the timeline is complete.
    unread: Option<Unread>,
    kept_for: Duration,
}

/// The versions that a catch-up has yet to read.
struct Unread {
    wanted: ReadChanges,
    /// The row at the beginning.
    row: Arc<Row>,
    /// The floor may pass the versions meanwhile.
    _pin: Pin,
}

impl CatchUps {
    /// Does one step of the work for [`ShardReader::next_versions`]. `None`: call it again. Blocks on the engine.
    ///
    /// The answer can be empty although the replica has later versions.
    pub fn step(
        &mut self,
        reader: &ShardReader,
        range: &KeyRange,
        after: Timestamp,
        bytes_max: usize,
    ) -> Result<Option<NextVersions>, ReadError> {
        let row = reader.row_with(range)?;
        if let Some(catch_up) = self.take(range, after) {
            return self.advance(reader, catch_up, after, bytes_max);
        }

        // The first write after a long pause raises the floor above the watch. Only the list shows that nothing is missing.
        if after < row.floors.history
            && let Some(listed) = reader.listed_versions(range, after, bytes_max)?
        {
            return Ok(Some(listed));
        }

        match self.begin(reader, &row, range, after)? {
            Some(catch_up) => self.advance(reader, catch_up, after, bytes_max),
            None => Ok(None),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Counts time that has passed, and removes the catch-ups without requests. Blocks while their files are removed.
    pub fn expire(&mut self, passed: Duration) {
        self.all.retain(|_, catch_up| {
            catch_up.kept_for = catch_up.kept_for.saturating_sub(passed);
            !catch_up.kept_for.is_zero()
        });
    }

    /// Removes the catch-up that has the next versions after a timestamp.
    fn take(&mut self, range: &KeyRange, after: Timestamp) -> Option<CatchUp> {
        let earlier = Beginning::of(range, Timestamp::ZERO)..=Beginning::of(range, after);
        let (_, catch_up) =
            self.all.extract_if(earlier, |_, catch_up| after < catch_up.timeline.up_to()).next()?;
        Some(catch_up)
    }

    fn keep(&mut self, catch_up: CatchUp, kept_for: Duration) {
        self.all.insert(Beginning::of(&catch_up.range, catch_up.after), CatchUp { kept_for, ..catch_up });
    }

    /// `None`: the keys have just moved to other slots.
    fn begin(
        &mut self,
        reader: &ShardReader,
        earlier_row: &Row,
        range: &KeyRange,
        after: Timestamp,
    ) -> Result<Option<CatchUp>, ReadError> {
        // Pin before reading the row, so that nothing above the row's floor is collected.
        let slot_ranges = earlier_row.slot_ranges_in(range);
        let floors = Floors { history: earlier_row.floors.history.max(after), outcomes: Timestamp::MAX };
        let pin = reader.slots().pin(slot_ranges.clone(), floors);
        let row = reader.row_with(range)?;
        if row.slot_ranges_in(range) != slot_ranges {
            return Ok(None);
        }

        let oldest = row.floors.history;
        if after < oldest && !is_unchanged_up_to_floor(reader, &row, range, after)? {
            reader.check_serves()?;
            return Err(ReadError::TooOld { as_of: after, oldest });
        }

        // It ends where the next one begins.
        let later = self.all.range(Beginning::of(range, after)..=Beginning::of(range, Timestamp::MAX));
        let next = later.map(|(beginning, _)| beginning.after).find(|next| *next > after);
        let up_to = resolved(&row, Scope::Range(range)).min(next.unwrap_or(Timestamp::MAX));
        let wanted = ReadChanges { range: range.clone(), after, up_to: up_to.max(after), below: None };
        let scratch =
            if std::mem::take(&mut self.has_lost_file) { None } else { reader.engine().scratch().cloned() };

        Ok(Some(CatchUp {
            range: range.clone(),
            after,
            timeline: Timeline::new(wanted.up_to, Arc::clone(reader.slots().change_memory()), scratch),
            unread: Some(Unread { wanted, row, _pin: pin }),
            kept_for: KEPT_FOR,
        }))
    }

    /// Reads the next versions or a page. Keeps the catch-up unless it has failed.
    fn advance(
        &mut self,
        reader: &ShardReader,
        mut catch_up: CatchUp,
        after: Timestamp,
        bytes_max: usize,
    ) -> Result<Option<NextVersions>, ReadError> {
        if !catch_up.read_some(reader)? {
            return Ok(None);
        }
        // Without a file, the span may have become too short for this watch.
        if catch_up.unread.is_some() || catch_up.timeline.up_to() < after {
            self.keep(catch_up, KEPT_FOR);
            return Ok(None);
        }

        reader.check_serves()?;
        let page = match catch_up.timeline.page(after, bytes_max) {
            Ok(page) => page,
            Err(error) => {
                warn!(%error, "the sorted changes for a late watch are lost; reading them again");
                self.has_lost_file = true;
                return Ok(None);
            }
        };

        let is_last = page.up_to == catch_up.timeline.up_to();
        self.keep(catch_up, if is_last { KEPT_AFTER_LAST_PAGE } else { KEPT_FOR });
        Ok(Some(page))
    }
}

impl CatchUp {
    /// Adds the next versions to the timeline. Returns false if the keys have moved to other slots, as after a snapshot.
    fn read_some(&mut self, reader: &ShardReader) -> Result<bool, ReadError> {
        let Some(Unread { wanted, row, .. }) = &mut self.unread else { return Ok(true) };
        let page = reader.changes_at(row, wanted, reader.slots().change_memory().limits.step);

        reader.check_serves()?;
        if reader.row().slot_ranges_in(&self.range) != row.slot_ranges_in(&self.range) {
            return Ok(false);
        }

        let page = page?.page;
        self.timeline.add(page.versions);
        match page.rest {
            Some(range) => {
                *wanted = ReadChanges {
                    range,
                    after: self.after,
                    up_to: self.timeline.up_to(),
                    below: page.rest_below,
                };
            }
            None => {
                self.timeline.finish();
                self.unread = None;
            }
        }
        Ok(true)
    }
}

/// Whether the range is one key whose value from `after` was still current at the floor. Then collection has removed nothing in
/// between, however long ago that is.
fn is_unchanged_up_to_floor(
    reader: &ShardReader,
    row: &Row,
    range: &KeyRange,
    after: Timestamp,
) -> Result<bool, MachineError> {
    // Below the ceiling, the watch can have received a version that was lost with a majority.
    if !range.is_of_key() || after < row.ceiling {
        return Ok(false);
    }

    let at_floor = get_at(&**reader.engine(), row, &range.start, row.floors.history)?;
    Ok(at_floor.into_option().is_some_and(|current| current.version <= after))
}
