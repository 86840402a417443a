//! A model test of combined changes to a sharded database. See docs/design/data-safety.md.
//!
//! The model's ledger checks in every tick that no acknowledged row is lost. This module supplies the combinations, and checks
//! that the service then serves again without help. `random` draws them, and `pairs` enumerates every two activities.
//!
//! `HOLDFAST_SEEDS=0..100000` selects other seeds. A failure prints its actions, marked with `*`, among the hosts' events.

mod action;
mod file;
mod pairs;
mod random;

use service_machine::change::{ControlPlan, PlanControl, PlanState};
use service_machine::group::RolePhase;
use service_machine::policy::GuardPolicy;
use service_machine::{Change, Desired, InstanceIntent, ReasonKind};

use crate::components::tests::shard;
use crate::components::tests::world::World;
use crate::testing::random::Random;
use file::File;

/// A service and its operator.
struct Run {
    world: World,
    random: Random,
}

impl Run {
    /// Starts the service, and waits until all of it is ready.
    fn new(file: File, seed: u64) -> Run {
        let mut world = World::new(&[file.component()]);
        world.programs.random = Random(!seed);
        world.programs.is_noisy = true;
        world.programs.has_data_versions = true;
        world.state.skipped_checks = 200;
        world.trusts_caches = !seed.is_multiple_of(16);
        world.until(|world| world.records.service.status.last_good != 0);
        world.programs.journal.clear();
        world.programs.record("* start with", &format!("{file:?}"));
        Run {
            world,
            random: Random(seed.rotate_left(32)),
        }
    }

    /// The file of the desired version.
    fn file(&self) -> File {
        File::of(&self.world.records.spec().expect("a desired version").components[0])
    }

    /// Runs until the planner has made this many steps. Returns false if it comes to rest before.
    fn run_steps(&mut self, steps: u64) -> bool {
        let (last, started_ms) = (self.world.steps + steps, self.world.now_ms());
        let is_at_rest = |world: &World| world.now_ms() > world.changed_ms.max(started_ms) + 1500;
        self.world.until(|world| world.steps >= last || is_at_rest(world));
        self.world.steps >= last
    }

    /// Ends the faults and the operator's own holds, and checks that the service recovers by itself.
    fn finish(&mut self) {
        let world = &mut self.world;
        world.programs.record("* finish", "");
        world.heal();
        world
            .hosts
            .values_mut()
            .for_each(|host| host.observed.draining = false);
        if world.records.guard.is_some() {
            world.set_policy(GuardPolicy::default());
        }
        world.set_desired(Desired::Running);
        let all = world.records.clone();
        for plan in all.plans.iter().filter(|plan| plan.state() == PlanState::Paused) {
            world.commit(Change::ControlPlan(ControlPlan {
                id: plan.id,
                control: PlanControl::Resume.into(),
            }));
        }
        for instance in all
            .instances
            .iter()
            .filter(|one| one.intent() == InstanceIntent::Offline)
        {
            world.set_intent(instance.id, InstanceIntent::Same);
        }
        // A failed upgrade whose rollback is held rightly waits for an operator, but has to serve too.
        let is_held = |world: &World| {
            world.records.service.status.reason_kind() == ReasonKind::RollbackHeld
                && world.now_ms() > world.changed_ms + 3000
        };
        world.until(|world| world.gap().is_none() || is_held(world));
        self.check_serving();
    }

    /// Asserts that every desired shard has a primary with all its rows, and acknowledges another.
    fn check_serving(&mut self) {
        let shards = (0..self.file().shards).map(shard);
        let last_row = |world: &World, id| world.programs.ledger.shards[&id].acknowledged().last().copied();
        let before: Vec<_> = shards.clone().map(|id| last_row(&self.world, id)).collect();
        let has_written = |world: &mut World| {
            shards.clone().zip(&before).all(|(id, row)| {
                let phase = world.records.groups[&id].replication.phase();
                phase == RolePhase::Serving && last_row(world, id) > *row
            })
        };
        self.world.until(has_written);
        for id in shards {
            let replication = &self.world.records.groups[&id].replication;
            assert!(
                self.world.programs.ledger.shards[&id].is_complete(replication.primary),
                "in {id}"
            );
        }
    }
}
