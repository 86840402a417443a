//! Load balancer configuration and startup errors.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use env::{Connector, Env};
use holdfast_client::{Client, Credentials, Dialer, Options, ServiceName, Spread, Transport};
use tonic::transport::{Channel, Endpoint};

use crate::forwarding::TrustedProxy;
use crate::tls::TlsConfig;

/// Configuration of one load balancer.
///
/// The balancing policy, listen addresses and hold limits are in the `traffic` section of the service
/// definition instead. They can change at runtime and apply to all of the service's load balancers.
#[derive(Clone, Debug)]
pub struct Config {
    /// The service's namespace. Empty means `default`.
    pub namespace: String,
    /// Name of the service to balance.
    pub service: String,
    /// HTTP listen address (`host:port`) that overrides the service's. Port 0 picks a free port, which is
    /// reused after a restart.
    pub listen: Option<String>,
    /// Address (`host:port`) on which to serve the service's DNS zone, over UDP and TCP.
    pub dns: Option<String>,
    /// TLS on the listeners. `None` serves plaintext.
    pub tls: Option<TlsConfig>,
    /// The proxies whose forwarding headers reach the instances. Those of any other client are replaced.
    pub trusted_proxies: Vec<TrustedProxy>,
    /// Controller addresses, as `host:port`. One is enough; more provide failover.
    pub controllers: Vec<String>,
    /// A file with further controllers. See [`Client::following`].
    pub controllers_file: Option<PathBuf>,
    /// TLS files and token for the connections to controllers. They need `read` and `report` on the service.
    pub credentials: Credentials,
    /// Private directory for the endpoint cache, which lets the load balancer serve before any controller
    /// responds. Losing it is harmless.
    pub data_dir: PathBuf,
    /// The load balancer's zone, as in host labels. Instances in this zone are preferred unless they are much
    /// busier. Empty means no preference.
    pub zone: String,
    /// Name used in load reports. Must be unique among the service's load balancers.
    pub name: String,
}

/// Failure to start the load balancer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting is invalid.
    #[error("{setting}: {reason}")]
    Setting {
        /// The field's name in [`Config`].
        setting: &'static str,
        /// Why it is invalid.
        reason: String,
    },
    /// The data directory cannot be created.
    #[error("cannot create data directory {}", path.display())]
    DataDir {
        /// [`Config::data_dir`].
        path: PathBuf,
        /// The underlying cause.
        source: io::Error,
    },
    /// [`Config::listen`] or [`Config::dns`] cannot be bound. Addresses from the service definition are
    /// retried instead.
    #[error("cannot listen on {address}")]
    Listen {
        /// The listen address.
        address: String,
        /// The underlying cause.
        source: io::Error,
    },
}

/// How long to wait for a connection to one controller before trying the next.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Interval and timeout of HTTP/2 pings. A controller that vanishes together with a primary must be replaced
/// before the failover completes, which the client's default of 5 seconds each does not achieve.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_millis(1500);

/// Connects to controllers with frequent pings.
#[derive(Debug)]
struct ControllerDialer(Env);

#[tonic::async_trait]
impl Dialer for ControllerDialer {
    async fn dial(&self, endpoint: &Endpoint, timeout: Duration) -> Result<Channel, tonic::transport::Error> {
        self.configure(endpoint.clone())
            .connect_with_connector(Connector::new(self.0.net.clone(), timeout))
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

impl Config {
    /// Returns the service's qualified name.
    pub(crate) fn service(&self) -> ServiceName {
        ServiceName::new(&self.namespace, &self.service)
    }

    /// Validates the settings and creates a controller client. `first` selects the controller to try first.
    pub(crate) fn client(&self, env: &Env, first: usize, spread: Spread) -> Result<Client, Error> {
        let invalid = |setting, reason: String| Error::Setting { setting, reason };
        if self.name.is_empty() {
            return Err(invalid("name", "must not be empty".to_owned()));
        }
        let options = Options {
            connect_timeout: CONNECT_TIMEOUT,
            first,
            spread,
            env: Some(Arc::new(ControllerDialer(env.clone()))),
            ..Options::default()
        };
        Client::with_credentials(&self.controllers, options, self.credentials.clone())
            .and_then(|client| match &self.controllers_file {
                Some(file) => client.following(file),
                None => Ok(client),
            })
            .map_err(|error| invalid("controllers", error.message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_invalid_setting() {
        let valid = Config {
            namespace: String::new(),
            service: "web".to_owned(),
            listen: None,
            dns: None,
            tls: None,
            trusted_proxies: Vec::new(),
            controllers: vec!["127.0.0.1:2379".to_owned()],
            controllers_file: None,
            credentials: Credentials::default(),
            data_dir: PathBuf::new(),
            zone: String::new(),
            name: "lb-1".to_owned(),
        };
        assert!(valid.client(&Env::production(), 5, Spread::Sticky).is_ok());
        assert_eq!(valid.service().namespace, "default");
        let nameless = Config {
            name: String::new(),
            ..valid.clone()
        };
        let no_controllers = Config {
            controllers: Vec::new(),
            ..valid.clone()
        };
        let bad_address = Config {
            controllers: vec!["nowhere".to_owned()],
            ..valid
        };
        for (config, setting) in [
            (nameless, "name: "),
            (no_controllers, "controllers: "),
            (bad_address, "controllers: "),
        ] {
            let error = config
                .client(&Env::production(), 0, Spread::Sticky)
                .err()
                .expect("refused")
                .to_string();
            assert!(error.starts_with(setting), "{error}");
        }
    }
}
