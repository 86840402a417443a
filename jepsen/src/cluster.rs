//! The cluster under test: its hosts, its controllers, and access to them through the operator CLI.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use holdfast_client::{Client, Credentials, Options};
use serde_json::Value;
use tokio::task::JoinHandle;
use workload::entities;

use crate::clock::WallClock;
use crate::common::CommonOptions;
use crate::controller::{Controller, ProcessExit};
use crate::disk::Disk;
use crate::hosts::Hosts;
use crate::member::MemberHost;
use crate::repository::Repository;
use crate::security::Security;
use crate::shape::ClusterShape;
use crate::store::Store;
use crate::system;

/// Request timeout passed to the CLI.
const CLI_REQUEST_TIMEOUT: &str = "2s";
/// Seconds after which a CLI process is killed.
const CLI_PROCESS_TIMEOUT_S: &str = "6";
/// The distance between a host's successive peer ports, which keeps them clear of its other ports.
const PEER_PORT_STEP: u16 = 2;

/// The cluster under test.
pub struct Cluster {
    /// Its size and settings.
    pub shape: ClusterShape,
    /// The hosts and the network between them.
    pub hosts: Hosts,
    /// Controllers, indexed by host position.
    pub controllers: Vec<Controller>,
    /// The members of the `entities` workload, once they are started.
    pub members: Vec<MemberHost>,
    /// Number of partitions, excluding the meta partition.
    pub partitions: u32,
    /// The shared snapshot repository.
    pub repository: Repository,
    /// Number of drains that have not healed.
    pub active_drains: u32,
    /// Drained nodes that still have to be undrained.
    pub drained: Vec<u64>,
    /// Wiped and destroyed nodes, each with the task that removes it from the cluster.
    pub removals: Vec<(u64, JoinHandle<()>)>,
    /// Set in a secure run.
    pub security: Option<Security>,
    binary: PathBuf,
}

impl Cluster {
    /// Creates the hosts and starts a new cluster on them.
    pub fn start(
        common: &CommonOptions,
        shape: ClusterShape,
        partitions: u32,
        seed: u64,
        binary: &Path,
        store: &Store,
        skew_clocks: bool,
    ) -> Result<Cluster> {
        let nodes = shape.nodes as usize;
        let hosts = Hosts::new(seed, nodes, shape.members)?;
        let addresses: Vec<String> = (0..nodes).map(|position| hosts.address(position)).collect();
        let repository = Repository::new(&store.disks(), common.disk_bytes)?;
        let security = shape.secure.then(|| Security::init(binary)).transpose()?;
        let mut controllers = Vec::new();
        for position in 0..nodes {
            let id = position as u64 + 1;
            let disk = Disk::new(&store.disks(), id, seed, common.disk_bytes)?;
            let clock = WallClock::new(&store.disks(), id, skew_clocks)?;
            let logs = store.logs();
            let mut controller = Controller::new(position, &addresses, binary, &logs, disk, clock, shape);
            controller.repository = repository.url();
            if let Some(security) = &security {
                controller.variables = security.controller(&format!("node-{id}"), &addresses[position])?;
            }
            controllers.push(controller);
        }
        controllers[0].init_cluster(partitions)?;
        let mut cluster = Cluster {
            shape,
            hosts,
            controllers,
            members: Vec::new(),
            partitions,
            repository,
            active_drains: 0,
            drained: Vec::new(),
            removals: Vec::new(),
            security,
            binary: binary.to_owned(),
        };
        for controller in &mut cluster.controllers {
            controller.start()?;
        }
        Ok(cluster)
    }

    /// Starts a member on each host for one. Their service must exist.
    pub fn start_members(&mut self, logs: &Path) -> Result<()> {
        let variables = self
            .security
            .as_ref()
            .map(|_| Security::variables(entities::NAME));
        for port in self.hosts.clients() + 1..self.hosts.ports() {
            let variables = variables.clone().unwrap_or_default();
            self.members
                .push(MemberHost::new(port, self.endpoints(), variables, logs)?);
        }
        Ok(())
    }

    /// Client address (`host:port`) of each controller.
    pub fn endpoints(&self) -> Vec<String> {
        self.controllers.iter().map(Controller::endpoint).collect()
    }

    /// The credentials with which the harness administers the cluster.
    pub fn admin(&self) -> Credentials {
        self.security.as_ref().map(Security::admin).unwrap_or_default()
    }

    /// A client with those credentials.
    pub fn operator(&self) -> Result<Client> {
        Client::with_credentials(self.endpoints(), Options::default(), self.admin())
            .context("cannot create a client")
    }

    /// Positions of controllers that have a process.
    pub fn running(&self) -> Vec<usize> {
        self.positions_where(Controller::is_running)
    }

    /// Positions of controllers that have a process which is not paused.
    pub fn active(&self) -> Vec<usize> {
        self.positions_where(Controller::is_active)
    }

    fn positions_where(&self, predicate: impl Fn(&Controller) -> bool) -> Vec<usize> {
        let all = self.controllers.iter().enumerate();
        all.filter(|(_, controller)| predicate(controller))
            .map(|(at, _)| at)
            .collect()
    }

    /// Returns the processes that have exited without being killed since the last call, with their positions.
    pub fn take_exits(&mut self) -> Result<Vec<(usize, ProcessExit)>> {
        let mut exits = Vec::new();
        for (at, controller) in self.controllers.iter_mut().enumerate() {
            exits.extend(controller.take_exits()?.into_iter().map(|end| (at, end)));
        }
        Ok(exits)
    }

    /// Runs a CLI command against one controller and parses its JSON output.
    pub fn run_cli(&self, position: usize, args: &[&str]) -> Result<Value> {
        let endpoint = self.controllers[position].endpoint();
        let binary = self.binary.to_string_lossy();
        // Some commands follow the progress of an operation for longer than the request timeout.
        let mut arguments = vec![CLI_PROCESS_TIMEOUT_S, &binary];
        arguments.extend([
            "--endpoints",
            &endpoint,
            "-o",
            "json",
            "--timeout",
            CLI_REQUEST_TIMEOUT,
        ]);
        let credentials = self
            .security
            .as_ref()
            .map(Security::admin_flags)
            .unwrap_or_default();
        arguments.extend(credentials.iter().map(String::as_str));
        arguments.extend_from_slice(args);
        let output = system::run("timeout", &arguments)?;
        serde_json::from_str(&output).with_context(|| format!("CLI output is not JSON: {output}"))
    }

    /// Tries to undrain the drained nodes. Those that fail stay in `drained` for the next attempt.
    pub fn undrain(&mut self) {
        let active = self.active();
        let mut drained = std::mem::take(&mut self.drained);
        // Skip nodes that have been wiped since: their ids are never used again.
        drained.retain(|node| self.position(*node).is_some());
        drained.retain(|node| {
            let args = ["nodes", "undrain", &node.to_string()];
            !active
                .iter()
                .any(|position| self.run_cli(*position, &args).is_ok())
        });
        self.drained = drained;
    }

    /// Position of a partition's leader, according to the first active node that reports one.
    pub fn leader(&self, partition: u32) -> Option<usize> {
        let partition = partition.to_string();
        self.active().into_iter().find_map(|position| {
            let output = self.run_cli(position, &["partitions", "list", &partition]).ok()?;
            self.position(output["partitions"][0]["leader_node"].as_u64()?)
        })
    }

    /// Position of the node with this id.
    fn position(&self, node: u64) -> Option<usize> {
        let mut all = self.controllers.iter();
        all.position(|controller| controller.node == node)
    }

    /// Assigns the next unused node id to a wiped controller. Returns the old and the new id.
    pub fn assign_new_node_id(&mut self, position: usize) -> (u64, u64) {
        let ids = self.controllers.iter().map(|controller| controller.node);
        // The highest id ever assigned is always in use, because an id is only replaced by a higher one.
        let new = ids.max().unwrap_or_default() + 1;
        let old = std::mem::replace(&mut self.controllers[position].node, new);
        self.controllers[position].replaces = None;
        (old, new)
    }

    /// Gives a controller that is down a peer address that no node has had.
    pub fn change_peer_port(&mut self, position: usize) {
        self.controllers[position].peer_port += PEER_PORT_STEP;
        let addresses: Vec<String> = self.controllers.iter().map(Controller::peer_address).collect();
        for (at, controller) in self.controllers.iter_mut().enumerate() {
            controller.join.clone_from(&addresses);
            controller.join.remove(at);
        }
    }
}
