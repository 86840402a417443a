//! Makes a node's wall clock jump forwards or backwards, by seconds or by years. Correctness must not depend
//! on the wall clock.

use anyhow::Result;

use super::{ActiveFault, Nemesis};
use crate::cluster::Cluster;
use workload::random::RandomStream;

/// Wall-clock skew.
pub struct Clock;

const HOUR_S: i64 = 3600;
const YEAR_S: i64 = 365 * 24 * HOUR_S;

impl Nemesis for Clock {
    fn name(&self) -> &'static str {
        "clock"
    }

    fn description(&self) -> &'static str {
        "a node's wall clock jumps forwards or backwards by seconds, an hour or ten years"
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let active = cluster.active();
        if active.is_empty() {
            return Ok(None);
        }
        let victim = *rng.pick(&active);
        let step = *rng.pick(&[3, 60, HOUR_S, HOUR_S, 10 * YEAR_S, 10 * YEAR_S]);
        let offset_s = if rng.once_in(2) { step } else { -step };
        let controller = &cluster.controllers[victim];
        controller.clock.set(offset_s)?;
        let text = format!("clock of [{}] {offset_s:+} s", victim + 1);
        Ok(ActiveFault::new(
            rng.between(2000, 10_000),
            text,
            move |cluster| {
                // The node logs this invalid request, and the log line reveals its wall clock.
                let _ = cluster.run_cli(victim, &["partitions", "transfer", "4000", "--to", "1"]);
                let controller = &cluster.controllers[victim];
                let evidence = controller
                    .clock
                    .find_skewed_timestamp(&controller.log, offset_s)?;
                controller.clock.set(0)?;
                Ok(evidence)
            },
        ))
    }
}
