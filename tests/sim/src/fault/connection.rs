//! Connection resets and slow links.

use super::{ActiveFault, Fault, FaultTarget};
use workload::random::RandomStream;

/// Resets all connections between two controllers.
pub struct Reset;
/// Increases the latency between two controllers.
pub struct Delay;

/// Picks two different nodes.
pub(super) fn pair(world: &impl FaultTarget, rng: &mut RandomStream) -> Option<(usize, usize)> {
    let count = world.nodes() as u64;
    if count < 2 {
        return None;
    }
    let a = rng.below(count);
    let b = (a + 1 + rng.below(count - 1)) % count;
    Some((a as usize, b as usize))
}

impl<W: FaultTarget> Fault<W> for Reset {
    fn name(&self) -> &'static str {
        "reset"
    }

    fn inject(&self, world: &mut W, rng: &mut RandomStream) -> Option<ActiveFault<W>> {
        let pair = pair(world, rng)?;
        world.reset(pair);
        Some(ActiveFault {
            duration_ms: 0,
            text: format!("connections between {pair:?} are reset"),
            heal: Box::new(|_| ()),
        })
    }
}

impl<W: FaultTarget> Fault<W> for Delay {
    fn name(&self) -> &'static str {
        "delay"
    }

    fn inject(&self, world: &mut W, rng: &mut RandomStream) -> Option<ActiveFault<W>> {
        let pair = pair(world, rng)?;
        let slow_ms = *rng.pick(&[20, 75, 150, 400]);
        let (_, usual_ms) = world.plan().latency_ms;
        world.set_latency(pair, slow_ms);
        Some(ActiveFault {
            duration_ms: rng.between(200, 8000),
            text: format!("latency between {pair:?} is up to {slow_ms} ms"),
            heal: Box::new(move |world| world.set_latency(pair, usual_ms)),
        })
    }
}
