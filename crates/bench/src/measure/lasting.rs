//! What puts leave behind when they go on and on: bytes written to disks for each byte that was put, and memory.

use std::time::Duration;

use futures::future::try_join_all;

use super::snapshots::unschedule;
use super::{each, largest, median};
use crate::load::{self, Load, Operation, Timing, VALUE_BYTES, key};
use crate::plot::{Line, Plot, Scale};
use crate::report::{Row, Section, Target, row};
use crate::system::{Kind, System};
use crate::{Options, process, profile, say};

const CLIENTS: usize = 64;
/// Partitions of the cluster: what `make run` starts. One of them is written to.
const PARTITIONS: u32 = 16;
/// How often is looked what is kept.
const LOOKS: u32 = 20;
/// Memory late, of that early: what is more than noise has not stopped growing.
const FLAT: f64 = 1.1;

/// A system that is written to, and what was seen of it.
struct Written {
    system: System,
    /// That it has acknowledged.
    puts: u64,
    /// What its nodes had written before the first put.
    disk_bytes_before: f64,
    looks: Vec<Look>,
}

/// Of the largest node.
#[derive(Debug, Clone, Copy)]
struct Look {
    /// Resident, files that are mapped included.
    memory_mb: f64,
    /// Without those.
    own_mb: f64,
    /// Written by all nodes since the first put.
    disk_bytes: f64,
}

/// Gives all systems the same keys, then the same puts at the same time: so they hold the same at the end.
pub async fn run(options: &Options) -> anyhow::Result<Section> {
    let length = Duration::from_secs(60 * options.minutes);
    say(format!(
        "lasting: puts to {} keys for {} minutes",
        options.keys, options.minutes
    ));
    let ours = Kind::Holdfast {
        partitions: PARTITIONS,
    };
    let mut all = Vec::new();
    for kind in [ours].into_iter().chain(options.etcds()) {
        all.push(Written::start(options, kind).await?);
    }
    // etcd keeps no copies elsewhere either.
    unschedule(&all[0].system).await?;
    let load = Load {
        keys: options.keys,
        timing: Timing::Bursts(f64::from(options.rate)),
        ..Load::of(Operation::Put, CLIENTS)
    };
    for look in 1..=LOOKS {
        let folder = options.profile.as_deref().filter(|_| look == LOOKS);
        let recording = profile::record(folder, "lasting puts", &all[0].system.pids, length / LOOKS)?;
        try_join_all(all.iter_mut().map(|written| written.go_on(&load, length / LOOKS))).await?;
        profile::finish(recording)?;
        say(format!(
            "  {look} of {LOOKS}: memory {:.0?} MB, {:.1?} bytes written for each put; ours first",
            each(&all, |written| written.end().memory_mb),
            each(&all, Written::amplification),
        ));
    }
    Ok(section(options, &all[0], &all[1..]))
}

impl Written {
    async fn start(options: &Options, kind: Kind) -> anyhow::Result<Written> {
        let system = System::start(options, kind).await?;
        load::fill(&system.endpoints, options.keys).await?;
        Ok(Written {
            disk_bytes_before: disk_bytes(&system)?,
            system,
            puts: 0,
            looks: Vec::new(),
        })
    }

    async fn go_on(&mut self, load: &Load, length: Duration) -> anyhow::Result<()> {
        self.puts += load::run(&self.system.endpoints, load, length).await?.answers;
        let of_each = |bytes: fn(u32) -> anyhow::Result<u64>| {
            let nodes = self.system.pids.iter();
            let found: anyhow::Result<Vec<f64>> = nodes
                .map(|pid| bytes(*pid).map(|bytes| bytes as f64 / 1e6))
                .collect();
            found.map(|found| largest(&found))
        };
        self.looks.push(Look {
            memory_mb: of_each(process::resident_bytes)?,
            own_mb: of_each(process::own_bytes)?,
            disk_bytes: disk_bytes(&self.system)? - self.disk_bytes_before,
        });
        Ok(())
    }

    /// What all nodes have written for each byte that was put.
    fn amplification(&self) -> f64 {
        self.end().disk_bytes / (self.puts as f64 * (key(0).len() + VALUE_BYTES) as f64)
    }

    fn end(&self) -> Look {
        *self.looks.last().expect("it was looked at")
    }

    /// Memory in the last quarter of the time, of that in the second. Buffers fill and empty: a single look says little.
    fn growth(&self) -> f64 {
        let quarters = self.looks.chunks(self.looks.len() / 4);
        let quarters: Vec<f64> = quarters
            .map(|looks| median(each(looks, |look| look.memory_mb)))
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

fn section(options: &Options, holdfast: &Written, etcds: &[Written]) -> Section {
    let of = |measure: &str, unit: &'static str, pick: fn(&Written) -> f64, target: Target| Row {
        etcd: etcds.iter().map(pick).min_by(f64::total_cmp),
        ..row(measure, unit, pick(holdfast), target)
    };
    let rows = vec![
        of(
            "bytes written to all disks, for each byte put",
            "",
            Written::amplification,
            Target::RatioAtMost(1.0),
        ),
        of(
            "memory at the end",
            "MB",
            |of| of.end().memory_mb,
            Target::RatioAtMost(1.0),
        ),
        of(
            "of it, without mapped files",
            "MB",
            |of| of.end().own_mb,
            Target::None,
        ),
        of(
            "memory in the last quarter of the time, of that in the second",
            "",
            Written::growth,
            Target::AtMost(FLAT),
        ),
        of("puts", "", |of| of.puts as f64, Target::None),
    ];
    let minutes = options.minutes as f64 / f64::from(LOOKS);
    let line = |name: &str, written: &Written| Line {
        name: name.to_owned(),
        points: (1..)
            .zip(&written.looks)
            .map(|(look, seen)| (f64::from(look) * minutes, seen.memory_mb))
            .collect(),
    };
    let theirs = etcds.iter().map(|etcd| line("etcd", etcd));
    Section {
        title: "Puts that go on and on".to_string(),
        note: format!(
            "{} keys of one key space are written; then {CLIENTS} clients put to them for {} minutes, all at once, {} puts a second, on all \
             systems at the same time. All keep a million revisions of history. Memory is that of the largest of three nodes. Of \
             several etcds each figure is the lowest.",
            options.keys, options.minutes, options.rate
        ),
        rows,
        plot: Some(Plot {
            file: "benchmarks.lasting.svg",
            title: "Memory of the largest node while puts go on".to_owned(),
            across: "minutes",
            scale: Scale::Even,
            up: "MB",
            lines: [line("Holdfast", holdfast)].into_iter().chain(theirs).collect(),
        }),
    }
}
