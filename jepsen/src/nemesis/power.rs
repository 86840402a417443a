//! Power loss: the process is killed and its unsynced writes are lost.

use anyhow::Result;

use super::{ActiveFault, Nemesis, minority};
use crate::cluster::Cluster;
use workload::random::RandomStream;

/// Cuts the power of a minority of the voters, or of all nodes simultaneously.
pub struct Power;

impl Nemesis for Power {
    fn name(&self) -> &'static str {
        "power"
    }

    fn description(&self) -> &'static str {
        "kill -9 and loss of some or all unsynced writes, on one node, on two with five voters, or on all"
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let running = cluster.running();
        let victims = if rng.once_in(3) {
            running
        } else {
            minority(cluster, rng, &running)
        };
        if victims.is_empty() {
            return Ok(None);
        }
        for victim in &victims {
            cluster.controllers[*victim].hold_down()?;
        }
        let mut writes = 0;
        let mut dir_changes = 0;
        for victim in &victims {
            let lost = cluster.controllers[*victim].disk.lose_power(rng);
            writes += lost.0;
            dir_changes += lost.1;
        }
        let nodes: Vec<usize> = victims.iter().map(|at| at + 1).collect();
        let evidence = (writes + dir_changes > 0)
            .then(|| format!("{writes} writes and {dir_changes} directory changes lost"));
        let text = format!("power {nodes:?}");
        Ok(ActiveFault::new(rng.between(50, 5000), text, move |cluster| {
            for victim in victims {
                cluster.controllers[victim].disk.regain_power();
                cluster.controllers[victim].release()?;
            }
            Ok(evidence)
        }))
    }
}
