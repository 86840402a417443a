//! The known names of each inode. FUSE requests identify a file by its inode, and the backing directory needs a path.
//!
//! An inode can have several names, because checkpoints hard-link a database's tables. It must stay reachable
//! until the last of them is removed.

use std::collections::{BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};

/// Maps an inode to its directory entries: the inode of a directory, and a name in it.
#[derive(Debug, Default)]
pub struct Names(HashMap<u64, BTreeSet<(u64, OsString)>>);

impl Names {
    /// Records that `name` in `parent_dir` refers to `node`.
    pub fn insert(&mut self, node: u64, parent_dir: u64, name: &OsStr) {
        let entries = self.0.entry(node).or_default();
        entries.insert((parent_dir, name.to_owned()));
    }

    /// Records that `name` in `parent_dir` no longer refers to `node`.
    pub fn remove(&mut self, node: u64, parent_dir: u64, name: &OsStr) {
        let Some(entries) = self.0.get_mut(&node) else {
            return;
        };
        entries.remove(&(parent_dir, name.to_owned()));
        if entries.is_empty() {
            self.0.remove(&node);
        }
    }

    /// One of the entries that refer to `node`.
    pub fn any(&self, node: u64) -> Option<&(u64, OsString)> {
        self.0.get(&node)?.first()
    }

    /// Forgets all names.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}
