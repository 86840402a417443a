//! Starts the processes of a system under test on this machine, waits until they serve, and stops them.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use holdfast_tls::Tls;
use testkit::Wait;
use testkit::launch::Process;
use types::limits::{DEFAULT_PARTITIONS, HIGH_REPLICATION_FACTOR};

use crate::kv::Connection;
use crate::process::{self, Signal};
use crate::tls::{self, Authority};
use crate::{Options, ceiling};

/// How long a start may take.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const START_WAIT: Wait = Wait::up_to(START_TIMEOUT).every(Duration::from_millis(50));
/// How long a graceful shutdown may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Revisions that etcd retains, the same as Holdfast's default.
const HISTORY: &str = "1000000";
/// etcd's backend quota, set to its recommended maximum. etcd rejects writes beyond it.
const QUOTA_BYTES: &str = "8589934592";
/// Default number of nodes in a cluster.
pub const NODES: usize = 3;
/// Number of nodes in the largest cluster.
const MAX_NODES: u16 = 6;
/// Holdfast with the number of partitions that it has by default.
pub const DEFAULT_CLUSTER: Kind = Kind::Holdfast {
    partitions: DEFAULT_PARTITIONS,
};

/// A system under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Holdfast, started with `holdfast dev`.
    Holdfast {
        /// Number of partitions, excluding the meta partition.
        partitions: u32,
    },
    /// A three-node etcd cluster.
    Etcd {
        /// Index into the `--etcd` binaries.
        which: usize,
    },
    /// Three no-op servers.
    Ceiling,
    /// Like `Holdfast`, with another binary.
    OtherBuild {
        /// Index into the `--beside` binaries.
        which: usize,
        /// Number of partitions, excluding the meta partition.
        partitions: u32,
    },
}

/// The configuration of a Holdfast cluster.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The binary, if it is not the one given by `--holdfast`.
    pub program: Option<PathBuf>,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of partitions, excluding the meta partition.
    pub partitions: u32,
    /// `KEY=VALUE` config overrides for all nodes.
    pub settings: Vec<String>,
    /// Additional environment variables for all nodes.
    pub variables: Vec<(&'static str, String)>,
    /// Whether to use TLS and require authorization.
    pub secure: bool,
}

impl Setup {
    /// A cluster with default settings.
    pub fn new(nodes: usize, partitions: u32) -> Setup {
        Setup {
            program: None,
            nodes,
            partitions,
            settings: Vec::new(),
            variables: Vec::new(),
            secure: false,
        }
    }
}

/// A running cluster. Dropping it kills its processes and deletes its data.
pub struct System {
    /// Client address of each node.
    pub endpoints: Vec<String>,
    /// Process ids, by node.
    pub pids: Vec<u32>,
    /// Directory that holds all of the cluster's data.
    pub dir: PathBuf,
    /// Direct child processes: the nodes themselves, or `holdfast dev`.
    children: Vec<Process>,
    base: u16,
}

impl System {
    /// Starts an empty cluster and waits until it serves.
    pub async fn start(options: &Options, kind: Kind) -> anyhow::Result<System> {
        match kind {
            Kind::Holdfast { partitions } => {
                System::start_holdfast(options, &Setup::new(NODES, partitions)).await
            }
            Kind::OtherBuild { which, partitions } => {
                let setup = Setup {
                    program: Some(options.beside[which].clone()),
                    ..Setup::new(NODES, partitions)
                };
                System::start_holdfast(options, &setup).await
            }
            Kind::Etcd { which } => System::start_etcd_members(options, which, NODES).await,
            Kind::Ceiling => {
                let (dir, base) = allocate_dir_and_port(options, "ceiling")?;
                let system = start_ceiling(dir, base)?;
                system.wait_serving(None).await?;
                Ok(system)
            }
        }
    }

    /// Starts an empty Holdfast cluster with this configuration and waits until it serves.
    pub async fn start_holdfast(options: &Options, setup: &Setup) -> anyhow::Result<System> {
        let (dir, base) = allocate_dir_and_port(options, "holdfast")?;
        let mut system = System {
            endpoints: Vec::new(),
            pids: Vec::new(),
            dir,
            children: Vec::new(),
            base,
        };
        system.run_holdfast(options, setup).await?;
        Ok(system)
    }

    /// Starts five controllers, and waits until each votes in every partition.
    pub async fn start_with_five_voters(options: &Options) -> anyhow::Result<System> {
        let setup = Setup::new(HIGH_REPLICATION_FACTOR, DEFAULT_PARTITIONS);
        let system = System::start_holdfast(options, &setup).await?;
        let cluster = holdfast_client::Client::new(&system.endpoints, holdfast_client::Options::default())?;
        cluster
            .set_replication(Some(HIGH_REPLICATION_FACTOR as u32), None)
            .await?;
        let replicated = START_WAIT.retry(async || {
            let survivability = cluster.status().await?.survivability.unwrap_or_default();
            ensure!(
                survivability.node_failures == 2,
                "partition {} has too few voters",
                survivability.limiting_partition
            );
            Ok(())
        });
        replicated.await?;
        Ok(system)
    }

    /// Starts an empty cluster of one of the `--etcd` binaries, and waits until it serves.
    pub async fn start_etcd_members(
        options: &Options,
        which: usize,
        members: usize,
    ) -> anyhow::Result<System> {
        let (dir, base) = allocate_dir_and_port(options, "etcd")?;
        let system = start_etcd(&options.etcd[which], members, dir, base, None)?;
        system.wait_serving(None).await?;
        Ok(system)
    }

    /// Starts an empty cluster of the first etcd with mutual TLS, and waits until it serves.
    pub async fn start_secure_etcd(options: &Options) -> anyhow::Result<System> {
        let (dir, base) = allocate_dir_and_port(options, "etcd")?;
        let authority = Authority::init(options, &dir)?;
        let system = start_etcd(&options.etcd[0], NODES, dir, base, Some(authority.etcd_flags()?))?;
        system
            .wait_serving(Some(&Tls::load(authority.files(tls::ADMIN))?))
            .await?;
        Ok(system)
    }

    /// Restarts Holdfast on the same data with a new configuration.
    pub async fn restart(&mut self, options: &Options, setup: &Setup) -> anyhow::Result<()> {
        self.terminate().await?;
        self.run_holdfast(options, setup).await
    }

    /// Address of a Holdfast node's metrics endpoint.
    pub fn http_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.base + node as u16 * 10 + 2)
    }

    /// Total CPU time that the nodes have used.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        self.pids.iter().map(|pid| process::cpu_seconds(*pid)).sum()
    }

    /// Stops the cluster gracefully and waits for it to exit.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.terminate().await
    }

    async fn terminate(&mut self) -> anyhow::Result<()> {
        for child in &self.children {
            child.signal(Signal::TERM)?;
        }
        for child in &mut self.children {
            let status = child.wait_exit(STOP_TIMEOUT).await?;
            status.context("timed out waiting for the cluster to stop")?;
        }
        Ok(())
    }

    /// Runs `holdfast dev`, and returns when all nodes serve.
    async fn run_holdfast(&mut self, options: &Options, setup: &Setup) -> anyhow::Result<()> {
        let log = self.dir.with_extension("log");
        self.children = vec![spawn_holdfast(options, setup, &self.dir, self.base, &log)?];
        let nodes = 0..setup.nodes as u16;
        self.endpoints = nodes
            .map(|node| format!("127.0.0.1:{}", self.base + node * 10))
            .collect();
        let ready = self.wait_ready(&log).await;
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        std::fs::remove_file(&log).with_context(|| format!("remove {}", log.display()))?;
        if let Err(error) = ready {
            // Stop gracefully, because killing `holdfast dev` would orphan its nodes.
            self.terminate().await?;
            return Err(error.context(format!("holdfast dev failed: {text}")));
        }
        let admin = Authority::of(options, &self.dir).files(tls::ADMIN);
        let admin = setup.secure.then(|| Tls::load(admin)).transpose()?;
        self.wait_serving(admin.as_ref()).await
    }

    /// Waits for the `ready` line of `holdfast dev` and reads the nodes' process ids.
    async fn wait_ready(&mut self, log: &Path) -> anyhow::Result<()> {
        let check = async || {
            if self.children[0].try_wait()?.is_some() {
                bail!("holdfast dev exited before it was ready");
            }
            let output = std::fs::read_to_string(log)?;
            Ok(output.lines().any(|line| line.starts_with("ready")).then_some(()))
        };
        START_WAIT
            .poll(check)
            .await?
            .context("timed out waiting for holdfast dev")?;
        self.pids.clear();
        for node in 1..=self.endpoints.len() {
            let path = self.dir.join(format!("node-{node}/pid"));
            let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
            self.pids.push(text.trim().parse().context("parse a pid")?);
        }
        Ok(())
    }

    async fn wait_serving(&self, tls: Option<&Tls>) -> anyhow::Result<()> {
        for endpoint in &self.endpoints {
            let served = START_WAIT.retry(async || put_once(endpoint, tls).await).await;
            served.with_context(|| format!("{endpoint} is not serving"))?;
        }
        Ok(())
    }
}

impl Drop for System {
    fn drop(&mut self) {
        self.children.clear();
        for pid in &self.pids {
            if process::is_running(*pid) && process::signal(*pid, Signal::KILL).is_err() {
                crate::progress(format!("cannot kill process {pid}"));
            }
        }
        if let Err(error) = std::fs::remove_dir_all(&self.dir) {
            crate::progress(format!("cannot remove {}: {error}", self.dir.display()));
        }
    }
}

async fn put_once(endpoint: &str, tls: Option<&Tls>) -> anyhow::Result<()> {
    let mut connection = Connection::open_with(endpoint, tls).await?;
    let put = connection.put(b"bench/ready".to_vec(), b"yes".to_vec());
    tokio::time::timeout(Duration::from_secs(5), put).await??;
    Ok(())
}

/// Finds a base port, below the ephemeral range, at which the ports of any cluster are free.
fn free_base_port() -> anyhow::Result<u16> {
    let first = 20_000 + (std::process::id() % 100) as u16 * 100;
    let free = |base: u16| {
        let ports = (0..MAX_NODES).flat_map(|node| (0..3).map(move |port| base + node * 10 + port));
        ports
            .map(|port| std::net::TcpListener::bind(("127.0.0.1", port)))
            .all(|bound| bound.is_ok())
    };
    (0..100)
        .map(|step| first + step * 23)
        .find(|base| free(*base))
        .context("no free ports")
}

/// Creates an empty data directory for a system and picks its base port.
fn allocate_dir_and_port(options: &Options, name: &str) -> anyhow::Result<(PathBuf, u16)> {
    let base = free_base_port()?;
    let dir = options
        .data_dir
        .join(format!("bench-{}-{name}-{base}", std::process::id()));
    let dir = std::path::absolute(dir).context("find the data directory")?;
    if dir.exists() {
        std::fs::remove_dir_all(&dir).context("clear the data directory")?;
    }
    std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    Ok((dir, base))
}

fn spawn_holdfast(
    options: &Options,
    setup: &Setup,
    dir: &Path,
    base: u16,
    log: &Path,
) -> anyhow::Result<Process> {
    let settings = setup
        .settings
        .iter()
        .flat_map(|setting| ["--set", setting.as_str()]);
    let program = setup.program.as_ref().unwrap_or(&options.holdfast);
    let mut command = Command::new(program);
    command
        .args(["dev", "--nodes", &setup.nodes.to_string()])
        .args(["--partitions", &setup.partitions.to_string()])
        .args(["--base-port", &base.to_string(), "--data-dir"])
        .arg(dir)
        .args(settings)
        .args(setup.secure.then_some("--secure"))
        .env("HOLDFAST_LOG_LEVEL", "warn")
        // A secure cluster saves a context, which must not end up in the user's file.
        .env("HOLDFAST_CONTEXTS", dir.join("contexts.toml"))
        .envs(setup.variables.iter().cloned());
    Ok(Process::start_logged(&mut command, log)?)
}

fn start_ceiling(dir: PathBuf, base: u16) -> anyhow::Result<System> {
    let program = std::env::current_exe().context("locate the current executable")?;
    let mut system = System {
        endpoints: Vec::new(),
        pids: Vec::new(),
        dir,
        children: Vec::new(),
        base,
    };
    for node in 0..NODES as u16 {
        let endpoint = format!("127.0.0.1:{}", base + node * 10);
        let child = Process::start(Command::new(&program).args([ceiling::SUBCOMMAND, &endpoint]))?;
        system.pids.push(child.id());
        system.children.push(child);
        system.endpoints.push(endpoint);
    }
    Ok(system)
}

fn start_etcd(
    program: &Path,
    members: usize,
    dir: PathBuf,
    base: u16,
    tls: Option<Vec<String>>,
) -> anyhow::Result<System> {
    let scheme = if tls.is_some() { "https" } else { "http" };
    let client = |node: u16| format!("{scheme}://127.0.0.1:{}", base + node * 10);
    let peer = |node: u16| format!("{scheme}://127.0.0.1:{}", base + node * 10 + 1);
    let nodes = 0..members as u16;
    let cluster: Vec<String> = nodes
        .clone()
        .map(|node| format!("n{node}={}", peer(node)))
        .collect();
    let mut children = Vec::new();
    let mut pids = Vec::new();
    for node in nodes.clone() {
        let mut command = Command::new(program);
        command
            .args([
                "--name",
                &format!("n{node}"),
                "--initial-cluster-state",
                "new",
                "--logger",
                "zap",
            ])
            .args(["--log-level", "error", "--initial-cluster", &cluster.join(",")])
            .args([
                "--auto-compaction-mode",
                "revision",
                "--auto-compaction-retention",
                HISTORY,
            ])
            .args(["--quota-backend-bytes", QUOTA_BYTES])
            .args([
                "--listen-client-urls",
                &client(node),
                "--advertise-client-urls",
                &client(node),
            ])
            .args([
                "--listen-peer-urls",
                &peer(node),
                "--initial-advertise-peer-urls",
                &peer(node),
            ])
            .args(tls.iter().flatten())
            .arg("--data-dir")
            .arg(dir.join(format!("node-{node}")))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let child = Process::start(&mut command)?;
        pids.push(child.id());
        children.push(child);
    }
    let endpoints = nodes
        .map(|node| format!("127.0.0.1:{}", base + node * 10))
        .collect();
    Ok(System {
        endpoints,
        pids,
        dir,
        children,
        base,
    })
}
