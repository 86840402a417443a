//! `holdfast lb`: runs the load balancer of one service, or of all, until a signal stops it.

use super::daemon::{Logs, host_name, until_signal};
use super::monitoring::{Exposure, MonitoringPort, serve_during};
use crate::args::Global;
use crate::failure::{Failure, Result};
use crate::renewal::{Following, Renewal};
use env::Env;
use holdfast_client::ServiceName;
use std::path::{Path, PathBuf};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast lb --all
  holdfast lb --all --containers --dns 127.0.0.1:5353
  holdfast lb --service web
  holdfast lb --service shop/web --listen 0.0.0.0:8080 --zone a --data-dir /var/lib/holdfast-lb
  holdfast lb --service cache --dns 127.0.0.1:5353
  holdfast lb --service web --listen 0.0.0.0:443 --tls-cert web.crt --tls-key web.key

The HTTP addresses, TCP listeners, balancing algorithm and queue limits come from the service file, so changes
reach all of its load balancers. SIGTERM and Ctrl-C let in-flight requests finish.

With --all, the services that have traffic.host_names share --listen and --listen-https, and their certificates come
from secrets.

The --tls-* flags apply to the listeners, and their files are read again when they change. The connection to the
controllers uses --cacert, --cert, --key and --token-file.")]
pub struct Args {
    /// The service, as NAME or NAMESPACE/NAME
    #[arg(long, value_name = "SERVICE", required_unless_present = "all")]
    pub service: Option<ServiceName>,
    /// Balance every service that this identity may read
    #[arg(long, conflicts_with_all = ["service", "tls_cert"])]
    pub all: bool,
    /// With --all, the HTTPS address of the services that have a certificate
    #[arg(
        long,
        conflicts_with = "service",
        default_value = "0.0.0.0:443",
        value_name = "HOST:PORT"
    )]
    pub listen_https: String,
    /// With --all, also serve each loopback address to the containers behind this bridge [default bridge: docker0]
    #[arg(long, conflicts_with = "service", value_name = "INTERFACE", num_args = 0..=1, default_missing_value = "docker0")]
    pub containers: Option<String>,
    /// HTTP listen address [default: the service's traffic.listen, or 0.0.0.0:80 with --all]
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// Address on which to serve DNS for SERVICE.NAMESPACE.holdfast, over UDP and TCP [default: none]
    #[arg(long, value_name = "HOST:PORT")]
    pub dns: Option<String>,
    /// Certificate chain (PEM) with which the HTTP listeners terminate TLS [default: plaintext]
    #[arg(long, env = "HOLDFAST_LB_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,
    /// Private key (PEM) of --tls-cert
    #[arg(long, env = "HOLDFAST_LB_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// Require clients to present a certificate from one of these CAs (PEM)
    #[arg(
        long,
        env = "HOLDFAST_LB_TLS_CLIENT_CA",
        value_name = "FILE",
        requires = "tls_cert"
    )]
    pub tls_client_ca: Option<PathBuf>,
    /// Terminate TLS on the TCP listeners too
    #[arg(long, requires = "tls_cert")]
    pub tls_tcp: bool,
    /// Addresses or networks of proxies in front of this one, whose forwarding headers are kept [default: none]
    #[arg(
        long,
        env = "HOLDFAST_LB_TRUSTED_PROXIES",
        value_name = "CIDR,...",
        value_delimiter = ','
    )]
    pub trusted_proxies: Vec<lb::TrustedProxy>,
    /// Address for /metrics, /livez and /readyz [default: none]
    #[arg(long, env = "HOLDFAST_LB_LISTEN_HTTP", value_name = "HOST:PORT")]
    pub listen_http: Option<String>,
    #[command(flatten)]
    exposure: Exposure,
    /// Directory for the cached endpoints, which are used while the controllers are unreachable
    #[arg(
        long,
        env = "HOLDFAST_LB_DATA_DIR",
        default_value = "lb-data",
        value_name = "DIR"
    )]
    pub data_dir: PathBuf,
    /// Zone of this load balancer; instances in it are preferred unless they are much busier
    #[arg(long, default_value = "", hide_default_value = true)]
    pub zone: String,
    /// Name, unique among the service's load balancers [default: the host name and data directory]
    #[arg(long)]
    pub name: Option<String>,
    #[command(flatten)]
    following: Following,
    #[command(flatten)]
    logs: Logs,
}

/// The default name. It includes the data directory, because load balancers with the same name would
/// overwrite each other's load reports.
fn name_of(data_dir: &Path) -> Result<String> {
    let directory = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    Ok(format!("{}:{}", host_name()?, directory.display()))
}

/// Runs the command.
pub async fn run(args: Args, global: Global) -> Result {
    let connection = global.daemon_connection()?;
    let port = MonitoringPort::new(args.listen_http.clone(), &args.exposure, &connection)?;
    Renewal::spawn_for(&connection, args.following.controllers_file.clone());
    let name = args.name.map_or_else(|| name_of(&args.data_dir), Ok)?;
    let (namespace, service) = args
        .service
        .map(|service| (service.namespace, service.name))
        .unwrap_or_default();
    let config = lb::Config {
        namespace,
        service,
        listen: args.listen,
        dns: args.dns,
        tls: args.tls_cert.zip(args.tls_key).map(|(cert, key)| lb::TlsConfig {
            cert,
            key,
            client_ca: args.tls_client_ca,
            tcp: args.tls_tcp,
        }),
        trusted_proxies: args.trusted_proxies,
        credentials: connection.credentials(),
        controllers: connection.endpoints,
        controllers_file: args.following.controllers_file,
        data_dir: args.data_dir,
        zone: args.zone,
        name,
    };
    let monitor = lb::Monitor::default();
    let run = async |stop| {
        if !args.all {
            return lb::run_monitored(config, Env::production(), monitor.clone(), stop).await;
        }
        let config = lb::AllConfig {
            common: config,
            listen_https: args.listen_https,
            bridge: args.containers,
        };
        lb::run_all(config, Env::production(), monitor.clone(), stop).await
    };
    let work = |stop| {
        node::fd_limit::raise_limit();
        serve_during(
            &port,
            || monitor.metrics(),
            || monitor.not_ready_reasons(),
            run(stop),
        )
    };
    let ended = until_signal(args.logs, work).await??;
    ended.map_err(|error| match error {
        lb::Error::Setting { .. } => Failure::usage(holdfast_client::chain(&error)),
        _ => Failure::failed(holdfast_client::chain(&error)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_names_differ_by_data_directory() {
        let [one, other] = ["a", "b"].map(|directory| name_of(Path::new(directory)).expect("named"));
        assert_ne!(one, other);
        assert_eq!(
            name_of(Path::new("a")).expect("named"),
            one,
            "the same after a restart"
        );
    }
}
