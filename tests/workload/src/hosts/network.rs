//! Network wrappers that partition a host from individual controllers, and connect it to simulated instances.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use env::{Connection, Net, NetListener};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::Pool;

/// Answers for the instances of a pool, which have no sockets.
pub struct InstanceNet {
    pub net: Arc<dyn Net>,
    pub pool: Pool,
}

#[async_trait]
impl Net for InstanceNet {
    async fn connect(&self, address: &str, limit: Duration) -> io::Result<Connection> {
        if !address.starts_with(self.pool.name) {
            return self.net.connect(address, limit).await;
        }
        match &self.pool.program {
            Some(program) if program.accepts(address) => Ok(Connection::new(tokio::io::empty(), address)),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn NetListener>> {
        self.net.listen(address).await
    }
}

/// The network of one host.
pub struct PartitionableNet {
    net: Arc<dyn Net>,
    /// One token per address, cancelled while that address is unreachable.
    links: Mutex<BTreeMap<String, CancellationToken>>,
}

impl PartitionableNet {
    /// Wraps `net`, with every address reachable.
    pub fn over(net: &Arc<dyn Net>) -> Arc<PartitionableNet> {
        Arc::new(PartitionableNet {
            net: net.clone(),
            links: Mutex::default(),
        })
    }

    fn link(&self, address: &str) -> CancellationToken {
        self.links.lock().entry(address.to_owned()).or_default().clone()
    }

    /// Breaks the connections to an address and makes new ones time out.
    pub fn disconnect(&self, address: &str) {
        self.link(address).cancel();
    }

    /// Makes an address reachable again.
    pub fn reconnect(&self, address: &str) {
        self.links.lock().remove(address);
    }
}

#[async_trait]
impl Net for PartitionableNet {
    async fn connect(&self, address: &str, limit: Duration) -> io::Result<Connection> {
        let link = self.link(address);
        if link.is_cancelled() {
            tokio::time::sleep(limit).await;
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "address is unreachable (simulated partition)",
            ));
        }
        let inner = self.net.connect(address, limit).await?;
        let remote = inner.remote().clone();
        let disconnected = Box::pin(link.cancelled_owned());
        Ok(Connection::new(
            BreakableConnection { inner, disconnected },
            &remote,
        ))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn NetListener>> {
        self.net.listen(address).await
    }
}

/// A connection that is reset when its peer becomes unreachable.
struct BreakableConnection {
    inner: Connection,
    disconnected: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl BreakableConnection {
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.disconnected.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionReset.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for BreakableConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for BreakableConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
