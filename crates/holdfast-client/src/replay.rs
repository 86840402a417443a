//! Replayable request bodies, for failing over etcd requests, which have no session to deduplicate them.
//!
//! Sending a request consumes its body. [`ReplayHandle`] keeps ownership of the body, gives the transport a
//! proxy and buffers the chunks that the transport reads. After a failure, it returns the full body only if
//! the server certainly did not process the request: either the transport never read the body, or the server
//! rejected the stream at the HTTP/2 level. The old proxy then fails instead of ending, so that a truncated
//! request never looks complete.

use std::collections::VecDeque;
use std::error::Error;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use h2::Reason;
use http_body::{Frame, SizeHint};
use tonic::body::Body;
use tonic::codegen::Bytes;

/// The largest request that can be replayed. Servers reject larger ones.
const MAX_REQUEST_BYTES: usize = 3 * 512 * 1024;

/// The limit of the replay buffer: the largest request plus framing overhead.
const MAX_BUFFER_BYTES: usize = MAX_REQUEST_BYTES + 64 * 1024;

/// A request body, as the chunks buffered by earlier attempts followed by the unread rest.
pub(crate) struct RequestBody {
    buffered: VecDeque<Bytes>,
    rest: Body,
}

impl From<Body> for RequestBody {
    fn from(rest: Body) -> RequestBody {
        let first = VecDeque::new();
        RequestBody {
            buffered: first,
            rest,
        }
    }
}

/// The chunks that the transport has read, kept for a replay.
#[derive(Default)]
struct ReplayBuffer {
    chunks: VecDeque<Bytes>,
    bytes: usize,
}

struct ReplayState {
    /// The unread part of the body. `None` once it has been reclaimed.
    unread: Option<RequestBody>,
    /// The part read so far. `None` once a replay is impossible or unnecessary.
    buffer: Option<ReplayBuffer>,
    /// Whether the body is empty. An empty body is sent without being read, so `was_read` proves nothing.
    empty: bool,
    was_read: bool,
}

impl ReplayState {
    fn record(&mut self, polled: &Poll<Option<Result<Frame<Bytes>, tonic::Status>>>) {
        let Poll::Ready(Some(frame)) = polled else { return };
        let data = frame.as_ref().ok().and_then(Frame::data_ref);
        self.buffer = match (self.buffer.take(), data) {
            (Some(mut read), Some(data)) if read.bytes + data.len() <= MAX_BUFFER_BYTES => {
                read.bytes += data.len();
                read.chunks.push_back(data.clone());
                Some(read)
            }
            _ => None,
        };
    }
}

/// Owns a request body during one attempt, so that it can be reclaimed for the next.
#[derive(Clone)]
pub(crate) struct ReplayHandle(Arc<Mutex<ReplayState>>);

impl ReplayHandle {
    /// Takes ownership of a body.
    pub(crate) fn new(message: RequestBody) -> ReplayHandle {
        let empty = message.buffered.is_empty() && http_body::Body::is_end_stream(&message.rest);
        ReplayHandle(Arc::new(Mutex::new(ReplayState {
            unread: Some(message),
            buffer: Some(ReplayBuffer::default()),
            empty,
            was_read: false,
        })))
    }

    /// Returns the proxy body to hand to the transport.
    pub(crate) fn proxy_body(&self) -> Body {
        Body::new(ProxyBody(self.clone()))
    }

    /// Frees the replay buffer. Called once the server has responded.
    pub(crate) fn release_buffer(&self) {
        self.state().buffer = None;
    }

    /// Returns the full body if the transport never read it, or if `error` proves that the server did not
    /// process the request. Later reads of the proxy body fail.
    pub(crate) fn reclaim(&self, error: &(dyn Error + 'static)) -> Option<RequestBody> {
        let mut state = self.state();
        if state.empty || (state.was_read && !was_not_processed(error)) {
            return None;
        }
        let mut first = state.buffer.take()?.chunks;
        let unread = state.unread.take()?;
        first.extend(unread.buffered);
        Some(RequestBody {
            buffered: first,
            rest: unread.rest,
        })
    }

    fn state(&self) -> MutexGuard<'_, ReplayState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether the server declared that it did not process the request, with a graceful GOAWAY (RFC 9113,
/// section 6.8) or REFUSED_STREAM (section 8.7). h2 reports the GOAWAY only to streams after the last one
/// that the server accepted, and to a stream that is still opening, whose body has not been sent.
fn was_not_processed(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error: &&(dyn Error + 'static)| (*error).source())
        .filter_map(|error| error.downcast_ref::<h2::Error>())
        .any(|error| {
            let going_away = error.is_go_away() && error.reason() == Some(Reason::NO_ERROR);
            let refused = error.is_reset() && error.reason() == Some(Reason::REFUSED_STREAM);
            error.is_remote() && (going_away || refused)
        })
}

/// The proxy body that the transport reads.
struct ProxyBody(ReplayHandle);

impl http_body::Body for ProxyBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let mut state = self.0.state();
        state.was_read = true;
        let Some(message) = &mut state.unread else {
            return Poll::Ready(Some(Err(tonic::Status::cancelled(
                "the request was moved to another endpoint",
            ))));
        };
        let polled = match message.buffered.pop_front() {
            Some(data) => Poll::Ready(Some(Ok(Frame::data(data)))),
            None => Pin::new(&mut message.rest).poll_frame(cx),
        };
        state.record(&polled);
        polled
    }

    fn is_end_stream(&self) -> bool {
        let state = self.0.state();
        let message = state.unread.as_ref();
        message.is_some_and(|message| message.buffered.is_empty() && message.rest.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let state = self.0.state();
        let Some(message) = &state.unread else {
            return SizeHint::default();
        };
        let first: usize = message.buffered.iter().map(Bytes::len).sum();
        let rest = message.rest.size_hint();
        let mut hint = SizeHint::default();
        hint.set_lower(rest.lower() + first as u64);
        if let Some(upper) = rest.upper() {
            hint.set_upper(upper + first as u64);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(body: &mut Body) -> Vec<Bytes> {
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let mut chunks = Vec::new();
        while let Poll::Ready(Some(frame)) = http_body::Body::poll_frame(Pin::new(body), &mut cx) {
            chunks.push(frame.expect("no error").into_data().expect("data"));
        }
        chunks
    }

    fn broken() -> std::io::Error {
        std::io::Error::other("broken")
    }

    fn replay_handle(content: &'static str) -> ReplayHandle {
        ReplayHandle::new(Body::new(content.to_owned()).into())
    }

    #[test]
    fn only_an_unread_body_is_reclaimed() {
        let unread = replay_handle("a message");
        let mut proxy = unread.proxy_body();
        let reclaimed = unread.reclaim(&broken()).expect("the body is unread");
        let mut replayed = ReplayHandle::new(reclaimed).proxy_body();
        assert_eq!(read_all(&mut replayed).concat(), b"a message");
        // A transport that still holds the old proxy must get an error, not the end of the body.
        assert!(!http_body::Body::is_end_stream(&proxy));
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let late = http_body::Body::poll_frame(Pin::new(&mut proxy), &mut cx);
        assert!(matches!(late, Poll::Ready(Some(Err(_)))));

        let read = replay_handle("a message");
        read_all(&mut read.proxy_body());
        assert!(read.reclaim(&broken()).is_none());
        let empty = replay_handle("");
        drop(empty.proxy_body());
        assert!(empty.reclaim(&broken()).is_none());
    }

    #[test]
    fn buffered_chunks_are_replayed_first() {
        let replay = ReplayHandle::new(RequestBody {
            buffered: VecDeque::from([Bytes::from("one "), Bytes::from("two ")]),
            rest: Body::new("three".to_owned()),
        });
        let mut proxy = replay.proxy_body();
        assert_eq!(http_body::Body::size_hint(&proxy).exact(), Some(13));
        assert_eq!(read_all(&mut proxy).concat(), b"one two three");
        let read = replay.state().buffer.take().expect("the chunks are buffered");
        assert_eq!((read.chunks.len(), read.bytes), (3, 13));
    }

    #[test]
    fn oversized_body_is_not_buffered() {
        let replay = ReplayHandle::new(RequestBody {
            buffered: VecDeque::from([Bytes::from(vec![0; MAX_BUFFER_BYTES]), Bytes::from("more")]),
            rest: Body::empty(),
        });
        read_all(&mut replay.proxy_body());
        assert!(replay.state().buffer.is_none());
    }
}
