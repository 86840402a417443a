//! Graceful restarts: a process transfers its leaderships, exits and is restarted immediately.

use super::{ActiveFault, Fault, FaultTarget};
use crate::world::World;
use workload::random::RandomStream;

/// Restarts one process gracefully.
pub struct Restart;

impl Fault<World> for Restart {
    fn name(&self) -> &'static str {
        "restart"
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        let node = rng.below(world.controllers.len() as u64) as usize;
        if world.is_down(node) {
            return None;
        }
        world.controllers[node].request_stop();
        Some(ActiveFault {
            duration_ms: 0,
            text: format!("graceful restart of node index {node}"),
            heal: Box::new(|_| ()),
        })
    }
}
