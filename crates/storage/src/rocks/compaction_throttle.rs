//! Throttles compactions, so that they leave CPU time for requests. A compaction is not throttled if its
//! database is behind, if another compaction waits for a thread, or if it was requested manually. The limiter
//! itself is in `compaction_throttle.cc`.
//!
//! It must never delay a flush, a write or a client's read.

use librocksdb_sys::rocksdb_options_t;
use rocksdb::AsRawPtr;

/// Throttle settings for the compactions of one database.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct CompactionThrottle {
    /// Bytes read between two sleeps. Must not be 0.
    pub(super) chunk_bytes: u64,
    /// Length of each sleep.
    pub(super) pause_micros: u64,
    /// With more tables than this in level 0 of a column family, the database is behind.
    pub(super) max_l0_tables: u64,
    /// The database is also behind if RocksDB estimates more pending compaction bytes than this.
    pub(super) max_pending_bytes: u64,
}

#[expect(unsafe_code, reason = "the library has no rate limiter whose rate can change")]
unsafe extern "C" {
    fn holdfast_set_compaction_throttle(options: *mut rocksdb_options_t, throttle: CompactionThrottle);
}

impl CompactionThrottle {
    /// Installs the throttle. The options must be used to open only one database.
    pub(super) fn set(self, options: &mut rocksdb::Options) {
        #[expect(unsafe_code, reason = "the library has no rate limiter whose rate can change")]
        // SAFETY: the options are alive and exclusively borrowed, and the pointer is not kept. They own the
        // limiter, as does a database that is opened with them.
        unsafe {
            holdfast_set_compaction_throttle(options.as_raw_ptr(), self);
        }
    }
}
