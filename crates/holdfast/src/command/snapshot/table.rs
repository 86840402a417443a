//! Tables of snapshot jobs, sets and schedules.

use super::values::{self, Window};
use crate::output::{Output, Severity, Text, cell, date, size, time};
use backup::restore::{first_second_ms, last_second_ms};
use holdfast_client::v1;
use std::collections::BTreeMap;

/// Why a partition's snapshot failed. `None` if it succeeded or is still pending.
pub fn failure_reason(task: &v1::SnapshotTask) -> Option<String> {
    match task.state() {
        v1::SnapshotState::Done | v1::SnapshotState::Waiting | v1::SnapshotState::Running => None,
        state if state == v1::SnapshotState::Cancelled || task.error.is_empty() => Some(task.state.clone()),
        _ => Some(task.error.clone()),
    }
}

fn severity(state: v1::SnapshotState) -> Severity {
    match state {
        v1::SnapshotState::Done => Severity::Good,
        v1::SnapshotState::Failed => Severity::Bad,
        v1::SnapshotState::Cancelled => Severity::Warn,
        _ => Severity::Plain,
    }
}

fn labels(labels: &BTreeMap<String, String>) -> String {
    let each = labels.iter().map(|(name, value)| format!("{name}={value}"));
    each.collect::<Vec<String>>().join(" ")
}

/// A number, or `-` if it is 0.
fn number(number: u64) -> Text {
    match number {
        0 => cell("-"),
        number => cell(number),
    }
}

/// Formats an age such as `5 min ago`. The local clock may be behind the cluster's.
fn ago(now_ms: u64, then_ms: u64) -> String {
    format!("{} ago", time(now_ms.saturating_sub(then_ms)))
}

/// Renders a finished job, one row per partition.
pub fn job(output: &Output, job: &v1::SnapshotJob) -> String {
    let rows = job.tasks.iter().map(|task| {
        let mut note = failure_reason(task).unwrap_or_default();
        if task.joined != 0 {
            note = format!("taken by job {} {note}", task.joined);
        }
        vec![
            cell(task.partition),
            number(task.node),
            number(task.log_index),
            cell(size(task.bytes_sent)),
            cell(size(task.bytes_reused)),
            cell(time(task.ms)),
            Text::styled(&task.state, severity(task.state())),
            cell(note.trim_end()),
        ]
    });
    let header = [
        "PARTITION",
        "NODE",
        "LOG INDEX",
        "SENT",
        "REUSED",
        "TIME",
        "STATE",
        "NOTE",
    ];
    let table = output.table(&header, rows.collect());
    let sum = |field: fn(&v1::SnapshotTask) -> u64| size(job.tasks.iter().map(field).sum());
    let set = match (job.set, job.partial_set) {
        (0, 0) => "no set".to_owned(),
        (0, set) => format!("partial set {set}"),
        (set, _) => format!("set {set}"),
    };
    format!(
        "{table}\n\nJob {}: {set}, {} of {} partitions, {} sent, {} reused, in {}.",
        job.id,
        job.tasks
            .iter()
            .filter(|task| task.state() == v1::SnapshotState::Done)
            .count(),
        job.tasks.len(),
        sum(|task| task.bytes_sent),
        sum(|task| task.bytes_reused),
        time(job.ended_ms.saturating_sub(job.created_ms)),
    )
}

/// Renders a list of jobs.
pub fn jobs(output: &Output, jobs: &[v1::SnapshotJob], now_ms: u64) -> String {
    if jobs.is_empty() {
        return "No snapshot jobs found. Start one: holdfast snapshot create".to_owned();
    }
    let rows = jobs.iter().map(|job| {
        let until = if job.ended_ms == 0 { now_ms } else { job.ended_ms };
        let mut notes = vec![labels(&job.labels)];
        if !job.namespace.is_empty() {
            notes.push(format!("namespace {}", job.namespace));
        }
        if job.partial_set != 0 {
            notes.push(format!("partial set {}", job.partial_set));
        }
        notes.push(job.error.clone());
        notes.retain(|note| !note.is_empty());
        let failed = match job.partitions_failed {
            0 => String::new(),
            failed => format!(", {failed} failed"),
        };
        vec![
            cell(job.id),
            Text::styled(&job.state, severity(job.state())),
            cell(&job.cause),
            cell(ago(now_ms, job.created_ms)),
            cell(time(until.saturating_sub(job.created_ms))),
            cell(format!("{} of {}{failed}", job.partitions_done, job.partitions)),
            cell(size(job.bytes_sent)),
            cell(size(job.bytes_reused)),
            number(job.set),
            cell(notes.join("; ")),
        ]
    });
    let header = [
        "JOB",
        "STATE",
        "CAUSE",
        "STARTED",
        "TIME",
        "PARTITIONS",
        "SENT",
        "REUSED",
        "SET",
        "NOTE",
    ];
    output.table(&header, rows.collect())
}

fn set_row(set: &v1::SnapshotSet, now_ms: u64) -> Vec<Text> {
    let note = if set.damage.is_empty() && !set.missing_partitions.is_empty() {
        let missing = values::ranges(&set.missing_partitions);
        let text = format!("partial: lacks partition {missing} {}", labels(&set.labels));
        Text::styled(text.trim_end(), Severity::Warn)
    } else if set.damage.is_empty() {
        cell(labels(&set.labels))
    } else if set.partitions.is_empty() && !set.key_ids.is_empty() {
        Text::styled(set.damage.clone(), Severity::Warn)
    } else {
        Text::styled(format!("corrupt: {}", set.damage), Severity::Bad)
    };
    vec![
        cell(set.id),
        cell(date(set.taken_ms)),
        cell(ago(now_ms, set.taken_ms)),
        cell(set.partitions.len()),
        cell(size(set.bytes)),
        cell(if set.pinned { "pinned" } else { "" }),
        cell(set.key_ids.join(",")),
        note,
    ]
}

const SET: [&str; 8] = [
    "SET",
    "TAKEN (UTC)",
    "AGE",
    "PARTITIONS",
    "SIZE",
    "PINNED",
    "ENCRYPTED WITH",
    "NOTE",
];

/// Renders a list of sets and the repository's URL.
pub fn sets(output: &Output, all: &v1::ListSnapshotSetsResponse, now_ms: u64) -> String {
    let location = format!("Repository: {}", all.repository);
    if all.sets.is_empty() {
        return format!("No snapshot sets found. Create one: holdfast snapshot create --wait\n{location}");
    }
    let rows = all.sets.iter().map(|set| set_row(set, now_ms)).collect();
    format!("{}\n\n{location}", output.table(&SET, rows))
}

/// Renders the times that `restore --to` accepts, as a paragraph that follows the sets. Empty without an archive.
pub fn restorable(output: &Output, times: &v1::RestorableTimes) -> String {
    let rows = times.intervals.iter().filter_map(|interval| {
        let first_ms = first_second_ms(interval.from_ms);
        let last_ms = last_second_ms(interval.until_ms);
        let duration = time(last_ms.checked_sub(first_ms)?);
        Some(vec![cell(date(first_ms)), cell(date(last_ms)), cell(duration)])
    });
    let rows: Vec<_> = rows.collect();
    if !rows.is_empty() {
        let table = output.table(&["RESTORABLE FROM (UTC)", "UNTIL (UTC)", "LENGTH"], rows);
        format!("\n\n{table}\n\nLog archive: {}", size(times.archive_bytes))
    } else if times.archiving {
        "\n\nNo time can be restored yet: the log archive continues no set.".to_owned()
    } else {
        String::new()
    }
}

/// Renders a set, one row per partition.
pub fn set(output: &Output, set: &v1::SnapshotSet, now_ms: u64) -> String {
    let head = output.table(&SET, vec![set_row(set, now_ms)]);
    let rows = set.partitions.iter().map(|snapshot| {
        vec![
            cell(snapshot.partition),
            cell(snapshot.log_index),
            cell(snapshot.term),
            cell(date(snapshot.taken_ms)),
            number(snapshot.node),
            cell(size(snapshot.bytes)),
            cell(snapshot.files),
            cell(&snapshot.machine_hash),
        ]
    });
    let header = [
        "PARTITION",
        "LOG INDEX",
        "TERM",
        "TAKEN (UTC)",
        "NODE",
        "SIZE",
        "FILES",
        "STATE HASH",
    ];
    format!("{head}\n\n{}", output.table(&header, rows.collect()))
}

/// The display name of a verification state. JSON output has the API's names.
pub fn verify_result(checked: &v1::VerifiedSnapshot) -> &str {
    match checked.state() {
        v1::Integrity::Whole => "ok",
        v1::Integrity::Damaged => "corrupt",
        v1::Integrity::Hashed => "checksums only",
        v1::Integrity::Unread => "unreadable",
        _ => &checked.state,
    }
}

/// Renders verification results, one row per partition.
pub fn checked(output: &Output, set: u64, all: &[v1::VerifiedSnapshot]) -> String {
    let rows = all.iter().map(|checked| {
        let verdict = match checked.state() {
            v1::Integrity::Whole | v1::Integrity::Sampled => Severity::Good,
            v1::Integrity::Damaged => Severity::Bad,
            _ => Severity::Warn,
        };
        vec![
            cell(checked.partition),
            cell(checked.files),
            cell(size(checked.bytes)),
            cell(if checked.opened {
                "compared"
            } else {
                "not compared"
            }),
            Text::styled(verify_result(checked), verdict),
            cell(&checked.error),
        ]
    });
    let header = ["PARTITION", "FILES", "READ", "STATE HASH", "RESULT", "NOTE"];
    let table = output.table(&header, rows.collect());
    let archive = match all.iter().map(|checked| checked.segments).sum::<u32>() {
        0 => String::new(),
        segments => format!(" Segments of the log archive checked: {segments}."),
    };
    format!(
        "{table}\n\nSet {set}: {} read, {} of {} partitions opened and compared.{archive}",
        size(all.iter().map(|checked| checked.bytes).sum()),
        all.iter().filter(|checked| checked.opened).count(),
        all.len(),
    )
}

fn or(value: u64, text: &str, shown: impl FnOnce(u64) -> String) -> Text {
    match value {
        0 => cell(text),
        value => cell(shown(value)),
    }
}

fn kept(schedule: &v1::SnapshotSchedule) -> String {
    match (schedule.keep_last, schedule.keep_ms) {
        (0, 0) => "default".to_owned(),
        (last, 0) => format!("last {last}"),
        (0, age) => format!("younger than {}", time(age)),
        (last, age) => format!("last {last}, and younger than {}", time(age)),
    }
}

/// Renders a list of schedules.
pub fn schedules(output: &Output, all: &[v1::SnapshotSchedule]) -> String {
    if all.is_empty() {
        return "No snapshot schedules found. For hourly snapshots: holdfast snapshot schedule --interval 1h"
            .to_owned();
    }
    let rows = all.iter().map(|schedule| {
        let window = Window {
            from: schedule.window_from_minute,
            until: schedule.window_until_minute,
        };
        let state = if schedule.paused {
            Text::styled("paused", Severity::Warn)
        } else if (schedule.interval_ms, schedule.entries, schedule.bytes) == (0, 0, 0) {
            cell("idle")
        } else {
            Text::styled("on", Severity::Good)
        };
        vec![
            cell(values::whose(&schedule.namespace)),
            state,
            or(schedule.interval_ms, "-", time),
            or(schedule.entries, "-", |entries| entries.to_string()),
            or(schedule.bytes, "-", size),
            cell(window),
            cell(kept(schedule)),
            number(schedule.last_job),
        ]
    });
    let header = [
        "SCOPE",
        "STATE",
        "INTERVAL",
        "ENTRIES",
        "BYTES",
        "WINDOW",
        "RETENTION",
        "LAST JOB",
    ];
    output.table(&header, rows.collect())
}

#[cfg(test)]
mod tests;
