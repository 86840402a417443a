//! `holdfast dev`: a local cluster in which each node is a child process that can be killed separately.

use crate::command::init;
use crate::context::Context;
use crate::dev::child;
use crate::dev::plan::{DEFAULT_BASE_PORT, NODES_MAX, NodePlan, Plan};
use crate::dev::ready::{self, Readiness};
use crate::dev::{schedule, secure};
use crate::failure::{Failure, Result};
use crate::output::print;
use crate::progress::{NOTICE_INTERVAL, PROGRESS_DELAY};
use crate::{logging, process};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast dev                                    three controllers, three partitions, ports from 2379
  holdfast dev --nodes 1 --data-dir /tmp/one
  holdfast dev --secure                           with TLS, authorization and encrypted snapshots
  kill -9 $(cat holdfast-dev/node-2/pid)          kill a node; dev prints how to restart it

Node i (from 1) listens on 127.0.0.1: for clients on port BASE + 10(i-1), for peers on the next port, and for metrics,
health checks and the console on the one after that. A line starting with `ready` is printed to stdout once every
partition has a leader and, if all nodes are running, all its replicas. From then on three nodes tolerate one failure.
Ctrl-C stops all nodes. Starting again with the same directory keeps the data.

--secure creates a CA and certificates in DIR/tls, a keyring in DIR/keyring, and a context for the administrator, which
it does not make current. Issue further certificates with `holdfast tls issue --dir DIR/tls`. A directory keeps the mode
of its first run.")]
pub struct Args {
    /// Number of controllers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    pub nodes: u16,
    /// Initial number of data partitions, which turns automatic splits and merges off [default: one per controller]
    #[arg(long, value_parser = clap::value_parser!(u32)
        .range(1..=i64::from(types::limits::PARTITIONS)))]
    pub partitions: Option<u32>,
    /// Directory for the data, logs and snapshots of all nodes
    #[arg(long, default_value = "holdfast-dev", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Client port of node 1
    #[arg(long, default_value_t = DEFAULT_BASE_PORT, value_name = "PORT")]
    pub base_port: u16,
    /// Require TLS and authorization, and encrypt secrets and snapshots
    #[arg(long)]
    pub secure: bool,
    /// Restart a node whenever its process exits
    #[arg(long)]
    pub restart: bool,
    /// Set a configuration key on all nodes, such as raft.heartbeat_ms=200; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
}

/// Time between SIGTERM and SIGKILL.
const STOP_LIMIT: Duration = Duration::from_secs(15);
/// Interval between checks of log file sizes.
const HOUSEKEEPING: Duration = Duration::from_secs(20);
/// Interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long `ready` waits for replicas once all partitions have leaders. A new cluster starts with all replicas
/// on node 1, so killing that node before they are copied would stop the cluster.
const REPLICAS_LIMIT: Duration = Duration::from_secs(60);
/// Bounds of the backoff before a node is restarted.
const RESTART_MIN: Duration = Duration::from_secs(1);
const RESTART_MAX: Duration = Duration::from_secs(30);

/// An event in the supervisor loop.
enum Event {
    Ended {
        index: u16,
        pid: u32,
        status: ExitStatus,
    },
    Restart {
        index: u16,
    },
    NotReady(String),
    Ready {
        under_replicated: u32,
    },
    Housekeeping,
    Stop(&'static str),
}

struct Dev {
    plan: Plan,
    /// Whether this run created the cluster.
    is_new: bool,
    restart: bool,
    /// PIDs by node index.
    running: BTreeMap<u16, u32>,
    /// Restart backoff by node index.
    backoffs: BTreeMap<u16, holdfast_client::Backoff>,
    sender: mpsc::Sender<Event>,
    readiness_task: Option<tokio::task::JoinHandle<()>>,
    ready: bool,
}

/// Runs the cluster until a signal.
pub async fn run(args: Args) -> Result {
    logging::start_plain()?;
    logging::abort_on_panic();
    let (sender, mut receiver) = mpsc::channel(64);
    listen_for_signals(sender.clone())?;
    let (plan, is_new) = prepare(&args)?;
    let mut dev = Dev {
        plan,
        is_new,
        restart: args.restart,
        running: BTreeMap::new(),
        backoffs: BTreeMap::new(),
        sender,
        readiness_task: None,
        ready: false,
    };
    if let Err(failure) = dev.start_all() {
        dev.stop(&mut receiver).await;
        return Err(failure);
    }
    let outcome = loop {
        let event = match timeout(HOUSEKEEPING, receiver.recv()).await {
            Ok(Some(event)) => event,
            Ok(None) | Err(_) => Event::Housekeeping,
        };
        match dev.handle(event) {
            Ok(true) => {}
            Ok(false) => break Ok(()),
            Err(failure) => break Err(failure),
        }
    };
    dev.stop(&mut receiver).await;
    outcome
}

fn listen_for_signals(sender: mpsc::Sender<Event>) -> Result {
    let kinds = [
        (SignalKind::interrupt(), "Ctrl-C"),
        (SignalKind::terminate(), "SIGTERM"),
        (SignalKind::hangup(), "SIGHUP"),
    ];
    for (kind, name) in kinds {
        let mut stream = signal(kind)
            .map_err(|error| Failure::failed(format!("cannot install a signal handler: {error}")))?;
        let sender = sender.clone();
        tokio::spawn(async move {
            while stream.recv().await.is_some() {
                if sender.send(Event::Stop(name)).await.is_err() {
                    return;
                }
            }
        });
    }
    Ok(())
}

/// Prepares directories, ports and configuration, and initializes node 1 on the first run. Also returns whether
/// the cluster is new.
fn prepare(args: &Args) -> Result<(Plan, bool)> {
    let shown = args.data_dir.display();
    let dir = std::fs::create_dir_all(&args.data_dir)
        .and_then(|()| args.data_dir.canonicalize())
        .map_err(|error| Failure::failed(format!("cannot use directory {shown}: {error}")))?;
    let partitions = args.partitions.or_else(|| Plan::remembered_partitions(&dir));
    let partitions = partitions.unwrap_or(u32::from(args.nodes));
    let mut plan = Plan::new(&dir, args.nodes, partitions, args.base_port)?;
    plan.secure = args.secure;
    for node in &plan.nodes {
        node.check_ports().map_err(|failure| match running(node) {
            Some(pid) => Failure::failed(format!(
                "node {} of {shown} is already running as process {pid}",
                node.index
            ))
            .with_hint(format!("stop it first: kill {pid}")),
            None => failure,
        })?;
    }
    plan.remember()?;
    let first = &plan.nodes[0];
    let is_new = !first.data().join("identity").exists();
    secure::prepare(&plan, is_new)?;
    plan.write_configs(&args.settings)?;
    if is_new {
        let partitioning = node::identity::Partitioning::named_or(args.partitions, plan.partitions);
        let identity = init::create(&first.data(), partitioning)?;
        eprintln!("new cluster {} in {shown}", identity.cluster);
    }
    Ok((plan, is_new))
}

/// The PID of a running node, whichever program started it.
fn running(node: &NodePlan) -> Option<u32> {
    process::read_pid(&node.pid()).filter(|pid| process::is_running_with(*pid, &node.config()))
}

impl Dev {
    fn start_all(&mut self) -> Result {
        for node in self.plan.nodes.clone() {
            self.start(&node)?;
            let index = node.index;
            let pid = self.running[&node.index];
            eprintln!(
                "node {index}: process {pid}, clients {}, log {}",
                node.client(),
                node.log().display()
            );
        }
        self.poll_until_ready();
        Ok(())
    }

    fn start(&mut self, node: &NodePlan) -> Result {
        let index = node.index;
        let (pid, mut child) = child::spawn(node)?;
        self.running.insert(index, pid);
        let sender = self.sender.clone();
        tokio::spawn(async move {
            if let Ok(status) = child.wait().await {
                let _ = sender.send(Event::Ended { index, pid, status }).await;
            }
        });
        Ok(())
    }

    /// Starts a task that polls the running nodes until the cluster is ready, unless it already was.
    fn poll_until_ready(&mut self) {
        if let Some(task) = self.readiness_task.take() {
            task.abort();
        }
        if self.ready || self.running.is_empty() {
            return;
        }
        let nodes = self
            .plan
            .nodes
            .iter()
            .filter(|node| self.running.contains_key(&node.index));
        // Unlike the administrator's certificate, a controller's cannot have been revoked.
        let mut connection = secure::connection(&self.plan, &self.plan.nodes[0].name());
        connection.endpoints = nodes.map(NodePlan::client).collect();
        self.readiness_task = Some(tokio::spawn(poll(connection, self.is_new, self.sender.clone())));
    }

    /// Handles one event. Returns false to stop.
    fn handle(&mut self, event: Event) -> Result<bool> {
        match event {
            Event::Ended { index, pid, status } => self.ended(index, pid, status)?,
            Event::Restart { index } => {
                let node = self.plan.nodes[usize::from(index) - 1].clone();
                match running(&node) {
                    Some(pid) => eprintln!("node {index} was already restarted externally as process {pid}"),
                    None => {
                        self.start(&node)?;
                        eprintln!("node {index}: restarted as process {}", self.running[&index]);
                        self.poll_until_ready();
                    }
                }
            }
            Event::NotReady(reason) => eprintln!("waiting: {reason}"),
            Event::Ready { under_replicated } => self.announce(under_replicated)?,
            Event::Housekeeping => {
                for node in &self.plan.nodes {
                    child::rotate(&node.log());
                }
            }
            Event::Stop(name) => {
                eprintln!("{name}: stopping {} nodes", self.running.len());
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn ended(&mut self, index: u16, pid: u32, status: ExitStatus) -> Result {
        self.running.remove(&index);
        let node = self.plan.nodes[usize::from(index) - 1].clone();
        process::remove_pid(&node.pid(), pid);
        eprintln!("node {index} (process {pid}) {}", child::ending(status));
        if status.code().is_some_and(|code| code != 0) {
            eprint!("{}", child::tail(&node.log(), 5));
        }
        if self.restart {
            let pause = self
                .backoffs
                .entry(index)
                .or_insert(holdfast_client::Backoff::new(RESTART_MIN, RESTART_MAX))
                .next_delay();
            let sender = self.sender.clone();
            tokio::spawn(async move {
                sleep(pause).await;
                let _ = sender.send(Event::Restart { index }).await;
            });
        } else {
            let command: Vec<String> = node
                .arguments()
                .iter()
                .map(|part| part.display().to_string())
                .collect();
            let program =
                std::env::current_exe().map_or("holdfast".to_owned(), |path| path.display().to_string());
            eprintln!(
                "node {index}: restart it with\n    {program} {}",
                command.join(" ")
            );
        }
        if self.running.is_empty() && !self.ready && !self.restart {
            return Err(
                Failure::failed("all nodes exited").with_hint("the last lines of their logs are above")
            );
        }
        self.poll_until_ready();
        Ok(())
    }

    fn announce(&mut self, under_replicated: u32) -> Result {
        if self.ready {
            return Ok(());
        }
        self.ready = true;
        if under_replicated > 0 {
            eprintln!("{under_replicated} partitions are still under-replicated");
        }
        if self.plan.secure {
            secure::announce(&self.plan);
        } else if self.plan.nodes[0].client_port != DEFAULT_BASE_PORT {
            eprintln!(
                "connect with: export HOLDFAST_ENDPOINTS={}",
                self.plan.endpoints()
            );
        }
        if let Some(url) = self.plan.console_url() {
            eprintln!("console: {url}");
            if self.plan.secure {
                eprintln!("a token for its login: holdfast auth token create console --role admin");
            }
        }
        print_in_background(format!(
            "ready: {} controller{}, {} partitions, endpoints {}",
            self.running.len(),
            if self.running.len() == 1 { "" } else { "s" },
            self.plan.partitions,
            self.plan.endpoints()
        ))
    }

    /// Stops all nodes, including those that were restarted manually.
    async fn stop(&mut self, receiver: &mut mpsc::Receiver<Event>) {
        if let Some(task) = self.readiness_task.take() {
            task.abort();
        }
        for node in &self.plan.nodes {
            if let (false, Some(pid)) = (self.running.contains_key(&node.index), running(node)) {
                self.running.insert(node.index, pid);
            }
        }
        for pid in self.running.values() {
            let _ = process::signal(*pid, process::TERMINATE);
        }
        let end = Instant::now() + STOP_LIMIT;
        while !self.running.is_empty() {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            match timeout(left.min(POLL_INTERVAL), receiver.recv()).await {
                Ok(Some(Event::Ended { index, pid, status })) => self.exited(index, pid, Some(status)),
                Ok(Some(Event::Stop(_))) => {
                    eprintln!("killing {} nodes", self.running.len());
                    break;
                }
                Ok(_) | Err(_) => self.sweep(),
            }
        }
        for (index, pid) in std::mem::take(&mut self.running) {
            eprintln!("node {index} (process {pid}) did not stop in time; killing it");
            let _ = process::signal(pid, process::KILL);
        }
    }

    /// Detects the exit of nodes that are not child processes, for which no event arrives.
    fn sweep(&mut self) {
        let exited: Vec<(u16, u32)> = self
            .plan
            .nodes
            .iter()
            .filter_map(|node| Some((node, *self.running.get(&node.index)?)))
            .filter(|(node, pid)| !process::is_running_with(*pid, &node.config()))
            .map(|(node, pid)| (node.index, pid))
            .collect();
        for (index, pid) in exited {
            self.exited(index, pid, None);
        }
    }

    fn exited(&mut self, index: u16, pid: u32, status: Option<ExitStatus>) {
        if self.running.get(&index) != Some(&pid) {
            return;
        }
        self.running.remove(&index);
        process::remove_pid(&self.plan.nodes[usize::from(index) - 1].pid(), pid);
        let exit_reason = status.map_or("stopped".to_owned(), child::ending);
        eprintln!("node {index} (process {pid}) {exit_reason}");
    }
}

/// Prints to stdout on another thread, so that a stalled or full stdout does not affect the cluster.
fn print_in_background(text: String) -> Result {
    let printing = std::thread::Builder::new().spawn(move || {
        // Keep the order of lines on a terminal.
        logsink::flush();
        if let Err(failure) = print(&text) {
            eprintln!("{text}\nwarning: {failure}");
        }
    });
    let failed = |error| Failure::failed(format!("cannot start a thread: {error}"));
    printing.map(drop).map_err(failed)
}

async fn poll(connection: Context, is_new: bool, sender: mpsc::Sender<Event>) {
    let mut report = Instant::now() + PROGRESS_DELAY;
    let mut has_leaders_since = None;
    loop {
        let reason = match ready::poll(&connection).await {
            Readiness::HasLeaders {
                under_replicated,
                all_running,
            } => {
                let has_leaders_since = has_leaders_since.get_or_insert_with(Instant::now);
                if under_replicated == 0 || !all_running || has_leaders_since.elapsed() >= REPLICAS_LIMIT {
                    if is_new {
                        schedule::begin(&connection).await;
                    }
                    let _ = sender.send(Event::Ready { under_replicated }).await;
                    return;
                }
                format!("{under_replicated} partitions are under-replicated")
            }
            Readiness::No(reason) => {
                has_leaders_since = None;
                reason
            }
        };
        if Instant::now() >= report {
            report = Instant::now() + NOTICE_INTERVAL;
            let _ = sender.send(Event::NotReady(reason)).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}
