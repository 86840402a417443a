//! When a compaction rests, and when it does not. Most rests here are so long that one which takes them does not end.

use std::env;
use std::process::Command;

use rocksdb::properties::{NUM_RUNNING_COMPACTIONS, num_files_at_level};
use rocksdb::{DB, DBCompressionType};
use tokio::time::Instant;

use super::*;
use crate::rocks::options::{PACE, environment};
use crate::rocks::pace::Pace;

const ALONE: &str = "HOLDFAST_TEST_ALONE";

/// Of level 0, which begin a compaction.
const TABLES: u64 = 4;
const RECORDS: u64 = 1024;
const VALUE_BYTES: usize = 4 << 10;

/// Five minutes for each table.
const SLOW: Pace = Pace {
    piece_bytes: 1 << 10,
    rest_micros: 75_000,
    most_tables: TABLES + 1,
    most_due_bytes: u64::MAX,
};

struct Paced {
    db: DB,
    _dir: TempDir,
}

impl Paced {
    fn with(pace: Pace, tables: u64) -> Paced {
        let mut options = rocksdb::Options::default();
        options.set_env(&environment(&Options::default()).unwrap());
        options.set_compression_type(DBCompressionType::None);
        pace.set(&mut options);
        Paced::open(options, tables)
    }

    fn open(mut options: rocksdb::Options, tables: u64) -> Paced {
        options.create_if_missing(true);
        options.set_level_zero_file_num_compaction_trigger(TABLES as i32);
        let dir = tempfile::tempdir().unwrap();
        let db = DB::open(&options, &dir).unwrap();
        let paced = Paced { db, _dir: dir };
        (0..tables).for_each(|_| paced.add_table());
        paced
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

    fn rests(&self) {
        let running = || self.db.property_int_value(NUM_RUNNING_COMPACTIONS).unwrap();
        wait_for("a compaction begins", || running() == Some(1));
        thread::park_timeout(Duration::from_secs(1));
        assert!(self.tables() >= TABLES, "it did not rest");
    }

    fn is_compacted(&self) {
        wait_for("the compaction ends", || self.tables() < TABLES);
    }
}

/// One after the other, and in a process of their own: all compactions of a process share their threads.
#[test]
fn a_compaction_rests_while_there_is_time() {
    if env::var_os(ALONE).is_none() {
        let mut alone = Command::new(env::current_exe().unwrap());
        alone.args(["--exact", thread::current().name().unwrap()]);
        let done = alone.env(ALONE, "1").output().unwrap();
        let said = String::from_utf8_lossy(&done.stdout);
        return assert!(said.contains("ok. 1 passed"), "{said}");
    }
    with_the_settings_of_a_store();
    nobody_else_is_held_back();
    not_with_too_many_tables();
    not_with_too_much_to_compact();
    not_while_another_waits_for_a_thread();
    not_if_it_was_asked_for();
}

fn with_the_settings_of_a_store() {
    let options = Options::default();
    let settings = options.log(&environment(&options).unwrap()).unwrap();
    let paced = Paced::open(settings, TABLES - 1);
    let begun = Instant::now();
    paced.add_table();
    paced.is_compacted();
    let rests = TABLES * RECORDS * VALUE_BYTES as u64 / PACE.piece_bytes;
    assert!(begun.elapsed() >= Duration::from_micros(rests * PACE.rest_micros));
}

/// Nor whoever closes the database.
fn nobody_else_is_held_back() {
    let paced = Paced::with(SLOW, TABLES);
    paced.rests();
    paced.add_table();
    let all = paced.db.iterator(rocksdb::IteratorMode::Start);
    assert_eq!(all.map(Result::unwrap).count() as u64, RECORDS);
    paced.rests();
}

fn not_with_too_many_tables() {
    let paced = Paced::with(SLOW, SLOW.most_tables);
    paced.rests();
    paced.add_table();
    paced.is_compacted();
}

fn not_with_too_much_to_compact() {
    let pace = Pace {
        most_due_bytes: RECORDS * VALUE_BYTES as u64,
        ..SLOW
    };
    Paced::with(pace, TABLES).is_compacted();
}

fn not_while_another_waits_for_a_thread() {
    let threads = Options::default().background_threads;
    let first: Vec<Paced> = (0..threads).map(|_| Paced::with(SLOW, TABLES)).collect();
    first.iter().for_each(Paced::rests);
    let _waits = Paced::with(SLOW, TABLES);
    wait_for("a thread is free", || {
        first.iter().any(|paced| paced.tables() < TABLES)
    });
}

fn not_if_it_was_asked_for() {
    let paced = Arc::new(Paced::with(SLOW, TABLES - 1));
    let asked = paced.clone();
    let all = move || asked.db.compact_range(None::<&[u8]>, None::<&[u8]>);
    let asking = thread::Builder::new().spawn(all).unwrap();
    wait_for("the compaction ends", || paced.tables() == 0);
    asking.join().unwrap();
}
