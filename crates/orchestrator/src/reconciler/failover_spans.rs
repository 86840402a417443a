//! OpenTelemetry spans of failovers and switchovers.
//!
//! Each term of a group has a trace, whose ids are derived from the group and the term. A phase's span is recorded
//! when a committed step ends it, from the times in the group's record, so a new leader continues the same trace.

use std::collections::BTreeMap;
use std::time::Duration;

use node::{Core, KeySpace};
use parking_lot::Mutex;
use service_machine::group::{Replication, RolePhase};
use service_machine::{Reconcile, ServiceRecords};
use telemetry::SpanRef;

/// Maximum number of changes whose beginning is remembered. A change that this node does not see end stays until
/// it is evicted.
const OPEN_CHANGES: usize = 4096;

/// Records the spans of the changes of primary that this node decides.
#[derive(Default)]
pub struct FailoverSpans {
    /// The name of the root span and the partition clock at its start, by the change's identity. The group's record
    /// has neither once the first phase has ended.
    open: Mutex<BTreeMap<String, (&'static str, u64)>>,
}

/// The name of a phase's span, if the phase is part of a change of primary.
fn phase_name(phase: RolePhase) -> Option<&'static str> {
    match phase {
        RolePhase::Fencing => Some("service.fence"),
        RolePhase::Demoting => Some("service.demote"),
        RolePhase::Promoting => Some("service.promote"),
        RolePhase::Vacant | RolePhase::Serving => None,
    }
}

/// Whether a group is promoting its first primary, which replaces no other.
fn is_first_primary(replication: &Replication) -> bool {
    let change = replication.changes.last();
    replication.phase() == RolePhase::Promoting && change.is_none_or(|change| change.from == 0)
}

impl FailoverSpans {
    /// Records the phases that a committed step has ended in `before`.
    pub(super) fn record(&self, core: &Core, space: &KeySpace, before: &ServiceRecords, step: &Reconcile) {
        if !core.tracer().is_on() {
            return;
        }
        let now_ms = crate::service::view::now_ms(core, space);
        let elapsed = |since_ms: u64| Duration::from_millis(now_ms.saturating_sub(since_ms));
        for group in step.groups.iter().map(|changed| &changed.group) {
            let Some(old) = before.groups.get(&group.id) else {
                continue;
            };
            let old = &old.replication;
            let new = &group.replication;
            let Some(phase) = phase_name(old.phase()) else {
                continue;
            };
            if (old.term, old.phase()) == (new.term, new.phase()) || is_first_primary(old) {
                continue;
            }
            let identity = format!("{}/{}/{}/{}", core.cluster_id(), space.id.0, group.id, old.term);
            let root = SpanRef::derived(&identity);
            core.tracer()
                .child_of(phase, root)
                .backdate(elapsed(old.since_ms));
            let mut open = self.open.lock();
            let (name, since_ms) = match (open.remove(&identity), old.phase()) {
                (_, RolePhase::Fencing) => ("service.failover", old.since_ms),
                (_, RolePhase::Demoting) => ("service.switchover", old.since_ms),
                (known, _) => known.unwrap_or(("service.primary_change", old.since_ms)),
            };
            if new.term == old.term && phase_name(new.phase()).is_some() {
                if open.len() >= OPEN_CHANGES {
                    open.pop_first();
                }
                open.insert(identity, (name, since_ms));
                continue;
            }
            let mut span = core.tracer().root(name, root);
            span.backdate(elapsed(since_ms));
            span.set_text("holdfast.service", &space.name);
            span.set_text("holdfast.service.group", &group.id.to_string());
            span.set_number("holdfast.service.term", old.term);
            match new.phase() {
                RolePhase::Serving => span.set_number("holdfast.service.primary", new.primary),
                _ => span.fail("ended without a serving primary"),
            }
        }
    }
}
