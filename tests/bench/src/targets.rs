//! Compares the results with the targets in the manual. Its author writes the targets, and this module the verdicts.

use anyhow::{Context, bail};

use crate::report::Row;

const HEADER: &str = "| Result | Target | Verdict |";

/// Rewrites the verdicts in the tables that begin with [`HEADER`]. `row` looks up a result by its label.
pub fn judge<'a>(page: &str, row: impl Fn(&str) -> anyhow::Result<&'a Row>) -> anyhow::Result<String> {
    let mut judged = String::new();
    let mut is_in_table = false;
    for line in page.lines() {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        match cells[..] {
            ["", measure, target, _, ""] if is_in_table && !measure.starts_with("---") => {
                let verdict = if is_met(row(measure)?, target)? {
                    "met"
                } else {
                    "**missed**"
                };
                judged.push_str(&format!("| {measure} | {target} | {verdict} |"));
            }
            _ => judged.push_str(line),
        }
        judged.push('\n');
        is_in_table = line == HEADER || (is_in_table && line.starts_with('|'));
    }
    Ok(judged)
}

/// A target is `≤` or `≥` and a number in the result's unit, or a multiple such as `≥1.5× etcd`.
fn is_met(row: &Row, target: &str) -> anyhow::Result<bool> {
    let (value, limit) = match target.strip_suffix("× etcd") {
        Some(limit) => (row.ratio().unwrap_or(f64::NAN), limit),
        None => (row.holdfast, target),
    };
    let mut characters = limit.chars();
    let relation = characters.next();
    let bound: f64 = characters
        .as_str()
        .parse()
        .with_context(|| format!("parse the target {target:?}"))?;
    match relation {
        Some('≤') => Ok(value <= bound),
        Some('≥') => Ok(value >= bound),
        _ => bail!("the target {target:?} must begin with ≤ or ≥"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::medians;

    #[test]
    fn verdicts_follow_the_results() {
        let twice = medians("m", "ms", &[20.0], &[10.0]);
        let unknown = medians("m", "ms", &[f64::NAN], &[]);
        for (row, target, verdict) in [
            (&twice, "≤20", "met"),
            (&twice, "≥21", "**missed**"),
            (&twice, "≥1.8× etcd", "met"),
            (&twice, "≤0.8× etcd", "**missed**"),
            (&unknown, "≤1", "**missed**"),
            (&unknown, "≥1× etcd", "**missed**"),
        ] {
            let page =
                |verdict| format!("{HEADER}\n|---|---|---|\n| m | {target} | {verdict} |\n\n| a | b | c |\n");
            assert_eq!(judge(&page("?"), |_| Ok(row)).unwrap(), page(verdict));
        }
        assert!(is_met(&twice, "20").is_err());
    }
}
