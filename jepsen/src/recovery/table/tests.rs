//! Tests of how samples are grouped into rows and compared with the goals.

use super::*;
use crate::recovery::round::Failure;

fn sample(fault: Fault, round: u32, led: bool, pause_ms: f64) -> Sample {
    Sample {
        fault,
        round,
        partition: 1,
        op: ProbeOp::Put,
        target_was_leader: led,
        pause_ms,
        pause_after_ms: 5.0,
        baseline_gap_ms: 10.0,
        healing_gap_ms: 20.0,
        baseline_latency_ms: 4.0,
        latency_ms: None,
        recovered: true,
        failed: Vec::new(),
    }
}

fn failure(text: &str) -> Failure {
    Failure {
        after_ms: 30.0,
        text: text.into(),
    }
}

fn check(samples: &[Sample], expected: &[(&str, &str, usize)]) {
    let rows = rows(samples, &mut RandomStream::named(1, "rows"));
    let found: Vec<(String, &str, usize)> = rows
        .iter()
        .map(|row| (row.fault.name(), row.side(), row.missed.len()))
        .collect();
    let expected: Vec<(String, &str, usize)> = expected
        .iter()
        .map(|(fault, side, missed)| ((*fault).to_owned(), *side, *missed))
        .collect();
    assert_eq!(found, expected);
}

#[test]
fn goals_depend_on_the_fault_and_apply_to_both_sides() {
    let pauses = |fault, led, ms: &[f64]| -> Vec<Sample> {
        let samples = ms.iter().enumerate();
        samples
            .map(|(round, ms)| sample(fault, round as u32, led, *ms))
            .collect()
    };
    check(
        &pauses(Fault::Kill, true, &[80.0, 90.0, 500.0]),
        &[("kill", "on target", 0)],
    );
    check(
        &pauses(Fault::Kill, true, &[80.0, 90.0, 501.0]),
        &[("kill", "on target", 1)],
    );
    check(
        &pauses(Fault::Kill, true, &[80.0, 151.0, 501.0]),
        &[("kill", "on target", 2)],
    );
    check(&pauses(Fault::Cut, true, &[3999.0]), &[("cut", "on target", 0)]);
    check(
        &pauses(Fault::Pause, true, &[4001.0]),
        &[("pause", "on target", 1)],
    );
    check(
        &pauses(Fault::Nothing, true, &[9000.0]),
        &[("nothing", "on target", 0)],
    );
    // Reads have the same goals, in separate rows.
    let mut mixed = pauses(Fault::Deaf, true, &[3999.0, 4001.0]);
    mixed[1].op = ProbeOp::Read;
    check(&mixed, &[("deaf", "on target", 0), ("deaf", "on target", 1)]);
    let mut slow = pauses(Fault::SlowDisk, true, &[10.0]);
    for (took_ms, missed) in [(8.0, 0), (8.1, 1)] {
        slow[0].latency_ms = Some(took_ms);
        check(&slow, &[("slow-disk", "on target", missed)]);
    }
    let mut both = pauses(Fault::Move, false, &[101.0]);
    both.extend(pauses(Fault::Move, true, &[50.0]));
    check(&both, &[("move", "on target", 0), ("move", "others", 1)]);
    both[1].failed.push(failure("busy"));
    check(&both, &[("move", "on target", 1), ("move", "others", 1)]);
    both.truncate(1);
    both[0].baseline_gap_ms = 101.0;
    check(&both, &[("move", "others", 0)]);
    // The baseline cannot explain a pause this long.
    both[0].pause_ms = 202.0;
    check(&both, &[("move", "others", 1)]);
}

#[test]
fn text_shows_figures_and_missed_goals() {
    let mut samples: Vec<Sample> = (0..6)
        .map(|round| sample(Fault::Restart, round, true, 40.0 + f64::from(round) * 20.0))
        .collect();
    samples[0].failed.push(failure("the leader changed"));
    let text = text(&rows(&samples, &mut RandomStream::named(1, "rows")));
    for expected in [
        "80 (",
        "max",
        "MISSED: longest 140 ms, limit 100; 1 requests failed",
        "1 x the leader changed",
    ] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
}
