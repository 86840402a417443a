//! Passes an entity's stop and its resumption on to its descendants.
//!
//! A parent can have any number of children, so it only notes that they are due. Each command, including a heartbeat, then
//! visits a bounded number of them. A child that was stopped for a reason of its own stays stopped.

use machine::view::ViewError;

use super::Store;
use super::edit::{Edit, Rejection};
use crate::keys::{self, Index};
use crate::read;

/// Number of children that one command visits, and the size of the records after which it visits no more.
const CHILDREN: usize = 256;
const READ_BYTES: u64 = 2 * 1024 * 1024;

impl Store<'_, '_> {
    pub(super) fn cascade(&mut self) -> Result<(), Rejection> {
        let mut read_bytes = 0;
        for _ in 0..CHILDREN {
            if self.usage.cascades == 0 || self.usage.importing || read_bytes > READ_BYTES {
                break;
            }
            let at = |name: &[u8]| keys::index(self.space, Index::Cascade, 0, name);
            let Some(parent) = self.first_name(&at(b""), b"")? else {
                break;
            };
            let mut edit = Edit::new(self);
            let visited = edit.visit_next_child(&parent);
            read_bytes += edit.read_bytes;
            // A child's watchers can exceed the edit's budget. Only they may lose by that, not every later command.
            if let Err(Rejection::View(error)) = visited {
                return Err(error.into());
            }
            edit.write()?;
        }
        Ok(())
    }

    /// Returns the rest of the first index key that has the prefix, and after it a name beyond `after`.
    fn first_name(&self, prefix: &[u8], after: &[u8]) -> Result<Option<String>, ViewError> {
        let from = [prefix, after, &[0]].concat();
        let to = [prefix, &[0xff]].concat();
        let first = read::visit(&self.context.overlay, &from, &to, |_, _| Ok(false))?;
        first
            .map(|key| keys::name(&key[prefix.len()..]).map(str::to_owned))
            .transpose()
    }
}

impl Edit<'_, '_, '_> {
    /// Notes that an entity was stopped or resumed.
    pub(super) fn begin_cascade(&mut self, name: &str) -> Result<(), Rejection> {
        if self.store.has_signals && self.entity(name)?.type_supervision.is_some() {
            self.entity(name)?.cascade = Some(String::new());
        }
        Ok(())
    }

    fn visit_next_child(&mut self, name: &str) -> Result<(), Rejection> {
        let prefix = keys::child(self.store.space, name, b"");
        let last = self.entity(name)?.cascade.take().unwrap_or_default();
        let Some(child) = self.store.first_name(&prefix, last.as_bytes())? else {
            return Ok(());
        };
        let parent = self.entity(name)?;
        parent.cascade = Some(child.clone());
        let is_stopped = !parent.stopped.is_empty();
        let entity = self.entity(&child)?;
        if is_stopped && entity.stopped.is_empty() {
            entity.is_stopped_with_parent = true;
            self.stop(&child, &format!("its parent {name} is stopped"))?;
        } else if !is_stopped && entity.is_stopped_with_parent {
            self.resume(&child)?;
        }
        Ok(())
    }
}
