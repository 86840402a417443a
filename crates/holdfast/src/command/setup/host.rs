//! The record of how a host was set up, and where its files are.

use super::system;
use crate::context::Context;
use crate::failure::{Failure, Result};
use auth::certificates::HostRole;
use holdfast_client::{Client, Options, read_endpoints, v1};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

pub const CONFIG_DIR: &str = "/etc/holdfast";
pub const RECORD: &str = "/etc/holdfast/setup.toml";
pub const CONFIG: &str = "/etc/holdfast/holdfast.toml";
pub const KEYRING: &str = "/etc/holdfast/keyring";
pub const ISSUING_KEY: &str = "/etc/holdfast/tls/ca.key";
pub const INSTALLATION_LABEL: &str = "installation";
pub const INSTANCE_USER: &str = "holdfast-instance";
pub const DEFAULT_PORT: u16 = 2379;

/// The user and the files of a role.
pub struct Layout {
    pub user: &'static str,
    pub data_dir: &'static str,
    /// The directory of its certificate, in which it renews that.
    pub tls_dir: &'static str,
    pub environment: &'static str,
}

impl Layout {
    pub fn of(role: HostRole) -> Layout {
        match role {
            HostRole::Controller => Layout {
                user: "holdfast",
                data_dir: "/var/lib/holdfast",
                tls_dir: "/etc/holdfast/tls",
                environment: "/etc/holdfast/controller.env",
            },
            HostRole::Agent => Layout {
                user: "root",
                data_dir: "/var/lib/holdfast-agent",
                tls_dir: "/var/lib/holdfast-agent/tls",
                environment: "/etc/holdfast/agent.env",
            },
            HostRole::Lb => Layout {
                user: "holdfast-lb",
                data_dir: "/var/lib/holdfast-lb-all",
                tls_dir: "/var/lib/holdfast-lb-all/tls",
                environment: "/etc/holdfast/lb.env",
            },
        }
    }

    pub fn ca(&self) -> PathBuf {
        Path::new(self.tls_dir).join("ca.crt")
    }

    pub fn cert(&self) -> PathBuf {
        Path::new(self.tls_dir).join("tls.crt")
    }

    pub fn key(&self) -> PathBuf {
        Path::new(self.tls_dir).join("tls.key")
    }

    /// The file in which an agent or a load balancer keeps the addresses of the controllers.
    pub fn controllers(&self) -> PathBuf {
        Path::new(self.tls_dir).join("controllers")
    }

    pub fn connection(&self, endpoints: Vec<String>) -> Context {
        Context {
            endpoints,
            cacert: Some(self.ca()),
            cert: Some(self.cert()),
            key: Some(self.key()),
            ..Context::default()
        }
    }
}

/// How far a host has come. See the parent module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    Planned,
    Enrolled,
    Configured,
    Running,
    Drained,
    Left,
}

/// The content of [`RECORD`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Host {
    pub stage: Stage,
    pub name: String,
    /// A random text that tells this host from a replacement of the same name. Its agent has it as a label.
    pub installation: String,
    pub address: IpAddr,
    pub port: u16,
    pub zone: Option<String>,
    pub roles: BTreeSet<HostRole>,
    /// The client addresses of the other controllers, when `setup` last asked.
    pub controllers: Vec<String>,
    /// `None` on the host that has created the cluster.
    pub joined: Option<Joined>,
    pub snapshots: Snapshots,
    /// Set on the host that has restored the cluster.
    pub restored: Option<Restored>,
}

/// What `--restore` has selected.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Restored {
    pub cluster: String,
    /// `None` for the latest.
    pub time_ms: Option<u64>,
}

/// The cluster, when the host joined it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Joined {
    pub peers: Vec<String>,
    /// The ID of a lost controller that had this host's name.
    pub predecessor: Option<u64>,
    /// Whether that had another address. Otherwise the cluster itself sees that it is replaced.
    pub has_moved: bool,
}

/// The keys of `[snapshots]` that must be the same on all controllers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Snapshots {
    pub repository: String,
    pub encrypt: Option<bool>,
    pub archive: Option<bool>,
}

impl Host {
    /// Reads the record, if there is one.
    pub fn load() -> Result<Option<Host>> {
        let failed = |error: String| Failure::failed(format!("cannot read {RECORD}: {error}"));
        match std::fs::read_to_string(RECORD) {
            Ok(text) => toml::from_str(&text).map_err(|error| failed(error.to_string())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Reads the record of a host that has its credentials.
    pub fn load_enrolled() -> Result<Host> {
        let host = Host::load()?.filter(|host| host.stage > Stage::Planned);
        host.ok_or_else(|| {
            Failure::usage("`holdfast setup` has not made this host part of a cluster")
                .with_hint("`holdfast setup --dry-run`, with --new or --join, checks whether it can")
        })
    }

    /// Records the host, at this stage or a later one.
    pub fn reach(&mut self, stage: Stage) -> Result {
        self.stage = self.stage.max(stage);
        let text = toml::to_string(self).map_err(|error| Failure::failed(error.to_string()))?;
        let header = "# The progress of `holdfast setup`. To configure the host, edit the other files.\n";
        system::write(RECORD, &format!("{header}{text}"), 0o644, "root")
    }

    pub fn has(&self, role: HostRole) -> bool {
        self.roles.contains(&role)
    }

    /// Whether a node is this host's controller. Without a data directory, only the name can tell.
    pub fn is_node(&self, node: &v1::Node) -> bool {
        let identity = system::read(Path::new(Layout::of(HostRole::Controller).data_dir).join("identity"));
        let identity = identity.unwrap_or_default();
        let id = identity
            .lines()
            .find_map(|line| line.strip_prefix("node ")?.parse::<u64>().ok());
        self.has(HostRole::Controller) && node.name == self.name && id.is_none_or(|id| id == node.id)
    }

    /// Whether a registered host is this one's agent.
    pub fn is_agent(&self, known: &v1::Host) -> bool {
        let installation = known.labels.get(INSTALLATION_LABEL);
        self.has(HostRole::Agent)
            && known.name == self.name
            && installation.is_none_or(|installation| *installation == self.installation)
    }

    /// Whether another host has taken over this one's name.
    pub async fn is_replaced(&self, client: &Client) -> Result<bool> {
        let mut nodes = client.nodes().await?;
        nodes.retain(|node| node.name == self.name && node.state() != v1::NodeState::Removed);
        let mut agents = client.hosts().await?;
        agents.retain(|known| known.name == self.name);
        let has_namesake = !nodes.is_empty() || !agents.is_empty();
        Ok(has_namesake
            && !nodes.iter().any(|node| self.is_node(node))
            && !agents.iter().any(|known| self.is_agent(known)))
    }

    /// The client, peer and HTTP addresses of its controller.
    pub fn listen_addresses(&self) -> [SocketAddr; 3] {
        [0, 1, 2].map(|offset| SocketAddr::new(self.address, self.port.saturating_add(offset)))
    }

    /// The client addresses of the controllers: its own, and then the latest that are known.
    pub fn endpoints(&self) -> Vec<String> {
        let mut known = self
            .roles
            .iter()
            .map(|role| read_endpoints(&Layout::of(*role).controllers()));
        let known = known.find(|known| !known.is_empty());
        let mut endpoints = known.unwrap_or_else(|| self.controllers.clone());
        if self.has(HostRole::Controller) {
            let own = self.listen_addresses()[0].to_string();
            endpoints.retain(|endpoint| *endpoint != own);
            endpoints.insert(0, own);
        }
        endpoints
    }

    /// The files of its most powerful identity. A controller's is an administrator.
    pub fn identity(&self) -> Layout {
        Layout::of(self.roles.first().copied().unwrap_or(HostRole::Lb))
    }

    pub fn client(&self) -> Result<Client> {
        self.identity()
            .connection(self.endpoints())
            .client(Options::default())
    }
}
