//! The names of the hosts that a service's records refer to by ID.

use crate::command::Session;
use std::collections::BTreeMap;

/// The names of the registered hosts, by ID.
#[derive(Debug, Default)]
pub struct HostNames(pub(super) BTreeMap<u64, String>);

impl HostNames {
    /// Has no names if the output is JSON, which keeps the IDs, or if the caller may not list the hosts.
    pub async fn fetch(session: &Session) -> HostNames {
        if session.output.is_json() {
            return HostNames::default();
        }
        let hosts = session.call(session.cluster.hosts()).await.unwrap_or_default();
        HostNames(hosts.into_iter().map(|host| (host.id, host.name)).collect())
    }

    /// A host's name, or its ID if that is all that is known, or a dash for an instance that is not placed.
    pub fn of(&self, id: u64) -> String {
        let name = self.0.get(&id).cloned();
        name.unwrap_or_else(|| super::table::number_or(id, "-"))
    }
}
