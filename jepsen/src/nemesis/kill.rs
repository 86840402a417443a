//! Kills processes. Unlike with a power loss, their unsynced writes survive.

use anyhow::Result;

use super::{ActiveFault, Nemesis, minority};
use crate::cluster::Cluster;
use workload::random::RandomStream;

/// Sends SIGKILL to a minority of the voters, or occasionally to all.
pub struct Kill;

impl Nemesis for Kill {
    fn name(&self) -> &'static str {
        "kill"
    }

    fn description(&self) -> &'static str {
        "kill -9: a leader, a random node, two with five voters, or occasionally all nodes"
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let running = cluster.running();
        let victims = if rng.once_in(6) {
            running
        } else {
            minority(cluster, rng, &running)
        };
        if victims.is_empty() {
            return Ok(None);
        }
        let mut statuses = Vec::new();
        for victim in &victims {
            statuses.extend(cluster.controllers[*victim].hold_down()?);
        }
        let names: Vec<usize> = victims.iter().map(|at| at + 1).collect();
        let evidence = statuses.first().map(ToString::to_string);
        Ok(ActiveFault::new(
            rng.between(50, 6000),
            format!("kill {names:?}"),
            move |cluster| {
                for victim in victims {
                    cluster.controllers[victim].release()?;
                }
                Ok(evidence)
            },
        ))
    }
}
