//! What the log archive costs, and what the loss of a whole cluster loses despite it.

use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use tokio::time::sleep;

use super::{PEAK_CLIENTS, client_of, row, unschedule};
use crate::load::{self, Load, Operation};
use crate::measure::{SETUP_WAIT, largest, median};
use crate::process::{self, Signal};
use crate::report::{Section, medians};
use crate::system::{DEFAULT_CLUSTER, NODES, Setup, System};
use crate::{Options, progress};

/// The default interval of the archive.
const INTERVAL: Duration = Duration::from_secs(5);

/// Compares put rates in alternating rounds, and then kills one cluster per round.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let load = Load::closed_loop(Operation::Put, PEAK_CLIENTS);
    let systems = [
        System::start(options, DEFAULT_CLUSTER).await?,
        start_archiving(options).await?,
    ];
    unschedule(&systems[0]).await?;
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..options.rounds {
        for (system, rates) in systems.iter().zip(&mut rates) {
            // A round must pay for the uploads of earlier puts, and the next one for none of this one's.
            load::run(&system.endpoints, &load, INTERVAL).await?;
            rates.push(load::run(&system.endpoints, &load, 3 * INTERVAL).await?.rate);
            sleep(INTERVAL).await;
        }
        progress(format!("archive: off and on: {rates:.0?} puts/s"));
    }
    for system in systems {
        system.stop().await?;
    }
    let mut lost_s = Vec::new();
    for round in 0..options.rounds {
        // The kills are spread over the interval.
        let length = INTERVAL.mul_f64(2.0 + round as f64 / options.rounds as f64);
        lost_s.push(lose_cluster(options, &load, length).await?);
    }
    let [off, on] = rates;
    let relative = median(on.clone()) / median(off.clone());
    Ok(Section {
        title: "The log archive".to_owned(),
        note: "256 closed-loop clients put into a default cluster, whose repository is a local directory. For the loss, all \
            nodes are killed under that load, and `holdfast restore --to latest` builds a new cluster; the figure is the \
            time from the restored point to the kill. Command: `make bench ONLY=archive`."
            .to_owned(),
        rows: vec![
            medians("put without the archive", "/s", &off, &[]),
            medians("put with the archive", "/s", &on, &[]),
            row("put with the archive, relative to without", "", relative),
            row("writes lost with the whole cluster, worst round", "s", largest(&lost_s)),
        ],
    })
}

async fn start_archiving(options: &Options) -> anyhow::Result<System> {
    let mut setup = Setup::new(NODES, types::limits::DEFAULT_PARTITIONS);
    setup.settings.push("snapshots.archive=true".to_owned());
    let system = System::start_holdfast(options, &setup).await?;
    unschedule(&system).await?;
    let cluster = client_of(&system)?;
    let first = SETUP_WAIT.poll(async || anyhow::Ok(cluster.restorable_times().await?.intervals.pop()));
    first.await?.context("no time became restorable")?;
    Ok(system)
}

/// Kills all nodes after `length` of the load, and returns the seconds of writes that a restore lacks.
async fn lose_cluster(options: &Options, load: &Load, length: Duration) -> anyhow::Result<f64> {
    let system = start_archiving(options).await?;
    let kill = async {
        sleep(length).await;
        system
            .pids
            .iter()
            .try_for_each(|pid| process::signal(*pid, Signal::KILL))?;
        anyhow::Ok(SystemTime::now().duration_since(UNIX_EPOCH)?)
    };
    let killed_at = load::run_during(&system.endpoints, load, kill).await?.0?;
    let output = Command::new(&options.holdfast)
        .args(["-o", "json", "restore", "--to", "latest", "--from"])
        .arg(system.dir.join("snapshots"))
        .arg("--data-dir")
        .arg(system.dir.join("restored"))
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let restored_ms = report["from"]["restored_to_ms"]
        .as_u64()
        .context("no restored time")?;
    Ok(killed_at
        .saturating_sub(Duration::from_millis(restored_ms))
        .as_secs_f64())
}
