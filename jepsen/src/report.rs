//! The summary of a chaos run, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;

use crate::fabric::link;
use crate::outage::OutageStats;
use crate::scheduler::FaultCounts;
use crate::shape::ClusterShape;
use crate::store::{StateTransfers, Store};
use crate::verdict::{self, Evidence, Verdict, WorkloadResult};

/// Maximum number of reasons printed. The JSON summary has all of them.
const MAX_PRINTED_REASONS: usize = 20;
/// Maximum printed length of a reason.
const MAX_REASON_CHARS: usize = 400;

/// Durations of a run's phases.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    /// How long the clients ran.
    pub load: Duration,
    /// Time from healing the last fault to convergence.
    pub convergence: Duration,
}

/// Observations that are reported but do not affect the verdict.
#[derive(Debug, Clone, Default)]
pub struct RunStats {
    /// The cluster's settings, if the harness started it.
    pub shape: Option<ClusterShape>,
    /// Full state transfers to replicas.
    pub states: StateTransfers,
    /// The fabric's packet counters.
    pub packets: link::PacketCounts,
    /// Client-visible outages by kind of fault.
    pub outages: BTreeMap<String, OutageStats>,
}

/// The verdict with its reasons and the results of each workload.
#[derive(Debug, Clone, Serialize)]
pub struct Judgement {
    /// The verdict.
    pub verdict: Verdict,
    /// Why the run did not pass. Empty if it did.
    pub reasons: Vec<String>,
    /// Results by workload name.
    pub by_workload: BTreeMap<String, WorkloadResult>,
}

impl Judgement {
    /// Derives the verdict from the evidence.
    pub fn from_evidence(evidence: &Evidence) -> Judgement {
        let (verdict, reasons) = verdict::evaluate(evidence);
        Judgement {
            verdict,
            reasons,
            by_workload: evidence.workloads.clone(),
        }
    }

    /// Renders the judgement as text.
    pub fn text(&self) -> String {
        self.workloads() + &self.reasons_text()
    }

    fn workloads(&self) -> String {
        let mut text = String::new();
        for (name, result) in &self.by_workload {
            let _ = writeln!(
                text,
                "  {name:<10} {:>8} ok {:>6} failed {:>6} unknown {:>4} findings, checked in {:.1} s",
                result.ok,
                result.failed,
                result.unknown,
                result.findings.len(),
                result.check_ms as f64 / 1000.0
            );
        }
        text
    }

    fn reasons_text(&self) -> String {
        let mut text = String::new();
        for reason in self.reasons.iter().take(MAX_PRINTED_REASONS) {
            let short: String = reason.chars().take(MAX_REASON_CHARS).collect();
            let _ = writeln!(text, "  {short}");
        }
        if self.reasons.len() > MAX_PRINTED_REASONS {
            let _ = writeln!(
                text,
                "  ... and {} more",
                self.reasons.len() - MAX_PRINTED_REASONS
            );
        }
        text
    }
}

/// The summary of a run.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The verdict.
    #[serde(flatten)]
    pub judgement: Judgement,
    /// The command that reproduces the run.
    #[serde(rename = "again")]
    pub reproduce_command: String,
    /// The seed of the run.
    pub seed: u64,
    /// The cluster's settings, if the harness started it.
    pub cluster: Option<ClusterShape>,
    /// Full state transfers to replicas.
    #[serde(rename = "states")]
    pub state_transfers: StateTransfers,
    /// How long the clients ran.
    pub seconds: f64,
    /// Time from healing the last fault to convergence.
    #[serde(rename = "order_seconds")]
    pub convergence_seconds: f64,
    /// Successful operations.
    pub ok: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Faults injected.
    pub faults: u64,
    /// Fault counts by kind.
    pub by_kind: BTreeMap<String, FaultCounts>,
    /// The fabric's packet counters.
    pub packets: link::PacketCounts,
    /// Outage of the worst-affected workload after non-overlapping single-node faults, by kind of fault.
    #[serde(rename = "silences")]
    pub outages: BTreeMap<String, OutageStats>,
    /// Path of the result directory.
    pub store: String,
}

impl Report {
    /// Derives the verdict and builds the summary. `command` reproduces the run.
    pub fn new(command: &str, seed: u64, evidence: &Evidence, times: Times, stats: RunStats) -> Report {
        let sum = |field: fn(&WorkloadResult) -> u64| evidence.workloads.values().map(field).sum();
        Report {
            judgement: Judgement::from_evidence(evidence),
            reproduce_command: command.to_owned(),
            seed,
            cluster: stats.shape,
            state_transfers: stats.states,
            seconds: times.load.as_secs_f64(),
            convergence_seconds: times.convergence.as_secs_f64(),
            ok: sum(|result| result.ok),
            unknown: sum(|result| result.unknown),
            faults: evidence.faults.values().map(|count| count.injected).sum(),
            by_kind: evidence.faults.clone(),
            packets: stats.packets,
            outages: stats.outages,
            store: String::new(),
        }
    }

    /// Writes the summary to the result directory.
    pub fn save(&self, store: &Store) -> Result<()> {
        let mut saved = self.clone();
        saved.store = store.dir().display().to_string();
        store.json("summary.json", &saved)?;
        store.write("summary.txt", &saved.text())
    }

    /// A one-line summary, used as a page title.
    pub fn title(&self) -> String {
        format!(
            "{:?}: seed {}, {} successful operations, {} faults",
            self.judgement.verdict, self.seed, self.ok, self.faults
        )
    }

    /// Renders the summary as text.
    pub fn text(&self) -> String {
        let mut text = self.judgement.workloads();
        for (kind, count) in &self.by_kind {
            let _ = writeln!(
                text,
                "  {kind:<10} {:>8} injected {:>6} observed",
                count.injected, count.effective
            );
        }
        for (kind, outage) in &self.outages {
            let OutageStats {
                faults,
                p50_ms,
                p99_ms,
                max_ms,
            } = outage;
            let _ = writeln!(
                text,
                "  single-node {kind} outage: p50 {p50_ms} ms, p99 {p99_ms} ms, max {max_ms} ms, n={faults}"
            );
        }
        if let Some(shape) = &self.cluster {
            let StateTransfers { installed, fetched } = self.state_transfers;
            let _ = writeln!(
                text,
                "  {shape}; {installed} full state transfers, {fetched} of them from the repository"
            );
        }
        let _ = writeln!(
            text,
            "  {} operations in {:.0} s ({:.0}/s), {} faults, converged {:.1} s after the last, {:?}",
            self.ok,
            self.seconds,
            self.ok as f64 / self.seconds.max(0.001),
            self.faults,
            self.convergence_seconds,
            self.packets
        );
        text += &self.judgement.reasons_text();
        let _ = writeln!(
            text,
            "{:?}; reproduce with: {}",
            self.judgement.verdict, self.reproduce_command
        );
        text
    }
}
