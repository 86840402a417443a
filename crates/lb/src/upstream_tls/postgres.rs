//! The start of a PostgreSQL session.

use env::Connection;
use holdfast_client::v1;
use tokio::io::AsyncReadExt;

use super::{Buffered, Failure, declined, handshake, send};

pub(super) const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
pub(super) const GSS_ENCRYPTION_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x30];
/// The type of the message that may precede the server's request for authentication.
const NEGOTIATE_PROTOCOL_VERSION: u8 = b'v';
const AUTHENTICATION: u8 = b'R';
/// The code of the authentication message that lists SASL mechanisms.
const SASL: [u8; 4] = [0, 0, 0, 10];
/// The size of a message's type and length.
const HEADER_BYTES: usize = 5;

pub(super) async fn negotiate(
    endpoint: &v1::Endpoint,
    mut client: Buffered<'_>,
    mut instance: Connection,
) -> Result<Connection, Failure> {
    if client.peek(8).await? == GSS_ENCRYPTION_REQUEST {
        client.take(8).await?;
        send(client.connection, b"N").await?;
    }
    if client.peek(8).await? == SSL_REQUEST {
        return Ok(instance);
    }
    let startup_bytes = length(client.peek(4).await?);
    let startup = client.take(startup_bytes).await?;
    send(&mut instance, &SSL_REQUEST).await?;
    // Exactly one byte, so that nothing which was sent in plaintext counts as part of the session.
    if instance.read_u8().await? != b'S' {
        return Err(declined());
    }
    let mut instance = handshake(endpoint, instance).await?;
    send(&mut instance, &startup).await?;
    let mut server = Buffered {
        connection: &mut instance,
        unread: &mut Vec::new(),
    };
    loop {
        let message_bytes = length(&server.peek(HEADER_BYTES).await?[1..]).max(4) + 1;
        let message = without_channel_binding(server.take(message_bytes).await?);
        send(client.connection, &message).await?;
        if message[0] != NEGOTIATE_PROTOCOL_VERSION {
            send(client.connection, server.unread).await?;
            return Ok(instance);
        }
    }
}

fn length(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |length, byte| length << 8 | usize::from(*byte))
}

/// libpq ends a connection without TLS on which the server offers channel binding.
fn without_channel_binding(message: Vec<u8>) -> Vec<u8> {
    let mechanisms = match message[HEADER_BYTES..].strip_prefix(&SASL) {
        Some(mechanisms) if message[0] == AUTHENTICATION => mechanisms,
        _ => return message,
    };
    let names = mechanisms.split_inclusive(|byte| *byte == 0);
    let kept: Vec<u8> = names
        .filter(|name| !name.ends_with(b"-PLUS\0"))
        .flatten()
        .copied()
        .collect();
    let length = (4 + SASL.len() + kept.len()) as u32;
    [&[AUTHENTICATION], &length.to_be_bytes()[..], &SASL, &kept].concat()
}
