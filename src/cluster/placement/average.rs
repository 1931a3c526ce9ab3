//! The moving average of a load. Pure.

use std::time::Duration;

use quorate_base::types::report::Load;

/// An average with exponentially decreasing weights. The time before the first value has no weight.
#[derive(Debug, Clone, Copy)]
pub struct MovingAverage {
    time_constant: Duration,
    operations: f64,
    bytes: f64,
    seconds: f64,
}

impl MovingAverage {
    /// The average follows a lasting change by two thirds in this time.
    pub fn over(time_constant: Duration) -> MovingAverage {
        MovingAverage { time_constant, operations: 0.0, bytes: 0.0, seconds: 0.0 }
    }

    /// Adds the load of an interval.
    pub fn add_rate(&mut self, rate: Load, interval: Duration) {
        let seconds = interval.as_secs_f64();
        self.add(rate.operations as f64 * seconds, rate.bytes as f64 * seconds, interval);
    }

    /// Adds an interval, with the totals at its start and at its end.
    pub fn add_rise(&mut self, before: Load, after: Load, interval: Duration) {
        let operations = after.operations.saturating_sub(before.operations);
        self.add(operations as f64, after.bytes.saturating_sub(before.bytes) as f64, interval);
    }

    /// Zero before the first interval.
    pub fn load(self) -> Load {
        let rate = |sum: f64| if self.seconds > 0.0 { (sum / self.seconds).round() as u64 } else { 0 };
        Load { operations: rate(self.operations), bytes: rate(self.bytes) }
    }

    fn add(&mut self, operations: f64, bytes: f64, interval: Duration) {
        let kept = (-interval.div_duration_f64(self.time_constant)).exp();
        self.operations = self.operations * kept + operations;
        self.bytes = self.bytes * kept + bytes;
        self.seconds = self.seconds * kept + interval.as_secs_f64();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_average_begins_with_its_first_interval_and_follows_the_load() {
        let second = Duration::from_secs(1);
        let load = |operations| Load { operations, bytes: 4 * operations };
        let mut average = MovingAverage::over(5 * second);
        assert_eq!(average.load(), load(0));

        average.add_rise(load(500), load(2_500), 2 * second);
        assert_eq!(average.load(), load(1_000));

        (0..60).for_each(|_| average.add_rate(load(100), second));
        assert_eq!(average.load(), load(100));
    }
}
