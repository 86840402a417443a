//! The network of the Raft-only tier. Each peer lane consists of two [`Wire`]s, one per direction.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use env::{Connection, Net, NetListener};
use futures::StreamExt;
use parking_lot::Mutex;
use raft::peer::{
    CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, InboundStream, LaneTransport, OutboundStream, PeerService,
    TransportError,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use workload::random::RandomStream;

use super::wire::{Liveness, Wire};
use crate::net::{Link, Links};

/// How many outgoing messages a node can buffer before a wire takes them.
const SEND_BUFFER: usize = 16;

/// A host's endpoint for incoming lanes.
pub struct Port {
    /// The liveness of the host's current process.
    pub liveness: Arc<Liveness>,
    /// `None` until the process listens.
    pub service: Option<PeerService>,
}

/// All hosts and links.
pub struct Fabric {
    /// The fault state of the links.
    pub links: Links,
    ports: Mutex<BTreeMap<String, Port>>,
    typical_ms: (u64, u64),
    slow_ms: Mutex<BTreeMap<Link, u64>>,
    rng: Mutex<RandomStream>,
}

impl Fabric {
    /// Creates a network with the given range of latencies, in milliseconds.
    pub fn new(seed: u64, latency_ms: (u64, u64)) -> Arc<Fabric> {
        Arc::new(Fabric {
            links: Links::default(),
            ports: Mutex::default(),
            typical_ms: latency_ms,
            slow_ms: Mutex::default(),
            rng: Mutex::new(RandomStream::named(seed, "fabric")),
        })
    }

    /// Registers a host's current process.
    pub fn set_port(&self, host: &str, port: Port) {
        self.ports.lock().insert(host.to_owned(), port);
    }

    /// Sets the maximum latency between two hosts, in both directions.
    pub fn set_latency(&self, (a, b): Link, max_ms: u64) {
        let mut slow = self.slow_ms.lock();
        slow.insert((a.clone(), b.clone()), max_ms);
        slow.insert((b, a), max_ms);
    }

    /// Draws the latency of the next message on a link.
    pub fn latency(&self, link: &Link) -> Duration {
        let (low, usual) = self.typical_ms;
        let max = self.slow_ms.lock().get(link).copied().unwrap_or(usual);
        Duration::from_millis(self.rng.lock().between(low, max))
    }

    /// Returns what a connection attempt finds at a host.
    fn listener(&self, host: &str) -> Listener {
        match self.ports.lock().get(host) {
            Some(port) if port.liveness.exited.is_cancelled() && port.liveness.is_silent() => Listener::Off,
            Some(port) if !port.liveness.exited.is_cancelled() => match &port.service {
                Some(service) => Listener::Up(service.clone(), port.liveness.clone()),
                None => Listener::Down,
            },
            Some(_) | None => Listener::Down,
        }
    }
}

/// What a connection attempt finds at a host.
enum Listener {
    /// A listening process.
    Up(PeerService, Arc<Liveness>),
    /// No listener, so the kernel refuses the connection.
    Down,
    /// The host has no power and does not respond.
    Off,
}

/// Opens lanes for one process.
pub struct Lanes {
    /// The host of the process.
    pub host: String,
    /// The liveness of the process.
    pub liveness: Arc<Liveness>,
    pub fabric: Arc<Fabric>,
}

#[async_trait]
impl LaneTransport for Lanes {
    async fn open(&self, address: &str, sending: OutboundStream) -> Result<InboundStream, TransportError> {
        let out = (self.host.clone(), address.to_owned());
        let back = (out.1.clone(), out.0.clone());
        let connecting = self.connect(&out, &back);
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "connection timed out");
        let (service, liveness) = connected
            .map_err(|_| TransportError::Connect(timed_out()))?
            .map_err(TransportError::Connect)?;
        let up = Wire::new(
            sending.map(Ok).boxed(),
            self.liveness.clone(),
            self.fabric.clone(),
            out,
        );
        let (writer, written) = mpsc::channel(SEND_BUFFER);
        tokio::spawn(serve(
            service,
            self.host.clone(),
            up.boxed(),
            liveness.clone(),
            writer,
        ));
        let mut down = Wire::new(
            ReceiverStream::new(written).boxed(),
            liveness,
            self.fabric.clone(),
            back,
        );
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, down.next()).await {
            Ok(Some(Ok(first))) => Ok(futures::stream::iter([Ok(first)]).chain(down).boxed()),
            Ok(Some(Err(status))) => Err(TransportError::Refused(status)),
            Ok(None) => Err(TransportError::Broken("closed".into())),
            Err(_) => Err(TransportError::Broken(
                "timed out waiting for the handshake".into(),
            )),
        }
    }
}

impl Lanes {
    async fn connect(&self, out: &Link, back: &Link) -> io::Result<(PeerService, Arc<Liveness>)> {
        let fabric = &self.fabric;
        // A handshake needs both directions of the link.
        fabric.links.wait_unblocked(out).await;
        tokio::time::sleep(fabric.latency(out)).await;
        let refused = fabric.links.is_refused(out);
        let listener = fabric.listener(&out.1);
        fabric.links.wait_unblocked(back).await;
        tokio::time::sleep(fabric.latency(back)).await;
        match listener {
            Listener::Up(service, liveness) if !refused => Ok((service, liveness)),
            Listener::Up(..) | Listener::Down => Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
            Listener::Off => std::future::pending().await,
        }
    }
}

/// Serves the accepting side of a lane until its process exits or the stream ends.
async fn serve(
    service: PeerService,
    remote: String,
    arriving: InboundStream,
    liveness: Arc<Liveness>,
    writer: mpsc::Sender<Result<proto::peer::Frames, tonic::Status>>,
) {
    let serving = async {
        match service.serve(&remote, arriving).await {
            Ok(mut lane) => {
                while let Some(message) = lane.next().await {
                    if writer.send(message).await.is_err() {
                        return;
                    }
                }
            }
            // The send fails only if the peer has stopped waiting.
            Err(refusal) => drop(writer.send(Err(refusal)).await),
        }
    };
    tokio::select! {
        () = liveness.exited.cancelled() => {}
        () = serving => {}
    }
}

/// A network that fails every call, since this tier uses no sockets.
pub struct NoSockets;

#[async_trait]
impl Net for NoSockets {
    async fn connect(&self, _: &str, _: Duration) -> io::Result<Connection> {
        Err(io::Error::from(io::ErrorKind::Unsupported))
    }

    async fn listen(&self, _: &str) -> io::Result<Box<dyn NetListener>> {
        Err(io::Error::from(io::ErrorKind::Unsupported))
    }
}
