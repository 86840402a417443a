//! Reads a single value from a node's Prometheus metrics.

use std::time::Duration;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Timeout of a scrape.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);

/// Scrapes `address` and returns the value of the series `name`, which must include its labels.
pub async fn metric(address: &str, name: &str) -> anyhow::Result<f64> {
    let text = timeout(SCRAPE_TIMEOUT, read(address)).await;
    let text = text
        .with_context(|| format!("scraping {address} timed out"))?
        .with_context(|| format!("read metrics of {address}"))?;
    let found = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let value = found.with_context(|| format!("{address} does not export {name}"))?;
    value
        .parse()
        .with_context(|| format!("invalid value of {name}: {value}"))
}

async fn read(address: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    Ok(text)
}
