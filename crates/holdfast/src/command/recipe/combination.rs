//! The random sequences of `holdfast recipe test --sequences`. Each edits several fields at once, and lets other commands and
//! faults meet that edit while it is carried out. Nothing is forced, so the cluster has to refuse whatever would lose a write.

use std::time::Duration;

use env::{Rng, SeededRng};
use holdfast_client::v1;
use tokio::time::sleep;

use super::steps::{Run, Verdict};

/// Maximum number of actions after a sequence's first edit.
const MAX_ACTIONS: u64 = 3;
/// The longest pause before an action, in milliseconds, of which each action draws one.
const PAUSES_MS: [u64; 3] = [500, 3000, 8000];
/// The hosts that a group needs to grow by one member, while another host is drained.
pub const SPARE_HOSTS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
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
    Switchover,
    PowerOff,
}

const ACTIONS: [Action; 12] = [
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
    Action::Switchover,
    Action::PowerOff,
];

/// The fields that an edit draws.
#[derive(Clone, Copy, Debug)]
pub struct Fields {
    instances: u32,
    shards: u32,
    acks: u32,
    /// Another one restarts the members.
    release: u32,
    /// Whether the recipe's `change` is applied.
    is_changed: bool,
}

impl Fields {
    /// The values that a component has before any edit.
    pub fn of(component: &v1::Component) -> Fields {
        let spec = component.spec.clone().unwrap_or_default();
        Fields {
            instances: spec.scaling.unwrap_or_default().min,
            shards: component.shards.max(1),
            acks: spec.roles.unwrap_or_default().acks,
            release: 0,
            is_changed: false,
        }
    }
}

/// One sequence.
pub struct Sequence<'a, 'b> {
    run: &'a mut Run<'b>,
    random: SeededRng,
    /// Whether the group has replicated asynchronously at some time.
    was_asynchronous: bool,
    has_lost_power: bool,
    drained: Vec<String>,
}

impl<'a, 'b> Sequence<'a, 'b> {
    pub fn new(run: &'a mut Run<'b>, seed: u64) -> Sequence<'a, 'b> {
        Sequence {
            run,
            random: SeededRng::new(seed),
            was_asynchronous: false,
            has_lost_power: false,
            drained: Vec::new(),
        }
    }

    fn once_in(&self, times: u64) -> bool {
        self.random.between(0, times) == 0
    }

    fn pick<T: Clone>(&self, choices: &[T]) -> Option<T> {
        let index = self.random.between(0, choices.len().max(1) as u64);
        choices.get(index as usize).cloned()
    }

    /// Takes the actions, and checks that the service then serves every acknowledged write.
    pub async fn take(mut self) -> Verdict {
        // A sequence has only a few kinds of action, so that those meet more often.
        let mut kinds = Vec::new();
        for action in ACTIONS {
            if self.once_in(3) {
                kinds.push(action);
            }
        }
        self.act(Action::Edit).await?;
        for _ in 0..=self.random.between(0, MAX_ACTIONS) {
            let longest = self.pick(&PAUSES_MS).unwrap_or_default();
            sleep(Duration::from_millis(self.random.between(0, longest))).await;
            self.act(self.pick(&kinds).unwrap_or(Action::Edit)).await?;
        }
        self.finish().await
    }

    /// The service's view, and its main component as desired.
    async fn desired(&self) -> Verdict<(v1::ServiceView, Fields)> {
        let view = self.run.cluster.client.service(&self.run.service).await;
        let view = view.map_err(|error| error.to_string())?;
        let mut components = view.spec.iter().flat_map(|spec| &spec.components);
        let main = components.find(|component| component.name == self.run.file.component);
        let fields = Fields::of(main.ok_or("the service lacks its main component")?);
        Ok((view, fields))
    }

    async fn act(&mut self, action: Action) -> Verdict {
        let (view, desired) = self.desired().await?;
        self.was_asynchronous |= desired.acks == 0;
        let members = self.run.writer.members(&self.run.service).await;
        let members = members.unwrap_or_default();
        // The primary, or any member.
        let victim = self.pick(&members[..members.len().min(if self.once_in(2) { 1 } else { usize::MAX })]);
        let component = &self.run.file.component;
        let line = match (action, victim) {
            (Action::Edit, _) => return self.edit().await,
            (Action::Abort, _) => "change abort test".to_owned(),
            (Action::Cancel, _) => {
                let rollout = view.service.and_then(|service| service.status?.rollout);
                format!(
                    "operation cancel test {}",
                    rollout.map_or(0, |rollout| rollout.operation)
                )
            }
            (Action::Rollback, _) => {
                let version = view.service.map_or(1, |service| service.version);
                format!("service rollback test --to={}", version.saturating_sub(1).max(1))
            }
            (Action::PausePlan, _) => "change pause test".to_owned(),
            (Action::Pause, _) => "service pause test".to_owned(),
            (Action::Restart, _) => "service restart test".to_owned(),
            (Action::Switchover, _) => {
                // The command would wait for the outcome.
                let client = &self.run.cluster.client;
                let requested = client.switchover(&self.run.service, component, 0, None).await;
                self.record(
                    "service switchover test",
                    requested.err().map(|error| error.message),
                );
                return Ok(());
            }
            (_, None) => return Ok(()),
            (Action::Drain, Some(_)) if !self.drained.is_empty() => return Ok(()),
            (Action::Drain, Some(member)) => {
                self.drained.push(member.host_name.clone());
                format!("host drain {}", member.host_name)
            }
            (Action::Attach, Some(member)) => {
                let volumes = self.run.cluster.client.volumes(Some(&self.run.service)).await;
                let mut volumes = volumes.map_err(|error| error.to_string())?;
                volumes.retain(|volume| volume.state == "retained");
                let Some(volume) = self.pick(&volumes) else {
                    return Ok(());
                };
                format!("volume attach test {} --instance={}", volume.id, member.name)
            }
            (Action::Replace, Some(member)) => format!("instance replace test {}", member.name),
            (Action::PowerOff, Some(_)) if self.has_lost_power => return Ok(()),
            (Action::PowerOff, Some(member)) => {
                self.has_lost_power = true;
                self.record(&format!("power off {}", member.name), None);
                return self.run.cluster.power_off(Some(&member)).await;
            }
        };
        let arguments: Vec<&str> = line.split(' ').collect();
        self.try_command(&line, &arguments).await;
        Ok(())
    }

    /// Runs a command that the cluster may refuse.
    async fn try_command(&mut self, description: &str, arguments: &[&str]) {
        let result = self.run.cluster.run(arguments).await;
        self.record(description, result.err());
    }

    fn record(&mut self, description: &str, refusal: Option<String>) {
        let outcome = refusal.map_or(String::new(), |text| format!(" ({text})"));
        self.run.actions.push(format!("{description}{outcome}"));
    }

    /// Draws each field again, or leaves it, independently of the others.
    async fn edit(&mut self) -> Verdict {
        let (first, mut next) = (self.run.first_fields, self.run.fields);
        let draw = |from: u32, to: u32| self.random.between(from.into(), u64::from(to) + 1) as u32;
        let hooks = &self.run.spec.hooks;
        if self.once_in(2) && self.run.spec.roles.is_some() {
            next.instances = draw(1, first.instances + 1);
        }
        if self.once_in(3) && hooks.contains_key("shard_add") && hooks.contains_key("shard_remove") {
            next.shards = draw(first.shards, first.shards + 1);
        }
        if self.once_in(3) {
            next.acks = draw(0, first.acks);
        }
        next.release += u32::from(self.once_in(2));
        next.is_changed ^= self.once_in(3);
        self.apply(next).await
    }

    async fn apply(&mut self, mut fields: Fields) -> Verdict {
        fields.acks = fields.acks.min(fields.instances - 1);
        self.was_asynchronous |= fields.acks == 0;
        self.run.fields = fields;
        let mut lines = vec![
            format!("instances = {}", fields.instances),
            format!("environment.RELEASE = \"{}\"", fields.release),
        ];
        if self.run.first_fields.shards != fields.shards {
            lines.push(format!("shards = {}", fields.shards));
        }
        if self.run.first_fields.acks != fields.acks {
            lines.push(format!("roles.acks = {}", fields.acks));
        }
        if fields.is_changed {
            lines.extend(self.run.test.change.clone());
        }
        self.run.file.write(&Vec::from_iter(&lines))?;
        let path = self.run.file.path.to_string_lossy().into_owned();
        let description = format!("apply {}", lines.join(", "));
        self.try_command(&description, &["service", "apply", &path]).await;
        Ok(())
    }

    /// Ends the faults and the operator's own holds. The service has to do the rest by itself.
    async fn finish(mut self) -> Verdict {
        let cluster = &mut self.run.cluster;
        cluster.power_on().await?;
        for host in &self.drained {
            cluster.run(&["host", "undrain", host]).await?;
        }
        cluster.run(&["service", "resume", "test"]).await?;
        self.run
            .until(async |run: &Run<'_>| has_no_open_plan(run).await)
            .await;
        let is_lossless = !self.has_lost_power || (self.run.test.lossless && !self.was_asynchronous);
        if self.desired().await?.1.instances == 1 && self.run.first_fields.instances > 1 {
            self.run.check_writes(is_lossless).await?;
            // A client may wait for a replica.
            let instances = self.run.first_fields.instances;
            self.apply(Fields {
                instances,
                ..self.run.fields
            })
            .await?;
            self.run
                .until(async |run: &Run<'_>| has_no_open_plan(run).await)
                .await;
        }
        self.run.check_group(is_lossless).await
    }
}

/// Resumes the plans that are paused, and succeeds once all have ended and every group is ready.
async fn has_no_open_plan(run: &Run<'_>) -> Verdict {
    let client = &run.cluster.client;
    let plans = client.changes(Some(&run.service)).await;
    let plans = plans.map_err(|error| error.to_string())?;
    for plan in &plans {
        if plan.change_state() == v1::ChangeState::Paused {
            let resumed = client.resume_change(&run.service, Some(plan.id)).await;
            resumed.map_err(|error| error.to_string())?;
        }
    }
    match plans.iter().find(|plan| plan.is_open()) {
        Some(plan) => Err(format!(
            "the {} to {} is {}: {}",
            plan.kind, plan.target, plan.state, plan.reason
        )),
        None => run.is_settled(&run.service).await,
    }
}
