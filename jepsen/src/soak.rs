//! Soak tests: a long chaos test split into slices. Each slice is a separate run with a new cluster and the
//! next seed, which keeps histories short enough to check and localizes failures.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::Value;

use crate::options::{Options, duration};

/// Required number of faults with an observed effect per hour.
const MIN_FAULTS_PER_HOUR: f64 = 300.0;
/// Required number of successful operations per hour.
const MIN_OPERATIONS_PER_HOUR: f64 = 500_000.0;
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
    worst: u8,
    failed: Vec<String>,
    kinds: BTreeMap<String, u64>,
}

/// Runs the slices. Returns their worst exit status, or 2 if they passed with too few faults or operations.
pub fn soak(soak: &Soak, first_seed: u64) -> Result<u8> {
    ensure!(!soak.slice.is_zero(), "--slice must be greater than zero");
    let slices = soak.run.time.as_secs().div_ceil(soak.slice.as_secs()).max(1);
    let mut totals = SoakTotals::default();
    for slice in 0..slices {
        let seed = first_seed + slice;
        eprintln!("jepsen: slice {} of {slices}, seed {seed}", slice + 1);
        let (status, report) = run_slice(soak, seed)?;
        totals.add(seed, status, &report);
        eprintln!("jepsen: {}", totals.text());
    }
    let hours = totals.seconds / HOUR_S;
    let insufficient = (totals.observed_faults as f64) < MIN_FAULTS_PER_HOUR * hours
        || (totals.operations as f64) < MIN_OPERATIONS_PER_HOUR * hours;
    println!("{}", totals.text());
    for line in &totals.failed {
        println!("  {line}");
    }
    if insufficient {
        println!(
            "  inconclusive: {MIN_FAULTS_PER_HOUR} observed faults and {MIN_OPERATIONS_PER_HOUR} operations per hour are required"
        );
    }
    Ok(match totals.worst {
        0 if insufficient => 2,
        worst => worst,
    })
}

fn run_slice(soak: &Soak, seed: u64) -> Result<(u8, Value)> {
    let program = std::env::current_exe().context("cannot locate the current executable")?;
    let args = soak.run.to_args(soak.slice, seed);
    let output = Command::new(program)
        .arg("run")
        .args(&args)
        .args(["-o", "json"])
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run a slice")?;
    let status = output
        .status
        .code()
        .and_then(|code| u8::try_from(code).ok())
        .unwrap_or(3);
    Ok((status, serde_json::from_slice(&output.stdout).unwrap_or_default()))
}

impl SoakTotals {
    fn add(&mut self, seed: u64, status: u8, report: &Value) {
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
             slices by cluster size {:?}, {} failed",
            self.seconds,
            self.operations,
            self.operations as f64 / self.seconds.max(0.001),
            self.faults,
            self.kinds,
            self.observed_faults,
            self.states,
            self.nodes,
            self.failed.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_slice_decides() {
        for (statuses, worst) in [(&[0, 2, 3][..], 3), (&[3, 1, 0], 1), (&[0, 0], 0), (&[2, 0], 2)] {
            let mut totals = SoakTotals::default();
            for status in statuses {
                let report = serde_json::json!({
                    "seconds": 10.0, "ok": 100, "faults": 2, "cluster": { "nodes": 5 },
                    "by_kind": { "kill": { "begun": 2, "seen": 1 } },
                });
                totals.add(1, *status, &report);
            }
            assert_eq!(totals.worst, worst, "{statuses:?}");
            assert_eq!(totals.kinds["kill"], 2 * statuses.len() as u64);
            assert_eq!(totals.observed_faults, statuses.len() as u64);
            assert_eq!(totals.nodes, BTreeMap::from([(5, statuses.len() as u64)]));
        }
    }
}
