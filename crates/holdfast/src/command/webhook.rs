//! `holdfast webhook`: runs the Kubernetes admission webhook until a signal stops it.

use super::daemon::{Logs, until_signal};
use super::monitoring::{Exposure, MonitoringPort, serve_during};
use crate::args::Global;
use crate::failure::{Failure, Result};
use env::Env;
use holdfast_client::Options;
use kubernetes::webhook;
use std::path::PathBuf;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast webhook --tls-cert webhook.crt --tls-key webhook.key --agent-user system:serviceaccount:holdfast:holdfast-agent \\
      --listen 0.0.0.0:8443 --tls-client-ca api-server-ca.crt

It serves POST /validate, and asks the guard about each deletion, eviction and disruptive update of an instance's
Pod or claim. The Helm chart runs and registers it.

The --tls-* files are read again when they change. The connection to the controllers uses --cacert, --cert, --key
and --token-file, with the credentials of the same Kubernetes cluster's agent.")]
pub struct Args {
    #[command(flatten)]
    serving: Serving,
    /// Kubernetes user of the agent, whose requests are always admitted; may be repeated
    #[arg(long = "agent-user", value_name = "USER", required = true)]
    pub agent_users: Vec<String>,
    /// Kubeconfig with which to read Pods [default: the service account of its own Pod]
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Address for /metrics, /livez and /readyz [default: none]
    #[arg(long, value_name = "HOST:PORT")]
    pub listen_http: Option<String>,
    #[command(flatten)]
    exposure: Exposure,
    #[command(flatten)]
    logs: Logs,
}

/// The flags of an admission webhook's server.
#[derive(clap::Args, Debug)]
pub struct Serving {
    /// Address on which to serve the API server, over HTTPS
    #[arg(long, default_value = "127.0.0.1:8443", value_name = "HOST:PORT")]
    pub listen: String,
    /// Certificate chain (PEM) that the API server verifies
    #[arg(long, value_name = "FILE")]
    pub tls_cert: PathBuf,
    /// Private key (PEM) of --tls-cert
    #[arg(long, value_name = "FILE")]
    pub tls_key: PathBuf,
    /// Require a client certificate from one of these CAs (PEM); without it or --path-token-file, anyone who
    /// reaches the port can pose as the API server
    #[arg(long, value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,
    /// Accept only client certificates with this common name; may be repeated [default: any]
    #[arg(long = "tls-client-name", value_name = "NAME", requires = "tls_client_ca")]
    pub tls_client_names: Vec<String>,
    /// File with a token; reviews are then served only at /validate/TOKEN, which authenticates an API server that has no
    /// client certificate
    #[arg(long, value_name = "FILE")]
    pub path_token_file: Option<PathBuf>,
}

impl Serving {
    /// Reads the token.
    pub fn config(self) -> Result<webhook::Config> {
        let read = |path: PathBuf| match holdfast_file::read(&path) {
            Ok(token) if token.trim().is_empty() => {
                Err(Failure::usage(format!("{} is empty", path.display())))
            }
            Ok(token) => Ok(token.trim().to_owned()),
            Err(error) => Err(Failure::usage(format!("cannot read {}: {error}", path.display()))),
        };
        Ok(webhook::Config {
            listen: self.listen,
            cert: self.tls_cert,
            key: self.tls_key,
            client_ca: self.tls_client_ca,
            client_names: self.tls_client_names,
            token: self.path_token_file.map(read).transpose()?.unwrap_or_default(),
        })
    }
}

/// Describes why a webhook's server cannot start.
pub fn failure(error: webhook::Error) -> Failure {
    match error {
        webhook::Error::Tls(_) => Failure::usage(error.to_string()),
        webhook::Error::Listen(..) => Failure::failed(error.to_string()).with_hint("change --listen"),
    }
}

/// Runs the command.
pub async fn run(args: Args, global: Global) -> Result {
    let connection = global.daemon_connection()?;
    let port = MonitoringPort::new(args.listen_http.clone(), &args.exposure, &connection)?;
    crate::renewal::Renewal::spawn_for(&connection, None);
    let holdfast = connection.client(Options {
        timeout: webhook::GUARD_TIMEOUT,
        // Leaves time to try another controller.
        attempt_timeout: webhook::GUARD_TIMEOUT / 2,
        ..Options::default()
    })?;
    let api = kubernetes::connect(args.kubeconfig.as_deref()).await;
    let api = api.map_err(|error| Failure::usage(error.to_string()))?;
    let config = args.serving.config()?;
    let reviewer = webhook::disruptions(holdfast, api, args.agent_users);
    let monitor = webhook::Monitor::default();
    let work = |stop| {
        serve_during(
            &port,
            || monitor.metrics(),
            || monitor.not_ready_reasons(),
            webhook::run(config, Env::production(), reviewer, monitor.clone(), stop),
        )
    };
    let ended = until_signal(args.logs, work).await??;
    ended.map_err(failure)
}
