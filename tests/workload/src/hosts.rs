//! Simulated hosts that run real agents. Until they are healed, their agents are killed, their instances
//! exit, and they lose their connections to controllers, alone or with their whole site.

mod directories;
pub(crate) mod driver;
mod fencing;
mod network;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use agent::{CommandRunner, Config, Drivers};
use checker::starts::Start;
use env::{Blocking, Env, Net};
use parking_lot::Mutex;
use proto::driver::LaunchRequest;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::client::{Client, ClientContext};
pub use directories::Directory;
use driver::{Effects, FakeDriver};
use fencing::FencingCheck;
use network::{InstanceNet, PartitionableNet};

/// The interval at which the hosts' disks are checked for erased data and for lowered fencing tokens.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);
/// The name of the fake driver.
pub const DRIVER: &str = "table";
/// One in this many outages lasts long enough for instances to be rescheduled.
const LONG_OUTAGE_ONE_IN: u64 = 4;
/// The range of durations of a long outage, in milliseconds.
const LONG_OUTAGE_MS: (u64, u64) = (5000, 20_000);
/// The number of zones. Each spans all sites, so that neither kind of budget implies the other.
const ZONES: u64 = 2;

/// Numbers the temporary directories of this process. Random names would consume entropy and make a
/// simulation nondeterministic.
static NEXT_DIR_ID: AtomicU64 = AtomicU64::new(0);

/// What agents have done that they must never do, such as exit by themselves.
type Violations = Arc<Mutex<Vec<String>>>;

/// Describes the hosts of one workload.
#[derive(Clone)]
pub struct Pool {
    /// The prefix of the hosts' names, and the value of their label. See [`labels`].
    pub name: &'static str,
    /// The number of hosts.
    pub size: u64,
    /// The longest interval between two faults of one kind on one host, in milliseconds.
    pub max_fault_gap_ms: u64,
    /// The sites to which the hosts are assigned in turn. Without any, hosts have no site and no zone.
    pub sites: &'static [&'static str],
    /// What the instances run. Without a program, they do nothing.
    pub program: Option<Arc<dyn Program>>,
}

/// Returns the labels that select a pool's hosts. Several workloads can share a cluster.
pub fn labels(pool: &str) -> BTreeMap<String, String> {
    BTreeMap::from([("pool".to_owned(), pool.to_owned())])
}

/// Simulates the processes, role probes and hooks of one service.
pub trait Program: CommandRunner {
    /// Called when an instance starts.
    fn started(&self, request: &LaunchRequest);
    /// Called when the driver ends an instance, which may have exited already.
    fn exited(&self, instance: u64, cause: Exit);
    /// Whether an agent can connect to this address of an instance.
    fn accepts(&self, _address: &str) -> bool {
        false
    }
}

/// Why an instance exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Its agent stopped it.
    Stopped,
    /// Its process was killed.
    Killed,
    /// Its host lost power.
    PowerLoss,
}

/// All hosts of a workload. Dropping this stops them.
pub struct Hosts {
    hosts: Vec<Host>,
    effects: Arc<Effects>,
    env: Env,
    healed: Arc<AtomicBool>,
    violations: Violations,
    _tasks: Vec<AbortOnDropHandle<()>>,
    _dir: TempDir,
}

impl Hosts {
    /// Starts the hosts. Each agent is configured with all controllers.
    pub fn start(client: &Client, pool: &Pool) -> std::io::Result<Hosts> {
        let dir = create_temp_dir()?;
        let effects = Arc::<Effects>::default();
        effects.directories.lock().clock_lead_ms = client.context.clock_lead_ms.clone();
        let violations = Violations::default();
        let healed = Arc::new(AtomicBool::new(client.context.fault_free));
        let mut hosts = Vec::new();
        let mut tasks = Vec::new();
        let mut site_nets = Vec::new();
        for _ in pool.sites {
            let net = PartitionableNet::over(&client.context.env.net);
            let outages = cut_off_site(net.clone(), client.clone(), pool.max_fault_gap_ms, healed.clone());
            tasks.push(AbortOnDropHandle::new(tokio::spawn(outages)));
            site_nets.push(net as Arc<dyn Net>);
        }
        let mut sites = pool.sites.iter().zip(&site_nets).cycle();
        for number in 1..=pool.size {
            let mut context = client.context.clone();
            let site = sites.next();
            if let Some((_, net)) = site {
                context.env.net = net.clone();
            }
            let mut host = Host {
                healed: healed.clone(),
                violations: violations.clone(),
                ..Host::new(number, pool, &context, dir.path(), &effects)
            };
            if let Some((site, _)) = site {
                let labels = [
                    ("site", (*site).to_owned()),
                    ("zone", format!("zone-{}", number % ZONES)),
                ];
                host.config
                    .labels
                    .extend(labels.map(|(name, value)| (name.to_owned(), value)));
            }
            if let Some(identity) = &client.context.identity {
                host.config.credentials = (identity.agents)(&host.config.name)?;
            }
            hosts.push(host.clone());
            tasks.push(AbortOnDropHandle::new(tokio::spawn(
                host.clone().inject_partitions(),
            )));
            tasks.push(AbortOnDropHandle::new(tokio::spawn(host.run_agents())));
        }
        let env = client.context.env.clone();
        let fencing = hosts.iter().map(|host| FencingCheck::new(&host.config)).collect();
        let scans = scan_disks(effects.clone(), fencing, violations.clone(), env.clone());
        tasks.push(AbortOnDropHandle::new(tokio::spawn(scans)));
        Ok(Hosts {
            hosts,
            effects,
            env,
            healed,
            violations,
            _tasks: tasks,
            _dir: dir,
        })
    }

    /// Stops injecting host faults.
    pub fn heal(&self) {
        self.healed.store(true, Ordering::Relaxed);
    }

    /// Returns the service, instance and start number of each running instance. Fails if any agent has exited
    /// by itself or accepted stale assignments.
    pub fn running(&self) -> Result<Vec<(u32, u64, u64)>, String> {
        let violations = self.violations.lock();
        if !violations.is_empty() {
            return Err(violations.join("; "));
        }
        let running = self.hosts.iter().flat_map(|host| host.instances.running());
        Ok(running.collect())
    }

    /// Returns all starts so far.
    pub fn starts(&self) -> Vec<Start> {
        self.effects.starts.lock().clone()
    }

    /// Returns all data directories so far, including the erased ones.
    pub fn directories(&self) -> Vec<Directory> {
        let mut directories = self.effects.directories.lock();
        directories.scan(self.env.clock.now().as_nanos() as u64);
        directories.all()
    }

    /// Kills the processes with this instance id.
    pub fn kill(&self, instance: u64) {
        for host in &self.hosts {
            host.instances.kill(Exit::Killed, |id| id == instance);
        }
    }

    /// Kills a host's agent and keeps it down, or lets it start again. Hosts are numbered from 1.
    pub fn set_agent_down(&self, number: u64, is_down: bool) {
        self.hosts[number as usize - 1]
            .is_agent_down
            .send_replace(is_down);
    }

    /// Cuts or restores the link between a host and a controller.
    pub fn set_link_down(&self, number: u64, controller: &str, is_down: bool) {
        let net = &self.hosts[number as usize - 1].net;
        if is_down {
            net.disconnect(controller);
        } else {
            net.reconnect(controller);
        }
    }
}

/// Repeatedly partitions all hosts of a site from all controllers, until the hosts are healed.
async fn cut_off_site(net: Arc<PartitionableNet>, client: Client, max_gap_ms: u64, healed: Arc<AtomicBool>) {
    let ClientContext { env, endpoints, .. } = &client.context;
    let sleep =
        |(low_ms, high_ms)| tokio::time::sleep(Duration::from_millis(env.rng.between(low_ms, high_ms)));
    loop {
        sleep((1000, max_gap_ms)).await;
        if healed.load(Ordering::Relaxed) {
            return;
        }
        endpoints.iter().for_each(|address| net.disconnect(address));
        sleep(LONG_OUTAGE_MS).await;
        endpoints.iter().for_each(|address| net.reconnect(address));
    }
}

async fn scan_disks(effects: Arc<Effects>, mut fencing: Vec<FencingCheck>, violations: Violations, env: Env) {
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        effects.directories.lock().scan(env.clock.now().as_nanos() as u64);
        violations
            .lock()
            .extend(fencing.iter_mut().flat_map(FencingCheck::scan));
    }
}

fn create_temp_dir() -> std::io::Result<TempDir> {
    let number = NEXT_DIR_ID.fetch_add(1, Ordering::Relaxed);
    let name = format!("holdfast-hosts-{}-{number}", std::process::id());
    // Remove anything left by an earlier process with the same pid.
    let _ = fs::remove_dir_all(std::env::temp_dir().join(&name));
    tempfile::Builder::new().prefix(&name).rand_bytes(0).tempdir()
}

/// One host.
#[derive(Clone)]
struct Host {
    config: Config,
    pool: Pool,
    env: Env,
    controllers: Vec<String>,
    net: Arc<PartitionableNet>,
    instances: Arc<FakeDriver>,
    is_agent_down: watch::Sender<bool>,
    healed: Arc<AtomicBool>,
    violations: Violations,
}

impl Host {
    fn new(number: u64, pool: &Pool, context: &ClientContext, dir: &Path, effects: &Arc<Effects>) -> Host {
        let reach = PartitionableNet::over(&context.env.net);
        let env = Env {
            net: Arc::new(InstanceNet {
                net: reach.clone(),
                pool: pool.clone(),
            }),
            // Inline I/O ensures that a killed agent leaves no write that completes later.
            blocking: Blocking::Inline,
            ..context.env.clone()
        };
        let name = format!("{}-{number}", pool.name);
        Host {
            config: Config {
                address: name.clone(),
                name,
                labels: labels(pool.name),
                data_dir: dir.join(number.to_string()),
                controllers: context.endpoints.clone(),
                cpu_milli: 1_000_000,
                memory_bytes: 1 << 40,
                inherit: Vec::new(),

                ..Config::default()
            },
            instances: FakeDriver::new(number, &env, effects, pool.program.clone()),
            pool: pool.clone(),
            env,
            controllers: context.endpoints.clone(),
            net: reach,
            is_agent_down: watch::Sender::default(),
            healed: Arc::default(),
            violations: Arc::default(),
        }
    }

    fn is_healed(&self) -> bool {
        self.healed.load(Ordering::Relaxed)
    }

    /// Sleeps for a random time in the given range.
    async fn sleep_between(&self, low_ms: u64, high_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.env.rng.between(low_ms, high_ms))).await;
    }

    /// Sleeps for the duration of one outage.
    async fn outage(&self) {
        match self.env.rng.between(0, LONG_OUTAGE_ONE_IN) {
            0 => self.sleep_between(LONG_OUTAGE_MS.0, LONG_OUTAGE_MS.1).await,
            _ => self.sleep_between(10, 2000).await,
        }
    }

    /// Repeatedly runs and kills the agent. Some kills also take down all instances on the host.
    async fn run_agents(self) {
        let mut is_down = self.is_agent_down.subscribe();
        loop {
            // The sender is a part of this host, so it is never dropped.
            let _ = is_down.wait_for(|is_down| !is_down).await;
            let killed = async {
                self.sleep_between(500, self.pool.max_fault_gap_ms).await;
                while self.is_healed() {
                    self.sleep_between(1000, 1001).await;
                }
            };
            tokio::select! {
                ended = self.run_agent() => {
                    self.violations.lock().push(format!("agent on {} exited: {ended:?}", self.config.name));
                }
                () = killed => {}
                _ = is_down.wait_for(|is_down| *is_down) => continue,
            }
            if self.env.rng.between(0, 3) == 0 {
                self.instances.kill(Exit::PowerLoss, |_| true);
            }
            self.outage().await;
        }
    }

    async fn run_agent(&self) -> Result<(), agent::Error> {
        let drivers = Drivers::from([(DRIVER.to_owned(), self.instances.clone() as _)]);
        let config = self.config.clone();
        let env = self.env.clone();
        let never = std::future::pending();
        match self.pool.program.clone() {
            Some(program) => agent::run_with_runner(config, env, drivers, program, never).await,
            None => agent::run_with(config, env, drivers, never).await,
        }
    }

    /// Periodically partitions the host from some or all controllers.
    async fn inject_partitions(self) {
        while !self.is_healed() {
            self.sleep_between(1000, self.pool.max_fault_gap_ms).await;
            let most = self.env.rng.between(1, self.controllers.len() as u64 + 1);
            let is_lost = |_: &&String| self.env.rng.between(0, self.controllers.len() as u64) < most;
            let lost: Vec<&String> = self.controllers.iter().filter(is_lost).collect();
            lost.iter().for_each(|address| self.net.disconnect(address));
            self.outage().await;
            lost.iter().for_each(|address| self.net.reconnect(address));
        }
    }
}
