//! Test fixture: one service on four simulated hosts in two zones. The real state machine applies the
//! commands. The hosts follow their assignments and record every start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use machine::command::{Body, Compact, CompactStep};
use machine::outcome::{CommandResult, Refusal, RefusalKind};
use machine::record::{Space, kv};
use service_machine::command::{Apply, Change, Claim};
use service_machine::spec::{Port, Probe, ProbeAction};
use service_machine::{InstanceState, ServiceCommand, ServiceRecords, Spec, read};
use types::{NamespaceId, Slot};

use crate::services::{
    HostReport, ObservedDirectory, ObservedHost, ObservedInstance, ProcessStatus, ServiceInput,
    ServiceLimits, assignments, erased_directories, plan_service,
};
use crate::testing::Partition;

const SPACE: Space = Space {
    slot: Slot(3),
    namespace: NamespaceId(2),
};

struct Host {
    reachable: bool,
    /// The host is being drained.
    draining: bool,
    /// The newest fencing token received: owner epoch and service generation. Older assignments are rejected.
    fence: (u64, u64),
    /// Incarnation, process state and start time, by instance id.
    processes: BTreeMap<u64, (u64, ProcessStatus, u64)>,
    /// The data directories on disk, each with the instance that uses it or 0. Only tracked with `has_data`.
    directories: BTreeMap<u64, u64>,
    /// Everything else that the planner sees of the host.
    observed: ObservedHost,
}

pub struct World {
    state: Partition,
    pub clock_ms: u64,
    /// Whether instances write to their data directory.
    pub has_data: bool,
    hosts: BTreeMap<u64, Host>,
    /// Every start so far, as (instance id, incarnation).
    started: BTreeSet<(u64, u64)>,
    /// The most processes that have run at once.
    pub most_running: usize,
}

impl World {
    pub fn new() -> World {
        let host = || Host {
            reachable: true,
            draining: false,
            fence: (0, 0),
            processes: BTreeMap::new(),
            directories: BTreeMap::new(),
            observed: ObservedHost::default(),
        };
        World {
            state: Partition::default(),
            clock_ms: 1_000_000,
            has_data: false,
            hosts: (1..=4).map(|id| (id, host())).collect(),
            started: BTreeSet::new(),
            most_running: 0,
        }
    }

    /// Applies a specification. `behavior` is `crash`, `missing` or `stuck`, or any other word for instances
    /// that become ready.
    pub fn apply(&mut self, behavior: &str, change: impl FnOnce(&mut Spec)) {
        let mut spec = Spec::default();
        spec.launch.command = vec![behavior.to_owned()];
        spec.launch.ports.push(Port {
            name: "http".into(),
            port: 0,
        });
        spec.launch.probe = Some(Probe {
            action: Some(ProbeAction::Tcp(String::new())),
            deadline_ms: 30_000,
            ..Probe::default()
        });
        spec.placement.spread_by = "zone".into();
        spec.traffic.drain_ms = Some(10_000);
        change(&mut spec);
        let spec = spec.with_defaults();
        assert_eq!(spec.validate(), []);
        self.commit(Change::Apply(Box::new(Apply {
            spec,
            ..Apply::default()
        })));
        self.claim("first");
    }

    pub fn claim(&mut self, owner: &str) {
        let owner = owner.to_owned();
        self.commit(Change::Claim(Claim {
            owner,
            ..Claim::default()
        }));
    }

    pub fn commit(&mut self, change: Change) {
        if let Some(rejection) = self.propose(change) {
            panic!("command rejected: {}", rejection.text);
        }
    }

    pub fn propose(&mut self, change: Change) -> Option<Refusal> {
        let change = Some(change);
        match self.apply_body(Body::from(ServiceCommand {
            change,
            ..ServiceCommand::default()
        })) {
            Some(CommandResult::Refused(rejection)) => Some(rejection),
            _ => None,
        }
    }

    fn apply_body(&mut self, body: Body) -> Option<CommandResult> {
        let command = machine::Command {
            slot: u32::from(SPACE.slot.0),
            namespace: SPACE.namespace.0,
            body: Some(body),
            ..machine::Command::default()
        };
        self.state.apply(self.clock_ms, command)
    }

    pub fn records(&self) -> ServiceRecords {
        let read = read::service_records(&self.state.view, SPACE).expect("an in-memory view cannot fail");
        read.expect("the service exists")
    }

    /// Sends every reachable host the assignments derived from `all`, which may be stale.
    pub fn deliver(&mut self, all: &ServiceRecords) {
        let epoch = all.service.owner.as_ref().map_or(0, |owner| owner.epoch);
        let now = (epoch, all.service.generation);
        let now_ms = self.clock_ms;
        for (id, host) in self.hosts.iter_mut().filter(|(_, host)| host.reachable) {
            if now < host.fence {
                continue;
            }
            host.fence = now;
            let assigned = assignments(all, *id);
            host.processes
                .retain(|id, _| assigned.iter().any(|order| order.instance.id == *id));
            host.directories.values_mut().for_each(|user| *user = 0);
            for order in assigned.iter().filter(|_| self.has_data) {
                let volume = order
                    .instance
                    .volume_id()
                    .expect("an assigned instance has a host");
                host.directories.insert(volume.directory, order.instance.id);
            }
            let erased = erased_directories(all, *id);
            host.directories
                .retain(|id, user| *user != 0 || !erased.contains(id));
            for order in assigned {
                let id = order.instance.id;
                let incarnation = order.instance.incarnation;
                let last_incarnation = host
                    .processes
                    .get(&id)
                    .map_or(0, |(incarnation, ..)| *incarnation);
                if !order.should_run {
                    host.processes
                        .insert(id, (incarnation, ProcessStatus::Stopped, now_ms));
                } else if last_incarnation < incarnation {
                    assert!(
                        self.started.insert((id, incarnation)),
                        "instance {id} started incarnation {incarnation} twice"
                    );
                    let process = match order.version.spec.launch.command[0].as_str() {
                        "crash" => ProcessStatus::Exited("status 1".into()),
                        "missing" => ProcessStatus::LaunchFailed("no such program".into()),
                        _ => ProcessStatus::Running { ready: false },
                    };
                    host.processes.insert(id, (incarnation, process, now_ms));
                }
            }
        }
        self.most_running = self.most_running.max(self.running());
    }

    /// Advances the clock. Processes become ready 300 ms after they start, unless they are `stuck`.
    pub fn advance(&mut self, ms: u64) {
        self.clock_ms += ms;
        let all = self.records();
        for (id, (_, process, since_ms)) in self.hosts.values_mut().flat_map(|host| &mut host.processes) {
            let version = all
                .instances
                .iter()
                .find(|instance| instance.id == *id)
                .map_or(0, |instance| instance.version);
            let behavior = all
                .version(version)
                .map(|version| version.spec.launch.command[0].clone());
            let is_stuck = behavior.as_deref() == Some("stuck");
            if *process == (ProcessStatus::Running { ready: false })
                && !is_stuck
                && *since_ms + 300 <= self.clock_ms
            {
                *process = ProcessStatus::Running { ready: true };
            }
        }
    }

    /// Returns the reachable hosts' reports, by instance id.
    fn reports(&self) -> BTreeMap<u64, ObservedInstance> {
        let reachable = self.hosts.iter().filter(|(_, host)| host.reachable);
        let reports = reachable.flat_map(|(host, state)| {
            state
                .processes
                .iter()
                .map(move |(id, (incarnation, process, _))| {
                    let address = format!("host-{host}:{id}");
                    let reports = ObservedInstance {
                        incarnation: *incarnation,
                        process: process.clone(),
                        addresses: BTreeMap::from([("http".into(), address)]),
                        ..ObservedInstance::default()
                    };
                    (*id, reports)
                })
        });
        reports.collect()
    }

    /// Runs one reconcile pass and commits its step without delivering it. Returns `None` if there was
    /// nothing to do.
    pub fn plan(&mut self) -> Option<()> {
        let all = self.records();
        self.deliver(&all);
        let reports = self.reports();
        let hosts = self.hosts.iter().map(|(id, host)| {
            let zone = if id % 2 == 0 { "a" } else { "b" };
            let directory = |(id, user): (&u64, &u64)| {
                let retained = *user == 0;
                (
                    *id,
                    ObservedDirectory {
                        retained,
                        ..ObservedDirectory::default()
                    },
                )
            };
            let mut erased = erased_directories(&all, *id);
            erased.retain(|id| host.reachable && !host.directories.contains_key(id));
            let own = reports
                .iter()
                .filter(|(instance, _)| host.processes.contains_key(instance));
            let mut observed = ObservedHost {
                unreachable: !host.reachable,
                draining: host.draining,
                report: Arc::new(HostReport {
                    directories: host.directories.iter().map(directory).collect(),
                    erased: erased.into_iter().collect(),
                    instances: own.map(|(id, report)| (*id, report.clone())).collect(),
                    ..HostReport::default()
                }),
                ..host.observed.clone()
            };
            observed.labels.insert("zone".into(), zone.into());
            (*id, observed)
        });
        let hosts = hosts.collect::<BTreeMap<_, _>>().into();
        let input = ServiceInput {
            records: &all,
            hosts: &hosts,
            reports: &reports,
            now_ms: self.clock_ms,
            wall_ms: self.clock_ms,
        };
        let step = plan_service(input, &ServiceLimits::default()).take_change()?;
        if let Some(rejection) = self.propose(step.clone()) {
            assert_eq!(
                rejection.kind(),
                RefusalKind::Stale,
                "{}: {step:?}",
                rejection.text
            );
        }
        if !all.plans.is_empty() {
            crate::change::tests::check_order(&all, &self.records());
        }
        Some(())
    }

    /// Advances the clock and reconciles until there is nothing to do. Returns whether any step was planned.
    pub fn round(&mut self, ms: u64) -> bool {
        self.advance(ms);
        let mut busy = false;
        for _ in 0..50 {
            if self.plan().is_none() {
                return busy;
            }
            busy = true;
        }
        panic!("still planning steps after 50 passes: {:#?}", self.records());
    }

    /// Runs rounds until the service has been idle for a long time, calling `check` after each.
    pub fn settle_with(&mut self, mut check: impl FnMut(&World)) {
        let mut idle_rounds = 0;
        for _ in 0..2000 {
            idle_rounds = if self.round(500) { 0 } else { idle_rounds + 1 };
            check(self);
            if idle_rounds > 130 {
                return;
            }
        }
        panic!("the service did not settle: {:#?}", self.records());
    }

    pub fn settle(&mut self) {
        self.settle_with(|_| {});
    }

    /// Settles while `host` stays unreachable.
    pub fn settle_without(&mut self, host: u64) {
        self.settle_with(|world| assert!(!world.hosts[&host].reachable));
    }

    pub fn disconnect(&mut self, host: u64) {
        self.hosts.entry(host).and_modify(|host| host.reachable = false);
    }

    pub fn remove_host(&mut self, host: u64) {
        self.hosts.remove(&host);
    }

    pub fn drain(&mut self, host: u64) {
        self.hosts.entry(host).and_modify(|host| host.draining = true);
    }

    pub fn heal(&mut self, host: u64) {
        self.hosts.entry(host).and_modify(|host| host.reachable = true);
    }

    pub fn host(&mut self, host: u64) -> &mut ObservedHost {
        &mut self.hosts.get_mut(&host).expect("the host exists").observed
    }

    /// Lists the data directories on all disks, as (host, directory).
    pub fn directories(&self) -> Vec<(u64, u64)> {
        let hosts = self.hosts.iter();
        hosts
            .flat_map(|(id, host)| host.directories.keys().map(|directory| (*id, *directory)))
            .collect()
    }

    /// Proposes a change that may abandon data.
    pub fn force(&mut self, change: Change) {
        let command = ServiceCommand {
            change: Some(change),
            force: true,
            ..ServiceCommand::default()
        };
        let result = self.apply_body(Body::from(command));
        assert!(!matches!(result, Some(CommandResult::Refused(_))), "{result:?}");
    }

    /// Makes an instance's process exit.
    pub fn crash(&mut self, instance: u64) {
        for host in self.hosts.values_mut() {
            if let Some((_, process, _)) = host.processes.get_mut(&instance)
                && matches!(process, ProcessStatus::Running { .. })
            {
                *process = ProcessStatus::Exited("killed".into());
            }
        }
    }

    /// Makes all processes exit with a status.
    pub fn exit_all(&mut self, status: i32) {
        for (_, process, _) in self
            .hosts
            .values_mut()
            .flat_map(|host| host.processes.values_mut())
        {
            if matches!(process, ProcessStatus::Running { .. }) {
                *process = ProcessStatus::Exited(format!("exit status: {status}"));
            }
        }
    }

    /// Counts the running processes on all hosts.
    pub fn running(&self) -> usize {
        let processes = self.hosts.values().flat_map(|host| host.processes.values());
        processes
            .filter(|(_, process, _)| matches!(process, ProcessStatus::Running { .. }))
            .count()
    }

    /// Counts the instances recorded as ready.
    pub fn ready(&self) -> usize {
        let instances = self.records().instances.into_iter();
        instances
            .filter(|instance| instance.state() == InstanceState::Ready)
            .count()
    }

    /// The versions that load balancers send new requests to.
    pub fn endpoints(&self) -> Vec<u64> {
        let all = self.records();
        let endpoint = |instance: &service_machine::Instance| {
            let spec = &all.version(instance.version)?.spec;
            instance
                .endpoint(&all.service.status, spec)
                .filter(|target| !target.draining)
        };
        all.instances
            .iter()
            .filter_map(endpoint)
            .map(|target| target.version)
            .collect()
    }

    /// Speeds up long tests by checking the state machine's invariants only occasionally.
    pub fn skip_most_checks(&mut self) {
        self.state.skipped_checks = 100;
    }

    /// Returns the number of commands applied.
    pub fn changes(&self) -> u64 {
        self.state.changes()
    }

    /// Compacts all history, as automatic compaction does on a real cluster.
    pub fn compact(&mut self) {
        let numbers = kv::namespace(&self.state.view, SPACE).expect("an in-memory view cannot fail");
        let revision = numbers.revision;
        let compacted = self.apply_body(Body::Compact(Compact { revision }));
        assert!(
            !matches!(compacted, Some(CommandResult::Refused(_))),
            "{compacted:?}"
        );
        while let Some(CommandResult::Step(step)) =
            self.apply_body(Body::CompactStep(CompactStep { records: 0 }))
            && step.remaining
        {}
    }

    /// Returns the total size of the partition's records.
    pub fn bytes(&self) -> usize {
        let records = self.state.view.iter();
        records.map(|(key, value)| key.len() + value.len()).sum()
    }

    pub fn launches(&self) -> usize {
        self.started.len()
    }
}
