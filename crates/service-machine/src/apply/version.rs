//! Sets the desired version. An apply, a rollback, an abort, a cancellation and an automatic rollback all end here, so
//! none of them can skip a check.
//!
//! Do not reword the event texts: they are replicated state (see [`mod@machine::apply`]).

use std::collections::BTreeSet;
use std::rc::Rc;

use types::limits;

use super::{Edit, require_found};
use crate::record::TRAFFIC;
use crate::safety::{self, Hazard};
use crate::{Family, Step, Version, read};
use machine::apply::{CommandError, kv_write, refusal};
use machine::outcome::RefusalKind;

/// Who asks for another version.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Origin {
    /// An operator applies a file.
    File,
    /// An operator returns to a stored version.
    Return,
    /// The planner takes an update back.
    Planner,
}

impl Edit<'_, '_> {
    /// Checks a version and makes it the desired one. One with the number 0 is stored first. A refusal changes nothing.
    pub(super) fn set_desired_version(
        &mut self,
        mut version: Version,
        origin: Origin,
        reason: &str,
    ) -> Result<(), CommandError> {
        let hazards = self.check_version(&version, origin)?;
        match origin {
            Origin::Planner if !self.admits(&hazards) => return Ok(()),
            Origin::Planner => {}
            Origin::File | Origin::Return => self.require_accepted(&hazards)?,
        }
        if origin == Origin::File {
            let bytes = prost::Message::encoded_len(&version.spec) as u64;
            kv_write::check_quota(self.context.metadata(self.space)?, bytes)?;
        }
        let is_new = version.number == 0;
        if is_new {
            self.service.last.version += 1;
            version.number = self.service.last.version;
            version.created_wall_ms = self.context.state.wall_ms;
            self.put(Family::Version.key(version.number), &version);
            self.specs
                .insert(version.number, Some(Rc::new(version.spec.clone())));
        }
        self.switch_to(&version, reason)?;
        if is_new {
            self.prune_versions()?;
        }
        Ok(())
    }

    /// Fails if no operator could make a version the desired one, and otherwise returns its hazards.
    fn check_version(&mut self, version: &Version, origin: Origin) -> Result<Vec<Hazard>, CommandError> {
        if self.stored.is_none() || (origin == Origin::Planner && self.check.is_none()) {
            return Ok(Vec::new());
        }
        let old = self.desired_spec()?;
        // A service can be large, and without volumes or components none of its instances matters.
        if old.volume.is_none() && old.components.is_empty() && version.spec.components.is_empty() {
            return Ok(Vec::new());
        }
        let all = self.stored_records()?;
        if origin == Origin::Return {
            all.check_return(version.number)?;
        }
        if origin != Origin::Planner {
            all.check_successor(&version.spec)?;
        }
        Ok(self.target_hazards(&all, Some(&version.spec), origin != Origin::File))
    }

    /// Returns to a stored version at an operator's request.
    pub(super) fn return_to(&mut self, number: u64) -> Result<(), CommandError> {
        let version = self.stored_version(number)?;
        if number == self.service.version {
            return Ok(());
        }
        self.set_desired_version(version, Origin::Return, "rolled back")
    }

    /// Checks the cancellation of an operation like the abort of its update, which the planner then carries out.
    pub(super) fn check_cancellation(&mut self, operation: u64) -> Result<(), CommandError> {
        let all = self.stored_records()?;
        let status = &all.service.status;
        all.check_keeps_tls(status.last_good)?;
        let is_current = status
            .rollout
            .as_ref()
            .is_some_and(|own| own.operation == operation);
        if self.check.is_none() || !is_current || [0, all.service.version].contains(&status.last_good) {
            return Ok(());
        }
        let stable = self.stored_version(status.last_good)?;
        let hazards = self.check_version(&stable, Origin::Return)?;
        if hazards.is_empty() {
            return Ok(());
        }
        let text = format!(
            "{}; to take the update back nevertheless, use `holdfast change abort`",
            safety::describe(&hazards)
        );
        Err(refusal(RefusalKind::Stale, text).into())
    }

    /// Carries out the rollback of a step.
    pub(super) fn take_back(&mut self, step: &Step) -> Result<(), CommandError> {
        let reason = "the newer one was taken back";
        let stable = self.stored_version(step.version)?;
        if !step.keeps_settings {
            return self.set_desired_version(stable, Origin::Planner, reason);
        }
        let Some(spec) = self.desired_spec()?.with_template_of(&stable.spec) else {
            let text = format!(
                "the desired settings do not fit the template of version {}",
                stable.number
            );
            return Err(refusal(RefusalKind::Invalid, text).into());
        };
        let retained = read::versions(&self.context.overlay, self.space)?;
        let mut candidates = retained.into_iter().chain([stable.clone()]);
        if let Some(version) = candidates.rfind(|version| version.spec == spec) {
            return self.set_desired_version(version, Origin::Planner, reason);
        }
        let reason = format!(
            "the template of version {} with the settings of version {}",
            stable.number, self.service.version
        );
        let combined = Version {
            spec,
            principal: stable.principal,
            ..Version::default()
        };
        self.set_desired_version(combined, Origin::Planner, &reason)
    }

    fn stored_version(&self, number: u64) -> Result<Version, CommandError> {
        require_found(
            "version",
            number,
            read::version(&self.context.overlay, self.space, number),
        )
    }

    /// Records whether the version that stops being desired has become stable.
    fn note_if_unproven(&mut self, number: u64) -> Result<(), CommandError> {
        let Some(spec) = self.spec(number)?.filter(|_| self.has_rollouts()) else {
            return Ok(());
        };
        let is_stable = self.is_stable(&spec)?;
        // A rollback that is abandoned takes nothing from what its version has proven.
        let is_new = number > self.service.status.last_good;
        match self.service.unproven.binary_search(&number) {
            Ok(index) if is_stable => drop(self.service.unproven.remove(index)),
            Err(index) if !is_stable && is_new => self.service.unproven.insert(index, number),
            _ => {}
        }
        Ok(())
    }

    fn switch_to(&mut self, version: &Version, reason: &str) -> Result<(), CommandError> {
        let from = self.service.version;
        let to = version.number;
        self.note_if_unproven(from)?;
        self.service.version = to;
        self.service.rotation_error.clear();
        // A component that is removed and added again starts empty.
        if let Some(restore) = &mut self.service.restore {
            restore
                .components
                .retain(|name| version.spec.component(name).is_some());
        }
        self.record_event(0, &format!("version {from}"), &format!("version {to}"), reason);
        let traffic = &version.spec.published_traffic();
        if read::traffic(&self.context.overlay, self.space)?.as_ref() != Some(traffic) {
            self.put(TRAFFIC.into(), traffic);
        }
        Ok(())
    }

    /// Removes old versions, except those that are in use or are a rollback target.
    fn prune_versions(&mut self) -> Result<(), CommandError> {
        let overlay = &self.context.overlay;
        let space = self.space;
        let old = self.service.last.version.saturating_sub(limits::SERVICE_VERSIONS);
        let numbers = read::versions(overlay, space)?
            .into_iter()
            .map(|version| version.number);
        let mut unused: BTreeSet<u64> = numbers.filter(|number| *number <= old).collect();
        // This saves reading every instance.
        if unused.is_empty() {
            return Ok(());
        }
        let status = &self.service.status;
        let rollout = status
            .rollout
            .iter()
            .flat_map(|rollout| [rollout.from, rollout.to]);
        let instances = read::instances(overlay, space)?
            .into_iter()
            .map(|instance| instance.version);
        let groups = read::groups(overlay, space)?
            .into_iter()
            .map(|group| group.version);
        let targets = rollout.chain([self.service.version, status.serving, status.last_good]);
        for number in instances.chain(groups).chain(targets) {
            unused.remove(&number);
        }
        for number in &unused {
            self.remove(Family::Version.key(*number));
        }
        self.service.unproven.retain(|number| !unused.contains(number));
        Ok(())
    }
}
