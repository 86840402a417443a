//! Services that a Kubernetes resource manages.
//!
//! An operator sees the same resource many times, may run twice, and may restart with newer recipes. So the service records
//! which generation it last took, in the same command as the version.
//!
//! Invariants:
//!
//! - A service has at most one managing resource, which is identified by its cluster, namespace and name.
//! - A generation is applied at most once, and not at all if its digest equals the last one's. So the operator undoes no
//!   rollback and no resize.
//!
//! Do not reword the refusals: sessions cache them (see [`mod@machine::apply`]).

use std::fmt;

use machine::apply::refusal;
use machine::outcome::{Refusal, RefusalKind};

use crate::Spec;

/// See `holdfast.v1.ManagingResource`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ManagingResource {
    #[prost(string, tag = "1")]
    pub cluster: String,
    #[prost(string, tag = "2")]
    pub namespace: String,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub uid: String,
    #[prost(uint64, tag = "5")]
    pub generation: u64,
    #[prost(string, tag = "6")]
    pub digest: String,
    #[prost(uint64, tag = "7")]
    pub version: u64,
    #[prost(bool, tag = "8")]
    pub taken_over: bool,
}

impl fmt::Display for ManagingResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "HoldfastService {}/{} in site {}",
            self.namespace, self.name, self.cluster
        )
    }
}

impl ManagingResource {
    fn is_same_resource(&self, other: &ManagingResource) -> bool {
        (&self.cluster, &self.namespace, &self.name) == (&other.cluster, &other.namespace, &other.name)
    }

    fn includes(&self, other: &ManagingResource) -> bool {
        self.uid == other.uid && self.generation >= other.generation
    }
}

/// Who requests a change to an existing service.
#[derive(Clone, Copy, Debug, Default)]
pub struct Requester<'a> {
    /// `None` for a user.
    pub resource: Option<&'a ManagingResource>,
    pub takes_over: bool,
}

/// What an apply does to an existing service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Its specification is applied.
    Apply,
    /// Only the generation is recorded.
    Record,
    /// That generation or a later one has been applied.
    Ignore,
}

impl Requester<'_> {
    /// Decides on a change of specification from `old` to `new`.
    pub fn apply(
        self,
        stored: Option<&ManagingResource>,
        old: &Spec,
        new: &Spec,
    ) -> Result<Verdict, Refusal> {
        let current = stored.filter(|stored| !stored.taken_over);
        let Some(resource) = self.resource else {
            return match current {
                Some(current) if !self.takes_over && !new.is_resized(old) => Err(managed(current)),
                _ => Ok(Verdict::Apply),
            };
        };
        match current {
            Some(current) if !current.is_same_resource(resource) => Err(conflict(current)),
            Some(current) if current.includes(resource) => Ok(Verdict::Ignore),
            Some(current) if current.digest == resource.digest => Ok(Verdict::Record),
            Some(_) => Ok(Verdict::Apply),
            None if stored.is_some_and(|stored| stored.includes(resource)) => Err(refusal(
                RefusalKind::Stale,
                "the service has been taken over; to manage it again, edit the resource and set `spec.adopt`",
            )),
            None if self.takes_over => Ok(Verdict::Apply),
            None => Err(refusal(
                RefusalKind::Stale,
                "the service exists, and no resource manages it; set `spec.adopt` to manage it",
            )),
        }
    }

    /// Decides on the service's deletion.
    pub fn delete(self, stored: Option<&ManagingResource>) -> Result<(), Refusal> {
        match (self.resource, stored.filter(|stored| !stored.taken_over)) {
            (None, Some(current)) if !self.takes_over => Err(managed(current)),
            (None, _) => Ok(()),
            (Some(resource), Some(current)) if current.is_same_resource(resource) => Ok(()),
            (Some(_), Some(current)) => Err(conflict(current)),
            (Some(_), None) => Err(refusal(RefusalKind::Stale, "no resource manages the service")),
        }
    }
}

fn managed(current: &ManagingResource) -> Refusal {
    let text = format!("the service is managed by {current}; change that resource, or pass --take-over");
    refusal(RefusalKind::Stale, text)
}

fn conflict(current: &ManagingResource) -> Refusal {
    refusal(
        RefusalKind::Stale,
        format!("the service is already managed by {current}"),
    )
}

impl Spec {
    /// Whether it differs from `old` at most in the sizes of its components, which `holdfast service scale` changes.
    fn is_resized(&self, old: &Spec) -> bool {
        let mut resized = old.clone();
        for (component, new) in resized.components.iter_mut().zip(&self.components) {
            component.shards = new.shards;
            component.spec.scaling.min = new.spec.scaling.min;
            component.spec.scaling.max = new.spec.scaling.max;
        }
        resized == *self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Component;

    fn resource(cluster: &str, uid: &str, generation: u64, digest: &str) -> ManagingResource {
        ManagingResource {
            cluster: cluster.to_owned(),
            namespace: "shop".to_owned(),
            name: "db".to_owned(),
            uid: uid.to_owned(),
            generation,
            digest: digest.to_owned(),
            ..ManagingResource::default()
        }
    }

    fn verdict(
        stored: Option<&ManagingResource>,
        resource: &ManagingResource,
        takes_over: bool,
    ) -> Option<Verdict> {
        let requester = Requester {
            resource: Some(resource),
            takes_over,
        };
        requester.apply(stored, &Spec::default(), &Spec::default()).ok()
    }

    #[test]
    fn each_generation_is_applied_at_most_once() {
        let stored = resource("east", "a", 5, "x");
        for (request, expected) in [
            (resource("east", "a", 5, "x"), Some(Verdict::Ignore)),
            (resource("east", "a", 4, "y"), Some(Verdict::Ignore)),
            (resource("east", "a", 6, "x"), Some(Verdict::Record)),
            (resource("east", "a", 6, "y"), Some(Verdict::Apply)),
            (resource("east", "recreated", 1, "x"), Some(Verdict::Record)),
            (resource("east", "recreated", 1, "y"), Some(Verdict::Apply)),
            (resource("west", "copy", 9, "y"), None),
        ] {
            assert_eq!(verdict(Some(&stored), &request, true), expected, "{request:?}");
        }
    }

    #[test]
    fn adoption_is_explicit_and_does_not_undo_a_takeover() {
        let first = resource("east", "a", 1, "x");
        assert_eq!(verdict(None, &first, false), None);
        assert_eq!(verdict(None, &first, true), Some(Verdict::Apply));
        let taken = ManagingResource {
            taken_over: true,
            ..first.clone()
        };
        assert_eq!(verdict(Some(&taken), &first, true), None);
        let edited = resource("east", "a", 2, "x");
        assert_eq!(verdict(Some(&taken), &edited, false), None);
        assert_eq!(verdict(Some(&taken), &edited, true), Some(Verdict::Apply));
    }

    #[test]
    fn a_user_may_only_resize_a_managed_service() {
        let stored = resource("east", "a", 1, "x");
        let old = Spec {
            components: vec![Component::default()],
            ..Spec::default()
        };
        let mut new = old.clone();
        new.components[0].spec.scaling.max = 5;
        let user = Requester::default();
        assert_eq!(user.apply(Some(&stored), &old, &new), Ok(Verdict::Apply));
        new.components[0].spec.launch.user = "root".to_owned();
        let refused = user.apply(Some(&stored), &old, &new).unwrap_err();
        assert!(refused.text.contains("HoldfastService shop/db in site east"));
        assert!(user.delete(Some(&stored)).is_err());
        let user = Requester {
            takes_over: true,
            ..user
        };
        assert_eq!(user.apply(Some(&stored), &old, &new), Ok(Verdict::Apply));
        assert_eq!(user.delete(Some(&stored)), Ok(()));
    }
}
