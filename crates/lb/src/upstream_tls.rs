//! Encrypts a TCP connection's hop to a database that accepts only TLS.
//!
//! A client that begins TLS itself is forwarded unchanged. For any other, the load balancer performs the handshake with the
//! instance, and hides that from the client:
//!
//! | Protocol | Before the handshake | After it |
//! |---|---|---|
//! | Redis | Nothing | Nothing |
//! | PostgreSQL | `SSLRequest`, answered by `S` | Mechanisms with channel binding are removed from the server's offer |
//! | MySQL | The greeting, and the head of the client's response | The login's sequence numbers differ by that extra packet |

mod mysql;
mod postgres;
#[cfg(test)]
mod tests;

use std::io;
use std::time::Duration;

use env::Connection;
use holdfast_client::v1;
use holdfast_tls::{Connector, HANDSHAKE_RECORD};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use types::workload_tls::{MYSQL, POSTGRES};

/// How long an instance may take to complete its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a message of a login.
const MESSAGE_BYTES: usize = 128 * 1024;

/// The name of the port that only a member of Redis Cluster has.
const CLUSTER_BUS_PORT: &str = "bus";
/// A client that learned the members' addresses would send them its password in plaintext.
const CLUSTER_REFUSAL: &[u8] = b"-ERR this Redis Cluster needs TLS; `holdfast service ca` prints its CA\r\n";

/// Why a connection ended before it was forwarded.
#[derive(Debug)]
pub enum Failure {
    /// Either side has closed it, or has broken the protocol.
    Closed,
    /// The instance has not proved that it belongs to the service.
    Handshake(io::Error),
}

impl From<io::Error> for Failure {
    fn from(_: io::Error) -> Failure {
        Failure::Closed
    }
}

/// A connection, and the bytes that were read from it and not yet forwarded.
pub struct Buffered<'a> {
    pub connection: &'a mut Connection,
    pub unread: &'a mut Vec<u8>,
}

impl Buffered<'_> {
    /// Returns the next `count` bytes without consuming them. It is cancellation safe.
    async fn peek(&mut self, count: usize) -> Result<&[u8], Failure> {
        if count > MESSAGE_BYTES {
            return Err(Failure::Closed);
        }
        while self.unread.len() < count {
            if self.connection.read_buf(self.unread).await? == 0 {
                return Err(Failure::Closed);
            }
        }
        Ok(&self.unread[..count])
    }

    /// Consumes the next `count` bytes. It is cancellation safe.
    async fn take(&mut self, count: usize) -> Result<Vec<u8>, Failure> {
        self.peek(count).await?;
        Ok(self.unread.drain(..count).collect())
    }

    async fn begins_tls(&mut self) -> Result<bool, Failure> {
        Ok(self.peek(1).await? == [HANDSHAKE_RECORD])
    }
}

/// Returns the connection to which the rest of the client's bytes go, beginning with its unread ones.
pub async fn negotiate(
    endpoint: &v1::Endpoint,
    mut client: Buffered<'_>,
    instance: Connection,
) -> Result<Connection, Failure> {
    match endpoint.tls.as_str() {
        MYSQL => mysql::negotiate(endpoint, client, instance).await,
        _ if client.begins_tls().await? => Ok(instance),
        POSTGRES => postgres::negotiate(endpoint, client, instance).await,
        _ if endpoint.addresses.contains_key(CLUSTER_BUS_PORT) => {
            send(client.connection, CLUSTER_REFUSAL).await?;
            Err(Failure::Closed)
        }
        _ => handshake(endpoint, instance).await,
    }
}

async fn handshake(endpoint: &v1::Endpoint, instance: Connection) -> Result<Connection, Failure> {
    let remote = instance.remote().clone();
    let connector = Connector::new(&endpoint.tls_ca, &endpoint.tls_name).map_err(Failure::Handshake)?;
    let connected = timeout(HANDSHAKE_TIMEOUT, connector.connect(instance)).await;
    let secured = connected
        .map_err(io::Error::from)
        .flatten()
        .map_err(Failure::Handshake)?;
    Ok(Connection::new(secured, &remote))
}

async fn send(connection: &mut Connection, bytes: &[u8]) -> Result<(), Failure> {
    connection.write_all(bytes).await?;
    Ok(connection.flush().await?)
}

fn declined() -> Failure {
    Failure::Handshake(io::Error::other("the instance does not offer TLS"))
}
