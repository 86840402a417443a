//! What an instance's process, probes and hooks are given: directories, environment, user and topology.

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;

use proto::v1::{GroupView, Order, Peer, RoleAction};
use types::injected_bug::{self, InjectedBug};

use super::host::LocalHost;
use super::restarts::elects_itself;
use super::sandboxes::Sandboxes;
use super::secrets::Secrets;
use super::state::InstanceView;
use crate::backup::volume::VolumeTask;
use crate::command_runner::{CommandRunner, InstanceCommands};
use crate::docker::RunningContainer;
use crate::environment::environment;
use crate::group::GroupInput;
use crate::group::topology::Topology;
use crate::sandbox::Sandbox;
use crate::secrets::HeldSecrets;
use crate::status::addresses;
use crate::store::InstancePaths;
use crate::variables::Environment;

/// The current surroundings of an assigned instance.
pub struct InstanceContext {
    /// Name of the instance in log messages.
    pub name: String,
    /// Empty while a sandbox has none.
    pub address: String,
    /// The directories on the agent's host.
    pub paths: InstancePaths,
    /// The directories as the instance sees them.
    pub inner_paths: InstancePaths,
    /// Where commands run, unless that is the agent's host.
    pub sandbox: Option<Arc<Sandbox>>,
    /// The same for a container with `Launch.container`, once it has been launched.
    pub container: Option<Arc<RunningContainer>>,
    pub environment: Environment,
    /// Working directory.
    pub directory: String,
    /// The user of the commands that run on the host. Empty for the agent's own.
    pub user: String,
    /// `None` for a service without components.
    pub group: Option<GroupInput>,
    pub secrets: HeldSecrets,
}

impl InstanceContext {
    /// Creates the files of the instance's secrets, if it has any. Blocks.
    pub fn write_secrets(&self) -> std::io::Result<()> {
        let dir = self.paths.secrets.as_ref();
        dir.map_or(Ok(()), |dir| self.secrets.values.write_files(dir, &self.user))
    }

    /// Returns what runs commands, unless they run on the agent's host.
    pub fn inner_runner(&self) -> Option<Arc<dyn CommandRunner>> {
        match (&self.sandbox, &self.container) {
            (Some(sandbox), _) => Some(sandbox.clone()),
            (None, Some(container)) => Some(container.clone()),
            (None, None) => None,
        }
    }

    /// Returns the instance's `Order.volume_task`, if it has one of this kind.
    pub fn volume_task(
        &self,
        host: &LocalHost,
        instance: InstanceView<'_>,
        kind: &str,
    ) -> Option<VolumeTask> {
        let order = instance.record.assignment.as_ref()?;
        let [tag, _] = host.command_tags(instance.key);
        Some(VolumeTask {
            task: order.volume_task.clone().filter(|task| task.hook == kind)?,
            ordinal: order.ordinal,
            home: self.paths.home.clone(),
            sandbox: self.sandbox.clone().map(|sandbox| (sandbox, tag)),
            owner: (instance.record.driver != "docker").then(|| self.user.clone()),
            transfer: host.transfer.clone(),
        })
    }

    /// Prepares to run commands with `tag`, whose output goes to the instance's log.
    pub fn commands(&self, host: &LocalHost, tag: u64) -> InstanceCommands {
        InstanceCommands {
            runner: self.inner_runner().unwrap_or_else(|| host.runner.clone()),
            directory: self.directory.clone(),
            user: self.user.clone(),
            tag,
            redactor: self.secrets.redactor.clone(),
            log_home: Some(self.paths.home.clone()),
        }
    }
}

/// Takes from an assignment what was meant for an earlier incarnation. A restarted primary may have lost the end of its log,
/// so neither a hook nor a rendered file may make it the primary again. A replica can go on following.
fn withdraw_role(order: &mut Order, groups: &mut [GroupView]) {
    if injected_bug::is_enabled(InjectedBug::RestartPromoted) {
        return;
    }
    for view in groups
        .iter_mut()
        .filter(|view| view.primary == order.instance && !elects_itself(order))
    {
        view.primary = 0;
    }
    if let Some(group) = &mut order.group {
        group.task = None;
        if matches!(group.action(), RoleAction::RolePromote | RoleAction::RoleDemote) {
            group.set_action(RoleAction::RoleFence);
        }
    }
}

/// Assembles the contexts of instances.
pub struct ContextBuilder<'a> {
    host: &'a LocalHost,
    secrets: &'a Secrets,
    sandboxes: &'a Sandboxes,
}

impl<'a> ContextBuilder<'a> {
    pub fn new(host: &'a LocalHost, secrets: &'a Secrets, sandboxes: &'a Sandboxes) -> ContextBuilder<'a> {
        ContextBuilder {
            host,
            secrets,
            sandboxes,
        }
    }

    /// Returns an instance's context. `template` is the directory of its template, if that has one.
    pub fn build(&self, instance: InstanceView<'_>, template: Option<PathBuf>) -> InstanceContext {
        let InstanceView { service, record, .. } = instance;
        let (space, id) = instance.key;
        let mut order = record.assignment.clone().unwrap_or_default();
        let mut groups = Cow::Borrowed(&service.groups);
        if record.has_outrun_assignment() {
            withdraw_role(&mut order, groups.to_mut());
        }
        let launch = order.launch.unwrap_or_default();
        let secrets = self.secrets.get(instance.key);
        let own = self.host.store.paths(space, instance.directory());
        let paths = InstancePaths {
            shared: template.unwrap_or(own.shared),
            secrets: (!launch.secrets.is_empty()).then(|| self.host.store.secrets(space, id)),
            ..own
        };
        let sandbox = self.sandboxes.handle(instance);
        let inner_paths = sandbox
            .as_ref()
            .map_or_else(|| paths.clone(), |sandbox| sandbox.paths());
        let mut host = self.host.environment.clone();
        host.address = self.sandboxes.address(instance).to_owned();
        host.inherited.retain(|_, _| sandbox.is_none());
        host.files.retain(|_, _| sandbox.is_none());
        let topology = order.group.as_ref().map(|assignment| {
            let own = Peer {
                instance: id,
                ordinal: order.ordinal,
                addresses: addresses(&record.ports, &host.address),
                tls: !launch.tls.is_empty(),
                ..Peer::default()
            };
            let default_port = launch.ports.first().map_or("", |port| &port.name);
            Topology::new(assignment, own, default_port, &groups)
        });
        let mut environment = environment(&host, service, record, &inner_paths, topology.as_ref());
        environment.extend(
            inner_paths
                .secrets
                .iter()
                .flat_map(|dir| secrets.values.variables(dir)),
        );
        // A container's working directory exists only in its image.
        let is_container = launch.driver == "docker";
        let user = match sandbox {
            Some(_) => String::new(),
            None => self
                .host
                .user(instance, instance.directory(), &launch)
                .name()
                .to_owned(),
        };
        let docker = self
            .host
            .docker
            .as_ref()
            .filter(|_| is_container && launch.container.is_some());
        InstanceContext {
            container: docker
                .and_then(|docker| docker.container(instance.driver_start()))
                .map(Arc::new),
            name: format!("{}/{}/{id}", service.namespace, service.name),
            address: host.address,
            directory: if launch.directory.is_empty() || is_container {
                inner_paths.data().to_string_lossy().into_owned()
            } else {
                launch.directory
            },
            group: order
                .group
                .zip(topology)
                .map(|(assignment, topology)| GroupInput {
                    assignment,
                    topology,
                    environment: environment.clone(),
                    secrets: secrets.clone(),
                    awaits_secrets: !self.secrets.has_all(instance),
                    owner: (paths.secrets.is_some() && !user.is_empty()).then(|| user.clone()),
                }),
            user,
            secrets,
            environment,
            paths,
            inner_paths,
            sandbox,
        }
    }
}
