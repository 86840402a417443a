//! Benchmarks of Holdfast against etcd. Both run as real processes on this machine and are measured through
//! their client ports. Results are printed and stored as JSON, from which `page` fills in the manual's tables.
//!
//! The exit status is non-zero only if a measurement fails.
#![allow(
    clippy::disallowed_methods,
    reason = "a load generator measures real time and real processes"
)]

mod bucket;
mod ceiling;
mod disk;
mod distant_bucket;
mod events;
mod kv;
mod load;
mod measure;
mod page;
mod ports;
mod process;
mod profile;
mod report;
mod scrape;
mod socket;
mod system;
mod targets;
mod tls;

/// A fast allocator keeps the load generator's own CPU use from masking that of the systems under test.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};

use crate::measure::entities::{python, servers};

/// The parts that run by default. Together they must stay within 45 minutes.
const HEADLINE_PARTS: [&str; 8] = [
    "throughput",
    "partitions",
    "values",
    "listing",
    "idle",
    "failover",
    "keys",
    "amplification",
];

/// Measure Holdfast against etcd on this machine.
#[derive(Parser, Debug)]
#[command(after_help = "\
Examples:
  bench --holdfast ~/.cache/holdfast/target/dist/holdfast --out docs/benchmarks.md
  bench --holdfast ./holdfast --only throughput --rounds 1 --seconds 2")]
pub struct Options {
    /// The Holdfast binary to measure.
    #[arg(long)]
    holdfast: PathBuf,
    /// An etcd binary to compare with; repeatable. `throughput`, `voters` and `listing` report the best one, other
    /// parts use the first.
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    etcd: Vec<PathBuf>,
    /// Another Holdfast binary to run in alternation in `throughput`; repeatable. Its results are only
    /// logged.
    #[arg(long, value_name = "PROGRAM")]
    beside: Vec<PathBuf>,
    /// The binary of a release, for `release` and `scale-release`.
    #[arg(long, value_name = "PROGRAM")]
    released: Option<PathBuf>,
    /// The s3s-fs binary, used as the S3 server for snapshots.
    #[arg(long, default_value = "s3s-fs", value_name = "PROGRAM")]
    s3: PathBuf,
    /// The kube-apiserver binary, for `listing`.
    #[arg(long, default_value = "kube-apiserver", value_name = "PROGRAM")]
    kube_apiserver: PathBuf,
    /// For `entities`, a Python interpreter with Ray, Temporal's SDK and Holdfast's client.
    #[arg(long, default_value = "python3", value_name = "PROGRAM")]
    python: PathBuf,
    /// Markdown page whose tables to update. All results are stored beside it, with the extension .json.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Directory for the clusters' data. The fsync latency of its disk affects the results.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    data_dir: PathBuf,
    /// Rounds per load. The median is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of each round in seconds.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of keys in the restart, restore and sustained-write benchmarks, and kilobytes of the largest move and of
    /// the rebuild.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Duration of `amplification`. The default overwrites more keys than there are, so that every level is
    /// compacted. It takes about an hour to see whether memory use keeps growing.
    #[arg(long, default_value_t = 8)]
    minutes: u64,
    /// Puts per second in `amplification`.
    #[arg(long, default_value_t = 3000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Number of shards of the large service in `scale`, `fleet` and `console`.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..))]
    shards: u32,
    /// In `scale`, `fleet` and `console`, the seconds that an instance needs to become ready.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    start_seconds: u32,
    /// Number of active entities whose memory `entities` measures. Rust calls a tenth of them, and Python a hundredth.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(100..))]
    entities: u64,
    /// Print only Ray's call rates. `entities` passes this to a copy of itself in a private network namespace.
    #[arg(long, hide = true)]
    ray_only: bool,
    /// Run only these parts, in this order. The default is the headline parts.
    #[arg(long, value_enum, value_delimiter = ',', default_values = HEADLINE_PARTS)]
    only: Vec<Part>,
    /// Run all parts, which takes three hours or more.
    #[arg(long, conflicts_with = "only")]
    all: bool,
    /// Measure nothing, and update the page from the stored results. Use this after adding a row to it.
    #[arg(long, requires = "out", conflicts_with_all = ["only", "all"])]
    stored: bool,
    /// In `throughput`, run only the loads with this operation; repeatable.
    #[arg(long, value_enum)]
    load: Vec<load::Operation>,
    /// In `failover`, measure only this event; repeatable.
    #[arg(long, value_enum)]
    event: Vec<measure::failover::Event>,
    /// In `throughput`, run only the loads with this number of clients; repeatable.
    #[arg(long)]
    clients: Vec<usize>,
    /// In `throughput`, the number of keys.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1000..))]
    load_keys: u64,
    /// In `throughput`, use the minimal client of the other parts instead of tonic.
    #[arg(long)]
    minimal_client: bool,
    /// Profile Holdfast's nodes with `perf record` and write the profiles here. This distorts the results.
    #[arg(long, value_name = "DIR")]
    profile: Option<PathBuf>,
}

/// A benchmark that can be selected with `--only`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Throughput and latency of common loads, compared with etcd.
    Throughput,
    /// Puts and gets with five voters, compared with five etcd members.
    Voters,
    /// Puts, a restart of all controllers and durable calls, compared with the --released binary.
    Release,
    /// Puts and gets with mutual TLS and authorization, compared with plaintext and with etcd.
    Security,
    /// Scaling of puts and gets with the size of values.
    Values,
    /// Scaling of puts and gets with the number of partitions.
    Partitions,
    /// Scaling of puts, gets and restart time with the number of keys, up to ten times --keys.
    Keys,
    /// CPU time of the store while Kubernetes lists 20,000 objects in pages.
    Listing,
    /// CPU and memory use of an idle cluster.
    Idle,
    /// Bytes written to disk and memory use under sustained writes, compared with etcd.
    Amplification,
    /// Time to serve again after kill -9, with many keys.
    Restart,
    /// Write outage when a leader's node is killed, frozen or stopped gracefully, and when two of five are killed.
    Failover,
    /// A thousand watchers of one range.
    Watchers,
    /// Goodput above the peak put rate.
    Overload,
    /// Snapshot and restore speed, snapshot size, and impact on clients.
    Snapshots,
    /// Snapshots of 256 small partitions to a high-latency repository, by concurrency limit.
    SnapshotsFar,
    /// Snapshots of 16 large partitions to a local directory, by concurrency limit, and their memory use.
    SnapshotsLarge,
    /// Impact on clients of building a 1 GB replica.
    Replica,
    /// Impact on clients of rebuilding a lost controller's 1 GB.
    Rebuild,
    /// Time to replace a replica of 1 GB whose controller's log is damaged, compared with a lost one.
    Heal,
    /// Pauses, failures and memory use while namespaces move, and the impact on other clients.
    Moves,
    /// Put rate with the log archive, and the writes that the loss of a whole cluster loses.
    Archive,
    /// Put rate of six controllers against three, each with the same CPU quota. Needs root.
    Scaling,
    /// Reconciliation of a thousand services when a controller dies, and time from `apply` to ready.
    Services,
    /// Latency of endpoint updates with up to 100,000 subscribers.
    Endpoints,
    /// Requests through the load balancer, and through nginx.
    Balancer,
    /// The load balancer for all services, with one and with a thousand.
    AllServices,
    /// Failover and throughput of Redis and PostgreSQL, compared with Sentinel, Patroni and HAProxy. Needs root.
    Stateful,
    /// Failovers beside other users, online changes, PgBouncer and a major upgrade; needs root.
    Databases,
    /// Backups and restores of 5 GB of PostgreSQL, compared with pgBackRest; needs root.
    Backups,
    /// `pgbench` and `redis-benchmark` through the load balancer, with TLS against plaintext; needs root.
    Encryption,
    /// The cost of events in the service of `fleet`, and in one that is ten times as large.
    Scale,
    /// Failovers, updates and events in one shard and in the larger service of `scale`, compared with the --released binary.
    ScaleRelease,
    /// Planning, rollout and admission in a service of --shards shards over ten sites.
    Fleet,
    /// Calls, memory use and failover of entities, compared with a service on etcd, Ray and Temporal.
    Entities,
    /// Time and size of the web console's pages, with 1,024 partitions and with the service of `fleet`.
    Console,
}

impl Options {
    /// One system for each `--etcd` binary.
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
    let result = match &arguments[..] {
        [_, mode, address] if mode == ceiling::SUBCOMMAND => ceiling::serve(address).await,
        [_, mode] if mode == servers::MEMBER => servers::serve_member().await,
        [_, mode, address, etcd @ ..] if mode == servers::STATELESS => {
            servers::serve_stateless(address, etcd).await
        }
        _ => run(&Options::parse()).await,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            progress(format!("benchmark failed: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn run(options: &Options) -> anyhow::Result<()> {
    if options.ray_only {
        return python::print_ray_rates(options).await;
    }
    let parts: &[Part] = if options.stored {
        &[]
    } else if options.all {
        Part::value_variants()
    } else {
        &options.only
    };
    let mut failed = Vec::new();
    for part in parts {
        let run = report::Run::describe(options)?;
        let started = Instant::now();
        let measured = part.measure(options).await;
        progress(format!("{part:?} took {} s", started.elapsed().as_secs()));
        match measured {
            Ok(section) => {
                println!("{}", section.markdown());
                if let Some(out) = &options.out {
                    let part = part.name();
                    page::store(out, page::PartResult { part, section, run })?;
                }
            }
            Err(error) => {
                progress(format!("{part:?}: {error:#}"));
                failed.push(part);
            }
        }
    }
    if let Some(out) = &options.out {
        page::update(out)?;
    }
    anyhow::ensure!(failed.is_empty(), "failed parts: {failed:?}");
    Ok(())
}

impl Part {
    /// The name that `--only` accepts.
    fn name(self) -> String {
        let value = self.to_possible_value().expect("no part is hidden");
        value.get_name().to_owned()
    }

    async fn measure(self, options: &Options) -> anyhow::Result<report::Section> {
        match self {
            Part::Throughput => measure::throughput::run(options).await,
            Part::Voters => measure::voters::five(options).await,
            Part::Release => measure::release::run(options).await,
            Part::Security => measure::security::run(options).await,
            Part::Values => measure::curves::value_curve(options).await,
            Part::Partitions => measure::curves::partition_curve(options).await,
            Part::Keys => measure::curves::key_curve(options).await,
            Part::Listing => measure::listing::run(options).await,
            Part::Idle => measure::idle::run(options).await,
            Part::Amplification => measure::sustained::run(options).await,
            Part::Restart => measure::restart::run(options).await,
            Part::Failover => measure::failover::run(options).await,
            Part::Watchers => measure::watchers::run(options).await,
            Part::Overload => measure::overload::run(options).await,
            Part::Snapshots => measure::snapshots::typical::run(options).await,
            Part::SnapshotsFar => measure::snapshots::permits::small(options).await,
            Part::SnapshotsLarge => measure::snapshots::permits::large(options).await,
            Part::Replica => measure::snapshots::replica::run(options).await,
            Part::Rebuild => measure::snapshots::rebuild::run(options).await,
            Part::Heal => measure::snapshots::heal::run(options).await,
            Part::Moves => measure::snapshots::moves::run(options).await,
            Part::Archive => measure::snapshots::archive::run(options).await,
            Part::Scaling => measure::scaling::run(options).await,
            Part::Services => measure::services::run(options).await,
            Part::Endpoints => measure::services::endpoints::run(options).await,
            Part::AllServices => measure::services::all_services::run(options).await,
            Part::Balancer => measure::services::balancer::run(options).await,
            Part::Stateful => measure::stateful::run(options).await,
            Part::Databases => measure::stateful::run_databases(options).await,
            Part::Backups => measure::stateful::run_backups(options).await,
            Part::Encryption => measure::stateful::run_encryption(options).await,
            Part::Scale => measure::services::scale::run(options).await,
            Part::ScaleRelease => measure::services::against_release::run(options).await,
            Part::Fleet => measure::services::fleet::run(options).await,
            Part::Entities => measure::entities::run(options).await,
            Part::Console => measure::console::run(options).await,
        }
    }
}

/// Prints a progress message to stderr.
fn progress(text: impl AsRef<str>) {
    eprintln!("bench: {}", text.as_ref());
}
