//! Sites, and what a host inherits from its site.

use std::collections::BTreeMap;

use super::{ClusterMap, Host};
use crate::service::policy::{GuardPolicy, SITE_LABEL};

/// A set of hosts, or one Kubernetes cluster. Its members are the hosts whose `site` label has its name.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Site {
    /// Unique among sites.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its hosts inherit these, unless they have their own value.
    #[prost(btree_map = "string, string", tag = "2")]
    pub labels: BTreeMap<String, String>,
    /// Relative share of a service that lists the site without a weight. In a request, 0 selects 1.
    #[prost(uint32, tag = "3")]
    pub weight: u32,
    /// Maximum number of instances of all services together; 0 for no limit.
    #[prost(uint32, tag = "4")]
    pub capacity: u32,
    /// All of its hosts are draining. [`super::Change::PutSite`] does not change this.
    #[prost(bool, tag = "5")]
    pub draining: bool,
}

/// See [`super::Change::SetSiteDraining`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetSiteDraining {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(bool, tag = "2")]
    pub draining: bool,
}

/// See [`super::Change::RemoveSite`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveSite {
    #[prost(string, tag = "1")]
    pub name: String,
}

/// See [`super::Change::DeleteGuardPolicy`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct DeleteGuardPolicy {
    #[prost(string, tag = "1")]
    pub name: String,
}

impl Host {
    /// The name of the host's site, which need not be registered. Empty if it has none.
    pub fn site(&self) -> &str {
        self.labels.get(SITE_LABEL).map_or("", String::as_str)
    }
}

impl ClusterMap {
    /// Looks up a site by name.
    pub fn site(&self, name: &str) -> Option<&Site> {
        let index = self.sites.binary_search_by(|site| site.name.as_str().cmp(name));
        index.ok().map(|index| &self.sites[index])
    }

    /// Looks up a cluster policy of the guard by name.
    pub fn guard_policy(&self, name: &str) -> Option<&GuardPolicy> {
        self.guard_policies.iter().find(|policy| policy.name == name)
    }
}
