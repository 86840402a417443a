//! Queries on a model with the database of these tests.

use checker::database::{Database, Role};
use service_machine::group::RolePhase;
use service_machine::{Group, Instance, InstanceState, Phase, instance_name};

use super::shard;
use super::world::World;

impl World {
    /// Describes why the service has not converged: all desired instances ready, one primary per group that has
    /// every acknowledged write, and nothing left to plan.
    pub fn gap(&self) -> Option<String> {
        let all = &self.records;
        let status = &self.records.service.status;
        let running: usize = self.hosts.values().map(|host| host.agent.running().count()).sum();
        let is_ready =
            |instance: &Instance| instance.state() == InstanceState::Ready && instance.holds_ordinal();
        if status.phase() != Phase::Running || status.last_good != all.service.version {
            return Some(format!("the service is {:?}: {}", status.phase(), status.reason));
        }
        if !all.instances.iter().all(is_ready)
            || [running, all.instances.len()] != [status.instances as usize; 2]
        {
            return Some(format!(
                "{running} of {} instances run: {}",
                status.instances, status.reason
            ));
        }
        let has_roles = |group: &&Group| {
            all.part(group.version, &group.id.component)
                .is_some_and(|part| part.roles.is_some())
        };
        if let Some(group) = all
            .groups
            .values()
            .filter(has_roles)
            .find(|group| !self.is_replicating(group))
        {
            return Some(format!("{} is not replicating", group.id));
        }
        (self.programs.now_ms < self.changed_ms + 1000).then(|| "steps are still being planned".to_owned())
    }

    fn is_replicating(&self, group: &Group) -> bool {
        let database = &self.programs.ledger.shards[&group.id];
        let replication = &group.replication;
        let has_role = |id: &u64| {
            database.status(*id).is_some_and(|status| match status.role {
                Role::Primary(_) => *id == replication.primary && database.is_complete(*id),
                role => role == Role::Replica(replication.primary) && status.linked,
            })
        };
        let are_current = replication
            .members
            .iter()
            .all(|member| member.in_sync && group.instances.contains(&member.instance));
        replication.phase() == RolePhase::Serving && are_current && group.instances.iter().all(has_role)
    }

    /// The first shard of the database.
    pub fn group(&self) -> &Group {
        &self.records.groups[&shard(0)]
    }

    pub fn database(&mut self) -> &mut Database {
        self.programs
            .ledger
            .shards
            .get_mut(&shard(0))
            .expect("the group has started")
    }

    /// The primary of the first shard if it is serving, or else 0.
    pub fn primary(&self) -> u64 {
        let replication = &self.group().replication;
        if replication.phase() == RolePhase::Serving {
            replication.primary
        } else {
            0
        }
    }

    /// The instances of the first shard: its primary, and then the others by id.
    pub fn members<const N: usize>(&self) -> [u64; N] {
        let mut ids = self.group().instances.clone();
        ids.sort_by_key(|id| *id != self.primary());
        ids.try_into().expect("the group has that many instances")
    }
}

/// Prints what a failed test needs for its diagnosis.
impl Drop for World {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let journal = &self.programs.journal;
        for (at_ms, action, name) in &journal[journal.len().saturating_sub(400)..] {
            println!("{at_ms}: {action} {name}");
        }
        for instance in &self.records.instances {
            let Instance {
                id,
                incarnation,
                host,
                version,
                text,
                ..
            } = instance;
            let name = instance_name(instance);
            let state = instance.state();
            let intent = instance.intent();
            println!(
                "{id} {name}: {state:?}, {intent:?}, start {incarnation} of version {version} on host {host}: {text}"
            );
        }
        self.records
            .groups
            .values()
            .for_each(|group| println!("{group:?}"));
    }
}
