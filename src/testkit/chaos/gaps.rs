//! Measures how long writes were interrupted by each fault. Pure.
//!
//! These measurements appear in the report and the summary. They do not affect the verdict.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_base::types::request::WriteAnswer;

use crate::chaos::fault::Kind;
use crate::observed::{Answer, Asked, Moment, Observed};

/// A fault that was injected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InjectedFault {
    pub kind: Kind,
    /// What was done to which node, as text.
    pub what: String,
    /// When it started.
    pub began: Moment,
    /// When it ended.
    pub ended: Moment,
}

/// The effect of a fault on writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Effect {
    /// The start of the longest period without an acknowledged write, between the start of this fault and the
    /// start of the next one.
    pub from: Moment,
    /// The end of this period.
    pub to: Moment,
    /// The longest time that a client waited for the answer to one write, or until it gave up, in
    /// microseconds. Counts writes that ended between the start of this fault and the start of the next one.
    pub wait_us: u64,
    /// From the end of the fault to the next acknowledged write, in microseconds. `None`: there was no
    /// further one.
    pub recovery_us: Option<u64>,
}

impl Effect {
    /// The length of the longest period without an acknowledged write, in microseconds.
    pub fn gap_us(&self) -> u64 {
        self.to.0 - self.from.0
    }
}

/// The effects of all faults of one kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KindSummary {
    pub kind: Kind,
    /// Number of faults.
    pub times: usize,
    /// Median duration of the faults, in microseconds.
    pub lasted_us: u64,
    /// Median length of the period without an acknowledged write, in microseconds.
    pub gap_median_us: u64,
    /// The longest of these periods.
    pub gap_worst_us: u64,
    /// Median of the longest wait for one write, in microseconds.
    pub wait_median_us: u64,
    /// The longest of these waits.
    pub wait_worst_us: u64,
    /// The longest time from the end of a fault to the next acknowledged write, in microseconds. `None`:
    /// there was none after at least one fault.
    pub recovery_worst_us: Option<u64>,
}

/// The times of all writes of a run.
#[derive(Debug, Default)]
pub struct Writes {
    /// When writes were acknowledged, sorted.
    acknowledged: Vec<Moment>,
    /// The start and end of each write.
    waits: Vec<(Moment, Moment)>,
}

impl Writes {
    /// Extracts the times from a history.
    pub fn of(history: &[Observed]) -> Writes {
        let mut writes = Writes::default();
        for observed in history {
            if let Asked::Write(_) = &observed.asked {
                writes.waits.push((observed.began, observed.ended));
            }
            if let Answer::Wrote(WriteAnswer::Done { .. }, _) = &observed.answer {
                writes.acknowledged.push(observed.ended);
            }
        }

        writes.acknowledged.sort_unstable();
        writes
    }

    /// The duration of the slowest write that ended within `[from, to)`.
    fn longest_wait_us(&self, from: Moment, to: Moment) -> u64 {
        let in_window = self.waits.iter().filter(|(_, ended)| (from..to).contains(ended));
        in_window.map(|(began, ended)| ended.0 - began.0).max().unwrap_or_default()
    }

    /// The time from `fault_ended` to the next acknowledged write, if there is one.
    fn recovery_us(&self, fault_ended: Moment) -> Option<u64> {
        let index = self.acknowledged.partition_point(|moment| *moment < fault_ended);
        let next_write = self.acknowledged.get(index)?;
        Some(next_write.0 - fault_ended.0)
    }
}

/// Computes the effect of each fault. A fault's window lasts until the next fault starts, or until the run's `end`.
pub fn effects(faults: &[InjectedFault], writes: &Writes, end: Moment) -> Vec<Effect> {
    let mut effects = Vec::with_capacity(faults.len());
    for (index, fault) in faults.iter().enumerate() {
        let window_end = faults.get(index + 1).map_or(end, |next| next.began);
        let gap = longest_gap(&writes.acknowledged, fault.began, window_end);
        effects.push(Effect {
            from: gap.start,
            to: gap.end,
            wait_us: writes.longest_wait_us(fault.began, window_end),
            recovery_us: writes.recovery_us(fault.ended),
        });
    }
    effects
}

/// The longest period without an acknowledged write within `[from, to)`. Periods that overlap the boundaries
/// are cut off there, because they have other causes.
fn longest_gap(acknowledged: &[Moment], from: Moment, to: Moment) -> Range<Moment> {
    let in_window = acknowledged.iter().copied().filter(|moment| (from..to).contains(moment));
    let gap_ends = in_window.chain([to.max(from)]);

    let mut gap_start = from;
    let mut longest = from..from;
    for gap_end in gap_ends {
        if gap_end.0 - gap_start.0 > longest.end.0 - longest.start.0 {
            longest = gap_start..gap_end;
        }
        gap_start = gap_end;
    }
    longest
}

/// Groups the effects by kind of fault.
pub fn by_kind(faults: &[InjectedFault], effects: &[Effect]) -> Vec<KindSummary> {
    let mut kinds: BTreeMap<Kind, Vec<(&InjectedFault, &Effect)>> = BTreeMap::new();
    for (fault, effect) in faults.iter().zip(effects) {
        kinds.entry(fault.kind).or_default().push((fault, effect));
    }

    kinds.into_iter().map(|(kind, faults)| summarize(kind, &faults)).collect()
}

fn summarize(kind: Kind, faults: &[(&InjectedFault, &Effect)]) -> KindSummary {
    let durations = faults.iter().map(|(fault, _)| fault.ended.0 - fault.began.0);
    let gaps: Vec<u64> = faults.iter().map(|(_, effect)| effect.gap_us()).collect();
    let waits: Vec<u64> = faults.iter().map(|(_, effect)| effect.wait_us).collect();
    let recoveries: Option<Vec<u64>> = faults.iter().map(|(_, effect)| effect.recovery_us).collect();

    KindSummary {
        kind,
        times: faults.len(),
        lasted_us: median(durations.collect()),
        gap_worst_us: gaps.iter().copied().max().unwrap_or_default(),
        gap_median_us: median(gaps),
        wait_worst_us: waits.iter().copied().max().unwrap_or_default(),
        wait_median_us: median(waits),
        recovery_worst_us: recoveries.map(|recoveries| recoveries.into_iter().max().unwrap_or_default()),
    }
}

/// The median; of an even number of values, the lower one.
fn median(mut numbers: Vec<u64>) -> u64 {
    numbers.sort_unstable();
    let middle = numbers.len().saturating_sub(1) / 2;
    numbers.get(middle).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(kind: Kind, began: u64, ended: u64) -> InjectedFault {
        InjectedFault { kind, what: String::new(), began: Moment(began), ended: Moment(ended) }
    }

    fn acknowledged(moments: &[u64]) -> Writes {
        Writes { acknowledged: moments.iter().copied().map(Moment).collect(), waits: Vec::new() }
    }

    /// Checks the effects of `faults`, given as start and end. `expected` has the form `from..to recovery`.
    #[track_caller]
    fn check(faults: &[(u64, u64)], moments: &[u64], end: u64, expected: &str) {
        let faults = faults.iter().map(|(began, ended)| fault(Kind::Kill, *began, *ended));
        let faults: Vec<InjectedFault> = faults.collect();
        let effects = effects(&faults, &acknowledged(moments), Moment(end));
        let found = effects.iter().map(|effect| {
            let back = effect.recovery_us.map_or("never".to_owned(), |back| back.to_string());
            format!("{}..{} {back}", effect.from.0, effect.to.0)
        });
        assert_eq!(found.collect::<Vec<_>>().join(", "), expected);
    }

    #[test]
    fn a_gap_is_the_longest_period_without_an_acknowledged_write() {
        check(&[(10, 20)], &[1, 5, 9, 28, 30, 35], 40, "10..28 8");
        check(&[(10, 20)], &[1, 5, 9, 12, 15, 35], 40, "15..35 15");
    }

    #[test]
    fn a_gap_counts_for_the_fault_before_it() {
        check(&[(10, 20), (50, 60)], &[9, 30, 48, 49, 53, 61], 70, "10..30 10, 61..70 1");
        check(&[(10, 20), (50, 60)], &[9, 58, 59], 70, "10..50 38, 59..70 never");
    }

    #[test]
    fn without_recovery_the_gap_lasts_until_the_end() {
        check(&[(10, 20)], &[1, 9], 100, "10..100 never");
        check(&[(10, 20)], &[], 100, "10..100 never");
        check(&[], &[1], 100, "");
    }

    #[test]
    fn effects_of_one_kind_have_a_median_and_a_maximum() {
        let faults = [
            fault(Kind::Kill, 10, 20),
            fault(Kind::Pause, 100, 140),
            fault(Kind::Kill, 200, 230),
            fault(Kind::Kill, 300, 310),
        ];
        let acknowledged = acknowledged(&[9, 25, 99, 150, 199, 260, 299, 305, 311]);
        let effects = effects(&faults, &acknowledged, Moment(312));
        let rows = by_kind(&faults, &effects);
        let kill = &rows[0];
        assert_eq!((kill.kind, kill.times, kill.lasted_us), (Kind::Kill, 3, 10));
        assert_eq!((kill.gap_median_us, kill.gap_worst_us), (60, 74));
        assert_eq!(kill.recovery_worst_us, Some(30));
        assert_eq!((rows[1].kind, rows[1].times), (Kind::Pause, 1));
    }

    #[test]
    fn a_waiting_write_is_reported_even_if_others_succeed() {
        let waits = [(1, 5), (12, 15), (15, 20), (8, 45), (45, 60)];
        let writes = Writes {
            waits: waits.map(|(began, ended)| (Moment(began), Moment(ended))).into(),
            ..acknowledged(&[5, 15, 20, 45, 60])
        };
        let effects = effects(&[fault(Kind::Kill, 10, 20)], &writes, Moment(60));
        assert_eq!((effects[0].gap_us(), effects[0].wait_us), (25, 37));
    }

    #[test]
    fn the_median_of_an_even_number_is_the_lower_value() {
        assert_eq!(median(vec![4, 1, 3, 2]), 2);
        assert_eq!(median(vec![5]), 5);
        assert_eq!(median(Vec::new()), 0);
    }
}
