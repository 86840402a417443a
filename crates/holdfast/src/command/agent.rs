//! `holdfast agent`: runs instances on this host until a signal stops it. Instances outlive the agent.

mod cluster;
mod users;

use super::daemon::{Logs, host_name, until_signal};
use super::monitoring::{Exposure, MonitoringPort, serve_during};
use crate::args::{Global, bytes, label};
use crate::failure::{Failure, Result};
use crate::renewal::{Following, Renewal};
use cluster::KubernetesArgs;
use env::Env;
use spec::units::cpus;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tokio::signal::unix::SignalKind;
use users::UserArgs;

/// The label by which the controllers recognize a preemptible host.
const PREEMPTIBLE_LABEL: &str = "holdfast.io/preemptible";
/// The label that names a host's site.
const SITE_LABEL: &str = "site";
const DOCKER_SOCKET: &str = "/var/run/docker.sock";
/// Maximum number of devices of one kind.
const MAX_DEVICES: u32 = 1024;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast agent --name host-1 --label zone=a --data-dir /var/lib/holdfast-agent
  holdfast agent --name host-2 --label zone=b --capacity cpu=8,mem=16GiB --address 10.0.0.5 \\
      --controllers 10.0.0.1:2379,10.0.0.2:2379
  holdfast agent --name spot-1 --device gpu=4 --preemptible --docker
  holdfast agent --name east-k8s --site east --kubernetes --kubeconfig east.yaml

Instances keep running when the agent stops, and it adopts them when it restarts. Under systemd, its unit needs
KillMode=process. To move the instances away first, run `holdfast host drain NAME`.

SIGUSR1 announces a shutdown of the host: primaries hand over, the instances stop in order, and the agent exits. They
run again when it next starts.")]
pub struct Args {
    /// Host name, unique in the cluster [default: the machine's host name]
    #[arg(long, env = "HOLDFAST_AGENT_NAME")]
    pub name: Option<String>,
    /// Host label for placement constraints and spreading, such as zone=a; may be repeated
    #[arg(long = "label", value_parser = label, value_name = "NAME=VALUE")]
    pub labels: Vec<(String, String)>,
    /// The site that the host belongs to; the same as --label site=NAME
    #[arg(long, env = "HOLDFAST_AGENT_SITE", value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub site: Option<String>,
    /// Total resources for instances, such as cpu=8,mem=16GiB [default: all of the machine's, or of the Kubernetes
    /// cluster's nodes]
    #[arg(long, value_parser = capacity, value_name = "cpu=N,mem=SIZE", default_value = "", hide_default_value = true)]
    pub capacity: Capacity,
    /// Devices that instances can request, such as gpu=4; may be repeated
    #[arg(long = "device", value_parser = device, value_name = "KIND=COUNT")]
    pub devices: Vec<(String, u32)>,
    /// Mark the host as one that may disappear at any time; only services that opt in run on it
    #[arg(long)]
    pub preemptible: bool,
    /// Directory for the host's identity and instance state; a new directory registers a new host
    #[arg(
        long,
        env = "HOLDFAST_AGENT_DATA_DIR",
        default_value = "agent-data",
        value_name = "DIR"
    )]
    pub data_dir: PathBuf,
    /// Address at which load balancers reach this host, without a port
    #[arg(long, default_value = "127.0.0.1", value_name = "HOST")]
    pub address: String,
    /// Ports that instances without a fixed one get; keep them below the kernel's ephemeral range
    #[arg(long, env = "HOLDFAST_AGENT_PORTS", default_value = "20000-29999", value_parser = ports, value_name = "FIRST-LAST")]
    pub ports: std::ops::Range<u32>,
    /// External driver in addition to `exec`, as NAME=[https://]HOST:PORT or NAME=unix:SOCKET; may be repeated
    #[arg(long = "driver", value_parser = label, value_name = "NAME=ADDRESS")]
    pub drivers: Vec<(String, String)>,
    /// Enable the `docker` driver, which gives every service root access to this host [default socket:
    /// /var/run/docker.sock]
    #[arg(long, value_name = "SOCKET", num_args = 0..=1, default_missing_value = DOCKER_SOCKET)]
    pub docker: Option<String>,
    /// A file or directory within which containers may mount what their services ask for; may be repeated
    #[arg(long = "allow-mount", requires = "docker", value_name = "PATH")]
    pub allowed_mounts: Vec<PathBuf>,
    #[command(flatten)]
    users: UserArgs,
    /// Refuse `holdfast instance exec` on this host
    #[arg(long, env = "HOLDFAST_AGENT_NO_EXEC")]
    pub no_exec: bool,
    /// Address for /metrics, /livez and /readyz [default: none]
    #[arg(long, env = "HOLDFAST_AGENT_LISTEN_HTTP", value_name = "HOST:PORT")]
    pub listen_http: Option<String>,
    #[command(flatten)]
    exposure: Exposure,
    /// Do not create a cgroup for each instance, even if the host allows it
    #[arg(long)]
    pub no_cgroups: bool,
    /// Do not keep the instances' secrets on disk; after a reboot, those that have any then wait for a controller
    #[arg(long)]
    pub no_secrets_on_disk: bool,
    /// Enforce the leases in the working directory, instead of running an agent
    #[arg(long, hide = true)]
    pub watchdog: bool,
    #[command(flatten)]
    following: Following,
    #[command(flatten)]
    cluster: KubernetesArgs,
    #[command(flatten)]
    logs: Logs,
}

/// Resources for instances. 0 means all of the machine's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    cpu_milli: u64,
    memory_bytes: u64,
}

fn capacity(text: &str) -> std::result::Result<Capacity, String> {
    let mut capacity = Capacity::default();
    for part in text.split(',').filter(|part| !part.trim().is_empty()) {
        match label(part) {
            Ok((name, value)) if name == "cpu" => capacity.cpu_milli = cpus(&value)?,
            Ok((name, value)) if name == "mem" => capacity.memory_bytes = bytes(&value)?,
            _ => return Err(format!("expected cpu=N or mem=SIZE, got {part:?}")),
        }
    }
    Ok(capacity)
}

fn ports(text: &str) -> std::result::Result<std::ops::Range<u32>, String> {
    let bounds = text
        .split_once('-')
        .and_then(|(first, last)| first.parse::<u16>().ok().zip(last.parse::<u16>().ok()));
    let bounds = bounds.filter(|(first, last)| (1..=*last).contains(first));
    let range = bounds.map(|(first, last)| first.into()..u32::from(last) + 1);
    range.ok_or_else(|| "expected two ports in ascending order, such as 20000-29999".to_owned())
}

fn device(text: &str) -> std::result::Result<(String, u32), String> {
    let is_kind = |kind: &str| {
        kind.starts_with(|c: char| c.is_ascii_lowercase())
            && kind.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'))
    };
    match label(text).map(|(kind, count)| (kind, count.parse())) {
        Ok((kind, Ok(count @ 0..=MAX_DEVICES))) if is_kind(&kind) => Ok((kind, count)),
        _ => Err(format!(
            "expected a lower-case kind and a count up to {MAX_DEVICES}, such as gpu=4"
        )),
    }
}

/// The file that exists beside `--controllers-file` while a controller accepts the agent. `setup` and `doctor` look for it,
/// because an agent's identity may not list the hosts.
pub(super) fn attachment_marker(controllers_file: &Path) -> PathBuf {
    controllers_file.with_added_extension("attached")
}

async fn mark_attachment(marker: PathBuf, monitor: agent::Monitor) {
    loop {
        // A failure is retried, and affects only those checks.
        let _ = match (monitor.not_ready_reasons().is_empty(), marker.exists()) {
            (true, false) => std::fs::write(&marker, ""),
            (false, true) => std::fs::remove_file(&marker),
            _ => Ok(()),
        };
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
}

/// Runs the command.
pub async fn run(args: Args, global: Global) -> Result {
    if args.watchdog {
        let ended = agent::run_watchdog(Path::new("."));
        return ended.map_err(|error| Failure::failed(format!("the watchdog has failed: {error}")));
    }
    let connection = global.daemon_connection()?;
    let port = MonitoringPort::new(args.listen_http.clone(), &args.exposure, &connection)?;
    Renewal::spawn_for(&connection, args.following.controllers_file.clone());
    let runs_processes = !args.cluster.kubernetes;
    args.users
        .enforce(&connection, runs_processes, args.docker.is_some())?;
    let preemptible = args
        .preemptible
        .then(|| (PREEMPTIBLE_LABEL.to_owned(), "true".to_owned()));
    let mut labels: BTreeMap<_, _> = args.labels.into_iter().chain(preemptible).collect();
    if let Some(site) = args.site
        && let Some(other) = labels
            .insert(SITE_LABEL.to_owned(), site.clone())
            .filter(|other| *other != site)
    {
        return Err(Failure::usage(format!(
            "--site {site} contradicts --label site={other}"
        )));
    }
    let mut config = agent::Config {
        name: args.name.map_or_else(host_name, Ok)?,
        labels,
        devices: args.devices.into_iter().collect(),
        docker: args.docker,
        allowed_mounts: args.allowed_mounts,
        allows_exec: !args.no_exec,
        cpu_milli: args.capacity.cpu_milli,
        memory_bytes: args.capacity.memory_bytes,
        data_dir: args.data_dir,
        credentials: connection.credentials(),
        controllers: connection.endpoints,
        controllers_file: args.following.controllers_file,
        address: args.address,
        ports: args.ports,
        drivers: args.drivers.into_iter().collect(),
        cgroups: !args.no_cgroups,
        secrets_on_disk: !args.no_secrets_on_disk,
        // That is this program, even if its file has been replaced.
        watchdog: ["/proc/self/exe", "agent", "--watchdog"]
            .map(str::to_owned)
            .to_vec(),
        ..agent::Config::default()
    };
    let env = Env::production();
    let cluster = args.cluster.connect(&mut config, &env).await?;
    let monitor = agent::Monitor::default();
    if let Some(file) = &config.controllers_file {
        tokio::spawn(mark_attachment(attachment_marker(file), monitor.clone()));
    }
    let mut shutdown = super::signals::listen(SignalKind::user_defined1())?;
    let run = async |stop: super::daemon::Stop| {
        let stop = async move {
            tokio::select! {
                biased;
                _ = shutdown.recv() => agent::Stop::Host,
                () = stop => agent::Stop::Agent,
            }
        };
        let monitor = monitor.clone();
        match &cluster {
            Some(cluster) => cluster.run(config, env, monitor, stop).await,
            None => agent::run_monitored(config, env, monitor, stop)
                .await
                .map_err(failure),
        }
    };
    let not_ready_reasons = || {
        let standby = cluster.as_ref().and_then(cluster::Cluster::not_ready_reasons);
        standby.unwrap_or_else(|| monitor.not_ready_reasons())
    };
    let work = |stop| serve_during(&port, || monitor.metrics(), not_ready_reasons, run(stop));
    until_signal(args.logs, work).await??
}

fn failure(error: agent::Error) -> Failure {
    Failure::failed(holdfast_client::chain(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_devices() {
        assert_eq!(device("gpu=4"), Ok(("gpu".to_owned(), 4)));
        for invalid in ["gpu", "gpu=-1", "gpu=1.5", "GPU=1", "=1", "gpu=99999"] {
            assert!(device(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn parses_ports() {
        assert_eq!(ports("7000-7000"), Ok(7000..7001));
        assert_eq!(ports("1-65535"), Ok(1..65_536));
        for invalid in ["7000", "0-9", "9-8", "1-65536", "a-b"] {
            assert!(ports(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn parses_capacity() {
        let expected = |cpu_milli, memory_bytes| {
            Ok(Capacity {
                cpu_milli,
                memory_bytes,
            })
        };
        assert_eq!(capacity(""), expected(0, 0));
        assert_eq!(capacity("cpu=8,mem=16Gi"), expected(8000, 16 << 30));
        assert_eq!(capacity("mem=1MiB, cpu=0.5"), expected(500, 1 << 20));
        for invalid in ["8", "cpu=x", "gpu=1", "mem=16Q"] {
            assert!(capacity(invalid).is_err(), "{invalid}");
        }
    }
}
