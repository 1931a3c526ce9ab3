//! The memory and the cores that this process may use.

use std::path::Path;

use crate::telemetry::control_groups::{ControlGroups, read_file};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resources {
    /// The limit of the container or the systemd unit, or of a parent group.
    pub memory_limit_bytes: Option<u64>,
    /// Whether other programs probably share that limit, as all pods of a machine share that of `kubepods`.
    pub is_limit_shared: bool,
    /// The memory of the machine, which other programs may share; `None` if it is unknown.
    pub machine_bytes: Option<u64>,
    /// At least 1.
    pub cores: usize,
}

impl Resources {
    /// Asks the operating system.
    pub fn find() -> Resources {
        let machine_bytes = read_file(Path::new("/proc/meminfo")).as_deref().and_then(total_bytes);
        let limit = ControlGroups::find(&read_file).memory_limit(machine_bytes, &read_file);
        Resources {
            memory_limit_bytes: limit.map(|limit| limit.bytes),
            is_limit_shared: limit.is_some_and(|limit| limit.is_shared),
            machine_bytes,
            cores: std::thread::available_parallelism().map_or(1, usize::from),
        }
    }

    /// The same with a further limit on memory, which is for this process alone.
    #[must_use]
    pub fn within(self, limit_bytes: Option<u64>) -> Resources {
        Resources {
            memory_limit_bytes: self.memory_limit_bytes.into_iter().chain(limit_bytes).min(),
            is_limit_shared: self.is_limit_shared && limit_bytes.is_none(),
            ..self
        }
    }

    /// The limit or the memory of the machine, whichever is less.
    pub fn memory_bytes(&self) -> Option<u64> {
        self.memory_limit_bytes.into_iter().chain(self.machine_bytes).min()
    }
}

/// Keeps the kernel from giving this process transparent huge pages. The allocator has four arenas for each core, and each would
/// round its memory up to such pages of 2 MiB.
#[cfg(target_os = "linux")]
pub fn refuse_huge_pages() -> std::io::Result<()> {
    Ok(rustix::thread::disable_transparent_huge_pages(true)?)
}

fn total_bytes(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"))?;
    total.trim().parse::<u64>().ok()?.checked_mul(1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_the_machine_is_read_in_kibibytes() {
        assert_eq!(total_bytes("MemTotal:       16384 kB\nMemFree: 1 kB\n"), Some(16 << 20));
        assert_eq!(total_bytes("MemFree: 1 kB\n"), None);
    }
}
