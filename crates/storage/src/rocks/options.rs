//! Store options and the RocksDB settings derived from them. See `docs/benchmarks.md` for measurements.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rocksdb::{
    BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Env, LogLevel, LruCacheOptions,
    WriteBufferManager,
};

use super::compaction_throttle::CompactionThrottle;
use super::record_cache::CacheBudget;
use super::value_cache::ValueCache;
use super::{blobs, reclaim};
use crate::lock::{self, DirLock};
use crate::{CallbackDispatcher, LogOwner, WriteCallback, corrupt};

/// Points at which tests can inject a crash, an error or a delay. A crash at each leaves a different state on
/// disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailPoint {
    /// The log writer has built a batch but has not started writing it.
    LogBeforeSync,
    /// The batch is durable, but no callback has run.
    LogAfterSync,
    /// A state commit is about to be applied.
    BeforeCommit,
    /// A state commit was applied, in memory only.
    AfterCommit,
    /// A new generation is complete and open, but the marker still points to the old one.
    BeforeMarker,
    /// The marker points to the new generation, and the old one still exists.
    AfterMarker,
}

/// Maximum number of tables that the log keeps open.
pub const LOG_FILES: usize = 256;
/// Maximum number of tables and blob files that one partition keeps open. Each flush of history adds a blob file.
pub const STATE_FILES: usize = 192;

/// Niceness of compaction threads relative to the threads that serve requests. Under CPU contention a
/// compaction gets about a tenth of a core, so requests go first and compaction still keeps up. With a
/// smaller share, tables could pile up until writes stall (docs/design/storage.md).
const COMPACTION_NICENESS: i32 = 10;

/// Number of level-0 tables that triggers a compaction of a partition, regardless of their size.
pub(super) const L0_COMPACTION_TRIGGER: i32 = 16;
/// The same for its history. Those tables hold only keys, and a compaction is what finds the dead values.
const HISTORY_COMPACTION_TRIGGER: i32 = 8;

/// The size of level 0 that triggers a compaction of a partition, and the target size of the level that receives it.
pub(super) const STATE_LEVEL_BASE_BYTES: u64 = 128 << 20;

/// Number of old versions of a record that a scan steps over before it seeks past them. A seek searches every level-0
/// table, and each of those may hold a version of a frequently written record, so RocksDB's default of 8 is too low.
const MAX_VERSIONS_BEFORE_SEEK: u64 = 2 * L0_COMPACTION_TRIGGER as u64;

/// Blob values get this fraction of [`Options::cache_bytes`], in a cache of their own. History compaction reads each value
/// just before it deletes it, and in a shared cache those would displace the blocks that are in use.
const BLOB_CACHE_DIVISOR: usize = 8;

/// Drops the cached blocks of the tables that a compaction replaced, which would otherwise fill the cache. RocksDB
/// names this value as its likely future default.
const UNCACHE_OBSOLETE_TABLES: &str = "uncache_aggressiveness=300";

/// Limits a compaction to about 25 MB/s, in bursts shorter than a request (docs/design/storage.md).
pub(super) const COMPACTION_THROTTLE: CompactionThrottle = CompactionThrottle {
    chunk_bytes: 32 << 10,
    pause_micros: 1000,
    max_l0_tables: L0_COMPACTION_TRIGGER as u64 + 1,
    max_pending_bytes: 512 << 20,
};

/// Called at each [`FailPoint`] on the thread doing the work. Returning an error simulates a disk error, and
/// blocking simulates a slow disk.
pub type FailPointHook = Arc<dyn Fn(FailPoint) -> io::Result<()> + Send + Sync>;

/// Options for both stores. The defaults suit three nodes with up to a few hundred partitions.
#[derive(Clone)]
pub struct Options {
    /// Expected owner of the log. A log with a different owner is rejected. Default: not checked.
    pub owner: Option<LogOwner>,
    /// Size of one log memtable. Default: 16 MiB. Larger means fewer flushes but slower crash recovery.
    pub log_buffer_bytes: usize,
    /// Size of one partition memtable. Default: 24 MiB. Larger means fewer flushes but more Raft log to
    /// replay after a crash.
    pub state_buffer_bytes: usize,
    /// Total size of all partitions' memtables. Default: 96 MiB. Too small a value causes many small flushes.
    pub state_buffers_bytes: usize,
    /// Size of the caches of blocks and blob values, which all partitions share. Default: 96 MiB.
    pub cache_bytes: usize,
    /// Total size of all partitions' caches of frequently read records. The cache of values gets as much again.
    /// Default: 32 MiB.
    pub record_cache_bytes: usize,
    /// Number of compaction threads. Flushes get half as many. Default: 2.
    pub background_threads: i32,
    /// Runs the callbacks of a completed log batch. Default: the log writer thread runs them.
    pub dispatch: Option<CallbackDispatcher>,
    /// Test hook. Default: none.
    pub fail_point: Option<FailPointHook>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            owner: None,
            log_buffer_bytes: 16 << 20,
            state_buffer_bytes: 24 << 20,
            state_buffers_bytes: 96 << 20,
            cache_bytes: 96 << 20,
            record_cache_bytes: 32 << 20,
            background_threads: 2,
            dispatch: None,
            fail_point: None,
        }
    }
}

impl Options {
    pub(super) fn fail_point(&self, step: FailPoint) -> io::Result<()> {
        self.fail_point.as_ref().map_or(Ok(()), |probe| probe(step))
    }

    pub(super) fn dispatch(&self, finished: Vec<(WriteCallback, io::Result<()>)>) {
        match &self.dispatch {
            Some(finish) => finish(finished),
            None => finished.into_iter().for_each(|(done, result)| done(result)),
        }
    }

    /// Settings common to the log and the partitions: few threads, few files and a quiet info log.
    fn base(&self, mut db: rocksdb::Options, env: &Env) -> rocksdb::Options {
        db.set_env(env);
        db.set_max_background_jobs(3);
        db.set_max_file_opening_threads(1);
        db.set_keep_log_file_num(1);
        db.set_log_level(LogLevel::Warn);
        db.set_stats_dump_period_sec(0);
        db.set_stats_persist_period_sec(0);
        db.set_skip_stats_update_on_db_open(true);
        db.set_paranoid_checks(true);
        // The default reserves 4 MiB of disk for each database, and a node may have a thousand.
        db.set_manifest_preallocation_size(32 << 10);
        // Otherwise a table is written back in one burst when it is finished, which stalls log syncs.
        db.set_bytes_per_sync(512 << 10);
        COMPACTION_THROTTLE.set(&mut db);
        db
    }

    /// Settings for the log, which is written once, rarely read and soon purged. Compression is off. Three
    /// memtables are merged per flush, because most entries are purged before they need to reach a table.
    ///
    /// Each write is synced before the next starts, so a crash can tear only the last record of the
    /// write-ahead log, which was never acknowledged. `TolerateCorruptedTailRecords` drops a truncated last
    /// record and rejects corruption anywhere else, whereas `PointInTime` would silently drop everything
    /// after it. It also rejects a last record with missing pages in the middle; the `tail` module handles
    /// that case.
    ///
    /// Full write-ahead log files are tracked in the manifest so that a missing one is detected. Unless they
    /// are closed in the background, RocksDB records them again on every later sync, which doubles the number
    /// of syncs.
    pub(super) fn log(&self, env: &Env) -> io::Result<rocksdb::Options> {
        // The `rocksdb` crate has no setter for this option.
        let named =
            rocksdb::Options::default().get_options_from_string("background_close_inactive_wals=true");
        let mut db = self.base(named.map_err(io::Error::other)?, env);
        db.set_write_buffer_size(self.log_buffer_bytes);
        db.set_max_write_buffer_number(4);
        db.set_min_write_buffer_number_to_merge(3);
        db.set_arena_block_size(1 << 20);
        db.set_max_open_files(LOG_FILES as i32);
        db.set_compression_type(DBCompressionType::None);
        db.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
        db.set_track_and_verify_wals_in_manifest(true);
        db.set_wal_bytes_per_sync(0);
        db.set_target_file_size_base(64 << 20);
        db.set_max_bytes_for_level_base(256 << 20);
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&Cache::new_lru_cache(8 << 20));
        table.set_block_size(16 << 10);
        table.set_format_version(5);
        db.set_block_based_table_factory(&table);
        Ok(db)
    }
}

/// Resources shared by all partitions on a node.
pub(super) struct PartitionResources {
    pub(super) options: Options,
    env: Env,
    /// The settings that the `rocksdb` crate has no setters for. Parsing them for each partition would slow restarts.
    named: rocksdb::Options,
    cache: Cache,
    blob_cache: Cache,
    buffers: WriteBufferManager,
    pub(super) cache_budget: Arc<CacheBudget>,
    pub(super) values: ValueCache,
    _lock: DirLock,
}

impl PartitionResources {
    pub(super) fn new(options: Options, lock: DirLock) -> io::Result<PartitionResources> {
        let env = environment(&options)?;
        let blob_cache_bytes = options.cache_bytes / BLOB_CACHE_DIVISOR;
        // Memtables are charged to the block cache, so memory they do not use is available for blocks.
        let mut cache_options = LruCacheOptions::default();
        cache_options.set_capacity(options.cache_bytes - blob_cache_bytes + options.state_buffers_bytes);
        // With the default 64 shards, full memtables can leave a shard without space for a single filter, and
        // every read then loads the filter from its file.
        cache_options.set_num_shard_bits(2);
        let cache = Cache::new_lru_cache_opts(&cache_options);
        let buffers = WriteBufferManager::new_write_buffer_manager_with_cache(
            options.state_buffers_bytes,
            false,
            cache.clone(),
        );
        let named = [reclaim::NO_BOTTOMMOST_REWRITES, UNCACHE_OBSOLETE_TABLES].join(";");
        let named = rocksdb::Options::default().get_options_from_string(named);
        Ok(PartitionResources {
            named: named.map_err(io::Error::other)?,
            cache_budget: Arc::new(CacheBudget::new(options.record_cache_bytes)),
            values: ValueCache::new(options.record_cache_bytes),
            options,
            env,
            cache,
            blob_cache: Cache::new_lru_cache(blob_cache_bytes),
            buffers,
            _lock: lock,
        })
    }

    /// Settings for a partition. It uses no write-ahead log. Atomic flushes keep the data and the
    /// applied position consistent.
    ///
    /// A level-0 table is compacted together with every table that overlaps it. A high trigger makes such
    /// compactions rarer, and Bloom filters keep point reads from searching each table. Every snapshot
    /// flushes a table, however little changed, and the first snapshot after a compaction has to upload
    /// everything. So up to 16 small tables may accumulate, while large ones trigger a compaction by size
    /// (docs/design/storage.md).
    fn partition_options(&self, create: bool) -> rocksdb::Options {
        let mut db = self.options.base(self.named.clone(), &self.env);
        db.create_if_missing(create);
        db.set_error_if_exists(create);
        db.set_atomic_flush(true);
        db.set_write_buffer_size(self.options.state_buffer_bytes);
        db.set_max_write_buffer_number(3);
        db.set_level_zero_file_num_compaction_trigger(L0_COMPACTION_TRIGGER);
        db.set_max_bytes_for_level_base(STATE_LEVEL_BASE_BYTES);
        db.set_level_zero_slowdown_writes_trigger(28);
        db.set_max_sequential_skip_in_iterations(MAX_VERSIONS_BEFORE_SEEK);
        db.set_arena_block_size(64 << 10);
        db.set_max_open_files(STATE_FILES as i32);
        db.set_table_cache_num_shard_bits(0);
        // Freshly flushed tables are rewritten soon, so compressing them is wasted work.
        db.set_compression_per_level(&[DBCompressionType::None, DBCompressionType::Lz4]);
        db.set_write_buffer_manager(&self.buffers);
        db.set_level_compaction_dynamic_level_bytes(true);
        db
    }

    /// Settings for an open partition.
    pub(super) fn state_options(&self, create: bool, has_blobs: bool) -> rocksdb::Options {
        let mut db = self.partition_options(create);
        blobs::configure(&mut db, has_blobs, &self.blob_cache);
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        table.set_cache_index_and_filter_blocks(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        table.set_bloom_filter(10.0, false);
        table.set_block_size(8 << 10);
        table.set_format_version(5);
        db.set_block_based_table_factory(&table);
        db
    }

    /// Settings for the column family of an open partition's history.
    pub(super) fn history_options(&self) -> rocksdb::Options {
        let mut family = self.state_options(false, true);
        family.set_min_blob_size(blobs::MIN_HISTORY_BLOB_BYTES);
        family.set_level_zero_file_num_compaction_trigger(HISTORY_COMPACTION_TRIGGER);
        family
    }

    /// Settings for a checkpoint, which is read in order to verify it. The block cache is disabled: the
    /// checkpoint shares its files with an open partition, and cached blocks would hide corruption on disk.
    pub(super) fn checkpoint_options(&self) -> rocksdb::Options {
        let mut db = self.partition_options(false);
        let mut table = BlockBasedOptions::default();
        table.disable_cache();
        db.set_block_based_table_factory(&table);
        db
    }
}

/// Configures RocksDB's thread pools. They are process-wide, so the log and all partitions share them.
pub(super) fn environment(options: &Options) -> io::Result<Env> {
    let mut env = Env::new().map_err(io::Error::other)?;
    env.set_high_priority_background_threads((options.background_threads / 2).max(1));
    // Threads inherit their creator's niceness, and RocksDB's own setting offers only the lowest priority.
    let start_compacting = || {
        if let Err(error) = rustix::process::nice(COMPACTION_NICENESS) {
            tracing::debug!(%error, "failed to lower the priority of compaction threads");
        }
        env.set_low_priority_background_threads(options.background_threads.max(1));
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .spawn_scoped(scope, start_compacting)
            .map(drop)
    })?;
    Ok(env)
}

/// Converts a RocksDB error, adding the directory and the kind that callers act on: `InvalidData` for
/// corruption, `ResourceBusy` if another process holds the lock, `StorageFull` for a full disk. Any other
/// kind means a disk failure.
pub(super) fn rocks_error(dir: &Path, operation: &str, error: &rocksdb::Error) -> io::Error {
    let text = error.as_ref();
    let message = format!("{operation} {}: {text}", dir.display());
    let missing = text.contains("No such file") || text.contains("does not exist");
    match error.kind() {
        _ if text.contains("lock file") || text.contains("lock hold by current process") => lock::in_use(dir),
        rocksdb::ErrorKind::Corruption => corrupt(message),
        rocksdb::ErrorKind::IOError | rocksdb::ErrorKind::InvalidArgument if missing => corrupt(message),
        rocksdb::ErrorKind::IOError if text.contains("No space left") => {
            io::Error::new(io::ErrorKind::StorageFull, message)
        }
        _ => io::Error::other(message),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::process::{Pid, getpriority_process};

    use super::*;

    /// Returns the niceness of each thread in this process that has the given name.
    fn niceness(name: &str) -> Vec<i32> {
        let read_thread = |task: io::Result<fs::DirEntry>| {
            let task = task.ok()?;
            let named = fs::read_to_string(task.path().join("comm")).ok()?;
            let id = Pid::from_raw(task.file_name().to_str()?.parse().ok()?);
            getpriority_process(id).ok().filter(|_| named.trim() == name)
        };
        let list = || -> Vec<i32> {
            let tasks = fs::read_dir("/proc/self/task").unwrap();
            tasks.filter_map(read_thread).collect()
        };
        // A listing can skip a thread while another one exits, as the creator of the compaction threads does.
        std::cmp::max_by_key(list(), list(), Vec::len)
    }

    /// Flushes must keep their priority, because writes wait for them once the memtables are full.
    #[test]
    fn only_compaction_threads_have_lower_priority() {
        let own = getpriority_process(None).unwrap();
        environment(&Options::default()).unwrap();
        assert_eq!(niceness("rocksdb:low"), [(own + COMPACTION_NICENESS).min(19); 2]);
        assert_eq!(niceness("rocksdb:high"), [own]);
        assert_eq!(getpriority_process(None).unwrap(), own);
    }

    const MIB: usize = 1 << 20;

    /// Flushes 16 MiB of values of this size to a new database and reads them.
    fn write_and_read(dir: &Path, options: &rocksdb::Options, value_bytes: usize) -> rocksdb::DB {
        let mut options = options.clone();
        options.create_if_missing(true);
        let db = rocksdb::DB::open(&options, dir.join("db")).unwrap();
        let count = 16 * MIB / value_bytes;
        for number in 0..count {
            db.put(number.to_be_bytes(), vec![7; value_bytes]).unwrap();
        }
        db.flush().unwrap();
        assert_eq!(db.iterator(rocksdb::IteratorMode::Start).flatten().count(), count);
        db
    }

    fn resources(dir: &Path) -> PartitionResources {
        let options = Options {
            cache_bytes: 32 * MIB,
            ..Options::default()
        };
        PartitionResources::new(options, DirLock::acquire(dir).unwrap()).unwrap()
    }

    #[test]
    fn reading_history_takes_only_its_share_of_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let shared = resources(dir.path());
        let _db = write_and_read(dir.path(), &shared.history_options(), 1024);
        assert!(shared.cache.get_usage() < 4 * MIB);
        assert!((MIB..=4 * MIB).contains(&shared.blob_cache.get_usage()));
    }

    #[test]
    fn blocks_of_replaced_tables_leave_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let shared = resources(dir.path());
        let db = write_and_read(dir.path(), &shared.state_options(true, false), 1024);
        assert!(shared.cache.get_usage() > 16 * MIB);
        // An overlapping table makes the compaction rewrite the first one instead of moving it.
        db.put(1usize.to_be_bytes(), []).unwrap();
        db.compact_range(None::<&[u8]>, None::<&[u8]>);
        // Closing waits for the thread that deletes the table, and leaves the blocks of live tables cached.
        drop(db);
        assert!(shared.cache.get_usage() < 4 * MIB);
    }
}
