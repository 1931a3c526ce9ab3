//! The limits on processors and memory that a container or systemd sets, with control groups of version 1 or 2.
//!
//! The limits of all parent groups apply too, as far as they are mounted here. A file that is missing or invalid means
//! that there is no limit. All files are read through an argument, so that tests can supply them.

use std::path::{Component, Path, PathBuf};

/// Returns the text of a file.
pub type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// Version 1 shows "no limit" as a number close to 2^63.
const UNLIMITED_BYTES_MIN: u64 = 1 << 62;
/// A parent with this share of the machine's memory may have all its programs, as `kubepods` has.
const SHARED_PERCENT_MIN: u64 = 70;

/// Reads the files of this machine.
pub fn read_file(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// The groups of this process for each controller: its own one, and then the parents.
#[derive(Debug)]
pub struct ControlGroups {
    cpu: Vec<Group>,
    /// Version 1 counts the processor time with a controller of its own.
    cpuacct: Vec<Group>,
    memory: Vec<Group>,
}

#[derive(Debug)]
struct Group {
    /// The path in its hierarchy.
    name: PathBuf,
    directory: PathBuf,
    version: Version,
}

#[derive(Debug, Clone, Copy)]
enum Version {
    One,
    Two,
}

/// The lowest limit on memory of all groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryLimit {
    pub bytes: u64,
    /// Only parents have limits, and these are near the memory of the machine. So other programs probably share them.
    pub is_shared: bool,
}

/// A group with a limit on processors.
#[derive(Debug, Clone, PartialEq)]
pub struct ProcessorLimit {
    pub group: PathBuf,
    /// How many processors the group may keep busy.
    pub processors: f64,
    /// The processor time of all its processes so far; `None` if the kernel does not count it.
    pub busy_us: Option<u64>,
}

/// How often a limit on processors has made the processes of a group wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Throttling {
    /// The periods of the limit in which the group has run.
    pub periods: u64,
    /// Those in which it has reached the limit.
    pub throttled: u64,
}

impl ControlGroups {
    /// Finds the groups of this process.
    pub fn find(read: ReadFile<'_>) -> ControlGroups {
        let [own, mounts] = ["/proc/self/cgroup", "/proc/self/mountinfo"]
            .map(|path| read(Path::new(path)).unwrap_or_default());
        let [cpu, cpuacct, memory] = ["cpu", "cpuacct", "memory"]
            .map(|controller| groups(&own, &mounts, controller).unwrap_or_default());
        ControlGroups { cpu, cpuacct, memory }
    }

    /// `None` if no group has a limit on memory.
    pub fn memory_limit(&self, machine_bytes: Option<u64>, read: ReadFile<'_>) -> Option<MemoryLimit> {
        let limits_of = |group: &Group| match group.version {
            Version::One => [group.number("memory.limit_in_bytes", read), None],
            // Above `memory.high`, the kernel slows the process down until it is useless.
            Version::Two => [group.number("memory.max", read), group.number("memory.high", read)],
        };
        let (own, parents) = self.memory.split_first()?;
        // With version 1, this includes the parents that are not mounted here.
        let of_hierarchy = own.entry("memory.stat", "hierarchical_memory_limit", read);

        let own_bytes = lowest_limit(limits_of(own));
        let bytes = lowest_limit(parents.iter().flat_map(limits_of).chain([of_hierarchy, own_bytes]))?;

        let is_near_machine = machine_bytes.is_some_and(|all| bytes >= all / 100 * SHARED_PERCENT_MIN);
        Some(MemoryLimit { bytes, is_shared: own_bytes.is_none() && is_near_machine })
    }

    /// All limits on processors. Each one has its own use, because other processes share the limit of a parent.
    pub fn processor_limits(&self, read: ReadFile<'_>) -> Vec<ProcessorLimit> {
        self.cpu.iter().filter_map(|group| self.processor_limit(group, read)).collect()
    }

    /// The counts of the limit that was reached most often. Zero without a limit.
    pub fn throttling(&self, read: ReadFile<'_>) -> Throttling {
        let of_groups = self.cpu.iter().filter_map(|group| {
            let statistics = read(&group.directory.join("cpu.stat"))?;
            let count =
                |name: &str| statistics.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
            Some(Throttling { periods: count("nr_periods ")?, throttled: count("nr_throttled ")? })
        });
        of_groups.max_by_key(|it| (it.throttled, it.periods)).unwrap_or_default()
    }

    fn processor_limit(&self, group: &Group, read: ReadFile<'_>) -> Option<ProcessorLimit> {
        // Without a limit, the quota is `-1` or `max`.
        let (quota_us, period_us, busy_us): (u64, u64, Option<u64>) = match group.version {
            Version::One => (
                group.number("cpu.cfs_quota_us", read)?,
                group.number("cpu.cfs_period_us", read)?,
                self.accounted_us(group, read),
            ),
            Version::Two => {
                let limit = read(&group.directory.join("cpu.max"))?;
                let (quota_us, period_us) = limit.trim().split_once(' ')?;
                let (quota_us, period_us) = (quota_us.parse().ok()?, period_us.parse().ok()?);
                let used = read(&group.directory.join("cpu.stat"))?;
                let busy_us = used.lines().find_map(|line| line.strip_prefix("usage_usec "))?;
                (quota_us, period_us, busy_us.parse().ok())
            }
        };
        let processors = quota_us as f64 / period_us as f64;
        Some(ProcessorLimit { group: group.name.clone(), processors, busy_us })
    }

    fn accounted_us(&self, group: &Group, read: ReadFile<'_>) -> Option<u64> {
        Some(self.cpuacct.iter().find(|it| it.name == group.name)?.number("cpuacct.usage", read)? / 1_000)
    }
}

impl Group {
    fn number(&self, file: &str, read: ReadFile<'_>) -> Option<u64> {
        read(&self.directory.join(file))?.trim().parse().ok()
    }

    /// A number in a file with lines such as `name 7`.
    fn entry(&self, file: &str, name: &str, read: ReadFile<'_>) -> Option<u64> {
        let text = read(&self.directory.join(file))?;
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }
}

fn lowest_limit(limits_bytes: impl IntoIterator<Item = Option<u64>>) -> Option<u64> {
    limits_bytes.into_iter().flatten().filter(|bytes| *bytes < UNLIMITED_BYTES_MIN).min()
}

/// The groups of a controller. In a container, the mount often begins at the container's own group.
fn groups(own: &str, mounts: &str, controller: &str) -> Option<Vec<Group>> {
    let (version, name) = own_group(own, controller)?;
    mounts.lines().find_map(|line| {
        let (root, mount_point) = mount(line, version, controller)?;
        let below = name.strip_prefix(root).ok()?;
        // A group outside of the namespace is not mounted.
        if below.components().any(|part| part == Component::ParentDir) {
            return None;
        }
        let group = |path: &Path| Group { name: root.join(path), directory: mount_point.join(path), version };
        Some(below.ancestors().map(group).collect())
    })
}

/// Reads lines such as `4:cpu,cpuacct:/a` for version 1 and `0::/a` for version 2, which has all other controllers.
fn own_group<'a>(own: &'a str, controller: &str) -> Option<(Version, &'a Path)> {
    let with = |wanted: &str| {
        own.lines().find_map(|line| {
            let (controllers, name) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|it| it == wanted).then_some(Path::new(name))
        })
    };
    with(controller).map(|name| (Version::One, name)).or_else(|| Some((Version::Two, with("")?)))
}

/// The mounted group and its directory, in a line such as `37 36 0:33 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu`.
fn mount<'a>(line: &'a str, version: Version, controller: &str) -> Option<(&'a Path, &'a Path)> {
    let (mounted, system) = line.split_once(" - ")?;
    let (mut mounted, mut system) = (mounted.split(' '), system.split(' '));
    let (kind, options) = (system.next()?, system.nth(1)?);
    let has_controller = match version {
        Version::One => kind == "cgroup" && options.split(',').any(|it| it == controller),
        Version::Two => kind == "cgroup2",
    };
    has_controller.then_some((Path::new(mounted.nth(3)?), Path::new(mounted.next()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_2: (&str, &str) = (
        "/proc/self/mountinfo",
        "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 0:2 / /g rw shared:9 - cgroup2 none rw\n",
    );

    /// The limit on memory, and the processors and their time for each limited group.
    fn limits(files: &[(&str, &str)]) -> (Option<u64>, Vec<(f64, u64)>) {
        let read =
            |path: &Path| files.iter().find(|file| Path::new(file.0) == path).map(|file| file.1.to_owned());
        let groups = ControlGroups::find(&read);
        let processors =
            groups.processor_limits(&read).into_iter().map(|it| (it.processors, it.busy_us.unwrap()));
        (groups.memory_limit(None, &read).map(|limit| limit.bytes), processors.collect())
    }

    #[test]
    fn a_service_has_its_own_limits_and_those_of_its_slice() {
        let found = limits(&[
            VERSION_2,
            ("/proc/self/cgroup", "0::/a.slice/q.service\n"),
            ("/g/a.slice/q.service/cpu.max", "50000 100000\n"),
            ("/g/a.slice/q.service/cpu.stat", "usage_usec 7\nuser_usec 1\n"),
            ("/g/a.slice/q.service/memory.max", "900\n"),
            ("/g/a.slice/cpu.max", "200000 100000\n"),
            ("/g/a.slice/cpu.stat", "usage_usec 9\n"),
            ("/g/a.slice/memory.max", "max\n"),
            ("/g/a.slice/memory.high", "800\n"),
        ]);
        assert_eq!(found, (Some(800), vec![(0.5, 7), (2.0, 9)]));
    }

    #[test]
    fn a_container_with_version_1_has_its_own_group_mounted() {
        let mounts = "1 0 0:1 /docker/c /g/cpuset ro - cgroup cgroup rw,cpuset\n\
                      2 0 0:2 /docker/c /g/cpu ro - cgroup cgroup rw,cpu\n\
                      3 0 0:3 /docker/c /g/cpuacct ro - cgroup cgroup rw,cpuacct\n\
                      4 0 0:4 /docker/c /g/memory ro - cgroup cgroup rw,memory\n\
                      5 0 0:5 / /g/unified ro - cgroup2 cgroup2 rw\n";
        let with = |quota, memory| {
            limits(&[
                ("/proc/self/mountinfo", mounts),
                ("/proc/self/cgroup", "4:memory:/docker/c\n3:cpuacct:/docker/c\n2:cpu:/docker/c\n0::/\n"),
                ("/g/cpu/cpu.cfs_quota_us", quota),
                ("/g/cpu/cpu.cfs_period_us", "100000\n"),
                ("/g/cpuacct/cpuacct.usage", "7000\n"),
                ("/g/memory/memory.limit_in_bytes", memory),
            ])
        };
        assert_eq!(with("150000\n", "512\n"), (Some(512), vec![(1.5, 7)]));
        assert_eq!(with("-1\n", "9223372036854771712\n"), (None, vec![]));
    }

    #[test]
    fn version_1_reports_the_limit_of_a_parent_that_is_not_mounted() {
        let found = limits(&[
            ("/proc/self/mountinfo", "4 0 0:4 /task/c /g ro - cgroup cgroup rw,memory\n"),
            ("/proc/self/cgroup", "4:memory:/task/c\n"),
            ("/g/memory.limit_in_bytes", "9223372036854771712\n"),
            ("/g/memory.stat", "rss 7\nhierarchical_memory_limit 512\nhierarchical_memsw_limit 900\n"),
        ]);
        assert_eq!(found.0, Some(512));
    }

    #[test]
    fn a_container_with_a_namespace_sees_its_limits_at_the_root() {
        let with = |own| limits(&[VERSION_2, ("/proc/self/cgroup", own), ("/g/memory.max", "512\n")]).0;
        assert_eq!([with("0::/\n"), with("0::/../other\n"), with("")], [Some(512), None, None]);
    }

    #[test]
    fn a_limit_near_the_memory_of_the_machine_counts_and_is_shared_unless_the_group_has_its_own() {
        let with = |own: &str, parent: &str| {
            let read = |path: &Path| match path.to_str()? {
                "/proc/self/mountinfo" => Some(VERSION_2.1.to_owned()),
                "/proc/self/cgroup" => Some("0::/kubepods/c\n".to_owned()),
                "/g/kubepods/c/memory.max" => Some(own.to_owned()),
                "/g/kubepods/memory.max" => Some(parent.to_owned()),
                _ => None,
            };
            ControlGroups::find(&read).memory_limit(Some(1_000), &read).unwrap()
        };
        assert_eq!(with("max", "700"), MemoryLimit { bytes: 700, is_shared: true });
        assert_eq!(with("max", "699"), MemoryLimit { bytes: 699, is_shared: false });
        assert_eq!(with("900", "max"), MemoryLimit { bytes: 900, is_shared: false });
        assert_eq!(with("900", "800"), MemoryLimit { bytes: 800, is_shared: false });
    }
}
