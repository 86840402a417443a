//! Performs a scenario, and writes down its commands.
//!
//! At the end the faults are healed, except for full disks. The service must then have converged or say why not. Once the
//! operator has lifted every hold, it must converge.

mod faults;

use machine::outcome::{Empty, Refusal};
use machine::replay::LARGE_VALUES_FORMAT;
use service_machine::change::PlanControl;
use service_machine::command::{
    Apply, Cancel, CancelJob, OverrideId, RequestOverride, Restart, Rollback, Scale, SetDesired,
    SetInstanceIntent, SetPolicies, SubmitJob, Switchover,
};
use service_machine::group::{RolePhase, SwitchoverRequest};
use service_machine::guard::{DENIED, Initiator};
use service_machine::policy::{GuardPolicy, PlanRules};
use service_machine::{Change, Desired, InstanceIntent, InstanceState, ReasonKind, ServiceCommand};

use super::file::{File, Guard, Release, Shape};
use super::oracle::Oracle;
use super::scenario::{Action, Edit, Scenario};
use super::world::World;
use super::{Checked, Invariant};
use crate::change::tests::control;

/// The principal that makes all changes, and the one that approves them.
const AUTHOR: &str = "ann";
const APPROVER: &str = "bob";

/// Passes at one instant after which the planner is taken to be in a loop.
const MAX_PASSES: usize = 300;

/// Longer than any timer of a healthy service, in seconds.
const QUIET: u64 = 70;

struct Operator {
    world: World,
    oracle: Oracle,
    /// The file as the operator last applied it.
    file: File,
    first_release: Release,
    last_release: u32,
    is_secured: bool,
    /// The ids of the open jobs.
    jobs: Vec<u64>,
    script: Vec<String>,
}

/// Returns the first violation, and the commands up to it.
pub fn run(scenario: &Scenario) -> (Checked, String) {
    let mut operator = Operator {
        world: World::with_sites(),
        oracle: Oracle::new(scenario.file.clone()),
        file: scenario.file.clone(),
        first_release: scenario.file.release,
        last_release: scenario.file.release.number,
        is_secured: scenario.is_secured,
        jobs: Vec::new(),
        script: Vec::new(),
    };
    let result = operator.perform_all(&scenario.actions);
    if result.is_err() {
        operator.script.push(operator.world.describe());
    }
    (result, operator.script.join("\n"))
}

impl Operator {
    fn perform_all(&mut self, actions: &[Action]) -> Checked {
        let omits_plans = actions
            .iter()
            .any(|action| matches!(action, Action::ApplyAndUpgrade(_)));
        self.world.format = omits_plans.then_some(LARGE_VALUES_FORMAT);
        assert!(self.apply(self.file.clone()), "the first file is valid");
        self.perform(&Action::ChangeLeader)?;
        if self.file.shape == Shape::Autoscaled {
            self.perform(&Action::Scale(self.file.instances))?;
        }
        self.wait(15)?;
        for action in actions {
            self.perform(action)?;
        }
        self.perform(&Action::Heal)?;
        self.settle()?;
        self.oracle.check_rest(&self.world)?;
        self.lift_holds()
    }

    /// Does what an operator can do to let the service converge, and requires that it does.
    fn lift_holds(&mut self) -> Checked {
        self.script.push("# lift every hold".to_owned());
        self.remove_guard()?;
        self.world
            .hosts
            .values_mut()
            .for_each(|host| host.observed.draining = false);

        if self.world.records.service.desired() == Desired::Paused {
            self.perform(&Action::ResumeService)?;
        }
        if self.world.records.service.status.instances == 0 {
            self.perform(&Action::Scale(2))?;
        }
        for _ in 0..12 {
            if self.oracle.gap(&self.world).is_none() {
                break;
            }
            for instance in self.world.records.instances.clone() {
                if instance.intent() == InstanceIntent::Offline || instance.state() == InstanceState::Failed {
                    self.set_intent(instance.id, "online", InstanceIntent::Same);
                }
            }
            if self.oracle.has_had_broken_release() {
                self.force_primaries();
            }
            self.perform(&Action::ResumeChange)?;
            self.perform(&Action::Promote)?;
            self.perform(&Action::Approve)?;
            self.file = self.oracle.file.clone();
            if self.file.release.is_broken() {
                self.perform(&Action::Apply(vec![Edit::Release("good")]))?;
            } else if self.oracle.lacks_trial(&self.world)
                || self.world.records.service.status.reason_kind() == ReasonKind::NoPrimary
                || self.oracle.has_broken_data_beyond_trial(&self.world)
            {
                // No instance of the open waves can become ready.
                self.perform(&Action::Policy(&[]))?;
                self.perform(&Action::Apply(vec![Edit::Waves(&[])]))?;
            }
            self.settle()?;
        }
        let gap = self.oracle.gap(&self.world);
        Invariant::Convergence.require(gap.is_none(), || gap.unwrap_or_default())
    }

    /// Chooses a primary where the status asks for that, as it may after every member has crashed.
    fn force_primaries(&mut self) {
        for group in self.world.records.groups.clone().into_values() {
            let replication = &group.replication;
            let is_blocked = replication.phase() == RolePhase::Fencing
                && group.status.reason_kind() == ReasonKind::NoPrimary;
            let has_last = self
                .world
                .records
                .instance(replication.primary)
                .is_some_and(|last| last.holds_ordinal());
            let Some(database) = self
                .world
                .programs
                .ledger
                .shards
                .get_mut(&group.id)
                .filter(|_| is_blocked && !has_last)
            else {
                continue;
            };
            let running = database.running().into_iter();
            if let Some(to) =
                running.max_by_key(|id| (replication.member(*id).is_some(), database.is_complete(*id)))
            {
                database.force(replication.term);
                let request = SwitchoverRequest {
                    to,
                    force: true,
                    for_eviction: false,
                };
                self.send(
                    &format!("service switchover web --to {to} --force"),
                    Change::Switchover(Switchover {
                        group: group.id,
                        request,
                    }),
                );
            }
        }
    }

    /// Removes the service's policy, with an override if it denies that.
    fn remove_guard(&mut self) -> Checked {
        let file = File {
            guard: Guard::None,
            ..self.oracle.file.clone()
        };
        if file == self.oracle.file || self.apply(file.clone()) {
            return Ok(());
        }
        let request = RequestOverride {
            reason: "locked out".to_owned(),
            ..RequestOverride::default()
        };
        self.send(
            "guard override request web --reason 'locked out'",
            Change::RequestOverride(request),
        );
        self.send_as(
            APPROVER,
            "guard override approve web 1",
            Change::ApproveOverride(OverrideId { id: 1 }),
        )
        .ok();
        Invariant::WayOut.require(self.apply(file), || "no command removes the policy".to_owned())
    }

    fn perform(&mut self, action: &Action) -> Checked {
        match action {
            Action::Wait(seconds) => return self.wait(*seconds),
            Action::Apply(edits) => self.edit(edits),
            Action::ApplyAndUpgrade(behavior) => {
                self.edit(&[Edit::Release(behavior)]);
                self.world.format = None;
                self.script.push("# upgrade from cluster version 13".to_owned());
            }
            Action::Policy(waves) => self.set_policy(waves),
            Action::Approve => self.approve(APPROVER, "change approve web", control(PlanControl::Approve)),
            Action::ApproveOwn => self.approve(AUTHOR, "change approve web", control(PlanControl::Approve)),
            Action::Promote => {
                let line = "change approve web  # through the API's Rollouts.Promote";
                self.approve(APPROVER, line, Change::Promote(Empty {}))
            }
            Action::PauseChange => self.send("change pause web", control(PlanControl::Pause)),
            Action::ResumeChange => self.send("change resume web", control(PlanControl::Resume)),
            Action::Abort => self.send("change abort web", control(PlanControl::Abort)),
            Action::Cancel => self.cancel(),
            Action::Rollback(index) => self.roll_back(*index)?,
            Action::Restart => {
                let restarts = self.world.records.service.restarts + 1;
                self.send("service restart web", Change::Restart(Restart { restarts }));
            }
            Action::Scale(instances) => self.scale(*instances),
            Action::PauseService => self.send("service pause web", set_desired(Desired::Paused)),
            Action::ResumeService => self.send("service resume web", set_desired(Desired::Running)),
            Action::Offline(index) => {
                self.set_intent(self.instance(*index), "offline", InstanceIntent::Offline)
            }
            Action::Online(index) => self.set_intent(self.instance(*index), "online", InstanceIntent::Same),
            Action::Replace(index) => self.set_intent(self.instance(*index), "replace", InstanceIntent::Gone),
            fault => self.inject(fault),
        }
        self.oracle.follow_operator(&self.world);
        self.run_passes()
    }

    fn send_as(&mut self, user: &str, line: &str, change: Change) -> Result<(), Refusal> {
        let mut initiator = Initiator::anonymous();
        let mut line = format!("holdfast {line}");
        if self.is_secured {
            initiator.subject = format!("user:{user}");
            line += &format!(" --cert {user}.crt --key {user}.key");
        }
        let result = self
            .world
            .propose(ServiceCommand {
                initiator: Some(initiator),
                ..change.into()
            })
            .map_or(Ok(()), Err);
        match &result {
            Ok(()) => self.script.push(line),
            Err(refusal) if refusal.text.starts_with(DENIED) => {
                self.script.push(format!("{line} # {}", refusal.text))
            }
            Err(_) => {}
        }
        result
    }

    /// Sends a command that may well be refused.
    fn send(&mut self, line: &str, change: Change) {
        self.send_as(AUTHOR, line, change).ok();
    }

    fn edit(&mut self, edits: &[Edit]) {
        let mut file = self.file.clone();
        for edit in edits {
            match *edit {
                Edit::Release(behavior) => {
                    self.last_release += 1;
                    file.release = Release {
                        behavior,
                        number: self.last_release,
                    };
                }
                Edit::Revert => file.release = self.first_release,
                Edit::Instances(instances) => file.instances = instances,
                Edit::Waves(waves) => file.waves = waves,
                Edit::Strategy(strategy) => file.strategy = strategy,
                Edit::Guard(guard) => file.guard = guard,
            }
        }
        self.apply(file);
    }

    /// Returns whether the file was accepted.
    fn apply(&mut self, file: File) -> bool {
        let Some(spec) = file.spec() else { return false };
        let line = format!("service apply - <<'EOF'\n{}\nEOF\n#", file.toml());
        let change = Change::Apply(Box::new(Apply {
            spec,
            ..Apply::default()
        }));
        let is_accepted = self.send_as(AUTHOR, &line, change).is_ok();
        if is_accepted {
            self.oracle.learn(self.world.records.service.version, &file);
            self.oracle.follow_operator(&self.world);
            self.file = file;
        }
        is_accepted
    }

    fn set_policy(&mut self, waves: &'static [&'static str]) {
        // Nobody could approve without credentials.
        let waves = if self.is_secured { waves } else { &[] };
        let rules: Option<PlanRules> = File {
            waves,
            ..File::default()
        }
        .spec()
        .and_then(|spec| spec.plan);
        let policy = rules.map(|rules| GuardPolicy {
            name: "production".to_owned(),
            waves: rules.waves,
            ..GuardPolicy::default()
        });
        let request = SetPolicies {
            policies: Vec::from_iter(policy),
            ..SetPolicies::default()
        };
        let line = format!("guard policy set -f - <<< $'name = \"production\"\\nwaves = {waves:?}'");
        self.send(&line, Change::SetPolicies(request));
        self.oracle.set_policy(waves);
    }

    fn approve(&mut self, user: &str, line: &str, change: Change) {
        if self.send_as(user, line, change).is_ok() {
            self.oracle.approve(user != AUTHOR);
        }
    }

    fn cancel(&mut self) {
        if let Some(operation) = self
            .world
            .records
            .service
            .status
            .rollout
            .as_ref()
            .map(|rollout| rollout.operation)
        {
            let line = format!("operation cancel web {operation}");
            self.oracle.is_cancelling |= self
                .send_as(AUTHOR, &line, Change::Cancel(Cancel { operation }))
                .is_ok();
        }
    }

    fn roll_back(&mut self, index: Option<usize>) -> Checked {
        let versions = &self.world.records.versions;
        let version = index.map_or(0, |index| versions[index % versions.len()].number);
        let line = index.map_or("service rollback web".to_owned(), |_| {
            format!("service rollback web --to {version}")
        });
        let is_frozen = self.oracle.file.guard == Guard::Frozen && index.is_none();
        let result = self.send_as(AUTHOR, &line, Change::Rollback(Rollback { version }));
        self.oracle.is_returning = result.is_ok();
        let is_denied = result.is_err_and(|refusal| refusal.text.starts_with(DENIED));
        Invariant::WayOut.require(!(is_frozen && is_denied), || {
            "a freeze denies a rollback".to_owned()
        })
    }

    fn scale(&mut self, instances: u32) {
        if self.file.shape != Shape::Autoscaled {
            return self.send(
                &format!("service scale web {instances}"),
                Change::Scale(Scale {
                    instances: Some(instances),
                }),
            );
        }
        while self.jobs.len() < instances as usize {
            self.send("job submit web work", Change::SubmitJob(SubmitJob::default()));
            self.jobs.push(self.world.records.service.last.job);
        }
        for job in self.jobs.split_off(instances as usize) {
            self.send(
                &format!("job cancel web {job}"),
                Change::CancelJob(CancelJob { job }),
            );
        }
    }

    fn instance(&self, index: usize) -> u64 {
        let instances = &self.world.records.instances;
        instances
            .get(index % instances.len().max(1))
            .map_or(0, |instance| instance.id)
    }

    fn set_intent(&mut self, instance: u64, verb: &str, intent: InstanceIntent) {
        let change = Change::Instance(SetInstanceIntent {
            instance,
            intent: intent.into(),
        });
        if self
            .send_as(AUTHOR, &format!("instance {verb} web {instance}"), change)
            .is_ok()
            && intent != InstanceIntent::Same
        {
            self.oracle.stopped_by_hand.insert(instance);
        }
    }

    /// Lets the agents and the planner act until neither has anything to do at this instant.
    fn run_passes(&mut self) -> Checked {
        // A role hook and the probe that confirms it take a pass each.
        let needed = if self.file.shape.has_volumes() && self.file.shape.has_components() {
            3
        } else {
            1
        };
        let mut idle = 0;
        for _ in 0..MAX_PASSES {
            let has_news = self.world.run_agents();
            self.oracle.check_hosts(&mut self.world)?;
            let result = self.world.reconcile();
            Invariant::Convergence.require(result.is_ok(), || {
                format!("the planner's step was refused: {result:?}")
            })?;
            let has_stepped = result == Ok(true);
            if has_stepped {
                self.oracle.check_step(&self.world)?;
            }
            idle = if has_stepped || (has_news && needed > 1) {
                0
            } else {
                idle + 1
            };
            if idle >= needed {
                return Ok(());
            }
        }
        Invariant::Convergence.require(false, || "the planner keeps making steps".to_owned())
    }

    fn wait(&mut self, seconds: u64) -> Checked {
        self.script.push(format!("sleep {seconds}"));
        let until_ms = self.world.now_ms() + seconds * 1000;
        while self.world.now_ms() < until_ms {
            self.world.programs.now_ms = self
                .world
                .next_event_ms()
                .map_or(until_ms, |at_ms| at_ms.min(until_ms));
            self.run_passes()?;
        }
        if self.world.now_ms() - self.oracle.changed_ms >= QUIET * 1000 {
            self.oracle.check_rest(&self.world)?;
        }
        Ok(())
    }

    /// Waits until no process has changed for a while, or the service has converged.
    fn settle(&mut self) -> Checked {
        let started_ms = self.world.now_ms();
        self.script.push("# wait until nothing changes".to_owned());
        for _ in 0..60 {
            self.wait(20)?;
            self.script.pop();
            let quiet_ms = self.world.now_ms() - self.oracle.changed_ms.max(started_ms);
            if quiet_ms >= QUIET * 1000 || self.oracle.gap(&self.world).is_none() {
                break;
            }
        }
        Ok(())
    }
}

fn set_desired(desired: Desired) -> Change {
    Change::SetDesired(SetDesired {
        desired: desired.into(),
    })
}
