//! `holdfast entity bridge`: the Rust member and router, for an SDK in another language.

use crate::args::Global;
use crate::command::signals::Signals;
use crate::config::variables;
use crate::failure::{Failure, Result};
use crate::logging;
use holdfast_client::{Client, Options, ServiceName};
use holdfast_entity::{Error, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd};
use tokio::fs::File;

/// Raised whenever the Python package comes to depend on something that an earlier bridge would ignore.
const PROTOCOL_VERSION: i64 = 2;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast entity bridge cart

The Python package holdfast.entity runs this command; you do not need to. It exchanges one JSON object per line, and
exits at the end of its input. It ignores SIGTERM, Ctrl-C and the current context.")]
pub struct Args {
    /// The service, as NAME or NAMESPACE/NAME; the defaults are HOLDFAST_SERVICE and HOLDFAST_NAMESPACE
    service: Option<String>,
    /// Fail unless this build has the version of the protocol that the package needs
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u32).range(..=PROTOCOL_VERSION))]
    protocol: Option<u32>,
}

/// Runs the command.
pub async fn run(global: &Global, args: Args) -> Result {
    // A signal for the process group is meant for the parent, which needs the bridge while it drains.
    let _ignored = Signals::new()?;
    logging::start_plain()?;
    let level = variables::get("HOLDFAST_LOG_LEVEL").unwrap_or_else(|| "info".to_owned());
    tracing_subscriber::fmt()
        .with_env_filter(logging::filter(&level).map_err(Failure::usage)?)
        .with_ansi(false)
        .with_writer(|| logsink::Writer)
        .init();
    let cluster = cluster(global, args).map_err(|error| Error::new(ErrorKind::Invalid, error.to_string()));
    let served = async {
        let input = open(std::io::stdin().as_fd())?;
        let output = open(std::io::stdout().as_fd())?;
        holdfast_entity::bridge::serve(cluster, input, output).await
    };
    served
        .await
        .map_err(|error| Failure::failed(format!("cannot communicate with the parent process: {error}")))
}

/// Bypasses the standard streams' line buffers.
fn open(stream: BorrowedFd<'_>) -> std::io::Result<File> {
    Ok(File::from_std(stream.try_clone_to_owned()?.into()))
}

fn cluster(global: &Global, args: Args) -> Result<(Client, ServiceName)> {
    let name = args.service.or_else(|| variables::get("HOLDFAST_SERVICE"));
    let name = name.ok_or_else(|| Failure::usage("HOLDFAST_SERVICE is not set; it names the service"))?;
    let name = match variables::get("HOLDFAST_NAMESPACE") {
        Some(namespace) if !name.contains('/') => format!("{namespace}/{name}"),
        Some(_) | None => name,
    };
    let service = name
        .parse()
        .map_err(|error| Failure::usage(format!("{name}: {error}")))?;
    Ok((global.daemon_connection()?.client(Options::default())?, service))
}
