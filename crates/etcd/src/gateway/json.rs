//! Converts between JSON and protobuf as etcd 3.5 does: responses use the protocol's own field names and omit
//! default values, and requests may have unknown fields.

use axum::body::Body;
use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use node::status;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions};
use serde_json::Value;
use tonic::Status;
use types::limits::{GATEWAY_REQUEST_BYTES, GATEWAY_REQUEST_VALUES, TXN_DEPTH};

/// Maximum nesting of a request, which bounds the recursion of its conversion. Each level of a transaction
/// takes three.
const MAX_DEPTH: usize = 4 * TXN_DEPTH;

/// Converts a JSON request to a gRPC message with its length prefix.
pub(super) fn to_grpc(method: &MethodDescriptor, text: Bytes) -> Result<Bytes, Status> {
    let invalid = |error| Status::invalid_argument(format!("invalid {}: {error}", method.input().name()));
    let mut value: Value = serde_json::from_slice(&text).map_err(invalid)?;
    // The library's option to ignore unknown fields would also turn a misspelt enum value into the default.
    remove_unknown_fields(&method.input(), &mut value);
    let message = DynamicMessage::deserialize(method.input(), value)
        .map_err(invalid)?
        .encode_to_vec();
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(message.len() as u32);
    frame.put_slice(&message);
    Ok(frame.freeze())
}

fn remove_unknown_fields(message: &MessageDescriptor, value: &mut Value) {
    match value {
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| remove_unknown_fields(message, item)),
        Value::Object(fields) => fields.retain(|name, value| {
            let field = message
                .get_field_by_name(name)
                .or_else(|| message.get_field_by_json_name(name));
            if let Some(prost_reflect::Kind::Message(nested)) = field.as_ref().map(|field| field.kind()) {
                remove_unknown_fields(&nested, value);
            }
            field.is_some()
        }),
        _ => {}
    }
}

/// Converts a response message to JSON. A message of a stream becomes one line, `{"result": ...}`.
pub(super) fn from_grpc(method: &MethodDescriptor, message: Bytes) -> Result<Bytes, Status> {
    let failed = |error: &dyn std::error::Error| {
        Status::internal(format!(
            "cannot convert {} to JSON: {error}",
            method.output().name()
        ))
    };
    let message = DynamicMessage::decode(method.output(), message).map_err(|error| failed(&error))?;
    let (before, after) = if method.is_server_streaming() {
        ("{\"result\":", "}\n")
    } else {
        ("", "")
    };
    let mut text = Vec::from(before);
    let options = SerializeOptions::new().use_proto_field_name(true);
    let written = message.serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options);
    written.map_err(|error| failed(&error))?;
    text.extend_from_slice(after.as_bytes());
    Ok(text.into())
}

/// Splits a request body into its JSON objects as they arrive. The stream ends after an error.
pub(super) fn objects(body: Body) -> BoxStream<'static, Result<Bytes, Status>> {
    let state = (body.into_data_stream(), Splitter::default());
    stream::try_unfold(state, |(mut chunks, mut splitter)| async move {
        loop {
            if let Some(object) = splitter.next_object()? {
                return Ok(Some((object, (chunks, splitter))));
            }
            let chunk = chunks.try_next().await;
            match chunk
                .map_err(|error| Status::cancelled(format!("cannot read the request body: {error}")))?
            {
                Some(chunk) => splitter.buffer.extend_from_slice(&chunk),
                None if splitter.depth == 0 => return Ok(None),
                None => {
                    return Err(Status::invalid_argument(
                        "the request body ends inside a JSON object",
                    ));
                }
            }
        }
    })
    .fuse()
    .boxed()
}

/// Finds where each object ends, looking at every byte once. Parsing the buffer again after each chunk would
/// take quadratic time. It also enforces the limits, since a parsed value takes up to a hundred times its text.
#[derive(Default)]
struct Splitter {
    buffer: BytesMut,
    /// Length of the prefix of `buffer` that the other fields describe.
    scanned: usize,
    depth: usize,
    /// Number of fields and list items so far. An empty object or list counts as having one.
    values: usize,
    in_string: bool,
    escaped: bool,
}

impl Splitter {
    fn next_object(&mut self) -> Result<Option<Bytes>, Status> {
        while let Some(&byte) = self.buffer.get(self.scanned) {
            self.scanned += 1;
            if self.scanned > GATEWAY_REQUEST_BYTES {
                let detail = format!("a JSON request is at most {GATEWAY_REQUEST_BYTES} bytes");
                return Err(status::TOO_LARGE.status(&detail));
            }
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' if self.in_string => self.escaped = true,
                b'"' if self.depth > 0 => self.in_string = !self.in_string,
                _ if self.in_string || byte.is_ascii_whitespace() => {}
                _ if self.depth == 0 && byte != b'{' => {
                    return Err(Status::invalid_argument("a request must be a JSON object"));
                }
                b'{' | b'[' if self.depth == MAX_DEPTH => {
                    let text = format!("the request is nested more than {MAX_DEPTH} levels deep");
                    return Err(Status::invalid_argument(text));
                }
                b'{' | b'[' | b',' if self.values == GATEWAY_REQUEST_VALUES => {
                    let detail =
                        format!("a JSON request has at most {GATEWAY_REQUEST_VALUES} fields and list items");
                    return Err(status::TOO_MANY_OPS.status(&detail));
                }
                b'{' | b'[' => {
                    self.depth += 1;
                    self.values += 1;
                }
                b',' => self.values += 1,
                b'}' | b']' if self.depth == 1 => {
                    self.depth = 0;
                    self.values = 0;
                    return Ok(Some(
                        self.buffer.split_to(std::mem::take(&mut self.scanned)).freeze(),
                    ));
                }
                b'}' | b']' => self.depth -= 1,
                _ => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn split(text: &[u8], chunk_bytes: usize) -> Result<Vec<Bytes>, Status> {
        let chunks: Vec<_> = text
            .chunks(chunk_bytes)
            .map(|chunk| Ok::<_, Status>(chunk.to_vec()))
            .collect();
        objects(Body::from_stream(stream::iter(chunks)))
            .try_collect()
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn objects_are_found_wherever_the_chunks_end() {
        let objects = [r#"{"a":"}\"{\\","b":[{},[]]}"#, "{}", "\n {\"c\":1}"];
        let text = objects.concat() + "\n";
        for chunk_bytes in 1..=text.len() {
            assert_eq!(split(text.as_bytes(), chunk_bytes).await.unwrap(), objects);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn malformed_and_oversized_requests_are_errors() {
        let deep = format!("{{\"a\":{}", "[".repeat(MAX_DEPTH));
        let large = format!("{{{}}}", " ".repeat(GATEWAY_REQUEST_BYTES));
        let many = format!("{{\"success\":[{}{{}}]}}", "{},".repeat(GATEWAY_REQUEST_VALUES));
        for (text, expected) in [
            ("{", "ends inside"),
            ("[]", "JSON object"),
            ("{}}", "JSON object"),
            (&deep, "nested"),
            (&large, "too large"),
            (&many, "too many operations"),
        ] {
            let error = split(text.as_bytes(), 4096).await.unwrap_err();
            assert!(error.message().contains(expected), "{error}");
        }
    }
}
