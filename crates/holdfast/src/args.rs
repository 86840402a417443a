//! Global options and the list of subcommands. Each subcommand defines its arguments in its own file.

mod help;
mod namespace;

use crate::command;
use crate::connection::Sources;
use chrono::NaiveDate;
use clap::{ArgMatches, CommandFactory, Parser, Subcommand, ValueEnum};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

pub use spec::units::{bytes, duration};

/// The package version and the commit, which `build.rs` provides.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("HOLDFAST_COMMIT"), ")");
/// The help heading of the options that every subcommand accepts.
const GLOBAL_HEADING: &str = "Global options";

/// Multi-Raft control plane: an etcd-compatible store with snapshots and service orchestration
#[derive(Parser, Debug)]
#[command(
    name = "holdfast",
    version = VERSION,
    propagate_version = true,
    disable_help_subcommand = true
)]
#[command(after_help = "\
Examples:
  holdfast dev                                  run a local cluster of three controllers
  holdfast status                               show cluster health
  holdfast --endpoints 10.0.0.1:2379 nodes list -o json
  ETCDCTL_API=3 etcdctl put greeting hello      read and write keys with an etcd client

Each noun also has its plural as an alias. A service or a secret is NAME with --namespace, or NAMESPACE/NAME.

Exit status: 0 success; 1 failure or denial; 2 invalid arguments or configuration; 3 the cluster is unreachable, or
the outcome is unknown.")]
pub struct Args {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// The complete command line, with what applies to many commands alike.
pub fn command_line() -> clap::Command {
    help::group_commands(namespace::add_flags(Args::command()))
}

/// Parses a command line, in which `--namespace` qualifies the names of services and secrets.
pub fn parse(command: &clap::Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let matches = command.clone().try_get_matches_from(words)?;
    match namespace::selected(&matches) {
        Some(name) => namespace::qualify(command.clone(), &name).try_get_matches_from(words),
        None => Ok(matches),
    }
}

/// Options that every subcommand accepts.
#[derive(clap::Args, Debug, Clone)]
pub struct Global {
    /// Client addresses of controllers; the first one that responds is used
    #[arg(
        long,
        visible_alias = "controllers",
        global = true,
        help_heading = GLOBAL_HEADING,
        env = "HOLDFAST_ENDPOINTS",
        value_delimiter = ',',
        default_value = crate::dev::plan::DEFAULT_ENDPOINTS,
        value_name = "HOST:PORT,..."
    )]
    pub endpoints: Vec<String>,
    /// Take the endpoints and credentials from this context; see `holdfast context`
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, env = "HOLDFAST_CONTEXT", value_name = "NAME")]
    pub context: Option<String>,
    /// Connect with TLS, and verify the controllers with the CA certificates in this file
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, env = "HOLDFAST_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Client certificate to present to the controllers
    #[arg(long = "cert", global = true, help_heading = GLOBAL_HEADING, env = "HOLDFAST_CERT", value_name = "FILE")]
    pub client_cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long = "key", global = true, help_heading = GLOBAL_HEADING, env = "HOLDFAST_KEY", value_name = "FILE")]
    pub client_key: Option<PathBuf>,
    /// File with a service token; HOLDFAST_TOKEN can hold the token itself
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, env = "HOLDFAST_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Output format; JSON has stable snake_case keys
    #[arg(short, long, global = true, help_heading = GLOBAL_HEADING, value_enum, default_value_t = Format::Table)]
    pub output: Format,
    /// Request timeout, such as 500ms, 10s or 2m
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, default_value = "10s", value_parser = duration)]
    pub timeout: Duration,
    /// Which of these came from a flag, and which from the environment.
    #[arg(skip)]
    pub sources: Sources,
}

/// The output format: tables, or JSON with stable snake_case keys.
// Doc comments on the variants would switch every `--help` to clap's long layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Table,
    Json,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Make this host part of a secure cluster, or remove it
    Setup(command::setup::Args),
    /// Check a host that was set up, its cluster and the recipes' prerequisites
    Doctor(command::doctor::Args),
    /// Run a controller
    Serve(Box<command::serve::Args>),
    /// Initialize the data directory of a new cluster's first controller
    Init(command::init::Args),
    /// Run a local development cluster
    Dev(command::dev::Args),
    /// Validate a controller configuration, or print the defaults
    Config(command::config::Args),
    /// Show cluster health
    Status(command::status::Args),
    /// List, add, drain or remove controllers
    #[command(name = "node", alias = "nodes")]
    Nodes(command::nodes::Args),
    /// Inspect partitions and move their leaders and replicas
    #[command(name = "partition", alias = "partitions")]
    Partitions(command::partitions::Args),
    /// List, create, configure or delete namespaces
    #[command(name = "namespace", alias = "namespaces")]
    Namespaces(command::namespaces::Args),
    /// Deploy, inspect and manage services
    #[command(alias = "services")]
    Service(Box<command::service::Args>),
    /// List, inspect and test the recipes for databases
    #[command(alias = "recipes")]
    Recipe(command::recipe::Args),
    /// Inspect, stop, replace or remove a service's instances
    #[command(alias = "instances")]
    Instance(command::instance::Args),
    /// List, attach or delete the data directories of instances
    #[command(alias = "volumes")]
    Volume(command::volume::Args),
    /// Set, list or delete the secrets that services refer to
    #[command(alias = "secrets")]
    Secret(command::secret::Args),
    /// List or cancel backups and the operations of external controllers
    #[command(alias = "operations")]
    Operation(command::operation::Args),
    /// Run programs that are meant to exit, such as migrations, and show their history
    #[command(alias = "tasks")]
    Task(command::task::Args),
    /// Submit, inspect and process a service's jobs
    #[command(alias = "jobs")]
    Job(command::job::Args),
    /// Call, inspect and manage a service's entities
    #[command(alias = "entities")]
    Entity(Box<command::entity::Args>),
    /// List, drain or remove the hosts that run instances
    #[command(alias = "hosts")]
    Host(command::host::Args),
    /// Register, inspect, drain or remove sites
    #[command(alias = "sites")]
    Site(command::site::Args),
    /// Preview, follow and control the change plans of services
    #[command(alias = "changes")]
    Change(command::change::Args),
    /// Move instances off overloaded hosts
    Rebalance(command::rebalance::Args),
    /// Manage the policies, freezes and overrides that limit voluntary changes
    Guard(command::guard::Args),
    /// Run the agent, which starts and monitors instances on this host
    Agent(command::agent::Args),
    /// Run a load balancer for a service
    Lb(command::lb::Args),
    /// Run the admission webhook, which asks the guard before Kubernetes disrupts an instance
    Webhook(command::webhook::Args),
    /// Run the Kubernetes operator, which manages services through HoldfastService resources
    Operator(command::operator::Args),
    /// Create, verify, schedule and prune snapshots
    #[command(alias = "snapshots")]
    Snapshot(Box<command::snapshot::Args>),
    /// Restore a cluster, a namespace or a service from a snapshot set, or import an etcd snapshot
    Restore(command::restore::Args),
    /// Rebuild a cluster from the surviving data directories after losing a majority
    Recover(command::recover::Args),
    /// Create a certificate authority, certificates, join tokens and encryption keys
    Tls(command::tls::Args),
    /// Save and select endpoints and credentials
    #[command(alias = "contexts")]
    Context(command::context::Args),
    /// Check permissions, and manage roles, bindings and tokens
    Auth(command::auth::Args),
    /// Show or export the log of administrative changes and denials
    Audit(command::audit::Args),
    /// Collect information for troubleshooting
    Debug(command::debug::Args),
    /// Print a shell completion script
    Completions(command::completions::Args),
    /// Write the manual pages to a directory
    #[command(hide = true)]
    Man(command::man::Args),
}

/// Parses a UTC time such as `2026-03-01`, `2026-03-01T12:30` or `2026-03-01 12:30:15` into Unix milliseconds.
/// Returns the last millisecond of that second, because snapshot times are displayed in whole seconds.
pub fn timestamp(text: &str) -> Result<u64, String> {
    let parse = || {
        let (date, time) = text.split_once(['T', ' ']).unwrap_or((text, "0:0"));
        let date = NaiveDate::parse_from_str(date, "%Y-%m-%d").ok()?;
        let fields = time
            .trim_end_matches('Z')
            .split(':')
            .map(|field| field.parse().ok());
        let (hour, minute, second) = match fields.collect::<Option<Vec<u32>>>()?[..] {
            [hour, minute] => (hour, minute, 0),
            [hour, minute, second] => (hour, minute, second),
            _ => return None,
        };
        let time = date.and_hms_milli_opt(hour, minute, second, 999)?;
        u64::try_from(time.and_utc().timestamp_millis()).ok()
    };
    parse().ok_or_else(|| format!("{text:?} is not a UTC time such as 2026-03-01T12:30"))
}

/// Parses the target of a point-in-time restore: a [`timestamp`], a time in RFC 3339 format, which may have a
/// fraction and an offset, or `latest`, which becomes `u64::MAX`.
pub fn point_in_time(text: &str) -> Result<u64, String> {
    if text == "latest" {
        return Ok(u64::MAX);
    }
    let text = text.trim_end_matches(" UTC");
    let precise = || {
        let parse = |text: &str| chrono::DateTime::parse_from_str(&text.replacen(' ', "T", 1), "%FT%T%.f%#z");
        let time = parse(text).or_else(|_| parse(&format!("{text}Z"))).ok()?;
        let time_ms = u64::try_from(time.timestamp_millis()).ok()?;
        Some(if text.contains('.') {
            time_ms.max(1)
        } else {
            time_ms + 999
        })
    };
    timestamp(text).ok().or_else(precise).ok_or_else(|| {
        format!("{text:?} is neither `latest` nor a time such as 2026-03-01T12:30:14 (UTC) or 2026-03-01T14:30:14.250+02:00")
    })
}

/// Parses `NAME=VALUE`.
pub fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.trim().is_empty() => Ok((name.trim().to_owned(), value.to_owned())),
        Some(_) | None => Err("expected NAME=VALUE, such as zone=a".to_owned()),
    }
}

#[cfg(test)]
mod tests;
