//! Replicated group workload: real agents run a model database through its role probe and hooks.
//!
//! Clients request switchovers, updates, resizes, replacements and drains, and kill processes. Meanwhile agents
//! are killed, hosts lose power or their connections to controllers, and the database keeps accepting writes on
//! every member that considers itself primary.
//!
//! Some runs replicate asynchronously, and some add and remove a second shard, which hands its rows to the first.
//!
//! No promoted member may lack an acknowledged write, no shard may end with rows, and no data directory may be erased. Only
//! asynchronous replication in a run with faults may lose writes. After all faults are healed, each group must converge to one
//! primary whose replicas have every acknowledged write.

pub(crate) mod program;
pub(crate) mod requests;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use proto::v1;
use proto::v1::services_client::ServicesClient;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::client::Client;
use crate::hosts::{Hosts, Pool};
use crate::record::{Checker, DynRecorder, History, ProcessId, Recorder, classify_status};
use crate::services::convergence_gap;
use crate::{Finding, Workload};
use program::DatabaseProgram;
use requests::{Member, Request, Response, Version};

/// The namespace of the service, and the name of its hosts' pool.
pub(crate) const NAMESPACE: &str = "groups";
/// The number of hosts.
const HOSTS: u64 = 4;
/// The mean interval between the changes of all clients together, in milliseconds. The group should have time to
/// complete most of them.
const CHANGE_INTERVAL_MS: u64 = 4000;

/// The `groups` workload.
#[derive(Default)]
pub struct Groups {
    record: Recorder<Groups>,
    group: OnceLock<Group>,
    /// Allocates unique version numbers.
    versions: AtomicU64,
    /// The earliest time of the next change.
    next_change_ns: AtomicU64,
}

/// The simulated side of the group.
struct Group {
    /// The number of replicas that acknowledge each write.
    acks: u32,
    /// The highest number of shards.
    max_shards: u32,
    hosts: Hosts,
    program: Arc<DatabaseProgram>,
    _load: AbortOnDropHandle<()>,
}

impl Group {
    fn start(client: &Client) -> std::io::Result<Group> {
        // Only a run without faults can tell whether asynchronous replication has lost a write for no reason.
        let is_asynchronous = client.once_in(if client.context.fault_free { 2 } else { 8 });
        let acks = if is_asynchronous {
            0
        } else {
            1 + u32::from(client.once_in(4))
        };
        let mut program = DatabaseProgram::new(acks, &client.context);
        program.is_firewalled = client.once_in(2);
        let program = Arc::new(program);
        let pool = Pool {
            name: NAMESPACE,
            size: HOSTS,
            max_fault_gap_ms: 60_000,
            sites: &[],
            program: Some(program.clone()),
        };
        Ok(Group {
            acks,
            max_shards: 1 + u32::from(client.once_in(3)),
            hosts: Hosts::start(client, &pool)?,
            _load: AbortOnDropHandle::new(tokio::spawn(program.clone().run_load())),
            program,
        })
    }

    /// Returns a version that tolerates the loss of one member, and has `spare` more.
    fn version(&self, number: u64, spare: u32) -> Version {
        Version {
            number,
            shards: self.max_shards,
            instances: self.acks + 2 + spare,
            acks: self.acks,
        }
    }

    fn violations(&self) -> Vec<String> {
        let directories = self.hosts.directories().into_iter();
        let erased = directories.filter(|directory| directory.erased_ns.is_some());
        let erased = erased.map(|directory| format!("a data directory was erased: {directory:?}"));
        self.program.violations().into_iter().chain(erased).collect()
    }

    /// Requests the final state, and describes what has not converged yet.
    async fn converge(&self, client: &Client) -> Result<(), String> {
        let running = self.hosts.running()?.len();
        let channel = client.channel(client.any_node());
        let version = self.version(u64::MAX, 0);
        if let Some(unblock) = self.program.forced_candidate() {
            // The request is rejected if the failover has just completed.
            let _ = requests::perform(channel.clone(), &Request::ForceSwitchover(unblock)).await;
        }
        for request in [Request::Drain(None), Request::Apply(version)] {
            let result = requests::perform(channel.clone(), &request).await;
            result.map_err(|status| format!("{request:?}: {status}"))?;
        }
        let view = ServicesClient::new(channel.clone())
            .get(requests::service())
            .await;
        let view = view.map_err(|status| status.to_string())?.into_inner();
        let groups = requests::topology(channel)
            .await
            .map_err(|status| status.to_string())?;
        let instances = (version.instances * version.shards) as usize;
        let in_group = |group: &v1::GroupInfo| self.program.convergence_gap(group.shard, group.primary);
        let gap = convergence_gap(&view, instances)
            .or_else(|| (running != instances).then(|| format!("{running} instances are running")))
            .or_else(|| groups.iter().find_map(in_group));
        let groups: Vec<String> = groups.iter().map(describe).collect();
        gap.map_or(Ok(()), |gap| Err(format!("{gap}; {}", groups.join("; "))))
    }
}

fn describe(group: &v1::GroupInfo) -> String {
    let instances = group.members.iter().filter_map(|member| member.instance.as_ref());
    let members: Vec<_> = instances
        .map(|instance| (instance.id, instance.state(), &instance.role))
        .collect();
    let v1::GroupInfo {
        term,
        primary,
        status,
        hook,
        ..
    } = group;
    format!("term {term}, primary {primary}, {status:?}, {hook:?}, {members:?}")
}

#[async_trait]
impl Workload for Groups {
    fn name(&self) -> &'static str {
        NAMESPACE
    }

    async fn prepare(&self, client: &Client) -> Result<(), Status> {
        if self.group.get().is_none() {
            let group = Group::start(client)?;
            self.group.get_or_init(|| group);
        }
        let create = Request::Apply(self.group().version(0, 0));
        requests::perform(client.channel(client.any_node()), &create)
            .await
            .map(drop)
    }

    async fn work(&self, client: Client) {
        let mut process_id = ProcessId::initial(&client);
        while client.is_running() {
            let request = self.next_request(&client);
            let (node, channel) = client.connect_any().await;
            let call = async {
                let result = requests::perform(channel, &request).await;
                result.map_err(|status| classify_status(&status))
            };
            let response = self
                .record
                .run(&client, &mut process_id, node, request.clone(), call);
            if let Some(Response::Topology { terms }) = response.await {
                self.group().program.observe_terms(&terms);
            }
            // The think time factor does not apply, because `CHANGE_INTERVAL_MS` sets the pace.
            tokio::time::sleep(std::time::Duration::from_millis(500 + client.below(1000))).await;
        }
    }

    async fn finish(&self, client: &Client) -> Result<(), String> {
        let group = self.group();
        group.hosts.heal();
        group.program.heal();
        // A violation may prevent convergence, and is the more useful report.
        if group.violations().is_empty() {
            group.converge(client).await?;
        }
        self.record
            .with_metadata(|metadata| *metadata = group.violations());
        Ok(())
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Groups {
    fn group(&self) -> &Group {
        self.group.get().expect("the workload was prepared")
    }

    /// Picks a change if one is due, and otherwise a read.
    fn next_request(&self, client: &Client) -> Request {
        let group = self.group();
        let now_ns = client.now_ns();
        if now_ns < self.next_change_ns.load(Ordering::Relaxed) {
            return Request::Topology;
        }
        let next_ns = now_ns + client.below(2 * CHANGE_INTERVAL_MS) * 1_000_000;
        self.next_change_ns.store(next_ns, Ordering::Relaxed);
        if let Some(instance) = group.program.forced_candidate() {
            return Request::ForceSwitchover(instance);
        }
        match (client.below(12), group.program.pick_member()) {
            (0 | 1, _) => {
                let number = self
                    .versions
                    .fetch_add(u64::from(client.once_in(2)), Ordering::Relaxed);
                let mut version = group.version(number, client.below(3) as u32);
                version.shards = 1 + client.below(group.max_shards.into()) as u32;
                // A single member cannot survive a fault.
                if group.acks == 0 && client.context.fault_free && client.once_in(3) {
                    version.instances = 1;
                }
                Request::Apply(version)
            }
            (2, _) => Request::Drain(client.once_in(2).then(|| client.below(HOSTS) + 1)),
            (3, _) => Request::Switchover(Member::default()),
            (4 | 5, Some(instance)) => Request::Switchover(instance),
            (6, Some(instance)) => Request::Replace(instance.id),
            (_, Some(instance)) if !client.context.fault_free => {
                group.hosts.kill(instance.id);
                Request::Topology
            }
            _ => Request::Topology,
        }
    }
}

impl Checker for Groups {
    type Request = Request;
    type Response = Response;
    /// The violations that the model database and the hosts have recorded.
    type Metadata = Vec<String>;

    fn check(history: &History<Groups>) -> Vec<Finding> {
        let reads = history
            .operations
            .iter()
            .enumerate()
            .filter_map(|(at, operation)| {
                let Response::Topology { terms } = operation.response()? else {
                    return None;
                };
                // Only the first shard is never removed.
                let (_, term) = terms.iter().find(|(shard, _)| *shard == 0)?;
                Some((at, operation.call_ns, operation.return_ns, *term))
            });
        let regressions = checker::monotonic::find_regressions(&reads.collect::<Vec<_>>());
        let regressions = regressions
            .into_iter()
            .map(|(at, _)| Finding::at(NAMESPACE, at, "the term decreased"));
        history
            .metadata
            .iter()
            .cloned()
            .map(Finding::new)
            .chain(regressions)
            .collect()
    }
}
