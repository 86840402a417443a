//! All records of one service, and the values that follow from them.

use std::collections::BTreeMap;

use super::change::ChangePlan;
use super::group::{Group, GroupId};
use super::guard::GuardState;
use super::load::Load;
use super::record::{Instance, Rollout, Service, Status, Version};
use super::spec::{Mode, Spec};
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

/// How messages refer to an instance.
pub fn instance_name(instance: &Instance) -> String {
    match instance.component.as_str() {
        "" => format!("instance {}", instance.id),
        component => format!("{component}-{}-{}", instance.shard, instance.ordinal),
    }
}
