//! Converts between the state machine's service records and the API messages, which have the same protobuf
//! fields and tags.

use prost::Message;

/// Converts a message to its counterpart in the other crate by encoding and decoding it.
pub fn transcode<A: Message, B: Message + Default>(record: &A) -> B {
    let bytes = record.encode_to_vec();
    B::decode(bytes.as_slice()).expect("records and API messages have the same wire format")
}

#[cfg(test)]
mod tests;
