//! Runs the model with a service without components, on four hosts in two zones. Messages arrive immediately, a process
//! takes 300 ms to become ready, and every restart is left to the planner.

use std::rc::Rc;

use checker::database::Loss;
use machine::command::{Body, Compact, CompactStep};
use machine::outcome::{CommandResult, Refusal, RefusalKind};
use machine::record::kv;
use machine::testing::SPACE;
use service_machine::command::{Apply, Change, Claim};
use service_machine::spec::{Port, Probe, ProbeAction};
use service_machine::{InstanceState, ServiceRecords, Spec};

use crate::services::ObservedHost;
use crate::testing::world::World as Model;

pub struct World {
    pub model: Model,
    /// The most processes that have run at once.
    pub most_running: usize,
}

impl World {
    pub fn new() -> World {
        let mut model = Model::with_hosts(4);
        for (id, host) in &mut model.hosts {
            let zone = if id % 2 == 0 { "a" } else { "b" };
            host.observed.labels.insert("zone".into(), zone.into());
        }
        model.is_instant = true;
        model.programs.startup_ms = 300;
        model.programs.never_restarts = true;
        model.programs.has_no_data = true;
        World {
            model,
            most_running: 0,
        }
    }

    pub fn clock_ms(&self) -> u64 {
        self.model.now_ms()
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

    #[track_caller]
    pub fn commit(&mut self, change: Change) {
        self.model.commit(change);
    }

    pub fn propose(&mut self, change: Change) -> Option<Refusal> {
        self.model.propose(change)
    }

    /// Proposes a change that may abandon data.
    pub fn force(&mut self, change: Change) {
        assert_eq!(self.model.force(change), None);
    }

    pub fn records(&self) -> ServiceRecords {
        ServiceRecords::clone(&self.model.records)
    }

    /// Sends every reachable host the assignments derived from `all`, which may be stale.
    pub fn deliver(&mut self, all: &ServiceRecords) {
        self.model.deliver(&Rc::new(all.clone()));
        self.most_running = self.most_running.max(self.running());
    }

    pub fn advance(&mut self, ms: u64) {
        self.model.programs.now_ms += ms;
    }

    /// Runs one reconcile pass and commits its step without delivering it. Returns `None` if there was
    /// nothing to do.
    pub fn plan(&mut self) -> Option<()> {
        let before = self.model.records.clone();
        self.model.run_agents();
        self.most_running = self.most_running.max(self.running());
        match self.model.reconcile() {
            Ok(false) => return None,
            Ok(true) => crate::change::tests::check_order(&before, &self.model.records),
            Err(refusal) => assert_eq!(refusal.kind(), RefusalKind::Stale, "{}", refusal.text),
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
        self.settle_with(|world| assert!(!world.model.hosts[&host].is_reachable()));
    }

    pub fn disconnect(&mut self, host: u64) {
        self.model.disconnect(host);
    }

    pub fn remove_host(&mut self, host: u64) {
        self.model.hosts.remove(&host);
    }

    pub fn drain(&mut self, host: u64) {
        self.model
            .hosts
            .entry(host)
            .and_modify(|host| host.observed.draining = true);
    }

    pub fn heal(&mut self, host: u64) {
        self.model
            .hosts
            .entry(host)
            .and_modify(|host| host.is_disconnected = false);
    }

    pub fn host(&mut self, host: u64) -> &mut ObservedHost {
        &mut self.model.host(host).observed
    }

    /// Lists the data directories on all disks, as (host, directory).
    pub fn directories(&self) -> Vec<(u64, u64)> {
        let on_hosts = self.model.hosts.iter().flat_map(|(id, host)| {
            let directories = host.agent.report().directories.into_keys();
            directories.map(|directory| (*id, directory))
        });
        on_hosts.collect()
    }

    /// Makes an instance's process exit.
    pub fn crash(&mut self, instance: u64) {
        self.model.kill(instance, Loss::Nothing);
    }

    /// Makes all processes exit with a status.
    pub fn exit_all(&mut self, status: i32) {
        let text = format!("exit status: {status}");
        for host in self.model.hosts.values_mut() {
            host.agent
                .end(|_| true, &text, Loss::Nothing, &mut self.model.programs);
        }
    }

    /// Counts the running processes on all hosts.
    pub fn running(&self) -> usize {
        let processes = self.model.processes();
        processes.filter(|(_, process)| process.is_running()).count()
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
        self.model.state.skipped_checks = 100;
    }

    /// Returns the number of commands applied.
    pub fn changes(&self) -> u64 {
        self.model.state.changes()
    }

    /// Compacts all history, as automatic compaction does on a real cluster.
    pub fn compact(&mut self) {
        let numbers = kv::namespace(&self.model.state.view, SPACE).expect("an in-memory view cannot fail");
        let revision = numbers.revision;
        let compacted = self.model.apply_body(Body::Compact(Compact { revision }));
        assert!(
            !matches!(compacted, Some(CommandResult::Refused(_))),
            "{compacted:?}"
        );
        while let Some(CommandResult::Step(step)) = self
            .model
            .apply_body(Body::CompactStep(CompactStep { records: 0 }))
            && step.remaining
        {}
    }

    /// Returns the total size of the partition's records.
    pub fn bytes(&self) -> usize {
        let records = self.model.state.view.iter();
        records.map(|(key, value)| key.len() + value.len()).sum()
    }

    pub fn launches(&self) -> usize {
        self.model.programs.starts.len()
    }
}
