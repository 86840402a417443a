//! Write amplification and memory use under sustained writes.

use std::time::Duration;

use futures::future::try_join_all;

use super::snapshots::unschedule;
use super::{each, largest, median};
use crate::load::{self, Load, Operation, Timing, VALUE_BYTES, key};
use crate::plot::{Line, Plot, Scale};
use crate::report::{Row, Section, Target, row};
use crate::system::{DEFAULT_CLUSTER, Kind, System};
use crate::{Options, process, profile, progress};

const CLIENTS: usize = 64;
/// Number of resource samples over the run.
const SAMPLES: u32 = 20;
/// Length and rate of the short run. It overwrites more keys than there are, so that every level is compacted.
const SHORT_MINUTES: u64 = 8;
const SHORT_RATE: u32 = 3000;
/// Maximum ratio of late to early memory use that counts as noise rather than growth.
const MAX_GROWTH_RATIO: f64 = 1.1;

/// A system under sustained writes, with its samples.
struct Subject {
    system: System,
    /// Acknowledged puts.
    puts: u64,
    /// Bytes that the nodes had written before the first put.
    disk_bytes_before: f64,
    samples: Vec<ResourceSample>,
}

/// One resource sample. Memory is the maximum over the nodes.
#[derive(Debug, Clone, Copy)]
struct ResourceSample {
    /// Resident memory, including mapped files.
    memory_mb: f64,
    /// Resident memory, excluding mapped files.
    anonymous_mb: f64,
    /// Written by all nodes since the first put.
    disk_bytes: f64,
}

/// Measures for as long as `--minutes` says.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let all = write_to_all(options, options.etcds(), options.minutes, options.rate).await?;
    Ok(section(options, &all[0], &all[1..]))
}

/// Measures only the write amplification, in a run that is too short to show whether memory use grows.
pub async fn amplification(options: &Options) -> anyhow::Result<Section> {
    // Two cores cannot sustain this rate on a third cluster.
    let all = write_to_all(options, options.etcds().take(1), SHORT_MINUTES, SHORT_RATE).await?;
    let puts = |subject: &Subject| subject.puts as f64;
    let compare = |measure, pick: fn(&Subject) -> f64, target| Row {
        etcd: Some(pick(&all[1])),
        ..row(measure, "", pick(&all[0]), target)
    };
    Ok(Section {
        title: "Write amplification".to_owned(),
        note: format!(
            "The load of [sustained writes](#sustained-writes), for {SHORT_MINUTES} minutes at {SHORT_RATE} puts/s, \
             on Holdfast and the first etcd named below. Command: `make bench ONLY=amplification`."
        ),
        rows: vec![
            compare(
                "bytes written by all nodes per byte put",
                Subject::amplification,
                Target::RatioAtMost(0.9),
            ),
            compare(
                "memory at the end, MB",
                |subject| subject.last_sample().memory_mb,
                Target::None,
            ),
            compare("puts", puts, Target::None),
        ],
        plot: None,
    })
}

/// Fills all systems with the same keys and then writes to them concurrently at the same rate, so that they
/// end with the same amount of data. Holdfast comes first.
async fn write_to_all(
    options: &Options,
    etcds: impl Iterator<Item = Kind>,
    minutes: u64,
    rate: u32,
) -> anyhow::Result<Vec<Subject>> {
    let length = Duration::from_secs(60 * minutes);
    progress(format!("puts to {} keys for {minutes} minutes", options.keys));
    let mut all = Vec::new();
    for kind in [DEFAULT_CLUSTER].into_iter().chain(etcds) {
        all.push(Subject::start(options, kind).await?);
    }
    // Disable scheduled snapshots, because etcd writes no backups either.
    unschedule(&all[0].system).await?;
    let load = Load {
        keys: options.keys,
        timing: Timing::Bursts(f64::from(rate)),
        ..Load::closed_loop(Operation::Put, CLIENTS)
    };
    for sample in 1..=SAMPLES {
        let profile_dir = options.profile.as_deref().filter(|_| sample == SAMPLES);
        let recording = profile::record(profile_dir, "lasting puts", &all[0].system.pids, length / SAMPLES)?;
        try_join_all(
            all.iter_mut()
                .map(|subject| subject.write_and_sample(&load, length / SAMPLES)),
        )
        .await?;
        profile::finish(recording)?;
        progress(format!(
            "  {sample} of {SAMPLES}: memory {:.0?} MB, write amplification {:.1?} (Holdfast first)",
            each(&all, |subject| subject.last_sample().memory_mb),
            each(&all, Subject::amplification),
        ));
    }
    Ok(all)
}

impl Subject {
    async fn start(options: &Options, kind: Kind) -> anyhow::Result<Subject> {
        let system = System::start(options, kind).await?;
        load::fill(&system.endpoints, options.keys).await?;
        Ok(Subject {
            disk_bytes_before: disk_bytes(&system)?,
            system,
            puts: 0,
            samples: Vec::new(),
        })
    }

    async fn write_and_sample(&mut self, load: &Load, length: Duration) -> anyhow::Result<()> {
        self.puts += load::run(&self.system.endpoints, load, length).await?.responses;
        let per_node = |bytes: fn(u32) -> anyhow::Result<u64>| {
            let nodes = self.system.pids.iter();
            let found: anyhow::Result<Vec<f64>> = nodes
                .map(|pid| bytes(*pid).map(|bytes| bytes as f64 / 1e6))
                .collect();
            found.map(|found| largest(&found))
        };
        self.samples.push(ResourceSample {
            memory_mb: per_node(process::resident_bytes)?,
            anonymous_mb: per_node(process::anonymous_bytes)?,
            disk_bytes: disk_bytes(&self.system)? - self.disk_bytes_before,
        });
        Ok(())
    }

    /// Bytes that all nodes wrote to disk per byte of keys and values put.
    fn amplification(&self) -> f64 {
        self.last_sample().disk_bytes / (self.puts as f64 * (key(0).len() + VALUE_BYTES) as f64)
    }

    fn last_sample(&self) -> ResourceSample {
        *self.samples.last().expect("at least one sample was taken")
    }

    /// Ratio of median memory use in the last quarter of the run to that in the second quarter. Single
    /// samples are noisy, because buffers fill and drain.
    fn growth(&self) -> f64 {
        let quarters = self.samples.chunks(self.samples.len() / 4);
        let quarters: Vec<f64> = quarters
            .map(|samples| median(each(samples, |sample| sample.memory_mb)))
            .collect();
        quarters[3] / quarters[1]
    }
}

fn disk_bytes(system: &System) -> anyhow::Result<f64> {
    let nodes = system.pids.iter();
    nodes
        .map(|pid| process::written_bytes(*pid).map(|bytes| bytes as f64))
        .sum()
}

fn section(options: &Options, holdfast: &Subject, etcds: &[Subject]) -> Section {
    let compare = |measure: &str, unit: &'static str, pick: fn(&Subject) -> f64, target: Target| Row {
        etcd: etcds.iter().map(pick).min_by(f64::total_cmp),
        ..row(measure, unit, pick(holdfast), target)
    };
    let rows = vec![
        compare(
            "write amplification, all nodes",
            "",
            Subject::amplification,
            Target::RatioAtMost(1.0),
        ),
        compare(
            "memory at the end",
            "MB",
            |subject| subject.last_sample().memory_mb,
            Target::RatioAtMost(1.0),
        ),
        compare(
            "memory excluding mapped files",
            "MB",
            |subject| subject.last_sample().anonymous_mb,
            Target::None,
        ),
        compare(
            "memory, last quarter relative to second quarter",
            "",
            Subject::growth,
            Target::AtMost(MAX_GROWTH_RATIO),
        ),
        compare("puts", "", |subject| subject.puts as f64, Target::None),
    ];
    let minutes = options.minutes as f64 / f64::from(SAMPLES);
    let line = |name: &str, subject: &Subject| Line {
        name: name.to_owned(),
        points: (1..)
            .zip(&subject.samples)
            .map(|(sample, usage)| (f64::from(sample) * minutes, usage.memory_mb))
            .collect(),
    };
    let theirs = etcds.iter().map(|etcd| line("etcd", etcd));
    Section {
        title: "Sustained writes".to_string(),
        note: format!(
            "One namespace is filled with {} keys. Then {CLIENTS} clients overwrite them for {} minutes in \
             synchronized bursts, at {} puts/s, on all systems concurrently. Each system retains a million \
             revisions of history. Memory is the maximum of the three nodes. The etcd column shows the \
             lowest figure of the versions measured. Command: `make bench ONLY=lasting`.",
            options.keys, options.minutes, options.rate
        ),
        rows,
        plot: Some(Plot {
            file: "benchmarks.lasting.svg",
            title: "Maximum node memory under sustained writes".to_owned(),
            x_label: "minutes",
            scale: Scale::Linear,
            y_label: "MB",
            lines: [line("Holdfast", holdfast)].into_iter().chain(theirs).collect(),
        }),
    }
}
