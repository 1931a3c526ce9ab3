//! How busy the processors are that this program can use. Programs on the same machine share them, so their use counts
//! too. In a control group with a limit, the share of that limit counts if it is higher.

use std::collections::VecDeque;
use std::path::Path;

use crate::telemetry::control_groups::{ControlGroups, ProcessorLimit, read_file};

/// Measures the use of the processors.
#[derive(Debug)]
pub struct Processors {
    measurements: usize,
    groups: ControlGroups,
    /// Oldest first.
    measured: VecDeque<Used>,
}

/// What the kernel has counted so far.
#[derive(Debug, Clone, Default, PartialEq)]
struct Used {
    /// Ticks of all processors of the machine.
    busy: u64,
    all: u64,
    uptime_s: f64,
    limits: Vec<ProcessorLimit>,
}

impl Processors {
    /// The percentage is the mean over the time since this many measurements ago, at least one.
    pub fn over(measurements: usize) -> Processors {
        Processors { measurements, groups: ControlGroups::find(&read_file), measured: VecDeque::new() }
    }

    /// Measures now, and returns the use over the last measurements in percent. `None` at the first call, and if the
    /// kernel does not report it.
    pub fn busy_percent(&mut self) -> Option<u64> {
        let (stat, uptime) = (read_file(Path::new("/proc/stat"))?, read_file(Path::new("/proc/uptime"))?);
        let used = Used { limits: self.groups.processor_limits(&read_file), ..machine(&stat, &uptime)? };
        let percent = self.measured.front().and_then(|first| percent(first, &used));
        if self.measured.len() >= self.measurements {
            self.measured.pop_front();
        }
        self.measured.push_back(used);
        percent
    }
}

/// The first line of `/proc/stat` has the times of all processors: user, nice, system, idle, iowait, irq, softirq, steal.
fn machine(stat: &str, uptime: &str) -> Option<Used> {
    let line = stat.lines().next()?.strip_prefix("cpu ")?;
    let times: Vec<u64> = line.split_whitespace().take(8).map_while(|time| time.parse().ok()).collect();
    let all = times.iter().sum();
    let idle = times.get(3)? + times.get(4)?;
    let uptime_s = uptime.split_whitespace().next()?.parse().ok()?;
    Some(Used { busy: all - idle, all, uptime_s, limits: Vec::new() })
}

fn percent(before: &Used, now: &Used) -> Option<u64> {
    let share = |busy: u64, all: f64| (all > 0.0).then_some(busy as f64 / all);
    let of_machine = share(now.busy.saturating_sub(before.busy), now.all.saturating_sub(before.all) as f64)?;
    let passed_us = (now.uptime_s - before.uptime_s) * 1e6;
    let of_groups = now.limits.iter().filter_map(|limit| {
        let earlier = before.limits.iter().find(|earlier| earlier.group == limit.group)?;
        share(limit.busy_us.saturating_sub(earlier.busy_us), limit.processors * passed_us)
    });
    Some((of_groups.fold(of_machine, f64::max).min(1.0) * 100.0).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_use_of_the_machine_and_of_a_limited_container_is_measured() {
        let at = |busy: u64, idle: u64, busy_us: u64, seconds: u64| {
            let stat = format!("cpu  {busy} 0 0 {idle} 0 0 0 0 0 0\ncpu0 1 2\n");
            let limit = |group: &str, processors| ProcessorLimit { group: group.into(), processors, busy_us };
            let limits = vec![limit("/pod/node", 4.0), limit("/pod", 2.0)];
            Used { limits, ..machine(&stat, &format!("{seconds}.00 7.00\n")).unwrap() }
        };
        assert_eq!(percent(&at(10, 90, 0, 1), &at(40, 160, 0, 2)), Some(30));
        assert_eq!(percent(&at(10, 90, 0, 1), &at(40, 160, 1_000_000, 2)), Some(50), "one of two processors");
        assert_eq!(percent(&at(10, 90, 0, 1), &at(10, 90, 0, 1)), None, "no time has passed");
    }
}
