//! Limits processes to a share of a processor, so that one machine can stand for several.

use std::fs;
use std::path::{Path, PathBuf};

use crate::Failed;

/// Short, because a process that has used its share stops until the period ends.
const PERIOD_US: u64 = 20_000;
const ROOT: &str = "/sys/fs/cgroup";

/// A control group with one process. Drop it after the process has ended.
pub(crate) struct Limit(PathBuf);

impl Limit {
    pub(crate) fn new(pid: u32, percent: u64) -> Result<Limit, Failed> {
        let is_unified = Path::new(ROOT).join("cgroup.controllers").exists();
        let group =
            Path::new(ROOT).join(if is_unified { "" } else { "cpu" }).join(format!("quorate-bench-{pid}"));
        fs::create_dir(&group)
            .map_err(|error| format!("create {}: {error}; run this part as root", group.display()))?;
        let (limit, quota) = (Limit(group), PERIOD_US * percent / 100);
        if is_unified {
            fs::write(limit.0.join("cpu.max"), format!("{quota} {PERIOD_US}"))?;
        } else {
            fs::write(limit.0.join("cpu.cfs_period_us"), PERIOD_US.to_string())?;
            fs::write(limit.0.join("cpu.cfs_quota_us"), quota.to_string())?;
        }
        fs::write(limit.0.join("cgroup.procs"), pid.to_string())?;
        Ok(limit)
    }
}

impl Drop for Limit {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("remove {}: {error}", self.0.display());
        }
    }
}
