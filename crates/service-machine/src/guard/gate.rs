//! The guard's evaluator. `apply`, the planner and the dry runs all decide with a [`Gate`].

use std::collections::{BTreeMap, BTreeSet};

use types::injected_bug::{self, InjectedBug};

use super::rule::{Rule, Verdict, Violation, disruptions};
use super::{GuardState, Initiator, Override, Tally, action, class};
use crate::policy::{Budgets, GuardPolicy, Permit, Quantity, WindowLimit};
use crate::workload::{Component, Election};
use crate::{Desired, Instance, Service, ServiceRecords, Spec};

/// The name of the implicit policy that enforces `Spec.plan.concurrency`. No cluster policy can have it.
pub const CONCURRENCY_POLICY: &str = "plan:concurrency";
/// The principal of a permit for an action that no recorded request has asked for.
const UNKNOWN_PRINCIPAL: &str = "holdfast";

/// The policies and the guard's state of one service at one time.
#[derive(Debug, Clone, Default)]
pub struct Gate {
    policies: Vec<GuardPolicy>,
    state: GuardState,
    /// Whether the service is neither paused, in a downtime window, nor being deleted.
    is_running: bool,
    is_autoscaled: bool,
    /// The components that are in maintenance mode.
    in_maintenance: BTreeSet<String>,
    now_ms: u64,
    wall_ms: u64,
    /// See [`Gate::with_margin`].
    margin_ms: u64,
}

impl Gate {
    /// `spec` is the desired spec of the whole service, `now_ms` the partition clock and `wall_ms` the wall clock.
    pub fn new(
        service: &Service,
        spec: &Spec,
        state: Option<&GuardState>,
        now_ms: u64,
        wall_ms: u64,
    ) -> Gate {
        let state = state.cloned().unwrap_or_default();
        let (min, max) = spec.bounds(wall_ms);
        let is_in_maintenance = |component: &&Component| {
            let roles = component.spec.roles.as_ref();
            service.maintenance && roles.is_some_and(|roles| roles.election() == Election::Holdfast)
        };
        let in_maintenance = spec.components.iter().filter(is_in_maintenance);
        Gate {
            policies: state.policies_with(spec),
            state,
            is_running: service.desired() == Desired::Running && !spec.in_downtime(wall_ms),
            is_autoscaled: service.scaled.is_none() && min < max,
            in_maintenance: in_maintenance.map(|component| component.name.clone()).collect(),
            now_ms,
            wall_ms,
            margin_ms: 0,
        }
    }

    /// The gate of a service whose records have been read.
    pub fn of(all: &ServiceRecords, now_ms: u64, wall_ms: u64) -> Gate {
        let new = |spec| Gate::new(&all.service, spec, all.guard.as_ref(), now_ms, wall_ms);
        all.spec().map(new).unwrap_or_default()
    }

    /// Brings the start of freezes and the expiry of overrides forward by `margin_ms`, so that what this gate allows
    /// is still allowed when it is applied.
    pub fn with_margin(self, margin_ms: u64) -> Gate {
        Gate { margin_ms, ..self }
    }

    /// The cluster policies, the service's own, and the one for its concurrency limits.
    pub fn policies(&self) -> &[GuardPolicy] {
        &self.policies
    }

    /// The state, including what has been granted through this gate.
    pub fn state(&self) -> &GuardState {
        &self.state
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    pub(super) fn is_in_maintenance(&self, instance: &Instance) -> bool {
        self.in_maintenance.contains(&instance.component)
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Whether the voluntary stop of a ready instance needs a permit.
    pub fn requires_permits(&self) -> bool {
        self.is_running && !self.policies.is_empty()
    }

    /// The lowest enforced limit in a scope of `instances` instances. `scope` selects one of the budgets.
    pub fn limit(&self, scope: impl Fn(&Budgets) -> Option<Quantity>, instances: u32) -> Option<u32> {
        let enforced = self.policies.iter().filter(|policy| !policy.audit_only);
        let limits = enforced.filter_map(|policy| scope(policy.max_unavailable.as_ref()?));
        limits.map(|limit| limit.of(instances)).min()
    }

    /// For each window length that `rule` selects in a policy, the permits that count in it now and the lowest enforced limit.
    pub fn window_uses(
        &self,
        rule: fn(&GuardPolicy) -> Option<WindowLimit>,
    ) -> BTreeMap<u64, (u32, Option<u32>)> {
        let mut uses = BTreeMap::new();
        for policy in &self.policies {
            let Some(window) = rule(policy) else { continue };
            let recorded = self.state.windows.get(&window.window_ms).into_iter();
            let counting = recorded
                .flat_map(|window| &window.expiring)
                .filter(|(at_ms, _)| **at_ms > self.now_ms);
            let used: u32 = counting.map(|(_, permits)| permits).sum();
            let (_, lowest) = uses.entry(window.window_ms).or_insert((used, None));
            if !policy.audit_only {
                let allowed = window.instances.map(|limit| limit.of(self.state.total.instances));
                *lowest = allowed.into_iter().chain(*lowest).min();
            }
        }
        uses
    }

    /// The subject to which the planner's permits for `action` are attributed: the last one that requested it.
    pub fn principal(&self, action: &str) -> &str {
        // A rollback acts for the subject whose update it takes back, or who has requested it.
        let requested = if action == action::ROLLBACK {
            action::UPDATE
        } else {
            action
        };
        match self.state.initiators.get(requested) {
            _ if action == action::SCALE && self.is_autoscaled => class::AUTOSCALER,
            Some(subject) => subject,
            None => UNKNOWN_PRINCIPAL,
        }
    }

    /// The approved override of `subject` that lifts the most.
    pub fn exemption(&self, subject: &str) -> Option<&Override> {
        let until_ms = self.wall_ms.saturating_add(self.margin_ms);
        let own = self
            .state
            .overrides
            .iter()
            .filter(|exemption| exemption.subject == subject);
        own.filter(|exemption| !exemption.approved_by.is_empty() && exemption.expires_wall_ms > until_ms)
            .max_by_key(|exemption| exemption.lifts_budgets)
    }

    /// Checks a request against the allowed initiators, deletion protection, a halt and the freezes.
    pub fn request(&self, action: &'static str, initiator: &Initiator) -> Verdict {
        self.judge(action, &initiator.subject, |policy, rules| {
            if policy.covers(action) && !policy.allows(initiator) {
                rules.push(Rule::Allow);
            }
            if policy.deletion_protection && action == action::DELETE {
                rules.push(Rule::DeletionProtection);
            }
            // An update that is halted can be taken back, so that a reset does not resume it. The permits still wait.
            let halt = self.halt(policy).filter(|_| action != action::ROLLBACK);
            rules.extend(halt.into_iter().chain(self.freeze(policy, action)));
        })
    }

    /// Checks a request only against the allowed initiators, because it ends or repairs a disruption.
    pub fn request_repair(&self, action: &'static str, initiator: &Initiator) -> Verdict {
        self.judge(action, &initiator.subject, |policy, rules| {
            rules.extend((policy.covers(action) && !policy.allows(initiator)).then_some(Rule::Allow));
        })
    }

    /// Checks a request to replace the desired spec `old` by `new`.
    pub fn request_spec(&self, old: &Spec, new: &Spec, initiator: &Initiator) -> Verdict {
        let actions = crate::guard::actions_between(old, new).into_iter();
        actions.fold(self.request_guard(old, new, initiator), |verdict, action| {
            verdict.and(self.request(action, initiator))
        })
    }

    /// Checks a request to return from `old` to the stable spec `new`. The settings that return with it need their `allow`,
    /// but no freeze applies to them.
    pub fn request_rollback(&self, old: &Spec, new: &Spec, initiator: &Initiator) -> Verdict {
        let verdict = self
            .request_guard(old, new, initiator)
            .and(self.request(action::ROLLBACK, initiator));
        let actions = crate::guard::actions_between(old, new)
            .into_iter()
            .filter(|action| *action != action::UPDATE);
        actions.fold(verdict, |verdict, action| {
            verdict.and(self.request_repair(action, initiator))
        })
    }

    /// A change of `guard` is subject to the `allow` of the service's own policy, whatever actions that lists. No freeze or
    /// halt applies to it, or the policy could lock out its owner.
    fn request_guard(&self, old: &Spec, new: &Spec, initiator: &Initiator) -> Verdict {
        self.judge(action::UPDATE, &initiator.subject, |policy, rules| {
            let covers = policy.name.is_empty() || policy.covers(action::UPDATE);
            rules.extend(
                (old.guard != new.guard && covers && !policy.allows(initiator)).then_some(Rule::Allow),
            );
        })
    }

    /// Checks whether `instance` may be disrupted. `shard` counts its group, unless no per-shard budget applies.
    /// An instance that is already disrupted needs the budget too, but is not counted twice.
    pub fn permit(
        &self,
        action: &'static str,
        subject: &str,
        instance: &Instance,
        shard: Option<Tally>,
    ) -> Verdict {
        let state = &self.state;
        let exceeded = |limit: Option<Quantity>, tally: Option<&Tally>| {
            let limit = limit?.of(tally?.instances);
            let tally = tally?;
            (tally.disrupted + u32::from(!instance.is_disrupted()) > limit).then_some(limit)
        };
        self.judge(action, subject, |policy, rules| {
            rules.extend(self.halt(policy).into_iter().chain(self.freeze(policy, action)));
            // An enforced blast radius halts as soon as it is reached, unless it has been lowered since.
            if let Some((limit, retry_ms)) = self.exhausted(policy.blast_radius) {
                rules.push(Rule::BlastRadius { limit, retry_ms });
            }
            if let Some((limit, retry_ms)) = self.exhausted(policy.rate) {
                rules.push(Rule::Rate { limit, retry_ms });
            }
            let budgets = policy.max_unavailable.unwrap_or_default();
            let zone = &instance.zone;
            let site = &instance.site;
            let mut exceeds = |limit, tally, scope: &dyn Fn() -> String| {
                rules.extend(exceeded(limit, tally).map(|limit| Rule::Budget {
                    limit,
                    scope: scope(),
                }));
            };
            exceeds(budgets.shard, shard.as_ref(), &|| {
                format!("shard {}", instance.group_id())
            });
            exceeds(budgets.zone, state.zones.get(zone), &|| format!("zone {zone}"));
            exceeds(budgets.site, state.sites.get(site), &|| format!("site {site}"));
            exceeds(budgets.total, Some(&state.total), &|| "the service".to_owned());
        })
    }

    /// Counts `instance` as disrupted in later decisions.
    pub fn reserve(&mut self, instance: &Instance) {
        let state = &mut self.state;
        let scopes = [
            state.sites.get_mut(&instance.site),
            state.zones.get_mut(&instance.zone),
        ];
        for tally in scopes.into_iter().flatten().chain([&mut state.total]) {
            tally.disrupted += u32::from(!instance.is_disrupted());
        }
    }

    /// Grants a permit that [`Gate::permit`] has allowed. It is counted in the budgets and the windows, and halts
    /// further changes if it reaches a blast radius.
    pub fn grant(&mut self, action: &str, subject: &str, instance: &Instance) -> Permit {
        if injected_bug::is_enabled(InjectedBug::PermitNotCounted) {
            return self.issue(action, subject, instance);
        }
        self.reserve(instance);
        self.issue(action, subject, instance)
    }

    /// Counts a permit in the windows, and halts further changes if it reaches a blast radius.
    fn issue(&mut self, action: &str, subject: &str, instance: &Instance) -> Permit {
        let limits = self
            .policies
            .iter()
            .flat_map(|policy| [policy.rate, policy.blast_radius]);
        let lengths = limits.flatten().map(|limit| limit.window_ms).collect();
        self.state.record_permit(&lengths, self.now_ms);
        let mut enforced = self.policies.iter().filter(|policy| !policy.audit_only);
        let reached = enforced.find_map(|policy| Some((policy, self.exhausted(policy.blast_radius)?.0)));
        if let Some((policy, limit)) = reached.filter(|_| self.state.halted.is_empty()) {
            let seconds = policy.blast_radius.map_or(0, |limit| limit.window_ms / 1000);
            let limit = disruptions(limit);
            self.state.halted = format!("the blast radius of {limit} in {seconds} s was reached");
            self.state.halted_by.clone_from(&policy.name);
        }
        Permit {
            incarnation: instance.incarnation,
            action: action.to_owned(),
            principal: subject.to_owned(),
        }
    }

    /// Collects the rules that `violated` finds in each policy, and decides.
    fn judge(
        &self,
        action: &'static str,
        subject: &str,
        violated: impl Fn(&GuardPolicy, &mut Vec<Rule>),
    ) -> Verdict {
        let mut verdict = Verdict::default();
        let mut rules = Vec::new();
        for policy in &self.policies {
            violated(policy, &mut rules);
            for rule in rules.drain(..) {
                let is_budget = matches!(rule, Rule::Budget { .. });
                let exemption = self
                    .exemption(subject)
                    .filter(|exemption| exemption.lifts_budgets || !is_budget);
                verdict.add(Violation {
                    rule,
                    policy: policy.name.clone(),
                    action,
                    subject: subject.to_owned(),
                    audit_only: policy.audit_only,
                    exemption: exemption
                        .filter(|_| !policy.audit_only)
                        .map(|exemption| exemption.id),
                });
            }
        }
        verdict
    }

    fn halt(&self, policy: &GuardPolicy) -> Option<Rule> {
        let state = &self.state;
        (!state.halted.is_empty() && state.halted_by == policy.name)
            .then(|| Rule::Halted(state.halted.clone()))
    }

    /// The freeze of `policy` that lasts longest.
    fn freeze(&self, policy: &GuardPolicy, action: &str) -> Option<Rule> {
        let freezes = policy.freezes.iter().filter(|_| policy.freezes(action));
        let active = freezes.flat_map(|freeze| {
            let times = [self.wall_ms, self.wall_ms.saturating_add(self.margin_ms)];
            times.map(|at_ms| Some((freeze.end_ms(at_ms)?, &freeze.reason)))
        });
        let (end_ms, reason) = active.flatten().max()?;
        Some(Rule::Freeze {
            reason: reason.clone(),
            retry_ms: (end_ms != u64::MAX).then(|| end_ms - self.wall_ms),
        })
    }

    /// If a window is full, returns its limit and the time until it has space again.
    fn exhausted(&self, limit: Option<WindowLimit>) -> Option<(u32, u64)> {
        let limit = limit?;
        let allowed = limit.instances?.of(self.state.total.instances);
        let window = self.state.windows.get(&limit.window_ms);
        let mut count = 0;
        let entries = window.into_iter().flat_map(|window| window.expiring.iter().rev());
        for (at_ms, permits) in entries.take_while(|(at_ms, _)| **at_ms > self.now_ms) {
            count += permits;
            if count >= allowed {
                return Some((allowed, at_ms - self.now_ms));
            }
        }
        (allowed == 0).then_some((0, limit.window_ms))
    }
}
