//! The most that the operator can have allowed the target to reach. The file's waves, its canary and a policy's waves
//! each set a limit of their own, in each component. A gate opens here no later than a correct planner may open it.

use std::collections::BTreeMap;

use service_machine::{InstanceIntent, InstanceState};

use super::{Start, is_ready, size};
use crate::rollout_model::file::{BAKE_MS, File, Strategy};
use crate::rollout_model::world::{Host, World};
use crate::rollout_model::{Checked, Invariant};
use crate::testing::agent::Process;

const CANARY: &[&str] = &["1 instance", "approve"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    File,
    Canary,
    Policy,
}

/// How far one component is in one list of waves.
#[derive(Debug, Default)]
struct Track {
    /// The index of the entry that is running or waiting.
    current: usize,
    /// An approval for the next `approve`. A canary may get it before it is ready.
    is_approved: bool,
}

#[derive(Default)]
pub struct Gates {
    waves: BTreeMap<Source, &'static [&'static str]>,
    /// By waves and component.
    tracks: BTreeMap<(Source, &'static [&'static str], &'static str), Track>,
    /// The instances that had the target before the waves were last edited.
    earlier: Vec<u64>,
    /// Whether the target needs no gate, because it is or was stable.
    is_open: bool,
}

impl Gates {
    pub fn reset(&mut self) {
        self.tracks.clear();
        self.earlier.clear();
        self.is_open = false;
    }

    pub fn open(&mut self) {
        self.is_open = true;
    }

    pub fn has_any(&self) -> bool {
        self.waves.values().any(|waves| !waves.is_empty())
    }

    pub fn set_file(&mut self, file: &File, exposed: &[u64]) {
        self.set(Source::File, file.waves, exposed);
        self.set(
            Source::Canary,
            if file.has_canary { CANARY } else { &[] },
            exposed,
        );
    }

    pub fn set_policy(&mut self, waves: &'static [&'static str], exposed: &[u64]) {
        self.set(Source::Policy, waves, exposed);
    }

    fn set(&mut self, source: Source, waves: &'static [&'static str], exposed: &[u64]) {
        if self.waves.insert(source, waves) != Some(waves) {
            self.earlier.extend(exposed);
        }
    }

    pub fn approve(&mut self, is_second_principal: bool) {
        for ((source, waves, _), track) in &mut self.tracks {
            let is_waiting = waves.get(track.current) == Some(&"approve") || *source == Source::Canary;
            track.is_approved |= is_waiting && (is_second_principal || *source != Source::Policy);
        }
    }

    /// Opens the gates for which the hosts show evidence.
    pub fn observe(&mut self, world: &World, file: &File, starts: &BTreeMap<u64, Start>) {
        for (source, waves) in self
            .waves
            .iter()
            .filter(|(_, waves)| !self.is_open && !waves.is_empty())
        {
            for component in file.shape.components() {
                let track = self.tracks.entry((*source, waves, component)).or_default();
                while let Some(entry) = waves.get(track.current) {
                    let has_passed = match *entry {
                        "approve" => std::mem::take(&mut track.is_approved),
                        "rest" => false,
                        "role:replica" if *component != "db" => true,
                        // A blue-green update has no waves, only their approval.
                        _ if file.strategy == Strategy::BlueGreen && *component != "db" => true,
                        entry => has_evidence(world, file, starts, component, entry),
                    };
                    if !has_passed {
                        break;
                    }
                    track.current += 1;
                }
            }
        }
    }

    /// The entries that are open for a component, or `None` if the whole list is.
    fn limit(&self, source: Source, component: &str) -> Option<&'static [&'static str]> {
        let waves = self.waves[&source];
        let mut tracks = self.tracks.iter();
        let current = tracks
            .find(|(key, _)| **key == (source, waves, component))
            .map_or(0, |(_, track)| track.current);
        waves
            .get(..=current)
            .filter(|open| !self.is_open && !open.contains(&"rest"))
    }

    /// Checks a start of the target. `is_restart` says whether the instance has run it before.
    pub fn check_exposure(
        &self,
        world: &World,
        file: &File,
        host: &Host,
        started: &Process,
        is_restart: bool,
    ) -> Checked {
        let component = started.group.component.as_str();
        let is_kept = |process: &Process| {
            world.records.instance(process.id).is_some_and(|instance| {
                let spec = world.records.part(instance.version, component);
                instance.holds_ordinal()
                    && !self.earlier.contains(&instance.id)
                    && spec.is_some_and(|spec| spec.launch.command == started.command)
            })
        };
        let exposed = world.processes().filter(|(_, process)| {
            process.group.component == component && process.command == started.command && is_kept(process)
        });
        let size = size(world, file).max(
            world
                .records
                .instances
                .iter()
                .filter(|instance| instance.group_id() == started.group && instance.holds_ordinal())
                .count(),
        );
        let shards = file.shape.shards() as usize;
        for source in self.waves.keys() {
            let Some(open) = self.limit(*source, component) else {
                continue;
            };
            let room = |entry: &&str| match *entry {
                "1 instance" => 1,
                "2 instances" => 2,
                "50%" if file.shape.has_components() && *source == Source::File => size,
                "50%" => (size * shards / 2).max(1),
                "1 shard" => size,
                "role:replica" => (size - 1) * shards,
                _ => 0,
            };
            let is_trial = |host: &Host| open.contains(&"site:trial") && host.site() == "trial";
            // A restart with a surge replaces an instance of the target by another.
            let is_restarting = world
                .records
                .instances
                .iter()
                .any(|instance| instance.restarts != world.records.service.restarts);
            let room = open.iter().map(room).sum::<usize>()
                + usize::from(is_restarting && file.strategy == Strategy::Surge);
            let used = exposed.clone().filter(|(host, _)| !is_trial(host)).count();
            let is_by_site = open.contains(&"site:trial");
            Invariant::Exposure.require(
                is_trial(host) || used <= room || (is_restart && !is_by_site),
                || {
                    format!(
                        "instance {} is number {used} to run {:?}, but only {open:?} of {source:?} is open",
                        started.id, started.command
                    )
                },
            )?;
        }
        Ok(())
    }

    /// Checks that the target has passed every gate, as it becomes stable.
    pub fn check_passed(&self, world: &World, file: &File, starts: &BTreeMap<u64, Start>) -> Checked {
        let components = file.shape.components();
        let has_run = components
            .iter()
            .any(|component| has_evidence(world, file, starts, component, "rest"));
        Invariant::Evidence.require(has_run, || {
            format!(
                "{:?} is stable, but no instance has been ready for the bake time",
                file.release
            )
        })?;
        for (component, source) in components
            .iter()
            .flat_map(|component| self.waves.keys().map(move |source| (component, source)))
        {
            let open = self.limit(*source, component);
            let invariant = if open.is_some_and(|open| open.ends_with(&["approve"])) {
                Invariant::Exposure
            } else {
                Invariant::Evidence
            };
            invariant.require(open.is_none(), || {
                format!(
                    "{:?} is stable, but has not passed {open:?} of {source:?}",
                    file.release
                )
            })?;
        }
        Ok(())
    }
}

/// Whether enough instances that a wave could select have been ready with the target for the bake time.
fn has_evidence(
    world: &World,
    file: &File,
    starts: &BTreeMap<u64, Start>,
    component: &str,
    entry: &str,
) -> bool {
    let is_witness = |(host, process): &(&Host, &Process)| {
        let start = starts
            .get(&process.id)
            .filter(|start| start.release == file.release && start.since_ms + BAKE_MS <= world.now_ms());
        start.is_some()
            && is_ready(process)
            && host.is_reachable()
            && process.group.component == component
            && (entry != "site:trial" || host.site() == "trial")
    };
    let online = world.records.instances.iter().filter(|instance| {
        instance.component == component
            && instance.intent() == InstanceIntent::Same
            && instance.state() != InstanceState::Lost
    });
    let needed = if entry == "2 instances" {
        online.count().clamp(1, 2)
    } else {
        1
    };
    world.processes().filter(is_witness).count() >= needed
}
