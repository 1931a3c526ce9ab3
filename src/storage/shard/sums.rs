//! Reads the sums of undecided additions from their intents. Pure.

use quorate_base::types::transaction::Attempt;
use quorate_base::types::{Key, number};

use crate::engine::in_memory::InMemory;
use crate::engine::overlay::View;
use crate::mvcc::intent::{Change, RecordAddress};
use crate::shard::read::ShardReader;

impl ShardReader {
    /// The numbers that these keys get if the attempt commits. Empty if one of them cannot be read.
    pub fn intended_sums(&self, keys: &[Key], attempt: Attempt) -> Vec<i64> {
        self.intended_sums_in(&**self.engine(), keys, attempt)
    }

    /// Like [`ShardReader::intended_sums`]. `None`: it would wait for a slow disk.
    pub fn try_intended_sums(&self, keys: &[Key], attempt: Attempt) -> Option<Vec<i64>> {
        if !self.is_slow() {
            return Some(self.intended_sums(keys, attempt));
        }
        let view = InMemory::of(&**self.engine());
        let sums = self.intended_sums_in(&view, keys, attempt);
        (!view.has_missed()).then_some(sums)
    }

    fn intended_sums_in<V: View + ?Sized>(&self, view: &V, keys: &[Key], attempt: Attempt) -> Vec<i64> {
        let row = self.row();
        let sum_of = |key: &Key| {
            let intent = RecordAddress::of_intent(row.slot_of(key)?, key, attempt).read_intent(view).ok()?;
            match intent.change {
                Change::Put(value) | Change::PutWithTtl(value, _) => number::parse(&value),
                Change::Protect | Change::Delete => None,
            }
        };

        let sums: Option<Vec<i64>> = keys.iter().map(sum_of).collect();
        sums.filter(|_| self.check_serves().is_ok()).unwrap_or_default()
    }
}
