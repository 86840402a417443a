//! What a request may endanger. The state machine has the verdict (see [`service_machine::safety`]); dry runs and drains,
//! which commit nothing to a service, call the same functions here.

use machine::outcome::RefusalKind;
use node::{Core, ServerError};
use service_machine::safety::{CHECKS_EVERY_CHANGE, SafetyCheck, State, Target};
use service_machine::{ServiceRecords, Spec, Version};
use tonic::metadata::MetadataMap;

use super::{Service, refused};

/// The risks that a request accepts, from its metadata [`proto::metadata::FORCE`].
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Force {
    /// Every hazard, named or not.
    pub(super) everything: bool,
    /// See [`SafetyCheck::accepted`].
    pub(super) token: u32,
    /// Taking the listen addresses that another namespace has had.
    pub(super) addresses: bool,
}

impl Force {
    pub(super) const EVERYTHING: Force = Force {
        everything: true,
        token: 0,
        addresses: true,
    };

    pub(super) fn of(metadata: &MetadataMap) -> Force {
        let Some(value) = metadata.get(proto::metadata::FORCE) else {
            return Force::default();
        };
        let mut force = Force::default();
        for word in value.to_str().unwrap_or_default().split(',') {
            match proto::metadata::parse_force_token(word) {
                Some(token) => force.token = token,
                None if word == proto::metadata::FORCE_ADDRESSES => force.addresses = true,
                None => return Force::EVERYTHING,
            }
        }
        force
    }

    /// Fails with the refusal that `judge` gives, unless everything is accepted.
    pub(super) fn require(
        self,
        judge: impl FnOnce(&SafetyCheck) -> Option<String>,
    ) -> Result<(), ServerError> {
        let check = SafetyCheck {
            accepted: self.token,
            ..SafetyCheck::default()
        };
        match judge(&check) {
            Some(text) if !self.everything => Err(refused(RefusalKind::Stale, text)),
            _ => Ok(()),
        }
    }
}

/// The check for a new command. `None` while a controller that does not know it may apply the command.
pub(crate) fn safety_check(core: &Core) -> Option<SafetyCheck> {
    (core.map().version() >= CHECKS_EVERY_CHANGE).then(SafetyCheck::default)
}

impl Service {
    /// Fails if the state machine would refuse to replace the desired spec by `new`.
    pub(super) fn check_spec(&self, records: &ServiceRecords, new: &Spec) -> Result<(), ServerError> {
        records.check_successor(new).map_err(ServerError::Refused)?;
        self.check_target(records, Target::new(&records.service, new))
    }

    /// Returns the version to which a rollback would return, or fails if the state machine would refuse it.
    pub(super) fn check_rollback<'a>(
        &self,
        records: &'a ServiceRecords,
        requested: u64,
    ) -> Result<&'a Version, ServerError> {
        let number = records.rollback_target(requested).map_err(ServerError::Refused)?;
        let missing = || refused(RefusalKind::NotFound, format!("version {number} not found"));
        let version = records.version(number).ok_or_else(missing)?;
        if number != records.service.version {
            records.check_return(number).map_err(ServerError::Refused)?;
            records
                .check_successor(&version.spec)
                .map_err(ServerError::Refused)?;
            let target = Target {
                is_return: true,
                ..Target::new(&records.service, &version.spec)
            };
            self.check_target(records, target)?;
        }
        Ok(version)
    }

    /// Fails if a target has hazards that the request does not accept.
    pub(super) fn check_target(
        &self,
        records: &ServiceRecords,
        target: Target<'_>,
    ) -> Result<(), ServerError> {
        let hazards = State::of(records).map_or(Vec::new(), |state| state.hazards_of(target));
        self.force.require(|check| check.judge(&hazards))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(value: &'static str) -> Force {
        let mut metadata = MetadataMap::new();
        metadata.insert(proto::metadata::FORCE, value.parse().unwrap());
        Force::of(&metadata)
    }

    #[test]
    fn a_token_accepts_nothing_else() {
        let token = Force {
            token: 0x1a2b,
            ..Force::default()
        };
        assert_eq!(parse("00001a2b"), token);
        assert!(parse("addresses,00001a2b").addresses);
        assert!(!parse("addresses").everything);
        assert_eq!(Force::of(&MetadataMap::new()), Force::default());
        for value in ["true", "1", ""] {
            assert_eq!(parse(value), Force::EVERYTHING);
        }
    }
}
