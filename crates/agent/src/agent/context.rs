//! What an instance's process, probes and hooks are given: directories, environment, user and topology.

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;

use proto::v1::{GroupView, Order, Peer, RoleAction};
use types::injected_bug::{self, InjectedBug};

use super::restarts::elects_itself;
use super::{Agent, InstanceKey};
use crate::command_runner::InstanceCommands;
use crate::environment::environment;
use crate::exec::marker::{self, ProcessMarker};
use crate::group::GroupInput;
use crate::group::topology::Topology;
use crate::sandbox::Sandbox;
use crate::secrets::HeldSecrets;
use crate::service::Instance;
use crate::status::addresses;
use crate::store::InstancePaths;
use crate::variables::Environment;

/// The current surroundings of an assigned instance.
pub struct InstanceContext {
    /// Name of the instance in log messages.
    pub name: String,
    /// The directories on the agent's host.
    pub paths: InstancePaths,
    /// The directories as the instance sees them.
    pub inner_paths: InstancePaths,
    /// Where commands run, unless that is the agent's host.
    pub sandbox: Option<Arc<Sandbox>>,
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

impl Agent {
    pub(super) fn context(&self, key: InstanceKey, instance: &Instance) -> InstanceContext {
        let template = instance
            .launch()
            .and_then(|launch| self.template_directory(key.0, launch));
        self.context_in(key, instance, template)
    }

    /// Like [`Agent::context`], with the directory of the instance's template.
    pub(super) fn context_in(
        &self,
        (space, id): InstanceKey,
        instance: &Instance,
        template: Option<PathBuf>,
    ) -> InstanceContext {
        let service = &self.services[&space];
        let mut order = instance.assignment.clone().unwrap_or_default();
        let mut groups = Cow::Borrowed(&service.groups);
        if instance.has_outrun_assignment() {
            withdraw_role(&mut order, groups.to_mut());
        }
        let launch = order.launch.unwrap_or_default();
        let secrets = self.secrets.get((space, id));
        let own = self.store.paths(space, instance.directory(id));
        let paths = InstancePaths {
            shared: template.unwrap_or(own.shared),
            secrets: (!launch.secrets.is_empty()).then(|| self.store.secrets(space, id)),
            ..own
        };
        let sandbox = self
            .sandbox((space, id), instance)
            .map(|state| state.handle.clone());
        let inner_paths = sandbox
            .as_ref()
            .map_or_else(|| paths.clone(), |sandbox| sandbox.paths());
        let mut host = self.host_environment.clone();
        host.address = self.address((space, id), instance).to_owned();
        host.inherited.retain(|_, _| sandbox.is_none());
        host.files.retain(|_, _| sandbox.is_none());
        let topology = order.group.as_ref().map(|assignment| {
            let own = Peer {
                instance: id,
                ordinal: order.ordinal,
                addresses: addresses(&instance.ports, &host.address),
            };
            let default_port = launch.ports.first().map_or("", |port| &port.name);
            Topology::new(assignment, own, default_port, &groups)
        });
        let mut environment = environment(&host, service, instance, &inner_paths, topology.as_ref());
        environment.extend(
            inner_paths
                .secrets
                .iter()
                .flat_map(|dir| secrets.values.variables(dir)),
        );
        // A container's user and working directory exist only in its image.
        let is_container = launch.driver == "docker";
        let user = if is_container || sandbox.is_some() {
            String::new()
        } else {
            launch.user
        };
        InstanceContext {
            name: format!("{}/{}/{id}", service.namespace, service.name),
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

    /// Returns the tags of an instance's hooks and of its role probe. They are the same for all its starts.
    pub(super) fn command_tags(&self, (space, instance): InstanceKey) -> [u64; 2] {
        let owner = marker::owner(self.uid);
        let mark = ProcessMarker {
            space,
            instance,
            number: 0,
        };
        [mark.hook_tag(&owner), mark.role_probe_tag(&owner)]
    }

    /// Returns the tag of a service's `setup`. No instance has the id 0.
    pub(super) fn setup_tag(&self, space: u32) -> u64 {
        self.command_tags((space, 0))[0]
    }

    /// Prepares to run commands with `tag`, whose output goes to the instance's log.
    pub(super) fn commands(&self, context: &InstanceContext, tag: u64) -> InstanceCommands {
        InstanceCommands {
            runner: match &context.sandbox {
                Some(sandbox) => sandbox.clone(),
                None => self.runner.clone(),
            },
            directory: context.directory.clone(),
            user: context.user.clone(),
            tag,
            redactor: context.secrets.redactor.clone(),
            log_home: Some(context.paths.home.clone()),
        }
    }
}
