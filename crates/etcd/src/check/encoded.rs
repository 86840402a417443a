//! Decodes a transaction, after checking the limits that bound the memory which that takes.
//!
//! An operation can take two bytes on the wire and 128 in memory, so a transaction is measured while it is still encoded.
//! The scan allocates nothing, and recurses no deeper than a transaction may be nested. It stops at malformed bytes, as the
//! decoder does.

use bytes::Bytes;
use etcd_client::proto::PbTxnRequest;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;
use types::injected_bug::{self, InjectedBug};
use types::limits::{TXN_DEPTH, TXN_OPERATIONS};

use super::{CheckResult, shape, size_of_encoded};

/// Size up to which a transaction is decoded without a scan.
const SMALL_BYTES: usize = 4096;
/// The tags of `TxnRequest`.
const COMPARE_TAG: u32 = 1;
const SUCCESS_TAG: u32 = 2;
const FAILURE_TAG: u32 = 3;
/// The tag of `request_txn` in `RequestOp`.
const NESTED_TAG: u32 = 4;

/// Decodes a transaction, which [`super::txn`] must still validate.
pub fn decode_txn(message: Bytes) -> Result<PbTxnRequest, Status> {
    let scan = || operations(Fields(&message), TXN_OPERATIONS, TXN_DEPTH);
    if injected_bug::is_enabled(InjectedBug::DecodedUnchecked) {
        // The message is decoded whatever its size.
    } else if message.len() > SMALL_BYTES {
        size_of_encoded(message.len())?;
        scan()?;
    }
    // The decoder has a limit on nesting too, but not etcd's error for it.
    PbTxnRequest::decode(message.clone()).map_err(|error| {
        scan()
            .err()
            .unwrap_or_else(|| Status::internal(error.to_string()))
    })
}

/// The counterpart of [`super::operations`], for the fields of one transaction.
fn operations<'a>(
    fields: impl Iterator<Item = (u32, &'a [u8])> + Clone,
    allowed: usize,
    depth: usize,
) -> CheckResult {
    let count_of = |tag: u32| fields.clone().filter(|field| field.0 == tag).count();
    let count = count_of(COMPARE_TAG)
        .max(count_of(SUCCESS_TAG))
        .max(count_of(FAILURE_TAG));
    shape(count, allowed, depth)?;
    for (tag, operation) in fields {
        let is_operation = tag == SUCCESS_TAG || tag == FAILURE_TAG;
        if is_operation && Fields(operation).any(|field| field.0 == NESTED_TAG) {
            operations(nested_fields(operation), allowed - count, depth - 1)?;
        }
    }
    Ok(())
}

/// The fields of an operation's transaction. Protobuf merges all occurrences of a message field into one.
fn nested_fields(operation: &[u8]) -> impl Iterator<Item = (u32, &[u8])> + Clone {
    Fields(operation)
        .filter(|field| field.0 == NESTED_TAG)
        .flat_map(|field| Fields(field.1))
}

/// The length-delimited fields of an encoded message, with their tags.
#[derive(Clone)]
struct Fields<'a>(&'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = (u32, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let mut rest = std::mem::take(&mut self.0);
        while !rest.is_empty() {
            let (tag, wire_type) = decode_key(&mut rest).ok()?;
            if wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                let (content, after) = rest.split_at_checked(length)?;
                self.0 = after;
                return Some((tag, content));
            }
            skip_field(wire_type, tag, &mut rest, DecodeContext::default()).ok()?;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use node::status::{TOO_LARGE, TOO_MANY_OPS};

    use super::*;

    fn field(tag: u32, content: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(tag, &content.to_vec(), &mut encoded);
        encoded
    }

    /// A transaction with `count` reads.
    fn reads(count: usize) -> Vec<u8> {
        field(SUCCESS_TAG, &field(1, &field(1, b"key"))).repeat(count)
    }

    fn nest(txn: &[u8], levels: usize) -> Vec<u8> {
        (0..levels).fold(txn.to_vec(), |txn, _| {
            field(FAILURE_TAG, &field(NESTED_TAG, &txn))
        })
    }

    fn refusal(message: Vec<u8>) -> String {
        decode_txn(message.into()).unwrap_err().message().to_owned()
    }

    #[test]
    fn transactions_at_the_limits_are_decoded() {
        let levels = TXN_DEPTH - 1;
        for message in [
            reads(TXN_OPERATIONS),
            nest(&reads(TXN_OPERATIONS - levels), levels),
        ] {
            crate::check::txn(&decode_txn(message.into()).unwrap()).unwrap();
        }
    }

    #[test]
    fn transactions_past_a_limit_are_not() {
        if let Ok(bug) = std::env::var("HOLDFAST_PLANT") {
            injected_bug::enable(&bug).unwrap();
        }
        assert_eq!(refusal(reads(200_000)), TOO_LARGE.text);
        let unknown_group = [0x2b, 0x2c];
        let in_parts = field(NESTED_TAG, &reads(600)).repeat(2);
        for message in [
            reads(TXN_OPERATIONS + 1),
            field(COMPARE_TAG, &[]).repeat(100_000),
            nest(&reads(TXN_OPERATIONS), 1),
            nest(&reads(900), TXN_DEPTH),
            nest(&[], 100),
            nest(&[], 10_000),
            [&unknown_group[..], &reads(2000)[..]].concat(),
            field(SUCCESS_TAG, &in_parts),
        ] {
            assert_eq!(refusal(message), TOO_MANY_OPS.text);
        }
    }
}
