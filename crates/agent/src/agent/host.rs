//! What the parts of an agent share, and what does not change while it runs.

use std::sync::Arc;

use env::Env;
use proto::v1::Launch;
use tokio::sync::watch;

use super::InstanceKey;
use super::state::InstanceView;
use crate::backup::Transfer;
use crate::cluster::HostListeners;
use crate::command_runner::CommandRunner;
use crate::config::Config;
use crate::docker::DockerDriver;
use crate::environment::HostEnvironment;
use crate::exec::marker::{self, ProcessMarker};
use crate::exec::user::{self, InstanceUser};
use crate::monitor::Monitor;
use crate::store::Store;

/// The host's identity, configuration and interfaces.
///
/// A background task takes clones of the fields that it needs. If it held this, the data directory would stay
/// locked after the agent has stopped.
pub struct LocalHost {
    /// The host's id.
    pub uid: u64,
    pub boot_id: String,
    pub config: Config,
    pub environment: HostEnvironment,
    pub env: Env,
    pub store: Store,
    pub monitor: Monitor,
    /// Runs commands on the agent's machine.
    pub runner: Arc<dyn CommandRunner>,
    pub docker: Option<Arc<DockerDriver>>,
    pub transfer: Transfer,
    /// See `HostHello.agent_epoch`.
    pub agent_epoch: u64,
    /// See `Backends::listeners`.
    pub listeners: Option<watch::Sender<HostListeners>>,
}

impl LocalHost {
    /// Returns the tags of an instance's hooks and of its role probe. They are the same for all its starts.
    pub fn command_tags(&self, (space, instance): InstanceKey) -> [u64; 2] {
        let owner = marker::owner(self.uid);
        let mark = ProcessMarker {
            space,
            instance,
            number: 0,
        };
        [mark.hook_tag(&owner), mark.role_probe_tag(&owner)]
    }

    /// Returns the user of an instance's programs on this host, if it uses the directory with this id.
    pub fn user(&self, instance: InstanceView<'_>, directory: u64, launch: &Launch) -> InstanceUser {
        // A container's user exists only in its image.
        if launch.driver == "docker" {
            return InstanceUser::Host(String::new());
        }
        let paths = self.store.paths(instance.key.0, directory);
        user::of_instance(
            &instance.service.namespace,
            launch,
            &[&paths.data(), &paths.cache],
        )
    }

    /// Returns the tag of a service's `setup`. No instance has the id 0.
    pub fn setup_tag(&self, space: u32) -> u64 {
        self.command_tags((space, 0))[0]
    }
}
