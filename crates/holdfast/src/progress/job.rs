//! Progress of a snapshot job, on stderr. A terminal gets an overall bar and one per running partition.
//! Otherwise a line is printed whenever a partition finishes or is retried.

use crate::failure::{Failure, Result};
use crate::output::size;
use holdfast_client::{ErrorKind, SnapshotJobStream, v1};
use indicatif::{MultiProgress, ProgressBar};
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;

/// Maximum number of per-partition bars. Other partitions count only in the overall bar.
const MAX_BARS: usize = 16;

/// Follows a job and returns its final state, successful or not. `job` is the stream's first message. Ctrl-C
/// stops watching but does not cancel the job.
pub async fn follow(mut job: v1::SnapshotJob, mut stream: SnapshotJobStream) -> Result<v1::SnapshotJob> {
    let id = job.id;
    let mut view = View::new(id);
    let mut stop = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        view.show(&job);
        let next = tokio::select! {
            next = stream.next() => next,
            _ = &mut stop => {
                view.end();
                return Err(Failure::unavailable(format!("stopped watching snapshot job {id}"))
                    .with_hint(format!("it continues in the cluster; reattach with: holdfast snapshot watch {id}")));
            }
        };
        match next {
            Ok(Some(next)) => job = next,
            Ok(None) => {
                view.end();
                return Ok(job);
            }
            Err(error) => {
                view.end();
                return Err(stream_failure(id, error));
            }
        }
    }
}

/// Converts a stream error, which does not mean that the job failed.
fn stream_failure(job: u64, error: holdfast_client::Error) -> Failure {
    let is_transient = matches!(
        error.kind,
        ErrorKind::Unavailable | ErrorKind::Unknown | ErrorKind::Retry
    );
    let failure = Failure::from(error);
    if is_transient {
        failure.with_hint(format!(
            "the job may still be running; reattach with: holdfast snapshot watch {job}"
        ))
    } else {
        failure
    }
}

fn is_finished(task: &v1::SnapshotTask) -> bool {
    !matches!(
        task.state(),
        v1::SnapshotState::Waiting | v1::SnapshotState::Running
    )
}

enum View {
    Bars(Bars),
    Lines(Lines),
}

impl View {
    fn new(job: u64) -> View {
        if std::io::stderr().is_terminal() {
            View::Bars(Bars::new(job))
        } else {
            View::Lines(Lines::default())
        }
    }

    fn show(&mut self, job: &v1::SnapshotJob) {
        match self {
            View::Bars(bars) => bars.show(job),
            View::Lines(lines) => {
                for line in lines.updates(job) {
                    eprintln!("{line}");
                }
            }
        }
    }

    fn end(&mut self) {
        match self {
            View::Bars(bars) => bars.end(),
            View::Lines(_) => {}
        }
    }
}

struct Bars {
    all: MultiProgress,
    overall: ProgressBar,
    parts: BTreeMap<u32, ProgressBar>,
}

impl Bars {
    fn new(job: u64) -> Bars {
        let all = MultiProgress::new();
        let overall = all.add(super::bar("{prefix} [{bar:30}] {pos}/{len} {wide_msg}"));
        overall.set_prefix(format!("snapshot job {job}"));
        Bars {
            all,
            overall,
            parts: BTreeMap::new(),
        }
    }

    fn show(&mut self, job: &v1::SnapshotJob) {
        let finished = job.tasks.iter().filter(|task| is_finished(task)).count();
        self.overall.set_length(job.tasks.len() as u64);
        self.overall.set_position(finished as u64);
        self.overall.set_message(overall(job));
        let running: BTreeMap<u32, &v1::SnapshotTask> = job
            .tasks
            .iter()
            .filter(|task| task.state() == v1::SnapshotState::Running)
            .take(MAX_BARS)
            .map(|task| (task.partition, task))
            .collect();
        self.parts.retain(|partition, bar| {
            let is_running = running.contains_key(partition);
            if !is_running {
                bar.finish_and_clear();
                self.all.remove(bar);
            }
            is_running
        });
        for (partition, task) in running {
            let bar = self.parts.entry(partition).or_insert_with(|| {
                let bar = self.all.add(super::bar("  {prefix} [{bar:20}] {wide_msg}"));
                bar.set_prefix(format!("partition {partition:<4}"));
                bar
            });
            bar.set_length(task.bytes_total.max(1));
            bar.set_position(task.bytes_sent + task.bytes_reused);
            bar.set_message(part(task));
        }
    }

    fn end(&mut self) {
        for bar in self.parts.values() {
            bar.finish_and_clear();
        }
        self.overall.finish_and_clear();
    }
}

/// The message beside the overall bar.
fn overall(job: &v1::SnapshotJob) -> String {
    let failed = job
        .tasks
        .iter()
        .filter(|task| task.state() == v1::SnapshotState::Failed)
        .count();
    let mut text = format!("{} sent, {} reused", size(job.bytes_sent), size(job.bytes_reused));
    if failed > 0 {
        text.push_str(&format!(", {failed} failed"));
    }
    if job.state() == v1::SnapshotState::Publishing {
        text.push_str(", publishing the set");
    }
    text
}

/// The message beside a partition's bar.
fn part(task: &v1::SnapshotTask) -> String {
    let mut text = format!("node {}", task.node);
    if task.bytes_total > 0 {
        let transferred = task.bytes_sent + task.bytes_reused;
        text.push_str(&format!(", {} of {}", size(transferred), size(task.bytes_total)));
    }
    if task.attempts > 1 {
        text.push_str(&format!(", attempt {}: {}", task.attempts, task.error));
    } else if !task.error.is_empty() {
        text.push_str(&format!(", {}", task.error));
    }
    text
}

/// Remembers each partition's last reported attempt and whether it had finished, to print each event once.
#[derive(Default)]
struct Lines {
    reported: BTreeMap<u32, (u32, bool)>,
    /// The repository errors that have been printed for first attempts, which are still retrying.
    warnings: BTreeSet<String>,
    publishing: bool,
}

impl Lines {
    /// Returns the events since the previous call.
    fn updates(&mut self, job: &v1::SnapshotJob) -> Vec<String> {
        let finished = job.tasks.iter().filter(|task| is_finished(task)).count();
        let head = format!("snapshot job {}: {finished}/{}", job.id, job.tasks.len());
        let mut updates = Vec::new();
        for task in &job.tasks {
            let is_delayed =
                task.state() == v1::SnapshotState::Running && task.attempts == 1 && !task.error.is_empty();
            if is_delayed && self.warnings.insert(task.error.clone()) {
                updates.push(format!("{head} warning: {}", task.error));
            }
            let now = (task.attempts, is_finished(task));
            let before = self.reported.insert(task.partition, now).unwrap_or((1, false));
            if now == before || before.1 {
                continue;
            }
            let text = match task.state() {
                v1::SnapshotState::Done => format!(
                    "taken by node {} at log index {}, {} sent, {} reused",
                    task.node,
                    task.log_index,
                    size(task.bytes_sent),
                    size(task.bytes_reused)
                ),
                _ if now.1 => format!("{}: {}", task.state, task.error),
                _ if task.attempts > 1 => format!("attempt {}: {}", task.attempts, task.error),
                _ => continue,
            };
            updates.push(format!("{head} partition {} {text}", task.partition));
        }
        if job.state() == v1::SnapshotState::Publishing && !self.publishing {
            self.publishing = true;
            updates.push(format!("{head} publishing the set"));
        }
        updates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(partition: u32, state: &str, attempts: u32) -> v1::SnapshotTask {
        v1::SnapshotTask {
            partition,
            state: state.to_owned(),
            node: 2,
            attempts,
            log_index: 90,
            bytes_total: 4096,
            bytes_sent: 1024,
            error: if attempts > 1 { "refused" } else { "" }.to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn each_event_is_one_line() {
        let mut lines = Lines::default();
        let mut check = |tasks: Vec<v1::SnapshotTask>, updates: &[&str]| {
            let job = v1::SnapshotJob {
                id: 7,
                tasks,
                ..Default::default()
            };
            assert_eq!(lines.updates(&job), updates);
            assert!(lines.updates(&job).is_empty(), "printed once");
        };
        check(vec![task(1, "running", 1), task(2, "waiting", 0)], &[]);
        check(
            vec![task(1, "done", 1), task(2, "running", 2)],
            &[
                "snapshot job 7: 1/2 partition 1 taken by node 2 at log index 90, 1.0 KiB sent, 0 B reused",
                "snapshot job 7: 1/2 partition 2 attempt 2: refused",
            ],
        );
        check(
            vec![task(1, "done", 1), task(2, "failed", 2)],
            &["snapshot job 7: 2/2 partition 2 failed: refused"],
        );
    }

    #[test]
    fn bars_describe_running_tasks() {
        assert_eq!(part(&task(1, "running", 1)), "node 2, 1.0 KiB of 4.0 KiB");
        assert_eq!(
            part(&task(1, "running", 3)),
            "node 2, 1.0 KiB of 4.0 KiB, attempt 3: refused"
        );
        let job = v1::SnapshotJob {
            state: "publishing".to_owned(),
            tasks: vec![task(1, "failed", 8)],
            bytes_reused: 2048,
            ..Default::default()
        };
        assert_eq!(
            overall(&job),
            "0 B sent, 2.0 KiB reused, 1 failed, publishing the set"
        );
    }
}
