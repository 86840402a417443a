//! Checksum-prefixed ("sealed") records, and the encoding of the applied position. Used by both stores.

use std::io;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::{AppliedPosition, corrupt, unsupported_format};

/// Format version of the encoded applied position.
const FORMAT: u8 = 1;

/// Prefixes `bytes` with their checksum.
pub(crate) fn sealed(bytes: &[u8]) -> Vec<u8> {
    [&xxh3_64(bytes).to_le_bytes()[..], bytes].concat()
}

/// Returns the payload of a [`sealed`] record, or `None` if the checksum does not match.
pub(crate) fn unseal(bytes: &[u8]) -> Option<&[u8]> {
    let (checksum, rest) = bytes.split_first_chunk::<8>()?;
    (u64::from_le_bytes(*checksum) == xxh3_64(rest)).then_some(rest)
}

/// Encodes an applied position as a sealed record.
pub(crate) fn encode_applied(applied: &AppliedPosition) -> Vec<u8> {
    let length = (applied.log_id.len() as u32).to_le_bytes();
    sealed(&[&[FORMAT][..], &length, &applied.log_id, &applied.membership].concat())
}

/// Decodes the output of [`encode_applied`]. `what` names the record in errors.
pub(crate) fn parse_applied(what: &str, bytes: &[u8]) -> io::Result<AppliedPosition> {
    let record = unseal(bytes).ok_or_else(|| corrupt(format!("{what} fails its checksum")))?;
    match record.split_first() {
        Some((&FORMAT, rest)) => decode(rest).ok_or_else(|| corrupt(format!("{what} is too short"))),
        Some((format, _)) => Err(unsupported_format(what, format, FORMAT)),
        None => Err(corrupt(format!("{what} is empty"))),
    }
}

fn decode(record: &[u8]) -> Option<AppliedPosition> {
    let (length, rest) = record.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    let (log_id, membership) = rest.split_at_checked(length)?;
    Some(AppliedPosition {
        log_id: Bytes::copy_from_slice(log_id),
        membership: Bytes::copy_from_slice(membership),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bit_flip_in_a_position_is_detected() {
        let position = AppliedPosition {
            log_id: Bytes::from_static(b"id"),
            membership: Bytes::from_static(b"members"),
        };
        let good = encode_applied(&position);
        let parse = |bytes: &[u8]| parse_applied("the position", bytes);
        assert_eq!(parse(&good).unwrap(), position);
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(parse(&bad).is_err(), "bit {bit}");
        }
        assert!(parse(&good[..good.len() - 1]).is_err());
    }

    #[test]
    fn unknown_format_is_not_reported_as_corruption() {
        let newer = sealed(&[FORMAT + 1, 0, 0]);
        let error = parse_applied("the position", &newer).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
        assert_eq!(error.to_string(), "the position has format 2, this build reads 1");
    }
}
