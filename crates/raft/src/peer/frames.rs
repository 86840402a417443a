//! The send queue of a lane. The stream's writer drains many frames into one message.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use proto::peer::{Frame, Frames, Hello, Kind};
use types::limits::{LANE_MESSAGE_BYTES, LANE_QUEUE};
use types::{PartitionId, ReplicaId};

use super::{FRAME_BYTES_MAX, LANE_QUEUE_BYTES};

/// Approximate size of a frame without its body.
const FRAME_OVERHEAD_BYTES: usize = 32;

/// Builds a request frame. Its id is assigned when it is sent.
pub fn frame(kind: Kind, partition: PartitionId, to: ReplicaId, from: ReplicaId, body: Bytes) -> Frame {
    Frame {
        id: 0,
        reply: false,
        kind: kind as i32,
        partition: partition.0,
        to_replica: to.0,
        from_replica: from.0,
        body,
        code: 0,
        request_id: Bytes::new(),
        trace_context: Bytes::new(),
    }
}

/// Builds the response to request `id`. An oversized body is replaced by an error, because it would break the
/// connection and fail all other requests on it.
pub fn reply_frame(id: u64, kind: i32, result: Result<Bytes, tonic::Status>) -> Frame {
    let fitting = result.and_then(|body| {
        if body.len() <= FRAME_BYTES_MAX {
            return Ok(body);
        }
        Err(tonic::Status::out_of_range(format!(
            "response of {} bytes exceeds the inter-node limit of {FRAME_BYTES_MAX}; request less data",
            body.len()
        )))
    });
    let (code, body) = match fitting {
        Ok(body) => (0, body),
        Err(status) => (status.code() as u32, Bytes::from(status.message().to_owned())),
    };
    Frame {
        id,
        reply: true,
        kind,
        partition: 0,
        to_replica: 0,
        from_replica: 0,
        body,
        code,
        request_id: Bytes::new(),
        trace_context: Bytes::new(),
    }
}

/// Why a frame could not be enqueued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejected {
    /// The queue is full.
    Full,
    /// The frame exceeds the maximum size.
    TooLarge,
    /// The stream is closed.
    Closed,
}

#[derive(Default)]
struct OutboxState {
    frames: VecDeque<Frame>,
    bytes: usize,
    closed: bool,
    writer: Option<Waker>,
    blocked: Vec<Waker>,
}

/// A bounded frame queue with a single consumer.
#[derive(Default)]
pub struct Outbox(Mutex<OutboxState>);

fn weight(frame: &Frame) -> usize {
    frame.body.len() + frame.request_id.len() + frame.trace_context.len() + FRAME_OVERHEAD_BYTES
}

impl Outbox {
    /// Enqueues a frame without waiting.
    pub fn push(&self, frame: Frame) -> Result<(), Rejected> {
        if frame.body.len() > FRAME_BYTES_MAX {
            return Err(Rejected::TooLarge);
        }
        let mut waiting = self.0.lock();
        if waiting.closed {
            return Err(Rejected::Closed);
        }
        if waiting.frames.len() >= LANE_QUEUE || waiting.bytes >= LANE_QUEUE_BYTES {
            return Err(Rejected::Full);
        }
        Outbox::enqueue(&mut waiting, frame);
        let writer = waiting.writer.take();
        drop(waiting);
        if let Some(writer) = writer {
            writer.wake();
        }
        Ok(())
    }

    fn enqueue(waiting: &mut OutboxState, frame: Frame) {
        waiting.bytes += weight(&frame);
        waiting.frames.push_back(frame);
    }

    /// Enqueues a frame, waiting for capacity if necessary.
    pub async fn push_waiting(&self, frame: Frame) -> Result<(), Rejected> {
        let mut frame = Some(frame);
        std::future::poll_fn(|cx| {
            let mut waiting = self.0.lock();
            if waiting.closed {
                return Poll::Ready(Err(Rejected::Closed));
            }
            if waiting.frames.len() >= LANE_QUEUE || waiting.bytes >= LANE_MESSAGE_BYTES * 4 {
                waiting.blocked.push(cx.waker().clone());
                return Poll::Pending;
            }
            if let Some(frame) = frame.take() {
                Outbox::enqueue(&mut waiting, frame);
            }
            if let Some(writer) = waiting.writer.take() {
                writer.wake();
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// The number of queued frames.
    pub fn len(&self) -> usize {
        self.0.lock().frames.len()
    }

    /// Removes a request that has not been written yet. Returns whether it was still queued.
    pub fn withdraw(&self, id: u64) -> bool {
        let mut waiting = self.0.lock();
        match waiting
            .frames
            .iter()
            .position(|frame| frame.id == id && !frame.reply)
        {
            Some(at) => {
                if let Some(frame) = waiting.frames.remove(at) {
                    waiting.bytes -= weight(&frame);
                }
                true
            }
            None => false,
        }
    }

    /// Closes the queue and returns the frames that were not written.
    pub fn close(&self) -> Vec<Frame> {
        let mut waiting = self.0.lock();
        waiting.closed = true;
        waiting.bytes = 0;
        let left = waiting.frames.drain(..).collect();
        let wake: Vec<Waker> = waiting
            .writer
            .take()
            .into_iter()
            .chain(waiting.blocked.drain(..))
            .collect();
        drop(waiting);
        wake.into_iter().for_each(Waker::wake);
        left
    }

    /// Moves up to one message's worth of frames into `into`. Returns `None` once the queue is closed.
    pub fn poll_drain(&self, into: &mut Vec<Frame>, cx: &mut Context<'_>) -> Poll<Option<()>> {
        let mut waiting = self.0.lock();
        if waiting.frames.is_empty() {
            if waiting.closed {
                return Poll::Ready(None);
            }
            match &mut waiting.writer {
                Some(writer) => writer.clone_from(cx.waker()),
                None => waiting.writer = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }
        let mut size = 0;
        into.reserve(waiting.frames.len().min(1024));
        while size < LANE_MESSAGE_BYTES {
            let Some(frame) = waiting.frames.pop_front() else {
                break;
            };
            size += weight(&frame);
            into.push(frame);
        }
        waiting.bytes -= size;
        let blocked: Vec<Waker> = waiting.blocked.drain(..).collect();
        drop(waiting);
        blocked.into_iter().for_each(Waker::wake);
        Poll::Ready(Some(()))
    }
}

/// The outbound stream of a lane that this node opened: the hello, then batches of queued frames.
pub struct Outgoing {
    hello: Option<Hello>,
    outbox: Arc<Outbox>,
}

impl Outgoing {
    /// Creates a stream that starts with `hello`.
    pub fn new(hello: Hello, outbox: Arc<Outbox>) -> Outgoing {
        Outgoing {
            hello: Some(hello),
            outbox,
        }
    }
}

impl Stream for Outgoing {
    type Item = Frames;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Frames>> {
        if let Some(hello) = self.hello.take() {
            return Poll::Ready(Some(Frames {
                hello: Some(hello),
                ..Frames::default()
            }));
        }
        let mut frames = Vec::new();
        self.outbox.poll_drain(&mut frames, cx).map(|open| {
            open.map(|()| Frames {
                frames,
                ..Frames::default()
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::task::noop_waker_ref;
    use futures::{FutureExt, StreamExt};

    use super::*;

    const MIB: usize = 1 << 20;

    fn sized(id: u64, bytes: usize) -> Frame {
        Frame {
            id,
            body: vec![0; bytes].into(),
            ..Frame::default()
        }
    }

    /// The frame ids of the next message, or an empty list if nothing is queued.
    fn next(outbox: &Outbox) -> Vec<u64> {
        let mut frames = Vec::new();
        let _ = outbox.poll_drain(&mut frames, &mut Context::from_waker(noop_waker_ref()));
        frames.iter().map(|frame| frame.id).collect()
    }

    #[test]
    fn weight_includes_body_request_id_and_overhead() {
        let mut frame = sized(1, 1000);
        frame.request_id = Bytes::from_static(&[7; 16]);
        assert_eq!(weight(&frame), 1000 + 16 + FRAME_OVERHEAD_BYTES);
    }

    #[test]
    fn outbox_is_bounded_by_frames_and_bytes() {
        // Many small frames, then a few large ones.
        for (bytes, limit) in [(0, LANE_QUEUE), (MIB, LANE_QUEUE_BYTES / MIB)] {
            let outbox = Outbox::default();
            let frame = sized(7, bytes);
            for round in 0..3 {
                let accepted = (0..).take_while(|_| outbox.push(frame.clone()).is_ok()).count();
                assert_eq!((accepted, outbox.len()), (limit, limit), "round {round}");
                assert_eq!(outbox.push(frame.clone()), Err(Rejected::Full));
                while !next(&outbox).is_empty() {}
            }
        }
    }

    #[test]
    fn drain_fills_message_to_target_size() {
        let outbox = Outbox::default();
        let half = LANE_MESSAGE_BYTES / 2 - FRAME_OVERHEAD_BYTES;
        for (id, bytes) in [(1, half), (2, half), (3, 0), (4, 3 * MIB), (5, 0)] {
            outbox.push(sized(id, bytes)).expect("accepted");
        }
        assert_eq!([(); 3].map(|()| next(&outbox)), [vec![1, 2], vec![3, 4], vec![5]]);
    }

    #[test]
    fn only_unwritten_requests_can_be_withdrawn() {
        let outbox = Outbox::default();
        let reply = reply_frame(2, 0, Ok(Bytes::new()));
        for frame in [sized(1, 0), reply, sized(3, 0)] {
            outbox.push(frame).expect("accepted");
        }
        assert_eq!([3, 2, 9].map(|id| outbox.withdraw(id)), [true, false, false]);
        assert_eq!(next(&outbox), [1, 2]);
        for _ in 0..2 * LANE_QUEUE_BYTES / MIB {
            outbox.push(sized(4, MIB)).expect("accepted");
            assert!(outbox.withdraw(4));
        }
    }

    #[test]
    fn blocked_push_resumes_on_drain_and_fails_after_close() {
        for (bytes, limit) in [(0, LANE_QUEUE), (MIB, 4 * LANE_MESSAGE_BYTES / MIB)] {
            let outbox = Arc::new(Outbox::default());
            let push = || outbox.push_waiting(sized(7, bytes)).now_or_never();
            assert_eq!((0..).take_while(|_| push() == Some(Ok(()))).count(), limit);
            let mut waiting = std::pin::pin!(outbox.push_waiting(sized(8, bytes)));
            assert_eq!(waiting.as_mut().now_or_never(), None);
            assert!(!next(&outbox).is_empty());
            assert_eq!(waiting.now_or_never(), Some(Ok(())));
            assert_eq!(
                outbox.close().last().map(|frame| frame.id),
                Some(8),
                "not written"
            );
            assert_eq!(push(), Some(Err(Rejected::Closed)));
            assert_eq!(outbox.push(sized(9, 0)), Err(Rejected::Closed));
            let mut rest = Outgoing::new(Hello::default(), outbox.clone());
            assert!(
                rest.next()
                    .now_or_never()
                    .flatten()
                    .is_some_and(|first| first.hello.is_some())
            );
            assert_eq!(rest.next().now_or_never(), Some(None));
        }
    }
}
