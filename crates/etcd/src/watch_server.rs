//! etcd's `Watch` service. It replaces the generated server with a custom codec, so that it can send
//! [`WatchFrame`]s, whose events are encoded once for all watches.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use etcd_client::proto::{PbWatchRequest, PbWatchRequestUnion};
use futures::{Stream, StreamExt, TryStreamExt};
use node::{KeySpace, ServerError};
use prost::Message;
use tonic::body::Body;
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Code, Response, Status, Streaming};
use watch::WatchSource;
use watch::frame::WatchFrame;
use watch::stream;
use watch::stream::{CreateWatch, StreamOptions, StreamRequest};

use crate::Etcd;
use crate::access::CallerSpace;

/// The metadata key with which etcd clients request that a stream ends when there is no leader.
const REQUIRE_LEADER: &str = "hasleader";

/// Decodes watch requests and encodes pre-encoded response frames.
#[derive(Debug, Clone, Copy, Default)]
struct FrameCodec;

impl Codec for FrameCodec {
    type Encode = WatchFrame;
    type Decode = PbWatchRequest;
    type Encoder = FrameCodec;
    type Decoder = FrameCodec;

    fn encoder(&mut self) -> FrameCodec {
        FrameCodec
    }

    fn decoder(&mut self) -> FrameCodec {
        FrameCodec
    }
}

impl Encoder for FrameCodec {
    type Item = WatchFrame;
    type Error = Status;

    fn encode(&mut self, frame: WatchFrame, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        frame
            .encode(out)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for FrameCodec {
    type Item = PbWatchRequest;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<PbWatchRequest>, Status> {
        let request = PbWatchRequest::decode(from);
        request
            .map(Some)
            .map_err(|error| Status::internal(format!("cannot decode WatchRequest: {error}")))
    }
}

/// The gRPC server for `etcdserverpb.Watch`.
#[derive(Clone)]
pub(crate) struct WatchServer {
    etcd: Etcd,
}

impl WatchServer {
    pub(crate) fn new(etcd: Etcd) -> WatchServer {
        WatchServer { etcd }
    }
}

impl NamedService for WatchServer {
    const NAME: &'static str = "etcdserverpb.Watch";
}

type Frames = Pin<Box<dyn Stream<Item = Result<WatchFrame, Status>> + Send>>;

impl StreamingService<PbWatchRequest> for WatchServer {
    type Response = WatchFrame;
    type ResponseStream = Frames;
    type Future = BoxFuture<Response<Frames>, Status>;

    fn call(&mut self, request: tonic::Request<Streaming<PbWatchRequest>>) -> Self::Future {
        let etcd = self.etcd.clone();
        Box::pin(async move { etcd.open_watch(request).await })
    }
}

impl Service<http::Request<Body>> for WatchServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<http::Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != "/etcdserverpb.Watch/Watch" {
            let status =
                Status::unimplemented("unknown method: etcdserverpb.Watch has only the method Watch");
            return Box::pin(std::future::ready(Ok(status.into_http())));
        }
        let service = self.clone();
        Box::pin(async move {
            let mut grpc = Grpc::new(FrameCodec)
                .accept_compressed(CompressionEncoding::Gzip)
                .max_decoding_message_size(types::limits::MESSAGE_BYTES);
            Ok(grpc.streaming(service, request).await)
        })
    }
}

impl Etcd {
    async fn open_watch(
        &self,
        request: tonic::Request<Streaming<PbWatchRequest>>,
    ) -> Result<Response<Frames>, Status> {
        let space = self.key_space()?;
        let require_leader = request
            .metadata()
            .get(REQUIRE_LEADER)
            .is_some_and(|value| value == "true");
        let requests = request.into_inner().filter_map(|request| {
            std::future::ready(request.map(|request| convert(request.request_union)).transpose())
        });
        let caller = space.clone();
        let requests = requests.and_then(move |request| authorize(caller.clone(), request));
        let source: Arc<dyn WatchSource> = self.core.clone();
        let options = StreamOptions {
            require_leader,
            progress_interval: self.progress_interval,
        };
        let name = space.name.clone();
        let id = space.id;
        let chunks = stream::open(
            &self.hub,
            source,
            KeySpace::clone(&space),
            options,
            Box::pin(requests),
        );
        // Deleting a namespace ends only the streams that are open at that moment. Check that it was not
        // deleted just before this one was opened.
        if self.core.key_space(&name)?.id != id {
            return Err(ServerError::UnknownNamespace {
                name: name.to_string(),
            }
            .into());
        }
        let frames = chunks.flat_map(|chunk| {
            let frames: Vec<Result<WatchFrame, Status>> = match chunk {
                Ok(frames) => frames.into_iter().map(Ok).collect(),
                Err(status) => vec![Err(status)],
            };
            futures::stream::iter(frames)
        });
        Ok(Response::new(Box::pin(frames)))
    }
}

/// Turns the creation of a watch that the caller may not have into its rejection. The stream continues.
async fn authorize(space: CallerSpace, request: StreamRequest) -> Result<StreamRequest, Status> {
    let StreamRequest::CreateWatch(create) = &request else {
        return Ok(request);
    };
    match space.check_read(&create.key, &create.range_end).await {
        Ok(()) => Ok(request),
        Err(status) if status.code() == Code::Unavailable => Err(status),
        // etcd sends the Go form of the status, and clients compare it to decide whether to log in again.
        Err(status) => Ok(StreamRequest::Deny(format!(
            "rpc error: code = {:?} desc = {}",
            status.code(),
            status.message()
        ))),
    }
}

/// Converts a watch request. As in etcd, unknown request types are ignored.
fn convert(union: Option<PbWatchRequestUnion>) -> Option<StreamRequest> {
    Some(match union? {
        PbWatchRequestUnion::CreateRequest(create) => StreamRequest::CreateWatch(CreateWatch {
            key: Bytes::from(create.key),
            range_end: Bytes::from(create.range_end),
            start_revision: create.start_revision,
            prev_kv: create.prev_kv,
            no_put: create.filters.contains(&0),
            no_delete: create.filters.contains(&1),
            progress_notify: create.progress_notify,
            fragment: create.fragment,
            watch_id: create.watch_id,
        }),
        PbWatchRequestUnion::CancelRequest(cancel) => StreamRequest::CancelWatch(cancel.watch_id),
        PbWatchRequestUnion::ProgressRequest(_) => StreamRequest::Progress,
    })
}
