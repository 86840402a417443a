//! Dispatches subcommands, each of which has its own module, and selects their runtime.

pub mod agent;
pub mod audit;
pub mod auth;
pub mod change;
pub mod completions;
pub mod config;
mod confirm;
pub mod context;
mod daemon;
pub mod debug;
pub mod dev;
pub mod doctor;
pub mod entity;
mod force;
pub mod guard;
pub mod host;
pub mod init;
pub mod instance;
pub mod job;
pub mod lb;
pub mod man;
mod monitoring;
pub mod namespaces;
pub mod nodes;
pub mod operation;
pub mod operator;
pub mod partitions;
pub mod rebalance;
pub mod recipe;
pub mod recover;
pub mod restore;
pub mod secret;
pub mod serve;
pub mod service;
pub mod setup;
mod signals;
pub mod site;
pub mod snapshot;
pub mod status;
pub mod task;
pub mod tls;
mod unavailable;
pub mod volume;
pub mod webhook;

use crate::args::{Args, Command, Global};
use crate::failure::{Failure, Result};
use crate::output::Output;
use crate::progress::WaitNotice;
use holdfast_client::{Client, Options};
use std::future::Future;

/// The context of a command that talks to the cluster.
pub struct Session {
    /// The cluster client.
    pub cluster: Client,
    /// Whether it connects with TLS.
    pub uses_tls: bool,
    /// Standard output, in the selected format.
    pub output: Output,
}

impl Session {
    /// Awaits a request, and reports on stderr if it is slow.
    pub async fn call<T>(
        &self,
        call: impl Future<Output = std::result::Result<T, holdfast_client::Error>>,
    ) -> std::result::Result<T, holdfast_client::Error> {
        let what = format!("a response from {}", self.cluster.endpoints().join(" or "));
        WaitNotice::new().on(&what, call).await
    }
}

/// Runs a subcommand to completion.
pub fn run(args: Args) -> Result {
    let global = args.global;
    let output = Output::new(global.output);
    if matches!(args.command, Command::Serve(_) | Command::Dev(_)) {
        global.reject_credentials()?;
    }
    match args.command {
        Command::Serve(args) => serve::run(&args),
        Command::Setup(args) => on_one_thread(setup::run(args, &global, output))?,
        Command::Doctor(args) => on_one_thread(doctor::run(&args, &output))?,
        Command::Init(args) => init::run(&args, &output),
        Command::Dev(args) => on_one_thread(dev::run(args))?,
        Command::Config(args) => config::run(args, &output),
        Command::Recipe(args) => on_one_thread(recipe::run(args, &output))?,
        Command::Recover(args) => on_one_thread(recover::run(&args, &output))?,
        Command::Restore(args) if args.file().is_some() && args.in_place => Err(Failure::usage(
            "--in-place restores from a repository, not from an etcd snapshot",
        )
        .with_hint("import the file into an empty namespace with --as")),
        Command::Restore(args) if args.file().is_some() => {
            on_one_thread(restore::import::run(session(&global, output)?, args))?
        }
        Command::Restore(args) if args.namespace.is_some() => {
            on_one_thread(restore::namespace::run(session(&global, output)?, args))?
        }
        Command::Restore(args) => on_one_thread(restore::run(&args, &output))?,
        Command::Agent(args) => on_one_thread(agent::run(args, global))?,
        Command::Lb(args) => on_proxy_threads(lb::run(args, global))?,
        Command::Webhook(args) => on_one_thread(webhook::run(args, global))?,
        Command::Operator(args) => on_one_thread(operator::run(args, global))?,
        Command::Completions(args) => completions::run(&args),
        Command::Context(args) => context::run(args, &global, &output),
        Command::Auth(args) => on_one_thread(auth::run(session(&global, output)?, args))?,
        Command::Audit(args) => on_one_thread(audit::run(session(&global, output)?, args))?,
        Command::Debug(args) => on_one_thread(debug::run(session(&global, output)?, args, global.timeout))?,
        Command::Tls(args) => on_one_thread(tls::run(args, &global, &output))?,
        Command::Man(args) => man::run(&args),
        Command::Status(args) => on_one_thread(status::run(session(&global, output)?, args))?,
        Command::Nodes(args) => on_one_thread(nodes::run(session(&global, output)?, args))?,
        Command::Partitions(args) => on_one_thread(partitions::run(session(&global, output)?, args))?,
        Command::Namespaces(args) => on_one_thread(namespaces::run(session(&global, output)?, args))?,
        Command::Snapshot(args) => on_one_thread(snapshot::run(session(&global, output)?, *args))?,
        Command::Service(args) => on_one_thread(service::run(session(&global, output)?, *args))?,
        Command::Instance(args) => on_one_thread(instance::run(session(&global, output)?, args))?,
        Command::Operation(args) => on_one_thread(operation::run(session(&global, output)?, args))?,
        Command::Job(args) => on_one_thread(job::run(session(&global, output)?, args))?,
        Command::Task(args) => on_one_thread(task::run(session(&global, output)?, args))?,
        Command::Entity(args) => on_one_thread(entity::run(&global, output, *args))?,
        Command::Volume(args) => on_one_thread(volume::run(session(&global, output)?, args))?,
        Command::Secret(args) => on_one_thread(secret::run(session(&global, output)?, args))?,
        Command::Site(args) => on_one_thread(site::run(session(&global, output)?, args))?,
        Command::Change(args) => on_one_thread(change::run(session(&global, output)?, args))?,
        Command::Rebalance(args) => on_one_thread(rebalance::run(session(&global, output)?, args))?,
        Command::Guard(args) => on_one_thread(guard::run(session(&global, output)?, args))?,
        Command::Host(args) => on_one_thread(host::run(session(&global, output)?, args))?,
    }
}

fn session(global: &Global, output: Output) -> Result<Session> {
    session_with_default(global, output, global.timeout)
}

/// Opens a session whose requests time out after `timeout`, unless `--timeout` is given.
fn session_with_default(global: &Global, output: Output, timeout: std::time::Duration) -> Result<Session> {
    let options = Options {
        timeout: if global.sources.has_flag("timeout") {
            global.timeout
        } else {
            timeout
        },
        ..Options::default()
    };
    let mut connection = global.connection()?;
    connection.follow_controllers(&crate::context::ContextFile::locate(), now_ms());
    Ok(Session {
        cluster: connection.client(options)?,
        uses_tls: connection.uses_tls(),
        output,
    })
}

fn on_one_thread<T>(work: impl Future<Output = T>) -> Result<T> {
    on(tokio::runtime::Builder::new_current_thread(), work)
}

/// For the load balancer, which carries all of a service's traffic. On two CPUs that it shares with the instances, a single
/// thread is a quarter faster than two, because it handles all ready connections in a batch.
fn on_proxy_threads<T>(work: impl Future<Output = T>) -> Result<T> {
    let is_small_host = std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() <= 2);
    if is_small_host && std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        return on_one_thread(work);
    }
    on(tokio::runtime::Builder::new_multi_thread(), work)
}

fn on<T>(mut runtime: tokio::runtime::Builder, work: impl Future<Output = T>) -> Result<T> {
    let runtime = runtime
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("cannot start the async runtime: {error}")))?;
    Ok(runtime.block_on(work))
}

/// The current Unix time in milliseconds, for displaying ages.
pub fn now_ms() -> u64 {
    env::Clock::wall_ms(&env::SystemClock::default())
}
