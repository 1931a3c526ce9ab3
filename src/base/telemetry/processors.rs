//! How many processors this program may use, and how busy they are.
//!
//! Programs on the same machine share them, so their use counts too. With the limit of a control group, it counts only as far
//! as the machine lacks the idle time for that limit. Other programs with `nice` give way, so their time counts as idle.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;

use crate::telemetry::control_groups::{ControlGroups, ProcessorLimit, ReadFile, read_file};
use crate::telemetry::process::{cpu_seconds, nice_ticks};
use crate::types::report::ProcessorUse;

/// What other programs leave is the mean of this many measurements.
const MEASUREMENTS_KEPT: usize = 60;

/// Measures the use of the processors.
#[derive(Debug)]
pub struct Processors {
    measurements: usize,
    groups: ControlGroups,
    /// Oldest first.
    measured: VecDeque<Counts>,
}

/// The use of the processors over the last measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Measurement {
    /// By all programs.
    pub busy_percent: u64,
    pub processors: ProcessorUse,
}

/// What the kernel has counted so far.
#[derive(Debug)]
struct Counts {
    /// The cores on which this program may run.
    cores: usize,
    idle_ticks: u64,
    /// Of all programs with `nice`.
    nice_ticks: u64,
    /// `None` if this program runs without `nice`.
    own_nice_ticks: Option<u64>,
    all_ticks: u64,
    own_s: f64,
    uptime_s: f64,
    limits: Vec<ProcessorLimit>,
}

/// Mean numbers of cores between two moments.
struct Cores {
    allowed: f64,
    own: f64,
    /// What this program could have used in addition.
    spare: f64,
}

impl Processors {
    /// The use is the mean over the time since this many measurements ago, at least one.
    pub fn over(measurements: usize) -> Processors {
        Processors { measurements, groups: ControlGroups::find(&read_file), measured: VecDeque::new() }
    }

    /// Measures now. `None` at the first call, and if the kernel does not report the use.
    pub fn measure(&mut self) -> Option<Measurement> {
        let now = Counts::read(&read_file, self.groups.processor_limits(&read_file))?;
        let measurement = self.measurement(&now);

        if self.measured.len() >= MEASUREMENTS_KEPT {
            self.measured.pop_front();
        }
        self.measured.push_back(now);
        measurement
    }

    /// Like [`Processors::measure`].
    pub fn busy_percent(&mut self) -> Option<u64> {
        Some(self.measure()?.busy_percent)
    }

    fn measurement(&self, now: &Counts) -> Option<Measurement> {
        let recent = now.since(self.measured.get(self.measured.len().saturating_sub(self.measurements))?)?;
        let lasting = self.measured.iter().find_map(|earlier| now.since(earlier))?;

        let millicores = |cores: f64| (cores.min(recent.allowed) * 1_000.0).round() as u64;
        Some(Measurement {
            busy_percent: (100.0 - 100.0 * recent.spare / recent.allowed).round() as u64,
            processors: ProcessorUse {
                allowed_millicores: millicores(recent.allowed),
                available_millicores: millicores(lasting.own + lasting.spare),
                own_millicores: millicores(recent.own),
            },
        })
    }
}

impl Counts {
    fn read(read: ReadFile<'_>, limits: Vec<ProcessorLimit>) -> Option<Counts> {
        let read = |path: &str| read(Path::new(path));
        let mut cores: Vec<CoreTicks> = read("/proc/stat")?.lines().filter_map(CoreTicks::parse).collect();

        let shown: BTreeSet<u32> = cores.iter().map(|core| core.number).collect();
        let mut allowed = read("/proc/self/status")
            .and_then(|status| allowed_cores(&status))
            .unwrap_or_else(|| shown.clone());
        let offline =
            read("/sys/devices/system/cpu/offline").and_then(|list| parse_cores(&list)).unwrap_or_default();
        allowed.retain(|number| !offline.contains(number));

        // lxcfs shows only the cores of the container, numbered from 0. Their numbers then say nothing.
        if allowed.is_subset(&shown) {
            cores.retain(|core| allowed.contains(&core.number));
        }

        let own = read("/proc/self/stat")?;
        Some(Counts {
            cores: cores.len().min(allowed.len()),
            idle_ticks: cores.iter().map(|core| core.idle).sum(),
            nice_ticks: cores.iter().map(|core| core.nice).sum(),
            own_nice_ticks: nice_ticks(&own),
            all_ticks: cores.iter().map(|core| core.all).sum(),
            own_s: cpu_seconds(&own)?,
            uptime_s: read("/proc/uptime")?.split_whitespace().next()?.parse().ok()?,
            limits,
        })
    }

    /// `None` if no time has passed, or the program has got other cores.
    fn since(&self, before: &Counts) -> Option<Cores> {
        let seconds = self.uptime_s - before.uptime_s;
        if seconds <= 0.0 || self.all_ticks <= before.all_ticks || self.cores != before.cores {
            return None;
        }

        let own = (self.own_s - before.own_s) / seconds;
        let own_nice_ticks = self
            .own_nice_ticks
            .zip(before.own_nice_ticks)
            .map_or(0, |(now, earlier)| now.saturating_sub(earlier));
        let idle_ticks = self.idle_ticks.saturating_sub(before.idle_ticks)
            + self.nice_ticks.saturating_sub(before.nice_ticks + own_nice_ticks);
        let idle = self.cores as f64 * idle_ticks as f64 / (self.all_ticks - before.all_ticks) as f64;
        let used_by_group = |limit: &ProcessorLimit| {
            let earlier = before.limits.iter().find(|earlier| earlier.group == limit.group)?;
            Some(limit.busy_us?.saturating_sub(earlier.busy_us?) as f64 / 1e6 / seconds)
        };
        let below_limits =
            self.limits.iter().map(|limit| limit.processors - used_by_group(limit).unwrap_or(own));

        Some(Cores {
            allowed: self.limits.iter().map(|limit| limit.processors).fold(self.cores as f64, f64::min),
            own,
            spare: below_limits.fold(idle, f64::min).max(0.0),
        })
    }
}

struct CoreTicks {
    number: u32,
    idle: u64,
    nice: u64,
    all: u64,
}

impl CoreTicks {
    /// A line of `/proc/stat` has the times of one core: user, nice, system, idle, iowait, irq, softirq, steal.
    fn parse(line: &str) -> Option<CoreTicks> {
        let (number, times) = line.strip_prefix("cpu")?.split_once(' ')?;
        let times: Vec<u64> = times.split_whitespace().take(8).map_while(|time| time.parse().ok()).collect();
        Some(CoreTicks {
            number: number.parse().ok()?,
            idle: times.get(3)? + times.get(4)?,
            nice: *times.get(1)?,
            all: times.iter().sum(),
        })
    }
}

fn allowed_cores(status: &str) -> Option<BTreeSet<u32>> {
    parse_cores(status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?)
}

/// Reads a list such as `0-3,8`.
fn parse_cores(list: &str) -> Option<BTreeSet<u32>> {
    let mut cores = BTreeSet::new();
    for part in list.trim().split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        cores.extend(first.parse::<u32>().ok()?..=last.parse::<u32>().ok()?);
    }
    Some(cores)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The busy percent, and the allowed and available millicores. Core 0 is 90 % busy, cores 1 and 2 are 30 % busy, and this
    /// program uses a fifth of a core. The limit has its cores, and the microseconds that its group uses in a second.
    fn measured(cores: &str, limit: Option<(f64, Option<u64>)>) -> [u64; 3] {
        let at = |second: u64| {
            let core = |number, busy: u64| {
                format!("cpu{number} {} 0 0 {} 0 0 0 0\n", busy * second, (100 - busy) * second)
            };
            let read = |path: &Path| match path.to_str()? {
                "/proc/stat" => {
                    Some(format!("cpu  1 2 3 4 5\n{}{}{}", core(0, 90), core(1, 30), core(2, 30)))
                }
                "/proc/self/status" => Some(format!("Cpus_allowed_list:\t{cores}\n")),
                "/proc/self/stat" => Some(format!("7 (q) S 1 2 3 4 5 6 7 8 9 10 {} 0", 20 * second)),
                "/sys/devices/system/cpu/offline" => Some("16-63\n".to_owned()),
                _ => Some(format!("{second}.00 7.00\n")),
            };
            let limit = limit.map(|(processors, busy_us)| ProcessorLimit {
                group: "/pod".into(),
                processors,
                busy_us: busy_us.map(|busy_us| busy_us * second),
            });
            Counts::read(&read, Vec::from_iter(limit)).unwrap()
        };

        let processors = Processors { measured: [at(1)].into(), ..Processors::over(1) };
        assert_eq!(processors.measurement(&at(1)), None, "no time has passed");
        let Measurement { busy_percent, processors } = processors.measurement(&at(2)).unwrap();
        [busy_percent, processors.allowed_millicores, processors.available_millicores]
    }

    #[test]
    fn only_the_cores_and_the_share_that_the_program_may_use_count() {
        assert_eq!(measured("0,1-2", None), [50, 3_000, 1_700]);
        assert_eq!(measured("0", None), [90, 1_000, 300]);
        assert_eq!(measured("0-2", Some((1.0, Some(300_000)))), [30, 1_000, 900]);
        assert_eq!(measured("0", Some((0.5, Some(200_000)))), [80, 500, 300], "the core lacks the idle time");
        assert_eq!(measured("0-2", Some((0.25, None))), [80, 250, 250], "only its own use is known");
    }

    #[test]
    fn cores_count_also_if_a_container_numbers_them_anew() {
        for cores in ["2-4", "0,4,8", "8-10", "1-15"] {
            assert_eq!(measured(cores, None), [50, 3_000, 1_700], "{cores}");
        }
        assert_eq!(measured("9", None), [50, 1_000, 700], "one core of the container");
        assert_eq!(measured("0,16-63", None), [90, 1_000, 300], "offline cores are no sign of new numbers");
    }

    #[test]
    fn only_the_nice_time_of_other_programs_counts_as_idle() {
        // This program uses 30 % of the only core, and others with `nice` use the rest.
        for (own_nice, user, nice) in [(0, 30, 70), (-5, 30, 70), (10, 0, 100)] {
            let at = |second: u64| {
                let read = |path: &Path| match path.to_str()? {
                    "/proc/stat" => Some(format!("cpu0 {} {} 0 0 0 0 0 0\n", user * second, nice * second)),
                    "/proc/self/stat" => {
                        Some(format!("7 (q) S 1 2 3 4 5 6 7 8 9 10 {} 0 0 0 20 {own_nice}", 30 * second))
                    }
                    "/proc/uptime" => Some(format!("{second}.00 7.00\n")),
                    _ => None,
                };
                Counts::read(&read, Vec::new()).unwrap()
            };

            let processors = Processors { measured: [at(1)].into(), ..Processors::over(1) };
            assert_eq!(processors.measurement(&at(2)).unwrap().busy_percent, 30, "nice {own_nice}");
        }
    }
}
