//! Fault injection. Each kind of fault has its own module; to add one, create the module and register it in
//! [`all`].
//!
//! A fault is injected, lasts for a while and is then healed. Faults may overlap. If two of the same kind
//! affect the same node or link, healing one may end the other early.

use std::collections::BTreeMap;
use std::sync::Arc;

use checker::page::Band;
use storage::memory::MemoryDisk;
use workload::random::RandomStream;

use crate::plan::{Plan, SyncDelay};
use crate::trace::Trace;
use crate::world::{CrashKind, Violation, World};

mod amnesia;
mod clock;
mod connection;
mod crash;
mod disk;
mod loss;
mod member;
mod partition;
mod pause;
mod refuse;
mod repository;
mod restart;

pub use amnesia::{LogDamage, OLD_DISK};
pub use crash::BLACKOUT;
pub use member::MemberFault;

/// A directed link between two nodes, by node index.
pub type Link = (usize, usize);

/// The operations that faults need on a cluster's nodes, disks and links. Both simulation tiers implement it.
pub trait FaultTarget: 'static {
    /// Returns the plan of this run.
    fn plan(&self) -> &Plan;
    /// Returns the trace of this run.
    fn trace(&self) -> &Trace;
    /// Returns the simulated time.
    fn now_ms(&self) -> u64;
    /// Returns the number of nodes, whether up or down.
    fn nodes(&self) -> usize;
    /// Whether a node's process is down.
    fn is_down(&self, node: usize) -> bool;
    /// Crashes a node's process if it is running.
    fn take_down(&mut self, node: usize, kind: CrashKind);
    /// Restarts a node's process if it is down.
    fn bring_up(&mut self, node: usize);
    /// Returns a node's disk.
    fn disk(&self, node: usize) -> &Arc<MemoryDisk>;
    /// Sets the latency of a node's disk syncs.
    fn set_sync_delay(&mut self, node: usize, delay: SyncDelay);
    /// Blocks all traffic on a link. Returns false if it was already blocked.
    fn block(&mut self, link: Link) -> bool;
    /// Undoes [`FaultTarget::block`].
    fn unblock(&mut self, link: Link);
    /// Resets all connections between two nodes.
    fn reset(&mut self, pair: Link);
    /// Refuses connections on a link. Returns false if they were already refused.
    fn refuse(&mut self, link: Link) -> bool;
    /// Undoes [`FaultTarget::refuse`].
    fn admit(&mut self, link: Link);
    /// Sets the maximum message latency between two nodes, in milliseconds.
    fn set_latency(&mut self, pair: Link, max_ms: u64);
}

/// A kind of fault that can be injected into a cluster of type `W`.
pub trait Fault<W> {
    /// The name used in plans, traces and reports.
    fn name(&self) -> &'static str;
    /// Workloads that this fault cannot be combined with. Each implementation documents the reason.
    fn excluded_workloads(&self) -> &'static [&'static str] {
        &[]
    }
    /// Workloads of which at least one must run for this fault to have any effect.
    fn required_workloads(&self) -> &'static [&'static str] {
        &[]
    }
    /// Injects the fault. Returns `None` if it has no suitable target at the moment.
    fn inject(&self, world: &mut W, rng: &mut RandomStream) -> Option<ActiveFault<W>>;
}

/// A fault that has been injected and not yet healed.
pub struct ActiveFault<W> {
    /// How long the fault lasts, in milliseconds.
    pub duration_ms: u64,
    /// Describes the fault in the trace.
    pub text: String,
    /// Heals the fault.
    pub heal: Box<dyn FnOnce(&mut W)>,
}

/// Returns the kinds of faults among which a seed of the full-cluster tier chooses.
pub fn all() -> Vec<Box<dyn Fault<World>>> {
    vec![
        Box::new(crash::Crash),
        Box::new(crash::PowerLoss),
        Box::new(restart::Restart),
        Box::new(partition::NetworkPartition),
        Box::new(connection::Reset),
        Box::new(connection::Delay),
        Box::new(refuse::Refuse),
        Box::new(refuse::Flap),
        Box::new(pause::Pause),
        Box::new(clock::WallClock),
        Box::new(clock::ClockDrift),
        Box::new(disk::SlowDisk),
        Box::new(disk::FailingDisk),
        Box::new(disk::FullDisk),
        Box::new(disk::CorruptTransfer),
        Box::new(loss::OfflineCorruption),
        Box::new(loss::BitRot),
        Box::new(loss::Wipe),
        Box::new(repository::Repository),
    ]
}

/// Returns the kinds of faults that make a disk forget. Only some seeds choose among them too.
pub fn amnesia() -> Vec<Box<dyn Fault<World>>> {
    vec![
        Box::new(LogDamage::LostTail),
        Box::new(LogDamage::Corrupt),
        Box::new(LogDamage::Missing),
        Box::new(amnesia::OldDisk),
    ]
}

/// Returns [`all`], [`amnesia()`] and the faults that belong to one workload.
pub fn with_special() -> Vec<Box<dyn Fault<World>>> {
    let mut kinds = all();
    kinds.push(Box::new(crash::Blackout));
    kinds.extend(MemberFault::ALL.map(|kind| Box::new(kind) as Box<dyn Fault<World>>));
    kinds.extend(amnesia());
    kinds
}

/// Returns the names of the given kinds of faults.
pub fn names<W>(kinds: &[Box<dyn Fault<W>>]) -> Vec<&'static str> {
    kinds.iter().map(|kind| kind.name()).collect()
}

/// Returns the kinds of faults that need only nodes, disks and links.
pub fn host_faults<W: FaultTarget>() -> Vec<Box<dyn Fault<W>>> {
    vec![
        Box::new(crash::Crash),
        Box::new(crash::PowerLoss),
        Box::new(partition::NetworkPartition),
        Box::new(connection::Reset),
        Box::new(connection::Delay),
        Box::new(refuse::Refuse),
        Box::new(refuse::Flap),
        Box::new(disk::SlowDisk),
        Box::new(disk::FailingDisk),
        Box::new(disk::FullDisk),
        Box::new(disk::CorruptTransfer),
    ]
}

struct TimedFault<W> {
    from_ms: u64,
    fault: ActiveFault<W>,
}

impl<W> TimedFault<W> {
    fn end_ms(&self) -> u64 {
        self.from_ms + self.fault.duration_ms
    }
}

/// Injects and heals faults over the course of a run.
pub struct FaultInjector<W> {
    kinds: Vec<Box<dyn Fault<W>>>,
    active: Vec<TimedFault<W>>,
    next_ms: u64,
    rng: RandomStream,
    /// The number of injections, by kind.
    pub count: BTreeMap<String, u64>,
    /// The faults that have been healed.
    pub healed: Vec<Band>,
}

impl<W: FaultTarget> FaultInjector<W> {
    /// Selects the plan's kinds of faults, omitting those that do not suit its workloads.
    pub fn new(world: &W, mut kinds: Vec<Box<dyn Fault<W>>>) -> FaultInjector<W> {
        let plan = world.plan();
        kinds.retain(|kind| plan.faults.iter().any(|name| name == kind.name()));
        let workloads = &plan.workloads;
        let any = |names: &[&str]| names.iter().any(|name| workloads.iter().any(|it| it == name));
        kinds.retain(|kind| !any(kind.excluded_workloads()));
        kinds.retain(|kind| kind.required_workloads().is_empty() || any(kind.required_workloads()));
        FaultInjector {
            kinds,
            active: Vec::new(),
            next_ms: world.now_ms(),
            rng: RandomStream::named(plan.seed, "faults"),
            count: BTreeMap::new(),
            healed: Vec::new(),
        }
    }

    /// Heals the faults that have expired and injects the next one if it is due.
    pub fn tick(&mut self, world: &mut W) {
        let now_ms = world.now_ms();
        while let Some(index) = self.active.iter().position(|it| it.end_ms() <= now_ms) {
            let active = self.active.remove(index);
            self.heal(world, active);
        }
        if now_ms < self.next_ms || self.kinds.is_empty() {
            return;
        }
        let (low, high) = world.plan().gap_ms;
        self.next_ms = now_ms + self.rng.between(low, high);
        let kind = self.rng.below(self.kinds.len() as u64) as usize;
        let kind = &self.kinds[kind];
        if let Some(fault) = kind.inject(world, &mut self.rng) {
            *self.count.entry(kind.name().to_owned()).or_default() += 1;
            world
                .trace()
                .note(&format!("fault: {} for {} ms", fault.text, fault.duration_ms));
            self.active.push(TimedFault {
                from_ms: now_ms,
                fault,
            });
        }
    }

    /// Returns the time of the next injection or healing.
    pub fn next_ms(&self) -> u64 {
        let ends = self.active.iter().map(TimedFault::end_ms);
        let begins = if self.kinds.is_empty() {
            u64::MAX
        } else {
            self.next_ms
        };
        ends.chain([begins]).min().unwrap_or(begins)
    }

    /// Heals all active faults.
    pub fn heal_all(&mut self, world: &mut W) {
        for active in std::mem::take(&mut self.active) {
            self.heal(world, active);
        }
    }

    fn heal(&mut self, world: &mut W, active: TimedFault<W>) {
        let TimedFault { from_ms, fault } = active;
        world.trace().note(&format!("fault healed: {}", fault.text));
        (fault.heal)(world);
        self.healed.push(Band {
            from_ns: from_ms * 1_000_000,
            to_ns: world.now_ms() * 1_000_000,
            text: fault.text,
        });
    }
}

/// Runs the safety phase: injects faults until its time is up.
pub fn run_safety_phase(world: &mut World, faults: &mut FaultInjector<World>) -> Result<(), Violation> {
    let end = world.now_ms() + world.plan.safety_ms;
    while world.now_ms() < end {
        faults.tick(world);
        world.step()?;
    }
    Ok(())
}
