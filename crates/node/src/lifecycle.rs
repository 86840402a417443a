//! Starts and stops a node: its identity, stores, Raft groups, background tasks and ports. All dependencies
//! are wired together here, and nothing is global.
//!
//! ```text
//! lock directory -> bind ports -> HTTP port -> identity (or join) -> stores -> features register -> Raft
//!   -> peer port -> replicas on disk -> bootstrap or report the start -> tasks -> client port
//! ```
//! Shutdown runs in reverse: leaderships are transferred while everything still responds, then the ports
//! close, then Raft stops.
//!
//! Public async functions return boxed futures. Otherwise every crate that awaits them would compile them
//! again.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use machine::Machine;
use storage::Stores;
use telemetry::{NodeInfo, Tracer};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use types::{BootId, ClusterId, Incarnation, NodeId};

use crate::config::{Config, InvalidSetting, validate};
use crate::core::{Core, CoreParts};
use crate::disk_guard::DiskGuard;
use crate::exporter::Exporter;
use crate::host::Host;
use crate::http::{Introspection, RunningState, Startup, StartupPhase};
use crate::identity::{DataDir, FirstStart, Identity, Partitioning};
use crate::listener::RaftListener;
use crate::metrics::Metrics;
use crate::peer_handler::PeerHandler;
use crate::ports::{Listeners, Ports};
use crate::registry::{FeatureParts, Registry};
use crate::start_error::StartError;
use crate::tls::{NodeTls, Port};
use crate::{
    bootstrap, disk_guard, fd_limit, fork_guard, handover, locate, peers, rejection, replicas, standing,
    stores, upgrade,
};

/// Registers a node's features.
pub type Features<'a> = Box<dyn FnOnce(&mut Registry<'_>) + Send + 'a>;

/// Writes the identity of a new cluster's first node. The node bootstraps the cluster when it first starts.
pub fn init(config: &Config, partitioning: Partitioning, host: &Host) -> Result<Identity, StartError> {
    let partitions = partitioning.partitions;
    let errors = validate(config);
    if !errors.is_empty() {
        return Err(StartError::Config(errors));
    }
    if partitions == 0 || partitions > types::limits::PARTITIONS {
        let text = format!(
            "must be between 1 and {}, got {partitions}",
            types::limits::PARTITIONS
        );
        return Err(StartError::Config(vec![InvalidSetting {
            key: "partitions".into(),
            text,
        }]));
    }
    let data = DataDir::lock_disk(host.disk.clone())?;
    let env = &host.env;
    let identity = Identity {
        cluster: ClusterId(env.rng.nonzero()),
        node: NodeId(1),
        incarnation: Incarnation(env.rng.nonzero()),
    };
    data.create(&identity, &FirstStart::Bootstrap(partitioning))?;
    Ok(identity)
}

/// A running controller.
pub struct Node {
    core: Arc<Core>,
    config: Arc<Config>,
    ports: Ports,
    tasks: TaskTracker,
    stop: CancellationToken,
    data: Arc<DataDir>,
}

impl Node {
    /// Starts a node with the given state machine and features. Returns once it accepts requests, which may still
    /// wait for leaders.
    pub fn start(
        config: Config,
        host: Host,
        machine: Machine,
        features: Features<'_>,
    ) -> BoxFuture<'_, Result<Node, StartError>> {
        Box::pin(Node::start_inner(config, host, machine, features))
    }

    async fn start_inner(
        config: Config,
        host: Host,
        machine: Machine,
        features: Features<'_>,
    ) -> Result<Node, StartError> {
        let (host, tls) = check_and_secure(&config, host)?;
        fd_limit::raise_limit();
        let config = Arc::new(config);
        let data = Arc::new(DataDir::lock_disk(host.disk.clone())?);
        let listeners = Listeners::bind(&config, &host.env).await?;
        let addresses = listeners.advertised(&config);
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let mut ports = Ports::default();
        let start = Arc::new(Startup::default());
        ports.serve_http(listeners.http, &tls, &start, &stop);
        let identity = bootstrap::load_or_join(&config, &host.env, &data, addresses.clone(), &start).await?;
        start.set_phase(StartupPhase::Stores);
        let boots = data.begin_boot(&identity, host.env.clock.wall_ms())?;
        let member = bootstrap::member_request(&identity, &config.node.name, &addresses);
        let stores = stores::open_or_replace(&host, &data, &identity, &member, &start).await?;
        data.mark_log_created()?;
        let cold_start = standing::cold_start(&config, &data, &*stores.log, boots)?;
        let core = make_core(&config, &host, machine, &tls, &identity, &stores)?;
        let mut parts = register(features, &core, &config, &host, &start, &stop);
        let rate = config.limits.transfer_bytes_per_second;
        let handler = Arc::new(PeerHandler::new(
            &core,
            rate,
            std::mem::take(&mut parts.peer_streams),
            parts.state_source.take(),
        ));
        let listener = Arc::new(RaftListener::new(&core, host.fatal.clone()));
        let settings = raft_config(
            &config,
            &host,
            machine,
            &identity,
            boots,
            cold_start,
            &listeners.peer.local_address(),
        );
        let log = stores.log.clone();
        let partitions = stores.partitions.clone();
        let raft = raft::Node::start(settings, host.env.clone(), log, partitions, handler, listener).await?;
        core.attach(raft.clone());
        tracing::info!(cluster = %identity.cluster, node = %identity.node, boots, "starting");

        ports.serve_peers(listeners.peer, &tls, raft.peer_service());
        let meta = bootstrap::open_replicas(&core, &data, &stores, &start).await?;
        core.update_serving();
        tasks.spawn(disk_guard::watch(
            core.disk_guard().clone(),
            stores.partitions.clone(),
            raft.disk_monitor().clone(),
            stop.clone(),
        ));
        let waits_for_calls = fork_guard::should_wait(&data, &addresses.peer);
        let local = bootstrap::LocalNode {
            identity,
            boots,
            name: config.node.name.clone(),
            zone: config.node.zone.clone(),
            addresses,
            meta,
        };
        spawn_kernel_tasks(&core, &config, &host, &data, local, &tasks, &stop);
        for task in parts.tasks.drain(..) {
            tasks.spawn(upgrade::run_when_served(core.clone(), stop.clone(), task));
        }
        if waits_for_calls {
            fork_guard::wait_for_calls(&core, &data).await;
        }
        let client = listeners.client.listen().await?;
        ports.serve_clients(client, &mut parts, &core, &config, &stop);
        core.set_started();
        start.finish(RunningState {
            exporter: Exporter::new(&core, parts.metrics, parts.collectors),
            core: core.clone(),
            routes: parts.http,
        });
        Ok(Node {
            core,
            config,
            ports,
            tasks,
            stop,
            data,
        })
    }

    /// The state that the node's services share.
    pub fn core(&self) -> &Arc<Core> {
        &self.core
    }

    /// The bound address of the client port.
    pub fn client_address(&self) -> &str {
        &self.ports.client
    }

    /// The bound address of the HTTP port.
    pub fn http_address(&self) -> &str {
        &self.ports.http
    }

    /// Shuts down gracefully: transfers leaderships, drains requests, closes the ports and stops Raft.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(self.shutdown_inner())
    }

    async fn shutdown_inner(self) {
        let limit = Duration::from_millis(self.config.limits.drain_timeout_ms);
        tracing::info!("stopping");
        self.core.set_stopping();
        handover::transfer_leaderships(&self.core, limit).await;
        self.core.hooks().for_each(|hooks| hooks.draining());
        self.ports.drain(limit.min(Duration::from_secs(2))).await;
        self.stop.cancel();
        self.tasks.close();
        let _ = tokio::time::timeout(limit, self.tasks.wait()).await;
        match tokio::time::timeout(limit, self.core.raft().shutdown()).await {
            Ok(()) => standing::record_clean_stop(&self.core, &self.data),
            Err(_) => tracing::warn!("timed out waiting for Raft groups to stop"),
        }
        drop(self.ports);
        drop(self.data);
        let tracer = self.core.tracer().clone();
        if tracer.is_on() {
            let _ = self.core.env().blocking.run(move || tracer.shutdown()).await;
        }
        tracing::info!("stopped");
    }
}

/// Validates the configuration and loads the certificates. The returned host connects to peers as `[tls]` says.
fn check_and_secure(config: &Config, mut host: Host) -> Result<(Host, Arc<NodeTls>), StartError> {
    let errors = validate(config);
    if !errors.is_empty() {
        return Err(StartError::Config(errors));
    }
    let tls = NodeTls::start(config, &host.env).map_err(|error| StartError::Config(vec![error]))?;
    host.env.net = tls.net(Port::Peer);
    Ok((host, tls))
}

fn register(
    features: Features<'_>,
    core: &Arc<Core>,
    config: &Config,
    host: &Host,
    startup: &Arc<Startup>,
    shutdown: &CancellationToken,
) -> FeatureParts {
    let parts = FeatureParts {
        metrics: prometheus_client::registry::Registry::with_prefix("holdfast"),
        introspection: Introspection(Arc::downgrade(startup)),
        ..FeatureParts::default()
    };
    let mut registry = Registry {
        core,
        config,
        host,
        shutdown,
        parts,
    };
    core.tracer().register_metrics(registry.metrics());
    features(&mut registry);
    core.set_hooks(std::mem::take(&mut registry.parts.hooks));
    registry.parts
}

fn spawn_kernel_tasks(
    core: &Arc<Core>,
    config: &Config,
    host: &Host,
    data: &Arc<DataDir>,
    local: bootstrap::LocalNode,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) {
    let boots = local.boots;
    let own = bootstrap::node_record(&local);
    // A copy at another address may run beside its original.
    let is_in_place = core
        .map()
        .node(own.id)
        .is_some_and(|recorded| recorded.peer_address == own.peer_address);
    tasks.spawn(bootstrap::run(core.clone(), data.clone(), local, stop.clone()));
    let peers = peers::run(core.clone(), data.clone(), own);
    let replicas = replicas::run(core.clone(), data.clone());
    tasks.spawn(stop.clone().run_until_cancelled_owned(peers));
    tasks.spawn(stop.clone().run_until_cancelled_owned(replicas));
    tasks.spawn(stop.clone().run_until_cancelled_owned(upgrade::run(core.clone())));
    tasks.spawn(
        stop.clone()
            .run_until_cancelled_owned(standing::run(core.clone())),
    );
    if host.disk.has_stores_set_aside() {
        let removal = stores::remove_when_replaced(core.clone(), host.clone());
        tasks.spawn(stop.clone().run_until_cancelled_owned(removal));
    }
    let reachability = crate::reachability::run(core.clone(), config.raft.election_max_ms);
    tasks.spawn(stop.clone().run_until_cancelled_owned(reachability));
    let fork_guard = fork_guard::run(core.clone(), data.clone());
    tasks.spawn(stop.clone().run_until_cancelled_owned(fork_guard));
    let locate = locate::run(core.clone(), config.cluster.join.clone());
    tasks.spawn(stop.clone().run_until_cancelled_owned(locate));
    tasks.spawn(
        stop.clone()
            .run_until_cancelled_owned(core.reads.clone().evict_idle()),
    );
    let rejection = rejection::run(
        core.clone(),
        data.clone(),
        host.restart.clone(),
        boots,
        is_in_place,
    );
    tasks.spawn(stop.clone().run_until_cancelled_owned(rejection));
}

fn make_core(
    config: &Config,
    host: &Host,
    machine: Machine,
    tls: &Arc<NodeTls>,
    identity: &Identity,
    stores: &Stores,
) -> Result<Arc<Core>, StartError> {
    Ok(Core::new(CoreParts {
        cluster: identity.cluster,
        node: identity.node,
        machine,
        timeout: Duration::from_millis(config.limits.request_timeout_ms),
        partition_queue: config.limits.partition_queue,
        read_memory_bytes: config.limits.read_memory_bytes,
        disk_guard: Arc::new(DiskGuard::new(config.limits.disk_reserve_bytes)),
        metrics: Arc::new(Metrics::default()),
        env: host.env.clone(),
        tls: tls.clone(),
        fatal: host.fatal.clone(),
        log: stores.log.clone(),
        tracer: start_tracer(config, host, identity)?,
    }))
}

fn start_tracer(config: &Config, host: &Host, identity: &Identity) -> Result<Tracer, StartError> {
    let node = || NodeInfo {
        cluster: identity.cluster.to_string(),
        node: identity.node.0,
        name: match config.node.name.as_str() {
            "" => format!("node-{}", identity.node),
            name => name.to_owned(),
        },
        seed: host.env.rng.next_u64(),
    };
    let clock = host.env.clock.clone();
    Tracer::start(&config.tracing, Arc::new(move || clock.wall()), node).map_err(|text| {
        let key = "tracing.endpoint".into();
        StartError::Config(vec![InvalidSetting { key, text }])
    })
}

fn raft_config(
    config: &Config,
    host: &Host,
    machine: Machine,
    identity: &Identity,
    boots: u64,
    cold_start: raft::ColdStart,
    peer_address: &str,
) -> raft::NodeConfig {
    raft::NodeConfig {
        node: identity.node,
        cluster: identity.cluster,
        incarnation: identity.incarnation,
        boot: BootId(host.env.rng.nonzero()),
        boots,
        cold_start,
        peer_address: config
            .advertise
            .peer
            .clone()
            .unwrap_or_else(|| peer_address.to_owned()),
        machine,
        timing: raft::Timing {
            heartbeat_ms: config.raft.heartbeat_ms,
            election_min_ms: config.raft.election_min_ms,
            election_max_ms: config.raft.election_max_ms,
        },
        retention: raft::Retention {
            entries: config.raft.log_entries,
            bytes: config.raft.log_bytes,
            kept: config.raft.log_entries_kept,
        },
        disk_reserve_bytes: config.limits.disk_reserve_bytes,
        transfer_bytes_per_second: config.limits.transfer_bytes_per_second,
    }
}
