//! Writes results as Markdown tables and as JSON.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde::Serialize;
use serde_json::{Value, json};

use crate::Options;
use crate::measure::{largest, median};
use crate::plot::Plot;

/// The target that a result is compared with.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// No target.
    None,
    /// At most this.
    AtMost(f64),
    /// At least this.
    AtLeast(f64),
    /// At least this multiple of etcd's result.
    RatioAtLeast(f64),
    /// At most this multiple of etcd's result.
    RatioAtMost(f64),
}

/// One row of a table.
#[derive(Debug, Clone, Serialize)]
pub struct Row {
    /// What was measured.
    pub measure: String,
    /// Its unit.
    pub unit: &'static str,
    /// Holdfast's result.
    pub holdfast: f64,
    /// etcd's result, if it was measured.
    pub etcd: Option<f64>,
    /// The target for Holdfast's result.
    pub target: Target,
    /// If the results are medians, the range over the rounds: first for Holdfast, then for etcd.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub spread: Vec<Spread>,
}

/// The lowest and the highest of several measurements.
pub type Spread = (f64, f64);

/// One table.
#[derive(Debug, Clone, Serialize)]
pub struct Section {
    /// The heading, which also identifies the section to replace in the page and in the JSON file.
    pub title: String,
    /// The method and the command.
    pub note: String,
    /// The rows.
    pub rows: Vec<Row>,
    /// A chart shown below the table.
    pub plot: Option<Plot>,
}

/// Metadata of a benchmark run: date, machine and versions.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    date: String,
    machine: String,
    holdfast: String,
    etcd: String,
    rounds: usize,
}

impl Report {
    /// Collects the metadata for a run that starts now.
    pub fn new(options: &Options) -> anyhow::Result<Report> {
        let version = |program: &PathBuf| first_line(Command::new(program).arg("--version"));
        let etcds: anyhow::Result<Vec<_>> = options.etcd.iter().map(version).collect();
        Ok(Report {
            date: first_line(Command::new("date").args(["-u", "+%Y-%m-%d %H:%M UTC"]))?,
            machine: machine()?,
            holdfast: version(&options.holdfast)?,
            etcd: etcds?.join(" and ").replace("Version: ", ""),
            rounds: options.rounds,
        })
    }

    /// Prints a table and writes it to the output files, replacing only the section with the same title. A
    /// partial or aborted run therefore keeps all other results.
    pub fn write(&self, section: &Section, options: &Options) -> anyhow::Result<()> {
        let text = self.markdown(section);
        println!("{text}");
        if let Some(out) = &options.out {
            if let Some(plot) = &section.plot {
                rewrite(&out.with_file_name(plot.file), "", |_| plot.svg())?;
            }
            rewrite(out, "# Benchmarks\n", |page| {
                Ok(replace(page, &section.title, &text))
            })?;
        }
        let default_path = || options.out.as_ref().map(|out| out.with_extension("json"));
        let Some(json) = options.json.clone().or_else(default_path) else {
            return Ok(());
        };
        rewrite(&json, "[]", |contents| {
            let mut all: Vec<Value> = serde_json::from_str(contents)?;
            let mut new = json!(section);
            new["run"] = json!(self);
            match all.iter_mut().find(|old| old["title"] == new["title"]) {
                Some(old) => *old = new,
                None => all.push(new),
            }
            Ok(serde_json::to_string_pretty(&all)? + "\n")
        })
    }

    fn markdown(&self, section: &Section) -> String {
        let mut text = format!("\n## {}\n\n{}\n\n", section.title, section.note);
        let etcd = section.rows.iter().any(|row| row.etcd.is_some());
        text.push_str(if etcd {
            "| | Holdfast | etcd | ratio | target | met |\n|---|---:|---:|---:|---|---|\n"
        } else {
            "| | Holdfast | target | met |\n|---|---:|---|---|\n"
        });
        text.extend(section.rows.iter().map(|row| row.markdown(etcd)));
        let _ = write!(
            text,
            "\nMeasured {} on {}; rounds: {}; {}",
            self.date, self.machine, self.rounds, self.holdfast
        );
        if etcd {
            let _ = write!(text, "; {}", self.etcd);
        }
        text.push_str(".\n");
        if let Some(plot) = &section.plot {
            let _ = writeln!(text, "\n![{}]({})", plot.title, plot.file);
        }
        text
    }
}

/// Replaces the section with this title, or adds `section` after the other results if there is none.
fn replace(page: &str, title: &str, section: &str) -> String {
    let end = page.find("\n## Interpreting the results\n").unwrap_or(page.len());
    let found = page.split_once(&format!("\n## {title}\n"));
    let (before, rest) = found.unwrap_or(page.split_at(end));
    let after = rest.find("\n## ").map_or("", |next| &rest[next..]);
    [before, section, after].concat()
}

/// Applies `change` to a file's contents. A missing file is read as `empty`.
fn rewrite(
    path: &Path,
    empty: &str,
    change: impl FnOnce(&str) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let contents = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => empty.to_owned(),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    let changed = change(&contents).with_context(|| format!("update {}", path.display()))?;
    std::fs::write(path, changed).with_context(|| format!("write {}", path.display()))
}

/// Builds a row with only Holdfast's result.
pub fn row(measure: &str, unit: &'static str, holdfast: f64, target: Target) -> Row {
    Row {
        measure: measure.to_string(),
        unit,
        holdfast,
        etcd: None,
        target,
        spread: Vec::new(),
    }
}

/// Builds a row from the medians of Holdfast's rounds and, if there are any, of etcd's.
pub fn medians(measure: &str, unit: &'static str, ours: &[f64], etcd: &[f64], target: Target) -> Row {
    let spread = |rounds: &[f64]| (rounds.iter().copied().fold(f64::NAN, f64::min), largest(rounds));
    let several = [ours, etcd].into_iter().take_while(|rounds| rounds.len() > 1);
    Row {
        etcd: (!etcd.is_empty()).then(|| median(etcd.to_vec())),
        spread: several.map(spread).collect(),
        ..row(measure, unit, median(ours.to_vec()), target)
    }
}

impl Row {
    fn ratio(&self) -> Option<f64> {
        self.etcd.map(|etcd| self.holdfast / etcd)
    }

    /// Whether the target is met, or `None` if there is no target.
    fn meets_target(&self) -> Option<bool> {
        match self.target {
            Target::None => None,
            Target::AtMost(bound) => Some(self.holdfast <= bound),
            Target::AtLeast(bound) => Some(self.holdfast >= bound),
            Target::RatioAtLeast(bound) => self.ratio().map(|ratio| ratio >= bound),
            Target::RatioAtMost(bound) => self.ratio().map(|ratio| ratio <= bound),
        }
    }

    fn markdown(&self, etcd: bool) -> String {
        let unit = if self.unit.is_empty() || self.unit.starts_with('/') {
            self.unit.to_string()
        } else {
            format!(" {}", self.unit)
        };
        let shown = |value: f64| format!("{}{unit}", number(value));
        let target = match self.target {
            Target::None => String::new(),
            Target::AtMost(bound) => format!("at most {}", shown(bound)),
            Target::AtLeast(bound) => format!("at least {}", shown(bound)),
            Target::RatioAtLeast(bound) => format!("at least {bound} x"),
            Target::RatioAtMost(bound) => format!("at most {bound} x"),
        };
        let met = match self.meets_target() {
            None => "",
            Some(true) => "yes",
            Some(false) => "**no**",
        };
        let spread = |value: f64, system: usize| match self.spread.get(system) {
            Some((low, high)) => format!("{} ({} to {})", shown(value), number(*low), number(*high)),
            None => shown(value),
        };
        let ours = spread(self.holdfast, 0);
        if !etcd {
            return format!("| {} | {ours} | {target} | {met} |\n", self.measure);
        }
        let theirs = self.etcd.map(|etcd| spread(etcd, 1)).unwrap_or_default();
        let ratio = self
            .ratio()
            .map(|ratio| format!("{ratio:.2}"))
            .unwrap_or_default();
        format!(
            "| {} | {ours} | {theirs} | {ratio} | {target} | {met} |\n",
            self.measure
        )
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
    //! Tests of table rendering and section replacement.
    use super::*;

    fn check(holdfast: f64, etcd: Option<f64>, target: Target, met: Option<bool>, shown: &str) {
        let row = Row {
            etcd,
            ..row("m", "ms", holdfast, target)
        };
        assert_eq!(row.meets_target(), met);
        assert_eq!(row.markdown(etcd.is_some()), shown);
    }

    #[test]
    fn medians_show_their_range() {
        let both = medians("m", "ms", &[9.0, 1.0, 2.0], &[3.0, 5.0], Target::None);
        assert_eq!(
            both.markdown(true),
            "| m | 2 ms (1 to 9) | 4 ms (3 to 5) | 0.50 |  |  |\n"
        );
        let once = medians("m", "ms", &[9.0], &[], Target::None);
        assert_eq!(once.markdown(false), "| m | 9 ms |  |  |\n");
    }

    #[test]
    fn replaces_only_the_section_with_the_same_title() {
        let page = "# Page\n\n## A b\n\none\n\n## A\n\ntwo\n\n## C\n\nthree\n";
        let with = |title: &str| replace(page, title, &format!("\n## {title}\n\nnew\n"));
        assert_eq!(with("A"), page.replace("two", "new"));
        assert_eq!(with("C"), page.replace("three", "new"));
        assert_eq!(with("D"), format!("{page}\n## D\n\nnew\n"));
        let remarks = "\n## Interpreting the results\n\ntext\n";
        assert_eq!(replace(remarks, "D", "\n## D\n"), format!("\n## D\n{remarks}"));
    }

    #[test]
    fn rows_show_whether_the_target_is_met() {
        check(1.0, None, Target::None, None, "| m | 1 ms |  |  |\n");
        check(
            149.6,
            None,
            Target::AtMost(150.0),
            Some(true),
            "| m | 150 ms | at most 150 ms | yes |\n",
        );
        check(
            0.5,
            None,
            Target::AtLeast(0.7),
            Some(false),
            "| m | 0.50 ms | at least 0.70 ms | **no** |\n",
        );
        let shown = "| m | 20 ms | 10 ms | 2.00 | at least 1.8 x | yes |\n";
        check(20.0, Some(10.0), Target::RatioAtLeast(1.8), Some(true), shown);
        let shown = "| m | 9 ms | 10 ms | 0.90 | at most 0.8 x | **no** |\n";
        check(9.0, Some(10.0), Target::RatioAtMost(0.8), Some(false), shown);
        check(
            f64::NAN,
            None,
            Target::AtMost(1.0),
            Some(false),
            "| m | NaN ms | at most 1 ms | **no** |\n",
        );
    }
}
