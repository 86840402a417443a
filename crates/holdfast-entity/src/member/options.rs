//! A member's settings, and how they are read from the environment.

use crate::{Error, ErrorKind};
use futures::StreamExt;
use holdfast_client::{Client, Credentials, Options, ServiceName, Transport};
use holdfast_tls::{Tls, TlsFiles};
use std::net::IpAddr;
use std::time::Duration;
use tokio::net::TcpListener;

/// Avoids a busy loop while the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The connections that a member accepts.
pub type Incoming = futures::stream::BoxStream<'static, Box<dyn Transport>>;

/// The settings of a [`Member`](crate::Member).
#[non_exhaustive]
pub struct MemberOptions {
    /// The controllers. Its dialer and TLS files are also used for calls of other members.
    pub client: Client,
    /// The application.
    pub service: ServiceName,
    /// The callers' connections.
    pub incoming: Incoming,
    /// The `HOST:PORT` at which callers reach `incoming`.
    pub address: String,
    /// A name for people. Default: the address.
    pub name: String,
    /// Serves callers over TLS, with this certificate. Default: one that it generates, if `client` uses TLS.
    pub tls: Option<Tls>,
    /// The time after which a handler counts as failed. Default: 30 s.
    pub handler_timeout: Duration,
    /// Makes the member's ID and its request IDs reproducible. It must differ for each run of each member. Default: random.
    pub seed: Option<u64>,
}

impl MemberOptions {
    /// Returns the default settings.
    pub fn new(client: Client, service: ServiceName, incoming: Incoming, address: &str) -> MemberOptions {
        MemberOptions {
            client,
            service,
            incoming,
            address: address.to_owned(),
            name: address.to_owned(),
            tls: None,
            handler_timeout: Duration::from_secs(30),
            seed: None,
        }
    }

    /// Listens on the TCP address `listen`, such as `127.0.0.1:0`, and advertises the bound address.
    ///
    /// # Errors
    ///
    /// `Invalid` if the address cannot be bound.
    #[expect(
        clippy::disallowed_methods,
        reason = "the simulator passes its own listener to `new`"
    )]
    pub async fn bind(client: Client, service: ServiceName, listen: &str) -> Result<MemberOptions, Error> {
        let failed = |error| invalid(format!("cannot bind {listen}: {error}"));
        let listener = TcpListener::bind(listen).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?.to_string();
        let incoming = futures::stream::unfold(listener, |listener| async move {
            loop {
                if let Ok((stream, _)) = listener.accept().await {
                    let _ = stream.set_nodelay(true);
                    return Some((Box::new(stream) as Box<dyn Transport>, listener));
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        });
        Ok(MemberOptions::new(client, service, incoming.boxed(), &address))
    }

    /// Reads the settings from the variables that an agent sets, and from those of [`MemberOptions::from_env_with`].
    ///
    /// | Variable | Meaning | Default |
    /// |---|---|---|
    /// | `HOLDFAST_ENDPOINTS` | The controllers, separated by commas | `127.0.0.1:2379` |
    /// | `HOLDFAST_NAMESPACE`, `HOLDFAST_SERVICE` | The application | `default`; required |
    /// | [`Credentials::VARIABLES`] | The credentials | Anonymous |
    ///
    /// # Errors
    ///
    /// `Invalid` if a variable is missing or wrong, or the port cannot be bound.
    pub async fn from_env() -> Result<MemberOptions, Error> {
        let service = service_from_env()?;
        MemberOptions::from_env_with(client_from_env()?, service).await
    }

    /// Reads the settings besides the client and the service from the environment.
    ///
    /// | Variable | Meaning | Default |
    /// |---|---|---|
    /// | `HOLDFAST_ADDRESS` | The host name or IP address that callers use | `127.0.0.1` |
    /// | `PORT_ENTITIES` | The port, on all interfaces unless the address is a loopback one | A free one |
    /// | `HOLDFAST_NAME` | The member's name | `SERVICE-INSTANCE` under an agent, or else the address |
    /// | `HOLDFAST_ENTITY_CERT`, `HOLDFAST_ENTITY_KEY` | PEM files with which it serves callers over TLS | See [`MemberOptions::tls`] |
    ///
    /// # Errors
    ///
    /// `Invalid` if a variable is wrong, or the port cannot be bound.
    pub async fn from_env_with(client: Client, service: ServiceName) -> Result<MemberOptions, Error> {
        let host = variable("HOLDFAST_ADDRESS").unwrap_or_else(|| "127.0.0.1".to_owned());
        let (listen, host) = match host.trim_matches(['[', ']']).parse() {
            Ok(IpAddr::V4(ip)) if ip.is_loopback() => (host.clone(), host),
            Ok(IpAddr::V6(ip)) if ip.is_loopback() => (format!("[{ip}]"), format!("[{ip}]")),
            Ok(IpAddr::V6(ip)) => ("[::]".to_owned(), format!("[{ip}]")),
            _ if host == "localhost" => ("127.0.0.1".to_owned(), host),
            _ => ("0.0.0.0".to_owned(), host),
        };
        let port = variable("PORT_ENTITIES").unwrap_or_else(|| "0".to_owned());
        let instance = variable("HOLDFAST_INSTANCE").map(|instance| format!("{}-{instance}", service.name));
        let mut options = MemberOptions::bind(client, service, &format!("{listen}:{port}")).await?;
        options.address = format!(
            "{host}:{}",
            options.address.rsplit_once(':').unwrap_or_default().1
        );
        options.name = variable("HOLDFAST_NAME")
            .or(instance)
            .unwrap_or_else(|| options.address.clone());
        let files = TlsFiles {
            ca: None,
            cert: variable("HOLDFAST_ENTITY_CERT").map(Into::into),
            key: variable("HOLDFAST_ENTITY_KEY").map(Into::into),
        };
        if files != TlsFiles::default() {
            options.tls = Some(Tls::load(files).map_err(|error| invalid(error.to_string()))?);
        }
        Ok(options)
    }
}

pub(crate) fn service_from_env() -> Result<ServiceName, Error> {
    let name = variable("HOLDFAST_SERVICE");
    let name =
        name.ok_or_else(|| invalid("set HOLDFAST_SERVICE to the name of the application's service".into()))?;
    Ok(ServiceName::new(
        &variable("HOLDFAST_NAMESPACE").unwrap_or_default(),
        &name,
    ))
}

/// Creates a client from the variables that the CLI reads.
pub(crate) fn client_from_env() -> Result<Client, Error> {
    let endpoints = variable("HOLDFAST_ENDPOINTS").unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    Ok(Client::with_credentials(
        endpoints.split(','),
        Options::default(),
        Credentials::from_env(),
    )?)
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message)
}
