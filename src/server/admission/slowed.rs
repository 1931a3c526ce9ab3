//! Remembers which callers were held back recently, for inspections. Pure: times are durations since the start of the node.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::types::inspection::SlowedCaller;

/// Full: further callers are not remembered.
const CALLERS_MAX: usize = 100;
const REMEMBERED: Duration = Duration::from_secs(60);

/// The callers, each with the time of its last entry.
#[derive(Debug, Default)]
pub(crate) struct SlowedCallers<C>(BTreeMap<C, (SlowedCaller, Duration)>);

impl<C: Ord> SlowedCallers<C> {
    /// The counts of a caller that is held back now; `None` if there are too many callers.
    pub(crate) fn entry(&mut self, caller: C, now: Duration) -> Option<&mut SlowedCaller> {
        if !self.0.contains_key(&caller) {
            self.forget_old(now);
            if self.0.len() >= CALLERS_MAX {
                return None;
            }
        }
        let (slowed, last) = self.0.entry(caller).or_default();
        *last = now;
        Some(slowed)
    }

    pub(crate) fn list(&mut self, now: Duration) -> Vec<SlowedCaller> {
        self.forget_old(now);
        self.0.values().map(|(slowed, _)| slowed.clone()).collect()
    }

    fn forget_old(&mut self, now: Duration) {
        self.0.retain(|_, (_, last)| now.saturating_sub(*last) < REMEMBERED);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limited_number_of_callers_is_remembered_for_a_minute() {
        let mut callers = SlowedCallers::default();
        let remembered = (0..200).filter(|caller| callers.entry(*caller, Duration::ZERO).is_some()).count();
        assert_eq!(remembered, CALLERS_MAX);
        callers.entry(7, REMEMBERED / 2).unwrap().refused += 1;
        assert!(callers.entry(199, REMEMBERED).is_some());
        assert_eq!(callers.list(REMEMBERED).iter().map(|caller| caller.refused).collect::<Vec<_>>(), [1, 0]);
    }
}
