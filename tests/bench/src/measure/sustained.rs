//! Write amplification and memory use under sustained writes, compared with etcd.

use std::time::Duration;

use futures::future::try_join_all;

use super::snapshots::unschedule;
use super::{each, largest, median};
use crate::load::{self, Load, Operation, Timing, VALUE_BYTES, key};
use crate::report::{Section, medians};
use crate::system::{DEFAULT_CLUSTER, Kind, System};
use crate::{Options, process, profile, progress};

const CLIENTS: usize = 64;
/// Number of resource samples over the run.
const SAMPLES: u32 = 20;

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
    let all = write_to_both(options).await?;
    let compare =
        |measure, unit, pick: fn(&Subject) -> f64| medians(measure, unit, &[pick(&all[0])], &[pick(&all[1])]);
    let memory = |subject: &Subject| subject.last_sample().memory_mb;
    let anonymous = |subject: &Subject| subject.last_sample().anonymous_mb;
    #[rustfmt::skip]
    let rows = vec![
        compare("bytes written per byte put", "", Subject::amplification),
        compare("memory under sustained writes", "MB", memory),
        compare("memory excluding mapped files", "MB", anonymous),
        compare("memory, last quarter relative to second quarter", "", Subject::growth),
        compare("puts", "", |subject| subject.puts as f64),
    ];
    Ok(Section {
        title: "Sustained writes".to_owned(),
        note: format!(
            "One namespace is filled with {} keys. Then {CLIENTS} clients overwrite them for {} minutes in \
             synchronized bursts, at {} puts/s, on Holdfast and the first etcd concurrently. Each retains a million \
             revisions of history. Bytes are those that all three nodes write to disk, and memory is the maximum of \
             the nodes at the end. Command: `make bench ONLY=amplification`.",
            options.keys, options.minutes, options.rate
        ),
        rows,
    })
}

/// Fills Holdfast and etcd with the same keys and then writes to them concurrently at the same rate, so that they
/// end with the same amount of data. Two cores cannot sustain the default rate on a third cluster.
async fn write_to_both(options: &Options) -> anyhow::Result<Vec<Subject>> {
    let minutes = options.minutes;
    let length = Duration::from_secs(60 * minutes);
    progress(format!("puts to {} keys for {minutes} minutes", options.keys));
    let mut all = Vec::new();
    for kind in [DEFAULT_CLUSTER, Kind::Etcd { which: 0 }] {
        all.push(Subject::start(options, kind).await?);
    }
    // Disable scheduled snapshots, because etcd writes no backups either.
    unschedule(&all[0].system).await?;
    let load = Load {
        keys: options.keys,
        timing: Timing::Bursts(f64::from(options.rate)),
        ..Load::closed_loop(Operation::Put, CLIENTS)
    };
    for sample in 1..=SAMPLES {
        let profile_dir = options.profile.as_deref().filter(|_| sample == SAMPLES);
        let recording = profile::record(
            profile_dir,
            "sustained puts",
            &all[0].system.pids,
            length / SAMPLES,
        )?;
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
