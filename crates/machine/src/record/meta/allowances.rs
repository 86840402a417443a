//! What the services of a namespace may use. A service runs any code, so without these limits every tenant could use every host,
//! and every identity in a Kubernetes cluster.

use super::ClusterMap;

/// See `holdfast.v1.Allowances`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Allowances {
    #[prost(string, repeated, tag = "1")]
    pub sites: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    pub service_accounts: Vec<String>,
    #[prost(string, repeated, tag = "3")]
    pub image_pull_secrets: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub tolerations: Vec<String>,
    #[prost(string, repeated, tag = "5")]
    pub annotations: Vec<String>,
    #[prost(string, repeated, tag = "6")]
    pub priority_classes: Vec<String>,
}

/// See [`super::Change::SetAllowances`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetAllowances {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(message, required, tag = "2")]
    pub allowances: Allowances,
}

/// Whether a name equals one of the patterns, or begins like one that ends with `*`.
pub fn is_allowed(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => pattern == name,
    })
}

impl Allowances {
    /// Whether instances may run in a site. The name is empty for a host without one.
    pub fn allows_site(&self, site: &str) -> bool {
        self.sites.is_empty() || is_allowed(&self.sites, site)
    }

    pub(crate) fn lists(&self) -> [&[String]; 6] {
        [
            &self.sites,
            &self.service_accounts,
            &self.image_pull_secrets,
            &self.tolerations,
            &self.annotations,
            &self.priority_classes,
        ]
    }
}

impl ClusterMap {
    /// The allowances of a namespace, if it exists and has any.
    pub fn allowances(&self, namespace: &str) -> Option<&Allowances> {
        let index = self
            .namespaces
            .binary_search_by(|other| other.name.as_str().cmp(namespace));
        self.namespaces[index.ok()?].allowances.as_ref()
    }
}
