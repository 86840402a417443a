//! Tests of the snapshot tables.

use super::*;
use crate::args::Format;

fn check(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is missing in\n{text}");
    }
}

fn task(partition: u32, state: &str, error: &str) -> v1::SnapshotTask {
    v1::SnapshotTask {
        partition,
        state: state.to_owned(),
        node: 2,
        log_index: 90,
        bytes_sent: 1024,
        bytes_reused: 2048,
        ms: 250,
        error: error.to_owned(),
        ..Default::default()
    }
}

#[test]
fn job_shows_partitions_and_totals() {
    let mut joined = task(2, "done", "");
    joined.joined = 11;
    let done = v1::SnapshotJob {
        id: 12,
        set: 7,
        created_ms: 1000,
        ended_ms: 1800,
        tasks: vec![
            task(1, "done", "refused at first"),
            joined,
            task(3, "failed", "disk full"),
        ],
        ..Default::default()
    };
    let text = job(&Output::new(Format::Table), &done);
    check(
        &text,
        &[
            "taken by job 11",
            "disk full",
            "Job 12: set 7, 2 of 3 partitions, 3.0 KiB sent, 6.0 KiB reused, in 800 ms.",
        ],
    );
    assert!(
        !text.contains("refused at first"),
        "the error of a successful retry is shown\n{text}"
    );
}

#[test]
fn jobs_show_progress() {
    let output = Output::new(Format::Table);
    let running = v1::SnapshotJob {
        id: 12,
        state: "running".to_owned(),
        cause: "manual".to_owned(),
        created_ms: 1000,
        labels: BTreeMap::from([("why".to_owned(), "upgrade".to_owned())]),
        partitions: 64,
        partitions_done: 3,
        partitions_failed: 1,
        ..Default::default()
    };
    let text = jobs(&output, &[running], 61_000);
    check(&text, &["60.0 s ago", "3 of 64, 1 failed", "why=upgrade"]);
    check(&jobs(&output, &[], 0), &["holdfast snapshot create"]);
}

#[test]
fn sets_show_corruption() {
    let output = Output::new(Format::Table);
    let corrupt = v1::SnapshotSet {
        id: 7,
        taken_ms: 86_400_000,
        pinned: true,
        damage: "format 9 is unknown".to_owned(),
        ..Default::default()
    };
    let mut all = v1::ListSnapshotSetsResponse {
        sets: vec![corrupt],
        repository: "file:///snapshots".to_owned(),
    };
    let parts = [
        "1970-01-02 00:00:00",
        "24.0 h ago",
        "pinned",
        "corrupt: format 9",
        "file:///snapshots",
    ];
    check(&sets(&output, &all, 2 * 86_400_000), &parts);
    all.sets.clear();
    check(
        &sets(&output, &all, 0),
        &["holdfast snapshot create", "file:///snapshots"],
    );
}

#[test]
fn verification_shows_results() {
    let one = |state: &str, opened, error: &str| v1::VerifiedSnapshot {
        state: state.to_owned(),
        opened,
        error: error.to_owned(),
        bytes: 1024,
        ..Default::default()
    };
    let all = [
        one("whole", true, ""),
        one("hashed", false, "not opened: no room"),
    ];
    let parts = [
        "not compared",
        "checksums only",
        "not opened: no room",
        "Set 7: 2.0 KiB read, 1 of 2 partitions opened and compared.",
    ];
    check(&checked(&Output::new(Format::Table), 7, &all), &parts);
}

#[test]
fn schedules_show_their_settings() {
    let output = Output::new(Format::Table);
    let cluster = v1::SnapshotSchedule {
        interval_ms: 3_600_000,
        keep_last: 24,
        keep_ms: 7 * 86_400_000,
        window_from_minute: 60,
        window_until_minute: 300,
        ..Default::default()
    };
    let namespace = v1::SnapshotSchedule {
        namespace: "team-a".to_owned(),
        ..Default::default()
    };
    let text = schedules(&output, &[cluster, namespace]);
    let parts = [
        "the cluster",
        "60 min",
        "last 24, and younger than 7.0 days",
        "01:00-05:00 UTC",
        "namespace team-a",
        "idle",
        "any time",
        "default",
    ];
    check(&text, &parts);
    check(&schedules(&output, &[]), &["--interval 1h"]);
}
