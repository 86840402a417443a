//! The load balancer of one service. It accepts HTTP/1.1, HTTP/2, gRPC and WebSocket, and forwards
//! to the service's instances over HTTP/1.1, or over HTTP/2 for gRPC. It also forwards TCP connections by
//! role (`tcp`) and serves the endpoints as DNS records (`dns`), both from the index in `groups`. It can
//! terminate TLS (`tls`); connections to instances are plaintext.
//!
//! ```text
//! controllers -- endpoint changes --> cache --> table       (the cache is on disk and read at startup)
//!                                                 |
//! client --> listeners --> proxy: pick an instance (table, balance, health) --> connections --> instance
//!                            |    none available: hold;  failed: retry elsewhere if that is safe
//!                            +--> load: reported to the autoscaler
//! ```
//!
//! Controllers are needed only to learn about endpoint changes. Without them the load balancer keeps using
//! the last known endpoints, even across its own restarts. Requests and responses are streamed, except for
//! those with an idempotency key, which are stored in the cluster (`journal`). Start reading at `proxy`. `all` runs
//! one such load balancer for each service in one process.

mod acceptor;
mod affinity;
mod all;
mod balance;
mod balancer;
mod body;
mod budget;
mod cache;
mod client_socket;
mod config;
mod connections;
mod dns;
mod forwarding;
mod groups;
mod head;
mod health;
mod hold;
mod idempotent;
mod instance;
mod instance_socket;
mod isolation;
mod journal;
mod listeners;
mod load;
mod monitor;
mod open_files;
mod proxy;
mod rejection;
mod table;
mod tcp;
mod tls;
mod tunnel;
mod upstream_tls;
mod version_load;
mod watcher;

use env::Env;

pub use all::{AllConfig, run_all};
pub use config::{Config, Error};
pub use forwarding::TrustedProxy;
pub use monitor::Monitor;
pub use tls::TlsConfig;

use balancer::{Balancer, Process};
use load::FirstReports;
use monitor::Observed;
use tls::TlsTerminator;

/// Serves until `stop` completes. It then stops accepting connections and drains in-flight requests for at
/// most the service's `traffic.drain_ms`.
pub async fn run(config: Config, env: Env, stop: impl Future<Output = ()>) -> Result<(), Error> {
    run_monitored(config, env, Monitor::default(), stop).await
}

/// Like [`run`], and makes metrics and readiness available through `monitor`, which must be unused.
pub async fn run_monitored(
    config: Config,
    env: Env,
    monitor: Monitor,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    if config.service.is_empty() {
        return Err(Error::Setting {
            setting: "service",
            reason: "must not be empty".to_owned(),
        });
    }
    let process = Process::new(&config, env)?;
    let tls = config.tls.as_ref().map(TlsTerminator::load).transpose()?;
    let (mut balancer, mut listeners) = Balancer::start(&process, &config, tls, FirstReports::Several)?;
    monitor.0.get_or_init(|| Observed::One(balancer.proxy.clone()));
    listeners.open_configured(&config).await?;
    balancer.listen(listeners);
    stop.await;
    balancer.drain().await;
    Ok(())
}
