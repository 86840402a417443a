//! Which components of a stored spec have certificates.

use std::collections::BTreeSet;

use types::ClusterVersion;
use types::workload_tls::REDIS;

use crate::workload::PRIMARY;
use crate::{InstanceState, ServiceRecords, Spec};

/// The first version at which all controllers know `Launch::tls`.
pub const ISSUES_CERTIFICATES: ClusterVersion = ClusterVersion(16);

impl ServiceRecords {
    /// A component that must not return to `target`, because it has no TLS there. That holds once TLS is in the last good version,
    /// or on a primary. A Redis without TLS cannot follow one with it, so there it holds for any member that could be promoted.
    pub fn requires_tls_beyond(&self, target: &Spec) -> Option<&str> {
        let binding = self.instances.iter().filter(|instance| {
            let part = self.part(instance.version, &instance.component);
            let is_redis = part.is_some_and(|part| part.roles.is_some() && part.launch.tls == REDIS);
            instance.role == PRIMARY || (is_redis && instance.state() == InstanceState::Ready)
        });
        let versions = binding
            .map(|instance| instance.version)
            .chain([self.service.status.last_good]);
        let versions: BTreeSet<u64> = versions.collect();
        versions
            .into_iter()
            .find_map(|number| self.version(number)?.spec.loses_tls_in(target))
    }
}

impl Spec {
    /// The first component that has certificates in this spec, and would run without them in `new`.
    pub fn loses_tls_in<'a>(&'a self, new: &Spec) -> Option<&'a str> {
        let mut encrypted = self
            .components
            .iter()
            .filter(|old| !old.spec.launch.tls.is_empty());
        let losing = encrypted.find(|old| new.part(&old.name).is_some_and(|new| new.launch.tls.is_empty()));
        losing.map(|component| component.name.as_str())
    }
}
