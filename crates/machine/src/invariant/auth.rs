//! Checks the access control entries against their recorded size and the cluster map.

use prost::Message;

use super::Violations;
use crate::record::{auth, meta};
use crate::view::{View, ViewError};

pub(super) fn check(view: &dyn View, violations: &mut Violations) -> Result<(), ViewError> {
    let entries = auth::in_namespaces(view, |_| true)?;
    let actual: u64 = entries.iter().map(|entry| entry.encoded_len() as u64).sum();
    let recorded = auth::state(view)?.bytes;
    violations.require(recorded == actual, || {
        format!("the access control entries are recorded as {recorded} bytes, but have {actual}")
    });
    for auth::Entry { key, .. } in entries {
        let has_namespace = key.namespace == 0 || meta::namespace(view, key.namespace)?.is_some();
        violations.require(has_namespace, || format!("{key:?} outlived its namespace"));
    }
    Ok(())
}
