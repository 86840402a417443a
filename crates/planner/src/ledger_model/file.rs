//! The fields of a database's file that can meet in one edit.

use service_machine::workload::{Component, FileTemplate, hook};

use crate::components::tests::database;
use crate::testing::agent::OPTION;
use crate::testing::random::Random;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct File {
    pub shards: u32,
    pub instances: u32,
    pub acks: u32,
    /// Another one restarts the instances.
    pub program: u64,
    /// Another one is reloaded, and then needs a restart.
    pub option: u64,
    pub data_version: u32,
    /// Whether it has the hooks `shard_add` and `shard_remove`.
    pub moves_rows: bool,
    /// Whether it has the hooks `member_join` and `member_leave`.
    pub expels: bool,
    pub keeps_position: bool,
}

impl File {
    pub fn draw(random: &mut Random) -> File {
        let instances = random.pick(&[1, 2, 3, 3, 4]);
        File {
            shards: random.pick(&[1, 1, 2, 2, 3]),
            instances,
            acks: random.pick(&[0, 0, 1, 1, 2]).min(instances - 1),
            program: 0,
            option: 0,
            data_version: 1,
            moves_rows: random.once_in(2),
            expels: random.once_in(2),
            keeps_position: random.once_in(2),
        }
    }

    /// Draws each field again, or leaves it, independently of the others.
    pub fn edit(self, random: &mut Random) -> File {
        let other = File::draw(random);
        let mut next = self;
        if random.once_in(2) {
            next.shards = other.shards;
        }
        if random.once_in(2) {
            next.instances = random.pick(&[1, 1, 2, 3, 4, 5]);
        }
        if random.once_in(3) {
            next.acks = other.acks;
        }
        next.acks = next.acks.min(next.instances - 1);
        next.program += u64::from(random.once_in(3));
        next.option += u64::from(random.once_in(3));
        next.data_version += u32::from(random.once_in(8));
        next.moves_rows ^= random.once_in(8);
        next
    }

    pub fn component(self) -> Component {
        let mut hooks = vec![hook::RECONFIGURE, hook::UPGRADE_CHECK, hook::UPGRADE];
        if self.moves_rows {
            hooks.extend([hook::SHARD_ADD, hook::SHARD_REMOVE]);
        }
        if self.expels {
            hooks.extend([hook::MEMBER_JOIN, hook::MEMBER_LEAVE]);
        }
        let mut component = database(self.instances, self.acks, &hooks);
        component.shards = self.shards;
        let spec = &mut component.spec;
        spec.launch.command = vec![self.program.to_string()];
        spec.data_version = self.data_version;
        let option = FileTemplate {
            template: self.option.to_string(),
            ..FileTemplate::default()
        };
        spec.files.insert(OPTION.to_owned(), option);
        spec.roles.as_mut().expect("roles").position_survives_restart = self.keeps_position;
        component
    }

    pub fn of(component: &Component) -> File {
        let spec = &component.spec;
        let roles = spec.roles.as_ref().expect("roles");
        File {
            shards: component.shards,
            instances: spec.scaling.min,
            acks: roles.acks,
            program: spec.launch.command[0].parse().expect("a number"),
            option: spec.files[OPTION].template.parse().expect("a number"),
            data_version: spec.data_version,
            moves_rows: spec.hooks.contains_key(hook::SHARD_REMOVE),
            expels: spec.hooks.contains_key(hook::MEMBER_LEAVE),
            keeps_position: roles.position_survives_restart,
        }
    }
}
