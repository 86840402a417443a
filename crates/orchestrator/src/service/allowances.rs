//! Checks specifications against what their namespace is allowed. Placement enforces the sites again, for every new instance.

use machine::record::meta::{Allowances, SITE_LABEL, is_allowed};
use node::ServerError;
use proto::v1;
use service_machine::Spec;
use service_machine::policy::KubernetesOptions;
use tonic::Status;

use super::Service;
use crate::reconciler::wire::transcode;

impl Service {
    /// Rejects a specification that uses what its namespace is not allowed.
    pub(super) async fn check_allowances(&self, namespace: &str, spec: &Spec) -> Result<(), ServerError> {
        self.core.read_map().await?;
        let map = self.core.map();
        let allowed = map.allowances(namespace).cloned().unwrap_or_default();
        let mut errors: Vec<String> = forbidden(&allowed, spec)
            .into_iter()
            .map(|(kind, name)| {
                format!(
                    "{} {name} is not allowed in namespace {namespace}; an administrator can add it with \
                     `holdfast namespace allow {namespace} --{kind} {name}`",
                    kind.replace('-', " ")
                )
            })
            .collect();
        // Its owner chooses the hosts.
        if spec.external && !allowed.sites.is_empty() {
            errors.push(format!(
                "namespace {namespace} is limited to some sites, so it cannot have an external service"
            ));
        }
        if errors.is_empty() {
            return Ok(());
        }
        errors.dedup();
        let text = errors.join("; ");
        Err(ServerError::Invalid { text })
    }

    pub(super) async fn allowances(&self, namespace: &str) -> Result<v1::NamespaceAllowances, Status> {
        self.namespace_id(namespace).await?;
        self.core.read_map().await?;
        Ok(v1::NamespaceAllowances {
            namespace: namespace.to_owned(),
            allowances: Some(
                self.core
                    .map()
                    .allowances(namespace)
                    .map(transcode)
                    .unwrap_or_default(),
            ),
        })
    }
}

/// Returns what a specification uses without being allowed, each with the flag that would allow it.
fn forbidden<'a>(allowed: &Allowances, spec: &'a Spec) -> Vec<(&'static str, &'a str)> {
    let pinned = spec
        .programs()
        .filter_map(|part| part.placement.labels.get(SITE_LABEL));
    let sites = spec.sites.iter().map(|share| &share.name).chain(pinned);
    let sites = sites.filter(|site| !allowed.allows_site(site));
    let pods = spec.programs().filter_map(|part| part.launch.kubernetes.as_ref());
    sites
        .map(|site| ("site", site.as_str()))
        .chain(pods.flat_map(|pod| forbidden_in_pod(allowed, pod)))
        .collect()
}

fn forbidden_in_pod<'a>(allowed: &Allowances, pod: &'a KubernetesOptions) -> Vec<(&'static str, &'a str)> {
    let mut found = Vec::new();
    let mut check = |kind, patterns: &[String], name: &'a str| {
        if !name.is_empty() && !is_allowed(patterns, name) {
            found.push((kind, name));
        }
    };
    check("service-account", &allowed.service_accounts, &pod.service_account);
    check("priority-class", &allowed.priority_classes, &pod.priority_class);
    for name in &pod.image_pull_secrets {
        check("image-pull-secret", &allowed.image_pull_secrets, name);
    }
    for toleration in &pod.tolerations {
        let key = toleration.split(['=', ':']).next().unwrap_or_default();
        check("toleration", &allowed.tolerations, key);
    }
    for key in pod.annotations.keys() {
        check("annotation", &allowed.annotations, key);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sites_are_allowed_by_default_and_options_of_pods_are_not() {
        let mut spec = Spec::default();
        spec.placement
            .labels
            .insert(SITE_LABEL.to_owned(), "west".to_owned());
        spec.launch.kubernetes = Some(KubernetesOptions {
            service_account: "backup".to_owned(),
            tolerations: vec!["dedicated=db:NoSchedule".to_owned()],
            annotations: [("example.com/scrape".to_owned(), "true".to_owned())].into(),
            ..KubernetesOptions::default()
        });
        assert_eq!(
            forbidden(&Allowances::default(), &spec),
            [
                ("service-account", "backup"),
                ("toleration", "dedicated"),
                ("annotation", "example.com/scrape")
            ]
        );
        let allowed = Allowances {
            sites: vec!["east".to_owned()],
            service_accounts: vec!["backup".to_owned()],
            tolerations: vec!["dedicated".to_owned()],
            annotations: vec!["example.com/*".to_owned()],
            ..Allowances::default()
        };
        assert_eq!(forbidden(&allowed, &spec), [("site", "west")]);
    }
}
