//! `holdfast job work`: claims jobs and runs a program for each, so that workers can be in any language.

use crate::command::Session;
use crate::command::daemon::host_name;
use crate::command::signals::Signals;
use crate::failure::{Failure, Result};
use holdfast_client::{ErrorKind, ServiceName, v1};
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use types::limits::JOB_BYTES;

/// Time between polls for a job, and between retries.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a signal that has ended the program may take to reach the worker too.
const SIGNAL_DELAY: Duration = Duration::from_millis(200);

#[derive(clap::Args, Debug)]
pub struct Args {
    /// The service, as NAME or NAMESPACE/NAME
    service: ServiceName,
    /// Worker name, unique within the service [default: the instance ID or host name, and the PID]
    #[arg(long)]
    name: Option<String>,
    /// Time after the last renewal at which a claim expires and another worker may take the job
    #[arg(long, default_value = "30s", value_parser = crate::args::duration)]
    ttl: Duration,
    /// Exit after one job
    #[arg(long)]
    once: bool,
    /// The program to run for each job, and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

struct Worker<'a> {
    session: &'a Session,
    args: &'a Args,
    name: String,
    instance: u64,
    /// Whether a signal has arrived during the job.
    is_stopping: bool,
}

/// Processes jobs until a signal arrives.
pub async fn run(session: &Session, args: Args) -> Result {
    crate::logging::start_plain()?;
    let instance = std::env::var("HOLDFAST_INSTANCE").ok();
    let instance: u64 = instance.and_then(|number| number.parse().ok()).unwrap_or(0);
    let name = match (&args.name, instance) {
        (Some(name), _) => name.clone(),
        (None, 0) => format!("{}:{}", host_name()?, std::process::id()),
        // The PID gives a restarted worker a new name, so that it does not keep reclaiming a job that crashed it.
        (None, instance) => format!("instance {instance}, process {}", std::process::id()),
    };
    let mut worker = Worker {
        session,
        args: &args,
        name,
        instance,
        is_stopping: false,
    };
    let mut signals = Signals::new()?;
    let mut pause = Duration::ZERO;
    while timeout(pause, signals.next()).await.is_err() {
        pause = match worker.claim().await? {
            Some(job) => {
                worker.work(job, &mut signals).await?;
                Duration::ZERO
            }
            None => POLL_INTERVAL,
        };
        if worker.is_stopping || (args.once && pause.is_zero()) {
            break;
        }
    }
    Ok(())
}

impl Worker<'_> {
    fn ttl_ms(&self) -> u64 {
        self.args.ttl.as_millis() as u64
    }

    /// Claims the next job. Returns `None` if there is none or the cluster is unavailable.
    async fn claim(&self) -> Result<Option<v1::Job>> {
        let cluster = &self.session.cluster;
        let service = &self.args.service;
        let claimed = cluster
            .claim_job(service, &self.name, self.instance, self.ttl_ms())
            .await;
        match claimed {
            Err(error) if is_transient(&error) => Ok(None),
            claimed => Ok(claimed?),
        }
    }

    /// Runs the program, renews the claim, and reports the result. Kills the program if the claim is lost.
    async fn work(&mut self, job: v1::Job, signals: &mut Signals) -> Result {
        let mut running = std::pin::pin!(run_program(&self.args.program, &job));
        let output = loop {
            tokio::select! {
                output = &mut running => break output?,
                _ = signals.next() => self.is_stopping = true,
                () = sleep(self.args.ttl / 3) => {}
            }
            if self.report(self.renewal(&job)).await? == Reported::ClaimLost {
                return Ok(());
            }
        };
        if !output.status.success() && !self.is_stopping {
            self.is_stopping = timeout(SIGNAL_DELAY, signals.next()).await.is_ok();
        }
        let mut request = self.renewal(&job);
        match result_of(output) {
            Ok(result) => {
                request.set_state(v1::JobState::JobDone);
                request.result = result;
            }
            // The stop is the likely cause, so the job goes back to the queue.
            Err(_) if self.is_stopping => request.ttl_ms = 0,
            Err(JobFailure { result, text }) => {
                request.set_state(v1::JobState::JobFailed);
                request.result = result;
                request.text = text;
            }
        }
        // If this outlasts the claim, another worker runs the job again.
        while self.report(request.clone()).await? == Reported::Unknown {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn renewal(&self, job: &v1::Job) -> v1::TellJobRequest {
        v1::TellJobRequest {
            namespace: self.args.service.namespace.clone(),
            name: self.args.service.name.clone(),
            job: job.id,
            worker: self.name.clone(),
            state: v1::JobState::JobClaimed.into(),
            ttl_ms: self.ttl_ms(),
            stopping: self.is_stopping,
            ..Default::default()
        }
    }

    async fn report(&self, request: v1::TellJobRequest) -> Result<Reported> {
        match self.session.cluster.report_job(request).await {
            Ok(_) => Ok(Reported::Stored),
            Err(error) if is_transient(&error) => Ok(Reported::Unknown),
            Err(error) if error.kind == ErrorKind::Refused => {
                eprintln!("{}", error.message);
                Ok(Reported::ClaimLost)
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[derive(PartialEq)]
enum Reported {
    Stored,
    Unknown,
    ClaimLost,
}

struct JobFailure {
    /// The start of the program's output.
    result: String,
    text: String,
}

/// A job succeeds only with its whole output.
fn result_of(output: Output) -> std::result::Result<String, JobFailure> {
    let size = output.stdout.len();
    let text = match str::from_utf8(&output.stdout) {
        _ if !output.status.success() => output.status.to_string(),
        Ok(result) if size <= JOB_BYTES => return Ok(result.to_owned()),
        Ok(_) => format!(
            "the program has succeeded, but its output has {size} bytes and the limit is {JOB_BYTES}; write it to a file or an \
             object store, and print its name"
        ),
        Err(error) => format!("the program has succeeded, but its output is not UTF-8 text: {error}"),
    };
    let start = String::from_utf8_lossy(&output.stdout);
    let result = start[..start.floor_char_boundary(JOB_BYTES)].to_owned();
    Err(JobFailure { result, text })
}

async fn run_program(command: &[String], job: &v1::Job) -> Result<Output> {
    let [program, arguments @ ..] = command else {
        return Err(Failure::usage("no program given; put it after `--`"));
    };
    let cannot = |error: std::io::Error| Failure::failed(format!("cannot run {program}: {error}"));
    let mut command = Command::new(program);
    // The program handles untrusted input, and must not act as the worker.
    for name in holdfast_client::Credentials::VARIABLES {
        command.env_remove(name);
    }
    let mut child = command
        .args(arguments)
        .env("HOLDFAST_JOB", job.id.to_string())
        // Ctrl-C and an agent's SIGTERM then reach only the worker.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(cannot)?;
    if let Some(mut input) = child.stdin.take() {
        // The program may exit without reading its input.
        let _ = input.write_all(job.data.as_bytes()).await;
    }
    child.wait_with_output().await.map_err(cannot)
}

/// Whether a retry may succeed.
fn is_transient(error: &holdfast_client::Error) -> bool {
    matches!(
        error.kind,
        ErrorKind::Retry | ErrorKind::Unavailable | ErrorKind::Unknown
    )
}
