//! What one stream's partial messages refer to. The rest of the agent sees only full assignments and reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto::v1::to_host::What as Inbound;
use proto::v1::{HostFacts, HostOrders};

/// The last full state of each service in both directions, by key space id.
#[derive(Default)]
pub(super) struct Partials {
    /// The id of the controller's cluster.
    cluster: u64,
    assignments: BTreeMap<u32, HostOrders>,
    reports: BTreeMap<u32, Arc<HostFacts>>,
}

impl Partials {
    pub(super) fn new(cluster: u64) -> Partials {
        Partials {
            cluster,
            ..Partials::default()
        }
    }

    /// Replaces a partial assignment by the full one. Returns `None` if no full one has preceded it.
    pub(super) fn complete(&mut self, message: Inbound) -> Option<Inbound> {
        match &message {
            Inbound::Orders(changes) if changes.partial => {
                let known = self.assignments.get_mut(&changes.space)?;
                known.update(changes.clone());
                return Some(Inbound::Orders(known.clone()));
            }
            Inbound::Orders(orders) => drop(self.assignments.insert(orders.space, orders.clone())),
            Inbound::Forget(forget) => self.assignments.retain(|space, _| !forget.spaces.contains(space)),
            _ => {}
        }
        Some(message)
    }

    /// Returns what to send for a report. The controller needs all of one about another cluster's service.
    pub(super) fn shorten(&mut self, report: &Arc<HostFacts>) -> HostFacts {
        let is_own = report
            .origin
            .as_ref()
            .is_some_and(|origin| origin.cluster_id == self.cluster);
        let previous = self.reports.insert(report.space, report.clone());
        if !is_own {
            return (**report).clone();
        }
        previous
            .and_then(|previous| report.changes_since(&previous))
            .unwrap_or_else(|| (**report).clone())
    }

    /// Makes the next report on each service a full one, which bounds the effect of any error in the controller's copy.
    pub(super) fn forget_reports(&mut self) {
        self.reports.clear();
    }
}
