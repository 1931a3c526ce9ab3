//! Metrics of commands, in the text format of Prometheus.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use quorate_base::env::files::{DiskFiles, Files};

/// The name without `quorate_`, the help text, and the value.
pub(super) type Gauge = (&'static str, &'static str, f64);

/// The newest complete backup: its time in milliseconds since the Unix epoch, its size and its duration.
pub(super) fn of_backup(time_ms: u64, bytes: u64, took: Duration) -> [Gauge; 3] {
    [
        ("backup_timestamp_seconds", "Time of the newest complete backup", time_ms as f64 / 1_000.0),
        ("backup_size_bytes", "Size of the newest complete backup", bytes as f64),
        ("backup_duration_seconds", "Duration of the newest complete backup", took.as_secs_f64()),
    ]
}

pub(super) fn text(gauges: &[Gauge]) -> String {
    let lines = gauges.iter().map(|(name, help, value)| {
        let name = format!("quorate_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}\n")
    });
    lines.collect()
}

/// Replaces the file at once, since it can be read at any time. The reader is another user.
pub(super) fn write(file: &Path, gauges: &[Gauge]) -> io::Result<()> {
    DiskFiles.write_atomically(file, text(gauges).as_bytes())?;
    fs::set_permissions(file, Permissions::from_mode(0o644))
}
