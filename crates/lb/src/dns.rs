//! An authoritative DNS server for the zone `SERVICE.NAMESPACE.holdfast.`, over UDP and TCP. This module
//! handles transport and message framing; `zone` decides what a name means.

mod udp;
mod zone;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use env::{Connection, NetListener};
use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::Name;
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::acceptor::Acceptor;
use crate::monitor::Metrics;
pub use zone::Zone;

/// The largest UDP message, which avoids IP fragmentation.
const MAX_UDP_BYTES: u16 = 1232;
/// Maximum number of UDP queries in progress. Further ones wait in the socket's buffer.
const MAX_UDP_QUERIES: usize = 256;
/// Time limit for receiving a query and sending its response over TCP.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Udp,
    Tcp,
}

/// Returns the zone that a name may be in.
pub type Zones = Arc<dyn Fn(&Name) -> Option<Arc<Zone>> + Send + Sync>;

/// Binds the listener's address for UDP too, and returns a future that serves queries until it is dropped.
pub async fn serve(
    listener: Box<dyn NetListener>,
    zones: Zones,
    acceptor: Arc<Acceptor>,
    metrics: Arc<Metrics>,
) -> io::Result<impl Future<Output = ()>> {
    let socket = Arc::new(udp::Socket::bind(&listener.local_address()).await?);
    tracing::info!(address = listener.local_address(), "serving DNS");
    Ok(async move {
        let closed = CancellationToken::new();
        let _close_on_drop = closed.clone().drop_guard();
        let tcp = acceptor.accept(listener, metrics, |connection, slot| {
            let zones = zones.clone();
            tokio::spawn(closed.clone().run_until_cancelled_owned(async move {
                serve_tcp(&zones, connection).await;
                drop(slot);
            }));
        });
        tokio::join!(tcp, serve_udp(socket, zones.clone()));
    })
}

async fn serve_udp(socket: Arc<udp::Socket>, zones: Zones) {
    let mut queries = JoinSet::new();
    let mut buffer = vec![0; MAX_UDP_BYTES.into()];
    loop {
        while queries.len() >= MAX_UDP_QUERIES {
            queries.join_next().await;
        }
        // An error concerns one datagram, and the client repeats its query.
        let Ok((length, client)) = socket.receive(&mut buffer).await else {
            continue;
        };
        let socket = socket.clone();
        let zones = zones.clone();
        let query = buffer[..length].to_vec();
        queries.spawn(async move {
            let response = respond(&zones, &query, Transport::Udp).await?;
            socket.reply(&response, client).await.ok()
        });
    }
}

/// Serves a TCP client until it disconnects, stalls or sends a malformed message.
async fn serve_tcp(zones: &Zones, mut client: Connection) {
    while let Ok(Some(())) = timeout(TCP_TIMEOUT, exchange(zones, &mut client)).await {}
}

async fn exchange(zones: &Zones, client: &mut Connection) -> Option<()> {
    let mut query = vec![0; client.read_u16().await.ok()?.into()];
    client.read_exact(&mut query).await.ok()?;
    let response = respond(zones, &query, Transport::Tcp).await?;
    let length = u16::try_from(response.len()).ok()?.to_be_bytes();
    client.write_all(&[&length[..], &response].concat()).await.ok()
}

/// Returns the encoded response, or `None` if `bytes` is not a well-formed request.
async fn respond(zones: &Zones, bytes: &[u8], transport: Transport) -> Option<Vec<u8>> {
    let request = Message::from_vec(bytes).ok()?;
    if request.metadata.message_type != MessageType::Query {
        return None;
    }
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_UDP_BYTES);
        response.set_edns(edns);
    }
    let zone = zones(request.queries.first().map_or(&Name::root(), |query| &query.name));
    let code = match request.queries.as_slice() {
        _ if request.metadata.op_code != OpCode::Query => ResponseCode::NotImp,
        [query] => {
            response.add_query(query.clone());
            match (request.version(), &zone) {
                (0, Some(zone)) => zone.answer(query, &mut response).await,
                (0, None) => ResponseCode::Refused,
                _ => ResponseCode::BADVERS,
            }
        }
        _ => ResponseCode::FormErr,
    };
    response.metadata.response_code = code;
    if let Some(zone) = zone {
        zone.record_response(code);
    }
    let limit = match transport {
        Transport::Udp => request.max_payload().min(MAX_UDP_BYTES),
        Transport::Tcp => u16::MAX,
    };
    let full = encode(&response, limit)?;
    if !is_truncated(&full) {
        return Some(full);
    }
    // Omitting additional records is not truncation (RFC 2181, section 9).
    response.additionals.clear();
    encode(&response, limit)
}

/// Encodes the records that fit in `limit` bytes, and sets the TC bit if there are more.
fn encode(message: &Message, limit: u16) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    message.emit(&mut encoder).ok()?;
    Some(bytes)
}

/// Reads the TC bit of an encoded message.
fn is_truncated(message: &[u8]) -> bool {
    message.get(2).is_some_and(|flags| flags & 0b10 != 0)
}
