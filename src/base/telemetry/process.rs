//! Metrics of the process from the kernel, in the Prometheus text format.
//!
//! The names are the same as in all Prometheus client libraries, so that common dashboards work. They are
//! rendered separately because the recorder of the other metrics counts in whole numbers, but processor time
//! has fractions.

use std::fs;

use rustix::process::{Resource, getrlimit};

/// The kernel always reports process times in hundredths of a second.
const TICKS_PER_SECOND: f64 = 100.0;
/// Numbers of the fields in `/proc/self/stat`.
const USER_TIME_FIELD: usize = 14;
const SYSTEM_TIME_FIELD: usize = 15;
const NICE_FIELD: usize = 19;
const START_FIELD: usize = 22;

/// All process metrics. Values that the kernel does not report are left out.
pub fn render() -> String {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let (status, stat) = (read("/proc/self/status"), read("/proc/self/stat"));
    let files = fs::read_dir("/proc/self/fd").ok();
    let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let seconds = |seconds: f64| format!("{seconds:.2}");
    [
        text(
            ("process_cpu_seconds_total", "counter"),
            "User and system time of the process.",
            cpu_seconds(&stat).map(seconds),
        ),
        text(
            ("process_start_time_seconds", "gauge"),
            "Start of the process, in seconds since 1970.",
            start_seconds(&stat, &read("/proc/stat")).map(seconds),
        ),
        text(
            ("process_resident_memory_bytes", "gauge"),
            "Resident memory of the process.",
            resident_bytes(&status),
        ),
        text(
            ("process_open_fds", "gauge"),
            "Open file descriptors of the process.",
            files.map(Iterator::count),
        ),
        text(
            ("process_max_fds", "gauge"),
            "File descriptors that the process may have open.",
            Some(files_max),
        ),
    ]
    .concat()
}

/// The resident memory of the process; `None` if the kernel does not report it.
pub fn memory_bytes() -> Option<u64> {
    resident_bytes(&fs::read_to_string("/proc/self/status").ok()?)
}

fn text((name, kind): (&str, &str), help: &str, value: Option<impl ToString>) -> String {
    let value = value.map(|value| value.to_string());
    value.map_or_else(String::new, |value| {
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
    })
}

pub(super) fn cpu_seconds(stat: &str) -> Option<f64> {
    let ticks = field(stat, USER_TIME_FIELD)? + field(stat, SYSTEM_TIME_FIELD)?;
    Some(ticks as f64 / TICKS_PER_SECOND)
}

/// The ticks of the process that `/proc/stat` counts as `nice`: its user time, if its priority is lowered.
pub(super) fn nice_ticks(stat: &str) -> Option<u64> {
    field(stat, USER_TIME_FIELD).filter(|_| field(stat, NICE_FIELD).is_some_and(|nice| nice > 0))
}

/// The kernel reports the start relative to the boot time in `/proc/stat`.
fn start_seconds(stat: &str, machine: &str) -> Option<f64> {
    let mut lines = machine.lines();
    let boot = lines.find_map(|line| line.strip_prefix("btime "))?;
    let boot: u64 = boot.trim().parse().ok()?;
    Some(boot as f64 + field(stat, START_FIELD)? as f64 / TICKS_PER_SECOND)
}

fn resident_bytes(status: &str) -> Option<u64> {
    let line = status.lines().find(|line| line.starts_with("VmRSS:"))?;
    let kibibytes: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kibibytes * 1024)
}

/// A numeric field after the program's name, which is the second field and can contain spaces. Counted from
/// 1, as in proc(5).
fn field(stat: &str, number: usize) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(number - 3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_files_are_parsed() {
        let status = "Name:\tq\nVmRSS:\t  2048 kB\n";
        assert_eq!(resident_bytes(status), Some(2048 * 1024));
        assert_eq!(resident_bytes("nothing"), None);
        let stat = "7 (a b) c) S 1 2 3 4 5 6 7 8 9 10 250 173 0 0 20 0 1 0 450 9";
        assert_eq!(cpu_seconds(stat), Some(4.23));
        let start = start_seconds(stat, "cpu 1 2\nbtime 1700000000\n");
        assert_eq!(start, Some(1_700_000_004.5));
    }

    #[test]
    fn all_process_metrics_are_rendered() {
        let text = render();
        let value = |name: &str| -> f64 {
            let mut lines = text.lines();
            let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            let value = value.unwrap_or_else(|| panic!("no {name} in\n{text}"));
            value.parse().unwrap()
        };
        assert!(value("process_max_fds") >= value("process_open_fds"));
        assert!(value("process_resident_memory_bytes") > 0.0);
        assert!(value("process_cpu_seconds_total") >= 0.0);
        assert!(value("process_start_time_seconds") > 1_700_000_000.0);
    }
}
