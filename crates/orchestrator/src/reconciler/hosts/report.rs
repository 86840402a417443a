//! Converts a host's status report for one service into the planner's terms, and sums up what its instances use.

use std::collections::BTreeMap;
use std::sync::Arc;

use planner::services::{
    HostReport, InstanceDetails, ObservedArchive, ObservedDirectory, ObservedHook, ObservedInstance,
    ObservedPrefetch, ObservedRole, ObservedTask, ProcessStatus, RoleAction,
};
use proto::v1;

/// The planner's role actions and their counterparts on the wire.
const ROLE_ACTIONS: [(RoleAction, v1::RoleAction); 6] = [
    (RoleAction::Observe, v1::RoleAction::RoleObserve),
    (RoleAction::Watch, v1::RoleAction::RoleWatch),
    (RoleAction::Fence, v1::RoleAction::RoleFence),
    (RoleAction::Demote, v1::RoleAction::RoleDemote),
    (RoleAction::Promote, v1::RoleAction::RolePromote),
    (RoleAction::Follow, v1::RoleAction::RoleFollow),
];

/// Returns the wire form of a role action.
pub fn wire_action(action: RoleAction) -> v1::RoleAction {
    let found = ROLE_ACTIONS.iter().find(|(own, _)| *own == action);
    found.map(|(_, wire)| *wire).unwrap_or_default()
}

/// The latest report of one host on one service.
pub(super) struct ServiceReport {
    pub(super) content: Arc<HostReport>,
    pub(super) usage: Usage,
}

/// The resources that instances use on their host, and how many are starting or stopping.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) cpu_milli: u64,
    pub(super) memory_bytes: u64,
    pub(super) running: usize,
    /// Instances that are running but not ready yet.
    pub(super) starting: usize,
    pub(super) stopping: usize,
    /// The number of services that use each fixed port.
    pub(super) ports: BTreeMap<u32, u32>,
    pub(super) devices: BTreeMap<String, u32>,
}

impl Usage {
    pub(super) fn add(&mut self, other: &Usage) {
        self.cpu_milli = self.cpu_milli.saturating_add(other.cpu_milli);
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
        self.running += other.running;
        self.starting += other.starting;
        self.stopping += other.stopping;
        combine(&mut self.ports, &other.ports, u32::saturating_add);
        combine(&mut self.devices, &other.devices, u32::saturating_add);
    }

    pub(super) fn subtract(&mut self, other: &Usage) {
        self.cpu_milli = self.cpu_milli.saturating_sub(other.cpu_milli);
        self.memory_bytes = self.memory_bytes.saturating_sub(other.memory_bytes);
        self.running -= other.running;
        self.starting -= other.starting;
        self.stopping -= other.stopping;
        combine(&mut self.ports, &other.ports, u32::saturating_sub);
        combine(&mut self.devices, &other.devices, u32::saturating_sub);
    }
}

fn combine<K: Ord + Clone>(
    total: &mut BTreeMap<K, u32>,
    other: &BTreeMap<K, u32>,
    operation: fn(u32, u32) -> u32,
) {
    for (key, count) in other {
        match operation(total.get(key).copied().unwrap_or(0), *count) {
            0 => total.remove(key),
            result => total.insert(key.clone(), result),
        };
    }
}

impl ServiceReport {
    pub(super) fn new(report: v1::HostFacts) -> ServiceReport {
        let stops = |status: &&v1::InstanceFact| status.stopping;
        let runs = |status: &&v1::InstanceFact| status.state() == v1::ProcessState::ProcessRunning;
        let starts = |status: &&v1::InstanceFact| runs(status) && !status.ready && !status.stopping;
        let usage = Usage {
            cpu_milli: report.cpu_milli,
            memory_bytes: report.memory_bytes,
            running: report.instances.iter().filter(runs).count(),
            starting: report.instances.iter().filter(starts).count(),
            stopping: report.instances.iter().filter(stops).count(),
            ports: report.ports.iter().map(|port| (*port, 1)).collect(),
            devices: report.devices,
        };
        let directory = |status: v1::DirectoryStatus| {
            let observed = ObservedDirectory {
                bytes: status.bytes,
                retained: status.retained,
                component: status.component,
                shard: status.shard,
                ordinal: status.ordinal,
            };
            (status.id, observed)
        };
        let instances = report.instances.into_iter();
        let content = HostReport {
            instances: instances
                .map(|status| (status.instance, observe(status, report.restore_epoch)))
                .collect(),
            directories: report.directories.into_iter().map(directory).collect(),
            erased: report.erased.into_iter().collect(),
            driver_error: report.driver_error,
        };
        ServiceReport {
            content: Arc::new(content),
            usage,
        }
    }

    /// Applies a partial report, which leaves the usage as it is. Returns the instances that have changed in more than a routine
    /// advance of their position.
    pub(super) fn update(&mut self, changes: v1::HostFacts) -> Vec<u64> {
        let instances = &mut Arc::make_mut(&mut self.content).instances;
        let mut changed = Vec::new();
        for moved in changes.positions {
            if let Some(role) = instances
                .get_mut(&moved.instance)
                .and_then(|known| known.role.as_mut())
            {
                let is_routine = role.is_expected_to_advance() && moved.position >= role.position;
                changed.extend((!is_routine).then_some(moved.instance));
                role.position = moved.position;
                role.applied = moved.applied;
            }
        }
        for status in changes.instances {
            if let Some(known) = instances.get_mut(&status.instance) {
                let id = status.instance;
                let observed = observe(status, changes.restore_epoch);
                changed.extend((!observed.has_only_advanced(known)).then_some(id));
                *known = observed;
            }
        }
        changed
    }
}

fn observe(status: v1::InstanceFact, restore_epoch: Option<u64>) -> ObservedInstance {
    let (process, probe_error) = match status.state() {
        v1::ProcessState::ProcessStopped => (ProcessStatus::Stopped, String::new()),
        v1::ProcessState::ProcessRunning => (ProcessStatus::Running { ready: status.ready }, status.text),
        v1::ProcessState::ProcessEnded => (ProcessStatus::Exited(status.text), String::new()),
        v1::ProcessState::ProcessNotStarted => (ProcessStatus::LaunchFailed(status.text), String::new()),
        v1::ProcessState::ProcessRefused => (ProcessStatus::Rejected(status.text), String::new()),
        v1::ProcessState::ProcessRestarting => (
            ProcessStatus::Restarting {
                text: status.text,
                launch_failed: status.launch_failed,
            },
            String::new(),
        ),
    };
    ObservedInstance {
        incarnation: status.incarnation,
        process,
        addresses: status.addresses,
        probe_error,
        idle: status.idle,
        role: status.role.map(observe_role),
        task: status.task.map(|task| ObservedTask {
            id: task.id,
            done: task.done,
            failures: task.failures,
            output: task.output,
        }),
        needs_restart: status.needs_restart,
        hook_error: status.hook_error,
        node: status.node,
        zone: status.zone,
        applied_version: status.applied_version,
        restore_epoch,
        failures: status.failures,
        host_stopping: status.host_stopping,
        details: InstanceDetails {
            metrics: status.metrics,
            running_hook: status.running_hook.map(|hook| ObservedHook {
                name: hook.name,
                started_wall_ms: hook.started_wall_ms,
                output: hook.output,
            }),
            archive: status.archive.map(|archive| ObservedArchive {
                pending: archive.pending,
                archived_wall_ms: archive.archived_wall_ms,
                error: archive.error,
            }),
        },
        prefetch: status.prefetch.map(|prefetch| ObservedPrefetch {
            version: prefetch.version,
            failures: prefetch.failures,
            error: prefetch.error,
        }),
    }
}

fn observe_role(status: v1::RoleStatus) -> ObservedRole {
    let action = ROLE_ACTIONS.iter().find(|(_, wire)| *wire == status.action());
    ObservedRole {
        action: action.map(|(own, _)| *own).unwrap_or_default(),
        role: status.role,
        term: status.term,
        round: status.round,
        position: status.position,
        linked: status.linked,
        empty: status.empty,
        epoch: status.epoch,
        unresponsive: status.unresponsive,
        reaches_primary: status.reaches_primary,
        stale: status.stale,
        applied: status.applied,
        stalled: status.stalled,
        refusing: status.refusing,
        broken: status.broken,
        data_version: status.data_version,
    }
}
