//! The workloads that destroy controllers for good, while the run's other faults continue.
//!
//! `survival` checks *Honesty*: every failure that `status` calls survivable is survivable. It repeats these steps:
//!
//! ```text
//! read status -> destroy what may fail -> write to every partition -> maybe: await repairs, join replacements, remove nodes
//! ```
//!
//! A round may leave its victims dead, so that the next one reads the status of a weakened cluster, or of one under repair.
//!
//! `recovery` instead destroys a majority of one data partition, and recovers whatever then refuses writes.
//!
//! These act on hosts, so they take the place of the run's fault phase instead of running as clients.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use checker::membership::keeps_lost_voter;
use futures::future::join_all;
use machine::record::meta::{NodeState, SlotMap};
use proto::v1;
use proto::v1::cluster_client::ClusterClient;
use proto::v1::snapshots_client::SnapshotsClient;
use types::{PartitionId, Slot};
use workload::random::RandomStream;
use workload::{Client, space};

use crate::fault::{FaultInjector, FaultTarget};
use crate::world::{CrashKind, Violation, World};

/// The name of the workload that destroys what may fail.
pub const NAME: &str = "survival";
/// The name of the workload that destroys more, and recovers.
pub const RECOVERY: &str = "recovery";

/// How long a step is tried under the other faults, in milliseconds. They are then healed, and it must succeed.
const PATIENCE_MS: u64 = 8000;
/// The range of times between two rounds, in milliseconds.
const PAUSE_MS: (u64, u64) = (200, 6000);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A run of either workload.
pub struct Survival<'a> {
    world: &'a mut World,
    faults: &'a mut FaultInjector<World>,
    rng: RandomStream,
    /// A namespace in each data partition.
    namespaces: BTreeMap<PartitionId, &'static str>,
    /// The ids of the destroyed nodes that are still members.
    unremoved: Vec<u64>,
}

impl<'a> Survival<'a> {
    /// Creates the namespaces.
    pub fn prepare(
        world: &'a mut World,
        faults: &'a mut FaultInjector<World>,
    ) -> Result<Survival<'a>, Violation> {
        let mut survival = Survival {
            rng: RandomStream::named(world.plan.seed, NAME),
            namespaces: namespaces(NAME, world.plan.partitions),
            unremoved: Vec::new(),
            world,
            faults,
        };
        for name in survival.namespaces.clone().into_values() {
            survival.request("a namespace", move |client, node| async move {
                space::create(&client, node, name).await.map_err(describe)
            })?;
        }
        Ok(survival)
    }

    /// Runs `survival`, and leaves a full set of controllers.
    pub fn destroy_what_may_fail(mut self) -> Result<(), Violation> {
        let end_ms = self.world.now_ms() + self.world.plan.safety_ms;
        loop {
            self.pause()?;
            if let Some((kind, victims)) = self.choose_victims()? {
                self.destroy(kind, &victims);
                self.write_everywhere(&format!(
                    "Honesty: writes after {kind} of node indexes {victims:?}"
                ))?;
            }
            if self.world.now_ms() >= end_ms {
                return self.replace();
            }
            match self.rng.below(5) {
                0 => {}
                1 => self.await_repairs()?,
                2 => self.join_replacements()?,
                _ => {
                    self.replace()?;
                    // Removals may lower the number of voters, which an earlier status could not have foreseen.
                    self.heal();
                    self.world.converge("convergence after replacements")?;
                }
            }
        }
    }

    /// Runs `recovery`, and leaves a full set of controllers. The meta partition needs five voters, and the others three.
    pub fn destroy_and_recover(mut self) -> Result<(), Violation> {
        self.pause()?;
        let partition = PartitionId(1 + self.rng.below(self.world.plan.partitions.into()) as u32);
        self.wait("a leader", |world| {
            let leader = voters_by_leader(world).remove(&partition);
            leader.map(drop).ok_or(format!("partition {partition} has none"))
        })?;
        let voters = voters_by_leader(self.world)
            .remove(&partition)
            .unwrap_or_default();
        let mut holders = self.living();
        holders.retain(|node| voters.contains(&self.world.controllers[*node].id()));
        let victims = self.pick(holders, 2);
        self.destroy("destroy-majority", &victims);
        self.remove_destroyed()?;
        self.world.operator.lock().has_recovered = true;
        let recoveries = Rc::new(Cell::new(0));
        for (partition, name) in self.namespaces.clone() {
            let recoveries = recoveries.clone();
            let has_begun = Rc::new(Cell::new(false));
            self.request(
                &format!("the recovery of partition {partition}"),
                move |client, node| {
                    let recoveries = recoveries.clone();
                    let has_begun = has_begun.clone();
                    async move {
                        let written = write(&client, node, name).await;
                        // The partition may only be cut off, in which case the request must be refused.
                        if written.is_err() && !has_begun.get() {
                            recover(&client, node, partition).await?;
                            has_begun.set(true);
                            recoveries.set(recoveries.get() + 1);
                        }
                        written
                    }
                },
            )?;
        }
        *self.faults.count.entry("recover".to_owned()).or_default() += recoveries.get();
        self.pause()?;
        self.join_replacements()
    }

    /// Reads the status, and picks one of the failures that it calls survivable. An intact cluster must offer one.
    fn choose_victims(&mut self) -> Result<Option<(&'static str, Vec<usize>)>, Violation> {
        let is_intact = self.unremoved.is_empty();
        let claims = self.request("a status", move |client, node| async move {
            let mut cluster = ClusterClient::new(client.channel(node));
            let status = cluster.status(v1::StatusRequest::default()).await;
            let claims = status.map_err(describe)?.into_inner().survivability;
            let claims = claims.ok_or("the node has no cluster map")?;
            let is_of_use =
                claims.partitions_without_leader.is_empty() && (claims.node_failures > 0 || !is_intact);
            if is_of_use {
                Ok(claims)
            } else {
                Err(format!("nothing may fail: {claims:?}"))
            }
        })?;
        self.world.trace.note(&format!("status: {claims:?}"));
        let living = self.living();
        let with_id = |is_chosen: &dyn Fn(u64) -> bool| -> Vec<usize> {
            let nodes = living.iter().copied();
            nodes
                .filter(|node| is_chosen(self.world.controllers[*node].id()))
                .collect()
        };
        let zones = claims.zones.iter().filter(|zone| zone.may_fail);
        let mut choices: Vec<_> = zones
            .map(|zone| ("destroy-zone", with_id(&|id| zone.nodes.contains(&id))))
            .collect();
        let dispensable = with_id(&|id| !claims.critical_nodes.contains(&id));
        choices.push(("destroy-noncritical", self.pick(dispensable, 1)));
        let any = self.pick(living, claims.node_failures as usize);
        choices.extend(std::iter::repeat_n(("destroy-nodes", any), 2));
        choices.retain(|(_, victims)| !victims.is_empty());
        Ok((!choices.is_empty()).then(|| self.rng.pick(&choices).clone()))
    }

    fn destroy(&mut self, kind: &str, victims: &[usize]) {
        *self.faults.count.entry(kind.to_owned()).or_default() += 1;
        let crash = *self.rng.pick(&[CrashKind::Killed, CrashKind::PowerLoss]);
        for node in victims {
            self.unremoved.push(self.world.controllers[*node].id());
            self.world.destroy(*node, crash);
        }
    }

    fn write_everywhere(&mut self, description: &str) -> Result<(), Violation> {
        let names: Vec<&'static str> = self.namespaces.values().copied().collect();
        self.request(description, move |client, node| {
            let names = names.clone();
            async move {
                // This is a write to the meta partition, although it changes nothing.
                let thaw = v1::SetFrozenRequest::default();
                let mut cluster = ClusterClient::new(client.channel(node));
                cluster.set_frozen(thaw).await.map_err(describe)?;
                let writes = names.iter().map(|name| write(&client, node, name));
                join_all(writes).await.into_iter().collect()
            }
        })
    }

    /// Waits until the cluster has replaced the destroyed voters by itself, wherever the manual says that it does.
    fn await_repairs(&mut self) -> Result<(), Violation> {
        let living = self.living().len();
        let destroyed = self.unremoved.clone();
        if self.world.plan.layout.replace_after_ms.is_none() || living <= destroyed.len() {
            return Ok(());
        }
        self.wait("the repair of destroyed voters", |world| {
            let mut groups = voters_by_leader(world).into_iter();
            let is_waiting = |(_, voters): &(PartitionId, Vec<u64>)| {
                voters.len() <= living
                    && voters.iter().any(|node| destroyed.contains(node))
                    && !is_repair_held_back(world, voters, &destroyed)
            };
            groups.find(is_waiting).map_or(Ok(()), |(partition, voters)| {
                Err(format!("partition {partition} has voters on nodes {voters:?}"))
            })
        })
    }

    /// Joins replacements and removes the destroyed nodes, in either order.
    fn replace(&mut self) -> Result<(), Violation> {
        if self.rng.once_in(3) {
            self.remove_destroyed()?;
        }
        self.join_replacements()?;
        self.remove_destroyed()
    }

    /// Starts an empty controller at the address of each destroyed one.
    fn join_replacements(&mut self) -> Result<(), Violation> {
        (0..self.world.nodes()).for_each(|node| self.world.replace(node));
        let destroyed = self.world.operator.lock().destroyed.clone();
        self.wait("replacements to join", |world| {
            let mut controllers = world.controllers.iter();
            let waiting = controllers.find(|controller| destroyed.contains(&controller.id()));
            waiting.map_or(Ok(()), |controller| Err(format!("{} has not", controller.name)))
        })
    }

    fn remove_destroyed(&mut self) -> Result<(), Violation> {
        // Without its replacements, the cluster is smaller than planned.
        let is_complete = self.living().len() == self.world.nodes();
        self.world.operator.lock().is_idle &= is_complete;
        for id in std::mem::take(&mut self.unremoved) {
            self.world.operator.lock().removed.insert(id);
            self.request(
                &format!("the removal of node {id}"),
                move |client, node| async move {
                    let request = v1::NodeRequest {
                        node: id,
                        session: None,
                    };
                    let mut cluster = ClusterClient::new(client.channel(node));
                    cluster.remove_destroyed_node(request).await.map_err(describe)
                },
            )?;
        }
        Ok(())
    }

    /// The indexes of the controllers that are not destroyed, although they may be down.
    fn living(&self) -> Vec<usize> {
        let nodes = 0..self.world.nodes();
        nodes.filter(|node| !self.world.is_destroyed(*node)).collect()
    }

    fn pick(&mut self, mut nodes: Vec<usize>, count: usize) -> Vec<usize> {
        while nodes.len() > count {
            nodes.remove(self.rng.below(nodes.len() as u64) as usize);
        }
        nodes
    }

    /// Sends a request to random living controllers until it succeeds.
    fn request<T: 'static, F>(
        &mut self,
        description: &str,
        call: impl Fn(Client, usize) -> F + 'static,
    ) -> Result<T, Violation>
    where
        F: Future<Output = Result<T, String>> + 'static,
    {
        let living = self.living();
        let latest = Rc::new(RefCell::new(Err("no response".to_owned())));
        let result = latest.clone();
        self.world.start_client(move |client| async move {
            loop {
                let node = living[client.below(living.len() as u64) as usize];
                let outcome = call(client.clone(), node).await;
                *latest.borrow_mut() = outcome;
                if latest.borrow().is_ok() {
                    return;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
        self.wait(description, |_| {
            result.borrow().as_ref().map(drop).map_err(String::clone)
        })?;
        result
            .replace(Err(String::new()))
            .map_err(|text| self.world.violation(text))
    }

    fn wait(
        &mut self,
        description: &str,
        mut holds: impl FnMut(&World) -> Result<(), String>,
    ) -> Result<(), Violation> {
        let end_ms = self.world.now_ms() + PATIENCE_MS;
        while holds(self.world).is_err() {
            if self.world.now_ms() >= end_ms {
                self.heal();
                break;
            }
            self.step()?;
        }
        self.world.until(description, holds)
    }

    fn pause(&mut self) -> Result<(), Violation> {
        let end_ms = self.world.now_ms() + self.rng.between(PAUSE_MS.0, PAUSE_MS.1);
        while self.world.now_ms() < end_ms {
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), Violation> {
        self.faults.tick(self.world);
        self.world.step()
    }

    /// Ends the other faults. Destroyed controllers stay down.
    fn heal(&mut self) {
        self.faults.heal_all(self.world);
        (0..self.world.nodes()).for_each(|node| self.world.bring_up(node));
    }
}

/// Finds a name for a namespace in each data partition.
pub(crate) fn namespaces(prefix: &str, partitions: u32) -> BTreeMap<PartitionId, &'static str> {
    let slots = SlotMap::spread(partitions);
    let mut found: BTreeMap<PartitionId, &'static str> = BTreeMap::new();
    for name in (0u32..).map(|number| format!("{prefix}-{number}")) {
        let partition = slots.partition_of(Slot::of_namespace(&name));
        let partition = partition.expect("every slot belongs to a partition");
        found.entry(partition).or_insert_with(|| name.leak());
        if found.len() == partitions as usize {
            break;
        }
    }
    found
}

/// Whether these voters do without a replacement for the only one of them that is `destroyed`.
fn is_repair_held_back(world: &World, voters: &[u64], destroyed: &[u64]) -> bool {
    // A destroyed node's controller may have been replaced, so only the map still has its zone.
    let mut cores = world
        .controllers
        .iter()
        .filter_map(|controller| controller.core());
    let Some(map) = cores
        .find(|core| core.leads(PartitionId::META))
        .map(|core| core.map())
    else {
        return false;
    };
    let zones = |is_voter: bool, is_destroyed: bool| -> Vec<&str> {
        let nodes = map.nodes.iter().filter(|node| {
            node.state() != NodeState::Removed
                && voters.contains(&node.id) == is_voter
                && destroyed.contains(&node.id) == is_destroyed
        });
        nodes.map(|node| node.zone.as_str()).collect()
    };
    matches!(zones(true, true)[..], [lost] if keeps_lost_voter(lost, &zones(true, false), &zones(false, false)))
}

/// The nodes of each partition's voters, as a replica that claims to lead it knows them.
fn voters_by_leader(world: &World) -> BTreeMap<PartitionId, Vec<u64>> {
    let cores = world
        .controllers
        .iter()
        .filter_map(|controller| controller.core());
    let replicas = cores.flat_map(|core| core.raft().replicas());
    let voters = |leader: raft::Replica| {
        let nodes = leader.status().voters.into_iter().map(|(_, node)| node.0);
        (leader.partition(), nodes.collect())
    };
    replicas.filter(raft::Replica::is_leader).map(voters).collect()
}

async fn write(client: &Client, node: usize, namespace: &'static str) -> Result<(), String> {
    let mut etcd = client.etcd(node, namespace).await;
    let put = etcd.put("key", "", None).await;
    put.map(drop).map_err(|error| format!("{namespace}: {error}"))
}

async fn recover(client: &Client, node: usize, partition: PartitionId) -> Result<(), String> {
    let request = v1::RecoverPartitionRequest {
        partition: partition.0,
        ..v1::RecoverPartitionRequest::default()
    };
    let mut snapshots = SnapshotsClient::new(client.channel(node));
    snapshots
        .recover_partition(request)
        .await
        .map(drop)
        .map_err(describe)
}

pub(crate) fn describe(status: tonic::Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}
