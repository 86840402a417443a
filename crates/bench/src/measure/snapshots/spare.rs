//! How many permits nodes have while the load of clients goes up and down, and how long clients wait meanwhile. Snapshots are
//! taken all the time, one after the other, and their repository is slow.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::PEAK_CLIENTS;
use super::permits::SMALL;
use super::{one_each, row, take, unschedule};
use crate::bucket::Bucket;
use crate::load::{self, Load, Measured, Operation};
use crate::measure::{median, write_keys};
use crate::plot::{Line, Plot, Scale};
use crate::report::{Row, Section, Target};
use crate::scrape::metric;
use crate::system::{NODES, Setup, System};
use crate::{Options, say};

const PARTITIONS: u32 = 64;
/// What each request to the repository takes longer.
const DELAY: Duration = Duration::from_millis(50);
/// Of the peak load, one after the other: little and much in turn.
const SHARES: [f64; 5] = [0.1, 0.6, 0.1, 0.6, 0.1];
/// Looks at each of these. A permit more is there each second, so the last look shows what it comes to.
const LOOKS: usize = 6;
/// Puts are counted for so long before each look.
const BETWEEN: Duration = Duration::from_secs(2);

/// What was seen at one time.
struct Look {
    seconds: f64,
    puts: Measured,
    /// Of a node, on average.
    exports: f64,
    uploads: f64,
}

/// Measures it, within two minutes.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    say(format!(
        "permits: {PARTITIONS} partitions, {DELAY:?} for each request"
    ));
    let bucket = Bucket::start(options, DELAY).await?;
    let mut setup = Setup::of(NODES, PARTITIONS);
    bucket.give(&mut setup, "spare")?;
    let system = System::found(options, &setup).await?;
    unschedule(&system).await?;
    write_keys(&system, &one_each(&system).await?, SMALL).await?;
    let length = options.load_length();
    let peak = load::run(&system.endpoints, &Load::of(Operation::Put, PEAK_CLIENTS), length).await?;
    let looks = tokio::select! {
        looks = watch(&system, peak.rate) => looks?,
        error = take_on(&system) => return Err(error),
    };
    system.stop().await?;
    let note = format!(
        "Three nodes with {PARTITIONS} small partitions take one snapshot after the other, and each request to their repository \
         takes {} ms longer. Permits are those of a node, on average. Each number is of the end of a time with so many puts.",
        DELAY.as_millis()
    );
    Ok(Section {
        title: "Permits while the load goes up and down".to_string(),
        note,
        rows: rows(&looks),
        plot: Some(plot(&looks)),
    })
}

/// Ends with the first snapshot that fails.
async fn take_on(system: &System) -> anyhow::Error {
    loop {
        if let Err(error) = take(system, &[]).await {
            return error;
        }
    }
}

async fn watch(system: &System, peak: f64) -> anyhow::Result<Vec<Look>> {
    let began = Instant::now();
    let mut looks = Vec::new();
    for share in SHARES {
        for _ in 0..LOOKS {
            let ((), puts) = load::steadily(&system.endpoints, share * peak, sleep(BETWEEN)).await?;
            looks.push(Look {
                seconds: began.elapsed().as_secs_f64(),
                puts,
                exports: permits(system, "export").await?,
                uploads: permits(system, "upload").await?,
            });
        }
        if let Some(last) = looks.last() {
            say(format!(
                "  {:.0} puts/s: p99 {:.1} ms, {:.1} permits to read, {:.1} to send",
                last.puts.rate, last.puts.p99_ms, last.exports, last.uploads
            ));
        }
    }
    Ok(looks)
}

async fn permits(system: &System, kind: &str) -> anyhow::Result<f64> {
    let name = format!("holdfast_snapshot_permits{{kind=\"{kind}\"}}");
    let mut all = 0.0;
    for node in 0..NODES {
        all += metric(&system.http_address(node), &name).await?;
    }
    Ok(all / NODES as f64)
}

fn rows(looks: &[Look]) -> Vec<Row> {
    let mut rows = Vec::new();
    for first in [0, 1] {
        let ends = looks.chunks(LOOKS).skip(first).step_by(2);
        let ends: Vec<&Look> = ends.filter_map(<[Look]>::last).collect();
        let middle = |pick: fn(&Look) -> f64| median(ends.iter().map(|look| pick(look)).collect());
        let puts = format!("{:.0} puts/s", middle(|look| look.puts.rate));
        let mut add = |what: &str, unit, value| {
            rows.push(row(format!("{puts}, {what}"), unit, value, Target::None));
        };
        add("p99", "ms", middle(|look| look.puts.p99_ms));
        add("permits to read and hash", "", middle(|look| look.exports));
        add("permits to send", "", middle(|look| look.uploads));
    }
    rows
}

fn plot(looks: &[Look]) -> Plot {
    let line = |name: &str, pick: fn(&Look) -> f64| Line {
        name: name.to_owned(),
        points: looks.iter().map(|look| (look.seconds, pick(look))).collect(),
    };
    Plot {
        file: "benchmarks.permits.svg",
        title: "Snapshots all the time, while the load of clients goes up and down".to_owned(),
        across: "seconds",
        scale: Scale::Even,
        up: "each in its unit",
        lines: vec![
            line("puts, hundreds a second", |look| look.puts.rate / 100.0),
            line("their p99, ms", |look| look.puts.p99_ms),
            line("permits to read and hash", |look| look.exports),
            line("permits to send", |look| look.uploads),
        ],
    }
}
