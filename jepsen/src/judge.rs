//! Checks the histories of a run, either right after it or later from its result directory. That directory
//! holds all the evidence, so checking again gives the same verdict.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use checker::page::{Background, Band};
use clap::Args;
use env::{Clock, SystemClock};
use serde::de::DeserializeOwned;
use workload::{Finding, Workload, artifacts};

use crate::common::Format;
use crate::leaders::LeaderPeriod;
use crate::outage;
use crate::page;
use crate::report::Judgement;
use crate::scheduler::Fault;
use crate::verdict::{Evidence, Verdict, WorkloadResult};

/// Subdirectory of a run that holds the histories.
pub const HISTORIES: &str = "histories";
/// File with the evidence that is not part of any history.
pub const EVIDENCE: &str = "evidence.json";
/// File with the observed leaders.
pub const LEADERS: &str = "leaders.jsonl";
/// File that maps each workload to its partition.
pub const PARTITIONS: &str = "partitions.json";
/// File with the injected faults.
pub const FAULTS: &str = "faults.jsonl";

/// A workload whose history has been checked.
pub struct CheckedWorkload {
    /// The workload.
    pub workload: Arc<dyn Workload>,
    /// The checker's findings.
    pub findings: Vec<Finding>,
    check_ms: u64,
}

impl CheckedWorkload {
    /// Checks a workload's history.
    pub fn check(workload: Arc<dyn Workload>, clock: &dyn Clock) -> CheckedWorkload {
        let from = clock.now();
        let findings = workload.recorder().check();
        CheckedWorkload {
            workload,
            findings,
            check_ms: (clock.now() - from).as_millis() as u64,
        }
    }

    /// Summarizes the result for the verdict.
    pub fn summary(&self) -> WorkloadResult {
        let tally = self.workload.recorder().tally();
        WorkloadResult {
            ok: tally.ok,
            failed: tally.failed,
            unknown: tally.unknown,
            findings: self.findings.iter().map(|finding| finding.text.clone()).collect(),
            check_ms: self.check_ms,
        }
    }
}

/// Summarizes the results of all workloads, by name.
pub fn summarize_workloads(checked: &[CheckedWorkload]) -> BTreeMap<String, WorkloadResult> {
    let all = checked.iter();
    all.map(|checked| (checked.workload.name().to_owned(), checked.summary()))
        .collect()
}

/// Sorted response times of a workload's operations, in nanoseconds.
pub fn response_times_ns(workload: &dyn Workload) -> Result<Vec<u64>> {
    let lines = workload.recorder().to_json_lines(workload.name());
    Ok(outage::response_times_ns(
        &lines.context("cannot encode a history")?,
    ))
}

/// The faults and leaders that are drawn behind the operations on a timeline page.
#[derive(Debug, Default)]
pub struct Timeline {
    /// The injected faults.
    pub faults: Vec<Fault>,
    /// The observed leaders.
    pub leaders: Vec<LeaderPeriod>,
    /// The partition that each workload uses.
    pub partitions: BTreeMap<String, u32>,
}

impl Timeline {
    /// Loads the timeline of a saved run. Missing files are treated as empty.
    fn load(dir: &Path) -> Result<Timeline> {
        Ok(Timeline {
            faults: read_json_lines(&dir.join(FAULTS))?,
            leaders: read_json_lines(&dir.join(LEADERS))?,
            partitions: read_json(&dir.join(PARTITIONS))?.unwrap_or_default(),
        })
    }

    fn background(&self, workload: &str) -> Background {
        let partition = self.partitions.get(workload);
        let leaders = self
            .leaders
            .iter()
            .filter(|period| Some(&period.partition) == partition);
        Background {
            faults: self.faults.iter().map(band).collect(),
            leaders: leaders.map(LeaderPeriod::band).collect(),
        }
    }
}

fn band(fault: &Fault) -> Band {
    Band {
        from_ns: fault.from_ms * 1_000_000,
        to_ns: fault.to_ms * 1_000_000,
        text: fault.text.clone(),
    }
}

/// Renders the overview page of a run, and a page for each key with a finding.
pub fn draw(dir: &Path, title: &str, checked: &[CheckedWorkload], timeline: &Timeline) -> Result<()> {
    let pages = dir.join("pages");
    std::fs::create_dir_all(&pages).with_context(|| format!("cannot create {}", pages.display()))?;
    let mut all = BTreeMap::new();
    for checked in checked {
        let name = checked.workload.name();
        all.insert(name.to_owned(), response_times_ns(&*checked.workload)?);
        artifacts::draw(&pages, &*checked.workload, &checked.findings, &|_| {
            timeline.background(name)
        })
        .with_context(|| format!("cannot render the findings of {name}"))?;
    }
    let overview = page::overview(&all, &timeline.faults, title);
    std::fs::write(pages.join("overview.html"), overview).context("cannot write the overview")
}

/// Checks saved histories again.
#[derive(Debug, Clone, Args)]
pub struct Recheck {
    /// Result directories of runs, or history files (NAME.jsonl, NAME.edn).
    #[arg(required = true)]
    paths: Vec<PathBuf>,
    /// Also regenerate the HTML pages of each directory.
    #[arg(long)]
    pages: bool,
    /// How to print the verdicts.
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

impl Recheck {
    /// Checks each path and prints its verdict. Returns the exit status of the worst verdict.
    pub fn run(&self) -> Result<u8> {
        let mut worst = Verdict::Passed;
        for path in &self.paths {
            let judgement = check_saved(path, self.pages)?;
            match self.output {
                Format::Text => println!("{}{:?}: {}", judgement.text(), judgement.verdict, path.display()),
                Format::Json => println!("{}", serde_json::to_string_pretty(&judgement)?),
            }
            worst = worst.max(judgement.verdict);
        }
        Ok(worst.status())
    }
}

/// Checks a saved result directory or history file.
fn check_saved(path: &Path, pages: bool) -> Result<Judgement> {
    let clock = SystemClock::default();
    let mut checked = Vec::new();
    for file in histories(path)? {
        let workload = artifacts::load(&file).map_err(|text| anyhow!(text))?;
        checked.push(CheckedWorkload::check(workload, &clock));
    }
    ensure!(!checked.is_empty(), "{}: no history found", path.display());
    let saved: Option<Evidence> = read_json(&path.join(EVIDENCE))?;
    let mut evidence = saved.unwrap_or_default();
    let judged = summarize_workloads(&checked);
    for name in evidence.workloads.keys() {
        let present = judged.contains_key(name);
        ensure!(present, "{}: the history of {name} is missing", path.display());
    }
    evidence.workloads = judged;
    let judgement = Judgement::from_evidence(&evidence);
    if pages && path.is_dir() {
        let title = format!("{:?}: {}", judgement.verdict, path.display());
        draw(path, &title, &checked, &Timeline::load(path)?)?;
    }
    Ok(judgement)
}

/// Lists the histories in a result directory of this harness or of the simulator. A file stands for itself.
fn histories(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let subdir = path.join(HISTORIES);
    let dir = if subdir.is_dir() { &subdir } else { path };
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let file = entry
            .with_context(|| format!("cannot list {}", dir.display()))?
            .path();
        // The EDN files are copies of the same histories.
        let is_history = file
            .file_name()
            .is_none_or(|name| name != FAULTS && name != LEADERS);
        if is_history && file.extension().is_some_and(|it| it == "jsonl") {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

/// Reads a JSON file, or returns `None` if it does not exist.
fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    if !path.is_file() {
        return Ok(None);
    }
    let text = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let read = serde_json::from_slice(&text);
    read.with_context(|| format!("cannot read {}", path.display()))
        .map(Some)
}

/// Reads a JSON Lines file, or returns no items if it does not exist.
fn read_json_lines<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>> {
    if !path.is_file() {
        return Ok(Vec::new());
    }
    let error_context = || format!("cannot read {}", path.display());
    let file = BufReader::new(File::open(path).with_context(error_context)?);
    let read = (1..).zip(file.lines()).map(|(number, line)| {
        serde_json::from_str(&line.with_context(error_context)?)
            .with_context(|| format!("{}: line {number}", path.display()))
    });
    read.collect()
}

#[cfg(test)]
mod tests;
