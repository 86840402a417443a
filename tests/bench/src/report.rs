//! The results of a benchmark and their form as rows of a Markdown table.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;
use serde::{Deserialize, Deserializer, Serialize};

use crate::Options;
use crate::measure::{largest, median};

/// One row of a table.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Row {
    /// What was measured. The manual's page refers to the row by this label.
    pub measure: String,
    /// Its unit.
    pub unit: String,
    /// Holdfast's result.
    #[serde(deserialize_with = "null_as_nan")]
    pub holdfast: f64,
    /// etcd's result, if it was measured.
    pub etcd: Option<f64>,
    /// If the results are medians, the range over the rounds: first for Holdfast, then for etcd.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub spread: Vec<Spread>,
}

/// The lowest and the highest of several measurements.
pub type Spread = (f64, f64);

/// The results of one part.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Section {
    /// The heading.
    pub title: String,
    /// The method and the command.
    pub note: String,
    /// The rows.
    pub rows: Vec<Row>,
}

/// When, where and on which versions a part was measured.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Run {
    /// The start, in UTC.
    pub date: String,
    /// The CPUs, memory and operating system.
    pub machine: String,
    /// Holdfast's version and commit.
    pub holdfast: String,
    /// The versions of etcd.
    pub etcd: String,
    /// Rounds per load.
    pub rounds: usize,
}

/// The columns of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Columns {
    /// Holdfast's result.
    Holdfast,
    /// Also etcd's result, and the ratio of the two.
    WithEtcd,
}

impl Columns {
    /// The first line of such a table.
    pub fn header(self) -> &'static str {
        match self {
            Columns::Holdfast => "| | Holdfast |",
            Columns::WithEtcd => "| | Holdfast | etcd | Ratio |",
        }
    }

    /// The second line of such a table.
    pub fn alignment(self) -> &'static str {
        match self {
            Columns::Holdfast => "|---|---:|",
            Columns::WithEtcd => "|---|---:|---:|---:|",
        }
    }
}

impl Run {
    /// Describes a run that starts now.
    pub fn describe(options: &Options) -> anyhow::Result<Run> {
        let version = |program: &PathBuf| first_line(Command::new(program).arg("--version"));
        let etcds: anyhow::Result<Vec<_>> = options.etcd.iter().map(version).collect();
        Ok(Run {
            date: first_line(Command::new("date").args(["-u", "+%Y-%m-%d %H:%M UTC"]))?,
            machine: machine()?,
            holdfast: version(&options.holdfast)?,
            etcd: etcds?.join(" and ").replace("Version: ", ""),
            rounds: options.rounds,
        })
    }
}

impl Section {
    /// The heading, the method and a table of all rows.
    pub fn markdown(&self) -> String {
        let columns = if self.rows.iter().any(|row| row.etcd.is_some()) {
            Columns::WithEtcd
        } else {
            Columns::Holdfast
        };
        let mut lines = vec![
            format!("## {}\n\n{}\n", self.title, self.note),
            columns.header().to_owned(),
            columns.alignment().to_owned(),
        ];
        lines.extend(self.rows.iter().map(|row| row.markdown(columns)));
        lines.join("\n") + "\n"
    }
}

/// JSON has no NaN, so a result without samples is stored as `null`.
fn null_as_nan<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    Ok(Option::<f64>::deserialize(deserializer)?.unwrap_or(f64::NAN))
}

/// Builds a row with only Holdfast's result.
pub fn row(measure: &str, unit: &'static str, holdfast: f64) -> Row {
    Row {
        measure: measure.to_string(),
        unit: unit.to_owned(),
        holdfast,
        etcd: None,
        spread: Vec::new(),
    }
}

/// Builds a row from the medians of Holdfast's rounds and, if there are any, of etcd's.
pub fn medians(measure: &str, unit: &'static str, ours: &[f64], etcd: &[f64]) -> Row {
    let spread = |rounds: &[f64]| (rounds.iter().copied().fold(f64::NAN, f64::min), largest(rounds));
    let several = [ours, etcd].into_iter().take_while(|rounds| rounds.len() > 1);
    Row {
        etcd: (!etcd.is_empty()).then(|| median(etcd.to_vec())),
        spread: several.map(spread).collect(),
        ..row(measure, unit, median(ours.to_vec()))
    }
}

impl Row {
    /// Holdfast's result relative to etcd's.
    pub fn ratio(&self) -> Option<f64> {
        self.etcd.map(|etcd| self.holdfast / etcd)
    }

    /// The row as a line of a table.
    pub fn markdown(&self, columns: Columns) -> String {
        let mut cells = vec![self.measure.clone(), self.with_spread(self.holdfast, 0)];
        if columns == Columns::WithEtcd {
            cells.push(
                self.etcd
                    .map(|etcd| self.with_spread(etcd, 1))
                    .unwrap_or_default(),
            );
            cells.push(
                self.ratio()
                    .map(|ratio| format!("{ratio:.2}"))
                    .unwrap_or_default(),
            );
        }
        format!("| {} |", cells.join(" | "))
    }

    /// A value with its unit and, if there were several rounds, the range of this system's rounds.
    fn with_spread(&self, value: f64, system: usize) -> String {
        let unit = match self.unit.as_str() {
            "x" => "×".to_owned(),
            unit if unit.starts_with(char::is_alphabetic) => format!(" {unit}"),
            unit => unit.to_owned(),
        };
        match self.spread.get(system) {
            Some((low, high)) => format!("{}{unit} ({}–{})", number(value), number(*low), number(*high)),
            None => format!("{}{unit}", number(value)),
        }
    }
}

/// Formats a number with about three significant digits.
fn number(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 || value.fract() == 0.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

fn machine() -> anyhow::Result<String> {
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info
        .lines()
        .find(|line| line.starts_with("model name"))
        .and_then(|line| line.split(": ").nth(1));
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kilobytes = memory
        .lines()
        .next()
        .and_then(|line| line.split_whitespace().nth(1)?.parse::<f64>().ok());
    let system = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let name = system
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))
        .unwrap_or("unknown")
        .trim_matches('"');
    let kernel = first_line(Command::new("uname").arg("-r"))?;
    let gigabytes = kilobytes.unwrap_or(0.0) / 1e6;
    Ok(format!(
        "{cpus} cores ({}), {gigabytes:.0} GB, {name}, Linux {kernel}",
        model.unwrap_or("unknown")
    ))
}

fn first_line(command: &mut Command) -> anyhow::Result<String> {
    let output = command
        .output()
        .with_context(|| format!("run {:?}", command.get_program()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().next().unwrap_or("").trim().to_string())
}

#[cfg(test)]
mod tests {
    //! Tests of table rendering.
    use super::*;

    #[test]
    fn medians_show_their_range() {
        let both = medians("m", "ms", &[9.0, 1.0, 2.0], &[3.0, 5.0]);
        assert_eq!(
            both.markdown(Columns::WithEtcd),
            "| m | 2 ms (1–9) | 4 ms (3–5) | 0.50 |"
        );
        let once = medians("m", "/s", &[9.0], &[]);
        assert_eq!(once.markdown(Columns::Holdfast), "| m | 9/s |");
    }

    #[test]
    fn a_result_without_samples_can_be_read_back() {
        let json = serde_json::to_string(&row("m", "", f64::NAN)).unwrap();
        assert!(serde_json::from_str::<Row>(&json).unwrap().holdfast.is_nan());
    }
}
