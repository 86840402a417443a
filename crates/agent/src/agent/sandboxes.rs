//! Tracks the sandboxes that drivers list, follows their logs and publishes their roles. `job` launches in them.
//!
//! The published role and readiness are level-triggered: they are compared with what the driver lists.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proto::driver::{self, Process, PublishRequest};
use proto::v1::{AdmitRequest, RoleAction, RoleStatus};
use tokio::time::{Instant, sleep};
use tonic::Request;
use types::limits::SERVICE_TEXT_BYTES;

use super::driver_set::DriverSet;
use super::events::Jobs;
use super::host::LocalHost;
use super::state::{HostState, InstanceView};
use super::watchers::Watchers;
use super::{InstanceKey, RETRY_DELAY};
use crate::cluster::ServiceListeners;
use crate::exec::LogRotation;
use crate::sandbox::{Sandbox, SandboxDriver};
use crate::secrets::SecretStore;
use crate::service::{Instance, Service};
use crate::start::StartId;
use crate::step::ObservedState;
use crate::task::ScopedTask;

/// Time after which a call to `Publish` that has had no effect is repeated.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Number of attempts to report a deletion to the guard.
const REPORT_ATTEMPTS: u32 = 100;

/// A sandbox that has an address, and its tasks. Dropping this cancels them.
struct SandboxState {
    start: StartId,
    /// What the driver has last listed.
    listed: driver::Sandbox,
    handle: Arc<Sandbox>,
    _logs: ScopedTask,
    /// The last call to `Publish`, with what it published and when it may be repeated.
    publishing: Option<((String, bool), Instant, ScopedTask)>,
}

/// The sandbox of each instance's latest start, once it has an address.
pub struct Sandboxes {
    host: Arc<LocalHost>,
    /// Supplies a client for all known controllers.
    controllers: SecretStore,
    attached: BTreeMap<InstanceKey, SandboxState>,
}

impl Sandboxes {
    pub fn new(host: Arc<LocalHost>, controllers: SecretStore) -> Sandboxes {
        Sandboxes {
            host,
            controllers,
            attached: BTreeMap::new(),
        }
    }

    /// Returns what the driver has last listed for the sandbox of the assigned start.
    pub fn listed(&self, instance: InstanceView<'_>) -> Option<&driver::Sandbox> {
        self.current(instance).map(|state| &state.listed)
    }

    /// Returns the sandbox of the assigned start.
    pub fn handle(&self, instance: InstanceView<'_>) -> Option<Arc<Sandbox>> {
        self.current(instance).map(|state| state.handle.clone())
    }

    /// Returns the address of the assigned start. It is empty if that is not known.
    pub fn address(&self, instance: InstanceView<'_>) -> &str {
        match self.listed(instance) {
            Some(listed) => &listed.address,
            None if instance.is_sandboxed => "",
            None => &self.host.config.address,
        }
    }

    pub fn remove(&mut self, key: InstanceKey) {
        self.attached.remove(&key);
    }

    /// Records the sandboxes in a driver's poll result.
    pub fn apply_poll(
        &mut self,
        state: &HostState,
        driver: &Arc<dyn SandboxDriver>,
        processes: &[Process],
        jobs: &mut Jobs,
    ) {
        for process in processes {
            let Some((start, listed)) = process.start.zip(process.sandbox.as_ref()) else {
                continue;
            };
            let key = (start.space, start.instance);
            let start = StartId(start.number);
            let Some(instance) = state.instance(key).filter(|_| !listed.address.is_empty()) else {
                continue;
            };
            let known = self.attached.remove(&key).filter(|known| known.start == start);
            let mut sandbox =
                known.unwrap_or_else(|| self.attach(&state.drivers, driver.clone(), instance, start, listed));
            let old = std::mem::replace(&mut sandbox.listed, listed.clone());
            let problem = &mut sandbox.listed.problem;
            problem.truncate(problem.floor_char_boundary(SERVICE_TEXT_BYTES));
            if listed.evicted && !old.evicted {
                self.report_deletion(instance, start, "evict", jobs);
            }
            if listed.volume_deleted && !old.volume_deleted {
                self.report_deletion(instance, start, "delete", jobs);
            }
            self.attached.insert(key, sandbox);
        }
    }

    fn current(&self, instance: InstanceView<'_>) -> Option<&SandboxState> {
        let state = self.attached.get(&instance.key);
        state.filter(|state| state.start == instance.start())
    }

    fn attach(
        &self,
        drivers: &DriverSet,
        driver: Arc<dyn SandboxDriver>,
        instance: InstanceView<'_>,
        start: StartId,
        listed: &driver::Sandbox,
    ) -> SandboxState {
        let (call, driver_start) = drivers.call(instance.key, start, "sandbox");
        let handle = Arc::new(Sandbox {
            driver,
            call,
            start: driver_start,
            root: listed.root.clone().into(),
            blocking: self.host.env.blocking,
            copied: Default::default(),
        });
        let rotation = LogRotation {
            bytes: self.host.config.log_bytes,
            kept: self.host.config.rotated_logs,
        };
        let home = self.host.store.paths(instance.key.0, instance.directory()).home;
        SandboxState {
            start,
            listed: driver::Sandbox::default(),
            _logs: ScopedTask::spawn(handle.clone().follow_logs(home, rotation)),
            handle,
            publishing: None,
        }
    }

    /// Tells the guard of a third party's deletion. Only the guard knows whether it had admitted it.
    fn report_deletion(&self, disrupted: InstanceView<'_>, start: StartId, action: &str, jobs: &mut Jobs) {
        let service = disrupted.service;
        let (space, instance) = disrupted.key;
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
        let controllers = self.controllers.clone();
        jobs.spawn_without_event(async move {
            for attempt in 1..=REPORT_ATTEMPTS {
                match async { controllers.client()?.admit(request.clone()).await }.await {
                    Ok(_) => return,
                    Err(error) if attempt == REPORT_ATTEMPTS || !super::secrets::is_transient(&error) => {
                        return tracing::warn!(space, instance, %error, "failed to report a disruption");
                    }
                    Err(_) => sleep(RETRY_DELAY).await,
                }
            }
        });
    }

    fn publish_listeners(&self, state: &HostState, space: u32) {
        let service = state.services.get(space).filter(|service| service.is_assigned());
        let Some((all, service)) = self.host.listeners.as_ref().zip(service) else {
            return;
        };
        let current = ServiceListeners {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            listeners: service.listeners.clone(),
        };
        all.send_if_modified(|all| all.insert(space, current.clone()) != Some(current));
    }

    /// Publishes the listeners, and the roles and the readiness that differ from what the drivers list.
    pub fn sync(&mut self, host_state: &HostState, space: u32, watchers: &Watchers) {
        self.publish_listeners(host_state, space);
        for instance in host_state.instances(space) {
            let InstanceView {
                key,
                service,
                record,
                observation,
                ..
            } = instance;
            let Some((state, verdicts)) = self.attached.get_mut(&key).zip(watchers.verdicts(key)) else {
                continue;
            };
            // After the agent's restart, what is published stands until the probes have reached a verdict.
            let (Some(ready), Some(group)) = (&verdicts.ready, &verdicts.group) else {
                continue;
            };
            let role = published_role(
                &state.listed.role,
                group.role.as_ref(),
                is_primary(service, record),
            );
            // Once it has had a role, it stays ready through a failover, as it does for the controllers.
            let is_established = state.listed.ready || !awaits_role(record, role, group.role.as_ref());
            let is_ready = ready.is_ok() && is_established && record.drain_port().is_none();
            let desired = (role.to_owned(), is_ready);
            let last = state.publishing.as_ref();
            if observation.state != ObservedState::Running(state.start)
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
