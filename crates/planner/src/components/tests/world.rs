//! Runs the model with a service that has components, on six hosts and in ticks of 100 ms.

use service_machine::command::{Apply, Change, SetDesired, SetInstanceIntent, Switchover};
use service_machine::group::SwitchoverRequest;
use service_machine::workload::Component;
use service_machine::{Desired, GroupId, InstanceIntent, Spec};

use machine::outcome::Refusal;

pub use crate::testing::world::{CUT, World};

const TICK_MS: u64 = 100;
/// The number of hosts.
pub const HOSTS: u64 = 6;
/// The time that any change has to complete.
const TIMEOUT_MS: u64 = 180_000;

impl World {
    /// Creates the service without running it yet.
    pub fn new(components: &[Component]) -> World {
        let mut world = World::with_hosts(HOSTS);
        world.state.skipped_checks = 30;
        world.apply(components);
        world.change_owner();
        world
    }

    /// Creates the service, waits until it is running, and clears the journal.
    pub fn running(components: &[Component]) -> World {
        let mut world = World::new(components);
        world.settle();
        world.programs.journal.clear();
        world
    }

    pub fn apply(&mut self, components: &[Component]) {
        self.commit(apply(Spec {
            components: components.to_vec(),
            ..Spec::default()
        }));
    }

    pub fn set_desired(&mut self, desired: Desired) {
        self.commit(Change::SetDesired(SetDesired {
            desired: desired.into(),
        }));
    }

    pub fn set_intent(&mut self, instance: u64, intent: InstanceIntent) -> Option<Refusal> {
        self.propose(Change::Instance(SetInstanceIntent {
            instance,
            intent: intent.into(),
        }))
    }

    /// Replaces an instance even if it has the only copy of its data.
    pub fn force_removal(&mut self, instance: u64) {
        let refusal = self.force(Change::Instance(SetInstanceIntent {
            instance,
            intent: InstanceIntent::Gone.into(),
        }));
        assert_eq!(refusal, None);
    }

    pub fn switchover(&mut self, group: GroupId, to: u64, force: bool) -> Option<Refusal> {
        self.propose(Change::Switchover(Switchover {
            group,
            request: SwitchoverRequest {
                to,
                force,
                for_eviction: false,
            },
        }))
    }

    pub fn tick(&mut self) {
        self.programs.now_ms += TICK_MS;
        self.run_agents();
        self.reconcile().expect("the state machine accepts the step");
    }

    pub fn run_for(&mut self, ms: u64) {
        (0..ms / TICK_MS).for_each(|_| self.tick());
    }

    /// Runs until `holds`, and returns how many milliseconds that took.
    #[track_caller]
    pub fn until(&mut self, mut holds: impl FnMut(&mut World) -> bool) -> u64 {
        let started_ms = self.programs.now_ms;
        while !holds(self) {
            assert!(
                self.programs.now_ms < started_ms + TIMEOUT_MS,
                "timed out: {:?}",
                self.gap()
            );
            self.tick();
        }
        self.programs.now_ms - started_ms
    }

    /// Runs until the service has converged.
    #[track_caller]
    pub fn settle(&mut self) {
        self.run_for(500);
        self.until(|world| world.gap().is_none());
    }
}

/// The command that applies a valid spec.
pub fn apply(spec: Spec) -> Change {
    let spec = spec.with_defaults();
    assert_eq!(spec.validate(), []);
    Change::Apply(Box::new(Apply {
        spec,
        ..Apply::default()
    }))
}
