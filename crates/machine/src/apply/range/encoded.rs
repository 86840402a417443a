//! The fast path of a range: key-values go from the records to the response without being decoded.
//!
//! A record's first field is the key-value in etcd's encoding, so only the fields that locate the value are read.

use std::ops::ControlFlow;

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::collect::{is_plain, limit};
use crate::apply::CommandError;
use crate::apply::budget::ByteBudget;
use crate::command::RangeRequest;
use crate::query::EncodedRange;
use crate::record::key::UserRange;
use crate::record::{Space, kv};
use crate::view::{View, ViewError};

/// Charged per key-value in addition to its encoding. The sum is about that of a decoded one.
const OVERHEAD_BYTES: u64 = 16;

/// The fields of a [`kv::KvRecord`] that locate its value.
#[derive(Message)]
struct Head {
    #[prost(message, required, tag = "1")]
    kv: Revision,
    #[prost(uint32, tag = "2")]
    sub: u32,
    #[prost(bool, tag = "5")]
    value_omitted: bool,
}

#[derive(Message)]
struct Revision {
    #[prost(int64, tag = "3")]
    mod_revision: i64,
}

/// Reads a range at the current revision. Returns `None` if the request needs the key-values' fields.
pub(crate) fn range(
    view: &dyn View,
    space: Space,
    metadata: &kv::Namespace,
    request: &RangeRequest,
    known_count: Option<u64>,
    budget: &mut ByteBudget,
) -> Result<Option<EncodedRange>, CommandError> {
    if !is_plain(request) || request.range_end.is_empty() {
        return Ok(None);
    }
    let range = UserRange::new(&request.key, &request.range_end);
    let known_count = known_count.or(range.is_all().then_some(metadata.keys));
    let (from, to) = range.heads(space);
    let limit = limit(request);
    let mut kvs = Vec::new();
    let mut count = 0;
    let mut failure = None;
    let mut add = |head: &[u8]| -> Result<(), CommandError> {
        let kv = key_value(view, space, head)?;
        budget.charge(kv.len() as u64 + OVERHEAD_BYTES)?;
        kvs.push(kv);
        Ok(())
    };
    view.scan(&from, &to, false, &mut |_, head| {
        count += 1;
        if limit == 0 || count <= limit {
            failure = add(head).err();
        }
        if failure.is_some() || (known_count.is_some() && count == limit) {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?;
    failure.map_or(Ok(()), Err)?;
    let count = known_count.unwrap_or(count as u64);
    Ok(Some(EncodedRange {
        more: count > kvs.len() as u64,
        kvs,
        count: count as i64,
    }))
}

/// Returns the encoded key-value of a head record, with its value.
fn key_value(view: &dyn View, space: Space, record: &[u8]) -> Result<Bytes, ViewError> {
    let head = Head::decode(record)
        .map_err(|error| ViewError::new(format!("cannot decode a head record: {error}")))?;
    let mut record = if head.value_omitted {
        kv::live_event(view, space, head.kv.mod_revision, head.sub)?
    } else {
        Bytes::copy_from_slice(record)
    };
    let mut rest = &record[..];
    match (decode_key(&mut rest), decode_varint(&mut rest)) {
        (Ok((1, WireType::LengthDelimited)), Ok(length)) if length <= rest.len() as u64 => {
            record.advance(record.len() - rest.len());
            record.truncate(length as usize);
            Ok(record)
        }
        _ => Err(ViewError::new("a record does not start with its key-value")),
    }
}
