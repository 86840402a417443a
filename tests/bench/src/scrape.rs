//! Reads from a node's HTTP port: a page, or a single value of its Prometheus metrics.

use std::time::Duration;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Timeout of a scrape.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);

/// Scrapes `address` and returns the value of the series `name`, which must include its labels.
pub async fn metric(address: &str, name: &str) -> anyhow::Result<f64> {
    let text = get(address, "/metrics").await?;
    let found = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let value = found.with_context(|| format!("{address} does not export {name}"))?;
    value
        .parse()
        .with_context(|| format!("invalid value of {name}: {value}"))
}

/// Returns the body of a response with status 200.
pub async fn get(address: &str, path: &str) -> anyhow::Result<String> {
    let text = timeout(SCRAPE_TIMEOUT, read(address, path)).await;
    let text = text
        .with_context(|| format!("reading {address}{path} timed out"))?
        .with_context(|| format!("read {address}{path}"))?;
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.lines().next().unwrap_or_default();
    anyhow::ensure!(
        status.starts_with("HTTP/1.1 200 "),
        "{address}{path}: {status}: {body:.4000}"
    );
    Ok(body.to_owned())
}

async fn read(address: &str, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    Ok(text)
}
