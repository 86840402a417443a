//! Repeats a chaos run that exercised too little, as happens on a busy machine.
//!
//! Each attempt is a child process with namespaces of its own. All attempts have the same seed, and so the same
//! cluster settings. Nothing else is repeated: not a violation, not a failure of the harness, and not a history
//! that a checker could not decide, because it may contain a violation.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::HARNESS_FAILED_STATUS;
use crate::common::Format;
use crate::options::Options;
use crate::report::Judgement;
use crate::verdict::Verdict;

/// How many times a cluster runs at most.
const ATTEMPTS_MAX: usize = 4;
/// The exit status with which an attempt asks to be repeated. Only its parent process sees it.
const REPEAT_STATUS: u8 = 4;

/// An attempt that has ended.
#[derive(Debug)]
pub struct Attempt {
    /// Its exit status.
    pub status: u8,
    /// Its summary, which is empty if the harness failed.
    pub summary: String,
}

/// The attempts of one cluster.
#[derive(Debug)]
pub struct Attempts {
    /// How many exercised too little and were repeated.
    pub repeated: usize,
    /// The one that decides.
    pub last: Attempt,
}

/// The exit status of an attempt with this judgement.
pub fn status(judgement: &Judgement) -> u8 {
    let mut results = judgement.by_workload.values();
    let is_decided = results.all(|result| result.findings.is_empty());
    if judgement.verdict == Verdict::Inconclusive && is_decided {
        REPEAT_STATUS
    } else {
        judgement.verdict.status()
    }
}

/// Runs the cluster of `seed` for `time`, and again as long as it exercises too little.
pub fn run(options: &Options, time: Duration, seed: u64, format: Format) -> Result<Attempts> {
    let program = std::env::current_exe().context("cannot locate the current executable")?;
    let format = match format {
        Format::Text => "text",
        Format::Json => "json",
    };
    repeat(|| {
        let output = Command::new(&program)
            .args(["attempt", "--output", format])
            .args(options.to_args(time, seed))
            .stderr(Stdio::inherit())
            .output()
            .context("cannot start an attempt")?;
        let status = output.status.code().and_then(|code| u8::try_from(code).ok());
        Ok(Attempt {
            // A panic or a signal is a failure of the harness.
            status: status
                .filter(|status| *status <= REPEAT_STATUS)
                .unwrap_or(HARNESS_FAILED_STATUS),
            summary: String::from_utf8_lossy(&output.stdout).into_owned(),
        })
    })
}

fn repeat(mut attempt: impl FnMut() -> Result<Attempt>) -> Result<Attempts> {
    let mut repeated = 0;
    let mut last = attempt()?;
    while last.status == REPEAT_STATUS && repeated + 1 < ATTEMPTS_MAX {
        eprintln!(
            "{}jepsen: the run exercised too little; starting attempt {} of {ATTEMPTS_MAX}",
            last.summary,
            repeated + 2
        );
        repeated += 1;
        last = attempt()?;
    }
    if last.status == REPEAT_STATUS {
        last.status = Verdict::Inconclusive.status();
    }
    Ok(Attempts { repeated, last })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::{Evidence, WorkloadResult};

    /// The exit status of an attempt that needs 100 successful operations.
    fn ended(ok: u64, findings: &[&str], violations: &[&str]) -> u8 {
        let result = WorkloadResult {
            ok,
            findings: findings.iter().map(ToString::to_string).collect(),
            ..WorkloadResult::default()
        };
        status(&Judgement::from_evidence(&Evidence {
            workloads: [("kv".to_owned(), result)].into(),
            rate: 10.0,
            seconds: 10.0,
            violations: violations.iter().map(ToString::to_string).collect(),
            ..Evidence::default()
        }))
    }

    /// Returns the final status and the number of attempts, if the attempts end like this.
    fn outcome(statuses: &[u8]) -> (u8, usize) {
        let mut statuses = statuses.iter();
        let attempts = repeat(|| {
            Ok(Attempt {
                status: *statuses.next().context("one attempt too many")?,
                summary: String::new(),
            })
        })
        .expect("attempts");
        (attempts.last.status, attempts.repeated + 1)
    }

    #[test]
    fn a_slow_run_is_repeated_a_bounded_number_of_times() {
        let passed = ended(100, &[], &[]);
        let slow = ended(99, &[], &[]);
        assert_eq!(outcome(&[passed]), (0, 1));
        assert_eq!(outcome(&[slow, slow, passed]), (0, 3));
        assert_eq!(outcome(&[slow; ATTEMPTS_MAX + 1]), (2, ATTEMPTS_MAX));
    }

    #[test]
    fn a_possible_violation_is_never_repeated_even_in_a_slow_run() {
        let passed = ended(100, &[], &[]);
        let slow = ended(99, &[], &[]);
        for (status, expected) in [
            (ended(99, &["stale read"], &[]), 1),
            (ended(99, &[], &["panic"]), 1),
            (ended(99, &["r3: undecided: too many steps"], &[]), 2),
            (HARNESS_FAILED_STATUS, 3),
        ] {
            assert_eq!(outcome(&[status, passed]), (expected, 1));
            assert_eq!(outcome(&[slow, status, passed]), (expected, 2));
        }
    }
}
