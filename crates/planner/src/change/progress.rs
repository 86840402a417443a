//! Advances the stored plans: records the gates that have passed, opens drain plans, ends plans, and says what blocks them.
//!
//! A plan that makes no progress becomes blocked after [`STALL_MS`] even if the cause is unknown, so none can stay
//! `running` for ever.

use std::collections::BTreeSet;

use service_machine::change::{ChangePlan, PlanKind, PlanState, PlanUpdate, Progress};
use service_machine::{Desired, ReasonKind, instance_name, truncate_text};

use super::{Changes, Gates, needs_move, parts};
use crate::census::InstanceCounts;
use crate::driver::{Outcome, Snapshot};
use crate::reason::{self, Reason};
use crate::services::{HostView, ServicePlan};

/// Time without a change of any instance's state, in addition to the bake time, after which a plan is blocked.
const STALL_MS: u64 = 60_000;

/// What an open plan is doing.
enum Activity {
    Running(String),
    /// It is waiting for something that is no fault.
    Idle(Reason),
    Blocked(Vec<Reason>),
}

impl Changes<'_> {
    /// Adds the changes of plans to the `outcome` of a pass. `problems` are those of the whole service.
    pub(crate) fn advance(
        &self,
        snapshot: Snapshot<'_>,
        hosts: &HostView,
        gates: &Gates,
        problems: &[Reason],
        outcome: &mut Outcome,
    ) {
        let is_idle = outcome.step.instances.is_empty() && outcome.plan.groups.is_empty();
        let output = &mut outcome.plan;
        let has_more_work = output.wake_ms.is_some_and(|at_ms| at_ms <= snapshot.now_ms);
        let mut tracker = Tracker {
            changes: self,
            snapshot,
            gates,
            problems,
            is_idle: is_idle && !has_more_work,
            output,
        };
        let is_draining = |id: &u64| hosts.roster().draining().binary_search(id).is_ok();
        let drained = &outcome.drained - &self.kept_hosts;
        for plan in &self.all.plans {
            let mut progress = plan.progress.clone();
            progress.hosts.retain(is_draining);
            if plan.is_open() && plan.kind() == PlanKind::Drain {
                progress.hosts = Vec::from_iter(&drained | &progress.hosts.iter().copied().collect());
            }
            let is_done = plan.is_open() && tracker.is_done(plan, &drained);
            if plan.state() == PlanState::Running && !is_done {
                tracker.update(plan, &mut progress);
            }
            if is_done || progress != plan.progress {
                tracker.output.plans.push(PlanUpdate {
                    id: plan.id,
                    progress,
                    is_done,
                });
            }
        }
        tracker.open_drain(drained);
    }
}

struct Tracker<'a> {
    changes: &'a Changes<'a>,
    snapshot: Snapshot<'a>,
    gates: &'a Gates,
    problems: &'a [Reason],
    /// Whether the pass has found nothing to do.
    is_idle: bool,
    output: &'a mut ServicePlan,
}

impl Tracker<'_> {
    fn open_drain(&mut self, hosts: BTreeSet<u64>) {
        let all = self.changes.all;
        let is_guarded = all.guard.as_ref().is_some_and(|guard| !guard.policies.is_empty());
        let is_open = all
            .plans
            .iter()
            .any(|plan| plan.is_open() && plan.kind() == PlanKind::Drain);
        let is_wanted = (self.snapshot.spec.has_change_plans() || is_guarded)
            && all.service.desired() == Desired::Running;
        if is_wanted && !is_open && !hosts.is_empty() {
            let mut update = PlanUpdate::default();
            update.progress.hosts.extend(hosts);
            self.output.plans.push(update);
        }
    }

    /// `drained` are the draining hosts that still have instances.
    fn is_done(&self, plan: &ChangePlan, drained: &BTreeSet<u64>) -> bool {
        let all = self.changes.all;
        let service = &all.service;
        let status = &all.service.status;
        let instances = self.instances();
        let has_size = || {
            let (min, max) = self.snapshot.spec.bounds(self.snapshot.wall_ms);
            let is_desired = match service.scaled {
                _ if !self.snapshot.spec.components.is_empty() => {
                    self.snapshot.census.has_all_shards(self.snapshot.spec)
                }
                Some(instances) => status.instances == instances,
                None => (min..=max.max(min)).contains(&status.instances),
            };
            is_desired
                && instances.leaving == 0
                && instances.holders == status.instances as usize
                && instances.up == instances.holders
        };
        match plan.kind() {
            PlanKind::Drain => drained.is_empty(),
            PlanKind::Rebalance => !plan
                .moves
                .keys()
                .filter_map(|id| all.instance(*id))
                .any(needs_move),
            PlanKind::Scale => has_size(),
            _ => {
                status.rollout.is_none()
                    && (status.last_good == 0 || all.is_proven())
                    && self.changes.components.iter().all(|waves| waves.is_updated)
                    && instances.current == instances.holders
                    && has_size()
            }
        }
    }

    /// The size of a service whose update defers a scale-down.
    fn kept_for_update(&self) -> Option<u32> {
        let all = self.changes.all;
        let asked = all
            .service
            .scaled
            .unwrap_or_else(|| self.snapshot.spec.bounds(self.snapshot.wall_ms).1);
        let kept = all.service.status.instances;
        (self.snapshot.spec.components.is_empty() && kept > asked && !all.is_proven()).then_some(kept)
    }

    fn instances(&self) -> &InstanceCounts {
        &self.snapshot.census.total().instances
    }

    fn update(&mut self, plan: &ChangePlan, progress: &mut Progress) {
        let activity = if self.snapshot.desired() != Desired::Running {
            Activity::Blocked(vec![Reason::ServicePaused])
        } else if plan.kind().is_rollout() {
            self.advance_waves(plan, progress)
        } else if let Some(kept) = self.kept_for_update().filter(|_| plan.kind() == PlanKind::Scale) {
            Activity::Running(format!("{kept} instances stay until the update is complete"))
        } else {
            self.diagnose(plan, String::new())
        };
        progress.is_blocked = matches!(activity, Activity::Blocked(_));
        let (text, kind) = match activity {
            Activity::Running(text) => (truncate_text(&text), ReasonKind::Unspecified),
            Activity::Idle(reason) => reason::render(&[reason]),
            Activity::Blocked(reasons) => reason::render(&reasons),
        };
        progress.reason = text;
        progress.set_reason_kind(kind);
    }

    fn advance_waves(&mut self, plan: &ChangePlan, progress: &mut Progress) -> Activity {
        let gates = self.gates;
        let all = self.changes.all;
        progress.waves.extend(gates.waves.clone());
        progress.unapproved.clone_from(&gates.unapproved);
        let mut shards = self
            .changes
            .components
            .iter()
            .filter_map(|waves| waves.shard(waves.extent.first_failed_switchover.0?));
        let blocked = gates
            .approval
            .clone()
            .or_else(|| shards.next()?.failed_switchover());
        match (blocked, &gates.obstacle, &gates.baking) {
            (Some(reason), ..) => Activity::Blocked(vec![reason]),
            (None, Some(reason), _) => {
                Activity::Blocked(self.problems.iter().chain([reason]).cloned().collect())
            }
            (None, None, Some(text)) => Activity::Running(text.clone()),
            _ if all.service.status.rollout.is_none()
                && self.instances().running == 0
                && self.problems.is_empty()
                && !all.is_proven() =>
            {
                Activity::Idle(Reason::NoInstances)
            }
            _ => self.diagnose(plan, gates.running.clone().unwrap_or_default()),
        }
    }

    /// Decides whether a plan whose steps may run is making progress. `text` describes it if it is.
    fn diagnose(&mut self, plan: &ChangePlan, text: String) -> Activity {
        let all = self.changes.all;
        let groups = &self.snapshot.census.total().groups;
        // An instance that keeps failing changes its state without making progress.
        let active_ms = plan.resumed_ms.max(self.instances().active_ms.0.unwrap_or(0));
        let bake_ms = parts(self.snapshot.spec)
            .iter()
            .map(|(.., part)| part.update.bake_ms())
            .max();
        let stalled_ms = active_ms
            .saturating_add(STALL_MS)
            .saturating_add(bake_ms.unwrap_or(0));
        if stalled_ms > self.snapshot.now_ms {
            self.output.wake(stalled_ms);
        }
        // The pass may be about to remove the cause, but a plan that is blocked stays so until that shows.
        if groups.running_hook > 0 || groups.converting > 0 || !(self.is_idle || plan.progress.is_blocked) {
            return Activity::Running(text);
        }
        let problems = self.problems();
        if stalled_ms <= self.snapshot.now_ms {
            // A known problem says more than the lack of progress, and decides the remedy.
            let stalled = Reason::Stalled(self.obstacle(plan));
            return Activity::Blocked(problems.into_iter().chain([stalled]).collect());
        }
        let is_active = self.instances().in_flight > 0
            || all.service.status.reason_kind() == ReasonKind::Upgrade
            || groups.switching > 0;
        if is_active || problems.is_empty() {
            Activity::Running(text)
        } else {
            Activity::Blocked(problems)
        }
    }

    /// What is wrong with the instances.
    fn problems(&self) -> Vec<Reason> {
        let failing = self
            .instances()
            .first_failing
            .0
            .filter(|_| self.problems.is_empty());
        match failing.and_then(|id| self.changes.all.instance(id)) {
            Some(instance) => vec![Reason::Instance {
                name: instance_name(instance),
                kind: ReasonKind::InstanceUnready,
                text: "it keeps failing".to_owned(),
            }],
            None => self.problems.to_vec(),
        }
    }

    /// What a plan is likely to be waiting for.
    fn obstacle(&self, plan: &ChangePlan) -> Option<String> {
        let all = self.changes.all;
        if !plan.kind().is_rollout() && all.service.status.rollout.is_some() {
            return Some("waiting for the rollout in progress".to_owned());
        }
        let late = all.instance(self.instances().first_late.0?)?;
        Some(format!("{} is still {:?}", instance_name(late), late.state()))
    }
}
