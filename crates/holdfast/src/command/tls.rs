//! `holdfast tls`: creates a CA, certificates and encryption keys from local files, or obtains a certificate from a cluster.

pub(super) mod join;

use crate::args::{Global, duration};
use crate::failure::{Failure, Result};
use crate::output::{Output, cell, date};
use clap::{Subcommand, ValueEnum};
use holdfast_tls::Certificate;
use keyring::Keyring;
use pki::{Authority, Kind, Validity};
use serde::Serialize;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast tls init --dir tls
  holdfast tls issue controller node1 --host 10.0.0.1 --dir tls
  holdfast tls issue user alice --admin --dir tls
  holdfast tls show tls/alice.crt")]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Create a certificate authority as DIR/ca.crt and DIR/ca.key
    #[command(after_help = "\
Examples:
  holdfast tls init --dir tls")]
    Init {
        /// Directory for the CA's files
        #[arg(long, default_value = "tls", value_name = "DIR")]
        dir: PathBuf,
        /// Lifetime of the CA
        #[arg(long, default_value = "3650d", value_parser = lifetime, value_name = "DURATION")]
        valid_for: Duration,
    },
    /// Issue a certificate as DIR/NAME.crt and DIR/NAME.key
    #[command(after_help = "\
Examples:
  holdfast tls issue controller node1 --host node1.example.com --host 10.0.0.1
  holdfast tls issue agent host-a
  holdfast tls issue user alice --group payments --valid-for 30d
  holdfast tls issue server shop --host shop.example.com")]
    Issue(Issue),
    /// Create a single-use token with which a process obtains a certificate that renews itself
    Token(join::TokenArgs),
    /// Exchange a join token for a certificate, as DIR/ca.crt, DIR/tls.crt and DIR/tls.key
    Join(join::JoinArgs),
    /// Show the subject, serial number and expiry of the certificates in a file
    #[command(after_help = "\
Examples:
  holdfast tls show tls/alice.crt
  holdfast tls show tls/ca.crt -o json")]
    Show {
        /// Certificates in PEM
        file: PathBuf,
    },
    /// Append a new key to the keyring that encrypts secrets and snapshots, creating the file if necessary
    #[command(after_help = "\
Examples:
  holdfast tls keygen /etc/holdfast/keyring")]
    Keygen {
        /// The file that auth.keyring names
        file: PathBuf,
    },
}

#[derive(clap::Args, Debug)]
pub struct Issue {
    /// The holder; `server` is for a load balancer or a driver
    #[arg(value_enum)]
    kind: Holder,
    /// Common name: the name of the controller, of the agent's host, of the user or of the server
    name: String,
    /// DNS name or IP address of a controller or a server; may be repeated [default: NAME]
    #[arg(long = "host", value_delimiter = ',', value_name = "HOST")]
    hosts: Vec<String>,
    /// Make a user an administrator
    #[arg(long)]
    admin: bool,
    /// Group of a user or an agent, to which roles can be bound; may be repeated
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// Directory with the CA's files
    #[arg(long, default_value = "tls", value_name = "DIR")]
    dir: PathBuf,
    /// Lifetime of the certificate; it ends with the CA's at the latest
    #[arg(long, default_value = "365d", value_parser = lifetime, value_name = "DURATION")]
    valid_for: Duration,
    /// Renew an existing certificate with a new key; it keeps its hosts and groups unless any are given
    #[arg(long)]
    force: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Holder {
    Controller,
    Agent,
    User,
    Server,
}

#[derive(Serialize)]
struct Shown {
    subject: String,
    common_name: String,
    groups: Vec<String>,
    hosts: Vec<String>,
    serial: String,
    issuer: String,
    expires_wall_ms: u64,
}

#[derive(Serialize)]
struct Created {
    cert: PathBuf,
    key: PathBuf,
    #[serde(flatten)]
    certificate: Shown,
}

/// Runs the command.
pub async fn run(args: Args, global: &Global, output: &Output) -> Result {
    match args.command {
        Command::Token(args) => join::token(args, global, output).await,
        Command::Join(args) => join::join(args, global, output).await,
        Command::Init { dir, valid_for } => {
            let written = Authority::generate(Validity::from_now(valid_for)).and_then(|ca| ca.write(&dir));
            let hint = "a CA is never overwritten; create its successor in another --dir";
            created(output, written.map_err(|error| failure(&error, hint))?)
        }
        Command::Issue(args) => created(output, issue(&args)?),
        Command::Show { file } => show(&file, output),
        Command::Keygen { file } => keygen(&file, output),
    }
}

/// Parses a positive duration, which may exceed a year.
pub fn lifetime(text: &str) -> std::result::Result<Duration, String> {
    // `duration` is limited to one year.
    let lifetime = match text.strip_suffix('d').map(str::parse::<u32>) {
        Some(Ok(days)) => Duration::from_secs(u64::from(days) * 86_400),
        _ => duration(text)?,
    };
    (lifetime.as_secs() > 0)
        .then_some(lifetime)
        .ok_or_else(|| "must be at least 1s".to_owned())
}

/// `if_exists` is the hint for a file that would be overwritten.
fn failure(error: &pki::Error, if_exists: &str) -> Failure {
    match error {
        pki::Error::Invalid(text) => Failure::usage(text),
        pki::Error::Exists(_) => Failure::failed(error.to_string()).with_hint(if_exists),
        pki::Error::File { .. } | pki::Error::Sign(_) => Failure::failed(error.to_string()),
    }
}

fn issue(args: &Issue) -> Result<(PathBuf, PathBuf)> {
    let (kind, is_server) = match args.kind {
        Holder::Controller => (Kind::Controller, true),
        Holder::Agent => (Kind::Agent, false),
        Holder::User => (Kind::User, false),
        Holder::Server => (Kind::Server, true),
    };
    let mistakes = [
        (
            args.name.eq_ignore_ascii_case(pki::CA_NAME),
            "the name `ca` is reserved for the CA's files",
        ),
        (
            !is_server && !args.hosts.is_empty(),
            "--host applies only to a controller or a server",
        ),
        (
            is_server && !args.groups.is_empty(),
            "--group applies only to a user or an agent",
        ),
        (args.admin && kind != Kind::User, "--admin applies only to a user"),
    ];
    if let Some((_, text)) = mistakes.iter().find(|(is_made, _)| *is_made) {
        return Err(Failure::usage(*text));
    }
    let authority = Authority::load(&args.dir).map_err(|error| {
        Failure::failed(error.to_string()).with_hint("set --dir, or create a CA with `holdfast tls init`")
    })?;
    let old = renewed(args, kind)?;
    let hosts = if args.hosts.is_empty() {
        &old.hosts
    } else {
        &args.hosts
    };
    let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
    let groups = if args.groups.is_empty() && !args.admin {
        &old.organizations
    } else {
        &args.groups
    };
    let groups: Vec<&str> = args
        .admin
        .then_some(pki::ADMINS)
        .into_iter()
        .chain(groups.iter().map(String::as_str))
        .collect();
    for dropped in old.hosts.iter().filter(|host| !hosts.contains(&host.as_str())) {
        eprintln!("warning: the new certificate is not valid for {dropped}, as the old one was");
    }
    let is_implied = |group: &str| [pki::AGENTS, pki::CONTROLLERS].contains(&group);
    for dropped in old
        .organizations
        .iter()
        .filter(|group| !groups.contains(&group.as_str()) && !is_implied(group))
    {
        eprintln!("warning: the new certificate is not in group {dropped}, as the old one was");
    }
    let issued = authority.issue(
        kind,
        &args.name,
        &hosts,
        &groups,
        Validity::from_now(args.valid_for),
    );
    let written = issued.and_then(|issued| {
        if args.force {
            issued.replace(&args.dir, &args.name)
        } else {
            issued.write(&args.dir, &args.name)
        }
    });
    written.map_err(|error| failure(&error, "use --force to replace the certificate and its key"))
}

/// The certificate that `--force` replaces, or an empty one.
fn renewed(args: &Issue, kind: Kind) -> Result<Certificate> {
    let path = args.dir.join(format!("{}.crt", args.name));
    let old = Certificate::read_all(&path).ok().filter(|_| args.force);
    let Some(old) = old.and_then(|chain| chain.into_iter().next()) else {
        return Ok(Certificate::default());
    };
    let is_in = |group: &str| old.organizations.iter().any(|name| name == group);
    let is_same_kind = match kind {
        Kind::Controller => !old.hosts.is_empty(),
        Kind::Server | Kind::Workload => !old.hosts.is_empty() && !is_in(pki::CONTROLLERS),
        Kind::Agent => old.hosts.is_empty() && is_in(pki::AGENTS),
        Kind::User => {
            old.hosts.is_empty()
                && (!is_in(pki::AGENTS) || args.groups.iter().any(|group| group == pki::AGENTS))
        }
    };
    if is_same_kind {
        return Ok(old);
    }
    Err(Failure::usage(format!(
        "{} is another kind of certificate: {}",
        path.display(),
        old.subject
    ))
    .with_hint("choose another name, or delete its files first"))
}

fn read(file: &Path) -> Result<Vec<Shown>> {
    let certificates = Certificate::read_all(file).map_err(|error| Failure::failed(error.to_string()))?;
    let shown = |certificate: Certificate| Shown {
        subject: certificate.subject,
        common_name: certificate.common_name,
        groups: certificate.organizations,
        hosts: certificate.hosts,
        serial: certificate.serial,
        issuer: certificate.issuer,
        expires_wall_ms: certificate.not_after_ms,
    };
    Ok(certificates.into_iter().map(shown).collect())
}

fn created(output: &Output, (cert, key): (PathBuf, PathBuf)) -> Result {
    let certificate = read(&cert)?.remove(0);
    let subject = &certificate.subject;
    let expiry = date(certificate.expires_wall_ms);
    let message = format!(
        "wrote {} and {}: {subject}, valid until {expiry} UTC",
        cert.display(),
        key.display()
    );
    output.done(
        &Created {
            cert,
            key,
            certificate,
        },
        message,
    )
}

fn show(file: &Path, output: &Output) -> Result {
    let certificates = read(file)?;
    output.show(&serde_json::json!({ "certificates": certificates }), |output| {
        let row = |shown: &Shown| {
            let hosts = if shown.hosts.is_empty() {
                "-".to_owned()
            } else {
                shown.hosts.join(",")
            };
            let expiry = date(shown.expires_wall_ms);
            [&shown.subject, &hosts, &expiry, &shown.serial, &shown.issuer]
                .map(cell)
                .to_vec()
        };
        let header = ["SUBJECT", "HOSTS", "EXPIRES (UTC)", "SERIAL", "ISSUER"];
        output.table(&header, certificates.iter().map(row).collect())
    })
}

fn keygen(path: &Path, output: &Output) -> Result {
    let append = || -> std::io::Result<Keyring> {
        let mut file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)?;
        // Appending keeps the file's owner and access rules, but cannot change its encoding.
        let text = holdfast_file::read_from(&file)?;
        if !std::fs::read(path)?.ends_with(text.as_bytes()) {
            return Err(std::io::Error::other("save it as UTF-8 first"));
        }
        let separator = if text.is_empty() || text.ends_with('\n') {
            ""
        } else {
            "\n"
        };
        let line = format!("{separator}{}", Keyring::generate_line());
        // Parsed first, so that a file of another kind stays as it is.
        let keyring = Keyring::parse(&(text + &line)).map_err(std::io::Error::other)?;
        file.write_all(line.as_bytes())?;
        file.sync_all().map(|()| keyring)
    };
    let failed = |error| Failure::failed(format!("cannot add a key to {}: {error}", path.display()));
    let keyring = append().map_err(failed)?;
    let keys = keyring.keys().len();
    let id = keyring.keys()[keys - 1].id().to_string();
    let next = match keys {
        1 => "give the file to every controller, and keep a copy apart from the snapshots",
        _ => "once every controller has the file, move the last line to the top to encrypt with it",
    };
    let message = format!("added key {id} to {}; {next}", path.display());
    output.done(
        &serde_json::json!({ "file": path, "key_id": id, "keys": keys }),
        message,
    )
}
