//! `holdfast operator`: runs the Kubernetes operator until a signal stops it.

use std::path::PathBuf;

use ::operator::installation::{Installation, Maintainer};
use ::operator::{Config, Operator, Progress};
use env::Env;
use holdfast_client::v1;
use kubernetes::webhook;

use super::daemon::{Logs, Stop, until_signal};
use super::monitoring::{Exposure, MonitoringPort, serve_during};
use super::webhook::{Serving, failure};
use crate::args::Global;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::progress::service::{Convergence, Goal, convergence};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast operator services --site east --instance-namespace holdfast-instances --tls-cert operator.crt --tls-key operator.key

The Helm chart runs both subcommands.")]
pub struct Args {
    #[command(subcommand)]
    duty: Duty,
    /// Kubeconfig file [default: the service account of its own Pod]
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Address for /metrics, /livez and /readyz [default: none]
    #[arg(long, global = true, value_name = "HOST:PORT")]
    listen_http: Option<String>,
    #[command(flatten)]
    exposure: Exposure,
    #[command(flatten)]
    logs: Logs,
}

#[derive(clap::Subcommand, Debug)]
enum Duty {
    /// Apply HoldfastService resources, report their status, and review their changes as an admission webhook
    #[command(after_help = "\
Examples:
  holdfast operator services --site east --instance-namespace holdfast-instances --tls-cert operator.crt --tls-key operator.key

It needs only --endpoints and --cacert for the controllers, because each Kubernetes namespace supplies its own token.")]
    Services {
        /// The site of this Kubernetes cluster
        #[arg(long, value_name = "NAME")]
        site: String,
        /// The agent's --kubernetes-namespace
        #[arg(long, value_name = "NAME")]
        instance_namespace: String,
        /// The Kubernetes cluster's DNS domain
        #[arg(long, default_value = "cluster.local", value_name = "DOMAIN")]
        cluster_domain: String,
        #[command(flatten)]
        serving: Box<Serving>,
    },
    /// Create and renew the certificates of a Helm release, record its bootstrap, and restart its outdated controllers
    #[command(after_help = "\
Examples:
  holdfast operator installation \"$INSTALLATION\"")]
    Installation {
        /// The description of the release, which the chart renders
        #[arg(value_name = "JSON")]
        installation: String,
    },
}

fn progress(view: &v1::ServiceView, wall_ms: u64) -> Progress {
    match convergence(
        view,
        Goal {
            revision: 0,
            version: 0,
        },
        wall_ms,
    ) {
        Convergence::Converged => Progress::Converged,
        Convergence::Converging(step) => {
            Progress::Converging(format!("{}/{} {}", step.done, step.total, step.text))
        }
        Convergence::Replaced(reason) | Convergence::Failed(reason) => Progress::Failed(reason),
    }
}

/// Runs the command.
pub async fn run(args: Args, global: Global) -> Result {
    let client = kubernetes::connect(args.kubeconfig.as_deref()).await;
    let client = client.map_err(|error| Failure::usage(error.to_string()))?;
    let env = Env::production();
    let port =
        |connection: &Context| MonitoringPort::new(args.listen_http.clone(), &args.exposure, connection);
    match args.duty {
        Duty::Installation { installation } => {
            let installation: Installation = serde_json::from_str(&installation)
                .map_err(|error| Failure::usage(format!("invalid description of the release: {error}")))?;
            let port = port(&Context::default())?;
            let maintainer = Maintainer::new(installation, env, client);
            let work = async |stop: Stop| {
                let running = futures::future::select(Box::pin(maintainer.run()), stop);
                serve_during(
                    &port,
                    || "# EOF\n".to_owned(),
                    || maintainer.not_ready_reasons(),
                    running,
                )
                .await
                .map(drop)
            };
            until_signal(args.logs, work).await?
        }
        Duty::Services {
            site,
            instance_namespace,
            cluster_domain,
            serving,
        } => {
            let connection = global.daemon_connection()?;
            let port = port(&connection)?;
            let config = Config {
                site,
                instance_namespace,
                cluster_domain,
                credentials: connection.credentials(),
                endpoints: connection.endpoints,
                progress,
            };
            let serving = serving.config()?;
            let monitor = webhook::Monitor::default();
            let running = async |mut stop: Stop| {
                let operator = tokio::select! {
                    operator = Operator::start(config, env.clone(), client) => operator,
                    () = &mut stop => return Ok(()),
                };
                tokio::select! {
                    () = operator.run() => Ok(()),
                    served = webhook::run(serving, env, operator.clone(), monitor.clone(), stop) => served.map_err(failure),
                }
            };
            let work = |stop| {
                serve_during(
                    &port,
                    || monitor.metrics(),
                    || monitor.not_ready_reasons(),
                    running(stop),
                )
            };
            until_signal(args.logs, work).await??
        }
    }
}
