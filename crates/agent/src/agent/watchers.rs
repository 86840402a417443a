//! The tasks that accompany a running start: its readiness probe, its supervisor if it is in a group, and otherwise the backup of its volume.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto::v1::probe::Ask as ProbeAction;
use tokio::sync::watch;

use super::InstanceKey;
use super::context::InstanceContext;
use super::events::{Event, EventSender};
use super::host::LocalHost;
use super::secrets::Secrets;
use super::state::InstanceView;
use crate::command_runner::{InstanceCommands, ProcessRunner};
use crate::docker::RunningContainer;
use crate::exec::marker::{self, ProcessMarker};
use crate::group::hooks::HookRunner;
use crate::group::supervisor::supervise;
use crate::group::{GroupInput, GroupStatus};
use crate::probe::{self, ProbeTarget, Readiness};
use crate::start::StartId;
use crate::step::ObservedState;
use crate::task::ScopedTask;

/// The tasks of all running starts.
pub struct Watchers {
    host: Arc<LocalHost>,
    events: EventSender,
    watched: BTreeMap<InstanceKey, WatchedStart>,
}

/// The latest results of a start's tasks.
pub struct Verdicts {
    pub start: StartId,
    /// The readiness probe's verdict, once there is one.
    pub ready: Option<Readiness>,
    /// `None` until the supervisor has checked what an earlier agent left.
    pub group: Option<GroupStatus>,
}

/// The tasks of one start. Dropping this cancels them.
struct WatchedStart {
    verdicts: Verdicts,
    probe: Option<ScopedTask>,
    supervisor: Option<(watch::Sender<Arc<GroupInput>>, ScopedTask)>,
    /// With the id of its task.
    backup: Option<(u64, ScopedTask)>,
}

impl Watchers {
    pub fn new(host: Arc<LocalHost>, events: EventSender) -> Watchers {
        Watchers {
            host,
            events,
            watched: BTreeMap::new(),
        }
    }

    /// Returns the results for the start that is being watched, which need not be the assigned one.
    pub fn verdicts(&self, key: InstanceKey) -> Option<&Verdicts> {
        self.watched.get(&key).map(|watched| &watched.verdicts)
    }

    /// Records a probe's verdict. Returns false if the start's tasks have been cancelled since.
    pub fn set_readiness(&mut self, key: InstanceKey, start: StartId, ready: Readiness) -> bool {
        self.record(key, start, |verdicts| verdicts.ready = Some(ready))
    }

    /// Like [`Watchers::set_readiness`] for a supervisor's status.
    pub fn set_group_status(&mut self, key: InstanceKey, start: StartId, status: GroupStatus) -> bool {
        self.record(key, start, |verdicts| verdicts.group = Some(status))
    }

    /// Cancels an instance's tasks.
    pub fn remove(&mut self, key: InstanceKey) {
        self.watched.remove(&key);
    }

    /// Starts an instance's tasks if it is running, and otherwise cancels them. If its service `has_changed`,
    /// passes the persisted assignment on. A context is costly, so `context` is called only when one is needed.
    pub fn sync(
        &mut self,
        instance: InstanceView<'_>,
        secrets: &Secrets,
        has_changed: bool,
        context: impl Fn() -> InstanceContext,
    ) {
        let start = instance.start();
        let should_run = instance
            .record
            .assignment
            .as_ref()
            .is_some_and(|order| order.runs);
        let current = self.watched.remove(&instance.key);
        let current = current.filter(|watched| watched.verdicts.start == start);
        if !should_run
            || !secrets.can_run(instance)
            || instance.observation.state != ObservedState::Running(start)
        {
            return;
        }
        let mut watched = current.unwrap_or_else(|| self.start(instance, context()));
        let supervisor = watched.supervisor.as_ref();
        let has_other_secrets = supervisor.is_some_and(|(inputs, _)| {
            let input = inputs.borrow();
            input.awaits_secrets || input.secrets.values.renewal != secrets.get(instance.key).values.renewal
        });
        if has_changed || has_other_secrets {
            self.update(instance, &mut watched, &context);
        }
        self.sync_backup(instance, &mut watched, context);
        self.watched.insert(instance.key, watched);
    }

    fn record(&mut self, key: InstanceKey, start: StartId, change: impl FnOnce(&mut Verdicts)) -> bool {
        let watched = self.watched.get_mut(&key);
        let Some(watched) = watched.filter(|watched| watched.verdicts.start == start) else {
            return false;
        };
        change(&mut watched.verdicts);
        true
    }

    fn start(&self, instance: InstanceView<'_>, context: InstanceContext) -> WatchedStart {
        let start = instance.start();
        let just_started = instance.observation.launched == Some(start);
        let probe = self.start_probe(instance, &context, just_started);
        let supervisor = self.start_supervisor(instance, context);
        let verdicts = Verdicts {
            start,
            ready: match probe {
                None => Some(Ok(())),
                Some(_) => just_started.then_some(Err(String::new())),
            },
            group: supervisor.is_none().then(GroupStatus::default),
        };
        WatchedStart {
            verdicts,
            probe,
            supervisor,
            backup: None,
        }
    }

    /// Starts or cancels the backup of an instance's volume.
    fn sync_backup(
        &self,
        instance: InstanceView<'_>,
        watched: &mut WatchedStart,
        context: impl Fn() -> InstanceContext,
    ) {
        let task = instance
            .record
            .assignment
            .as_ref()
            .and_then(|order| order.volume_task.as_ref());
        let wanted = task.filter(|task| task.hook == "dump").map(|task| task.id);
        if wanted == watched.backup.as_ref().map(|(id, _)| *id) {
            return;
        }
        let key = instance.key;
        let start = instance.start();
        let events = self.events.clone();
        let report = move |task| {
            let status = Box::new(GroupStatus {
                task: Some(task),
                ..GroupStatus::default()
            });
            events.send(Event::GroupChanged { key, start, status })
        };
        let backup = wanted.and_then(|_| context().volume_task(&self.host, instance, "dump"));
        watched.backup = wanted.zip(backup.map(|backup| ScopedTask::spawn(backup.back_up(report))));
    }

    fn update(
        &self,
        instance: InstanceView<'_>,
        watched: &mut WatchedStart,
        context: impl Fn() -> InstanceContext,
    ) {
        let Some((inputs, _)) = &watched.supervisor else {
            return;
        };
        let mut context = context();
        let old = inputs.borrow().clone();
        let Some(input) = context.group.take().filter(|input| *input != *old) else {
            return;
        };
        let action = instance
            .record
            .launch()
            .and_then(|launch| launch.probe.as_ref()?.ask.as_ref());
        if matches!(action, Some(ProbeAction::Exec(_))) && input.environment != old.environment {
            // The last verdict stands until the new probe reaches one.
            watched.probe = self.start_probe(instance, &context, false);
        }
        inputs.send_replace(Arc::new(input));
    }

    /// Starts an instance's readiness probe, if it has one.
    fn start_probe(
        &self,
        instance: InstanceView<'_>,
        context: &InstanceContext,
        just_started: bool,
    ) -> Option<ScopedTask> {
        let key = instance.key;
        let start = instance.start();
        let launch = instance.record.launch()?;
        let image = self.image_to_check(instance);
        if launch.probe.is_none() && image.is_none() {
            return None;
        }
        let mark = ProcessMarker {
            space: key.0,
            instance: key.1,
            number: start.0,
        };
        let target = ProbeTarget {
            name: context.name.clone(),
            tag: mark.probe_tag(&marker::owner(self.host.uid)),
            address: context.address.clone(),
            runner: context
                .inner_runner()
                .unwrap_or_else(|| Arc::new(ProcessRunner(self.host.env.clone()))),
            ports: instance.record.ports.clone(),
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
        let report = move |ready| events.send(Event::ReadinessChanged { key, start, ready });
        let failures = self.host.monitor.probe_failures.clone();
        let env = self.host.env.clone();
        Some(match image {
            Some(container) => ScopedTask::spawn(probe::watch_image(
                env,
                container,
                target,
                just_started,
                failures,
                report,
            )),
            None => ScopedTask::spawn(probe::watch(
                env,
                launch.probe.clone()?,
                target,
                just_started,
                failures,
                report,
            )),
        })
    }

    /// Returns an instance's container if its image's `HEALTHCHECK` decides on readiness.
    fn image_to_check(&self, instance: InstanceView<'_>) -> Option<RunningContainer> {
        let order = instance.record.assignment.as_ref()?;
        let launch = order.launch.as_ref()?;
        let has_roles = order.group.as_ref().is_some_and(|group| group.roles.is_some());
        let applies =
            launch.resolved_image.is_some() && launch.probe.is_none() && !has_roles && order.run == 0;
        self.host
            .docker
            .as_ref()
            .filter(|_| applies)?
            .container(instance.driver_start())
    }

    /// Starts an instance's supervisor, if it is in a group.
    fn start_supervisor(
        &self,
        instance: InstanceView<'_>,
        mut context: InstanceContext,
    ) -> Option<(watch::Sender<Arc<GroupInput>>, ScopedTask)> {
        let (sender, inputs) = watch::channel(Arc::new(context.group.take()?));
        let InstanceView { key, service, .. } = instance;
        let start = instance.start();
        let [hook_tag, probe_tag] = self.host.command_tags(key);
        let runner = HookRunner {
            service: proto::v1::ArchiveFile {
                namespace: service.namespace.clone(),
                service: service.name.clone(),
                space: key.0,
                ..Default::default()
            },
            start,
            hooks: context.commands(&self.host, hook_tag),
            probes: InstanceCommands {
                log_home: None,
                ..context.commands(&self.host, probe_tag)
            },
            name: context.name,
            paths: context.paths,
            is_in_container: context.container.is_some(),
            has_container_user: instance.record.driver == "docker",
            sandbox: context.sandbox,
            transfer: self.host.transfer.clone(),
            blocking: self.host.env.blocking,
            net: self.host.env.net.clone(),
            monitor: self.host.monitor.clone(),
        };
        let events = self.events.clone();
        let report = move |status| {
            let status = Box::new(status);
            events.send(Event::GroupChanged { key, start, status })
        };
        Some((sender, ScopedTask::spawn(supervise(runner, inputs, report))))
    }
}
