//! `bench`: loads and comparisons. Starts Holdfast and etcd in turn on this machine, as real processes, and
//! measures both from outside, over their client ports. Writes a table for people and a file for programs.
//!
//! Must never judge: it reports numbers beside the targets, and exits with success unless it could not measure.
#![allow(
    clippy::disallowed_methods,
    reason = "a load generator measures real time and real processes"
)]

mod bucket;
mod ceiling;
mod disk;
mod events;
mod kv;
mod load;
mod measure;
mod plot;
mod ports;
mod process;
mod profile;
mod report;
mod scrape;
mod socket;
mod system;

/// What the load itself costs should hide as little as can be of what the systems cost.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};

/// Measure Holdfast against etcd on this machine.
#[derive(Parser, Debug)]
#[command(after_help = "\
Examples:
  bench --holdfast ~/.cache/holdfast/target/release/holdfast --out docs/benchmarks.md
  bench --holdfast ./holdfast --only throughput --rounds 1 --seconds 2")]
pub struct Options {
    /// The program to measure.
    #[arg(long)]
    holdfast: PathBuf,
    /// What to compare with: one etcd, or several. Of loads and of lasting puts the best counts, elsewhere the first.
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    etcd: Vec<PathBuf>,
    /// Another build of Holdfast, or several: tell how it does at puts and gets, in turn with the one that is measured.
    #[arg(long, value_name = "PROGRAM")]
    beside: Vec<PathBuf>,
    /// The S3 server that keeps snapshots: s3s-fs.
    #[arg(long, default_value = "s3s-fs", value_name = "PROGRAM")]
    s3: PathBuf,
    /// Put the tables into this page, each in the place of the one with its title. They are printed in any case.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Write the numbers here (default: beside the table, ending in .json).
    #[arg(long)]
    json: Option<PathBuf>,
    /// Where the clusters keep their data. Its disk's fsync is part of what is measured.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    data_dir: PathBuf,
    /// Rounds of the loads; the median counts.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Length of one load.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Keys of the restart measurement, of the restore, and of puts that go on for minutes.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// How long each system is written to, for what long loads leave behind.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// Puts a second that each system gets in those minutes.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Measure only these, in this order.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// Of puts and gets, measure only these.
    #[arg(long, value_enum)]
    load: Vec<load::Operation>,
    /// Of what happens to a leader's node, only these.
    #[arg(long, value_enum)]
    event: Vec<measure::failover::Event>,
    /// Of the loads, only those with so many clients.
    #[arg(long)]
    clients: Vec<usize>,
    /// Profile Holdfast's nodes under each load, by `perf record`, into this folder. The figures are worth less then.
    #[arg(long, value_name = "FOLDER")]
    profile: Option<PathBuf>,
}

/// One part of the measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Puts and gets, against etcd.
    Throughput,
    /// How puts and gets change with clients, values, watchers, partitions and nodes.
    Curves,
    /// How puts, gets and a restart change with the keys there are, up to ten times --keys.
    Keys,
    /// Processor time and memory of an idle cluster.
    Idle,
    /// Bytes written to disks, and memory, while puts go on for minutes.
    Lasting,
    /// Serving again after kill -9, with many keys.
    Restart,
    /// The gap when a leader's process is killed, cut off, or stopped.
    Failover,
    /// A thousand watchers of one range.
    Watchers,
    /// Three times as many puts as there is room for.
    Overload,
    /// Snapshots and restore: speed, size, and what clients notice.
    Snapshots,
    /// Snapshots of 256 small partitions into a repository that is far away, by permits.
    SnapshotsFar,
    /// Snapshots of 16 large partitions into a folder, by permits; and their memory.
    SnapshotsLarge,
    /// What clients notice while a replica of a gigabyte is built.
    Replica,
    /// How much of a node snapshots get while the load of clients goes up and down.
    Permits,
    /// A thousand services: their control loops when a controller dies; and from `apply` to ready.
    Services,
    /// News of a service's endpoints, for up to 100,000 subscribers.
    Endpoints,
    /// Requests through the load balancer, and through nginx.
    Balancer,
    /// What controllers keep while services change 300,000 times.
    Changes,
}

impl Options {
    /// Each etcd that was named.
    fn etcds(&self) -> impl Iterator<Item = system::Kind> + use<> {
        (0..self.etcd.len()).map(|which| system::Kind::Etcd { which })
    }

    fn load_length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().collect();
    let done = match &arguments[..] {
        [_, word, address] if word == ceiling::WORD => ceiling::serve(address).await,
        _ => run(&Options::parse()).await,
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(format!("could not measure: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn run(options: &Options) -> anyhow::Result<()> {
    let report = report::Report::new(options)?;
    let parts = match options.only.is_empty() {
        true => Part::value_variants(),
        false => &options.only,
    };
    let mut failed = Vec::new();
    for part in parts {
        match part.measure(options).await {
            Ok(sections) => sections
                .iter()
                .try_for_each(|section| report.write(section, options))?,
            Err(error) => {
                say(format!("{part:?}: {error:#}"));
                failed.push(part);
            }
        }
    }
    anyhow::ensure!(failed.is_empty(), "{failed:?}");
    Ok(())
}

impl Part {
    async fn measure(self, options: &Options) -> anyhow::Result<Vec<report::Section>> {
        let section = match self {
            Part::Throughput => measure::throughput::run(options).await,
            Part::Curves => return measure::curves::run(options).await,
            Part::Keys => measure::curves::of_keys(options).await,
            Part::Idle => measure::idle::run(options).await,
            Part::Lasting => measure::lasting::run(options).await,
            Part::Restart => measure::restart::run(options).await,
            Part::Failover => measure::failover::run(options).await,
            Part::Watchers => measure::watchers::run(options).await,
            Part::Overload => measure::overload::run(options).await,
            Part::Snapshots => measure::snapshots::daily::run(options).await,
            Part::SnapshotsFar => measure::snapshots::permits::small(options).await,
            Part::SnapshotsLarge => measure::snapshots::permits::large(options).await,
            Part::Replica => measure::snapshots::replica::run(options).await,
            Part::Permits => measure::snapshots::spare::run(options).await,
            Part::Services => measure::services::run(options).await,
            Part::Endpoints => measure::services::endpoints::run(options).await,
            Part::Balancer => measure::services::balancer::run(options).await,
            Part::Changes => measure::services::changes::run(options).await,
        };
        Ok(vec![section?])
    }
}

/// Tells a person what goes on.
fn say(text: impl AsRef<str>) {
    eprintln!("bench: {}", text.as_ref());
}
