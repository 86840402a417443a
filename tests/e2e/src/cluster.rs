//! A cluster of real `holdfast` processes on loopback, each of which can be killed, paused and restarted.
//!
//! Methods address a node by its `position` in [`Cluster::nodes`], which counts from 0. Nodes join one at a
//! time, so the node at position N has id N + 1. Safety checks panic instead of returning an error, because a
//! test that returns a timeout is retried.

mod checks;
mod resources;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use testkit::launch::{self, Process, Serve, Signal};

use crate::native;
use crate::net::Network;
use crate::retry::retrying;
use crate::secure::{Connection, Identity};
use resources::log_dir;
pub use resources::{binary, free_base_port, free_port};

/// One controller: its addresses, its configuration and, while it runs, its process.
pub struct Controller {
    /// One more than its position.
    pub index: u16,
    /// `127.0.0.1:port` for clients.
    pub client: String,
    /// `127.0.0.1:port` for peers.
    pub peer: String,
    /// `127.0.0.1:port` for metrics and health checks.
    pub http: String,
    /// Its data directory.
    pub data: PathBuf,
    /// Additional arguments to `holdfast serve`.
    pub extra_args: Vec<String>,
    /// Additional environment variables.
    pub env_vars: Vec<(&'static str, String)>,
    child: Option<Process>,
}

/// Controllers that share one temporary directory. Dropping the cluster kills them all.
pub struct Cluster {
    /// Holds the data directories; kept if the test panics.
    pub dir: tempfile::TempDir,
    logs: PathBuf,
    /// The controllers, in the order in which they joined.
    pub nodes: Vec<Controller>,
    /// One network namespace per controller, if the cluster was started with [`Cluster::start_on_hosts`].
    pub network: Option<Network>,
    /// `KEY=VALUE` settings for controllers that are allocated from now on.
    pub settings: Vec<String>,
    /// The credentials with which the harness calls the controllers.
    pub(crate) identity: Identity,
    /// Environment variables for controllers that are allocated from now on.
    pub env_vars: Vec<(&'static str, String)>,
    /// The binary to run instead of the current build. Set only during bootstrap.
    old_binary: Option<PathBuf>,
    base_port: u16,
}

impl Cluster {
    /// Starts `nodes` controllers with `partitions` partitions and waits until the cluster is ready, with
    /// no membership change or leadership transfer pending.
    pub async fn start(nodes: u16, partitions: u32) -> Result<Cluster> {
        Cluster::start_on(None, nodes, partitions).await
    }

    /// Like [`Cluster::start`], with each controller in its own network namespace. Reports the test as
    /// skipped and returns `None` if this process may not create namespaces.
    pub async fn start_on_hosts(nodes: u16, partitions: u32) -> Result<Option<Cluster>> {
        let Some(network) = Network::new(nodes)? else {
            return Ok(None);
        };
        Ok(Some(Cluster::start_on(Some(network), nodes, partitions).await?))
    }

    async fn start_on(network: Option<Network>, nodes: u16, partitions: u32) -> Result<Cluster> {
        Cluster::empty(network)?.bootstrap(nodes, partitions).await
    }

    /// Starts three controllers with the given `KEY=VALUE` settings and environment variables.
    pub async fn start_with(
        settings: &[&str],
        env_vars: Vec<(&'static str, String)>,
        partitions: u32,
    ) -> Result<Cluster> {
        let mut cluster = Cluster::empty(None)?;
        let settings = settings.iter().copied().map(str::to_owned);
        cluster.settings.extend(settings);
        cluster.env_vars = env_vars;
        cluster.bootstrap(3, partitions).await
    }

    /// Starts one controller with the given `KEY=VALUE` settings.
    pub async fn start_single(settings: &[&str], partitions: u32) -> Result<Cluster> {
        let mut cluster = Cluster::empty(None)?;
        let settings = settings.iter().copied().map(str::to_owned);
        cluster.settings.extend(settings);
        cluster.bootstrap(1, partitions).await
    }

    /// Like [`Cluster::start`], but runs the binary named by `HOLDFAST_OLDER` if that is set. Restarted nodes
    /// run the current build.
    pub async fn start_old_version(nodes: u16, partitions: u32) -> Result<Cluster> {
        let mut cluster = Cluster::empty(None)?;
        cluster.old_binary = std::env::var_os("HOLDFAST_OLDER").map(PathBuf::from);
        let mut cluster = cluster.bootstrap(nodes, partitions).await?;
        cluster.old_binary = None;
        Ok(cluster)
    }

    /// Starts the controllers of an [empty](Cluster::empty) cluster, and waits as [`Cluster::start`] does.
    pub async fn bootstrap(mut self, nodes: u16, partitions: u32) -> Result<Cluster> {
        self.init(partitions)?;
        for _ in 0..nodes {
            let position = self.add_node()?;
            self.wait_admitted(position + 1).await?;
        }
        self.wait_ready(nodes as usize).await?;
        native::wait_settled(&native::client(&self)?).await?;
        Ok(self)
    }

    /// Creates a cluster without controllers. The caller must prepare the first controller's data directory.
    pub fn empty(network: Option<Network>) -> Result<Cluster> {
        let base = if network.is_some() {
            2379
        } else {
            free_base_port()?
        };
        let dir = tempfile::tempdir()?;
        Ok(Cluster {
            // The log archive takes sets by itself. Tests count their own, so those of the archive turn it on.
            settings: vec![
                format!("snapshots.repository={}", repository_url(&dir)),
                "snapshots.archive=false".to_owned(),
            ],
            identity: Identity::default(),
            env_vars: Vec::new(),
            old_binary: None,
            dir,
            logs: log_dir()?,
            nodes: Vec::new(),
            network,
            base_port: base,
        })
    }

    fn new_controller(&self, index: u16) -> Controller {
        let set = |setting: &String| ["--set".to_owned(), setting.clone()];
        let (host, port) = match &self.network {
            Some(network) => (network.address(index), self.base_port),
            None => (String::from("127.0.0.1"), self.base_port + 10 * (index - 1)),
        };
        Controller {
            index,
            client: format!("{host}:{port}"),
            peer: format!("{host}:{}", port + 1),
            http: format!("{host}:{}", port + 2),
            data: self.dir.path().join(format!("node-{index}")),
            extra_args: self.settings.iter().flat_map(set).collect(),
            env_vars: self.env_vars.clone(),
            child: None,
        }
    }

    /// The URL of the snapshot repository that controllers use by default.
    pub fn repository(&self) -> String {
        repository_url(&self.dir)
    }

    fn program(&self) -> Result<PathBuf> {
        self.old_binary.clone().map_or_else(binary, Ok)
    }

    fn init(&self, partitions: u32) -> Result<()> {
        let first = self.new_controller(1);
        Ok(launch::init(&self.program()?, &first.data, partitions)?)
    }

    /// Allocates addresses and a data directory path for a controller without starting it. Returns its
    /// position.
    pub fn allocate_node(&mut self) -> usize {
        let node = self.new_controller(self.nodes.len() as u16 + 1);
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Starts a new controller and returns its position. The first uses the initialised directory; the others
    /// join.
    pub fn add_node(&mut self) -> Result<usize> {
        let position = self.allocate_node();
        self.start_node(position)?;
        Ok(position)
    }

    /// The `holdfast serve` command for node `position`.
    pub fn serve_command(&self, position: usize) -> Result<Command> {
        let node = &self.nodes[position];
        let wrapper = match &self.network {
            Some(network) => ["ip", "netns", "exec", &network.namespace(node.index)]
                .map(str::to_owned)
                .into(),
            None => Vec::new(),
        };
        let serve = Serve {
            wrapper,
            binary: self.program()?,
            data_dir: node.data.clone(),
            client: node.client.clone(),
            peer: Some(node.peer.clone()),
            http: Some(node.http.clone()),
            join: self.nodes[..position]
                .iter()
                .map(|earlier| earlier.peer.clone())
                .collect(),
        };
        let mut command = serve.command();
        command.args(&node.extra_args).envs(node.env_vars.iter().cloned());
        Ok(command)
    }

    /// Starts node `position` and appends its output to `node-N.log`.
    pub fn start_node(&mut self, position: usize) -> Result<()> {
        let mut command = self.serve_command(position)?;
        let child = Process::start_logged(&mut command, &self.log_path(position))?;
        self.nodes[position].child = Some(child);
        Ok(())
    }

    /// The log file of node `position`.
    pub fn log_path(&self, position: usize) -> PathBuf {
        self.logs.join(format!("node-{}.log", position + 1))
    }

    /// The log of node `position`, across restarts.
    pub fn log(&self, position: usize) -> Result<String> {
        let path = self.log_path(position);
        match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
            read => read.with_context(|| format!("failed to read {}", path.display())),
        }
    }

    /// The part of the node's log after the first `length` bytes.
    pub fn log_since(&self, position: usize, length: usize) -> Result<String> {
        Ok(self.log(position)?.split_off(length))
    }

    /// Process id of a running node.
    pub fn pid(&self, position: usize) -> Result<u32> {
        Ok(self.nodes[position]
            .child
            .as_ref()
            .context("the node is not running")?
            .id())
    }

    /// Sends a signal to a running node.
    pub fn signal(&self, position: usize, signal: i32) -> Result<()> {
        let signal = Signal::from_named_raw(signal).context("unknown signal")?;
        Ok(launch::send_signal(self.pid(position)?, signal)?)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self, position: usize) -> Result<()> {
        let mut child = self.nodes[position]
            .child
            .take()
            .context("the node is not running")?;
        child.kill()?;
        Ok(())
    }

    /// Sends SIGTERM and waits for a clean exit.
    pub async fn stop(&mut self, position: usize) -> Result<()> {
        self.signal(position, libc::SIGTERM)?;
        let status = self.wait_exit(position, Duration::from_secs(30)).await?;
        ensure!(status == Some(0), "exit status {status:?} after SIGTERM");
        Ok(())
    }

    /// Waits for a node's process to exit and returns its exit code.
    pub async fn wait_exit(&mut self, position: usize, timeout: Duration) -> Result<Option<i32>> {
        let mut child = self.nodes[position]
            .child
            .take()
            .context("the node is not running")?;
        let Some(status) = child.wait_exit(timeout).await? else {
            bail!("node {} did not exit within {timeout:?}", position + 1);
        };
        Ok(status.code())
    }

    /// Client endpoints of all nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|n| n.client.clone()).collect()
    }

    /// An etcd client that is connected to this node only. An election fails its requests in flight.
    pub async fn client(&self, position: usize) -> Result<etcd_client::Client> {
        let address = &self.nodes[position].client;
        if self.identity.tls.is_none() {
            return crate::etcd::connect(address).await;
        }
        let channel = etcd_client::Channel::Tonic(self.identity.channel(address).await?);
        Ok(etcd_client::Client::from_channel(channel, None).await?)
    }

    /// Like [`Cluster::client`], but [repeats](mod@crate::retry) the requests that an election fails.
    pub async fn retrying_client(&self, position: usize) -> Result<etcd_client::Client> {
        let channel = etcd_client::Channel::Custom(self.retrying_connection(position).await?);
        Ok(etcd_client::Client::from_channel(channel, None).await?)
    }

    /// A connection to one node for generated gRPC clients. It repeats the requests that an election fails.
    pub async fn retrying_connection(&self, position: usize) -> Result<Connection> {
        Ok(retrying(
            self.identity.channel(&self.nodes[position].client).await?,
        ))
    }

    /// Runs the CLI against one node and returns its standard output.
    pub fn holdfast(&self, position: usize, args: &[&str]) -> Result<String> {
        let out = self.command(position, args)?.output()?;
        ensure!(
            out.status.success(),
            "holdfast {}: {}\n{}",
            args.join(" "),
            String::from_utf8_lossy(&out.stdout),
            String::from_utf8_lossy(&out.stderr)
        );
        Ok(String::from_utf8(out.stdout)?)
    }

    /// Builds a CLI command against one node without running it.
    pub fn command(&self, position: usize, args: &[&str]) -> Result<Command> {
        let mut command = Command::new(binary()?);
        command
            .args(["--endpoints", &self.nodes[position].client])
            .args(self.identity.flags())
            .args(args);
        Ok(command)
    }

    /// Runs the CLI with `-o json` and parses its output.
    pub fn json(&self, position: usize, args: &[&str]) -> Result<Value> {
        let mut all = vec!["-o", "json"];
        all.extend_from_slice(args);
        let text = self.holdfast(position, &all)?;
        serde_json::from_str(&text).with_context(|| format!("not JSON: {text}"))
    }
}

fn repository_url(dir: &tempfile::TempDir) -> String {
    format!("file://{}/snapshots", dir.path().display())
}

/// Maximum number of warnings and errors per node that are shown for a failed test.
const MAX_WARNING_LINES: usize = 12;

/// The most recent warnings and errors in a node's log, followed by its last three lines.
fn log_summary(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let end = lines.len().saturating_sub(3);
    let is_warning = |line: &&&str| line.contains("\"WARN\"") || line.contains("\"ERROR\"");
    let mut summary: Vec<&str> = lines[..end]
        .iter()
        .rev()
        .filter(is_warning)
        .take(MAX_WARNING_LINES)
        .copied()
        .collect();
    summary.reverse();
    summary.extend(&lines[end..]);
    summary.join("\n")
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for position in 0..self.nodes.len() {
            let Some(mut child) = self.nodes[position].child.take() else {
                continue;
            };
            match child.try_wait() {
                Ok(None) => eprintln!("node {} was still running; log:", position + 1),
                ended => eprintln!("node {} EXITED UNEXPECTEDLY: {ended:?}; log:", position + 1),
            }
            eprintln!("{}", log_summary(&self.log(position).unwrap_or_default()));
        }
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("data: {}", self.dir.path().display());
        }
    }
}
