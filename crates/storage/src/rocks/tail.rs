//! Checks the log's write-ahead files before RocksDB reads them.
//!
//! RocksDB takes a record with a wrong length for the end of the file, and drops what follows without a word. A wrong
//! kind can make it loop for ever. This module therefore parses the files itself:
//!
//! ```text
//! file     32 KiB blocks; a record is one write, split into one fragment per block that it touches
//! fragment masked crc32c u32 | length u16 | kind u8 | payload    (never starts in a block's last 6 bytes)
//! ```
//!
//! Each write is synced before the next starts, so only the last record of the newest file can be torn. Damage is
//! *corruption* if another record begins after it, or if flipping one bit repairs it. Any other damage *may* be a torn
//! write, or else has hit the last acknowledged ones. Nothing on this disk can tell, so the log drops that tail and
//! remembers that it did, and the replicas' peers decide (docs/design/storage.md).

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::files;

const BLOCK: usize = 32 << 10;
const HEADER: usize = 7;
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// The reflected polynomial of CRC-32C.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// Size of a file that holds only an empty batch: a record header, a sequence number and a count of zero.
/// RocksDB writes one at the end of a recovery that dropped data.
const EMPTY_LOG_BYTES: usize = HEADER + 12;

/// The condition of a log's write-ahead files.
#[derive(Debug, PartialEq, Eq)]
pub enum Condition {
    /// The newest file is intact. RocksDB checks the ends of the others, because only it knows which are obsolete.
    Intact,
    /// The newest file ends in a record that may have been torn.
    Torn(String),
    /// Synced writes are damaged.
    Corrupt(String),
}

/// Checks a log that is not open.
pub fn inspect(dir: &Path) -> io::Result<Condition> {
    let names = files::names(dir)?;
    let logs = write_ahead_files(dir, &names);
    // RocksDB writes its options only after it has created the first file.
    if logs.is_empty() && names.iter().any(|name| name.starts_with("OPTIONS-")) {
        return Ok(Condition::Corrupt("its write-ahead file is missing".into()));
    }
    let mut newest = None;
    for path in logs.iter().rev() {
        let bytes = fs::read(path)?;
        let damage = find_damage(&bytes);
        let place = |at| format!("{} is damaged at byte {at} of {}", path.display(), bytes.len());
        match (damage, &newest) {
            (Some(at), _) if !may_be_torn(&bytes, at) => return Ok(Condition::Corrupt(place(at))),
            // Dropping the torn write would drop everything from here on too.
            (Some(at), Some(Condition::Torn(_))) => return Ok(Condition::Corrupt(place(at))),
            (Some(at), None) => newest = Some(Condition::Torn(place(at))),
            (None, None) if bytes.len() > EMPTY_LOG_BYTES => newest = Some(Condition::Intact),
            _ => {}
        }
    }
    Ok(newest.unwrap_or(Condition::Intact))
}

/// Copies the write-ahead files to the directory `to`, up to their first damage.
pub(super) fn copy_intact_part(dir: &Path, to: &Path) -> io::Result<()> {
    for path in write_ahead_files(dir, &files::names(dir)?) {
        let mut bytes = fs::read(&path)?;
        let damage = find_damage(&bytes);
        bytes.truncate(damage.unwrap_or(usize::MAX));
        fs::write(to.join(path.file_name().unwrap_or_default()), bytes)?;
        if damage.is_some() {
            break;
        }
    }
    Ok(())
}

/// Oldest first.
fn write_ahead_files(dir: &Path, names: &[String]) -> Vec<PathBuf> {
    let numbered = |name: &String| Some((name.strip_suffix(".log")?.parse().ok()?, dir.join(name)));
    let sorted: BTreeMap<u64, PathBuf> = names.iter().filter_map(numbered).collect();
    sorted.into_values().collect()
}

/// The header of a fragment.
#[derive(Clone, Copy)]
struct Header {
    checksum: u32,
    length: usize,
    kind: u8,
}

impl Header {
    fn parse([a, b, c, d, low, high, kind]: [u8; HEADER]) -> Header {
        Header {
            // RocksDB masks a checksum with a rotation and a constant.
            checksum: u32::from_le_bytes([a, b, c, d])
                .wrapping_sub(0xa282_ead8)
                .rotate_left(15),
            length: usize::from(u16::from_le_bytes([low, high])),
            kind,
        }
    }

    /// The stored checksum XOR the actual one, for a fragment at `at`. `None` if no fragment can have this header.
    fn syndrome(self, bytes: &[u8], at: usize) -> Option<u32> {
        let end = at + HEADER + self.length;
        if !(FULL..=LAST).contains(&self.kind) || end > block_end(at) {
            return None;
        }
        let payload = bytes.get(at + HEADER..end)?;
        Some(self.checksum ^ crc32c::crc32c_append(crc32c::crc32c(&[self.kind]), payload))
    }
}

fn block_end(at: usize) -> usize {
    (at / BLOCK + 1) * BLOCK
}

fn header_bytes(bytes: &[u8], at: usize) -> Option<[u8; HEADER]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// Returns the kind and the end of the fragment at `at`, if it is intact.
fn fragment(bytes: &[u8], at: usize) -> Option<(u8, usize)> {
    let header = Header::parse(header_bytes(bytes, at)?);
    (header.syndrome(bytes, at)? == 0).then_some((header.kind, at + HEADER + header.length))
}

/// Returns the offset of the first fragment that is damaged, missing or out of place.
fn find_damage(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    let mut is_in_record = false;
    loop {
        if block_end(at) - at < HEADER {
            at = block_end(at);
        }
        if at >= bytes.len() {
            return is_in_record.then_some(at);
        }
        match (fragment(bytes, at), is_in_record) {
            (Some((kind @ (FULL | FIRST), end)), false) | (Some((kind @ (MIDDLE | LAST), end)), true) => {
                is_in_record = matches!(kind, FIRST | MIDDLE);
                at = end;
            }
            _ => return Some(at),
        }
    }
}

fn may_be_torn(bytes: &[u8], damage: usize) -> bool {
    !has_record_from(bytes, damage) && !is_one_bit_off(bytes, damage)
}

fn has_record_from(bytes: &[u8], mut at: usize) -> bool {
    while at < bytes.len() {
        match fragment(bytes, at) {
            Some((FULL | FIRST, _)) => return true,
            Some((_, end)) => at = end,
            None => at += 1,
        }
    }
    false
}

/// Whether flipping one bit makes the fragment at `at` intact. For a torn one, that chance is below 1 in 16,000.
fn is_one_bit_off(bytes: &[u8], at: usize) -> bool {
    let Some(stored) = header_bytes(bytes, at) else {
        return false;
    };
    let repairs_header = |bit: usize| {
        let mut flipped = stored;
        flipped[bit / 8] ^= 1 << (bit % 8);
        Header::parse(flipped).syndrome(bytes, at) == Some(0)
    };
    // A CRC is linear, so the syndrome of one wrong bit depends only on its distance from the end.
    let shift = |crc: &u32| Some((crc >> 1) ^ (POLYNOMIAL * (crc & 1)));
    let header = Header::parse(stored);
    let mut one_bit_syndromes = std::iter::successors(Some(POLYNOMIAL), shift).take(8 * header.length);
    let syndrome = header.syndrome(bytes, at);
    (0..8 * HEADER).any(repairs_header) || one_bit_syndromes.any(|of_bit| Some(of_bit) == syndrome)
}
