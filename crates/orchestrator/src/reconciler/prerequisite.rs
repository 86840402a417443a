//! Runs the task that a service's new version waits for, and records its progress in the service.
//!
//! The run's token names the service, its version and the task's, so every leader finds the same run. A repaired task or a restart
//! of the service gets a new one.

use std::sync::Arc;

use futures::future::BoxFuture;
use machine::command::Body;
use machine::record::meta::service_space;
use node::{Core, KeySpace, ServerError, command};
use service_machine::task::{Prerequisite, StartRun};
use service_machine::{Change, Desired, OperationState, ServiceRecords};

use crate::service::view;
use crate::service_name;

/// Returns the next look at the awaited task, if there is one.
pub(super) fn next_step(
    core: &Arc<Core>,
    space: &KeySpace,
    records: &ServiceRecords,
) -> Option<BoxFuture<'static, Result<(), ServerError>>> {
    let service = &records.service;
    let task = records
        .awaited_task()
        .filter(|_| service.desired() == Desired::Running)?;
    let waiter = Waiter {
        core: core.clone(),
        space: space.clone(),
        task: task.to_owned(),
        version: service.version,
        restarts: service.restarts,
        recorded: service.prerequisite.clone(),
    };
    Some(Box::pin(async move {
        let progress = waiter.progress().await?;
        if waiter.recorded.as_ref() == Some(&progress) {
            return Ok(());
        }
        waiter
            .write(&waiter.space, Change::SetPrerequisite(progress))
            .await
    }))
}

struct Waiter {
    core: Arc<Core>,
    /// The service that waits.
    space: KeySpace,
    task: String,
    version: u64,
    restarts: u64,
    recorded: Option<Prerequisite>,
}

impl Waiter {
    async fn write(&self, space: &KeySpace, change: Change) -> Result<(), ServerError> {
        let command = command(space, Body::from(change));
        self.core.propose(space.partition, command).await.map(drop)
    }

    /// Starts the run unless it exists, and says how far it has got.
    async fn progress(&self) -> Result<Prerequisite, ServerError> {
        let Waiter { task, version, .. } = self;
        let waiting = |text: &str| Prerequisite {
            version: *version,
            text: service_machine::truncate_text(text),
            ..Prerequisite::default()
        };
        let (namespace, name) = service_name(&self.space);
        let space = match self.core.find_key_space(&service_space(namespace, task)).await {
            Err(ServerError::UnknownNamespace { .. }) => {
                return Ok(waiting("it does not exist; apply its file"));
            }
            found => found?,
        };
        let records = view::read_records(&self.core, &space).await?;
        let prefix = format!("update-{}-{version}-{}-", self.space.id.0, self.restarts);
        let token = format!("{prefix}{}", records.service.version);
        // A run that is open or has succeeded stands, even if the task has been changed since.
        let run = records.operations.iter().rfind(|run| {
            let has_failed = run.state().is_terminal() && run.state() != OperationState::Done;
            run.token == token || (run.token.starts_with(&prefix) && !has_failed)
        });
        let Some(run) = run else {
            let trigger = format!("update of {name}");
            return match self
                .write(&space, Change::StartRun(StartRun { token, trigger }))
                .await
            {
                Err(ServerError::Refused(refusal)) => Ok(waiting(&refusal.text)),
                started => started.map(|()| waiting("")),
            };
        };
        let id = run.id;
        Ok(match run.state() {
            OperationState::Done => Prerequisite {
                succeeded: true,
                ..waiting(&format!("run {id} of task {task} has succeeded"))
            },
            OperationState::Failed | OperationState::Cancelled => Prerequisite {
                failed: true,
                ..waiting(&format!("run {id} of task {task} has failed: {}", run.text))
            },
            _ if run.text.is_empty() => waiting(&format!("run {id} is running")),
            _ => waiting(&format!("run {id}: {}", run.text)),
        })
    }
}
