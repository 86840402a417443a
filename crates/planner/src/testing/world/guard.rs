//! The fixture's support for the guard, and its own count of the budgets.

use std::rc::Rc;

use machine::outcome::CommandResult;
use service_machine::command::{Admit, Change, SetPolicies};
use service_machine::guard::{Decision, action};
use service_machine::policy::{Budgets, GuardPolicy, SITE_LABEL};
use service_machine::{Desired, Instance, InstanceState, ServiceRecords};

use super::World;

impl World {
    /// Puts the hosts into two sites and three zones.
    pub fn label_hosts(&mut self) {
        for (id, host) in &mut self.hosts {
            host.observed
                .labels
                .insert(SITE_LABEL.to_owned(), format!("site-{}", id % 2));
            host.observed
                .labels
                .insert("zone".to_owned(), format!("zone-{}", id % 3));
        }
    }

    /// Replaces the cluster policies.
    pub fn set_policy(&mut self, policy: GuardPolicy) {
        self.commit(Change::SetPolicies(SetPolicies {
            policies: vec![GuardPolicy {
                name: "test".to_owned(),
                ..policy
            }],
            ..SetPolicies::default()
        }));
    }

    /// Asks to evict the current incarnation of an instance.
    pub fn admit(&mut self, instance: u64) -> Decision {
        self.admit_action(instance, action::EVICT, false)
    }

    /// Asks for an eviction or the deletion of a volume. See [`Admit::protects_data`].
    pub fn admit_action(&mut self, instance: u64, action: &str, protects_data: bool) -> Decision {
        let admit = Change::Admit(Admit {
            instance,
            incarnation: self.instance(instance).incarnation,
            action: action.to_owned(),
            bypassed: false,
            marks_switchover: true,
            protects_data,
        });
        let result = self.apply_body(admit.into());
        let Some(CommandResult::Decision(decision)) = result else {
            panic!("expected a decision, got {result:?}");
        };
        let records = self.read();
        check_permits(&self.records, &records);
        let group = self.instance(instance).group_id();
        self.controller.planner.mark_changed([group]);
        self.records = Rc::new(records);
        decision
    }
}

/// Checks the permits of one command against the cluster policies, without the guard's tallies.
pub fn check_permits(before: &ServiceRecords, after: &ServiceRecords) {
    let policies = before.guard.iter().flat_map(|guard| &guard.policies);
    let budgets: Vec<Budgets> = policies.filter_map(|policy| policy.max_unavailable).collect();
    let is_granted =
        |old: &Instance| !old.has_permit() && after.instance(old.id).is_some_and(Instance::has_permit);
    for (old, new) in before
        .instances
        .iter()
        .filter_map(|old| Some((old, after.instance(old.id)?)))
    {
        let is_stopped = old.state() == InstanceState::Ready && new.state() == InstanceState::Draining;
        if is_stopped && !budgets.is_empty() && before.service.desired() == Desired::Running {
            assert!(new.has_permit(), "instance {} stops without a permit", old.id);
        }
        if let Some(permit) = old.permit.as_ref().filter(|_| new.permit.is_none()) {
            let has_recovered = new.state() == InstanceState::Ready && new.incarnation > permit.incarnation;
            assert!(has_recovered, "instance {} has lost its permit", old.id);
        }
        for budgets in budgets.iter().filter(|_| is_granted(old)) {
            let has_shard = !before.groups[&old.group_id()].is_removed();
            let same = |scope: fn(&Instance) -> String| -> Vec<&Instance> {
                let is_same = |other: &&Instance| !scope(old).is_empty() && scope(other) == scope(old);
                before.instances.iter().filter(is_same).collect()
            };
            for (limit, scope) in [
                (
                    budgets.shard.filter(|_| has_shard),
                    same(|instance| instance.group_id().to_string()),
                ),
                (budgets.zone, same(|instance| instance.zone.clone())),
                (budgets.site, same(|instance| instance.site.clone())),
                (budgets.total, before.instances.iter().collect()),
            ] {
                let scope = scope.into_iter();
                let size = scope.clone().filter(|other| other.holds_ordinal()).count() as u32;
                let used = scope
                    .filter(|other| other.is_disrupted() || is_granted(other))
                    .count() as u32;
                let limit = limit.map_or(u32::MAX, |limit| limit.of(size));
                assert!(
                    used <= limit,
                    "the permit of instance {} makes {used} of {limit}",
                    old.id
                );
            }
        }
    }
}
