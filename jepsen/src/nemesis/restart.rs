//! Graceful restart: the node transfers its leaderships, exits and is started again.

use anyhow::Result;
use rustix::process::Signal;

use super::{ActiveFault, Nemesis, target};
use crate::cluster::Cluster;
use workload::random::RandomStream;

/// Sends SIGTERM, and restarts the process when healed.
pub struct Restart;

impl Nemesis for Restart {
    fn name(&self) -> &'static str {
        "restart"
    }

    fn description(&self) -> &'static str {
        "SIGTERM, then a restart"
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let mut candidates = cluster.active();
        candidates.retain(|at| !cluster.controllers[*at].stopping);
        let Some(victim) = target(cluster, rng, &candidates) else {
            return Ok(None);
        };
        let controller = &mut cluster.controllers[victim];
        controller.signal(Signal::TERM)?;
        controller.stopping = true;
        controller.held_down += 1;
        let name = victim + 1;
        Ok(ActiveFault::new(
            rng.between(500, 6000),
            format!("restart [{name}]"),
            move |cluster| {
                let controller = &mut cluster.controllers[victim];
                // Without a quorum the node cannot transfer leadership, and its shutdown would take long.
                let late = controller.stopping && controller.kill()?.is_some();
                controller.release()?;
                Ok(Some(if late {
                    "killed before it had stopped".into()
                } else {
                    "stopped gracefully".into()
                }))
            },
        ))
    }
}
