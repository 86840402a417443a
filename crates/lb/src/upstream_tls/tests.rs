//! The negotiation between a scripted client and server, with real handshakes.

use std::time::Duration;

use holdfast_tls::{Identity, SniAcceptor};
use pki::{Authority, Kind, Validity};
use tokio::io::{AsyncRead, DuplexStream, duplex};
use tokio::task::JoinHandle;

use super::postgres::{GSS_ENCRYPTION_REQUEST, SSL_REQUEST};
use super::*;

const NAME: &str = "service-7.holdfast";

/// A client and a server, with the negotiation between them.
struct Hop {
    client: DuplexStream,
    server: DuplexStream,
    acceptor: SniAcceptor,
    forwarded: JoinHandle<Result<(), Failure>>,
}

fn authority() -> Authority {
    Authority::generate(Validity::from_now(Duration::from_secs(3600))).unwrap()
}

/// The load balancer trusts `trusted`, and the server has a certificate for `name` from `issuer`.
fn hop(protocol: &str, trusted: &Authority, issuer: &Authority, name: &str) -> Hop {
    let issued = issuer
        .issue(Kind::Server, name, &[], &[], issuer.validity())
        .unwrap();
    let identity = Identity::parse((issued.cert + &issued.key).as_bytes()).unwrap();
    let endpoint = v1::Endpoint {
        tls: protocol.to_owned(),
        tls_ca: trusted.cert().to_owned(),
        tls_name: NAME.to_owned(),
        ..v1::Endpoint::default()
    };
    let (client, front) = duplex(1 << 16);
    let (server, back) = duplex(1 << 16);
    let forwarded = tokio::spawn(async move {
        let (mut front, mut unread) = (Connection::new(front, "client"), Vec::new());
        let client = Buffered {
            connection: &mut front,
            unread: &mut unread,
        };
        let mut back = negotiate(&endpoint, client, Connection::new(back, "server")).await?;
        send(&mut back, &unread).await?;
        tokio::io::copy_bidirectional(&mut front, &mut back).await?;
        Ok(())
    });
    Hop {
        client,
        server,
        acceptor: SniAcceptor::new(move |_| Some(identity.clone()), &[]),
        forwarded,
    }
}

fn trusted_hop(protocol: &str) -> Hop {
    let authority = authority();
    hop(protocol, &authority, &authority, NAME)
}

async fn expect(stream: &mut (impl AsyncRead + Unpin), expected: &[u8]) {
    let mut found = vec![0; expected.len()];
    stream.read_exact(&mut found).await.unwrap();
    assert_eq!(found, expected);
}

#[tokio::test]
async fn an_instance_of_another_service_or_namespace_gets_no_byte() {
    let (own, other) = (authority(), authority());
    for (issuer, name) in [(&other, NAME), (&own, "service-8.holdfast")] {
        let mut hop = hop("redis", &own, issuer, name);
        hop.client.write_all(b"AUTH password\r\n").await.unwrap();
        assert!(hop.acceptor.accept(hop.server).await.is_err());
        assert!(matches!(hop.forwarded.await.unwrap(), Err(Failure::Handshake(_))));
    }
}

#[tokio::test]
async fn a_client_that_begins_tls_is_forwarded_unchanged() {
    for (protocol, first) in [("redis", &[HANDSHAKE_RECORD, 3, 1][..]), (POSTGRES, &SSL_REQUEST)] {
        let mut hop = trusted_hop(protocol);
        hop.client.write_all(first).await.unwrap();
        expect(&mut hop.server, first).await;
    }
}

#[tokio::test]
async fn postgres_offers_a_plaintext_client_no_channel_binding() {
    let mut hop = trusted_hop(POSTGRES);
    let startup = b"\0\0\0\x10\0\x03\0\x02user\0a\0\0";
    hop.client.write_all(&GSS_ENCRYPTION_REQUEST).await.unwrap();
    expect(&mut hop.client, b"N").await;
    hop.client.write_all(startup).await.unwrap();
    expect(&mut hop.server, &SSL_REQUEST).await;
    hop.server.write_all(b"S").await.unwrap();
    let mut server = hop.acceptor.accept(hop.server).await.unwrap();
    expect(&mut server, startup).await;
    let version = b"v\0\0\0\x0c\0\x03\0\0\0\0\0\0";
    let offer = b"R\0\0\0\x2a\0\0\0\x0aSCRAM-SHA-256-PLUS\0SCRAM-SHA-256\0\0";
    server
        .write_all(&[&version[..], offer, b"rest"].concat())
        .await
        .unwrap();
    expect(&mut hop.client, version).await;
    expect(&mut hop.client, b"R\0\0\0\x17\0\0\0\x0aSCRAM-SHA-256\0\0rest").await;
}

#[tokio::test]
async fn postgres_that_declines_tls_gets_no_login() {
    let mut hop = trusted_hop(POSTGRES);
    hop.client.write_all(b"\0\0\0\x09\0\x03\0\0\0").await.unwrap();
    hop.server.write_all(b"N").await.unwrap();
    let mut received = Vec::new();
    hop.server.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, SSL_REQUEST);
    assert!(matches!(hop.forwarded.await.unwrap(), Err(Failure::Handshake(_))));
}

#[tokio::test]
async fn an_oversized_first_message_is_refused_before_it_is_read() {
    let mut hop = trusted_hop(POSTGRES);
    hop.client.write_all(b"\x7f\xff\xff\xff\0\x03\0\0").await.unwrap();
    assert!(matches!(hop.forwarded.await.unwrap(), Err(Failure::Closed)));
}

#[tokio::test]
async fn mysql_numbers_differ_only_during_the_login() {
    let packet = |sequence: u8, payload: &[u8]| [&[payload.len() as u8, 0, 0, sequence], payload].concat();
    let mut hop = trusted_hop(MYSQL);
    hop.server.write_all(&packet(0, b"\x0ahello")).await.unwrap();
    expect(&mut hop.client, &packet(0, b"\x0ahello")).await;
    let mut response = [2; 40];
    hop.client.write_all(&packet(1, &response)).await.unwrap();
    response[1] |= 0x08;
    expect(&mut hop.server, &packet(1, &response[..32])).await;
    let mut server = hop.acceptor.accept(hop.server).await.unwrap();
    expect(&mut server, &packet(2, &response)).await;
    server.write_all(&packet(3, b"\xfeplugin")).await.unwrap();
    expect(&mut hop.client, &packet(2, b"\xfeplugin")).await;
    let answer_and_query = [packet(3, b"proof"), packet(0, b"\x03select 1")].concat();
    hop.client.write_all(&answer_and_query).await.unwrap();
    expect(&mut server, &packet(4, b"proof")).await;
    server.write_all(&packet(5, &[0; 7])).await.unwrap();
    expect(&mut hop.client, &packet(4, &[0; 7])).await;
    expect(&mut server, &packet(0, b"\x03select 1")).await;
    server.write_all(&packet(1, b"row")).await.unwrap();
    expect(&mut hop.client, &packet(1, b"row")).await;
}
