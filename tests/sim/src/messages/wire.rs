//! One direction of a peer lane. It delivers messages in order after a random delay, unless the link is
//! blocked.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::task::AtomicWaker;
use futures::{FutureExt, Stream, StreamExt};
use proto::peer::Frames;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::fabric::Fabric;
use crate::net::Link;

/// Maximum number of messages in flight before the writer blocks, like a full TCP window.
const MAX_IN_FLIGHT: usize = 64;

/// Tracks whether a process is still alive.
#[derive(Default)]
pub struct Liveness {
    /// Cancelled when the process exits.
    pub exited: CancellationToken,
    /// Whether it exited without closing its connections, as in a power loss.
    silent: AtomicBool,
}

impl Liveness {
    /// Marks the process as exited. Its peers see their connections close unless `silent` is set.
    pub fn end(&self, silent: bool) {
        self.silent.store(silent, Ordering::Relaxed);
        self.exited.cancel();
    }

    /// Whether the process exited without closing its connections.
    pub fn is_silent(&self) -> bool {
        self.silent.load(Ordering::Relaxed)
    }
}

/// The stream of messages from one process over one link.
pub struct Wire {
    from: BoxStream<'static, Result<Frames, Status>>,
    /// Whether the source has ended.
    source_ended: bool,
    liveness: Arc<Liveness>,
    exited: BoxFuture<'static, ()>,
    fabric: Arc<Fabric>,
    link: Link,
    changed: Arc<AtomicWaker>,
    resets: u64,
    /// Each message with its arrival time. `None` marks the end of the stream.
    in_flight: VecDeque<(Instant, Option<Result<Frames, Status>>)>,
    sleep: Pin<Box<Sleep>>,
}

impl Wire {
    /// Carries the stream `from` over `link`. `liveness` belongs to the sending process.
    pub fn new(
        from: BoxStream<'static, Result<Frames, Status>>,
        liveness: Arc<Liveness>,
        fabric: Arc<Fabric>,
        link: Link,
    ) -> Wire {
        Wire {
            from,
            source_ended: false,
            exited: liveness.exited.clone().cancelled_owned().boxed(),
            liveness,
            changed: fabric.links.reader(&link),
            resets: fabric.links.resets(&link),
            fabric,
            link,
            in_flight: VecDeque::new(),
            sleep: Box::pin(tokio::time::sleep(Duration::ZERO)),
        }
    }

    fn send(&mut self, message: Option<Result<Frames, Status>>) {
        let due = Instant::now() + self.fabric.latency(&self.link);
        let after = self.in_flight.back().map_or(due, |(last, _)| *last);
        self.in_flight.push_back((due.max(after), message));
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) {
        while !self.source_ended && self.in_flight.len() < MAX_IN_FLIGHT {
            // Messages already in flight still arrive after the sender exits. The end of the stream follows
            // them, unless the sender lost power.
            let exited = self.exited.poll_unpin(cx).is_ready();
            self.source_ended = exited;
            if exited {
                if !self.liveness.is_silent() {
                    self.send(None);
                }
                return;
            }
            match self.from.poll_next_unpin(cx) {
                Poll::Ready(Some(message)) => self.send(Some(message)),
                Poll::Ready(None) => {
                    self.source_ended = true;
                    self.send(None);
                }
                Poll::Pending => return,
            }
        }
    }
}

impl Stream for Wire {
    type Item = Result<Frames, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        this.changed.register(cx.waker());
        if this.fabric.links.resets(&this.link) != this.resets {
            return Poll::Ready(Some(Err(Status::unavailable("connection reset"))));
        }
        this.poll_source(cx);
        if this.fabric.links.is_blocked(&this.link) {
            return Poll::Pending;
        }
        loop {
            let Some((due, _)) = this.in_flight.front() else {
                return Poll::Pending;
            };
            if *due <= Instant::now() {
                let arrived = this.in_flight.pop_front().and_then(|(_, message)| message);
                if this.in_flight.len() + 1 == MAX_IN_FLIGHT {
                    // The window is no longer full, so poll the source again.
                    cx.waker().wake_by_ref();
                }
                return Poll::Ready(arrived);
            }
            this.sleep.as_mut().reset(*due);
            if this.sleep.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
        }
    }
}
