//! What more controllers add. A CPU quota turns each into a small host, so that two cores can hold six.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use types::limits::DEFAULT_PARTITIONS;

use super::snapshots::{client_of, unschedule};
use super::{create_namespaces, median, partitions};
use crate::load::{self, Load, Operation};
use crate::report::{Section, medians, row};
use crate::system::{NODES, Setup, System};
use crate::{Options, progress};

/// Each controller may run for this long in every period.
const QUOTA_US: u32 = 2_000;
const PERIOD_US: u32 = 10_000;
const NAMESPACES: usize = 48;
const CLIENTS: usize = 768;
/// The load that the balancer gets before the first round.
const BALANCING: Duration = Duration::from_secs(150);
const ROUND: Duration = Duration::from_secs(15);

/// A control group with a CPU quota. Dropping it releases its process.
struct Quota {
    group: PathBuf,
    pid: u32,
}

impl Quota {
    fn apply(pid: u32) -> std::io::Result<Quota> {
        let version_1 = Path::new("/sys/fs/cgroup/cpu");
        let root = if version_1.exists() {
            version_1
        } else {
            Path::new("/sys/fs/cgroup")
        };
        let group = root.join(format!("holdfast-bench-{pid}"));
        std::fs::create_dir(&group)?;
        let quota = Quota { group, pid };
        let write = |file: &str, text: String| std::fs::write(quota.group.join(file), text);
        if version_1.exists() {
            write("cpu.cfs_period_us", PERIOD_US.to_string())?;
            write("cpu.cfs_quota_us", QUOTA_US.to_string())?;
        } else {
            write("cpu.max", format!("{QUOTA_US} {PERIOD_US}"))?;
        }
        write("cgroup.procs", pid.to_string())?;
        Ok(quota)
    }
}

impl Drop for Quota {
    fn drop(&mut self) {
        // This fails if the process has exited.
        let _ = std::fs::write(self.group.with_file_name("cgroup.procs"), self.pid.to_string());
        if let Err(error) = std::fs::remove_dir(&self.group) {
            progress(format!("cannot remove {}: {error}", self.group.display()));
        }
    }
}

/// A cluster that has adapted to its load. The quotas are dropped first.
struct Balanced {
    _quotas: Vec<Quota>,
    system: System,
    load: Load,
}

impl Balanced {
    async fn start(options: &Options, nodes: usize) -> anyhow::Result<Balanced> {
        let mut setup = Setup::new(nodes, DEFAULT_PARTITIONS);
        setup.settings.push("balancer.split_after_ms=10000".to_owned());
        let system = System::start_holdfast(options, &setup).await?;
        unschedule(&system).await?;
        client_of(&system)?.set_auto_partitioning(true).await?;
        let namespaces = create_namespaces(&system, NAMESPACES).await?;
        let names = namespaces.into_iter().map(|namespace| namespace.name);
        let load = Load::closed_loop(Operation::Put, CLIENTS).over(names.collect());
        let quotas: Result<Vec<_>, _> = system.pids.iter().map(|pid| Quota::apply(*pid)).collect();
        let quotas = quotas.context("cannot set a CPU quota; this part needs root")?;
        progress(format!("scaling: balancing {nodes} controllers"));
        load::run(&system.endpoints, &load, BALANCING).await?;
        Ok(Balanced {
            _quotas: quotas,
            system,
            load,
        })
    }
}

/// Runs the same load on three and on six controllers, in alternating rounds.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let clusters = [
        Balanced::start(options, NODES).await?,
        Balanced::start(options, 2 * NODES).await?,
    ];
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..options.rounds {
        for (cluster, rates) in clusters.iter().zip(&mut rates) {
            rates.push(
                load::run(&cluster.system.endpoints, &cluster.load, ROUND)
                    .await?
                    .rate,
            );
        }
        progress(format!("scaling: {rates:.0?} puts/s"));
    }
    let mut rows = Vec::new();
    for (Balanced { system, .. }, rates) in clusters.iter().zip(&rates) {
        let nodes = system.pids.len();
        let count = partitions(&system.endpoints[0]).await?.len() - 1;
        rows.push(medians(
            &format!("put, {nodes} controllers with quotas"),
            "/s",
            rates,
            &[],
        ));
        rows.push(row(
            &format!("partitions of {nodes} controllers"),
            "",
            count as f64,
        ));
    }
    let [three, six] = rates.map(median);
    rows.push(row("put, six controllers relative to three", "", six / three));
    Ok(Section {
        title: "More controllers".to_owned(),
        note: format!(
            "Each controller is limited to {QUOTA_US} microseconds of CPU time in every {PERIOD_US}. {CLIENTS} closed-loop \
             clients put into {NAMESPACES} namespaces through all of them. Both clusters start with {DEFAULT_PARTITIONS} \
             partitions, and the balancer gets {} s of that load before the first round, with \
             `balancer.split_after_ms=10000`. Command: `make bench ONLY=scaling`, as root.",
            BALANCING.as_secs()
        ),
        rows,
    })
}
