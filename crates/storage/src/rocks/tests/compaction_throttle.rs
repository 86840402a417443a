//! Tests of compaction throttling. Most use pauses so long that a throttled compaction never finishes.

use std::env;
use std::process::Command;

use rocksdb::properties::{NUM_RUNNING_COMPACTIONS, num_files_at_level};
use rocksdb::{DB, DBCompressionType};
use tokio::time::Instant;

use super::*;
use crate::rocks::compaction_throttle::CompactionThrottle;
use crate::rocks::options::{COMPACTION_THROTTLE, environment};

const SUBPROCESS_VARIABLE: &str = "HOLDFAST_TEST_ALONE";

/// Number of level-0 tables that triggers a compaction.
const TABLES: u64 = 4;
const RECORDS: u64 = 1024;
const VALUE_BYTES: usize = 4 << 10;

/// Takes five minutes per table.
const SLOW: CompactionThrottle = CompactionThrottle {
    chunk_bytes: 1 << 10,
    pause_micros: 75_000,
    max_l0_tables: TABLES + 1,
    max_pending_bytes: u64::MAX,
};

struct ThrottledDb {
    db: DB,
    _dir: TempDir,
}

impl ThrottledDb {
    fn with(throttle: CompactionThrottle, tables: u64) -> ThrottledDb {
        let mut options = rocksdb::Options::default();
        options.set_env(&environment(&Options::default()).unwrap());
        options.set_compression_type(DBCompressionType::None);
        throttle.set(&mut options);
        ThrottledDb::open(options, tables)
    }

    fn open(mut options: rocksdb::Options, tables: u64) -> ThrottledDb {
        options.create_if_missing(true);
        options.set_level_zero_file_num_compaction_trigger(TABLES as i32);
        let dir = tempfile::tempdir().unwrap();
        let db = DB::open(&options, &dir).unwrap();
        let throttled = ThrottledDb { db, _dir: dir };
        (0..tables).for_each(|_| throttled.add_table());
        throttled
    }

    fn add_table(&self) {
        for n in 0..RECORDS {
            self.db.put(n.to_be_bytes(), [0; VALUE_BYTES]).unwrap();
        }
        self.db.flush().unwrap();
    }

    fn tables(&self) -> u64 {
        let tables = self.db.property_int_value(&*num_files_at_level(0));
        tables.unwrap().unwrap()
    }

    fn assert_throttled(&self) {
        let running = || self.db.property_int_value(NUM_RUNNING_COMPACTIONS).unwrap();
        wait_for("a compaction begins", || running() == Some(1));
        thread::park_timeout(Duration::from_secs(1));
        assert!(self.tables() >= TABLES, "the compaction was not throttled");
    }

    fn wait_until_compacted(&self) {
        wait_for("the compaction ends", || self.tables() < TABLES);
    }
}

/// The cases run sequentially in a separate process, because compaction threads are process-wide.
#[test]
fn compaction_is_throttled_unless_urgent() {
    if env::var_os(SUBPROCESS_VARIABLE).is_none() {
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--exact", thread::current().name().unwrap()]);
        let done = child.env(SUBPROCESS_VARIABLE, "1").output().unwrap();
        let stdout = String::from_utf8_lossy(&done.stdout);
        return assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    }
    throttled_with_store_settings();
    flushes_and_reads_are_not_throttled();
    unthrottled_with_too_many_tables();
    unthrottled_with_too_many_pending_bytes();
    unthrottled_while_another_waits_for_a_thread();
    unthrottled_if_manual();
}

fn throttled_with_store_settings() {
    let options = Options::default();
    let settings = options.log(&environment(&options).unwrap()).unwrap();
    let throttled = ThrottledDb::open(settings, TABLES - 1);
    let started = Instant::now();
    throttled.add_table();
    throttled.wait_until_compacted();
    let pauses = TABLES * RECORDS * VALUE_BYTES as u64 / COMPACTION_THROTTLE.chunk_bytes;
    assert!(started.elapsed() >= Duration::from_micros(pauses * COMPACTION_THROTTLE.pause_micros));
}

/// Closing the database is not delayed either.
fn flushes_and_reads_are_not_throttled() {
    let throttled = ThrottledDb::with(SLOW, TABLES);
    throttled.assert_throttled();
    throttled.add_table();
    let all = throttled.db.iterator(rocksdb::IteratorMode::Start);
    assert_eq!(all.map(Result::unwrap).count() as u64, RECORDS);
    throttled.assert_throttled();
}

fn unthrottled_with_too_many_tables() {
    let throttled = ThrottledDb::with(SLOW, SLOW.max_l0_tables);
    throttled.assert_throttled();
    throttled.add_table();
    throttled.wait_until_compacted();
}

fn unthrottled_with_too_many_pending_bytes() {
    let throttle = CompactionThrottle {
        max_pending_bytes: RECORDS * VALUE_BYTES as u64,
        ..SLOW
    };
    ThrottledDb::with(throttle, TABLES).wait_until_compacted();
}

fn unthrottled_while_another_waits_for_a_thread() {
    let threads = Options::default().background_threads;
    let first: Vec<ThrottledDb> = (0..threads).map(|_| ThrottledDb::with(SLOW, TABLES)).collect();
    first.iter().for_each(ThrottledDb::assert_throttled);
    let _waits = ThrottledDb::with(SLOW, TABLES);
    wait_for("a thread is free", || {
        first.iter().any(|throttled| throttled.tables() < TABLES)
    });
}

fn unthrottled_if_manual() {
    let throttled = Arc::new(ThrottledDb::with(SLOW, TABLES - 1));
    let shared = throttled.clone();
    let all = move || shared.db.compact_range(None::<&[u8]>, None::<&[u8]>);
    let manual = thread::Builder::new().spawn(all).unwrap();
    wait_for("the compaction ends", || throttled.tables() == 0);
    manual.join().unwrap();
}
