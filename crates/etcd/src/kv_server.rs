//! The gRPC server of etcd's `KV` service. It serves the three most frequent calls itself, and the others through the
//! generated server.
//!
//! That one allocates two buffers of 8 KiB per call, and its messages own their bytes, so a range would copy every key
//! and value once more. It would also decode a transaction before its limits can be checked.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut};
use etcd_client::proto::{
    PbKvServer, PbKvService, PbPutRequest, PbPutResponse, PbRangeRequest, PbTxnRequest, PbTxnResponse,
};
use machine::query::EncodedRange;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};
use types::limits::MESSAGE_BYTES;

use crate::kv::RangeReply;
use crate::oversized::{self, Reworded};
use crate::{Etcd, check};

/// The initial size of a call's buffers. They grow to the size of a larger message in one step.
const BUFFER_BYTES: usize = 512;
/// The tag of `header` in etcd's responses.
const HEADER_TAG: u32 = 1;
/// The tag of `kvs` in the response to a range.
const KVS_TAG: u32 = 2;

/// The gRPC server for `etcdserverpb.KV`.
#[derive(Clone)]
pub(crate) struct KvServer {
    etcd: Arc<Etcd>,
    generated: Reworded<PbKvServer<Etcd>>,
}

impl KvServer {
    pub(crate) fn new(etcd: Etcd) -> KvServer {
        let etcd = Arc::new(etcd);
        let generated = PbKvServer::from_arc(etcd.clone())
            .accept_compressed(CompressionEncoding::Gzip)
            .max_decoding_message_size(MESSAGE_BYTES);
        KvServer {
            etcd,
            generated: Reworded(generated),
        }
    }
}

impl NamedService for KvServer {
    const NAME: &'static str = PbKvServer::<Etcd>::NAME;
}

impl Service<http::Request<Body>> for KvServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let etcd = self.etcd.clone();
        match request.uri().path() {
            "/etcdserverpb.KV/Range" => Box::pin(async move {
                let range = |request: Request<_>| etcd.serve_range(request.into_inner());
                Ok(unary(Handler(range), request).await)
            }),
            "/etcdserverpb.KV/Put" => {
                Box::pin(async move { Ok(unary(Handler(|request| etcd.put(request)), request).await) })
            }
            "/etcdserverpb.KV/Txn" => {
                Box::pin(async move { Ok(unary(Handler(|request| etcd.txn(request)), request).await) })
            }
            _ => self.generated.call(request),
        }
    }
}

async fn unary<Q, S>(handler: S, request: http::Request<Body>) -> http::Response<Body>
where
    Q: Decode,
    S: UnaryService<Q, Response: Reply>,
{
    let mut grpc = Grpc::new(SmallBuffers(PhantomData))
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MESSAGE_BYTES);
    oversized::reword(grpc.unary(handler, request).await)
}

/// Makes a function a [`UnaryService`].
struct Handler<F>(F);

impl<Q, A, F, R> UnaryService<Q> for Handler<F>
where
    F: FnMut(Request<Q>) -> R,
    R: Future<Output = Result<Response<A>, Status>>,
{
    type Response = A;
    type Future = R;

    fn call(&mut self, request: Request<Q>) -> R {
        (self.0)(request)
    }
}

/// A request message.
trait Decode: Message + Default + 'static {
    fn read(from: &mut DecodeBuf<'_>) -> Result<Self, Status> {
        Self::decode(from).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decode for PbRangeRequest {}

impl Decode for PbPutRequest {}

impl Decode for PbTxnRequest {
    fn read(from: &mut DecodeBuf<'_>) -> Result<Self, Status> {
        check::decode_txn(from.copy_to_bytes(from.remaining()))
    }
}

/// A response message.
trait Reply: Send + 'static {
    fn size_bytes(&self) -> usize;
    fn write(&self, out: &mut impl BufMut);
}

impl Reply for PbPutResponse {
    fn size_bytes(&self) -> usize {
        self.encoded_len()
    }

    fn write(&self, out: &mut impl BufMut) {
        self.encode_raw(out);
    }
}

impl Reply for PbTxnResponse {
    fn size_bytes(&self) -> usize {
        self.encoded_len()
    }

    fn write(&self, out: &mut impl BufMut) {
        self.encode_raw(out);
    }
}

impl Reply for RangeReply {
    fn size_bytes(&self) -> usize {
        match self {
            RangeReply::Decoded(header, range) => {
                message::encoded_len(HEADER_TAG, header) + range.encoded_len()
            }
            RangeReply::Encoded(header, range) => {
                message::encoded_len(HEADER_TAG, header) + range.encoded_len()
            }
        }
    }

    fn write(&self, out: &mut impl BufMut) {
        let (RangeReply::Decoded(header, _) | RangeReply::Encoded(header, _)) = self;
        message::encode(HEADER_TAG, header, out);
        match self {
            RangeReply::Decoded(_, range) => range.encode_raw(out),
            RangeReply::Encoded(_, range) => {
                // The derived code would clone each key-value's handle.
                for kv in &range.kvs {
                    encode_key(KVS_TAG, WireType::LengthDelimited, out);
                    encode_varint(kv.len() as u64, out);
                    out.put_slice(kv);
                }
                let rest = EncodedRange {
                    kvs: Vec::new(),
                    ..*range
                };
                rest.encode_raw(out);
            }
        }
    }
}

/// Decodes requests of type `Q` and encodes replies of type `A`.
struct SmallBuffers<Q, A>(PhantomData<fn(Q, A)>);

fn buffer_settings() -> BufferSettings {
    // The second number concerns only streams.
    BufferSettings::new(BUFFER_BYTES, 32 << 10)
}

impl<Q: Decode, A: Reply> Codec for SmallBuffers<Q, A> {
    type Encode = A;
    type Decode = Q;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        SmallBuffers(PhantomData)
    }

    fn decoder(&mut self) -> Self {
        SmallBuffers(PhantomData)
    }
}

impl<Q: Decode, A> Decoder for SmallBuffers<Q, A> {
    type Item = Q;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Q>, Status> {
        Q::read(from).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

impl<Q, A: Reply> Encoder for SmallBuffers<Q, A> {
    type Item = A;
    type Error = Status;

    fn encode(&mut self, reply: A, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.reserve(reply.size_bytes());
        reply.write(out);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

#[cfg(test)]
mod tests {
    use etcd_client::proto::PbResponseHeader;
    use machine::command::{KeyValue, RangeResponse};

    use super::*;

    #[test]
    fn a_range_reply_has_the_bytes_of_etcds_message() {
        let header = PbResponseHeader {
            revision: 9,
            ..PbResponseHeader::default()
        };
        let kv = KeyValue {
            key: "key".into(),
            create_revision: 2,
            mod_revision: 3,
            version: 4,
            value: "value".into(),
            lease: -6,
        };
        let range = RangeResponse {
            kvs: vec![kv, KeyValue::default()],
            more: true,
            count: 7,
        };
        let expected = crate::convert::range_response(header, range.clone()).encode_to_vec();
        let encoded = EncodedRange::decode(&range.encode_to_vec()[..]).unwrap();
        for reply in [
            RangeReply::Decoded(header, range),
            RangeReply::Encoded(header, encoded),
        ] {
            let mut bytes = Vec::new();
            reply.write(&mut bytes);
            assert_eq!((reply.size_bytes(), &bytes), (expected.len(), &expected));
        }
    }
}
