//! How busy the processors are that this program can use. Programs on the same machine share them, so their use counts
//! too. In a container with a limit, the share of that limit counts if it is higher.

use std::collections::VecDeque;
use std::fs;

/// Measures the use of the processors.
#[derive(Debug)]
pub struct Processors {
    measurements: usize,
    /// Oldest first.
    measured: VecDeque<Used>,
}

/// What the kernel has counted so far. All times have the same unit within one field.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Used {
    /// Of all processors of the machine.
    busy: u64,
    all: u64,
    container: Option<Container>,
}

/// Processor time of a container with a limit, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Container {
    busy_us: u64,
    /// What the limit would have permitted since the start of the machine.
    permitted_us: f64,
}

impl Processors {
    /// The percentage is the mean over the time since this many measurements ago, at least one.
    pub fn over(measurements: usize) -> Processors {
        Processors { measurements, measured: VecDeque::new() }
    }

    /// Measures now, and returns the use over the last measurements in percent. `None` at the first call, and if the
    /// kernel does not report it.
    pub fn busy_percent(&mut self) -> Option<u64> {
        let read = |path| fs::read_to_string(path).ok();
        let container = || {
            let (limit, used) = (read("/sys/fs/cgroup/cpu.max")?, read("/sys/fs/cgroup/cpu.stat")?);
            container(&limit, &used, &read("/proc/uptime")?)
        };
        let used = Used { container: container(), ..machine(&read("/proc/stat")?)? };
        let first = self.measured.front().copied();
        if self.measured.len() >= self.measurements {
            self.measured.pop_front();
        }
        self.measured.push_back(used);
        percent(first?, used)
    }
}

/// The first line of `/proc/stat` has the times of all processors: user, nice, system, idle, iowait, irq, softirq, steal.
fn machine(stat: &str) -> Option<Used> {
    let line = stat.lines().next()?.strip_prefix("cpu ")?;
    let times: Vec<u64> = line.split_whitespace().take(8).map_while(|time| time.parse().ok()).collect();
    let all = times.iter().sum();
    let idle = times.get(3)? + times.get(4)?;
    Some(Used { busy: all - idle, all, container: None })
}

/// Reads the files of a control group (version 2). `None` without a limit.
fn container(limit: &str, used: &str, uptime: &str) -> Option<Container> {
    let (quota_us, period_us) = limit.trim().split_once(' ')?;
    let limit = quota_us.parse::<f64>().ok()? / period_us.parse::<f64>().ok()?;
    let busy_us = used.lines().find_map(|line| line.strip_prefix("usage_usec "))?.trim().parse().ok()?;
    let uptime_s: f64 = uptime.split_whitespace().next()?.parse().ok()?;
    Some(Container { busy_us, permitted_us: limit * uptime_s * 1e6 })
}

fn percent(before: Used, now: Used) -> Option<u64> {
    let share = |busy: u64, all: f64| (all > 0.0).then_some(busy as f64 / all);
    let of_machine = share(now.busy.saturating_sub(before.busy), now.all.saturating_sub(before.all) as f64)?;
    let of_container = before.container.zip(now.container).and_then(|(before, now)| {
        share(now.busy_us.saturating_sub(before.busy_us), now.permitted_us - before.permitted_us)
    });
    let highest = of_container.map_or(of_machine, |of_container| of_container.max(of_machine));
    Some((highest.min(1.0) * 100.0).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_use_of_the_machine_and_of_a_limited_container_is_measured() {
        let at = |busy: u64, idle: u64, busy_us: u64, seconds: u64| {
            let stat = format!("cpu  {busy} 0 0 {idle} 0 0 0 0 0 0\ncpu0 1 2\n");
            let used = format!("usage_usec {busy_us}\nuser_usec 1\n");
            let container = container("200000 100000\n", &used, &format!("{seconds}.00 7.00\n"));
            Used { container, ..machine(&stat).unwrap() }
        };
        assert_eq!(percent(at(10, 90, 0, 1), at(40, 160, 0, 2)), Some(30));
        assert_eq!(percent(at(10, 90, 0, 1), at(40, 160, 1_000_000, 2)), Some(50), "one of two processors");
        assert_eq!(percent(at(10, 90, 0, 1), at(10, 90, 0, 1)), None, "no time has passed");
        assert_eq!(container("max 100000\n", "usage_usec 5\n", "1.0 1.0\n"), None);
    }
}
