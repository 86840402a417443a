//! `holdfast config`: validates a configuration, or prints the defaults.

use super::on_one_thread;
use crate::config::{Overrides, load};
use crate::failure::{Failure, Result};
use crate::output::Output;
use backup::check_repository;
use clap::Subcommand;
use env::Env;
use node::exposure::is_loopback;
use serde::Serialize;
use server::config::Config;
use std::path::{Path, PathBuf};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast config default > /etc/holdfast.toml
  holdfast config check --config /etc/holdfast.toml")]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Validate a configuration as `serve` would load it, and report all errors
    #[command(after_help = "\
Examples:
  holdfast config check --config /etc/holdfast.toml
  holdfast config check --config /etc/holdfast.toml --set raft.heartbeat_ms=100")]
    Check(Box<Check>),
    /// Print the default configuration, with every key documented
    #[command(after_help = "\
Examples:
  holdfast config default > /etc/holdfast.toml")]
    Default,
}

#[derive(clap::Args, Debug)]
pub struct Check {
    /// Configuration file in TOML
    #[arg(long, env = "HOLDFAST_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    overrides: Overrides,
}

#[derive(Serialize)]
struct Checked {
    valid: bool,
    warnings: Vec<String>,
}

/// Runs the command.
pub fn run(args: Args, output: &Output) -> Result {
    match args.command {
        Command::Default => {
            let mut config = Config::default();
            let text = commented(&config.to_toml());
            // Both follow from other settings. The file leaves them unset, and JSON has their values.
            config.snapshots.archive = Some(config.snapshots.archives());
            config.snapshots.encrypt = Some(config.auth.keyring.is_some());
            output.show(&config, |_| text.clone())
        }
        Command::Check(args) => {
            if let Some(warning) = crate::config::variables::unknown_warning() {
                eprintln!("warning: {warning}");
            }
            let config = load(args.config.as_deref(), &args.overrides)?;
            crate::config::check_closed(&config)?;
            let mut warnings = warnings(&config);
            let reason = on_one_thread(check_repository(
                &config.kernel(),
                &config.snapshots,
                &Env::production(),
            ))?;
            warnings.extend(
                reason.map(|reason| format!("snapshots.repository failed a check from this host: {reason}")),
            );
            let checked = Checked {
                valid: true,
                warnings,
            };
            output.show(&checked, |_| {
                let mut text = "the configuration is valid".to_owned();
                for warning in &checked.warnings {
                    text.push_str(&format!("\nwarning: {warning}"));
                }
                text
            })
        }
    }
}

/// Warnings about settings that are valid but likely to cause problems on this host.
fn warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    let shared = [
        ("listen.peer", &config.listen.peer),
        ("listen.client", &config.listen.client),
    ];
    let joins_others = config
        .cluster
        .join
        .iter()
        .any(|address| !address.starts_with("127.") && !address.starts_with("localhost"));
    for (key, address) in shared {
        if joins_others && (address.starts_with("127.") || address.starts_with("localhost")) {
            warnings.push(format!(
                "{key} = {address} cannot be reached from the hosts in cluster.join"
            ));
        }
    }
    if config.raft.election_min_ms < 500 {
        warnings.push(
            "raft.election_min_ms below 500 causes needless elections when a host stalls briefly".to_owned(),
        );
    }
    warnings.extend(repository_warning(config, joins_others));
    if let Some(parent) = existing(&config.node.data_dir)
        && let Err(error) = writable(parent)
    {
        warnings.push(format!("node.data_dir: {error}"));
    }
    warnings
}

/// Warns about a repository that other nodes cannot read.
fn repository_warning(config: &Config, joins_others: bool) -> Option<String> {
    let url = &config.snapshots.repository;
    if url.is_empty() {
        let none = backup::config::repository_config(&config.kernel(), &config.snapshots).is_none();
        return none.then(|| {
            "snapshots.repository is not set: a multi-node cluster takes no snapshots without it".to_owned()
        });
    }
    let shared =
        url.starts_with("file://") && (joins_others || !is_loopback(config.kernel().advertised_peer()));
    shared.then(|| {
        format!("snapshots.repository = {url} must be a directory that all hosts of the cluster share")
    })
}

fn existing(path: &Path) -> Option<&Path> {
    path.ancestors()
        .find(|ancestor| !ancestor.as_os_str().is_empty() && ancestor.exists())
}

fn writable(path: &Path) -> Result {
    let read_only = std::fs::metadata(path).map(|meta| meta.permissions().readonly());
    match read_only {
        Ok(false) => Ok(()),
        Ok(true) => Err(Failure::failed(format!("{} is not writable", path.display()))),
        Err(error) => Err(Failure::failed(format!("{}: {error}", path.display()))),
    }
}

/// The comment printed above each section and key.
const COMMENTS: &[(&str, &str)] = &[
    (
        "[node]",
        "This controller. The optional key `id` requests a node ID when joining.",
    ),
    ("name", "Display name. Empty means node-<id>."),
    (
        "zone",
        "Controllers that may fail together, such as those of one rack, have the same zone.",
    ),
    (
        "replaces",
        "Name or ID of a dead controller whose replicas are replaced as soon as this one has joined.",
    ),
    (
        "data_dir",
        "Directory for persistent state. Use the disk with the fastest fsync.",
    ),
    (
        "worker_threads",
        "Number of worker threads. 0 means 1 on up to four CPUs, otherwise half of them, at most 16.",
    ),
    (
        "[listen]",
        "Addresses to bind, as host:port. If one is 0.0.0.0, also set it in [advertise].",
    ),
    ("client", "The etcd v3 and holdfast.v1 gRPC APIs."),
    (
        "peer",
        "Traffic between controllers. Do not expose it to clients.",
    ),
    ("http", "/metrics, /livez, /readyz and /console."),
    (
        "insecure",
        "Serve other hosts without TLS or authorization. Anyone who reaches a port can then run commands on every host.",
    ),
    (
        "[advertise]",
        "Addresses that others connect to, as host:port. The keys client, peer and http default to [listen].",
    ),
    (
        "[tls]",
        "Setting ca, cert and key to PEM files makes the client and peer ports require TLS, and turns authorization on.\n\
     The keys client, peer and http select a mode for one port: off, allow, prefer, require or mutual. peer_names lists common names\n\
     that count as controllers. With ca_key, certificates renew themselves for lifetime_ms. Other hosts need a\n\
     client certificate for /metrics and gRPC reflection. With private_metrics = true everyone does, and with false nobody.",
    ),
    (
        "[cluster]",
        "Cluster membership. The optional key `expect_id = \"<hex>\"` refuses to join any other cluster.",
    ),
    (
        "join",
        "Peer addresses of existing controllers to join at the first start.",
    ),
    (
        "[raft]",
        "Elections and log truncation. Shorter timeouts detect a failed leader sooner, at the cost of more idle\n\
     load and more spurious elections.",
    ),
    (
        "heartbeat_ms",
        "Interval between a leader's heartbeats, in milliseconds.",
    ),
    (
        "election_min_ms",
        "Minimum election timeout, in milliseconds. At least three heartbeat intervals.",
    ),
    ("election_max_ms", "Maximum election timeout, in milliseconds."),
    (
        "cold_start_wait_ms",
        "How long a majority that has just restarted waits for the missing voters.",
    ),
    (
        "log_entries",
        "Number of applied entries after which a replica's log is truncated.",
    ),
    (
        "log_bytes",
        "Size in bytes after which a replica's log is truncated.",
    ),
    (
        "log_entries_kept",
        "Number of applied entries kept after truncation, so that lagging replicas can catch up from the log.",
    ),
    (
        "[limits]",
        "Resource limits and timeouts. A request that exceeds a limit gets an error that names it.",
    ),
    (
        "request_timeout_ms",
        "Maximum time a request waits for a leader and its response, in milliseconds.",
    ),
    (
        "partition_queue",
        "Maximum number of in-flight writes per partition on this node. Further writes are rejected.",
    ),
    (
        "disk_reserve_bytes",
        "Writes are rejected when the data disk has fewer free bytes than this.",
    ),
    (
        "transfer_bytes_per_second",
        "Rate limit for sending full state to lagging replicas. A quarter of it applies under load.",
    ),
    (
        "read_memory_bytes",
        "Total size of large read results in memory. Further large reads wait. At least 256 MiB.",
    ),
    (
        "streams_per_connection",
        "Maximum number of concurrent requests per client connection.",
    ),
    (
        "watch_progress_ms",
        "Interval between progress notifications on idle watches that request them, in milliseconds.",
    ),
    (
        "compare_replicas_ms",
        "Interval between comparisons of the state hashes of a partition's replicas, in milliseconds.",
    ),
    (
        "scrub_ms",
        "Period in which all local data is read once to detect corruption, in milliseconds.",
    ),
    (
        "drain_timeout_ms",
        "Maximum time a shutdown waits for leader transfers and in-flight requests, in milliseconds.",
    ),
    (
        "[storage]",
        "Memory used by the storage engine. Shares refer to the host's memory or the cgroup's limit.",
    ),
    (
        "cache_bytes",
        "Size of the block cache, in bytes. 0 means 1/64 of the memory, from 32 MiB to 4 GiB.",
    ),
    (
        "write_buffers_bytes",
        "Total size of all write buffers, in bytes. 0 means 1/256 of the memory, from 96 MiB to 1 GiB.",
    ),
    (
        "[balancer]",
        "When partitions are split and merged, while `holdfast partition auto` is on.",
    ),
    (
        "split_bytes",
        "Size above which a partition is split. Only those below a quarter of it are merged.",
    ),
    (
        "saturated_percent",
        "Share of the time for which a leader must be busy to count as saturated.",
    ),
    (
        "split_after_ms",
        "How long the reason for a split must last, in milliseconds.",
    ),
    (
        "merge_after_ms",
        "How long two partitions must be idle before they are merged, in milliseconds.",
    ),
    (
        "max_moves",
        "Number of moves in progress at which the balancer starts no other.",
    ),
    (
        "[auth]",
        "Access control. The optional key `keyring` names the file of keys that encrypt secrets and snapshots.",
    ),
    (
        "required",
        "Whether this node enforces authorization even if `holdfast auth enable` has not been run.",
    ),
    (
        "max_staleness_ms",
        "Time without the meta partition's leader after which a node stops trusting its copy of the access\n\
     policy, in milliseconds. At least 3000.",
    ),
    (
        "token_ttl_ms",
        "Lifetime of an etcd user's token, in milliseconds. Each use extends it on that node.",
    ),
    (
        "[snapshots]",
        "The snapshot repository. Credentials come from AWS_*, GOOGLE_* or AZURE_* variables.",
    ),
    (
        "repository",
        "file:///path, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix, the same on all\n\
     nodes. If empty, a single node uses a local directory, and a larger cluster takes no snapshots.",
    ),
    (
        "exports_min",
        "Lower bound on the number of partitions exported concurrently. The limit adapts to client load.",
    ),
    (
        "exports_max",
        "Upper bound on the number of partitions exported concurrently.",
    ),
    (
        "uploads_min",
        "Lower bound on the number of files uploaded concurrently. The limit adapts to client load.",
    ),
    (
        "uploads_max",
        "Upper bound on the number of files uploaded concurrently.",
    ),
    (
        "keep_last",
        "Number of sets to keep if no schedule sets a retention.",
    ),
    (
        "fetch_bytes_min",
        "Minimum state size, in bytes, at which a lagging replica fetches from the repository, not its leader.",
    ),
    (
        "retry_budget_ms",
        "Time for which a repository request is retried before the partition's snapshot restarts, in\n\
     milliseconds.",
    ),
    (
        "archive",
        "Whether the Raft logs are archived, so that any time can be restored. Set it on all nodes.",
    ),
    (
        "archive_interval_ms",
        "Interval between uploads of each partition's log, in milliseconds.",
    ),
    (
        "archive_backlog_bytes",
        "Size up to which a replica keeps a log that cannot be archived. Beyond it, there is a gap.",
    ),
    (
        "encrypt",
        "Whether new snapshots and backups are encrypted with auth.keyring.",
    ),
    ("[console]", "The web console on the HTTP port."),
    ("enabled", "Whether the console is served at /console."),
    (
        "hosts",
        "Further host names under which browsers reach the console, such as that of a proxy.",
    ),
    (
        "allow_actions",
        "Whether anyone may run actions, such as scaling a service, while authorization is off.",
    ),
    (
        "show_data",
        "Whether anyone may see keys, logs and environment variables while authorization is off.",
    ),
    (
        "[tracing]",
        "OpenTelemetry traces. They are off until the key `endpoint` names an OTLP/HTTP collector, such as\n\
     \"http://127.0.0.1:4318\". Headers for it come from OTEL_EXPORTER_OTLP_HEADERS.",
    ),
    (
        "sample_ratio",
        "Fraction of client requests to trace, from 0 to 1. Snapshot jobs and failovers are always traced.",
    ),
    (
        "parent_based",
        "Whether the sampled flag of a request's traceparent decides in place of sample_ratio.",
    ),
    ("[log]", "Logging to stderr."),
    (
        "level",
        "error, warn, info, debug, trace, or filter directives such as \"info,raft=debug\".",
    ),
    (
        "format",
        "pretty, json, or auto: pretty on a terminal and JSON otherwise.",
    ),
];

fn commented(toml: &str) -> String {
    let mut text = String::from(
        "# Holdfast controller configuration, with default values. HOLDFAST_* variables and flags override it.\n",
    );
    for line in toml.lines() {
        let key = line.split(" =").next().unwrap_or(line);
        if let Some((_, comment)) = COMMENTS.iter().find(|(name, _)| *name == key) {
            text.push_str(&format!("# {}\n", comment.replace('\n', "\n# ")));
        }
        text.push_str(line);
        text.push('\n');
    }
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_config_round_trips_and_documents_every_key() {
        let text = commented(&Config::default().to_toml());
        assert_eq!(Config::parse(&text).expect("parses"), Config::default());
        let lines: Vec<&str> = text.lines().collect();
        for pair in lines.windows(2) {
            let explained = pair[1].is_empty() || pair[1].starts_with('#') || pair[0].starts_with('#');
            assert!(explained, "{} has no comment", pair[1]);
        }
    }
}
