//! Classifies what a host reports but this cluster has not assigned.
//!
//! | The service is | Its instances |
//! |---|---|
//! | Known here under that name, and this cluster is a later restore | Are adopted by the next assignments |
//! | Unknown here, and an ancestor assigned it | Are stopped, and their data is retained |
//! | Anything else, such as a service of a lost partition or of another cluster | Keep running until an operator decides |
//!
//! In all three cases it is listed as an orphan, until it is adopted or erased.

use node::Core;
use proto::v1;

/// A report that this cluster's assignments have not caused.
pub(super) struct Unassigned {
    pub(super) orphan: v1::Orphan,
    /// Whether the report describes this cluster's service with that key space.
    pub(super) is_adoptable: bool,
    /// Whether a restore of this cluster's ancestor has lost the service.
    pub(super) is_lost_by_restore: bool,
}

/// Returns `None` for a report about one of this cluster's own assignments.
pub(super) fn classify(core: &Core, report: &v1::HostFacts) -> Option<Unassigned> {
    let origin = report.origin.as_ref()?;
    if origin.cluster_id == core.cluster_id().0 {
        return None;
    }
    let map = core.map();
    let cluster = map.cluster.as_ref()?;
    let is_later = report.restore_epoch.unwrap_or(0) < cluster.restore_epoch;
    let is_same = |space: node::KeySpace| {
        let (namespace, name) = crate::service_name(&space);
        origin.cluster_id == 0 || origin.service == format!("{namespace}/{name}")
    };
    let running = report
        .instances
        .iter()
        .filter(|instance| instance.state() == v1::ProcessState::ProcessRunning);
    Some(Unassigned {
        orphan: v1::Orphan {
            space: report.space,
            origin: Some(origin.clone()),
            running: running.count() as u32,
            directories: report.directories.len() as u32,
            bytes: report
                .directories
                .iter()
                .fold(0, |sum, directory| directory.bytes.saturating_add(sum)),
        },
        is_adoptable: is_later && core.key_space_by_id(report.space).is_some_and(is_same),
        is_lost_by_restore: cluster.ancestors.contains(&origin.cluster_id)
            && core.is_key_space_deleted(report.space),
    })
}
