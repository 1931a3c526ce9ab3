//! What the answers of other nodes prove about the middle one of all clocks. Pure.
//!
//! A node reads its clock at some moment between a question and the answer. So a measurement gives only bounds, which are
//! a round trip apart. The middle clock is not before the middle of the lower bounds, and not after that of the upper ones.

/// What a clock would have shown when this node started, in microseconds. It changes only if that clock jumps or drifts.
pub(super) type Origin = i64;

/// The origin of a clock is between these two.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bounds {
    pub(super) earliest: Origin,
    pub(super) latest: Origin,
}

impl Bounds {
    pub(super) fn width_us(self) -> u64 {
        self.latest.abs_diff(self.earliest)
    }

    pub(super) fn distance_us(self, origin: Origin) -> u64 {
        self.nearest(origin).abs_diff(origin)
    }

    /// Moves an origin only as far as these bounds prove. So a slow measurement does not spoil the result of a quick one.
    pub(super) fn nearest(self, origin: Origin) -> Origin {
        origin.clamp(self.earliest, self.latest)
    }
}

/// The clock of one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    pub(super) clock: Bounds,
    /// The time that the node uses, if it has measured one.
    pub(super) corrected: Option<Origin>,
}

/// The bounds of the middle clock; `None` without readings.
///
/// Between two middle ones, the time that the nodes have used so far decides, so the clock that has not jumped wins, and
/// all nodes choose the same. Without such a time, the lower clock wins: a timestamp that is too low does no lasting harm.
pub(super) fn middle(readings: &[Reading]) -> Option<Bounds> {
    let earliest = middle_two(readings.iter().map(|reading| reading.clock.earliest))?;
    let latest = middle_two(readings.iter().map(|reading| reading.clock.latest))?;
    let lower = Bounds { earliest: earliest.lower, latest: latest.lower };
    let upper = Bounds { earliest: earliest.upper, latest: latest.upper };

    let used = middle_two(readings.iter().filter_map(|reading| reading.corrected));
    let is_upper_closer = used.is_some_and(|it| upper.distance_us(it.lower) < lower.distance_us(it.lower));
    Some(if is_upper_closer { upper } else { lower })
}

/// Equal for an odd number of values.
struct MiddleTwo {
    lower: Origin,
    upper: Origin,
}

fn middle_two(origins: impl Iterator<Item = Origin>) -> Option<MiddleTwo> {
    let mut origins: Vec<Origin> = origins.collect();
    origins.sort_unstable();

    let upper = *origins.get(origins.len() / 2)?;
    Some(MiddleTwo { lower: origins[(origins.len() - 1) / 2], upper })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Origin = 3_600_000_000;

    /// Pairs of an exactly known clock and the time that its node uses.
    fn chosen(nodes: &[(Origin, Option<Origin>)]) -> Option<Origin> {
        let reading = |(clock, corrected): &(Origin, Option<Origin>)| Reading {
            clock: Bounds { earliest: *clock, latest: *clock },
            corrected: *corrected,
        };
        middle(&nodes.iter().map(reading).collect::<Vec<_>>()).map(|bounds| bounds.earliest)
    }

    #[test]
    fn one_wrong_clock_does_not_move_the_middle_but_most_clocks_do() {
        for wrong in [HOUR, -HOUR, 10_000, -10_000] {
            assert_eq!(chosen(&[(wrong, None), (0, None), (0, None)]), Some(0));
            // The third node is down, and one of the others may have just started.
            assert_eq!(chosen(&[(wrong, Some(0)), (1, Some(0))]), Some(1));
            assert_eq!(chosen(&[(wrong, Some(0)), (1, None)]), Some(1));
            assert_eq!(chosen(&[(wrong, None), (1, Some(0))]), Some(1));
            // All machines were suspended.
            assert_eq!(chosen(&[(wrong, Some(0)), (wrong, Some(0))]), Some(wrong));
        }
        assert_eq!(chosen(&[]), None);
    }

    #[test]
    fn nodes_that_disagree_choose_the_same_of_two_middle_clocks() {
        assert_eq!(chosen(&[(HOUR, None), (0, None)]), Some(0));
        assert_eq!(chosen(&[(HOUR, Some(HOUR)), (0, Some(0))]), Some(0));
        assert_eq!(chosen(&[(0, Some(0)), (HOUR, Some(HOUR))]), Some(0));
    }

    #[test]
    fn a_clock_is_corrected_only_by_what_the_round_trip_proves() {
        let reading = |earliest, latest| Reading { clock: Bounds { earliest, latest }, corrected: None };
        let bounds = middle(&[reading(10_000, 10_000), reading(-100, 100), reading(-300, 200)]).unwrap();
        assert_eq!([10_000, 50, -10_000].map(|origin| bounds.nearest(origin)), [200, 50, -100]);
    }
}
