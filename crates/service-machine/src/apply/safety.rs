//! Subjects commands and steps to [`crate::safety`].
//!
//! Do not reword the events or the refusals: they are replicated state (see [`mod@machine::apply`]).

use std::collections::BTreeMap;

use super::{Edit, require_found};
use crate::safety::{self, Author, GroupState, Hazard, State, Target};
use crate::{Family, Group, GroupId, Instance, ServiceRecords, Spec, Volume, read};
use machine::apply::{CommandError, refusal};
use machine::outcome::RefusalKind;
use machine::record::decode;

impl Edit<'_, '_> {
    /// Refuses a command with these hazards, unless the operator accepts them.
    pub(super) fn require_accepted(&self, hazards: &[Hazard]) -> Result<(), CommandError> {
        let text = match &self.check {
            _ if self.force => None,
            Some(check) => check.judge(hazards),
            None => hazards.iter().find_map(Hazard::refusal_at_version_15),
        };
        text.map_or(Ok(()), |text| Err(refusal(RefusalKind::Stale, text).into()))
    }

    /// The hazards of replacing the stored spec, size or restart count by `new` and by those of the edited service.
    pub(super) fn target_hazards(
        &self,
        all: &ServiceRecords,
        new: Option<&Spec>,
        is_return: bool,
    ) -> Vec<Hazard> {
        let Some(mut before) = State::of(all) else {
            return Vec::new();
        };
        before.target.is_updating &= self.has_rollouts();
        before.hazards_of(Target {
            is_return,
            ..Target::new(&self.service, new.unwrap_or(before.target.spec))
        })
    }

    /// Checks what a command other than a step has changed so far. Another version is checked where it is set.
    pub(super) fn check_command(&mut self) -> Result<(), CommandError> {
        let Some(stored) = &self.stored else {
            return Ok(());
        };
        let has_new_target = stored.scaled != self.service.scaled || stored.restarts != self.service.restarts;
        let mut hazards = Vec::new();
        for (id, changed) in self.changed_instances()? {
            hazards.extend(self.command_hazards(id, &changed)?);
        }
        if has_new_target {
            hazards.extend(self.target_hazards(&self.stored_records()?, None, false));
        }
        self.require_accepted(&hazards)
    }

    /// The instances with data that this command has written, by group.
    fn changed_instances(&self) -> Result<BTreeMap<GroupId, Vec<Instance>>, CommandError> {
        let mut groups: BTreeMap<GroupId, Vec<Instance>> = BTreeMap::new();
        let keys = Family::Instance.key(0)..=Family::Instance.key(u64::MAX);
        for value in self.records.range(keys).filter_map(|(_, value)| value.clone()) {
            let instance: Instance = decode("an instance", value)?;
            if instance.has_pinned_data() {
                groups.entry(instance.group_id()).or_default().push(instance);
            }
        }
        Ok(groups)
    }

    fn command_hazards(&mut self, id: GroupId, changed: &[Instance]) -> Result<Vec<Hazard>, CommandError> {
        let spec = self.desired_spec()?;
        let record = read::group(&self.context.overlay, self.space, &id)?;
        let instances = self.peers(&id)?;
        let old = GroupState {
            id,
            record: record.as_ref(),
            instances: instances.values().collect(),
            ..GroupState::default()
        };
        let new = old.with(old.record, changed, &[]);
        let target = Target::new(&self.service, &spec);
        let removed_hosts = self.check.as_ref().map_or(&[][..], |check| &check.removed_hosts);
        Ok(safety::hazards(
            &State::of_group(target, old),
            &State::of_group(target, new),
            Author::Operator { removed_hosts },
        ))
    }

    /// Whether one group's part of a step is safe. `next` is `None` in a service without components.
    pub(super) fn admits_step(
        &mut self,
        old: GroupState<'_>,
        next: Option<&Group>,
        changed: &[Instance],
        removed: &[u64],
    ) -> Result<bool, CommandError> {
        if self.check.is_none() {
            return Ok(true);
        }
        let desired = self.desired_spec()?;
        let version = next.map_or(self.service.version, |group| group.version);
        let spec = require_found("version", version, self.spec(version))?;
        let old = GroupState {
            part: spec.part(&old.id.component),
            ..old
        };
        let new = old.with(next, changed, removed);
        let target = Target::new(&self.service, &desired);
        let hazards = safety::hazards(
            &State::of_group(target, old),
            &State::of_group(target, new),
            self.planner(),
        );
        Ok(self.admits(&hazards))
    }

    /// Whether a step may write a volume's record.
    pub(super) fn admits_volume(&mut self, next: &Volume) -> Result<bool, CommandError> {
        if self.check.is_none() || !next.released {
            return Ok(true);
        }
        let spec = self.desired_spec()?;
        let stored = read::volume(&self.context.overlay, self.space, next.id)?;
        let state = |volumes| State {
            target: Target::new(&self.service, &spec),
            groups: Vec::new(),
            volumes,
        };
        let (before, after) = (state(stored.as_slice()), state(std::slice::from_ref(next)));
        let hazards = safety::hazards(&before, &after, self.planner());
        Ok(self.admits(&hazards))
    }

    fn planner(&self) -> Author<'static> {
        Author::Planner {
            now_ms: self.context.clock_ms(),
        }
    }

    /// Whether a part of a step has no hazards. Otherwise only that part is dropped, because the rest may be a failover.
    pub(super) fn admits(&mut self, hazards: &[Hazard]) -> bool {
        if !hazards.is_empty() {
            self.record_event(0, "", "", &format!("step dropped: {}", safety::describe(hazards)));
        }
        hazards.is_empty()
    }
}
