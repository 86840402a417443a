//! A watch response whose events are already encoded and shared with other responses.

use bytes::{BufMut, Bytes, BytesMut};
use etcd_client::proto::PbWatchResponse;
use prost::Message;

/// A `WatchResponse` in two pieces. Protobuf fields may appear in any order, so the encoded `head` followed
/// by `events` is a valid message.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct WatchFrame {
    /// All fields except `events`.
    pub head: PbWatchResponse,
    /// The encoded `events` field.
    pub events: Bytes,
}

impl WatchFrame {
    /// Encodes the response into `out`.
    pub fn encode(&self, out: &mut impl BufMut) -> Result<(), prost::EncodeError> {
        self.head.encode(out)?;
        out.put_slice(&self.events);
        Ok(())
    }

    /// Encodes the response into a new buffer.
    pub fn into_bytes(self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.size_bytes());
        self.head.encode(&mut out).expect("BytesMut grows on demand");
        out.put_slice(&self.events);
        out.freeze()
    }

    /// Returns the encoded length.
    pub fn size_bytes(&self) -> usize {
        self.head.encoded_len() + self.events.len()
    }

    /// Decodes the events and returns the complete message.
    pub fn into_response(self) -> Result<PbWatchResponse, prost::DecodeError> {
        let mut response = self.head;
        response.merge(self.events)?;
        Ok(response)
    }
}
