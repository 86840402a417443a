//! A minimal blocking HTTP client that sends one request per connection.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result};

/// Timeout for each read of the response.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Fetches `http://address/path` and returns the status and body.
pub fn get(address: &str, path: &str) -> Result<(u16, String)> {
    request(address, &format!("GET {path}"), "", READ_TIMEOUT)
}

/// Sends a request and returns the status and body. `target` is the method and path, `headers` consists of
/// complete CRLF-terminated lines, and `timeout` applies to each read of the response.
pub fn request(address: &str, target: &str, headers: &str, timeout: Duration) -> Result<(u16, String)> {
    let mut stream =
        TcpStream::connect(address).with_context(|| format!("failed to connect to {address}"))?;
    stream.set_read_timeout(Some(timeout))?;
    write!(
        stream,
        "{target} HTTP/1.1\r\nHost: {address}\r\n{headers}Connection: close\r\n\r\n"
    )?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text
        .split_once("\r\n\r\n")
        .context("incomplete response headers")?;
    let status = head.split(' ').nth(1).context("no status")?.parse()?;
    Ok((status, body.to_owned()))
}
