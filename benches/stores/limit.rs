//! Limits processes to a share of a processor, so that one machine can stand for several.

use std::fs;
use std::path::{Path, PathBuf};

use crate::Failed;

/// Short, because a process that has used its share stops until the period ends.
const PERIOD_US: u64 = 20_000;
const ROOT: &str = "/sys/fs/cgroup";

/// A control group with one process. Drop it after the process has ended.
pub(crate) struct Limit(Vec<PathBuf>);

impl Limit {
    pub(crate) fn new(pid: u32, percent: u64) -> Result<Limit, Failed> {
        let quota = PERIOD_US * percent / 100;
        if is_unified() {
            return Limit::with(pid, &[("cpu.max", format!("{quota} {PERIOD_US}"))]);
        }
        Limit::with(
            pid,
            &[("cpu.cfs_period_us", PERIOD_US.to_string()), ("cpu.cfs_quota_us", quota.to_string())],
        )
    }

    /// The process gets only the time that the others leave.
    pub(crate) fn to_idle_time(pid: u32) -> Result<Limit, Failed> {
        Limit::with(pid, &[("cpu.idle", "1".to_owned())])
    }

    fn with(pid: u32, files: &[(&str, String)]) -> Result<Limit, Failed> {
        // In version 1, a node finds its use of the share with a controller that can have its own hierarchy.
        let controllers: &[&str] = if is_unified() { &[""] } else { &["cpu", "cpuacct"] };
        let mut limit = Limit(Vec::new());
        for controller in controllers {
            let group = Path::new(ROOT).join(controller).canonicalize()?.join(format!("quorate-bench-{pid}"));
            if !limit.0.contains(&group) {
                fs::create_dir(&group)
                    .map_err(|error| format!("create {}: {error}; run this part as root", group.display()))?;
                limit.0.push(group);
            }
        }
        files.iter().try_for_each(|(name, value)| fs::write(limit.0[0].join(name), value))?;
        limit.0.iter().try_for_each(|group| fs::write(group.join("cgroup.procs"), pid.to_string()))?;
        Ok(limit)
    }
}

fn is_unified() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

impl Drop for Limit {
    fn drop(&mut self) {
        for group in &self.0 {
            if let Err(error) = fs::remove_dir(group) {
                eprintln!("remove {}: {error}", group.display());
            }
        }
    }
}
