//! The envelope of metadata objects: a checksummed header, one protobuf message, and optional inline data
//! that the message describes. Decoding stops at the first invalid field. Sizes are in bytes, and integers
//! are little-endian.
//!
//! ```text
//! "holdfast" | kind (1) | format (4) | message length (4) | BLAKE3 (32) | message | inline data
//! ```
//!
//! The hash covers the kind, the format, the length and the message.

use bytes::Bytes;
use prost::Message;

use crate::error::Cause;
use crate::hash::{Hash, Hasher};

const MAGIC: &[u8; 8] = b"holdfast";
/// Size of the header that precedes the message.
pub const HEADER_BYTES: usize = 8 + 1 + 4 + 4 + 32;

/// The format version that this build writes, for all kinds.
pub const FORMAT: u32 = 1;

/// The type of a metadata object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The repository's marker.
    Repository = b'R' as isize,
    /// A snapshot's manifest.
    Manifest = b'M' as isize,
    /// A set's manifest.
    Set = b'S' as isize,
    /// An intent.
    Intent = b'I' as isize,
    /// A condemned list.
    Condemned = b'C' as isize,
    /// The manifest of a service's backup.
    Backup = b'B' as isize,
    /// The record of one part of a backup.
    BackupPart = b'P' as isize,
    /// A file of a service's archive.
    Archived = b'A' as isize,
    /// A segment of the log archive.
    Segment = b'L' as isize,
    /// The marks of the log archive's idle partitions.
    Marks = b'K' as isize,
    /// A cluster's latest credentials.
    Credentials = b'T' as isize,
    /// Blocks publishing under its name; see `intent`. It is smaller than any valid manifest.
    Tombstone = b'V' as isize,
}

fn checksum(kind: u8, format: u32, message: &[u8]) -> Hash {
    let mut hasher = Hasher::default();
    hasher.update(&[kind]);
    hasher.update(&format.to_le_bytes());
    hasher.update(&(message.len() as u32).to_le_bytes());
    hasher.update(message);
    hasher.finish()
}

/// Encodes an object. The checksum does not cover `rest`, which is verified against hashes in the message.
pub fn encode(kind: Kind, message: &impl Message, rest: &[Bytes]) -> Bytes {
    encode_as(kind, FORMAT, message, rest)
}

/// Like [`encode`], with an explicit format version so that tests can write other formats.
pub(crate) fn encode_as(kind: Kind, format: u32, message: &impl Message, rest: &[Bytes]) -> Bytes {
    let message = message.encode_to_vec();
    let mut out =
        Vec::with_capacity(HEADER_BYTES + message.len() + rest.iter().map(Bytes::len).sum::<usize>());
    out.extend_from_slice(MAGIC);
    out.push(kind as u8);
    out.extend_from_slice(&format.to_le_bytes());
    out.extend_from_slice(&(message.len() as u32).to_le_bytes());
    out.extend_from_slice(&checksum(kind as u8, format, &message).0);
    out.extend_from_slice(&message);
    for part in rest {
        out.extend_from_slice(part);
    }
    out.into()
}

/// Parses the header, and returns the kind and the offset at which the message ends.
fn header(object: &[u8]) -> Result<(u8, usize), Cause> {
    let corrupt = |reason: &str| Cause::Corrupt(reason.into());
    let truncated = || corrupt("truncated");
    let rest = match object.strip_prefix(MAGIC) {
        Some(rest) => rest,
        None if MAGIC.starts_with(object) => return Err(truncated()),
        None => return Err(corrupt("not a Holdfast object (bad magic bytes)")),
    };
    let (kind, rest) = rest.split_first().ok_or_else(truncated)?;
    let (format, rest) = rest.split_first_chunk::<4>().ok_or_else(truncated)?;
    let found = u32::from_le_bytes(*format);
    if found != FORMAT {
        let known = FORMAT;
        return Err(Cause::Format { found, known });
    }
    let (length, _) = rest.split_first_chunk::<4>().ok_or_else(truncated)?;
    Ok((*kind, HEADER_BYTES + u32::from_le_bytes(*length) as usize))
}

/// Returns the combined length of an object's header and message, given its first bytes.
pub fn message_end(object: &[u8]) -> Result<usize, Cause> {
    header(object).map(|(_, end)| end)
}

/// Whether the object is a valid tombstone.
pub fn is_tombstone(object: &[u8]) -> bool {
    decode::<()>(Kind::Tombstone, object).is_ok()
}

/// Decodes an object, and returns its message and the offset of its inline data.
pub fn decode<T: Message + Default>(kind: Kind, object: &[u8]) -> Result<(T, usize), Cause> {
    let corrupt = |reason: &str| Cause::Corrupt(reason.into());
    let (found, end) = header(object)?;
    if found != kind as u8 {
        return Err(corrupt("unexpected object kind"));
    }
    let message = object
        .get(HEADER_BYTES..end)
        .ok_or_else(|| corrupt("truncated"))?;
    let expected = &object[HEADER_BYTES - 32..HEADER_BYTES];
    if checksum(found, FORMAT, message).0 != *expected {
        return Err(corrupt("checksum mismatch"));
    }
    let message = T::decode(message).map_err(|error| corrupt(&error.to_string()))?;
    Ok((message, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let message = "the message".to_owned();
        let rest = Bytes::from_static(b"the rest");
        let object = encode(Kind::Manifest, &message, std::slice::from_ref(&rest));
        let (read, end) = decode::<String>(Kind::Manifest, &object).expect("it is intact");
        assert_eq!((read, &object[end..]), (message.clone(), &rest[..]));
        assert_eq!(message_end(&object[..HEADER_BYTES]), Ok(end));
        for truncated in 0..end {
            let error = decode::<String>(Kind::Manifest, &object[..truncated]).expect_err("truncated");
            assert_eq!(error, Cause::Corrupt("truncated".into()), "{truncated} bytes");
        }
        for bit in 0..end * 8 {
            let mut flipped = object.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode::<String>(Kind::Manifest, &flipped).is_err(), "bit {bit}");
        }
        let found = FORMAT + 1;
        let known = FORMAT;
        let newer = encode_as(Kind::Manifest, found, &message, &[]);
        assert_eq!(
            decode::<String>(Kind::Manifest, &newer),
            Err(Cause::Format { found, known })
        );
        assert!(decode::<String>(Kind::Set, &object).is_err());
        assert!(is_tombstone(&encode(Kind::Tombstone, &(), &[])) && !is_tombstone(&object));
    }
}
