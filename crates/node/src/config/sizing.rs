//! Derives the thread counts and cache sizes that are not configured from the CPUs and memory available.

use env::Resources;

use super::Config;

const MIB: u64 = 1 << 20;

/// The effective thread counts and memory budgets of a controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizing {
    /// Threads of the async runtime, on which requests are served and partitions apply.
    pub worker_threads: usize,
    /// Threads for RocksDB's compactions.
    pub compaction_threads: usize,
    /// Size of the block cache.
    pub cache_bytes: usize,
    /// Size of the cache of frequently read records.
    pub record_cache_bytes: usize,
    /// Total size of the partitions' write buffers.
    pub write_buffers_bytes: usize,
}

impl Sizing {
    /// Takes each setting from `config`, or derives it from `resources` if it is 0.
    pub fn new(config: &Config, resources: Resources) -> Sizing {
        let or = |setting: usize, derived: usize| if setting == 0 { derived } else { setting };
        let memory = |divisor: u64, min_mib: u64, max_mib: u64| {
            ((resources.memory_bytes / MIB / divisor).clamp(min_mib, max_mib) * MIB) as usize
        };
        // A single worker batches best, and on a small host the log writer, flushes and compactions need the rest.
        let workers = if resources.cpus <= 4 {
            1
        } else {
            (resources.cpus / 2).min(16)
        };
        let cache_bytes = or(config.storage.cache_bytes, memory(64, 32, 4096));
        Sizing {
            worker_threads: or(config.node.worker_threads, workers),
            compaction_threads: (resources.cpus / 4).clamp(2, 8),
            cache_bytes,
            record_cache_bytes: (cache_bytes / 4).max(32 << 20),
            write_buffers_bytes: or(config.storage.write_buffers_bytes, memory(256, 96, 1024)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sized(config: &Config, cpus: usize, memory_mib: u64) -> [usize; 5] {
        let memory_bytes = memory_mib * MIB;
        let sizing = Sizing::new(config, Resources { cpus, memory_bytes });
        [
            sizing.worker_threads,
            sizing.compaction_threads,
            sizing.cache_bytes >> 20,
            sizing.record_cache_bytes >> 20,
            sizing.write_buffers_bytes >> 20,
        ]
    }

    #[test]
    fn defaults_grow_with_the_host_within_bounds() {
        let config = Config::default();
        assert_eq!(sized(&config, 1, 0), [1, 2, 32, 32, 96]);
        assert_eq!(sized(&config, 4, 2 << 10), [1, 2, 32, 32, 96]);
        assert_eq!(sized(&config, 16, 64 << 10), [8, 4, 1024, 256, 256]);
        assert_eq!(sized(&config, 192, 2 << 20), [16, 8, 4096, 1024, 1024]);
    }

    #[test]
    fn configured_values_take_precedence() {
        let mut config = Config::default();
        config.node.worker_threads = 1;
        config.storage.cache_bytes = 32 << 20;
        config.storage.write_buffers_bytes = 8 << 20;
        assert_eq!(sized(&config, 16, 64 << 10), [1, 4, 32, 32, 8]);
    }
}
