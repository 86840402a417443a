//! Clock faults: wall-clock jumps of any size, and clock drift within the bounds that leases tolerate.

use std::sync::atomic::Ordering;

use super::{ActiveFault, Fault};
use crate::world::World;
use workload::random::RandomStream;

const YEAR_MS: i64 = 365 * 24 * 3600 * 1000;

/// Offsets one node's wall clock.
pub struct WallClock;
/// Makes one node's time run faster.
pub struct ClockDrift;

impl Fault<World> for WallClock {
    fn name(&self) -> &'static str {
        "wall-clock"
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        let node = rng.below(world.controllers.len() as u64) as usize;
        let offset_ms = *rng.pick(&[-10 * YEAR_MS, -3_600_000, -500, 500, 3_600_000, 10 * YEAR_MS]);
        let wall = move |world: &World, offset_ms| {
            world.controllers[node]
                .skew
                .wall_offset_ms
                .store(offset_ms, Ordering::Relaxed);
        };
        wall(world, offset_ms);
        Some(ActiveFault {
            duration_ms: rng.between(100, 10_000),
            text: format!("wall clock of node index {node} is off by {offset_ms} ms"),
            heal: Box::new(move |world| wall(world, 0)),
        })
    }
}

impl Fault<World> for ClockDrift {
    fn name(&self) -> &'static str {
        "speed"
    }

    fn inject(&self, world: &mut World, rng: &mut RandomStream) -> Option<ActiveFault<World>> {
        if world.is_skewed() {
            return None;
        }
        let node = rng.below(world.controllers.len() as u64) as usize;
        let permille = rng.between(1, 100);
        let speed = move |world: &mut World, permille| {
            world.set_skewed(permille > 0);
            world.controllers[node].skew.set_speedup(permille);
        };
        speed(world, permille);
        Some(ActiveFault {
            duration_ms: rng.between(1000, 20_000),
            text: format!("clock of node index {node} runs faster by {permille}/1000"),
            heal: Box::new(move |world| speed(world, 0)),
        })
    }
}
