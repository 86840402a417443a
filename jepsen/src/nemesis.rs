//! The kinds of fault, one file each. To add one, write the file and register it in [`all`].
//!
//! A fault is injected, stays active for a while and is then healed. Several can be active concurrently.
//! Healing returns evidence that the fault had an effect, because a fault without any effect tests nothing.

use std::time::Duration;

use anyhow::Result;

use crate::cluster::Cluster;
use workload::random::RandomStream;

mod amnesia;
mod clock;
mod cut;
pub mod destroy;
mod disk;
pub mod entity_member;
mod kill;
mod link;
mod members;
mod pause;
mod power;
mod repository;
mod restart;
mod wipe;

/// One kind of fault.
pub trait Nemesis {
    /// The name used on the command line and in reports.
    fn name(&self) -> &'static str;
    /// A one-line description for `jepsen list`.
    fn description(&self) -> &'static str;
    /// Whether the fault can make a node lose replicas permanently. It may take all that the cluster tolerates, so
    /// the next fault of this sort waits until the cluster has converged.
    fn loses_replicas(&self) -> bool {
        false
    }
    /// Injects the fault. Returns `None` if there is currently no suitable target.
    fn inject(&self, cluster: &mut Cluster, numbers: &mut RandomStream) -> Result<Option<ActiveFault>>;
}

/// Evidence that a fault had an effect, or `None` if no effect was observed.
pub type EffectEvidence = Option<String>;

/// Heals a fault and returns evidence of its effect.
pub type HealFn = Box<dyn FnOnce(&mut Cluster) -> Result<EffectEvidence>>;

/// A fault that has been injected and not yet healed.
pub struct ActiveFault {
    /// How long it stays active.
    pub duration: Duration,
    /// Description for reports. Target nodes appear in square brackets, which `outage` relies on.
    pub text: String,
    /// Heals the fault.
    pub heal: HealFn,
}

impl ActiveFault {
    /// Creates a fault that stays active for `duration_ms`.
    pub fn new(
        duration_ms: u64,
        text: impl Into<String>,
        heal: impl FnOnce(&mut Cluster) -> Result<EffectEvidence> + 'static,
    ) -> Option<ActiveFault> {
        Some(ActiveFault {
            duration: Duration::from_millis(duration_ms),
            text: text.into(),
            heal: Box::new(heal),
        })
    }
}

/// All kinds of fault.
pub fn all() -> Vec<Box<dyn Nemesis>> {
    vec![
        Box::new(amnesia::Amnesia::DamagedLog),
        Box::new(amnesia::Amnesia::LostTail),
        Box::new(amnesia::Amnesia::OldDisk),
        Box::new(clock::Clock),
        Box::new(cut::Cut),
        Box::new(cut::Reset),
        Box::new(destroy::Destroy),
        Box::new(disk::DiskNemesis::Slow),
        Box::new(disk::DiskNemesis::Failing),
        Box::new(disk::DiskNemesis::Flipping),
        Box::new(disk::DiskNemesis::Full),
        Box::new(kill::Kill),
        Box::new(link::LinkNemesis::Slow),
        Box::new(link::LinkNemesis::Lossy),
        Box::new(link::LinkNemesis::Duplicating),
        Box::new(link::LinkNemesis::Reordering),
        Box::new(link::LinkNemesis::RateLimited),
        Box::new(entity_member::MemberNemesis::Cut),
        Box::new(entity_member::MemberNemesis::Kill),
        Box::new(entity_member::MemberNemesis::Pause),
        Box::new(entity_member::MemberNemesis::Restart),
        Box::new(members::Members),
        Box::new(pause::Pause),
        Box::new(power::Power),
        Box::new(repository::Repository),
        Box::new(restart::Restart),
        Box::new(wipe::Wipe),
    ]
}

/// Picks a position from `among`. Half of the time it prefers the leader of a random partition.
fn target(cluster: &Cluster, rng: &mut RandomStream, among: &[usize]) -> Option<usize> {
    if among.is_empty() {
        return None;
    }
    let any = *rng.pick(among);
    let wants_leader = rng.once_in(2);
    let partition = rng.below(u64::from(cluster.partitions) + 1);
    let leader = wants_leader.then(|| cluster.leader(partition as u32)).flatten();
    Some(leader.filter(|leader| among.contains(leader)).unwrap_or(any))
}

/// Picks a [`target`] and, with five voters, usually a second node, so that they fail together.
fn minority(cluster: &Cluster, rng: &mut RandomStream, among: &[usize]) -> Vec<usize> {
    let mut victims: Vec<usize> = target(cluster, rng, among).into_iter().collect();
    let others: Vec<usize> = among.iter().copied().filter(|at| !victims.contains(at)).collect();
    if cluster.shape.survives_two() && !others.is_empty() && !rng.once_in(3) {
        victims.push(*rng.pick(&others));
    }
    victims
}
