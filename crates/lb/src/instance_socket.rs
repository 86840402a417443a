//! An HTTP/1.1 connection to an instance that delivers early responses (RFC 9112, section 9.5).
//!
//! An instance may reject an upload and close the connection without reading the body. The next write then
//! fails while the response is still in the receive buffer, and hyper would report the failure and discard
//! the response. Write errors are therefore ignored until reading has reached the end of the stream.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use env::Connection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection whose failure is reported by reads first.
pub struct InstanceSocket {
    io: Connection,
    has_read_to_end: bool,
}

impl InstanceSocket {
    /// Wraps a connection.
    pub fn new(io: Connection) -> InstanceSocket {
        InstanceSocket {
            io,
            has_read_to_end: false,
        }
    }
}

impl AsyncRead for InstanceSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut self.io).poll_read(cx, buf));
        self.has_read_to_end |= buf.filled().len() == before;
        Poll::Ready(read)
    }
}

impl AsyncWrite for InstanceSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        Poll::Ready(
            match ready!(Pin::new(&mut self.io).poll_write_vectored(cx, bufs)) {
                Err(error)
                    if !self.has_read_to_end && matches!(error.kind(), BrokenPipe | ConnectionReset) =>
                {
                    Ok(bufs.iter().map(|buf| buf.len()).sum())
                }
                written => written,
            },
        )
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
