//! The pending requests of one connection, by id. Each request completes exactly once: with a response, a
//! rejection, "not sent" or "outcome unknown".

use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use proto::peer::{Frame, Kind};
use tokio::sync::{mpsc, oneshot};

use super::FRAME_BYTES_MAX;
use super::frames::{Outbox, Rejected};
use crate::RequestError;

type CallResult = Result<Bytes, RequestError>;

enum PendingRequest {
    Call(oneshot::Sender<CallResult>),
    Stream(mpsc::UnboundedSender<CallResult>),
}

struct PendingTable {
    next_id: u64,
    closed: bool,
    waiting: HashMap<u64, PendingRequest>,
}

/// One established connection of a lane: its send queue and its pending requests.
pub struct Link {
    /// The send queue.
    pub outbox: Arc<Outbox>,
    table: Mutex<PendingTable>,
}

impl Link {
    /// Creates a connection with no pending requests.
    pub fn new(outbox: Arc<Outbox>) -> Link {
        let table = PendingTable {
            next_id: 1,
            closed: false,
            waiting: HashMap::new(),
        };
        Link {
            outbox,
            table: Mutex::new(table),
        }
    }

    fn register(&self, waiting: PendingRequest) -> Result<u64, RequestError> {
        let mut table = self.table.lock();
        if table.closed {
            return Err(RequestError::NotSent("the connection is closed".into()));
        }
        let id = table.next_id;
        table.next_id += 1;
        table.waiting.insert(id, waiting);
        Ok(id)
    }

    fn send(&self, mut frame: Frame, waiting: PendingRequest) -> Result<u64, RequestError> {
        let id = self.register(waiting)?;
        frame.id = id;
        self.outbox.push(frame).map_err(|rejected| {
            self.table.lock().waiting.remove(&id);
            not_sent(rejected)
        })?;
        Ok(id)
    }

    /// Sends a request.
    pub fn call(self: &Arc<Self>, frame: Frame) -> Result<Reply, RequestError> {
        let (sender, receiver) = oneshot::channel();
        let id = self.send(frame, PendingRequest::Call(sender))?;
        Ok(Reply {
            id,
            link: self.clone(),
            receiver,
            done: false,
        })
    }

    /// Sends a request that has a stream of responses.
    pub fn open_stream(
        &self,
        frame: Frame,
    ) -> Result<(u64, mpsc::UnboundedReceiver<CallResult>), RequestError> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let id = self.send(frame, PendingRequest::Stream(sender))?;
        Ok((id, receiver))
    }

    /// Sends a frame that has no response.
    pub fn send_one_way(&self, frame: Frame) -> Result<(), RequestError> {
        self.outbox.push(frame).map_err(not_sent)
    }

    /// Stops waiting for a request. Returns true if it was never written.
    pub fn abandon(&self, id: u64) -> bool {
        if self.table.lock().waiting.remove(&id).is_none() {
            return false;
        }
        self.outbox.withdraw(id)
    }

    /// Whether a request other than a stream awaits its response.
    pub fn has_pending_calls(&self) -> bool {
        let table = self.table.lock();
        table
            .waiting
            .values()
            .any(|pending| matches!(pending, PendingRequest::Call(_)))
    }

    /// Delivers responses to their pending requests.
    pub fn deliver(&self, frames: Vec<Frame>) {
        let mut table = self.table.lock();
        for frame in frames {
            if frame.kind == Kind::WatchEvents as i32 {
                if let Some(PendingRequest::Stream(sender)) = table.waiting.get(&frame.id) {
                    // If the consumer has gone away, its forwarding task cancels the stream.
                    let _ = sender.send(Ok(frame.body));
                }
                continue;
            }
            match table.waiting.remove(&frame.id) {
                Some(PendingRequest::Call(sender)) => {
                    let _ = sender.send(frame_result(frame));
                }
                Some(PendingRequest::Stream(sender)) => {
                    if let Err(error) = frame_result(frame) {
                        let _ = sender.send(Err(error));
                    }
                }
                None => {}
            }
        }
    }

    /// Fails all pending requests: as not sent if they were never written, otherwise as unknown.
    pub fn close(&self, reason: &str) {
        let unsent: HashSet<u64> = self.outbox.close().into_iter().map(|frame| frame.id).collect();
        let waiting = {
            let mut table = self.table.lock();
            table.closed = true;
            std::mem::take(&mut table.waiting)
        };
        for (id, waiting) in waiting {
            let error = if unsent.contains(&id) {
                RequestError::NotSent(reason.to_owned())
            } else {
                RequestError::Unknown(reason.to_owned())
            };
            match waiting {
                PendingRequest::Call(sender) => drop(sender.send(Err(error))),
                PendingRequest::Stream(sender) => drop(sender.send(Err(error))),
            }
        }
    }
}

fn not_sent(rejected: Rejected) -> RequestError {
    RequestError::NotSent(match rejected {
        Rejected::Full => "the send queue to this peer is full".into(),
        Rejected::TooLarge => format!("the request exceeds the frame limit of {FRAME_BYTES_MAX} bytes"),
        Rejected::Closed => "the connection is closed".into(),
    })
}

fn frame_result(frame: Frame) -> CallResult {
    if frame.code == 0 {
        return Ok(frame.body);
    }
    Err(RequestError::Refused {
        code: tonic::Code::from_i32(frame.code as i32),
        text: String::from_utf8_lossy(&frame.body).into_owned(),
    })
}

/// The future response to a queued request. Dropping it does not cancel a request that was already written.
pub struct Reply {
    id: u64,
    link: Arc<Link>,
    receiver: oneshot::Receiver<CallResult>,
    done: bool,
}

impl Reply {
    /// Waits up to `limit` for the response.
    pub async fn within(mut self, limit: Duration) -> CallResult {
        match tokio::time::timeout(limit, &mut self).await {
            Ok(result) => result,
            Err(_) => Err(self.expire(limit)),
        }
    }

    /// Times the request out: as not sent if it is still queued, otherwise as unknown.
    pub fn expire(&mut self, limit: Duration) -> RequestError {
        self.done = true;
        let text = format!("no response within {} ms", limit.as_millis());
        if self.link.abandon(self.id) {
            RequestError::NotSent(text)
        } else {
            RequestError::Unknown(text)
        }
    }
}

impl Future for Reply {
    type Output = CallResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<CallResult> {
        let result = std::task::ready!(Pin::new(&mut self.receiver).poll(cx));
        self.done = true;
        Poll::Ready(
            result.unwrap_or_else(|_| Err(RequestError::Unknown("the connection was dropped".into()))),
        )
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if !self.done {
            self.link.abandon(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::task::noop_waker_ref;

    use super::*;

    const SHORT_TIMEOUT: Duration = Duration::from_millis(1);

    fn start_call(link: &Arc<Link>) -> Reply {
        link.call(Frame::default()).expect("accepted")
    }

    /// Drains the send queue and returns the frame ids.
    fn write(link: &Link) -> Vec<u64> {
        let mut frames = Vec::new();
        let mut cx = Context::from_waker(noop_waker_ref());
        let _ = link.outbox.poll_drain(&mut frames, &mut cx);
        frames.iter().map(|frame| frame.id).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_distinguishes_not_sent_from_unknown() {
        let link = Arc::new(Link::new(Arc::default()));
        let queued = start_call(&link).within(SHORT_TIMEOUT).await;
        assert!(matches!(queued, Err(RequestError::NotSent(_))), "{queued:?}");
        drop(start_call(&link));
        assert_eq!(link.outbox.len(), 0, "a dropped request is dequeued");
        let written = start_call(&link);
        assert_eq!(write(&link).len(), 1);
        let written = written.within(SHORT_TIMEOUT).await;
        assert!(matches!(written, Err(RequestError::Unknown(_))), "{written:?}");
    }

    #[test]
    fn close_distinguishes_not_sent_from_unknown() {
        let link = Arc::new(Link::new(Arc::default()));
        let written = start_call(&link);
        write(&link);
        let queued = start_call(&link);
        link.close("cut");
        let ended = [written, queued].map(|reply| reply.now_or_never().expect("completed"));
        assert_eq!(
            ended,
            [
                Err(RequestError::Unknown("cut".into())),
                Err(RequestError::NotSent("cut".into()))
            ]
        );
        assert!(matches!(
            link.call(Frame::default()),
            Err(RequestError::NotSent(_))
        ));
        assert!(matches!(
            link.send_one_way(Frame::default()),
            Err(RequestError::NotSent(_))
        ));
    }

    #[test]
    fn responses_are_matched_by_id() {
        let link = Arc::new(Link::new(Arc::default()));
        let calls = [(); 2].map(|()| start_call(&link));
        let (stream, mut responses) = link.open_stream(Frame::default()).expect("accepted");
        let ids = write(&link);
        assert_eq!(ids[2], stream);
        let response = |id: u64, kind: Kind, code: tonic::Code| Frame {
            id,
            reply: true,
            kind: kind as i32,
            body: Bytes::from(id.to_string()),
            code: code as u32,
            ..Frame::default()
        };
        let ok = tonic::Code::Ok;
        link.deliver(vec![
            response(ids[1], Kind::Query, ok),
            response(stream, Kind::WatchEvents, ok),
            response(u64::MAX, Kind::Ping, ok),
            response(stream, Kind::WatchEvents, ok),
            response(ids[0], Kind::Query, ok),
            response(stream, Kind::Watch, tonic::Code::Aborted),
        ]);
        for (call, id) in calls.into_iter().zip(&ids) {
            assert_eq!(call.now_or_never(), Some(Ok(Bytes::from(id.to_string()))));
        }
        let results: Vec<bool> = std::iter::from_fn(|| responses.try_recv().ok())
            .map(|result| result.is_ok())
            .collect();
        assert_eq!(results, [true, true, false]);
    }
}
