//! The programs that the test agents run, and the faults that a test gives them.

use std::collections::{BTreeMap, BTreeSet};

use checker::database::{Database, Role};
use checker::ledger::Ledger;
use service_machine::GroupId;

use super::random::Random;

/// What runs on all hosts together.
#[derive(Default)]
pub struct Programs {
    pub now_ms: u64,
    pub random: Random,
    /// Whether hooks, probes and replication take a random time.
    pub is_noisy: bool,
    pub ledger: Ledger<GroupId>,
    /// How long a command takes to become ready, unless its name says otherwise.
    pub startup_ms: u64,
    /// Whether agents leave every restart to the planner.
    pub never_restarts: bool,
    /// Whether instances leave no data directory.
    pub has_no_data: bool,
    /// Whether every instance reports the version of its data.
    pub has_data_versions: bool,
    /// Every start so far, as the host, the instance and the incarnation.
    pub starts: BTreeSet<(u64, u64, u64)>,
    /// The hooks that never end, by the name of the instance that runs them.
    pub hanging: BTreeSet<(String, &'static str)>,
    /// The lifecycle hooks that always fail.
    pub failing: BTreeSet<(String, &'static str)>,
    /// Every start, stop and successful hook, as the time, the action and the name of the instance.
    pub journal: Vec<(u64, String, String)>,
    /// Whether agents cannot connect to instances on other hosts, so that none can vouch for a primary.
    pub is_firewalled: bool,
    /// Whether the probe of a fenced member reports a marker.
    pub has_markers: bool,
    /// Whether every member reports that it is empty, as a Redis without keys does.
    pub has_no_keys: bool,
    /// Whether it reports the position 0, whatever its crash has cost it.
    pub forgets_positions: bool,
    /// The version of each instance's data. One without an entry reports none.
    pub data_versions: BTreeMap<u64, u32>,
    /// The instances that cannot apply their log.
    pub broken: BTreeSet<u64>,
    /// The instances whose role probe reports an error, although they keep their last role.
    pub complaining: BTreeSet<u64>,
    /// The network of each running instance.
    pub(super) networks: BTreeMap<u64, u64>,
}

impl Programs {
    /// Lets each primary take a write and each replica copy. `running` has the group and the network of each instance,
    /// and the `stalled` replicas copy nothing.
    pub fn run_databases(&mut self, running: &BTreeMap<u64, (&GroupId, u64)>, stalled: &BTreeSet<u64>) {
        self.networks = running.iter().map(|(id, (_, network))| (*id, *network)).collect();
        for (id, (group, network)) in running {
            let Some(database) = self.ledger.shards.get_mut(group) else {
                continue;
            };
            match database.status(*id).map(|status| status.role) {
                Some(Role::Replica(upstream)) if running.get(&upstream) != Some(&(group, *network)) => {
                    database.unlink(*id)
                }
                Some(Role::Replica(_))
                    if stalled.contains(id) || (self.is_noisy && self.random.once_in(2)) => {}
                Some(Role::Replica(_)) => database.replicate(*id, 50),
                _ => drop(database.write(*id)),
            }
        }
    }

    /// Whether a pending command ends in this tick.
    pub(super) fn finishes(&mut self, instance: &str, command: &str) -> bool {
        !contains(&self.hanging, instance, command) && (!self.is_noisy || self.random.once_in(2))
    }

    pub fn record(&mut self, action: &str, instance: &str) {
        self.journal
            .push((self.now_ms, action.to_owned(), instance.to_owned()));
    }
}

pub(super) fn contains(set: &BTreeSet<(String, &str)>, instance: &str, command: &str) -> bool {
    set.iter()
        .any(|(name, hook)| name == instance && *hook == command)
}

/// Does what a database that elects its own primary does: promotes `winner`, and makes the others follow it.
pub fn elect(database: &mut Database, winner: u64, epoch: u64) {
    database.replicate(winner, usize::MAX);
    database.promote(winner, epoch);
    for id in database.running().into_iter().filter(|id| *id != winner) {
        database.follow(id, winner);
    }
}
