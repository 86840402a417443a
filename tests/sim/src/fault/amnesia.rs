//! Disks that forget acknowledged writes while their controller is stopped. Only one does so at a time, until it has healed.
//!
//! Each fault may stop the other controllers too, and they then start in any order. All are back long before the wait of
//! a cold quorum ends, so nothing may be lost. [`crate::scenario`] has the absences that last longer.

use storage::memory::MemoryDisk;
use workload::random::RandomStream;

use super::loss::victim;
use super::{ActiveFault, Fault, FaultTarget};
use crate::survival;
use crate::world::{CrashKind, World};

/// The name of the fault that needs copies of the disks.
pub const OLD_DISK: &str = "old-disk";

/// The time within which the stopped controllers start, once the fault ends.
const RESTART_WITHIN_MS: u64 = 4000;

/// As for the faults of module `loss`. The balancer creates groups, which begin with a single voter.
const EXCLUDED_WORKLOADS: &[&str] = &[
    "moves",
    workload::balancer::NAME,
    survival::NAME,
    survival::RECOVERY,
];

/// What happens to a log at rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogDamage {
    /// Its last synced writes look torn.
    LostTail,
    /// An earlier write is damaged.
    Corrupt,
    /// It is deleted.
    Missing,
}

impl LogDamage {
    /// Cuts the power of a running controller, and damages its log.
    pub fn strike(self, world: &mut World, node: usize, rng: &mut RandomStream) {
        world.take_down_to_forget(node, CrashKind::PowerLoss, self == LogDamage::LostTail);
        let disk = world.disk(node);
        match self {
            LogDamage::LostTail => {
                disk.lose_tail(rng.between(1, MemoryDisk::MAX_LOST_WRITES as u64) as usize)
            }
            LogDamage::Corrupt => disk.corrupt_log(),
            LogDamage::Missing => disk.remove_log(),
        }
    }
}

impl Fault<World> for LogDamage {
    fn name(&self) -> &'static str {
        match self {
            LogDamage::LostTail => "lost-tail",
            LogDamage::Corrupt => "corrupt-log",
            LogDamage::Missing => "missing-log",
        }
    }

    fn excluded_workloads(&self) -> &'static [&'static str] {
        EXCLUDED_WORKLOADS
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        let target = running_victim(world, rng)?;
        self.strike(world, target, rng);
        let mut stopped = vec![target];
        if rng.once_in(3) {
            stopped.extend(stop_all(world, CrashKind::PowerLoss));
        }
        Some(ActiveFault {
            duration_ms: rng.between(1, 3000),
            text: format!("PowerLoss {stopped:?}; the log of node index {target}: {self:?}"),
            heal: Box::new(move |world| world.start_in_any_order(&stopped, RESTART_WITHIN_MS)),
        })
    }
}

/// Kills a controller, and returns its disk to a copy that was taken while it ran.
///
/// A voter that was recently in touch with a leader does not wait for the others, although it may lag. The others therefore
/// keep running only if they have everything that the disk forgets.
pub struct OldDisk;

impl Fault<World> for OldDisk {
    fn name(&self) -> &'static str {
        OLD_DISK
    }

    fn excluded_workloads(&self) -> &'static [&'static str] {
        EXCLUDED_WORKLOADS
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        let target = running_victim(world, rng)?;
        let copy = world.take_copy(target)?;
        let boots = world.controllers[target].boots();
        world.take_down_to_forget(target, CrashKind::Killed, true);
        let stops_all = rng.once_in(3);
        let heal = move |world: &mut World| {
            // The end of another fault may have started it.
            if !world.is_down(target) || world.controllers[target].boots() != boots {
                return;
            }
            let mut stopped = vec![target];
            if stops_all || !world.can_spare_forgetful_disk() {
                stopped.extend(stop_all(world, CrashKind::Killed));
            }
            world.disk(target).return_to(copy);
            world.start_in_any_order(&stopped, RESTART_WITHIN_MS);
        };
        Some(ActiveFault {
            duration_ms: *rng.pick(&[0, 100, 3000]),
            text: format!("node index {target} is killed, and returns with an earlier copy of its disk"),
            heal: Box::new(heal),
        })
    }
}

fn running_victim(world: &World, rng: &mut RandomStream) -> Option<usize> {
    victim(world, rng).filter(|target| world.controllers[*target].core().is_some())
}

/// Stops the controllers that are up, and returns them.
fn stop_all(world: &mut World, kind: CrashKind) -> Vec<usize> {
    let running: Vec<usize> = (0..world.nodes()).filter(|node| !world.is_down(*node)).collect();
    running.iter().for_each(|node| world.take_down(*node, kind));
    running
}
