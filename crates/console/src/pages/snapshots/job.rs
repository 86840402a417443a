//! One job: its timeline, with a bar for each partition, and the permits that limit it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use axum::extract::Path;
use maud::{Markup, html};
use proto::v1;

use super::{current, elapsed, labels, section, set_link, tone};
use crate::context::Context;
use crate::format;
use crate::page::{Page, PageResult};
use crate::pages::cluster::{parse_id, partition_link};
use crate::ui::{self, Tone};

/// Interval between updates while the job is running.
const RUNNING_REFRESH: Duration = Duration::from_millis(500);
/// Number of partitions on one page. A larger job also gets a condensed timeline of all of them.
const TASKS_PER_PAGE: usize = 40;
/// The width of a bar's coordinate system.
const WIDTH: f64 = 1000.0;
/// Minimum width of a stage, so that even the shortest is visible.
const MIN_STAGE_WIDTH: f64 = 2.0;

/// A part of a bar. Each has its own thickness as well as its own colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Queued,
    Export,
    Upload,
    Failed,
}

impl Stage {
    /// The name, the tone, and the share of the bar's height.
    fn look(self) -> (&'static str, Tone, f64) {
        match self {
            Stage::Queued => ("queued", Tone::Neutral, 0.16),
            Stage::Export => ("export", Tone::Busy, 1.0),
            Stage::Upload => ("upload", Tone::Good, 0.6),
            Stage::Failed => ("failed or cancelled attempt", Tone::Bad, 0.36),
        }
    }
}

/// One partition of the timeline.
struct Row<'a> {
    task: &'a v1::SnapshotTask,
    stages: Vec<(Stage, Range<u64>)>,
    bytes_sent: u64,
}

impl<'a> Row<'a> {
    /// `attempts` are those of the task, oldest first, and `span` is the time that the timeline covers.
    fn new(task: &'a v1::SnapshotTask, attempts: &[v1::SnapshotAttempt], span: &Range<u64>) -> Row<'a> {
        let mut stages = Vec::new();
        let mut idle_since = span.start;
        for attempt in attempts {
            let end = if attempt.ended_wall_ms == 0 {
                span.end
            } else {
                attempt.ended_wall_ms
            };
            let or_end = |wall_ms: u64| if wall_ms == 0 { end } else { wall_ms };
            let export = attempt.export_wall_ms;
            let upload = attempt.upload_wall_ms;
            if attempt.failed {
                let start = if export == 0 {
                    attempt.assigned_wall_ms
                } else {
                    export
                };
                stages.extend([(Stage::Queued, idle_since..start), (Stage::Failed, start..end)]);
            } else {
                stages.push((Stage::Queued, idle_since..or_end(export)));
                stages.extend((export != 0).then(|| (Stage::Export, export..or_end(upload))));
                stages.extend((upload != 0).then_some((Stage::Upload, upload..end)));
            }
            idle_since = end;
        }
        if task.state() == v1::SnapshotState::Waiting {
            stages.push((Stage::Queued, idle_since..span.end));
        }
        let bytes_sent = attempts
            .last()
            .map_or(0, |attempt| attempt.bytes_sent)
            .max(task.bytes_sent);
        Row {
            task,
            stages,
            bytes_sent,
        }
    }

    fn total_ms(&self, stage: Stage) -> Option<u64> {
        let times = self.stages.iter().filter(|(kind, _)| *kind == stage);
        times
            .map(|(_, time)| time.end.saturating_sub(time.start))
            .reduce(|a, b| a + b)
    }

    /// The stage of a task that is running.
    fn running_stage(&self) -> Option<Stage> {
        let (stage, _) = self.stages.last()?;
        (self.task.state() == v1::SnapshotState::Running && *stage != Stage::Failed).then_some(*stage)
    }

    /// The task's state, or its stage while it runs.
    fn state(&self) -> &str {
        self.running_stage()
            .map_or(self.task.state.as_str(), |stage| stage.look().0)
    }

    /// The stages as rectangles, between `y` and `y + 1`.
    fn rectangles(&self, span: &Range<u64>, y: usize) -> Markup {
        let scale =
            |wall_ms: u64| WIDTH * wall_ms.saturating_sub(span.start) as f64 / (span.end - span.start) as f64;
        html! {
            @for (stage, time) in &self.stages {
                @let (_, tone, height) = stage.look();
                @let width = (scale(time.end) - scale(time.start)).max(MIN_STAGE_WIDTH);
                rect .(tone.class()) x=(format!("{:.1}", scale(time.start).min(WIDTH - width))) width=(format!("{width:.1}"))
                    y=(format!("{:.2}", y as f64 + (1.0 - height) / 2.0)) height=(height) {}
            }
        }
    }
}

/// The time from the job's start to its end or the present. It is widened to the attempts, which may have begun for
/// an earlier job and which are timed by other clocks.
fn span(job: &v1::SnapshotJob, attempts: &[v1::SnapshotAttempt], now_ms: u64) -> Range<u64> {
    let start = attempts
        .iter()
        .map(|attempt| attempt.assigned_wall_ms)
        .fold(job.created_ms, u64::min);
    let times = attempts.iter().flat_map(|a| {
        [
            a.assigned_wall_ms,
            a.export_wall_ms,
            a.upload_wall_ms,
            a.ended_wall_ms,
        ]
    });
    let end = times.fold(if job.ended_ms == 0 { now_ms } else { job.ended_ms }, u64::max);
    start..end.max(start + 1)
}

pub(super) async fn job(context: Context, Path(id): Path<String>) -> PageResult {
    let id: u64 = parse_id("job", &id)?;
    let mut client = context.api.snapshots();
    let mut other = context.api.snapshots();
    let request = v1::SnapshotJobRequest {
        job: id,
        session: None,
    };
    let job = current(client.watch_job(request).await?).await?;
    // The attempts are read after the job, so that a task that is done has an attempt that has ended.
    let mut statistics = context.api.statistics();
    let (activity, limits) = tokio::try_join!(
        statistics.get_snapshot_activity(v1::GetSnapshotActivityRequest { job: id }),
        other.get_limits(v1::GetSnapshotLimitsRequest {}),
    )?;
    let activity = activity.into_inner();
    let now_ms = context.now_ms();
    let failed = match job.partitions_failed {
        0 => "done".to_owned(),
        count => format!("done, and {} failed", format::number(count)),
    };
    let done = html! { (format::number(job.partitions_done)) span .total { " of " (format::number(job.partitions)) } };
    let body = html! {
        @if !job.error.is_empty() { (ui::notice(Tone::Bad, ui::prose(&job.error))) }
        div .stats {
            (ui::stat("Partitions", done, failed))
            (ui::stat("Duration", elapsed(&job, now_ms), html! { "started " (ui::time(&context, job.created_ms)) }))
            (ui::stat("Uploaded", format::size(job.bytes_sent), format!("and {} reused", format::size(job.bytes_reused))))
            (ui::stat("Published", set_link(job.set), html! {
                "cause: " (job.cause) @if !job.namespace.is_empty() { ", for " span .wrap { (job.namespace) } }
            }))
        }
        @if !job.labels.is_empty() { p { "Labels: " (labels(&job.labels)) } }
        (ui::card("Permits in use", permits(&activity.permits, limits.get_ref().at_once)))
        (ui::card("Timeline", timeline(&context, &job, &activity.attempts, now_ms)))
    };
    let page = Page::new(format!("Snapshot job {id}"), body).parent("Snapshots", section());
    let page = page.toolbar(ui::badge(tone(job.state()), &job.state));
    Ok(if job.ended_ms == 0 {
        page.refresh(Some(RUNNING_REFRESH))
    } else {
        page
    })
}

fn timeline(
    context: &Context,
    job: &v1::SnapshotJob,
    attempts: &[v1::SnapshotAttempt],
    now_ms: u64,
) -> Markup {
    let span = span(job, attempts, now_ms);
    let by_partition = attempts.chunk_by(|a, b| a.partition == b.partition);
    let by_partition: BTreeMap<u32, _> = by_partition.map(|same| (same[0].partition, same)).collect();
    let attempts_of = |partition| by_partition.get(&partition).copied().unwrap_or_default();
    let rows = job
        .tasks
        .iter()
        .map(|task| Row::new(task, attempts_of(task.partition), &span));
    let mut rows: Vec<Row<'_>> = rows.collect();
    let axis = html! { div .x-axis { span { "0" } span { (format::duration(span.end - span.start)) } } };
    let condensed = (rows.len() > TASKS_PER_PAGE).then(|| condensed(&rows, &span));
    rows.sort_by_key(|row| row.task.error.is_empty());
    let (shown, pager) = ui::paginate(context, "page", &rows, TASKS_PER_PAGE);
    html! {
        div .legend {
            @for stage in [Stage::Queued, Stage::Export, Stage::Upload, Stage::Failed] {
                @let (name, tone, height) = stage.look();
                span {
                    svg .key.stages viewBox="0 0 1 1" preserveAspectRatio="none" aria-hidden="true" {
                        rect .(tone.class()) width="1" y=(format!("{:.2}", (1.0 - height) / 2.0)) height=(height) {}
                    }
                    (name)
                }
            }
        }
        @if let Some(condensed) = condensed { (condensed) (axis) }
        div .scroll tabindex="0" {
            table #timeline {
                thead { tr {
                    @for heading in ["Partition", "State", "Node"] { th scope="col" { (heading) } }
                    th .bars scope="col" { span .visually-hidden { "Timeline" } (axis) }
                    @for heading in ["Queued", "Export", "Upload", "Uploaded"] { th .number scope="col" { (heading) } }
                } }
                tbody { @for row in shown { (table_row(row, &span)) } }
            }
        }
        (pager)
    }
}

/// All bars in one picture, in the order in which their work began.
fn condensed(rows: &[Row<'_>], span: &Range<u64>) -> Markup {
    let mut rows: Vec<&Row<'_>> = rows.iter().collect();
    rows.sort_by_key(|row| row.stages.first().map_or(u64::MAX, |(_, queued)| queued.end));
    html! {
        svg .stages.condensed viewBox={ "0 0 " (WIDTH) " " (rows.len()) } preserveAspectRatio="none" role="img"
            aria-label="The timeline of all partitions. The table below has its figures." {
            @for (y, row) in rows.iter().enumerate() { (row.rectangles(span, y)) }
        }
    }
}

fn table_row(row: &Row<'_>, span: &Range<u64>) -> Markup {
    let task = row.task;
    html! {
        tr {
            td { a href=(partition_link(task.partition)) { (task.partition) } }
            td { (ui::badge(if row.running_stage() == Some(Stage::Queued) { Tone::Neutral } else { tone(task.state()) }, row.state())) }
            td { @if task.node == 0 { "–" } @else { (task.node) } }
            td .bars {
                @if !row.stages.is_empty() {
                    svg .stages viewBox={ "0 0 " (WIDTH) " 1" } preserveAspectRatio="none" aria-hidden="true" { (row.rectangles(span, 0)) }
                } @else if task.state() == v1::SnapshotState::Done {
                    span .muted { "Took " (format::duration(task.ms)) ". Its node no longer has the stages." }
                }
                @if task.joined != 0 { div .muted { "Shared with " (super::job_link(task.joined)) } }
                @if !task.error.is_empty() {
                    div .wrap { (Tone::Bad.icon()) " " (format::count(task.attempts, "attempt")) ": " (task.error) }
                }
            }
            @for stage in [Stage::Queued, Stage::Export, Stage::Upload] {
                td .number { (row.total_ms(stage).map_or("–".to_owned(), format::duration)) }
            }
            td .number { (format::size(row.bytes_sent)) }
        }
    }
}

fn permits(nodes: &[v1::SnapshotPermits], at_once: u32) -> Markup {
    let usage = |usage: Option<v1::PermitUsage>| {
        let v1::PermitUsage {
            limit,
            in_use,
            waiting,
        } = usage.unwrap_or_default();
        let text =
            html! { (in_use) " of " (limit) @if waiting > 0 { ", " (format::number(waiting)) " waiting" } };
        ui::meter(Tone::Busy, in_use.into(), limit.into(), text)
    };
    let rows = html! {
        @for node in nodes { tr { td { (node.node) } td { (usage(node.export)) } td { (usage(node.upload)) } } }
    };
    html! {
        div .permits { (ui::table(&["Node", "Export, one for each partition", "Upload, one for each file"], rows)) }
        p .muted.footnote {
            "The current use by all jobs. Each node lowers its limits while client writes are slow, and the cluster "
            "assigns at most " (format::count(at_once, "partition")) " at a time."
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Stage::{Export, Failed, Queued, Upload};
    use super::*;

    fn stages(state: &str, attempts: &[([u64; 4], bool)]) -> Vec<(Stage, Range<u64>)> {
        let attempt = |&([assigned, export, upload, ended], failed): &([u64; 4], bool)| v1::SnapshotAttempt {
            assigned_wall_ms: assigned,
            export_wall_ms: export,
            upload_wall_ms: upload,
            ended_wall_ms: ended,
            failed,
            ..Default::default()
        };
        let attempts: Vec<_> = attempts.iter().map(attempt).collect();
        let task = v1::SnapshotTask {
            state: state.to_owned(),
            ..Default::default()
        };
        Row::new(&task, &attempts, &(10..100)).stages
    }

    #[test]
    fn a_bar_grows_through_its_stages() {
        assert_eq!(stages("waiting", &[]), [(Queued, 10..100)]);
        assert_eq!(stages("running", &[([12, 0, 0, 0], false)]), [(Queued, 10..100)]);
        assert_eq!(
            stages("running", &[([12, 20, 0, 0], false)]),
            [(Queued, 10..20), (Export, 20..100)]
        );
        let done = stages("done", &[([12, 20, 30, 40], false)]);
        assert_eq!(done, [(Queued, 10..20), (Export, 20..30), (Upload, 30..40)]);
        assert_eq!(stages("done", &[]), []);
    }

    #[test]
    fn a_task_queues_again_after_a_failure() {
        let found = stages("waiting", &[([12, 0, 0, 30], true)]);
        assert_eq!(found, [(Queued, 10..12), (Failed, 12..30), (Queued, 30..100)]);
    }
}
