//! Tests of services with components, against the real state machine, model agents and a model database.

mod abandoned_shards;
mod administration;
mod agenda;
mod change;
mod double_faults;
mod failover;
mod guard;
mod hazards;
mod inspect;
mod lifecycle;
mod outages;
mod planned_restart;
pub(crate) mod random;
mod reasons;
mod remnants;
mod stale_disks;
mod upgrade;
pub(crate) mod world;

use service_machine::spec::Port;
use service_machine::workload::{BY_HOST, Component, Hook, Roles, VolumePolicy, hook};
use service_machine::{GroupId, Spec};

/// The name of the component that [`database`] returns.
pub(crate) const DB: &str = "db";

/// Returns a stateless component with the given hooks.
fn component(name: &str, instances: u32, hooks: &[&str]) -> Component {
    let mut spec = Spec::default();
    spec.launch.command = vec!["first".to_owned()];
    spec.launch.ports.push(Port {
        name: "main".into(),
        port: 0,
    });
    spec.scaling.min = instances;
    spec.scaling.max = instances;
    spec.update.bake_ms = Some(500);
    spec.traffic.drain_ms = Some(0);
    spec.placement.host_grace_ms = 8000;
    spec.restarts.backoff_min_ms = 100;
    spec.restarts.backoff_max_ms = 1000;
    spec.restarts.window_ms = 1000;
    for name in hooks {
        let command = vec![(*name).to_owned()];
        spec.hooks.insert(
            (*name).to_owned(),
            Hook {
                command,
                timeout_ms: 5000,
                stream: false,
            },
        );
    }
    Component {
        name: name.to_owned(),
        shards: 1,
        spec,
        ..Component::default()
    }
}

/// Returns a component with roles and the given further hooks, whose instances share no host.
pub(crate) fn database(instances: u32, acks: u32, hooks: &[&str]) -> Component {
    let hooks = [
        &[hook::BOOTSTRAP, hook::FENCE, hook::PROMOTE, hook::FOLLOW],
        hooks,
    ]
    .concat();
    let mut component = component(DB, instances, &hooks);
    component.spec.volume = Some(VolumePolicy::default());
    component.spec.placement.anti_affinity = BY_HOST.to_owned();
    component.spec.roles = Some(Roles {
        acks,
        probe: vec!["role".to_owned()],
        ..Roles::default()
    });
    component
}

/// Identifies a shard of [`DB`].
pub(crate) fn shard(shard: u32) -> GroupId {
    GroupId {
        component: DB.to_owned(),
        shard,
    }
}
