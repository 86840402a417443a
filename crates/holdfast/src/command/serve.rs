//! `holdfast serve`: runs a controller until a signal stops it.

use super::signals::Signals;
use crate::config::{Overrides, check_closed, load};
use crate::failure::{Failure, Result};
use crate::renewal::Renewal;
use crate::{logging, process};
use auth::Now;
use env::{Env, Resources};
use machine::record::meta::NodeState;
use server::config::{Config, Sizing};
use std::convert::Infallible;
use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast serve --config /etc/holdfast.toml
  holdfast serve --config /etc/holdfast.toml --listen-client 10.0.0.2:2379 \\
      --listen-peer 10.0.0.2:2380 --listen-http 10.0.0.2:2381 --join 10.0.0.1:2380

A client or peer port beyond loopback needs the section [tls], which turns authorization on, or else --insecure.
Every configuration key has an environment variable: raft.heartbeat_ms is HOLDFAST_RAFT_HEARTBEAT_MS.
Empty and unknown HOLDFAST_* variables are ignored with a warning.
The first controller of a cluster needs `holdfast init`; the others use --join. SIGTERM and Ctrl-C transfer leadership
to other controllers and then stop. A second signal stops immediately.")]
pub struct Args {
    /// Configuration file in TOML; see `holdfast config default`
    #[arg(long, env = "HOLDFAST_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Write the process ID to this file, and delete it on exit
    #[arg(long, env = "HOLDFAST_PID_FILE", value_name = "FILE")]
    pub pid_file: Option<PathBuf>,
    #[command(flatten)]
    overrides: Overrides,
}

/// Number of task polls between checks of sockets and timers. Under load one poll of a client task can take a
/// millisecond. With tokio's default of 61, a heartbeat would wait about 100 ms at each of its four hops.
const EVENT_INTERVAL: u32 = 8;
/// Extra time that a shutdown may take beyond the drain timeouts.
const STOP_GRACE: Duration = Duration::from_secs(5);

/// Runs the controller.
pub fn run(args: &Args) -> Result {
    let config = load(args.config.as_deref(), &args.overrides)?;
    check_closed(&config)?;
    logging::start(&config.log)?;
    logging::abort_on_panic();
    let pid = std::process::id();
    if let Some(path) = &args.pid_file {
        process::write_pid(path, pid)
            .map_err(|error| Failure::failed(format!("cannot write {}: {error}", path.display())))?;
    }
    let result = serve(config);
    if let Some(path) = &args.pid_file {
        process::remove_pid(path, pid);
    }
    if let Err(failure) = &result
        && !std::io::stderr().is_terminal()
    {
        // `main` prints the error as plain text. Log collectors also need it as a structured record.
        tracing::error!("{failure}");
    }
    result
}

fn serve(mut config: Config) -> Result {
    let resources = Resources::detect();
    let sizing = Sizing::new(&config.kernel(), resources);
    tracing::info!(
        cpus = resources.cpus,
        memory_bytes = resources.memory_bytes,
        worker_threads = sizing.worker_threads,
        cache_bytes = sizing.cache_bytes,
        write_buffers_bytes = sizing.write_buffers_bytes,
        "sized for this host"
    );
    config.node.worker_threads = sizing.worker_threads;
    let runtime = runtime(config.node.worker_threads)
        .map_err(|error| Failure::failed(format!("cannot start the async runtime: {error}")))?;
    // Spawn, so that with several threads the controller runs on a worker and the main thread only waits.
    let outcome = runtime.block_on(async { tokio::spawn(until_stopped(config)).await });
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome.map_err(|error| Failure::failed(format!("the controller's main task failed: {error}")))?
}

/// A single thread runs tasks in FIFO order, which batches requests from many connections and coalesces their
/// responses. The multi-threaded scheduler runs the most recently woken task first, which spreads work sooner
/// but writes each response separately.
fn runtime(workers: usize) -> std::io::Result<Runtime> {
    let mut builder = match workers {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder
        .worker_threads(workers)
        .event_interval(EVENT_INTERVAL)
        .thread_name("holdfast")
        .enable_all()
        .build()
}

/// The client addresses of the other nodes.
fn other_controllers(core: &node::Core) -> Vec<String> {
    let map = core.map();
    let others = map
        .nodes
        .iter()
        .filter(|node| node.id != core.node_id().0 && node.state() != NodeState::Removed);
    others
        .map(|node| node.client_address.clone())
        .filter(|address| !address.is_empty())
        .collect()
}

/// Where the nodes in `cluster.join` serve clients, if they use the same port as this one.
fn presumed_endpoints(config: &Config) -> Vec<String> {
    let port = config.listen.client.rsplit(':').next().unwrap_or_default();
    let hosts = config
        .cluster
        .join
        .iter()
        .filter_map(|peer| peer.rsplit_once(':'));
    hosts.map(|(host, _)| format!("{host}:{port}")).collect()
}

/// The time of a controller that cannot compare clocks with its peers yet.
fn local_time() -> Now {
    Now::unconfirmed(super::now_ms())
}

/// This machine. A restart replaces the process and keeps its id, so it needs no supervisor.
fn host(config: &Config) -> node::Host {
    let mut host = node::Host::production(&config.kernel(), Env::production());
    let exit = host.fatal.clone();
    host.restart = Arc::new(move |text| {
        tracing::error!(text, "restarting");
        logsink::flush();
        let Err::<Infallible, _>(error) = std::env::current_exe()
            .and_then(|program| Err(Command::new(program).args(std::env::args_os().skip(1)).exec()));
        exit(&format!("{text}; cannot restart: {error}"));
    });
    host
}

async fn until_stopped(config: Config) -> Result {
    let mut signals = Signals::new()?;
    // The drain timeout applies separately to leader transfers, in-flight requests and stopping Raft groups.
    let limit = 3 * Duration::from_millis(config.limits.drain_timeout_ms) + STOP_GRACE;
    let tls = config.tls.clone();
    // After a long stop, the certificate may have expired.
    if let Some(mut renewal) = Renewal::of_controller(&tls, Vec::new, local_time)
        && let Err(error) = renewal.poll().await
    {
        tracing::warn!(%error, "failed to renew the certificate");
    }
    // A node without a cluster map must renew an expired certificate before it can join.
    let presumed = presumed_endpoints(&config);
    let joining = Renewal::of_controller(&tls, move || presumed.clone(), local_time)
        .map(|renewal| tokio::spawn(renewal.run()));
    let host = host(&config);
    // Handle signals during startup too: a joining node may wait a long time for admission.
    let node = tokio::select! {
        started = server::Controller::start_on(config, host, None) => {
            started.map_err(|error| Failure::failed(holdfast_client::chain(&error)))?
        }
        name = signals.next() => {
            tracing::info!(signal = name, "stopped during startup");
            return Ok(());
        }
    };
    joining.inspect(tokio::task::JoinHandle::abort);
    let core = Arc::downgrade(node.core());
    let endpoints = move || core.upgrade().map_or(Vec::new(), |core| other_controllers(&core));
    let core = Arc::downgrade(node.core());
    let now = move || core.upgrade().map_or_else(local_time, |core| Now::of(&core));
    if let Some(renewal) = Renewal::of_controller(&tls, endpoints, now) {
        tokio::spawn(renewal.run());
    }
    let name = signals.next().await;
    tracing::info!(signal = name, "stopping; transferring leadership");
    tokio::select! {
        () = node.shutdown() => {
            tracing::info!("stopped");
            Ok(())
        }
        name = signals.next() => {
            tracing::warn!(signal = name, "shutdown aborted by a second signal");
            Err(Failure::failed("shutdown aborted by a second signal"))
        }
        () = tokio::time::sleep(limit) => {
            Err(Failure::failed(format!("shutdown did not finish within {limit:?}")).with_hint("check the log"))
        }
    }
}
