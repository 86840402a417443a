//! Snapshot jobs, sets, restorable times and schedules, and the action that takes a snapshot.

mod job;
mod set;

use std::collections::BTreeMap;
use std::time::Duration;

use auth::{Resource, Verb};
use axum::Router;
use axum::response::Response;
use axum::routing::get;
use maud::{Markup, html};
use proto::v1;
use tonic::{Code, Status};

use crate::action::{self, Action};
use crate::context::Context;
use crate::format;
use crate::link::Link;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};

/// Number of jobs, sets, intervals or schedules on one page.
const ROWS_PER_PAGE: usize = 10;
/// Interval between updates while no job is running. Listing the sets reads the repository.
const IDLE_REFRESH: Duration = Duration::from_secs(10);

pub(super) fn routes() -> Router {
    Router::new()
        .route("/console/snapshots", get(snapshots))
        .route("/console/snapshots/create", action::route(create))
        .route("/console/snapshots/jobs/{id}", get(job::job))
        .route("/console/snapshots/sets/{id}", get(set::set))
        .route("/console/snapshots/sets/{id}/verify", action::route(set::verify))
}

fn section() -> Link {
    Link::new(&["snapshots"])
}

fn job_link(job: u64) -> Markup {
    html! { @if job == 0 { "–" } @else { a href=(section().join("jobs").join(job)) { "job " (job) } } }
}

fn set_link(set: u64) -> Markup {
    html! { @if set == 0 { "–" } @else { a href=(section().join("sets").join(set)) { "set " (set) } } }
}

/// The tone of a job's or a task's state.
fn tone(state: v1::SnapshotState) -> Tone {
    match state {
        v1::SnapshotState::Done => Tone::Good,
        v1::SnapshotState::Running | v1::SnapshotState::Publishing => Tone::Busy,
        v1::SnapshotState::Failed => Tone::Bad,
        _ => Tone::Neutral,
    }
}

fn labels(labels: &BTreeMap<String, String>) -> Markup {
    html! { @for (name, value) in labels { code { (name) "=" (value) } " " } }
}

/// How long a job took, or has taken so far.
fn elapsed(job: &v1::SnapshotJob, now_ms: u64) -> String {
    let end_ms = if job.ended_ms == 0 { now_ms } else { job.ended_ms };
    format::duration(end_ms.saturating_sub(job.created_ms))
}

/// Whether the visitor may take and verify snapshots.
async fn can_write(context: &Context) -> bool {
    context.can(Verb::Write, Resource::Snapshots, "", "").await
}

async fn snapshots(context: Context) -> PageResult {
    let mut clients = [(); 4].map(|()| context.api.snapshots());
    let [first, second, third, fourth] = &mut clients;
    let (jobs, sets, schedules, times, can_write) = tokio::join!(
        first.list_jobs(v1::ListSnapshotJobsRequest::default()),
        second.list_sets(v1::ListSnapshotSetsRequest {}),
        third.list_schedules(v1::ListSnapshotSchedulesRequest {}),
        fourth.list_restorable_times(v1::ListRestorableTimesRequest {}),
        can_write(&context),
    );
    // The sets need no quorum, and they are what an operator looks for after losing it.
    let jobs = match jobs {
        Err(error) if sets.is_err() || error.code() == Code::PermissionDenied => return Err(error.into()),
        jobs => jobs.map(|jobs| jobs.into_inner().jobs),
    };
    let is_idle = jobs.iter().flatten().all(|job| job.ended_ms != 0);
    let body = html! {
        (ui::card("Jobs", match jobs {
            Ok(jobs) => job_table(&context, jobs),
            Err(error) => ui::unavailable("the jobs", &error),
        }))
        (ui::card("Sets", match sets {
            Ok(sets) => set::table(&context, sets.into_inner(), can_write),
            Err(error) => ui::unavailable("the sets", &error),
        }))
        (ui::card("Restorable times", match times {
            Ok(times) => interval_table(&context, times.into_inner()),
            Err(error) => ui::unavailable("the restorable times", &error),
        }))
        (ui::card("Schedules", match schedules {
            Ok(schedules) => schedule_table(&context, &schedules.get_ref().schedules),
            Err(error) => ui::unavailable("the schedules", &error),
        }))
    };
    let page = Page::new("Snapshots", body);
    let page = page.toolbar(html! {
        @if can_write { (ui::action(&context, "Take a snapshot", section().join("create"))) }
    });
    Ok(if is_idle {
        page.refresh(Some(IDLE_REFRESH))
    } else {
        page
    })
}

fn job_table(context: &Context, mut jobs: Vec<v1::SnapshotJob>) -> Markup {
    if jobs.is_empty() {
        return ui::empty("No snapshot jobs", "Start one with `holdfast snapshot create`.");
    }
    jobs.reverse();
    let (shown, pager) = ui::paginate(context, "jobs", &jobs, ROWS_PER_PAGE);
    let rows = html! {
        @for job in shown {
            @let (tone, done, total) = (tone(job.state()), job.partitions_done, job.partitions);
            tr {
                td .nowrap { (job_link(job.id)) }
                td { (ui::badge(tone, &job.state)) }
                td { (ui::meter(tone, done.into(), total.into(), format!("{} of {}", format::number(done), format::number(total)))) }
                td .wrap { (job.cause) @if !job.namespace.is_empty() { ", for " (job.namespace) } }
                td { (ui::time(context, job.created_ms)) }
                td .number { (elapsed(job, context.now_ms())) }
                td .number { (format::size(job.bytes_sent)) }
                td .number { (set_link(job.set.max(job.partial_set))) }
            }
        }
    };
    let headings = [
        "Job",
        "State",
        "Partitions",
        "Cause",
        "Started",
        ">Duration",
        ">Uploaded",
        ">Set",
    ];
    html! { (ui::table(&headings, rows)) (pager) }
}

/// The first and the last second of an interval that `restore --to` accepts. A time includes its whole second.
fn restorable_seconds(interval: &v1::RestorableInterval) -> Option<(u64, u64)> {
    let first = interval.from_ms / 1000;
    let last = interval.until_ms.checked_sub(999)? / 1000;
    (first <= last).then_some((first, last))
}

fn interval_table(context: &Context, times: v1::RestorableTimes) -> Markup {
    let intervals: Vec<(u64, u64)> = times
        .intervals
        .iter()
        .rev()
        .filter_map(restorable_seconds)
        .collect();
    if intervals.is_empty() {
        let hint = if times.archiving {
            "The log archive continues no set yet. The cluster takes one by itself."
        } else {
            "The log is not archived. Remove `snapshots.archive = false` from every controller to restore to any second."
        };
        return ui::empty("No restorable times", hint);
    }
    let (shown, pager) = ui::paginate(context, "times", &intervals, ROWS_PER_PAGE);
    let rows = html! {
        @for (first, last) in shown {
            tr {
                td .nowrap { (format::date(first * 1000)) }
                td .nowrap { (format::date(last * 1000)) }
                td .number { (format::duration((last - first) * 1000)) }
            }
        }
    };
    html! {
        p .muted {
            "Restore to one of these times with " code { "holdfast restore --to TIME" } ". The log archive has "
            (format::size(times.archive_bytes)) "."
        }
        (ui::table(&["From", "Until", ">Length"], rows))
        (pager)
    }
}

/// Joins the rules whose value is not 0.
fn rules(rules: &[(u64, String)], separator: &str, otherwise: &str) -> String {
    let enabled = rules.iter().filter(|(value, _)| *value != 0);
    let texts: Vec<&str> = enabled.map(|(_, text)| text.as_str()).collect();
    if texts.is_empty() {
        otherwise.to_owned()
    } else {
        texts.join(separator)
    }
}

fn schedule_table(context: &Context, schedules: &[v1::SnapshotSchedule]) -> Markup {
    if schedules.is_empty() {
        let hint = "Take snapshots automatically with `holdfast snapshot schedule --interval 1h --keep 24`.";
        return ui::empty("No schedules", hint);
    }
    let (shown, pager) = ui::paginate(context, "schedules", schedules, ROWS_PER_PAGE);
    let clock = |minute: u32| format!("{:02}:{:02}", minute / 60, minute % 60);
    let rows = html! {
        @for schedule in shown {
            @let triggers = [
                (schedule.interval_ms, format!("every {}", format::duration(schedule.interval_ms))),
                (schedule.entries, format!("after {} log entries", format::number(schedule.entries))),
                (schedule.bytes, format!("after {} of writes", format::size(schedule.bytes))),
            ];
            @let retention = [
                (u64::from(schedule.keep_last), format!("the last {}", format::count(schedule.keep_last, "set"))),
                (schedule.keep_ms, format!("all for {}", format::duration(schedule.keep_ms))),
            ];
            @let (from, until) = (schedule.window_from_minute, schedule.window_until_minute);
            tr {
                td .wrap { @if schedule.namespace.is_empty() { "Whole cluster" } @else { "Namespace " (schedule.namespace) } }
                td { @if schedule.paused { (ui::badge(Tone::Warn, "paused")) } @else { (ui::badge(Tone::Good, "active")) } }
                td { (rules(&triggers, ", or ", "never")) }
                td { @if from == until { "any time" } @else { (clock(from)) "–" (clock(until)) " UTC" } }
                td { (rules(&retention, ", and ", "as the controllers are configured")) }
                td .number { (job_link(schedule.last_job)) }
            }
        }
    };
    html! { (ui::table(&["Scope", "State", "Runs", "Window", "Keeps", ">Last job"], rows)) (pager) }
}

/// The first message of a job's stream, which is its current state. The job continues without the stream.
async fn current(
    updates: tonic::Response<tonic::Streaming<v1::SnapshotJob>>,
) -> Result<v1::SnapshotJob, Status> {
    let mut updates = updates.into_inner();
    let first = tokio::time::timeout(crate::api::READ_TIMEOUT, updates.message()).await;
    let first = first.unwrap_or(Ok(None))?;
    first.ok_or_else(|| Status::unavailable("the controller did not report the state of the job"))
}

async fn create(context: Context) -> Response {
    let action = Action {
        title: "Take a snapshot?".to_owned(),
        label: "Take a snapshot",
        effect: html! {
            p {
                "A job snapshots all partitions into the repository and publishes a set, from which the cluster can be "
                "restored. The cluster keeps serving requests."
            }
        },
        command: vec!["snapshot".to_owned(), "create".to_owned()],
        is_disruptive: false,
        back: section(),
    };
    let request = async {
        let updates = context
            .api
            .snapshots()
            .create(v1::CreateSnapshotRequest::default())
            .await?;
        Ok(section().join("jobs").join(current(updates).await?.id))
    };
    action.serve(&context, request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_seconds_that_end_within_an_interval_are_restorable() {
        let seconds = |from_ms, until_ms| restorable_seconds(&v1::RestorableInterval { from_ms, until_ms });
        assert_eq!(seconds(1500, 3998), Some((1, 2)));
        assert_eq!(seconds(1500, 1999), Some((1, 1)));
        assert_eq!(seconds(1500, 1998), None);
    }
}
