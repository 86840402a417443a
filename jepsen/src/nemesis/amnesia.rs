//! Makes the disk of a stopped controller forget acknowledged writes: its log is damaged, or all of it returns from an
//! earlier copy. The cluster must heal without an operator, in whatever order its controllers start.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use workload::random::RandomStream;

use super::{ActiveFault, EffectEvidence, Nemesis, target};
use crate::cluster::Cluster;

/// The size of a record's header in a write-ahead file.
const HEADER_BYTES: u64 = 7;
/// The range of the number of bytes that are overwritten at the end of the log. The most is a page.
const TAIL_BYTES: (u64, u64) = (8, 4096);
/// The range of ages of an earlier copy, in milliseconds.
const COPY_AGE_MS: (u64, u64) = (300, 1500);
/// The longest time between the starts of two controllers, in milliseconds.
const START_GAP_MS: u64 = 1500;

/// The ways in which a disk forgets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Amnesia {
    /// The last writes of the log are overwritten, so that they look torn.
    LostTail,
    /// The log has a flipped bit, or is deleted.
    DamagedLog,
    /// The data directory returns to a copy that was taken while the controller ran.
    OldDisk,
}

impl Nemesis for Amnesia {
    fn name(&self) -> &'static str {
        match self {
            Amnesia::LostTail => "lost-tail",
            Amnesia::DamagedLog => "damaged-log",
            Amnesia::OldDisk => "old-disk",
        }
    }

    fn description(&self) -> &'static str {
        match self {
            Amnesia::LostTail => "kills one node or all, and overwrites the last synced writes of one's log",
            Amnesia::DamagedLog => "kills a node, and flips a bit in its log or deletes the log",
            Amnesia::OldDisk => "kills all nodes, and returns one's disk to a copy from a second earlier",
        }
    }

    fn loses_replicas(&self) -> bool {
        true
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Result<Option<ActiveFault>> {
        let mut candidates = cluster.active();
        candidates.retain(|at| !cluster.controllers[*at].disk_faulty && !cluster.controllers[*at].stopping);
        let Some(victim) = target(cluster, rng, &candidates) else {
            return Ok(None);
        };
        let mut copy = None;
        if *self == Amnesia::OldDisk {
            copy = Some(cluster.controllers[victim].disk.copy()?);
            wait(rng.between(COPY_AGE_MS.0, COPY_AGE_MS.1));
        }
        // An earlier copy looks like a crash. Only a quorum that has stopped as a whole is sure to wait for the voter
        // that has what the copy lacks.
        let stops_all = copy.is_some() || (*self == Amnesia::LostTail && rng.once_in(2));
        let mut stopped = if stops_all {
            cluster.running()
        } else {
            vec![victim]
        };
        for at in &stopped {
            cluster.controllers[*at].hold_down()?;
        }
        let evidence = cluster.controllers[victim]
            .disk
            .change_at_rest(|data| match &copy {
                Some(copy) => return_to(data, copy),
                None if *self == Amnesia::LostTail => overwrite_tail(data, rng),
                None => damage_log(data, rng),
            })?;
        let nodes: Vec<usize> = stopped.iter().map(|at| at + 1).collect();
        let text = format!("{} of node {}, kill {nodes:?}", self.name(), victim + 1);
        let mut starts = Vec::new();
        while !stopped.is_empty() {
            let next = stopped.swap_remove(rng.below(stopped.len() as u64) as usize);
            let gap_ms = if starts.is_empty() {
                0
            } else {
                rng.below(START_GAP_MS)
            };
            starts.push((gap_ms, next));
        }
        Ok(ActiveFault::new(rng.between(50, 3000), text, move |cluster| {
            for (gap_ms, at) in starts {
                wait(gap_ms);
                cluster.controllers[at].release()?;
            }
            Ok(evidence)
        }))
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "no other fault may begin or end meanwhile, and the clients run on other threads"
)]
fn wait(ms: u64) {
    std::thread::sleep(Duration::from_millis(ms));
}

/// Returns the path and the contents of the newest write-ahead file that has a record.
fn write_ahead_file(data: &Path) -> Result<Option<(PathBuf, Vec<u8>)>> {
    let log = data.join("log");
    if !log.exists() {
        return Ok(None);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(log)? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "log") && path.metadata()?.len() > HEADER_BYTES {
            files.push(path);
        }
    }
    let Some(newest) = files.into_iter().max() else {
        return Ok(None);
    };
    let bytes = fs::read(&newest)?;
    Ok(Some((newest, bytes)))
}

fn overwrite_tail(data: &Path, rng: &mut RandomStream) -> Result<EffectEvidence> {
    let Some((path, mut bytes)) = write_ahead_file(data)? else {
        return Ok(None);
    };
    let length = bytes.len();
    let count = (rng.between(TAIL_BYTES.0, TAIL_BYTES.1) as usize).min(length);
    bytes[length - count..].fill(*rng.pick(&[0, 0xa5]));
    fs::write(path, bytes)?;
    Ok(Some(format!("the last {count} of {length} bytes overwritten")))
}

fn damage_log(data: &Path, rng: &mut RandomStream) -> Result<EffectEvidence> {
    let Some((path, mut bytes)) = write_ahead_file(data)? else {
        return Ok(None);
    };
    if rng.once_in(3) {
        fs::remove_dir_all(data.join("log"))?;
        return Ok(Some("the log deleted".into()));
    }
    // The header of the first record, or any byte.
    let among = *rng.pick(&[HEADER_BYTES, bytes.len() as u64]);
    let at = rng.below(among) as usize;
    bytes[at] ^= 1 << rng.below(8);
    fs::write(path, bytes)?;
    Ok(Some(format!("a bit of byte {at} flipped")))
}

fn return_to(data: &Path, copy: &Path) -> Result<EffectEvidence> {
    // The controller was still starting. Its peers reject a copy from an earlier start, which then replaces all its replicas.
    if fs::read(data.join("boots")).ok() != fs::read(copy.join("boots")).ok() {
        fs::remove_dir_all(copy)?;
        return Ok(None);
    }
    let log_of = |dir: &Path| write_ahead_file(dir).map(|file| file.unwrap_or_default().1);
    let (now, then) = (log_of(data)?, log_of(copy)?);
    fs::remove_dir_all(data)?;
    fs::rename(copy, data).context("cannot move the copy into place")?;
    Ok((now != then).then(|| format!("the log went from {} to {} bytes", now.len(), then.len())))
}
