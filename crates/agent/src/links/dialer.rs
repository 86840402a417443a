//! Creates the agent's client.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use env::Env;
use holdfast_client::{Client, Options, Transport};
use tonic::transport::{Channel, Endpoint};

use crate::config::Config;

/// Interval and timeout of HTTP/2 pings. A controller closes a silent stream, and during a network partition
/// only a ping reveals that. Otherwise the agent would wait for TCP's next retransmission after it heals.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(4);

/// Connects through the agent's environment, so that tests can replace the network.
#[derive(Debug)]
struct EnvDialer(Env);

#[async_trait::async_trait]
impl holdfast_client::Dialer for EnvDialer {
    async fn dial(&self, endpoint: &Endpoint, timeout: Duration) -> Result<Channel, tonic::transport::Error> {
        let connector = env::Connector::new(self.0.net.clone(), timeout);
        self.configure(endpoint.clone())
            .connect_with_connector(connector)
            .await
    }

    async fn open(&self, address: &str, timeout: Duration) -> io::Result<Box<dyn Transport>> {
        Ok(Box::new(self.0.net.connect(address, timeout).await?))
    }

    fn configure(&self, endpoint: Endpoint) -> Endpoint {
        endpoint
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
    }
}

/// Creates the client from which the agent derives all others, with [`Client::with_endpoints`]. They share its
/// credentials, and use TLS if it does.
pub fn client(config: &Config, env: &Env) -> Result<Client, holdfast_client::Error> {
    let options = Options {
        env: Some(Arc::new(EnvDialer(env.clone()))),
        ..Options::default()
    };
    let client = Client::with_credentials(&config.controllers, options, config.credentials.clone())?;
    match &config.controllers_file {
        Some(file) => client.following(file),
        None => Ok(client),
    }
}
