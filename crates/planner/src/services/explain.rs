//! Explains the placement of instances, with the same constraints and ranking that place them.

use std::collections::BTreeMap;

use service_machine::guard::Gate;
use service_machine::{GroupId, Instance, InstanceIntent, InstanceState, ServiceRecords};

use super::eligibility::Reserved;
use super::sites::SiteCounts;
use super::{Context, Draft, HostView, ServiceInput, ServiceLimits, eligibility, rank};
use crate::change::Holds;
use crate::components::Directive;

/// Maximum number of instances that are explained if none is named.
const INSTANCES: usize = 100;
/// Maximum number of hosts that are listed for one instance.
const HOSTS: usize = 50;

/// The placement of one instance.
#[derive(Debug, Clone, PartialEq)]
pub struct Explanation<'a> {
    /// The instance.
    pub instance: &'a Instance,
    /// Why its host was chosen, or why it is pending.
    pub reason: String,
    /// How the hosts compare now, the best first. Empty unless the instance was named or is pending.
    pub hosts: Vec<HostVerdict>,
}

/// How suitable a host is for an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostVerdict {
    /// The host's id.
    pub host: u64,
    /// Whether it could take the instance.
    pub eligible: bool,
    /// The figures by which it is ranked, or what rules it out.
    pub reason: String,
}

/// A service with the hosts as it sees them.
#[derive(Debug, Clone)]
pub struct PlacedService {
    /// All records of the service.
    pub records: ServiceRecords,
    /// The registered hosts, by id.
    pub hosts: HostView,
    /// The partition clock.
    pub now_ms: u64,
}

impl PlacedService {
    /// Explains one instance, or with `None` the first ones, starting with those that are pending.
    pub fn explain(&self, only: Option<u64>) -> Vec<Explanation<'_>> {
        let is_pending = |instance: &Instance| instance.state() == InstanceState::Pending;
        let instances = self.records.instances.iter();
        let mut selected: Vec<&Instance> = instances
            .filter(|instance| only.is_none_or(|id| id == instance.id))
            .collect();
        selected.sort_by_key(|instance| {
            (
                !is_pending(instance),
                &instance.component,
                instance.shard,
                instance.ordinal,
            )
        });
        let counts = self.site_counts();
        let explain = |instance| {
            let compare = |context: &Context<'_>, draft: &Draft<'_>| verdicts(context, draft, instance);
            let hosts = (only.is_some() || is_pending(instance))
                .then(|| self.in_group(&instance.group_id(), &counts, compare));
            Explanation {
                instance,
                reason: reason(instance),
                hosts: hosts.flatten().unwrap_or_default(),
            }
        };
        selected.into_iter().take(INSTANCES).map(explain).collect()
    }

    pub(super) fn site_counts(&self) -> SiteCounts {
        let counts = |root| SiteCounts::new(root, &self.hosts, &self.records.instances);
        self.records.spec().map(counts).unwrap_or_default()
    }

    /// Calls `inspect` with the context and the records of one group, or for the whole service if it has no components. Returns `None`
    /// if the desired version lacks the component.
    pub(super) fn in_group<T>(
        &self,
        id: &GroupId,
        counts: &SiteCounts,
        inspect: impl FnOnce(&Context<'_>, &Draft<'_>) -> T,
    ) -> Option<T> {
        let all = &self.records;
        let spec = all.spec()?.part(&id.component)?;
        let input = ServiceInput {
            records: all,
            hosts: &self.hosts,
            reports: &BTreeMap::new(),
            now_ms: self.now_ms,
            wall_ms: 0,
        };
        let limits = ServiceLimits::default();
        let directive = Directive::of_service(all, Holds::default());
        let context = match all.groups.get(id) {
            Some(group) => Context::of_group(input, &limits, spec, &directive, group, counts),
            None => Context {
                service_sites: Some(counts),
                ..Context::of_service(input, &limits, spec, &directive, all.service.status.instances)
            },
        };
        let draft = Draft::new(&context, context.stored_status().clone(), Gate::default());
        Some(inspect(&context, &draft))
    }
}

fn reason(instance: &Instance) -> String {
    let or = |text: &str, default: &str| if text.is_empty() { default } else { text }.to_owned();
    if instance.state() == InstanceState::Pending {
        return or(&instance.text, "waiting for its turn to start");
    }
    let reason = match instance.host {
        0 => "has never had a host".to_owned(),
        _ => or(&instance.placement_reason, "no reason was recorded for its host"),
    };
    match instance.intent() {
        InstanceIntent::Gone => format!("{reason}; it is being removed"),
        _ if instance.moving => format!("{reason}; it is being replaced on another host"),
        _ if instance.has_pinned_data() => format!("{reason}; it stays with its volume"),
        _ => reason,
    }
}

fn verdicts(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> Vec<HostVerdict> {
    let constraints = eligibility::constraints(
        context,
        draft,
        instance,
        context.root.site_of_ordinal(instance.ordinal),
    );
    let nothing = Reserved::default();
    let mut eligible = Vec::new();
    let mut excluded = Vec::new();
    for (id, host) in context.input.hosts.iter() {
        let obstacle = if *id == instance.host && instance.state().should_run() {
            // Its own use of the host is not held against it.
            constraints.obstacle(*id, host)
        } else {
            constraints.check(*id, host, &nothing)
        };
        match obstacle {
            Some(obstacle) => excluded.push((obstacle, *id, host)),
            None => eligible.push((*id, host)),
        }
    }
    let ranking = rank::ranking(context, draft, &constraints, &eligible);
    eligible.sort_by_cached_key(|(id, host)| ranking.rank(*id, host, &nothing));
    excluded.sort_by(|a, b| b.0.cmp(&a.0));
    let eligible = eligible.into_iter().map(|(id, host)| HostVerdict {
        host: id,
        eligible: true,
        reason: ranking.describe(host, &ranking.rank(id, host, &nothing)),
    });
    let excluded = excluded.into_iter().map(|(obstacle, id, host)| HostVerdict {
        host: id,
        eligible: false,
        reason: obstacle.on_host(host),
    });
    eligible.chain(excluded).take(HOSTS).collect()
}
