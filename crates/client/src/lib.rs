//! The released name of crate `holdfast-client`, with its `etcd` feature enabled. New programs should depend on
//! `holdfast-client`.
//!
//! The only difference is [`Options::env`], which takes an [`env::Env`] here. The items that take options are
//! therefore wrapped, and all others are re-exported.

use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

pub use holdfast_client::*;

/// See [`holdfast_client::Options`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The time limit for one request, including its retries.
    pub timeout: Duration,
    /// The time limit for connecting to one endpoint.
    pub connect_timeout: Duration,
    /// The time limit for one attempt.
    pub attempt_timeout: Duration,
    /// How the endpoint for a request is selected.
    pub spread: Spread,
    /// The index of the endpoint to try first.
    pub first: usize,
    /// The environment whose network opens the connections. Default: TCP.
    pub env: Option<env::Env>,
}

impl Default for Options {
    fn default() -> Options {
        let defaults = holdfast_client::Options::default();
        Options {
            timeout: defaults.timeout,
            connect_timeout: defaults.connect_timeout,
            attempt_timeout: defaults.attempt_timeout,
            spread: defaults.spread,
            first: defaults.first,
            env: None,
        }
    }
}

impl From<Options> for holdfast_client::Options {
    fn from(options: Options) -> holdfast_client::Options {
        holdfast_client::Options {
            timeout: options.timeout,
            connect_timeout: options.connect_timeout,
            attempt_timeout: options.attempt_timeout,
            spread: options.spread,
            first: options.first,
            env: options.env.map(|env| Arc::new(EnvDialer(env)) as Arc<dyn Dialer>),
        }
    }
}

#[derive(Debug)]
struct EnvDialer(env::Env);

#[tonic::async_trait]
impl Dialer for EnvDialer {
    async fn dial(&self, endpoint: &Endpoint, timeout: Duration) -> Result<Channel, tonic::transport::Error> {
        let connector = env::Connector::new(self.0.net.clone(), timeout);
        endpoint.connect_with_connector(connector).await
    }

    async fn open(&self, address: &str, timeout: Duration) -> io::Result<Box<dyn Transport>> {
        Ok(Box::new(self.0.net.connect(address, timeout).await?))
    }
}

/// A [`holdfast_client::Client`] that is created with this crate's [`Options`].
#[derive(Clone)]
pub struct Client(holdfast_client::Client);

impl Client {
    /// See [`holdfast_client::Client::new`].
    pub fn new<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Client, Error> {
        holdfast_client::Client::new(endpoints, options.into()).map(Client)
    }

    /// See [`holdfast_client::Client::with_credentials`].
    pub fn with_credentials<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        credentials: Credentials,
    ) -> Result<Client, Error> {
        holdfast_client::Client::with_credentials(endpoints, options.into(), credentials).map(Client)
    }

    /// See [`holdfast_client::Client::for_endpoint`].
    pub fn for_endpoint(&self, endpoint: &str) -> Result<Client, Error> {
        self.0.for_endpoint(endpoint).map(Client)
    }

    /// Deprecated name of [`Client::for_endpoint`].
    #[deprecated(since = "0.1.0", note = "use `for_endpoint`")]
    pub fn only(&self, endpoint: &str) -> Result<Client, Error> {
        self.for_endpoint(endpoint)
    }
}

impl Deref for Client {
    type Target = holdfast_client::Client;

    fn deref(&self) -> &holdfast_client::Client {
        &self.0
    }
}

/// See [`holdfast_client::connect_kv_with_credentials`].
pub async fn connect_kv_with_credentials<E: AsRef<str>>(
    endpoints: impl IntoIterator<Item = E>,
    namespace: &str,
    options: Options,
    credentials: Credentials,
) -> Result<etcd_client::Client, Error> {
    holdfast_client::connect_kv_with_credentials(endpoints, namespace, options.into(), credentials).await
}

/// See [`holdfast_client::connect_kv`].
pub async fn connect_kv<E: AsRef<str>>(
    endpoints: impl IntoIterator<Item = E>,
    namespace: &str,
    options: Options,
) -> Result<etcd_client::Client, Error> {
    holdfast_client::connect_kv(endpoints, namespace, options.into()).await
}
