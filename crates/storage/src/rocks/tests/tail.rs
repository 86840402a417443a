//! Damages the write-ahead file of a small log exhaustively.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use types::{ClusterId, NodeId, ReplicaId};

use super::super::ReadOnlyLog;
use super::super::tail::{Condition, inspect};
use super::{Fixture, RocksFixture, append_filled, files};
use crate::LogOwner;

/// Kills a log with entries of these sizes. Returns its write-ahead file, and the offset of the last record.
fn killed_log(rocks: &mut RocksFixture, sizes: &[usize]) -> (PathBuf, usize) {
    let log = rocks.log().unwrap();
    let name = files(&rocks.dir().join("log"), ".log").remove(0);
    let mut last_record = 0;
    for (index, size) in (1..).zip(sizes) {
        last_record = fs::read(&name).unwrap().len();
        append_filled(&*log, index, *size, 7);
    }
    rocks.crash();
    (
        rocks.dir().join("log").join(name.file_name().unwrap()),
        last_record,
    )
}

#[test]
fn every_flipped_bit_is_corruption() {
    let mut rocks = RocksFixture::new();
    let (file, _) = killed_log(&mut rocks, &[10, 0, 100, 30]);
    let intact = fs::read(&file).unwrap();
    assert_eq!(inspect(file.parent().unwrap()).unwrap(), Condition::Intact);
    for bit in 0..8 * intact.len() {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        fs::write(&file, bytes).unwrap();
        let error = rocks
            .log()
            .err()
            .unwrap_or_else(|| panic!("bit {bit} went unnoticed"));
        assert_eq!(error.kind(), ErrorKind::InvalidData, "bit {bit}: {error}");
    }
}

#[test]
fn a_last_write_may_be_torn_anywhere() {
    let mut rocks = RocksFixture::new();
    let (file, last_record) = killed_log(&mut rocks, &[32_000, 1000]);
    let intact = fs::read(&file).unwrap();
    for end in last_record + 1..intact.len() {
        // A file system may also have extended the file without its data.
        let zeroed = [&intact[..end], &vec![0; intact.len() - end]].concat();
        let torn = [intact[..end].to_vec()]
            .into_iter()
            .chain((end + 8 < intact.len()).then_some(zeroed));
        for bytes in torn {
            fs::write(&file, bytes).unwrap();
            let condition = inspect(file.parent().unwrap()).unwrap();
            assert!(matches!(condition, Condition::Torn(_)), "at {end}: {condition:?}");
        }
    }
}

#[test]
fn a_dropped_write_is_remembered_across_restarts() {
    let mut rocks = RocksFixture::new();
    let (file, last_record) = killed_log(&mut rocks, &[10, 100]);
    fs::write(&file, &fs::read(&file).unwrap()[..last_record + 20]).unwrap();
    for _ in 0..2 {
        assert!(rocks.log().unwrap().has_lost_tail());
    }
    rocks.log().unwrap().forget_lost_tail().unwrap();
    assert!(!rocks.log().unwrap().has_lost_tail());
}

#[test]
fn the_sequence_shows_a_file_that_ends_at_an_earlier_record() {
    let mut rocks = RocksFixture::new();
    let log = rocks.log().unwrap();
    let file = files(&rocks.dir().join("log"), ".log").remove(0);
    append_filled(&*log, 1, 10, 7);
    let (earlier, sequence) = (fs::read(&file).unwrap(), log.sequence());
    append_filled(&*log, 2, 10, 7);
    assert!(log.sequence() > sequence);
    rocks.crash();
    fs::write(rocks.dir().join("log").join(file.file_name().unwrap()), earlier).unwrap();
    for _ in 0..2 {
        assert_eq!(rocks.log().unwrap().sequence(), sequence);
    }
}

/// RocksDB itself never returns from a record whose kind has this bit set.
#[test]
fn recovery_reads_the_writes_before_a_wrong_kind() {
    let mut rocks = RocksFixture::new();
    let (file, last_record) = killed_log(&mut rocks, &[10, 10, 10]);
    let mut bytes = fs::read(&file).unwrap();
    bytes[last_record + 6] ^= 4;
    fs::write(&file, bytes).unwrap();
    let owner = LogOwner {
        cluster: ClusterId(0),
        node: NodeId(0),
    };
    let log = ReadOnlyLog::open(&rocks.dir(), owner).unwrap();
    assert!(log.corruption().is_some());
    assert_eq!(log.last_index(ReplicaId(1)).unwrap(), Some(2));
}

#[test]
fn a_deleted_write_ahead_file_is_corruption() {
    let mut rocks = RocksFixture::new();
    let (file, _) = killed_log(&mut rocks, &[10]);
    fs::remove_file(file).unwrap();
    assert_eq!(rocks.log().err().unwrap().kind(), ErrorKind::InvalidData);
}
