//! Starts and stops the parts of one service's load balancer.
//!
//! A task always holds as much memory as its largest call needs, and a process may have these tasks for thousands of idle services. They
//! therefore box their calls to the controllers.

use std::sync::Arc;
use std::time::Duration;

use env::Env;
use holdfast_client::{Client, Spread};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use crate::acceptor::Acceptor;
use crate::cache::CacheFile;
use crate::config::{Config, Error};
use crate::journal::Journal;
use crate::listeners::{AddressRules, Listeners};
use crate::load::{FirstReports, LoadReporter};
use crate::open_files::WarningLimiter;
use crate::proxy::Proxy;
use crate::table::RoutingTable;
use crate::tls::TlsTerminator;
use crate::watcher::EndpointWatcher;

/// Maximum time for which TCP connections continue during shutdown. A database client never closes its own.
const TCP_DRAIN: Duration = Duration::from_secs(5);
/// Interval at which idle connections are closed and removed instances are evicted.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// What the services of one process share.
pub struct Process {
    pub env: Env,
    pub client: Client,
    /// However a watch ends, the next one goes to another controller: this one may be cut off from its peers.
    pub watch_client: Client,
    pub acceptor: Arc<Acceptor>,
}

impl Process {
    pub fn new(config: &Config, env: Env) -> Result<Process, Error> {
        let first = env.rng.next_u64() as usize;
        Ok(Process {
            client: config.client(&env, first, Spread::Sticky)?,
            watch_client: config.client(&env, first, Spread::RoundRobin)?,
            acceptor: Acceptor::new(env.clone(), config.trusted_proxies.clone()),
            env,
        })
    }
}

/// The load balancer of one service. Dropping it stops it at once.
pub struct Balancer {
    pub proxy: Arc<Proxy>,
    pub rules: watch::Sender<AddressRules>,
    tasks: JoinSet<()>,
}

impl Balancer {
    /// Starts to follow the service. The listeners are to be passed to [`Balancer::listen`].
    pub fn start(
        process: &Process,
        config: &Config,
        tls: Option<TlsTerminator>,
        first_reports: FirstReports,
    ) -> Result<(Balancer, Listeners), Error> {
        let env = &process.env;
        let service = config.service();
        let cache_file = CacheFile::in_dir(&config.data_dir).map_err(|source| Error::DataDir {
            path: config.data_dir.clone(),
            source,
        })?;
        let cache = cache_file.read(&format!("{}/{}", service.namespace, service.name));
        let table = RoutingTable::new(&cache.latest, None, &config.zone, env.clock.now_ms());
        let cache = watch::Sender::new(cache);
        let owner = format!("{}:{:016x}", config.name, env.rng.next_u64());
        let journal = Journal::new(process.client.clone(), service.clone(), owner);
        let mut proxy = Proxy::new(env.clone(), table, journal, env.rng.next_u64());
        proxy.tls = tls;
        let proxy = Arc::new(proxy);
        proxy.groups.apply(&cache.borrow().latest);

        let listeners = Listeners::new(
            proxy.clone(),
            cache.clone(),
            config.zone.clone(),
            process.acceptor.clone(),
        );
        let reporter = LoadReporter {
            client: process.client.clone(),
            service: service.clone(),
            name: config.name.clone(),
            env: env.clone(),
            denials: WarningLimiter::default(),
            first_reports,
        };
        let watcher = EndpointWatcher {
            cache: cache.clone(),
            zone: config.zone.clone(),
            proxy: proxy.clone(),
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(
            cache_file
                .persist(cache.subscribe(), env.clone())
                .in_current_span(),
        );
        tasks.spawn(sweep(proxy.clone()));
        tasks.spawn(proxy.clone().finish_orphans().in_current_span());
        let reported = proxy.clone();
        let versions = proxy.table.borrow().versions.clone();
        tasks.spawn(async move { reporter.run(&reported.load, &versions).await }.in_current_span());
        let client = process.watch_client.clone();
        tasks.spawn(async move { watcher.follow(&client, &service).await }.in_current_span());
        let rules = watch::Sender::default();
        Ok((Balancer { proxy, rules, tasks }, listeners))
    }

    /// Keeps the service's addresses open.
    pub fn listen(&mut self, listeners: Listeners) {
        self.tasks
            .spawn(listeners.follow(self.rules.subscribe()).in_current_span());
    }

    /// Stops accepting connections, and waits for the open ones for a limited time.
    pub async fn drain(self) {
        let proxy = &self.proxy;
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
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.proxy.stop.cancel();
        self.proxy.groups.closed.cancel();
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
