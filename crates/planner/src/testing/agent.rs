//! A model of an agent and of what it runs. It follows the contract of `workloads.proto`: a new goal cancels the
//! pending hook, and an action is confirmed only by a probe that runs after its hook.

use std::collections::{BTreeMap, BTreeSet};

use checker::database::{Database, Loss, Role};
use service_machine::spec::{Port, Restarts};
use service_machine::workload::{Election, FileTemplate, PRIMARY, REPLICA, hook};
use service_machine::{GroupId, ServiceRecords, instance_name};

use super::programs::{Programs, contains, elect};
use crate::services::{
    Assignment, GroupAssignment, HostReport, ObservedDirectory, ObservedInstance, ObservedRole, ObservedTask,
    ProcessStatus, RoleAction, assignments, erased_directories,
};

/// Stands for the role probe in [`Programs::hanging`].
pub const PROBE: &str = "probe";

/// The file whose change takes effect only with a restart.
pub const OPTION: &str = "option";

/// How long the commands `slow` and `good` take to become ready, and how long `flaky` runs.
const SLOW_MS: u64 = 20_000;
const GOOD_MS: u64 = 1000;
const FLAKY_MS: u64 = 3000;

/// The agent of one host.
#[derive(Default)]
pub struct Agent {
    /// Whether every start fails, as on a full disk.
    pub is_full: bool,
    processes: BTreeMap<u64, Process>,
    directories: BTreeMap<u64, ObservedDirectory>,
    erased: BTreeSet<u64>,
}

/// The latest start of an instance.
#[derive(Default)]
pub struct Process {
    pub id: u64,
    name: String,
    pub group: GroupId,
    pub command: Vec<String>,
    files: BTreeMap<String, FileTemplate>,
    /// The content of the file [`OPTION`] at its start.
    option: Option<FileTemplate>,
    started_ms: u64,
    /// The term, the action and the primary to follow.
    goal: (u64, RoleAction, u64),
    /// Whether the goal's hook has succeeded.
    is_established: bool,
    /// The number of ticks until a restarted agent has found it.
    unlisted_ticks: u32,
    probed_ms: u64,
    pub report: ObservedInstance,
    /// The end of the backoff before the agent's next attempt.
    restart_ms: Option<u64>,
    /// Whether the agent makes no more attempts.
    is_final: bool,
}

impl Agent {
    /// Advances every instance towards its assignment in `all`.
    pub fn tick(&mut self, host: u64, all: &ServiceRecords, programs: &mut Programs) {
        let assigned = assignments(all, host);
        let is_assigned = |id: u64| assigned.iter().any(|assignment| assignment.instance.id == id);
        for (_, mut process) in self.processes.extract_if(.., |id, _| !is_assigned(*id)) {
            process.stop(ProcessStatus::Stopped, Loss::Nothing, programs);
        }
        for (id, directory) in &mut self.directories {
            directory.retained = !assigned.iter().any(|assignment| directory_of(assignment) == *id);
        }
        self.erased = erased_directories(all, host).into_iter().collect();
        for (id, _) in self.directories.extract_if(.., |id, _| self.erased.contains(id)) {
            programs.ledger.erase((host, id));
        }
        for assignment in &assigned {
            let instance = assignment.instance;
            let process = self.processes.entry(instance.id).or_default();
            process.unlisted_ticks = process.unlisted_ticks.saturating_sub(1);
            if !assignment.should_run || process.report.incarnation < instance.incarnation {
                process.stop(ProcessStatus::Stopped, Loss::Nothing, programs);
            }
            if !assignment.should_run {
                process.report.incarnation = process.report.incarnation.max(instance.incarnation);
            } else if process.report.incarnation < instance.incarnation {
                *process = Process::start(host, assignment, instance.incarnation, programs);
                if self.is_full {
                    process.stop(
                        ProcessStatus::Rejected("no space left on device".to_owned()),
                        Loss::Nothing,
                        programs,
                    );
                }
                if !programs.has_no_data {
                    let directory = self.directories.entry(directory_of(assignment)).or_default();
                    directory.component = instance.component.clone();
                    directory.shard = instance.shard;
                }
            } else if process.restart_ms.is_some_and(|at_ms| at_ms <= programs.now_ms) {
                let failures = process.report.failures;
                *process = Process::start(host, assignment, process.report.incarnation, programs);
                process.report.failures = failures;
            } else if let Some(mut group) = assignment.group.filter(|_| process.is_running()) {
                if process.report.incarnation > instance.incarnation {
                    group.task = None;
                    if matches!(group.action, RoleAction::Promote | RoleAction::Demote) {
                        group.action = RoleAction::Fence;
                    }
                }
                process.supervise(assignment, group, programs);
            }
            process.behave(programs);
            if !programs.never_restarts {
                process.back_off(assignment.restarts, programs.now_ms);
            }
            process.report.restore_epoch = Some(all.service.restore_epoch);
        }
    }

    /// Kills the selected instances.
    pub fn kill(&mut self, is_selected: impl Fn(u64) -> bool, loss: Loss, programs: &mut Programs) {
        self.end(is_selected, "killed", loss, programs);
    }

    /// Makes the selected instances exit, with this description.
    pub fn end(
        &mut self,
        is_selected: impl Fn(u64) -> bool,
        text: &str,
        loss: Loss,
        programs: &mut Programs,
    ) {
        for process in self.processes.values_mut() {
            if process.is_running() && is_selected(process.id) {
                process.stop(ProcessStatus::Exited(text.to_owned()), loss, programs);
            }
        }
    }

    /// Restarts the agent. It briefly reports no instances, and then no roles until it has probed them.
    pub fn restart(&mut self) {
        for process in self.processes.values_mut() {
            process.unlisted_ticks = 3;
            process.report.role = None;
        }
    }

    /// Returns the running instances.
    pub fn running(&self) -> impl Iterator<Item = (u64, &GroupId)> {
        let running = self.processes.values().filter(|process| process.is_running());
        running.map(|process| (process.id, &process.group))
    }

    /// The latest start of each assigned instance.
    pub fn processes(&self) -> impl Iterator<Item = &Process> + Clone {
        self.processes.values()
    }

    pub fn report(&self) -> HostReport {
        let instances = self
            .processes
            .iter()
            .filter(|(_, process)| process.unlisted_ticks == 0)
            .map(|(id, process)| (*id, process.report.clone()));
        HostReport {
            instances: instances.collect(),
            directories: self.directories.clone(),
            erased: self.erased.clone(),
            ..HostReport::default()
        }
    }
}

fn directory_of(assignment: &Assignment<'_>) -> u64 {
    let volume = assignment.instance.volume_id();
    volume.expect("an assigned instance has a host").directory
}

impl Process {
    fn start(host: u64, assignment: &Assignment<'_>, incarnation: u64, programs: &mut Programs) -> Process {
        let instance = assignment.instance;
        let spec = assignment.spec;
        let address = |port: &Port| (port.name.clone(), format!("host-{host}:{}", instance.id));
        assert!(
            programs.starts.insert((host, instance.id, incarnation)),
            "instance {} started incarnation {incarnation} twice",
            instance.id
        );
        let process = Process {
            id: instance.id,
            name: instance_name(instance),
            group: instance.group_id(),
            command: spec.launch.command.clone(),
            files: spec.files.clone(),
            option: spec.files.get(OPTION).cloned(),
            started_ms: programs.now_ms,
            probed_ms: programs.now_ms,
            report: ObservedInstance {
                incarnation,
                process: ProcessStatus::Running { ready: true },
                applied_version: Some(assignment.version.number),
                addresses: spec.launch.ports.iter().map(address).collect(),
                ..ObservedInstance::default()
            },
            ..Process::default()
        };
        programs.record("start", &process.name);
        let volume = (host, directory_of(assignment));
        programs.ledger.start(&process.group, instance.id, volume);
        process
            .database(programs)
            .configure(instance.id, assignment.acks());
        if programs.has_data_versions
            && let Some(group) = assignment.group
        {
            let versions = [group.group.data_version, spec.data_version, 1];
            let version = versions.into_iter().find(|version| *version != 0);
            programs
                .data_versions
                .entry(instance.id)
                .or_insert(version.unwrap_or_default());
        }
        process
    }

    /// Does what the first word of the command says: `crash` exits immediately, `flaky` after a while, `missing` cannot be
    /// launched, `stuck` is never ready, and `good` and `slow` take their time. Any other takes [`Programs::startup_ms`].
    fn behave(&mut self, programs: &mut Programs) {
        if !self.is_running() {
            return;
        }
        let is_due = self.next_event_ms().is_some_and(|at_ms| at_ms <= programs.now_ms);
        match self.command[0].as_str() {
            "good" | "slow" => self.report.process = ProcessStatus::Running { ready: is_due },
            "stuck" => self.report.process = ProcessStatus::Running { ready: false },
            "crash" | "flaky" if is_due => self.stop(
                ProcessStatus::Exited("status 1".to_owned()),
                Loss::Nothing,
                programs,
            ),
            "missing" => self.stop(
                ProcessStatus::LaunchFailed("no such program".to_owned()),
                Loss::Nothing,
                programs,
            ),
            _ => {
                let ready = self.started_ms + programs.startup_ms <= programs.now_ms;
                self.report.process = ProcessStatus::Running { ready };
            }
        }
    }

    /// Numbers the next attempt of a process that has exited, if there is a policy.
    fn back_off(&mut self, policy: Option<&Restarts>, now_ms: u64) {
        let ProcessStatus::Exited(text) = self.report.process.clone() else {
            return;
        };
        let Some(policy) = policy.filter(|_| !self.is_final) else {
            self.is_final = true;
            return;
        };
        if now_ms >= self.started_ms + policy.window_ms {
            self.report.failures = 0;
        }
        let backoff_ms = (policy.backoff_min_ms << self.report.failures.min(16)).min(policy.backoff_max_ms);
        self.restart_ms = Some(now_ms + backoff_ms);
        self.report.failures += 1;
        self.report.incarnation += 1;
        self.report.process = ProcessStatus::Restarting {
            text,
            launch_failed: false,
        };
    }

    /// Returns the report on the incarnation that has last run, even if the next one has been numbered.
    pub fn latest_start(&self) -> ObservedInstance {
        let mut report = self.report.clone();
        if let ProcessStatus::Restarting { text, .. } = &self.report.process {
            report.incarnation -= 1;
            report.process = ProcessStatus::Exited(text.clone());
        }
        report
    }

    /// When it starts, becomes ready or exits by itself.
    pub fn next_event_ms(&self) -> Option<u64> {
        if self.restart_ms.is_some() {
            return self.restart_ms;
        }
        let after_ms = match self.command.first()?.as_str() {
            "good" => GOOD_MS,
            "slow" => SLOW_MS,
            "flaky" => FLAKY_MS,
            "crash" => 0,
            _ => return None,
        };
        self.is_running().then_some(self.started_ms + after_ms)
    }

    pub fn is_running(&self) -> bool {
        matches!(self.report.process, ProcessStatus::Running { .. })
    }

    fn database<'p>(&self, programs: &'p mut Programs) -> &'p mut Database {
        programs.ledger.shard(&self.group)
    }

    fn stop(&mut self, status: ProcessStatus, loss: Loss, programs: &mut Programs) {
        if self.is_running() {
            programs.record(
                if status == ProcessStatus::Stopped {
                    "stop"
                } else {
                    "exit"
                },
                &self.name,
            );
            self.database(programs).crash(self.id, loss);
        }
        self.restart_ms = None;
        self.report.process = status;
        self.report.role = None;
        self.report.task = None;
    }

    fn supervise(
        &mut self,
        assignment: &Assignment<'_>,
        group: GroupAssignment<'_>,
        programs: &mut Programs,
    ) {
        let replication = &group.group.replication;
        let roles = assignment.spec.roles.as_ref();
        let upstream = if group.action == RoleAction::Follow {
            replication.primary
        } else {
            0
        };
        let goal = (replication.term, group.action, upstream);
        if std::mem::replace(&mut self.goal, goal) != goal {
            self.is_established = false;
        }
        self.is_established = self.is_established || self.run_role_hook(programs);
        if self.is_established && matches!(group.action, RoleAction::Promote | RoleAction::Follow) {
            let version = programs.data_versions.entry(self.id);
            version.and_modify(|version| *version = group.group.data_version.max(*version));
        }
        if let Some(roles) = roles {
            self.probe(replication.round, roles.failover_after_ms, programs);
            let networks = &programs.networks;
            let reaches =
                !programs.is_firewalled && networks.get(&replication.primary) == networks.get(&self.id);
            if let Some(role) = &mut self.report.role {
                role.reaches_primary = replication.checks_primary.then_some(reaches);
            }
        }
        self.apply_files(assignment, programs);
        self.database(programs).configure(self.id, assignment.acks());
        let mut progress = self.report.task.take().unwrap_or_default();
        let Some(task) = group.task else { return };
        if progress.id != task.id {
            progress = ObservedTask {
                id: task.id,
                ..ObservedTask::default()
            };
        }
        if contains(&programs.failing, &self.name, &task.hook) {
            progress.failures = 3;
            progress.output = "disk full".to_owned();
        } else if !progress.done
            && self.is_established
            && programs.finishes(&self.name, &task.hook)
            && self.has_moved_rows(&task.hook, programs)
        {
            progress.done = true;
            programs.record(&task.hook, &self.name);
            let elects_itself = roles.is_some_and(|roles| roles.election() == Election::Instances);
            let database = self.database(programs);
            match task.hook.as_str() {
                hook::BOOTSTRAP | hook::LOAD => {
                    assert!(
                        database.acknowledged().is_empty(),
                        "{} was bootstrapped again",
                        self.group
                    );
                    database.bootstrap(self.id);
                }
                hook::MEMBER_LEAVE => database.exclude(self.id, task.member),
                _ => {}
            }
            match task.hook.as_str() {
                hook::BOOTSTRAP if elects_itself => database.promote(self.id, 1),
                hook::MEMBER_JOIN if elects_itself => database.follow(self.id, replication.primary),
                hook::SWITCHOVER => elect(database, task.member, replication.epoch + 1),
                _ => {}
            }
        }
        self.report.task = Some(progress);
    }

    /// The hook `shard_remove` ends only once the first shard has this one's rows.
    fn has_moved_rows(&self, name: &str, programs: &mut Programs) -> bool {
        let first = GroupId {
            shard: 0,
            ..self.group.clone()
        };
        name != hook::SHARD_REMOVE || programs.ledger.hand_off(&self.group, &first)
    }

    /// A file with the content `invalid` makes `reconfigure` fail.
    fn apply_files(&mut self, assignment: &Assignment<'_>, programs: &mut Programs) {
        let is_valid = assignment
            .spec
            .files
            .values()
            .all(|file| file.template != "invalid");
        if self.files != assignment.spec.files {
            self.files = assignment.spec.files.clone();
            programs.record(hook::RECONFIGURE, &self.name);
        }
        self.report.needs_restart = self.files.get(OPTION) != self.option.as_ref();
        self.report.applied_version = Some(if is_valid { assignment.version.number } else { 0 });
        self.report.hook_error = if is_valid { "" } else { "hook reconfigure failed" }.to_owned();
        if programs.complaining.contains(&self.id) {
            self.report.hook_error = "role probe failed".to_owned();
        }
    }

    /// Returns whether the goal's hook, if it has one, has succeeded.
    fn run_role_hook(&mut self, programs: &mut Programs) -> bool {
        let (term, action, upstream) = self.goal;
        let name = match action {
            RoleAction::Observe | RoleAction::Watch => return true,
            RoleAction::Fence | RoleAction::Demote => hook::FENCE,
            RoleAction::Promote => hook::PROMOTE,
            RoleAction::Follow => hook::FOLLOW,
        };
        if !programs.finishes(&self.name, name) {
            return false;
        }
        programs.record(name, &self.name);
        match action {
            RoleAction::Promote => self.database(programs).promote(self.id, term),
            RoleAction::Follow => self.database(programs).follow(self.id, upstream),
            _ => self.database(programs).fence(self.id),
        }
        true
    }

    fn probe(&mut self, round: u64, failover_after_ms: u64, programs: &mut Programs) {
        let (term, action, _) = self.goal;
        let status = self.database(programs).status(self.id);
        let Some(status) = status.filter(|_| programs.finishes(&self.name, PROBE)) else {
            if self.probed_ms + failover_after_ms <= programs.now_ms {
                self.report.role = Some(ObservedRole {
                    term,
                    round,
                    unresponsive: true,
                    ..ObservedRole::default()
                });
            }
            return;
        };
        let (role, epoch) = match status.role {
            Role::Fenced if programs.has_markers => ("none", status.stored),
            Role::Fenced => ("none", 0),
            Role::Primary(epoch) => (PRIMARY, epoch),
            Role::Replica(_) => (REPLICA, 0),
        };
        self.probed_ms = programs.now_ms;
        self.report.role = Some(ObservedRole {
            role: role.to_owned(),
            broken: programs.broken.contains(&self.id),
            data_version: programs.data_versions.get(&self.id).copied().unwrap_or(0),
            action: if self.is_established {
                action
            } else {
                RoleAction::Observe
            },
            term,
            round,
            position: if programs.forgets_positions && status.role == Role::Fenced {
                0
            } else {
                status.position
            },
            linked: status.linked,
            empty: status.empty || programs.has_no_keys,
            epoch,
            ..ObservedRole::default()
        });
    }
}
