//! Which version may follow the desired one. No operator can force what is refused here. `apply` and dry runs share it.
//!
//! Do not reword the refusals: they are replicated state (see [`mod@machine::apply`]).

use machine::apply::refusal;
use machine::outcome::{Refusal, RefusalKind};

use crate::{Group, ServiceRecords, Spec};

impl ServiceRecords {
    /// The version to which a rollback returns if it has `requested` this one, or with 0 none.
    pub fn rollback_target(&self, requested: u64) -> Result<u64, Refusal> {
        self.rollback_target_in(requested, true)
    }

    /// Before `ROLLOUTS_FORMAT`, no rollback undoes a change of settings by default.
    pub(crate) fn rollback_target_in(&self, requested: u64, has_rollouts: bool) -> Result<u64, Refusal> {
        let previous = if has_rollouts {
            self.before_settings()
        } else {
            None
        };
        match (requested, previous.unwrap_or(self.service.status.last_good)) {
            (0, good) if good == 0 || good == self.service.version => Err(refusal(
                RefusalKind::Stale,
                "the desired version is the last good one, or none is good yet; specify the version to roll back to",
            )),
            (0, good) => Ok(good),
            (number, _) => Ok(number),
        }
    }

    /// If the stable version is the desired one and has changed only settings, the one before it.
    fn before_settings(&self) -> Option<u64> {
        let stable = self.service.status.last_good;
        if stable != self.service.version || stable != self.service.last.version {
            return None;
        }
        let desired = self.spec()?;
        let previous = &self.version(stable - 1)?.spec;
        // An equal one is an earlier attempt at the same update.
        let is_earlier = previous.components.is_empty() && previous != desired;
        (is_earlier && previous.has_template_of(desired)).then_some(stable - 1)
    }

    /// Rejects a spec of another shape, or one that newly asks for older data than a group has.
    pub fn check_successor(&self, new: &Spec) -> Result<(), Refusal> {
        let Some(old) = self.spec() else { return Ok(()) };
        new.check_same_shape(old)?;
        self.check_not_upgraded(|group| {
            let name = &group.id.component;
            new.changes_data_version_of(old, name) && new.data_version_of(name) < group.data_version
        })
    }

    /// Rejects the return to a version from before an upgrade of the data, or from before TLS.
    pub fn check_return(&self, version: u64) -> Result<(), Refusal> {
        self.check_not_upgraded(|group| version < group.upgraded_by)?;
        self.check_keeps_tls(version)
    }

    /// See [`ServiceRecords::requires_tls_beyond`].
    pub(crate) fn check_keeps_tls(&self, version: u64) -> Result<(), Refusal> {
        let target = self.version(version);
        let Some(component) = target.and_then(|target| self.requires_tls_beyond(&target.spec)) else {
            return Ok(());
        };
        let text = format!(
            "version {version} runs component {component} without TLS, which it now requires; apply a file instead"
        );
        Err(refusal(RefusalKind::Stale, text))
    }

    fn check_not_upgraded(&self, is_newer: impl Fn(&Group) -> bool) -> Result<(), Refusal> {
        let Some(group) = self.groups.values().find(|group| is_newer(group)) else {
            return Ok(());
        };
        let text = format!(
            "the data of {} has version {}, and cannot go back; restore an earlier backup as a new service",
            group.id, group.data_version
        );
        Err(refusal(RefusalKind::Stale, text))
    }
}

impl Spec {
    fn check_same_shape(&self, old: &Spec) -> Result<(), Refusal> {
        if old.components.is_empty() == self.components.is_empty() {
            return Ok(());
        }
        let text = "a service cannot switch between having components and having none; create a new service";
        Err(refusal(RefusalKind::Invalid, text))
    }

    fn data_version_of(&self, component: &str) -> u32 {
        self.part(component).map_or(0, |part| part.data_version)
    }

    fn changes_data_version_of(&self, old: &Spec, component: &str) -> bool {
        ![0, old.data_version_of(component)].contains(&self.data_version_of(component))
    }
}
