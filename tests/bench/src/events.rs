//! A partial decoder for watch responses. It extracts only the first eight bytes of each event's value, which
//! hold the time of the put. A full decode would be too expensive, because a thousand watchers share their
//! cores with the cluster.

use prost::bytes::Buf;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// Field numbers of `WatchResponse.events`, `Event.kv` and `KeyValue.value`.
const EVENTS: u32 = 11;
const KV: u32 = 2;
const VALUE: u32 = 5;

/// The events of one watch response.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Events {
    /// The first eight bytes of each event's value as a big-endian number, or 0 if the value is shorter.
    pub timestamps: Vec<u64>,
}

/// Decodes one response, consuming all of `body`.
pub fn read(body: &mut impl Buf) -> Result<Events, prost::DecodeError> {
    let mut events = Events::default();
    while body.has_remaining() {
        let (tag, wire) = decode_key(body)?;
        if tag == EVENTS && wire == WireType::LengthDelimited {
            let rest = enter(body)?;
            events.timestamps.push(read_event(body, rest)?);
        } else {
            skip_field(wire, tag, body, DecodeContext::default())?;
        }
    }
    Ok(events)
}

/// Reads one event, which ends when `rest` bytes remain.
fn read_event(body: &mut impl Buf, rest: usize) -> Result<u64, prost::DecodeError> {
    let mut timestamp = 0;
    while body.remaining() > rest {
        let (tag, wire) = decode_key(body)?;
        match (tag, wire) {
            (KV, WireType::LengthDelimited) => {
                let end = enter(body)?;
                timestamp = read_key_value(body, end)?;
            }
            _ => skip_field(wire, tag, body, DecodeContext::default())?,
        }
    }
    Ok(timestamp)
}

fn read_key_value(body: &mut impl Buf, rest: usize) -> Result<u64, prost::DecodeError> {
    let mut timestamp = 0;
    while body.remaining() > rest {
        let (tag, wire) = decode_key(body)?;
        if tag == VALUE && wire == WireType::LengthDelimited {
            let end = enter(body)?;
            if body.remaining() >= end + 8 {
                timestamp = body.get_u64();
            }
            body.advance(body.remaining().saturating_sub(end));
        } else {
            skip_field(wire, tag, body, DecodeContext::default())?;
        }
    }
    Ok(timestamp)
}

/// Reads the length prefix of a field. Returns how many bytes will remain after the field.
fn enter(body: &mut impl Buf) -> Result<usize, prost::DecodeError> {
    let length = decode_varint(body)? as usize;
    // A length past the end is clamped. The event counts will then be wrong, which the results show.
    Ok(body.remaining().saturating_sub(length))
}

#[cfg(test)]
mod tests {
    //! The partial decoder agrees with the full encoding.
    use super::*;
    use etcd_client::proto::{PbEvent, PbKeyValue, PbWatchResponse};
    use prost::Message;

    #[test]
    fn decodes_timestamps_of_all_events() {
        let event = |timestamp: u64, length: usize| {
            let mut value = timestamp.to_be_bytes().to_vec();
            value.resize(length, b'x');
            let kv = PbKeyValue {
                key: b"watched/1".to_vec(),
                value,
                mod_revision: 7,
                ..PbKeyValue::default()
            };
            PbEvent {
                kv: Some(kv.clone()),
                prev_kv: Some(kv),
                ..PbEvent::default()
            }
        };
        let events = vec![event(1, 256), event(u64::MAX, 8), event(3, 4), PbEvent::default()];
        let response = PbWatchResponse {
            watch_id: 5,
            events,
            ..PbWatchResponse::default()
        };
        let mut bytes = prost::bytes::Bytes::from(response.encode_to_vec());
        assert_eq!(read(&mut bytes).expect("decode").timestamps, [1, u64::MAX, 0, 0]);
        let mut empty = prost::bytes::Bytes::from(
            PbWatchResponse {
                created: true,
                ..Default::default()
            }
            .encode_to_vec(),
        );
        assert_eq!(read(&mut empty).expect("decode"), Events::default());
    }
}
