//! The tasks that accompany a running start: its readiness probe, and its supervisor if it is in a group.

use std::sync::Arc;

use proto::v1::probe::Ask as ProbeAction;
use tokio::sync::watch;

use super::context::InstanceContext;
use super::{Agent, Event, InstanceKey};
use crate::command_runner::{InstanceCommands, ProcessRunner};
use crate::exec::marker::{self, ProcessMarker};
use crate::group::hooks::HookRunner;
use crate::group::supervisor::supervise;
use crate::group::{GroupInput, GroupStatus};
use crate::probe::{self, ProbeTarget, Readiness};
use crate::service::Instance;
use crate::start::StartId;
use crate::step::ObservedState;
use crate::task::ScopedTask;

/// The tasks of one start and their latest results. Dropping this cancels them.
pub struct Watchers {
    pub start: StartId,
    /// The readiness probe's verdict, once there is one.
    pub ready: Option<Readiness>,
    /// `None` until the supervisor has checked what an earlier agent left.
    pub group: Option<GroupStatus>,
    probe: Option<ScopedTask>,
    supervisor: Option<(watch::Sender<Arc<GroupInput>>, ScopedTask)>,
}

impl Agent {
    /// Starts the tasks of running instances and cancels those of all others. If the service `has_changed`,
    /// passes the persisted assignments on.
    pub(super) fn sync_watchers(&mut self, space: u32, has_changed: bool) {
        let Some(service) = self.services.get(&space) else {
            return;
        };
        for (id, instance) in &service.instances {
            let key = (space, *id);
            let start = StartId(instance.start);
            let has_secrets = self.has_secrets(key, instance);
            let Some(live) = self.runtime.get_mut(&key) else {
                continue;
            };
            let should_run = instance.assignment.as_ref().is_some_and(|order| order.runs);
            let current = live.watchers.take().filter(|watchers| watchers.start == start);
            if !should_run || !has_secrets || live.observed != ObservedState::Running(start) {
                continue;
            }
            let just_started = live.launched == Some(start);
            let mut watchers = current.unwrap_or_else(|| self.start_watchers(key, instance, just_started));
            if has_changed {
                self.update_watchers(key, instance, &mut watchers);
            }
            self.runtime.entry(key).or_default().watchers = Some(watchers);
        }
    }

    fn start_watchers(&self, key: InstanceKey, instance: &Instance, just_started: bool) -> Watchers {
        let context = self.context(key, instance);
        let start = StartId(instance.start);
        let probe = self.start_probe(key, instance, &context, just_started);
        let supervisor = self.start_supervisor(key, start, context);
        Watchers {
            start,
            ready: match probe {
                None => Some(Ok(())),
                Some(_) => just_started.then_some(Err(String::new())),
            },
            group: supervisor.is_none().then(GroupStatus::default),
            probe,
            supervisor,
        }
    }

    fn update_watchers(&self, key: InstanceKey, instance: &Instance, watchers: &mut Watchers) {
        let Some((inputs, _)) = &watchers.supervisor else {
            return;
        };
        let mut context = self.context(key, instance);
        let old = inputs.borrow().clone();
        let Some(input) = context.group.take().filter(|input| *input != *old) else {
            return;
        };
        let action = instance
            .launch()
            .and_then(|launch| launch.probe.as_ref()?.ask.as_ref());
        if matches!(action, Some(ProbeAction::Exec(_))) && input.environment != old.environment {
            // The last verdict stands until the new probe reaches one.
            watchers.probe = self.start_probe(key, instance, &context, false);
        }
        inputs.send_replace(Arc::new(input));
    }

    /// Starts an instance's readiness probe, if it has one.
    fn start_probe(
        &self,
        key: InstanceKey,
        instance: &Instance,
        context: &InstanceContext,
        just_started: bool,
    ) -> Option<ScopedTask> {
        let launch = instance.launch()?;
        let probe = launch.probe.clone()?;
        let mark = ProcessMarker {
            space: key.0,
            instance: key.1,
            number: instance.start,
        };
        let target = ProbeTarget {
            name: context.name.clone(),
            tag: mark.probe_tag(&marker::owner(self.uid)),
            address: self.address(key, instance).to_owned(),
            runner: match &context.sandbox {
                Some(sandbox) => sandbox.clone(),
                None => Arc::new(ProcessRunner(self.env.clone())),
            },
            ports: instance.ports.clone(),
            default_port: launch
                .ports
                .first()
                .map(|port| port.name.clone())
                .unwrap_or_default(),
            environment: context.environment.clone(),
            directory: context.directory.clone(),
            user: context.user.clone(),
            redactor: context.secrets.redactor.clone(),
        };
        let events = self.events.clone();
        let start = StartId(instance.start);
        let report = move |ready| {
            let events = events.clone();
            async move {
                // Fails only if the agent has stopped.
                let _ = events.send(Event::ReadinessChanged { key, start, ready }).await;
            }
        };
        let failures = self.monitor.probe_failures.clone();
        let probe = probe::watch(self.env.clone(), probe, target, just_started, failures, report);
        Some(ScopedTask::spawn(probe))
    }

    /// Starts an instance's supervisor, if it is in a group.
    fn start_supervisor(
        &self,
        key: InstanceKey,
        start: StartId,
        mut context: InstanceContext,
    ) -> Option<(watch::Sender<Arc<GroupInput>>, ScopedTask)> {
        let (sender, inputs) = watch::channel(Arc::new(context.group.take()?));
        let [hook_tag, probe_tag] = self.command_tags(key);
        let service = &self.services[&key.0];
        let runner = HookRunner {
            service: proto::v1::ArchiveFile {
                namespace: service.namespace.clone(),
                service: service.name.clone(),
                space: key.0,
                ..Default::default()
            },
            start,
            hooks: self.commands(&context, hook_tag),
            probes: InstanceCommands {
                log_home: None,
                ..self.commands(&context, probe_tag)
            },
            name: context.name,
            paths: context.paths,
            sandbox: context.sandbox,
            transfer: self.transfer.clone(),
            blocking: self.env.blocking,
            net: self.env.net.clone(),
            monitor: self.monitor.clone(),
        };
        let events = self.events.clone();
        let report = move |status| {
            let events = events.clone();
            let status = Box::new(status);
            async move {
                // Fails only if the agent has stopped.
                let _ = events.send(Event::GroupChanged { key, start, status }).await;
            }
        };
        Some((sender, ScopedTask::spawn(supervise(runner, inputs, report))))
    }
}
