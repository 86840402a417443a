//! Checks that a deleted key space has its tombstone and is scheduled for cleanup.

use super::Violations;
use crate::record::Space;
use crate::record::kv::{self, Namespace};
use crate::view::{View, ViewError};

pub(super) fn check(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    violations: &mut Violations,
) -> Result<(), ViewError> {
    let marked = kv::is_deleted(view, space)?;
    violations.require(marked && metadata.compaction_pending, || {
        format!("{space:?}: deleted, but the tombstone is missing or no cleanup is pending: {metadata:?}")
    });
    Ok(())
}
