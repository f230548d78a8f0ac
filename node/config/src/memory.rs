//! Sizes the log's cache and the node's memory budgets by the memory that the process may use.

use std::path::Path;

use skein_node_env::disk;

const CACHE_PART: usize = 128;
const CACHE_BYTES_MIN: usize = 32 << 20;
const CACHE_BYTES_MAX: usize = 1 << 30;

/// The default of one budget: at least room for the largest message, and at most what helps a busy node.
const BUDGET_BYTES_MIN: usize = 32 << 20;
pub(super) const BUDGET_BYTES_MAX: usize = 256 << 20;

/// The budgets without a setting, in halves: Kafka's requests, and one and a half for its answers; AMQP's unfinished
/// messages, and its unread answers; HTTP's bodies; gRPC's large requests.
pub(super) const LISTENER_HALVES: usize = 13;

/// The others: publishes, forwarded publishes, deliveries, and half of one for pages.
const SETTING_HALVES: usize = 7;

/// Returns the machine's memory, or the limit of the process's cgroup; 0 if it is unknown.
pub fn memory_limit_bytes() -> usize {
    Memory::detect().bytes
}

/// The memory that a node may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Memory {
    /// 0 if it is unknown, as outside Linux.
    pub(super) bytes: usize,
}

impl Memory {
    /// Returns the machine's memory, or the limit of the process's cgroup.
    pub(super) fn detect() -> Self {
        Self::read(&|path| disk::read_text(Path::new(path)).ok())
    }

    /// Returns the default of `log.cache_bytes`.
    pub(super) fn cache_bytes(self) -> usize {
        (self.bytes / CACHE_PART).clamp(CACHE_BYTES_MIN, CACHE_BYTES_MAX)
    }

    /// Returns the default of one budget, in whole MiB. With the cache, all take half of the memory. The other half is
    /// for the replicated state, connections and the allocator.
    pub(super) fn budget_bytes(self) -> usize {
        if self.bytes == 0 {
            return BUDGET_BYTES_MAX;
        }
        let half = (self.bytes / 2).saturating_sub(self.cache_bytes()) / (LISTENER_HALVES + SETTING_HALVES);
        ((2 * half) >> 20 << 20).clamp(BUDGET_BYTES_MIN, BUDGET_BYTES_MAX)
    }

    fn read(read: &dyn Fn(&str) -> Option<String>) -> Self {
        let physical = Some(physical_bytes(read)).filter(|bytes| *bytes > 0);
        Self { bytes: physical.into_iter().chain(cgroup_limit(read)).min().unwrap_or(0) }
    }
}

fn physical_bytes(read: &dyn Fn(&str) -> Option<String>) -> usize {
    let total_kib = |path: &str| -> Option<usize> {
        read(path)?.split_once("MemTotal:")?.1.split_whitespace().next()?.parse().ok()
    };
    // The systemd unit hides /proc/meminfo.
    let of_numa_nodes =
        (0..=u16::MAX).map_while(|node| total_kib(&format!("/sys/devices/system/node/node{node}/meminfo")));
    total_kib("/proc/meminfo").unwrap_or_else(|| of_numa_nodes.sum()).saturating_mul(1 << 10)
}

/// Returns the lowest limit of the process's cgroup and its ancestors. A container may see its own as the root.
fn cgroup_limit(read: &dyn Fn(&str) -> Option<String>) -> Option<usize> {
    let mut files = Vec::new();
    for line in read("/proc/self/cgroup")?.lines() {
        let (controllers, own) = line.split_once(':')?.1.split_once(':')?;
        let (mount, names): (_, &[_]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            "memory" => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
            _ => continue,
        };
        for cgroup in Path::new(own).ancestors() {
            files.extend(names.iter().map(|name| format!("{mount}{}", cgroup.join(name).display())));
        }
    }
    files.iter().filter_map(|file| read(file)?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: (&str, &str) = ("/proc/meminfo", "MemTotal:   67108864 kB\nMemFree: 1 kB\n");

    fn cache_mib(files: &[(&str, &str)]) -> usize {
        let read = |path: &str| files.iter().find(|file| file.0 == path).map(|file| file.1.to_owned());
        Memory::read(&read).cache_bytes() >> 20
    }

    #[test]
    fn the_cache_follows_the_memory_within_bounds() {
        assert_eq!(cache_mib(&[]), 32);
        assert_eq!(cache_mib(&[MACHINE]), 512);
        assert_eq!(cache_mib(&[("/proc/meminfo", "MemTotal: 1073741824 kB")]), 1_024);
        let numa_nodes = [
            ("/sys/devices/system/node/node0/meminfo", "Node 0 MemTotal: 8388608 kB"),
            ("/sys/devices/system/node/node1/meminfo", "Node 1 MemTotal: 8388608 kB"),
        ];
        assert_eq!(cache_mib(&numa_nodes), 128);
    }

    #[test]
    fn the_lowest_limit_of_the_cgroups_counts() {
        let own = ("/sys/fs/cgroup/a/b/memory.max", "max\n");
        for (cgroups, file, limit, expected) in [
            ("0::/a/b\n", "/sys/fs/cgroup/a/memory.max", "8589934592\n", 64),
            ("0::/\n", "/sys/fs/cgroup/memory.high", "1073741824\n", 32),
            (
                "5:cpu:/\n4:memory:/pod\n0::/\n",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes",
                "8589934592\n",
                64,
            ),
            ("4:memory:/\n", "/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n", 512),
        ] {
            assert_eq!(
                cache_mib(&[MACHINE, own, ("/proc/self/cgroup", cgroups), (file, limit)]),
                expected,
                "{file}"
            );
        }
    }
}
