//! Logging and signal handling shared by the agent and the load balancer.

use super::signals::Signals;
use crate::failure::{Failure, Result};
use crate::logging;
use server::config::{LogConfig, LogFormat};
use std::pin::Pin;

/// Logging flags.
#[derive(clap::Args, Debug)]
pub struct Logs {
    /// Log level: error, warn, info, debug, trace, or TARGET=LEVEL,...
    #[arg(
        long,
        env = "HOLDFAST_LOG_LEVEL",
        default_value = "info",
        value_name = "LEVEL"
    )]
    log_level: String,
    /// Log format: auto, pretty or json
    #[arg(long, env = "HOLDFAST_LOG_FORMAT", default_value = "auto", value_name = "FORMAT", value_parser = format)]
    log_format: LogFormat,
}

fn format(text: &str) -> std::result::Result<LogFormat, String> {
    match text {
        "auto" => Ok(LogFormat::Auto),
        "pretty" => Ok(LogFormat::Pretty),
        "json" => Ok(LogFormat::Json),
        _ => Err("expected auto, pretty or json".to_owned()),
    }
}

/// Completes at the first signal.
pub type Stop = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Runs `work`, which shuts down gracefully after the first signal. A second signal aborts it.
pub async fn until_signal<F: Future>(logs: Logs, work: impl FnOnce(Stop) -> F) -> Result<F::Output> {
    logging::start(&LogConfig {
        level: logs.log_level,
        format: logs.log_format,
    })?;
    logging::abort_on_panic();
    let mut signals = Signals::new()?;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let work = work(Box::pin(async move {
        let _ = stopped.await;
    }));
    tokio::pin!(work);
    tokio::select! {
        ended = &mut work => return Ok(ended),
        name = signals.next() => tracing::info!(signal = name, "stopping"),
    }
    drop(stop);
    tokio::select! {
        ended = &mut work => Ok(ended),
        _ = signals.next() => Err(Failure::failed("shutdown aborted by a second signal")),
    }
}

/// The host name of this machine.
pub fn host_name() -> Result<String> {
    let path = "/proc/sys/kernel/hostname";
    let name = std::fs::read_to_string(path);
    let name = name
        .map_err(|error| Failure::failed(format!("cannot read {path}: {error}")).with_hint("set --name"))?;
    Ok(name.trim().to_owned())
}
