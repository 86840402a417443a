//! The time to replace a large replica whose controller has a damaged log, compared with one whose controller is lost.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use holdfast_client::{PartitionId, v1};
use tokio::time::{Instant, sleep};
use types::limits::REPLACE_AFTER_MIN_MS;

use super::permits::of_size;
use super::rebuild::{REBUILD_WAIT, prepare, rebuild};
use super::replica::{NODES_WITH_SPARE, PARTITIONS};
use crate::measure::{median, partitions, write_keys};
use crate::report::{Section, medians, row};
use crate::system::{NODES, Setup, System};
use crate::{Options, process, progress};

/// By then the cluster may give up on a dead node at once, so that its wait is not measured.
const DEAD_FOR: Duration = Duration::from_millis(2 * REPLACE_AFTER_MIN_MS);

/// Time for the last writes to reach the slowest replica.
const REPLICATED: Duration = Duration::from_millis(500);

/// What happens to the killed controller.
#[derive(Debug, Clone, Copy)]
enum Fate {
    Damaged,
    Lost,
}

/// Measures each fate once per round, in a new cluster.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let size_mb = options.keys.div_ceil(1000);
    let (mut damaged, mut lost) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        damaged.push(measure(options, size_mb, Fate::Damaged).await?);
        lost.push(measure(options, size_mb, Fate::Lost).await?);
    }
    Ok(Section {
        title: "Healing a damaged controller".to_owned(),
        note: format!(
            "One of four idle nodes is killed, and its replica of {size_mb} MB is replaced. If it is damaged, a bit of its log is \
             flipped, and the time runs from its start. If it is lost, the time runs from when the cluster may give up on it. \
             Command: `make bench ONLY=heal`."
        ),
        rows: vec![
            medians("damaged replica, time to heal", "s", &damaged, &[]),
            medians("lost replica, time to rebuild", "s", &lost, &[]),
            row(
                "damaged replica, relative to a lost one",
                "x",
                median(damaged) / median(lost),
            ),
        ],
    })
}

async fn measure(options: &Options, size_mb: u64, fate: Fate) -> anyhow::Result<f64> {
    progress(format!("heal: {size_mb} MB, {fate:?}"));
    let mut system = System::start_holdfast(options, &Setup::new(NODES_WITH_SPARE, PARTITIONS)).await?;
    let (large, victim) = prepare(&system, size_mb).await?;
    let partition = large.partition;
    // An idle node has flushed its log, which leaves no record to damage.
    write_keys(&system, &[large], of_size(1)).await?;
    sleep(REPLICATED).await;
    let index = victim as usize - 1;
    system.endpoints.remove(index);
    let before = replicas(&system, partition).await?;
    let old = before.iter().find(|replica| replica.node == victim);
    let old = old.context("the node has no replica")?.id;
    let launch = process::kill_all(&[system.pids[index]]).await?.remove(0);
    sleep(DEAD_FOR).await;
    let started = Instant::now();
    match fate {
        Fate::Lost => rebuild(&system, partition, victim).await?,
        Fate::Damaged => {
            flip_bit(&system.dir.join(format!("node-{victim}/data/log")))?;
            let _node = launch.start(&system.dir.join("damaged.log"))?;
            wait_replaced(&system, partition, old).await?;
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    progress(format!("  replaced after {seconds:.1} s"));
    system.stop().await?;
    Ok(seconds)
}

async fn replicas(system: &System, partition: PartitionId) -> anyhow::Result<Vec<v1::Replica>> {
    let all = partitions(&system.endpoints[0]).await?;
    let found = all.into_iter().find(|candidate| candidate.id == partition.0);
    Ok(found.context("no such partition")?.replicas)
}

/// Waits until the partition has all its voters, and `old` is not among them.
async fn wait_replaced(system: &System, partition: PartitionId, old: u64) -> anyhow::Result<()> {
    let is_voter =
        |replica: &&v1::Replica| replica.id != old && matches!(&*replica.role, "leader" | "follower");
    let check = async || {
        let voters = replicas(system, partition).await?.iter().filter(is_voter).count();
        anyhow::Ok((voters == NODES).then_some(()))
    };
    let replaced = REBUILD_WAIT.poll(check).await?;
    replaced.with_context(|| format!("timed out waiting until replica {old} is replaced"))
}

/// Flips a bit in the middle of the log's largest write-ahead file.
fn flip_bit(log: &Path) -> anyhow::Result<()> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(log).with_context(|| format!("list {}", log.display()))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            files.push((path.metadata()?.len(), path));
        }
    }
    let (length, path) = files
        .into_iter()
        .max()
        .context("the log has no write-ahead file")?;
    let file = std::fs::File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, length / 2)?;
    Ok(file.write_all_at(&[byte[0] ^ 1], length / 2)?)
}
