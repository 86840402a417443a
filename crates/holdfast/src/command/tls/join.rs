//! `holdfast tls token` and `holdfast tls join`: the first certificate of a process that renews it by itself.

use super::{created, lifetime};
use crate::args::Global;
use crate::config::variables;
use crate::failure::{Failure, Result};
use crate::output::{Output, date};
use crate::renewal;
use clap::ValueEnum;
use holdfast_client::{ErrorKind, Options, v1};
use holdfast_tls::{Tls, TlsFiles};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The variable that holds a join token. There is no flag for it, because other users can read a process's arguments.
const TOKEN_VARIABLE: &str = variables::JOIN_TOKEN;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast tls token agent host-a > host-a.join
  holdfast tls token controller node4 --host 10.0.0.4
  holdfast tls token lb shop-1          then give user:shop-1 a role with `holdfast auth bind`

At least one controller needs tls.ca_key. `holdfast auth token revoke ID` deletes a token that has not been used.")]
pub struct TokenArgs {
    /// The process
    #[arg(value_enum)]
    kind: Process,
    /// Common name: the name of the agent's host, of the load balancer or of the controller
    name: String,
    /// DNS name or IP address of a controller; may be repeated [default: NAME]
    #[arg(long = "host", value_delimiter = ',', value_name = "HOST")]
    hosts: Vec<String>,
    /// Time within which the token must be used, at most 30d
    #[arg(long, default_value = "1h", value_parser = lifetime)]
    ttl: Duration,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Process {
    Agent,
    Lb,
    Controller,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast tls join host-a.join --dir tls --endpoints 10.0.0.1:2379
  holdfast agent --name host-a --cacert tls/ca.crt --cert tls/tls.crt --key tls/tls.key --endpoints 10.0.0.1:2379

The token contains the CA that verifies the controllers. The process that uses the files must be able to write to DIR.
Repeating the command with the same token changes nothing.")]
pub struct JoinArgs {
    /// File with the join token, or - for standard input [default: the variable HOLDFAST_JOIN_TOKEN]
    file: Option<PathBuf>,
    /// Directory for the files
    #[arg(long, default_value = "tls", value_name = "DIR")]
    dir: PathBuf,
}

pub(super) async fn token(args: TokenArgs, global: &Global, output: &Output) -> Result {
    let options = Options {
        timeout: global.timeout,
        ..Options::default()
    };
    let request = v1::CreateJoinTokenRequest {
        kind: format!("{:?}", args.kind).to_lowercase(),
        name: args.name,
        hosts: args.hosts,
        ttl_ms: args.ttl.as_millis() as u64,
    };
    let token = global
        .connection()?
        .client(options)?
        .create_join_token(request)
        .await?;
    // Stdout holds only the token, so that it can be piped.
    if !output.is_json() {
        eprintln!(
            "join token {} expires at {} UTC",
            token.id,
            date(token.expires_wall_ms)
        );
    }
    output.done(&token, &token.secret)
}

pub fn read_token(file: Option<&Path>) -> Result<String> {
    let Some(path) = file else {
        return variables::get(TOKEN_VARIABLE)
            .ok_or_else(|| Failure::usage(format!("give the token's file, or set {TOKEN_VARIABLE}")));
    };
    let text = if path == Path::new("-") {
        holdfast_file::read_from(std::io::stdin())
    } else {
        holdfast_file::read(path)
    };
    text.map_err(|error| {
        Failure::usage(format!(
            "cannot read the token's file {}: {error}",
            path.display()
        ))
    })
}

fn failed(error: impl ToString) -> Failure {
    Failure::failed(error.to_string())
}

pub(super) async fn join(args: JoinArgs, global: &Global, output: &Output) -> Result {
    let token = read_token(args.file.as_deref())?.trim().to_owned();
    let pinned = auth::certificates::pinned_authorities(&token);
    let pinned = pinned.ok_or_else(|| {
        Failure::usage("this is not a complete join token").with_hint("create one with `holdfast tls token`")
    })?;
    let (cert, key) = pki::paths(&args.dir, "tls").map_err(failed)?;
    let ca = args.dir.join("ca.crt");
    if ca.exists() && !renewal::is_managed(&ca) {
        return Err(
            Failure::usage(format!("{} was not written by this command", ca.display()))
                .with_hint("choose another --dir"),
        );
    }
    let files = TlsFiles {
        ca: Some(ca.clone()),
        cert: Some(cert.clone()),
        key: Some(key.clone()),
    };
    let current = Tls::load(files).ok().and_then(|tls| tls.certificate());
    if current.is_some_and(|current| auth::certificates::token_family(&token) == Some(current.family())) {
        return created(output, (cert, key));
    }
    // The key is stored first, so that an interrupted join can be repeated. The files in use change only after a success.
    std::fs::create_dir_all(&args.dir)
        .map_err(|error| failed(format!("cannot create {}: {error}", args.dir.display())))?;
    let pending_key = args.dir.join("joining.key");
    let pending_ca = args.dir.join("joining-ca.crt");
    let key_pem = std::fs::read_to_string(&pending_key)
        .or_else(|_| pki::Key::generate_pem())
        .map_err(failed)?;
    pki::write_atomically(&pending_key, &key_pem, 0o600).map_err(failed)?;
    pki::write_atomically(&pending_ca, &pinned, 0o644).map_err(failed)?;
    let request = v1::JoinClusterRequest {
        token,
        signing_request: pki::Key::from_pem(&key_pem)
            .and_then(|key| key.request())
            .map_err(failed)?,
    };
    let issued = exchange(global, &pending_ca, request).await;
    let _ = std::fs::remove_file(&pending_ca);
    let issued = issued?;
    renewal::write_authorities(&ca, &issued.authorities).map_err(failed)?;
    let written = pki::Issued {
        cert: issued.certificate,
        key: key_pem,
    }
    .replace(&args.dir, "tls")
    .map_err(failed)?;
    let _ = std::fs::remove_file(&pending_key);
    created(output, written)
}

/// Asks each endpoint in turn, because only some may have the issuing key.
async fn exchange(
    global: &Global,
    ca: &Path,
    request: v1::JoinClusterRequest,
) -> Result<v1::IssuedCertificate> {
    let mut failure = None;
    for endpoint in global.connection()?.endpoints {
        match renewal::anonymous_client(&endpoint, Some(ca), global.timeout)?
            .join(request.clone())
            .await
        {
            Ok(issued) => return Ok(issued),
            Err(error) if error.kind == ErrorKind::Denied && error.endpoint.is_some() => {
                return Err(error.into());
            }
            // A rejected handshake says more than another endpoint that is down.
            Err(error) if error.kind == ErrorKind::Denied => {
                let hint = "if the CA has been rotated since the token was created, create a new token";
                failure = Some(Failure::from(error).with_hint(hint));
            }
            Err(error) => failure = failure.or(Some(error.into())),
        }
    }
    Err(failure.unwrap_or_else(|| Failure::usage("no endpoints are given")))
}
