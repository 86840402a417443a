//! A compaction rests while there is time for that (docs/rfc/0068). There is none if its database falls behind, if another
//! compaction waits for a thread, or if it was asked for. The limiter itself is `pace.cc`.
//!
//! Must never: hold back a flush, a write or a client's read.

use librocksdb_sys::rocksdb_options_t;
use rocksdb::AsRawPtr;

/// Of the compactions of one database.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct Pace {
    /// Read between two rests. Not 0.
    pub(super) piece_bytes: u64,
    pub(super) rest_micros: u64,
    /// With more tables in level 0 the database is behind.
    pub(super) most_tables: u64,
    /// And with more to compact than this, by RocksDB's estimate, which includes what is being compacted.
    pub(super) most_due_bytes: u64,
}

#[expect(unsafe_code, reason = "the library has no rate limiter whose rate can change")]
unsafe extern "C" {
    fn holdfast_set_pace(options: *mut rocksdb_options_t, pace: Pace);
}

impl Pace {
    /// For the one database that is opened with these options.
    pub(super) fn set(self, options: &mut rocksdb::Options) {
        #[expect(unsafe_code, reason = "the library has no rate limiter whose rate can change")]
        // SAFETY: the options are alive and borrowed by nobody else, and the pointer is not kept. They own the limiter, as does
        // a database that is opened with them.
        unsafe {
            holdfast_set_pace(options.as_raw_ptr(), self);
        }
    }
}
