//! Measures how long writes and reads pause after a single fault. Each round injects one fault into a
//! converged cluster while probers continuously write and read its partitions.
//!
//! ```text
//!  converged   probers start     inject    responses resume     heal           converged
//!      |-------------|-- baseline --|-- pause --|--- observe ----|--- healing ----|--|
//! ```
//!
//! Faults never overlap, so that no pause is attributed to the wrong fault.

mod fault;
mod prober;
mod round;
mod table;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use env::SystemClock;
use holdfast_client::{Client, NewNamespace};
use serde::Serialize;
use workload::random::RandomStream;

use crate::HARNESS_FAILED_STATUS;
use crate::cluster::Cluster;
use crate::common::{CommonOptions, Format};
use crate::convergence;
use crate::options::duration;
use crate::run::{FORMATION_TIMEOUT, block_on_interruptible};
use crate::shape::ClusterShape;
use crate::store::{Lines, Store};
use fault::Fault;
use prober::ProbeTiming;
use round::{Round, Sample, Testbed};
use table::Row;

/// Default total rate of puts per second over all probers. Reads are sent at the same rate in addition.
const DEFAULT_PUTS_PER_SECOND: u64 = 800;
/// Default lower bound of the interval between a prober's requests.
const MIN_INTERVAL_MS: u64 = 5;

/// Options of a recovery measurement.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  jepsen/run recovery                                  every fault 20 times, one partition
  jepsen/run recovery --partitions 64 --fault kill,cut --rounds 50

A pause is the longest gap between two acknowledged puts, or two linearizable reads, of one partition that overlaps the time
from injection to healing (for restart and move: to convergence). The baseline is the longest gap in the two seconds before
injection. Requests go to the unaffected nodes; for restart and move, to all nodes. A target that can still respond (mute,
deaf, pause, slow-disk) is read too. A read from any node that is older than a previously acknowledged put is a violation.
`nothing` is the control: the same requests without a fault. Goals, for puts and reads of every partition, whether or not
the target leads it:
  kill                           p50 at most 150 ms, p99 at most 500 ms
  cut, mute, deaf, pause, power  at most 4 s
  slow-disk                      at most 5 s; after 10 s, p99 latency at most twice the baseline
  restart, move                  at most 100 ms, and no failed request

Exit status: 0 all goals met; 1 a goal was missed or a guarantee violated; 2 a fault had no observed effect, or this
machine's baseline already exceeds the goal; 3 the harness failed.")]
pub struct Recovery {
    /// Faults to inject into a node that leads partitions.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Fault::all())]
    pub fault: Vec<Fault>,
    /// Rounds per fault.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rounds: u32,
    /// Number of partitions, excluding the meta partition.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub partitions: u32,
    /// Maximum number of partitions to write and read, half of them led by the target node. All Raft groups
    /// go through the fault regardless, so more probers only add load.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub probers: u32,
    /// Milliseconds between a prober's requests. Default: 5, or more if needed to keep the total at 800 puts
    /// and 800 reads per second.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub every: Option<u64>,
    /// Request timeout.
    #[arg(long, default_value = "1s", value_parser = duration)]
    pub deadline: Duration,
    /// Options shared by all kinds of run.
    #[command(flatten)]
    pub ground: CommonOptions,
}

/// The summary of a recovery measurement.
#[derive(Debug, Clone, Serialize)]
struct Report {
    #[serde(rename = "again")]
    reproduce_command: String,
    nodes: u64,
    partitions: u32,
    probed: u32,
    rounds: u32,
    #[serde(rename = "every_ms")]
    interval_ms: u64,
    rows: Vec<Row>,
    #[serde(flatten)]
    problems: Problems,
    store: String,
}

/// Problems that are reported in addition to the pauses.
#[derive(Debug, Clone, Default, Serialize)]
struct Problems {
    /// Violated guarantees.
    #[serde(rename = "broken")]
    violations: Vec<String>,
    /// Faults that had no observed effect.
    #[serde(rename = "unseen")]
    ineffective_faults: Vec<String>,
    /// Errors of the harness itself.
    failed: Vec<String>,
}

/// Results of the rounds so far.
#[derive(Default)]
struct RoundResults {
    samples: Vec<Sample>,
    problems: Problems,
}

/// Runs the measurement and returns the exit status. Writes a summary even if the rounds end early.
pub fn recovery(options: &Recovery) -> Result<u8> {
    let seed = options.ground.seed();
    let binary = options.ground.binary()?;
    let store = options.ground.store(seed, &options.reproduce_command(seed))?;
    let common = &options.ground;
    let shape = ClusterShape::with_defaults(&options.ground);
    let cluster = Cluster::start(common, shape, options.partitions, seed, &binary, &store, false)?;
    let mut results = RoundResults::default();
    if let Err(error) = block_on_interruptible(options.run_faults(seed, cluster, &store, &mut results)) {
        results.problems.failed.push(format!("{error:#}"));
    }
    results.problems.violations.extend(store.panics()?);
    let report = options.report(seed, &store, results);
    store.json("recovery.json", &report)?;
    store.write("summary.txt", &report.text())?;
    match options.ground.output {
        Format::Text => print!("{}", report.text()),
        Format::Json => println!("{}", serde_json::to_string_pretty(&report)?),
    }
    Ok(report.status())
}

impl Recovery {
    fn reproduce_command(&self, seed: u64) -> String {
        let faults: Vec<String> = self.fault.iter().map(|fault| fault.name()).collect();
        format!(
            "jepsen/run recovery --fault {} --rounds {} --partitions {} --probers {} --every {} --deadline {}s {}",
            faults.join(","),
            self.rounds,
            self.partitions,
            self.probers,
            self.every_ms(),
            self.deadline.as_secs(),
            self.ground.to_args(seed).join(" ")
        )
    }

    fn every_ms(&self) -> u64 {
        let shared = u64::from(self.partitions.min(self.probers)) * 1000 / DEFAULT_PUTS_PER_SECOND;
        self.every.unwrap_or_else(|| shared.max(MIN_INTERVAL_MS))
    }

    fn report(&self, seed: u64, store: &Store, results: RoundResults) -> Report {
        Report {
            reproduce_command: self.reproduce_command(seed),
            nodes: ClusterShape::with_defaults(&self.ground).nodes,
            partitions: self.partitions,
            probed: self.partitions.min(self.probers),
            rounds: self.rounds,
            interval_ms: self.every_ms(),
            rows: table::rows(&results.samples, &mut RandomStream::named(seed, "bounds")),
            problems: results.problems,
            store: store.dir().display().to_string(),
        }
    }

    async fn run_faults(
        &self,
        seed: u64,
        cluster: Cluster,
        store: &Store,
        results: &mut RoundResults,
    ) -> Result<()> {
        let mut testbed = self.prepare_testbed(seed, cluster).await?;
        let mut lines = store.lines("rounds.jsonl")?;
        for fault in &self.fault {
            let name = fault.name();
            let passed = self.rounds(&mut testbed, *fault, &mut lines, results).await;
            let passed = passed.unwrap_or_else(|error| {
                results.problems.failed.push(format!("{name}: {error:#}"));
                false
            });
            if !passed {
                let restored = testbed.reset().await;
                let more = restored.with_context(|| format!("cannot reset the cluster after {name}"))?;
                let more = more.into_iter().map(|text| format!("{name}: {text}"));
                results.problems.violations.extend(more);
            }
        }
        Ok(())
    }

    /// Runs the rounds of one fault. Stops at the first violation, because later rounds would be meaningless.
    /// Returns whether there was no violation.
    async fn rounds(
        &self,
        testbed: &mut Testbed,
        fault: Fault,
        lines: &mut Lines,
        results: &mut RoundResults,
    ) -> Result<bool> {
        let name = fault.name();
        let mut observed = 0;
        for number in 0..self.rounds {
            let round = testbed.round(fault, number).await;
            let round = round.with_context(|| format!("round {}", number + 1))?;
            self.log_round(fault, number, &round);
            for sample in &round.samples {
                lines.add(sample)?;
            }
            results.samples.extend(round.samples);
            observed += u32::from(round.evidence.is_some());
            if !round.violations.is_empty() {
                let violations = round.violations.into_iter();
                let violations = violations.map(|text| format!("{name}, round {}: {text}", number + 1));
                results.problems.violations.extend(violations);
                return Ok(false);
            }
        }
        if observed < self.rounds {
            let text = format!("{name}: effect observed in {observed} of {} rounds", self.rounds);
            results.problems.ineffective_faults.push(text);
        }
        Ok(true)
    }

    /// Waits for the cluster to converge and creates one namespace in each partition.
    async fn prepare_testbed(&self, seed: u64, mut cluster: Cluster) -> Result<Testbed> {
        let clock = Arc::new(SystemClock::default());
        convergence::form(&mut cluster, &*clock, FORMATION_TIMEOUT).await?;
        let operator = Client::new(cluster.endpoints(), holdfast_client::Options::default())?;
        let namespaces = prober::namespace_per_partition(&operator.map().await?.slots, self.partitions);
        ensure!(
            namespaces.len() == self.partitions as usize,
            "{} of {} partitions have slots",
            namespaces.len(),
            self.partitions
        );
        for (_, name) in &namespaces {
            operator.put_namespace(NewNamespace::named(name)).await?;
        }
        let mut testbed = Testbed {
            cluster,
            operator,
            namespaces,
            probers: self.probers as usize,
            timing: ProbeTiming {
                interval: Duration::from_millis(self.every_ms()),
                timeout: self.deadline,
            },
            clock,
            rng: RandomStream::named(seed, "faults"),
            convergence_timeout: self.ground.patience,
        };
        testbed.wait_converged().await.map_err(|reason| anyhow!(reason))?;
        Ok(testbed)
    }

    fn log_round(&self, fault: Fault, number: u32, round: &Round) {
        let mut text = format!(
            "jepsen: {} {} of {}, node {}",
            fault.name(),
            number + 1,
            self.rounds,
            round.node
        );
        for row in table::rows(&round.samples, &mut RandomStream::named(0, "unused")) {
            text += &format!(
                "; {} {} {}: p50 {:.0} ms, max {:.0} (baseline {:.0}, healing {:.0}), {} failed",
                row.samples,
                row.op.name(),
                row.side(),
                row.pause.p50_ms,
                row.pause.max_ms,
                row.baseline.max_ms,
                row.healing.max_ms,
                row.failures()
            );
        }
        let evidence = round.evidence.as_deref().unwrap_or("NO EFFECT OBSERVED");
        eprintln!(
            "{text}; converged after {:.1} s; {evidence}",
            round.convergence_time.as_secs_f64()
        );
    }
}

impl Report {
    fn status(&self) -> u8 {
        let missed = self.rows.iter().any(|row| !row.missed.is_empty());
        let inconclusive = self.rows.iter().any(|row| !row.inconclusive.is_empty());
        if missed || !self.problems.violations.is_empty() {
            1
        } else if !self.problems.failed.is_empty() {
            HARNESS_FAILED_STATUS
        } else if inconclusive || !self.problems.ineffective_faults.is_empty() {
            2
        } else {
            0
        }
    }

    fn text(&self) -> String {
        let mut text = format!(
            "{} controllers, {} partitions, one put and one read every {} ms in {} of them\n",
            self.nodes, self.partitions, self.interval_ms, self.probed
        );
        text += &table::text(&self.rows);
        let Problems {
            violations,
            ineffective_faults: unobserved,
            failed,
        } = &self.problems;
        for line in violations.iter().chain(failed).chain(unobserved) {
            text += &format!("  {line}\n");
        }
        let verdict = match self.status() {
            0 => "All goals met",
            1 => "Missed",
            HARNESS_FAILED_STATUS => "Failed",
            _ => "Inconclusive",
        };
        text += &format!("{verdict}; reproduce with: {}\n", self.reproduce_command);
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violation_outranks_harness_failure() {
        let status = |violations: &[&str], unobserved: &[&str], failed: &[&str]| {
            let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
            let report = Report {
                reproduce_command: String::new(),
                nodes: 3,
                partitions: 1,
                probed: 1,
                rounds: 1,
                interval_ms: 5,
                rows: Vec::new(),
                problems: Problems {
                    violations: texts(violations),
                    ineffective_faults: texts(unobserved),
                    failed: texts(failed),
                },
                store: String::new(),
            };
            let text = report.text();
            let mut problems = violations.iter().chain(unobserved).chain(failed);
            assert!(problems.all(|line| text.contains(line)), "{text}");
            report.status()
        };
        assert_eq!(status(&[], &[], &[]), 0);
        assert_eq!(status(&[], &["kill: observed in 0 of 1 rounds"], &[]), 2);
        assert_eq!(
            status(&[], &["kill: observed in 0 of 1 rounds"], &["cannot run nft"]),
            3
        );
        assert_eq!(status(&["not converged"], &[], &["cannot run nft"]), 1);
    }
}
