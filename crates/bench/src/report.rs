//! The table for people, and the file for programs.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde::Serialize;
use serde_json::{Value, json};

use crate::Options;
use crate::measure::{largest, median};
use crate::plot::Plot;

/// What a number is held against.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// Nothing.
    None,
    /// At most this.
    AtMost(f64),
    /// At least this.
    AtLeast(f64),
    /// At least so many times etcd's.
    RatioAtLeast(f64),
    /// At most so many times etcd's.
    RatioAtMost(f64),
}

/// One line of the table.
#[derive(Debug, Clone, Serialize)]
pub struct Row {
    /// What was measured.
    pub measure: String,
    /// Its unit.
    pub unit: &'static str,
    /// Ours.
    pub holdfast: f64,
    /// Theirs, where there is one.
    pub etcd: Option<f64>,
    /// What it is held against.
    pub target: Target,
    /// How far the turns were apart of which these are the medians: ours, then theirs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub spread: Vec<Spread>,
}

/// The lowest and the highest of several measurements.
pub type Spread = (f64, f64);

/// One table.
#[derive(Debug, Clone, Serialize)]
pub struct Section {
    /// Its heading.
    pub title: String,
    /// How it was measured.
    pub note: String,
    /// Its lines.
    pub rows: Vec<Row>,
    /// Drawn below it.
    pub plot: Option<Plot>,
}

/// Where and when something was measured, and what.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    date: String,
    machine: String,
    holdfast: String,
    etcd: String,
    rounds: usize,
}

impl Report {
    /// Of a run that begins now.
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

    /// Prints a table, and puts it into the files that were asked for, in the place of the one with its title. So a run of some
    /// parts, or one that breaks off, loses nothing.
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
        let beside = || options.out.as_ref().map(|out| out.with_extension("json"));
        let Some(json) = options.json.clone().or_else(beside) else {
            return Ok(());
        };
        rewrite(&json, "[]", |known| {
            let mut all: Vec<Value> = serde_json::from_str(known)?;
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
            "\nRun of {}: {}; rounds: {}",
            self.date, self.machine, self.rounds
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

/// The page with `section` in the place of the one of that title, or else at its end.
fn replace(page: &str, title: &str, section: &str) -> String {
    let (before, rest) = page.split_once(&format!("\n## {title}\n")).unwrap_or((page, ""));
    let after = rest.find("\n## ").map_or("", |next| &rest[next..]);
    [before, section, after].concat()
}

/// Changes a file, which counts as `empty` if it is not there.
fn rewrite(
    path: &Path,
    empty: &str,
    change: impl FnOnce(&str) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let known = match std::fs::read_to_string(path) {
        Err(none) if none.kind() == std::io::ErrorKind::NotFound => empty.to_owned(),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    let changed = change(&known).with_context(|| format!("change {}", path.display()))?;
    std::fs::write(path, changed).with_context(|| format!("write {}", path.display()))
}

/// A row of ours alone.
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

/// A row of the median of several turns of ours, and of etcd's if it had any.
pub fn medians(measure: &str, unit: &'static str, ours: &[f64], etcd: &[f64], target: Target) -> Row {
    let spread = |turns: &[f64]| (turns.iter().copied().fold(f64::NAN, f64::min), largest(turns));
    let several = [ours, etcd].into_iter().take_while(|turns| turns.len() > 1);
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

    /// Whether the target is met; nothing where there is none.
    fn met(&self) -> Option<bool> {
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
        let met = match self.met() {
            None => "",
            Some(true) => "yes",
            Some(false) => "**no**",
        };
        let spread = |value: f64, whose: usize| match self.spread.get(whose) {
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

/// Three digits that matter, no more.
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
    //! What a row says of its target.
    use super::*;

    fn check(holdfast: f64, etcd: Option<f64>, target: Target, met: Option<bool>, shown: &str) {
        let row = Row {
            etcd,
            ..row("m", "ms", holdfast, target)
        };
        assert_eq!(row.met(), met);
        assert_eq!(row.markdown(etcd.is_some()), shown);
    }

    #[test]
    fn medians_come_with_their_spread() {
        let both = medians("m", "ms", &[9.0, 1.0, 2.0], &[3.0, 5.0], Target::None);
        assert_eq!(
            both.markdown(true),
            "| m | 2 ms (1 to 9) | 4 ms (3 to 5) | 0.50 |  |  |\n"
        );
        let once = medians("m", "ms", &[9.0], &[], Target::None);
        assert_eq!(once.markdown(false), "| m | 9 ms |  |  |\n");
    }

    #[test]
    fn a_section_replaces_its_namesake_and_nothing_else() {
        let page = "# Page\n\n## A b\n\none\n\n## A\n\ntwo\n\n## C\n\nthree\n";
        let with = |title: &str| replace(page, title, &format!("\n## {title}\n\nnew\n"));
        assert_eq!(with("A"), page.replace("two", "new"));
        assert_eq!(with("C"), page.replace("three", "new"));
        assert_eq!(with("D"), format!("{page}\n## D\n\nnew\n"));
    }

    #[test]
    fn rows() {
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
