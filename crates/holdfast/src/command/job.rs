//! `holdfast job`: submit, list, show, cancel, work.

mod work;

use super::Session;
use super::service::display::missing;
use super::service::show::with_service_hint;
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, date, word};
use clap::Subcommand;
use holdfast_client::{ServiceName, v1};
use serde::Serialize;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast job submit resize pictures/7.png  queue a job for the service `resize`
  holdfast job list resize
  holdfast job work resize -- ./resize.sh    process jobs; run this as the service's command

If a worker dies, another worker runs its job again. To scale a service by its queue length, see `jobs` under
[instances.target] in `holdfast service example`.")]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Queue a job for a service
    #[command(after_help = "\
Examples:
  holdfast job submit resize pictures/7.png
  holdfast job submit resize - < order.json
  holdfast job submit resize pictures/7.png --token upload-7   safe to retry")]
    Submit {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
        /// Input for the worker, up to 4 KiB; `-` reads it from standard input
        data: String,
        /// Idempotency token: submitting it again within 24 hours of the job's end returns the same job [default: random]
        #[arg(long)]
        token: Option<String>,
    },
    /// List a service's unfinished and recently finished jobs
    #[command(after_help = "\
Examples:
  holdfast job list resize
  holdfast job list resize -o json | jq '.jobs[] | select(.state == \"failed\")'")]
    List {
        /// The service, as NAME or NAMESPACE/NAME
        service: ServiceName,
    },
    /// Show a job and its result
    #[command(after_help = "\
Examples:
  holdfast job show resize 9")]
    Show(Target),
    /// Cancel a job; its worker notices when it next renews its claim
    #[command(after_help = "\
Examples:
  holdfast job cancel resize 9")]
    Cancel(Target),
    /// Process a service's jobs one at a time, running a program for each
    #[command(after_help = "\
Examples:
  holdfast job work resize -- ./resize.sh    the job's input goes to stdin; stdout is its result

As a service's command, the worker identifies its instance by HOLDFAST_INSTANCE, so that scaling down removes idle
instances first. The program gets the job's ID in HOLDFAST_JOB. SIGTERM lets the current job finish. If
it ends the program too, or the worker is then killed, the job runs again without using up an attempt.")]
    Work(work::Args),
}

/// Identifies a job.
#[derive(clap::Args, Debug)]
pub struct Target {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Job ID, from `holdfast job list`
    job: u64,
}

#[derive(Serialize)]
struct List {
    jobs: Vec<v1::Job>,
}

/// Runs the command.
pub async fn run(session: Session, args: Args) -> Result {
    let cluster = &session.cluster;
    let output = &session.output;
    let hint_for = |target: &Target| format!("list them with: holdfast job list {}", target.service);
    let services = "list them with: holdfast service list";
    match args.command {
        Command::Submit { service, data, token } => {
            let data = match data.as_str() {
                "-" => from_input()?,
                _ => data,
            };
            let token = token.unwrap_or_default();
            let job = session.call(cluster.submit_job(&service, &token, &data)).await;
            let job = job.map_err(|error| missing(error, services))?;
            output.done(&job, format!("job {} submitted", job.id))
        }
        Command::List { service } => {
            let jobs = session.call(cluster.jobs(&service)).await;
            let list = List {
                jobs: jobs.map_err(|error| missing(error, services))?,
            };
            output.show(&list, |output| table(output, &list.jobs))
        }
        Command::Show(target) => {
            let job = session.call(cluster.job(&target.service, target.job)).await;
            let job = with_service_hint(&session, &target.service, job, hint_for(&target)).await?;
            output.show(&job, |output| {
                let fields = [("input", &job.data), ("result", &job.result)];
                let fields = fields.into_iter().filter(|(_, text)| !text.is_empty());
                let fields: Vec<String> = fields.map(|(what, text)| format!("\n{what}: {text}")).collect();
                table(output, std::slice::from_ref(&job)) + &fields.concat()
            })
        }
        Command::Cancel(target) => {
            let job = session
                .call(cluster.cancel_job(&target.service, target.job))
                .await;
            let job = with_service_hint(&session, &target.service, job, hint_for(&target)).await?;
            output.done(&job, format!("job {} cancelled", job.id))
        }
        Command::Work(args) => work::run(&session, args).await,
    }
}

fn from_input() -> Result<String> {
    let text = holdfast_file::read_from(std::io::stdin());
    text.map_err(|error| Failure::usage(format!("cannot read standard input: {error}")))
}

fn table(output: &Output, jobs: &[v1::Job]) -> String {
    let rows = jobs.iter().map(|job| {
        let severity = match job.state() {
            v1::JobState::JobDone => Severity::Good,
            v1::JobState::JobFailed => Severity::Bad,
            v1::JobState::JobCancelled => Severity::Warn,
            v1::JobState::JobWaiting | v1::JobState::JobClaimed => Severity::Plain,
        };
        let ended = match job.ended_wall_ms {
            0 => "-".to_owned(),
            ended => date(ended),
        };
        vec![
            cell(job.id),
            Text::styled(word(job.state().as_str_name()), severity),
            cell(if job.worker.is_empty() { "-" } else { &job.worker }),
            cell(date(job.submitted_wall_ms)),
            cell(ended),
            cell(&job.text),
        ]
    });
    let header = ["JOB", "STATE", "WORKER", "SUBMITTED", "ENDED", "NOTE"];
    output.table(&header, rows.collect())
}
