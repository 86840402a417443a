//! Pauses processes, sometimes long enough for a leader to be deposed, and then resumes them.

use anyhow::Result;
use rustix::process::Signal;

use super::{ActiveFault, Nemesis, minority};
use crate::cluster::Cluster;
use workload::random::RandomStream;

/// Sends SIGSTOP, and SIGCONT when healed.
pub struct Pause;

impl Nemesis for Pause {
    fn name(&self) -> &'static str {
        "pause"
    }

    fn description(&self) -> &'static str {
        "SIGSTOP, then SIGCONT: a leader, a random node, two with five voters, or occasionally all nodes"
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let active = cluster.active();
        let victims = if rng.once_in(8) {
            active
        } else {
            minority(cluster, rng, &active)
        };
        if victims.is_empty() {
            return Ok(None);
        }
        for victim in &victims {
            let controller = &mut cluster.controllers[*victim];
            controller.signal(Signal::STOP)?;
            controller.paused = true;
        }
        let names: Vec<usize> = victims.iter().map(|at| at + 1).collect();
        Ok(ActiveFault::new(
            rng.between(100, 8000),
            format!("pause {names:?}"),
            move |cluster| {
                let mut stopped = Vec::new();
                for victim in victims {
                    let controller = &mut cluster.controllers[victim];
                    // Another fault may have killed and restarted it in the meantime.
                    if controller.paused {
                        stopped.extend(controller.state().filter(|state| *state == 'T'));
                        controller.signal(Signal::CONT)?;
                        controller.paused = false;
                    }
                }
                Ok((!stopped.is_empty()).then(|| format!("{} stopped", stopped.len())))
            },
        ))
    }
}
