//! Keeps the figures on the manual's page equal to the stored results.
//!
//! All results are stored in a JSON file beside the page. The page's author writes the text and chooses the rows, by
//! their labels. This module rewrites the other cells of those rows, and the list of runs at the end of the page.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use crate::report::{Columns, Row, Run, Section};
use crate::targets;

const TARGETS_PAGE: &str = "performance.md";
const RUNS_HEADING: &str = "## Runs";

/// The latest results of one part.
#[derive(Debug, Serialize, Deserialize)]
pub struct PartResult {
    /// The name that `--only` accepts.
    pub part: String,
    /// What it measured.
    #[serde(flatten)]
    pub section: Section,
    /// The circumstances.
    pub run: Run,
}

/// Replaces the stored results of one part, so that a partial or aborted run keeps all others.
pub fn store(page: &Path, result: PartResult) -> anyhow::Result<()> {
    let mut results = load(page)?;
    match results.iter_mut().find(|old| old.part == result.part) {
        Some(old) => *old = result,
        None => results.push(result),
    }
    let path = page.with_extension("json");
    let json = serde_json::to_string_pretty(&results)? + "\n";
    std::fs::write(&path, json).with_context(|| format!("write {}", path.display()))
}

/// Fills in the page from the stored results, and then the page of targets beside it.
pub fn update(page: &Path) -> anyhow::Result<()> {
    let results = load(page)?;
    let shown = rewrite(page, |text| fill_in(text, &results))?;
    let row = |measure: &str| shown_row(&shown, &results, measure);
    rewrite(&page.with_file_name(TARGETS_PAGE), |text| {
        targets::judge(text, row)
    })
    .map(drop)
}

fn rewrite(page: &Path, change: impl FnOnce(&str) -> anyhow::Result<String>) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(page).with_context(|| format!("read {}", page.display()))?;
    let text = change(&text).with_context(|| format!("update {}", page.display()))?;
    std::fs::write(page, &text).with_context(|| format!("write {}", page.display()))?;
    Ok(text)
}

/// Finds a result that has a target. The page must show it, so that the choice of rows cannot hide a miss.
fn shown_row<'a>(page: &str, results: &'a [PartResult], measure: &str) -> anyhow::Result<&'a Row> {
    let is_shown = page.lines().any(|line| label(line) == Some(measure));
    ensure!(
        is_shown,
        "`{measure}` has a target, but the page of results lacks it"
    );
    Ok(find(results, measure)?.1)
}

fn load(page: &Path) -> anyhow::Result<Vec<PartResult>> {
    let path = page.with_extension("json");
    let json = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    serde_json::from_str(&json).with_context(|| format!("parse {}", path.display()))
}

fn fill_in(page: &str, results: &[PartResult]) -> anyhow::Result<String> {
    let text: Vec<&str> = page.lines().take_while(|line| *line != RUNS_HEADING).collect();
    let mut lines = Vec::new();
    let mut table = None;
    let mut parts_shown = BTreeSet::new();
    for line in text {
        if !line.starts_with('|') {
            table = None;
        }
        let Some((columns, measure)) = table.zip(label(line)) else {
            let kinds = [Columns::Holdfast, Columns::WithEtcd];
            table = table.or(kinds.into_iter().find(|columns| columns.header() == line));
            lines.push(line.to_owned());
            continue;
        };
        let (result, row) = find(results, measure)?;
        lines.push(row.markdown(columns));
        parts_shown.insert(&result.part);
    }
    for result in results {
        let part = &result.part;
        ensure!(parts_shown.contains(part), "no table has a row of `{part}`");
    }
    lines.push(format!("{RUNS_HEADING}\n"));
    lines.extend(runs(results));
    Ok(lines.join("\n") + "\n")
}

/// The first cell of a table's line, if it has one.
fn label(line: &str) -> Option<&str> {
    let (first, _) = line.strip_prefix("| ")?.split_once('|')?;
    Some(first.trim()).filter(|first| !first.is_empty())
}

fn find<'a>(results: &'a [PartResult], measure: &str) -> anyhow::Result<(&'a PartResult, &'a Row)> {
    let mut found = results.iter().flat_map(|result| {
        let rows = result.section.rows.iter().filter(|row| row.measure == measure);
        rows.map(move |row| (result, row))
    });
    let first = found
        .next()
        .with_context(|| format!("no result is labelled `{measure}`"))?;
    ensure!(found.next().is_none(), "several results are labelled `{measure}`");
    Ok(first)
}

/// One list item for each combination of versions and machine, which names its parts unless it has them all.
fn runs(results: &[PartResult]) -> Vec<String> {
    let mut parts_by_run: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for PartResult { part, run, .. } in results {
        let description = format!("{}, {}; {}", run.holdfast, run.etcd, run.machine);
        parts_by_run
            .entry(description)
            .or_default()
            .push(format!("`{part}`"));
    }
    let item = |(description, parts): (String, Vec<String>)| {
        if parts.len() == results.len() {
            format!("- All parts: {description}.")
        } else {
            format!("- {}: {description}.", parts.join(", "))
        }
    };
    parts_by_run.into_iter().map(item).collect()
}

#[cfg(test)]
mod tests {
    //! Tests of how a page is filled in.
    use super::*;
    use crate::report::row;

    const TABLE: &str = "| | Holdfast |\n|---|---:|\n";

    fn result(part: &str, version: &str, rows: Vec<Row>) -> PartResult {
        PartResult {
            part: part.to_owned(),
            section: Section {
                title: String::new(),
                note: String::new(),
                rows,
            },
            run: Run {
                date: String::new(),
                machine: "2 cores".to_owned(),
                holdfast: version.to_owned(),
                etcd: "etcd".to_owned(),
                rounds: 3,
            },
        }
    }

    #[test]
    fn the_manual_shows_the_stored_results() {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/benchmarks.md");
        let text = std::fs::read_to_string(&page).unwrap();
        let results = load(&page).unwrap();
        let filled = fill_in(&text, &results).unwrap();
        assert_eq!(text, filled, "run `bench --stored --out docs/benchmarks.md`");
        let targets = std::fs::read_to_string(page.with_file_name(TARGETS_PAGE)).unwrap();
        let judged = targets::judge(&targets, |measure| shown_row(&text, &results, measure));
        assert_eq!(targets, judged.unwrap());
    }

    #[test]
    fn updates_the_chosen_rows() {
        let rows = vec![row("chosen", "s", 1.0), row("other", "s", 3.0)];
        let results = [result("a", "v1", rows)];
        let other_table = "| Key | Value |\n|---|---|\n| chosen | 7 |";
        let page = format!("{TABLE}| chosen | 9 s |\n\n{other_table}\n\n## Runs\n\n- Old.\n");
        let filled = fill_in(&page, &results).unwrap();
        let rows = "| chosen | 1 s |";
        let runs = "## Runs\n\n- All parts: v1, etcd; 2 cores.";
        assert_eq!(filled, format!("{TABLE}{rows}\n\n{other_table}\n\n{runs}\n"));
        assert_eq!(fill_in(&filled, &results).unwrap(), filled);
    }

    #[test]
    fn names_the_parts_of_each_run() {
        let results =
            [("a", "v1"), ("b", "v2"), ("c", "v1")].map(|(part, version)| result(part, version, vec![]));
        assert_eq!(
            runs(&results),
            ["- `a`, `c`: v1, etcd; 2 cores.", "- `b`: v2, etcd; 2 cores."]
        );
    }

    #[test]
    fn refuses_unknown_and_ambiguous_labels_and_omitted_parts() {
        let rows = |labels: [&str; 2]| labels.map(|label| row(label, "", 1.0)).to_vec();
        let results = [
            result("a", "v1", rows(["first", "both"])),
            result("b", "v1", rows(["second", "both"])),
        ];
        let error = |label: &str| {
            fill_in(&format!("{TABLE}| {label} |\n"), &results)
                .unwrap_err()
                .to_string()
        };
        assert_eq!(error("third"), "no result is labelled `third`");
        assert_eq!(error("both"), "several results are labelled `both`");
        assert_eq!(error("first"), "no table has a row of `b`");
    }
}
