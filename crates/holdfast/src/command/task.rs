//! `holdfast task`: run, list, history, logs, cancel.

use std::time::Duration;

use clap::Subcommand;
use holdfast_client::{ErrorKind, ServiceName, v1};
use serde::Serialize;

use super::Session;
use super::service::display::{missing, or_dash};
use super::service::logs::Log;
use super::service::show::{visible, with_service_hint};
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, date, time, word};

/// Time between polls of a run and its log.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const LIST_HINT: &str = "list them with: holdfast task list";

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast service apply migrate.toml        a service file with [task] defines a task
  holdfast task run migrate --wait           print its output, and exit with its status
  holdfast task history migrate

`holdfast service pause`, `resume` and `delete` apply to tasks too.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Start a run of a task
    #[command(after_help = "\
Examples:
  holdfast task run migrate --wait
  holdfast task run report --token 2027-01   safe to retry

With --wait, the exit status is that of the run's last attempt. It is 1 if the run has ended without one, and 3 if its
outcome is unknown.")]
    Run {
        /// The task, as NAME or NAMESPACE/NAME
        task: ServiceName,
        /// Print the run's output and wait for its end; Ctrl-C stops waiting but does not cancel it
        #[arg(long)]
        wait: bool,
        /// Idempotency token: using it again returns the same run [default: random]
        #[arg(long)]
        token: Option<String>,
    },
    /// List tasks with their last and next runs
    #[command(after_help = "\
Examples:
  holdfast task list
  holdfast task list -n shop")]
    List {
        /// List only this namespace
        #[arg(short, long)]
        namespace: Option<String>,
    },
    /// List a task's open and recent runs
    #[command(after_help = "\
Examples:
  holdfast task history report
  holdfast task history report -o json | jq '.runs[] | select(.state == \"failed\")'")]
    History {
        /// The task, as NAME or NAMESPACE/NAME
        task: ServiceName,
    },
    /// Print the output of a run's latest attempt
    #[command(after_help = "\
Examples:
  holdfast task logs report
  holdfast task logs report 9 --follow")]
    Logs {
        /// The task, as NAME or NAMESPACE/NAME
        task: ServiceName,
        /// Run ID, from `holdfast task history` [default: the latest that has started]
        run: Option<u64>,
        /// Keep printing until the run has ended
        #[arg(short, long)]
        follow: bool,
    },
    /// Stop a run
    #[command(after_help = "\
Examples:
  holdfast task cancel report 9
  holdfast task cancel report 9 --confirm-stopped   after checking that its unreachable host no longer runs it")]
    Cancel {
        /// The task, as NAME or NAMESPACE/NAME
        task: ServiceName,
        /// Run ID, from `holdfast task history`
        run: u64,
        /// Declare that its attempt on an unreachable host has stopped, which lets the next run start
        #[arg(long)]
        confirm_stopped: bool,
    },
}

#[derive(Serialize)]
struct List {
    tasks: Vec<Summary>,
}

#[derive(Serialize)]
struct Summary {
    namespace: String,
    name: String,
    schedule: String,
    time_zone: String,
    next_wall_ms: u64,
    last_run: Option<v1::Run>,
}

#[derive(Serialize)]
struct Line<'a> {
    instance: u64,
    text: &'a str,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let Session { cluster, output, .. } = &session;
    match args.command {
        Command::Run { task, wait, token } => {
            let started = session
                .call(cluster.start_run(&task, &token.unwrap_or_default()))
                .await;
            let run = started.map_err(|error| missing(error, LIST_HINT))?;
            if wait {
                return wait_for(&session, &task, run.id).await;
            }
            let id = run.id;
            output.done(
                &run,
                format!(
                    "run {id} of {task} is committed; follow it with: holdfast task logs {task} {id} --follow"
                ),
            )
        }
        Command::List { namespace } => list(&session, namespace.as_deref()).await,
        Command::History { task } => {
            let history = runs(&session, &task).await?;
            output.show(&history, |output| table(output, &history.runs))
        }
        Command::Logs { task, run, follow } => logs(&session, &task, run, follow).await,
        Command::Cancel {
            task,
            run,
            confirm_stopped,
        } => {
            let cancelled = session
                .call(cluster.cancel_run(&task, run, confirm_stopped))
                .await;
            let cancelled = with_service_hint(&session, &task, cancelled, history_hint(&task)).await?;
            output.done(&cancelled, format!("run {run} of {task} is being cancelled"))
        }
    }
}

fn history_hint(task: &ServiceName) -> String {
    format!("list its runs with: holdfast task history {task}")
}

async fn runs(session: &Session, task: &ServiceName) -> Result<v1::ListRunsResponse> {
    let listed = session.call(session.cluster.runs(task)).await;
    listed.map_err(|error| missing(error, LIST_HINT))
}

async fn find_run(session: &Session, task: &ServiceName, id: Option<u64>) -> Result<v1::Run> {
    let mut all = runs(session, task).await?.runs.into_iter();
    let found = all.rfind(|run| id.map_or(run.attempts > 0, |id| id == run.id));
    let which = id.map_or("that has started".to_owned(), |id| id.to_string());
    found.ok_or_else(|| {
        Failure::failed(format!("task {task} has no run {which}")).with_hint(history_hint(task))
    })
}

fn is_open(run: &v1::Run) -> bool {
    matches!(run.state(), v1::RunState::RunWaiting | v1::RunState::RunRunning)
}

async fn list(session: &Session, namespace: Option<&str>) -> Result {
    let mut tasks = Vec::new();
    for view in visible(session, namespace).await?.services {
        let Some(policy) = view.spec.and_then(|spec| spec.task) else {
            continue;
        };
        let mut history = runs(session, &ServiceName::new(&view.namespace, &view.name)).await?;
        tasks.push(Summary {
            namespace: view.namespace,
            name: view.name,
            schedule: policy.schedule,
            time_zone: policy.time_zone,
            next_wall_ms: history.next_wall_ms,
            last_run: history.runs.pop(),
        });
    }
    let list = List { tasks };
    let row = |task: &Summary| {
        let last = task.last_run.as_ref();
        vec![
            cell(ServiceName::new(&task.namespace, &task.name)),
            or_dash(&if task.schedule.is_empty() {
                String::new()
            } else {
                format!("{} ({})", task.schedule, task.time_zone)
            }),
            last.map_or(cell("-"), |run| cell(date(run.created_wall_ms))),
            last.map_or(cell("-"), state),
            if task.next_wall_ms == 0 {
                cell("-")
            } else {
                cell(date(task.next_wall_ms))
            },
        ]
    };
    let header = ["TASK", "SCHEDULE", "LAST RUN", "STATE", "NEXT RUN"];
    session.output.show(&list, |output| {
        output.table(&header, list.tasks.iter().map(row).collect())
    })
}

fn state(run: &v1::Run) -> Text {
    let severity = match run.state() {
        v1::RunState::RunSucceeded => Severity::Good,
        v1::RunState::RunFailed => Severity::Bad,
        v1::RunState::RunUnknown => Severity::Warn,
        v1::RunState::RunWaiting | v1::RunState::RunRunning | v1::RunState::RunCancelled => Severity::Plain,
    };
    Text::styled(
        word(run.state().as_str_name().trim_start_matches("RUN_")),
        severity,
    )
}

fn table(output: &Output, runs: &[v1::Run]) -> String {
    let rows = runs.iter().map(|run| {
        let duration = (!is_open(run)).then(|| time(run.ended_wall_ms.saturating_sub(run.created_wall_ms)));
        vec![
            cell(run.id),
            state(run),
            cell(&run.trigger),
            cell(date(run.created_wall_ms)),
            or_dash(&duration.unwrap_or_default()),
            cell(run.attempts),
            cell(&run.text),
        ]
    });
    output.table(
        &[
            "RUN", "STATE", "TRIGGER", "STARTED", "DURATION", "ATTEMPTS", "NOTE",
        ],
        rows.collect(),
    )
}

/// Prints the output of a run's attempts as they follow each other.
struct Printer<'a> {
    session: &'a Session,
    task: &'a ServiceName,
    instance: u64,
    log: Log,
}

impl<'a> Printer<'a> {
    fn new(session: &'a Session, task: &'a ServiceName) -> Printer<'a> {
        Printer {
            session,
            task,
            instance: 0,
            log: Log::default(),
        }
    }

    /// Prints what is new. The inner error says why the log cannot be read now.
    async fn catch_up(&mut self, run: &v1::Run) -> Result<std::result::Result<(), holdfast_client::Error>> {
        if run.instance != self.instance {
            // The end of the previous attempt is printed if its host still has it.
            let _ = self.read(true).await?;
            self.instance = run.instance;
            self.log = Log::from_start();
        }
        self.read(!is_open(run)).await
    }

    async fn read(&mut self, is_last: bool) -> Result<std::result::Result<(), holdfast_client::Error>> {
        while self.instance != 0 {
            let chunk = match self
                .session
                .cluster
                .read_log(self.task, self.instance, self.log.offset())
                .await
            {
                Ok(chunk) => chunk,
                Err(error) => return Ok(Err(error)),
            };
            let is_end = chunk.text.is_empty();
            for text in self.log.take(chunk, is_last && is_end) {
                let line = Line {
                    instance: self.instance,
                    text: &text,
                };
                self.session.output.show(&line, |_| text.clone())?;
            }
            if is_end {
                break;
            }
        }
        Ok(Ok(()))
    }
}

async fn logs(session: &Session, task: &ServiceName, id: Option<u64>, follow: bool) -> Result {
    let mut run = find_run(session, task, id).await?;
    let mut printer = Printer::new(session, task);
    while follow && is_open(&run) {
        // An attempt has no log until it has a host.
        let _ = printer.catch_up(&run).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
        run = find_run(session, task, Some(run.id)).await?;
    }
    if run.instance == 0 {
        let why = if run.attempts == 0 {
            "has not started"
        } else {
            "is too old to have its log"
        };
        return Err(Failure::failed(format!("run {} of {task} {why}", run.id)).with_hint(history_hint(task)));
    }
    Ok(printer.catch_up(&run).await??)
}

async fn wait_for(session: &Session, task: &ServiceName, id: u64) -> Result {
    let stopped = || {
        Failure::unavailable(format!("stopped waiting for run {id} of {task}")).with_hint(format!(
            "it continues; stop it with: holdfast task cancel {task} {id}"
        ))
    };
    let run = tokio::select! {
        run = follow(session, task, id) => run?,
        _ = tokio::signal::ctrl_c() => return Err(stopped()),
    };
    session.output.json_only(&run)?;
    let text = &run.text;
    let failure = match run.state() {
        v1::RunState::RunSucceeded => {
            eprintln!("run {id} of {task} succeeded");
            return Ok(());
        }
        v1::RunState::RunUnknown => {
            Failure::unavailable(format!("the outcome of run {id} of {task} is unknown: {text}"))
        }
        v1::RunState::RunCancelled => Failure::failed(format!("run {id} of {task} was cancelled: {text}")),
        _ => Failure::failed(format!("run {id} of {task} failed: {text}"))
            .with_exit_status(run.exit_status.unwrap_or(1)),
    };
    Err(failure)
}

/// Returns a run once it has ended. An outage of the controllers does not end the wait, since the run outlasts it.
async fn follow(session: &Session, task: &ServiceName, id: u64) -> Result<v1::Run> {
    let mut printer = Printer::new(session, task);
    let mut last_note = String::new();
    loop {
        let note = match session.cluster.runs(task).await {
            Err(error)
                if matches!(
                    error.kind,
                    ErrorKind::Unavailable | ErrorKind::Unknown | ErrorKind::Retry
                ) =>
            {
                error.to_string()
            }
            listed => {
                let run = listed?.runs.into_iter().find(|run| run.id == id);
                let run = run.ok_or_else(|| {
                    Failure::unavailable(format!("run {id} of {task} is no longer in its history"))
                })?;
                if !session.output.is_json() {
                    // The result does not depend on the log.
                    let _ = printer.catch_up(&run).await?;
                }
                match (is_open(&run), run.attempts) {
                    (false, _) => return Ok(run),
                    (true, 0 | 1) => run.text,
                    (true, attempt) => format!("attempt {attempt} {}", run.text),
                }
            }
        };
        if note != last_note && !note.is_empty() {
            eprintln!("run {id}: {}", note.trim_end());
        }
        last_note = note;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
