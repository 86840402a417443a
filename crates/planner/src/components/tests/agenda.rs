//! The order in which changed groups are planned.

use std::sync::Arc;

use service_machine::workload::Component;

use super::world::World;
use super::{database, shard};
use crate::components::agenda::Agenda;
use crate::components::occupancy::Occupancy;
use crate::services::{ReportChanges, ServicePlan, permits};

#[test]
fn a_report_on_a_primary_is_planned_before_those_on_replicas() {
    let world = World::running(&[Component {
        shards: 3,
        ..database(2, 1, &[])
    }]);
    let all = &*world.records;
    let primary = |number| all.groups[&shard(number)].replication.primary;
    let replicas = all
        .instances
        .iter()
        .filter(|member| member.id != primary(member.shard));
    let reported = ReportChanges {
        instances: replicas.map(|replica| replica.id).chain([primary(2)]).collect(),
        ..ReportChanges::default()
    };
    let mut agenda = Agenda::default();
    agenda.take_changed(all, &Arc::default(), reported, &Occupancy::default(), 0);
    let due = agenda.due(all, &permits::gate(all, 0, 0), 0, 3, &mut ServicePlan::default());
    let order: Vec<u32> = due.iter().map(|group| group.id.shard).collect();
    assert_eq!(order, [2, 0, 1]);
}
