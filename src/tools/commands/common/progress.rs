//! Progress of long commands: a bar on a terminal, otherwise a line every few seconds.

use std::time::Duration;

use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use tokio::time::Instant;

use crate::commands::common::environment::Environment;
use crate::commands::common::render::counted;

/// Interval between two lines without a terminal.
pub(crate) const LINE_INTERVAL: Duration = Duration::from_secs(5);
const BAR: &str = "{elapsed_precise} [{bar:30}] {bytes}/{total_bytes} {msg}, {eta} left";
const BAR_WITHOUT_END: &str = "{elapsed_precise} {spinner} {bytes} {msg}";
const BAR_OF_TIME: &str = "{elapsed_precise} [{bar:20}] {msg}";
const BAR_OF_STEPS: &str = "{elapsed_precise} [{bar:30}] {pos}/{len}, {eta} left";

/// Progress in records and bytes.
pub struct Progress<'a> {
    environment: &'a Environment,
    /// What is done with the records, such as `imported`.
    action: &'static str,
    bar: Option<ProgressBar>,
    bytes_total: Option<u64>,
    records: u64,
    bytes: u64,
    started: Instant,
    shown: Instant,
}

impl<'a> Progress<'a> {
    /// Starts at zero. `bytes_total` is `None` if the total is unknown.
    pub fn start(environment: &'a Environment, action: &'static str, bytes_total: Option<u64>) -> Self {
        let now = Instant::now();
        Progress {
            environment,
            action,
            bar: environment.stderr_is_terminal.then(|| bar(bytes_total)),
            bytes_total,
            records: 0,
            bytes: 0,
            started: now,
            shown: now,
        }
    }

    /// Counts finished records and bytes, and shows them from time to time.
    pub fn advance(&mut self, records: u64, bytes: u64) {
        self.records += records;
        self.bytes += bytes;
        if let Some(bar) = &self.bar {
            bar.set_position(self.bytes);
            let records = counted(self.records, "record");
            bar.set_message(format!("{records}, {:.0}/s", self.rate()));
            return;
        }
        if self.shown.elapsed() >= LINE_INTERVAL {
            self.shown = Instant::now();
            self.environment.notify(self.line());
        }
    }

    /// Finished records.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Finished bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Time since the start.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Removes the bar, so that other text can be printed.
    pub fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }

    /// The result in one sentence.
    pub fn summary(&self) -> String {
        let action = self.action;
        let records = counted(self.records, "record");
        let bytes = HumanBytes(self.bytes);
        let seconds = self.elapsed().as_secs_f64();
        let rate = self.rate();
        format!("{action} {records}, {bytes} in {seconds:.1} s ({rate:.0}/s)")
    }

    fn line(&self) -> String {
        let summary = self.summary();
        let Some(left) = self.left() else {
            return summary;
        };
        let seconds = left.as_secs();
        let percent = 100 * self.bytes / self.bytes_total.unwrap_or(1).max(1);
        format!("{summary}, {percent} %, {seconds} s left")
    }

    fn left(&self) -> Option<Duration> {
        let total = self.bytes_total?;
        if self.bytes == 0 {
            return None;
        }
        let todo = total.saturating_sub(self.bytes) as f64 / self.bytes as f64;
        Some(self.elapsed().mul_f64(todo))
    }

    fn rate(&self) -> f64 {
        self.records as f64 / self.elapsed().as_secs_f64().max(0.001)
    }
}

/// Progress in a known number of steps.
pub struct Steps<'a> {
    environment: &'a Environment,
    /// What is done in each step, such as `split`.
    action: &'static str,
    bar: Option<ProgressBar>,
    total: u64,
    done: u64,
    shown: Instant,
}

impl<'a> Steps<'a> {
    /// Starts at zero.
    pub fn start(environment: &'a Environment, action: &'static str, total: u64) -> Self {
        let bar = || {
            let style = ProgressStyle::with_template(BAR_OF_STEPS);
            let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
            ProgressBar::new(total).with_style(style)
        };
        Steps {
            environment,
            action,
            bar: environment.stderr_is_terminal.then(bar),
            total,
            done: 0,
            shown: Instant::now(),
        }
    }

    /// Counts one finished step, and shows it from time to time.
    pub fn advance(&mut self) {
        self.advance_by(1);
    }

    /// Calls a function that prints, and draws the bar again below its text.
    pub fn hidden<T>(&self, print: impl FnOnce() -> T) -> T {
        match &self.bar {
            Some(bar) => bar.suspend(print),
            None => print(),
        }
    }

    /// Like [`Steps::advance`], for any number of steps.
    pub fn advance_by(&mut self, steps: u64) {
        self.done += steps;
        if let Some(bar) = &self.bar {
            bar.set_position(self.done);
        } else if self.shown.elapsed() >= LINE_INTERVAL {
            self.shown = Instant::now();
            let Steps { action, done, total, .. } = self;
            self.environment.notify(format!("{action} {done} of {total}"));
        }
    }

    /// Removes the bar, so that other text can be printed.
    pub fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Progress of a command with a known duration. A line describes the current activity.
pub struct TimedProgress<'a> {
    environment: &'a Environment,
    bar: Option<ProgressBar>,
    shown: Option<Instant>,
}

impl<'a> TimedProgress<'a> {
    /// Starts at zero of `total`.
    pub fn start(environment: &'a Environment, total: Duration) -> Self {
        let bar = || {
            let style = ProgressStyle::with_template(BAR_OF_TIME);
            let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
            ProgressBar::new(total.as_secs()).with_style(style)
        };
        TimedProgress { environment, bar: environment.stderr_is_terminal.then(bar), shown: None }
    }

    /// Updates the time that has passed, and shows the line from time to time.
    pub fn show(&mut self, passed: Duration, line: &str) {
        if let Some(bar) = &self.bar {
            bar.set_position(passed.as_secs());
            bar.set_message(line.to_owned());
        } else if self.shown.is_none_or(|shown| shown.elapsed() >= LINE_INTERVAL) {
            self.shown = Some(Instant::now());
            self.environment.notify(format!("{} s: {line}", passed.as_secs()));
        }
    }

    /// Removes the bar, so that other text can be printed.
    pub fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Progress as a number of remaining items, which may also rise.
pub struct Countdown<'a> {
    environment: &'a Environment,
    bar: Option<ProgressBar>,
    /// The largest number so far.
    most: u64,
    shown: Option<Instant>,
}

impl<'a> Countdown<'a> {
    /// Starts without a number.
    pub fn start(environment: &'a Environment) -> Self {
        let bar = || {
            let style = ProgressStyle::with_template(BAR_OF_TIME);
            let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
            ProgressBar::new(0).with_style(style)
        };
        Countdown { environment, bar: environment.stderr_is_terminal.then(bar), most: 0, shown: None }
    }

    /// Updates the remaining number, and shows the line from time to time.
    pub fn show(&mut self, left: u64, line: &str) {
        self.most = self.most.max(left);
        if let Some(bar) = &self.bar {
            bar.set_length(self.most);
            bar.set_position(self.most - left);
            bar.set_message(line.to_owned());
        } else if self.shown.is_none_or(|shown| shown.elapsed() >= LINE_INTERVAL) {
            self.shown = Some(Instant::now());
            self.environment.notify(line);
        }
    }

    /// Prints a message above the bar.
    pub fn notify(&self, line: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| self.environment.notify(line)),
            None => self.environment.notify(line),
        }
    }

    /// Removes the bar, so that other text can be printed.
    pub fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn bar(bytes_total: Option<u64>) -> ProgressBar {
    let (bar, template) = match bytes_total {
        Some(total) => (ProgressBar::new(total), BAR),
        None => (ProgressBar::new_spinner(), BAR_WITHOUT_END),
    };
    let style = ProgressStyle::with_template(template);
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_templates_are_valid() {
        for template in [BAR, BAR_WITHOUT_END, BAR_OF_STEPS, BAR_OF_TIME] {
            assert!(ProgressStyle::with_template(template).is_ok(), "{template}");
        }
    }
}
