//! Manages the instances of drivers with sandboxes.
//!
//! The environment and the files depend on the sandbox's address, so a launch takes at least two steps:
//!
//! ```text
//! Prepare, until a poll lists an address -> render and copy files -> setup -> Launch
//! ```
//!
//! The published role and readiness are level-triggered too: they are compared with what the driver lists.

use std::sync::Arc;
use std::time::Duration;

use proto::driver::{
    self, AbortRequest, LaunchRequest, ListResponse, PrepareRequest, PublishRequest, Volume,
};
use proto::v1::{AdmitRequest, RoleAction, RoleStatus};
use tokio::time::{Instant, sleep};
use tonic::Request;
use types::limits::SERVICE_TEXT_BYTES;

use super::context::InstanceContext;
use super::job::{Job, describe_status, parse_response, prepare_files};
use super::{Agent, InstanceKey, RETRY_DELAY, setup};
use crate::command_runner::duration_or;
use crate::exec::LogRotation;
use crate::sandbox::{Sandbox, SandboxDriver};
use crate::service::{Instance, Service};
use crate::start::StartId;
use crate::step::ObservedState;
use crate::task::ScopedTask;

/// Time after which a call to `Publish` that has had no effect is repeated.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Number of attempts to report a deletion to the guard.
const REPORT_ATTEMPTS: u32 = 100;

/// A sandbox that has an address, and its tasks. Dropping this cancels them.
pub struct SandboxState {
    start: StartId,
    /// What the driver has last listed.
    pub listed: driver::Sandbox,
    pub handle: Arc<Sandbox>,
    _logs: ScopedTask,
    /// The last call to `Publish`, with what it published and when it may be repeated.
    publishing: Option<((String, bool), Instant, ScopedTask)>,
}

impl Agent {
    /// Returns a driver if it has sandboxes.
    pub(super) fn sandbox_driver(&self, name: &str) -> Option<Arc<dyn SandboxDriver>> {
        self.extensions
            .get(name)
            .filter(|_| self.sandboxed.contains(name))
            .cloned()
    }

    /// Returns the sandbox of the assigned start, once it has an address.
    pub(super) fn sandbox(&self, key: InstanceKey, instance: &Instance) -> Option<&SandboxState> {
        let state = self.runtime.get(&key)?.sandbox.as_ref();
        state.filter(|state| state.start.0 == instance.start)
    }

    /// Returns the address of the assigned start. It is empty if that is not known.
    pub(super) fn address(&self, key: InstanceKey, instance: &Instance) -> &str {
        match self.sandbox(key, instance) {
            Some(state) => &state.listed.address,
            None if self.sandboxed.contains(&instance.driver) => "",
            None => &self.config.address,
        }
    }

    /// Records the sandboxes and volumes in a driver's poll result.
    pub(super) fn apply_sandboxes(&mut self, name: &str, poll_iteration: u64, listed: &ListResponse) {
        let Some(driver) = self
            .extensions
            .get(name)
            .filter(|_| listed.has_sandboxes)
            .cloned()
        else {
            return;
        };
        self.sandboxed.insert(name.to_owned());
        self.apply_volumes(name, poll_iteration, &listed.volumes);
        for process in &listed.processes {
            let Some((start, sandbox)) = process.start.zip(process.sandbox.as_ref()) else {
                continue;
            };
            let key = (start.space, start.instance);
            let start = StartId(start.number);
            let Some(instance) = self.instance(key).filter(|_| !sandbox.address.is_empty()) else {
                continue;
            };
            let directory = instance.directory(key.1);
            let known = self.runtime.entry(key).or_default().sandbox.take();
            let known = known.filter(|state| state.start == start);
            let mut state =
                known.unwrap_or_else(|| self.attach(driver.clone(), key, start, directory, sandbox));
            let old = std::mem::replace(&mut state.listed, sandbox.clone());
            let problem = &mut state.listed.problem;
            problem.truncate(problem.floor_char_boundary(SERVICE_TEXT_BYTES));
            if sandbox.evicted && !old.evicted {
                self.report_deletion(key, start, "evict");
            }
            if sandbox.volume_deleted && !old.volume_deleted {
                self.report_deletion(key, start, "delete");
            }
            self.runtime.entry(key).or_default().sandbox = Some(state);
        }
    }

    fn attach(
        &self,
        driver: Arc<dyn SandboxDriver>,
        key: InstanceKey,
        start: StartId,
        directory: u64,
        listed: &driver::Sandbox,
    ) -> SandboxState {
        let (call, driver_start) = self.call(key, start, "sandbox");
        let handle = Arc::new(Sandbox {
            driver,
            call,
            start: driver_start,
            root: listed.root.clone().into(),
            blocking: self.env.blocking,
            copied: Default::default(),
        });
        let rotation = LogRotation {
            bytes: self.config.log_bytes,
            kept: self.config.rotated_logs,
        };
        let home = self.store.paths(key.0, directory).home;
        SandboxState {
            start,
            listed: driver::Sandbox::default(),
            _logs: ScopedTask::spawn(handle.clone().follow_logs(home, rotation)),
            handle,
            publishing: None,
        }
    }

    /// Tells the guard of a third party's deletion. Only the guard knows whether it had admitted it.
    fn report_deletion(&mut self, (space, instance): InstanceKey, start: StartId, action: &str) {
        let service = &self.services[&space];
        tracing::warn!(
            service.namespace,
            service.name,
            instance,
            action,
            "a third party has disrupted an instance"
        );
        let request = AdmitRequest {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            instance,
            incarnation: start.incarnation(),
            action: action.to_owned(),
            bypassed: true,
            ..AdmitRequest::default()
        };
        let secrets = self.secrets.clone();
        self.jobs.spawn(async move {
            for attempt in 1..=REPORT_ATTEMPTS {
                match async { secrets.client()?.admit(request.clone()).await }.await {
                    Ok(_) => return,
                    Err(error) if attempt == REPORT_ATTEMPTS || !super::secrets::is_transient(&error) => {
                        return tracing::warn!(space, instance, %error, "failed to report a disruption");
                    }
                    Err(_) => sleep(RETRY_DELAY).await,
                }
            }
        });
    }

    /// Prepares the assigned start's sandbox, or launches the start in it if it has an address.
    pub(super) fn launch_in_sandbox(
        &self,
        driver: Arc<dyn SandboxDriver>,
        key: InstanceKey,
        instance: &Instance,
        context: InstanceContext,
        request: LaunchRequest,
    ) -> Job {
        let launches = self.launches.clone();
        let Some(sandbox) = context.sandbox.clone() else {
            let request = prepare_request(&self.services[&key.0], key, instance, request);
            return Box::pin(async move {
                parse_response(
                    driver
                        .prepare(Request::new(request))
                        .await
                        .map_err(describe_status)?,
                )
            });
        };
        let setup = instance.launch().and_then(|launch| launch.setup.clone());
        let mut commands = self.commands(&context, self.setup_tag(key.0));
        commands.directory = context.inner_paths.shared.to_string_lossy().into_owned();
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

    /// Publishes the roles and the readiness that differ from what the drivers list.
    pub(super) fn sync_sandboxes(&mut self, space: u32) {
        let Some(service) = self.services.get(&space) else {
            return;
        };
        for (id, instance) in &service.instances {
            let Some(live) = self.runtime.get_mut(&(space, *id)) else {
                continue;
            };
            let (Some(state), Some(watchers)) = (&mut live.sandbox, &live.watchers) else {
                continue;
            };
            // After the agent's restart, what is published stands until the probes have reached a verdict.
            let (Some(ready), Some(group)) = (&watchers.ready, &watchers.group) else {
                continue;
            };
            let role = published_role(
                &state.listed.role,
                group.role.as_ref(),
                is_primary(service, instance),
            );
            // Once it has had a role, it stays ready through a failover, as it does for the controllers.
            let is_established = state.listed.ready || !awaits_role(instance, role, group.role.as_ref());
            let is_ready = ready.is_ok() && is_established && instance.drain_port().is_none();
            let desired = (role.to_owned(), is_ready);
            let last = state.publishing.as_ref();
            if live.observed != ObservedState::Running(state.start)
                || (role, desired.1) == (&state.listed.role, state.listed.ready)
                || last.is_some_and(|(published, until, _)| *published == desired && Instant::now() < *until)
            {
                continue;
            }
            let handle = state.handle.clone();
            let (role, ready) = desired.clone();
            let task = ScopedTask::spawn(async move {
                let call = handle.call.clone();
                let start = handle.start;
                let request = PublishRequest {
                    call,
                    start,
                    role,
                    ready,
                };
                if let Err(status) = handle.driver.publish(Request::new(request)).await {
                    tracing::warn!(
                        ?start,
                        error = status.message(),
                        "failed to publish a role; retrying"
                    );
                }
            });
            state.publishing = Some((desired, Instant::now() + PUBLISH_RETRY_DELAY, task));
        }
    }
}

/// Returns whether the controllers regard an instance as its group's primary.
fn is_primary(service: &Service, instance: &Instance) -> bool {
    let group = instance
        .assignment
        .as_ref()
        .and_then(|order| order.group.as_ref());
    service.is_primary(instance)
        && group
            .is_some_and(|group| !matches!(group.action(), RoleAction::RoleFence | RoleAction::RoleDemote))
}

/// Returns whether an instance of a group with roles is neither its primary nor connected to it.
fn awaits_role(instance: &Instance, published: &str, probed: Option<&RoleStatus>) -> bool {
    let group = instance
        .assignment
        .as_ref()
        .and_then(|order| order.group.as_ref());
    let is_linked = published == "replica" && probed.is_some_and(|status| status.linked);
    group.is_some_and(|group| group.roles.is_some()) && published != "primary" && !is_linked
}

/// Returns the role to publish. A deposed primary may still claim its role, so the controllers must agree.
fn published_role<'a>(current: &'a str, probed: Option<&'a RoleStatus>, is_primary: bool) -> &'a str {
    let known = probed.filter(|status| !status.role.is_empty() || status.unresponsive);
    match known.map_or(current, |status| &status.role) {
        "primary" if is_primary => "primary",
        "replica" => "replica",
        _ => "",
    }
}

fn prepare_request(
    service: &Service,
    (space, id): InstanceKey,
    instance: &Instance,
    launch: LaunchRequest,
) -> PrepareRequest {
    let order = instance.assignment.clone().unwrap_or_default();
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
        volume: instance.needs_volume().then(|| Volume {
            space,
            id: instance.directory(id),
            bytes: options.storage_bytes,
        }),
        storage_class: options.storage_class,
        image: options.image,
        image_pull_policy: options.image_pull_policy,
        node_selector: options.node_selector,
        anti_affinity: order.anti_affinity,
        grace_ms: spec.stop_grace_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_is_published_only_while_probe_and_controllers_agree() {
        for (current, probed, unresponsive, is_primary, expected) in [
            ("", "primary", false, true, "primary"),
            ("primary", "primary", false, false, ""),
            ("", "none", false, true, ""),
            ("primary", "replica", false, false, "replica"),
            // No probe has finished since the assignment changed.
            ("primary", "", false, true, "primary"),
            ("primary", "", false, false, ""),
            ("replica", "", true, false, ""),
        ] {
            let status = RoleStatus {
                role: probed.to_owned(),
                unresponsive,
                ..RoleStatus::default()
            };
            assert_eq!(
                published_role(current, Some(&status), is_primary),
                expected,
                "{current} {status:?}"
            );
        }
    }
}
