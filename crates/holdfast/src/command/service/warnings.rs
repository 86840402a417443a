//! Warnings about specifications that are valid, but are likely to stop an update or to lock out their author.
//!
//! The cluster accepts them, because hosts may be added later and a guard may be meant for someone else. A warning is
//! left out if the caller may not read what it depends on.

use crate::command::Session;
use holdfast_client::{ServiceName, v1};
use service_machine::guard::{Initiator, class};
use service_machine::policy::{GuardPolicy, WaveKind};
use std::collections::BTreeSet;

/// The host label that names its site.
const SITE_LABEL: &str = "site";
/// The group of the agents' certificates.
const AGENTS_GROUP: &str = "holdfast:agents";
/// The lowest Jaro similarity at which one name is suggested for another.
const MIN_SIMILARITY: f64 = 0.7;

/// Where a service can run, and where it does.
#[derive(Debug, Default)]
struct Sites {
    /// The sites that have a host. `None` if the hosts cannot be listed.
    with_hosts: Option<BTreeSet<String>>,
    /// The sites of the service's instances. `None` if it has no placed instance.
    with_instances: Option<BTreeSet<String>>,
}

impl Sites {
    /// Explains why the wave of `site` would select no instance, if that is so.
    fn problem(&self, site: &str) -> Option<String> {
        let lacks = |sites: &Option<BTreeSet<String>>| sites.as_ref().is_some_and(|all| !all.contains(site));
        if lacks(&self.with_hosts) {
            let suggestion = self
                .nearest(site)
                .map(|name| format!(" (did you mean `site:{name}`?)"));
            Some(format!(
                "site {site} has no host{}",
                suggestion.unwrap_or_default()
            ))
        } else {
            lacks(&self.with_instances).then(|| format!("site {site} has no instance of the service"))
        }
    }

    /// The site that `misspelt` most likely stands for.
    fn nearest(&self, misspelt: &str) -> Option<&str> {
        let known = self.with_hosts.iter().flatten();
        let scored = known.map(|name| (strsim::jaro(misspelt, name), name.as_str()));
        let (similarity, name) = scored.max_by(|a, b| a.0.total_cmp(&b.0))?;
        (similarity >= MIN_SIMILARITY).then_some(name)
    }
}

/// Warns of each wave by site that would select no instance. `current` is the service, if it exists.
pub async fn of_empty_waves(
    session: &Session,
    service: &ServiceName,
    spec: &v1::Spec,
    current: Option<&v1::ServiceView>,
) {
    let rules = spec::to_machine(spec).plan.unwrap_or_default();
    let mut waves = rules.waves;
    waves.retain(|wave| wave.kind() == Some(WaveKind::Site));
    if waves.is_empty() {
        return;
    }
    let hosts = session.call(session.cluster.hosts()).await.ok();
    let site_of = |mut host: v1::Host| host.labels.remove(SITE_LABEL);
    let instances = current.into_iter().flat_map(|view| &view.instances);
    let placed = instances.filter(|instance| instance.host != 0);
    let occupied: BTreeSet<String> = placed.map(|instance| instance.site.clone()).collect();
    let sites = Sites {
        with_hosts: hosts.map(|hosts| hosts.into_iter().filter_map(site_of).collect()),
        with_instances: (!occupied.is_empty()).then_some(occupied),
    };
    for wave in waves {
        if let Some(problem) = sites.problem(&wave.value) {
            eprintln!(
                "warning: service {service}: an update will wait at the wave `site:{}`, because {problem}",
                wave.value
            );
        }
    }
}

/// The caller's subject, if `policy` would deny the caller's changes by its rule `allow`.
pub async fn excluded_caller(session: &Session, policy: &v1::GuardPolicy) -> Option<String> {
    if policy.allow.is_empty() || policy.audit_only {
        return None;
    }
    let caller = initiator(session.call(session.cluster.who_am_i()).await.ok()?);
    let rule = GuardPolicy {
        allow: policy.allow.clone(),
        ..GuardPolicy::default()
    };
    (!rule.allows(&caller)).then_some(caller.subject)
}

/// Warns if the caller could not change the service, or take its guard back, after applying `spec`.
pub async fn of_lockout(session: &Session, service: &ServiceName, spec: &v1::Spec) {
    if let Some(guard) = &spec.guard
        && let Some(caller) = excluded_caller(session, guard).await
    {
        eprintln!(
            "warning: service {service}: `guard.allow` does not include you ({caller}), so the guard will deny your \
             changes, also to the guard itself; {}",
            crate::failure::override_hint(service)
        );
    }
}

/// The caller as the controllers present it to the guard.
fn initiator(caller: v1::WhoAmIResponse) -> Initiator {
    let class = if caller.principal.starts_with("token:") {
        class::PIPELINE
    } else if caller.groups.iter().any(|group| group == AGENTS_GROUP) {
        class::INFRASTRUCTURE
    } else {
        class::PERSON
    };
    Initiator {
        subject: caller.principal,
        groups: caller.groups,
        class: class.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> BTreeSet<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn a_wave_needs_a_host_and_an_instance_in_its_site() {
        let mut sites = Sites {
            with_hosts: Some(names("east west")),
            ..Sites::default()
        };
        let problem = |sites: &Sites, site| sites.problem(site).unwrap_or_default();
        assert_eq!(problem(&sites, "west"), "");
        assert_eq!(
            problem(&sites, "wets"),
            "site wets has no host (did you mean `site:west`?)"
        );
        assert_eq!(problem(&sites, "moon"), "site moon has no host");
        sites.with_instances = Some(names("east"));
        assert_eq!(problem(&sites, "east"), "");
        assert_eq!(
            problem(&sites, "west"),
            "site west has no instance of the service"
        );
        assert_eq!(problem(&Sites::default(), "wets"), "");
    }
}
