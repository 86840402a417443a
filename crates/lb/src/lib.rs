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
//! those with an idempotency key, which are stored in the cluster (`journal`). Start reading at `proxy`.

mod affinity;
mod balance;
mod body;
mod budget;
mod cache;
mod client_socket;
mod config;
mod connections;
mod dns;
mod groups;
mod head;
mod health;
mod hold;
mod idempotent;
mod instance;
mod instance_socket;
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
mod version_load;
mod watcher;

use std::sync::Arc;
use std::time::Duration;

use env::Env;
use holdfast_client::Spread;
use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

pub use config::{Config, Error};
pub use monitor::Monitor;
pub use tls::TlsConfig;

use cache::{CacheFile, EndpointCache};
use journal::Journal;
use listeners::Listeners;
use load::LoadReporter;
use open_files::WarningLimiter;
use proxy::Proxy;
use table::RoutingTable;
use tls::TlsTerminator;
use watcher::EndpointWatcher;

/// Delay before retrying a cache write, and the longest pause between two writes.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum time for which TCP connections continue during shutdown. A database client never closes its own.
const TCP_DRAIN: Duration = Duration::from_secs(5);
/// Interval at which idle connections are closed and removed instances are evicted.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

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
    let first = env.rng.next_u64() as usize;
    let client = config.client(&env, first, Spread::Sticky)?;
    // However a watch ends, the next one goes to another controller: this one may be cut off from its peers.
    let watch_client = config.client(&env, first, Spread::RoundRobin)?;
    let tls = config.tls.as_ref().map(TlsTerminator::load).transpose()?;
    let service = config.service();
    let cache_file = CacheFile::in_dir(&config.data_dir).map_err(|source| Error::DataDir {
        path: config.data_dir.clone(),
        source,
    })?;
    let cache = cache_file.read(&format!("{}/{}", service.namespace, service.name));
    let table = RoutingTable::new(&cache.latest, None, &config.zone, env.clock.now_ms());
    let cache = watch::Sender::new(cache);
    let owner = format!("{}:{:016x}", config.name, env.rng.next_u64());
    let journal = Journal::new(client.clone(), service.clone(), owner);
    let mut proxy = Proxy::new(env.clone(), table, journal, env.rng.next_u64());
    proxy.tls = tls;
    let proxy = Arc::new(proxy);
    proxy.groups.apply(&cache.borrow().latest);
    monitor.0.get_or_init(|| proxy.clone());
    let _stop_on_drop = proxy.stop.clone().drop_guard();
    let _close_on_drop = proxy.groups.closed.clone().drop_guard();

    let mut listeners = Listeners::new(proxy.clone(), cache.clone(), config.zone.clone());
    listeners.open_configured(&config).await?;
    let reporter = LoadReporter {
        client: client.clone(),
        service: service.clone(),
        name: config.name,
        env: env.clone(),
        denials: WarningLimiter::default(),
    };
    let watcher = EndpointWatcher {
        cache: cache.clone(),
        zone: config.zone,
        proxy: proxy.clone(),
    };
    // These tasks are aborted when this function returns.
    let mut tasks = JoinSet::new();
    tasks.spawn(listeners.follow());
    tasks.spawn(persist_cache(cache_file, cache.subscribe(), env));
    tasks.spawn(sweep(proxy.clone()));
    tasks.spawn(proxy.clone().finish_orphans());
    tasks.spawn({
        let proxy = proxy.clone();
        let versions = proxy.table.borrow().versions.clone();
        async move { reporter.run(&proxy.load, &versions).await }
    });
    tasks.spawn(async move { watcher.follow(&watch_client, &service).await });

    stop.await;
    drain(&proxy).await;
    Ok(())
}

/// Stops accepting connections, and waits for the open ones for a limited time.
async fn drain(proxy: &Proxy) {
    let drain = proxy.table.borrow().drain;
    proxy.stop.cancel();
    proxy.tasks.close();
    let tcp_drain = drain.min(TCP_DRAIN);
    if timeout(tcp_drain, proxy.tasks.wait()).await.is_ok() {
        return;
    }
    proxy.groups.closed.cancel();
    if timeout(drain - tcp_drain, proxy.tasks.wait()).await.is_err() {
        tracing::warn!(
            left = proxy.tasks.len(),
            "drain timed out; exiting with requests in flight"
        );
    }
}

/// Writes the endpoint cache to disk whenever it changes.
async fn persist_cache(cache_file: CacheFile, mut cache: watch::Receiver<EndpointCache>, env: Env) {
    while cache.changed().await.is_ok() {
        let started = Instant::now();
        let content = cache.borrow_and_update().encode_to_vec();
        // Encoding a large service takes milliseconds, during which no change can be applied.
        let pause = RETRY_DELAY.min(started.elapsed() * 50);
        let cache_file = cache_file.clone();
        let written = env.blocking.run(move || cache_file.write(&content)).await;
        if let Err(error) = written.and_then(|written| written) {
            tracing::warn!(%error, "failed to save endpoints; a restart will need a controller");
            cache.mark_changed();
            sleep(RETRY_DELAY).await;
        }
        sleep(pause).await;
    }
}

/// Periodically closes idle connections, and evicts instances that were removed long enough ago.
async fn sweep(proxy: Arc<Proxy>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let table = proxy.table.borrow().clone();
        table.close_idle_connections();
        let now_ms = proxy.env.clock.now_ms();
        proxy.table.send_if_modified(|table| {
            if table.has_expired(now_ms) {
                Arc::make_mut(table).evict_expired(now_ms);
            }
            // Do not notify: held requests cannot benefit from an eviction.
            false
        });
    }
}
