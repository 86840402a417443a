//! The ways to start an agent, which differ in its drivers.

use std::sync::Arc;

use env::Env;
use futures::FutureExt;
use tokio::sync::watch;

use crate::access::InstanceAccess;
use crate::agent::Stop;
use crate::command_runner::CommandRunner;
use crate::config::{Config, KUBERNETES};
use crate::drivers::{self, Backends, Drivers};
use crate::error::Error;
use crate::monitor::Monitor;
use crate::sandbox::SandboxDriver;
use crate::shared::{HostListeners, HostRecords, SharedRecords};
use crate::store::Store;

/// Runs an agent until `stop` completes. Instances keep running afterwards.
pub async fn run(config: Config, env: Env, stop: impl Future<Output = ()>) -> Result<(), Error> {
    run_monitored(config, env, Monitor::default(), stop.map(|()| Stop::Agent)).await
}

/// Like [`run`], and makes metrics and readiness available through `monitor`, which must be unused.
pub async fn run_monitored(
    config: Config,
    env: Env,
    monitor: Monitor,
    stop: impl Future<Output = Stop>,
) -> Result<(), Error> {
    let open =
        |config: &Config, store: &Store, uid, env: &Env| drivers::builtin(config, &store.exec(), uid, env);
    crate::agent::run(config, env, monitor, open, stop).await
}

/// A turn of one of several agents that serve a host.
pub struct Turn {
    /// What its predecessors have left, with this agent's fencing token.
    pub records: HostRecords,
    /// Where it saves changes.
    pub shared: Arc<dyn SharedRecords>,
}

/// Like [`run_monitored`] for a Kubernetes cluster. `open` creates its only driver from the host's ID and the services' listeners.
/// With a `turn`, the data directory is only scratch space.
pub async fn run_kubernetes<D: SandboxDriver + InstanceAccess>(
    mut config: Config,
    env: Env,
    monitor: Monitor,
    turn: Option<Turn>,
    open: impl FnOnce(u64, watch::Receiver<HostListeners>) -> D,
    stop: impl Future<Output = Stop>,
) -> Result<(), Error> {
    if let Some(turn) = &turn {
        config.data_dir = turn.records.write(&config.data_dir)?;
    }
    let open = |_: &Config, _: &Store, uid, env: &Env| {
        let (listeners, published) = watch::channel(HostListeners::new());
        let mut backends = Backends {
            shared_records: turn.map(|turn| turn.shared),
            listeners: Some(listeners),
            ..Backends::new(Drivers::new(), env)
        };
        let driver = Arc::new(open(uid, published));
        backends.add_builtin(KUBERNETES, driver.clone());
        backends.add_extended(KUBERNETES, driver);
        backends.sandboxed.insert(KUBERNETES.to_owned());
        Ok(backends)
    };
    crate::agent::run(config, env, monitor, open, stop).await
}

/// Like [`run`], but uses only the given drivers, and does not measure the host's utilisation.
pub async fn run_with(
    config: Config,
    env: Env,
    drivers: Drivers,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let runner = Arc::new(crate::command_runner::ProcessRunner(env.clone()));
    run_with_runner(config, env, drivers, runner, stop).await
}

/// Like [`run_with`], and runs role probes, hooks and `setup` through `runner`.
pub async fn run_with_runner(
    config: Config,
    env: Env,
    drivers: Drivers,
    runner: Arc<dyn CommandRunner>,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let open = |_: &Config, _: &Store, _, env: &Env| {
        Ok(Backends {
            runner,
            ..Backends::new(drivers, env)
        })
    };
    crate::agent::run(config, env, Monitor::default(), open, stop.map(|()| Stop::Agent)).await
}
