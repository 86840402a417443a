//! What an operator does to the service, and the faults that meet it. No fault damages a disk, so none needs an operator.

use checker::database::Loss;
use service_machine::change::PlanControl;
use service_machine::command::{
    AttachVolume, Cancel, Restart, Rollback, SetDesired, SetInstanceIntent, Switchover,
};
use service_machine::group::{RolePhase, SwitchoverRequest};
use service_machine::policy::{Budgets, GuardPolicy, Quantity};
use service_machine::workload::hook;
use service_machine::{Change, Desired, Instance, InstanceIntent, Spec, instance_name};

use super::{File, Run};
use crate::change::tests::control;
use crate::components::tests::world::{CUT, apply};
use crate::testing::agent::PROBE;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Action {
    Edit,
    Abort,
    Cancel,
    Rollback,
    PausePlan,
    Pause,
    Restart,
    Drain,
    Attach,
    Replace,
    Offline,
    Switchover,
    /// Lets only one instance of the service stop at a time, which draws every change out.
    Throttle,
    Fault,
    Heal,
}

impl Action {
    pub const ALL: [Action; 15] = [
        Action::Edit,
        Action::Abort,
        Action::Cancel,
        Action::Rollback,
        Action::PausePlan,
        Action::Pause,
        Action::Restart,
        Action::Drain,
        Action::Attach,
        Action::Replace,
        Action::Offline,
        Action::Switchover,
        Action::Throttle,
        Action::Fault,
        Action::Heal,
    ];
}

impl Run {
    /// Applies a file. With `forces`, the operator accepts whatever its refusal names.
    pub(super) fn apply(&mut self, file: File, forces: bool) {
        let components = vec![file.component()];
        let change = apply(Spec {
            components,
            ..Spec::default()
        });
        self.send(&format!("apply {file:?}"), change, forces);
    }

    pub(super) fn send(&mut self, name: &str, change: Change, forces: bool) {
        let refusal = if forces {
            self.world.force(change)
        } else {
            self.world.propose(change)
        };
        let outcome = refusal.map_or(String::new(), |refusal| format!("(refused: {})", refusal.text));
        self.world.programs.record(&format!("* {name}"), &outcome);
    }

    /// Pauses the service, or resumes it if it is paused.
    pub(super) fn toggle_pause(&mut self) {
        let desired = match self.world.records.service.desired() {
            Desired::Paused => Desired::Running,
            _ => Desired::Paused,
        };
        let change = Change::SetDesired(SetDesired {
            desired: desired.into(),
        });
        self.send(&format!("{desired:?}"), change, false);
    }

    /// Drains one host, and no other.
    pub(super) fn drain(&mut self, id: u64) {
        for (other, host) in &mut self.world.hosts {
            host.observed.draining = *other == id;
        }
        self.world.programs.record("* drain host", &id.to_string());
    }

    pub(super) fn act(&mut self, action: Action) {
        let all = self.world.records.clone();
        let forces = !self.random.once_in(3);
        let victim = self.victim();
        let name = format!("{action:?} {} ({})", instance_name(&victim), victim.id);
        let intent = |intent: InstanceIntent| {
            Change::Instance(SetInstanceIntent {
                instance: victim.id,
                intent: intent.into(),
            })
        };
        match action {
            Action::Edit => {
                let file = self.file().edit(&mut self.random);
                self.apply(file, forces)
            }
            Action::Abort => self.send("abort", control(PlanControl::Abort), forces),
            Action::Cancel => {
                let operation = all
                    .service
                    .status
                    .rollout
                    .as_ref()
                    .map_or(0, |rollout| rollout.operation);
                self.send("cancel", Change::Cancel(Cancel { operation }), false)
            }
            Action::Rollback => {
                let version = self.random.below(all.service.last.version + 1);
                self.send(
                    &format!("rollback to {version}"),
                    Change::Rollback(Rollback { version }),
                    forces,
                )
            }
            Action::PausePlan => {
                let verb = self
                    .random
                    .pick(&[PlanControl::Pause, PlanControl::Pause, PlanControl::Resume]);
                self.send(&format!("{verb:?} the plan"), control(verb), false)
            }
            Action::Pause => self.toggle_pause(),
            Action::Restart => {
                let restarts = all.service.restarts + 1;
                self.send("restart", Change::Restart(Restart { restarts }), false)
            }
            Action::Drain => self.drain(victim.host),
            Action::Attach => self.attach(&victim),
            Action::Replace => self.send(&name, intent(InstanceIntent::Gone), false),
            Action::Offline if victim.intent() == InstanceIntent::Offline => {
                self.send(&format!("undo {name}"), intent(InstanceIntent::Same), false)
            }
            Action::Offline => self.send(&name, intent(InstanceIntent::Offline), false),
            Action::Switchover => {
                let change = Change::Switchover(Switchover {
                    group: victim.group_id(),
                    request: SwitchoverRequest::default(),
                });
                self.send(&name, change, false)
            }
            Action::Throttle => self.throttle(),
            Action::Fault => self.inject(&victim),
            Action::Heal => {
                self.world.programs.record("* heal", "");
                self.world.heal()
            }
        }
    }

    /// Picks an instance that has a host, and prefers a primary.
    fn victim(&mut self) -> Instance {
        let all = &self.world.records;
        let mut placed: Vec<&Instance> = all
            .instances
            .iter()
            .filter(|instance| instance.host != 0)
            .collect();
        let is_primary =
            |instance: &&Instance| all.groups[&instance.group_id()].replication.primary == instance.id;
        if self.random.once_in(2) && placed.iter().any(is_primary) {
            placed.retain(is_primary);
        }
        self.random.pick(&placed).clone()
    }

    /// Attaches a retained volume. Only in a group that serves is it known which data a forced attachment gives up.
    fn attach(&mut self, replaced: &Instance) {
        let all = self.world.records.clone();
        if all.volumes.is_empty() {
            return;
        }
        let volume = self.random.pick(&all.volumes).id;
        let is_serving = all.groups[&replaced.group_id()].replication.phase() == RolePhase::Serving;
        let forces = is_serving && self.random.once_in(3);
        let change = Change::AttachVolume(AttachVolume {
            volume,
            instance: replaced.id,
        });
        self.send(
            &format!("attach {volume} in place of {}", replaced.id),
            change,
            forces,
        );
    }

    fn throttle(&mut self) {
        let total = Some(Quantity {
            value: 1,
            percent: false,
        });
        self.world.programs.record("* throttle", "");
        self.world.set_policy(GuardPolicy {
            max_unavailable: Some(Budgets {
                total,
                ..Budgets::default()
            }),
            ..GuardPolicy::default()
        });
    }

    fn inject(&mut self, victim: &Instance) {
        let world = &mut self.world;
        let (id, host) = (victim.id, victim.host);
        let fault = match self.random.below(9) {
            0 | 1 => {
                world.kill(id, Loss::Nothing);
                "kill"
            }
            2 => {
                world.power_off(host, Loss::Nothing);
                "power off"
            }
            3 => {
                world.delay(id, CUT);
                "cut off"
            }
            4 => {
                world.host(host).is_isolated = true;
                "isolate"
            }
            5 => {
                world.delay(id, self.random.pick(&[300, 1000]));
                "delay"
            }
            6 => {
                let hook = self
                    .random
                    .pick(&[PROBE, hook::FENCE, hook::PROMOTE, hook::FOLLOW]);
                world.programs.hanging.insert((instance_name(victim), hook));
                hook
            }
            7 => {
                world.stalled.insert(id);
                "stall"
            }
            _ => {
                world.crash_controller();
                "controller"
            }
        };
        let subject = format!("{} ({id} on host {host})", instance_name(victim));
        world.programs.record(&format!("* fault: {fault}"), &subject);
    }
}
