//! `holdfast setup`: turns an installed package into a running, secure host. See `docs/design/setup.md`.
//!
//! ```text
//! plan and check -> Planned -> keys, certificates -> Enrolled -> files, init or restore -> Configured -> start -> Running
//! --leave:  drain -> Drained -> stop, remove, revoke -> Left
//! ```
//!
//! The stage is recorded in [`host::RECORD`], and each step can be repeated, so a repetition continues where a run stopped.
//!
//! Invariants:
//!
//! - Nothing is written before all checks have passed.
//! - Keys and certificates are written only at `Planned`, when nothing uses them yet.
//! - A configuration file is written only where there is none, or the package's unchanged one.
//! - A cluster is created at most once, even if its data directory disappears.

mod access;
pub(super) mod checks;
mod credentials;
mod files;
pub(super) mod host;
mod install;
mod leave;
mod plan;
mod restore;
pub(super) mod system;

use crate::args::Global;
use crate::failure::{Failure, Result};
use crate::output::Output;
use auth::certificates::HostRole;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

#[derive(clap::Args, Debug)]
#[command(group(clap::ArgGroup::new("action").args(["new", "restore", "join", "invite", "admin", "leave"])))]
#[command(after_help = "\
Examples:
  holdfast setup --new --repository s3://bucket    on the first host; prints the next line
  holdfast setup --join 10.0.0.1 --token TOKEN     on each other host
  holdfast setup --invite --roles agent,lb         on a controller; prints such a line
  holdfast setup --leave
  holdfast setup --restore --repository s3://bucket --keyring FILE

Run it as root. It checks the host first, and overwrites no data, key or edited file. After an interruption, repeat it.
The token can also come from --token-file or HOLDFAST_JOIN_TOKEN, where other users cannot see it.")]
pub struct Args {
    /// Create a cluster; a reinstalled host joins instead, even if it was the first
    #[arg(long)]
    new: bool,
    /// Bring back a cluster that has lost all its hosts, with the data of its services; other hosts then join it
    #[arg(long, requires_all = ["repository", "keyring"])]
    restore: bool,
    /// With --restore, the copy of the lost cluster's keyring
    #[arg(long, value_name = "FILE", requires = "restore")]
    keyring: Option<PathBuf>,
    /// With --restore, the UTC time to return to, such as 2026-03-01T12:30:14 [default: the latest]
    #[arg(long, requires = "restore", value_parser = crate::args::point_in_time)]
    time: Option<u64>,
    /// With --restore, the ID of the lost cluster, if the repository holds several
    #[arg(long, value_name = "ID", requires = "restore")]
    cluster: Option<types::ClusterId>,
    /// Join the cluster of this controller
    #[arg(long, value_name = "HOST[:PORT]")]
    join: Option<String>,
    /// The token for --join
    #[arg(long, requires = "join")]
    token: Option<String>,
    /// Print a command with a new token, with which other hosts join
    #[arg(long)]
    invite: bool,
    /// On a controller, print the credentials of a new administrator, for `holdfast context import`
    #[arg(long, value_name = "NAME", value_parser = name, conflicts_with_all = ["roles", "name"])]
    admin: Option<String>,
    /// Drain this host and remove it from its cluster; nothing is erased
    #[arg(long, conflicts_with_all = ["roles", "name"])]
    leave: bool,
    /// What the host runs, of controller, agent and lb [default: all that the token allows]
    #[arg(long, value_delimiter = ',', value_name = "ROLE,...")]
    roles: Vec<HostRole>,
    /// The host's name; with --invite, the only one that may join, even if a lost host has had it [default: the host name]
    #[arg(long, value_parser = name)]
    name: Option<String>,
    #[command(flatten)]
    settings: Settings,
    /// With --invite, the number of hosts that may join [default: 10, or 1 with --name]
    #[arg(long, requires = "invite", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
    /// With --invite, the time within which they must join, at most 30d [default: 1h]
    #[arg(long, requires = "invite", value_parser = super::tls::lifetime)]
    ttl: Option<Duration>,
}

/// What only the installation of a host takes.
#[derive(clap::Args, Debug)]
#[group(multiple = true, conflicts_with_all = ["invite", "admin", "leave"])]
struct Settings {
    /// The IP address at which the other hosts reach this one [default: the only one, or that which reaches --join]
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// The controller's client port; the next two are its peer and HTTP ports [default: 2379]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1024..65534))]
    port: Option<u16>,
    /// What fails together with this host, such as a rack; set it on all hosts or on none
    #[arg(long, value_parser = name)]
    zone: Option<String>,
    /// Where a new cluster keeps hourly snapshots, its log archive and backups: s3://, gs://, az:// or a shared file:///
    #[arg(long, value_name = "URL", conflicts_with = "join")]
    repository: Option<String>,
    /// Create a cluster without a repository, whose data is lost with its hosts
    #[arg(long, conflicts_with_all = ["join", "repository"])]
    no_backups: bool,
    /// Run the checks and show the files, without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// Names appear in certificates, environment files and command lines.
fn name(text: &str) -> std::result::Result<String, &'static str> {
    let is_valid = machine::record::meta::name_error(text).is_none()
        && text.starts_with(|c: char| c.is_ascii_alphanumeric());
    let expected = "expected a letter or digit, then a few letters, digits, dots, dashes or underscores";
    is_valid.then(|| text.to_owned()).ok_or(expected)
}

/// Runs the command.
pub async fn run(args: Args, global: &Global, output: Output) -> Result {
    if args.invite {
        return access::invite(&args, global, &output).await;
    }
    require_root()?;
    if let Some(name) = &args.admin {
        return access::admin(name).await;
    }
    // Holdfast's users must be able to enter the directories that are created on the way to theirs.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let _lock = system::lock()?;
    if args.leave {
        return leave::run(global, &output).await;
    }
    let plan = plan::make(&args, global, &output).await?;
    if args.settings.dry_run {
        return install::show(&plan.host, &output);
    }
    install::run(plan, args.new || args.restore, &output).await
}

pub(super) fn require_root() -> Result {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(Failure::usage("this command needs root").with_hint("run it with sudo"))
}
