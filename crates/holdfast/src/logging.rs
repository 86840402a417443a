//! Logging to stderr: human-readable on a terminal, otherwise one JSON object per line. Logging never
//! blocks or fails; see [`logsink`].

use crate::config::variables;
use crate::failure::{Failure, Result};
use server::config::{LogConfig, LogFormat};
use std::io::IsTerminal;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// Installs the global log subscriber, and logs which environment variables are ignored.
pub fn start(config: &LogConfig) -> Result {
    let filter = filter(&config.level).map_err(|error| Failure::usage(format!("log.level: {error}")))?;
    start_sink(|lines| tracing::warn!(lines, "dropped log lines because stderr was not writable"))?;
    let terminal = std::io::stderr().is_terminal();
    let pretty = match config.format {
        LogFormat::Auto => terminal,
        LogFormat::Pretty => true,
        LogFormat::Json => false,
    };
    let base = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .log_internal_errors(false)
        .with_writer(|| logsink::Writer);
    let result = if pretty {
        base.with_ansi(terminal && std::env::var_os("NO_COLOR").is_none())
            .try_init()
    } else {
        base.json()
            .flatten_event(true)
            .with_current_span(true)
            .with_span_list(false)
            .try_init()
    };
    result.map_err(|error| Failure::failed(format!("cannot start logging: {error}")))?;
    for warning in [variables::empty_warning(), variables::unknown_warning()]
        .into_iter()
        .flatten()
    {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Makes stderr non-blocking for a long-running command that prints plain text instead of a log.
pub fn start_plain() -> Result {
    start_sink(|lines| eprintln!("warning: dropped {lines} lines because stderr was not writable"))
}

fn start_sink(on_recovery: fn(u64)) -> Result {
    logsink::start(on_recovery).map_err(|error| Failure::failed(format!("cannot start logging: {error}")))
}

/// Parses `log.level` into a filter.
pub fn filter(level: &str) -> std::result::Result<EnvFilter, String> {
    // EnvFilter takes a misspelled level for a target name, and would then log nothing else.
    let mut words = level.split(',').map(str::trim);
    if !level.contains('[')
        && let Some(word) = words.find(|word| !word.contains('=') && word.parse::<LevelFilter>().is_err())
    {
        return Err(format!(
            "unknown log level '{word}'; use error, warn, info, debug, trace, or TARGET=LEVEL,..."
        ));
    }
    EnvFilter::try_new(directives(level)).map_err(|error| error.to_string())
}

/// Expands `log.level` into filter directives. A plain level also quiets verbose libraries.
fn directives(level: &str) -> String {
    match level.trim() {
        // openraft warns about an unreachable node several times a second per partition, and logs an error for
        // each request to a stopped group. Holdfast logs both conditions itself, once. kube logs an error for
        // each failed request, which its caller also reports.
        level @ ("warn" | "info") => {
            let repeated = "openraft::raft::raft_inner=off,kube_client::client::builder=off";
            format!("{level},openraft=error,object_store=warn,{repeated}")
        }
        "debug" => "debug,openraft=info,h2=info,hyper=info,tower=info".to_owned(),
        other => other.to_owned(),
    }
}

/// Logs a panic and aborts. A panic means a broken invariant, and peers handle a dead node better than one
/// that partly works.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|info| {
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        let payload = info.payload();
        let text = payload
            .downcast_ref::<&str>()
            .map(|text| (*text).to_owned())
            .or_else(|| payload.downcast_ref::<String>().cloned())
            .unwrap_or_else(|| "panic".to_owned());
        let trace = std::backtrace::Backtrace::force_capture();
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        tracing::error!(location, thread, %trace, "panic: {text}");
        eprintln!("panic at {location}: {text}");
        logsink::flush();
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn accepts_levels_and_directives() {
        for level in ["error", "warn", "info", "debug", "trace", "info,raft=debug"] {
            assert!(filter(level).is_ok(), "{level}");
        }
        for invalid in ["inof", "info,raft", "raft=loud", "a=b=c"] {
            assert!(filter(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn plain_levels_silence_openraft_warnings() {
        for (level, expected) in [("warn", false), ("info", false), ("openraft=warn", true)] {
            let subscriber = tracing_subscriber::fmt().with_env_filter(filter(level).expect("a filter"));
            let logs = tracing::subscriber::with_default(
                subscriber.finish(),
                || tracing::enabled!(target: "openraft::replication", tracing::Level::WARN),
            );
            assert_eq!(logs, expected, "{level}");
        }
    }

    /// Re-executes this test in a child process.
    #[test]
    fn panic_in_a_task_aborts_the_process() {
        const CHILD: &str = "HOLDFAST_TEST_PANICS";
        if std::env::var_os(CHILD).is_some() {
            start_plain().expect("a thread");
            abort_on_panic();
            let runtime = tokio::runtime::Runtime::new().expect("a runtime");
            let task = runtime.spawn(async { panic!("a broken invariant") });
            let _ = runtime.block_on(task);
            return;
        }
        let executable = std::env::current_exe().expect("a test");
        let ended = std::process::Command::new(executable)
            .args([
                "--exact",
                "logging::tests::panic_in_a_task_aborts_the_process",
                "--nocapture",
            ])
            .env(CHILD, "1")
            .output()
            .expect("run");
        let stderr = String::from_utf8_lossy(&ended.stderr);
        // SIGABRT
        assert_eq!(ended.status.signal(), Some(6), "{stderr}");
        assert!(stderr.contains("a broken invariant"), "{stderr}");
    }
}
