//! Tests of what the cache reads again, against the real state machine.

use std::ops::RangeInclusive;
use std::sync::Arc;

use machine::command::Body;
use machine::outcome::CommandResult;
use machine::{Batch, Command, LogPosition, MemView};
use node::KeySpace;
use planner::components::ComponentInput;
use planner::services::{
    Assignment, HostReport, ObservedHost, ObservedInstance, ObservedRole, ProcessStatus, RoleAction,
    ServiceLimits, assignments,
};
use proto::v1;
use service_machine::command::{Admit, Apply, Claim, Restart, SetInstanceIntent};
use service_machine::guard::action;
use service_machine::policy::GuardPolicy;
use service_machine::spec::Port;
use service_machine::workload::{BY_HOST, Component, PRIMARY, REPLICA, Roles, VolumePolicy, hook};
use service_machine::{Change, Instance, InstanceIntent, InstanceState, Spec};
use types::{NamespaceId, PartitionId, Slot};

use super::*;
use crate::reconciler::assignments::for_host;

const SPACE: Space = Space {
    slot: Slot(3),
    namespace: NamespaceId(2),
};
const HOSTS: RangeInclusive<u64> = 1..=12;
const PORT: &str = "main";

#[derive(Default)]
struct Leader {
    view: MemView,
    index: u64,
    cache: ServiceCache,
}

impl Leader {
    fn commit(&mut self, change: Change) {
        self.index += 1;
        let term = 1;
        let index = self.index;
        let batch = Batch {
            format: machine::command::BATCH_FORMAT,
            commands: vec![Command {
                slot: SPACE.slot.0.into(),
                namespace: SPACE.namespace.0,
                body: Some(Body::from(change)),
                ..Command::default()
            }],
            ..Batch::default()
        };
        let outcome = service_machine::MACHINE
            .apply(&self.view, LogPosition { term, index }, &batch)
            .expect("apply");
        let result = &outcome.replies[0].result;
        assert!(!matches!(result, Some(CommandResult::Refused(_))), "{result:?}");
        self.view.commit(&outcome.changes);
    }

    /// Returns the hosts whose assignments have to be sent again, or `None` if everything has been read.
    fn refresh(&mut self) -> Option<BTreeSet<u64>> {
        let before = self.assignments();
        let cache = std::mem::take(&mut self.cache).refresh(&self.view, SPACE);
        self.cache = cache.expect("read").expect("the service exists");
        let stored = read::service_records(&self.view, SPACE).expect("read");
        assert_eq!(Some(&self.cache.records), stored.as_ref());
        assert_eq!(self.cache.residents, Residents::of(&self.cache.records));
        let changed = self.cache.changed_hosts.replace(ChangedHosts::new())?;
        for ((host, mut known), new) in HOSTS.zip(before).zip(self.assignments()) {
            match changed.get(&host) {
                Some(None) => continue,
                Some(Some(groups)) => {
                    let hello = v1::HostHello::default();
                    known.update(super::super::assignments::for_groups(
                        &key_space(),
                        &self.cache.records,
                        host,
                        &hello,
                        groups,
                    ));
                    known.fence = None;
                }
                None => {}
            }
            assert_eq!(known, new);
        }
        Some(changed.into_keys().collect())
    }

    /// The assignment of each host, without its fencing token.
    fn assignments(&self) -> Vec<v1::HostOrders> {
        let unfenced = |host| v1::HostOrders {
            fence: None,
            ..for_host(
                &key_space(),
                &self.cache.records,
                &self.cache.residents,
                host,
                None,
            )
        };
        HOSTS.map(unfenced).collect()
    }

    /// Runs one pass. Returns whether it has committed a step.
    fn pass(&mut self) -> bool {
        self.refresh();
        let records = &self.cache.records;
        let input = ComponentInput {
            records,
            hosts: HOSTS
                .map(|id| (id, obedient_host(records, id)))
                .collect::<BTreeMap<_, _>>()
                .into(),
            reported: Default::default(),
            now_ms: 0,
            wall_ms: 0,
        };
        let mut plan = self.cache.planner.plan(input, &ServiceLimits::default());
        let Some(step) = plan.take_reconcile() else {
            return false;
        };
        self.commit(Change::Reconcile(Box::new(step.clone())));
        self.cache.committed = Some(step);
        true
    }

    /// Commits steps until none is left, and checks that all instances are ready.
    fn reconcile(&mut self) {
        while self.pass() {}
        for instance in &self.cache.records.instances {
            assert_eq!(instance.state(), InstanceState::Ready, "{instance:?}");
        }
    }

    /// Starts a guarded service with three shards of three instances.
    fn running() -> Leader {
        let mut component = Component {
            name: "db".to_owned(),
            shards: 3,
            ..Component::default()
        };
        let part = &mut component.spec;
        let command = vec!["true".to_owned()];
        part.launch.command.clone_from(&command);
        part.launch.ports.push(Port {
            name: PORT.to_owned(),
            port: 0,
        });
        part.scaling.min = 3;
        part.scaling.max = 3;
        part.traffic.drain_ms = Some(0);
        part.update.bake_ms = Some(0);
        part.placement.anti_affinity = BY_HOST.to_owned();
        part.volume = Some(VolumePolicy::default());
        for name in [hook::FENCE, hook::PROMOTE, hook::FOLLOW] {
            part.hooks.entry(name.to_owned()).or_default().command = command.clone();
        }
        part.roles = Some(Roles {
            acks: 1,
            probe: command,
            ..Roles::default()
        });
        let spec = Spec {
            components: vec![component],
            guard: Some(GuardPolicy {
                deletion_protection: true,
                ..GuardPolicy::default()
            }),
            ..Spec::default()
        };
        let mut leader = Leader::default();
        leader.commit(Change::Apply(Box::new(Apply {
            spec: spec.with_defaults(),
            ..Apply::default()
        })));
        leader.commit(Change::Claim(Claim {
            owner: "leader".to_owned(),
            ..Claim::default()
        }));
        leader.reconcile();
        leader
    }

    /// A member of a shard, as of the last refresh.
    fn member(&self, shard: u32, role: &str) -> Instance {
        let mut instances = self.cache.records.instances.iter();
        let found = instances.find(|instance| instance.shard == shard && instance.role == role);
        found.expect("the shard has such a member").clone()
    }

    fn evict(&mut self, instance: &Instance) {
        self.commit(Change::Admit(Admit {
            instance: instance.id,
            incarnation: instance.incarnation,
            action: action::EVICT.to_owned(),
            bypassed: false,
            marks_switchover: true,
            protects_data: true,
        }));
    }
}

/// A host that has carried out all of its assignments.
fn obedient_host(records: &ServiceRecords, host: u64) -> ObservedHost {
    let observe = |assigned: Assignment<'_>| {
        let role = assigned.group.filter(|_| assigned.should_run).map(|own| {
            let (role, action) = match own.action {
                RoleAction::Promote => (PRIMARY, own.action),
                RoleAction::Follow => (REPLICA, own.action),
                RoleAction::Fence | RoleAction::Demote => ("none", own.action),
                RoleAction::Observe | RoleAction::Watch => ("none", RoleAction::Observe),
            };
            ObservedRole {
                role: role.to_owned(),
                action,
                term: own.group.replication.term,
                round: own.group.replication.round,
                linked: true,
                ..ObservedRole::default()
            }
        });
        let observed = ObservedInstance {
            incarnation: assigned.instance.incarnation,
            process: if assigned.should_run {
                ProcessStatus::Running { ready: true }
            } else {
                ProcessStatus::Stopped
            },
            addresses: [(PORT.to_owned(), format!("host-{host}:1"))].into(),
            role,
            ..ObservedInstance::default()
        };
        (assigned.instance.id, observed)
    };
    ObservedHost {
        report: Arc::new(HostReport {
            instances: assignments(records, host).into_iter().map(observe).collect(),
            ..HostReport::default()
        }),
        ..ObservedHost::default()
    }
}

fn key_space() -> KeySpace {
    KeySpace {
        id: SPACE.namespace,
        slot: SPACE.slot,
        partition: PartitionId(1),
        name: "db".into(),
    }
}

#[test]
fn admission_rereads_and_replans_only_its_group() {
    let mut leader = Leader::running();
    let evicted = leader.member(1, REPLICA);
    leader.evict(&evicted);
    assert_eq!(leader.refresh(), Some(BTreeSet::new()));
    leader.reconcile();
    let restarted = leader.cache.records.instance(evicted.id).expect("it exists");
    assert_eq!(restarted.incarnation, evicted.incarnation + 1);
    leader.commit(Change::Restart(Restart { restarts: 1 }));
    assert_eq!(leader.refresh(), None);
}

#[test]
fn admission_after_a_step_that_changes_an_endpoint_rereads_only_their_groups() {
    let mut leader = Leader::running();
    let first = leader.member(0, REPLICA);
    let second = leader.member(1, REPLICA);
    leader.evict(&first);
    assert!(leader.pass(), "the first instance begins to drain");
    leader.evict(&second);
    assert_eq!(leader.refresh(), Some(BTreeSet::from([first.host])));
    leader.reconcile();
}

/// [`Leader::refresh`] checks that no changed assignment is missed.
#[test]
fn switchovers_and_replacements_reach_every_affected_host() {
    let mut leader = Leader::running();
    let primary = leader.member(0, PRIMARY);
    let replaced = leader.member(1, PRIMARY);
    leader.evict(&primary);
    leader.commit(Change::Instance(SetInstanceIntent {
        instance: replaced.id,
        intent: InstanceIntent::Gone.into(),
    }));
    leader.reconcile();
    assert_ne!(leader.member(0, PRIMARY).id, primary.id);
    assert_eq!(leader.cache.records.instance(replaced.id), None);
}
