//! All records of one service, and the values that follow from them.

use std::collections::BTreeMap;

use super::change::ChangePlan;
use super::group::{Group, GroupId};
use super::guard::GuardState;
use super::load::Load;
use super::record::{Endpoint, Instance, InstanceIntent, Rollout, Service, Status, Version};
use super::spec::{Mode, Spec};
use super::state::{Cause, InstanceState};
use super::volume::Volume;

/// The records of a service that the planner works from.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ServiceRecords {
    /// The root record.
    pub service: Service,
    /// Sorted by number. Includes the desired version and the version of every instance.
    pub versions: Vec<Version>,
    /// Sorted by id.
    pub instances: Vec<Instance>,
    /// Sorted by id.
    pub operations: Vec<super::Operation>,
    /// The autoscaler state.
    pub load: Load,
    /// The volumes that no instance uses, sorted by id.
    pub volumes: Vec<Volume>,
    /// Empty unless the service has components.
    pub groups: BTreeMap<GroupId, Group>,
    /// `None` if the service has never had a policy or an override.
    pub guard: Option<GuardState>,
    /// The open and recent change plans, sorted by id.
    pub plans: Vec<ChangePlan>,
    /// Not a record of the service: the caller of the planner reads it from the entities' records.
    pub schemas: EntitySchemas,
}

/// What an application of entities says about its code. Schema versions are by type.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct EntitySchemas {
    /// The newest in the stored states.
    pub stored: BTreeMap<String, u32>,
    /// The newest in the code of the current members.
    pub declared: BTreeMap<String, u32>,
    /// A version of the service whose code cannot replay an open journal, and why.
    pub failed_replay: Option<(u64, String)>,
}

impl ServiceRecords {
    /// Whether a version that is not stable yet has upgraded some of the data.
    pub fn is_upgraded_past_stable(&self) -> bool {
        let mut groups = self.groups.values();
        groups.any(|group| group.upgraded_by > self.service.status.last_good)
    }

    /// Looks up a version by number.
    pub fn version(&self, number: u64) -> Option<&Version> {
        let index = self
            .versions
            .binary_search_by_key(&number, |version| version.number);
        index.ok().map(|index| &self.versions[index])
    }

    /// Looks up an instance by id.
    pub fn instance(&self, id: u64) -> Option<&Instance> {
        // Ids are allocated consecutively, so there is no need to search until instances have been replaced.
        let offset = id.checked_sub(self.instances.first()?.id)?;
        let guess = self.instances.get(offset as usize);
        guess.filter(|instance| instance.id == id).or_else(|| {
            let index = self.instances.binary_search_by_key(&id, |instance| instance.id);
            index.ok().map(|index| &self.instances[index])
        })
    }

    /// The spec of a component, or of the service itself, in a version.
    pub fn part(&self, version: u64, component: &str) -> Option<&Spec> {
        self.version(version)?.spec.part(component)
    }

    /// The unfinished operation with the earliest deadline.
    pub fn first_to_expire(&self) -> Option<&super::Operation> {
        let operations = self.operations.iter();
        let timed =
            operations.filter(|operation| operation.deadline_ms != 0 && !operation.state().is_terminal());
        timed.min_by_key(|operation| operation.deadline_ms)
    }

    /// The spec of the stable version, if there is one.
    pub fn stable_spec(&self) -> Option<&Spec> {
        self.version(self.service.status.last_good)
            .map(|version| &version.spec)
    }

    /// Whether the desired version has the stable template.
    pub fn is_proven(&self) -> bool {
        self.service.version == self.service.status.last_good
            || self
                .spec()
                .zip(self.stable_spec())
                .is_some_and(|(desired, stable)| desired.has_template_of(stable))
    }

    /// The spec of the desired version.
    pub fn spec(&self) -> Option<&Spec> {
        self.version(self.service.version).map(|version| &version.spec)
    }
}

impl Status {
    /// Whether a ready instance receives traffic. In a blue-green rollout, either only the new instances do
    /// or only the old ones.
    pub fn routes_to(&self, instance: &Instance) -> bool {
        let switch = self.rollout.as_ref();
        let switch = switch.filter(|rollout| rollout.mode() == Mode::BlueGreen);
        switch.is_none_or(|rollout| rollout.includes(instance) == (self.serving == rollout.to))
    }
}

impl Rollout {
    /// Whether an instance is one of the rollout's new instances.
    pub fn includes(&self, instance: &Instance) -> bool {
        self.to == instance.version && self.restarts == instance.restarts
    }
}

impl Instance {
    /// Whether the instance counts towards the desired number and holds its ordinal exclusively.
    pub fn holds_ordinal(&self) -> bool {
        let is_replaced = match self.state() {
            InstanceState::Lost => !self.pinned,
            state => state == InstanceState::Quarantined,
        };
        self.intent() != InstanceIntent::Gone && !is_replaced
    }

    /// Whether it is ready, is not about to go offline, and its host is not known to be unreachable.
    pub fn is_serving(&self) -> bool {
        self.state() == InstanceState::Ready
            && self.intent() != InstanceIntent::Offline
            && self.unreachable_since_ms == 0
    }

    /// Whether its host may have a process for it.
    pub fn may_run(&self) -> bool {
        self.state().should_run() || self.state() == InstanceState::Terminating
    }

    /// Whether it has exited, and its agent starts it again after a backoff.
    pub fn is_backing_off(&self) -> bool {
        self.state() == InstanceState::Provisioning && self.cause() == Cause::Exited
    }

    /// Whether it has been given another version without a restart, which is not in effect yet.
    pub fn is_reloading(&self) -> bool {
        self.reloading_since_ms != 0
    }

    /// Whether its host was lost while stopping it. Such an instance keeps the cause of that stop, which remains in
    /// effect.
    pub fn is_lost_while_stopping(&self) -> bool {
        self.state() == InstanceState::Lost && !matches!(self.cause(), Cause::None | Cause::HostLost)
    }

    /// The host that a rebalance has chosen for it or for its replacement.
    pub fn destination_host(&self) -> Option<u64> {
        Some(self.destination).filter(|host| *host != 0)
    }

    /// Its host, unless it has never had one.
    pub fn assigned_host(&self) -> Option<u64> {
        Some(self.host).filter(|host| *host != 0)
    }

    /// The instance's group. Its component is empty in a service without components.
    pub fn group_id(&self) -> GroupId {
        GroupId {
            component: self.component.clone(),
            shard: self.shard,
        }
    }

    /// Whether one of the hooks that run once per instance has succeeded.
    pub fn has_completed(&self, hook: &str) -> bool {
        self.completed_hooks.iter().any(|completed| completed == hook)
    }

    /// Whether the record has a field that controllers before [`types::epoch::VOLUMES_SINCE`] would drop.
    pub fn has_newer_fields(&self) -> bool {
        (self.volume != 0 || self.pinned || self.moving || self.shard != 0)
            || (!self.component.is_empty() || !self.role.is_empty() || !self.completed_hooks.is_empty())
    }

    /// The instance's endpoint, or `None` if load balancers should not see it. `status` and `spec` are
    /// those of its group, if it has one.
    pub fn endpoint(&self, status: &Status, spec: &Spec) -> Option<Endpoint> {
        let draining = match self.state() {
            InstanceState::Ready => false,
            InstanceState::Draining => true,
            InstanceState::NotReady | InstanceState::Lost if self.presumed_ready => false,
            _ => return None,
        };
        if !status.routes_to(self) {
            return None;
        }
        let port = match spec.traffic.port.as_str() {
            "" => spec.launch.ports.first()?.name.as_str(),
            name => name,
        };
        let canary = status
            .rollout
            .as_ref()
            .filter(|rollout| rollout.canary_weight != 0);
        let weight = canary.map(|rollout| {
            if rollout.includes(self) {
                rollout.canary_weight
            } else {
                rollout.stable_weight
            }
        });
        let grouped = Some(self).filter(|_| !self.component.is_empty() || !spec.traffic.listeners.is_empty());
        Some(Endpoint {
            instance: self.id,
            incarnation: self.incarnation,
            address: self.addresses.get(port)?.clone(),
            zone: self.zone.clone(),
            version: self.version,
            draining,
            // During its host's grace period it keeps its share of the traffic.
            unknown: self.presumed_ready && self.state() != InstanceState::Ready,
            weight: weight.unwrap_or(spec.traffic.weight),
            component: self.component.clone(),
            shard: self.shard,
            role: self.role.clone(),
            ordinal: grouped.map_or(0, |instance| instance.ordinal),
            addresses: grouped
                .map(|instance| instance.addresses.clone())
                .unwrap_or_default(),
        })
    }
}

/// How messages refer to an instance.
pub fn instance_name(instance: &Instance) -> String {
    match instance.component.as_str() {
        "" => format!("instance {}", instance.id),
        component => format!("{component}-{}-{}", instance.shard, instance.ordinal),
    }
}
