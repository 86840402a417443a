//! Agent configuration.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_client::Credentials;

/// Name of the only driver of a Kubernetes site's agent.
pub const KUBERNETES: &str = "kubernetes";

/// The variables that would let an instance act as its host's agent.
const PRIVATE_VARIABLES: [&str; 3] = ["HOLDFAST_TOKEN", "HOLDFAST_TOKEN_FILE", "HOLDFAST_KEY"];

/// Agent configuration. `name`, `data_dir` and `controllers` are required; [`Config::default`] leaves them
/// empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Host name, unique within the cluster. Shown to operators and passed to instances as `HOLDFAST_HOST`.
    pub name: String,
    /// Labels that services can select hosts by and spread across, such as `zone=a`.
    pub labels: BTreeMap<String, String>,
    /// CPU available to instances, in millicores. Default: 0, meaning all of the host's CPUs.
    pub cpu_milli: u64,
    /// Memory available to instances. Default: 0, meaning all of the host's memory.
    pub memory_bytes: u64,
    /// Number of devices of each kind, such as `gpu`. Those of one kind are numbered from 0.
    pub devices: BTreeMap<String, u32>,
    /// Directory for the host's identity, its assignments, and the instances' data and logs. Agents cannot
    /// share one. An agent that loses it becomes a new host.
    pub data_dir: PathBuf,
    /// Controller client addresses, as `host:port`. The agent discovers the rest from any one that responds.
    /// Listing several lets it start while some are down.
    pub controllers: Vec<String>,
    /// A file with further controllers. See [`holdfast_client::Client::following`]. Default: none.
    pub controllers_file: Option<PathBuf>,
    /// TLS files and token for all connections to controllers. They need the role `agent`, and the certificate's
    /// common name or the token's name must equal `name`. Default: anonymous plaintext.
    pub credentials: Credentials,
    /// Address, without a port, at which load balancers and clients reach this host's instances. Default:
    /// `127.0.0.1`, which suits only a single-machine cluster.
    pub address: String,
    /// Range for dynamically allocated instance ports. Default: 20000 to 29999. That is below Linux's
    /// ephemeral range, so an outgoing connection cannot take the port of an instance that is restarting.
    pub ports: Range<u32>,
    /// Environment variables that instances inherit from the agent. Default: `PATH`, `HOME`, `USER`, `LANG`,
    /// `TZ`, `TMPDIR`. It must not name the agent's token or key.
    pub inherit: Vec<String>,
    /// External drivers by name. Each address (`host:port`, `https://host:port` or `unix:/a/socket`) must
    /// serve `holdfast.driver.v1.Driver`. HTTPS uses the TLS files of `credentials`.
    pub drivers: BTreeMap<String, String>,
    /// Path of the Docker Engine's socket, which enables the `docker` driver. Default: none, because the
    /// driver gives every service root access to the host.
    pub docker: Option<String>,
    /// Whether each instance gets a cgroup below the agent's own, if the host allows it. Default: true.
    pub cgroups: bool,
    /// Size at which an instance's log is rotated. Default: 16 MiB.
    pub log_bytes: u64,
    /// Number of rotated logs kept per instance. Default: 4.
    pub rotated_logs: u32,
    /// How often drivers are polled. The exit of a local process also causes a poll. Default: 500 ms.
    pub poll_interval: Duration,
    /// Whether the instances' secrets are kept in the data directory, so that they restart after a reboot without a
    /// controller. Default: true.
    pub secrets_on_disk: bool,
    /// A command that calls [`crate::run_watchdog`] for its working directory. Default: none, so that instances with
    /// `on_disconnect` do not start.
    pub watchdog: Vec<String>,
    /// How long the source of an artifact may send nothing before the start fails. Default: one minute.
    pub download_stall_timeout: Duration,
    /// The files and directories within which containers may mount what they ask for. Default: none.
    pub allowed_mounts: Vec<PathBuf>,
    /// Whether users may run commands in instances. Default: true.
    pub allows_exec: bool,
}

impl Default for Config {
    fn default() -> Config {
        let inherit = ["PATH", "HOME", "USER", "LANG", "TZ", "TMPDIR"];
        Config {
            name: String::new(),
            labels: BTreeMap::new(),
            cpu_milli: 0,
            memory_bytes: 0,
            devices: BTreeMap::new(),
            data_dir: PathBuf::new(),
            controllers: Vec::new(),
            controllers_file: None,
            credentials: Credentials::default(),
            address: "127.0.0.1".to_owned(),
            ports: 20_000..30_000,
            inherit: inherit.map(str::to_owned).to_vec(),
            drivers: BTreeMap::new(),
            docker: None,
            cgroups: true,
            log_bytes: 16 * 1024 * 1024,
            rotated_logs: 4,
            poll_interval: Duration::from_millis(500),
            secrets_on_disk: true,
            watchdog: Vec::new(),
            download_stall_timeout: Duration::from_secs(60),
            allowed_mounts: Vec::new(),
            allows_exec: true,
        }
    }
}

impl Config {
    /// Returns all validation errors.
    pub fn validate(&self) -> Vec<String> {
        let checks = [
            (!self.name.is_empty(), "name is required"),
            (!self.data_dir.as_os_str().is_empty(), "data_dir is required"),
            (
                !self.controllers.is_empty(),
                "at least one controller is required",
            ),
            (!self.address.is_empty(), "address must not be empty"),
            (
                !self.ports.is_empty() && self.ports.end <= 65_536,
                "ports must be a non-empty range that ends at or below 65536",
            ),
            (
                !self.drivers.contains_key("exec"),
                "driver name `exec` is reserved for the built-in driver",
            ),
            (
                self.docker.is_none() || !self.drivers.contains_key("docker"),
                "an external driver is called `docker`, and the built-in one is enabled too",
            ),
            (
                !self
                    .inherit
                    .iter()
                    .any(|name| PRIVATE_VARIABLES.contains(&name.as_str())),
                "instances must not inherit HOLDFAST_TOKEN, HOLDFAST_TOKEN_FILE or HOLDFAST_KEY; give the service a secret",
            ),
            (!self.poll_interval.is_zero(), "poll_interval must not be zero"),
        ];
        let invalid = checks.iter().filter(|(holds, _)| !holds);
        invalid.map(|(_, text)| (*text).to_owned()).collect()
    }

    /// Fills in the host's CPU and memory capacity where it was not configured.
    pub(crate) fn with_detected_capacity(mut self) -> Config {
        if self.cpu_milli == 0 {
            self.cpu_milli =
                std::thread::available_parallelism().map_or(1, |count| count.get() as u64) * 1000;
        }
        if self.memory_bytes == 0 {
            let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
            self.memory_bytes = memory_bytes(&text).unwrap_or(0);
        }
        self
    }
}

/// Parses the `MemTotal:  16337504 kB` line of `/proc/meminfo`.
fn memory_bytes(text: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kilobytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kilobytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_validation_errors_are_reported_together() {
        let errors = Config::default().validate();
        assert_eq!(
            errors,
            [
                "name is required",
                "data_dir is required",
                "at least one controller is required"
            ]
        );
        let valid = Config {
            name: "a".into(),
            data_dir: "d".into(),
            controllers: vec!["127.0.0.1:2379".into()],
            ..Config::default()
        };
        assert_eq!(valid.validate(), [""; 0]);
        let invalid = Config {
            ports: 60_000..70_000,
            drivers: BTreeMap::from([("exec".into(), "here:1".into())]),
            poll_interval: Duration::ZERO,
            inherit: vec!["PATH".into(), "HOLDFAST_TOKEN".into()],
            ..valid.clone()
        };
        assert_eq!(invalid.validate().len(), 4, "{:?}", invalid.validate());
        let measured = valid.with_detected_capacity();
        assert!(
            measured.cpu_milli >= 1000 && measured.memory_bytes > 1024 * 1024,
            "{measured:?}"
        );
    }
}
