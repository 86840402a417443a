//! The invariants of a service that has come to rest: it has converged, or says why not.

use service_machine::{Desired, GroupId, Instance, InstanceIntent, InstanceState};

use super::{MAX_FAILURES, Oracle, is_ready, size};
use crate::rollout_model::file::{Guard, Release, Shape, Strategy};
use crate::rollout_model::world::{Host, World};
use crate::rollout_model::{Checked, Invariant};
use crate::testing::agent::Process;

impl Oracle {
    /// Checks a service in which nothing has happened for a while.
    pub fn check_rest(&self, world: &World) -> Checked {
        let all = &world.records;
        if all.service.desired() != Desired::Running {
            return Ok(());
        }
        let has_failed = all.instances.iter().any(|instance| {
            instance.state() == InstanceState::Failed && instance.version == all.service.version
        });
        let stable = self.stable.last().filter(|stable| **stable != self.file.release);
        let is_migrated = |stable: &Release| {
            self.file.shape == Shape::Entities
                && world
                    .schemas
                    .stored
                    .values()
                    .any(|schema| *schema > stable.schema())
        };
        let may_return = stable.is_some_and(|stable| !is_migrated(stable))
            && !self.file.shape.has_volumes()
            && all.service.status.instances > 0;
        let keeps_failing = self.file.release.is_broken()
            && self.failures > 0
            && (has_failed || self.failures > 3 * MAX_FAILURES);
        Invariant::Rollback.require(!(keeps_failing && may_return), || {
            format!("{:?} keeps failing, and is not rolled back", self.file.release)
        })?;
        let Some(gap) = self.gap(world) else { return Ok(()) };
        let status = &all.service.status;
        let is_explained = status.reason_kind().remedy("web").is_some() && !status.reason.is_empty();
        Invariant::Explanation.require(is_explained, || format!("{gap}, and the status does not say why"))?;
        self.check_progress(world)
    }

    /// A fault must not keep a plain update from the hosts that work.
    fn check_progress(&self, world: &World) -> Checked {
        let all = &world.records;
        let is_held = self.gates.has_any()
            || self.file.guard != Guard::None
            || all.plans.iter().any(|plan| plan.state_name() == "paused")
            || all.instances.iter().any(|instance| {
                instance.intent() == InstanceIntent::Offline || instance.state() == InstanceState::Failed
            });
        let working = world
            .processes()
            .filter(|(host, process)| host.is_reachable() && is_ready(process));
        let is_plain = self.file.shape == Shape::Stateless
            && self.file.strategy != Strategy::BlueGreen
            && !self.file.release.is_broken();
        let mut old = working
            .clone()
            .filter(|(_, process)| process.command != self.file.release.command());
        Invariant::Convergence.require(
            is_held || !is_plain || working.count() < 2 || old.next().is_none(),
            || "nothing holds the update, but it has stopped".to_owned(),
        )
    }

    pub fn has_had_broken_release(&self) -> bool {
        self.files.values().any(|file| file.release.is_broken())
    }

    /// Whether a wave selects the site `trial`, and a component has no instance there.
    pub fn lacks_trial(&self, world: &World) -> bool {
        let is_in_trial = |component: &&str| {
            world.processes().any(|(host, process)| {
                host.site() == "trial" && is_ready(process) && process.group.component == *component
            })
        };
        self.file.waves.contains(&"site:trial") && !self.file.shape.components().iter().all(is_in_trial)
    }

    /// Whether a wave by site may be waiting for an instance whose data keeps it on a broken release.
    pub fn has_broken_data_beyond_trial(&self, world: &World) -> bool {
        let is_broken = |instance: &Instance| {
            instance.pinned && instance.site != "trial" && self.files[&instance.version].release.is_broken()
        };
        self.file.waves.contains(&"site:trial") && world.records.instances.iter().any(is_broken)
    }

    /// How the hosts differ from the desired state, if they do.
    pub fn gap(&self, world: &World) -> Option<String> {
        let all = &world.records;
        let size = size(world, &self.file);
        let shape = self.file.shape;
        let groups = shape.components().iter().flat_map(|component| {
            (0..shape.shards()).map(|shard| GroupId {
                component: (*component).to_owned(),
                shard,
            })
        });
        let command = self.file.release.command();
        let is_drain_aborted = all
            .plans
            .iter()
            .any(|plan| !plan.is_open() && !plan.progress.hosts.is_empty());
        for group in groups {
            let running = world.processes().filter(|(host, process)| {
                host.is_reachable() && process.group == group && process.is_running()
            });
            let is_fine = |(host, process): &(&Host, &Process)| {
                is_ready(process)
                    && process.command == command
                    && (!host.observed.draining || is_drain_aborted)
            };
            let fine = running.clone().filter(is_fine).count();
            let offline = all
                .instances
                .iter()
                .filter(|instance| {
                    instance.group_id() == group && instance.intent() == InstanceIntent::Offline
                })
                .count();
            let running = running.count();
            if running != fine || fine != size.saturating_sub(offline) {
                return Some(format!(
                    "{running} instances of {group} run, and {fine} as desired, instead of {size}"
                ));
            }
        }
        let has_run = all
            .instances
            .iter()
            .any(|instance| instance.intent() == InstanceIntent::Same);
        let is_restarted = all
            .instances
            .iter()
            .all(|instance| instance.restarts == all.service.restarts || !instance.holds_ordinal());
        let is_stable = self.stable.last() == Some(&self.file.release)
            && is_restarted
            && all.service.status.rollout.is_none();
        let is_open = all
            .plans
            .iter()
            .any(|plan| plan.is_open() && plan.state_name() != "paused");
        (has_run && (!is_stable || is_open))
            .then(|| format!("the change to {:?} has not ended", self.file.release))
    }
}
