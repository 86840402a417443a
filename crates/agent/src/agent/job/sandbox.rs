//! Launches a start in a sandbox.
//!
//! The environment and the files depend on the sandbox's address, so a launch takes at least two steps:
//!
//! ```text
//! Prepare, until a poll lists an address -> render and copy files -> setup -> Launch
//! ```

use std::sync::Arc;

use proto::driver::{AbortRequest, LaunchRequest, PrepareRequest, Volume};
use tonic::Request;

use super::{Job, StepRunner, parse_response, prepare_files};
use crate::agent::context::InstanceContext;
use crate::agent::driver_set::describe_status;
use crate::agent::setup;
use crate::agent::state::InstanceView;
use crate::command_runner::duration_or;
use crate::sandbox::SandboxDriver;

impl StepRunner {
    /// Prepares the assigned start's sandbox, or launches the start in it if it has an address.
    pub(super) fn launch_in_sandbox(
        &self,
        driver: Arc<dyn SandboxDriver>,
        instance: InstanceView<'_>,
        context: InstanceContext,
        mut request: LaunchRequest,
    ) -> Job {
        let group = instance
            .record
            .assignment
            .as_ref()
            .and_then(|order| order.group.as_ref());
        if request.stop_signal.is_empty() && group.is_some_and(|group| group.archives) {
            // The sandbox has to outlive the program, so it must know how to stop that alone.
            request.stop_signal = "SIGTERM".to_owned();
        }
        let launches = self.launches.clone();
        let Some(sandbox) = context.sandbox.clone() else {
            let request = prepare_request(instance, request);
            return Box::pin(async move {
                parse_response(
                    driver
                        .prepare(Request::new(request))
                        .await
                        .map_err(describe_status)?,
                )
            });
        };
        let setup = instance.record.launch().and_then(|launch| launch.setup.clone());
        let mut commands = context.commands(&self.host, self.host.setup_tag(instance.key.0));
        commands.directory = context.inner_paths.shared.to_string_lossy().into_owned();
        let restore = context.volume_task(&self.host, instance, "load");
        Box::pin(async move {
            let permit = launches.acquire().await;
            let paths = context.paths.clone();
            let prepared = sandbox
                .blocking
                .run(move || prepare_files(&context))
                .await
                .flatten();
            let mut prepared =
                prepared.map_err(|error| format!("cannot create the instance's files: {error}"))?;
            sandbox.copy_files(&paths).await?;
            drop(permit);
            if prepared.is_ok()
                && let Some(task) = restore
            {
                prepared = task.restore().await;
            }
            if let Some(setup) = setup.filter(|_| prepared.is_ok()) {
                commands.kill_leftovers().await;
                let limit = duration_or(setup.timeout_ms, setup::DEFAULT_TIMEOUT);
                let done = commands
                    .run(&setup.command, &request.environment, limit, |_| {})
                    .await;
                prepared = done.map(drop).map_err(|error| format!("setup failed: {error}"));
            }
            let _permit = launches.acquire().await;
            let response = match prepared {
                Ok(()) => driver.launch(Request::new(request)).await,
                Err(reason) => {
                    let call = request.call;
                    let start = request.start;
                    let reason = commands.redactor.text(&reason);
                    driver
                        .abort(Request::new(AbortRequest { call, start, reason }))
                        .await
                }
            };
            parse_response(response.map_err(describe_status)?)
        })
    }
}

fn prepare_request(instance: InstanceView<'_>, launch: LaunchRequest) -> PrepareRequest {
    let InstanceView { service, record, .. } = instance;
    let order = record.assignment.clone().unwrap_or_default();
    let spec = order.launch.unwrap_or_default();
    let group = order.group.unwrap_or_default();
    let options = spec.kubernetes.unwrap_or_default();
    PrepareRequest {
        launch: Some(LaunchRequest {
            call: launch.call,
            start: launch.start,
            settings: launch.settings,
            ports: launch.ports,
            user: launch.user,
            stop_signal: launch.stop_signal,
            cpu_milli: launch.cpu_milli,
            memory_bytes: launch.memory_bytes,
            cpu_limit_milli: launch.cpu_limit_milli,
            memory_limit_bytes: launch.memory_limit_bytes,
            ..LaunchRequest::default()
        }),
        namespace: service.namespace.clone(),
        service: service.name.clone(),
        component: group.component,
        shard: group.shard,
        ordinal: order.ordinal,
        volume: record.needs_volume().then(|| Volume {
            space: instance.key.0,
            id: instance.directory(),
            bytes: options.storage_bytes,
        }),
        storage_class: options.storage_class,
        image: options.image,
        image_pull_policy: options.image_pull_policy,
        node_selector: options.node_selector,
        service_account: options.service_account,
        image_pull_secrets: options.image_pull_secrets,
        tolerations: options.tolerations,
        annotations: options.annotations,
        priority_class: options.priority_class,
        anti_affinity: order.anti_affinity,
        grace_ms: spec.stop_grace_ms,
    }
}
