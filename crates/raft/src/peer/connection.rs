//! Opens one lane: establishes the stream and exchanges hellos. Retries are up to the caller.

use std::io;
use std::sync::Arc;

use futures::StreamExt;
use proto::peer::{Hello, Lane};
use tonic::Status;

use super::HANDSHAKE_TIMEOUT;
use super::frames::{Outbox, Outgoing};
use super::handshake::{self, Refusal};
use super::peers::Shared;
use super::remote::Peer;
use super::request::Link;
use super::transport::{self, InboundStream, TransportError};

/// An open lane. Dropping it closes the connection.
pub struct Established {
    /// Sends requests.
    pub link: Arc<Link>,
    /// Receives responses.
    pub inbound: InboundStream,
    /// The peer's hello.
    pub hello: Hello,
}

/// Why a lane could not be opened.
pub enum OpenError {
    /// Connecting failed.
    Connect(io::Error),
    /// The connection was established, but no valid hello arrived.
    Handshake(String),
    /// The peer rejected this node.
    RefusedByPeer(Refusal),
    /// This node rejected the peer.
    RefusedLocally(Refusal),
}

/// Opens `lane` to `peer`.
pub async fn open(shared: &Shared, peer: &Peer, lane: Lane) -> Result<Established, OpenError> {
    let outbox = Arc::new(Outbox::default());
    let outbound = Outgoing::new(shared.identity.hello(lane, peer.node), outbox.clone());
    let clock = shared.clock.clone();
    let outbound = outbound.map(move |message| clock.stamp(message)).boxed();
    let opened = shared.transport.open(&peer.address(), outbound).await;
    let mut inbound = opened.map_err(|error| match error {
        TransportError::Connect(error) => OpenError::Connect(error),
        TransportError::Broken(reason) => OpenError::Handshake(reason),
        TransportError::Refused(status) => refused_or_failed(status),
    })?;
    let first = tokio::time::timeout(HANDSHAKE_TIMEOUT, inbound.next()).await;
    let first = first.map_err(|_| OpenError::Handshake("timed out waiting for the peer's hello".into()))?;
    let hello = first
        .transpose()
        .map_err(refused_or_failed)?
        .and_then(|frames| frames.hello)
        .ok_or_else(|| OpenError::Handshake("the stream did not begin with a hello".into()))?;
    handshake::check_cluster(&hello, &shared.identity, true).map_err(OpenError::RefusedLocally)?;
    peer.accept_response_hello(&hello)
        .map_err(OpenError::RefusedLocally)?;
    let link = Arc::new(Link::new(outbox));
    Ok(Established { link, inbound, hello })
}

fn refused_or_failed(status: Status) -> OpenError {
    match Refusal::from_status(&status) {
        Some(refusal) => OpenError::RefusedByPeer(refusal),
        None => OpenError::Handshake(transport::reason(&status)),
    }
}
