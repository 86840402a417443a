//! Soak tests: a long chaos test split into slices. Each slice is a separate run with a new cluster and the
//! next seed, which keeps histories short enough to check and localizes failures.
//!
//! The requested time sets how many faults and operations the test must have. A slow machine runs further slices
//! until it has them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use serde_json::Value;

use crate::attempt::{self, Attempts};
use crate::common::Format;
use crate::options::{Options, duration};

/// Required number of faults with an observed effect per requested hour.
const MIN_FAULTS_PER_HOUR: f64 = 300.0;
/// Required number of successful operations per requested hour.
const MIN_OPERATIONS_PER_HOUR: f64 = 500_000.0;
/// How many times the planned number of slices may run to meet these requirements.
const SLICES_FACTOR_MAX: u64 = 2;
const HOUR_S: f64 = 3600.0;

/// Options of a soak test.
#[derive(Debug, Clone, Args)]
pub struct Soak {
    /// Duration of each slice.
    #[arg(long, default_value = "5m", value_parser = duration)]
    pub slice: Duration,
    /// Options of each slice, except that --time is the total duration.
    #[command(flatten)]
    pub run: Options,
}

#[derive(Default)]
struct SoakTotals {
    seconds: f64,
    operations: u64,
    faults: u64,
    /// Faults with an observed effect. Only these count towards the requirement.
    observed_faults: u64,
    /// Full state transfers to replicas.
    states: u64,
    /// Number of slices by cluster size.
    nodes: BTreeMap<u64, u64>,
    /// Attempts that exercised too little and were repeated.
    repeated: usize,
    worst: u8,
    failed: Vec<String>,
    kinds: BTreeMap<String, u64>,
}

/// Runs the slices. Returns their worst exit status, or 2 if they passed with too few faults or operations.
pub fn soak(soak: &Soak, first_seed: u64) -> Result<u8> {
    ensure!(!soak.slice.is_zero(), "--slice must be greater than zero");
    run_slices(soak.run.time, soak.slice, first_seed, |seed| {
        attempt::run(&soak.run, soak.slice, seed, Format::Json)
    })
}

fn run_slices(
    time: Duration,
    slice_time: Duration,
    first_seed: u64,
    mut run_slice: impl FnMut(u64) -> Result<Attempts>,
) -> Result<u8> {
    let planned = time.as_secs().div_ceil(slice_time.as_secs()).max(1);
    let mut totals = SoakTotals::default();
    for slice in 0..planned * SLICES_FACTOR_MAX {
        if slice >= planned && (totals.worst != 0 || totals.suffice_for(time)) {
            break;
        }
        let seed = first_seed + slice;
        eprintln!("jepsen: slice {} ({planned} are planned), seed {seed}", slice + 1);
        totals.add(seed, &run_slice(seed)?);
        eprintln!("jepsen: {}", totals.text());
    }
    let insufficient = !totals.suffice_for(time);
    println!("{}", totals.text());
    for line in &totals.failed {
        println!("  {line}");
    }
    if insufficient {
        println!(
            "  inconclusive: {MIN_FAULTS_PER_HOUR} observed faults and {MIN_OPERATIONS_PER_HOUR} operations per hour of --time are required"
        );
    }
    Ok(match totals.worst {
        0 if insufficient => 2,
        worst => worst,
    })
}

impl SoakTotals {
    fn suffice_for(&self, time: Duration) -> bool {
        let hours = time.as_secs_f64() / HOUR_S;
        self.observed_faults as f64 >= MIN_FAULTS_PER_HOUR * hours
            && self.operations as f64 >= MIN_OPERATIONS_PER_HOUR * hours
    }

    /// Counts a slice's last attempt.
    fn add(&mut self, seed: u64, attempts: &Attempts) {
        let status = attempts.last.status;
        let report: Value = serde_json::from_str(&attempts.last.summary).unwrap_or_default();
        self.repeated += attempts.repeated;
        self.seconds += report["seconds"].as_f64().unwrap_or_default();
        self.operations += report["ok"].as_u64().unwrap_or_default();
        self.faults += report["faults"].as_u64().unwrap_or_default();
        self.states += report["states"]["installed"].as_u64().unwrap_or_default();
        if let Some(nodes) = report["cluster"]["nodes"].as_u64() {
            *self.nodes.entry(nodes).or_default() += 1;
        }
        for (kind, count) in report["by_kind"].as_object().into_iter().flatten() {
            *self.kinds.entry(kind.clone()).or_default() += count["begun"].as_u64().unwrap_or_default();
            self.observed_faults += count["seen"].as_u64().unwrap_or_default();
        }
        // A violation outranks a harness failure, which outranks an inconclusive run.
        let weight = |status: u8| [0, 3, 1, 2][usize::from(status.min(3))];
        if weight(status) > weight(self.worst) {
            self.worst = status;
        }
        if status != 0 {
            let reason = report["reasons"][0].as_str().unwrap_or("no report");
            let command = report["again"].as_str().unwrap_or_default();
            let short: String = reason.chars().take(300).collect();
            self.failed.push(format!(
                "seed {seed}: status {status}: {short}; reproduce with: {command}"
            ));
        }
    }

    fn text(&self) -> String {
        format!(
            "{:.0} s of load, {} operations ({:.0}/s), {} faults {:?}, {} observed, {} full state transfers, \
             slices by cluster size {:?}, {} repeated, {} failed",
            self.seconds,
            self.operations,
            self.operations as f64 / self.seconds.max(0.001),
            self.faults,
            self.kinds,
            self.observed_faults,
            self.states,
            self.nodes,
            self.repeated,
            self.failed.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attempt::Attempt;

    fn slice(status: u8, operations: u64) -> Attempts {
        let report = serde_json::json!({
            "seconds": 10.0, "ok": operations, "faults": 200, "cluster": { "nodes": 5 },
            "by_kind": { "kill": { "begun": 200, "seen": 100 } },
        });
        Attempts {
            repeated: 0,
            last: Attempt {
                status,
                summary: report.to_string(),
            },
        }
    }

    #[test]
    fn the_worst_slice_decides() {
        for (statuses, worst) in [(&[0, 2, 3][..], 3), (&[3, 1, 0], 1), (&[0, 0], 0), (&[2, 0], 2)] {
            let mut totals = SoakTotals::default();
            for status in statuses {
                totals.add(1, &slice(*status, 100));
            }
            let count = statuses.len() as u64;
            assert_eq!(totals.worst, worst, "{statuses:?}");
            assert_eq!(totals.kinds["kill"], 200 * count);
            assert_eq!(totals.observed_faults, 100 * count);
            assert_eq!(totals.nodes, BTreeMap::from([(5, count)]));
        }
    }

    #[test]
    fn a_slow_machine_runs_a_bounded_number_of_further_slices() {
        let hour = Duration::from_secs(3600);
        // The status and the operations of each slice, then the final status and the number of slices.
        for (status, operations, expected) in [
            (0, 125_000, (0, 4)),
            (0, 100_000, (0, 5)),
            (0, 1000, (2, 8)),
            (1, 1000, (1, 4)),
        ] {
            let mut slices = 0;
            let result = run_slices(hour, hour / 4, 1, |_| {
                slices += 1;
                Ok(slice(status, operations))
            });
            assert_eq!((result.expect("soak"), slices), expected);
        }
    }
}
