//! What a leader keeps between passes over a service with components, so that a pass costs about as much as the
//! groups that have changed.
//!
//! Every change of the records increments the service's generation, and a step applies only to the generation that
//! it was planned from. If the generation has advanced by one after a committed step, that step is therefore the
//! only change. After any other change, everything is read again.

use std::collections::BTreeSet;

use machine::record::Space;
use machine::service::{Reconcile, ServiceRecords, read};
use machine::{View, ViewError};
use planner::components::ComponentPlanner;
use tokio::task::JoinHandle;

use super::assignments::affected_hosts;

/// The records of a service, and the state that goes with them.
#[derive(Default)]
pub(super) struct ServiceCache {
    pub(super) records: ServiceRecords,
    pub(super) planner: ComponentPlanner,
    /// The step that has been committed since `records` were read.
    pub(super) committed: Option<Reconcile>,
    /// The hosts whose assignments may have changed since they were last sent; `None` for all.
    pub(super) changed_hosts: Option<BTreeSet<u64>>,
    /// The task that is writing a backup's manifest.
    pub(super) manifest: Option<JoinHandle<()>>,
}

impl ServiceCache {
    /// Whether the service has components. The cache of any other service lasts for one pass.
    pub(super) fn has_components(&self) -> bool {
        self.records
            .spec()
            .is_some_and(|spec| !spec.components.is_empty())
    }

    /// Brings the records up to date. Returns `None` if the key space holds no service.
    pub(super) fn refresh(
        mut self,
        view: &dyn View,
        space: Space,
    ) -> Result<Option<ServiceCache>, ViewError> {
        let step = self.committed.take();
        let expected = self.records.service.generation + u64::from(step.is_some());
        let is_current = self.has_components()
            && read::service(view, space)?.is_some_and(|service| service.generation == expected)
            && step.as_ref().is_none_or(|step| step.step.version == 0);
        if !is_current {
            return Ok(read::service_records(view, space)?.map(|records| ServiceCache {
                records,
                manifest: self.manifest,
                ..ServiceCache::default()
            }));
        }
        if let Some(step) = step {
            let before = affected_hosts(&self.records, &step);
            read::refresh(view, space, &mut self.records, &step)?;
            if let Some(changed) = &mut self.changed_hosts {
                changed.extend(before.into_iter().chain(affected_hosts(&self.records, &step)));
            }
        }
        Ok(Some(self))
    }
}
