//! Makes the snapshot repository full or read-only. Only snapshot requests may be affected.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};

use anyhow::{Context, Result};

use super::{ActiveFault, Nemesis};
use crate::cluster::Cluster;
use workload::random::RandomStream;

/// The start of the JSON strings that a controller logs when a snapshot fails, or an upload of the log.
const FAILURE_MESSAGES: [&str; 2] = ["\"no snapshot\"", "\"failed to archive the log"];

/// A full or read-only repository.
pub struct Repository;

impl Nemesis for Repository {
    fn name(&self) -> &'static str {
        "repository"
    }

    fn description(&self) -> &'static str {
        "the snapshot repository is full or read-only"
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let (condition, injected) = if rng.once_in(2) {
            ("full", cluster.repository.fill())
        } else {
            ("read-only", cluster.repository.make_read_only())
        };
        // The remount fails while a file is being written. The scheduler tries again later.
        if injected.is_err() {
            return Ok(None);
        }
        let logs = cluster.controllers.iter().map(|it| Ok(it.log.metadata()?.len()));
        let logs: Vec<u64> = logs.collect::<Result<_>>()?;
        Ok(ActiveFault::new(
            rng.between(2000, 10_000),
            format!("the repository is {condition}"),
            move |cluster| {
                cluster.repository.heal()?;
                let failed = failures(cluster, &logs)?;
                Ok((failed > 0).then(|| format!("{failed} uploads failed")))
            },
        ))
    }
}

/// Counts the failures that the controllers logged after the given log offsets.
fn failures(cluster: &Cluster, logs: &[u64]) -> Result<usize> {
    let mut failed = 0;
    for (controller, from) in cluster.controllers.iter().zip(logs) {
        let mut log = File::open(&controller.log).context("cannot open the controller log")?;
        log.seek(SeekFrom::Start(*from))
            .context("cannot seek in the log")?;
        let mut output = Vec::new();
        log.read_to_end(&mut output)
            .context("cannot read the controller log")?;
        let output = String::from_utf8_lossy(&output);
        failed += FAILURE_MESSAGES
            .iter()
            .map(|message| output.matches(message).count())
            .sum::<usize>();
    }
    Ok(failed)
}
