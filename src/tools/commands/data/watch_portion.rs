//! Selects the first changes of a watch, so that another watch can continue exactly after them. Pure.
//!
//! Shards return their changes independently. So changes wait here until they are resolved, and leave in the order of their
//! versions.

use std::collections::BTreeMap;

use quorate_base::types::Timestamp;
use quorate_base::types::request::KeyVersion;
use quorate_client::watch::WatchBatch;

/// The changes that `watch --limit` prints.
pub(crate) struct Portion {
    left: usize,
    /// The current keys come first. Their versions are old, so a watch cannot continue between them.
    has_current_keys: bool,
    /// The writes that are not resolved yet. All but the last one have fewer than `left` changes together.
    waiting: BTreeMap<Timestamp, Vec<KeyVersion>>,
    waiting_changes: usize,
}

impl Portion {
    pub(crate) fn new(limit: u64, has_current_keys: bool) -> Portion {
        Portion {
            left: usize::try_from(limit).unwrap_or(usize::MAX),
            has_current_keys,
            waiting: BTreeMap::new(),
            waiting_changes: 0,
        }
    }

    /// What to print of a batch. The resolved timestamp of the last result is where to continue.
    pub(crate) fn admit(&mut self, WatchBatch { mut changes, mut resolved }: WatchBatch) -> WatchBatch {
        if self.has_current_keys {
            self.has_current_keys = resolved.is_none();
            resolved = resolved.filter(|_| changes.len() <= self.left);
            changes.truncate(self.left);
            self.left -= changes.len();
            return WatchBatch { changes, resolved };
        }

        self.waiting_changes += changes.len();
        for change in changes.drain(..) {
            self.waiting.entry(change.version).or_default().push(change);
        }
        if let Some(last) = self.cut_at_limit() {
            resolved = resolved.min(Some(last));
        }

        while let Some(write) = self.waiting.first_entry().filter(|write| Some(*write.key()) <= resolved) {
            changes.extend(write.remove());
        }
        self.waiting_changes -= changes.len();
        self.left = self.left.saturating_sub(changes.len());
        WatchBatch { changes, resolved }
    }

    /// Drops the writes after the one that reaches the limit, and returns the version of that one.
    fn cut_at_limit(&mut self) -> Option<Timestamp> {
        while self.waiting_changes >= self.left {
            let last = self.waiting.last_entry()?;
            if self.waiting_changes - last.get().len() < self.left {
                return Some(*last.key());
            }
            self.waiting_changes -= last.remove().len();
        }
        None
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.left == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(versions: &[u64], resolved: Option<u64>) -> WatchBatch {
        let change =
            |at: &u64| KeyVersion { key: "k".into(), value: None, version: Timestamp(*at), ttl: None };
        WatchBatch { changes: versions.iter().map(change).collect(), resolved: resolved.map(Timestamp) }
    }

    #[test]
    fn the_last_write_is_complete_also_if_it_is_in_several_shards() {
        let mut portion = Portion::new(2, false);
        assert_eq!(portion.admit(batch(&[5, 7, 8], None)), batch(&[], None));
        assert_eq!(portion.admit(batch(&[3], Some(4))), batch(&[3], Some(4)));
        assert_eq!(portion.admit(batch(&[5, 6], Some(8))), batch(&[5, 5], Some(5)));
        assert!(portion.is_complete());
    }

    #[test]
    fn no_watch_continues_between_current_keys() {
        assert_eq!(Portion::new(1, true).admit(batch(&[5, 3], Some(8))), batch(&[5], None));
    }
}
