//! Process crashes and power failures.

use super::{ActiveFault, Fault, FaultTarget};
use crate::world::CrashKind;
use workload::random::RandomStream;

/// Kills one process.
pub struct Crash;
/// Cuts the power to one host or to all hosts.
pub struct PowerLoss;
/// Kills all controllers, for longer than any timeout.
pub struct Blackout;

/// The name of the fault that kills all controllers.
pub const BLACKOUT: &str = "blackout";

impl<W: FaultTarget> Fault<W> for Crash {
    fn name(&self) -> &'static str {
        "kill"
    }

    fn inject(&self, world: &mut W, rng: &mut RandomStream) -> Option<ActiveFault<W>> {
        let node = rng.below(world.nodes() as u64) as usize;
        begin(world, rng, vec![node], CrashKind::Killed)
    }
}

impl<W: FaultTarget> Fault<W> for PowerLoss {
    fn name(&self) -> &'static str {
        "power"
    }

    fn inject(&self, world: &mut W, rng: &mut RandomStream) -> Option<ActiveFault<W>> {
        let count = world.nodes();
        let nodes = if rng.once_in(4) {
            (0..count).collect()
        } else {
            vec![rng.below(count as u64) as usize]
        };
        begin(world, rng, nodes, CrashKind::PowerLoss)
    }
}

impl<W: FaultTarget> Fault<W> for Blackout {
    fn name(&self) -> &'static str {
        BLACKOUT
    }

    fn required_workloads(&self) -> &'static [&'static str] {
        &[workload::outages::NAME]
    }

    fn inject(&self, world: &mut W, rng: &mut RandomStream) -> Option<ActiveFault<W>> {
        let nodes = (0..world.nodes()).collect();
        Some(ActiveFault {
            duration_ms: workload::outages::OUTAGE.as_millis() as u64,
            ..begin(world, rng, nodes, CrashKind::Killed)?
        })
    }
}

fn begin<W: FaultTarget>(
    world: &mut W,
    rng: &mut RandomStream,
    mut nodes: Vec<usize>,
    kind: CrashKind,
) -> Option<ActiveFault<W>> {
    nodes.retain(|node_index| !world.is_down(*node_index));
    if nodes.is_empty() {
        return None;
    }
    nodes
        .iter()
        .for_each(|node_index| world.take_down(*node_index, kind));
    Some(ActiveFault {
        duration_ms: rng.between(1, 5000),
        text: format!("{kind:?} {nodes:?}"),
        heal: Box::new(move |world| nodes.iter().for_each(|node_index| world.bring_up(*node_index))),
    })
}
