//! Consistency checks over all records of a partition, used by tests, the simulator and `holdfast` tools.

use crate::extension::Machine;
use crate::record::{kv, state};
use crate::view::{View, ViewError};

mod auth;
mod deleted;
mod keys;
mod leases;
mod map;
mod ownership;
mod sessions;
mod snapshots;

impl Machine {
    /// Checks all invariants and describes each violation, up to a limit of 300. An empty list means that the
    /// records are consistent.
    pub fn check(self, view: &dyn View) -> Result<Vec<String>, ViewError> {
        let mut violations = Violations::default();
        let state = state::read(view)?;
        let hash = state::recompute(view)?;
        if hash != state.records_hash() {
            violations.add(format!(
                "the stored state hash is {:032x}, but the records hash to {hash:032x}",
                state.records_hash()
            ));
        }
        let mut sessions = sessions::check(view, crate::record::Space::PARTITION, &mut violations)?;
        for space in state::namespaces_in(view)? {
            let metadata = kv::namespace(view, space)?;
            if metadata.deleted {
                deleted::check(view, space, &metadata, &mut violations)?;
            } else if !metadata.restoring().is_some_and(|restore| restore.erasing) {
                keys::check(view, space, &mut violations)?;
                leases::check(view, space, &mut violations)?;
                if let Some(services) = self.services {
                    services.check(view, space, &mut violations)?;
                }
                if let Some(entities) = self.entities {
                    entities.check(view, space, &mut violations)?;
                }
            }
            sessions += sessions::check(view, space, &mut violations)?;
        }
        let held = crate::record::ownership::read(view)?;
        for space in state::stored_spaces(view)? {
            if held.holding(space.slot).is_none() {
                sessions += family(view, space, crate::record::key::Kind::Session)?.len() as u64;
            }
        }
        if sessions != state.sessions {
            violations.add(format!(
                "the session count is {}, but {sessions} sessions exist",
                state.sessions
            ));
        }
        ownership::check(view, &mut violations)?;
        map::check(view, &mut violations)?;
        auth::check(view, &mut violations)?;
        snapshots::check(view, &mut violations)?;
        Ok(violations.0)
    }
}

/// A bounded list of violations.
#[derive(Default)]
pub struct Violations(Vec<String>);

impl Violations {
    /// Records a violation, unless the list is full.
    pub fn add(&mut self, violation: String) {
        const MAX_VIOLATIONS: usize = 300;
        if self.0.len() < MAX_VIOLATIONS {
            self.0.push(violation);
        }
    }

    /// Records a violation unless `condition` holds.
    pub fn require(&mut self, condition: bool, violation: impl FnOnce() -> String) {
        if !condition {
            self.add(violation());
        }
    }
}

/// All records of a family, as (family key, value).
pub fn family(
    view: &dyn View,
    space: crate::record::Space,
    kind: crate::record::key::Kind,
) -> Result<Vec<(bytes::Bytes, bytes::Bytes)>, ViewError> {
    use crate::record::key;
    let (from, to) = key::family(space, kind);
    let mut records = Vec::new();
    view.scan(&from, &to, false, &mut |key, value| {
        let family_key = bytes::Bytes::copy_from_slice(&key[key::PREFIX_BYTES..]);
        records.push((family_key, bytes::Bytes::copy_from_slice(value)));
        std::ops::ControlFlow::Continue(())
    })?;
    Ok(records)
}

#[cfg(test)]
mod tests;
