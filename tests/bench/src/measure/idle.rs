//! CPU and memory use of an idle cluster.

use std::time::Duration;

use super::largest;
use crate::process;
use crate::report::{Section, medians};
use crate::system::{Kind, System};
use crate::{Options, progress};

/// Delay before measuring, so that elections and leader balancing have finished.
const SETTLE: Duration = Duration::from_secs(15);
/// Length of the measurement.
const LENGTH: Duration = Duration::from_secs(20);

/// Resource use, as the maximum over the nodes.
pub(super) struct Cost {
    /// Percent of one core.
    pub cpu_percent: f64,
    pub memory_mb: f64,
}

/// Measures etcd, then Holdfast with 64, 256 and 1,024 partitions.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let etcd = cost(options, Kind::Etcd { which: 0 }).await?;
    let mut rows = Vec::new();
    for partitions in [64, 256, 1024] {
        let ours = cost(options, Kind::Holdfast { partitions }).await?;
        rows.push(medians(
            &format!("idle with {partitions} partitions, share of a core"),
            "%",
            &[ours.cpu_percent],
            &[etcd.cpu_percent],
        ));
        rows.push(medians(
            &format!("idle with {partitions} partitions, memory"),
            "MB",
            &[ours.memory_mb],
            &[etcd.memory_mb],
        ));
    }
    let note = "CPU and memory use without load over 20 s, as the maximum of the three nodes. etcd has one \
        Raft group. Command: `make bench ONLY=idle`."
        .to_string();
    Ok(Section {
        title: "Idle cluster".to_string(),
        note,
        rows,
    })
}

async fn cost(options: &Options, kind: Kind) -> anyhow::Result<Cost> {
    progress(format!("idle: {kind:?}"));
    let system = System::start(options, kind).await?;
    let cost = measure_idle(&system).await?;
    system.stop().await?;
    Ok(cost)
}

/// Measures the resource use of a system without load.
pub(super) async fn measure_idle(system: &System) -> anyhow::Result<Cost> {
    tokio::time::sleep(SETTLE).await;
    let read = || {
        system
            .pids
            .iter()
            .map(|pid| process::cpu_seconds(*pid))
            .collect::<Result<Vec<f64>, _>>()
    };
    let before = read()?;
    tokio::time::sleep(LENGTH).await;
    let after = read()?;
    let percent: Vec<f64> = before
        .iter()
        .zip(&after)
        .map(|(before, after)| (after - before) / LENGTH.as_secs_f64() * 100.0)
        .collect();
    let mut memory = Vec::new();
    for pid in &system.pids {
        memory.push(process::resident_bytes(*pid)? as f64 / 1e6);
    }
    progress(format!("  CPU {percent:.1?} %, memory {memory:.0?} MB"));
    Ok(Cost {
        cpu_percent: largest(&percent),
        memory_mb: largest(&memory),
    })
}
