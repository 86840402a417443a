//! The request and response bodies of calls that the gate inspects.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};

use crate::audit::PendingEntry;
use crate::call::Call;

/// Time that a client has to send its first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of a gRPC message's prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// A long-lived call, and its [`Call::ended`].
type Ending = (Arc<Call>, BoxFuture<'static, Status>);
type NextFrame = Option<Result<Frame<Bytes>, Status>>;

/// Reads the first message of a request, and returns it with a body that still contains it. There is none if it is
/// compressed, truncated or larger than `max_bytes`.
pub(super) async fn first_message(mut body: Body, max_bytes: usize) -> Result<(Option<Bytes>, Body), Status> {
    let mut buffer = BytesMut::new();
    let read = async {
        loop {
            if let Some([compressed, length @ ..]) = buffer.first_chunk::<PREFIX_BYTES>() {
                let length = u32::from_be_bytes(*length) as usize;
                if *compressed != 0 || length > max_bytes {
                    return Ok(None);
                } else if PREFIX_BYTES + length <= buffer.len() {
                    return Ok(Some(PREFIX_BYTES..PREFIX_BYTES + length));
                }
            }
            match body.frame().await.transpose()?.map(Frame::into_data) {
                Some(Ok(chunk)) => buffer.extend_from_slice(&chunk),
                Some(Err(_)) | None => {
                    body = Body::empty();
                    return Ok::<_, Status>(None);
                }
            }
        }
    };
    let range = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, read).await;
    let range =
        range.map_err(|_| Status::deadline_exceeded("timed out waiting for the request message"))??;
    let buffer = buffer.freeze();
    let message = range.map(|range| buffer.slice(range));
    let frames = futures::stream::iter([Ok(Frame::data(buffer))]).chain(BodyStream::new(body));
    Ok((message, Body::new(StreamBody::new(frames))))
}

/// A request that fails once its call has lost a permission. A client can delay the end of any request for as long
/// as it likes, and the task of a streaming handler may keep reading after the response has ended.
pub(super) struct CheckedRequest {
    body: Body,
    call: Arc<Call>,
}

impl CheckedRequest {
    pub(super) fn new(body: Body, call: Arc<Call>) -> CheckedRequest {
        CheckedRequest { body, call }
    }
}

impl http_body::Body for CheckedRequest {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(match (frame, self.call.recheck()) {
            (frame, Ok(())) => frame,
            (_, Err(status)) => Some(Err(status)),
        })
    }
}

/// A response that ends when its call loses a permission, and reports its status to the audit log.
pub(super) struct CheckedResponse {
    body: Body,
    ended: Option<Ending>,
    entry: Option<PendingEntry>,
}

impl CheckedResponse {
    pub(super) fn wrap(
        response: Response<Body>,
        ended: Option<Ending>,
        entry: Option<PendingEntry>,
    ) -> Response<Body> {
        if ended.is_none() && entry.is_none() {
            return response;
        }
        // A response without messages has its status in the headers.
        if let Some(status) = Status::from_header_map(response.headers()) {
            entry.into_iter().for_each(|entry| entry.finish(&status));
            return response;
        }
        let entry = entry.map(PendingEntry::opened);
        response.map(|body| Body::new(CheckedResponse { body, ended, entry }))
    }

    /// Returns the next frame, or the status with which the call must end.
    fn poll_checked(&mut self, cx: &mut Context<'_>) -> Poll<Result<NextFrame, Status>> {
        if let Some((_, ended)) = &mut self.ended
            && let Poll::Ready(status) = ended.poll_unpin(cx)
        {
            return Poll::Ready(Err(status));
        }
        let frame = ready!(http_body::Body::poll_frame(Pin::new(&mut self.body), cx));
        // `ended` notices an expiry or a stale policy only once a second. No message may be sent in between.
        match (&self.ended, &frame) {
            (Some((call, _)), Some(Ok(_))) => Poll::Ready(call.recheck().map(|()| frame)),
            _ => Poll::Ready(Ok(frame)),
        }
    }
}

impl http_body::Body for CheckedResponse {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        let frame = match ready!(self.poll_checked(cx)) {
            Ok(frame) => frame,
            Err(status) => {
                self.ended = None;
                self.body = Body::empty();
                let mut trailers = HeaderMap::new();
                Some(
                    status
                        .add_header(&mut trailers)
                        .map(|()| Frame::trailers(trailers)),
                )
            }
        };
        if let Some(trailers) = frame.iter().flatten().find_map(Frame::trailers_ref) {
            self.ended = None;
            if let Some((entry, status)) = self.entry.take().zip(Status::from_header_map(trailers)) {
                entry.finish(&status);
            }
        }
        Poll::Ready(frame)
    }
}
