//! The `holdfast.v1.Tasks` gRPC service.

use machine::outcome::RefusalKind;
use node::rpc::{RpcResult, into_rpc_result};
use node::{KeySpace, ServerError};
use proto::v1;
use service_machine::command::{Cancel, SetInstanceIntent};
use service_machine::task::{Run, StartRun};
use service_machine::{Change, InstanceIntent, InstanceState, Operation, OperationState, ServiceRecords};
use tonic::Request;

use super::{Service, allocated, refused, view};
use crate::service_name;

/// Returns `None` for an operation of another kind.
fn describe(records: &ServiceRecords, operation: &Operation) -> Option<v1::Run> {
    let run = Run::of(operation)?;
    let state = match operation.state() {
        OperationState::Done => v1::RunState::RunSucceeded,
        OperationState::Failed | OperationState::Cancelled if run.is_unknown => v1::RunState::RunUnknown,
        OperationState::Failed => v1::RunState::RunFailed,
        OperationState::Cancelled => v1::RunState::RunCancelled,
        _ if run.attempts == 0 => v1::RunState::RunWaiting,
        _ => v1::RunState::RunRunning,
    };
    Some(v1::Run {
        id: operation.id,
        state: state.into(),
        trigger: operation.target.clone(),
        version: run.version,
        attempts: run.attempts,
        instance: records.instance(run.instance).map_or(0, |instance| instance.id),
        exit_status: run.exit_status,
        text: operation.text.clone(),
        created_wall_ms: operation.started_wall_ms,
        ended_wall_ms: operation.ended_wall_ms,
    })
}

impl Service {
    async fn list_runs(
        &self,
        space: &KeySpace,
    ) -> Result<(ServiceRecords, v1::ListRunsResponse), ServerError> {
        let records = view::read_records(&self.core, space).await?;
        let spec = records.spec().ok_or_else(|| view::not_found(space))?;
        let policy = spec.task.as_ref().ok_or_else(|| {
            let text = format!(
                "service {} is no task; its file lacks `[task]`",
                service_name(space).1
            );
            refused(RefusalKind::Stale, text)
        })?;
        let served_ms = records.service.status.scheduled_wall_ms;
        let schedule = policy.schedule().ok().flatten().filter(|_| served_ms != 0);
        let runs = records
            .operations
            .iter()
            .filter_map(|operation| describe(&records, operation));
        let list = v1::ListRunsResponse {
            runs: runs.collect(),
            next_wall_ms: schedule
                .and_then(|schedule| schedule.next_after(served_ms))
                .unwrap_or(0),
        };
        Ok((records, list))
    }

    async fn find_run(&self, space: &KeySpace, id: u64) -> Result<(ServiceRecords, v1::Run), ServerError> {
        let (records, list) = self.list_runs(space).await?;
        let missing = || {
            refused(
                RefusalKind::NotFound,
                format!("task {} has no run {id}", service_name(space).1),
            )
        };
        let run = list
            .runs
            .into_iter()
            .find(|run| run.id == id)
            .ok_or_else(missing)?;
        Ok((records, run))
    }

    async fn start_run(&self, request: v1::StartRunRequest) -> Result<v1::Run, ServerError> {
        let space = self.space(&request.namespace, &request.name).await?;
        let start = StartRun {
            token: request.token,
            trigger: "manual".to_owned(),
        };
        let started = self.write_in(&space, Change::StartRun(start), None).await?;
        let found = self.find_run(&space, allocated(&started)).await;
        Ok(found.map_err(ServerError::after_write)?.1)
    }

    async fn cancel_run(&self, request: v1::CancelRunRequest) -> Result<v1::Run, ServerError> {
        let space = self.space(&request.namespace, &request.name).await?;
        let (records, run) = self.find_run(&space, request.run).await?;
        let cancel = Change::Cancel(Cancel { operation: run.id });
        self.write_in(&space, cancel, None).await?;
        let silent = records.instance(run.instance).filter(|instance| {
            instance.state() == InstanceState::Lost || instance.unreachable_since().is_some()
        });
        if let Some(instance) = silent.filter(|_| request.confirm_stopped) {
            let remove = SetInstanceIntent {
                instance: instance.id,
                intent: InstanceIntent::Gone.into(),
            };
            self.write_in(&space, Change::Instance(remove), None).await?;
        }
        let found = self.find_run(&space, run.id).await;
        Ok(found.map_err(ServerError::after_write)?.1)
    }
}

#[tonic::async_trait]
impl v1::tasks_server::Tasks for Service {
    async fn start(&self, request: Request<v1::StartRunRequest>) -> RpcResult<v1::Run> {
        into_rpc_result(self.start_run(request.into_inner()).await)
    }

    async fn cancel(&self, request: Request<v1::CancelRunRequest>) -> RpcResult<v1::Run> {
        into_rpc_result(self.cancel_run(request.into_inner()).await)
    }

    async fn list(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::ListRunsResponse> {
        let request = request.into_inner();
        let space = self.space(&request.namespace, &request.name).await?;
        into_rpc_result(self.list_runs(&space).await.map(|(_, list)| list))
    }
}
