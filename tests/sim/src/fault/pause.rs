//! Process pauses: one process freezes while time passes for the others, and resumes without noticing.
//!
//! turmoil cannot exclude a host from a step, so the pause is emulated. All links between the node and the
//! other controllers are blocked, and their clocks run many times faster. When the pause ends, the node's
//! clock jumps forward by the time it missed.

use std::sync::atomic::Ordering;

use super::{ActiveFault, Fault, FaultTarget};
use crate::world::World;
use workload::random::RandomStream;

/// How much faster the other nodes' clocks run during a pause.
const SPEEDUP: u64 = 20;

/// Pauses one process.
pub struct Pause;

impl Fault<World> for Pause {
    fn name(&self) -> &'static str {
        "pause"
    }

    /// During a pause the other nodes' clocks outrun the recorder's, so leases would appear to expire early.
    fn excluded_workloads(&self) -> &'static [&'static str] {
        &["lease"]
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        let count = world.controllers.len();
        let node = rng.below(count as u64) as usize;
        if count < 2 || world.is_down(node) || world.is_skewed() {
            return None;
        }
        let others: Vec<usize> = (0..count).filter(|other| *other != node).collect();
        let links = others.iter().flat_map(|other| [(node, *other), (*other, node)]);
        let links: Vec<_> = links.filter(|link| world.block(*link)).collect();
        world.set_skewed(true);
        for other in &others {
            let skew = &world.controllers[*other].skew;
            skew.set_speedup((SPEEDUP - 1) * 1000);
        }
        let duration_ms = rng.between(10, 250);
        // Counted at both ends, so that it covers a span that begins or ends within the pause.
        let lead = move |world: &World| {
            world
                .clock_lead_ms
                .fetch_add(duration_ms * (SPEEDUP - 1), Ordering::Relaxed)
        };
        lead(world);
        Some(ActiveFault {
            duration_ms,
            text: format!("{} ms pause of node index {node}", duration_ms * SPEEDUP),
            heal: Box::new(move |world| {
                for other in &others {
                    world.controllers[*other].skew.set_speedup(0);
                }
                lead(world);
                let missed_ms = duration_ms * (SPEEDUP - 1);
                world.controllers[node].skew.jump(missed_ms);
                links.iter().for_each(|link| world.unblock(*link));
                world.set_skewed(false);
            }),
        })
    }
}
