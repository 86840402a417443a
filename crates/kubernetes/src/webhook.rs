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
pub use self::review::{Request, User, Verdict};
use self::reviewer::{Clusters, Disruptions};
pub use self::server::Reviewer;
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
    /// If set, clients must present a certificate from one of these authorities. Without this or a token, anyone who
    /// reaches the port can take permits, and thereby restart instances, in the name of any Kubernetes user.
    pub client_ca: Option<PathBuf>,
    /// If not empty, a client's certificate must have one of these common names.
    pub client_names: Vec<String>,
    /// If not empty, reviews are served at `/validate/TOKEN` only, which authenticates an API server without a certificate.
    pub token: String,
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

/// Returns the reviewer that asks the guard about disruptions. The requests of `agent_users` are always admitted.
pub fn disruptions(
    holdfast: holdfast_client::Client,
    kubernetes: kube::Client,
    agent_users: Vec<String>,
) -> Arc<dyn Reviewer> {
    let backend = Arc::new(Clusters { holdfast, kubernetes });
    Arc::new(Disruptions { backend, agent_users })
}

/// Serves admission reviews until `stop` completes, and then finishes those in flight.
pub async fn run(
    config: Config,
    env: Env,
    reviewer: Arc<dyn Reviewer>,
    monitor: Monitor,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let address = config.listen.clone();
    if config.client_ca.is_none() && config.token.is_empty() {
        tracing::warn!(
            address,
            "clients are not authenticated, so anyone who reaches this address can pose as the API server; \
             set --tls-client-ca or --path-token-file"
        );
    }
    let server = Server::new(config, reviewer, monitor)?;
    let listening = env.net.listen(&address).await;
    let listener = listening.map_err(|error| Error::Listen(address, error))?;
    tracing::info!(address = listener.local_address(), "serving admission reviews");
    server.serve(listener, stop).await;
    Ok(())
}
