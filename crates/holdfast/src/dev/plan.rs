//! The ports and files of a local cluster.
//!
//! ```text
//! DIR/dev.json              base port, partitions and mode from the first run
//! DIR/keyring               the key that encrypts secrets and, with --secure, snapshots
//! DIR/tls/                  with --secure: the CA, and the certificates of the nodes and the administrator
//! DIR/snapshots/            the snapshots of all nodes
//! DIR/node-i/holdfast.toml  configuration of node i, rewritten on each run
//! DIR/node-i/data/          its data directory
//! DIR/node-i/pid            its PID while it runs
//! DIR/node-i/log            its output; log.1 is the rotated part
//! ```

use crate::failure::{Failure, Result};
use serde::{Deserialize, Serialize};
use server::config::{Config, TlsMode};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

/// Maximum number of nodes.
pub const NODES_MAX: u16 = 32;
/// Client port of node 1, unless `--base-port` is given.
pub const DEFAULT_BASE_PORT: u16 = 2379;
/// Client endpoints of a default cluster. The first is also the default address of `holdfast serve`.
pub const DEFAULT_ENDPOINTS: &str = "127.0.0.1:2379,127.0.0.1:2389,127.0.0.1:2399";
/// Distance between the client ports of consecutive nodes.
const STEP: u16 = 10;
/// Settings of a node whose HTTP port is on loopback, unless `--set` overrides them.
const OPEN_CONSOLE: [&str; 2] = ["console.allow_actions=true", "console.show_data=true"];

/// The ports and directory of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePlan {
    /// Starts at 1, and is also the node ID.
    pub index: u16,
    /// Serves clients.
    pub client_port: u16,
    /// Serves other nodes.
    pub peer_port: u16,
    /// Serves metrics, health and the console.
    pub http_port: u16,
    /// DIR/node-i
    pub dir: PathBuf,
}

/// The layout of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// DIR
    pub dir: PathBuf,
    /// In order of index.
    pub nodes: Vec<NodePlan>,
    /// Number of partitions, excluding the meta partition.
    pub partitions: u32,
    /// Whether the nodes use TLS, authorization and encryption.
    pub secure: bool,
}

/// Settings that cannot change between runs: peers store each other's addresses, partitions are fixed, and only a
/// secured cluster can read its secrets and snapshots.
#[derive(Serialize, Deserialize, Debug, PartialEq, Eq, Clone, Copy)]
struct FixedSettings {
    base_port: u16,
    partitions: u32,
    #[serde(default)]
    secure: bool,
}

impl NodePlan {
    fn new(dir: &Path, base_port: u16, index: u16) -> Result<NodePlan> {
        let ports = (index - 1)
            .checked_mul(STEP)
            .and_then(|offset| base_port.checked_add(offset));
        let Some(client_port) = ports.filter(|port| *port > 0 && port.checked_add(2).is_some()) else {
            return Err(
                Failure::usage(format!("node {index} would need a port above 65535"))
                    .with_hint("choose a lower --base-port or fewer --nodes"),
            );
        };
        Ok(NodePlan {
            index,
            client_port,
            peer_port: client_port + 1,
            http_port: client_port + 2,
            dir: dir.join(format!("node-{index}")),
        })
    }

    /// `node-i`
    pub fn name(&self) -> String {
        format!("node-{}", self.index)
    }

    /// `127.0.0.1:port` for clients.
    pub fn client(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }

    /// `127.0.0.1:port` for other nodes.
    pub fn peer(&self) -> String {
        format!("127.0.0.1:{}", self.peer_port)
    }

    /// The configuration file.
    pub fn config(&self) -> PathBuf {
        self.dir.join("holdfast.toml")
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// The PID file.
    pub fn pid(&self) -> PathBuf {
        self.dir.join("pid")
    }

    /// The log file.
    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// The arguments of `holdfast` that run this node.
    pub fn arguments(&self) -> [PathBuf; 5] {
        [
            "serve".into(),
            "--config".into(),
            self.config(),
            "--pid-file".into(),
            self.pid(),
        ]
    }

    /// Fails if one of the node's ports is in use.
    pub fn check_ports(&self) -> Result {
        for port in [self.client_port, self.peer_port, self.http_port] {
            if let Err(error) = TcpListener::bind(("127.0.0.1", port)) {
                let index = self.index;
                return Err(Failure::failed(format!(
                    "cannot bind 127.0.0.1:{port} for node {index}: {error}"
                ))
                .with_hint("stop the process that uses the port, or choose another --base-port"));
            }
        }
        Ok(())
    }
}

impl Plan {
    /// Assigns ports and paths.
    pub fn new(dir: &Path, nodes: u16, partitions: u32, base_port: u16) -> Result<Plan> {
        let nodes = (1..=nodes)
            .map(|index| NodePlan::new(dir, base_port, index))
            .collect::<Result<_>>()?;
        Ok(Plan {
            dir: dir.to_owned(),
            nodes,
            partitions,
            secure: false,
        })
    }

    /// Client endpoints of all nodes, joined by commas.
    pub fn endpoints(&self) -> String {
        self.nodes
            .iter()
            .map(NodePlan::client)
            .collect::<Vec<_>>()
            .join(",")
    }

    /// The URL of the first node's console, unless `--set` has turned it off.
    pub fn console_url(&self) -> Option<String> {
        let config = Config::parse(&std::fs::read_to_string(self.nodes[0].config()).ok()?).ok()?;
        let uses_tls = config.tls.http >= Some(TlsMode::Prefer);
        let scheme = if uses_tls { "https" } else { "http" };
        let url = format!("{scheme}://{}/console", config.listen.http);
        config.console.enabled.then_some(url)
    }

    /// The number of partitions of an earlier run in `dir`. [`Plan::remember`] reports an unreadable record.
    pub fn remembered_partitions(dir: &Path) -> Option<u32> {
        let before: FixedSettings =
            serde_json::from_slice(&std::fs::read(dir.join("dev.json")).ok()?).ok()?;
        Some(before.partitions)
    }

    /// Records the fixed settings on the first run, and rejects changes to them on later runs.
    pub fn remember(&self) -> Result {
        let now = FixedSettings {
            base_port: self.nodes[0].client_port,
            partitions: self.partitions,
            secure: self.secure,
        };
        let path = self.dir.join("dev.json");
        let failed = |error: String| Failure::failed(format!("{}: {error}", path.display()));
        match std::fs::read_to_string(&path) {
            Ok(text) => {
                let before: FixedSettings =
                    serde_json::from_str(&text).map_err(|error| failed(error.to_string()))?;
                before.refuse_change(now, &self.dir)
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let text = serde_json::to_string(&now).map_err(|error| failed(error.to_string()))?;
                std::fs::write(&path, text).map_err(|error| failed(error.to_string()))
            }
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Writes the configuration files of all nodes.
    pub fn write_configs(&self, settings: &[String]) -> Result {
        for node in &self.nodes {
            let path = node.config();
            let failed = |error: std::io::Error| Failure::failed(format!("{}: {error}", path.display()));
            std::fs::create_dir_all(&node.dir).map_err(failed)?;
            std::fs::write(&path, self.config_of(node).to_toml()).map_err(failed)?;
            // This process's HOLDFAST_* variables do not apply to the nodes.
            let layered = |defaults: &[String]| {
                let overrides = crate::config::Overrides {
                    settings: [defaults, settings].concat(),
                    ..Default::default()
                };
                crate::config::layered(Some(&path), [], &overrides)
            };
            let mut config = layered(&[])?;
            let http = config.listen.http.parse::<SocketAddr>();
            if http.is_ok_and(|address| address.ip().is_loopback()) {
                config = layered(&OPEN_CONSOLE.map(str::to_owned))?;
            }
            std::fs::write(&path, config.to_toml()).map_err(failed)?;
        }
        Ok(())
    }

    /// The URL of the shared snapshot directory. Empty, which disables snapshots, if the path is not a valid URL.
    fn repository(&self) -> String {
        let directory = std::path::absolute(self.dir.join("snapshots")).unwrap_or_default();
        server::config::directory_url(&directory).unwrap_or_default()
    }

    fn config_of(&self, node: &NodePlan) -> Config {
        let mut config = Config::default();
        config.node.name = node.name();
        config.node.id = Some(u64::from(node.index));
        config.node.data_dir = node.data();
        config.listen.client = node.client();
        config.listen.peer = node.peer();
        config.listen.http = format!("127.0.0.1:{}", node.http_port);
        config.snapshots.repository = self.repository();
        config.auth.keyring = Some(super::secure::keyring(self)).filter(|path| self.secure || path.exists());
        // The keyring lies next to the snapshots.
        config.snapshots.encrypt = Some(self.secure);
        if self.secure {
            super::secure::configure(self, node, &mut config);
        }
        // Node 1 creates the cluster. The others join only through existing members, because a node that is
        // waiting for its own admission cannot respond.
        if node.index > 1 {
            let is_member = |other: &&NodePlan| other.index == 1 || other.data().join("identity").exists();
            let others = self
                .nodes
                .iter()
                .filter(|other| other.index != node.index)
                .filter(is_member);
            config.cluster.join = others.map(NodePlan::peer).collect();
        }
        config
    }
}

impl FixedSettings {
    fn refuse_change(self, now: FixedSettings, dir: &Path) -> Result {
        if self == now {
            return Ok(());
        }
        let FixedSettings {
            base_port,
            partitions,
            secure,
        } = self;
        if secure != now.secure {
            let (kind, option) = if secure {
                ("secured", "with")
            } else {
                ("plaintext", "without")
            };
            return Err(
                Failure::usage(format!("{} holds a {kind} cluster", dir.display()))
                    .with_hint(format!("start it {option} --secure, or use another --data-dir")),
            );
        }
        Err(Failure::usage(format!(
            "{} holds a cluster of {partitions} partitions with base port {base_port}",
            dir.display()
        ))
        .with_hint(format!(
            "start it with --base-port {base_port} --partitions {partitions}, or use another --data-dir"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_as_documented() {
        let plan = Plan::new(Path::new("/d"), 3, 16, DEFAULT_BASE_PORT).expect("fits");
        let ports: Vec<_> = plan
            .nodes
            .iter()
            .map(|n| (n.client_port, n.peer_port, n.http_port))
            .collect();
        assert_eq!(
            ports,
            [(2379, 2380, 2381), (2389, 2390, 2391), (2399, 2400, 2401)]
        );
        assert_eq!(plan.nodes[1].pid(), Path::new("/d/node-2/pid"));
        assert_eq!(plan.endpoints(), DEFAULT_ENDPOINTS);
    }

    #[test]
    fn rejects_ports_out_of_range() {
        assert!(Plan::new(Path::new("/d"), 3, 16, 65_513).is_ok());
        assert!(Plan::new(Path::new("/d"), 3, 16, 65_520).is_err());
        assert!(Plan::new(Path::new("/d"), 1, 16, 65_534).is_err());
        assert!(Plan::new(Path::new("/d"), 1, 16, 0).is_err());
    }

    #[test]
    fn later_runs_must_match_the_first() {
        let dir = tempfile::tempdir().expect("a directory");
        let plan = |nodes, partitions, port| Plan::new(dir.path(), nodes, partitions, port).expect("fits");
        plan(3, 16, 3000).remember().expect("first");
        plan(3, 16, 3000).remember().expect("the same");
        plan(5, 16, 3000).remember().expect("more nodes join");
        let error = plan(3, 16, 4000).remember().expect_err("moved").to_string();
        assert!(error.contains("3000"), "{error}");
        assert!(plan(3, 8, 3000).remember().is_err());
        // As written before there was a mode.
        std::fs::write(
            dir.path().join("dev.json"),
            r#"{"base_port":3000,"partitions":16}"#,
        )
        .expect("written");
        let secure = Plan {
            secure: true,
            ..plan(3, 16, 3000)
        };
        let error = secure.remember().expect_err("another mode").to_string();
        assert!(error.contains("holds a plaintext cluster"), "{error}");
    }

    #[test]
    fn configs_are_valid_and_join_node_1() {
        let dir = tempfile::tempdir().expect("a directory");
        let plan = Plan::new(dir.path(), 3, 16, 3000).expect("fits");
        plan.write_configs(&["raft.heartbeat_ms=100".to_owned()])
            .expect("written");
        let config = crate::config::load(Some(&plan.nodes[1].config()), &Default::default()).expect("loads");
        assert_eq!(config.cluster.join, ["127.0.0.1:3001"]);
        assert_eq!((config.raft.heartbeat_ms, config.node.id), (100, Some(2)));
        assert_eq!(config.node.data_dir, dir.path().join("node-2/data"));
        let shared = dir.path().join("snapshots").display().to_string();
        assert_eq!(config.snapshots.repository, format!("file://{shared}"));
    }

    #[test]
    fn error_names_the_port_in_use() {
        let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = taken.local_addr().expect("bound").port();
        let mut node = NodePlan::new(Path::new("/d"), 3000, 1).expect("fits");
        node.peer_port = port;
        node.client_port = 0;
        let error = node.check_ports().expect_err("taken").to_string();
        assert!(error.contains(&port.to_string()), "{error}");
    }
}
