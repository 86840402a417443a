//! Composes a controller from the kernel (crate `node`) and the feature crates. This is the only crate that
//! knows all features; it has no behaviour of its own.

mod backups;
pub mod config;

use std::sync::Arc;

use backup::Snapshotter;
use env::Env;
use futures::future::BoxFuture;
use node::identity::{Identity, Partitioning};
use node::{Core, Host, Registry, StartError};

pub use config::Config;

/// Registers every feature. Returns the snapshotter, if the node has a repository.
fn register(
    registry: &mut Registry<'_>,
    config: &Config,
    repository: Option<backup::Store>,
) -> Option<Arc<Snapshotter>> {
    logsink::register_metrics(registry.metrics());
    let auth = config::AuthConfig {
        required: config.auth.required || registry.config.implies_authorization(),
        ..config.auth.clone()
    };
    let authorizer = auth::register(registry, &auth, &config.snapshots.repository);
    let hub = watch::register(registry);
    etcd::register(registry, &hub);
    cluster::register(registry, &config.balancer, auth::may_see);
    cluster::register_diagnostics(registry, config.to_redacted_toml());
    cluster::register_housekeeping(registry);
    entity_service::register(registry);
    console::register(registry, &config.console, &authorizer);
    let services = orchestrator::register(registry, &hub, &authorizer);
    backups::register(registry, config, authorizer.store(), repository, &services)
}

fn check(config: &Config) -> Result<(), StartError> {
    let errors = config::validate(config);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(StartError::Config(errors))
    }
}

/// Writes the identity of a new cluster's first node. The node bootstraps the cluster when it first starts.
pub fn init(config: &Config, partitioning: Partitioning, env: &Env) -> Result<Identity, StartError> {
    init_on(
        config,
        partitioning,
        &Host::production(&config.kernel(), env.clone()),
    )
}

/// Like [`init`], on the given host.
pub fn init_on(config: &Config, partitioning: Partitioning, host: &Host) -> Result<Identity, StartError> {
    check(config)?;
    node::lifecycle::init(&config.kernel(), partitioning, host)
}

/// A running controller.
pub struct Controller {
    node: node::Node,
    snapshotter: Option<Arc<Snapshotter>>,
}

impl Controller {
    /// Starts a controller. Returns once it accepts requests, which may still wait for leaders.
    pub fn start(config: Config, env: Env) -> BoxFuture<'static, Result<Controller, StartError>> {
        let host = Host::production(&config.kernel(), env);
        Controller::start_on(config, host, None)
    }

    /// Like [`Controller::start`], on the given host. `repository` replaces the configured snapshot store.
    pub fn start_on(
        config: Config,
        host: Host,
        repository: Option<backup::Store>,
    ) -> BoxFuture<'static, Result<Controller, StartError>> {
        Box::pin(async move {
            check(&config)?;
            let mut snapshotter = None;
            let features =
                |registry: &mut Registry<'_>| snapshotter = register(registry, &config, repository);
            let node =
                node::Node::start(config.kernel(), host, state_machine::MACHINE, Box::new(features)).await?;
            Ok(Controller { node, snapshotter })
        })
    }

    /// The state that the controller's services share.
    pub fn core(&self) -> &Arc<Core> {
        self.node.core()
    }

    /// The snapshotter, if the controller has a repository.
    pub fn snapshotter(&self) -> Option<&Arc<Snapshotter>> {
        self.snapshotter.as_ref()
    }

    /// The bound address of the client port.
    pub fn client_address(&self) -> &str {
        self.node.client_address()
    }

    /// The bound address of the HTTP port.
    pub fn http_address(&self) -> &str {
        self.node.http_address()
    }

    /// Archives the logs, transfers leaderships, drains requests, closes the ports and stops Raft.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Some(snapshotter) = self.snapshotter {
                snapshotter.flush_archive(self.node.core()).await;
            }
            self.node.shutdown().await;
        })
    }
}
