//! The validating admission webhook, which asks the guard before Kubernetes disrupts an instance.
//!
//! `decide` is pure: it finds out whether a request disrupts an instance, and words the response. `reviewer`
//! calls Kubernetes and the guard, and `server` speaks HTTPS. The webhook keeps no state, so any number can run.
//!
//! It fails closed: a disruption on which the guard has not decided is denied. It believes the user that a request
//! names, so only the API server should reach it. See [`Config::client_ca`].

mod decide;
mod monitor;
mod review;
mod reviewer;
mod server;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use env::Env;

pub use self::monitor::Monitor;
use self::reviewer::Clusters;
use self::server::Server;

/// Time limit for a call to the guard, with its retries. It ends before the review's own limit, so that a denial
/// can name the cause.
pub const GUARD_TIMEOUT: Duration = Duration::from_secs(7);

/// The webhook's settings. The files are PEM, and are read again when they change.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// The address for HTTPS, as `host:port`.
    pub listen: String,
    /// The server's certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// If set, clients must present a certificate from one of these authorities. Otherwise, anyone who reaches the
    /// port can take permits, and thereby restart instances, in the name of any Kubernetes user.
    pub client_ca: Option<PathBuf>,
    /// If not empty, a client's certificate must have one of these common names.
    pub client_names: Vec<String>,
    /// The Kubernetes users of agents. Their requests are always admitted.
    pub agent_users: Vec<String>,
}

/// Why the webhook cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A certificate or a key is unusable.
    #[error(transparent)]
    Tls(#[from] holdfast_tls::Error),
    /// The address cannot be bound.
    #[error("cannot listen on {0}: {1}")]
    Listen(String, std::io::Error),
}

/// Serves admission reviews until `stop` completes, and then finishes those in flight.
pub async fn run(
    config: Config,
    env: Env,
    holdfast: holdfast_client::Client,
    kubernetes: kube::Client,
    monitor: Monitor,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let address = config.listen.clone();
    if config.client_ca.is_none() {
        tracing::warn!(
            address,
            "clients are not authenticated, so anyone who reaches this address can restart instances; \
             set --tls-client-ca"
        );
    }
    let server = Server::new(config, Arc::new(Clusters { holdfast, kubernetes }), monitor)?;
    let listening = env.net.listen(&address).await;
    let listener = listening.map_err(|error| Error::Listen(address, error))?;
    tracing::info!(address = listener.local_address(), "serving admission reviews");
    server.serve(listener, stop).await;
    Ok(())
}
