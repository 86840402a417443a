//! The parameters that a seed determines: cluster size, disk and network latencies, faults and workloads.

use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use server::config::RaftConfig;

use workload::random::RandomStream;
use workload::{continuity, entities, outages};

use crate::fault::{BLACKOUT, Fault, MemberFault};
use crate::layout::Layout;
use crate::{scenario, survival};

/// Of every 16 consecutive seeds, these draw a [`Layout`]. The others, which include all regression seeds, set nothing.
const SEEDS_WITH_LAYOUT: std::ops::Range<u64> = 12..16;
/// The workloads that `survival` cannot run with, because they change the placement that `status` has described.
const RECONFIGURING_WORKLOADS: &[&str] = &["moves", workload::balancer::NAME];

/// The latency distribution of disk syncs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SyncDelay {
    /// The range for most syncs, in milliseconds.
    #[serde(rename = "usual_ms")]
    pub typical_ms: (u64, u64),
    /// One in this many syncs is slow.
    pub slow_once_in: u64,
    /// The range for slow syncs, in milliseconds.
    pub slow_ms: (u64, u64),
}

impl SyncDelay {
    /// Draws the latency of the next sync, in milliseconds.
    pub fn pick(&self, rng: &mut RandomStream) -> u64 {
        let (low, high) = if rng.once_in(self.slow_once_in) {
            self.slow_ms
        } else {
            self.typical_ms
        };
        rng.between(low, high)
    }
}

/// The parameters of one run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The seed of all randomness in the run.
    pub seed: u64,
    /// The number of controllers.
    pub nodes: u64,
    /// Their zones, and the replication settings.
    #[serde(default)]
    pub layout: Layout,
    /// The number of partitions, excluding the meta partition.
    pub partitions: u32,
    /// The range of message latencies, in milliseconds.
    pub latency_ms: (u64, u64),
    /// The length of a step, in milliseconds. Messages are delivered at the end of a step. Longer steps are
    /// cheaper to simulate.
    pub step_ms: u64,
    /// The sync latency of all disks.
    pub sync_delay: SyncDelay,
    /// The Raft timeouts and log retention.
    pub timing: RaftConfig,
    /// The length of the fault phase, in milliseconds.
    pub safety_ms: u64,
    /// The range of intervals between two faults, in milliseconds.
    pub gap_ms: (u64, u64),
    /// The number of clients per workload.
    pub clients: u64,
    /// Multiplier for the clients' think time between operations.
    #[serde(rename = "leisure")]
    pub think_time_factor: u64,
    /// The names of the workloads to run.
    pub workloads: Vec<String>,
    /// Whether the run is fault-free. If so, every request must get a response, even while leaders and
    /// replicas move.
    #[serde(rename = "calm")]
    pub fault_free: bool,
    /// The names of the faults to inject.
    pub faults: Vec<String>,
}

impl Plan {
    /// Derives a plan from a seed, with a random subset of `faults`.
    pub fn from_seed(seed: u64, faults: &[&str]) -> Plan {
        let mut rng = RandomStream::named(seed, "plan");
        let nodes = *rng.pick(&[1, 3, 3, 3, 3, 3, 5, 5]);
        let partitions = *rng.pick(&[1, 1, 2, 3, 4, 8, 16]);
        let latency_ms = *rng.pick(&[(0, 1), (1, 3), (1, 10), (2, 40)]);
        let heartbeat_ms = *rng.pick(&[100, 300]);
        let min = heartbeat_ms * 4;
        // A short log forces a snapshot transfer to any replica that was down for a while.
        let log_entries = *rng.pick(&[10, 50, 300, 50_000]);
        let fault_free = rng.once_in(8);
        let mut plan = Plan {
            seed,
            nodes,
            layout: Layout::default(),
            partitions,
            latency_ms,
            step_ms: *rng.pick(&[1, 1, 4]),
            sync_delay: SyncDelay {
                typical_ms: *rng.pick(&[(0, 1), (0, 5), (2, 12)]),
                slow_once_in: *rng.pick(&[20, 100, 1000]),
                slow_ms: *rng.pick(&[(10, 50), (50, 300)]),
            },
            timing: RaftConfig {
                heartbeat_ms,
                election_min_ms: min,
                election_max_ms: min + min / 2,
                log_entries,
                log_entries_kept: *rng.pick(&[0, 1, log_entries / 2]),
                ..RaftConfig::default()
            },
            safety_ms: 60_000,
            gap_ms: *rng.pick(&[(200, 2000), (1000, 6000), (3000, 15_000)]),
            clients: *rng.pick(&[2, 3, 5, 8]),
            think_time_factor: *rng.pick(&[1, 5, 20]),
            workloads: pick_workloads(seed, &mut rng),
            fault_free,
            faults: if fault_free {
                Vec::new()
            } else {
                pick_faults(seed, faults)
            },
        };
        if SEEDS_WITH_LAYOUT.contains(&(seed % 16)) {
            plan.draw_layout();
            if !fault_free && RandomStream::named(seed, "kind of run").once_in(2) {
                let is_kept = |name: &str| {
                    !RECONFIGURING_WORKLOADS.contains(&name) && !INDEPENDENT_WORKLOADS.contains(&name)
                };
                plan.workloads.retain(|name| is_kept(name));
                plan.workloads.push(survival::NAME.to_owned());
            }
            plan.workloads.push(continuity::NAME.to_owned());
        }
        plan.match_member_faults();
        plan
    }

    fn draw_layout(&mut self) {
        let mut rng = RandomStream::named(self.seed, "layout");
        self.nodes = *rng.pick(&[3, 4, 5, 5, 6, 6, 7]);
        self.layout = Layout::draw(self.nodes, &mut rng);
        // The cost of a step grows steeply with the number of hosts.
        self.step_ms = 4;
        self.partitions = self.partitions.min(4);
    }

    /// Whether the named workload runs.
    pub fn runs(&self, workload: &str) -> bool {
        self.workloads.iter().any(|name| name == workload)
    }

    /// Gives the workloads that destroy controllers a cluster that can lose some.
    fn match_survival(&mut self) {
        if !self.runs(survival::NAME) && !self.runs(survival::RECOVERY) {
            return;
        }
        self.fault_free = false;
        if self.layout == Layout::default() {
            self.draw_layout();
        }
        if self.runs(survival::RECOVERY) {
            self.nodes = self.nodes.clamp(5, 6);
            self.layout = Layout {
                replace_after_ms: self.layout.replace_after_ms,
                ..Layout::default()
            };
        }
    }

    /// Has the faults of members exactly if the `entities` workload runs: only graceful restarts in a fault-free run.
    fn match_member_faults(&mut self) {
        self.faults
            .retain(|name| MemberFault::ALL.iter().all(|kind| kind.name() != name));
        if self.workloads.iter().any(|name| name == entities::NAME) {
            let kinds = MemberFault::ALL.into_iter();
            let kinds = kinds.filter(|kind| !self.fault_free || *kind == MemberFault::Restart);
            self.faults.extend(kinds.map(|kind| kind.name().to_owned()));
        }
    }

    /// Whether the cluster has a snapshot repository. Only runs with a workload that needs it get one, so
    /// that it does not perturb other seeds.
    pub fn has_repository(&self) -> bool {
        self.has_archive() || self.runs("snapshots") || self.runs(scenario::LINEAGE)
    }

    /// Whether the cluster archives its logs.
    pub fn has_archive(&self) -> bool {
        self.workloads.iter().any(|name| name == workload::archive::NAME)
    }

    /// Reads a saved plan.
    pub fn read(path: &Path) -> anyhow::Result<Plan> {
        let what = || path.display().to_string();
        let text = std::fs::read(path).with_context(what)?;
        serde_json::from_slice(&text).with_context(what)
    }

    /// Rejects unknown fault and workload names. Ignoring them would let a run pass without testing what was
    /// intended.
    pub fn check(&self, faults: &[&str]) -> Result<(), String> {
        let known = |what: &str, names: &[String], known: &[&str]| match names
            .iter()
            .find(|name| !known.contains(&name.as_str()))
        {
            Some(name) => Err(format!(
                "unknown {what} {name:?}; expected one of: {}",
                known.join(", ")
            )),
            None => Ok(()),
        };
        known("fault", &self.faults, faults)?;
        let own = [crate::revocation::NAME, survival::NAME, survival::RECOVERY];
        let scenarios = scenario::ALL.map(|(name, _)| name);
        known(
            "workload",
            &self.workloads,
            &[workload::NAMES, &own, &scenarios].concat(),
        )?;
        if scenario::of(self).is_some() && (self.workloads.len() > 1 || !self.faults.is_empty()) {
            return Err(format!(
                "{} run alone, with their own faults",
                scenarios.join(", ")
            ));
        }
        if self.runs(survival::NAME) && RECONFIGURING_WORKLOADS.iter().any(|name| self.runs(name)) {
            return Err("survival cannot run with moves or balancer, which outdate a status".into());
        }
        let tolerates_loss = |name: &String| name == survival::RECOVERY || name == continuity::NAME;
        if self.runs(survival::RECOVERY) && !self.workloads.iter().all(tolerates_loss) {
            return Err("recovery may lose acknowledged writes, so only continuity can run with it".into());
        }
        Ok(())
    }

    /// Overrides the plan's workloads and faults with each list that is not empty. Without a list of faults, and with
    /// `outages`, every third seed with faults has only the loss of all controllers.
    pub fn with_overrides(mut self, workloads: &[String], faults: &[String]) -> Plan {
        if !workloads.is_empty() {
            self.workloads = workloads.to_vec();
            self.match_survival();
            self.match_member_faults();
            scenario::adapt(&mut self);
        }
        if !faults.is_empty() {
            self.faults = faults.to_vec();
            self.fault_free = false;
        } else if workloads.iter().any(|name| name == outages::NAME)
            && !self.fault_free
            && self.seed.is_multiple_of(3)
        {
            self.faults = vec![BLACKOUT.to_owned()];
        }
        self
    }
}

/// Picks a random subset of the faults, and occasionally all, so that the seeds cover every combination.
fn pick_faults(seed: u64, names: &[&str]) -> Vec<String> {
    let mut rng = RandomStream::named(seed, "kinds of faults");
    let all = rng.once_in(4);
    let some = names.iter().filter(|_| all || rng.once_in(2));
    some.map(|name| (*name).to_owned()).collect()
}

/// Workloads that are each selected by their own random stream. Add new workloads here, so that regression
/// seeds keep their other choices.
const INDEPENDENT_WORKLOADS: &[&str] = &[
    "entities",
    "groups",
    "services",
    "sites",
    "snapshots",
    "tasks",
    "unique",
];

/// Picks one to three workloads, and occasionally all. Many lightly loaded seeds find more bugs than a few
/// heavily loaded ones. Those that run only on request are left out.
fn pick_workloads(seed: u64, rng: &mut RandomStream) -> Vec<String> {
    let first = workload::NAMES
        .iter()
        .filter(|name| !INDEPENDENT_WORKLOADS.contains(name) && !workload::ON_REQUEST.contains(name));
    let mut names: Vec<String> = first.map(|name| (*name).to_owned()).collect();
    if !rng.once_in(10) {
        let count = rng.between(1, 3) as usize;
        while names.len() > count {
            names.remove(rng.below(names.len() as u64) as usize);
        }
    }
    let independent = INDEPENDENT_WORKLOADS
        .iter()
        .filter(|name| RandomStream::named(seed, name).once_in(6));
    names.extend(independent.map(|name| (*name).to_owned()));
    names
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn seeds_cover_the_layouts_with_valid_plans() {
        let plans: Vec<Plan> = (0..10_000).map(crate::run::plan).collect();
        let mut shapes = BTreeSet::new();
        for plan in &plans {
            assert_eq!(plan.check(&crate::run::faults()), Ok(()), "seed {}", plan.seed);
            let mut zones = plan.layout.zones.clone();
            zones.sort();
            shapes.insert((zones.join(","), plan.layout.voters));
        }
        for zones in [
            ",,,,",
            ",a,a,a,b",
            "a,a,a,b,b",
            "a,a,a,b,c",
            "a,a,b,b,c,c",
            "a,a,a,b,b,c,c",
        ] {
            for voters in [3, 5] {
                assert!(
                    shapes.contains(&(zones.to_owned(), voters)),
                    "no {zones} with {voters} voters"
                );
            }
        }
    }
}
