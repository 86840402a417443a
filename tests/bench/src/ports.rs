//! Loopback ports for the servers that the benchmarks start.

use std::time::Duration;

use anyhow::Context;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

/// How long a server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a port that is currently unused.
pub async fn free() -> anyhow::Result<u16> {
    let free = TcpListener::bind("127.0.0.1:0")
        .await
        .context("find a free port")?;
    Ok(free.local_addr().context("find a free port")?.port())
}

/// Waits until `port` accepts connections. `server` names it in the error.
pub async fn wait_listening(server: &str, port: u16) -> anyhow::Result<()> {
    let end = Instant::now() + START_TIMEOUT;
    loop {
        match TcpStream::connect(("127.0.0.1", port)).await {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() > end => {
                return Err(error).with_context(|| format!("{server} is not listening"));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}
