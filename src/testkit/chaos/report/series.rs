//! Divides a history into time slices with the number of answers and their latency. Pure.

use quorate_base::types::request::WriteAnswer;

use crate::observed::{Answer, Observed};

/// Minimum length of a slice in microseconds.
const SLICE_US: u64 = 100_000;
/// Maximum number of slices. Long runs have longer slices.
const SLICES_MAX: u64 = 6_000;

/// The answers in one slice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Slice {
    /// Requests with an answer.
    pub(super) answered: u64,
    /// Acknowledged writes, a part of `answered`.
    pub(super) acknowledged: u64,
    /// The 99th percentile of the latency in microseconds; 0 without answers.
    pub(super) p99_us: u64,
}

/// Slices of equal length, from the start of the run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Series {
    /// Length of a slice in microseconds.
    pub(super) slice_us: u64,
    pub(super) slices: Vec<Slice>,
}

impl Series {
    /// Divides the history of a run with this duration.
    pub(super) fn of(history: &[Observed], run_us: u64) -> Series {
        let times = run_us.div_ceil(SLICE_US).div_ceil(SLICES_MAX).max(1);
        let slice_us = SLICE_US * times;
        let count = usize::try_from(run_us.div_ceil(slice_us)).unwrap_or_default();
        let mut slices = vec![Slice::default(); count];
        let mut latencies = vec![Vec::new(); count];
        for observed in history {
            let index = usize::try_from(observed.ended.0 / slice_us).unwrap_or(usize::MAX);
            let is_answered = match &observed.answer {
                Answer::Found(..) | Answer::Scanned { .. } | Answer::Wrote(..) => true,
                Answer::Unknown | Answer::Refused => false,
            };
            let (Some(slice), true) = (slices.get_mut(index), is_answered) else {
                continue;
            };
            slice.answered += 1;
            let done = matches!(&observed.answer, Answer::Wrote(WriteAnswer::Done { .. }, _));
            slice.acknowledged += u64::from(done);
            latencies[index].push(observed.ended.0 - observed.began.0);
        }
        for (slice, latencies) in slices.iter_mut().zip(latencies) {
            slice.p99_us = p99(latencies);
        }
        Series { slice_us, slices }
    }

    /// The highest number of answers in a slice, at least 1.
    pub(super) fn most_answered(&self) -> u64 {
        let all = self.slices.iter().map(|slice| slice.answered);
        all.max().unwrap_or_default().max(1)
    }

    /// The highest latency of a slice in microseconds, at least one millisecond.
    pub(super) fn worst_p99_us(&self) -> u64 {
        let all = self.slices.iter().map(|slice| slice.p99_us);
        all.max().unwrap_or_default().max(1_000)
    }
}

fn p99(mut latencies: Vec<u64>) -> u64 {
    latencies.sort_unstable();
    let index = (latencies.len() * 99).div_ceil(100).saturating_sub(1);
    latencies.get(index).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::model::ANSWERED;
    use crate::observed::{Asked, Moment};
    use quorate_base::types::request::ReadKind;

    fn read(began: u64, ended: u64, answer: Answer) -> Observed {
        Observed {
            client: 0,
            asked: Asked::Get { key: "k".into(), read: ReadKind::Linearizable },
            began: Moment(began),
            ended: Moment(ended),
            answer,
        }
    }

    #[test]
    fn answers_count_in_the_slice_of_their_arrival() {
        let found = Answer::Found(None, ANSWERED);
        let history = [
            read(0, 99_999, found.clone()),
            read(10, 100_000, found.clone()),
            read(100_000, 150_000, Answer::Unknown),
            read(0, 900_000, found),
        ];
        let series = Series::of(&history, 250_000);
        let answered: Vec<u64> = series.slices.iter().map(|slice| slice.answered).collect();
        assert_eq!((series.slice_us, answered), (100_000, vec![1, 1, 0]));
        assert_eq!(series.slices[1].p99_us, 99_990);
    }

    #[test]
    fn long_runs_have_longer_slices() {
        let hours = 3 * 3_600_000_000;
        let series = Series::of(&[], hours);
        assert!(series.slices.len() <= 6_000 && series.slice_us.is_multiple_of(100_000));
        assert_eq!(Series::of(&[], 60_000_000).slices.len(), 600);
    }

    #[test]
    fn the_percentile_excludes_the_slowest_hundredth() {
        assert_eq!(p99((1..=200).collect()), 198);
        assert_eq!((p99(vec![7]), p99(Vec::new())), (7, 0));
    }
}
