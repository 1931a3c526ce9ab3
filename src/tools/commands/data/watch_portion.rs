//! Selects the first changes of a watch, so that another watch can continue exactly after them. Pure.
//!
//! Shards return their changes independently. So changes wait here until they are resolved, and leave in the order of their
//! versions.

use quorate_base::types::request::KeyVersion;
use quorate_client::watch::WatchBatch;

/// The changes that `watch --limit` prints.
pub(crate) struct Portion {
    left: usize,
    /// The current keys come first. Their versions are old, so a watch cannot continue between them.
    has_current_keys: bool,
    /// Not resolved yet, in the order of their versions. At most `left`, and the rest of the last write.
    waiting: Vec<KeyVersion>,
}

impl Portion {
    pub(crate) fn new(limit: u64, has_current_keys: bool) -> Portion {
        Portion { left: usize::try_from(limit).unwrap_or(usize::MAX), has_current_keys, waiting: Vec::new() }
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
        self.waiting.append(&mut changes);
        self.waiting.sort_by_key(|change| change.version);
        let last = self.waiting.get(self.left - 1).map(|change| change.version);
        if let Some(last) = last {
            self.waiting.retain(|change| change.version <= last);
        }
        let resolved = resolved.map(|resolved| last.map_or(resolved, |last| last.min(resolved)));
        let count = self.waiting.partition_point(|change| Some(change.version) <= resolved);
        self.left = self.left.saturating_sub(count);
        WatchBatch { changes: self.waiting.drain(..count).collect(), resolved }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.left == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::Timestamp;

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
