//! How snapshot concurrency (permits) and client latency respond as the client load rises and falls.
//! Snapshots run back to back, against a slow repository.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::PEAK_CLIENTS;
use super::permits::SMALL;
use super::{namespace_per_partition, row, take_snapshot, unschedule};
use crate::bucket::Bucket;
use crate::load::{self, Load, LoadResult, Operation};
use crate::measure::{median, write_keys};
use crate::plot::{Line, Plot, Scale};
use crate::report::{Row, Section, Target};
use crate::scrape::metric;
use crate::system::{NODES, Setup, System};
use crate::{Options, progress};

const PARTITIONS: u32 = 64;
/// Latency added to each repository request.
const DELAY: Duration = Duration::from_millis(50);
/// Load of each phase as a fraction of the peak, alternating between low and high.
const SHARES: [f64; 5] = [0.1, 0.6, 0.1, 0.6, 0.1];
/// Samples per phase. Permits grow by one per second, so the last sample shows the steady state.
const SAMPLES_PER_PHASE: usize = 6;
/// How long puts are measured for each sample.
const SAMPLE_DURATION: Duration = Duration::from_secs(2);

/// Put latency and permits at one point in time.
struct PermitSample {
    seconds: f64,
    puts: LoadResult,
    /// Export permits, averaged over the nodes like `uploads`.
    exports: f64,
    uploads: f64,
}

/// Runs the benchmark, which takes up to two minutes.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    progress(format!("permits: {PARTITIONS} partitions, {DELAY:?} per request"));
    let bucket = Bucket::start(options, DELAY).await?;
    let mut setup = Setup::new(NODES, PARTITIONS);
    bucket.configure(&mut setup, "spare")?;
    let system = System::start_holdfast(options, &setup).await?;
    unschedule(&system).await?;
    write_keys(&system, &namespace_per_partition(&system).await?, SMALL).await?;
    let length = options.load_length();
    let peak = load::run(
        &system.endpoints,
        &Load::closed_loop(Operation::Put, PEAK_CLIENTS),
        length,
    )
    .await?;
    let samples = tokio::select! {
        samples = run_phases(&system, peak.rate) => samples?,
        error = snapshot_continuously(&system) => return Err(error),
    };
    system.stop().await?;
    let note = format!(
        "Three nodes with {PARTITIONS} small partitions take snapshots back to back, and each repository \
         request is delayed by {} ms. Permits are averaged over the nodes. Each figure is taken at the end \
         of a phase with the given put rate. Command: `make bench ONLY=permits`.",
        DELAY.as_millis()
    );
    Ok(Section {
        title: "Snapshot concurrency under varying load".to_string(),
        note,
        rows: rows(&samples),
        plot: Some(plot(&samples)),
    })
}

/// Takes snapshots back to back until one fails, and returns its error.
async fn snapshot_continuously(system: &System) -> anyhow::Error {
    loop {
        if let Err(error) = take_snapshot(system, &[]).await {
            return error;
        }
    }
}

async fn run_phases(system: &System, peak: f64) -> anyhow::Result<Vec<PermitSample>> {
    let start = Instant::now();
    let mut samples = Vec::new();
    for share in SHARES {
        for _ in 0..SAMPLES_PER_PHASE {
            let ((), puts) =
                load::run_steady_puts(&system.endpoints, share * peak, sleep(SAMPLE_DURATION)).await?;
            samples.push(PermitSample {
                seconds: start.elapsed().as_secs_f64(),
                puts,
                exports: permits(system, "export").await?,
                uploads: permits(system, "upload").await?,
            });
        }
        if let Some(last) = samples.last() {
            progress(format!(
                "  {:.0} puts/s: p99 {:.1} ms, {:.1} export permits, {:.1} upload permits",
                last.puts.rate, last.puts.p99_ms, last.exports, last.uploads
            ));
        }
    }
    Ok(samples)
}

async fn permits(system: &System, kind: &str) -> anyhow::Result<f64> {
    let name = format!("holdfast_snapshot_permits{{kind=\"{kind}\"}}");
    let mut all = 0.0;
    for node in 0..NODES {
        all += metric(&system.http_address(node), &name).await?;
    }
    Ok(all / NODES as f64)
}

fn rows(samples: &[PermitSample]) -> Vec<Row> {
    let mut rows = Vec::new();
    for first in [0, 1] {
        let ends = samples.chunks(SAMPLES_PER_PHASE).skip(first).step_by(2);
        let ends: Vec<&PermitSample> = ends.filter_map(<[PermitSample]>::last).collect();
        let median_of =
            |pick: fn(&PermitSample) -> f64| median(ends.iter().map(|sample| pick(sample)).collect());
        let puts = format!("{:.0} puts/s", median_of(|sample| sample.puts.rate));
        let mut add = |label: &str, unit, value| {
            rows.push(row(format!("{puts}, {label}"), unit, value, Target::None));
        };
        add("p99", "ms", median_of(|sample| sample.puts.p99_ms));
        add("export permits", "", median_of(|sample| sample.exports));
        add("upload permits", "", median_of(|sample| sample.uploads));
    }
    rows
}

fn plot(samples: &[PermitSample]) -> Plot {
    let line = |name: &str, pick: fn(&PermitSample) -> f64| Line {
        name: name.to_owned(),
        points: samples
            .iter()
            .map(|sample| (sample.seconds, pick(sample)))
            .collect(),
    };
    Plot {
        file: "benchmarks.permits.svg",
        title: "Continuous snapshots under varying client load".to_owned(),
        x_label: "seconds",
        scale: Scale::Linear,
        y_label: "value (units in legend)",
        lines: vec![
            line("puts/s, in hundreds", |sample| sample.puts.rate / 100.0),
            line("put p99, ms", |sample| sample.puts.p99_ms),
            line("export permits", |sample| sample.exports),
            line("upload permits", |sample| sample.uploads),
        ],
    }
}
