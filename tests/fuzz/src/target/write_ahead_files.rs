//! Fuzzes the check of the log's write-ahead files. Damage that an intact record follows is corruption, and so is one flipped
//! bit. Other damage may pass for a torn write, but never goes unnoticed.
//!
//! A file is larger than an input, so the input has the sizes of its records and a list of patches. This module encodes the
//! records itself, and so knows which of them the patches have hit.

use std::fs;
use std::ops::Range;

use storage::rocks::tail::{Condition, inspect};

use crate::input::{Input, part};

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
const MAX_RECORDS: usize = 6;
/// The first size that stands for a record which ends near the end of its block.
const NEAR_BLOCK_END: u8 = 240;

thread_local! {
    static DIRECTORY: tempfile::TempDir = tempfile::tempdir().expect("a temporary directory");
}

/// Appends a record in RocksDB's format. Returns the bytes that its fragments take.
fn append(file: &mut Vec<u8>, mut payload: &[u8]) -> Range<usize> {
    let left = BLOCK_BYTES - file.len() % BLOCK_BYTES;
    if left < HEADER_BYTES {
        file.resize(file.len() + left, 0);
    }
    let start = file.len();
    loop {
        let room = BLOCK_BYTES - file.len() % BLOCK_BYTES - HEADER_BYTES;
        let (fragment, rest) = payload.split_at(payload.len().min(room));
        let kind = match (file.len() == start, rest.is_empty()) {
            (true, true) => 1,
            (true, false) => 2,
            (false, false) => 3,
            (false, true) => 4,
        };
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&[kind]), fragment);
        file.extend(checksum.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes());
        file.extend((fragment.len() as u16).to_le_bytes());
        file.push(kind);
        file.extend_from_slice(fragment);
        if rest.is_empty() {
            return start..file.len();
        }
        payload = rest;
    }
}

/// The size of the payload that a byte of the input stands for, after `written` bytes.
fn payload_bytes(size: u8, written: usize) -> usize {
    match size {
        0..NEAR_BLOCK_END => size.into(),
        u8::MAX => 2 * BLOCK_BYTES,
        // From 9 bytes before the end of the block to 5 after it.
        _ => (BLOCK_BYTES - written % BLOCK_BYTES + usize::from(size - NEAR_BLOCK_END))
            .saturating_sub(HEADER_BYTES + 9),
    }
}

/// Checks a log that has this file, and an intact newer one if `is_newest` is false.
fn condition(file: &[u8], is_newest: bool) -> Condition {
    let mut newer = Vec::new();
    if !is_newest {
        append(&mut newer, &[9; 100]);
    }
    DIRECTORY.with(|directory| {
        fs::write(directory.path().join("000009.log"), file).expect("a temporary file");
        fs::write(directory.path().join("000010.log"), newer).expect("a temporary file");
        inspect(directory.path()).expect("the files are readable")
    })
}

/// Applies one patch: a record, an offset in it, an operation, and two arguments.
fn patch(
    file: &mut Vec<u8>,
    records: &[Range<usize>],
    [record, low, high, operation, length, value]: [u8; 6],
) {
    let record = &records[usize::from(record) % records.len()];
    let at = (record.start + usize::from(u16::from_le_bytes([low, high])) % record.len()).min(file.len());
    let run = |length: usize| at..(at + length).min(file.len());
    let (byte, bytes, sectors) = (run(1), run(length.into()), run(usize::from(length) * 512));
    match operation % 5 {
        0 => file[byte].iter_mut().for_each(|byte| *byte ^= 1 << (value % 8)),
        1 => file[bytes].iter_mut().for_each(|byte| *byte ^= value),
        2 => file[bytes].fill(value),
        3 => file[sectors].fill(0),
        _ => file.truncate(at),
    }
}

/// The first byte selects the file's position, or else a file that is just the rest of the input. The byte that fills the
/// payloads, the length-prefixed sizes and the patches follow.
pub fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let selector = input.byte();
    let is_newest = selector % 4 != 1;
    if selector % 8 == 7 {
        condition(input.rest(), is_newest);
        return;
    }
    let filling = input.byte();
    let mut intact = Vec::new();
    let mut records = Vec::new();
    for size in input.part().iter().take(MAX_RECORDS) {
        let payload = vec![filling; payload_bytes(*size, intact.len())];
        records.push(append(&mut intact, &payload));
    }
    let mut file = intact.clone();
    if !records.is_empty() {
        let (patches, _) = input.rest().as_chunks();
        patches.iter().for_each(|each| patch(&mut file, &records, *each));
    }
    // A file that ends between two records cannot be told from one that was never longer.
    records.retain(|record| record.start < file.len());
    let is_intact = |record: &Range<usize>| file.get(record.clone()) == Some(&intact[record.clone()]);
    let found = condition(&file, is_newest);
    let Some(damaged) = records.iter().position(|record| !is_intact(record)) else {
        assert_eq!(found, Condition::Intact);
        return;
    };
    let is_followed = records[damaged..].iter().any(is_intact);
    let record = records[damaged].clone();
    let flipped_bits = |(now, before): (&u8, &u8)| (now ^ before).count_ones();
    let is_one_bit = |now: &[u8]| {
        now.iter()
            .zip(&intact[record.clone()])
            .map(flipped_bits)
            .sum::<u32>()
            == 1
    };
    if is_followed || file.get(record.clone()).is_some_and(is_one_bit) {
        assert!(
            matches!(found, Condition::Corrupt(_)),
            "record {damaged} of {records:?}: {found:?}"
        );
    } else if is_newest {
        // The end of an older file is left to RocksDB, which alone knows whether the file is obsolete.
        assert_ne!(found, Condition::Intact, "record {damaged} of {records:?}");
    }
}

/// Seeds: small records and ones that span blocks, intact and with each operation on the first and the last.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut raw = vec![7];
    append(&mut raw, b"a write batch");
    let mut seeds = vec![raw];
    for (selector, sizes) in [
        (0, [20, 0, 100]),
        (1, [20, 30, 40]),
        (0, [245, 12, 30]),
        (0, [13, 255, 50]),
    ] {
        let intact = [&[selector, 7][..], &part(&sizes)].concat();
        for (record, operation) in [0, 2]
            .into_iter()
            .flat_map(|record| (0..5).map(move |it| (record, it)))
        {
            seeds.push([&intact[..], &[record, 5, 0, operation, 3, 64]].concat());
        }
        seeds.push(intact);
    }
    seeds
}
