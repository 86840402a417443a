//! Helpers to split a fuzz input into fields, and to build seeds in the same format.

use std::fmt::Debug;

use prost::Message;

/// A cursor over a fuzz input. Reading past the end yields zeros.
pub struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    /// Creates a cursor at the start of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Input<'a> {
        Input(bytes)
    }

    /// Reads one byte.
    pub fn byte(&mut self) -> u8 {
        match self.0.split_first() {
            Some((byte, rest)) => {
                self.0 = rest;
                *byte
            }
            None => 0,
        }
    }

    /// Reads a byte string with a two-byte length prefix, truncated to the remaining input.
    pub fn part(&mut self) -> &'a [u8] {
        let length = usize::from(u16::from_le_bytes([self.byte(), self.byte()]));
        let (part, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        part
    }

    /// Reads a little-endian `u64`.
    pub fn number(&mut self) -> u64 {
        let mut bytes = [0; 8];
        bytes.fill_with(|| self.byte());
        u64::from_le_bytes(bytes)
    }

    /// Reads all remaining bytes.
    pub fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    /// Whether nothing is left.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Encodes `bytes` in the format that [`Input::part`] reads.
pub fn part(bytes: &[u8]) -> Vec<u8> {
    let length = u16::try_from(bytes.len()).expect("seeds are small");
    [&length.to_le_bytes()[..], bytes].concat()
}

/// Builds a seed from a selector byte and an encoded message.
pub fn seed(selector: u8, message: &impl Message) -> Vec<u8> {
    [&[selector][..], &message.encode_to_vec()].concat()
}

/// Decodes a message and asserts that it round-trips. Returns `None` if the bytes are malformed.
pub fn decode<M: Message + Default + PartialEq + Debug>(bytes: &[u8]) -> Option<M> {
    let message = M::decode(bytes).ok()?;
    let encoded = message.encode_to_vec();
    assert_eq!(encoded.len(), message.encoded_len(), "{message:?}");
    let decoded = M::decode(encoded.as_slice());
    assert_eq!(decoded.as_ref(), Ok(&message), "the message does not round-trip");
    Some(message)
}
