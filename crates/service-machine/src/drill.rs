//! Restore drills. See docs/design/recipes.md.
//!
//! A drill is an operation of the service whose backup it tests. It restores into a temporary service, which carries a
//! [`Drill`] that no user can set. Only a service with that mark deletes itself, once the operation has ended.

use std::collections::BTreeSet;

use super::Spec;
use super::policy::SiteShare;
use super::workload::{Component, Election, hook};

/// The [`super::Operation::kind`] of a drill.
pub const DRILL_OPERATION: &str = "drill";
/// The variable that tells an instance to avoid all outside effects.
const DRILL_VARIABLE: &str = "HOLDFAST_DRILL";
/// How much of a service's name that of its temporary service begins with.
const NAME_PREFIX_BYTES: usize = 64;

/// The drill for which a temporary service was created.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Drill {
    /// The service whose backup it restores, in the same namespace.
    #[prost(string, tag = "1")]
    pub service: String,
    #[prost(uint64, tag = "2")]
    pub operation: u64,
}

/// What a service keeps of its drills, because it forgets old operations.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DrillHistory {
    /// Complete backups since the last drill began.
    #[prost(uint32, tag = "1")]
    pub backups: u32,
    /// When the first backup was counted or the first drill began.
    #[prost(uint64, tag = "2")]
    pub since_wall_ms: u64,
    /// When the last successful drill ended; 0 if there was none.
    #[prost(uint64, tag = "3")]
    pub passed_wall_ms: u64,
    /// How long that one took.
    #[prost(uint64, tag = "4")]
    pub duration_ms: u64,
    /// Why the last drill failed; empty if it passed.
    #[prost(string, tag = "5")]
    pub failure: String,
}

impl Drill {
    /// The name of its temporary service.
    pub fn temporary_name(&self) -> String {
        let prefix = &self.service[..self.service.floor_char_boundary(NAME_PREFIX_BYTES)];
        format!("{prefix}-drill-{}", self.operation)
    }
}

impl Spec {
    /// The least that can load a backup of this spec, without listeners, archive, schedules or policies.
    pub fn for_drill(&self, drill: Drill) -> Spec {
        let needed = self.needed_to_load();
        let components = self.components.iter();
        let components = components.filter(|component| needed.contains(component.name.as_str()));
        let site = |share: &SiteShare| SiteShare {
            name: share.name.clone(),
            ..SiteShare::default()
        };
        Spec {
            components: components.map(|component| component.for_drill(&needed)).collect(),
            sites: self.sites.iter().map(site).collect(),
            drill: Some(drill),
            ..Spec::default()
        }
        .with_defaults()
    }

    /// The components with a `load` hook, and those on which they depend.
    pub(crate) fn needed_to_load(&self) -> BTreeSet<&str> {
        let mut needed = BTreeSet::new();
        for component in &self.components {
            if !component.spec.hooks.contains_key(hook::LOAD) {
                continue;
            }
            needed.insert(component.name.as_str());
            needed.extend(self.predecessors(&component.name));
            // Members that elect their own primary may do so through another component.
            if component.elects_itself() {
                for name in &component.discover {
                    needed.insert(name);
                    needed.extend(self.predecessors(name));
                }
            }
        }
        needed
    }
}

impl Component {
    fn elects_itself(&self) -> bool {
        let roles = self.spec.roles.as_ref();
        roles.is_some_and(|roles| roles.election() == Election::Instances)
    }

    fn for_drill(&self, needed: &BTreeSet<&str>) -> Component {
        let mut component = self.clone();
        component.discover.retain(|name| needed.contains(name.as_str()));
        let spec = &mut component.spec;
        spec.traffic.listen.clear();
        spec.traffic.host_names.clear();
        spec.traffic.certificate.clear();
        spec.traffic.listeners.clear();
        spec.archive = None;
        let environment = &mut spec.launch.environment;
        environment.insert(DRILL_VARIABLE.to_owned(), "true".to_owned());
        if let Some(roles) = spec.roles.as_mut().filter(|_| !self.elects_itself()) {
            roles.acks = 0;
            roles.priorities.clear();
            spec.overrides.clear();
            spec.scaling.min = 1;
            spec.scaling.max = 1;
        }
        component
    }
}
