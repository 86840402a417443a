//! One load balancer for all services: a [`Balancer`] for each, and the ports that they share.
//!
//! ```text
//! controllers -- routes, certificates --> routes (cached on disk) --> a balancer for each service, with its own listeners
//!                                                                 \-> the directory: host name or DNS zone -> balancer
//! client --> front: the shared HTTP, HTTPS and DNS ports --> directory --> that balancer's proxy
//! ```
//!
//! The meta partition decides which service has a host name or a contested address, so all hosts agree. A service is dropped only
//! when a controller's list lacks it, never because none responds.

mod front;
mod routes;

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use env::Env;
use hickory_proto::rr::Name;
use holdfast_client::v1::Route;
use holdfast_tls::Identity;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::balancer::{Balancer, Process};
use crate::cache::CacheFile;
use crate::config::{Config, Error};
use crate::dns::Zone;
use crate::listeners::AddressRules;
use crate::load::FirstReports;
use crate::monitor::{Metrics, Monitor, Observed, register_service};
use crate::proxy::Proxy;
use crate::tls::{Handshakes, register_expiry};
use front::Front;
use routes::RouteCache;

/// Interval at which the bridge's address is looked up, and at which what has failed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Configuration of a load balancer for all services.
#[derive(Clone, Debug)]
pub struct AllConfig {
    /// Its service and its TLS files are ignored. `listen` is the shared HTTP address, by default `0.0.0.0:80`.
    pub common: Config,
    /// The shared HTTPS address.
    pub listen_https: String,
    /// The network interface through which containers reach the host.
    pub bridge: Option<String>,
}

/// A service as the shared ports see it.
struct Site {
    route: Route,
    proxy: Arc<Proxy>,
    identity: Option<Identity>,
}

/// The services at one moment.
#[derive(Default)]
struct Directory {
    /// False until routes have come from a controller or from the disk.
    is_known: bool,
    sites: Vec<Arc<Site>>,
    by_host_name: HashMap<String, Arc<Site>>,
    zones: HashMap<Name, Arc<Zone>>,
}

/// The state of the shared ports.
#[derive(Default)]
pub(crate) struct Shared {
    directory: watch::Sender<Arc<Directory>>,
    metrics: Arc<Metrics>,
    handshakes: Handshakes,
    stop: CancellationToken,
    /// The tasks that serve clients.
    tasks: TaskTracker,
}

impl Shared {
    /// Adds the metrics of each service, and those of the shared ports with empty labels.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let labels = |namespace: &str, service: &str| {
            [
                ("namespace".into(), namespace.to_owned().into()),
                ("service".into(), service.to_owned().into()),
            ]
            .into_iter()
        };
        let own = registry.sub_registry_with_labels(labels("", ""));
        self.metrics.register(own);
        self.handshakes.register(own);
        let connections = self
            .metrics
            .connections
            .load(std::sync::atomic::Ordering::Relaxed);
        own.register(
            "connections",
            "Number of open client connections",
            ConstGauge::new(i64::from(connections)),
        );
        let directory = self.directory.borrow().clone();
        for site in &directory.sites {
            let registry = registry.sub_registry_with_labels(labels(&site.route.namespace, &site.route.name));
            register_service(&site.proxy, registry);
            if let Some(identity) = &site.identity {
                register_expiry(registry, identity.expires_ms());
            }
        }
    }

    /// One service's problem is none of these, because the others must keep getting requests.
    pub(crate) fn not_ready_reasons(&self) -> Vec<String> {
        let mut reasons = self.metrics.tcp_bind_errors();
        reasons.extend(self.stop.is_cancelled().then(|| "stopping".to_owned()));
        let is_known = self.directory.borrow().is_known;
        reasons.extend((!is_known).then(|| "the list of services has not been received yet".to_owned()));
        reasons
    }
}

/// The balancers, by key space.
struct Services {
    process: Process,
    common: Config,
    running: BTreeMap<u32, (Route, Balancer)>,
    draining: JoinSet<()>,
}

/// Serves until `stop` completes, and then drains each service for at most its `traffic.drain_ms`. `monitor` must be unused.
pub async fn run_all(
    config: AllConfig,
    env: Env,
    monitor: Monitor,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let process = Process::new(&config.common, env.clone())?;
    let path = config.common.data_dir.clone();
    let file = CacheFile::named(&path, "routes").map_err(|source| Error::DataDir { path, source })?;
    let cache = watch::Sender::new(RouteCache::read(&file));
    let mut routes = cache.subscribe();
    routes.mark_changed();
    let shared = Arc::new(Shared::default());
    let _stop_on_drop = shared.stop.clone().drop_guard();
    monitor.0.get_or_init(|| Observed::All(shared.clone()));
    let mut front = Front::open(&config, &process, shared.clone()).await?;
    // These tasks are aborted when this function returns.
    let mut tasks = JoinSet::new();
    tasks.spawn(file.persist(cache.subscribe(), env));
    tasks.spawn(routes::follow(
        process.client.clone(),
        cache,
        shared.metrics.clone(),
    ));
    let mut services = Services {
        process,
        common: config.common.clone(),
        running: BTreeMap::new(),
        draining: JoinSet::new(),
    };

    let follow = async {
        let mut applied_bridge = None;
        let mut is_applied = false;
        loop {
            let bridge = config.bridge.as_deref().and_then(interface_address);
            if !is_applied || bridge != applied_bridge {
                let current = routes.borrow_and_update().clone();
                is_applied = services.apply(&current, bridge);
                applied_bridge = bridge;
                shared
                    .directory
                    .send_replace(Arc::new(services.directory(&current)));
            }
            front.reconcile(bridge).await;
            tokio::select! {
                Ok(()) = routes.changed() => is_applied = false,
                () = sleep(RETRY_INTERVAL) => {}
            }
        }
    };
    tokio::select! {
        () = stop => {}
        () = follow => {}
    }
    shared.stop.cancel();
    shared.tasks.close();
    let drains = services
        .running
        .values()
        .map(|(_, balancer)| balancer.proxy.table.borrow().drain);
    let longest = drains.max().unwrap_or_default();
    for (_, balancer) in services.running.into_values() {
        services.draining.spawn(balancer.drain());
    }
    let (_, waited) = tokio::join!(
        services.draining.join_all(),
        timeout(longest, shared.tasks.wait())
    );
    if waited.is_err() {
        tracing::warn!(
            left = shared.tasks.len(),
            "drain timed out; exiting with requests in flight"
        );
    }
    Ok(())
}

impl Services {
    fn data_dir(&self, space: u32) -> PathBuf {
        self.common.data_dir.join("services").join(space.to_string())
    }

    /// Starts and stops balancers to match the routes. Returns false if one could not be started.
    fn apply(&mut self, cache: &RouteCache, bridge: Option<IpAddr>) -> bool {
        while self.draining.try_join_next().is_some() {}
        let mut earlier = std::mem::take(&mut self.running);
        let mut is_complete = true;
        for route in &cache.routes {
            // A restored cluster can give a key space's ID to another service.
            let is_same =
                |(old, _): &(Route, Balancer)| (&old.namespace, &old.name) == (&route.namespace, &route.name);
            let kept = earlier
                .get(&route.space)
                .is_some_and(is_same)
                .then(|| earlier.remove(&route.space));
            let rules = AddressRules {
                contested: route.contested_addresses.clone(),
                bridge,
            };
            let balancer = match kept.flatten() {
                Some((_, balancer)) => {
                    balancer
                        .rules
                        .send_if_modified(|old| std::mem::replace(old, rules.clone()) != rules);
                    Some(balancer)
                }
                None => self.start(route, rules),
            };
            is_complete &= balancer.is_some();
            self.running
                .extend(balancer.map(|balancer| (route.space, (route.clone(), balancer))));
        }
        for (space, (route, balancer)) in earlier {
            tracing::info!(
                namespace = route.namespace,
                service = route.name,
                "no longer balancing a service"
            );
            let dir = (!self.running.contains_key(&space)).then(|| self.data_dir(space));
            self.draining.spawn(async move {
                balancer.drain().await;
                // What remains is a small file that nothing reads.
                let _ = dir.map(std::fs::remove_dir_all);
            });
        }
        is_complete
    }

    fn start(&self, route: &Route, rules: AddressRules) -> Option<Balancer> {
        let _span = tracing::info_span!("service", namespace = route.namespace, name = route.name).entered();
        let config = Config {
            namespace: route.namespace.clone(),
            service: route.name.clone(),
            data_dir: self.data_dir(route.space),
            ..self.common.clone()
        };
        let started = Balancer::start(&self.process, &config, None, FirstReports::One);
        let warn = |error: &Error| {
            tracing::warn!(
                error = holdfast_client::chain(error),
                "cannot balance a service; retrying"
            )
        };
        let (mut balancer, listeners) = started.inspect_err(warn).ok()?;
        balancer.rules.send_replace(rules);
        balancer.listen(listeners);
        Some(balancer)
    }

    fn directory(&self, cache: &RouteCache) -> Directory {
        let mut directory = Directory {
            is_known: cache.digest != 0,
            ..Directory::default()
        };
        for (route, balancer) in self.running.values() {
            let site = Arc::new(Site {
                route: route.clone(),
                proxy: balancer.proxy.clone(),
                identity: cache.identity(route),
            });
            directory
                .by_host_name
                .extend(route.host_names.iter().map(|name| (name.clone(), site.clone())));
            directory.sites.push(site);
            let service = holdfast_client::ServiceName::new(&route.namespace, &route.name);
            if let Ok(zone) = Zone::new(&service, balancer.proxy.clone()) {
                directory.zones.insert(zone.origin().clone(), Arc::new(zone));
            }
        }
        directory
    }
}

/// Returns an interface's IPv4 address. A container engine may create the interface after the load balancer has started.
fn interface_address(name: &str) -> Option<IpAddr> {
    let mut addresses = nix::ifaddrs::getifaddrs()
        .ok()?
        .filter(|found| found.interface_name == name);
    addresses.find_map(|found| Some(found.address?.as_sockaddr_in()?.ip().into()))
}
