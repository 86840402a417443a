//! The persisted records of the host's services, and which of them have yet to be saved.
//!
//! Invariant: every method that changes a record, or lends it mutably, marks it as unsaved. Only a successful
//! [`Services::save`] clears the mark.
//!
//! A mutable borrow counts as a change whether or not anything is written to it, and a save costs two fsyncs.
//! Code that runs for each poll or probe therefore reads the record first, and edits it only if it must change.

use std::collections::{BTreeMap, BTreeSet};

use super::InstanceKey;
use crate::files::FileError;
use crate::service::{Instance, Service};
use crate::store::Store;

/// The records of all services, by key space.
pub struct Services {
    records: BTreeMap<u32, Service>,
    unsaved: BTreeSet<u32>,
}

impl Services {
    /// Takes the records that were loaded from the store.
    pub fn new(records: BTreeMap<u32, Service>) -> Services {
        Services {
            records,
            unsaved: BTreeSet::new(),
        }
    }

    pub fn get(&self, space: u32) -> Option<&Service> {
        self.records.get(&space)
    }

    pub fn instance(&self, (space, id): InstanceKey) -> Option<&Instance> {
        self.get(space)?.instances.get(&id)
    }

    /// Returns all records in ascending order of their key spaces.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &Service)> {
        self.records.iter().map(|(space, service)| (*space, service))
    }

    /// Lends a service's record for a change, if there is one.
    pub fn edit(&mut self, space: u32) -> Option<&mut Service> {
        let service = self.records.get_mut(&space)?;
        self.unsaved.insert(space);
        Some(service)
    }

    /// Like [`Services::edit`], but creates an empty record if there is none.
    pub fn edit_or_create(&mut self, space: u32) -> &mut Service {
        self.unsaved.insert(space);
        self.records.entry(space).or_default()
    }

    /// Lends an instance's record for a change, if there is one.
    pub fn edit_instance(&mut self, (space, id): InstanceKey) -> Option<&mut Instance> {
        let instance = self.records.get_mut(&space)?.instances.get_mut(&id)?;
        self.unsaved.insert(space);
        Some(instance)
    }

    /// Replaces or creates a service's record, unless it is equal. Returns whether it has changed.
    pub fn replace(&mut self, space: u32, service: Service) -> bool {
        let has_changed = self.get(space) != Some(&service);
        if has_changed {
            *self.edit_or_create(space) = service;
        }
        has_changed
    }

    /// Records that an instance's template has passed its probe.
    pub fn mark_template_ready(&mut self, key: InstanceKey) {
        let Some(template) = self.instance(key).map(|instance| instance.template) else {
            return;
        };
        if self.records[&key.0].last_ready_template != template {
            self.edit_or_create(key.0).last_ready_template = template;
        }
    }

    /// Removes a service's record. The next save deletes its file.
    pub fn remove(&mut self, space: u32) {
        if self.records.remove(&space).is_some() {
            self.unsaved.insert(space);
        }
    }

    /// Drops a record if it is empty, and returns whether it was. That is no change, because an empty record
    /// means the same as none. If an edit has emptied it, the next save deletes its file.
    pub fn discard_if_empty(&mut self, space: u32) -> bool {
        let is_empty = self.get(space) == Some(&Service::default());
        if is_empty {
            self.records.remove(&space);
        }
        is_empty
    }

    pub fn is_unsaved(&self, space: u32) -> bool {
        self.unsaved.contains(&space)
    }

    /// Makes the changes to a service durable, if it has any. After an error they remain unsaved.
    pub async fn save(&mut self, space: u32, store: &Store) -> Result<(), FileError> {
        if !self.is_unsaved(space) {
            return Ok(());
        }
        match self.get(space) {
            Some(service) => store.save(space, service).await?,
            None => store.remove(space).await?,
        }
        self.unsaved.remove(&space);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
