//! Lets the kernel read ahead in sled's file only while a long scan runs.
//!
//! sled reads each part of a page with two calls, for its header and its body. The kernel takes that for the start of a
//! sequential read. If the file is larger than the page cache, a get then reads several times what it needs, and displaces
//! other pages. Scans do gain from it, since pages that were written in order are next to each other.

use std::sync::{Arc, Mutex, Weak};

use rustix::fs::{Advice, fadvise};

use quorate_base::env::sync::Locked as _;

use crate::engine::sled::system::SledsFile;

/// A scan is long after this many pairs, which fill two to four pages.
const LONG_SCAN_PAIRS_MIN: usize = 32;

pub(super) struct Readahead {
    /// The advice belongs to an open file, so it must be sled's. `None`: it was not found, and the kernel decides.
    file: Option<SledsFile>,
    long_scans: Mutex<usize>,
}

/// A scan in progress. It does not keep the database open, since a dropped engine waits until that is closed.
pub(super) struct Scan {
    readahead: Weak<Readahead>,
    pairs: usize,
}

impl Readahead {
    pub(super) fn turn_off(file: Option<SledsFile>) -> Arc<Readahead> {
        let readahead = Readahead { file, long_scans: Mutex::new(0) };
        readahead.advise(Advice::Random);
        Arc::new(readahead)
    }

    pub(super) fn begin_scan(self: &Arc<Readahead>) -> Scan {
        Scan { readahead: Arc::downgrade(self), pairs: 0 }
    }

    fn add_long_scans(&self, change: isize) {
        let mut long_scans = self.long_scans.locked();
        *long_scans = long_scans.strict_add_signed(change);
        self.advise(if *long_scans == 0 { Advice::Random } else { Advice::Normal });
    }

    fn advise(&self, advice: Advice) {
        if let Some(file) = &self.file {
            // After a failure, reads are only slower.
            let _ = fadvise(file, 0, None, advice);
        }
    }
}

impl Scan {
    pub(super) fn count_pair(&mut self) {
        self.pairs += 1;
        if self.pairs == LONG_SCAN_PAIRS_MIN
            && let Some(readahead) = self.readahead.upgrade()
        {
            readahead.add_long_scans(1);
        }
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        if self.pairs >= LONG_SCAN_PAIRS_MIN
            && let Some(readahead) = self.readahead.upgrade()
        {
            readahead.add_long_scans(-1);
        }
    }
}
