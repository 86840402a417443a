//! The gauges that name a service with components: its primaries, lag, backups and archive. They are computed for each
//! scrape, because most of their inputs change without a reconcile pass.

use machine::record::Space;
use node::{Core, MetricsPage};
use proto::v1;
use service_machine::drill::DrillHistory;
use service_machine::group::{BACKUP_OPERATION, RolePhase, Stage};
use service_machine::workload::Election;
use service_machine::{Desired, Group, Instance, InstanceState, OperationState, ServiceRecords, read};

use crate::reconciler::{ReconcilerState, topology};

/// A running service that this node leads.
struct Database {
    name: String,
    records: ServiceRecords,
    members: Vec<v1::MemberInfo>,
    wall_ms: u64,
    backs_up_by_default: bool,
}

/// The name, the help text and the value of a gauge. An unknown value has no sample.
type Gauge = (&'static str, &'static str, fn(&Database) -> Option<f64>);

const GAUGES: [Gauge; 12] = [
    (
        "holdfast_service_primary_present",
        "1 if every shard of the service has a ready primary, and otherwise 0",
        primary_present,
    ),
    (
        "holdfast_service_missing_acks",
        "How many more replicas a shard of the service needs before its writes are acknowledged, at most",
        missing_acks,
    ),
    (
        "holdfast_service_replication_lag",
        "How far the service's slowest replica is behind its primary, in the unit of the role probe",
        |database| Some(database.members.iter().filter_map(|member| member.lag).max()? as f64),
    ),
    (
        "holdfast_service_pending_restarts",
        "Instances of the service that need a restart to apply their configuration",
        |database| {
            Some(
                database
                    .members
                    .iter()
                    .filter(|member| member.restart_pending)
                    .count() as f64,
            )
        },
    ),
    (
        "holdfast_service_last_backup_age_seconds",
        "Time since the service's last complete backup began, or since its creation if one is scheduled and it has none",
        backup_age,
    ),
    (
        "holdfast_service_backup_interval_seconds",
        "Scheduled interval between the service's backups",
        |database| Some(seconds(database.backup_interval_ms()?)),
    ),
    (
        "holdfast_service_archive_pending_files",
        "The most files that an instance of the service has yet to archive",
        |database| {
            Some(
                database
                    .members
                    .iter()
                    .filter_map(|member| Some(member.archive.as_ref()?.pending))
                    .max()?
                    .into(),
            )
        },
    ),
    (
        "holdfast_service_last_archived_age_seconds",
        "Time since an instance of the service last archived a file, preferring those that have more to archive",
        archive_age,
    ),
    (
        "holdfast_service_drill_failed",
        "1 if the service's last restore drill failed, and otherwise 0",
        |database| Some(u8::from(!database.drills()?.failure.is_empty()).into()),
    ),
    (
        "holdfast_service_last_drill_age_seconds",
        "Time since the service last passed a restore drill, or since it began to count backups for its first",
        |database| {
            database
                .drills()
                .map(|drills| database.age(drills.passed_wall_ms.max(drills.since_wall_ms)))
        },
    ),
    (
        "holdfast_service_last_drill_duration_seconds",
        "How long the service's last successful restore drill took",
        |database| {
            Some(seconds(
                database
                    .drills()
                    .filter(|drills| drills.passed_wall_ms != 0)?
                    .duration_ms,
            ))
        },
    ),
    (
        "holdfast_service_drill_interval_seconds",
        "Scheduled interval between the service's restore drills",
        |database| {
            let backups = Some(database.records.spec()?.drill_every()).filter(|backups| *backups > 0)?;
            Some(seconds(database.backup_interval_ms()?) * f64::from(backups))
        },
    ),
];

/// Writes the gauges of the services in these key spaces.
pub(super) fn write(core: &Core, state: &ReconcilerState, spaces: &[u32], page: &mut MetricsPage) {
    let databases: Vec<Database> = spaces
        .iter()
        .filter_map(|id| Database::read(core, state, *id))
        .collect();
    for (name, help, value) in GAUGES {
        page.describe(name, "gauge", help);
        for database in &databases {
            if let Some(value) = value(database) {
                page.sample(name, &[("name", &database.name)], value);
            }
        }
    }
    let name = "holdfast_service_member_metric";
    page.describe(
        name,
        "gauge",
        "A value that the `metrics` hook of a member has reported",
    );
    for database in &databases {
        for member in &database.members {
            let id = member.instance.as_ref().map_or(0, |instance| instance.id);
            // A replacement has the name of its predecessor.
            if !database.records.instance(id).is_some_and(Instance::holds_ordinal) {
                continue;
            }
            for (metric, value) in &member.metrics {
                let labels = [
                    ("name", database.name.as_str()),
                    ("member", &member.name),
                    ("metric", metric),
                ];
                page.sample(name, &labels, *value as f64);
            }
        }
    }
}

impl Database {
    fn read(core: &Core, state: &ReconcilerState, id: u32) -> Option<Database> {
        let found = core.key_space_by_id(id)?;
        let space = Space {
            slot: found.slot,
            namespace: found.id,
        };
        let records = read::service_records(&*core.local_view(found.partition)?, space).ok()??;
        let wall_ms = core.env().clock.wall_ms();
        if records.service.desired() != Desired::Running || records.spec()?.in_downtime(wall_ms) {
            return None;
        }
        let members = |group| topology::describe(core, &state.hosts, id, &records, group).members;
        Some(Database {
            name: found.name.to_string(),
            members: records.groups.values().flat_map(members).collect(),
            records,
            wall_ms,
            backs_up_by_default: state.backs_up_by_default(core),
        })
    }

    fn drills(&self) -> Option<&DrillHistory> {
        self.records.service.drills.as_ref()
    }

    fn backup_interval_ms(&self) -> Option<u64> {
        self.records.spec()?.backup_interval_ms(self.backs_up_by_default)
    }

    /// Whether some replicas report on their link to the primary, and none of them has one.
    fn has_only_unlinked_replicas(&self, group: &Group) -> bool {
        let is_replica = |id: u64| id != group.replication.primary && group.instances.contains(&id);
        let replicas = self.members.iter().filter(|member| {
            member
                .instance
                .as_ref()
                .is_some_and(|instance| is_replica(instance.id))
        });
        replicas.filter_map(|member| member.linked).max() == Some(false)
    }

    fn age(&self, wall_ms: u64) -> f64 {
        seconds(self.wall_ms.saturating_sub(wall_ms))
    }
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

fn primary_present(database: &Database) -> Option<f64> {
    let records = &database.records;
    // A new group has no clients yet.
    let needs_primary = |group: &&Group| {
        let part = records.part(group.version, &group.id.component);
        group.stage() == Stage::Active && part.is_some_and(|part| part.roles.is_some())
    };
    let has_primary = |group: &Group| {
        let replication = &group.replication;
        let is_up = |primary: &Instance| {
            primary.state() == InstanceState::Ready
                || (primary.presumed_ready && !database.has_only_unlinked_replicas(group))
        };
        replication.phase() == RolePhase::Serving
            && !replication.relays
            && records.instance(replication.primary).is_some_and(is_up)
    };
    let present = records
        .groups
        .values()
        .filter(needs_primary)
        .map(has_primary)
        .min()?;
    Some(u8::from(present).into())
}

/// A replica whose agent is silent may still acknowledge, but nothing shows that it does, so it counts as missing.
fn missing_acks(database: &Database) -> Option<f64> {
    let records = &database.records;
    let missing = |group: &Group| {
        let roles = records.part(group.version, &group.id.component)?.roles.as_ref()?;
        let is_acknowledging = |member: &&v1::MemberInfo| {
            let id = member.instance.as_ref().map_or(0, |instance| instance.id);
            let is_replica = match roles.election() {
                Election::Holdfast => group.replication.replicas().any(|replica| replica.instance == id),
                // Such a group keeps no list of members.
                Election::Instances => id != group.replication.primary,
            };
            let is_up = records.instance(id).is_some_and(|instance| {
                !instance.presumed_ready
                    && instance.state().should_run()
                    && instance.state() != InstanceState::Lost
            });
            is_replica && is_up && member.linked == Some(true)
        };
        let linked = database.members.iter().filter(is_acknowledging).count();
        let is_serving = group.stage() == Stage::Active && group.replication.phase() == RolePhase::Serving;
        (roles.acks > 0 && is_serving).then_some((roles.acks as usize).saturating_sub(linked))
    };
    Some(records.groups.values().filter_map(missing).max()? as f64)
}

fn backup_age(database: &Database) -> Option<f64> {
    let records = &database.records;
    let operations = records.operations.iter();
    let complete = operations
        .clone()
        .filter(|operation| operation.kind == BACKUP_OPERATION && operation.state() == OperationState::Done);
    // Operations are forgotten in order, so a backup that is no longer listed is older than all that are.
    let is_pruned = records.service.last.operation > records.operations.len() as u64;
    let oldest_ms = operations
        .map(|operation| operation.started_wall_ms)
        .min()
        .filter(|_| is_pruned);
    let fallback_ms = database
        .backup_interval_ms()
        .map(|_| oldest_ms.unwrap_or(records.service.created_wall_ms));
    Some(
        database.age(
            complete
                .map(|backup| backup.started_wall_ms)
                .max()
                .or(fallback_ms)?,
        ),
    )
}

fn archive_age(database: &Database) -> Option<f64> {
    let statuses = || {
        database
            .members
            .iter()
            .filter_map(|member| member.archive.as_ref())
    };
    let waiting = statuses()
        .filter(|status| status.pending > 0)
        .map(|status| status.archived_wall_ms)
        .min();
    let archived_ms = waiting.or(statuses().map(|status| status.archived_wall_ms).max())?;
    (archived_ms != 0).then(|| database.age(archived_ms))
}
