//! Checks the invariants against the processes on the model's hosts and the files that the operator has applied. From
//! the records it takes only what a user would be told: the desired and the stable version, and which instances exist
//! and get traffic.

mod gates;
mod rest;

use std::collections::{BTreeMap, BTreeSet};

use service_machine::{Desired, Instance, InstanceState, Spec, VolumeId};

use super::file::{File, Release, Shape, Strategy};
use super::world::{Host, World};
use super::{Checked, Invariant};
use crate::services::ProcessStatus;
use crate::testing::agent::Process;
use gates::Gates;

/// The default of `update.max_failures`.
const MAX_FAILURES: u32 = 3;

/// The latest start of an instance.
struct Start {
    incarnation: u64,
    release: Release,
    status: ProcessStatus,
    /// When `status` last changed.
    since_ms: u64,
}

pub struct Oracle {
    /// The file of the desired version.
    pub file: File,
    /// The instances that the operator has stopped or replaced by name.
    pub stopped_by_hand: BTreeSet<u64>,
    /// Whether the operator has cancelled a rollout, which returns to a whole earlier version.
    pub is_cancelling: bool,
    /// Whether the operator's latest command was a rollback.
    pub is_returning: bool,
    /// When a process last changed, or the operator last acted.
    pub changed_ms: u64,
    version: u64,
    files: BTreeMap<u64, File>,
    /// The releases that have been stable, the current one last.
    stable: Vec<Release>,
    gates: Gates,
    starts: BTreeMap<u64, Start>,
    /// The release that each stateful volume was last given.
    volumes: BTreeMap<VolumeId, Release>,
    /// The release that each instance was last given while that was the target.
    given: BTreeMap<u64, Release>,
    /// The instances that got traffic before the latest step.
    routed: BTreeSet<u64>,
    /// Starts of the desired release that have ended by themselves.
    failures: u32,
}

fn is_ready(process: &Process) -> bool {
    process.report.process == ProcessStatus::Running { ready: true }
}

/// The release in the command of a spec or of its first component.
fn command_of(spec: &Spec) -> &[String] {
    &spec
        .components
        .first()
        .map_or(spec, |component| &component.spec)
        .launch
        .command
}

/// Whether load balancers send new requests to the instance.
fn is_routed(world: &World, instance: &Instance) -> bool {
    let all = &world.records;
    let status = all
        .groups
        .get(&instance.group_id())
        .map_or(&all.service.status, |group| &group.status);
    instance.state() == InstanceState::Ready && status.routes_to(instance)
}

/// The number of instances that each group should have.
fn size(world: &World, file: &File) -> usize {
    if file.shape.has_components() {
        file.instances as usize
    } else {
        world.records.service.status.instances as usize
    }
}

impl Oracle {
    pub fn new(file: File) -> Oracle {
        Oracle {
            gates: Gates::default(),
            file,
            stopped_by_hand: BTreeSet::new(),
            is_cancelling: false,
            is_returning: false,
            changed_ms: 0,
            version: 0,
            files: BTreeMap::new(),
            stable: Vec::new(),
            starts: BTreeMap::new(),
            volumes: BTreeMap::new(),
            given: BTreeMap::new(),
            routed: BTreeSet::new(),
            failures: 0,
        }
    }

    pub fn learn(&mut self, version: u64, file: &File) {
        self.files.insert(version, file.clone());
    }

    pub fn set_policy(&mut self, waves: &'static [&'static str]) {
        self.gates.set_policy(waves, &self.exposed());
    }

    pub fn approve(&mut self, is_second_principal: bool) {
        self.gates.approve(is_second_principal);
    }

    /// Takes note of what the operator's latest command has made the desired version.
    pub fn follow_operator(&mut self, world: &World) {
        self.changed_ms = world.now_ms();
        let is_returning = std::mem::take(&mut self.is_returning);
        self.follow(world.records.service.version, is_returning);
    }

    fn follow(&mut self, version: u64, is_returning: bool) {
        if std::mem::replace(&mut self.version, version) == version {
            return;
        }
        let file = self.files[&version].clone();
        let was_stable = self.stable.contains(&file.release);
        if file.release != self.file.release {
            self.failures = 0;
            self.gates.reset();
        }
        if self.stable.last().is_none_or(|stable| *stable == file.release) || (is_returning && was_stable) {
            self.gates.open();
        }
        self.file = file;
        self.gates.set_file(&self.file, &self.exposed());
    }

    /// The instances that have the desired release.
    fn exposed(&self) -> Vec<u64> {
        self.given
            .iter()
            .filter(|(_, release)| **release == self.file.release)
            .map(|(id, _)| *id)
            .collect()
    }

    fn release_of(&self, command: &[String]) -> Release {
        let mut releases = self.files.values().map(|file| file.release);
        releases
            .find(|release| release.behavior == command[0] && command[1].parse() == Ok(release.number))
            .expect("it was applied")
    }

    /// Checks the processes that the hosts have started, and follows the others.
    pub fn check_hosts(&mut self, world: &mut World) -> Checked {
        for (host, process) in world
            .processes()
            .filter(|(host, process)| host.is_reachable() && !process.command.is_empty())
        {
            let report = &process.latest_start();
            let known = self
                .starts
                .get(&process.id)
                .filter(|start| start.incarnation == report.incarnation);
            if known.is_some_and(|start| start.status == report.process) {
                continue;
            }
            let release = self.release_of(&process.command);
            let is_new = known.is_none() && report.process != ProcessStatus::Stopped;
            let previous = self.starts.insert(
                process.id,
                Start {
                    incarnation: report.incarnation,
                    release,
                    status: report.process.clone(),
                    since_ms: world.now_ms(),
                },
            );
            self.changed_ms = world.now_ms();
            let has_failed =
                matches!(report.process, ProcessStatus::Exited(_)) || (is_new && release.behavior == "stuck");
            self.failures += u32::from(has_failed && release == self.file.release);
            if is_new {
                let volume = world.records.instance(process.id).and_then(Instance::volume_id);
                let inherited = volume.and_then(|volume| self.volumes.remove(&volume));
                self.check_start(
                    world,
                    host,
                    process,
                    release,
                    previous.map(|start| start.release).or(inherited),
                )?;
            }
        }
        if self.file.shape == Shape::Entities {
            self.migrate(world);
        }
        self.gates.observe(world, &self.file, &self.starts);
        Ok(())
    }

    /// Every running member writes entities in its schema.
    fn migrate(&self, world: &mut World) {
        let running = world.processes().filter(|(_, process)| is_ready(process));
        let newest = running
            .map(|(_, process)| self.release_of(&process.command).schema())
            .max();
        world.schemas.declared = newest
            .map(|schema| ("counter".to_owned(), schema))
            .into_iter()
            .collect();
        if let Some(schema) = newest {
            let stored = world.schemas.stored.entry("counter".to_owned()).or_default();
            *stored = schema.max(*stored);
        }
    }

    fn check_start(
        &self,
        world: &World,
        host: &Host,
        process: &Process,
        release: Release,
        previous: Option<Release>,
    ) -> Checked {
        let id = process.id;
        let Some(stable) = self.stable.last().filter(|stable| **stable != release) else {
            return Ok(());
        };
        // An agent that was cut off restarts what it has, until a controller can tell it otherwise.
        let was_away = world.records.instance(id).is_some_and(|instance| {
            matches!(instance.state(), InstanceState::Lost | InstanceState::NotReady)
        });
        if was_away && previous == Some(release) {
            return Ok(());
        }
        if release == self.file.release {
            let is_restart = previous == Some(release)
                && world.records.instance(id).is_some_and(|instance| instance.pinned);
            return if is_restart {
                Ok(())
            } else {
                self.gates
                    .check_exposure(world, &self.file, host, process, previous == Some(release))
            };
        }
        let has_data = world.records.instance(id).is_some_and(|instance| instance.pinned);
        Invariant::TwoTemplates.require(
            has_data && (previous == Some(release) || self.given.get(&id) == Some(&release)),
            || {
                format!(
                    "instance {id} started {release:?}, but {stable:?} is stable and {:?} is the target",
                    self.file.release
                )
            },
        )
    }

    /// Checks what the planner's latest step has changed.
    pub fn check_step(&mut self, world: &World) -> Checked {
        let all = &world.records;
        if all.service.version != self.version {
            self.check_rollback(world)?;
        }
        let stable = all
            .version(all.service.status.last_good)
            .map(|version| self.release_of(command_of(&version.spec)));
        if let Some(stable) = stable.filter(|stable| Some(stable) != self.stable.last()) {
            Invariant::Evidence.require(stable == self.file.release, || {
                format!("{stable:?} is stable, but was not the target")
            })?;
            self.gates.check_passed(world, &self.file, &self.starts)?;
            self.stable.push(stable);
            self.gates.open();
        }
        for (_, process) in world.processes().filter(|(_, process)| is_ready(process)) {
            let instance = all.instance(process.id).filter(|instance| {
                instance.state() == InstanceState::Ready && instance.incarnation == process.report.incarnation
            });
            let reported = instance.and_then(|instance| all.part(instance.version, &instance.component));
            Invariant::Truth.require(
                reported.is_none_or(|spec| spec.launch.command == process.command),
                || {
                    format!(
                        "instance {} runs {:?}, but reports another version",
                        process.id, process.command
                    )
                },
            )?;
        }
        for volume in all.volumes.iter().filter(|volume| volume.reusable) {
            let release = self.files.get(&volume.version).map(|file| file.release);
            self.volumes.extend(release.map(|release| (volume.id, release)));
        }
        let given = all
            .instances
            .iter()
            .filter(|instance| instance.version == all.service.version);
        self.given
            .extend(given.map(|instance| (instance.id, self.file.release)));
        self.check_availability(world)
    }

    fn check_rollback(&mut self, world: &World) -> Checked {
        let all = &world.records;
        let stable = *self.stable.last().expect("only a stable version is returned to");
        let version = all.service.version;
        if std::mem::take(&mut self.is_cancelling) && self.files.contains_key(&version) {
            self.follow(version, false);
            return Ok(());
        }
        let expected = File {
            release: stable,
            ..self.file.clone()
        };
        Invariant::Rollback.require(all.spec() == expected.spec().as_ref(), || {
            format!("the rollback to version {version} has changed more than the release")
        })?;
        let is_migrated = world
            .schemas
            .stored
            .values()
            .any(|schema| *schema > stable.schema());
        Invariant::Rollback.require(!is_migrated && !self.file.shape.has_volumes(), || {
            format!("the rollback to version {version} returns to code that may not read the data")
        })?;
        self.learn(version, &expected);
        self.follow(version, false);
        Ok(())
    }

    /// A step that takes traffic off a working instance must leave enough of them.
    fn check_availability(&mut self, world: &World) -> Checked {
        let all = &world.records;
        let routed = all.instances.iter().filter(|instance| is_routed(world, instance));
        let before = std::mem::replace(&mut self.routed, routed.map(|instance| instance.id).collect());
        let working = world
            .processes()
            .filter(|(host, process)| host.is_reachable() && is_ready(process));
        let working = working.map(|(_, process)| process);
        let size = size(world, &self.file);
        for stopped in working
            .clone()
            .filter(|process| before.contains(&process.id) && !self.routed.contains(&process.id))
        {
            let is_voluntary = all.instance(stopped.id).is_some_and(|instance| {
                matches!(instance.state(), InstanceState::Ready | InstanceState::Draining)
            });
            let is_database = stopped.group.component == "db";
            let needed = 1 + usize::from(is_database);
            // With so few instances, the file itself asks for an outage.
            let allowed = match self.file.strategy {
                _ if is_database => 2,
                Strategy::InPlace => 1,
                Strategy::TwoInPlace => 2,
                Strategy::Surge | Strategy::BlueGreen => 0,
            };
            if !is_voluntary
                || size <= allowed
                || all.service.desired() != Desired::Running
                || self.stopped_by_hand.contains(&stopped.id)
            {
                continue;
            }
            let left = working
                .clone()
                .filter(|other| other.group == stopped.group && self.routed.contains(&other.id))
                .count();
            Invariant::Availability.require(left >= needed, || {
                format!(
                    "stopping instance {} leaves {left} of the {needed} that the service needs",
                    stopped.id
                )
            })?;
        }
        Ok(())
    }
}
