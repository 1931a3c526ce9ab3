//! Finds the versions that were in force at a timestamp, for a scan of the newest versions. Pure.
//!
//! At the first key that has changed since then, the scan reads ahead. The changed keys among those share one pass over the
//! history. A scan of the present never reads ahead.

use std::collections::VecDeque;
use std::iter::Fuse;

use quorate_base::codec::layout::{KeyParts, Slot};
use quorate_base::types::{Key, Timestamp};

use crate::engine::overlay::View;
use crate::engine::{EngineError, Pair};
use crate::machine::MachineError;
use crate::mvcc::history::{GroupHistory, Span};
use crate::mvcc::version::Header;

/// Limits of what is read ahead.
const GROUP_KEYS_MAX: usize = 4_096;
const GROUP_BYTES_MAX: usize = 2 * 1024 * 1024;

type NewestVersions<'a> = Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a>;

/// Returns the newest versions of a range, and on request the older ones.
pub(super) struct PastScan<'a, V: View + ?Sized> {
    view: &'a V,
    slot: Slot,
    as_of: Timestamp,
    reverse: bool,
    newest: Fuse<NewestVersions<'a>>,
    read_ahead: VecDeque<Pair>,
    /// For each changed key that was read ahead, its version at `as_of`.
    older: VecDeque<Option<Vec<u8>>>,
}

impl<'a, V: View + ?Sized> PastScan<'a, V> {
    pub(super) fn new(
        view: &'a V,
        slot: Slot,
        newest: NewestVersions<'a>,
        as_of: Timestamp,
        reverse: bool,
    ) -> PastScan<'a, V> {
        let newest = newest.fuse();
        PastScan { view, slot, as_of, reverse, newest, read_ahead: VecDeque::new(), older: VecDeque::new() }
    }

    pub(super) fn next_newest(&mut self) -> Result<Option<Pair>, EngineError> {
        self.read_ahead.pop_front().map(Ok).or_else(|| self.newest.next()).transpose()
    }

    /// The version at `as_of` of the key that was just returned. **Must be called for exactly the keys whose newest version is
    /// later.** The caller expects to read `keys_wanted` keys from this one on.
    pub(super) fn older(&mut self, key: &Key, keys_wanted: usize) -> Result<Option<Vec<u8>>, MachineError> {
        if self.older.is_empty() {
            let changed = self.read_group(key, keys_wanted.min(GROUP_KEYS_MAX))?;
            self.read_history(changed)?;
        }
        Ok(self.older.pop_front().flatten())
    }

    /// Returns the changed keys of a group, in the order of the scan.
    fn read_group(&mut self, first: &Key, keys: usize) -> Result<Vec<Key>, MachineError> {
        assert!(self.read_ahead.is_empty(), "a changed key that was read ahead has no result");

        let mut changed = vec![first.clone()];
        let mut bytes = 0;
        while 1 + self.read_ahead.len() < keys && bytes < GROUP_BYTES_MAX {
            let Some((location, record)) = self.newest.next().transpose()? else { break };
            let header = Header::of(&record)?;
            if header.author.timestamp > self.as_of {
                changed.push(KeyParts::of(&location)?.key.into());
            }

            bytes += location.len() + header.value_bytes(&record)? as usize;
            self.read_ahead.push_back((location, record));
        }
        Ok(changed)
    }

    fn read_history(&mut self, mut changed: Vec<Key>) -> Result<(), EngineError> {
        // The history can only be read forward.
        if self.reverse {
            changed.reverse();
        }

        let span = Span { after: self.as_of, up_to: self.as_of };
        let mut history = GroupHistory::of(self.view, self.slot, changed.iter(), span);
        for key in &changed {
            history.seek(key, self.as_of)?;
            self.older.push_back(history.next_version()?);
        }

        if self.reverse {
            self.older.make_contiguous().reverse();
        }
        Ok(())
    }
}
