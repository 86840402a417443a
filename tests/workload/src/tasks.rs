//! Task workload: clients start and cancel runs of one task, while agents are killed and hosts are cut off or lose power.
//!
//! No attempt may run beside another or start twice, no run may have more attempts than the task allows, and a token that is
//! repeated must name the same run. After all faults are healed, every run must end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use agent::{CommandRunner, CommandSpec, OutputSink};
use async_trait::async_trait;
use checker::history::Outcome;
use checker::starts::Start;
use parking_lot::Mutex;
use proto::driver::LaunchRequest;
use proto::v1;
use proto::v1::services_client::ServicesClient;
use proto::v1::tasks_client::TasksClient;
use serde::{Deserialize, Serialize};
use tonic::Status;
use tonic::transport::Channel;

use crate::client::Client;
use crate::hosts::driver::{EXITS, FAULT};
use crate::hosts::{self, DRIVER, Exit, Hosts, Pool, Program};
use crate::record::{Checker, DynRecorder, History, ProcessId, Recorder, classify_status};
use crate::{Finding, Workload};

const NAMESPACE: &str = "tasks";
const TASK: &str = "report";
const ATTEMPTS: u32 = 2;
/// A client starts no run while this many are open.
const MAX_OPEN_RUNS: usize = 3;

/// The `tasks` workload.
#[derive(Default)]
pub struct Tasks {
    record: Recorder<Tasks>,
    hosts: Mutex<Option<Hosts>>,
    attempts: Arc<Attempts>,
    tokens: AtomicU64,
}

/// A client's request. The response is the run's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// With its token.
    Start(u64),
    /// With the run.
    Cancel(u64),
}

/// What the hosts have done.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Effects {
    starts: Vec<Start>,
    /// The run of each start.
    runs: Vec<u64>,
    /// The runs that the final history calls successful.
    succeeded: Vec<u64>,
}

/// Records the run of each start, as its program sees it.
#[derive(Default)]
struct Attempts(Mutex<Vec<u64>>);

#[async_trait]
impl CommandRunner for Attempts {
    async fn run(&self, spec: CommandSpec<'_>, _: OutputSink<'_>) -> Result<Vec<u8>, String> {
        Err(format!("the task has no command {:?}", spec.command))
    }

    async fn kill_tagged(&self, _: u64) {}
}

impl Program for Attempts {
    fn started(&self, request: &LaunchRequest) {
        let run = request
            .environment
            .get("HOLDFAST_RUN")
            .and_then(|run| run.parse().ok());
        self.0.lock().push(run.expect("an attempt knows its run"));
    }

    fn exited(&self, _: u64, _: Exit) {}
}

fn spec() -> v1::Spec {
    v1::Spec {
        launch: Some(v1::Launch {
            driver: DRIVER.to_owned(),
            settings: BTreeMap::from([(FAULT.to_owned(), EXITS.to_owned())]),
            stop_grace_ms: 100,
            ..v1::Launch::default()
        }),
        placement: Some(v1::Placement {
            labels: hosts::labels(NAMESPACE),
            host_grace_ms: 2000,
            ..v1::Placement::default()
        }),
        task: Some(v1::TaskPolicy {
            attempts: ATTEMPTS,
            timeout_ms: 5000,
            ..v1::TaskPolicy::default()
        }),
        ..v1::Spec::default()
    }
}

async fn list(channel: Channel) -> Result<Vec<v1::Run>, Status> {
    let request = v1::ServiceRequest {
        namespace: NAMESPACE.to_owned(),
        name: TASK.to_owned(),
    };
    Ok(TasksClient::new(channel).list(request).await?.into_inner().runs)
}

async fn perform(channel: Channel, request: Request) -> Result<u64, Outcome<()>> {
    let mut tasks = TasksClient::new(channel);
    let namespace = NAMESPACE.to_owned();
    let name = TASK.to_owned();
    let response = match request {
        Request::Start(token) => {
            tasks
                .start(v1::StartRunRequest {
                    namespace,
                    name,
                    token: token.to_string(),
                })
                .await
        }
        Request::Cancel(run) => {
            tasks
                .cancel(v1::CancelRunRequest {
                    namespace,
                    name,
                    run,
                    confirm_stopped: false,
                })
                .await
        }
    };
    response
        .map(|run| run.into_inner().id)
        .map_err(|status| classify_status(&status))
}

fn is_open(run: &v1::Run) -> bool {
    matches!(run.state(), v1::RunState::RunWaiting | v1::RunState::RunRunning)
}

#[async_trait]
impl Workload for Tasks {
    fn name(&self) -> &'static str {
        NAMESPACE
    }

    async fn prepare(&self, client: &Client) -> Result<(), Status> {
        if let hosts @ None = &mut *self.hosts.lock() {
            let pool = Pool {
                name: NAMESPACE,
                size: 3,
                max_fault_gap_ms: 20_000,
                sites: &[],
                program: Some(self.attempts.clone()),
            };
            *hosts = Some(Hosts::start(client, &pool).map_err(|error| Status::internal(error.to_string()))?);
        }
        let request = v1::ApplyServiceRequest {
            namespace: NAMESPACE.to_owned(),
            name: TASK.to_owned(),
            spec: Some(spec()),
            ..v1::ApplyServiceRequest::default()
        };
        ServicesClient::new(client.connect_any().await.1)
            .apply(request)
            .await
            .map(drop)
    }

    async fn work(&self, client: Client) {
        let mut process_id = ProcessId::initial(&client);
        while client.is_running() {
            client.pause(50, 800).await;
            let listed =
                tokio::time::timeout(crate::client::REQUEST_TIMEOUT, list(client.connect_any().await.1))
                    .await;
            let Ok(Ok(mut open)) = listed else { continue };
            open.retain(is_open);
            let request = match open.first() {
                Some(run) if client.once_in(20) => Request::Cancel(run.id),
                _ if open.len() >= MAX_OPEN_RUNS => continue,
                _ => Request::Start(self.tokens.fetch_add(1, Ordering::Relaxed)),
            };
            for _ in 0..2 {
                let (node, channel) = client.connect_any().await;
                let call = perform(channel, request.clone());
                self.record
                    .run(&client, &mut process_id, node, request.clone(), call)
                    .await;
            }
        }
    }

    async fn finish(&self, client: &Client) -> Result<(), String> {
        let starts = {
            let hosts = self.hosts.lock();
            let hosts = hosts.as_ref().ok_or("the hosts have not been started")?;
            hosts.heal();
            hosts.running()?;
            hosts.starts()
        };
        let runs = self.attempts.0.lock().clone();
        let history = list(client.connect_any().await.1)
            .await
            .map_err(|status| status.to_string())?;
        let attempts = self.attempts.0.lock().len();
        if history.iter().any(is_open) || attempts != starts.len() {
            return Err(format!("runs are still open: {history:?}"));
        }
        let succeeded = history
            .iter()
            .filter(|run| run.state() == v1::RunState::RunSucceeded);
        let succeeded = succeeded.map(|run| run.id).collect();
        self.record.with_metadata(|effects| {
            *effects = Effects {
                starts,
                runs,
                succeeded,
            }
        });
        Ok(())
    }

    fn recorder(&self) -> &dyn DynRecorder {
        &self.record
    }
}

impl Checker for Tasks {
    type Request = Request;
    type Response = u64;
    type Metadata = Effects;

    fn check(history: &History<Tasks>) -> Vec<Finding> {
        let Effects {
            starts,
            runs,
            succeeded,
        } = &history.metadata;
        let mut problems = Vec::new();
        for (earlier, later) in starts.iter().zip(starts.iter().skip(1)) {
            if earlier.until_ns.is_none_or(|until_ns| until_ns > later.from_ns) {
                problems.push(format!("{later:?} has run beside {earlier:?}"));
            }
        }
        let mut instances = BTreeSet::new();
        let repeated = starts.iter().filter(|start| !instances.insert(start.instance));
        problems.extend(repeated.map(|start| format!("an attempt was started again: {start:?}")));
        for run in BTreeSet::from_iter(runs.iter().chain(succeeded)) {
            let attempts = runs.iter().filter(|other| *other == run).count();
            if !(1..=ATTEMPTS as usize).contains(&attempts) {
                problems.push(format!("run {run} has had {attempts} attempts"));
            }
        }
        let mut by_token = BTreeMap::new();
        for operation in &history.operations {
            if let (Request::Start(token), Outcome::Ok(run)) = (&operation.request, &operation.outcome)
                && let Some(other) = by_token.insert(token, run).filter(|other| *other != run)
            {
                problems.push(format!("token {token} has started runs {other} and {run}"));
            }
        }
        problems.into_iter().map(Finding::new).collect()
    }
}
