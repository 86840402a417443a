//! Fault-injecting links that can stall, refuse or redirect traffic, separately for each direction.
//!
//! Only the dialing side knows both ends of a connection, so rules are enforced there: its writes are one
//! direction and its reads are the other.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use env::{Connection, Net};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use testkit::MemoryNet;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A fault on one direction of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Rule {
    /// Traffic is stalled.
    Stalled,
    /// The connections dialed in this direction are stalled, as by a firewall that drops packets to a port.
    Blocked,
    /// Existing connections are reset and new ones are refused.
    Refused,
    /// New connections are redirected to this address.
    Redirected(String),
}

#[derive(Default)]
struct State {
    /// The node id for each address.
    nodes: BTreeMap<String, u64>,
    rules: BTreeMap<(u64, u64), Rule>,
    /// How often the connections of each direction have been reset.
    breaks: BTreeMap<(u64, u64), u64>,
    /// Tasks to wake when a rule changes.
    waiting: Vec<Weak<AtomicWaker>>,
}

/// All links of a cluster.
#[derive(Clone, Default)]
pub struct Links(Arc<Mutex<State>>);

impl Links {
    /// Registers a node's address.
    pub fn register(&self, node: u64, address: &str) {
        self.0.lock().nodes.insert(address.to_owned(), node);
    }

    /// The network as seen by one node.
    pub fn net_for(&self, node: u64) -> Arc<dyn Net> {
        Arc::new(LinkedNet {
            node,
            links: self.clone(),
        })
    }

    /// Stalls traffic from `from` to `to`.
    pub fn stall(&self, from: u64, to: u64) {
        self.set((from, to), Some(Rule::Stalled));
    }

    /// Stalls traffic in both directions.
    pub fn partition(&self, a: u64, b: u64) {
        self.stall(a, b);
        self.stall(b, a);
    }

    /// Stalls the connections that `from` dials to `to`, but not those that `to` dials.
    pub fn block(&self, from: u64, to: u64) {
        self.set((from, to), Some(Rule::Blocked));
    }

    /// Resets the connections that `from` dialed to `to`, and refuses new ones.
    pub fn refuse(&self, from: u64, to: u64) {
        *self.0.lock().breaks.entry((from, to)).or_default() += 1;
        self.set((from, to), Some(Rule::Refused));
    }

    /// Redirects new connections from `from` to `to` to `address`.
    pub fn redirect(&self, from: u64, to: u64, address: &str) {
        self.set((from, to), Some(Rule::Redirected(address.to_owned())));
    }

    /// Removes the fault from `from` to `to`.
    pub fn heal(&self, from: u64, to: u64) {
        self.set((from, to), None);
    }

    /// Removes all faults.
    pub fn heal_all(&self) {
        self.change(|state| state.rules.clear());
    }

    fn set(&self, link: (u64, u64), rule: Option<Rule>) {
        self.change(|state| {
            match rule {
                Some(rule) => state.rules.insert(link, rule),
                None => state.rules.remove(&link),
            };
        });
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.0.lock();
        change(&mut state);
        let woken: Vec<_> = state.waiting.iter().filter_map(Weak::upgrade).collect();
        drop(state);
        woken.iter().for_each(|waker| waker.wake());
    }

    fn waker(&self) -> Arc<AtomicWaker> {
        let waker = Arc::new(AtomicWaker::new());
        let mut state = self.0.lock();
        state.waiting.retain(|waker| waker.strong_count() > 0);
        state.waiting.push(Arc::downgrade(&waker));
        waker
    }

    fn is_stalled(&self, link: (u64, u64)) -> bool {
        self.0.lock().rules.get(&link) == Some(&Rule::Stalled)
    }

    fn is_blocked(&self, link: (u64, u64)) -> bool {
        self.0.lock().rules.get(&link) == Some(&Rule::Blocked)
    }

    fn breaks(&self, link: (u64, u64)) -> u64 {
        self.0.lock().breaks.get(&link).copied().unwrap_or(0)
    }

    /// Resolves the address to connect to, once neither direction is stalled.
    fn route(&self, link: (u64, u64), address: &str) -> Poll<io::Result<String>> {
        let reverse = (link.1, link.0);
        let rule = self.0.lock().rules.get(&link).cloned();
        match rule {
            Some(Rule::Refused) => Poll::Ready(Err(io::Error::from(io::ErrorKind::ConnectionRefused))),
            Some(Rule::Stalled | Rule::Blocked) => Poll::Pending,
            Some(Rule::Redirected(other)) => Poll::Ready(Ok(other)),
            None if self.is_stalled(reverse) => Poll::Pending,
            None => Poll::Ready(Ok(address.to_owned())),
        }
    }
}

struct LinkedNet {
    node: u64,
    links: Links,
}

#[async_trait]
impl Net for LinkedNet {
    async fn connect(&self, address: &str, limit: Duration) -> io::Result<Connection> {
        let node = self.links.0.lock().nodes.get(address).copied();
        let Some(to) = node else {
            return MemoryNet.connect(address, limit).await;
        };
        let link = (self.node, to);
        let reader = self.links.waker();
        let writer = self.links.waker();
        let breaks = self.links.breaks(link);
        let route = std::future::poll_fn(|cx| {
            reader.register(cx.waker());
            self.links.route(link, address)
        });
        let route = tokio::time::timeout(limit, route).await;
        let route = route.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connect timed out"))??;
        let linked = Linked {
            io: MemoryNet.connect(&route, limit).await?,
            link,
            breaks,
            links: self.links.clone(),
            reader,
            writer,
        };
        Ok(Connection::new(linked, address))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn env::NetListener>> {
        MemoryNet.listen(address).await
    }
}

struct Linked {
    io: Connection,
    /// The dialing node and the dialed node.
    link: (u64, u64),
    breaks: u64,
    links: Links,
    reader: Arc<AtomicWaker>,
    writer: Arc<AtomicWaker>,
}

impl Linked {
    fn check(&self) -> io::Result<()> {
        if self.links.breaks(self.link) == self.breaks {
            Ok(())
        } else {
            Err(io::Error::from(io::ErrorKind::ConnectionReset))
        }
    }
}

impl AsyncRead for Linked {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.reader.register(cx.waker());
        self.check()?;
        let (from, to) = self.link;
        if self.links.is_stalled((to, from)) || self.links.is_blocked(self.link) {
            return Poll::Pending;
        }
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for Linked {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.writer.register(cx.waker());
        self.check()?;
        if self.links.is_stalled(self.link) || self.links.is_blocked(self.link) {
            return Poll::Pending;
        }
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check()?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// A network that reports refused connections as timeouts. The failure detector then finds no evidence, so
/// there are no quick elections.
pub struct NoRefusalNet;

#[async_trait]
impl Net for NoRefusalNet {
    async fn connect(&self, address: &str, limit: Duration) -> io::Result<env::Connection> {
        let connected = MemoryNet.connect(address, limit).await;
        connected.map_err(|error| io::Error::new(io::ErrorKind::TimedOut, error))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn env::NetListener>> {
        MemoryNet.listen(address).await
    }
}
