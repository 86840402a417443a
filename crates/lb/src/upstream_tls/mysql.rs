//! The login of MariaDB and MySQL. A packet begins with its length in three bytes, and a sequence number.

use env::Connection;
use holdfast_client::v1;

use super::{Buffered, Failure, handshake, send};

const HEADER_BYTES: usize = 4;
/// The index of a packet's sequence number.
const SEQUENCE: usize = 3;
/// The size of the head of a client's response, which is a request for TLS if it is sent alone.
const SSL_REQUEST_BYTES: u8 = 32;
/// The capability `CLIENT_SSL`: the index of its byte in a client's response, and its bit.
const CLIENT_SSL: (usize, u8) = (HEADER_BYTES + 1, 0x08);
/// The first bytes of the server's packets that end a login.
const OK: u8 = 0x00;
const ERROR: u8 = 0xff;

pub(super) async fn negotiate(
    endpoint: &v1::Endpoint,
    mut client: Buffered<'_>,
    mut instance: Connection,
) -> Result<Connection, Failure> {
    let mut server = Buffered {
        connection: &mut instance,
        unread: &mut Vec::new(),
    };
    let greeting = packet(&mut server).await?;
    send(client.connection, &greeting).await?;
    if greeting.get(HEADER_BYTES) == Some(&ERROR) {
        return Err(Failure::Closed);
    }
    let (index, bit) = CLIENT_SSL;
    let mut request = client
        .peek(HEADER_BYTES + usize::from(SSL_REQUEST_BYTES))
        .await?
        .to_vec();
    if request[index] & bit != 0 {
        return Ok(instance);
    }
    request[..SEQUENCE].copy_from_slice(&[SSL_REQUEST_BYTES, 0, 0]);
    request[index] |= bit;
    client.unread[index] |= bit;
    send(&mut instance, &request).await?;
    let mut instance = handshake(endpoint, instance).await?;
    let mut server = Buffered {
        connection: &mut instance,
        unread: &mut Vec::new(),
    };
    relay_login(&mut client, &mut server).await?;
    send(client.connection, server.unread).await?;
    Ok(instance)
}

/// Forwards packets until the server has accepted or rejected the client. The server counts one more than the client.
async fn relay_login(client: &mut Buffered<'_>, server: &mut Buffered<'_>) -> Result<(), Failure> {
    loop {
        // A packet with the number 0 is a command that the client has sent ahead, and waits until the login is over.
        let from_client = async {
            if client.peek(HEADER_BYTES).await?[SEQUENCE] == 0 {
                std::future::pending::<()>().await;
            }
            packet(client).await
        };
        tokio::select! {
            received = from_client => {
                let mut packet = received?;
                packet[SEQUENCE] = packet[SEQUENCE].wrapping_add(1);
                send(server.connection, &packet).await?;
            }
            received = packet(server) => {
                let mut packet = received?;
                packet[SEQUENCE] = packet[SEQUENCE].wrapping_sub(1);
                send(client.connection, &packet).await?;
                if matches!(packet.get(HEADER_BYTES), Some(&(OK | ERROR))) {
                    return Ok(());
                }
            }
        }
    }
}

/// Consumes a packet with its header. It is cancellation safe.
async fn packet(from: &mut Buffered<'_>) -> Result<Vec<u8>, Failure> {
    let header = from.peek(HEADER_BYTES).await?;
    let length = u32::from_le_bytes([header[0], header[1], header[2], 0]);
    from.take(HEADER_BYTES + length as usize).await
}
