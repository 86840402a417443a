//! The CPUs and memory that this process may use.

use std::path::Path;

/// The CPUs and memory available to a process, after the limits of its cgroups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resources {
    /// The number of CPUs, after the affinity mask and the CPU quota.
    pub cpus: usize,
    /// The host's memory or the lowest cgroup limit, whichever is less. 0 if it is unknown.
    pub memory_bytes: u64,
}

impl Resources {
    /// Reads the resources of this process.
    pub fn detect() -> Resources {
        Resources {
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: memory_bytes(&|path| std::fs::read_to_string(path).ok()).unwrap_or(0),
        }
    }
}

fn memory_bytes(read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo"))?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let mut lowest = total.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024;
    // Each line is `id:controllers:path`. The list of controllers is empty for cgroup v2.
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (mount, file) = match fields.next() {
            Some("") => ("/sys/fs/cgroup", "memory.max"),
            Some(names) if names.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        // The limits of the ancestors apply too. A container may see its own cgroup mounted as the root.
        let own = Path::new(fields.next().unwrap_or_default().trim_start_matches('/'));
        for cgroup in own.ancestors() {
            let limit = read(&Path::new(mount).join(cgroup).join(file));
            lowest = lowest.min(
                limit
                    .and_then(|text| text.trim().parse().ok())
                    .unwrap_or(u64::MAX),
            );
        }
    }
    Some(lowest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory_with(cgroups: &str, limits: &[(&str, &str)]) -> Option<u64> {
        let system = [
            ("/proc/meminfo", "MemTotal:        8 kB\nMemFree:  1 kB\n"),
            ("/proc/self/cgroup", cgroups),
        ];
        memory_bytes(&|path| {
            let found = system
                .iter()
                .chain(limits)
                .find(|(name, _)| path == Path::new(name));
            found.map(|(_, text)| text.to_string())
        })
    }

    #[test]
    fn lowest_limit_applies() {
        let own = ("/sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(memory_with("0::/a/b\n", &[own]), Some(8192));
        let parent = ("/sys/fs/cgroup/a/memory.max", "4096\n");
        assert_eq!(memory_with("0::/a/b\n", &[own, parent]), Some(4096));
        let v1 = "5:cpu,cpuacct:/other\n4:memory:/docker/1\n";
        let root = "/sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(memory_with(v1, &[(root, "1000\n")]), Some(1000));
        assert_eq!(memory_with(v1, &[(root, "9223372036854771712\n")]), Some(8192));
        assert_eq!(memory_bytes(&|_| None), None);
    }

    #[test]
    fn detects_the_resources_of_this_process() {
        let resources = Resources::detect();
        assert!(resources.memory_bytes > 64 << 20, "{resources:?}");
    }
}
