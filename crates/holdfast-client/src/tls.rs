//! Opens HTTP/2 connections over TLS.

use crate::error::chain;
use crate::pool::{ConnectError, Options, Transport, host_of};
use holdfast_tls::Tls;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use std::io;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::ServiceExt;

/// The error of a channel whose connection ended before the request.
#[derive(Debug, thiserror::Error)]
#[error("the connection was closed")]
pub(crate) struct Closed;

/// Connects to `address`. The channel does not reconnect by itself, so that the pool sees every rejected handshake.
pub(crate) async fn connect(
    tls: &Tls,
    address: &str,
    endpoint: &Endpoint,
    options: &Options,
) -> Result<Channel, ConnectError> {
    let opened = open(address, options).await;
    let stream = opened.map_err(|error| ConnectError::Unreachable(chain(&error)))?;
    let secured = tls.connect(host_of(endpoint), stream).await;
    let mut stream = Some(secured.map_err(|error| match holdfast_tls::rejection(&error) {
        Some(reason) => ConnectError::Rejected(format!("TLS handshake failed: {reason}")),
        None => ConnectError::Unreachable(format!(
            "TLS handshake failed: {}; check that this port uses TLS",
            chain(&error)
        )),
    })?);
    let connector =
        tower::service_fn(move |_: Uri| std::future::ready(stream.take().map(TokioIo::new).ok_or(Closed)));
    let endpoint = match &options.env {
        Some(dialer) => dialer.configure(endpoint.clone()),
        None => endpoint.clone(),
    };
    let channel = endpoint.connect_with_connector(connector).await;
    channel.map_err(|error| ConnectError::Unreachable(chain(&error)))
}

async fn open(address: &str, options: &Options) -> io::Result<Box<dyn Transport>> {
    if let Some(dialer) = &options.env {
        return dialer.open(address, options.connect_timeout).await;
    }
    // The connector that tonic uses for plaintext.
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(options.connect_timeout));
    let uri = format!("http://{address}").parse().map_err(io::Error::other)?;
    let connected = connector.oneshot(uri).await;
    let stream = connected.map_err(|error| io::Error::other(chain(&error)))?;
    Ok(Box::new(stream.into_inner()))
}
